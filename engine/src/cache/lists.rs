//! The row lists of one cache generation (the rows that a shard cached between two snapshots). There is one
//! list per series, indexed by the series' position in the active index.
//!
//! The lists are stored in pages, because a single vector would be copied repeatedly as it grows to millions
//! of series.

use std::ops::{Index, IndexMut};

use super::RowList;
use crate::index::active::SeriesIndex;
use crate::prefetch::prefetch;

/// Lists per page (40 KiB). Must be a power of two.
const PAGE_LISTS: usize = 1024;
/// Initial capacity of the first page, which grows gradually to keep small shards small.
const FIRST_PAGE_CAPACITY: usize = 16;

/// A paged vector of row lists. Every page except the last is full.
#[derive(Debug, Default)]
pub(super) struct RowLists {
    pages: Vec<Vec<RowList>>,
    len: usize,
}

impl RowLists {
    /// Returns the number of lists. This is less than the number of series in the active index if the newest
    /// series have no rows in this generation.
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Returns the memory in use, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        // Only the first page can have less than full capacity.
        let first = self.pages.first().map_or(0, Vec::capacity);
        let lists = first + self.pages.len().saturating_sub(1) * PAGE_LISTS;
        (lists * size_of::<RowList>() + self.pages.capacity() * size_of::<Vec<RowList>>()) as u64
    }

    /// Appends empty lists until there are `len`.
    pub(crate) fn grow_to(&mut self, len: usize) {
        while self.len < len {
            let (page_at, used) = (self.len / PAGE_LISTS, self.len % PAGE_LISTS);
            if page_at == self.pages.len() {
                self.pages.push(Vec::new());
            }
            let added = (len - self.len).min(PAGE_LISTS - used);
            let page = &mut self.pages[page_at];
            if used + added > page.capacity() {
                let capacity = if page_at == 0 {
                    (used + added).max(2 * used).max(FIRST_PAGE_CAPACITY)
                } else {
                    PAGE_LISTS
                };
                page.reserve_exact(capacity.min(PAGE_LISTS) - used);
            }
            page.resize(used + added, RowList::default());
            self.len += added;
        }
    }

    pub(crate) fn push(&mut self, list: RowList) {
        let position = self.len as SeriesIndex;
        self.grow_to(self.len + 1);
        self[position] = list;
    }

    #[inline]
    pub(crate) fn get(&self, position: SeriesIndex) -> Option<&RowList> {
        self.pages.get(position as usize / PAGE_LISTS)?.get(position as usize % PAGE_LISTS)
    }

    /// Iterates over the lists in position order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &RowList> {
        self.pages.iter().flatten()
    }

    /// Prefetches a list, which may span two CPU cache lines.
    #[inline]
    pub(crate) fn prefetch(&self, position: SeriesIndex) {
        if let Some(page) = self.pages.get(position as usize / PAGE_LISTS) {
            let at = position as usize % PAGE_LISTS;
            prefetch(page, at);
            prefetch(page, at + 1);
        }
    }
}

impl Index<SeriesIndex> for RowLists {
    type Output = RowList;

    #[inline]
    fn index(&self, position: SeriesIndex) -> &RowList {
        &self.pages[position as usize / PAGE_LISTS][position as usize % PAGE_LISTS]
    }
}

impl IndexMut<SeriesIndex> for RowLists {
    #[inline]
    fn index_mut(&mut self, position: SeriesIndex) -> &mut RowList {
        &mut self.pages[position as usize / PAGE_LISTS][position as usize % PAGE_LISTS]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(rows: u32) -> RowList {
        RowList { rows, ..RowList::default() }
    }

    #[test]
    fn growth_preserves_existing_lists() {
        for steps in [&[1usize, 2, 3, 17, 1023, 1024, 1025, 5000][..], &[5000], &[1024, 2048], &[0, 1]] {
            let mut lists = RowLists::default();
            for &len in steps {
                let before = lists.len();
                lists.grow_to(len);
                assert_eq!(lists.len(), len);
                for at in before..len {
                    assert_eq!(lists[at as u32].rows, 0);
                    lists[at as u32] = list(at as u32 + 1);
                }
            }
            lists.push(list(lists.len() as u32 + 1));
            let rows: Vec<u32> = lists.iter().map(|list| list.rows).collect();
            assert_eq!(rows, (1..=lists.len() as u32).collect::<Vec<_>>());
            assert!(lists.get(lists.len() as u32).is_none());
            assert_eq!(lists.get(0).map(|list| list.rows), Some(1));
        }
    }

    #[test]
    fn memory_overhead_is_at_most_one_page() {
        let bytes_of = |len| {
            let mut lists = RowLists::default();
            lists.grow_to(len);
            lists.bytes() as usize
        };
        assert_eq!(bytes_of(0), 0);
        assert!(bytes_of(1) <= 1024);
        let (list_bytes, page_bytes) = (100_000 * size_of::<RowList>(), PAGE_LISTS * size_of::<RowList>());
        assert!((list_bytes..list_bytes + page_bytes + 8 * 1024).contains(&bytes_of(100_000)));
    }
}
