//! Presents the rows of a series in a shard's cache as blocks.

use std::rc::Rc;

use super::{Block, BlockData, BlockList, BlockListing, LimitHint, SeriesInSource, Sources};
use crate::cache::{NewestRows, ReadSelection};
use crate::disk::Disk;
use crate::limits::rows_max;
use crate::model::TimeRange;
use crate::shard::CacheView;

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
        let is_too_large = |rows: usize| rows > rows_max(fields.len());
        let lazy_block = |(time_min, time_max, rows)| {
            let data = BlockData::CachedLazy { position };
            Block { time_min, time_max, rows, source, data }
        };
        let (newest, oldest_rows_cutoff) = match hint {
            // `CacheView::newest` ignores row versions, so it cannot be used when versions determine which of
            // two writes to the same timestamp wins.
            Some(LimitHint { descending: true, .. }) if self.has_versions => (None, None),
            Some(LimitHint { rows, descending: true }) => (cache.newest(position, time, fields, rows), None),
            Some(LimitHint { rows, .. }) if !is_too_large(rows) => {
                (None, cache.limit_end_time(position, time, rows))
            }
            _ => (None, None),
        };
        let last = time.end.min(cache.time_range().end).saturating_sub(1);
        let row_count = cache.row_count(position);
        let (rows, rest) = match (newest, oldest_rows_cutoff) {
            (Some(NewestRows { rows, older: unlisted, rows_scanned }), _) => {
                self.yield_budget.consume(8 * rows_scanned as u64).await;
                (Some(rows), Some((unlisted.time_min, unlisted.time_max, unlisted.rows)))
            }
            (_, Some(until)) if until < last => {
                let time = TimeRange::new(time.start, until + 1);
                let selection = self.cache_selection(time, fields);
                (
                    cache.read(position, selection, &self.yield_budget).await,
                    Some((until + 1, last, row_count)),
                )
            }
            _ if is_too_large(row_count) => {
                let spans = cache.spans(position, time, fields, &self.yield_budget).await;
                return BlockListing {
                    blocks: spans.into_iter().map(lazy_block).collect(),
                    ..BlockListing::default()
                };
            }
            _ => (cache.read(position, self.cache_selection(time, fields), &self.yield_budget).await, None),
        };
        let cells = rows.as_ref().map_or(0, |rows| rows.len() * (rows.fields.len() + 1));
        self.yield_budget.consume(500 + 20 * cells as u64).await;
        let (blocks, unlisted) = match rest {
            // The remaining rows are too many for one block. Leave them unlisted; they are split into blocks
            // when the cursor reaches them.
            Some((time_min, time_max, rows)) if is_too_large(rows) => {
                (BlockList::new(), Some(TimeRange::new(time_min, time_max.saturating_add(1))))
            }
            rest => (rest.into_iter().map(lazy_block).collect(), None),
        };
        let mut listing = BlockListing { blocks, unlisted, tombstones: Vec::new() };
        listing.blocks.extend(rows.and_then(|rows| {
            Some(Block {
                time_min: *rows.times.first()?,
                time_max: *rows.times.last()?,
                rows: rows.len(),
                source,
                data: BlockData::Cached(Rc::new(rows)),
            })
        }));
        // There are at most two blocks.
        if !listing.blocks.is_sorted_by_key(|block| block.time_min) {
            listing.blocks.reverse();
        }
        listing
    }
}
