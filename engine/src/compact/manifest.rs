//! The shard manifest: a small file that lists the shard's TSM files, the tombstones that mask them, and the
//! last WAL sequence numbers that they contain.
//!
//! A *version* is a write's hybrid logical clock (HLC) timestamp and node ID, and the higher version wins.
//! The replication *watermark* is the lowest version that may still arrive from another node.
//!
//! The manifest is replaced atomically: it is written under a temporary name, synced and renamed, and then
//! the directory is synced. After a crash at any point, startup finds either the old or the new manifest. A
//! TSM file is written before the first manifest that lists it, and removed only after a manifest that omits
//! it. Unlisted files are therefore garbage.
//!
//! ```text
//!  0  "TMMF"
//!  4  u32     format: 1; 2 with the version section; 3 with the version and coverage sections
//!  8  u32     body length
//! 12  u32     crc32c of the body
//! 16  varint  next file ID
//!     varint  file count; per file, oldest first: varint ID, u8 level, varint bytes, varint rows,
//!             zigzag min time, zigzag max time
//!     varint  tombstone count; per tombstone: predicate, varint file count, delta-encoded varint file IDs
//!     varint  WAL count; per WAL: varint ID, varint last sequence number contained in the files
//! version section (a version is varint HLC timestamp, varint node ID)
//!     per file: u8 has versions, [min version, max version], floor version
//!     watermark version
//! coverage section
//!     coverage, required coverage, varint import count; per import: varint ID, u8 is complete
//!     varint base
//! ```

use tidemark_model::varint::{put_varint, take_varint, unzigzag, zigzag};

use crate::checksum;
use crate::compact::tombstone::{Predicate, Tombstone, take_byte};
use crate::data::Version;
use crate::data::batch::le_u32;
use crate::data::binary::BinaryCodec;
use crate::data::replica_state::SavedCoverage;
use crate::disk::{AlignedBuffer, DirEntry, Disk, DiskFile, OpenMode};
use crate::error::{Error, Result};

const MAGIC: &[u8; 4] = b"TMMF";
const FORMAT: u32 = 1;
const FORMAT_VERSIONS: u32 = 2;
/// The format of replicated shards.
const FORMAT_COVERAGE: u32 = 3;
const HEADER_BYTES: usize = 16;
/// A manifest larger than this is treated as corrupt. A file entry takes about 30 bytes, and a tombstone
/// about as much as its predicate.
const MANIFEST_BYTES_MAX: u64 = 64 << 20;

/// One TSM file of a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileEntry {
    /// Determines the file name. IDs are never reused within a shard.
    pub id: u64,
    /// The compaction level. A shard's only file can be promoted to `LEVEL_FULL` without being rewritten.
    pub level: u8,
    pub bytes: u64,
    pub rows: u64,
    /// Minimum and maximum timestamp, both inclusive.
    pub time_min: i64,
    pub time_max: i64,
    /// Lower and upper bound of the row versions, or `None` if no row has a version.
    pub versions: Option<(Version, Version)>,
    /// Rows without a version are ordered after this version and before every greater one.
    pub floor: Version,
}

impl FileEntry {
    /// Returns whether the file has row versions and all of them are below `version`.
    pub(crate) fn has_versions_before(&self, version: Version) -> bool {
        self.versions.is_some_and(|(_, max)| max < version)
    }
}

/// The contents of a shard's manifest file.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Manifest {
    /// The ID to assign to the next new file.
    pub next_file: u64,
    /// Oldest first. For equal timestamps, the later file wins.
    pub files: Vec<FileEntry>,
    /// Each delete predicate with the IDs of the files that it masks, in ascending order.
    pub tombstones: Vec<(Predicate, Vec<u64>)>,
    /// Pairs of WAL ID and sequence number. This shard's entries in that WAL, up to and including that
    /// number, are in the files and need no replay.
    pub replayed: Vec<(u64, u64)>,
    /// The files hold all writes below this version, and may omit their versions.
    pub watermark: Version,
    /// `None` if the manifest was written on a node without peers, or by an earlier release.
    pub coverage: Option<SavedCoverage>,
}

impl Manifest {
    /// Returns the highest sequence number of the WAL that the files contain, or 0 if none is recorded.
    pub(crate) fn replayed_up_to(&self, wal_id: u64) -> u64 {
        self.replayed.iter().find(|(id, _)| *id == wal_id).map_or(0, |(_, sequence)| *sequence)
    }

    pub(crate) fn set_replayed(&mut self, wal_id: u64, sequence: u64) {
        advance_sequence(&mut self.replayed, wal_id, sequence);
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        let mut body = Vec::new();
        put_varint(&mut body, self.next_file);
        put_varint(&mut body, self.files.len() as u64);
        for file in &self.files {
            put_varint(&mut body, file.id);
            body.push(file.level);
            put_varint(&mut body, file.bytes);
            put_varint(&mut body, file.rows);
            put_varint(&mut body, zigzag(file.time_min));
            put_varint(&mut body, zigzag(file.time_max));
        }
        put_varint(&mut body, self.tombstones.len() as u64);
        for (predicate, files) in &self.tombstones {
            predicate.put(&mut body);
            put_varint(&mut body, files.len() as u64);
            let mut previous = 0;
            for file in files {
                put_varint(&mut body, file - previous);
                previous = *file;
            }
        }
        self.replayed.put(&mut body);
        // `FileEntry::floor` orders unversioned rows against versioned rows, so it can be omitted if no file
        // has versions.
        let format = if self.coverage.is_some() {
            FORMAT_COVERAGE
        } else if self.watermark > Version::default() || self.files.iter().any(|file| file.versions.is_some())
        {
            FORMAT_VERSIONS
        } else {
            FORMAT
        };
        if format >= FORMAT_VERSIONS {
            self.files.iter().for_each(|file| (file.versions, file.floor).put(&mut body));
            self.watermark.put(&mut body);
        }
        self.coverage.iter().for_each(|coverage| coverage.put(&mut body));
        let mut bytes = Vec::with_capacity(HEADER_BYTES + body.len());
        bytes.extend_from_slice(MAGIC);
        bytes.extend_from_slice(&format.to_le_bytes());
        bytes.extend_from_slice(&(body.len() as u32).to_le_bytes());
        bytes.extend_from_slice(&checksum::compute(&body).to_le_bytes());
        bytes.extend_from_slice(&body);
        bytes
    }

    /// Decodes a manifest, ignoring trailing bytes. An error holds the byte offset and a description.
    pub fn from_bytes(bytes: &[u8]) -> std::result::Result<Self, (u64, &'static str)> {
        let header = bytes.get(..HEADER_BYTES).ok_or((0, "truncated manifest header"))?;
        if &header[..4] != MAGIC {
            return Err((0, "not a manifest file"));
        }
        let format = le_u32(header, 4);
        if ![FORMAT, FORMAT_VERSIONS, FORMAT_COVERAGE].contains(&format) {
            return Err((4, "unsupported manifest format"));
        }
        let body = bytes
            .get(HEADER_BYTES..HEADER_BYTES + le_u32(header, 8) as usize)
            .ok_or((8, "truncated manifest body"))?;
        if !checksum::verify(body, le_u32(header, 12)) {
            return Err((12, "manifest checksum mismatch"));
        }
        let mut rest = body;
        let manifest = Self::decode_body(&mut rest, format).filter(|_| rest.is_empty());
        manifest.ok_or((HEADER_BYTES as u64, "malformed manifest body"))
    }

    fn decode_body(bytes: &mut &[u8], format: u32) -> Option<Self> {
        let mut manifest = Self { next_file: take_varint(bytes)?, ..Self::default() };
        for _ in 0..take_varint(bytes)? {
            manifest.files.push(FileEntry {
                id: take_varint(bytes)?,
                level: take_byte(bytes)?,
                bytes: take_varint(bytes)?,
                rows: take_varint(bytes)?,
                time_min: unzigzag(take_varint(bytes)?),
                time_max: unzigzag(take_varint(bytes)?),
                versions: None,
                floor: Version::default(),
            });
        }
        for _ in 0..take_varint(bytes)? {
            let predicate = Predicate::take(bytes)?;
            let mut files = Vec::new();
            let mut previous = 0u64;
            for _ in 0..take_varint(bytes)? {
                previous = previous.checked_add(take_varint(bytes)?)?;
                files.push(previous);
            }
            manifest.tombstones.push((predicate, files));
        }
        manifest.replayed = BinaryCodec::take(bytes).ok()?;
        if format >= FORMAT_VERSIONS {
            for file in &mut manifest.files {
                let has_versions = take_byte(bytes)? != 0;
                let mut take_version = || Version::take(bytes).ok();
                if has_versions {
                    file.versions = Some((take_version()?, take_version()?));
                }
                file.floor = take_version()?;
            }
            manifest.watermark = match (take_varint(bytes)?, take_varint(bytes)?) {
                // Release 0.1.1 saved this if a node gained its first peer during a snapshot.
                (u64::MAX, _) => Version::default(),
                (timestamp, issuer) => Version::new(timestamp, issuer),
            };
        }
        if format == FORMAT_COVERAGE {
            manifest.coverage = Some(SavedCoverage::take(bytes).ok()?);
        }
        Some(manifest)
    }

    /// Reads the manifest of the shard in `dir`, given the directory listing `entries`. Returns an empty
    /// manifest if none exists yet.
    pub async fn read<D: Disk>(disk: &D, dir: &str, entries: &[DirEntry]) -> Result<Self> {
        let Some(entry) = entries.iter().find(|entry| entry.name == "manifest") else {
            return Ok(Self { next_file: 1, ..Self::default() });
        };
        let path = format!("{dir}/manifest");
        if entry.length > MANIFEST_BYTES_MAX {
            return Err(Error::Corrupted { file: path, offset: 0, what: "manifest is too large".to_owned() });
        }
        let file = disk.open(&path, OpenMode::Read).await?;
        let bytes = file.read_at(0, entry.length as usize).await;
        file.close().await?;
        Self::from_bytes(&bytes?).map_err(|(offset, what)| Error::Corrupted {
            file: path,
            offset,
            what: what.to_owned(),
        })
    }

    /// Atomically replaces the manifest of the shard in `dir`. The change is durable on return.
    pub(crate) async fn commit<D: Disk>(&self, disk: &D, dir: &str) -> Result<()> {
        let mut buffer = AlignedBuffer::new();
        buffer.extend_from_slice(&self.to_bytes());
        buffer.pad();
        let temp_path = format!("{dir}/manifest.new");
        let file = disk.open(&temp_path, OpenMode::WriteDurable).await?;
        // An earlier attempt may have left a longer file, so truncate after writing.
        let length = buffer.len() as u64;
        let written = file.write_at(0, buffer).await.map(drop);
        let truncated = file.truncate(length).await;
        let synced = file.sync().await;
        file.close().await?;
        if matches!(written, Err(Error::DiskFull { .. })) {
            // A delete can use a spare file only if the name is free.
            let _ = disk.remove_file(&temp_path).await;
        }
        written.and(truncated).and(synced)?;
        disk.rename(&temp_path, &format!("{dir}/manifest")).await?;
        disk.sync_dir(dir).await
    }

    /// Compiles the predicates into tombstones that can be matched against series keys.
    pub fn compile_tombstones(&self) -> Result<Vec<std::rc::Rc<Tombstone>>> {
        self.tombstones
            .iter()
            .map(|(predicate, files)| Ok(std::rc::Rc::new(Tombstone::new(predicate.clone(), files.clone())?)))
            .collect()
    }
}

/// Raises a WAL's sequence number in a list of (WAL ID, sequence number) pairs.
pub(crate) fn advance_sequence(sequences: &mut Vec<(u64, u64)>, wal_id: u64, sequence: u64) {
    match sequences.iter_mut().find(|(id, _)| *id == wal_id) {
        Some((_, current)) => *current = (*current).max(sequence),
        None => sequences.push((wal_id, sequence)),
    }
}

#[cfg(test)]
mod tests {
    use tidemark_model::TimeRange;

    use super::*;
    use crate::data::coverage::Span;

    fn manifest() -> Manifest {
        let file = |id| FileEntry {
            id,
            level: 5,
            bytes: 4096,
            rows: 10,
            time_min: -1,
            time_max: i64::MAX - 1,
            versions: None,
            floor: Version::default(),
        };
        let measurement = Some(b"m".to_vec());
        Manifest {
            next_file: 9,
            files: vec![file(3), file(8)],
            tombstones: vec![(
                Predicate { measurement, series: None, time: TimeRange::ALL, before: None, fields: None },
                vec![3, 8],
            )],
            replayed: vec![(0, 17), (4, 1)],
            watermark: Version::default(),
            coverage: None,
        }
    }

    #[test]
    fn manifest_round_trips_and_detects_corruption() {
        let mut with_versions = manifest();
        with_versions.files[1].versions = Some((Version::new(5, 0), Version::new(u64::MAX, 2)));
        with_versions.files[0].floor = Version::new(4, 1);
        with_versions.tombstones[0].0.before = Some(Version::new(7, 1));
        assert_eq!(Manifest::from_bytes(&with_versions.to_bytes()), Ok(with_versions));
        let with_watermark = Manifest { watermark: Version::new(9, 1), ..manifest() };
        assert_eq!(Manifest::from_bytes(&with_watermark.to_bytes()), Ok(with_watermark));
        let infinite = Manifest { watermark: Version::new(u64::MAX, 0), ..manifest() };
        assert_eq!(Manifest::from_bytes(&infinite.to_bytes()), Ok(manifest()));
        let coverage = [Span::standalone(Version::new(7, 1), b"delete")].into_iter().collect();
        let mut saved = SavedCoverage { coverage, base: 5, ..SavedCoverage::default() };
        saved.imports.add(2);
        let with_coverage = Manifest { coverage: Some(saved), ..manifest() };
        assert_eq!(Manifest::from_bytes(&with_coverage.to_bytes()), Ok(with_coverage));
        let bytes = manifest().to_bytes();
        assert_eq!(Manifest::from_bytes(&bytes), Ok(manifest()));
        assert_eq!(bytes[4], 1, "a manifest without versions must use format 1");
        for at in 0..bytes.len() {
            assert!(Manifest::from_bytes(&bytes[..at]).is_err(), "truncated at {at}");
            for bit in 0..8 {
                let mut changed = bytes.clone();
                changed[at] ^= 1 << bit;
                assert!(
                    Manifest::from_bytes(&changed).is_err(),
                    "flip of bit {bit} in byte {at} was not detected"
                );
            }
        }
    }

    #[test]
    fn replayed_sequence_never_decreases() {
        let mut manifest = manifest();
        manifest.set_replayed(4, 9);
        manifest.set_replayed(4, 3);
        assert_eq!((manifest.replayed_up_to(4), manifest.replayed_up_to(5)), (9, 0));
    }
}
