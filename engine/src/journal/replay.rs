//! Replays a journal in order, and distinguishes a torn tail from corruption.
//!
//! Each record carries its segment's unique *epoch*, so stale records in a reused file are invalid. An
//! invalid or out-of-sequence record is a *hole*, which is classified as follows:
//! 1. If a later valid record shows that the missing sequence was durable, the hole is corruption. Replay
//!    reports the file and offset, and continues after the hole. The segment is quarantined when it is
//!    released.
//! 2. If a later segment's name shows that the journal got past the missing sequence, the hole is also
//!    corruption.
//! 3. If nothing follows, the hole is a torn tail, and there is no evidence that it was acknowledged. The
//!    next record reuses its sequence in a new segment, and the torn bytes are ignored from then on.
//! 4. Unreadable bytes are always corruption.

use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::ops::{Range, RangeInclusive};
use std::pin::Pin;
use std::task::{Context, Poll};

use super::record::{Header, RECORD_HEADER_BYTES, looks_like_record_start};
use super::segment::{FileKind, Segment, SegmentId, Spare, parse_name};
use super::writer::{Journal, RecoveredState};
use super::{FIRST_SEQUENCE, JournalOptions};
use crate::disk::{BLOCK_BYTES, Disk, DiskFile, OpenMode, ignore_failed_removal};
use crate::error::{Error, Result};

/// The read size used after reading a whole segment fails. It bounds the data lost to one bad sector.
const FALLBACK_READ_BYTES: usize = 64 * 1024;

/// The maximum number of corruptions reported individually. Further ones are only counted.
const CORRUPTIONS_MAX: usize = 1024;

/// A corrupt region of a segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Corruption {
    pub file: String,
    pub offset: u64,
    /// The sequences of the lost records. Empty if no record is known to be lost.
    pub sequences: Range<u64>,
    pub reason: String,
}

/// The progress of a replay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Progress {
    pub bytes_read: u64,
    pub bytes_total: u64,
    pub records: u64,
}

/// A summary of a replay, including any corruption that it found.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReplayReport {
    pub corruptions: Vec<Corruption>,
    /// The number of corruptions omitted from `corruptions`.
    pub corruptions_unlisted: u64,
    /// The file and offset of a torn final record, left by a crash during an unacknowledged write.
    pub torn_tail: Option<(String, u64)>,
    pub records: u64,
    pub segments: usize,
}

/// A record returned by replay.
#[derive(Debug)]
pub struct ReplayedRecord<'a> {
    pub sequence: u64,
    pub segment: SegmentId,
    pub body: &'a [u8],
}

/// A journal reader. It modifies nothing on disk until [`Replay::finish`].
pub struct Replay<D: Disk> {
    disk: D,
    dir: String,
    options: JournalOptions,
    segments: Vec<Segment>,
    /// Files that [`Replay::finish`] removes.
    leftovers: Vec<String>,
    /// Segments that precede the newest snapshot segment, which replaces all of their records.
    superseded: Vec<Segment>,
    spares: Vec<Spare>,
    /// The highest epoch in any file name.
    epoch_max: u64,
    /// The index of the segment being read.
    segment_index: usize,
    loaded: Option<LoadedSegment>,
    /// The following segments, which load while records are applied so that I/O overlaps with CPU work.
    prefetches: VecDeque<Prefetch>,
    expected_sequence: u64,
    /// The offset in the last segment at which appends can resume, or `None` if they need a new segment.
    resume_offset: Option<u64>,
    bytes_read: u64,
    has_unreadable_bytes: bool,
    report: ReplayReport,
}

/// A segment that has been read into memory.
struct LoadedSegment {
    bytes: Vec<u8>,
    /// Byte ranges that could not be read. They are zeros in `bytes`.
    unreadable: Vec<Range<usize>>,
    /// The offset of the next record.
    at: usize,
    records: u64,
}

/// A segment being prefetched. It makes progress when polled, which happens once per record.
enum Prefetch {
    Loading(Pin<Box<dyn Future<Output = Result<LoadedSegment>>>>),
    Done(Result<LoadedSegment>),
}

impl Prefetch {
    fn advance(&mut self, context: &mut Context<'_>) {
        if let Self::Loading(loading) = self
            && let Poll::Ready(loaded) = loading.as_mut().poll(context)
        {
            *self = Self::Done(loaded);
        }
    }
}

enum ReadOutcome {
    /// A record. `stored` is its body's range in the segment.
    Record {
        sequence: u64,
        is_marker: bool,
        stored: Range<usize>,
    },
    End,
}

impl<D: Disk> Replay<D> {
    /// Lists the journal's files. A missing directory is treated as an empty journal.
    pub async fn open(disk: D, dir: &str, options: JournalOptions) -> Result<Self> {
        let mut replay = Self {
            disk,
            dir: dir.to_owned(),
            options,
            segments: Vec::new(),
            leftovers: Vec::new(),
            superseded: Vec::new(),
            spares: Vec::new(),
            epoch_max: 0,
            segment_index: 0,
            loaded: None,
            prefetches: VecDeque::new(),
            expected_sequence: FIRST_SEQUENCE,
            resume_offset: None,
            bytes_read: 0,
            has_unreadable_bytes: false,
            report: ReplayReport::default(),
        };
        replay.scan_dir().await?;
        Ok(replay)
    }

    async fn scan_dir(&mut self) -> Result<()> {
        for entry in self.disk.list(&self.dir).await?.into_iter().filter(|entry| !entry.is_dir) {
            match parse_name(&entry.name) {
                FileKind::Segment { id, is_snapshot } => {
                    self.epoch_max = self.epoch_max.max(id.epoch);
                    let file_bytes = entry.length;
                    self.segments.push(Segment {
                        id,
                        is_snapshot,
                        used_bytes: 0,
                        file_bytes,
                        is_corrupt: false,
                        is_recyclable: !is_snapshot,
                    });
                }
                FileKind::Spare { epoch } => {
                    self.epoch_max = self.epoch_max.max(epoch);
                    match self.options.recycles(entry.length) {
                        true => self.spares.push(Spare { epoch, file_bytes: entry.length }),
                        false => self.leftovers.push(entry.name),
                    }
                }
                FileKind::Temporary => self.leftovers.push(entry.name),
                FileKind::Foreign => {}
            }
        }
        self.segments.sort_by_key(|segment| segment.id);
        if let Some(newest) = self.segments.iter().rposition(|segment| segment.is_snapshot) {
            self.superseded = self.segments.drain(..newest).collect();
        }
        if let Some(oldest) = self.segments.first() {
            self.expected_sequence = oldest.id.first_sequence;
        }
        self.report.segments = self.segments.len();
        Ok(())
    }

    /// Restricts replay to the segments that contain `sequences`. Must be called before [`Replay::next`].
    pub fn restrict_to(&mut self, sequences: RangeInclusive<u64>) {
        let count_starting_by =
            |sequence: u64| self.segments.partition_point(|segment| segment.id.first_sequence <= sequence);
        let (first, last) =
            (count_starting_by(*sequences.start()).saturating_sub(1), count_starting_by(*sequences.end()));
        self.segments.truncate(last);
        self.segments.drain(..first.min(last));
        if let Some(oldest) = self.segments.first() {
            self.expected_sequence = oldest.id.first_sequence;
        }
    }

    /// Skips all but the last `keep` segments, and returns how many it skipped. They stay live, and count as
    /// used up to their length. Must be called before [`Replay::next`].
    pub fn skip_sealed(&mut self, keep: usize) -> usize {
        // The last segment decides where appends resume.
        self.segment_index = self.segments.len().saturating_sub(keep.max(1));
        for segment in &mut self.segments[..self.segment_index] {
            segment.used_bytes = segment.file_bytes;
        }
        if let Some(first) = self.segments.get(self.segment_index) {
            self.expected_sequence = first.id.first_sequence;
        }
        self.segment_index
    }

    /// Returns whether an I/O error has hidden part of a segment. Another replay may be able to read it.
    pub fn has_unreadable_bytes(&self) -> bool {
        self.has_unreadable_bytes
    }

    /// Sets the options for the journal that [`Replay::finish`] returns.
    pub(crate) fn with_options(mut self, options: JournalOptions) -> Self {
        self.options = options;
        self
    }

    /// Returns the next record, or `None` at the end.
    pub async fn next(&mut self) -> Result<Option<ReplayedRecord<'_>>> {
        loop {
            let Some(segment) = self.segments.get(self.segment_index).copied() else {
                return Ok(None);
            };
            if self.loaded.is_none() {
                let loaded = self.load().await?;
                self.bytes_read += loaded.bytes.len() as u64;
                self.has_unreadable_bytes |= !loaded.unreadable.is_empty();
                self.loaded = Some(loaded);
            }
            self.read_ahead().await;
            match self.read_next_record(&segment) {
                ReadOutcome::Record { is_marker: true, .. } => {}
                ReadOutcome::Record { sequence, stored, .. } => {
                    self.report.records += 1;
                    let body = self.loaded.as_ref().map_or(&[][..], |loaded| &loaded.bytes[stored]);
                    return Ok(Some(ReplayedRecord { sequence, segment: segment.id, body }));
                }
                ReadOutcome::End => self.end_segment(&segment),
            }
        }
    }

    /// Waits for the current segment to load, and prefetches the following ones concurrently.
    async fn load(&mut self) -> Result<LoadedSegment> {
        let first_unstarted = self.segment_index + self.prefetches.len();
        for segment in self
            .segments
            .iter()
            .take(self.segment_index + 1 + self.options.prefetch_segments)
            .skip(first_unstarted)
        {
            let path = self.path_of(segment);
            self.prefetches.push_back(Prefetch::Loading(Box::pin(load(self.disk.clone(), path))));
        }
        let loaded = poll_fn(|context| {
            self.prefetches.iter_mut().for_each(|prefetch| prefetch.advance(context));
            if matches!(self.prefetches.front(), Some(Prefetch::Done(_)))
                && let Some(Prefetch::Done(loaded)) = self.prefetches.pop_front()
            {
                return Poll::Ready(loaded);
            }
            Poll::Pending
        })
        .await;
        if loaded.is_err() {
            // A retry must load this segment again, not the next one.
            self.prefetches.clear();
        }
        loaded
    }

    /// Advances the prefetches without waiting for them.
    async fn read_ahead(&mut self) {
        poll_fn(|context| {
            self.prefetches.iter_mut().for_each(|prefetch| prefetch.advance(context));
            Poll::Ready(())
        })
        .await;
    }

    pub(crate) fn progress(&self) -> Progress {
        Progress {
            bytes_read: self.bytes_read,
            bytes_total: self.segments.iter().map(|segment| segment.file_bytes).sum(),
            records: self.report.records,
        }
    }

    /// Returns the report so far. It is complete once [`Replay::next`] has returned `None`.
    pub fn report(&self) -> &ReplayReport {
        &self.report
    }

    /// Skips any remaining records and opens the journal for appending.
    ///
    /// `highest_used` is the highest sequence known to have been assigned, or 0 if unknown. Sequences up to
    /// it are never reused, even if their records are lost.
    pub async fn finish(mut self, highest_used: u64) -> Result<(Journal<D>, ReplayReport)> {
        while self.next().await?.is_some() {}
        if self.expected_sequence <= highest_used {
            let lost = self.expected_sequence..highest_used + 1;
            self.expected_sequence = lost.end;
            // An empty directory has no segment to report as corrupt. The first segment's name will record
            // the sequence.
            if !self.segments.is_empty() {
                self.segment_index -= 1;
                self.record_corruption(
                    0,
                    lost,
                    "previously written records are missing from the end of the journal",
                );
                self.resume_offset = None;
            }
        }
        self.disk.create_dir_all(&self.dir).await?;
        if !self.leftovers.is_empty() {
            for name in &self.leftovers {
                ignore_failed_removal(self.disk.remove_file(&format!("{}/{name}", self.dir)).await)?;
            }
            self.disk.sync_dir(&self.dir).await?;
        }
        let recovered = RecoveredState {
            segments: self.segments,
            superseded: self.superseded,
            spares: self.spares,
            next_epoch: self.epoch_max + 1,
            next_sequence: self.expected_sequence,
            resume_offset: self.resume_offset,
        };
        let journal = Journal::new(self.disk, self.dir, self.options, recovered).await?;
        Ok((journal, self.report))
    }

    /// Returns the exclusive end of the current segment's sequences, which is the first sequence of the next
    /// segment, or `u64::MAX` if there is none.
    fn sequence_end(&self) -> u64 {
        self.segments.get(self.segment_index + 1).map_or(u64::MAX, |next| next.id.first_sequence)
    }

    /// Reads the next valid record of the loaded segment. Reports and skips any corruption before it.
    fn read_next_record(&mut self, segment: &Segment) -> ReadOutcome {
        let sequence_end = self.sequence_end();
        let epoch = segment.id.epoch;
        loop {
            let Some(loaded) = &mut self.loaded else {
                return ReadOutcome::End;
            };
            if self.expected_sequence >= sequence_end {
                return ReadOutcome::End;
            }
            let mut reason = "expected record not found";
            if let Some(header) = Header::read(&loaded.bytes, loaded.at, epoch)
                && header.sequence == self.expected_sequence
            {
                match header.read_body(&loaded.bytes, loaded.at) {
                    Ok(stored) => {
                        loaded.at += header.padded_len();
                        loaded.records += 1;
                        self.expected_sequence += 1;
                        return ReadOutcome::Record {
                            sequence: header.sequence,
                            is_marker: header.is_marker(),
                            stored,
                        };
                    }
                    Err(error) => reason = error,
                }
            }
            let Some((record_offset, header)) =
                loaded.find_record_after_hole(epoch, self.expected_sequence, sequence_end)
            else {
                return ReadOutcome::End;
            };
            let hole_at = std::mem::replace(&mut loaded.at, record_offset);
            let lost = self.expected_sequence..header.sequence;
            self.expected_sequence = header.sequence;
            self.record_corruption(hole_at, lost, reason);
        }
    }

    /// Classifies the bytes after the segment's last valid record, and moves on to the next segment.
    fn end_segment(&mut self, segment: &Segment) {
        let sequence_end = self.sequence_end();
        let Some(loaded) = self.loaded.take() else { return };
        let LoadedSegment { bytes, unreadable, at, records } = loaded;
        self.segments[self.segment_index].used_bytes = at as u64;
        let is_last = self.segment_index + 1 == self.segments.len();
        let unreadable_blocks: usize =
            unreadable.iter().filter(|range| range.end > at).map(|range| range.len() / BLOCK_BYTES).sum();
        if !is_last {
            if self.expected_sequence < sequence_end {
                let lost = self.expected_sequence..sequence_end;
                self.record_corruption(at, lost, "records are missing from the end of a sealed segment");
                self.expected_sequence = sequence_end;
            }
        } else if unreadable_blocks > 0 {
            // Each unreadable block may hold a record. Do not reuse those sequences, so that the records are
            // valid again if the blocks become readable.
            let lost = self.expected_sequence..self.expected_sequence + unreadable_blocks.max(1) as u64;
            self.expected_sequence = lost.end;
            self.record_corruption(at, lost, "failed to read the data from disk");
        } else if segment.is_snapshot && records == 0 {
            let lost = self.expected_sequence..self.expected_sequence + 1;
            self.expected_sequence = lost.end;
            self.record_corruption(at, lost, "snapshot contains no records");
        } else {
            // A journal without preallocation recycles nothing and writes whole blocks, so any trailing data
            // is a torn write.
            let has_trailing_data = !self.options.is_preallocated
                && (!bytes.len().is_multiple_of(BLOCK_BYTES)
                    || bytes.get(at..).is_some_and(|rest| rest.iter().any(|byte| *byte != 0)));
            let is_torn = has_trailing_data || looks_like_record_start(&bytes, at, segment.id.epoch);
            if is_torn {
                self.report.torn_tail = Some((self.path_of(segment), at as u64));
            }
            let is_untouched =
                at == 0 && segment.is_recyclable && self.options.recycles(segment.file_bytes) && !is_torn;
            let ends_cleanly = !self.options.is_preallocated && at == bytes.len();
            if (is_untouched || ends_cleanly) && !self.segments[self.segment_index].is_corrupt {
                self.resume_offset = Some(at as u64);
            }
        }
        self.segment_index += 1;
    }

    fn record_corruption(&mut self, offset: usize, sequences: Range<u64>, reason: &str) {
        self.segments[self.segment_index].is_corrupt = true;
        if self.report.corruptions.len() == CORRUPTIONS_MAX {
            self.report.corruptions_unlisted += 1;
            return;
        }
        let file = self.path_of(&self.segments[self.segment_index]);
        self.report.corruptions.push(Corruption {
            file,
            offset: offset as u64,
            sequences,
            reason: reason.to_owned(),
        });
    }

    fn path_of(&self, segment: &Segment) -> String {
        format!("{}/{}", self.dir, segment.name())
    }
}

/// Reads a whole segment. After an I/O error, retries in smaller chunks.
async fn load<D: Disk>(disk: D, path: String) -> Result<LoadedSegment> {
    let file = disk.open(&path, OpenMode::Read).await?;
    let length = file.length().await? as usize;
    let mut unreadable = Vec::new();
    let bytes = match file.read_at(0, length).await {
        Ok(bytes) => bytes,
        Err(Error::Io { .. }) => read_in_chunks(&file, length, &mut unreadable).await?,
        Err(error) => return Err(error),
    };
    // A killed process's last write may be readable but not durable. Sync it before relying on its records.
    file.sync().await?;
    file.close().await?;
    Ok(LoadedSegment { bytes, unreadable, at: 0, records: 0 })
}

/// Reads up to `length` bytes. Unreadable chunks are zero-filled and added to `unreadable`.
async fn read_in_chunks<F: DiskFile>(
    file: &F,
    length: usize,
    unreadable: &mut Vec<Range<usize>>,
) -> Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(length);
    while bytes.len() < length {
        let at = bytes.len();
        let chunk_len = FALLBACK_READ_BYTES.min(length - at);
        match file.read_at(at as u64, chunk_len).await {
            Ok(read) if read.is_empty() => break,
            Ok(read) => bytes.extend_from_slice(&read),
            Err(Error::Io { .. }) => {
                unreadable.push(at..at + chunk_len);
                bytes.resize(at + chunk_len, 0);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(bytes)
}

impl LoadedSegment {
    /// Finds a valid record, at or after the current offset, that proves that `expected` was durable.
    fn find_record_after_hole(
        &self,
        epoch: u64,
        expected: u64,
        sequence_end: u64,
    ) -> Option<(usize, Header)> {
        let mut at = self.at;
        while at + RECORD_HEADER_BYTES <= self.bytes.len() {
            let Some(header) = Header::read(&self.bytes, at, epoch) else {
                at += BLOCK_BYTES;
                continue;
            };
            let proves_durable = header.durable_sequence >= expected
                && header.sequence > expected
                && header.sequence < sequence_end;
            if proves_durable && header.read_body(&self.bytes, at).is_ok() {
                return Some((at, header));
            }
            // Skip the whole body, so that its contents are never mistaken for a record.
            at += header.padded_len();
        }
        None
    }
}
