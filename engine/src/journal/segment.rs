//! Naming, creation and removal of the files in a journal's directory.
//!
//! - `<epoch>-<first sequence>.seg`: a segment. Both numbers have 16 hex digits. The epoch increases with
//!   each segment and is repeated in each record, so stale contents of a recycled file are never mistaken for
//!   records.
//! - `<epoch>-<first sequence>.snap`: a snapshot segment, which replaces all earlier segments.
//! - `<epoch>.spare`: a segment awaiting reuse, named for the last epoch in which it was used.
//! - `new.tmp`, `spare.tmp`, `snapshot.tmp`: incomplete files, removed at the next startup.
//!
//! Any other file, and any directory, is foreign and is left alone.

use super::QUARANTINE;
use crate::disk::{AlignedBuffer, Disk, DiskFile, OpenMode, RemovalOutcome, remove_engine_files};
use crate::error::Result;

/// Identifies a segment by its epoch and the sequence of its first record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SegmentId {
    pub epoch: u64,
    pub first_sequence: u64,
}

/// The in-memory metadata of a segment.
#[derive(Debug, Clone, Copy)]
pub(super) struct Segment {
    pub id: SegmentId,
    pub is_snapshot: bool,
    /// Total size of the segment's records. Counts toward `Journal::live_bytes` until the segment is
    /// released.
    pub used_bytes: u64,
    /// Length of the file.
    pub file_bytes: u64,
    pub is_corrupt: bool,
    /// Whether the file can be reused if its length suits: it is no snapshot, and no write can be in flight.
    pub is_recyclable: bool,
}

impl Segment {
    pub(super) fn name(&self) -> String {
        segment_name(self.id, self.is_snapshot)
    }
}

/// A file that is ready to become a segment. All its blocks have been written, with zeros or old records.
#[derive(Debug, Clone, Copy)]
pub(super) struct Spare {
    /// The last epoch in which it was used.
    pub epoch: u64,
    pub file_bytes: u64,
}

/// A parsed file name from a journal's directory.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum FileKind {
    Segment { id: SegmentId, is_snapshot: bool },
    Spare { epoch: u64 },
    Temporary,
    Foreign,
}

fn segment_name(id: SegmentId, is_snapshot: bool) -> String {
    let extension = if is_snapshot { "snap" } else { "seg" };
    format!("{:016x}-{:016x}.{extension}", id.epoch, id.first_sequence)
}

pub(super) fn spare_name(epoch: u64) -> String {
    format!("{epoch:016x}.spare")
}

pub(super) fn parse_name(name: &str) -> FileKind {
    let Some((stem, extension)) = name.rsplit_once('.') else {
        return FileKind::Foreign;
    };
    match extension {
        "tmp" if matches!(stem, "new" | "spare" | "snapshot") => FileKind::Temporary,
        "spare" => parse_hex(stem).map_or(FileKind::Foreign, |epoch| FileKind::Spare { epoch }),
        "seg" | "snap" => {
            let numbers =
                stem.split_once('-').and_then(|(epoch, first)| Some((parse_hex(epoch)?, parse_hex(first)?)));
            let is_snapshot = extension == "snap";
            match numbers {
                Some((epoch, first)) => {
                    FileKind::Segment { id: SegmentId { epoch, first_sequence: first }, is_snapshot }
                }
                None => FileKind::Foreign,
            }
        }
        _ => FileKind::Foreign,
    }
}

fn is_journal_file(name: &str) -> bool {
    parse_name(name) != FileKind::Foreign
}

/// Removes a closed journal and its quarantined segments. Foreign files are left in place.
pub async fn remove_journal<D: Disk>(disk: &D, dir: &str) -> Result<RemovalOutcome> {
    remove_engine_files(disk, &format!("{dir}/{QUARANTINE}"), is_journal_file).await?;
    remove_engine_files(disk, dir, is_journal_file).await
}

/// Parses exactly 16 lowercase hex digits, so that each name has only one valid spelling.
fn parse_hex(text: &str) -> Option<u64> {
    let is_canonical = text.len() == 16 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    if is_canonical { u64::from_str_radix(text, 16).ok() } else { None }
}

/// The write size for zeroing: large enough for full disk throughput, small enough not to starve other I/O.
const ZERO_BYTES: usize = 1024 * 1024;

/// Writes and syncs a file of zeros. Overwriting it later changes no file system metadata, so a durable write
/// needs only one disk request.
pub(super) async fn write_zeros<D: Disk>(disk: &D, path: &str, length: u64) -> Result<()> {
    let file = disk.open(path, OpenMode::Write).await?;
    let written = write_zeros_to(&file, length).await;
    let closed = file.close().await;
    written.and(closed)
}

async fn write_zeros_to<F: DiskFile>(file: &F, length: u64) -> Result<()> {
    let mut zeros = AlignedBuffer::new();
    let mut at = 0;
    while at < length {
        let chunk_len = ZERO_BYTES.min((length - at) as usize);
        zeros.resize(chunk_len);
        zeros = file.write_at(at, zeros).await?;
        at += chunk_len as u64;
    }
    file.sync().await
}

/// Moves a corrupt segment to the quarantine directory, deleting the oldest ones beyond the limit.
pub(super) async fn quarantine<D: Disk>(disk: &D, dir: &str, name: &str) -> Result<()> {
    let quarantine_dir = format!("{dir}/{QUARANTINE}");
    disk.create_dir_all(&quarantine_dir).await?;
    let mut quarantined = disk.list(&quarantine_dir).await?;
    quarantined.retain(|entry| !entry.is_dir && is_journal_file(&entry.name));
    for old in
        quarantined.iter().take((quarantined.len() + 1).saturating_sub(super::QUARANTINED_SEGMENTS_MAX))
    {
        disk.remove_file(&format!("{quarantine_dir}/{}", old.name)).await?;
    }
    disk.rename(&format!("{dir}/{name}"), &format!("{quarantine_dir}/{name}")).await?;
    disk.sync_dir(&quarantine_dir).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_names_round_trip() {
        let id = SegmentId { epoch: 0xabc, first_sequence: 17 };
        for is_snapshot in [false, true] {
            assert_eq!(parse_name(&segment_name(id, is_snapshot)), FileKind::Segment { id, is_snapshot });
        }
        assert_eq!(parse_name(&spare_name(9)), FileKind::Spare { epoch: 9 });
        assert_eq!(parse_name("new.tmp"), FileKind::Temporary);
        for foreign in
            ["quarantine", "x.seg", "1-2.seg", "000000000000000A.spare", "+00000000000001.spare", ".seg"]
        {
            assert_eq!(parse_name(foreign), FileKind::Foreign, "{foreign}");
        }
    }
}
