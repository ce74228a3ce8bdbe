//! The fast path, for lines that resemble earlier lines.
//!
//! Clients tend to send the same series in the same order, each with the same fields. The parser therefore
//! predicts each line and verifies the prediction:
//!
//! 1. If key B followed key A last time, the parser predicts B after A. Verifying the key takes a single
//!    slice comparison. On a miss, the key is looked up by hash, and added as a new series if it has no
//!    escapes.
//! 2. The predicted row layout is the series' previous layout. It takes one comparison per field name to
//!    verify, and gives the type of each value.
//! 3. Numbers and timestamps are converted eight digits at a time, which avoids branching on their varying
//!    lengths.
//!
//! Invariant: the fast path either parses a line exactly as the slow path (`line`) would, or declines it.
//! Possible errors, escapes and anything else unusual return [`FastResult::Fallback`], and the line is parsed
//! again.
//!
//! A *row layout* is a measurement plus the names and types of a line's fields, in order. A *raw key* is a
//! series key exactly as the client sent it.

use tidemark_model::{FieldType, series_key};

use super::canonical::{Canonicalizer, KeyForm};
use super::fast_state::{FastPath, Predictor};
use super::pattern::{FieldPattern, RowLayoutPattern};
use super::predict::{CachedTimestamp, EXPECTED_BYTES, ExpectedText};
use super::structure::{DelimiterScanner, Delimiters};
use super::tables::ParseCache;
use super::{Options, Point, Scratch, Sink, SinkAction, float, number};

/// The result of trying the fast path on a line.
pub(super) enum FastResult {
    /// The sink accepted the point. The next line starts at `next`.
    Accepted { next: usize },
    /// The sink paused.
    Paused,
    /// The line must be parsed by the slow path.
    Fallback,
}

/// Tries to parse the line at `at` and pass it to the sink. `line` is its line number, and `now` is the
/// timestamp to use if it has none.
#[inline(always)]
pub(super) fn read_line(
    body: &[u8],
    at: usize,
    line: u32,
    now: i64,
    options: &Options,
    scratch: &mut Scratch,
    sink: &mut dyn Sink,
) -> FastResult {
    let Scratch {
        cache, fast: FastPath { scanner, values, last_timestamp, predictor, canonicalizer }, ..
    } = scratch;
    let Some((raw_key_id, fields_at)) = read_key(body, at, options, cache, scanner, predictor, canonicalizer)
    else {
        return FastResult::Fallback;
    };
    let series = cache.series_id(raw_key_id);
    let series_entry = cache.series(series);
    // Predicted IDs are stored plus 1, so that 0 means that there is no prediction.
    let mut predicted_layout = cache.predictions[raw_key_id as usize].layout;
    if predicted_layout == 0 {
        // A new series has no previous row layout, so try the previous line's layout. Its measurement is
        // verified below.
        predicted_layout = predictor.last_layout;
    }
    // Try the predicted row layout, then the layout that most recently replaced it.
    for _ in 0..2 {
        let Some(id) = predicted_layout.checked_sub(1) else { return FastResult::Fallback };
        let layout = cache.layout(id);
        if layout.measurement_id == series_entry.measurement_id
            && let Some(pattern) = &layout.pattern
            && let Some(tail) = read_tail(body, fields_at, pattern, options, now, values, last_timestamp)
        {
            let point = Point {
                line,
                series,
                hash: series_entry.hash,
                key: cache.key(series),
                layout,
                timestamp: tail.timestamp,
                values: &values[..tail.values_len],
                text: &body[at..tail.end],
            };
            if sink.point(&point) == SinkAction::Pause {
                return FastResult::Paused;
            }
            predictor.update(cache, raw_key_id, id);
            return FastResult::Accepted { next: tail.end + 1 };
        }
        predicted_layout = predictor.next_series_layout.get(id as usize).copied().unwrap_or(0);
    }
    FastResult::Fallback
}

/// Returns the cache ID of the raw key (the series key exactly as sent) at `at`, and the position of the
/// first field.
#[inline(always)]
fn read_key(
    body: &[u8],
    at: usize,
    options: &Options,
    cache: &mut ParseCache,
    scanner: &mut DelimiterScanner,
    predictor: &Predictor,
    canonicalizer: &mut Canonicalizer,
) -> Option<(u32, usize)> {
    if let Some(last) = predictor.last_raw_key_id.checked_sub(1)
        && let Some(predicted) = cache.predictions[last as usize].next.checked_sub(1)
        && cache.is_predictable(predicted)
    {
        let raw = cache.raw(predicted);
        let end = at + raw.len();
        if body.get(end) == Some(&b' ') && body[at..end] == *raw {
            cache.record_hit();
            return Some((predicted, end + 1));
        }
    }
    let delimiters = scanner.find(body, at)?;
    let end = *delimiters.positions.last()? as usize;
    let raw = &body[at..end];
    let hash = series_key::hash(raw);
    let raw_key_id = match cache.find(hash, raw) {
        Some(raw_key_id) => {
            cache.record_hit();
            raw_key_id
        }
        None => {
            cache.record_miss();
            add_series(body, at, delimiters, hash, options, cache, canonicalizer)?
        }
    };
    Some((raw_key_id, end + 1))
}

/// Adds a series whose key has no escapes. Returns `None` if the key needs the slow path.
fn add_series(
    body: &[u8],
    at: usize,
    delimiters: Delimiters<'_>,
    hash: u64,
    options: &Options,
    cache: &mut ParseCache,
    canonicalizer: &mut Canonicalizer,
) -> Option<u32> {
    let (first, last) = (*delimiters.positions.first()? as usize, *delimiters.positions.last()? as usize);
    let (raw, name) = (&body[at..last], &body[at..first]);
    Some(match canonicalizer.read(body, at, delimiters, options)? {
        KeyForm::Canonical => cache.add_canonical(raw, hash, name),
        KeyForm::Reordered => cache.add_alias(raw, hash, canonicalizer.key(), name),
    })
}

/// The parsed fields and timestamp of a line.
pub(super) struct LineTail {
    pub timestamp: i64,
    /// The length of the encoded values in bytes.
    pub values_len: usize,
    /// The position of the newline.
    pub end: usize,
}

/// Parses fields that match `pattern` exactly, then the timestamp. No delimiter search is needed, because
/// name lengths are known and a number ends where its digits do.
#[inline(always)]
pub(super) fn read_tail(
    body: &[u8],
    at: usize,
    pattern: &RowLayoutPattern,
    options: &Options,
    now: i64,
    values: &mut Vec<u8>,
    last_timestamp: &mut Option<CachedTimestamp>,
) -> Option<LineTail> {
    if let [field] = pattern.fields.as_slice()
        && field.field_type == FieldType::Float
        && let Some(last) = last_timestamp
        && let Some(tail) = read_single_float_tail(body, at, &field.name, last, values)
    {
        return Some(tail);
    }
    let mut at = at;
    let mut out = ValueWriter::new(values, 0, pattern.fields.len(), 0);
    let mut delimiter = b',';
    for field in &pattern.fields {
        if delimiter != b',' {
            return None;
        }
        if field.try_small_integer
            && let Some(window) = body.get(at..)?.first_chunk()
        {
            if !field.name.matches_prefix(window.first_chunk()?) {
                return None;
            }
            if let Some((value, end)) = read_small_integer(window, field) {
                out.put_varint(2 * value);
                (delimiter, at) = (window[end], at + end + 1);
                continue;
            }
        } else if !field.name.matches_at(body, at) {
            return None;
        }
        at += field.name.length as usize;
        let end = match field.field_type {
            FieldType::Integer => {
                let (value, is_negative, end) = read_integer(body, at, b'i')?;
                // Zigzag-encode from magnitude and sign. Negative zero encodes as zero.
                out.put_varint(2 * value - u64::from(is_negative & (value > 0)));
                end
            }
            FieldType::Unsigned => {
                let (value, is_negative, end) = read_integer(body, at, b'u')?;
                if is_negative {
                    return None;
                }
                out.put_varint(value);
                end
            }
            FieldType::Float => {
                let (value, end) = float::read_fast_f64(body, at)?;
                out.put(&value.to_le_bytes());
                end
            }
            FieldType::Boolean => {
                let (value, end) = read_boolean(body, at)?;
                out.put(&[u8::from(value)]);
                end
            }
            FieldType::String => {
                if *body.get(at)? != b'"' {
                    return None;
                }
                let text = &body[at + 1..];
                let length = memchr::memchr2(b'"', b'\\', text)?;
                if text[length] != b'"' {
                    return None;
                }
                let written = out.length;
                out = ValueWriter::new(values, written, pattern.fields.len(), length);
                out.put_string(&text[..length]);
                at + length + 2
            }
        };
        delimiter = *body.get(end)?;
        at = end + 1;
    }
    let length = out.length;
    match delimiter {
        b'\n' => Some(LineTail { timestamp: now, values_len: length, end: at - 1 }),
        b' ' => {
            if let Some(last) = last_timestamp.as_ref().filter(|last| last.matches_at(body, at - 1)) {
                return Some(LineTail {
                    timestamp: last.timestamp,
                    values_len: length,
                    end: at + last.length - 2,
                });
            }
            let (units, end) = number::read_fast_u63(body, at)?;
            if *body.get(end)? != b'\n' {
                return None;
            }
            let timestamp = options.precision.timestamp(units)?;
            *last_timestamp = CachedTimestamp::new(&body[at - 1..=end], timestamp);
            Some(LineTail { timestamp, values_len: length, end })
        }
        _ => None,
    }
}

/// Parses the value of `name=<digits>i` with one to four digits and no sign, the most common kind of field.
/// The fixed-size window avoids repeated bounds checks. Returns the value and the position of its delimiter.
#[inline(always)]
fn read_small_integer(window: &[u8; number::WINDOW_BYTES], field: &FieldPattern) -> Option<(u64, usize)> {
    let (value, end) = number::read_few_digits(window, field.name.length as usize % EXPECTED_BYTES)?;
    (window[end] == b'i').then_some((value, end + 1))
}

/// The window size for [`read_single_float_tail`]. It fits a short name, number and timestamp.
const TAIL_WINDOW_BYTES: usize = 64;

/// Parses a single short float field followed by the same timestamp as the previous line. This is typical of
/// sensor data.
#[inline(always)]
fn read_single_float_tail(
    body: &[u8],
    at: usize,
    name: &ExpectedText,
    last_timestamp: &CachedTimestamp,
    values: &mut [u8],
) -> Option<LineTail> {
    let rest: &[u8; TAIL_WINDOW_BYTES] = body.get(at..)?.first_chunk()?;
    if !name.matches_at(rest, 0) {
        return None;
    }
    let start = name.length as usize;
    let (value, end) = float::read_short_f64(rest, start)?;
    if !last_timestamp.matches_at(rest, end) {
        return None;
    }
    *values.first_chunk_mut()? = value.to_le_bytes();
    Some(LineTail {
        timestamp: last_timestamp.timestamp,
        values_len: 8,
        end: at + end + last_timestamp.length - 1,
    })
}

/// Parses the integer at `at`, which must end with `suffix`. Returns its magnitude, whether it is negative,
/// and the position after the suffix.
#[inline(always)]
fn read_integer(body: &[u8], at: usize, suffix: u8) -> Option<(u64, bool, usize)> {
    let is_negative = *body.get(at)? == b'-';
    let (value, end) = number::read_fast_u63(body, at + usize::from(is_negative))?;
    (*body.get(end)? == suffix).then_some((value as u64, is_negative, end + 1))
}

/// Parses the boolean at `at` and returns it with its end position.
#[inline]
fn read_boolean(body: &[u8], at: usize) -> Option<(bool, usize)> {
    let text = body.get(at..at + 6)?;
    let length = text.iter().position(|byte| matches!(byte, b',' | b' ' | b'\n'))?;
    match &text[..length] {
        b"t" | b"T" | b"true" | b"True" | b"TRUE" => Some((true, at + length)),
        b"f" | b"F" | b"false" | b"False" | b"FALSE" => Some((false, at + length)),
        _ => None,
    }
}

/// Encodes values into a buffer that always has space for one maximum-length numeric value per field.
struct ValueWriter<'a> {
    /// A slice, because a vector's address and length would be reloaded after every store.
    bytes: &'a mut [u8],
    length: usize,
}

impl<'a> ValueWriter<'a> {
    /// Continues after the first `length` bytes, with space for `text_bytes` plus one numeric value or string
    /// length per field.
    #[inline(always)]
    fn new(bytes: &'a mut Vec<u8>, length: usize, fields: usize, text_bytes: usize) -> Self {
        // A varint takes at most ten bytes, and the widest single store is eight.
        let needed = length + text_bytes + 10 * fields + 8;
        if bytes.len() < needed {
            bytes.resize(needed + needed.min(1 << 20), 0);
        }
        Self { bytes, length }
    }

    #[inline(always)]
    fn put<const N: usize>(&mut self, bytes: &[u8; N]) {
        self.bytes[self.length..self.length + N].copy_from_slice(bytes);
        self.length += N;
    }

    #[inline(always)]
    fn put_string(&mut self, text: &[u8]) {
        self.put_varint(text.len() as u64);
        self.bytes[self.length..self.length + text.len()].copy_from_slice(text);
        self.length += text.len();
    }

    /// Appends a LEB128 varint. The one- and two-byte cases share a branch-free path, because typical values
    /// alternate unpredictably between them.
    #[inline(always)]
    fn put_varint(&mut self, value: u64) {
        if value < 1 << 14 {
            let v = value as u16;
            let continuation = u16::from(v >= 0x80);
            let encoded = (v & 0x7f) | (v << 1 & 0x7f00) | continuation << 7;
            self.bytes[self.length..self.length + 2].copy_from_slice(&encoded.to_le_bytes());
            self.length += 1 + usize::from(continuation);
        } else if value < 1 << 56 {
            self.put_word_varint(value);
        } else {
            self.put_long_varint(value);
        }
    }

    /// Appends a varint of two to eight bytes with a single store.
    #[inline(always)]
    fn put_word_varint(&mut self, value: u64) {
        // Spread the 56 bits into groups of 28, 14 and finally 7.
        let halves = value & 0x0fff_ffff | (value >> 28) << 32;
        let quarters = halves & 0x0000_3fff_0000_3fff | (halves & 0x0fff_c000_0fff_c000) << 2;
        let groups = quarters + (quarters & 0x3f80_3f80_3f80_3f80);
        let unused_bytes = groups.leading_zeros() as usize / 8;
        self.put(&(groups | 0x0080_8080_8080_8080 >> (8 * unused_bytes)).to_le_bytes());
        self.length -= unused_bytes;
    }

    #[inline(always)]
    fn put_long_varint(&mut self, value: u64) {
        let mut rest = value;
        let mut at = self.length;
        while rest >= 0x80 {
            self.bytes[at] = rest as u8 | 0x80;
            rest >>= 7;
            at += 1;
        }
        self.bytes[at] = rest as u8;
        self.length = at + 1;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tidemark_model::varint::put_varint;

    use super::*;

    proptest! {
        #[test]
        fn varint_encoding_matches_the_batch_format(value: u64, shift in 0u32..64) {
            let (mut bytes, mut expected) = (Vec::new(), Vec::new());
            let mut out = ValueWriter::new(&mut bytes, 0, 1, 0);
            out.put_varint(value >> shift);
            let length = out.length;
            put_varint(&mut expected, value >> shift);
            prop_assert_eq!(&bytes[..length], expected.as_slice());
        }
    }
}
