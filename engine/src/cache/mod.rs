//! The write cache: one generation of a shard's rows that are not yet in TSM files. A *row layout* is a
//! measurement plus the ordered list of fields that a row has.
//!
//! Writes go to the shard's *hot* generation. A snapshot *seals* that generation and starts a new one. Both
//! generations share the [`ActiveIndex`], which assigns each series and row layout a small integer, its
//! *position*. A sealed generation may accept late rows for a short time and is immutable afterwards. It is
//! freed once its TSM file is in the manifest and no reader holds it.
//!
//! A batch's *version* is its (HLC timestamp, node ID) pair. Normally the last row to arrive wins a duplicate
//! timestamp. If the generation *tracks versions*, the row with the highest version wins instead.
//!
//! Each series stores its rows in arrival order, in a linked list of chunks allocated from one arena. Chunks
//! grow from 32 B to 4 KiB of row data, so that a series with one row is cheap and a busy series is read
//! sequentially.
//!
//! ```text
//! page (64 KiB)  [ chunk | chunk | … ]
//! chunk          u32     address of the next chunk, or 0
//!                u32     bytes used; the top bit marks a long chunk
//!                rows
//! long chunk     (640 B or more) has these additional header fields before the rows:
//!                u32     address of the previous chunk
//!                u32     1 if the timestamps of this chunk are not strictly increasing
//!                i64     maximum timestamp of all previous chunks
//!                i64 × 2 minimum and maximum timestamp of this chunk
//! row            varint  layout + 1
//!                varint  zigzag-encoded delta-of-delta of the timestamp
//!                varint  length of the rest of the row
//!                values, encoded as in the batch (docs/internals/formats/batch.md)
//!                varint  batch number, only if versions are tracked
//! ```
//!
//! Delta encoding restarts in each long chunk, so that a reader can decode or skip it independently. While a
//! long chunk is still being filled, its minimum and maximum are updated only when a row arrives out of
//! order. They are finalized when the chunk is full.
//!
//! An insert touches the series' list entry and the end of its last chunk. These two CPU cache misses are
//! prefetched for a group of rows at a time.

mod chunks;
mod decode;
mod delete;
mod drop_fields;
mod encoding;
mod limit;
mod lists;
mod plan;
mod read;
mod row_stats;

use std::ops::AddAssign;

use hashbrown::HashSet;
use tidemark_memory::Reservation;
use tidemark_model::TimeRange;
use tidemark_model::point::{copy_values, value_length};
use tidemark_model::varint::{take_varint, varints_length, write_varints};

use crate::data::{Batch, Version};
use crate::index::active::{ActiveIndex, NO_POSITION, RowLayout, RowLayoutPosition, SeriesIndex};
use crate::limits::CACHE_GENERATION_BYTES_MAX;
use crate::prefetch::prefetch;
use encoding::{RowHeader, extend_tail_span, write_span};
use lists::RowLists;

pub use read::{ReadProgress, ReadSelection, SeriesReader};
pub(crate) use row_stats::{RowStats, max_rows_per_part};

const PAGE_BITS: u32 = 16;
const PAGE_BYTES: usize = 1 << PAGE_BITS;
const CHUNK_HEADER_BYTES: usize = 8;
const LONG_HEADER_BYTES: usize = 40;
/// Chunks of at least this size use the long header.
const LONG_CHUNK_BYTES: usize = 640;
const CHUNK_BYTES_MIN: usize = 40;
const CHUNK_BYTES_MAX: usize = 4096;
/// Number of rows whose lists are prefetched together.
const PREFETCH_GROUP_ROWS: usize = 16;
/// How far ahead of the current row a batch or chunk is prefetched: about ten rows of ten floats.
const READ_AHEAD_BYTES: usize = 768;
/// Minimum and maximum size of a row header, which consists of three varints.
const ROW_HEADER_MIN: usize = 3;
const ROW_HEADER_MAX: usize = 5 + 10 + 5;

/// One generation of one shard's cache.
#[derive(Debug)]
pub struct Cache {
    /// One row list per series, indexed by series position.
    lists: RowLists,
    /// The arena that holds the chunks. A chunk's address is `page index << PAGE_BITS | offset in the page`.
    pages: Vec<Vec<u8>>,
    /// Total size of `pages`.
    page_bytes: u64,
    /// Bytes allocated from the last page.
    page_used: usize,
    /// The timestamp that the first row of a list or long chunk is encoded relative to.
    base_time: i64,
    row_count: u64,
    /// Number of series that have at least one row.
    series_count: u64,
    /// Row counts by row layout position. Shorter than the index's layout list if the newest layouts have no
    /// rows in this generation.
    layout_rows: Vec<u64>,
    /// The row layouts that [are those of markers](RowLayout::is_marker).
    marker_layouts: HashSet<RowLayoutPosition>,
    time_min: i64,
    time_max: i64,
    /// Minimum and maximum version of the inserted batches.
    version_range: Option<(Version, Version)>,
    /// Whether new rows store their batch number.
    tracks_versions: bool,
    /// The versions of the inserted batches. A row's *batch number* is an index into this vector.
    batch_versions: Vec<Version>,
    /// Series and row layouts that got their first row since the last call to `take_first_seen`.
    first_seen: FirstSeen,
    /// Set once only readers keep the generation alive.
    pub(crate) pinned_charge: Option<Reservation>,
}

/// Series and row layouts that got their first row in a generation.
#[derive(Debug, Default)]
pub(crate) struct FirstSeen {
    /// Those that got their first row that is not a marker.
    pub series: Vec<SeriesIndex>,
    /// Those whose first row is a marker.
    pub marker_series: Vec<SeriesIndex>,
    pub layouts: Vec<RowLayoutPosition>,
}

/// The chunk list that holds the rows of one series.
#[derive(Debug, Clone, Copy, Default)]
struct RowList {
    /// Timestamp of the most recently appended row, which is not necessarily the maximum.
    last_time: i64,
    /// Difference between the last two timestamps, for delta-of-delta encoding.
    last_delta: i64,
    /// Addresses of the first and last chunks. 0 means none and is never allocated.
    head: u32,
    tail: u32,
    /// Bytes used in the last chunk, including its header.
    tail_used: u32,
    /// Allocated size of the last chunk.
    tail_bytes: u32,
    /// Offset of the last row within the last chunk.
    last_row: u32,
    /// The row count, and the flags [`OUT_OF_ORDER`] and [`ONLY_MARKERS`].
    rows: u32,
}

impl RowList {
    fn rows(&self) -> usize {
        (self.rows & !(OUT_OF_ORDER | ONLY_MARKERS)) as usize
    }

    fn is_out_of_order(&self) -> bool {
        self.rows & OUT_OF_ORDER != 0
    }

    fn has_long_tail(&self) -> bool {
        self.tail_bytes as usize >= LONG_CHUNK_BYTES
    }
}

/// Flag in `RowList::rows` that marks a list whose timestamps are not strictly increasing.
const OUT_OF_ORDER: u32 = 1 << 31;
/// Flag in `RowList::rows` that marks a list whose rows are all markers.
const ONLY_MARKERS: u32 = 1 << 30;
// A row has a header and a value, so the row count stays below the flags.
const _: () = assert!(CACHE_GENERATION_BYTES_MAX / (ROW_HEADER_MIN as u64 + 1) < ONLY_MARKERS as u64);
/// Flag in a chunk's "bytes used" field that marks a long chunk.
const LONG_CHUNK_FLAG: u32 = 1 << 31;

/// A row waiting to be appended, with its series and row layout resolved to index positions.
#[derive(Debug, Clone, Copy, Default)]
struct PendingRow<'a> {
    position: SeriesIndex,
    layout: RowLayoutPosition,
    timestamp: i64,
    values: &'a [u8],
    value_count: u32,
}

/// The index positions of a batch's series and row layouts, valid in every generation of a shard. They are
/// resolved once per batch, so that inserting a row needs no hash lookup.
pub(crate) struct BatchPositions {
    series: Vec<SeriesIndex>,
    /// Each row layout's position and field count.
    layouts: Vec<(RowLayoutPosition, u32)>,
    marker_layouts: Vec<RowLayoutPosition>,
    /// Number of series in the index.
    index_len: usize,
}

impl BatchPositions {
    /// Looks up the batch's series and row layouts, adding new ones to the index.
    pub(crate) fn resolve(index: &mut ActiveIndex, batch: &Batch) -> Self {
        let series = index.resolve_positions(batch);
        let layouts = (0..batch.layout_count() as u32).map(|at| batch.layout(at));
        let layouts: Vec<_> = layouts
            .map(|layout| (index.find_or_insert_layout(layout), layout.field_count() as u32))
            .collect();
        let positions = layouts.iter().map(|(position, _)| *position);
        let marker_layouts = positions.filter(|at| index.layouts()[*at as usize].is_marker()).collect();
        Self { series, layouts, marker_layouts, index_len: index.len() }
    }

    /// Returns the index position of entry `series` of the batch's series table.
    pub(crate) fn series_position(&self, series: u32) -> SeriesIndex {
        self.series[series as usize]
    }

    /// Returns the counts that inserting the whole batch would produce.
    pub(crate) fn insert_counts(&self, batch: &Batch) -> InsertCounts {
        let field_count = |layout: u32| u64::from(self.layouts[layout as usize].1);
        let rows = batch.row_count() as u64;
        let values = match self.layouts.len() {
            1 => rows * field_count(0),
            _ => batch.rows().map(|row| field_count(row.layout)).sum(),
        };
        InsertCounts { rows, values, ..InsertCounts::default() }
    }
}

/// Selects either the late rows of a batch or the others. The default selects all rows.
#[derive(Clone, Copy, Default)]
pub(crate) struct TimeFilter {
    /// The newest timestamp that is late.
    pub late_until: Option<i64>,
    pub is_late: bool,
}

/// Row and value counts of an insert.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct InsertCounts {
    pub rows: u64,
    pub values: u64,
    /// Rows dropped because the generation or its index is full.
    pub dropped: u64,
}

impl AddAssign for InsertCounts {
    fn add_assign(&mut self, other: Self) {
        self.rows += other.rows;
        self.values += other.values;
        self.dropped += other.dropped;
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
            lists: RowLists::default(),
            pages: Vec::new(),
            page_bytes: 0,
            page_used: 0,
            base_time: 0,
            row_count: 0,
            series_count: 0,
            layout_rows: Vec::new(),
            marker_layouts: HashSet::new(),
            time_min: i64::MAX,
            time_max: i64::MIN,
            version_range: None,
            tracks_versions: false,
            batch_versions: Vec::new(),
            first_seen: FirstSeen::default(),
            pinned_charge: None,
        }
    }

    /// Returns the series and row layouts that the last insert added. Call this after every insert.
    pub(crate) fn take_first_seen(&mut self) -> FirstSeen {
        std::mem::take(&mut self.first_seen)
    }

    /// Returns the minimum and maximum version of the inserted batches.
    pub(crate) fn version_range(&self) -> (Version, Version) {
        self.version_range.unwrap_or_default()
    }

    /// Resolves conflicting writes by version from now on. Existing rows count as older than all future rows.
    pub(crate) fn track_versions(&mut self) {
        self.tracks_versions = true;
    }

    /// Returns the minimum and maximum batch version, or `None` if versions are not tracked.
    pub(crate) fn tracked_version_range(&self) -> Option<(Version, Version)> {
        self.version_range.filter(|_| self.tracks_versions)
    }

    /// Enables version tracking and widens the version range to include `version`. Call this if a replay may
    /// deliver a batch or delete with that version again.
    pub(crate) fn expect_version(&mut self, version: Version) {
        self.track_versions();
        self.record_version(version);
    }

    fn record_version(&mut self, version: Version) {
        let (min, max) = self.version_range.unwrap_or((version, version));
        self.version_range = Some((min.min(version), max.max(version)));
    }

    /// Returns the version of a row, which is looked up by the batch number stored after its values. Returns
    /// `None` if the row was inserted before version tracking began.
    fn version_of(&self, layout: &RowLayout, mut values: &[u8]) -> Option<Version> {
        for field in &layout.fields {
            values = &values[value_length(values, field.field_type)?..];
        }
        self.batch_versions.get(take_varint(&mut values)? as usize).copied()
    }

    /// Returns the memory in use in bytes, excluding the active index.
    pub fn bytes(&self) -> u64 {
        let tables = self.batch_versions.capacity() * size_of::<Version>()
            + self.layout_rows.capacity() * size_of::<u64>()
            + self.marker_layouts.allocation_size();
        self.page_bytes + self.lists.bytes() + tables as u64
    }

    pub fn rows(&self) -> u64 {
        self.row_count
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.row_count == 0
    }

    /// Returns the number of series that have rows in this generation.
    pub(crate) fn series_count(&self) -> u64 {
        self.series_count
    }

    /// Returns a range that covers all timestamps, or an empty range if there are no rows. Deletes do not
    /// shrink it.
    pub(crate) fn time_range(&self) -> TimeRange {
        if self.row_count == 0 {
            return TimeRange::new(0, 0);
        }
        TimeRange::new(self.time_min, self.time_max.saturating_add(1))
    }

    /// Returns whether every series of the batch already has values in this generation, and every row layout
    /// has rows.
    pub(crate) fn has_all_series_and_layouts(&self, positions: &BatchPositions) -> bool {
        let has_values = |position| position != NO_POSITION && self.has_values(position);
        let layout_has_rows = |&(layout, _): &(RowLayoutPosition, u32)| self.layout_row_count(layout) > 0;
        positions.layouts.iter().all(layout_has_rows)
            && positions.series.iter().all(|&position| has_values(position))
    }

    /// Returns whether the batches fit even if every row needs a new chunk.
    pub(crate) fn has_capacity_for<'a>(&self, batches: impl IntoIterator<Item = &'a Batch>) -> bool {
        let worst_case_bytes =
            |batch: &Batch| batch.row_count() * (2 * CHUNK_BYTES_MAX) + 2 * batch.plain_len();
        let needed = batches.into_iter().map(|batch| worst_case_bytes(batch) as u64).sum::<u64>();
        self.page_bytes + PAGE_BYTES as u64 + needed <= CACHE_GENERATION_BYTES_MAX
    }

    /// Inserts all rows of a batch without checking field types.
    pub fn insert(&mut self, index: &mut ActiveIndex, batch: &Batch) -> InsertCounts {
        self.insert_filtered(batch, &BatchPositions::resolve(index, batch), TimeFilter::default())
    }

    /// Inserts the rows whose timestamps pass `filter`. Other rows are not counted in the result.
    pub(crate) fn insert_filtered(
        &mut self,
        batch: &Batch,
        positions: &BatchPositions,
        filter: TimeFilter,
    ) -> InsertCounts {
        let version = batch.version();
        self.record_version(version);
        if !self.tracks_versions {
            return self.insert_rows::<false>(batch, positions, filter, 0);
        }
        if self.batch_versions.last() != Some(&version) {
            self.batch_versions.push(version);
        }
        let batch_number = self.batch_versions.len() as u64 - 1;
        self.insert_rows::<true>(batch, positions, filter, batch_number)
    }

    /// Inserts rows, storing `batch_number` in each if `NUMBERED` is set.
    fn insert_rows<const NUMBERED: bool>(
        &mut self,
        batch: &Batch,
        positions: &BatchPositions,
        filter: TimeFilter,
        batch_number: u64,
    ) -> InsertCounts {
        let mut inserted = InsertCounts::default();
        let BatchPositions { series, layouts, marker_layouts, index_len } = positions;
        self.marker_layouts.extend(marker_layouts);
        if self.lists.len() < *index_len {
            self.lists.grow_to(*index_len);
        }
        let mut rows = batch.rows();
        let mut group = [PendingRow::default(); PREFETCH_GROUP_ROWS];
        loop {
            let mut count = 0;
            while count < PREFETCH_GROUP_ROWS {
                let Some(row) = rows.next() else { break };
                if filter.late_until.is_some_and(|until| row.timestamp <= until) != filter.is_late {
                    continue;
                }
                let (layout, values) = layouts[row.layout as usize];
                let position = series[row.series as usize];
                if position == NO_POSITION {
                    inserted.dropped += 1;
                    continue;
                }
                self.lists.prefetch(position);
                prefetch(row.values, READ_AHEAD_BYTES);
                let (timestamp, bytes) = (row.timestamp, row.values);
                group[count] = PendingRow { position, layout, timestamp, values: bytes, value_count: values };
                count += 1;
            }
            let group = &group[..count];
            if group.is_empty() {
                return inserted;
            }
            for pending in group {
                let list = &self.lists[pending.position];
                if let Some(page) = self.pages.get((list.tail >> PAGE_BITS) as usize) {
                    let tail = list.tail as usize & (PAGE_BYTES - 1);
                    let start = tail + list.tail_used as usize;
                    prefetch(page, start);
                    // A row of floats or large integers usually ends in another cache line.
                    prefetch(page, start + ROW_HEADER_MIN + pending.values.len());
                    if pending.timestamp <= list.last_time {
                        // An out-of-order row also updates the chunk header.
                        prefetch(page, tail);
                    }
                }
            }
            for pending in group {
                let PendingRow { position, layout, timestamp, values: bytes, .. } = *pending;
                if self.append::<NUMBERED>(position, layout, timestamp, bytes, batch_number) {
                    inserted.rows += 1;
                    inserted.values += u64::from(pending.value_count);
                } else {
                    inserted.dropped += 1;
                }
            }
        }
    }

    /// Appends one row. Returns false if the generation is full.
    #[inline(always)]
    fn append<const NUMBERED: bool>(
        &mut self,
        position: SeriesIndex,
        layout: RowLayoutPosition,
        timestamp: i64,
        values: &[u8],
        batch_number: u64,
    ) -> bool {
        let values_length = values.len() + if NUMBERED { varints_length([batch_number]) } else { 0 };
        if self.row_count == 0 {
            self.base_time = timestamp;
        }
        // Update the list in place. Building a copy and storing it would stall on store forwarding.
        let mut list = &mut self.lists[position];
        let is_first = list.rows() == 0;
        let mut restarts_deltas = is_first;
        let previous = if is_first { (self.base_time, 0) } else { (list.last_time, list.last_delta) };
        let (mut delta, mut header) = RowHeader::new(layout, timestamp, previous, values_length);
        if list.tail_used as usize + header.length() + values_length > list.tail_bytes as usize {
            let mut extended = *list;
            if !self.add_chunk(&mut extended, ROW_HEADER_MAX + values_length) {
                return false;
            }
            list = &mut self.lists[position];
            *list = extended;
            if list.has_long_tail() {
                restarts_deltas = true;
                (delta, header) = RowHeader::first(layout, timestamp, self.base_time, values_length);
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
            write_varints(row, &mut values_end, [batch_number]);
        }
        list.last_row = list.tail_used;
        list.tail_used += length as u32;
        if is_first || list.rows & ONLY_MARKERS != 0 {
            if !self.marker_layouts.contains(&layout) {
                list.rows &= !ONLY_MARKERS;
                self.first_seen.series.push(position);
            } else if is_first {
                list.rows |= ONLY_MARKERS;
                self.first_seen.marker_series.push(position);
            }
        }
        if is_first {
            self.series_count += 1;
        } else if timestamp <= list.last_time {
            list.rows |= OUT_OF_ORDER;
            if list.has_long_tail() && list.last_row as usize > LONG_HEADER_BYTES {
                extend_tail_span(
                    &mut page[list.tail as usize & (PAGE_BYTES - 1)..],
                    list.last_time,
                    timestamp,
                );
            }
        }
        // The first row's delta is relative to the base time, so it does not predict the next delta.
        list.last_delta = if restarts_deltas { 0 } else { delta };
        list.last_time = timestamp;
        list.rows += 1;
        self.row_count += 1;
        if self.layout_rows.len() <= layout as usize {
            self.layout_rows.resize(layout as usize + 1, 0);
        }
        self.layout_rows[layout as usize] += 1;
        if self.layout_rows[layout as usize] == 1 {
            self.first_seen.layouts.push(layout);
        }
        self.time_min = self.time_min.min(timestamp);
        self.time_max = self.time_max.max(timestamp);
        true
    }

    /// Appends a chunk with space for at least `length` bytes of rows. Returns false if the generation is
    /// full.
    #[inline(never)]
    fn add_chunk(&mut self, list: &mut RowList, length: usize) -> bool {
        let preferred = (2 * list.tail_bytes as usize).clamp(CHUNK_BYTES_MIN, CHUNK_BYTES_MAX);
        let bytes = preferred.max(CHUNK_HEADER_BYTES + length);
        let is_long = bytes >= LONG_CHUNK_BYTES;
        let bytes = if is_long { bytes.max(LONG_HEADER_BYTES + length) } else { bytes };
        let Some(address) = self.allocate(bytes) else { return false };
        let tail_span = self.tail_span(list);
        if is_long {
            let time_max = self.list_time_max(list, tail_span);
            let chunk = self.chunk_mut(address);
            chunk[4..8].copy_from_slice(&LONG_CHUNK_FLAG.to_le_bytes());
            chunk[8..12].copy_from_slice(&list.tail.to_le_bytes());
            chunk[16..24].copy_from_slice(&time_max.to_le_bytes());
            write_span(chunk, (i64::MAX, i64::MIN));
        }
        if list.tail == 0 {
            list.head = address;
        } else {
            self.close_tail(list, tail_span, address);
        }
        list.tail = address;
        list.tail_used = if is_long { LONG_HEADER_BYTES } else { CHUNK_HEADER_BYTES } as u32;
        list.tail_bytes = bytes as u32;
        true
    }

    /// Finalizes the header of a full tail chunk and links it to the chunk at address `next`. `span` is the
    /// tail's minimum and maximum timestamp, or `None` for a short chunk.
    fn close_tail(&mut self, list: &RowList, span: Option<(i64, i64)>, next: u32) {
        let used = list.tail_used;
        let chunk = self.chunk_mut(list.tail);
        chunk[0..4].copy_from_slice(&next.to_le_bytes());
        match span {
            None => chunk[4..8].copy_from_slice(&used.to_le_bytes()),
            Some((min, max)) => {
                chunk[4..8].copy_from_slice(&(used | LONG_CHUNK_FLAG).to_le_bytes());
                write_span(chunk, (min, max));
            }
        }
    }

    /// Allocates `bytes` zeroed bytes within one page and returns their address, which is never 0. Returns
    /// `None` if the generation is full.
    fn allocate(&mut self, bytes: usize) -> Option<u32> {
        let fits = self.pages.last().is_some_and(|page| self.page_used + bytes <= page.len());
        if !fits {
            if self.pages.is_empty() {
                // Page 0 stays empty, so that no address is 0.
                self.pages.push(Vec::new());
            }
            // The first pages are short, to keep small shards small. A page larger than `PAGE_BYTES` holds a
            // single chunk at offset 0, so offsets always fit in `PAGE_BITS`.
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

    /// Returns the number of rows with this row layout, including duplicate timestamps.
    pub(crate) fn layout_row_count(&self, layout: RowLayoutPosition) -> u64 {
        self.layout_rows.get(layout as usize).copied().unwrap_or(0)
    }

    /// Returns the number of rows of a series, including duplicate timestamps.
    #[inline]
    pub(crate) fn row_count(&self, position: SeriesIndex) -> usize {
        self.lists.get(position).map_or(0, RowList::rows)
    }

    /// Returns whether a series has a row that is not a marker.
    #[inline]
    pub(crate) fn has_values(&self, position: SeriesIndex) -> bool {
        self.lists.get(position).is_some_and(|list| list.rows() > 0 && list.rows & ONLY_MARKERS == 0)
    }

    /// Switches this generation from index `from` to index `to`, adding to `to` every series that has rows.
    /// `to` must have the same row layouts as `from` and no series.
    pub(crate) fn move_to(&mut self, from: &ActiveIndex, to: &mut ActiveIndex) {
        let mut lists = RowLists::default();
        for (position, list) in self.lists.iter().enumerate() {
            if list.rows() == 0 {
                continue;
            }
            let position = position as SeriesIndex;
            let new_position = to.find_or_insert(from.hash(position), from.key(position));
            debug_assert_eq!(
                new_position,
                Some(lists.len() as SeriesIndex),
                "BUG: the target index was not empty"
            );
            lists.push(*list);
        }
        self.lists = lists;
    }
}

#[cfg(test)]
mod read_tests;
#[cfg(test)]
mod tests;
