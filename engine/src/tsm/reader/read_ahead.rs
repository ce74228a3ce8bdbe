//! Turns a cache miss of a scan into several concurrent reads of what the scan will need next.
//!
//! A *segment* is the data of the blocks of one index page. It directly precedes the page.
//!
//! | The reader has been using | A miss also reads |
//! |---|---|
//! | Consecutive index pages | The next pages, and their segments if those are small or in use |
//! | Nearly adjacent blocks of several series | The next segments and pages |
//! | Blocks all over the file | The rest of a segment of short series that has missed often |
//! | Distant blocks, or single columns, of consecutive series | The same times of the next series |
//!
//! The amount grows with the distance covered, so a scan that ends has wasted at most about twice what it has
//! used. Reading ahead only fills the block cache, and never fails a query: the caller then reads whatever it
//! still lacks.

use std::ops::Range;

use super::access::STREAM_GAP_BYTES_MAX;
use super::blocks::SEEK_BYTES;
use super::{ColumnSelection, TsmReader};
use crate::disk::Disk;
use crate::task::join_all;
use crate::tsm::block_cache::CacheEntry;
use crate::tsm::eviction::Stamp;
use crate::tsm::extent::Extent;
use crate::tsm::footer::MAGIC;
use crate::tsm::index::BlockEntry;

/// Pieces are combined into reads of up to this size, the most that cloud volumes count as one operation.
const READ_BYTES_MAX: u64 = 256 << 10;
/// The most that one miss reads. A WAL write that queues behind it waits 8 ms at 125 MB/s.
const WINDOW_BYTES_MAX: u64 = 4 * READ_BYTES_MAX;
/// Reading a segment along with its page can save two reads: its own, and that of the next page.
const SMALL_SEGMENT_BYTES_MAX: u64 = 2 * SEEK_BYTES;
/// The most reads that one miss starts.
const READS_MAX: usize = 16;

/// A part of a file that becomes one cache entry.
enum Piece {
    Page(Range<u64>),
    Segment(Range<u64>),
}

impl Piece {
    fn range(&self) -> &Range<u64> {
        let (Self::Page(range) | Self::Segment(range)) = self;
        range
    }

    fn bytes(&self) -> u64 {
        self.range().end.saturating_sub(self.range().start)
    }
}

impl<D: Disk> TsmReader<D> {
    /// Caches up to `count` pages, starting with page `first`.
    pub(super) async fn read_pages_ahead(&self, first: usize, count: usize) {
        let (pages, window) = (&self.index.top.pages, self.window_bytes());
        let stream = self.access.track(&self.inner.cache).stream();
        let uses_blocks =
            stream.is_some_and(|stream| stream.start.abs_diff(pages[first].offset) <= 2 * window);
        let (mut pieces, mut bytes) = (Vec::new(), 0);
        for (at, entry) in pages.iter().enumerate().skip(first).take(count) {
            // A page in the middle of a series is needed only for some time ranges.
            if entry.series == 0 && !uses_blocks {
                continue;
            }
            let [segment, page] = self.pieces(at);
            let is_small = segment.bytes() <= SMALL_SEGMENT_BYTES_MAX && self.has_short_series(at);
            let segment = (uses_blocks || is_small).then_some(segment);
            bytes += segment.as_ref().map_or(0, Piece::bytes) + page.bytes();
            if bytes > window {
                break;
            }
            pieces.extend(segment.into_iter().chain([page]));
        }
        self.read_pieces(pieces).await;
    }

    /// Caches `block` and the data around it, if the reader is likely to need that.
    pub(super) async fn read_segments_ahead(&self, block: &BlockEntry) {
        self.access.track(&self.inner.cache).visit_block(&self.index.top.pages, block);
        if let Some(pieces) = self.stream_pieces(block).or_else(|| self.often_missed_segment(block)) {
            self.read_pieces(pieces).await;
        }
    }

    /// Returns the segment of `block` once its misses have cost as much as reading all of it. In whatever
    /// order the blocks are used, that at most doubles the cost.
    fn often_missed_segment(&self, block: &BlockEntry) -> Option<Vec<Piece>> {
        let at = self.index.top.pages.binary_search_by_key(&block.page_offset(), |page| page.offset).ok()?;
        let ([segment, _], mut pattern) = (self.pieces(at), self.access.track(&self.inner.cache));
        let is_due = self.has_short_series(at)
            && pattern.miss_segment(at, segment.bytes().div_ceil(SEEK_BYTES))
            && segment.bytes() <= pattern.share_bytes(&self.inner.cache).min(WINDOW_BYTES_MAX);
        is_due.then(|| vec![segment])
    }

    /// Returns whether reading one block of each series of page `at` would transfer much of its segment.
    fn has_short_series(&self, at: usize) -> bool {
        self.pieces(at)[0].bytes() <= u64::from(self.index.top.pages[at].series) * STREAM_GAP_BYTES_MAX
    }

    /// Returns the pieces from `block` onward, if it continues a stream.
    fn stream_pieces(&self, block: &BlockEntry) -> Option<Vec<Piece>> {
        let pages = &self.index.top.pages;
        let stream = self.access.track(&self.inner.cache).stream()?;
        let (start, end) = (block.data_at, block.data_at + block.data_length);
        let bytes = (2 * start.abs_diff(stream.origin)).max(SEEK_BYTES).min(self.window_bytes());
        if bytes < 2 * block.data_length.max(STREAM_GAP_BYTES_MAX) {
            return None;
        }
        let window = match start < stream.origin {
            true => end.saturating_sub(bytes)..end + STREAM_GAP_BYTES_MAX,
            false => start.saturating_sub(STREAM_GAP_BYTES_MAX)..start + bytes,
        };
        // Only the block's own segment is ever cut, because a block across a cut must be read again.
        let select = |piece: Piece| {
            let range = piece.range();
            let part = range.start.max(window.start)..range.end.min(window.end);
            match range.contains(&start) {
                true if piece.bytes() > bytes => Some(Piece::Segment(part)),
                true => Some(piece),
                false => (part == *range).then_some(piece),
            }
        };
        let pieces = (pages.partition_point(|page| page.offset < window.start)..pages.len())
            .flat_map(|at| self.pieces(at))
            .take_while(|piece| piece.range().start < window.end);
        Some(pieces.filter_map(select).collect())
    }

    /// If consecutive series have missed the cache, caches the blocks that the next ones have for the times
    /// of `run`, which is being read. The scan needs up to `series_bytes` of each series.
    pub(super) async fn read_series_ahead(
        &self,
        run: &[BlockEntry],
        series_bytes: u64,
        selection: ColumnSelection<'_>,
    ) {
        let Some((position, mut following)) = following_series(&run[0]) else { return };
        let cache = &self.inner.cache;
        let count = self.access.track(cache).miss_series(position, following.len() as u32);
        if count == 0 {
            return;
        }
        // Midpoints, because the block boundaries of different series rarely match exactly.
        let [from, to] = [&run[0], &run[run.len() - 1]].map(|block| block.min_time.midpoint(block.max_time));
        let (window, mut bytes, mut reads) = (self.window_bytes(), 0, Vec::new());
        for blocks in &mut following[..count as usize] {
            blocks.retain(|block| !block.is_inline && block.max_time >= from && block.min_time <= to);
            let needed = series_bytes.max(blocks.iter().map(|block| block.data_length).sum());
            if bytes + needed > window {
                break;
            }
            bytes += needed;
            reads.push(self.cache_blocks(blocks, selection));
        }
        let _buffers = cache.charge_pinned(bytes as usize);
        if join_all(reads).await.iter().any(Result::is_err) {
            self.access.track(cache).has_failed = true;
        }
    }

    fn window_bytes(&self) -> u64 {
        self.access.track(&self.inner.cache).window_bytes(&self.inner.cache).min(WINDOW_BYTES_MAX)
    }

    /// Returns the segment of page `at`, and the page.
    fn pieces(&self, at: usize) -> [Piece; 2] {
        let (pages, page) = (&self.index.top.pages, &self.index.top.pages[at]);
        let start = match pages[..at].last() {
            Some(previous) => previous.offset + u64::from(previous.length),
            None if page.first_position == 0 && !page.continues => MAGIC.len() as u64,
            // A narrowed reader does not have the previous page.
            None => page.offset,
        };
        [Piece::Segment(start..page.offset), Piece::Page(page.offset..page.offset + u64::from(page.length))]
    }

    /// Caches the pieces that are not cached yet. They must be in file order.
    async fn read_pieces(&self, mut pieces: Vec<Piece>) {
        let (cache, file) = (&self.inner.cache, self.inner.cache_file_id);
        pieces.retain(|piece| match piece {
            Piece::Page(range) => !cache.contains(file, range.start),
            Piece::Segment(range) => !range.is_empty() && !cache.covers(file, range),
        });
        let (mut rest, mut reads) = (pieces.as_slice(), Vec::new());
        while let Some(first) = rest.first()
            && reads.len() < READS_MAX
        {
            let joins = |pair: &&[Piece]| {
                pair[1].range().start - pair[0].range().end <= SEEK_BYTES
                    && pair[1].range().end - first.range().start <= READ_BYTES_MAX
            };
            let (joined, tail) = rest.split_at(1 + rest.windows(2).take_while(joins).count());
            reads.push(self.read_joined(joined));
            rest = tail;
        }
        join_all(reads).await;
    }

    /// Caches pieces with one read.
    async fn read_joined(&self, pieces: &[Piece]) {
        let (cache, start) = (&self.inner.cache, pieces[0].range().start);
        let length = (pieces[pieces.len() - 1].range().end - start) as usize;
        let buffer = cache.charge_pinned(length);
        let Ok(bytes) = self.read(start, length).await else {
            self.access.track(cache).has_failed = true;
            return;
        };
        drop(buffer);
        for piece in pieces {
            let offset = piece.range().start;
            let extent = Extent::new(offset, &bytes[(offset - start) as usize..][..piece.bytes() as usize]);
            let entry = match piece {
                Piece::Page(_) => CacheEntry::Extent(extent),
                Piece::Segment(_) => CacheEntry::Segment(extent),
            };
            cache.put_at(self.inner.cache_file_id, offset, entry, Stamp::default());
        }
    }
}

/// Returns the position of the series of `block`, and the blocks of the next few series in its page. Returns
/// `None` if the page is malformed.
fn following_series(block: &BlockEntry) -> Option<(u32, Vec<Vec<BlockEntry>>)> {
    let page = block.page();
    let (mut at, mut key) = (page.series_start(), Vec::new());
    let (mut position, mut following) = (page.first_position, Vec::new());
    while following.len() + 1 < READS_MAX
        && let Some((entries, next)) = page.decode_series(at, &mut key).ok()?
    {
        if next <= block.table_offset() {
            position = position.checked_add(1)?;
        } else if at > block.table_offset() {
            let mut blocks = Vec::new();
            page.blocks(entries, &mut blocks).ok()?;
            following.push(blocks);
        }
        at = next;
    }
    Some((position, following))
}
