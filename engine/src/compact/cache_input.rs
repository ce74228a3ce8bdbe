//! Reads a sealed cache generation as the newest input of a compaction.

use std::cell::RefCell;
use std::rc::Rc;

use crate::cache::{Cache, Part, ReusedRows, Walk};
use crate::compact::snapshot::{look_ahead, read_piece};
use crate::index::active::{ActiveIndex, SeriesPosition, sorted_positions};
use crate::model::{Rows, Version};
use crate::task::yield_budget::Pace;

/// Selects all rows and fields of a series, including versions.
const PART: Part<'static> = Part { with_versions: true, ..Part::ALL };

/// A cursor over the series of a sealed cache generation, in key order.
pub(super) struct CacheLane {
    index: Rc<RefCell<ActiveIndex>>,
    sealed: Rc<RefCell<Cache>>,
    sorted: Rc<Vec<SeriesPosition>>,
    /// Index in `sorted` of the series after the current one.
    at: usize,
    /// The current series' key and read position. `walk` is `None` if there is no current series.
    key: Vec<u8>,
    walk: Option<Walk>,
    /// Rows that have been read but not yet returned.
    rows: ReusedRows,
    /// True once the last rows of the current series have been returned.
    is_taken: bool,
}

impl CacheLane {
    /// Creates a cursor positioned at the first series.
    pub async fn open(index: Rc<RefCell<ActiveIndex>>, sealed: Rc<RefCell<Cache>>, pace: &Pace) -> Self {
        let sorted = sorted_positions(&index, pace).await;
        let (key, rows) = Default::default();
        let mut lane = Self { index, sealed, sorted, at: 0, key, walk: None, rows, is_taken: false };
        lane.advance(pace).await;
        lane
    }

    /// Advances to the next series that has rows.
    pub async fn advance(&mut self, pace: &Pace) {
        (self.walk, self.is_taken) = (None, false);
        while let Some(&position) = self.sorted.get(self.at) {
            look_ahead(&self.index.borrow(), &self.sealed.borrow(), &self.sorted[self.at..]);
            self.at += 1;
            self.walk = self.begin(position);
            if self.walk.is_some() {
                return self.read_on(pace).await;
            }
            pace.spent(8).await;
        }
    }

    /// Starts reading a series. Returns `None` if it has no rows.
    fn begin(&mut self, position: SeriesPosition) -> Option<Walk> {
        let index = self.index.borrow();
        let walk = self.sealed.borrow().begin_reading(&index, position, PART, &mut self.rows)?;
        self.key.clear();
        self.key.extend_from_slice(index.key(position));
        Some(walk)
    }

    async fn read_on(&mut self, pace: &Pace) {
        if let Some(walk) = &mut self.walk {
            read_piece(&self.index, &self.sealed, walk, PART, &mut self.rows, pace).await;
        }
    }

    /// Returns the key of the current series.
    pub fn key(&self) -> Option<&Vec<u8>> {
        self.walk.is_some().then_some(&self.key)
    }

    /// Returns all rows of the current series if they fit in a single chunk.
    pub fn all_rows(&self) -> Option<&Rows> {
        let is_read = self.walk.as_ref().is_some_and(Walk::is_at_end);
        (is_read && !self.is_taken && !self.rows.has_piece()).then_some(&*self.rows)
    }

    /// Returns the timestamp of the current series' next row.
    pub fn next_time(&self) -> Option<i64> {
        self.rows.first_time().filter(|_| self.walk.is_some() && !self.is_taken)
    }

    /// Returns the next chunk of the current series, sorted by time and deduplicated.
    pub async fn take_rows(&mut self, pace: &Pace) -> Rows {
        match self.rows.take_piece() {
            Some(piece) => {
                if !self.rows.has_piece() {
                    self.read_on(pace).await;
                }
                piece
            }
            None => {
                self.is_taken = true;
                self.rows.clone()
            }
        }
    }

    /// Returns the approximate memory usage in bytes.
    pub fn bytes(&self) -> u64 {
        self.rows.bytes()
    }

    /// Returns whether rows may carry versions.
    pub fn keeps_versions(&self) -> bool {
        self.sealed.borrow().versions_kept().is_some()
    }

    /// Returns the minimum and maximum version of the batches in the generation.
    pub fn versions(&self) -> (Version, Version) {
        self.sealed.borrow().versions()
    }
}
