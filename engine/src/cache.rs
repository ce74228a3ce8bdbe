//! Rows in memory that are not yet in TSM files: one generation of one shard.
//!
//! A shard's *hot* generation takes the writes; a snapshot *seals* it and starts another, which shares the
//! [`ActiveIndex`] (positions of series and shapes mean the same in both). A sealed generation may take late rows for a
//! while, then it does not change; it ends when its TSM file is in the manifest and no reader holds it.
//!
//! Per series the rows stand in order of arrival in a chain of chunks of one arena, each chunk larger than the one before
//! (32 B to 4 KiB of rows), so that a series of one row costs little and a busy one is read in long runs:
//!
//!     page, 64 KiB     [ chunk | chunk | … ]
//!     chunk            u32 next chunk (0: none), u32 bytes used, its top bit set in a long one, rows
//!     long chunk       from 640 B on: before the rows the chunk before (u32, and four bytes of nothing), the greatest
//!                      timestamp before (i64), the least and the greatest timestamp in it (i64 each; until it is full,
//!                      of the rows after and before a step back); the rows begin anew: it can be read, or passed over,
//!                      by itself
//!     row              varint shape + 1, zigzag change of the timestamp's difference to the row before,
//!                      varint length of the values, values as they stood in the batch (docs/formats/batch.md); where
//!                      versions are kept, behind the values and counted with them: varint number of the batch
//!
//! Inserting touches the series' list head and the end of its last chunk: two cache misses, waited for in groups of rows.

mod late;
mod lists;
mod newest;
mod read;
mod scattered;
mod survey;
mod transposed;

use std::ops::AddAssign;

use crate::index::active::{ActiveIndex, NO_POSITION, SeriesPosition, Shape, ShapePosition};
use crate::limits::CACHE_GENERATION_BYTES_MAX;
use crate::model::batch::{copy_values, value_length};
use crate::model::varint::{take_varint, varints_length, write_varints, zigzag};
use crate::model::{Batch, TimeRange, Version};
use crate::prefetch::prefetch;
use lists::Lists;
pub use newest::{Newest, Older, newest};
pub use read::{Part, Walk};
pub use survey::{Survey, rows_together};
pub use transposed::ReusedRows;

const PAGE_BITS: u32 = 16;
const PAGE_BYTES: usize = 1 << PAGE_BITS;
const CHUNK_HEADER_BYTES: usize = 8;
const LONG_HEADER_BYTES: usize = 40;
/// Chunks of so many bytes are long ones.
const LONG_CHUNK_BYTES: usize = 640;
const CHUNK_BYTES_MIN: usize = 40;
const CHUNK_BYTES_MAX: usize = 4096;
/// Rows whose lists are asked of memory together.
const APPENDED_TOGETHER: usize = 16;
/// Most bytes of a row before its values: three varints.
const ROW_HEADER_MAX: usize = 5 + 10 + 5;

/// One generation of one shard's cache.
#[derive(Debug)]
pub struct Cache {
    lists: Lists,
    pages: Vec<Vec<u8>>,
    page_bytes: u64,
    /// Bytes given out of the last page.
    page_used: usize,
    /// Timestamps of first rows are kept as differences to this.
    base_time: i64,
    rows: u64,
    series: u64,
    /// Rows by shape position; shorter than the index when the newest shapes have no rows here.
    shape_rows: Vec<u64>,
    time_min: i64,
    time_max: i64,
    /// Least and greatest version of the batches in it.
    versions: Option<(Version, Version)>,
    /// Whether new rows say which batch brought them.
    keeps_versions: bool,
    /// Versions of these batches, by their numbers.
    numbered: Vec<Version>,
    entered: Entered,
}

/// Series and shapes that got their first row in a generation.
#[derive(Debug, Default)]
pub struct Entered {
    pub series: Vec<SeriesPosition>,
    pub shapes: Vec<ShapePosition>,
}

/// The rows of one series.
#[derive(Debug, Clone, Copy, Default)]
struct RowList {
    last_time: i64,
    last_step: i64,
    /// Address of the first and the last chunk; 0 is none (address 0 is never given out).
    head: u32,
    tail: u32,
    tail_used: u32,
    tail_bytes: u32,
    /// Where the last row stands in the last chunk.
    last_row: u32,
    /// Rows, and in the top bit whether they are out of order or repeat a timestamp.
    rows: u32,
}

impl RowList {
    fn rows(&self) -> usize {
        (self.rows & !OUT_OF_ORDER) as usize
    }

    fn is_out_of_order(&self) -> bool {
        self.rows & OUT_OF_ORDER != 0
    }

    fn has_long_tail(&self) -> bool {
        self.tail_bytes as usize >= LONG_CHUNK_BYTES
    }
}

const OUT_OF_ORDER: u32 = 1 << 31;
/// In the used bytes of a chunk.
const LONG: u32 = 1 << 31;

/// A row that is appended next: the series and shape it has here, its bytes and the number of its values.
#[derive(Debug, Clone, Copy, Default)]
struct Placed<'a> {
    position: SeriesPosition,
    shape: ShapePosition,
    timestamp: i64,
    bytes: &'a [u8],
    values: u32,
}

/// Where the rows of a batch belong, in every generation of a shard: looked up once per batch, rows then only follow numbers.
pub struct Places {
    series: Vec<SeriesPosition>,
    /// Position of a shape, and the number of its fields.
    shapes: Vec<(ShapePosition, u32)>,
    /// Series that the index has.
    series_known: usize,
}

impl Places {
    /// Looks up series and shapes, and adds new ones to the index.
    pub fn of(index: &mut ActiveIndex, batch: &Batch) -> Self {
        let series = index.positions_of(batch);
        let shapes = (0..batch.shape_count() as u32).map(|at| batch.shape(at));
        let shapes = shapes.map(|shape| (index.shape_position(shape), shape.field_count() as u32)).collect();
        Self { series, shapes, series_known: index.len() }
    }

    /// The position of the batch's series.
    pub fn of_series(&self, series: u32) -> SeriesPosition {
        self.series[series as usize]
    }

    /// What an insert of all rows of the batch does.
    pub fn inserted(&self, batch: &Batch) -> Inserted {
        let values_of = |shape: u32| u64::from(self.shapes[shape as usize].1);
        let rows = batch.row_count() as u64;
        let values = match self.shapes.len() {
            1 => rows * values_of(0),
            _ => batch.rows().map(|row| values_of(row.shape)).sum(),
        };
        Inserted { rows, values, ..Inserted::default() }
    }
}

/// What an insert did.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Inserted {
    pub rows: u64,
    pub values: u64,
    /// Rows left out because the generation or its index takes no more.
    pub full: u64,
}

impl AddAssign for Inserted {
    fn add_assign(&mut self, other: Self) {
        self.rows += other.rows;
        self.values += other.values;
        self.full += other.full;
    }
}

impl Default for Cache {
    fn default() -> Self {
        Self::new()
    }
}

impl Cache {
    pub fn new() -> Self {
        Self {
            lists: Lists::default(),
            pages: Vec::new(),
            page_bytes: 0,
            page_used: 0,
            base_time: 0,
            rows: 0,
            series: 0,
            shape_rows: Vec::new(),
            time_min: i64::MAX,
            time_max: i64::MIN,
            versions: None,
            keeps_versions: false,
            numbered: Vec::new(),
            entered: Entered::default(),
        }
    }

    /// Those that entered with the last insert. Call it after each.
    pub fn take_entered(&mut self) -> Entered {
        std::mem::take(&mut self.entered)
    }

    /// The least and the greatest version of the batches in it.
    pub fn versions(&self) -> (Version, Version) {
        self.versions.unwrap_or_default()
    }

    /// From now on versions decide which of several writes of a point stays; rows that are here already are older than all
    /// that come.
    pub fn keep_versions(&mut self) {
        self.keeps_versions = true;
    }

    /// The least and the greatest version of the batches in it, where they decide.
    pub fn versions_kept(&self) -> Option<(Version, Version)> {
        self.versions.filter(|_| self.keeps_versions)
    }

    /// A replay may bring a batch or a delete again that has this version.
    pub fn expect_version(&mut self, version: Version) {
        self.keep_versions();
        self.note_version(version);
    }

    fn note_version(&mut self, version: Version) {
        let (min, max) = self.versions.unwrap_or((version, version));
        self.versions = Some((min.min(version), max.max(version)));
    }

    /// The version behind the values of a row.
    fn version_of(&self, shape: &Shape, mut values: &[u8]) -> Option<Version> {
        for field in &shape.fields {
            values = &values[value_length(values, field.field_type)?..];
        }
        self.numbered.get(take_varint(&mut values)? as usize).copied()
    }

    /// Memory in use, in bytes, without the active index.
    pub fn bytes(&self) -> u64 {
        self.page_bytes + self.lists.bytes() + (self.numbered.capacity() * size_of::<Version>()) as u64
    }

    pub fn rows(&self) -> u64 {
        self.rows
    }

    pub fn is_empty(&self) -> bool {
        self.rows == 0
    }

    /// Series that have rows here.
    pub fn series(&self) -> u64 {
        self.series
    }

    /// The span of the timestamps, wider than need be after deletes; empty without rows.
    pub fn time_range(&self) -> TimeRange {
        if self.rows == 0 {
            return TimeRange::new(0, 0);
        }
        TimeRange::new(self.time_min, self.time_max.saturating_add(1))
    }

    /// Whether an insert of a batch takes all its rows, and no series or shape gets its first row with it.
    pub fn knows(&self, places: &Places) -> bool {
        let has_rows = |position| position != NO_POSITION && self.row_count(position) > 0;
        let is_known = |&(shape, _): &(ShapePosition, u32)| self.rows_of_shape(shape) > 0;
        places.shapes.iter().all(is_known) && places.series.iter().all(|&position| has_rows(position))
    }

    /// Whether batches find room, however many chunks they need.
    pub fn has_room_for<'a>(&self, batches: impl IntoIterator<Item = &'a Batch>) -> bool {
        let most = |batch: &Batch| batch.row_count() * (2 * CHUNK_BYTES_MAX) + 2 * batch.as_bytes().len();
        let wanted = batches.into_iter().map(|batch| most(batch) as u64).sum::<u64>();
        self.page_bytes + PAGE_BYTES as u64 + wanted <= CACHE_GENERATION_BYTES_MAX
    }

    /// Adds the rows of a batch, whatever their types.
    pub fn insert(&mut self, index: &mut ActiveIndex, batch: &Batch) -> Inserted {
        self.insert_some(batch, &Places::of(index, batch), |_| true)
    }

    /// Adds the rows of a batch whose times are `meant`; the others are not counted.
    pub fn insert_some(&mut self, batch: &Batch, places: &Places, meant: impl Fn(i64) -> bool) -> Inserted {
        let version = batch.version();
        self.note_version(version);
        if !self.keeps_versions {
            return self.insert_rows::<false>(batch, places, meant, 0);
        }
        if self.numbered.last() != Some(&version) {
            self.numbered.push(version);
        }
        let number = self.numbered.len() as u64 - 1;
        self.insert_rows::<true>(batch, places, meant, number)
    }

    /// With `NUMBERED` rows say that they are of the batch with this number.
    fn insert_rows<const NUMBERED: bool>(
        &mut self,
        batch: &Batch,
        places: &Places,
        meant: impl Fn(i64) -> bool,
        number: u64,
    ) -> Inserted {
        let mut inserted = Inserted::default();
        let Places { series, shapes, series_known } = places;
        if self.lists.len() < *series_known {
            self.lists.grow_to(*series_known);
        }
        let mut rows = batch.rows();
        let mut group = [Placed::default(); APPENDED_TOGETHER];
        loop {
            let mut count = 0;
            while count < APPENDED_TOGETHER {
                let Some(row) = rows.next() else { break };
                if !meant(row.timestamp) {
                    continue;
                }
                let (shape, values) = shapes[row.shape as usize];
                let position = series[row.series as usize];
                if position == NO_POSITION {
                    inserted.full += 1;
                    continue;
                }
                self.lists.prefetch(position);
                let (timestamp, bytes) = (row.timestamp, row.values);
                group[count] = Placed { position, shape, timestamp, bytes, values };
                count += 1;
            }
            let group = &group[..count];
            if group.is_empty() {
                return inserted;
            }
            for placed in group {
                let list = &self.lists[placed.position];
                if let Some(page) = self.pages.get((list.tail >> PAGE_BITS) as usize) {
                    let tail = list.tail as usize & (PAGE_BYTES - 1);
                    prefetch(page, tail + list.tail_used as usize);
                    if placed.timestamp <= list.last_time {
                        // Its head will be written, too.
                        prefetch(page, tail);
                    }
                }
            }
            for placed in group {
                let Placed { position, shape, timestamp, bytes, .. } = *placed;
                if self.append::<NUMBERED>(position, shape, timestamp, bytes, number) {
                    inserted.rows += 1;
                    inserted.values += u64::from(placed.values);
                } else {
                    inserted.full += 1;
                }
            }
        }
    }

    /// Adds one row; false when the generation can address no more.
    #[inline]
    fn append<const NUMBERED: bool>(
        &mut self,
        position: SeriesPosition,
        shape: ShapePosition,
        timestamp: i64,
        values: &[u8],
        number: u64,
    ) -> bool {
        let values_length = values.len() + if NUMBERED { varints_length([number]) } else { 0 };
        if self.rows == 0 {
            self.base_time = timestamp;
        }
        // Changed where it stands: put together elsewhere and copied there, the copy would wait for each part of it.
        let mut list = &mut self.lists[position];
        let is_first = list.rows() == 0;
        let mut starts_anew = is_first;
        let former = if is_first { (self.base_time, 0) } else { (list.last_time, list.last_step) };
        let (mut step, mut header) = RowHeader::of(shape, timestamp, former, values_length);
        if list.tail_used as usize + header.length() + values_length > list.tail_bytes as usize {
            let mut longer = *list;
            if !self.add_chunk(&mut longer, ROW_HEADER_MAX + values_length) {
                return false;
            }
            list = &mut self.lists[position];
            *list = longer;
            if list.has_long_tail() {
                starts_anew = true;
                (step, header) = RowHeader::first(shape, timestamp, self.base_time, values_length);
            }
        }
        let length = header.length() + values_length;
        let page = &mut self.pages[(list.tail >> PAGE_BITS) as usize];
        let start = (list.tail as usize & (PAGE_BYTES - 1)) + list.tail_used as usize;
        let row = &mut page[start..start + length];
        header.write(row);
        let values_at = length - values_length;
        let mut values_end = if NUMBERED { values_at + values.len() } else { length };
        copy_values(&mut row[values_at..values_end], values);
        if NUMBERED {
            write_varints(row, &mut values_end, [number]);
        }
        list.last_row = list.tail_used;
        list.tail_used += length as u32;
        if is_first {
            self.series += 1;
            self.entered.series.push(position);
        } else if timestamp <= list.last_time {
            list.rows |= OUT_OF_ORDER;
            if list.has_long_tail() && list.last_row as usize > LONG_HEADER_BYTES {
                widen_tail(&mut page[list.tail as usize & (PAGE_BYTES - 1)..], list.last_time, timestamp);
            }
        }
        // A first row's step is a distance to the base, no step between rows.
        list.last_step = if starts_anew { 0 } else { step };
        list.last_time = timestamp;
        list.rows += 1;
        self.rows += 1;
        if self.shape_rows.len() <= shape as usize {
            self.shape_rows.resize(shape as usize + 1, 0);
        }
        self.shape_rows[shape as usize] += 1;
        if self.shape_rows[shape as usize] == 1 {
            self.entered.shapes.push(shape);
        }
        self.time_min = self.time_min.min(timestamp);
        self.time_max = self.time_max.max(timestamp);
        true
    }

    /// Makes a chunk with room for `length` bytes of rows the list's tail.
    #[inline(never)]
    fn add_chunk(&mut self, list: &mut RowList, length: usize) -> bool {
        let wanted = (2 * list.tail_bytes as usize).clamp(CHUNK_BYTES_MIN, CHUNK_BYTES_MAX);
        let bytes = wanted.max(CHUNK_HEADER_BYTES + length);
        let is_long = bytes >= LONG_CHUNK_BYTES;
        let bytes = if is_long { bytes.max(LONG_HEADER_BYTES + length) } else { bytes };
        let Some(address) = self.allocate(bytes) else { return false };
        let span = self.tail_span(list);
        if is_long {
            let time_max = self.time_max_of(list, span);
            let chunk = self.chunk_mut(address);
            chunk[4..8].copy_from_slice(&LONG.to_le_bytes());
            chunk[8..12].copy_from_slice(&list.tail.to_le_bytes());
            chunk[16..24].copy_from_slice(&time_max.to_le_bytes());
            put_span(chunk, (i64::MAX, i64::MIN));
        }
        if list.tail == 0 {
            list.head = address;
        } else {
            self.close_tail(list, span, address);
        }
        list.tail = address;
        list.tail_used = if is_long { LONG_HEADER_BYTES } else { CHUNK_HEADER_BYTES } as u32;
        list.tail_bytes = bytes as u32;
        true
    }

    /// Writes the head of a tail that is full, with its [`tail_span`](Self::tail_span).
    fn close_tail(&mut self, list: &RowList, span: Option<(i64, i64)>, next: u32) {
        let used = list.tail_used;
        let chunk = self.chunk_mut(list.tail);
        chunk[0..4].copy_from_slice(&next.to_le_bytes());
        match span {
            None => chunk[4..8].copy_from_slice(&used.to_le_bytes()),
            Some((min, max)) => {
                chunk[4..8].copy_from_slice(&(used | LONG).to_le_bytes());
                put_span(chunk, (min, max));
            }
        }
    }

    /// `bytes` zeroed bytes in one page; their address, never 0.
    fn allocate(&mut self, bytes: usize) -> Option<u32> {
        let has_room = self.pages.last().is_some_and(|page| self.page_used + bytes <= page.len());
        if !has_room {
            if self.pages.is_empty() {
                // Page 0 stays empty, so that no address is 0.
                self.pages.push(Vec::new());
            }
            // Small shards stay small: the first pages are short. One larger than PAGE_BYTES holds a single chunk at
            // its start, so that offsets keep to PAGE_BITS.
            let capacity = PAGE_BYTES.min(512 << self.pages.len().min(16)).max(bytes);
            if self.page_bytes + capacity as u64 > CACHE_GENERATION_BYTES_MAX
                || self.pages.len() >= 1 << (32 - PAGE_BITS)
            {
                return None;
            }
            self.page_bytes += capacity as u64;
            self.pages.push(vec![0; capacity]);
            self.page_used = 0;
        }
        let at = self.pages.len() - 1;
        let start = self.page_used;
        self.page_used += bytes;
        Some((at << PAGE_BITS | start) as u32)
    }

    fn chunk_mut(&mut self, address: u32) -> &mut [u8] {
        &mut self.pages[(address >> PAGE_BITS) as usize][address as usize & (PAGE_BYTES - 1)..]
    }

    fn chunk(&self, address: u32) -> &[u8] {
        &self.pages[(address >> PAGE_BITS) as usize][address as usize & (PAGE_BYTES - 1)..]
    }

    /// Rows of a shape here, duplicates counted.
    pub fn rows_of_shape(&self, shape: ShapePosition) -> u64 {
        self.shape_rows.get(shape as usize).copied().unwrap_or(0)
    }

    /// Rows of a series here, duplicates counted.
    #[inline]
    pub fn row_count(&self, position: SeriesPosition) -> usize {
        self.lists.get(position).map_or(0, RowList::rows)
    }

    /// Takes out the rows of a series within `time`, with `before` only those of lesser versions; how many.
    pub fn delete(
        &mut self,
        index: &ActiveIndex,
        position: SeriesPosition,
        time: TimeRange,
        before: Option<Version>,
    ) -> u64 {
        let count = self.row_count(position);
        if count == 0 || !time.overlaps(&self.time_range()) {
            return 0;
        }
        let list = self.lists[position];
        let mut kept: Vec<(ShapePosition, i64, Vec<u8>)> = Vec::new();
        let mut shapes: Vec<ShapePosition> = Vec::with_capacity(count);
        self.each_row(list, None, |shape, timestamp, values| {
            shapes.push(shape);
            let is_older = || {
                let version = || self.version_of(&index.shapes()[shape as usize], values);
                before.is_none_or(|before| version().is_none_or(|version| version < before))
            };
            if !time.contains(timestamp) || !is_older() {
                kept.push((shape, timestamp, values.to_vec()));
            }
        });
        if kept.len() == count {
            return 0;
        }
        // What stays is written anew; the old chunks are lost until the snapshot.
        self.lists[position] = RowList::default();
        self.rows -= count as u64;
        self.series -= 1;
        for shape in shapes {
            self.shape_rows[shape as usize] -= 1;
        }
        let removed = count - kept.len();
        for (shape, timestamp, values) in kept {
            // They have their numbers still.
            self.append::<false>(position, shape, timestamp, &values, 0);
        }
        // It was here before; and positions may mean other series before anybody takes these.
        self.entered = Entered::default();
        removed as u64
    }

    /// Moves to another index with the same shapes, which gets the series that have rows here.
    pub fn move_to(&mut self, from: &ActiveIndex, to: &mut ActiveIndex) {
        let mut lists = Lists::default();
        for (position, list) in self.lists.iter().enumerate() {
            if list.rows() == 0 {
                continue;
            }
            let position = position as SeriesPosition;
            let moved = to.position(from.hash(position), from.key(position));
            debug_assert_eq!(
                moved,
                Some(lists.len() as SeriesPosition),
                "BUG: the other index was not empty"
            );
            lists.push(*list);
        }
        self.lists = lists;
    }
}

#[inline]
fn take(bytes: &mut &[u8]) -> u64 {
    take_varint(bytes).expect("BUG: a row of the cache is malformed")
}

fn le_u32(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}

fn le_i64(bytes: &[u8], at: usize) -> i64 {
    i64::from_le_bytes(bytes[at..at + 8].try_into().expect("BUG: eight bytes"))
}

/// Least and greatest timestamp in the head of a long chunk.
fn span_of(chunk: &[u8]) -> (i64, i64) {
    (le_i64(chunk, 24), le_i64(chunk, 32))
}

fn put_span(chunk: &mut [u8], (min, max): (i64, i64)) {
    chunk[24..32].copy_from_slice(&min.to_le_bytes());
    chunk[32..40].copy_from_slice(&max.to_le_bytes());
}

/// Notes a step back in a long tail, from one time to an older one: with its first and its last row these tell its
/// [`tail_span`](Cache::tail_span).
fn widen_tail(chunk: &mut [u8], from: i64, to: i64) {
    let (min, max) = span_of(chunk);
    put_span(chunk, (min.min(to), max.max(from)));
}

/// What stands before the values of a row, as numbers: put together in memory and copied from there, the copy would wait
/// for each byte of them.
struct RowHeader {
    shape: u64,
    change: u64,
    values: u64,
}

impl RowHeader {
    /// The header of a row behind one of this time and step, and its step from there.
    #[inline(always)]
    fn of(
        shape: ShapePosition,
        timestamp: i64,
        (time, last_step): (i64, i64),
        values_length: usize,
    ) -> (i64, Self) {
        let step = timestamp.wrapping_sub(time);
        let (shape, change) = (u64::from(shape) + 1, zigzag(step.wrapping_sub(last_step)));
        (step, Self { shape, change, values: values_length as u64 })
    }

    /// The header of a chunk's first row.
    #[cold]
    fn first(shape: ShapePosition, timestamp: i64, base_time: i64, values_length: usize) -> (i64, Self) {
        Self::of(shape, timestamp, (base_time, 0), values_length)
    }

    /// Its bytes.
    #[inline(always)]
    fn length(&self) -> usize {
        varints_length([self.shape, self.change, self.values])
    }

    /// Writes it to the front of `out`, which has room for it.
    #[inline(always)]
    fn write(&self, out: &mut [u8]) {
        write_varints(out, &mut 0, [self.shape, self.change, self.values]);
    }
}

#[cfg(test)]
mod tests;
