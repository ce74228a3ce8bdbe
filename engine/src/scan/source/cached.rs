//! Presents the rows of a series in a shard's cache as blocks.

use std::rc::Rc;

use tidemark_model::TimeRange;

use super::{Block, BlockData, BlockListing, LimitHint, SeriesInSource, Sources};
use crate::cache::ReadSelection;
use crate::data::Rows;
use crate::disk::Disk;
use crate::limits::{BLOCK_ROWS_MAX, rows_max};
use crate::shard::CacheView;

/// Number of rows to copy first for a descending scan without a small limit, which often needs no others.
const NEWEST_ROWS: usize = 4;
/// Minimum number of rows to copy first for an ascending scan, which often needs more than its limit.
const OLDEST_ROWS_MIN: usize = 16;

/// Approximate cost in nanoseconds of listing a series, apart from reading its rows.
const LIST_NS: u64 = 300;

impl<D: Disk> Sources<D> {
    /// Returns the options for reading `fields` within `time` from the cache. Row versions are included if
    /// any file of the scan has them.
    pub(super) fn cache_selection<'a>(&self, time: TimeRange, fields: &'a [Vec<u8>]) -> ReadSelection<'a> {
        ReadSelection { with_versions: self.has_versions, ..ReadSelection::new(time, Some(fields)) }
    }

    /// Lists the cached rows of a series as one block, or as several if one would use too much memory.
    ///
    /// With a `hint`, copies only the rows that the caller needs first. The other rows become a block that is
    /// copied when it is read or, if there are too many, are reported in [`BlockListing::unlisted`].
    pub(super) async fn list_cached(
        &self,
        cache: &CacheView,
        SeriesInSource { source, position }: SeriesInSource,
        fields: &[Vec<u8>],
        time: TimeRange,
        hint: Option<LimitHint>,
    ) -> BlockListing {
        let time = time.intersect(&cache.time_range());
        let mut rows = Rows::default();
        let (first, is_read, cost_ns) = {
            let reader = &mut *self.cache_reader.borrow_mut();
            let first = hint.map_or(time, |LimitHint { rows, descending }| {
                let rows = match descending {
                    true if rows > BLOCK_ROWS_MAX => NEWEST_ROWS,
                    true => rows,
                    false => rows.max(OLDEST_ROWS_MIN),
                };
                cache.limit_range(reader, position, time, rows, descending)
            });
            let is_read = cache.try_read(reader, position, self.cache_selection(first, fields), &mut rows);
            (first, is_read, reader.take_spent_ns())
        };
        self.yield_budget.consume(LIST_NS + cost_ns).await;
        let lazy_block = |(time_min, time_max, rows)| {
            let data = BlockData::CachedLazy { position };
            Block { time_min, time_max, rows, source, data }
        };
        let (row_count, mut listing) = (cache.row_count(position), BlockListing::default());
        let fits_in_block = row_count <= rows_max(fields.len());
        if !is_read && fits_in_block {
            let selection = self.cache_selection(first, fields);
            rows = cache.read(position, selection, &self.yield_budget).await.unwrap_or_default();
        } else if !is_read {
            let spans = Box::pin(cache.spans(position, first, fields, &self.yield_budget)).await;
            listing.blocks.extend(spans.into_iter().map(lazy_block));
        }
        if let (Some(&time_min), Some(&time_max)) = (rows.times.first(), rows.times.last()) {
            let (rows, data) = (rows.len(), BlockData::Cached(Rc::new(rows)));
            listing.blocks.push(Block { time_min, time_max, rows, source, data });
        }
        let rest = [TimeRange::new(time.start, first.start), TimeRange::new(first.end, time.end)];
        listing.unlisted = rest.into_iter().find(|rest| !rest.is_empty());
        if let Some(rest) = listing.unlisted.take_if(|_| fits_in_block) {
            let at = if rest.start < first.start { 0 } else { listing.blocks.len() };
            listing.blocks.insert(at, lazy_block((rest.start, rest.end - 1, row_count)));
        }
        listing
    }
}
