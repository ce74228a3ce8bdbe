//! Reads a sealed cache generation (cached rows set aside for writing to a file) as the newest input of a
//! compaction.

use std::cell::RefCell;
use std::rc::Rc;

use crate::cache::{Cache, ReadSelection, RowBuffer, RowCursor};
use crate::compact::snapshot::{prefetch_series, read_chunk};
use crate::index::active::{ActiveIndex, SeriesIndex, sorted_positions};
use crate::model::{Rows, Version};
use crate::task::YieldBudget;

/// Selects all rows and fields of a series, including versions.
const ALL_WITH_VERSIONS: ReadSelection<'static> = ReadSelection { with_versions: true, ..ReadSelection::ALL };

/// A cursor over the series of a sealed cache generation, in key order.
pub(super) struct CacheInput {
    index: Rc<RefCell<ActiveIndex>>,
    sealed: Rc<RefCell<Cache>>,
    sorted_series: Rc<Vec<SeriesIndex>>,
    /// Index in `sorted_series` of the series after the current one.
    at: usize,
    /// The current series' key and read position. `cursor` is `None` if there is no current series.
    key: Vec<u8>,
    cursor: Option<RowCursor>,
    /// Rows that have been read but not yet returned.
    rows: RowBuffer,
    /// True once the last rows of the current series have been returned.
    is_exhausted: bool,
}

impl CacheInput {
    /// Creates a cursor positioned at the first series.
    pub(crate) async fn open(
        index: Rc<RefCell<ActiveIndex>>,
        sealed: Rc<RefCell<Cache>>,
        yield_budget: &YieldBudget,
    ) -> Self {
        let sorted = sorted_positions(&index, yield_budget).await;
        let (key, rows) = Default::default();
        let mut input = Self {
            index,
            sealed,
            sorted_series: sorted,
            at: 0,
            key,
            cursor: None,
            rows,
            is_exhausted: false,
        };
        input.advance(yield_budget).await;
        input
    }

    /// Advances to the next series that has rows.
    pub(crate) async fn advance(&mut self, yield_budget: &YieldBudget) {
        (self.cursor, self.is_exhausted) = (None, false);
        while let Some(&position) = self.sorted_series.get(self.at) {
            prefetch_series(&self.index.borrow(), &self.sealed.borrow(), &self.sorted_series[self.at..]);
            self.at += 1;
            self.cursor = self.begin_series(position);
            if self.cursor.is_some() {
                return self.read_next_chunk(yield_budget).await;
            }
            yield_budget.consume(8).await;
        }
    }

    /// Starts reading a series. Returns `None` if it has no rows.
    fn begin_series(&mut self, position: SeriesIndex) -> Option<RowCursor> {
        let index = self.index.borrow();
        let cursor =
            self.sealed.borrow().begin_reading(&index, position, ALL_WITH_VERSIONS, &mut self.rows)?;
        self.key.clear();
        self.key.extend_from_slice(index.key(position));
        Some(cursor)
    }

    async fn read_next_chunk(&mut self, yield_budget: &YieldBudget) {
        if let Some(cursor) = &mut self.cursor {
            read_chunk(&self.index, &self.sealed, cursor, ALL_WITH_VERSIONS, &mut self.rows, yield_budget)
                .await;
        }
    }

    /// Returns the key of the current series.
    pub(crate) fn key(&self) -> Option<&Vec<u8>> {
        self.cursor.is_some().then_some(&self.key)
    }

    /// Returns all rows of the current series if they fit in a single chunk.
    pub(crate) fn all_rows(&self) -> Option<&Rows> {
        let is_fully_read = self.cursor.as_ref().is_some_and(RowCursor::is_at_end);
        (is_fully_read && !self.is_exhausted && !self.rows.has_part()).then_some(&*self.rows)
    }

    /// Returns the timestamp of the current series' next row.
    pub(crate) fn next_time(&self) -> Option<i64> {
        self.rows.first_time().filter(|_| self.cursor.is_some() && !self.is_exhausted)
    }

    /// Returns the next chunk of the current series, sorted by time and deduplicated.
    pub(crate) async fn take_rows(&mut self, yield_budget: &YieldBudget) -> Rows {
        match self.rows.take_part() {
            Some(chunk) => {
                if !self.rows.has_part() {
                    self.read_next_chunk(yield_budget).await;
                }
                chunk
            }
            None => {
                self.is_exhausted = true;
                self.rows.clone()
            }
        }
    }

    /// Returns the approximate memory usage in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.rows.bytes()
    }

    /// Returns whether rows may carry versions.
    pub(crate) fn tracks_versions(&self) -> bool {
        self.sealed.borrow().tracked_version_range().is_some()
    }

    /// Returns the minimum and maximum version of the batches in the generation.
    pub(crate) fn versions(&self) -> (Version, Version) {
        self.sealed.borrow().version_range()
    }
}
