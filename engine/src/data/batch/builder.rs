//! Builds a batch point by point. A *row layout* is a measurement plus the ordered list of fields that a row
//! has.

use tidemark_model::point::copy_values;
use tidemark_model::varint::{put_varint, write_varints, zigzag};
use tidemark_model::{FieldType, series_key};

use super::{Batch, EMPTY_TIME_SPAN, HEADER_BYTES, Header, RowBase, extend_time_span};

/// Maximum size of a row header, which consists of four varints.
const ROW_HEADER_MAX: usize = 5 + 5 + 10 + 5;

/// Collects points of one shard and writes them as a batch.
///
/// The builder does not deduplicate series or row layouts. The caller must remember the table positions that
/// [`add_series`](Self::add_series) and [`add_layout`](Self::add_layout) return, and pass them to
/// [`add_row`](Self::add_row).
#[derive(Debug, Default)]
pub struct BatchBuilder {
    /// Space for the header, followed by the series table. Empty until the first series is added.
    header_and_series: Vec<u8>,
    series_count: u32,
    layouts: Vec<u8>,
    /// The offset of each layout in `layouts`.
    layout_offsets: Vec<u32>,
    /// Only the first `rows_length` bytes are in use.
    rows: Vec<u8>,
    rows_length: usize,
    row_count: u32,
    /// The previous series key and row, for prefix compression and delta encoding.
    previous_key: Vec<u8>,
    previous_row: RowBase,
    /// Minimum and maximum timestamp. Valid only if there are rows.
    time_span: (i64, i64),
    /// Size of the previous batch, used as a capacity hint for the next.
    capacity_hint: usize,
}

impl BatchBuilder {
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the size in bytes that the finished batch will have.
    pub(crate) fn byte_len(&self) -> usize {
        self.header_and_series.len().max(HEADER_BYTES) + self.layouts.len() + self.rows_length
    }

    /// Returns the memory that the builder holds, or will reserve for its next batch.
    #[inline]
    pub fn allocated_bytes(&self) -> usize {
        self.header_and_series.capacity().max(self.capacity_hint)
            + self.layouts.capacity()
            + self.rows.capacity()
            + self.previous_key.capacity()
    }

    /// Adds a series that is not in the table yet and returns its position.
    #[inline]
    pub fn add_series(&mut self, hash: u64, key: &[u8]) -> u32 {
        debug_assert_eq!(hash, series_key::hash(key), "BUG: hash does not match the series key");
        if self.header_and_series.is_empty() {
            self.reserve_header();
        }
        let shared = shared_prefix(&self.previous_key, key);
        let rest = &key[shared..];
        self.header_and_series.extend_from_slice(&hash.to_le_bytes());
        match (shared, rest.len()) {
            // Write two one-byte varints at once.
            (0..0x80, 0..0x80) => {
                self.header_and_series
                    .extend_from_slice(&(shared as u16 | (rest.len() as u16) << 8).to_le_bytes());
            }
            _ => [shared, rest.len()]
                .into_iter()
                .for_each(|length| put_varint(&mut self.header_and_series, length as u64)),
        }
        self.header_and_series.extend_from_slice(rest);
        self.previous_key.truncate(shared);
        self.previous_key.extend_from_slice(rest);
        self.series_count += 1;
        self.series_count - 1
    }

    /// Adds a row layout that is not in the table yet and returns its position. Names are unescaped and at
    /// most 65,535 bytes long.
    pub fn add_layout<'a>(
        &mut self,
        measurement: &[u8],
        fields: impl ExactSizeIterator<Item = (FieldType, &'a [u8])>,
    ) -> u32 {
        self.layout_offsets.push(self.layouts.len() as u32);
        self.layouts.extend_from_slice(&(measurement.len() as u16).to_le_bytes());
        self.layouts.extend_from_slice(measurement);
        self.layouts.extend_from_slice(&(fields.len() as u16).to_le_bytes());
        for (field_type, name) in fields {
            self.layouts.push(field_type as u8);
            self.layouts.extend_from_slice(&(name.len() as u16).to_le_bytes());
            self.layouts.extend_from_slice(name);
        }
        self.layout_offsets.len() as u32 - 1
    }

    /// Adds a row whose values are already encoded in the row layout's field order.
    ///
    /// This is always inlined because it runs for every written row, and a call would add 1% to the
    /// instruction count.
    #[inline(always)]
    pub fn add_row(&mut self, series: u32, layout: u32, timestamp: i64, values: &[u8]) {
        let needed = self.rows_length + ROW_HEADER_MAX + values.len();
        if self.rows.len() < needed {
            self.rows.resize(needed + needed.min(1 << 20), 0);
        }
        let out = &mut self.rows[self.rows_length..];
        let mut length = 0;
        let series_delta = i64::from(series) - i64::from(self.previous_row.series);
        let time_delta = timestamp.wrapping_sub(self.previous_row.timestamp);
        let numbers = [zigzag(series_delta), u64::from(layout), zigzag(time_delta), values.len() as u64];
        write_varints(out, &mut length, numbers);
        copy_values(&mut out[length..length + values.len()], values);
        self.previous_row = RowBase { series: series.wrapping_add(1), timestamp };
        self.time_span =
            extend_time_span(if self.row_count == 0 { EMPTY_TIME_SPAN } else { self.time_span }, timestamp);
        self.rows_length += length + values.len();
        self.row_count += 1;
    }

    #[cold]
    fn reserve_header(&mut self) {
        self.header_and_series.reserve(self.capacity_hint.max(HEADER_BYTES));
        self.header_and_series.resize(HEADER_BYTES, 0);
    }

    /// Returns the finished batch and resets the builder. `hlc_timestamp` and `node` form the batch's
    /// version, which decides conflicts between writes.
    pub fn finish(&mut self, hlc_timestamp: u64, node: u64) -> Batch {
        if self.header_and_series.is_empty() {
            self.reserve_header();
        }
        let length = self.byte_len();
        // Reuse the buffer that holds the series table, because keys dominate a batch with many series.
        let mut bytes = std::mem::take(&mut self.header_and_series);
        let series_bytes = bytes.len() - HEADER_BYTES;
        let header = Header {
            length: length as u32,
            series: self.series_count,
            layouts: self.layout_offsets.len() as u32,
            rows: self.row_count,
            series_bytes: series_bytes as u32,
            layout_bytes: self.layouts.len() as u32,
            row_bytes: self.rows_length as u32,
        };
        bytes[..HEADER_BYTES].copy_from_slice(&header.to_bytes(hlc_timestamp, node));
        bytes.reserve_exact(length - bytes.len());
        bytes.extend_from_slice(&self.layouts);
        bytes.extend_from_slice(&self.rows[..self.rows_length]);
        // Memory accounting uses the batch's length, so limit the excess capacity.
        if bytes.capacity() - length > length / 4 {
            bytes.shrink_to_fit();
        }
        self.layout_offsets.iter_mut().for_each(|offset| *offset += (HEADER_BYTES + series_bytes) as u32);
        let batch = Batch {
            layout_offsets: std::mem::take(&mut self.layout_offsets),
            rows_at: (HEADER_BYTES + series_bytes + self.layouts.len()) as u32,
            time_span: if self.row_count == 0 { EMPTY_TIME_SPAN } else { self.time_span },
            bytes,
            expanded: None,
        };
        self.capacity_hint = length;
        self.clear();
        batch
    }

    pub fn clear(&mut self) {
        self.header_and_series.clear();
        self.layouts.clear();
        self.layout_offsets.clear();
        self.rows_length = 0;
        self.previous_key.clear();
        self.previous_row = RowBase::default();
        (self.series_count, self.row_count) = (0, 0);
    }
}

/// Returns the length of the common prefix of two keys.
#[inline]
pub(crate) fn shared_prefix(a: &[u8], b: &[u8]) -> usize {
    let mut at = 0;
    // Adjacent keys usually share a long prefix, so compare eight bytes at a time.
    while let (Some(left), Some(right)) = (a[at..].first_chunk::<8>(), b[at..].first_chunk::<8>()) {
        let differs = u64::from_le_bytes(*left) ^ u64::from_le_bytes(*right);
        if differs != 0 {
            return at + differs.trailing_zeros() as usize / 8;
        }
        at += 8;
    }
    at + a[at..].iter().zip(&b[at..]).take_while(|(a, b)| a == b).count()
}
