//! The points that wait on this node for one destination: a journal, and a position in it.
//!
//! One task appends, one sender reads and advances, and one task calls [`Queue::maintain`]. Any of them may
//! be canceled, after which the queue may only be closed, or read again.
//!
//! Invariants:
//! 1. Points are read in the order in which they were appended. After a restart, all points from the saved
//!    position are read again.
//! 2. A point leaves only if the sender advances past it, the size limit pushes it out, or its record is
//!    corrupt or deleted. The [`Ledger`] counts each case.
//! 3. A sender that keeps up reads nothing from disk.
//! 4. If someone deletes the files, their points are dropped, and the queue continues in a new journal.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use tidemark_engine::disk::Disk;
use tidemark_engine::journal::Journal;
use tidemark_engine::task::notify::{LocalMutex, Signal};
use tidemark_engine::{Error, Result};
use tidemark_memory::Reservation;

use super::cache::Cache;
use super::files::{Files, Opened};
use super::ledger::Ledger;
use super::record::QueueRecord;
pub(super) use super::record::{Position, Queued};
use super::resources::Resources;
use super::saved_state::{SavedState, State};
use crate::cores::outbox::{Chunk, DestinationStatus};

/// How often a queue in use checks that its last file exists. Appends to a deleted file succeed, so this
/// bounds the writes that are lost after a deletion. Each check costs a sync.
const CHECK_INTERVAL_NS: u64 = 1_000_000_000;

/// Why points will not reach the destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DropCause {
    Limit,
    Corruption,
    Deletion,
    /// The saved state may lack the last records, so the count is an estimate.
    DeletionAfterCrash,
    Rejected,
    Unsendable,
}

pub(super) struct Queue<D: Disk> {
    files: Rc<Files<D>>,
    journal: RefCell<Rc<Journal<D>>>,
    /// Held during an append, and while the journal is checked or replaced.
    append_lock: LocalMutex,
    /// The monotonic time at which the last file is checked again.
    next_check_ns: Cell<u64>,
    /// Set from when that file is found missing until the journal is replaced.
    is_deleted: Cell<bool>,
    saved_state: SavedState<D>,
    ledger: RefCell<Ledger>,
    /// The records that were last appended, and those that were last read from disk.
    appended: RefCell<Cache>,
    loaded: RefCell<Cache>,
    newest: RefCell<Option<Chunk>>,
    /// When the record at the position was queued. If that is not in memory, the time of an earlier record.
    oldest_at: Cell<Option<i64>>,
    on_drop: Rc<dyn Fn(u64, DropCause)>,
    /// Raised when the position, the end or a total changes.
    pub changed: Signal,
}

impl<D: Disk> Queue<D> {
    /// Opens or creates a queue at this index of the metadata. `on_drop` is called with the points that are
    /// dropped or rejected.
    pub(super) async fn open(
        files: Rc<Files<D>>,
        meta_index: u64,
        on_drop: Rc<dyn Fn(u64, DropCause)>,
    ) -> Result<Self> {
        let saved_state = SavedState::open(files.disk.clone(), files.state_dir.clone()).await?;
        let saved_end = saved_state.get().unwrap_or_default().end;
        let deletion = match saved_state.get() {
            Some(saved) if !files.exists().await? => {
                Some(if saved.is_closed { DropCause::Deletion } else { DropCause::DeletionAfterCrash })
            }
            _ => None,
        };
        let Opened { journal, end, last_record } = files.open(saved_end).await?;
        let mut state = match saved_state.get() {
            Some(saved) => State { end, is_closed: false, ..saved },
            None if last_record.is_none() => State { end, position: end, ..State::default() },
            None => {
                let position = files.load(&journal, (0, end), 0, 0).await?.start;
                State { end, position, sent: position.points, ..State::default() }
            }
        };
        state.opened_at_index = meta_index;
        // A clean close uses a sequence number for a record without points.
        if state.position.points == end.points {
            state.position = end;
        }
        // A loss of unknown size counts as one point, so that it shows wherever drops do.
        if deletion == Some(DropCause::DeletionAfterCrash) && state.position == end {
            state.end.points += 1;
        }
        let queue = Self {
            files,
            journal: RefCell::new(Rc::new(journal)),
            append_lock: LocalMutex::new(),
            next_check_ns: Cell::new(0),
            is_deleted: Cell::new(false),
            saved_state,
            ledger: RefCell::new(Ledger::new(state)),
            appended: RefCell::default(),
            loaded: RefCell::default(),
            newest: RefCell::new(last_record.and_then(|mut record| record.chunks.pop())),
            oldest_at: Cell::new(None),
            on_drop,
            changed: Signal::new(),
        };
        if let Some(cause) = deletion {
            queue.drop_deleted_backlog(cause);
        }
        // From here on, the state shows that the directory has existed, and that the queue is open.
        let state = queue.ledger.borrow().state_to_save();
        queue.saved_state.save(state).await;
        Ok(queue)
    }

    pub(super) fn resources(&self) -> &Resources {
        &self.files.resources
    }

    /// Returns the position of the oldest point that may still be delivered. The limit moves it only while
    /// the sender holds nothing.
    pub(super) fn position(&self) -> Position {
        self.ledger.borrow().state().position
    }

    pub(super) fn end(&self) -> Position {
        self.ledger.borrow().state().end
    }

    /// Returns the last chunk of the backlog.
    pub(super) fn newest(&self) -> Option<Chunk> {
        self.newest.borrow().clone()
    }

    /// Returns the size of the queue's records on disk.
    pub(super) fn disk_bytes(&self) -> u64 {
        self.journal().live_bytes()
    }

    /// Adds the backlog and the totals to `status`.
    pub(super) fn fill_status(&self, status: &mut DestinationStatus) {
        let (state, (points, bytes)) = (self.ledger.borrow().state(), self.ledger.borrow().backlog());
        (status.points, status.bytes, status.oldest_at) =
            (status.points + points, bytes, self.oldest_at.get());
        (status.sent, status.dropped, status.rejected) = (state.sent, state.dropped, state.rejected);
    }

    /// Appends at least one chunk as one record, which is durable on success. It may be retried after
    /// `DiskFull` and `Full`.
    pub(super) async fn append(&self, chunks: &[Chunk]) -> Result<()> {
        let _guard = self.append_lock.lock().await;
        if self.is_check_due() {
            self.restart_if_deleted().await?;
        }
        match self.append_to_journal(chunks).await {
            // A journal that fails to create a segment in a deleted directory says nothing about the disk.
            Err(Error::ReadOnly { .. }) if self.restart_if_deleted().await? => {
                self.append_to_journal(chunks).await
            }
            result => result,
        }
    }

    async fn append_to_journal(&self, chunks: &[Chunk]) -> Result<()> {
        let queued_at = self.resources().runtime.wall_ns();
        let record = QueueRecord { start: self.end(), queued_at, chunks: chunks.to_vec() };
        let location = self.journal().append_record(record.encode()).await?;
        assert_eq!(location.sequence, record.start.sequence, "BUG: concurrent appends to a subscription");
        self.ledger.borrow_mut().set_end(record.end());
        self.newest.replace(chunks.last().cloned());
        self.appended.borrow_mut().push(record);
        self.after_change(0, DropCause::Limit);
        Ok(())
    }

    /// Counts points that line protocol cannot express as rejected.
    pub(super) fn reject_unsendable(&self, points: u64) {
        self.ledger.borrow_mut().reject(points);
        self.after_change(points, DropCause::Unsendable);
    }

    /// Returns the chunks from the position on, and the memory for a request with them. They have at most
    /// `text_bytes_max` of text, or this queue's [part](Resources::text_bytes_max) of the memory, unless
    /// there is only one. The list is empty if the queue turns out to be. An error may pass.
    ///
    /// The sender *holds* the chunks until its next call or [`let_go`](Self::let_go), and the limit does not
    /// count them as dropped before that. It must drop the previous reservation first.
    pub(super) async fn read(&self, text_bytes_max: usize) -> Result<(Vec<Queued>, Reservation)> {
        let resources = self.resources();
        let mut room = text_bytes_max.min(resources.text_bytes_max()).max(1);
        let mut memory = resources.requests.reserve(Resources::request_bytes(room)).await?;
        self.let_go();
        let mut chunks = Vec::new();
        while room > 0 {
            let Some(next) = self.ledger.borrow().next_to_hold() else { break };
            if self
                .with_cached(next.sequence, |record| self.hold(record, next, &mut room, &mut chunks))
                .is_some()
            {
                continue;
            }
            match self.load_at(next, room).await {
                Ok(is_found) if is_found || chunks.is_empty() => {}
                Err(error) if chunks.is_empty() => return Err(error),
                // The next call deals with the gap or the error.
                _ => break,
            }
        }
        self.trim_caches();
        memory.set(Resources::request_bytes(chunks.iter().map(|it| it.chunk.text.text_bytes()).sum()));
        Ok((chunks, memory))
    }

    /// Takes back the chunks that the sender holds.
    pub(super) fn let_go(&self) {
        let dropped = self.ledger.borrow_mut().let_go();
        self.after_change(dropped, DropCause::Limit);
    }

    /// Records that the destination has taken the held chunks before `to`, except for `rejected` points.
    /// Does nothing if the position is already there.
    pub(super) fn advance(&self, to: Position, rejected: u64) {
        let rejected = self.ledger.borrow_mut().advance(to, rejected);
        self.after_change(rejected, DropCause::Rejected);
    }

    /// Returns whether [`maintain`](Self::maintain) would drop or free something because of the limit.
    pub(super) fn exceeds_limit(&self) -> bool {
        self.disk_bytes() > self.resources().limit_bytes && self.journal().segments().len() > 1
    }

    /// Enforces the limit, saves the state, and removes the segments that are no longer needed.
    pub(super) async fn maintain(&self) -> Result<()> {
        if self.is_check_due() {
            let _guard = self.append_lock.lock().await;
            self.restart_if_deleted().await?;
        }
        let enforced = self.enforce_limit().await;
        let state = self.ledger.borrow().state_to_save();
        self.saved_state.save(state).await;
        let guard = self.resources().segment_lock.lock().await;
        self.journal().release(state.position.sequence).await?;
        drop(guard);
        // After a restart, the age of the backlog is unknown until something has read its first record.
        if self.oldest_at.get().is_none() && self.position() < self.end() {
            self.load_at(self.position(), 0).await?;
        }
        enforced
    }

    /// Removes the last segment of an empty queue.
    pub(super) async fn free_space(&self) -> Result<()> {
        self.journal().roll_to_empty().await?;
        self.maintain().await
    }

    /// Saves the state and closes the files.
    pub(super) async fn close(&self) -> Result<()> {
        let state = self.ledger.borrow().state_to_save();
        self.saved_state.save(State { is_closed: true, ..state }).await;
        let closed = self.journal().close().await;
        closed.and(self.saved_state.close().await)
    }

    fn journal(&self) -> Rc<Journal<D>> {
        Rc::clone(&self.journal.borrow())
    }

    fn is_check_due(&self) -> bool {
        self.is_deleted.get() || self.resources().runtime.monotonic_ns() >= self.next_check_ns.get()
    }

    /// Opens the journal again if its last file is gone, and returns whether it was.
    /// Requires `append_lock`. After an error or a cancellation, the next call continues.
    async fn restart_if_deleted(&self) -> Result<bool> {
        if !self.is_deleted.get() {
            self.next_check_ns.set(self.resources().runtime.monotonic_ns() + CHECK_INTERVAL_NS);
            let exists = match self.journal().is_active_file_listed().await.transpose() {
                Some(is_listed) => is_listed,
                None => self.files.exists().await,
            };
            // A failed listing is no evidence of a deletion.
            if exists.unwrap_or(true) {
                return Ok(false);
            }
            self.is_deleted.set(true);
            self.saved_state.reopen_at_next_save();
        }
        // Closing may fail, but must come first, or it could add a segment to the new directory.
        let _ = self.journal().close().await;
        let Opened { journal, end, last_record } = self.files.open(self.end()).await?;
        // If older segments remain, they are delivered, and the sender counts the gap when it gets there.
        if last_record.is_none_or(|record| record.end() <= self.position()) {
            self.drop_deleted_backlog(DropCause::Deletion);
        }
        self.journal.replace(Rc::new(journal));
        self.ledger.borrow_mut().set_end(end);
        self.is_deleted.set(false);
        Ok(true)
    }

    fn drop_deleted_backlog(&self, cause: DropCause) {
        tracing::warn!(dir = self.files.dir, "a subscription's queue was deleted; it starts again empty");
        let end = self.end();
        let dropped = self.ledger.borrow_mut().drop_until(end);
        self.after_change(dropped, cause);
    }

    async fn enforce_limit(&self) -> Result<()> {
        let (segments, mut bytes) = (self.journal().segments(), 0);
        let fits = |(_, segment_bytes): &&(u64, u64)| {
            bytes += segment_bytes;
            bytes <= self.resources().limit_bytes
        };
        let kept = segments.iter().rev().take_while(fits).count().max(1);
        let needed_from = self.ledger.borrow().state_to_save().position.sequence;
        if kept < segments.len() && segments[segments.len() - kept].0 > needed_from {
            let range = (segments[segments.len() - kept].0, self.end());
            let loaded = self.files.load(&self.journal(), range, 0, 0).await?;
            let dropped = self.ledger.borrow_mut().drop_until(loaded.start);
            self.loaded.replace(loaded.records);
            self.after_change(dropped, DropCause::Limit);
        }
        Ok(())
    }

    /// Loads the record at `from` and those after it, and returns whether it was found. If not, and it is the
    /// next to be delivered, skips to the first intact record.
    async fn load_at(&self, from: Position, text_bytes: usize) -> Result<bool> {
        let (range, more_bytes) = ((from.sequence, self.end()), self.resources().cache_bytes() / 2);
        let loaded = self.files.load(&self.journal(), range, text_bytes, more_bytes).await?;
        let is_found = loaded.records.get(from.sequence).is_some();
        if !is_found {
            let _guard = self.append_lock.lock().await;
            self.restart_if_deleted().await?;
        }
        if !is_found && self.position() == from {
            let dropped = self.ledger.borrow_mut().drop_until(loaded.start);
            if dropped > 0 {
                self.files.log_gap(&loaded, dropped);
            }
            self.after_change(dropped, DropCause::Corruption);
        }
        self.loaded.replace(loaded.records);
        self.update_age();
        Ok(is_found)
    }

    /// Adds the chunks of `record` from `from` on to `chunks`. Sets `room` to 0 if one does not fit.
    fn hold(&self, record: &QueueRecord, from: Position, room: &mut usize, chunks: &mut Vec<Queued>) {
        // Repeating the last chunk is safe if the saved position does not belong to this record.
        for (chunk, end) in record.positions().skip((from.chunk as usize).min(record.chunks.len() - 1)) {
            let fits = chunks.is_empty() || chunk.text.text_bytes() <= *room;
            *room = room.saturating_sub(chunk.text.text_bytes());
            if !fits {
                return;
            }
            chunks.push(Queued { chunk: chunk.clone(), end });
            self.ledger.borrow_mut().hold_until(end);
        }
    }

    fn with_cached<T>(&self, sequence: u64, read: impl FnOnce(&QueueRecord) -> T) -> Option<T> {
        let (appended, loaded) = (self.appended.borrow(), self.loaded.borrow());
        appended.get(sequence).or_else(|| loaded.get(sequence)).map(read)
    }

    fn after_change(&self, dropped: u64, cause: DropCause) {
        self.update_age();
        self.trim_caches();
        if dropped > 0 {
            (self.on_drop)(dropped, cause);
        }
        self.changed.raise();
    }

    fn update_age(&self) {
        if self.position() >= self.end() {
            self.oldest_at.set(None);
            self.newest.take();
        } else if let Some(queued_at) = self.with_cached(self.position().sequence, |record| record.queued_at)
        {
            self.oldest_at.set(Some(queued_at));
        }
    }

    fn trim_caches(&self) {
        for cache in [&self.appended, &self.loaded] {
            cache.borrow_mut().trim(self.position().sequence, self.resources().cache_bytes());
        }
    }
}
