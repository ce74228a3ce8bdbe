//! The fast path for Prometheus remote write. It copies the labels of a `TimeSeries` message straight into a
//! series key, and then checks the whole key at once.
//!
//! It accepts only what senders usually produce, and leaves everything else, including all errors, to the
//! server's general decoder:
//!
//! ```text
//! series  labels, sorted by name and with a metric name · samples
//! label   0x0a length · 0x0a length name · 0x12 length value     nothing empty, nothing to escape
//! sample  0x12 length · [0x09 value, 8 bytes] · 0x10 varint milliseconds
//! ```

use tidemark_model::Value;
use tidemark_model::varint::take_varint;

use super::{KEY_BYTES_MAX, Points};

/// The label that holds a metric's name.
pub const METRIC_NAME_LABEL: &str = "__name__";

/// The field that holds a sample's value.
pub const FIELD: &[u8] = b"value";

/// A longer message would add too many rows, and take too long, for one step.
const MESSAGE_BYTES_MAX: usize = 8 << 10;
/// The room for the measurement before the tags. Its label need not be the first.
const METRIC_BYTES_MAX: usize = 256;
/// Text up to this long is copied with its following bytes, which needs no call.
const SHORT_TEXT_BYTES: usize = 32;
/// The length of a sample that has only a present-day timestamp. Shorter ones would take much more memory as
/// rows than in the message.
const SAMPLE_BYTES_MIN: usize = 7;

const _: () = assert!(METRIC_BYTES_MAX + MESSAGE_BYTES_MAX <= KEY_BYTES_MAX);

/// The first byte of a Protobuf field: its number times 8, plus its wire type.
const FIRST_MESSAGE: u8 = 0x0a;
const SECOND_MESSAGE: u8 = 0x12;
const FIRST_DOUBLE: u8 = 0x09;
const SECOND_VARINT: u8 = 0x10;

/// Decodes `TimeSeries` messages, and reuses its buffers.
#[derive(Default)]
pub struct SeriesDecoder {
    key: Vec<u8>,
    /// The timestamps in milliseconds, and the values.
    samples: Vec<(i64, f64)>,
}

/// A series whose key is canonical and valid.
pub struct DecodedSeries<'a> {
    key: &'a [u8],
    metric_length: usize,
    samples: &'a [(i64, f64)],
}

impl SeriesDecoder {
    /// Returns `None` unless `message` has the usual form.
    pub fn decode(&mut self, mut message: &[u8]) -> Option<DecodedSeries<'_>> {
        if message.len() > MESSAGE_BYTES_MAX {
            return None;
        }
        // A label takes less space in the key than in the message.
        self.key.resize(self.key.len().max(METRIC_BYTES_MAX + message.len() + SHORT_TEXT_BYTES), 0);
        let (mut end, mut tags, mut previous, mut metric) = (METRIC_BYTES_MAX, 0, &b""[..], None);
        while message.first() == Some(&FIRST_MESSAGE) {
            let label = take_text(&mut message, FIRST_MESSAGE)?;
            let mut rest = label.with_following;
            let (name, value) = (take_text(&mut rest, FIRST_MESSAGE)?, take_text(&mut rest, SECOND_MESSAGE)?);
            if rest.len() != message.len() || !is_before(previous, name.bytes()) || name.bytes() == b"time" {
                return None;
            }
            if name.bytes() == METRIC_NAME_LABEL.as_bytes() {
                metric = Some(value.bytes());
            }
            end = name.copy_to(&mut self.key, end, b',');
            end = value.copy_to(&mut self.key, end, b'=');
            (tags, previous) = (tags + 1, name.bytes());
        }
        let metric = metric?;
        let start = METRIC_BYTES_MAX.checked_sub(metric.len())?;
        self.key[start..METRIC_BYTES_MAX].copy_from_slice(metric);
        let key = &self.key[start..end];
        self.samples.clear();
        while !message.is_empty() {
            self.samples.push(decode_sample(take_text(&mut message, SECOND_MESSAGE)?.bytes())?);
        }
        let series = DecodedSeries { key, metric_length: metric.len(), samples: &self.samples };
        (special_bytes(key) == 2 * tags).then_some(series)
    }
}

impl DecodedSeries<'_> {
    /// Adds the samples to `points`. Returns how many were left out because they are not finite.
    pub fn add_to(&self, points: &mut Points) -> u64 {
        let (mut series, mut skipped) = (None, 0);
        for &(milliseconds, value) in self.samples {
            if !value.is_finite() {
                skipped += 1;
                continue;
            }
            let register = || points.canonical_series(self.key, &self.key[..self.metric_length]);
            let series = *series.get_or_insert_with(register);
            points.add(series, milliseconds.saturating_mul(1_000_000), [(FIELD, Value::Float(value))]);
        }
        skipped
    }
}

/// The content of a string or message field.
struct Text<'a> {
    with_following: &'a [u8],
    length: usize,
}

impl<'a> Text<'a> {
    #[inline(always)]
    fn bytes(&self) -> &'a [u8] {
        &self.with_following[..self.length]
    }

    /// Writes `separator` at offset `at`, and the text after it. Returns the offset of the text's end.
    #[inline(always)]
    fn copy_to(&self, key: &mut [u8], at: usize, separator: u8) -> usize {
        key[at] = separator;
        let out = &mut key[at + 1..];
        match (self.with_following.first_chunk::<SHORT_TEXT_BYTES>(), out.first_chunk_mut()) {
            (Some(padded), Some(out)) if self.length <= SHORT_TEXT_BYTES => *out = *padded,
            _ => out[..self.length].copy_from_slice(self.bytes()),
        }
        at + 1 + self.length
    }
}

/// Takes a field that starts with `head`, is not empty, and has a length of one or two bytes.
#[inline(always)]
fn take_text<'a>(message: &mut &'a [u8], head: u8) -> Option<Text<'a>> {
    let (length, with_following) = match *message {
        [first, length @ 1..0x80, rest @ ..] if *first == head => (usize::from(*length), rest),
        [first, low @ 0x80..=0xff, high @ 1..0x80, rest @ ..] if *first == head => {
            (usize::from(low & 0x7f) | usize::from(*high) << 7, rest)
        }
        _ => return None,
    };
    *message = with_following.get(length..)?;
    Some(Text { with_following, length })
}

/// Compares names, most of which differ in their first byte.
#[inline(always)]
fn is_before(previous: &[u8], name: &[u8]) -> bool {
    previous.first() < name.first() || previous < name
}

/// Counts the bytes that are not printable ASCII, or that mean something in a series key.
fn special_bytes(key: &[u8]) -> usize {
    let is_special = |byte: u8| !byte.is_ascii_graphic() | (byte == b',') | (byte == b'=') | (byte == b'\\');
    // Counting in bytes lets the compiler use every lane of a vector.
    let count =
        |part: &[u8]| part.iter().fold(0u8, |count, byte| count.wrapping_add(is_special(*byte).into()));
    key.chunks(224).map(|part| usize::from(count(part))).sum()
}

fn decode_sample(sample: &[u8]) -> Option<(i64, f64)> {
    // Protobuf omits a value of zero.
    let (value, rest) = match sample {
        [FIRST_DOUBLE, rest @ ..] => rest.split_first_chunk()?,
        _ => (&[0; 8], sample),
    };
    let mut rest = rest.strip_prefix(&[SECOND_VARINT])?;
    let milliseconds = take_varint(&mut rest)? as i64;
    (rest.is_empty() && sample.len() >= SAMPLE_BYTES_MIN)
        .then_some((milliseconds, f64::from_le_bytes(*value)))
}
