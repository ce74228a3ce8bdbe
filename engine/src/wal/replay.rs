//! Replays a WAL's group commits in the order in which they became durable.
//!
//! The store pulls one group at a time and may snapshot in between, because a whole WAL may not fit in the
//! cache.
//!
//! A *group* is the set of entries that one group commit wrote as one record.

use std::ops::RangeInclusive;

use super::entry::decode_entries;
use super::watermark::Watermarks;
use super::{Entry, Wal, WalOptions, dir};
use crate::disk::{Disk, ignore_failed_removal};
use crate::error::{Error, Result};
use crate::journal::{JournalOptions, Progress, Replay, ReplayReport};

/// A WAL reader.
pub struct WalReplay<D: Disk> {
    journal: Replay<D>,
    dir: String,
    options: WalOptions,
    /// For each shard, the sequence numbers read so far. The reopened WAL uses them to release segments.
    watermarks: Watermarks,
}

/// The entries of one record.
#[derive(Debug)]
pub struct ReplayedGroup<'a> {
    pub sequence: u64,
    pub entries: Vec<Entry<'a>>,
}

impl<D: Disk> WalReplay<D> {
    /// Opens a WAL for replay. A missing WAL is treated as empty.
    pub async fn open(disk: D, wal_id: u64, options: WalOptions) -> Result<Self> {
        let directory = dir(wal_id);
        let journal = Replay::open(disk, &directory, options.journal).await?;
        Ok(Self { journal, dir: directory, options, watermarks: Watermarks::default() })
    }

    /// Restricts replay to the segments that contain `sequences`. Must be called before [`WalReplay::next`].
    pub(crate) fn restrict_to(&mut self, sequences: RangeInclusive<u64>) {
        self.journal.restrict_to(sequences);
    }

    /// Returns the next group, or `None` at the end. Its entries are retained until
    /// [`Wal::mark_snapshotted`] covers them.
    pub async fn next(&mut self) -> Result<Option<ReplayedGroup<'_>>> {
        let Some(record) = self.journal.next().await? else {
            return Ok(None);
        };
        // The checksum is valid, so entries that cannot be decoded must come from a newer release. Fail,
        // because skipping the record would lose data.
        let Some(entries) = decode_entries(record.body) else {
            let what = format!(
                "record {} contains unknown entries; it may have been written by a newer version",
                record.sequence
            );
            return Err(Error::Corrupted { file: self.dir.clone(), offset: 0, what });
        };
        for entry in &entries {
            self.watermarks.record(entry.shard(), record.segment.epoch, record.sequence);
        }
        Ok(Some(ReplayedGroup { sequence: record.sequence, entries }))
    }

    pub(crate) fn progress(&self) -> Progress {
        self.journal.progress()
    }

    /// Returns the corruption and torn tail found so far. Complete once [`WalReplay::next`] has returned
    /// `None`.
    pub fn report(&self) -> &ReplayReport {
        self.journal.report()
    }

    /// Finishes the replay and opens the WAL for appending.
    ///
    /// `highest_used` is the highest sequence of this WAL in any manifest. New entries get higher sequences
    /// even if the WAL's tail was lost. Otherwise replay would mistake them for entries that are already in
    /// files.
    pub async fn finish(mut self, highest_used: u64) -> Result<(Wal<D>, ReplayReport)> {
        while self.next().await?.is_some() {}
        let (journal, report) = self.journal.finish(highest_used).await?;
        Ok((Wal::new(journal, self.options, self.watermarks), report))
    }

    /// Empties the WAL of a core that no longer exists, once all its entries are stored elsewhere. The next
    /// sequence number is preserved in case the node later restarts with more cores. See
    /// [`WalReplay::finish`] for `highest_used`.
    pub(crate) async fn retire(self, highest_used: u64) -> Result<()> {
        let (journal, _) =
            self.journal.with_options(JournalOptions::without_preallocation()).finish(highest_used).await?;
        journal.roll().await?;
        // The next startup skips any remaining entries, because the manifests cover them.
        ignore_failed_removal(journal.release(u64::MAX).await)?;
        ignore_failed_removal(journal.drop_spares().await)?;
        journal.close().await
    }
}
