//! Iterates over the series of a file in key order, one index page at a time.
//!
//! A series' *entries* are the index entries of its blocks. If they do not fit in one page, the rest (the
//! *continuation*) is stored at the start of the following pages. A series' *position* is its zero-based
//! index in the file.

use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;

use tidemark_model::TimeRange;

use super::{Continuation, LazyBlockList, SeriesEntry, TsmReader};
use crate::disk::Disk;
use crate::error::Result;
use crate::tsm::index::IndexPage;

/// A cursor over the series of a file, in key order. It holds its own handle to the file.
pub struct SeriesCursor<D: Disk> {
    reader: TsmReader<D>,
    use_cache: bool,
    /// Prefetched pages, starting with the next one.
    prefetched: VecDeque<Rc<IndexPage>>,
    page_index: usize,
    page: Option<Rc<IndexPage>>,
    /// The byte offset and index of the next series within the page.
    offset: usize,
    index_in_page: u32,
    /// The last decoded key, which is needed to decode the next prefix-compressed key.
    key: Vec<u8>,
    /// Series with smaller keys are skipped. Empty once the cursor has reached it.
    start_key: Vec<u8>,
    /// Series at lower positions are skipped.
    start_position: u32,
    /// Continuation pages that lie outside this range are skipped.
    time_range: TimeRange,
}

impl<D: Disk> TsmReader<D> {
    /// Returns a cursor over all series that reads each page once and bypasses the block cache.
    pub fn uncached_cursor(&self) -> SeriesCursor<D> {
        self.uncached_cursor_from(b"")
    }

    /// Like [`uncached_cursor`](Self::uncached_cursor), but skips the series with keys below `from`.
    pub(crate) fn uncached_cursor_from(&self, from: &[u8]) -> SeriesCursor<D> {
        SeriesCursor { use_cache: false, ..self.cursor(from) }
    }

    /// Returns a cursor that starts at the first series whose key is at least `from`.
    pub fn cursor(&self, from: &[u8]) -> SeriesCursor<D> {
        SeriesCursor {
            use_cache: true,
            prefetched: VecDeque::new(),
            reader: self.clone(),
            page_index: self.index.top.page_for_key(from),
            page: None,
            offset: 0,
            index_in_page: 0,
            key: Vec::new(),
            start_key: from.to_vec(),
            start_position: 0,
            time_range: TimeRange::ALL,
        }
    }

    /// Looks up a series by key. If the series spans many pages, those outside `time` are skipped, but
    /// individual blocks are not filtered.
    pub async fn find(&self, key: &[u8], time: TimeRange) -> Result<Option<SeriesEntry>> {
        let mut cursor = self.cursor(key);
        cursor.time_range = time;
        Ok(cursor.next().await?.filter(|series| series.key == key))
    }

    /// Returns a cursor that starts at a position, or `None` if the file has no such series.
    pub(crate) fn cursor_at(&self, position: u32) -> Option<SeriesCursor<D>> {
        let page_index = self.index.top.page_for_position(position)?;
        let mut cursor = self.cursor(b"");
        (cursor.page_index, cursor.start_position) = (page_index, position);
        Some(cursor)
    }

    /// Looks up a series by position.
    pub(crate) async fn series_at(&self, position: u32, time: TimeRange) -> Result<Option<SeriesEntry>> {
        let Some(mut cursor) = self.cursor_at(position) else { return Ok(None) };
        cursor.time_range = time;
        Ok(cursor.next().await?.filter(|series| series.position == position))
    }
}

impl<D: Disk> SeriesCursor<D> {
    /// Returns the size of the pages that the cursor holds.
    pub(crate) fn page_bytes(&self) -> usize {
        self.page.iter().chain(&self.prefetched).map(|page| page.memory_bytes()).sum()
    }

    /// Returns the next series, or `None` at the end.
    pub async fn next(&mut self) -> Result<Option<SeriesEntry>> {
        let mut series = SeriesEntry::default();
        Ok(self.next_into(&mut series).await?.then_some(series))
    }

    /// Reads the next series into `series`, reusing its buffers. Returns false at the end.
    pub async fn next_into(&mut self, series: &mut SeriesEntry) -> Result<bool> {
        let Some((page, entries)) = self.advance(series).await? else { return Ok(false) };
        let is_last = entries.end >= page.series_end() && page.has_last_series;
        self.reader.or_corrupt(page.offset, page.blocks(entries, &mut series.blocks))?;
        if is_last {
            self.list_continuation(series).await?;
        }
        Ok(true)
    }

    /// Skips the current index page, so that the rest of a corrupt file can be salvaged. Only a cursor from
    /// [`TsmReader::cursor`], which reads one page at a time, is guaranteed to lose no other page.
    pub fn skip_page(&mut self) {
        // If the page is skipped without having been loaded, discard its prefetched copy.
        if self.page.take().is_none() {
            self.prefetched.pop_front();
        }
        self.page_index += 1;
    }

    /// Reads the next series' key and position into `series`, and returns its block entries undecoded.
    /// Returns `None` at the end.
    pub async fn next_lazy(&mut self, series: &mut SeriesEntry) -> Result<Option<LazyBlockList>> {
        let Some((page, entries)) = self.advance(series).await? else { return Ok(None) };
        let continuation = if entries.end < page.series_end() || !page.has_last_series {
            None
        } else {
            self.skip_continuation(series).await?
        };
        Ok(Some(LazyBlockList { page, entries, continuation }))
    }

    /// Returns the key, position and entries of the next series, if its key starts with `prefix` and it is
    /// not the last of the current page. Otherwise returns `None`, and [`next_lazy`](Self::next_lazy)
    /// continues.
    #[inline]
    pub(crate) fn next_in_page(&mut self, prefix: &[u8]) -> Option<(&[u8], u32, LazyBlockList)> {
        let page = self.page.as_ref().filter(|_| self.start_key.is_empty())?;
        // Decoding a key a second time gives the same key.
        let (entries, next) = page.decode_series(self.offset, &mut self.key).ok()??;
        if next >= page.series_end() || !self.key.starts_with(prefix) {
            return None;
        }
        let position = page.first_position + self.index_in_page;
        (self.offset, self.index_in_page) = (next, self.index_in_page + 1);
        Some((&self.key, position, LazyBlockList { page: page.clone(), entries, continuation: None }))
    }

    /// Skips the remaining entries of the last series in the current page. Returns their location if the
    /// series continues in later pages.
    async fn skip_continuation(&mut self, series: &SeriesEntry) -> Result<Option<Rc<Continuation>>> {
        let pages = &self.reader.index.top.pages;
        let continues = |at: usize| pages.get(at).is_some_and(|page| page.continues);
        let first = self.page_index + 1;
        if !continues(first) {
            return Ok(None);
        }
        let mut last = first;
        while pages[last].series == 0 && continues(last + 1) {
            last += 1;
        }
        while self.page_index < last {
            self.skip_page();
        }
        let intermediate_pages = first..last;
        let Some(page) = self.current_page().await? else { return Ok(None) };
        let (entries, next) = self.decode_continuation(&page, series)?;
        (self.offset, self.index_in_page) = (next, 1);
        Ok(Some(Rc::new(Continuation { intermediate_pages, page, entries })))
    }

    /// Reads the continuation of `series` at the start of a newly loaded page. Returns the byte range of its
    /// entries and the offset of the next series.
    fn decode_continuation(
        &mut self,
        page: &IndexPage,
        series: &SeriesEntry,
    ) -> Result<(Range<usize>, usize)> {
        let step = self.reader.or_corrupt(page.offset, page.decode_series(self.offset, &mut self.key))?;
        step.filter(|_| self.key == series.key)
            .ok_or_else(|| self.reader.corrupted(page.offset, "index page: continuation key mismatch"))
    }

    /// Advances to the next series and sets its key and position. Returns its page and the byte range of its
    /// entries.
    async fn advance(&mut self, series: &mut SeriesEntry) -> Result<Option<(Rc<IndexPage>, Range<usize>)>> {
        series.blocks.clear();
        loop {
            if self.page.is_none() {
                self.current_page().await?;
            }
            let Some(page) = self.page.clone() else { return Ok(None) };
            let step = self.reader.or_corrupt(page.offset, page.decode_series(self.offset, &mut self.key))?;
            let Some((entries, next)) = step else {
                match page.has_last_series {
                    true => self.skip_page(),
                    false => (self.page, self.start_position) = (None, page.first_position + page.series),
                }
                continue;
            };
            let position = page.first_position + self.index_in_page;
            (self.offset, self.index_in_page) = (next, self.index_in_page + 1);
            if !self.start_key.is_empty() && self.key < self.start_key {
                continue;
            }
            self.start_key.clear();
            series.position = position;
            series.key.clear();
            series.key.extend_from_slice(&self.key);
            return Ok(Some((page, entries)));
        }
    }

    /// Appends the blocks of a series that continues in the following pages.
    async fn list_continuation(&mut self, series: &mut SeriesEntry) -> Result<()> {
        self.skip_page();
        loop {
            let pages = &self.reader.index.top.pages;
            let Some(entry) = pages.get(self.page_index) else { return Ok(()) };
            if !entry.continues {
                return Ok(());
            }
            // Skip pages that hold only this series and are outside the requested time range.
            if entry.series == 0
                && (entry.max_time < self.time_range.start || entry.min_time >= self.time_range.end)
            {
                self.skip_page();
                continue;
            }
            let Some(page) = self.current_page().await? else { return Ok(()) };
            let (entries, next) = self.decode_continuation(&page, series)?;
            self.reader.or_corrupt(page.offset, page.blocks(entries, &mut series.blocks))?;
            (self.offset, self.index_in_page) = (next, 1);
            if next < page.series_end() || !page.has_last_series {
                return Ok(());
            }
            self.skip_page();
        }
    }

    /// Moves to the first series of a newly loaded page that is not before `start_position`.
    fn enter(&mut self, page: &IndexPage) -> Result<()> {
        (self.offset, self.index_in_page) = (page.series_start(), 0);
        page.previous_key().clone_into(&mut self.key);
        while page.first_position + self.index_in_page < self.start_position {
            let step = self.reader.or_corrupt(page.offset, page.decode_series(self.offset, &mut self.key))?;
            let Some((_, next)) = step else { break };
            (self.offset, self.index_in_page) = (next, self.index_in_page + 1);
        }
        Ok(())
    }

    /// Returns the current page, reading it if necessary, or `None` after the last page.
    async fn current_page(&mut self) -> Result<Option<Rc<IndexPage>>> {
        if self.page.is_none() {
            if self.page_index >= self.reader.index.top.pages.len() {
                return Ok(None);
            }
            let page = match self.use_cache {
                true if self.reader.slice_bytes > 0 => {
                    Box::pin(self.reader.page_slice(self.page_index, &self.start_key, self.start_position))
                        .await?
                }
                true => self.reader.page(self.page_index).await?,
                false => self.read_ahead().await?,
            };
            self.enter(&page)?;
            self.page = Some(page);
        }
        Ok(self.page.clone())
    }

    async fn read_ahead(&mut self) -> Result<Rc<IndexPage>> {
        if self.prefetched.is_empty() {
            self.prefetched = self.reader.read_pages(self.page_index).await?;
        }
        match self.prefetched.pop_front() {
            Some(page) => Ok(page),
            None => self.reader.read_page(self.page_index).await,
        }
    }
}
