//! Reads a shard's cached rows series by series, across the sealed and hot generations.
//!
//! New rows go to the *hot* generation of the cache. A *sealed* generation accepts no new rows and is waiting
//! to be written to a file. A *row layout* is a measurement and the ordered list of fields that a row has.

use std::cell::RefCell;
use std::collections::HashSet;
use std::rc::Rc;

use crate::cache::{Cache, NewestRows, ReadSelection, RowBuffer, RowStats, max_rows_per_part, newest};
use crate::compact::ordering::sort_rows;
use crate::compact::snapshot::read_chunk;
use crate::index::active::{ActiveIndex, SeriesIndex, sorted_positions};
use crate::limits::rows_max;
use crate::model::{FieldSet, FieldType, Rows, TimeRange, Version, series_key};
use crate::pool::Pool;
use crate::task::{YieldBudget, sorted};

/// The field count that is assumed when a read selects all fields. It is deliberately high.
const ASSUMED_FIELD_COUNT: usize = 1024;

/// Approximate cost in nanoseconds of inspecting one cached row, and one field of a row layout.
const ROW_COST_NS: u64 = 8;
const FIELD_COST_NS: u64 = 100;

/// A scan's view of the rows of a shard that have not been written to files yet.
#[derive(Clone)]
pub struct CacheView {
    pub(super) index: Rc<RefCell<ActiveIndex>>,
    pub(super) sealed: Option<Rc<RefCell<Cache>>>,
    pub(super) hot: Rc<RefCell<Cache>>,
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
            hot: Rc::new(RefCell::new(Cache::new())),
        }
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
        let mut escaped = series_key::escape_measurement(measurement);
        let index = self.index.borrow();
        // Other measurements such as `m!` can sort between `m` and `m,…`, so look up the key without tags
        // separately.
        let untagged_at = sorted.partition_point(|&at| index.key(at) < escaped.as_slice());
        let mut positions = Vec::new();
        if sorted.get(untagged_at).is_some_and(|&at| index.key(at) == escaped) {
            positions.push(sorted[untagged_at]);
        }
        escaped.push(b',');
        let start = sorted.partition_point(|&at| index.key(at) < escaped.as_slice());
        let length = sorted[start..].partition_point(|&at| index.key(at).starts_with(&escaped));
        positions.extend_from_slice(&sorted[start..start + length]);
        positions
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

    /// Returns the selected rows of a series, sorted and deduplicated, or `None` if there are none. Yields
    /// periodically if many rows are out of order.
    pub async fn read(
        &self,
        position: SeriesIndex,
        selection: ReadSelection<'_>,
        yield_budget: &YieldBudget,
    ) -> Option<Rows> {
        let selection = ReadSelection {
            with_versions: selection.with_versions || self.has_version_overlap(),
            ..selection
        };
        let caches = || self.caches();
        let field_count = selection.fields.map_or(ASSUMED_FIELD_COUNT, <[Vec<u8>]>::len);
        if self.row_count(position) <= rows_max(field_count)
            && !caches().any(|cache| cache.borrow().needs_incremental_sort(position))
        {
            return self.read_sync(position, selection);
        }
        // Start reading every generation before the first yield. Otherwise a concurrent delete could affect
        // one generation but not the other.
        let begin = |cache: &Rc<RefCell<Cache>>| {
            let mut rows = RowBuffer::default();
            let cursor = cache.borrow().begin_reading(&self.index.borrow(), position, selection, &mut rows);
            cursor.map(|cursor| (cache.clone(), cursor, rows))
        };
        let readers: Vec<_> = caches().filter_map(begin).collect();
        let mut merged = Rows::default();
        for (cache, mut cursor, mut rows) in readers {
            let mut generation_rows = Rows::default();
            loop {
                read_chunk(&self.index, &cache, &mut cursor, selection, &mut rows, yield_budget).await;
                if cursor.is_at_end() {
                    break;
                }
                while let Some(chunk) = rows.take_part() {
                    append_rows(&mut generation_rows, chunk);
                }
            }
            append_rows(&mut generation_rows, rows.into_rows());
            if merged.is_empty() {
                merged = generation_rows;
            } else {
                append_newer(&mut merged, generation_rows, selection);
            }
        }
        let merged = sort_rows(merged, yield_budget).await;
        (!merged.is_empty()).then_some(merged)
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
            let Some(mut cursor) = cache.borrow().begin_row_stats(position) else { continue };
            let mut before = stats.times.len();
            while cache.borrow().row_stats_step(&mut cursor, time, &mut stats) {
                yield_budget.consume(100 + ROW_COST_NS * (stats.times.len() - before) as u64).await;
                before = stats.times.len();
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

    /// Returns whether the sealed generation may have higher versions than the hot one. This happens when
    /// replicated writes arrive out of order, and a hot row then does not necessarily replace a sealed row.
    pub(super) fn has_version_overlap(&self) -> bool {
        let versions = |cache: &Rc<RefCell<Cache>>| cache.borrow().tracked_version_range();
        let sealed = self.sealed.as_ref().and_then(versions);
        sealed.zip(versions(&self.hot)).is_some_and(|(sealed, hot)| sealed.1 > hot.0)
    }

    /// Returns the selected rows of a series, sorted and deduplicated, without yielding.
    pub(super) fn read_sync(&self, position: SeriesIndex, selection: ReadSelection<'_>) -> Option<Rows> {
        let index = self.index.borrow();
        let hot = self.hot.borrow().read(&index, position, selection);
        let Some(sealed) = &self.sealed else { return hot };
        match (sealed.borrow().read(&index, position, selection), hot) {
            (Some(mut rows), Some(hot)) => {
                append_newer(&mut rows, hot, selection);
                rows.sort_and_deduplicate();
                Some(rows)
            }
            (sealed, hot) => sealed.or(hot),
        }
    }

    /// Applies [`Cache::limit_end_time`] to both generations and returns the earlier result.
    pub(crate) fn limit_end_time(&self, position: SeriesIndex, time: TimeRange, rows: usize) -> Option<i64> {
        let time_in = |cache: &Rc<RefCell<Cache>>| cache.borrow().limit_end_time(position, time, rows);
        self.caches().filter_map(time_in).min()
    }

    /// Applies [`newest`] to both generations.
    pub(crate) fn newest(
        &self,
        position: SeriesIndex,
        time: TimeRange,
        requested_fields: &[Vec<u8>],
        rows: usize,
    ) -> Option<NewestRows> {
        let (index, hot) = (self.index.borrow(), self.hot.borrow());
        match &self.sealed {
            None => newest(&[&hot], &index, position, time, requested_fields, rows),
            Some(sealed) => newest(&[&sealed.borrow(), &hot], &index, position, time, requested_fields, rows),
        }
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
        self.caches().find_map(|cache| Some(cache.borrow().pinned_charge.as_ref()?.pool().clone()))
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

/// Appends `later` to `merged`, without copying if `merged` is empty.
fn append_rows(merged: &mut Rows, later: Rows) {
    if merged.is_empty() {
        *merged = later;
    } else {
        merged.append(&later);
    }
}

/// Appends rows of the hot generation to those of the sealed one.
///
/// If versions were not requested, all hot rows are newer than the sealed ones. Versions are then stripped
/// from both inputs, because a generation with out-of-order rows returns versions even if they were not
/// requested.
fn append_newer(rows: &mut Rows, mut newer: Rows, selection: ReadSelection<'_>) {
    if !selection.with_versions {
        [&mut *rows, &mut newer]
            .into_iter()
            .for_each(|rows| rows.strip_versions(&((0, 0)..(u64::MAX, u64::MAX))));
    }
    rows.append(&newer);
}
