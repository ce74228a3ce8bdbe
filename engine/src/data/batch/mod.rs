//! Write batches. Messages between cores, the WAL, replication and hints all use the same encoding, which is
//! specified in docs/internals/formats/batch.md. A *row layout* is a measurement plus the ordered list of
//! fields that a row has.
//!
//! [`BatchBuilder`] builds a batch point by point. [`Batch::from_bytes`] validates all lengths once, so
//! reading a [`Batch`] cannot fail. Series keys are prefix-compressed and rows are delta-encoded, so both
//! must be read sequentially.

mod builder;
mod compression;

use tidemark_model::FieldType;
use tidemark_model::point::value_length;
use tidemark_model::varint::{take_varint, take_varints, unzigzag};

use super::coverage::{Span, Stream};
use super::versions::Version;
use crate::limits::KEY_BYTES_MAX;

pub use builder::BatchBuilder;
pub(crate) use builder::shared_prefix;

/// Size of the header in bytes.
pub(crate) const HEADER_BYTES: usize = 48;
const MAGIC: u16 = 0x4254;
const FORMAT: u8 = 2;
/// The format of a replicated batch, which has a trailer with its stream's process and its span's start.
const FORMAT_REPLICATED: u8 = 3;
const TRAILER_BYTES: usize = 16;
/// Header flag: rows whose field types conflict with the shard group's existing types have been removed.
const TYPES_CHECKED: u8 = 1;
/// Header flag: the tables are one LZ4 block.
const COMPRESSED: u8 = 2;
/// Minimum size of a series entry: the hash, the shared prefix length and the suffix length.
const SERIES_BYTES_MIN: usize = 8 + 2;

/// Describes the malformed part of a batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BatchError(pub &'static str);

impl std::fmt::Display for BatchError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "malformed batch: {}", self.0)
    }
}

impl std::error::Error for BatchError {}

/// A validated batch: the encoded bytes and the offsets of its tables.
#[derive(Debug, Clone)]
pub struct Batch {
    bytes: Vec<u8>,
    /// If `bytes` is compressed, the tables at their offsets in a plain batch. Its other bytes are unused.
    expanded: Option<Vec<u8>>,
    /// Offset of each row layout entry.
    layout_offsets: Vec<u32>,
    /// Offset of the first row.
    rows_at: u32,
    /// Minimum and maximum timestamp, or `EMPTY_TIME_SPAN` if there are no rows.
    time_span: (i64, i64),
}

/// A row layout in a batch: a measurement and the ordered list of fields that a row has.
#[derive(Debug, Clone, Copy)]
pub struct RowLayoutRef<'a> {
    bytes: &'a [u8],
}

/// One row of a batch.
#[derive(Debug, Clone, Copy)]
pub struct RowRef<'a> {
    /// Position in the series table.
    pub series: u32,
    /// Position in the row layout table.
    pub layout: u32,
    pub timestamp: i64,
    /// The encoded values, in the row layout's field order.
    pub values: &'a [u8],
}

impl Batch {
    /// Validates `bytes`, which must contain exactly one batch, and takes ownership of them.
    pub fn from_bytes(bytes: Vec<u8>) -> Result<Self, BatchError> {
        let header = Header::read(&bytes)?;
        if header.length as usize != bytes.len() {
            return Err(BatchError("batch length does not match its header"));
        }
        let series_at = HEADER_BYTES;
        let layouts_at = series_at + header.series_bytes as usize;
        let rows_at = layouts_at + header.layout_bytes as usize;
        let expanded = match bytes[3] & COMPRESSED {
            0 if HEADER_BYTES + header.table_bytes() + trailer_length(&bytes) == bytes.len() => None,
            0 => return Err(BatchError("table sizes do not add up to the batch length")),
            _ => Some(compression::expand(&bytes, &header)?),
        };
        let plain = expanded.as_ref().unwrap_or(&bytes);
        check_series(&plain[series_at..layouts_at], header.series)?;
        let mut at = layouts_at;
        let mut layouts = Vec::with_capacity((header.layouts as usize).min(plain.len() / 4 + 1));
        for _ in 0..header.layouts {
            layouts.push(at as u32);
            at = check_layout(plain, at, rows_at)?;
        }
        if at != rows_at {
            return Err(BatchError("row layout table has the wrong length"));
        }
        let (rows_at, time_span) = (rows_at as u32, EMPTY_TIME_SPAN);
        let mut batch = Self { bytes, expanded, layout_offsets: layouts, rows_at, time_span };
        batch.time_span = batch.check_rows(&header)?;
        if batch.span().is_some_and(|span| span.start >= span.end) {
            return Err(BatchError("batch is older than its predecessor"));
        }
        Ok(batch)
    }

    /// Validates the rows and returns their minimum and maximum timestamp.
    fn check_rows(&self, header: &Header) -> Result<(i64, i64), BatchError> {
        let mut rest = self.row_bytes();
        let (mut previous, mut times) = (RowBase::default(), EMPTY_TIME_SPAN);
        // Consecutive rows usually share a row layout, so cache the properties of the last one.
        let (mut last_layout, mut fixed_length, mut integer_fields) = (u32::MAX, None, None);
        for _ in 0..header.rows {
            let (row, after) = take_row(rest, &mut previous).ok_or(BatchError("invalid row"))?;
            if row.series >= header.series || row.layout as usize >= self.layout_offsets.len() {
                return Err(BatchError("row refers to an unknown series or row layout"));
            }
            if row.layout != last_layout {
                (last_layout, fixed_length) = (row.layout, fixed_values_length(self.layout(row.layout)));
                integer_fields = field_count_if_all_integers(self.layout(row.layout));
            }
            let is_valid = fixed_length == Some(row.values.len())
                || integer_fields.is_some_and(|count| are_integers(row.values, count));
            if !is_valid {
                check_values(self.layout(row.layout), row.values)?;
            }
            times = extend_time_span(times, row.timestamp);
            rest = after;
        }
        if !rest.is_empty() {
            return Err(BatchError("trailing bytes after the last row"));
        }
        Ok(times)
    }

    /// Returns the encoded form, which may be compressed. Its length therefore says neither how much the
    /// batch contains nor how much memory it holds.
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the length without compression.
    pub fn plain_len(&self) -> usize {
        self.rows_at as usize + le_u32(&self.bytes, 44) as usize + trailer_length(&self.bytes)
    }

    /// Returns the length of all forms that the batch holds.
    pub fn memory_bytes(&self) -> usize {
        self.plain_len() + self.expanded.as_ref().map_or(0, |_| self.bytes.len())
    }

    /// Returns the bytes that the offsets of the tables refer to.
    #[inline]
    fn plain(&self) -> &[u8] {
        self.expanded.as_ref().unwrap_or(&self.bytes)
    }

    pub fn into_bytes(self) -> Vec<u8> {
        self.bytes
    }

    /// Returns whether the coordinator has already removed rows with field type conflicts. If so, replicas
    /// accept the whole batch.
    pub fn are_types_checked(&self) -> bool {
        self.bytes[3] & TYPES_CHECKED != 0
    }

    pub fn mark_types_checked(&mut self) {
        self.bytes[3] |= TYPES_CHECKED;
    }

    /// Returns a copy without the rows whose layout is marked in `rejected`, and without series and
    /// layouts that become unused.
    pub(crate) fn without_layouts(&self, rejected: &[bool]) -> Self {
        let (keys, mut builder) = (self.series().decode_all(), BatchBuilder::new());
        let (mut series, mut layouts) = (vec![None; self.series_count()], vec![None; self.layout_count()]);
        for row in self.rows().filter(|row| !rejected[row.layout as usize]) {
            let series = *series[row.series as usize].get_or_insert_with(|| {
                let (hash, key) = keys.get(row.series);
                builder.add_series(hash, key)
            });
            let layout = *layouts[row.layout as usize].get_or_insert_with(|| {
                let layout = self.layout(row.layout);
                let fields: Vec<_> = layout.fields().collect();
                builder.add_layout(layout.measurement(), fields.into_iter())
            });
            builder.add_row(series, layout, row.timestamp, row.values);
        }
        let Version { timestamp, issuer } = self.version();
        builder.finish(timestamp, issuer)
    }

    /// Returns the version. The higher version wins a conflict.
    pub fn version(&self) -> Version {
        Version::new(le_u64(&self.bytes, 8), le_u64(&self.bytes, 16))
    }

    /// Sets the version. The batch must not have been stored or sent yet.
    pub fn set_version(&mut self, Version { timestamp, issuer }: Version) {
        self.bytes[8..16].copy_from_slice(&timestamp.to_le_bytes());
        self.bytes[16..24].copy_from_slice(&issuer.to_le_bytes());
    }

    /// Returns what this batch adds to a replica's coverage, or `None` if it belongs to no stream.
    pub fn span(&self) -> Option<Span> {
        let Version { timestamp, issuer } = self.version();
        let at = (trailer_length(&self.bytes) > 0).then(|| self.bytes.len() - TRAILER_BYTES)?;
        let stream = Stream { issuer, process: le_u64(&self.bytes, at) };
        Some(Span { stream, start: le_u64(&self.bytes, at + 8), end: timestamp.saturating_add(1) })
    }

    /// Sets the version and the stream to those of `span`. The batch must not have been stored or sent yet.
    pub fn set_span(&mut self, span: Span) {
        self.set_version(Version::new(span.end - 1, span.stream.issuer));
        self.bytes.truncate(self.bytes.len() - trailer_length(&self.bytes));
        self.bytes.reserve_exact(TRAILER_BYTES);
        self.bytes.extend_from_slice(&span.stream.process.to_le_bytes());
        self.bytes.extend_from_slice(&span.start.to_le_bytes());
        self.bytes[2] = FORMAT_REPLICATED;
        self.update_length();
    }

    fn update_length(&mut self) {
        let length = self.bytes.len() as u32;
        self.bytes[4..8].copy_from_slice(&length.to_le_bytes());
    }

    /// Reads the version of an encoded batch without validating it. Returns `None` if `bytes` is shorter than
    /// a header.
    pub fn peek_version(bytes: &[u8]) -> Option<Version> {
        (bytes.len() >= HEADER_BYTES).then(|| Version::new(le_u64(bytes, 8), le_u64(bytes, 16)))
    }

    pub fn series_count(&self) -> usize {
        le_u32(&self.bytes, 24) as usize
    }

    pub fn layout_count(&self) -> usize {
        self.layout_offsets.len()
    }

    pub fn row_count(&self) -> usize {
        le_u32(&self.bytes, 32) as usize
    }

    /// Returns the minimum and maximum timestamp, or `(i64::MAX, i64::MIN)` if there are no rows.
    pub fn times(&self) -> (i64, i64) {
        self.time_span
    }

    /// Returns a reader over the series table, in position order.
    pub fn series(&self) -> SeriesTable<'_> {
        let length = le_u32(&self.bytes, 36) as usize;
        SeriesTable { rest: &self.plain()[HEADER_BYTES..HEADER_BYTES + length] }
    }

    pub fn layout(&self, position: u32) -> RowLayoutRef<'_> {
        RowLayoutRef {
            bytes: &self.plain()[self.layout_offsets[position as usize] as usize..self.rows_at as usize],
        }
    }

    /// Iterates over the rows in arrival order.
    pub fn rows(&self) -> Rows<'_> {
        Rows { rest: self.row_bytes(), previous: RowBase::default() }
    }

    fn row_bytes(&self) -> &[u8] {
        &self.plain()[self.rows_at as usize..][..le_u32(&self.bytes, 44) as usize]
    }
}

/// A sequential reader over a batch's prefix-compressed series table. See [`Batch::series`].
#[derive(Debug, Clone)]
pub struct SeriesTable<'a> {
    rest: &'a [u8],
}

/// A batch's decompressed series keys, for random access. See [`SeriesTable::decode_all`].
#[derive(Debug, Default)]
pub struct SeriesKeys {
    keys: Vec<u8>,
    /// Each series' hash and the end offset of its key.
    ends: Vec<(u64, usize)>,
}

impl SeriesKeys {
    /// Returns the hash and canonical key of the series at `position`.
    pub fn get(&self, position: u32) -> (u64, &[u8]) {
        let at = position as usize;
        let start = at.checked_sub(1).map_or(0, |previous| self.ends[previous].1);
        let (hash, end) = self.ends[at];
        (hash, &self.keys[start..end])
    }
}

impl<'a> SeriesTable<'a> {
    /// Decompresses all remaining keys for random access.
    pub fn decode_all(mut self) -> SeriesKeys {
        let (mut decoded, mut previous_start) = (SeriesKeys::default(), 0);
        loop {
            let start = decoded.keys.len();
            let Some(hash) = self.next_into(&mut decoded.keys, previous_start) else { return decoded };
            previous_start = start;
            decoded.ends.push((hash, decoded.keys.len()));
        }
    }

    /// Advances `key` to the next series' key and returns its hash. `key` must hold the previous key, or be
    /// empty on the first call.
    #[inline]
    #[cfg(test)]
    pub(crate) fn next(&mut self, key: &mut Vec<u8>) -> Option<u64> {
        let (hash, shared, rest) = self.next_entry()?;
        key.truncate(shared);
        key.extend_from_slice(rest);
        Some(hash)
    }

    /// Appends the next series' key to `arena` and returns its hash. The previous key must start at offset
    /// `previous` in `arena`.
    #[inline]
    pub(crate) fn next_into(&mut self, arena: &mut Vec<u8>, previous: usize) -> Option<u64> {
        let (hash, shared, rest) = self.next_entry()?;
        arena.reserve(shared + rest.len());
        arena.extend_from_within(previous..previous + shared);
        arena.extend_from_slice(rest);
        Some(hash)
    }

    /// Returns the next series' hash, the length of the prefix shared with the previous key, and the key's
    /// suffix.
    #[inline(always)]
    pub(crate) fn next_entry(&mut self) -> Option<(u64, usize, &'a [u8])> {
        let (hash, rest) = self.rest.split_first_chunk::<8>()?;
        let mut rest = rest;
        let [shared, length] = take_varints(&mut rest)?;
        let (suffix, rest) = rest.split_at_checked(length as usize)?;
        self.rest = rest;
        Some((u64::from_le_bytes(*hash), shared as usize, suffix))
    }
}

/// Returns the size of the trailer of a batch whose header is valid.
fn trailer_length(bytes: &[u8]) -> usize {
    if bytes[2] == FORMAT_REPLICATED { TRAILER_BYTES } else { 0 }
}

const EMPTY_TIME_SPAN: (i64, i64) = (i64::MAX, i64::MIN);

#[inline]
fn extend_time_span((min, max): (i64, i64), timestamp: i64) -> (i64, i64) {
    (min.min(timestamp), max.max(timestamp))
}

/// The state from the previous row that the next row is delta-encoded against.
#[derive(Debug, Clone, Copy, Default)]
struct RowBase {
    /// The previous row's series position plus one, so that consecutive series have a delta of 0.
    series: u32,
    timestamp: i64,
}

/// Decodes the first row of `bytes` and returns it with the remaining bytes. Returns `None` if the row is
/// truncated or malformed.
#[inline(always)]
fn take_row<'a>(mut bytes: &'a [u8], previous: &mut RowBase) -> Option<(RowRef<'a>, &'a [u8])> {
    let [series_delta, layout, time_delta, length] = take_varints(&mut bytes)?;
    let series = u32::try_from(i64::from(previous.series).checked_add(unzigzag(series_delta))?).ok()?;
    let layout = u32::try_from(layout).ok()?;
    let timestamp = previous.timestamp.wrapping_add(unzigzag(time_delta));
    let (values, rest) = bytes.split_at_checked(usize::try_from(length).ok()?)?;
    *previous = RowBase { series: series.wrapping_add(1), timestamp };
    Some((RowRef { series, layout, timestamp, values }, rest))
}

/// An iterator over a batch's rows. See [`Batch::rows`].
#[derive(Debug, Clone)]
pub struct Rows<'a> {
    rest: &'a [u8],
    previous: RowBase,
}

impl<'a> Iterator for Rows<'a> {
    type Item = RowRef<'a>;

    #[inline]
    fn next(&mut self) -> Option<RowRef<'a>> {
        let (row, rest) = take_row(self.rest, &mut self.previous)?;
        self.rest = rest;
        Some(row)
    }
}

impl<'a> RowLayoutRef<'a> {
    /// Returns the unescaped measurement name.
    pub fn measurement(&self) -> &'a [u8] {
        let length = le_u16(self.bytes, 0) as usize;
        &self.bytes[2..2 + length]
    }

    pub(crate) fn field_count(&self) -> usize {
        le_u16(self.bytes, 2 + le_u16(self.bytes, 0) as usize) as usize
    }

    /// Iterates over the field types and names, in value order.
    pub fn fields(&self) -> impl Iterator<Item = (FieldType, &'a [u8])> + use<'a> {
        let bytes = self.bytes;
        let mut at = 4 + le_u16(bytes, 0) as usize;
        (0..self.field_count()).map(move |_| {
            let field_type =
                FieldType::from_byte(bytes[at]).expect("BUG: invalid field type in a validated batch");
            let length = le_u16(bytes, at + 1) as usize;
            let name = &bytes[at + 3..at + 3 + length];
            at += 3 + length;
            (field_type, name)
        })
    }
}

/// Returns the HLC timestamp and row count of an encoded batch, reading only its header.
pub fn peek_header(batch: &[u8]) -> Option<(u64, u64)> {
    Header::read(batch).ok().map(|header| (le_u64(batch, 8), u64::from(header.rows)))
}

/// Returns the length that an encoded batch has without compression, reading only its header.
pub fn peek_plain_len(batch: &[u8]) -> Option<usize> {
    Header::read(batch).ok().map(|header| HEADER_BYTES + header.table_bytes() + trailer_length(batch))
}

/// Returns the row layout's field count if all of its fields are integers.
fn field_count_if_all_integers(layout: RowLayoutRef<'_>) -> Option<usize> {
    let mut types = layout.fields().map(|(field_type, _)| field_type);
    let are_integers = types.all(|field_type| matches!(field_type, FieldType::Integer | FieldType::Unsigned));
    are_integers.then(|| layout.fields().count())
}

/// Quickly checks that `values` is exactly `count` varints. May return false for valid input with long
/// varints.
fn are_integers(values: &[u8], count: usize) -> bool {
    let is_end = |byte: &u8| *byte < 0x80;
    // Each varint takes at least one byte, so with at most 8 extra bytes none is longer than nine bytes and
    // none can overflow a `u64`.
    values.len() <= count + 8
        && values.last().is_some_and(is_end)
        && values.iter().filter(|byte| is_end(byte)).count() == count
}

/// The sizes stored in a batch header. `length` is the size of the whole batch in bytes. `series`, `layouts`
/// and `rows` are entry counts, and the `_bytes` fields are the sizes of the corresponding tables.
struct Header {
    length: u32,
    series: u32,
    layouts: u32,
    rows: u32,
    series_bytes: u32,
    layout_bytes: u32,
    row_bytes: u32,
}

impl Header {
    fn read(bytes: &[u8]) -> Result<Self, BatchError> {
        if bytes.len() < HEADER_BYTES {
            return Err(BatchError("truncated header"));
        }
        if le_u16(bytes, 0) != MAGIC {
            return Err(BatchError("invalid magic number"));
        }
        if ![FORMAT, FORMAT_REPLICATED].contains(&bytes[2]) || bytes[3] & !(TYPES_CHECKED | COMPRESSED) != 0 {
            return Err(BatchError("unknown format"));
        }
        let at = |offset| le_u32(bytes, offset);
        Ok(Self {
            length: at(4),
            series: at(24),
            layouts: at(28),
            rows: at(32),
            series_bytes: at(36),
            layout_bytes: at(40),
            row_bytes: at(44),
        })
    }

    /// Returns the size of the three tables without compression.
    fn table_bytes(&self) -> usize {
        self.series_bytes as usize + self.layout_bytes as usize + self.row_bytes as usize
    }

    fn to_bytes(&self, hlc_timestamp: u64, node: u64) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        bytes[..2].copy_from_slice(&MAGIC.to_le_bytes());
        bytes[2] = FORMAT;
        bytes[4..8].copy_from_slice(&self.length.to_le_bytes());
        bytes[8..16].copy_from_slice(&hlc_timestamp.to_le_bytes());
        bytes[16..24].copy_from_slice(&node.to_le_bytes());
        let counts =
            [self.series, self.layouts, self.rows, self.series_bytes, self.layout_bytes, self.row_bytes];
        for (out, count) in bytes[24..].as_chunks_mut().0.iter_mut().zip(counts) {
            *out = count.to_le_bytes();
        }
        bytes
    }
}

/// Validates that a series table has exactly `count` entries.
fn check_series(mut bytes: &[u8], count: u32) -> Result<(), BatchError> {
    if count as usize > bytes.len() / SERIES_BYTES_MIN {
        return Err(BatchError("series count exceeds the series table size"));
    }
    let mut key_length = 0;
    for _ in 0..count {
        let mut rest = bytes.get(8..).ok_or(BatchError("truncated series entry"))?;
        let shared = take_varint(&mut rest).filter(|shared| *shared <= key_length);
        let shared = shared.ok_or(BatchError("invalid series key prefix length"))?;
        let length = take_varint(&mut rest).filter(|length| *length <= rest.len() as u64);
        let length = length.ok_or(BatchError("invalid series key length"))?;
        key_length = shared + length;
        // Prefix compression lets a few bytes represent a long key, so limit the expanded size of untrusted
        // input.
        if key_length > KEY_BYTES_MAX as u64 {
            return Err(BatchError("series key is too long"));
        }
        bytes = &rest[length as usize..];
    }
    if bytes.is_empty() { Ok(()) } else { Err(BatchError("series table has trailing bytes")) }
}

/// Validates the row layout at offset `at` and returns the offset of the next one.
fn check_layout(bytes: &[u8], at: usize, end: usize) -> Result<usize, BatchError> {
    let truncated = BatchError("truncated row layout");
    let u16_at = |at: usize| (at + 2 <= end).then(|| le_u16(bytes, at) as usize).ok_or(truncated.clone());
    let mut at = at + 2 + u16_at(at)?;
    let fields = u16_at(at)?;
    at += 2;
    for _ in 0..fields {
        if at >= end || FieldType::from_byte(bytes[at]).is_none() {
            return Err(BatchError("missing or unknown field type"));
        }
        at += 3 + u16_at(at + 1)?;
    }
    if at > end { Err(truncated) } else { Ok(at) }
}

/// Returns the encoded size of a row's values if it is fixed for this row layout.
fn fixed_values_length(layout: RowLayoutRef<'_>) -> Option<usize> {
    layout.fields().try_fold(0, |sum, (field_type, _)| match field_type {
        FieldType::Float => Some(sum + 8),
        FieldType::Boolean => Some(sum + 1),
        FieldType::Integer | FieldType::Unsigned | FieldType::String => None,
    })
}

fn check_values(layout: RowLayoutRef<'_>, mut values: &[u8]) -> Result<(), BatchError> {
    for (field_type, _) in layout.fields() {
        let length = value_length(values, field_type).ok_or(BatchError("invalid field value"))?;
        values = &values[length..];
    }
    if values.is_empty() { Ok(()) } else { Err(BatchError("trailing bytes after a row's values")) }
}

#[inline]
fn le_u16(bytes: &[u8], at: usize) -> u16 {
    u16::from_le_bytes([bytes[at], bytes[at + 1]])
}

#[inline]
pub(crate) fn le_u32(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("BUG: slice is not 4 bytes long"))
}

#[inline]
pub(crate) fn le_u64(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("BUG: slice is not 8 bytes long"))
}

#[cfg(test)]
mod tests;
