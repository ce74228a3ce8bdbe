//! Reads, verifies and caches blocks, either whole or by column. A *chunk* is one encoded column of a block,
//! and the *chunk table* describes a block's chunks. An *inline* block is stored in its index page.

use std::ops::Range;
use std::rc::Rc;

use futures_lite::future::zip;

use super::{ColumnSelection, ColumnSummary, TsmReader};
use crate::checksum;
use crate::codec::{DecodeError, Values};
use crate::disk::Disk;
use crate::error::Result;
use crate::tsm::block::{
    BlockRows, Chunk, ColumnChunk, GroupChunks, decode_group_column, decode_present, decode_times,
    join_groups,
};
use crate::tsm::block_cache::CacheEntry;
use crate::tsm::extent::Extent;
use crate::tsm::index::{BlockEntry, BlockInfo};
use crate::tsm::statistics::compute_statistics;

/// Maximum size of a single read of adjacent blocks (a *run*).
const RUN_BYTES_MAX: u64 = 1 << 20;
/// TSM blocks up to this size are read and cached whole, because reading single columns would save only a few
/// disk sectors.
const WHOLE_BLOCK_BYTES_MAX: u64 = 32 << 10;
/// Transferring this much costs about the same as another read.
pub(super) const SEEK_BYTES: u64 = 32 << 10;
/// Reads are coalesced across gaps up to this size, because a seek would cost more.
const GAP_BYTES_MAX: usize = 64 << 10;

impl<D: Disk> TsmReader<D> {
    /// Returns a block's chunk table, and its data if the block is inline.
    pub fn chunks(&self, block: &BlockEntry) -> Result<(Vec<GroupChunks>, Vec<u8>)> {
        let (groups, data) = self.or_corrupt(block.page_offset(), block.chunks())?;
        Ok((groups, data.to_vec()))
    }

    /// Returns the metadata of a block's columns without any I/O. For small inline blocks, the statistics are
    /// computed from the values.
    pub fn summaries(&self, block: &BlockEntry) -> Result<Vec<ColumnSummary>> {
        let (groups, data) = self.or_corrupt(block.page_offset(), block.chunks())?;
        let mut summaries = Vec::with_capacity(groups.iter().map(|group| group.columns.len()).sum());
        self.summarize(block, &groups, data, &mut summaries)?;
        Ok(summaries)
    }

    /// Appends a summary of each column in `groups`. `data` is the data of an inline block.
    pub(super) fn summarize(
        &self,
        block: &BlockEntry,
        groups: &[GroupChunks],
        data: &[u8],
        summaries: &mut Vec<ColumnSummary>,
    ) -> Result<()> {
        for group in groups {
            for column in &group.columns {
                let mut statistics = column.statistics;
                if block.is_inline && statistics.is_none() {
                    let bytes = &data[column.chunk.at..column.chunk.at + column.chunk.length];
                    let dense = decode_present(column, group.rows, bytes);
                    statistics = compute_statistics(Values::from_column(
                        &self.or_corrupt(block.page_offset(), dense)?,
                    ));
                }
                summaries.push(ColumnSummary {
                    field: column.layout.field,
                    field_type: column.layout.field_type,
                    count: (group.rows - column.nulls) as u64,
                    statistics,
                });
            }
        }
        Ok(())
    }

    /// Reads the selected columns of a block, using the block cache where possible.
    ///
    /// Rows in which all selected columns are null may or may not be returned. If the block has none of the
    /// columns, the result is empty.
    pub async fn read_block(&self, block: &BlockEntry, selection: ColumnSelection<'_>) -> Result<BlockRows> {
        self.read_with_prefetch(std::slice::from_ref(block), selection).await
    }

    /// Reads the first of `blocks` like [`Self::read_block`]. On a cache miss, also prefetches some of the
    /// others. The blocks must belong to one series and be in order.
    pub(crate) async fn read_with_prefetch(
        &self,
        blocks: &[BlockEntry],
        selection: ColumnSelection<'_>,
    ) -> Result<BlockRows> {
        let Some(block) = blocks.first() else { return Ok(BlockRows::default()) };
        if block.is_inline {
            return self.decode_inline(block, selection);
        }
        let (groups, _) = self.or_corrupt(block.page_offset(), block.chunks())?;
        let selected = select_columns(&groups, selection);
        if selected.is_empty() {
            return Ok(BlockRows::default());
        }
        let should_cache = matches!(selection, ColumnSelection::Fields(_));
        let mut extent = if should_cache { self.cached_block(block) } else { None };
        if should_cache && extent.is_none() && block.data_length <= WHOLE_BLOCK_BYTES_MAX {
            extent = Some(Box::pin(self.load_whole_block(blocks, selection)).await?);
        }
        if let Some(extent) = extent {
            for chunk in stored_chunks(&selected) {
                self.verified_chunk(block, &extent, &chunk)?;
            }
            let decoded = decode_selected(&selected, |chunk| {
                let bytes = extent.unverified(block.data_at + chunk.at as u64, chunk.length);
                bytes.ok_or(DecodeError("block: chunk is out of bounds"))
            });
            return self.or_corrupt(block.data_at, decoded);
        }
        let (cache, file) = (&self.inner.cache, self.inner.cache_file_id);
        let is_missing = |chunk: Chunk| !cache.contains(file, block.data_at + chunk.at as u64);
        let read = self.read_chunks(block, &selected, should_cache);
        let chunks = if should_cache && stored_chunks(&selected).any(is_missing) {
            let bytes = blocks.len() * stored_chunks(&selected).map(|chunk| chunk.length).sum::<usize>();
            Box::pin(zip(read, self.read_series_ahead(&blocks[..1], bytes as u64, selection))).await.0?
        } else {
            read.await?
        };
        let decoded = decode_selected(&selected, |chunk| {
            if chunk.length == 0 {
                return Ok(&[][..]);
            }
            let index = chunks.binary_search_by_key(&chunk.at, |(at, _)| *at);
            index.map(|at| &*chunks[at].1).map_err(|_| DecodeError("block: missing chunk"))
        });
        self.or_corrupt(block.data_at, decoded)
    }

    /// Returns the extent that holds a block, if it is cached. The block must not be inline. A miss is not
    /// counted, because the read that follows counts it.
    #[inline]
    pub(crate) fn cached_block(&self, block: &BlockInfo) -> Option<Rc<Extent>> {
        let last = self.access.extent.borrow().upgrade();
        let extent =
            last.filter(|last| last.covers(&data_range(block))).or_else(|| self.find_extent(block))?;
        if let Some(pattern) = &mut *self.access.pattern.borrow_mut() {
            pattern.visit_block(&self.index.top.pages, block);
        }
        self.inner.cache.count_hit();
        Some(extent)
    }

    fn find_extent(&self, block: &BlockInfo) -> Option<Rc<Extent>> {
        let extent =
            self.inner.cache.extent(self.inner.cache_file_id, &data_range(block), self.access.stamp)?;
        self.access.extent.replace(Rc::downgrade(&extent));
        Some(extent)
    }

    /// Returns the bytes of a chunk of a block in `extent`, and verifies them on first use.
    #[inline]
    pub(crate) fn verified_chunk<'b>(
        &self,
        block: &BlockInfo,
        extent: &'b Extent,
        chunk: &Chunk,
    ) -> Result<&'b [u8]> {
        let offset = block.data_at + chunk.at as u64;
        extent
            .chunk(offset, chunk.length, chunk.crc)
            .ok_or_else(|| self.corrupted(offset, "chunk: checksum mismatch"))
    }

    /// Reads the first of `blocks`, which is not cached, and whatever the reader is likely to need next.
    async fn load_whole_block(
        &self,
        blocks: &[BlockEntry],
        selection: ColumnSelection<'_>,
    ) -> Result<Rc<Extent>> {
        self.inner.cache.count_miss();
        self.read_segments_ahead(&blocks[0]).await;
        if let Some(extent) = self.find_extent(&blocks[0]) {
            return Ok(extent);
        }
        let run = self.uncached_run(blocks);
        let series_bytes = data_range(&blocks[blocks.len() - 1]).end.saturating_sub(blocks[0].data_at);
        zip(self.cache_run(run), self.read_series_ahead(run, series_bytes, selection)).await.0
    }

    /// Caches what [`Self::read_with_prefetch`] needs for the same arguments. No block may be inline.
    pub(super) async fn cache_blocks(
        &self,
        blocks: &[BlockEntry],
        selection: ColumnSelection<'_>,
    ) -> Result<()> {
        let Some(block) = blocks.first().filter(|block| !self.is_cached(block)) else { return Ok(()) };
        if block.data_length <= WHOLE_BLOCK_BYTES_MAX {
            return self.cache_run(self.uncached_run(blocks)).await.map(drop);
        }
        let (groups, _) = self.or_corrupt(block.page_offset(), block.chunks())?;
        self.read_chunks(block, &select_columns(&groups, selection), true).await.map(drop)
    }

    fn is_cached(&self, block: &BlockInfo) -> bool {
        self.inner.cache.covers(self.inner.cache_file_id, &data_range(block))
    }

    /// Returns the first of `blocks`, and the adjacent ones that are worth adding to its read.
    fn uncached_run<'b>(&self, blocks: &'b [BlockEntry]) -> &'b [BlockEntry] {
        let joins = |pair: &&[BlockEntry]| {
            !pair[1].is_inline
                && pair[1].data_at == data_range(&pair[0]).end
                && data_range(&pair[1]).end - blocks[0].data_at <= SEEK_BYTES
                && !self.is_cached(&pair[1])
        };
        &blocks[..=blocks.windows(2).take_while(joins).count()]
    }

    /// Caches adjacent blocks with one read, and returns the first.
    async fn cache_run(&self, run: &[BlockEntry]) -> Result<Rc<Extent>> {
        let start = run[0].data_at;
        let bytes = self.read(start, (data_range(&run[run.len() - 1]).end - start) as usize).await?;
        let cache = |block: &BlockEntry| {
            let data = &bytes[(block.data_at - start) as usize..][..block.data_length as usize];
            let extent = Extent::new(block.data_at, data);
            self.put_cached(block.data_at, CacheEntry::Extent(extent.clone()));
            extent
        };
        let first = cache(&run[0]);
        for block in &run[1..] {
            cache(block);
        }
        Ok(first)
    }

    /// Returns the verified bytes of the selected chunks, sorted by offset within the block.
    async fn read_chunks(
        &self,
        block: &BlockEntry,
        selected: &[(&GroupChunks, Vec<&ColumnChunk>)],
        should_cache: bool,
    ) -> Result<Vec<(usize, Rc<[u8]>)>> {
        let mut chunks = Vec::new();
        let mut uncached_chunks: Vec<Chunk> = Vec::new();
        for chunk in stored_chunks(selected) {
            match self.get_cached(block.data_at + chunk.at as u64) {
                Some(CacheEntry::Bytes(bytes)) if bytes.len() == chunk.length => {
                    chunks.push((chunk.at, bytes))
                }
                _ => uncached_chunks.push(chunk),
            }
        }
        // The chunks are ordered by offset, so each run of nearby chunks takes one read.
        for run in uncached_chunks.chunk_by(|a, b| b.at - (a.at + a.length) <= GAP_BYTES_MAX) {
            let start = run[0].at;
            let end = run[run.len() - 1].at + run[run.len() - 1].length;
            let bytes = self.read(block.data_at + start as u64, end - start).await?;
            for chunk in run {
                let chunk_bytes = &bytes[chunk.at - start..chunk.at - start + chunk.length];
                self.verify_chunk(block, chunk, chunk_bytes)?;
                let chunk_bytes: Rc<[u8]> = chunk_bytes.into();
                if should_cache {
                    let offset = block.data_at + chunk.at as u64;
                    self.put_cached(offset, CacheEntry::Bytes(chunk_bytes.clone()));
                }
                chunks.push((chunk.at, chunk_bytes));
            }
        }
        chunks.sort_unstable_by_key(|(at, _)| *at);
        Ok(chunks)
    }

    fn verify_chunk(&self, block: &BlockEntry, chunk: &Chunk, bytes: &[u8]) -> Result<()> {
        if chunk.crc.is_some_and(|crc| !checksum::verify(bytes, crc)) {
            return Err(self.corrupted(block.data_at + chunk.at as u64, "chunk: checksum mismatch"));
        }
        Ok(())
    }

    /// Verifies every chunk of a block, given its data.
    fn verify_block(&self, block: &BlockEntry, bytes: &[u8]) -> Result<()> {
        let (groups, _) = self.or_corrupt(block.page_offset(), block.chunks())?;
        for group in &groups {
            for chunk in std::iter::once(&group.times).chain(group.columns.iter().map(|column| &column.chunk))
            {
                self.verify_chunk(block, chunk, &bytes[chunk.at..chunk.at + chunk.length])?;
            }
        }
        Ok(())
    }

    /// Returns a block's verified data without decoding it, for copying to another file.
    #[cfg(test)]
    pub(crate) async fn read_block_bytes(&self, block: &BlockEntry) -> Result<Vec<u8>> {
        if block.is_inline {
            return Ok(self.chunks(block)?.1);
        }
        let bytes = self.read(block.data_at, block.data_length as usize).await?;
        self.verify_block(block, &bytes)?;
        Ok(bytes)
    }

    /// Returns the verified data of a prefix of `blocks`: as many as fit in one read, and at least one. The
    /// blocks must be in file order.
    pub(crate) async fn read_run_bytes(&self, blocks: &[BlockEntry]) -> Result<Vec<Vec<u8>>> {
        let Some(first) = blocks.iter().find(|block| !block.is_inline) else {
            return blocks.iter().map(|block| Ok(self.chunks(block)?.1)).collect();
        };
        let start = first.data_at;
        let (mut end, mut count) = (start, 0);
        for block in blocks {
            if !block.is_inline {
                let block_end = block.data_at + block.data_length;
                let is_near = block.data_at >= end
                    && block.data_at - end <= GAP_BYTES_MAX as u64
                    && block_end - start <= RUN_BYTES_MAX;
                if !is_near && end > start {
                    break;
                }
                end = block_end;
            }
            count += 1;
        }
        let bytes = self.read(start, (end - start) as usize).await?;
        let mut run = Vec::with_capacity(count);
        for block in &blocks[..count] {
            if block.is_inline {
                run.push(self.chunks(block)?.1);
                continue;
            }
            let at = (block.data_at - start) as usize;
            let data = &bytes[at..at + block.data_length as usize];
            self.verify_block(block, data)?;
            run.push(data.to_vec());
        }
        Ok(run)
    }

    /// Decodes as many leading `blocks` as fit in one read, and at least one. The blocks must be in file
    /// order.
    pub async fn read_blocks(
        &self,
        blocks: &[BlockEntry],
        selection: ColumnSelection<'_>,
    ) -> Result<Vec<BlockRows>> {
        let inline = blocks.iter().take_while(|block| block.is_inline);
        let inline: Vec<BlockRows> =
            inline.map(|block| self.decode_inline(block, selection)).collect::<Result<_>>()?;
        if !inline.is_empty() {
            return Ok(inline);
        }
        let run = self.read_run_bytes(blocks).await?;
        run.iter().zip(blocks).map(|(bytes, block)| self.decode_block(block, bytes, selection)).collect()
    }

    /// Decodes an inline block.
    pub(super) fn decode_inline(
        &self,
        block: &BlockEntry,
        selection: ColumnSelection<'_>,
    ) -> Result<BlockRows> {
        let (groups, bytes) = self.or_corrupt(block.page_offset(), block.chunks())?;
        let decoded = decode_selected(&select_columns(&groups, selection), |chunk| {
            bytes.get(chunk.at..chunk.at + chunk.length).ok_or(DecodeError("block: chunk is out of bounds"))
        });
        self.or_corrupt(block.page_offset(), decoded)
    }

    /// Decodes a block from its already verified data.
    pub(crate) fn decode_block(
        &self,
        block: &BlockEntry,
        bytes: &[u8],
        selection: ColumnSelection<'_>,
    ) -> Result<BlockRows> {
        let (groups, _) = self.or_corrupt(block.page_offset(), block.chunks())?;
        let decoded = decode_selected(&select_columns(&groups, selection), |chunk| {
            bytes.get(chunk.at..chunk.at + chunk.length).ok_or(DecodeError("block: chunk is out of bounds"))
        });
        self.or_corrupt(if block.is_inline { block.page_offset() } else { block.data_at }, decoded)
    }
}

#[inline]
fn data_range(block: &BlockInfo) -> Range<u64> {
    block.data_at..block.data_at + block.data_length
}

/// Returns the chunks of the selected columns and of their timestamps, except the empty ones.
fn stored_chunks(selected: &[(&GroupChunks, Vec<&ColumnChunk>)]) -> impl Iterator<Item = Chunk> {
    let chunks = selected.iter().flat_map(|(group, columns)| {
        std::iter::once(group.times).chain(columns.iter().map(|column| column.chunk))
    });
    chunks.filter(|chunk| chunk.length > 0)
}

/// Returns the groups that contain selected columns, each with those columns.
fn select_columns<'a>(
    groups: &'a [GroupChunks],
    selection: ColumnSelection<'_>,
) -> Vec<(&'a GroupChunks, Vec<&'a ColumnChunk>)> {
    let select = |group: &'a GroupChunks| {
        let columns = Vec::from_iter(group.columns.iter().filter(|it| selection.contains(it.layout.field)));
        (!columns.is_empty()).then_some((group, columns))
    };
    groups.iter().filter_map(select).collect()
}

fn decode_selected<'b>(
    selected: &[(&GroupChunks, Vec<&ColumnChunk>)],
    chunk_bytes: impl Fn(&Chunk) -> Result<&'b [u8], DecodeError>,
) -> Result<BlockRows, DecodeError> {
    let mut groups = Vec::with_capacity(selected.len());
    for (group, columns) in selected {
        let times = decode_times(group, chunk_bytes(&group.times)?)?;
        let mut decoded = Vec::with_capacity(columns.len());
        for column in columns {
            let values = decode_group_column(column, group.rows, chunk_bytes(&column.chunk)?)?;
            decoded.push((column.layout.field, values));
        }
        groups.push(BlockRows { times, columns: decoded });
    }
    Ok(join_groups(groups))
}
