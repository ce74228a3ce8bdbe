//! The journal in which a queue saves its position and totals. Its last record counts.
//!
//! An outdated state only makes the sender repeat points, so a failure to save it stops nothing.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use tidemark_engine::data::binary::{self, BinaryCodec, Malformed};
use tidemark_engine::disk::Disk;
use tidemark_engine::journal::{Journal, JournalOptions};
use tidemark_engine::{Error, Result, binary_struct};

use super::record::Position;

const VERSION: u8 = 1;

/// The journal is rewritten at this size, which takes 64 saves. A small queue may have only 1 MiB.
const JOURNAL_BYTES_MAX: u64 = 256 << 10;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct State {
    /// The position after the newest record.
    pub end: Position,
    /// The position of the oldest point that may still be delivered.
    pub position: Position,
    pub sent: u64,
    pub dropped: u64,
    pub rejected: u64,
    /// Whether the queue was closed in this state. Otherwise records may follow `end`.
    pub is_closed: bool,
    /// The metadata index when the queue was last opened, which shows that its history had the subscription.
    pub opened_at_index: u64,
}

binary_struct!(State { end, position, sent, dropped, rejected, is_closed, opened_at_index });

pub(super) struct SavedState<D: Disk> {
    disk: D,
    dir: String,
    journal: RefCell<Rc<Journal<D>>>,
    needs_reopening: Cell<bool>,
    saved: Cell<Option<State>>,
    is_failing: Cell<bool>,
}

impl<D: Disk> SavedState<D> {
    pub(super) async fn open(disk: D, dir: String) -> Result<Self> {
        let mut saved = None;
        let on_record = |_, body: &[u8]| {
            let state = match body.split_first() {
                Some((&VERSION, fields)) => binary::decode_exact(fields),
                _ => Err(Malformed("unknown version of a subscription's state")),
            };
            let corrupted =
                |Malformed(what)| Error::Corrupted { file: dir.clone(), offset: 0, what: what.into() };
            saved = Some(state.map_err(corrupted)?);
            Ok(())
        };
        let options = JournalOptions::without_preallocation();
        let (journal, report) = Journal::open(disk.clone(), &dir, options, on_record).await?;
        if let Some(corruption) = report.corruptions.first() {
            let (file, offset) = (&corruption.file, corruption.offset);
            tracing::warn!(file, offset, "a subscription's state is corrupt; it may repeat points");
        }
        let (journal, needs_reopening) = (RefCell::new(Rc::new(journal)), Cell::new(false));
        Ok(Self {
            disk,
            dir,
            journal,
            needs_reopening,
            saved: Cell::new(saved),
            is_failing: Cell::new(false),
        })
    }

    /// Returns the last state that is on disk.
    pub(super) fn get(&self) -> Option<State> {
        self.saved.get()
    }

    /// Saves `state` if it is new. Logs the first of consecutive failures.
    pub(super) async fn save(&self, state: State) {
        if self.get() == Some(state) && !self.needs_reopening.get() {
            return;
        }
        let result = self.write(state).await;
        match (self.is_failing.replace(result.is_err()), result) {
            (_, Ok(())) => self.saved.set(Some(state)),
            (true, Err(_)) => {}
            (false, Err(error)) => tracing::warn!(
                dir = self.dir,
                %error,
                "failed to save a subscription's position; it may repeat points after a restart"
            ),
        }
    }

    /// Call this if the files may have been deleted.
    pub(super) fn reopen_at_next_save(&self) {
        self.needs_reopening.set(true);
    }

    pub(super) async fn close(&self) -> Result<()> {
        self.journal().close().await
    }

    fn journal(&self) -> Rc<Journal<D>> {
        Rc::clone(&self.journal.borrow())
    }

    async fn write(&self, state: State) -> Result<()> {
        if self.needs_reopening.get() {
            // A journal without its files may fail to close.
            let _ = self.close().await;
            let reopened = Self::open(self.disk.clone(), self.dir.clone()).await?;
            self.journal.swap(&reopened.journal);
            self.saved.set(reopened.get());
            self.needs_reopening.set(false);
        }
        let (journal, mut body) = (self.journal(), vec![VERSION]);
        state.put(&mut body);
        match journal.live_bytes() < JOURNAL_BYTES_MAX {
            true => journal.append(&body).await.map(drop),
            false => journal.rewrite(&[&body]).await,
        }
    }
}
