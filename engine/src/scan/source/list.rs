//! Lists the blocks of a series in one source without waiting, which is possible for nearly every series.

use std::collections::VecDeque;
use std::rc::Rc;

use tidemark_model::TimeRange;

use super::{
    Block, BlockData, Entries, INPUT_NS, LIST_BLOCK_NS, LimitHint, SeriesInSource, SeriesLocation, Source,
    Sources, UNCHARGED_BYTES_MAX, UnreadBlock,
};
use crate::cache::ReadSelection;
use crate::disk::Disk;
use crate::error::Result;
use crate::shard::CacheView;

/// The outcome of [`Sources::try_list`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Listed {
    All,
    /// More blocks may follow those that were listed.
    Part,
    /// The series has tombstones, or listing it takes I/O or a long time.
    Nothing,
}

impl<D: Disk> Sources<D> {
    /// Appends the blocks that overlap `time` to `blocks`, in the direction of the hint.
    #[inline]
    pub(crate) fn try_list(
        &self,
        location: &SeriesLocation,
        time: TimeRange,
        hint: LimitHint,
        blocks: &mut VecDeque<UnreadBlock>,
    ) -> Result<Listed> {
        let SeriesInSource { source, position } = location.occurrence;
        let file = match &self.sources[source as usize] {
            Source::Cache(cache) => {
                return Ok(self.try_list_cached(cache, location.occurrence, time, hint, blocks));
            }
            Source::File { file, .. } if file.is_masked(position) => return Ok(Listed::Nothing),
            Source::File { file, .. } => &file.reader,
        };
        let found = if location.blocks.is_none() { file.cached_series_at(position) } else { None };
        let Some(lazy) = location.blocks.as_ref().or(found.as_ref()) else { return Ok(Listed::Nothing) };
        let unread = |entries: Entries, at: usize| {
            let (entry, end) = (*entries[at], entries.len() as u32);
            let data = BlockData::File { entries, at: at as u32, end };
            let block = Block {
                time_min: entry.min_time,
                time_max: entry.max_time,
                rows: entry.rows as usize,
                source,
                data,
            };
            UnreadBlock::new(block, position, time)
        };
        if let Some(entry) = file.only_block(lazy)? {
            self.yield_budget.record(LIST_BLOCK_NS);
            if entry.overlaps(&time) {
                blocks.push_back(unread(Entries::One(entry), 0));
            }
            return Ok(Listed::All);
        }
        let newest = (hint.descending && hint.rows < usize::MAX).then_some(hint.rows);
        let Some(listed) = file.try_list_blocks(lazy, time, newest)? else { return Ok(Listed::Nothing) };
        let (count, entries) = (listed.blocks.len(), Entries::Many(listed.blocks.into()));
        self.yield_budget.record(INPUT_NS + LIST_BLOCK_NS * count as u64);
        blocks.extend(
            (0..count).map(|at| unread(entries.clone(), if hint.descending { count - 1 - at } else { at })),
        );
        Ok(if listed.older.is_some() { Listed::Part } else { Listed::All })
    }

    /// Copies the cached rows as one block. They need no versions, because they are not used in a merge.
    fn try_list_cached(
        &self,
        cache: &CacheView,
        SeriesInSource { source, position }: SeriesInSource,
        time: TimeRange,
        hint: LimitHint,
        blocks: &mut VecDeque<UnreadBlock>,
    ) -> Listed {
        let (reader, rows) = (&mut *self.cache_reader.borrow_mut(), &mut *self.cached_rows.borrow_mut());
        if Rc::strong_count(rows) > 1 {
            *rows = Rc::default();
        }
        let part = match hint.rows {
            usize::MAX => time,
            limit => cache.limit_range(reader, position, time, limit, hint.descending),
        };
        let selection = ReadSelection::new(part, Some(&self.scanned_fields));
        let is_read = cache.try_read(reader, position, selection, Rc::make_mut(rows));
        self.yield_budget.record(LIST_BLOCK_NS + reader.take_spent_ns());
        if !is_read {
            return Listed::Nothing;
        }
        if let (Some(&time_min), Some(&time_max)) = (rows.times.first(), rows.times.last()) {
            let block =
                Block { time_min, time_max, rows: rows.len(), source, data: BlockData::Cached(rows.clone()) };
            blocks.push_back(UnreadBlock::new(block, position, time));
        }
        if part == time { Listed::All } else { Listed::Part }
    }

    /// Frees the buffers for reading caches, which are not charged. Returns whether they held many rows.
    pub(crate) fn release_cache_buffers(&self) -> bool {
        self.cache_reader.borrow_mut().shrink_to(0);
        let rows = &mut *self.cached_rows.borrow_mut();
        rows.times.capacity() > 0 && std::mem::take(rows).bytes() > UNCHARGED_BYTES_MAX
    }
}
