//! An append-only log of checksummed records, stored in segment files. It backs the WAL, the cluster metadata
//! and the field types. The format is specified in docs/internals/formats/journal.md. Each record has a
//! *sequence* number, and a segment is *live* until its owner *releases* it for deletion or reuse.
//!
//! - [`Replay`] reads the records in order and distinguishes a torn tail from corruption. [`Replay::finish`]
//!   returns a [`Journal`] that appends after the last record.
//! - [`Journal::append`] returns when the record is durable. Only one record is in flight at a time. The WAL
//!   implements group commit by combining all waiting writes into one [`Record`].
//! - A segment is either preallocated or grows with each record. Overwriting is faster, so the WAL recycles
//!   its segments by renaming, and may zero new ones; see [`Journal::set_preallocating`].
//!
//! Invariants:
//! 1. A block that holds acknowledged data is never rewritten while its segment is live.
//! 2. A segment's directory entry is durable before its first record is written.
//! 3. After a failed write or sync, the journal is read-only. The exception is a full disk, after which the
//!    append can be retried in a new segment.
//! 4. Segments are released oldest first, so a gap in the sequence always means corruption.

mod record;
mod replay;
mod segment;
#[cfg(test)]
mod tests;
mod writer;

use crate::disk::BLOCK_BYTES;

pub use record::Record;
pub use replay::{Corruption, Progress, Replay, ReplayReport, ReplayedRecord};
pub use segment::{SegmentId, remove_journal};
pub use writer::{Journal, RecordLocation};

/// Sequence number of the first record of a new journal.
pub(crate) const FIRST_SEQUENCE: u64 = 1;

/// The number of segments prefetched while the current one is applied. A prefetch is polled once per applied
/// record and needs about ten polls. A segment may hold fewer records than that, so prefetching only one
/// would not be enough.
const PREFETCH_SEGMENTS: usize = 2;

/// The maximum number of corrupt segments retained for inspection. Beyond this, the oldest is deleted; the
/// server log still has the details of its corruption.
pub(crate) const QUARANTINED_SEGMENTS_MAX: usize = 16;

/// The number of released segments that a journal keeps for reuse, unless its owner asks for more.
pub(crate) const SPARES_MIN: usize = 2;

/// The subdirectory to which corrupt segments are moved when they are released.
pub(crate) const QUARANTINE: &str = "quarantine";

/// How a journal lays out its segments.
#[derive(Debug, Clone, Copy)]
pub struct JournalOptions {
    /// The length of a preallocated segment, and the rollover size of a growing one. A multiple of the block
    /// size.
    pub segment_bytes: u64,
    pub is_preallocated: bool,
    /// Bytes of disk space that must remain free after a new segment is created. This leaves room for the
    /// snapshot that must be written before old segments can be released.
    pub free_bytes_min: u64,
    /// The number of segments that a replay loads ahead.
    pub prefetch_segments: usize,
}

impl JournalOptions {
    /// Returns options for high record rates. Segments of 8 MiB make rollovers rare (one per 80 ms at 100
    /// MB/s), take about 10 ms to zero, and free their space promptly.
    pub const fn preallocated() -> Self {
        Self {
            segment_bytes: 8 * 1024 * 1024,
            is_preallocated: true,
            free_bytes_min: 32 * 1024 * 1024,
            prefetch_segments: PREFETCH_SEGMENTS,
        }
    }

    /// Returns options for infrequent, small records. No space is preallocated.
    pub const fn without_preallocation() -> Self {
        Self {
            segment_bytes: 4 * 1024 * 1024,
            is_preallocated: false,
            free_bytes_min: 0,
            prefetch_segments: PREFETCH_SEGMENTS,
        }
    }

    /// Returns whether a file of this length is worth reusing. One that grew ends where its next record did
    /// not fit, and keeps that length.
    fn recycles(&self, file_bytes: u64) -> bool {
        self.is_preallocated
            && (self.segment_bytes / 2..=self.segment_bytes).contains(&file_bytes)
            && file_bytes.is_multiple_of(BLOCK_BYTES as u64)
    }
}
