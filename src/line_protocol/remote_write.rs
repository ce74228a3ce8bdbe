//! The fast path for Prometheus remote write. It copies the labels of a `TimeSeries` message straight into a
//! series key, and then checks the whole key at once.
//!
//! It accepts only what senders usually produce, and leaves everything else, including all errors, to the
//! server's general decoder:
//!
//! ```text
//! series 1.0  labels · samples
//! series 2.0  0x0a length, two references per label · samples · [0x2a metadata] · [0x30 created time]
//! label       0x0a length · 0x0a length name · 0x12 length value
//! sample      0x12 length · [0x09 value, 8 bytes] · 0x10 varint milliseconds · [0x18 start time]
//! ```
//!
//! The labels are sorted by name, include a metric name, and have nothing empty and nothing to escape.

use tidemark_model::label::EDITS_PREFIX;
use tidemark_model::varint::{take_prefixed, take_varint};

use super::{KEY_BYTES_MAX, Points};

/// The label that holds a metric's name.
pub const METRIC_NAME_LABEL: &str = "__name__";

/// A longer message would add too many rows, and take too long, for one step.
const MESSAGE_BYTES_MAX: usize = 8 << 10;
/// The room for the tags. Those of a 1.0 message always fit, because they are shorter than its labels.
const TAGS_BYTES_MAX: usize = MESSAGE_BYTES_MAX;
/// The room for the measurement before the tags. Its label need not be the first.
const METRIC_BYTES_MAX: usize = 256;
/// Text up to this long is copied with its following bytes, which needs no call.
const SHORT_TEXT_BYTES: usize = 32;
/// The length of a sample that has only a present-day timestamp. Shorter ones would take much more memory as
/// rows than in the message.
const SAMPLE_BYTES_MIN: usize = 7;

const _: () = assert!(METRIC_BYTES_MAX + TAGS_BYTES_MAX <= KEY_BYTES_MAX);

/// The first byte of a Protobuf field: its number times 8, plus its wire type.
const FIRST_MESSAGE: u8 = 0x0a;
const SECOND_MESSAGE: u8 = 0x12;
const FIFTH_MESSAGE: u8 = 0x2a;
const FIRST_DOUBLE: u8 = 0x09;
const SECOND_VARINT: u8 = 0x10;
const THIRD_VARINT: u8 = 0x18;
const SIXTH_VARINT: u8 = 0x30;

/// What to do with stale markers, other NaNs and infinities.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NonFinite {
    Store,
    Skip,
}

impl NonFinite {
    #[inline]
    pub fn skips(self, sample: f64) -> bool {
        !sample.is_finite() && self == Self::Skip
    }
}

/// The strings of a 2.0 request, to which its series refer by position. They need not be UTF-8.
pub struct Symbols<'a> {
    request: &'a [u8],
    /// The offset and length of each symbol in `request`.
    spans: Vec<(u32, u32)>,
}

impl<'a> Symbols<'a> {
    /// The memory that one symbol takes.
    pub const ENTRY_BYTES: usize = size_of::<(u32, u32)>();

    /// Makes room for `count` symbols of a request, which must be shorter than 4 GiB.
    pub fn with_capacity(request: &'a [u8], count: usize) -> Self {
        Self { request, spans: Vec::with_capacity(count) }
    }

    /// Adds the symbol at offset `start` of the request.
    #[inline]
    pub fn push(&mut self, start: usize, length: usize) {
        self.spans.push((start as u32, length as u32));
    }

    /// Returns a symbol, or `None` if the reference is out of range.
    #[inline]
    pub fn get(&self, reference: u64) -> Option<&'a [u8]> {
        Some(self.text(reference)?.bytes())
    }

    #[inline(always)]
    fn text(&self, reference: u64) -> Option<Text<'a>> {
        let &(start, length) = self.spans.get(usize::try_from(reference).ok()?)?;
        Some(Text { with_following: &self.request[start as usize..], length: length as usize })
    }
}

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
    /// Decodes a series of protocol 1.0. Returns `None` unless it has the usual form.
    pub fn decode_v1(&mut self, mut message: &[u8]) -> Option<DecodedSeries<'_>> {
        if message.len() > MESSAGE_BYTES_MAX {
            return None;
        }
        let mut key = KeyBuilder::new(&mut self.key, message.len());
        while message.first() == Some(&FIRST_MESSAGE) {
            let label = take_text(&mut message, FIRST_MESSAGE)?;
            let mut rest = label.with_following;
            let (name, value) = (take_text(&mut rest, FIRST_MESSAGE)?, take_text(&mut rest, SECOND_MESSAGE)?);
            if rest.len() != message.len() {
                return None;
            }
            key.push(&name, &value)?;
        }
        take_samples(&mut message, &mut self.samples)?;
        key.finish(&self.samples).filter(|_| message.is_empty())
    }

    /// Decodes a series of protocol 2.0. Returns `None` unless it has the usual form.
    pub fn decode_v2(&mut self, mut message: &[u8], symbols: &Symbols<'_>) -> Option<DecodedSeries<'_>> {
        if message.len() > MESSAGE_BYTES_MAX {
            return None;
        }
        let mut key = KeyBuilder::new(&mut self.key, TAGS_BYTES_MAX);
        let mut references = take_text(&mut message, FIRST_MESSAGE)?.bytes();
        while !references.is_empty() {
            let name = symbols.text(take_varint(&mut references)?)?;
            let value = symbols.text(take_varint(&mut references)?)?;
            let end = key.end + name.length + value.length + ",=".len();
            if value.length == 0 || end > METRIC_BYTES_MAX + TAGS_BYTES_MAX {
                return None;
            }
            key.push(&name, &value)?;
        }
        take_samples(&mut message, &mut self.samples)?;
        if let [FIFTH_MESSAGE, rest @ ..] = message {
            message = rest;
            take_prefixed(&mut message)?;
        }
        key.finish(&self.samples).filter(|_| is_empty_or_varint(message, SIXTH_VARINT))
    }
}

impl DecodedSeries<'_> {
    #[inline]
    pub fn key_bytes(&self) -> usize {
        self.key.len()
    }

    /// Adds the samples to `points`. Returns how many were skipped because they are not finite.
    pub fn add_to(&self, points: &mut Points, non_finite: NonFinite) -> u64 {
        let (mut series, mut skipped) = (None, 0);
        for &(milliseconds, value) in self.samples {
            if non_finite.skips(value) {
                skipped += 1;
                continue;
            }
            let register = || points.canonical_series(self.key, &self.key[..self.metric_length]);
            let series = *series.get_or_insert_with(register);
            points.add_sample(series, milliseconds.saturating_mul(1_000_000), value);
        }
        skipped
    }
}

/// Builds a series key from labels. The tags start at [`METRIC_BYTES_MAX`] in the buffer.
struct KeyBuilder<'k, 'm> {
    buffer: &'k mut [u8],
    /// The offset after the last tag.
    end: usize,
    tags: usize,
    previous_name: &'m [u8],
    metric: Option<&'m [u8]>,
}

impl<'k, 'm> KeyBuilder<'k, 'm> {
    /// Makes room for tags of this total length.
    #[inline(always)]
    fn new(buffer: &'k mut Vec<u8>, tags_bytes: usize) -> Self {
        buffer.resize(buffer.len().max(METRIC_BYTES_MAX + tags_bytes + SHORT_TEXT_BYTES), 0);
        Self { buffer, end: METRIC_BYTES_MAX, tags: 0, previous_name: b"", metric: None }
    }

    /// Appends a label, which must fit and have a value. Fails if its name is out of order or not allowed.
    #[inline(always)]
    fn push(&mut self, name: &Text<'m>, value: &Text<'m>) -> Option<()> {
        if !is_before(self.previous_name, name.bytes())
            || name.bytes() == b"time"
            || name.bytes().starts_with(EDITS_PREFIX)
        {
            return None;
        }
        if name.bytes() == METRIC_NAME_LABEL.as_bytes() {
            self.metric = Some(value.bytes());
        }
        self.end = name.copy_to(self.buffer, self.end, b',');
        self.end = value.copy_to(self.buffer, self.end, b'=');
        (self.tags, self.previous_name) = (self.tags + 1, name.bytes());
        Some(())
    }

    /// Prepends the metric name. Fails if that is missing or too long, or if the key has a special byte
    /// besides its separators.
    #[inline(always)]
    fn finish(self, samples: &'k [(i64, f64)]) -> Option<DecodedSeries<'k>> {
        let Self { buffer, end, tags, metric, .. } = self;
        let metric = metric?;
        let start = METRIC_BYTES_MAX.checked_sub(metric.len())?;
        buffer[start..METRIC_BYTES_MAX].copy_from_slice(metric);
        let key = &buffer[start..end];
        (special_bytes(key) == 2 * tags).then_some(DecodedSeries {
            key,
            metric_length: metric.len(),
            samples,
        })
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

/// Replaces `samples` with those at the start of `message`.
#[inline(always)]
fn take_samples(message: &mut &[u8], samples: &mut Vec<(i64, f64)>) -> Option<()> {
    samples.clear();
    while message.first() == Some(&SECOND_MESSAGE) {
        samples.push(decode_sample(take_text(message, SECOND_MESSAGE)?.bytes())?);
    }
    Some(())
}

#[inline(always)]
fn decode_sample(sample: &[u8]) -> Option<(i64, f64)> {
    // Protobuf omits a value of zero.
    let (value, rest) = match sample {
        [FIRST_DOUBLE, rest @ ..] => rest.split_first_chunk()?,
        _ => (&[0; 8], sample),
    };
    let mut rest = rest.strip_prefix(&[SECOND_VARINT])?;
    let milliseconds = take_varint(&mut rest)? as i64;
    (is_empty_or_varint(rest, THIRD_VARINT) && sample.len() >= SAMPLE_BYTES_MIN)
        .then_some((milliseconds, f64::from_le_bytes(*value)))
}

/// Returns whether `fields` holds nothing but an optional number that starts with `head`.
#[inline(always)]
fn is_empty_or_varint(fields: &[u8], head: u8) -> bool {
    let Some((first, mut rest)) = fields.split_first() else { return true };
    *first == head && take_varint(&mut rest).is_some() && rest.is_empty()
}
