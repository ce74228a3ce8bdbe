//! A queue's journal of records: opening it, and reading it while it is being written.
//!
//! An I/O error may pass, so unreadable records count as lost only after they have been so for a while.

use std::cell::Cell;
use std::rc::Rc;

use futures_lite::future::yield_now;
use tidemark_engine::data::binary::Malformed;
use tidemark_engine::disk::{Disk, Operation};
use tidemark_engine::journal::{Journal, JournalOptions, Replay, ReplayReport, ReplayedRecord};
use tidemark_engine::{Error, Result};

use super::cache::Cache;
use super::directory::RECORDS;
use super::record::{Position, QueueRecord};
use super::resources::Resources;

/// How long reads must fail before their records are given up. A network disk may need that to fail over.
pub(super) const UNREADABLE_NS_MAX: u64 = 60_000_000_000;

/// Bytes of records that are verified and copied before yielding.
const BYTES_PER_YIELD: usize = 256 << 10;

/// The location of a queue. It outlives failed attempts to open the queue.
pub(super) struct Files<D> {
    pub disk: D,
    pub dir: String,
    pub state_dir: String,
    pub resources: Rc<Resources>,
    /// The monotonic time of the first of the consecutive reads that have missed records.
    unreadable_since_ns: Cell<Option<u64>>,
}

/// A journal that was just opened.
pub(super) struct Opened<D: Disk> {
    pub journal: Journal<D>,
    pub end: Position,
    pub last_record: Option<QueueRecord>,
}

/// The result of [`Files::load`].
pub(super) struct Loaded {
    pub records: Cache,
    /// The start of the first record, or the end of the queue if there is none.
    pub start: Position,
    report: ReplayReport,
}

impl<D: Disk> Files<D> {
    pub(super) fn new(disk: D, dir: String, state_dir: String, resources: Rc<Resources>) -> Self {
        Self { disk, dir, state_dir, resources, unreadable_since_ns: Cell::new(None) }
    }

    /// Returns whether the journal's directory exists. This syncs its parent.
    pub(super) async fn exists(&self) -> Result<bool> {
        Ok(self.disk.list(&self.dir).await?.iter().any(|entry| entry.name == RECORDS))
    }

    async fn replay(&self) -> Result<Replay<D>> {
        let options = JournalOptions {
            segment_bytes: self.resources.segment_bytes,
            // A queue leaves the same room on a full disk as the WAL.
            free_bytes_min: JournalOptions::preallocated().free_bytes_min,
            prefetch_segments: 0,
            is_preallocated: false,
        };
        Replay::open(self.disk.clone(), &format!("{}/{RECORDS}", self.dir), options).await
    }

    /// Opens the journal, whose end is at least `saved_end`. Reads only as many of the last segments as it
    /// takes to find a record, so that a large backlog does not delay the first write.
    pub(super) async fn open(&self, saved_end: Position) -> Result<Opened<D>> {
        let _guard = self.resources.segment_lock.lock().await;
        let mut segments = 2;
        let (replay, last_record) = loop {
            let (mut replay, mut last_record) = (self.replay().await?, None);
            let skipped = replay.skip_sealed(segments);
            while let Some(stored) = replay.next().await? {
                last_record = Some(self.decode(&stored)?);
                yield_now().await;
            }
            if last_record.is_some() || skipped == 0 {
                break (replay, last_record);
            }
            segments *= 2;
        };
        self.check_readable(replay.has_unreadable_bytes())?;
        let (journal, report) = replay.finish(saved_end.sequence.saturating_sub(1)).await?;
        let mut end = last_record.as_ref().map_or(saved_end, |record| record.end().max(saved_end));
        if let Some(lost) = report.corruptions.iter().find(|lost| lost.sequences.end > end.sequence) {
            let (file, offset, reason) = (&lost.file, lost.offset, &lost.reason);
            tracing::error!(file, offset, reason, "the end of a subscription's queue is corrupt");
            // Nothing says how many points those records had.
            end.points += 1;
        }
        end.sequence = journal.next_sequence();
        Ok(Opened { journal, end, last_record })
    }

    /// Reads consecutive records of one segment, from the first intact one at or after `sequence`. Stops at
    /// `end`, or once it has `text_bytes` of text and about `more_bytes` of further records.
    pub(super) async fn load(
        &self,
        journal: &Journal<D>,
        (sequence, end): (u64, Position),
        mut text_bytes: usize,
        mut more_bytes: u64,
    ) -> Result<Loaded> {
        let _guard = self.resources.segment_lock.lock().await;
        let (mut replay, segments) = (self.replay().await?, journal.segments());
        // Including the later segments lets the replay report records that are missing at the end of one.
        replay.restrict_to(sequence..=u64::MAX);
        let (mut records, mut bytes_since_yield) = (Cache::default(), 0);
        while let Some(stored) = replay.next().await? {
            bytes_since_yield += stored.body.len();
            if bytes_since_yield >= BYTES_PER_YIELD {
                bytes_since_yield = 0;
                yield_now().await;
            }
            if stored.sequence < sequence {
                continue;
            }
            // A record beyond the end is visible while its append is in progress, and that may still fail.
            if stored.sequence >= end.sequence || !records.is_next(stored.sequence) {
                break;
            }
            let (record, next) = (self.decode(&stored)?, stored.sequence + 1);
            if text_bytes == 0 {
                more_bytes = more_bytes.saturating_sub(record.memory_bytes());
            }
            text_bytes = text_bytes.saturating_sub(record.chunks.iter().map(|it| it.text.text_bytes()).sum());
            records.push(record);
            let ends_segment = segments.binary_search_by_key(&next, |(first, _)| *first).is_ok();
            if ends_segment || next == end.sequence || text_bytes == 0 && more_bytes == 0 {
                break;
            }
        }
        let start = records.first().map_or(end, |first| first.start);
        self.check_readable(start.sequence > sequence && replay.has_unreadable_bytes())?;
        Ok(Loaded { records, start, report: replay.report().clone() })
    }

    /// Logs that `points` are missing before what was loaded.
    pub(super) fn log_gap(&self, loaded: &Loaded, points: u64) {
        let ReplayReport { corruptions, torn_tail, .. } = &loaded.report;
        let corrupt = corruptions.iter().rfind(|lost| lost.sequences.start < loaded.start.sequence);
        let (file, offset, reason) = match (corrupt, torn_tail) {
            (Some(lost), _) => (&lost.file, lost.offset, lost.reason.as_str()),
            (None, Some((file, offset))) => (file, *offset, "the last record is invalid"),
            (None, None) => (&self.dir, 0, "records are missing"),
        };
        tracing::error!(file, offset, reason, points, "a subscription's queue is corrupt; check the disk");
    }

    /// Fails if records are unreadable, unless that has lasted long enough to give them up.
    fn check_readable(&self, is_unreadable: bool) -> Result<()> {
        let now_ns = self.resources.runtime.monotonic_ns();
        let since_ns = self.unreadable_since_ns.take().unwrap_or(now_ns);
        if !is_unreadable || now_ns - since_ns >= UNREADABLE_NS_MAX {
            return Ok(());
        }
        self.unreadable_since_ns.set(Some(since_ns));
        Err(Error::Io { operation: Operation::Read, path: self.dir.clone(), errno: libc::EIO })
    }

    /// An error means that the checksum is valid, but the format unknown. Such a record is never skipped.
    fn decode(&self, stored: &ReplayedRecord<'_>) -> Result<QueueRecord> {
        QueueRecord::decode(stored.sequence, stored.body).map_err(|Malformed(what)| Error::Corrupted {
            file: self.dir.clone(),
            offset: 0,
            what: format!("record {}: {what}", stored.sequence),
        })
    }
}
