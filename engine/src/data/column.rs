//! Typed columns: one array element per row, with a bitmap of the rows that have a value.
//!
//! Aggregation functions operate directly on the arrays, so a row without a value (an *absent* value) still
//! has an element. That element holds zero, false or an empty string.

use std::ops::Range;

use tidemark_model::{FieldType, Value};

/// One bit per row, least significant first.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Bitmap {
    pub words: Vec<u64>,
    pub len: usize,
}

impl Bitmap {
    pub fn filled(len: usize, bit: bool) -> Self {
        let mut words = vec![if bit { !0 } else { 0 }; len.div_ceil(64)];
        if bit
            && !len.is_multiple_of(64)
            && let Some(last) = words.last_mut()
        {
            *last = (1 << (len % 64)) - 1;
        }
        Self { words, len }
    }

    #[inline]
    pub fn get(&self, at: usize) -> bool {
        self.words[at / 64] >> (at % 64) & 1 == 1
    }

    #[inline]
    pub fn set(&mut self, at: usize, bit: bool) {
        let mask = 1 << (at % 64);
        if bit {
            self.words[at / 64] |= mask;
        } else {
            self.words[at / 64] &= !mask;
        }
    }

    #[inline]
    pub fn push(&mut self, bit: bool) {
        if self.len.is_multiple_of(64) {
            self.words.push(0);
        }
        self.len += 1;
        if bit {
            self.set(self.len - 1, true);
        }
    }

    /// Returns the number of set bits.
    pub fn count(&self) -> usize {
        self.words.iter().map(|word| word.count_ones() as usize).sum()
    }

    /// Returns a copy of bits `start..end`.
    pub(crate) fn slice(&self, start: usize, end: usize) -> Self {
        let (first, shift, len) = (start / 64, start % 64, end - start);
        let word = |at: usize| self.words.get(at).copied().unwrap_or(0);
        let mut words: Vec<u64> = (first..first + len.div_ceil(64))
            .map(|at| if shift == 0 { word(at) } else { word(at) >> shift | word(at + 1) << (64 - shift) })
            .collect();
        if let Some(last) = words.last_mut().filter(|_| !len.is_multiple_of(64)) {
            *last &= (1 << (len % 64)) - 1;
        }
        Self { words, len }
    }

    /// Iterates over the positions of the set bits in ascending order.
    pub fn ones(&self) -> impl Iterator<Item = usize> {
        self.words.iter().enumerate().flat_map(|(at, word)| {
            let mut remaining = *word;
            std::iter::from_fn(move || {
                let bit = remaining.trailing_zeros() as usize;
                remaining &= remaining.wrapping_sub(1);
                (bit < 64).then_some(64 * at + bit)
            })
        })
    }
}

impl FromIterator<bool> for Bitmap {
    fn from_iter<I: IntoIterator<Item = bool>>(bits: I) -> Self {
        let mut bitmap = Self::default();
        bits.into_iter().for_each(|bit| bitmap.push(bit));
        bitmap
    }
}

/// Concatenated strings. String `i` is `bytes[ends[i-1]..ends[i]]`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct StringColumn {
    pub ends: Vec<u32>,
    pub bytes: Vec<u8>,
}

impl StringColumn {
    #[inline]
    pub fn push(&mut self, value: &[u8]) {
        self.bytes.extend_from_slice(value);
        self.ends.push(self.bytes.len() as u32);
    }

    /// Creates a column from ranges of other buffers.
    pub(crate) fn from_ranges<'a>(values: impl Iterator<Item = (&'a [u8], (usize, usize))> + Clone) -> Self {
        let mut length = 0;
        let ends = values.clone().map(|(_, (start, end))| {
            length += end - start;
            length as u32
        });
        let (ends, mut bytes) = (ends.collect(), vec![0; length + SHORT_STRING_BYTES]);
        let mut rest = bytes.as_mut_slice();
        for (source, (start, end)) in values {
            match (source[start..].first_chunk::<SHORT_STRING_BYTES>(), rest.first_chunk_mut()) {
                (Some(padded), Some(out)) if end - start <= SHORT_STRING_BYTES => *out = *padded,
                _ => rest[..end - start].copy_from_slice(&source[start..end]),
            }
            rest = &mut rest[end - start..];
        }
        bytes.truncate(length);
        Self { ends, bytes }
    }

    /// Returns the start and end of a string in `bytes`.
    #[inline]
    pub fn range(&self, at: usize) -> (usize, usize) {
        (if at == 0 { 0 } else { self.ends[at - 1] as usize }, self.ends[at] as usize)
    }

    #[inline]
    pub fn get(&self, at: usize) -> &[u8] {
        let (start, end) = self.range(at);
        &self.bytes[start..end]
    }

    #[inline]
    pub fn append_to(&self, at: usize, out: &mut Vec<u8>) {
        append_range(&self.bytes, self.range(at), out);
    }

    /// Appends a range of strings from another column.
    #[inline]
    pub fn append_range(&mut self, from: &Self, rows: Range<usize>) {
        if rows.is_empty() {
            return;
        }
        let (start, base) = (from.range(rows.start).0, self.bytes.len() as u32);
        self.bytes.extend_from_slice(&from.bytes[start..from.ends[rows.end - 1] as usize]);
        self.ends.extend(from.ends[rows].iter().map(|end| end - start as u32 + base));
    }

    pub fn iter(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        (0..self.len()).map(|at| self.get(at))
    }

    /// Returns the size of the strings and their offsets in bytes.
    pub(crate) fn size(&self) -> usize {
        self.bytes.len() + 4 * self.len()
    }

    #[inline]
    pub fn len(&self) -> usize {
        self.ends.len()
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }
}

impl<T: AsRef<[u8]>> FromIterator<T> for StringColumn {
    fn from_iter<I: IntoIterator<Item = T>>(strings: I) -> Self {
        let mut column = Self::default();
        strings.into_iter().for_each(|string| column.push(string.as_ref()));
        column
    }
}

/// A string up to this length is copied with the bytes after it, in one instruction instead of a call.
const SHORT_STRING_BYTES: usize = 16;

#[inline]
fn append_range(source: &[u8], (start, end): (usize, usize), out: &mut Vec<u8>) {
    match source[start..].first_chunk::<SHORT_STRING_BYTES>() {
        Some(padded) if end - start <= SHORT_STRING_BYTES => {
            let length = out.len() + (end - start);
            out.extend_from_slice(padded);
            out.truncate(length);
        }
        _ => out.extend_from_slice(&source[start..end]),
    }
}

/// The values of a column, one element per row.
#[derive(Debug, Clone, PartialEq)]
pub enum ColumnData {
    Float(Vec<f64>),
    Integer(Vec<i64>),
    Unsigned(Vec<u64>),
    Boolean(Vec<bool>),
    String(StringColumn),
}

impl ColumnData {
    #[inline]
    pub fn field_type(&self) -> FieldType {
        match self {
            Self::Float(_) => FieldType::Float,
            Self::Integer(_) => FieldType::Integer,
            Self::Unsigned(_) => FieldType::Unsigned,
            Self::Boolean(_) => FieldType::Boolean,
            Self::String(_) => FieldType::String,
        }
    }

    #[inline]
    pub fn len(&self) -> usize {
        match self {
            Self::Float(values) => values.len(),
            Self::Integer(values) => values.len(),
            Self::Unsigned(values) => values.len(),
            Self::Boolean(values) => values.len(),
            Self::String(values) => values.len(),
        }
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// A nullable column. `present` is `None` when every row has a value.
#[derive(Debug, Clone, PartialEq)]
pub struct Column {
    pub data: ColumnData,
    pub present: Option<Bitmap>,
}

impl Column {
    pub fn empty(field_type: FieldType) -> Self {
        Self::absent(field_type, 0)
    }

    /// Creates a column that contains a single value.
    pub(crate) fn from_value(value: &Value) -> Self {
        let data = match value {
            Value::Float(value) => ColumnData::Float(vec![*value]),
            Value::Integer(value) => ColumnData::Integer(vec![*value]),
            Value::Unsigned(value) => ColumnData::Unsigned(vec![*value]),
            Value::Boolean(value) => ColumnData::Boolean(vec![*value]),
            Value::String(value) => {
                ColumnData::String(StringColumn { ends: vec![value.len() as u32], bytes: value.clone() })
            }
        };
        Self { data, present: None }
    }

    /// Creates a column of `rows` absent values.
    pub fn absent(field_type: FieldType, rows: usize) -> Self {
        let data = match field_type {
            FieldType::Float => ColumnData::Float(vec![0.0; rows]),
            FieldType::Integer => ColumnData::Integer(vec![0; rows]),
            FieldType::Unsigned => ColumnData::Unsigned(vec![0; rows]),
            FieldType::Boolean => ColumnData::Boolean(vec![false; rows]),
            FieldType::String => ColumnData::String(StringColumn { ends: vec![0; rows], bytes: Vec::new() }),
        };
        Self { data, present: (rows > 0).then(|| Bitmap::filled(rows, false)) }
    }

    #[inline]
    pub fn field_type(&self) -> FieldType {
        self.data.field_type()
    }

    #[inline]
    pub fn len(&self) -> usize {
        self.data.len()
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the size of the values and bitmap in bytes.
    #[inline]
    pub(crate) fn bytes(&self) -> usize {
        let data = match &self.data {
            ColumnData::Float(_) | ColumnData::Integer(_) | ColumnData::Unsigned(_) => 8 * self.len(),
            ColumnData::Boolean(_) => self.len(),
            ColumnData::String(strings) => strings.size(),
        };
        data + self.present.as_ref().map_or(0, |bits| bits.words.len() * 8)
    }

    #[inline]
    pub fn is_present(&self, at: usize) -> bool {
        self.present.as_ref().is_none_or(|bits| bits.get(at))
    }

    /// Returns whether any row has a value.
    #[inline]
    pub fn has_values(&self) -> bool {
        !self.is_empty() && self.present.as_ref().is_none_or(|bits| bits.words.iter().any(|word| *word != 0))
    }

    /// Removes all rows but keeps the capacity.
    #[inline]
    pub fn clear(&mut self) {
        match &mut self.data {
            ColumnData::Float(values) => values.clear(),
            ColumnData::Integer(values) => values.clear(),
            ColumnData::Unsigned(values) => values.clear(),
            ColumnData::Boolean(values) => values.clear(),
            ColumnData::String(values) => {
                values.ends.clear();
                values.bytes.clear();
            }
        }
        self.present = None;
    }

    /// Returns the value of row `at`, or `None` if it is absent. Intended for tests and slow paths.
    pub fn get(&self, at: usize) -> Option<Value> {
        if !self.is_present(at) {
            return None;
        }
        Some(match &self.data {
            ColumnData::Float(values) => Value::Float(values[at]),
            ColumnData::Integer(values) => Value::Integer(values[at]),
            ColumnData::Unsigned(values) => Value::Unsigned(values[at]),
            ColumnData::Boolean(values) => Value::Boolean(values[at]),
            ColumnData::String(values) => Value::String(values.get(at).to_vec()),
        })
    }

    /// Appends one row. A value of the wrong type is stored as absent.
    pub fn push(&mut self, value: Option<&Value>) {
        let rows = self.len();
        match (&mut self.data, value) {
            (ColumnData::Float(values), Some(Value::Float(value))) => values.push(*value),
            (ColumnData::Integer(values), Some(Value::Integer(value))) => values.push(*value),
            (ColumnData::Unsigned(values), Some(Value::Unsigned(value))) => values.push(*value),
            (ColumnData::Boolean(values), Some(Value::Boolean(value))) => values.push(*value),
            (ColumnData::String(values), Some(Value::String(value))) => values.push(value),
            (data, _) => {
                match data {
                    ColumnData::Float(values) => values.push(0.0),
                    ColumnData::Integer(values) => values.push(0),
                    ColumnData::Unsigned(values) => values.push(0),
                    ColumnData::Boolean(values) => values.push(false),
                    ColumnData::String(values) => values.push(b""),
                }
                self.present.get_or_insert_with(|| Bitmap::filled(rows, true)).push(false);
                return;
            }
        }
        if let Some(present) = &mut self.present {
            present.push(true);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bitmap_slice_has_exactly_the_bits_in_range() {
        let mut bits = Bitmap::default();
        (0..200).for_each(|at| bits.push(at % 3 == 0 || at % 7 == 0));
        for (start, end) in [(0, 200), (0, 0), (5, 5), (1, 2), (63, 65), (64, 128), (60, 190), (130, 200)] {
            let mut part = Bitmap::default();
            (start..end).for_each(|at| part.push(bits.get(at)));
            assert_eq!(bits.slice(start, end), part, "{start} to {end}");
            assert_eq!(part.ones().collect::<Vec<_>>().len(), part.count());
            assert!(part.ones().all(|at| part.get(at)));
        }
    }

    #[test]
    fn absent_column_equals_repeated_push_of_none() {
        let types = [
            FieldType::Float,
            FieldType::Integer,
            FieldType::Unsigned,
            FieldType::Boolean,
            FieldType::String,
        ];
        for field_type in types {
            for rows in [0, 1, 64, 65] {
                let mut pushed = Column::empty(field_type);
                (0..rows).for_each(|_| pushed.push(None));
                assert_eq!(Column::absent(field_type, rows), pushed, "{rows} of {field_type:?}");
            }
        }
    }
}
