//! The journal writer: appends and segment rollover. [`snapshot`] replaces all records, and [`maintenance`]
//! releases old segments.
//!
//! Each segment has a unique, increasing *epoch*. A *spare* is a written file that is ready to become
//! the next segment. A *snapshot* is a segment that replaces all earlier records. A *marker* is an empty
//! record which proves that the records before it are durable.

mod maintenance;
mod snapshot;

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;

use super::record::{EncodedRecord, RecordPosition};
use super::segment::{Segment, SegmentId, Spare, spare_name, write_zeros};
use super::{JournalOptions, Record, Replay, ReplayReport, SPARES_MIN};
use crate::disk::{BLOCK_BYTES, Claim, Disk, DiskFile, OpenMode, ignore_failed_removal};
use crate::error::{Error, Result};
use crate::task::LocalMutex;

/// A journal open for writing. There is one per directory, shared by the tasks of one core.
pub struct Journal<D: Disk> {
    disk: D,
    dir: String,
    options: JournalOptions,
    state: RefCell<State<D::File>>,
    /// Held while a record or a segment is written.
    write_lock: LocalMutex,
    /// Held while segments are released or spares are created. Appends never wait for it.
    maintenance_lock: LocalMutex,
}

/// The location of a durable record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordLocation {
    pub sequence: u64,
    pub segment: SegmentId,
}

struct State<F> {
    /// All live segments but the active one, oldest first.
    sealed: VecDeque<Segment>,
    active: Option<ActiveSegment<F>>,
    /// Segments that a snapshot has replaced and that are not yet removed.
    superseded: Vec<Segment>,
    spares: Vec<Spare>,
    /// Released segments beyond this many spares are removed.
    spares_max: usize,
    next_sequence: u64,
    next_epoch: u64,
    /// Total size of the records in unreleased segments.
    live_bytes: u64,
    /// Whether new segments are filled with zeros before use; see [`Journal::set_preallocating`].
    is_preallocating: bool,
    /// Whether the last record is followed by proof of its durability, such as a marker or a new segment.
    is_tail_confirmed: bool,
    /// Set once the journal is closed or read-only. All later writes return this error.
    write_error: Option<Error>,
}

struct ActiveSegment<F> {
    segment: Segment,
    file: Rc<F>,
    /// The offset of the next record.
    offset: u64,
    /// Whether the file grows with each record instead of being preallocated.
    is_growing: bool,
    /// Whether the disk had space for this segment, in addition to [`JournalOptions::free_bytes_min`], when
    /// the segment was created.
    is_space_checked: bool,
    /// Whether a write failed or was canceled. If so, the next record goes to a new segment.
    is_abandoned: bool,
}

/// Where the file of a new segment comes from.
#[derive(Clone, Copy)]
enum NewFile {
    Spare(Spare),
    Zeroed,
    /// It grows with each record.
    Empty,
}

/// The state that replay passes to the writer.
pub(super) struct RecoveredState {
    pub segments: Vec<Segment>,
    pub superseded: Vec<Segment>,
    pub spares: Vec<Spare>,
    pub next_epoch: u64,
    pub next_sequence: u64,
    pub resume_offset: Option<u64>,
}

impl<D: Disk> Journal<D> {
    /// Calls `on_record` with each record's sequence number and body, then opens the journal for appending.
    pub async fn open(
        disk: D,
        dir: &str,
        options: JournalOptions,
        mut on_record: impl FnMut(u64, &[u8]) -> Result<()>,
    ) -> Result<(Self, ReplayReport)> {
        let mut replay = Replay::open(disk, dir, options).await?;
        while let Some(record) = replay.next().await? {
            on_record(record.sequence, record.body)?;
        }
        replay.finish(0).await
    }

    pub(super) async fn new(
        disk: D,
        dir: String,
        options: JournalOptions,
        recovered: RecoveredState,
    ) -> Result<Self> {
        let live_bytes = recovered.segments.iter().map(|segment| segment.used_bytes).sum();
        let mut sealed: VecDeque<Segment> = recovered.segments.into();
        let mut active = None;
        if let Some(resume_offset) = recovered.resume_offset
            && let Some(segment) = sealed.pop_back()
        {
            let path = format!("{dir}/{}", segment.name());
            let file = Rc::new(disk.open(&path, OpenMode::WriteDurable).await?);
            active = Some(ActiveSegment {
                segment,
                file,
                offset: resume_offset,
                is_growing: !options.is_preallocated,
                is_space_checked: true,
                is_abandoned: false,
            });
        }
        let state = State {
            sealed,
            active,
            superseded: recovered.superseded,
            spares: recovered.spares,
            spares_max: SPARES_MIN,
            next_sequence: recovered.next_sequence,
            next_epoch: recovered.next_epoch,
            live_bytes,
            is_preallocating: options.is_preallocated,
            is_tail_confirmed: true,
            write_error: None,
        };
        let journal = Self {
            disk,
            dir,
            options,
            state: RefCell::new(state),
            write_lock: LocalMutex::new(),
            maintenance_lock: LocalMutex::new(),
        };
        ignore_failed_removal(journal.remove_superseded().await)?;
        Ok(journal)
    }

    /// Appends `body` as one record, and returns when it is durable.
    pub async fn append(&self, body: &[u8]) -> Result<RecordLocation> {
        self.append_record(Record::with_body(body)).await
    }

    /// Appends a record, and returns when it is durable. [`Error::DiskFull`] is retryable. If the future is
    /// dropped, the record is stored either completely or not at all.
    pub async fn append_record(&self, record: Record) -> Result<RecordLocation> {
        let encoded = EncodedRecord::new(record)?;
        let _guard = self.write_lock.lock().await;
        self.append_encoded(encoded).await
    }

    /// Like [`Journal::append`], but uses the reserve if the disk is full.
    pub(crate) async fn append_deletion(&self, body: &[u8]) -> Result<RecordLocation> {
        match self.append(body).await {
            Err(Error::DiskFull { .. }) => {}
            appended => return appended,
        }
        let encoded = EncodedRecord::new(Record::with_body(body))?;
        let _guard = self.write_lock.lock().await;
        self.check_writable()?;
        // The record gets a segment of its own, so that later records cannot use the claim.
        let _abandon_guard = AbandonSegmentGuard { journal: self };
        self.start_segment(NewFile::Empty, 0, Some(Claim::Delete)).await?;
        self.write_record(encoded).await
    }

    /// Seals the active segment so that its records can be released. Does nothing if it is empty.
    pub async fn roll(&self) -> Result<()> {
        let _guard = self.write_lock.lock().await;
        self.check_writable()?;
        if self.state.borrow().active.as_ref().is_some_and(|active| active.offset == 0) {
            return Ok(());
        }
        self.next_segment(0).await
    }

    /// Like [`Journal::roll`], but starts a zero-length segment, whose name preserves the epoch and sequence
    /// number. Needs no free disk space, because idle cores call it to free space.
    pub async fn roll_to_empty(&self) -> Result<()> {
        let _guard = self.write_lock.lock().await;
        self.check_writable()?;
        // XFS needs space even for an empty file. A preallocated journal never appends to this segment, so
        // its records cannot use the claim.
        let claim = self.options.is_preallocated.then_some(Claim::Rewrite);
        match self.is_newest_segment_empty() {
            true => Ok(()),
            false => self.start_segment(NewFile::Empty, 0, claim).await,
        }
    }

    /// Returns whether the journal's files are all empty.
    pub(crate) fn uses_no_space(&self) -> bool {
        let state = self.state.borrow();
        let is_empty = |segment: &Segment| segment.file_bytes == 0;
        state.spares.is_empty()
            && state.superseded.is_empty()
            && state.sealed.iter().all(is_empty)
            && state.active.as_ref().is_none_or(|active| is_empty(&active.segment))
    }

    fn is_newest_segment_empty(&self) -> bool {
        let state = self.state.borrow();
        match &state.active {
            Some(active) => active.segment.file_bytes == 0 && !active.is_abandoned,
            None => state.sealed.back().is_none_or(|segment| segment.file_bytes == 0),
        }
    }

    /// Sets whether a preallocated journal fills new segments with zeros. If disabled, the journal uses its
    /// remaining spares and then creates segments that grow with each record. Appends are then slower, but
    /// each block is written only once.
    pub(crate) fn set_preallocating(&self, is_enabled: bool) {
        self.state.borrow_mut().is_preallocating = is_enabled && self.options.is_preallocated;
    }

    /// Closes the journal, after which writes are rejected. First writes a marker, so that later corruption
    /// of the last record is not mistaken for a torn tail.
    pub async fn close(&self) -> Result<()> {
        let _guard = self.write_lock.lock().await;
        if self.state.borrow().write_error.is_some() {
            return Ok(());
        }
        let needs_marker = {
            let state = self.state.borrow();
            let is_writable = state.active.as_ref().is_some_and(|active| !active.is_abandoned);
            is_writable && !state.is_tail_confirmed
        };
        let marker_result = match needs_marker {
            true => self.append_encoded(EncodedRecord::marker()).await.map(|_| ()),
            false => Ok(()),
        };
        let active = {
            let mut state = self.state.borrow_mut();
            state.write_error.get_or_insert(Error::Closed);
            state.active.take()
        };
        if let Some(active) = active {
            close_file(active.file).await?;
        }
        match marker_result {
            // The marker is optional, so a full disk does not prevent closing.
            Err(Error::DiskFull { .. }) => Ok(()),
            marker_result => marker_result,
        }
    }

    /// Returns [`Error::DiskFull`] if free space is below the minimum, or would be after allocating a segment
    /// that the next append needs.
    pub(crate) async fn check_space_for_append(&self) -> Result<()> {
        let needs_segment = self.options.is_preallocated
            && !self.fits_in_active_segment(BLOCK_BYTES as u64)
            && self.state.borrow().spares.is_empty();
        self.check_free_space(if needs_segment { self.options.segment_bytes } else { 0 }).await
    }

    /// Returns the sequence number that the next record will get.
    pub fn next_sequence(&self) -> u64 {
        self.state.borrow().next_sequence
    }

    /// Returns the size on disk of all unreleased records.
    pub fn live_bytes(&self) -> u64 {
        self.state.borrow().live_bytes
    }

    pub(crate) fn segment_count(&self) -> usize {
        let state = self.state.borrow();
        state.sealed.len() + usize::from(state.active.is_some())
    }

    /// Returns the number of unreleased segments that begin after the record `sequence`.
    pub(crate) fn segments_after(&self, sequence: u64) -> usize {
        let state = self.state.borrow();
        let segments = state.sealed.iter().chain(state.active.as_ref().map(|active| &active.segment));
        segments.filter(|segment| segment.id.first_sequence > sequence).count()
    }

    /// Returns the first sequence number and the used bytes of each unreleased segment, oldest first.
    pub fn segments(&self) -> Vec<(u64, u64)> {
        let state = self.state.borrow();
        let segments = state.sealed.iter().chain(state.active.as_ref().map(|active| &active.segment));
        segments.map(|segment| (segment.id.first_sequence, segment.used_bytes)).collect()
    }

    /// Returns whether the file that is appended to still has its name, or `None` if there is no such file.
    /// Appends to a file that someone has deleted succeed, but are lost. This syncs the directory.
    pub async fn is_active_file_listed(&self) -> Result<Option<bool>> {
        let _guard = self.write_lock.lock().await;
        let name = self.state.borrow().active.as_ref().map(|active| active.segment.name());
        let Some(name) = name else { return Ok(None) };
        Ok(Some(self.disk.list(&self.dir).await?.iter().any(|entry| entry.name == name)))
    }

    pub(crate) fn spare_count(&self) -> usize {
        self.state.borrow().spares.len()
    }

    /// Returns the error that writes fail with, if the journal is closed or read-only.
    pub fn write_error(&self) -> Option<Error> {
        self.state.borrow().write_error.clone()
    }

    // The following methods require `write_lock`.

    async fn append_encoded(&self, encoded: EncodedRecord) -> Result<RecordLocation> {
        self.check_writable()?;
        let length = encoded.padded_len() as u64;
        if !self.fits_in_active_segment(length) {
            self.next_segment(length).await?;
        }
        self.write_record(encoded).await
    }

    async fn write_record(&self, encoded: EncodedRecord) -> Result<RecordLocation> {
        let length = encoded.padded_len() as u64;
        let (file, segment, offset, sequence) = {
            let state = self.state.borrow();
            let active = state.active.as_ref().ok_or(Error::Closed)?;
            (active.file.clone(), active.segment.id, active.offset, state.next_sequence)
        };
        // Only one record is in flight at a time, so all earlier records are durable.
        let position = RecordPosition { sequence, epoch: segment.epoch, durable_sequence: sequence - 1 };
        let is_marker = encoded.is_marker();
        let buffer = encoded.seal(position);
        let abandon_guard = AbandonSegmentGuard { journal: self };
        let written = file.write_at(offset, buffer).await;
        match written {
            Ok(_) => {
                std::mem::forget(abandon_guard);
                self.advance_after_append(length, is_marker);
                Ok(RecordLocation { sequence, segment })
            }
            Err(error) => Err(self.handle_io_error(error)),
        }
    }

    fn fits_in_active_segment(&self, length: u64) -> bool {
        let state = self.state.borrow();
        match &state.active {
            None => false,
            Some(active) if active.is_abandoned => false,
            Some(active) => {
                let end = match active.is_growing {
                    false => active.segment.file_bytes,
                    // An idle WAL's empty segment was created without checking for free space. Treat it as
                    // full, so that the append creates a new segment and performs the check.
                    true if active.offset == 0
                        && self.options.is_preallocated
                        && !active.is_space_checked =>
                    {
                        0
                    }
                    // An empty growing segment accepts a record of any length.
                    true if active.offset == 0 => u64::MAX,
                    true => self.options.segment_bytes,
                };
                active.offset + length <= end
            }
        }
    }

    fn advance_after_append(&self, length: u64, is_marker: bool) {
        let mut state = self.state.borrow_mut();
        state.next_sequence += 1;
        state.is_tail_confirmed = is_marker;
        state.live_bytes += length;
        if let Some(active) = &mut state.active {
            active.offset += length;
            active.segment.used_bytes = active.offset;
            active.segment.file_bytes = active.segment.file_bytes.max(active.offset);
        }
    }

    /// Activates a new segment that can hold a record of `length` bytes. Changes nothing if the disk is full.
    async fn next_segment(&self, length: u64) -> Result<()> {
        if !self.options.is_preallocated {
            return self.start_segment(NewFile::Empty, length, None).await;
        }
        let file = {
            let mut state = self.state.borrow_mut();
            match state.spares.iter().rposition(|spare| spare.file_bytes >= length) {
                Some(at) => NewFile::Spare(state.spares.remove(at)),
                None if state.is_preallocating && length <= self.options.segment_bytes => NewFile::Zeroed,
                // An oversized record gets a segment of its own, which is not recycled.
                None => NewFile::Empty,
            }
        };
        self.start_segment(file, length.max(self.options.segment_bytes), None).await
    }

    /// Activates a new segment. Unless it is a spare, the disk must have space for `required_bytes`.
    async fn start_segment(&self, file: NewFile, required_bytes: u64, claim: Option<Claim>) -> Result<()> {
        let id = SegmentId { epoch: self.allocate_epoch(), first_sequence: self.next_sequence() };
        let file_bytes = match file {
            NewFile::Spare(spare) => spare.file_bytes,
            NewFile::Zeroed => self.options.segment_bytes,
            NewFile::Empty => 0,
        };
        let segment = Segment {
            id,
            is_snapshot: false,
            used_bytes: 0,
            file_bytes,
            is_corrupt: false,
            is_recyclable: true,
        };
        let path = self.path(&segment.name());
        let opened = async {
            match file {
                NewFile::Spare(spare) => {
                    self.disk.rename(&self.path(&spare_name(spare.epoch)), &path).await?
                }
                _ => self.create_segment(&path, required_bytes, file_bytes).await?,
            }
            let disk = if claim.is_some() { &self.disk.with_claim(claim) } else { &self.disk };
            let file = disk.open(&path, OpenMode::WriteDurable).await?;
            self.disk.sync_dir(&self.dir).await?;
            Ok(file)
        };
        let abandon_guard = AbandonSegmentGuard { journal: self };
        let file = opened.await.map_err(|error| self.handle_io_error(error))?;
        std::mem::forget(abandon_guard);
        let active = ActiveSegment {
            segment,
            file: Rc::new(file),
            offset: 0,
            is_growing: file_bytes == 0,
            is_space_checked: required_bytes > 0,
            is_abandoned: false,
        };
        self.activate(active).await
    }

    async fn create_segment(&self, path: &str, required_bytes: u64, zeroed_bytes: u64) -> Result<()> {
        if required_bytes > 0 {
            self.check_free_space(required_bytes).await?;
        }
        if zeroed_bytes == 0 {
            return Ok(());
        }
        self.create_zeroed("new.tmp", path, zeroed_bytes).await
    }

    /// Fills a file with zeros under a temporary name, then moves it to `path`.
    async fn create_zeroed(&self, temporary_name: &str, path: &str, zeroed_bytes: u64) -> Result<()> {
        let temporary = self.path(temporary_name);
        if let Err(error) = write_zeros(&self.disk, &temporary, zeroed_bytes).await {
            // Free the partial file. If that fails too, the next startup removes it.
            let _ = self.disk.remove_file(&temporary).await;
            return Err(error);
        }
        self.disk.rename(&temporary, path).await
    }

    /// Makes `active` the active segment, and seals and closes the previous one.
    async fn activate(&self, active: ActiveSegment<D::File>) -> Result<()> {
        let previous = {
            let mut state = self.state.borrow_mut();
            let previous = state.active.replace(active);
            if let Some(previous) = &previous {
                state.sealed.push_back(previous.segment);
            }
            // The new segment's name proves that all earlier records are durable.
            state.is_tail_confirmed = true;
            previous
        };
        match previous {
            Some(previous) => close_file(previous.file).await.map_err(|error| self.handle_io_error(error)),
            None => Ok(()),
        }
    }

    // The following methods require no lock.

    fn allocate_epoch(&self) -> u64 {
        let mut state = self.state.borrow_mut();
        state.next_epoch += 1;
        state.next_epoch - 1
    }

    async fn check_free_space(&self, required_bytes: u64) -> Result<()> {
        let free_bytes = self.disk.free_bytes().await?;
        match free_bytes < required_bytes + self.options.free_bytes_min {
            true => Err(Error::DiskFull { free_bytes }),
            false => Ok(()),
        }
    }

    fn check_writable(&self) -> Result<()> {
        self.write_error().map_or(Ok(()), Err)
    }

    /// Handles a failed write, sync or directory operation, and returns the error to report. The journal
    /// becomes read-only unless the cause is a full disk, file descriptor exhaustion or a failed removal.
    fn handle_io_error(&self, error: Error) -> Error {
        match error {
            Error::DiskFull { .. } => return error,
            _ if error.is_failed_removal() => return error,
            Error::Io { errno: libc::EMFILE | libc::ENFILE, .. } => {
                return Error::Full { what: "the table of open files".into() };
            }
            _ => {}
        }
        let reason = format!("journal {}: {error}", self.dir);
        let read_only = Error::ReadOnly { reason };
        self.state.borrow_mut().write_error.get_or_insert(read_only).clone()
    }

    fn path(&self, name: &str) -> String {
        format!("{}/{name}", self.dir)
    }
}

/// Abandons the active segment when dropped. Call `mem::forget` on success.
///
/// A failed or canceled write may still reach the disk, so nothing else may be written to that file. An
/// interrupted rollover may have created the next segment. That segment's name holds its first sequence
/// number, so replay would ignore later records in the current segment.
struct AbandonSegmentGuard<'a, D: Disk> {
    journal: &'a Journal<D>,
}

impl<D: Disk> Drop for AbandonSegmentGuard<'_, D> {
    fn drop(&mut self) {
        if let Some(active) = &mut self.journal.state.borrow_mut().active {
            active.is_abandoned = true;
            active.segment.is_recyclable = false;
        }
    }
}

/// Closes the file now or, if a write is in flight, when that write ends.
async fn close_file<F: DiskFile>(file: Rc<F>) -> Result<()> {
    match Rc::try_unwrap(file) {
        Ok(file) => file.close().await,
        Err(_) => Ok(()),
    }
}
