//! Reads a shard's cached rows series by series, across the sealed and hot generations.
//!
//! New rows go to the *hot* generation of the cache. A *sealed* generation accepts no new rows and is waiting
//! to be written to a file. A *row layout* is a measurement and the ordered list of fields that a row has.

use std::cell::RefCell;
use std::collections::HashSet;
use std::rc::Rc;

use tidemark_memory::Pool;
use tidemark_model::{FieldType, TimeRange};

use crate::cache::{Cache, ReadProgress, ReadSelection, RowStats, SeriesReader, max_rows_per_part};
use crate::compact::snapshot::prefetch_series;
use crate::data::{FieldSet, Rows, Version};
use crate::index::active::{ActiveIndex, SeriesIndex, sorted_positions};
use crate::index::catalog::TagCatalog;
use crate::index::tag_filter::TagMatcher;
use crate::task::{YieldBudget, sorted};
use crate::tsm::BlockCache;

/// Maximum steps of a read that does not yield, which then takes about one time slice of a query.
const UNINTERRUPTED_STEPS_MAX: usize = 3;

/// The scratch space that a scan keeps between series. It is enough to sort several hundred rows.
pub(super) const IDLE_READER_BYTES_MAX: usize = 32 << 10;

/// Approximate cost in nanoseconds of inspecting one field of a row layout.
const FIELD_COST_NS: u64 = 100;

/// A scan's view of the rows of a shard that have not been written to files yet.
#[derive(Clone)]
pub struct CacheView {
    pub(super) index: Rc<RefCell<ActiveIndex>>,
    pub(super) sealed: Option<Rc<RefCell<Cache>>>,
    pub(super) hot: Rc<RefCell<Cache>>,
    /// Set in a read view. It is charged for the tag catalog.
    pub(super) block_cache: Option<Rc<BlockCache>>,
}

/// The row count, series count and memory usage of a shard's caches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) struct CacheSize {
    pub row_bytes: u64,
    pub index_bytes: u64,
    pub rows: u64,
    /// A series with rows in two generations counts twice.
    pub series: u64,
}

impl CacheView {
    pub(crate) fn new() -> Self {
        Self::with_capacity(0)
    }

    /// Creates an empty view sized for the given number of series.
    pub(super) fn with_capacity(series: usize) -> Self {
        Self {
            index: Rc::new(RefCell::new(ActiveIndex::with_expected_len(series))),
            sealed: None,
            block_cache: None,
            hot: Rc::new(RefCell::new(Cache::new())),
        }
    }

    /// Returns a view that queries can read. `block_cache` is charged for its tag catalog.
    pub(crate) fn for_queries(self, block_cache: Rc<BlockCache>) -> Self {
        Self { block_cache: Some(block_cache), ..self }
    }

    /// Returns whether both generations are empty.
    pub fn is_empty(&self) -> bool {
        self.hot.borrow().is_empty() && self.sealed.as_ref().is_none_or(|cache| cache.borrow().is_empty())
    }

    /// Returns a range that covers all cached timestamps.
    pub(crate) fn time_range(&self) -> TimeRange {
        let hot = self.hot.borrow().time_range();
        let Some(sealed) = &self.sealed else { return hot };
        let sealed = sealed.borrow().time_range();
        match (hot.is_empty(), sealed.is_empty()) {
            (true, _) => sealed,
            (_, true) => hot,
            _ => TimeRange::new(hot.start.min(sealed.start), hot.end.max(sealed.end)),
        }
    }

    /// Returns the currently active series in key order. Some may have no rows. The positions stay valid for
    /// the lifetime of the view.
    pub async fn sorted_series(&self, yield_budget: &YieldBudget) -> Rc<Vec<SeriesIndex>> {
        sorted_positions(&self.index, yield_budget).await
    }

    /// Returns the series of one measurement in key order, given the result of
    /// [`sorted_series`](Self::sorted_series).
    pub(crate) fn measurement_series(&self, sorted: &[SeriesIndex], measurement: &[u8]) -> Vec<SeriesIndex> {
        self.index.borrow().measurement_series(sorted, measurement)
    }

    /// Returns the tag catalog, extended by the series that have arrived since its last use.
    pub(crate) async fn catalog<'a>(&'a self, yield_budget: &'a YieldBudget) -> TagCatalog<'a> {
        let block_cache = self.block_cache.as_ref().expect("BUG: a query must use a read view");
        TagCatalog::open(&self.index, block_cache, yield_budget).await
    }

    /// Returns the series of a measurement that may match, in key order. The caller must test their keys.
    pub(crate) async fn candidate_series(
        &self,
        measurement: &[u8],
        matcher: &TagMatcher,
        yield_budget: &YieldBudget,
    ) -> Vec<SeriesIndex> {
        if matches!(matcher, TagMatcher::Constant(true)) && self.index.borrow().unsorted_count() == 0 {
            return self.measurement_series(&self.sorted_series(yield_budget).await, measurement);
        }
        self.catalog(yield_budget).await.sorted_candidates(measurement, matcher).await
    }

    /// Prefetches series that will be read soon. Call this once per series, with those that remain.
    pub(crate) fn prefetch(&self, remaining: &[SeriesIndex]) {
        self.caches().for_each(|cache| prefetch_series(&self.index.borrow(), &cache.borrow(), remaining));
    }

    /// Calls `read` with the canonical key of a series.
    pub fn with_key<T>(&self, position: SeriesIndex, read: impl FnOnce(&[u8]) -> T) -> T {
        read(self.index.borrow().key(position))
    }

    /// Returns the number of cached rows of a series, including duplicates.
    pub(crate) fn row_count(&self, position: SeriesIndex) -> usize {
        let sealed = self.sealed.as_ref().map_or(0, |cache| cache.borrow().row_count(position));
        sealed + self.hot.borrow().row_count(position)
    }

    /// Returns whether a series has a cached row that is not a marker.
    pub(crate) fn has_values(&self, position: SeriesIndex) -> bool {
        self.caches().any(|cache| cache.borrow().has_values(position))
    }

    /// Returns the selected rows of a series, sorted and deduplicated, or `None` if there are none. Yields
    /// periodically, and ignores changes that are made meanwhile.
    pub async fn read(
        &self,
        position: SeriesIndex,
        selection: ReadSelection<'_>,
        yield_budget: &YieldBudget,
    ) -> Option<Rows> {
        let (mut reader, mut part, mut rows) =
            (Box::<SeriesReader>::default(), Rows::default(), Rows::default());
        self.with_generations(|_, caches| reader.begin(caches, position, selection));
        loop {
            let progress = self.with_generations(|index, caches| reader.step(index, caches, &mut part));
            yield_budget.consume(reader.take_spent_ns()).await;
            match progress {
                ReadProgress::Pending => {}
                _ if rows.is_empty() => rows = std::mem::take(&mut part),
                _ => rows.append(&part),
            }
            if progress == ReadProgress::Done {
                return (!rows.is_empty()).then_some(rows);
            }
        }
    }

    /// Replaces `out` with the selected rows of a series, sorted and deduplicated. Returns false, and leaves
    /// `out` empty, if they are too many to read without yielding. The fields of an empty `out` are
    /// arbitrary.
    pub(crate) fn try_read(
        &self,
        reader: &mut SeriesReader,
        position: SeriesIndex,
        selection: ReadSelection<'_>,
        out: &mut Rows,
    ) -> bool {
        let progress = self.with_generations(|index, caches| {
            reader.begin(caches, position, selection);
            let mut steps = (0..UNINTERRUPTED_STEPS_MAX).map(|_| reader.step(index, caches, out));
            steps.find(|progress| *progress != ReadProgress::Pending)
        });
        reader.shrink_to(IDLE_READER_BYTES_MAX);
        let is_done = progress == Some(ReadProgress::Done);
        if !is_done {
            *out = Rows::default();
        }
        is_done
    }

    /// Returns the start of `time`, or its end if `descending`, that has about `rows` rows of a series. It
    /// can have more, and it can have fewer if timestamps repeat.
    pub(crate) fn limit_range(
        &self,
        reader: &mut SeriesReader,
        position: SeriesIndex,
        time: TimeRange,
        rows: usize,
        descending: bool,
    ) -> TimeRange {
        self.with_generations(|_, caches| reader.limit_range(caches, position, time, rows, descending))
    }

    fn with_generations<T>(&self, read: impl FnOnce(&ActiveIndex, &[&Cache]) -> T) -> T {
        let (index, hot) = (self.index.borrow(), self.hot.borrow());
        match &self.sealed {
            None => read(&index, &[&hot]),
            Some(sealed) => read(&index, &[&sealed.borrow(), &hot]),
        }
    }

    /// Returns the generations, oldest first.
    pub(super) fn caches(&self) -> impl Iterator<Item = &Rc<RefCell<Cache>>> {
        self.sealed.iter().chain([&self.hot])
    }

    /// Splits the rows of a series within `time` into spans that are small enough to read at once. Returns
    /// the first timestamp, last timestamp and timestamp count of each span.
    pub(crate) async fn spans(
        &self,
        position: SeriesIndex,
        time: TimeRange,
        requested_fields: &[Vec<u8>],
        yield_budget: &YieldBudget,
    ) -> Vec<(i64, i64, usize)> {
        let mut stats = RowStats::default();
        for cache in self.caches() {
            let mut cursor = cache.borrow().cursor(position, Some(time));
            while !cursor.is_at_end() {
                let cost_ns = cache.borrow().row_stats_step(&mut cursor, &mut stats);
                yield_budget.consume(cost_ns).await;
            }
        }
        let (requested_fields, mut fields, mut max_fields_per_row) =
            (requested_fields.iter().collect::<HashSet<_>>(), HashSet::new(), 0);
        for &layout in &stats.layouts {
            let layout = self.index.borrow().layouts()[layout as usize].clone();
            let mut fields_in_layout = 0;
            for field in layout.fields.iter().filter(|field| requested_fields.contains(&field.name)) {
                if !fields.contains(field) {
                    fields.insert(field.clone());
                }
                fields_in_layout += 1;
            }
            max_fields_per_row = max_fields_per_row.max(fields_in_layout);
            yield_budget.consume(FIELD_COST_NS * layout.fields.len() as u64).await;
        }
        let times = sorted(stats.times, yield_budget).await;
        let chunks = times.chunks(max_rows_per_part(fields.len(), max_fields_per_row));
        chunks.map(|times| (times[0], times[times.len() - 1], times.len())).collect()
    }

    /// Returns whether the measurement has had rows in the cache.
    pub(crate) fn lists_measurement(&self, measurement: &[u8]) -> bool {
        self.index.borrow().has_layouts_of(measurement)
    }

    /// Returns the sorted names and types of a measurement's fields that occur in cached rows.
    pub(crate) fn fields_of(&self, measurement: &[u8]) -> Vec<(Vec<u8>, FieldType)> {
        let (hot, sealed) = (self.hot.borrow(), self.sealed.as_ref().map(|cache| cache.borrow()));
        self.index.borrow().fields_of(measurement, |layout| {
            hot.layout_row_count(layout) + sealed.as_ref().map_or(0, |cache| cache.layout_row_count(layout))
                > 0
        })
    }

    /// Returns the distinct measurement names in the cache. Some may have no rows.
    pub(crate) fn measurements(&self) -> Vec<Vec<u8>> {
        let index = self.index.borrow();
        let mut names: Vec<Vec<u8>> =
            index.layouts().iter().map(|layout| layout.measurement.clone()).collect();
        names.sort_unstable();
        names.dedup();
        names
    }

    /// Deletes the rows of a series within `time` from both generations. If `before` is set, deletes only
    /// rows with a lower version.
    pub(crate) fn delete(&self, position: SeriesIndex, time: TimeRange, before: Option<Version>) {
        let index = self.index.borrow();
        for cache in self.caches() {
            cache.borrow_mut().delete(&index, position, time, before);
        }
    }

    /// Applies [`Cache::drop_fields`] to both generations.
    pub(crate) fn drop_fields(&self, position: SeriesIndex, fields: &FieldSet, before: Option<Version>) {
        for cache in self.caches() {
            cache.borrow_mut().drop_fields(&mut self.index.borrow_mut(), position, fields, before);
        }
    }

    /// Returns the minimum version in the hot generation, or in both if `with_sealed` is set. Returns `None`
    /// if versions are not tracked.
    pub(super) fn version_min(&self, with_sealed: bool) -> Option<Version> {
        let sealed = self.sealed.as_ref().filter(|_| with_sealed);
        let ranges =
            sealed.into_iter().chain([&self.hot]).filter_map(|cache| cache.borrow().tracked_version_range());
        ranges.map(|(min, _)| min).min()
    }

    pub(crate) fn index(&self) -> &Rc<RefCell<ActiveIndex>> {
        &self.index
    }

    pub(crate) fn sealed(&self) -> Option<&Rc<RefCell<Cache>>> {
        self.sealed.as_ref()
    }

    pub(crate) fn hot(&self) -> &Rc<RefCell<Cache>> {
        &self.hot
    }

    /// Returns the pool that is charged for a generation that the shard has released, if the view has one.
    pub(crate) fn pinned_pool(&self) -> Option<Pool> {
        self.caches().find_map(|cache| Some(cache.borrow().pinned_charge.as_ref()?.account().clone()))
    }

    /// Returns the combined size of both generations.
    pub(crate) fn size(&self) -> CacheSize {
        let mut size = CacheSize { index_bytes: self.index.borrow().bytes(), ..CacheSize::default() };
        for cache in self.caches().map(|cache| cache.borrow()) {
            size.rows += cache.rows();
            size.series += cache.series_count();
            size.row_bytes += cache.bytes();
        }
        size
    }
}
