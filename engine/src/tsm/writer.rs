//! Writes a TSM file. Block data and index pages are written as they fill, followed by the tag pages, schema,
//! top level (the sparse index that locates the index pages) and footer. The file has a temporary name until
//! it is durable.
//!
//! Series must be written in ascending key order, and the rows of a series in ascending time order, including
//! across calls. A series' *position* is its index in the file. The writer holds a write buffer, one index
//! page, the top level and the tag postings in memory (see [`TsmWriter::memory_bytes`]).

use std::rc::Rc;

use hashbrown::HashMap;
use tidemark_model::{FieldType, series_key};

use super::FieldId;
use super::block::{BLOCK_STRING_BYTES_MAX, BlockEncoder, BlockExtent, BlockLayout, put_chunks};
use super::block_cache::{BlockCache, CacheEntry};
use super::extent::Extent;
use super::footer::{FOOTER_BYTES, FileMeta, Footer, MAGIC, Section};
use super::index::{BlockEntry, IndexPage, PAGE_BYTES, PageBuilder, TopLevel};
use super::page_compression::{compress_index_page, compress_tag_page};
use super::reader::TsmReader;
use super::schema::{FieldEntry, Schema, TagPageEntry};
use super::tag_reuse::ReusableTagPages;
use super::tags::TagBuilder;
use crate::checksum;
use crate::codec::{Encodings, Format};
use crate::data::batch::shared_prefix;
use crate::data::versions::is_version_column;
use crate::data::{Column, ColumnData, Version};
use crate::disk::{AlignedBuffer, BLOCK_BYTES, Disk, DiskFile, OpenMode, ignore_failed_removal};
use crate::error::{Error, Result};
use crate::limits::BLOCK_ROWS_MAX;
use crate::limits::rows_max;
use crate::task::YieldBudget;

/// The suffix of a file that is still being written. Such files are removed at startup.
pub(crate) const TEMPORARY_SUFFIX: &str = ".tmp";

/// The size of each disk write: large enough for full disk throughput, and small enough for a core's memory
/// budget.
const WRITE_BYTES: usize = 1 << 20;
/// Blocks up to this size are stored inline in their index page, where they need no extra read or checksums.
const INLINE_BYTES_MAX: usize = 160;
/// The limit instead for a series' first block, if it has the same row versions as that of the series before
/// it, because both came in the same batches. Compression of the page then stores those versions once.
const SHARING_INLINE_BYTES_MAX: usize = PAGE_BYTES / 4;

/// A TSM file being written. Dropping it without calling [`Self::finish`] leaves a temporary file, which is
/// removed at the next startup.
pub struct TsmWriter<D: Disk> {
    disk: D,
    path: String,
    file: D::File,
    buffer: AlignedBuffer,
    /// Bytes already written to disk, which is also the file offset of `buffer`.
    flushed_bytes: u64,
    page: PageBuilder,
    top: TopLevel,
    /// Memory usage of `top`.
    top_bytes: usize,
    schema: Schema,
    /// Memory usage of the names in `schema` and `fields`.
    name_bytes: usize,
    /// Maps an encoded (measurement, type, name) to its field ID.
    fields: HashMap<Vec<u8>, FieldId>,
    /// Scratch buffer for building a key of `fields`.
    field_key: Vec<u8>,
    /// Predictions that let `intern_field` skip the hash lookup. A series is expected to start with the same
    /// field as the previous series (`first_field`), and to continue with consecutive IDs. `predicted_field`
    /// is the next such ID, or `None` at the start of a series.
    first_field: FieldId,
    predicted_field: Option<FieldId>,
    tags: TagBuilder,
    encoder: BlockEncoder,
    chunk_table: Vec<u8>,
    /// The checksum of the row versions in the last block that could have shared them.
    previous_versions: Option<u32>,
    /// The key of the current series.
    key: Vec<u8>,
    measurement_id: u32,
    /// Length of the escaped measurement name at the start of `key`.
    measurement_length: usize,
    /// True once the current series has a block.
    has_blocks: bool,
    /// The current series' last timestamp. Valid only if `has_blocks` is set.
    last_time: i64,
    meta: FileMeta,
    write_through: Option<WriteThrough>,
    /// The compaction input whose tag pages may be copied. Set as long as every series written so far has the
    /// same position in that file.
    tag_source: Option<ReusableTagPages<D>>,
    /// The current series' position in the tag source, if it occurs there.
    source_position: Option<u32>,
    yield_budget: YieldBudget,
}

/// Approximate cost in nanoseconds of encoding one value.
const ENCODE_COST_NS: u64 = 12;
/// Approximate cost in nanoseconds of compressing one byte of strings or pages.
const COMPRESS_COST_NS: u64 = 4;

/// Adjacent blocks are cached together once they reach this size, at which a lookup costs little per block.
const CACHED_RUN_BYTES: usize = 32 << 10;

/// Adds blocks and index pages to the block cache as they are written.
struct WriteThrough {
    cache: Rc<BlockCache>,
    cache_file_id: u64,
    path: String,
    is_finished: bool,
    /// The last blocks written, which are not cached yet.
    blocks: Vec<u8>,
}

impl WriteThrough {
    fn add_block(&mut self, bytes: &[u8], offset: u64) {
        if !self.blocks.is_empty() || self.cache.admits_written() {
            self.blocks.extend_from_slice(bytes);
        }
        if self.blocks.len() >= CACHED_RUN_BYTES {
            self.cache_blocks(offset + bytes.len() as u64);
        }
    }

    /// Caches the pending blocks, which end at file offset `end`.
    fn cache_blocks(&mut self, end: u64) {
        let blocks = std::mem::take(&mut self.blocks);
        let offset = end - blocks.len() as u64;
        self.cache.put_written(self.cache_file_id, offset, || {
            (!blocks.is_empty()).then(|| CacheEntry::Segment(Extent::new(offset, &blocks)))
        });
    }

    fn cache_page(&mut self, bytes: &[u8], offset: u64) {
        self.cache_blocks(offset);
        self.cache.put_written(self.cache_file_id, offset, || {
            let page = IndexPage::new(bytes.to_vec(), offset).ok()?;
            // A page with only inline blocks holds the data of many short series, which would crowd out other
            // entries, so it is not cached.
            page.has_external_data().then(|| CacheEntry::Page(Rc::new(page)))
        });
    }
}

impl Drop for WriteThrough {
    fn drop(&mut self) {
        if !self.is_finished {
            self.cache.evict_unopened_file(&self.path);
        }
    }
}

impl<D: Disk> TsmWriter<D> {
    /// Creates a temporary file that [`Self::finish`] renames to `path`. The directory must exist.
    pub async fn create(disk: &D, path: &str, encodings: Encodings) -> Result<Self> {
        let temporary = temporary_path(path);
        // Remove or truncate any leftover temporary file, because it could be longer than the new contents.
        let removed = disk.remove_file(&temporary).await;
        let removal_failed = removed.is_err();
        ignore_failed_removal(removed)?;
        let file = disk.open(&temporary, OpenMode::Write).await?;
        if removal_failed {
            file.truncate(0).await?;
        }
        let mut buffer = AlignedBuffer::new();
        buffer.extend_from_slice(MAGIC);
        let mut writer = Self {
            disk: disk.clone(),
            path: path.to_owned(),
            file,
            buffer,
            flushed_bytes: 0,
            page: PageBuilder::default(),
            top: TopLevel::default(),
            top_bytes: 0,
            schema: Schema::default(),
            name_bytes: 0,
            fields: HashMap::new(),
            field_key: Vec::new(),
            first_field: FieldId(0),
            predicted_field: None,
            tags: TagBuilder::default(),
            encoder: BlockEncoder::new(encodings),
            chunk_table: Vec::new(),
            previous_versions: None,
            key: Vec::new(),
            measurement_id: 0,
            measurement_length: 0,
            has_blocks: false,
            last_time: 0,
            yield_budget: YieldBudget::new(),
            meta: FileMeta {
                min_time: i64::MAX,
                max_time: i64::MIN,
                is_cold: encodings.is_cold,
                format: encodings.format,
                ..FileMeta::default()
            },
            write_through: None,
            tag_source: None,
            source_position: None,
        };
        writer.page.start(writer.offset(), 0, false);
        Ok(writer)
    }

    /// Adds the written data to `cache` for the first reader of the finished file. Must be called before
    /// anything is written.
    pub(crate) fn with_cache(mut self, cache: &Rc<BlockCache>) -> Self {
        let file = cache.begin_file(&self.path);
        self.write_through = Some(WriteThrough {
            cache: cache.clone(),
            cache_file_id: file,
            path: self.path.clone(),
            is_finished: false,
            blocks: Vec::new(),
        });
        self
    }

    /// Reuses the tag pages of `reader` where possible (see [`ReusableTagPages`]). Must be called before
    /// anything is written.
    ///
    /// The caller must then write every series of that file, passing its position to
    /// [`Self::begin_series_at`].
    pub(crate) async fn reuse_tags_from(mut self, reader: &TsmReader<D>) -> Result<Self> {
        let tag_source = ReusableTagPages::new(reader).await?;
        self.schema = Schema::with_measurements_of(&tag_source.schema);
        self.tag_source = Some(tag_source);
        Ok(self)
    }

    /// Starts a series like [`Self::begin_series`]. `position` is its position in the file passed to
    /// [`Self::reuse_tags_from`], if it occurs there.
    pub(crate) fn begin_series_at(&mut self, key: &[u8], position: Option<u32>) -> Result<()> {
        self.begin_series(key)?;
        self.source_position = position;
        Ok(())
    }

    /// Starts a series. Keys must be canonical and strictly ascending. A series that receives no rows is
    /// omitted from the file.
    pub fn begin_series(&mut self, key: &[u8]) -> Result<()> {
        let shared = shared_prefix(&self.key, key);
        if self.key.get(shared) >= key.get(shared) {
            return Err(Error::Invalid("BUG: series written out of order".to_owned()));
        }
        self.page.end_series(&self.key);
        if self.page.is_empty() {
            self.page.start(self.offset(), self.meta.series, false);
        }
        // Adjacent series usually share a measurement. If its name ends in a backslash, a following comma may
        // be escaped, so the key must be parsed.
        let length = self.measurement_length;
        let is_same_measurement = length > 0
            && shared >= length
            && key[length - 1] != b'\\'
            && matches!(key.get(length), None | Some(b','));
        if !is_same_measurement {
            self.measurement_id = self.schema.add_measurement(&series_key::measurement(key));
            self.measurement_length = series_key::measurement_escaped(key).len();
            // The schema has the name twice, and a list of the tag keys.
            self.name_bytes += 2 * key.len() + 4 * size_of::<Vec<u8>>();
        }
        self.key.truncate(shared);
        self.key.extend_from_slice(&key[shared..]);
        self.has_blocks = false;
        self.predicted_field = None;
        self.source_position = None;
        Ok(())
    }

    /// Returns the ID of a field of the current measurement. All series of the measurement share the ID.
    ///
    /// The caller must write a row: queries take a field as proof that its measurement has a series.
    pub fn intern_field(&mut self, name: &[u8], field_type: FieldType) -> FieldId {
        // Series of a measurement usually have the same fields in the same order.
        let guess = self.predicted_field.unwrap_or(self.first_field);
        let field = match self.schema.fields.get(guess.0 as usize) {
            Some(entry)
                if entry.measurement == self.measurement_id
                    && entry.field_type == field_type
                    && entry.name == name =>
            {
                guess
            }
            _ => self.find_field(name, field_type),
        };
        if self.predicted_field.is_none() {
            self.first_field = field;
        }
        self.predicted_field = Some(FieldId(field.0 + 1));
        field
    }

    fn find_field(&mut self, name: &[u8], field_type: FieldType) -> FieldId {
        self.field_key.clear();
        self.field_key.extend_from_slice(&self.measurement_id.to_le_bytes());
        self.field_key.push(field_type as u8);
        self.field_key.extend_from_slice(name);
        if let Some(&field) = self.fields.get(&self.field_key) {
            return field;
        }
        let field = FieldId(self.schema.fields.len() as u32);
        self.schema.fields.push(FieldEntry {
            measurement: self.measurement_id,
            name: name.to_vec(),
            field_type,
        });
        self.name_bytes += name.len() + self.field_key.len();
        self.meta.has_versions |= is_version_column(name);
        self.fields.insert(self.field_key.clone(), field);
        field
    }

    /// Appends rows to the current series, splitting them into blocks as needed. Rows without any value are
    /// skipped.
    ///
    /// Timestamps must be strictly ascending and later than those already written for the series. Each column
    /// must have one slot per timestamp.
    pub async fn write_rows(&mut self, times: &[i64], columns: &[(FieldId, &Column)]) -> Result<()> {
        let mut from = 0;
        while from < times.len() {
            let to = block_end(columns, from, times.len());
            self.check_times(times[from], times[to - 1])?;
            if let Some(extent) = self.encoder.encode(times, columns, from, to) {
                let values = count_values(&self.encoder.groups);
                let mut encoder = std::mem::take(&mut self.encoder);
                let written = self.add_block(&mut encoder, extent, values).await;
                self.encoder = encoder;
                written?;
                let compress_ns = COMPRESS_COST_NS * string_bytes(columns, from, to) as u64;
                self.yield_budget.consume(ENCODE_COST_NS * values + compress_ns).await;
            }
            from = to;
        }
        Ok(())
    }

    /// Copies a block from another file to the current series without decoding it. `data` comes from
    /// [`TsmReader::read_run_bytes`].
    pub(crate) async fn copy_block_bytes(
        &mut self,
        source: &TsmReader<D>,
        block: &BlockEntry,
        data: Vec<u8>,
    ) -> Result<()> {
        self.check_times(block.min_time, block.max_time)?;
        let schema = source.schema().await?;
        let (mut groups, _) = source.chunks(block)?;
        let mut layout = BlockLayout::default();
        for group in &mut groups {
            for column in &mut group.columns {
                let field = schema
                    .field(column.layout.field)
                    .ok_or_else(|| source.corrupted(block.page_offset(), "block entry: unknown field"))?;
                column.layout.field = self.intern_field(&field.name, field.field_type);
            }
            layout.groups.push(group.columns.iter().map(|column| column.layout).collect());
        }
        let mut encoder = std::mem::take(&mut self.encoder);
        encoder.data = data;
        encoder.layout = layout;
        encoder.groups = groups;
        let values = count_values(&encoder.groups);
        let written = self.add_block(&mut encoder, block.extent(), values).await;
        self.encoder = encoder;
        written
    }

    fn check_times(&self, first: i64, last: i64) -> Result<()> {
        if self.key.is_empty() || last < first || (self.has_blocks && first <= self.last_time) {
            return Err(Error::Invalid(format!(
                "BUG: rows written out of order or before begin_series (timestamps {first} to {last})"
            )));
        }
        Ok(())
    }

    /// Writes the encoded block to the file, or inlines it in the index page if it is small.
    async fn add_block(
        &mut self,
        encoder: &mut BlockEncoder,
        mut extent: BlockExtent,
        values: u64,
    ) -> Result<()> {
        extent.is_inline = encoder.data.len() <= INLINE_BYTES_MAX || self.repeats_versions(encoder);
        if !extent.is_inline {
            encoder.compute_checksums();
        }
        self.chunk_table.clear();
        put_chunks(&encoder.groups, extent, &mut self.chunk_table);
        let offset = self.offset();
        if !self.has_blocks {
            self.add_series().await?;
        }
        self.page.add_block(&encoder.layout, extent, &self.chunk_table, offset, &encoder.data);
        if !extent.is_inline {
            if let Some(write_through) = &mut self.write_through {
                write_through.add_block(&encoder.data, offset);
            }
            self.append(&encoder.data).await?;
        }
        self.has_blocks = true;
        self.last_time = extent.max_time;
        self.meta.blocks += 1;
        self.meta.rows += extent.rows as u64;
        self.meta.values += values;
        self.meta.min_time = self.meta.min_time.min(extent.min_time);
        self.meta.max_time = self.meta.max_time.max(extent.max_time);
        if self.page.is_full() {
            self.page.end_series(&self.key);
            self.write_page().await?;
            self.page.start(self.offset(), self.meta.series - 1, true);
        }
        Ok(())
    }

    /// Returns whether a block should be inline because it has the row versions of the previous series.
    fn repeats_versions(&mut self, block: &BlockEncoder) -> bool {
        if !self.meta.has_versions
            || self.has_blocks
            || self.meta.format == Format::Basic
            || block.data.len() > SHARING_INLINE_BYTES_MAX
        {
            return false;
        }
        let is_versions = |field| self.schema.field(field).is_some_and(|it| is_version_column(&it.name));
        let mut columns = block.groups.iter().flat_map(|group| &group.columns);
        let versions = columns.find(|column| is_versions(column.layout.field));
        // Scans pay for what is inline, so the versions must be a good part of the block.
        let versions = versions.filter(|it| 4 * it.chunk.length >= block.data.len());
        let crc = versions.map(|it| checksum::compute(&block.data[it.chunk.at..][..it.chunk.length]));
        std::mem::replace(&mut self.previous_versions, crc) == crc && crc.is_some()
    }

    /// Assigns the current series its position and indexes its tags.
    async fn add_series(&mut self) -> Result<()> {
        let position = self.meta.series;
        self.meta.series += 1;
        if let Some(tag_source) = self.tag_source.take_if(|_| self.source_position != Some(position)) {
            tag_source.load_postings(position, &mut self.tags, &self.yield_budget).await?;
        }
        if self.tag_source.is_some() {
            return Ok(());
        }
        self.tags.add(self.measurement_id, None, b"", position);
        let keys = &mut self.schema.measurements[self.measurement_id as usize].tag_keys;
        for (nth, (name, value)) in series_key::tags_after(&self.key, self.measurement_length).enumerate() {
            // Series of a measurement usually have the same tag keys.
            let at = match keys.get(nth) {
                Some(key) if key[..] == name[..] => nth,
                _ => keys.iter().position(|key| key[..] == name[..]).unwrap_or_else(|| {
                    keys.push(name.to_vec());
                    keys.len() - 1
                }),
            };
            self.tags.add(self.measurement_id, Some(at as u16), &value, position);
        }
        Ok(())
    }

    /// Writes the tag pages. They are copied from the tag source if it has exactly the same series, and built
    /// from the collected postings otherwise.
    async fn write_tags(&mut self) -> Result<()> {
        let series = self.meta.series;
        if let Some(tag_source) = self.tag_source.take_if(|tag_source| tag_source.series_count() != series) {
            tag_source.load_postings(series, &mut self.tags, &self.yield_budget).await?;
        }
        let Some(tag_source) = self.tag_source.take() else {
            for (bytes, entry) in std::mem::take(&mut self.tags).into_pages() {
                self.yield_budget.consume(COMPRESS_COST_NS * bytes.len() as u64).await;
                let bytes = compress_tag_page(bytes, self.meta.format);
                let (length, crc) = (bytes.len() as u32, checksum::compute(&bytes));
                self.write_tag_page(&bytes, TagPageEntry { length, crc, ..entry }).await?;
            }
            return Ok(());
        };
        let mut entries = tag_source.schema.tag_pages.iter();
        while !entries.as_slice().is_empty() {
            let at = tag_source.schema.tag_pages.len() - entries.len();
            for (bytes, entry) in tag_source.read_pages(at).await?.iter().zip(&mut entries) {
                self.write_tag_page(bytes, entry.clone()).await?;
            }
        }
        Ok(())
    }

    async fn write_tag_page(&mut self, bytes: &[u8], entry: TagPageEntry) -> Result<()> {
        self.schema.tag_pages.push(TagPageEntry { offset: self.offset(), ..entry });
        self.append(bytes).await
    }

    async fn write_page(&mut self) -> Result<()> {
        let (bytes, mut entry) = self.page.finish();
        entry.offset = self.offset();
        if let Some(write_through) = &mut self.write_through {
            write_through.cache_page(&bytes, entry.offset);
        }
        self.yield_budget.consume(COMPRESS_COST_NS * bytes.len() as u64).await;
        let (bytes, raw_length) = compress_index_page(bytes, entry.series, self.meta.format);
        entry.length = bytes.len() as u32;
        entry.raw_length = raw_length;
        entry.crc = checksum::compute(&bytes);
        self.append(&bytes).await?;
        self.top_bytes += entry.memory_bytes();
        self.top.pages.push(entry);
        self.meta.index_pages += 1;
        Ok(())
    }

    /// Completes the file, syncs it and renames it to its final path. If no rows were written, removes the
    /// file and returns `None`.
    ///
    /// On failure the temporary file is removed, so that it does not block a retry on a full disk.
    pub async fn finish(self, version_min: Version, version_max: Version) -> Result<Option<FileMeta>> {
        let (disk, temporary) = (self.disk.clone(), temporary_path(&self.path));
        let finished = self.finish_file(version_min, version_max).await;
        if finished.is_err() {
            let _ = disk.remove_file(&temporary).await;
        }
        finished
    }

    async fn finish_file(mut self, version_min: Version, version_max: Version) -> Result<Option<FileMeta>> {
        if self.meta.series == 0 {
            self.abandon().await?;
            return Ok(None);
        }
        self.page.end_series(&self.key);
        if !self.page.is_empty() {
            self.write_page().await?;
        }
        self.write_tags().await?;
        let mut bytes = Vec::new();
        self.schema.put(&mut bytes);
        let schema = self.append_section(&bytes).await?;
        bytes.clear();
        self.top.put(&mut bytes);
        let top = self.append_section(&bytes).await?;

        // Pad the file so that the footer ends on a disk block boundary.
        let end = (self.buffer.len() + FOOTER_BYTES).next_multiple_of(BLOCK_BYTES);
        self.buffer.resize(end - FOOTER_BYTES);
        self.meta.bytes = self.flushed_bytes + end as u64;
        (self.meta.version_min, self.meta.version_max) = (version_min, version_max);
        self.buffer.extend_from_slice(&Footer { meta: self.meta, top, schema }.to_bytes());
        self.file.write_at(self.flushed_bytes, self.buffer).await?;
        self.file.sync().await?;
        self.file.close().await?;
        self.disk.rename(&temporary_path(&self.path), &self.path).await?;
        let dir = self.path.rsplit_once('/').map_or("", |(dir, _)| dir);
        self.disk.sync_dir(dir).await?;
        if let Some(write_through) = &mut self.write_through {
            write_through.is_finished = true;
        }
        Ok(Some(self.meta))
    }

    /// Cancels the write and removes the temporary file. If removal fails, the file is left for the next
    /// startup, so that the caller can report its original error.
    pub(crate) async fn abandon(self) -> Result<()> {
        self.file.close().await?;
        ignore_failed_removal(self.disk.remove_file(&temporary_path(&self.path)).await)
    }

    /// Returns the memory used by the schema, the tag postings, the top level and the write buffer.
    pub fn memory_bytes(&self) -> usize {
        let schema_bytes = self.schema.table_bytes() + self.fields.allocation_size() + self.name_bytes;
        schema_bytes + self.tags.memory_bytes() + self.top_bytes + WRITE_BYTES
    }

    fn offset(&self) -> u64 {
        self.flushed_bytes + self.buffer.len() as u64
    }

    async fn append_section(&mut self, bytes: &[u8]) -> Result<Section> {
        let section =
            Section { offset: self.offset(), length: bytes.len() as u32, crc: checksum::compute(bytes) };
        self.append(bytes).await?;
        Ok(section)
    }

    async fn append(&mut self, mut bytes: &[u8]) -> Result<()> {
        while !bytes.is_empty() {
            let (head, rest) = bytes.split_at(bytes.len().min(WRITE_BYTES - self.buffer.len()));
            self.buffer.extend_from_slice(head);
            bytes = rest;
            if self.buffer.len() == WRITE_BYTES {
                let buffer = std::mem::take(&mut self.buffer);
                self.buffer = self.file.write_at(self.flushed_bytes, buffer).await?;
                self.buffer.clear();
                self.flushed_bytes += WRITE_BYTES as u64;
            }
        }
        Ok(())
    }
}

fn temporary_path(path: &str) -> String {
    format!("{path}{TEMPORARY_SUFFIX}")
}

fn count_values(groups: &[super::block::GroupChunks]) -> u64 {
    groups
        .iter()
        .flat_map(|group| group.columns.iter().map(|column| (group.rows - column.nulls) as u64))
        .sum()
}

/// Returns the end of the block that starts at row `from`. A block has the maximum row count unless long
/// strings or a large number of columns would make it too large.
fn block_end(columns: &[(FieldId, &Column)], from: usize, rows: usize) -> usize {
    let mut end = rows.min(from + BLOCK_ROWS_MAX.min(rows_max(columns.len())));
    while end > from + 1 && string_bytes(columns, from, end) > BLOCK_STRING_BYTES_MAX {
        end = from + (end - from) / 2;
    }
    end
}

/// Returns the length of all strings in the rows `from..to`, which must not be empty.
fn string_bytes(columns: &[(FieldId, &Column)], from: usize, to: usize) -> usize {
    let bytes = |(_, column): &(FieldId, &Column)| match &column.data {
        ColumnData::String(it) => it.ends[to - 1] - from.checked_sub(1).map_or(0, |before| it.ends[before]),
        _ => 0,
    };
    columns.iter().map(|column| bytes(column) as usize).sum()
}
