//! THE batch: the same bytes for mailbox, WAL, peer and hint. Drawn in docs/formats/batch.md.
//!
//! [`BatchBuilder`] makes one, point by point; [`Batch`] is the validated bytes, and reading it cannot fail: all
//! lengths are checked once, in [`Batch::from_bytes`]. Series and rows are told by their difference to the one before, so
//! they are read in order only.

mod builder;
mod values;

pub use builder::{BatchBuilder, shared_prefix};
pub use values::{copy_values, put_value, take_value, value_length};

use super::field::FieldType;
use super::varint::{take_varint, take_varints, unzigzag};
use super::versions::Version;
use crate::index::active::KEY_BYTES_MAX;

/// Bytes of the header.
pub const HEADER_BYTES: usize = 48;
const MAGIC: u16 = 0x4254;
const FORMAT: u8 = 2;
/// Flag: no row has a field of another type than the one that was decided.
const CHECKED: u8 = 1;
/// Least bytes of a series before its key: hash, and the two lengths of the key.
const SERIES_BYTES_MIN: usize = 8 + 2;

/// Why bytes are not a batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BatchError(pub &'static str);

impl std::fmt::Display for BatchError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "malformed batch: {}", self.0)
    }
}

impl std::error::Error for BatchError {}

/// A validated batch: owned bytes and where its tables stand.
#[derive(Debug, Clone)]
pub struct Batch {
    bytes: Vec<u8>,
    /// Offset of each shape entry.
    shapes: Vec<u32>,
    rows_at: u32,
    times: (i64, i64),
}

/// One shape of a batch: a measurement and the fields of its rows, in order.
#[derive(Debug, Clone, Copy)]
pub struct ShapeRef<'a> {
    bytes: &'a [u8],
}

/// One row of a batch.
#[derive(Debug, Clone, Copy)]
pub struct RowRef<'a> {
    /// Position in the series table.
    pub series: u32,
    /// Position in the shape table.
    pub shape: u32,
    pub timestamp: i64,
    /// The values' bytes, in the order of the shape.
    pub values: &'a [u8],
}

impl Batch {
    /// Checks every length and takes the bytes over. Accepts exactly one batch, with nothing after it.
    pub fn from_bytes(bytes: Vec<u8>) -> Result<Self, BatchError> {
        let header = Header::read(&bytes)?;
        if header.length as usize != bytes.len() {
            return Err(BatchError("length"));
        }
        let series_at = HEADER_BYTES;
        let shapes_at = series_at + header.series_bytes as usize;
        let rows_at = shapes_at + header.shape_bytes as usize;
        if rows_at + header.row_bytes as usize != bytes.len() {
            return Err(BatchError("tables do not fill the batch"));
        }
        check_series(&bytes[series_at..shapes_at], header.series)?;
        let mut at = shapes_at;
        let mut shapes = Vec::with_capacity((header.shapes as usize).min(bytes.len() / 4 + 1));
        for _ in 0..header.shapes {
            shapes.push(at as u32);
            at = check_shape(&bytes, at, rows_at)?;
        }
        if at != rows_at {
            return Err(BatchError("shape table"));
        }
        let mut batch = Self { bytes, shapes, rows_at: rows_at as u32, times: NO_TIMES };
        batch.times = batch.check_rows(&header)?;
        Ok(batch)
    }

    /// The [`times`](Self::times) of the rows.
    fn check_rows(&self, header: &Header) -> Result<(i64, i64), BatchError> {
        let mut rest = &self.bytes[self.rows_at as usize..];
        let (mut before, mut times) = (RowStart::default(), NO_TIMES);
        // Rows of one shape mostly follow each other: whether its values always have the same length is looked up once.
        let (mut last_shape, mut fixed_length, mut integers) = (u32::MAX, None, None);
        for _ in 0..header.rows {
            let (row, after) = take_row(rest, &mut before).ok_or(BatchError("row"))?;
            if row.series >= header.series || row.shape as usize >= self.shapes.len() {
                return Err(BatchError("row reference"));
            }
            if row.shape != last_shape {
                (last_shape, fixed_length) = (row.shape, values_length(self.shape(row.shape)));
                integers = integer_count(self.shape(row.shape));
            }
            let is_sound = fixed_length == Some(row.values.len())
                || integers.is_some_and(|count| are_integers(row.values, count));
            if !is_sound {
                check_values(self.shape(row.shape), row.values)?;
            }
            times = with_time(times, row.timestamp);
            rest = after;
        }
        if !rest.is_empty() {
            return Err(BatchError("rows"));
        }
        Ok(times)
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub fn into_bytes(self) -> Vec<u8> {
        self.bytes
    }

    /// Whether whoever made it has left out rows of wrong types: owners then take all of it.
    pub fn is_checked(&self) -> bool {
        self.bytes[3] & CHECKED != 0
    }

    pub fn set_checked(&mut self) {
        self.bytes[3] |= CHECKED;
    }

    /// The batch without the rows of the shapes marked, and without what only those needed.
    pub fn without(&self, refused: &[bool]) -> Self {
        let (keys, mut builder) = (self.series().whole(), BatchBuilder::new());
        let (mut series, mut shapes) = (vec![None; self.series_count()], vec![None; self.shape_count()]);
        for row in self.rows().filter(|row| !refused[row.shape as usize]) {
            let series = *series[row.series as usize].get_or_insert_with(|| {
                let (hash, key) = keys.get(row.series);
                builder.add_series(hash, key)
            });
            let shape = *shapes[row.shape as usize].get_or_insert_with(|| {
                let shape = self.shape(row.shape);
                let fields: Vec<_> = shape.fields().collect();
                builder.add_shape(shape.measurement(), fields.into_iter())
            });
            builder.add_row(series, shape, row.timestamp, row.values);
        }
        let (version, node) = self.version();
        builder.finish(version, node)
    }

    /// (hybrid clock, node): the greater wins.
    pub fn version(&self) -> Version {
        (le_u64(&self.bytes, 8), le_u64(&self.bytes, 16))
    }

    /// Of a batch that nobody has seen yet.
    pub fn set_version(&mut self, (clock, node): Version) {
        self.bytes[8..16].copy_from_slice(&clock.to_le_bytes());
        self.bytes[16..24].copy_from_slice(&node.to_le_bytes());
    }

    /// The version of a batch that is not read otherwise; `None` when the bytes are too short for one.
    pub fn version_of(bytes: &[u8]) -> Option<Version> {
        (bytes.len() >= HEADER_BYTES).then(|| (le_u64(bytes, 8), le_u64(bytes, 16)))
    }

    pub fn series_count(&self) -> usize {
        le_u32(&self.bytes, 24) as usize
    }

    pub fn shape_count(&self) -> usize {
        self.shapes.len()
    }

    pub fn row_count(&self) -> usize {
        le_u32(&self.bytes, 32) as usize
    }

    /// The least and the greatest timestamp; without rows the first is greater.
    pub fn times(&self) -> (i64, i64) {
        self.times
    }

    /// The series in the order of their positions.
    pub fn series(&self) -> SeriesTable<'_> {
        let length = le_u32(&self.bytes, 36) as usize;
        SeriesTable { rest: &self.bytes[HEADER_BYTES..HEADER_BYTES + length] }
    }

    pub fn shape(&self, position: u32) -> ShapeRef<'_> {
        ShapeRef { bytes: &self.bytes[self.shapes[position as usize] as usize..self.rows_at as usize] }
    }

    /// The rows in arrival order.
    pub fn rows(&self) -> Rows<'_> {
        Rows { rest: &self.bytes[self.rows_at as usize..], before: RowStart::default() }
    }
}

/// See [`Batch::series`].
#[derive(Debug, Clone)]
pub struct SeriesTable<'a> {
    rest: &'a [u8],
}

/// The series of a batch side by side; see [`SeriesTable::whole`].
#[derive(Debug, Default)]
pub struct SeriesKeys {
    keys: Vec<u8>,
    /// Hash, and where the key ends.
    ends: Vec<(u64, usize)>,
}

impl SeriesKeys {
    /// Hash and canonical key of the series at a position of the table.
    pub fn get(&self, position: u32) -> (u64, &[u8]) {
        let at = position as usize;
        let start = at.checked_sub(1).map_or(0, |before| self.ends[before].1);
        let (hash, end) = self.ends[at];
        (hash, &self.keys[start..end])
    }
}

impl<'a> SeriesTable<'a> {
    /// All of the rest, for those that do not read it in order.
    pub fn whole(mut self) -> SeriesKeys {
        let (mut all, mut last) = (SeriesKeys::default(), 0);
        loop {
            let start = all.keys.len();
            let Some(hash) = self.next_into(&mut all.keys, last) else { return all };
            last = start;
            all.ends.push((hash, all.keys.len()));
        }
    }

    /// Brings `key` from the canonical key of the series before (empty before the first) to that of the next; its hash.
    #[inline]
    pub fn next(&mut self, key: &mut Vec<u8>) -> Option<u64> {
        let (hash, shared, rest) = self.take()?;
        key.truncate(shared);
        key.extend_from_slice(rest);
        Some(hash)
    }

    /// As [`Self::next`], with the key appended to the keys in `arena`, the one before standing at `before..`.
    #[inline]
    pub fn next_into(&mut self, arena: &mut Vec<u8>, before: usize) -> Option<u64> {
        let (hash, shared, rest) = self.take()?;
        arena.reserve(shared + rest.len());
        arena.extend_from_within(before..before + shared);
        arena.extend_from_slice(rest);
        Some(hash)
    }

    /// Hash, length of what the key has in common with the one before, and the rest of the key of the next series.
    #[inline(always)]
    pub fn take(&mut self) -> Option<(u64, usize, &'a [u8])> {
        let (hash, rest) = self.rest.split_first_chunk::<8>()?;
        let mut rest = rest;
        let [shared, length] = take_varints(&mut rest)?;
        let (key, rest) = rest.split_at_checked(length as usize)?;
        self.rest = rest;
        Some((u64::from_le_bytes(*hash), shared as usize, key))
    }
}

const NO_TIMES: (i64, i64) = (i64::MAX, i64::MIN);

#[inline]
fn with_time((min, max): (i64, i64), timestamp: i64) -> (i64, i64) {
    (min.min(timestamp), max.max(timestamp))
}

/// What a row is told from: the row before.
#[derive(Debug, Clone, Copy, Default)]
struct RowStart {
    /// The position after the series of the row before.
    series: u32,
    timestamp: i64,
}

/// Takes the row at the front of `bytes`; what is left. `None` when it is cut or malformed.
#[inline(always)]
fn take_row<'a>(mut bytes: &'a [u8], before: &mut RowStart) -> Option<(RowRef<'a>, &'a [u8])> {
    let [step, shape, time_step, length] = take_varints(&mut bytes)?;
    let series = u32::try_from(i64::from(before.series).checked_add(unzigzag(step))?).ok()?;
    let shape = u32::try_from(shape).ok()?;
    let timestamp = before.timestamp.wrapping_add(unzigzag(time_step));
    let (values, rest) = bytes.split_at_checked(usize::try_from(length).ok()?)?;
    *before = RowStart { series: series.wrapping_add(1), timestamp };
    Some((RowRef { series, shape, timestamp, values }, rest))
}

/// See [`Batch::rows`].
#[derive(Debug, Clone)]
pub struct Rows<'a> {
    rest: &'a [u8],
    before: RowStart,
}

impl<'a> Iterator for Rows<'a> {
    type Item = RowRef<'a>;

    #[inline]
    fn next(&mut self) -> Option<RowRef<'a>> {
        let (row, rest) = take_row(self.rest, &mut self.before)?;
        self.rest = rest;
        Some(row)
    }
}

impl<'a> ShapeRef<'a> {
    /// The measurement's name, unescaped.
    pub fn measurement(&self) -> &'a [u8] {
        let length = le_u16(self.bytes, 0) as usize;
        &self.bytes[2..2 + length]
    }

    pub fn field_count(&self) -> usize {
        le_u16(self.bytes, 2 + le_u16(self.bytes, 0) as usize) as usize
    }

    /// Types and names of the fields, in the order of the values.
    pub fn fields(&self) -> impl Iterator<Item = (FieldType, &'a [u8])> + use<'a> {
        let bytes = self.bytes;
        let mut at = 4 + le_u16(bytes, 0) as usize;
        (0..self.field_count()).map(move |_| {
            let field_type = FieldType::from_byte(bytes[at]).expect("types are checked when a batch is read");
            let length = le_u16(bytes, at + 1) as usize;
            let name = &bytes[at + 3..at + 3 + length];
            at += 3 + length;
            (field_type, name)
        })
    }
}

/// Version and number of rows of a batch's bytes, for those who only keep them.
pub fn outline(batch: &[u8]) -> Option<(u64, u64)> {
    Header::read(batch).ok().map(|header| (le_u64(batch, 8), u64::from(header.rows)))
}

/// How many fields a shape has, if all are integers.
fn integer_count(shape: ShapeRef<'_>) -> Option<usize> {
    let mut types = shape.fields().map(|(field_type, _)| field_type);
    let are_integers = types.all(|field_type| matches!(field_type, FieldType::Integer | FieldType::Unsigned));
    are_integers.then(|| shape.fields().count())
}

/// Whether the values are so many integers; `false` of some that are very long, too. Looks at all bytes at once.
fn are_integers(values: &[u8], count: usize) -> bool {
    let is_end = |byte: &u8| *byte < 0x80;
    // None of them can be longer than nine bytes then, and those are always sound.
    values.len() <= count + 8
        && values.last().is_some_and(is_end)
        && values.iter().filter(|byte| is_end(byte)).count() == count
}

struct Header {
    length: u32,
    series: u32,
    shapes: u32,
    rows: u32,
    series_bytes: u32,
    shape_bytes: u32,
    row_bytes: u32,
}

impl Header {
    fn read(bytes: &[u8]) -> Result<Self, BatchError> {
        if bytes.len() < HEADER_BYTES {
            return Err(BatchError("shorter than its header"));
        }
        if le_u16(bytes, 0) != MAGIC {
            return Err(BatchError("magic"));
        }
        if bytes[2] != FORMAT || bytes[3] & !CHECKED != 0 {
            return Err(BatchError("unknown format"));
        }
        let at = |offset| le_u32(bytes, offset);
        Ok(Self {
            length: at(4),
            series: at(24),
            shapes: at(28),
            rows: at(32),
            series_bytes: at(36),
            shape_bytes: at(40),
            row_bytes: at(44),
        })
    }

    fn to_bytes(&self, version: u64, node: u64) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        bytes[..2].copy_from_slice(&MAGIC.to_le_bytes());
        bytes[2] = FORMAT;
        bytes[4..8].copy_from_slice(&self.length.to_le_bytes());
        bytes[8..16].copy_from_slice(&version.to_le_bytes());
        bytes[16..24].copy_from_slice(&node.to_le_bytes());
        let counts =
            [self.series, self.shapes, self.rows, self.series_bytes, self.shape_bytes, self.row_bytes];
        for (out, count) in bytes[24..].chunks_exact_mut(4).zip(counts) {
            out.copy_from_slice(&count.to_le_bytes());
        }
        bytes
    }
}

/// Checks a series table: `count` entries and nothing else.
fn check_series(mut bytes: &[u8], count: u32) -> Result<(), BatchError> {
    if count as usize > bytes.len() / SERIES_BYTES_MIN {
        return Err(BatchError("series table"));
    }
    let mut key_length = 0;
    for _ in 0..count {
        let mut rest = bytes.get(8..).ok_or(BatchError("series key"))?;
        let shared = take_varint(&mut rest).filter(|shared| *shared <= key_length);
        let shared = shared.ok_or(BatchError("series key"))?;
        let length = take_varint(&mut rest).filter(|length| *length <= rest.len() as u64);
        let length = length.ok_or(BatchError("series key"))?;
        key_length = shared + length;
        // A few bytes may stand for a long key: a batch from elsewhere must not unfold without bound.
        if key_length > KEY_BYTES_MAX as u64 {
            return Err(BatchError("series key"));
        }
        bytes = &rest[length as usize..];
    }
    if bytes.is_empty() { Ok(()) } else { Err(BatchError("series table")) }
}

/// Checks the shape at `at`; where the next one starts.
fn check_shape(bytes: &[u8], at: usize, end: usize) -> Result<usize, BatchError> {
    let short = BatchError("shape");
    let u16_at = |at: usize| (at + 2 <= end).then(|| le_u16(bytes, at) as usize).ok_or(short.clone());
    let mut at = at + 2 + u16_at(at)?;
    let fields = u16_at(at)?;
    at += 2;
    for _ in 0..fields {
        if at >= end || FieldType::from_byte(bytes[at]).is_none() {
            return Err(BatchError("field type"));
        }
        at += 3 + u16_at(at + 1)?;
    }
    if at > end { Err(short) } else { Ok(at) }
}

/// Bytes of the values of every row of a shape; `None` when they differ.
fn values_length(shape: ShapeRef<'_>) -> Option<usize> {
    shape.fields().try_fold(0, |sum, (field_type, _)| match field_type {
        FieldType::Float => Some(sum + 8),
        FieldType::Boolean => Some(sum + 1),
        FieldType::Integer | FieldType::Unsigned | FieldType::String => None,
    })
}

fn check_values(shape: ShapeRef<'_>, mut values: &[u8]) -> Result<(), BatchError> {
    for (field_type, _) in shape.fields() {
        let length = value_length(values, field_type).ok_or(BatchError("value"))?;
        values = &values[length..];
    }
    if values.is_empty() { Ok(()) } else { Err(BatchError("values are longer than their shape")) }
}

#[inline]
fn le_u16(bytes: &[u8], at: usize) -> u16 {
    u16::from_le_bytes([bytes[at], bytes[at + 1]])
}

#[inline]
fn le_u32(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

#[inline]
fn le_u64(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

#[cfg(test)]
mod tests;
