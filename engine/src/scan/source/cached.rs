//! Presents the rows of a series in a shard's cache as blocks.

use std::rc::Rc;

use super::{Block, Body, First, Listed, Occurrence, Sources};
use crate::cache::{Newest, Part};
use crate::disk::Disk;
use crate::limits::rows_max;
use crate::model::TimeRange;
use crate::shard::CacheView;

impl<D: Disk> Sources<D> {
    /// Describes which part of a cached series to read.
    pub(super) fn part_of_cache<'a>(&self, time: TimeRange, wanted: &'a [Vec<u8>]) -> Part<'a> {
        Part { with_versions: self.has_versions, ..Part::of(time, Some(wanted)) }
    }

    /// Lists the cached rows of a series as one block, or as several if one would use too much memory. With a
    /// `hint`, copies only the rows that are needed first and returns the time range of the rest.
    pub(super) async fn list_cached(
        &self,
        cache: &CacheView,
        Occurrence { source, position }: Occurrence,
        wanted: &[Vec<u8>],
        time: TimeRange,
        first: Option<First>,
    ) -> Listed {
        let is_much = |rows: usize| rows > rows_max(wanted.len());
        let span = |(time_min, time_max, rows)| {
            let body = Body::CachedRest { position };
            Block { time_min, time_max, rows, source, body }
        };
        let (newest, oldest) = match first {
            // The shortcut to the newest rows ignores versions, so it cannot be used here.
            Some(First { descending: true, .. }) if self.has_versions => (None, None),
            Some(First { rows, descending: true }) => (cache.newest(position, time, wanted, rows), None),
            Some(First { rows, .. }) if !is_much(rows) => (None, cache.time_of_first(position, time, rows)),
            _ => (None, None),
        };
        let last = time.end.min(cache.time_range().end).saturating_sub(1);
        let all = cache.row_count(position);
        let (rows, rest) = match (newest, oldest) {
            (Some(Newest { rows, older, looked_at }), _) => {
                self.pace.spent(8 * looked_at as u64).await;
                (Some(rows), Some((older.time_min, older.time_max, older.rows)))
            }
            (_, Some(until)) if until < last => {
                let time = TimeRange::new(time.start, until + 1);
                let part = self.part_of_cache(time, wanted);
                (cache.read(position, part, &self.pace).await, Some((until + 1, last, all)))
            }
            _ if is_much(all) => {
                let spans = cache.spans(position, time, wanted, &self.pace).await;
                return Listed { blocks: spans.into_iter().map(span).collect(), ..Listed::default() };
            }
            _ => (cache.read(position, self.part_of_cache(time, wanted), &self.pace).await, None),
        };
        let cells = rows.as_ref().map_or(0, |rows| rows.len() * (rows.fields.len() + 1));
        self.pace.spent(500 + 20 * cells as u64).await;
        let (blocks, older) = match rest {
            // The rest is too large for one block. It is split when the cursor reaches it.
            Some((time_min, time_max, rows)) if is_much(rows) => {
                (Vec::new(), Some(TimeRange::new(time_min, time_max.saturating_add(1))))
            }
            rest => (rest.into_iter().map(span).collect(), None),
        };
        let mut listed = Listed { blocks, older, removed: Vec::new() };
        listed.blocks.extend(rows.and_then(|rows| {
            Some(Block {
                time_min: *rows.times.first()?,
                time_max: *rows.times.last()?,
                rows: rows.len(),
                source,
                body: Body::Cached(Rc::new(rows)),
            })
        }));
        listed.blocks.sort_unstable_by_key(|block| block.time_min);
        listed
    }
}
