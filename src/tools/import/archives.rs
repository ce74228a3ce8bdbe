//! Unpacks the tar archives of a backup into a temporary directory.
//!
//! TSM files of the same name in several archives are all kept, because a backup of a time range has only a
//! part of each file. They share the newest tombstone file of that name.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufReader, Read, Write};
use std::path::{Path, PathBuf};

use flate2::read::GzDecoder;

use super::merged_input::Diagnostics;
use crate::{Error, Result, failed_to};

const COPY_BYTES: usize = 256 << 10;

/// A tar archive ends with at least two blocks of zeros.
const TAR_BLOCK_BYTES: usize = 512;

/// The path of each unpacked file, with a description of its archive and entry.
pub(super) type Origins = BTreeMap<PathBuf, String>;

enum UnpackError {
    /// The archive is corrupt or unreadable.
    Read(io::Error),
    /// The work directory cannot store a file, for example because its disk is full.
    Write(Error),
}

impl From<io::Error> for UnpackError {
    fn from(error: io::Error) -> Self {
        Self::Read(error)
    }
}

/// Unpacks the archives of one shard, given oldest first. Truncated or corrupt archives are recorded in
/// `diagnostics`. Fails if `dir` cannot be written.
pub(super) fn unpack(archives: &[PathBuf], dir: &Path, diagnostics: &mut Diagnostics) -> Result<Origins> {
    let mut origins = Origins::new();
    for (number, archive) in archives.iter().enumerate() {
        fs::create_dir_all(dir).map_err(failed_to("create directory", dir))?;
        match unpack_archive(archive, number, dir) {
            Ok(files) => origins.extend(files),
            Err(UnpackError::Read(error)) => diagnostics
                .data_loss_messages
                .push(format!("{}: failed to unpack the archive: {error}", archive.display())),
            Err(UnpackError::Write(error)) => return Err(error),
        }
    }
    Ok(origins)
}

pub(super) fn has_extension(path: &Path, expected: &str) -> bool {
    path.extension().is_some_and(|extension| extension == expected)
}

/// Unpacks the TSM and tombstone files of a shard's archive with this `number`.
fn unpack_archive(archive: &Path, number: usize, dir: &Path) -> Result<Origins, UnpackError> {
    let file = BufReader::new(File::open(archive)?);
    let reader: Box<dyn Read> =
        if has_extension(archive, "gz") { Box::new(GzDecoder::new(file)) } else { Box::new(file) };
    let (mut tar, mut buffer, mut files) = (tar::Archive::new(reader), vec![0; COPY_BYTES], Origins::new());
    for entry in tar.entries()? {
        let mut entry = entry?;
        // Use only the file name, because the path could point outside the directory.
        let path = entry.path()?.into_owned();
        let Some(name) = path.file_name().filter(|_| entry.header().entry_type().is_file()) else { continue };
        if has_extension(&path, "tsm") || has_extension(&path, "tombstone") {
            let mut destination = dir.join(name);
            if has_extension(&path, "tsm") {
                destination.set_extension(format!("{number:06}.tsm"));
            }
            if copy(&mut entry, &destination, &mut buffer)? != entry.size() {
                return Err(io::Error::other(format!("{} is incomplete", path.display())).into());
            }
            files.insert(destination, format!("{}, entry {}", archive.display(), name.display()));
        }
    }
    check_end(tar.into_inner(), &mut buffer)?;
    Ok(files)
}

/// Copies `input` to a new file and returns its size.
fn copy(input: &mut impl Read, path: &Path, buffer: &mut [u8]) -> Result<u64, UnpackError> {
    let write_error = |error| UnpackError::Write(failed_to("write", path)(error));
    let (mut file, mut copied) = (File::create(path).map_err(write_error)?, 0);
    loop {
        let count = input.read(buffer)?;
        if count == 0 {
            return Ok(copied);
        }
        file.write_all(&buffer[..count]).map_err(write_error)?;
        copied += count as u64;
    }
}

/// Reads what follows the last entry, which also makes gzip verify its checksum. The tar reader stops without
/// an error at the end of the file or at the first block of zeros, so this detects lost entries.
fn check_end(mut rest: impl Read, buffer: &mut [u8]) -> io::Result<()> {
    let mut zeros = 0;
    loop {
        match rest.read(buffer)? {
            0 if zeros >= TAR_BLOCK_BYTES => return Ok(()),
            0 => return Err(io::Error::other("it is truncated")),
            count if buffer[..count].iter().all(|byte| *byte == 0) => zeros += count,
            _ => return Err(io::Error::other("it has data after an empty header")),
        }
    }
}
