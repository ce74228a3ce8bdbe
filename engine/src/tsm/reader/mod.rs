//! Reads a TSM file. Opening it reads only the footer and the top level (the sparse index that locates the
//! index pages). Everything else is read on demand, verified against its checksum, and stored in the core's
//! block cache.

mod access;
mod block_list;
mod blocks;
mod chunk_table;
mod cursor;
mod metadata;
mod narrow;
mod read_ahead;
#[cfg(all(test, feature = "sim"))]
mod read_ahead_tests;
mod tag_values;

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::{Rc, Weak};

use tidemark_model::FieldType;

use self::access::Access;
use super::FieldId;
use super::block_cache::{BlockCache, CacheEntry};
use super::catalog::FileMeasurement;
use super::evictable::{Charged, Slot};
use super::footer::{FOOTER_BYTES, FileMeta, Footer, MAGIC, Section};
use super::index::{BlockEntry, IndexPage, TopLevel};
use super::key_set::{FingerprintCache, SeriesFingerprint};
use super::open_file::OpenFile;
use super::page_compression::{decompress_index_page, decompress_tag_page};
use super::schema::{Schema, TagPageEntry};
use super::shared_catalog::SharedCatalog;
use super::statistics::Statistics;
use super::tag_key::TagIndexKey;
use super::tag_page::{TagPage, visit_page};
use crate::checksum;
use crate::codec::DecodeError;
use crate::codec::varint::expect_end;
use crate::disk::Disk;
use crate::error::{Error, Result};
use crate::postings::{self, Positions};
use crate::task::YieldBudget;

use block_list::Continuation;
pub use block_list::LazyBlockList;
pub(crate) use chunk_table::{ChunkTable, FieldPositions, TableColumn};
pub use cursor::SeriesCursor;
pub use tag_values::TagValues;

/// Bytes read from the end of a file when opening it. This usually includes the top level.
pub(crate) const TAIL_BYTES: u64 = 16 << 10;
/// Index pages separated by small gaps are fetched in a single read of up to this size.
const PAGES_BYTES_MAX: u64 = 128 << 10;
const PAGE_GAP_BYTES_MAX: u64 = 4 << 10;

/// A handle to an open TSM file. Cheap to clone. The descriptor is closed when the last clone is dropped, or
/// temporarily if too many files are open. It pins the top level. The block cache treats a reader and its
/// clones as one query.
pub struct TsmReader<D: Disk> {
    inner: Rc<TsmFile<D>>,
    index: Rc<Charged<FileIndex>>,
    /// The size of the slices that cursors hold, or 0 for whole pages. See `narrow.rs`.
    slice_bytes: usize,
    access: Rc<Access>,
}

impl<D: Disk> Clone for TsmReader<D> {
    fn clone(&self) -> Self {
        Self { inner: self.inner.clone(), index: self.index.clone(), access: self.access.clone(), ..*self }
    }
}

struct FileIndex {
    top: TopLevel,
    /// The memory usage of `top`.
    top_bytes: usize,
    fingerprints: FingerprintCache,
}

impl FileIndex {
    fn new(top: TopLevel) -> Self {
        Self { top_bytes: top.memory_bytes(), top, fingerprints: FingerprintCache::default() }
    }
}

/// What stays in memory of a file that nothing is reading. Its size does not depend on the file's contents.
pub(crate) struct TsmFile<D: Disk> {
    file: OpenFile<D>,
    footer: Footer,
    index: Rc<Slot<FileIndex>>,
    last_slice: Rc<Slot<Rc<IndexPage>>>,
    schema: RefCell<Weak<Schema>>,
    /// `None` until the catalog is first read, which also sets `tag_section`.
    catalog: RefCell<Option<Rc<SharedCatalog>>>,
    /// The part of the schema section that holds `tag_directory`.
    tag_section: Cell<Section>,
    tag_directory: Rc<Slot<Vec<TagPageEntry>>>,
    cache: Rc<BlockCache>,
    cache_file_id: u64,
}

impl<D: Disk> TsmFile<D> {
    pub(crate) fn meta(&self) -> &FileMeta {
        &self.footer.meta
    }

    /// Returns a reader, unless the top level has been evicted.
    pub(crate) fn cached_reader(self: &Rc<Self>) -> Option<TsmReader<D>> {
        Some(TsmReader {
            index: self.index.get()?,
            access: Access::new(&self.cache),
            inner: self.clone(),
            slice_bytes: 0,
        })
    }

    /// Reads the top level and returns a reader.
    pub(crate) async fn load_reader(self: Rc<Self>) -> Result<TsmReader<D>> {
        let bytes = self.file.read_at(self.footer.top.offset, self.footer.top.length as usize).await?;
        self.reader_with_top_level(&bytes)
    }

    fn reader_with_top_level(self: Rc<Self>, bytes: &[u8]) -> Result<TsmReader<D>> {
        let Section { offset, length, crc } = self.footer.top;
        if bytes.len() != length as usize || !checksum::verify(bytes, crc) {
            return Err(self.corrupted(offset, "top-level index: checksum mismatch"));
        }
        let top =
            TopLevel::take(bytes, self.meta().bytes).map_err(|error| self.corrupted(offset, error.0))?;
        let index = FileIndex::new(top);
        let bytes = index.top_bytes;
        Ok(TsmReader {
            index: self.cache.put_metadata(&self.index, index, bytes),
            access: Access::new(&self.cache),
            inner: self,
            slice_bytes: 0,
        })
    }

    fn corrupted(&self, offset: u64, description: &str) -> Error {
        self.cache.record_corruption(self.file.path());
        Error::Corrupted { file: self.file.path().to_owned(), offset, what: description.to_owned() }
    }

    /// Closes the file and waits for completion if this is the last handle. Dropping a handle closes the file
    /// asynchronously instead.
    pub(crate) async fn close(self: Rc<Self>) {
        if Rc::strong_count(&self) == 1 {
            self.file.close().await;
        }
    }
}

impl<D: Disk> Drop for TsmFile<D> {
    fn drop(&mut self) {
        self.cache.evict_file(self.cache_file_id);
    }
}

/// One series of a file.
#[derive(Debug, Clone, Default)]
pub struct SeriesEntry {
    /// The canonical series key.
    pub key: Vec<u8>,
    /// The zero-based index of the series in this file, in key order.
    pub position: u32,
    /// In time order, without overlaps.
    pub blocks: Vec<BlockEntry>,
}

/// The metadata of one column of a block.
#[derive(Debug, Clone, PartialEq)]
pub struct ColumnSummary {
    pub field: FieldId,
    pub field_type: FieldType,
    /// The number of non-null values.
    pub count: u64,
    /// `None` for strings, small blocks, and columns that contain NaN.
    pub statistics: Option<Statistics>,
}

/// Selects the columns to read from a block.
#[derive(Debug, Clone, Copy)]
pub enum ColumnSelection<'a> {
    /// All columns. Intended for compaction, so the data is not added to the block cache.
    All,
    /// The given fields, which must be in ascending order. Columns are returned in block order, and fields
    /// that the block does not contain are omitted.
    Fields(&'a [FieldId]),
}

impl ColumnSelection<'_> {
    #[inline]
    pub(crate) fn contains(&self, field: FieldId) -> bool {
        match self {
            Self::All => true,
            Self::Fields(fields) => fields.binary_search(&field).is_ok(),
        }
    }
}

impl<D: Disk> TsmReader<D> {
    /// Opens a file. This takes one read, or two if the top level is large.
    pub async fn open(disk: &D, path: &str, cache: Rc<BlockCache>) -> Result<Self> {
        let file = OpenFile::open(disk, path, cache.open_files()).await?;
        let corrupted = |offset, error: DecodeError| {
            cache.record_corruption(path);
            Error::Corrupted { file: path.to_owned(), offset, what: error.0.to_owned() }
        };
        let length = file.length().await?;
        let tail_at = length.saturating_sub(TAIL_BYTES);
        let tail = file.read_at(tail_at, (length - tail_at) as usize).await?;
        let footer_at = length.saturating_sub(FOOTER_BYTES as u64);
        let footer = Footer::from_bytes(&tail[tail.len().saturating_sub(FOOTER_BYTES)..], length)
            .map_err(|error| corrupted(footer_at, error))?;
        let file = Rc::new(TsmFile {
            file,
            footer,
            index: Rc::default(),
            last_slice: Rc::default(),
            schema: RefCell::default(),
            catalog: RefCell::default(),
            tag_section: Cell::default(),
            tag_directory: Rc::default(),
            cache_file_id: cache.open_file(path),
            cache,
        });
        let Some(start) = footer.top.offset.checked_sub(tail_at) else { return file.load_reader().await };
        let range = start as usize..start as usize + footer.top.length as usize;
        file.reader_with_top_level(tail.get(range).unwrap_or_default())
    }

    pub(crate) fn file(&self) -> &Rc<TsmFile<D>> {
        &self.inner
    }

    pub fn path(&self) -> &str {
        self.inner.file.path()
    }

    pub fn meta(&self) -> &FileMeta {
        &self.inner.footer.meta
    }

    /// Returns the memory that the open file uses, excluding the lazily loaded schema.
    pub fn memory_bytes(&self) -> usize {
        size_of::<TsmFile<D>>() + self.path().len() + self.index_bytes()
    }

    /// Returns the memory usage of the top level.
    pub(crate) fn index_bytes(&self) -> usize {
        size_of::<Charged<FileIndex>>() + self.index.top_bytes
    }

    /// Returns a generous estimate of the memory usage of one index page.
    pub(crate) fn page_bytes(&self) -> usize {
        let length = self.index.top.pages.first().map_or(0, |page| page.length.max(page.raw_length));
        size_of::<IndexPage>() + 2 * length as usize
    }

    /// Returns the bytes of pages that the block cache always has room for.
    pub(crate) fn cached_bytes_min(&self) -> usize {
        self.inner.cache.entry_bytes_min()
    }

    /// Returns whether the block cache has no room for the metadata that is in use.
    pub(crate) fn is_cache_overcommitted(&self) -> bool {
        !self.inner.cache.trim_metadata()
    }

    /// Returns the number of index pages.
    pub fn page_count(&self) -> usize {
        self.index.top.pages.len()
    }

    /// Records the file as corrupt and returns the corresponding error.
    #[cold]
    pub fn corrupted(&self, offset: u64, description: &str) -> Error {
        self.inner.corrupted(offset, description)
    }

    #[inline]
    fn or_corrupt<T>(&self, offset: u64, result: Result<T, DecodeError>) -> Result<T> {
        result.map_err(|error| self.corrupted(offset, error.0))
    }

    async fn read(&self, offset: u64, length: usize) -> Result<Vec<u8>> {
        // Boxing keeps the futures of all callers small, which matters when they find their data cached.
        let bytes = Box::pin(self.inner.file.read_at(offset, length)).await?;
        if bytes.len() != length {
            return Err(self.corrupted(offset, "file is shorter than its footer indicates"));
        }
        Ok(bytes)
    }

    async fn read_verified(&self, offset: u64, length: u32, crc: u32, section_name: &str) -> Result<Vec<u8>> {
        let bytes = self.read(offset, length as usize).await?;
        if !checksum::verify(&bytes, crc) {
            return Err(self.corrupted(offset, &format!("{section_name}: checksum mismatch")));
        }
        Ok(bytes)
    }

    fn get_cached(&self, offset: u64) -> Option<CacheEntry> {
        self.inner.cache.get_at(self.inner.cache_file_id, offset, self.access.stamp)
    }

    fn put_cached(&self, offset: u64, entry: CacheEntry) {
        self.inner.cache.put_at(self.inner.cache_file_id, offset, entry, self.access.stamp);
    }

    // ---- series ----

    async fn page(&self, at: usize) -> Result<Rc<IndexPage>> {
        let (inner, entry) = (&*self.inner, &self.index.top.pages[at]);
        let count = self.access.visit_page(&self.index.top.pages, at);
        match self.get_cached(entry.offset) {
            Some(CacheEntry::Page(page)) => return Ok(page),
            None if count > 1 => Box::pin(self.read_pages_ahead(at, count)).await,
            _ => {}
        }
        let range = entry.offset..entry.offset + u64::from(entry.length);
        let extent = inner.cache.extent(inner.cache_file_id, &range, self.access.stamp);
        let bytes = extent.and_then(|it| it.unverified(entry.offset, entry.length as usize).map(Vec::from));
        let page = match bytes {
            Some(bytes) => self.decode_page(at, bytes)?,
            None => self.read_page(at).await?,
        };
        self.put_cached(entry.offset, CacheEntry::Page(page.clone()));
        Ok(page)
    }

    async fn read_page(&self, at: usize) -> Result<Rc<IndexPage>> {
        let entry = &self.index.top.pages[at];
        let bytes = self.read(entry.offset, entry.length as usize).await?;
        self.decode_page(at, bytes)
    }

    /// Reads the page at index `at` and the pages that closely follow it, in a single read.
    async fn read_pages(&self, at: usize) -> Result<VecDeque<Rc<IndexPage>>> {
        let pages = &self.index.top.pages;
        let start = pages[at].offset;
        let mut end = start + u64::from(pages[at].length);
        let mut count = 1;
        while let Some(next) = pages.get(at + count) {
            let next_end = next.offset + u64::from(next.length);
            if next.offset - end > PAGE_GAP_BYTES_MAX || next_end - start > PAGES_BYTES_MAX {
                break;
            }
            (end, count) = (next_end, count + 1);
        }
        let bytes = self.read(start, (end - start) as usize).await?;
        let mut decoded_pages = VecDeque::with_capacity(count);
        for (at, entry) in pages.iter().enumerate().skip(at).take(count) {
            let from = (entry.offset - start) as usize;
            decoded_pages
                .push_back(self.decode_page(at, bytes[from..from + entry.length as usize].to_vec())?);
        }
        Ok(decoded_pages)
    }

    /// Verifies, decompresses and parses an index page.
    fn decode_page(&self, at: usize, bytes: Vec<u8>) -> Result<Rc<IndexPage>> {
        let entry = &self.index.top.pages[at];
        if !checksum::verify(&bytes, entry.crc) {
            return Err(self.corrupted(entry.offset, "index page: checksum mismatch"));
        }
        let bytes = self.or_corrupt(entry.offset, decompress_index_page(bytes, entry.raw_length))?;
        let page = self.or_corrupt(entry.offset, IndexPage::new(bytes, entry.offset))?;
        if page.first_position != entry.first_position
            || page.series != entry.series + u32::from(entry.continues)
        {
            return Err(self.corrupted(entry.offset, "index page: header does not match the top level"));
        }
        Ok(Rc::new(page))
    }

    /// Returns the fingerprint (a hash of the keys) of a measurement's series, if an earlier scan cached it.
    pub(crate) fn series_fingerprint(&self, measurement: &[u8]) -> Option<SeriesFingerprint> {
        self.inner.index.get()?.fingerprints.get(measurement)
    }

    pub(crate) fn has_room_for_fingerprint(&self) -> bool {
        self.inner.index.get().is_some_and(|index| index.fingerprints.has_room())
    }

    /// Caches the fingerprint computed by a scan over all series of a measurement.
    pub(crate) fn cache_series_fingerprint(&self, measurement: &[u8], fingerprint: SeriesFingerprint) {
        if let Some(index) = self.inner.index.get() {
            index.grow(index.fingerprints.insert(measurement, fingerprint));
        }
    }

    /// Returns the series keys at `positions`, which must be ascending. Reads each page once.
    pub(crate) async fn keys_at(&self, positions: &[u32]) -> Result<Vec<Vec<u8>>> {
        let mut keys = Vec::with_capacity(positions.len());
        let mut rest = positions;
        while let Some(&position) = rest.first() {
            let Some(page_index) = self.index.top.page_for_position(position) else {
                return Err(Error::Invalid(format!(
                    "BUG: series index {position} is out of range in {}",
                    self.path()
                )));
            };
            let page = self.page(page_index).await?;
            let (mut at, mut current_position, mut key) =
                (page.series_start(), page.first_position, Vec::new());
            let before = rest.len();
            while let Some(&target_position) = rest.first()
                && let Some((_, next)) = self.or_corrupt(page.offset, page.decode_series(at, &mut key))?
            {
                if current_position == target_position {
                    keys.push(key.clone());
                    rest = &rest[1..];
                }
                current_position += 1;
                at = next;
            }
            if rest.len() == before {
                return Err(self.corrupted(page.offset, "index page: fewer series than in the header"));
            }
        }
        Ok(keys)
    }

    // ---- tags ----

    async fn tag_page(&self, entry: &TagPageEntry) -> Result<Rc<TagPage>> {
        let inner = &*self.inner;
        if let Some(CacheEntry::TagPage(page)) = inner.cache.get(inner.cache_file_id, entry.offset) {
            return Ok(page);
        }
        let bytes = self.read_verified(entry.offset, entry.length, entry.crc, "tag page").await?;
        let page = Rc::new(TagPage::new(self.or_corrupt(entry.offset, decompress_tag_page(bytes))?));
        inner.cache.put(inner.cache_file_id, entry.offset, CacheEntry::TagPage(page.clone()));
        Ok(page)
    }

    /// Reads and verifies as many tag pages as fit in one read, starting at index `at`. Returns them as they
    /// are stored, and bypasses the block cache.
    pub(super) async fn read_tag_pages(&self, schema: &Schema, at: usize) -> Result<Vec<Vec<u8>>> {
        let start = schema.tag_pages[at].offset;
        let mut end = start;
        let follows = |page: &&TagPageEntry| {
            let is_contiguous = page.offset == end;
            end += u64::from(page.length);
            is_contiguous && (page.offset == start || end - start <= PAGES_BYTES_MAX)
        };
        let pages: Vec<&TagPageEntry> = schema.tag_pages[at..].iter().take_while(follows).collect();
        let length = pages.iter().map(|page| page.length as usize).sum();
        let bytes = self.read(start, length).await?;
        let mut rest = bytes.as_slice();
        let mut verified_pages = Vec::with_capacity(pages.len());
        for page in pages {
            let (bytes, tail) = rest.split_at(page.length as usize);
            if !checksum::verify(bytes, page.crc) {
                return Err(self.corrupted(page.offset, "tag page: checksum mismatch"));
            }
            verified_pages.push(bytes.to_vec());
            rest = tail;
        }
        Ok(verified_pages)
    }

    /// Calls `visit` with each key and posting list in `page`, the stored tag page at index `at`. Returns the
    /// sum of the values that `visit` returns.
    pub(super) fn visit_postings(
        &self,
        schema: &Schema,
        at: usize,
        page: Vec<u8>,
        mut visit: impl FnMut(TagIndexKey<'_>, &Positions) -> u64,
    ) -> Result<u64> {
        let (mut positions, mut sum) = (Vec::new(), 0);
        let page = self.or_corrupt(schema.tag_pages[at].offset, decompress_tag_page(page))?;
        let visited = visit_page(&page, |key, bytes| {
            let key = TagIndexKey::parse(key)?;
            if !schema.contains(&key) {
                return Err(DecodeError("tag page: unknown tag key"));
            }
            positions.clear();
            self.decode_positions(bytes, &mut positions)?;
            sum += visit(key, &positions);
            Ok(true)
        });
        self.or_corrupt(schema.tag_pages[at].offset, visited)?;
        Ok(sum)
    }

    /// Returns the positions of all series of a measurement.
    pub async fn measurement_positions(&self, measurement: &[u8]) -> Result<Positions> {
        self.positions_of(&*self.measurement(measurement).await?).await
    }

    pub(crate) async fn positions_of(&self, measurement: &FileMeasurement) -> Result<Positions> {
        let Some(key) = measurement.all_series_key() else { return Ok(Vec::new()) };
        self.find_postings(&key).await
    }

    /// Returns the positions of the series that have exactly this tag value.
    pub async fn tag_positions(&self, measurement: &[u8], key: &[u8], value: &[u8]) -> Result<Positions> {
        self.tag_positions_of(&*self.measurement(measurement).await?, key, value).await
    }

    pub(crate) async fn tag_positions_of(
        &self,
        measurement: &FileMeasurement,
        key: &[u8],
        value: &[u8],
    ) -> Result<Positions> {
        let Some(prefix) = measurement.tag_prefix(key) else { return Ok(Vec::new()) };
        self.find_postings(&[&prefix[..], value].concat()).await
    }

    /// Returns the number of series of a measurement, without decoding their positions.
    pub(crate) async fn series_count_of(&self, measurement: &FileMeasurement) -> Result<usize> {
        let Some(key) = measurement.all_series_key() else { return Ok(0) };
        self.read_postings(&key, |bytes| postings::count(bytes, self.meta().series)).await
    }

    async fn find_postings(&self, key: &[u8]) -> Result<Positions> {
        let mut positions = Vec::new();
        self.read_postings(key, |bytes| self.decode_positions(bytes, &mut positions)).await?;
        Ok(positions)
    }

    /// Applies `decode` to the posting list of `key`. Returns the default if there is none.
    async fn read_postings<T: Default>(
        &self,
        key: &[u8],
        decode: impl FnOnce(&[u8]) -> Result<T, DecodeError>,
    ) -> Result<T> {
        let directory = self.tag_directory().await?;
        let at = directory.partition_point(|page| page.first_key.as_slice() <= key);
        let Some(at) = at.checked_sub(1) else { return Ok(T::default()) };
        let page = self.tag_page(&directory[at]).await?;
        let decoded = page.find(key).and_then(|bytes| bytes.map(decode).transpose());
        Ok(self.or_corrupt(directory[at].offset, decoded)?.unwrap_or_default())
    }

    /// Appends the positions of an encoded posting list to `out`.
    fn decode_positions(&self, mut bytes: &[u8], out: &mut Positions) -> Result<(), DecodeError> {
        postings::decode(&mut bytes, self.meta().series, out)?;
        expect_end(bytes, "trailing bytes after a posting list")
    }

    // ---- verification ----

    /// Verifies one index page and all of its blocks, bypassing the block cache. Returns the number of bytes
    /// read.
    pub(crate) async fn verify_page(&self, at: usize, yield_budget: &YieldBudget) -> Result<u64> {
        let page = self.read_page(at).await?;
        let mut bytes_read = page.bytes.len() as u64;
        let (mut from, mut key, mut series, mut blocks) = (page.series_start(), Vec::new(), 0, Vec::new());
        while let Some((entries, next)) = self.or_corrupt(page.offset, page.decode_series(from, &mut key))? {
            self.or_corrupt(page.offset, page.blocks(entries, &mut blocks))?;
            from = next;
            series += 1;
        }
        if series != page.series {
            return Err(self.corrupted(page.offset, "index page: series count mismatch"));
        }
        let mut rest = blocks.as_slice();
        while let Some(first) = rest.first() {
            if first.is_inline {
                let decoded = self.decode_inline(first, ColumnSelection::All)?;
                yield_budget.consume((decoded.times.len() * (1 + decoded.columns.len())) as u64).await;
                rest = &rest[1..];
                continue;
            }
            let run = self.read_run_bytes(rest).await?;
            for (bytes, block) in run.iter().zip(rest) {
                let decoded = self.decode_block(block, bytes, ColumnSelection::All)?;
                bytes_read += block.data_length;
                yield_budget
                    .consume(block.data_length + (decoded.times.len() * (1 + decoded.columns.len())) as u64)
                    .await;
            }
            rest = &rest[run.len()..];
        }
        Ok(bytes_read)
    }

    /// Verifies the header, the schema and the tag pages. Returns the number of bytes read.
    pub(crate) async fn verify_sections(&self) -> Result<u64> {
        if self.read(0, MAGIC.len()).await? != MAGIC {
            return Err(self.corrupted(0, "header: not a Tidemark TSM file"));
        }
        let section = self.inner.footer.schema;
        let bytes = self.read_verified(section.offset, section.length, section.crc, "schema").await?;
        let schema = self.or_corrupt(section.offset, Schema::take(&bytes, section.offset))?;
        let mut bytes_read = (MAGIC.len() + bytes.len()) as u64;
        let mut positions = Vec::new();
        for page in &schema.tag_pages {
            bytes_read += u64::from(page.length);
            let bytes = self.read_verified(page.offset, page.length, page.crc, "tag page").await?;
            let bytes = self.or_corrupt(page.offset, decompress_tag_page(bytes))?;
            let visited = visit_page(&bytes, |_, bytes| {
                positions.clear();
                self.decode_positions(bytes, &mut positions)?;
                Ok(true)
            });
            self.or_corrupt(page.offset, visited)?;
        }
        Ok(bytes_read)
    }

    /// Verifies the whole file, which can take a long time. See `scrub.rs` for incremental verification.
    pub async fn verify(&self) -> Result<()> {
        self.verify_sections().await?;
        for at in 0..self.page_count() {
            self.verify_page(at, &YieldBudget::new()).await?;
        }
        Ok(())
    }
}
