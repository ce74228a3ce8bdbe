//! Reads a sealed cache generation (cached rows set aside for writing to a file) as the newest input of a
//! compaction.

use std::cell::RefCell;
use std::rc::Rc;

use crate::cache::{Cache, ReadSelection, SeriesReader};
use crate::compact::snapshot::{prefetch_series, read_chunk};
use crate::data::{Rows, Version};
use crate::index::active::{ActiveIndex, SeriesIndex, sorted_positions};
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
    /// The current series' key, if `has_series` is set.
    key: Vec<u8>,
    has_series: bool,
    reader: SeriesReader,
    /// The next chunk to return, and whether it is the last of its series.
    rows: Rows,
    is_last: bool,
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
        let (key, reader, rows) = Default::default();
        let mut input = Self {
            index,
            sealed,
            sorted_series: sorted,
            at: 0,
            key,
            has_series: false,
            reader,
            rows,
            is_last: false,
            is_exhausted: false,
        };
        input.advance(yield_budget).await;
        input
    }

    /// Advances to the next series that has rows.
    pub(crate) async fn advance(&mut self, yield_budget: &YieldBudget) {
        (self.has_series, self.is_exhausted) = (false, false);
        while let Some(&position) = self.sorted_series.get(self.at) {
            prefetch_series(&self.index.borrow(), &self.sealed.borrow(), &self.sorted_series[self.at..]);
            self.at += 1;
            self.has_series = self.sealed.borrow().row_count(position) > 0;
            if self.has_series {
                self.reader.begin(&[&self.sealed.borrow()], position, ALL_WITH_VERSIONS);
                self.index.borrow().key(position).clone_into(&mut self.key);
                return self.read_next_chunk(yield_budget).await;
            }
            yield_budget.consume(8).await;
        }
    }

    async fn read_next_chunk(&mut self, yield_budget: &YieldBudget) {
        self.is_last =
            read_chunk(&self.index, &self.sealed, &mut self.reader, &mut self.rows, yield_budget).await;
    }

    /// Returns the key of the current series.
    pub(crate) fn key(&self) -> Option<&Vec<u8>> {
        self.has_series.then_some(&self.key)
    }

    /// Returns all rows of the current series if they fit in a single chunk.
    pub(crate) fn all_rows(&self) -> Option<&Rows> {
        (self.has_series && self.is_last && !self.is_exhausted).then_some(&self.rows)
    }

    /// Returns the timestamp of the current series' next row.
    pub(crate) fn next_time(&self) -> Option<i64> {
        self.rows.times.first().copied().filter(|_| self.has_series && !self.is_exhausted)
    }

    /// Returns the next chunk of the current series, sorted by time and deduplicated.
    pub(crate) async fn take_rows(&mut self, yield_budget: &YieldBudget) -> Rows {
        if self.is_last {
            self.is_exhausted = true;
            return self.rows.clone();
        }
        let chunk = std::mem::take(&mut self.rows);
        self.read_next_chunk(yield_budget).await;
        chunk
    }

    /// Returns the approximate memory usage in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        (self.rows.bytes() + self.reader.bytes()) as u64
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
