//! Lists the blocks of one series.

use std::ops::Range;
use std::rc::Rc;

use tidemark_model::TimeRange;

use super::TsmReader;
use crate::disk::Disk;
use crate::error::Result;
use crate::prefetch::prefetch;
use crate::tsm::block_cache::CacheEntry;
use crate::tsm::index::{BlockEntry, IndexPage, NewestBlocks};

/// A series' block entries, still encoded in their index pages. It is cheap to clone and keeps up to two
/// pages in memory.
#[derive(Debug, Clone)]
pub struct LazyBlockList {
    pub(super) page: Rc<IndexPage>,
    pub(super) entries: Range<usize>,
    /// Set if the entries continue in later pages.
    pub(super) continuation: Option<Rc<Continuation>>,
}

/// The remaining block entries of a series that does not end in the page in which it starts.
#[derive(Debug)]
pub(super) struct Continuation {
    /// Indexes of the intermediate pages, which contain only this series.
    pub(super) intermediate_pages: Range<usize>,
    /// The page in which the series ends.
    pub(super) page: Rc<IndexPage>,
    pub(super) entries: Range<usize>,
}

impl LazyBlockList {
    /// Loads the first entry into the processor's cache.
    #[inline]
    pub(crate) fn prefetch(&self) {
        (0..4).for_each(|line| prefetch(&self.page.bytes, self.entries.start + 64 * line));
    }

    /// Returns the size of the pages that this keeps in memory.
    pub(crate) fn page_bytes(&self) -> usize {
        self.page.memory_bytes() + self.continuation.as_ref().map_or(0, |rest| rest.page.memory_bytes())
    }

    /// Returns the memory usage in bytes. A page's size is divided evenly among its series.
    #[inline]
    pub(crate) fn memory_bytes(&self) -> usize {
        let rest = self
            .continuation
            .as_ref()
            .map_or(0, |rest| size_of::<Continuation>() + rest.page.bytes_per_series);
        self.page.bytes_per_series + rest
    }
}

impl<D: Disk> TsmReader<D> {
    /// Looks up a series by position, if all of its entries are in one cached page.
    pub(crate) fn cached_series_at(&self, position: u32) -> Option<LazyBlockList> {
        let top = &self.index.top;
        let at = top.page_for_position(position).filter(|_| self.slice_bytes == 0)?;
        if top.pages.get(at + 1).is_some_and(|next| next.first_position == position) {
            return None;
        }
        let cached =
            self.inner.cache.lookup(self.inner.cache_file_id, top.pages[at].offset, self.access.stamp);
        let Some(CacheEntry::Page(page)) = cached else { return None };
        self.inner.cache.count_hit();
        self.access.visit_page(&top.pages, at);
        Some(LazyBlockList { entries: page.entries_at(position)?, page, continuation: None })
    }

    /// Lists the blocks that overlap `time`, unless that needs other pages than `lazy` holds. With `newest`,
    /// may list only the blocks of that many rows.
    pub(crate) fn try_list_blocks(
        &self,
        lazy: &LazyBlockList,
        time: TimeRange,
        newest: Option<usize>,
    ) -> Result<Option<NewestBlocks>> {
        let LazyBlockList { page, entries, continuation } = lazy;
        let (mut blocks, rest) = (Vec::new(), continuation.as_deref());
        match (rest, newest) {
            (None, Some(rows)) => {
                return self
                    .or_corrupt(page.offset, page.newest_blocks(entries.clone(), time, rows))
                    .map(Some);
            }
            (Some(rest), _) if newest.is_some() || !rest.intermediate_pages.is_empty() => return Ok(None),
            _ => {}
        }
        for (page, entries) in [(page, entries)].into_iter().chain(rest.map(|it| (&it.page, &it.entries))) {
            self.or_corrupt(page.offset, page.blocks_in(entries.clone(), time, &mut blocks))?;
        }
        Ok(Some(NewestBlocks { blocks, older: None }))
    }

    /// Returns the block of a series that has exactly one in this file.
    #[inline]
    pub(crate) fn only_block(&self, lazy: &LazyBlockList) -> Result<Option<BlockEntry>> {
        let LazyBlockList { page, entries, continuation: None } = lazy else { return Ok(None) };
        self.or_corrupt(page.offset, page.only_block(entries.clone()))
    }

    /// Decodes a series' block entries. Intermediate pages outside `time` are skipped, but individual blocks
    /// are not filtered.
    pub(crate) async fn list_blocks(&self, lazy: &LazyBlockList, time: TimeRange) -> Result<Vec<BlockEntry>> {
        let mut blocks = Vec::new();
        let LazyBlockList { page, entries, continuation } = lazy;
        self.or_corrupt(page.offset, page.blocks(entries.clone(), &mut blocks))?;
        let Some(continuation) = continuation else { return Ok(blocks) };
        for at in continuation.intermediate_pages.clone() {
            let entry = &self.index.top.pages[at];
            if entry.max_time < time.start || entry.min_time >= time.end {
                continue;
            }
            let page = self.page(at).await?;
            let mut key = Vec::new();
            let step = self.or_corrupt(page.offset, page.decode_series(page.series_start(), &mut key))?;
            let Some((entries, _)) = step.filter(|_| key == entry.key) else {
                return Err(self.corrupted(page.offset, "index page: continuation key mismatch"));
            };
            self.or_corrupt(page.offset, page.blocks(entries, &mut blocks))?;
        }
        self.or_corrupt(
            continuation.page.offset,
            continuation.page.blocks(continuation.entries.clone(), &mut blocks),
        )?;
        Ok(blocks)
    }

    /// Returns the newest blocks that overlap `time`, enough to total `rows` rows. It may return more blocks
    /// than necessary.
    pub(crate) async fn list_newest_blocks(
        &self,
        lazy: &LazyBlockList,
        time: TimeRange,
        rows: usize,
    ) -> Result<NewestBlocks> {
        let LazyBlockList { page, entries, continuation } = lazy;
        let Some(continuation) = continuation else {
            return self.or_corrupt(page.offset, page.newest_blocks(entries.clone(), time, rows));
        };
        let newest = self.or_corrupt(
            continuation.page.offset,
            continuation.page.newest_blocks(continuation.entries.clone(), time, rows),
        )?;
        let row_count: usize = newest.blocks.iter().map(|block| block.rows as usize).sum();
        if row_count < rows || newest.blocks.is_empty() {
            return Ok(NewestBlocks { blocks: self.list_blocks(lazy, time).await?, older: None });
        }
        // The blocks in all earlier pages are older than the ones found.
        let start = self.index.top.pages[continuation.intermediate_pages.start - 1].min_time;
        let end = newest.older.map_or(newest.blocks[0].min_time, |older| older.end);
        let older = TimeRange::new(start, end);
        Ok(NewestBlocks { blocks: newest.blocks, older: older.overlaps(&time).then_some(older) })
    }
}
