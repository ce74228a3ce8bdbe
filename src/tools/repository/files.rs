//! The TSM files of a repository: their keys, and how they are verified.
//!
//! A file's key has a hash of its footer, whose checksums indirectly cover the whole file. Reading the footer
//! from the server is therefore enough to know whether the repository has the file.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::LazyLock;

use futures_lite::future::block_on;
use regex::Regex;
use tidemark_engine::binary_struct;
use tidemark_engine::data::ShardRef;
use tidemark_engine::disk::blocking::BlockingDisk;
use tidemark_engine::tsm::footer::FOOTER_BYTES;
use tidemark_engine::tsm::{BlockCache, TsmReader};
use xxhash_rust::xxh3::{Xxh3, xxh3_128};

use super::problem::Problem;
use crate::common::owned_dir::private_file;
use crate::common::temp_dir::TempDir;
use crate::storage::Storage;
use crate::{Error, ErrorKind, Result, engine_error, failed_to};

pub(crate) const FILES_DIR: &str = "files";

/// A snapshot takes about 250 bytes per file, so this allows for millions of files.
const OBJECT_BYTES_MAX: u64 = 1 << 30;

const BUFFER_BYTES: usize = 256 << 10;

/// Regular expressions for the keys of complete files, and of files that are being downloaded.
pub(crate) const FILE_KEYS: &str = r"files/[0-9]+/[0-9]+/[0-9a-f]{32}\.tsm";
pub(crate) const PART_KEYS: &str = r"files/[0-9]+-[0-9a-f]{32}\.part";

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct StoredFile {
    pub key: String,
    pub bytes: u64,
    /// The XXH3 hash of all bytes. A [legacy](super::legacy) backup has none.
    pub checksum: Option<u64>,
}

binary_struct!(StoredFile { key, bytes, checksum });

/// Identifies the contents of a TSM file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ContentId(u128);

impl ContentId {
    pub(crate) fn from_footer(footer: &[u8]) -> Self {
        Self(xxh3_128(footer))
    }

    pub(crate) fn of_file(path: &Path) -> Result<Self> {
        let (file, mut footer) = (File::open(path).map_err(failed_to("open", path))?, [0; FOOTER_BYTES]);
        let length = file.metadata().map_err(failed_to("stat", path))?.len();
        let at = length.saturating_sub(FOOTER_BYTES as u64);
        file.read_exact_at(&mut footer, at).map_err(failed_to("read", path))?;
        Ok(Self::from_footer(&footer))
    }

    pub(crate) fn key(self, shard: ShardRef) -> String {
        format!("{FILES_DIR}/{}/{}/{:032x}.tsm", shard.group, shard.shard, self.0)
    }

    /// Returns the name that the file has in [`FILES_DIR`] while it is downloaded.
    pub(crate) fn part_name(self, shard: ShardRef) -> String {
        format!("{}-{:032x}.part", shard.shard, self.0)
    }
}

pub(crate) fn is_file_key(key: &str) -> bool {
    static KEYS: LazyLock<Regex> = LazyLock::new(|| anchored(FILE_KEYS));
    KEYS.is_match(key)
}

pub(crate) fn is_part_key(key: &str) -> bool {
    static KEYS: LazyLock<Regex> = LazyLock::new(|| anchored(PART_KEYS));
    KEYS.is_match(key)
}

pub(super) fn anchored(pattern: &str) -> Regex {
    Regex::new(&format!("^(?:{pattern})$")).expect("BUG: invalid key pattern")
}

/// Verifies the checksums inside a TSM file. The error does not name the file.
pub(crate) fn verify_tsm(path: &Path) -> Result<()> {
    let disk = BlockingDisk::new(path.parent().unwrap_or(Path::new(".")));
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let verified =
        block_on(async { TsmReader::open(&disk, &name, BlockCache::new(0)).await?.verify().await });
    verified.map_err(|error| match error {
        tidemark_engine::Error::Corrupted { offset, what, .. } => {
            Error::new(ErrorKind::Corrupt, format!("at byte {offset}: {what}"))
        }
        error => engine_error(error),
    })
}

/// Passes everything in `reader` to `consume`. Returns the length and the checksum.
pub(crate) fn read_through(
    mut reader: impl Read,
    location: &str,
    mut consume: impl FnMut(&[u8]) -> Result<()>,
) -> Result<(u64, u64)> {
    let (mut buffer, mut hasher, mut length) = (vec![0; BUFFER_BYTES], Xxh3::new(), 0);
    loop {
        match reader.read(&mut buffer) {
            Ok(0) => return Ok((length, hasher.digest())),
            Ok(count) => {
                hasher.update(&buffer[..count]);
                consume(&buffer[..count])?;
                length += count as u64;
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(format!("failed to read {location}: {error}").into()),
        }
    }
}

/// Reads a whole file and verifies it. Returns its checksum.
pub(crate) fn verify_file(storage: &dyn Storage, file: &StoredFile) -> Result<u64, Problem> {
    if file.checksum.is_some() || storage.local_path(&file.key).is_some() {
        return read_file(storage, file, None);
    }
    let temp = TempDir::new()?;
    read_file(storage, file, Some(&temp.path().join("file.tsm")))
}

/// Verifies a file while it copies it to a new file at `copy`, if that is given. Returns its checksum. A
/// file without a checksum needs a copy unless the storage is local.
pub(super) fn read_file(
    storage: &dyn Storage,
    file: &StoredFile,
    copy: Option<&Path>,
) -> Result<u64, Problem> {
    let location = storage.location(&file.key);
    let reader = storage.open(&file.key)?.ok_or_else(|| Problem::missing(&location))?;
    let (length, checksum) = match copy {
        None => read_through(reader, &location, |_| Ok(()))?,
        Some(path) => {
            let mut output = private_file().create_new(true).open(path).map_err(failed_to("create", path))?;
            read_through(reader, &location, |bytes| {
                output.write_all(bytes).map_err(failed_to("write", path))
            })?
        }
    };
    let verified = match (file.checksum, copy.map(Path::to_owned).or(storage.local_path(&file.key))) {
        _ if length != file.bytes => Err(format!("it has {length} bytes instead of {}", file.bytes).into()),
        (None, Some(path)) => verify_tsm(&path),
        (expected, _) if expected == Some(checksum) => Ok(()),
        _ => Err("checksum mismatch".into()),
    };
    verified.map(|()| checksum).map_err(|reason| Problem::corrupt(&location, reason.message()))
}

/// Reads a small object into memory.
pub(super) fn read_object(storage: &dyn Storage, key: &str) -> Result<Vec<u8>, Problem> {
    let (location, mut bytes) = (storage.location(key), Vec::new());
    let missing = || Problem::missing(&location);
    if storage.stat(key)?.ok_or_else(missing)?.bytes > OBJECT_BYTES_MAX {
        return Err(Problem::corrupt(&location, &format!("it is larger than {OBJECT_BYTES_MAX} bytes")));
    }
    let read = storage.open(key)?.ok_or_else(missing)?.take(OBJECT_BYTES_MAX).read_to_end(&mut bytes);
    Ok(read.map(|_| bytes).map_err(|error| format!("failed to read {location}: {error}"))?)
}

/// Gives a small object another key. A directory needs no free space for that, so a full one can be pruned.
pub(super) fn move_object(storage: &dyn Storage, from: &str, to: &str) -> Result<()> {
    match storage.local_path(from) {
        Some(path) => storage.put_file(to, &path),
        None => storage.put(to, &read_object(storage, from)?).and_then(|()| storage.delete(from)),
    }
}
