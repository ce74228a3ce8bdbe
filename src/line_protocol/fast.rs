//! The fast path, for lines that resemble earlier lines.
//!
//! Clients tend to send the same series in the same order, each with the same fields. The parser therefore
//! predicts each line and verifies the prediction:
//!
//! 1. The predicted key is the one that followed the previous line's key last time, which takes one byte
//!    comparison to verify. On a miss, the key is looked up by hash, and added as a new series if it has no
//!    escapes.
//! 2. The predicted shape is the series' previous shape. It takes one comparison per field name to verify,
//!    and gives the type of each value.
//! 3. Integers and timestamps are converted eight digits at a time, which avoids branching on their varying
//!    lengths.
//!
//! Invariant: the fast path either parses a line exactly as the slow path (`line`) would, or declines it.
//! Possible errors, escapes and anything else unusual return [`FastResult::Fallback`], and the line is parsed
//! again.

use tidemark_engine::model::{FieldType, series_key};

use super::canonical::{Canonical, Spelled};
use super::predict::{EXPECTED_BYTES, ExpectedText, LastTime};
use super::structure::{Marks, Structure};
use super::tables::Tables;
use super::{Flow, Options, Point, Scratch, Sink, number};

/// The result of trying the fast path on a line.
pub(super) enum Read {
    /// The sink accepted the point. The next line starts at `next`.
    Taken { next: usize },
    /// The sink paused.
    Paused,
    /// The line must be parsed by the slow path.
    Unknown,
}

/// The longest series key and field name on the fast path. Together they stay below the key size limit.
pub(super) const KEY_BYTES_PLAIN: usize = 32_768;
const NAME_BYTES_PLAIN: usize = 16_384;

/// Matchers for the measurement and field names of a shape.
#[derive(Debug, Clone)]
pub(super) struct Pattern {
    measurement: ExpectedText,
    /// True if the measurement needs no escapes and can be matched literally at the start of a line.
    is_plain: bool,
    fields: Vec<FieldPattern>,
}

#[derive(Debug, Clone)]
struct FieldPattern {
    field_type: FieldType,
    /// True for an integer field whose name is short enough for [`read_small_integer`].
    may_be_gauge: bool,
    /// The field name, followed by `=`.
    name: ExpectedText,
}

impl Pattern {
    /// Builds the pattern. Returns `None` if a field name needs escapes or is too long for the fast path.
    pub fn new(measurement: &[u8], fields: &[(FieldType, Vec<u8>)]) -> Option<Self> {
        let is_plain = |name: &[u8]| {
            name.len() <= NAME_BYTES_PLAIN
                && !name.iter().any(|byte| matches!(byte, b',' | b'=' | b' ' | b'"' | b'\\' | b'\n'))
                && !matches!(name.first(), None | Some(b'\t' | 0))
        };
        let pattern = |(field_type, name): &(FieldType, Vec<u8>)| FieldPattern {
            field_type: *field_type,
            may_be_gauge: *field_type == FieldType::Integer && name.len() + 1 < EXPECTED_BYTES,
            name: ExpectedText::new(&[name.as_slice(), b"="].concat()),
        };
        fields.iter().all(|(_, name)| is_plain(name)).then(|| Self {
            measurement: ExpectedText::new(measurement),
            is_plain: is_plain(measurement) && !measurement.starts_with(b"#"),
            fields: fields.iter().map(pattern).collect(),
        })
    }

    /// Returns the end of the measurement name if it matches at `at`. This is a prefix match, so the caller
    /// must check that a delimiter follows.
    #[inline(always)]
    pub fn name_end(&self, body: &[u8], at: usize) -> Option<usize> {
        (self.is_plain && self.measurement.is_at(body, at)).then(|| at + self.measurement.length as usize)
    }
}

/// The buffers and prediction state of the fast path.
#[derive(Debug, Default)]
pub(super) struct Fast {
    pub structure: Structure,
    /// The encoded values of the current line. Only a prefix of the buffer is valid.
    pub values: Vec<u8>,
    pub last_time: Option<LastTime>,
    pub habits: Habits,
    pub canonical: Canonical,
}

/// Prediction state that is carried from line to line.
#[derive(Debug, Default)]
pub(super) struct Habits {
    /// The previous line's raw key ID and shape ID, each plus 1. Both are 0 at the start of a body.
    last_spelling: u32,
    pub last_shape: u32,
    /// For each shape, the shape that a series switched to next, plus 1. Predicts series that alternate
    /// between field sets.
    shape_after: Vec<u32>,
    /// For each shape, the shape of the following line, plus 1. Maintained only while series are uncached.
    pub line_after: Vec<u32>,
}

impl Fast {
    pub fn begin_body(&mut self) {
        // The new body may use a different precision.
        self.last_time = None;
        self.habits.last_spelling = 0;
        self.habits.last_shape = 0;
        self.habits.shape_after.clear();
        self.habits.line_after.clear();
    }

    /// Updates the predictions with a parsed line.
    pub fn learn(&mut self, tables: &mut Tables, spelling: u32, shape: u32) {
        if tables.are_passing() {
            self.habits.note_line(shape);
        }
        self.habits.learn(tables, spelling, shape);
    }
}

impl Habits {
    /// Records the shape of a line whose series is uncached.
    #[inline(always)]
    pub fn note_line(&mut self, shape: u32) {
        if self.last_shape != shape + 1 {
            self.note_other_shape(shape);
        }
    }

    fn note_other_shape(&mut self, shape: u32) {
        if let Some(last) = self.last_shape.checked_sub(1) {
            let last = last as usize;
            if self.line_after.len() <= last {
                self.line_after.resize(last + 1, 0);
            }
            self.line_after[last] = shape + 1;
        }
        self.last_shape = shape + 1;
    }

    #[inline]
    fn learn(&mut self, tables: &mut Tables, spelling: u32, shape: u32) {
        if let Some(last) = self.last_spelling.checked_sub(1) {
            tables.habits[last as usize].next = spelling + 1;
        }
        let habit = &mut tables.habits[spelling as usize];
        if habit.shape != shape + 1 {
            if let Some(before) = habit.shape.checked_sub(1) {
                let before = before as usize;
                if self.shape_after.len() <= before {
                    self.shape_after.resize(before + 1, 0);
                }
                self.shape_after[before] = shape + 1;
            }
            habit.shape = shape + 1;
        }
        self.last_spelling = spelling + 1;
        self.last_shape = shape + 1;
    }
}

/// Tries to parse the line at `at` and pass it to the sink.
#[inline]
pub(super) fn read_line<S: Sink>(
    body: &[u8],
    at: usize,
    line: u32,
    now: i64,
    options: &Options,
    scratch: &mut Scratch,
    sink: &mut S,
) -> Read {
    let Scratch { tables, fast: Fast { structure, values, last_time, habits, canonical }, .. } = scratch;
    let Some((spelling, fields_at)) = read_key(body, at, options, tables, structure, habits, canonical)
    else {
        return Read::Unknown;
    };
    let series = tables.series_of(spelling);
    let known = tables.series(series);
    let mut guess = tables.habits[spelling as usize].shape;
    if guess == 0 {
        // For a new series, predict the previous line's shape. The measurement is verified below.
        guess = habits.last_shape;
    }
    for _ in 0..2 {
        let Some(id) = guess.checked_sub(1) else { return Read::Unknown };
        let shape = tables.shape(id);
        if shape.measurement_id == known.measurement_id
            && let Some(pattern) = &shape.pattern
            && let Some(rest) = read_rest(body, fields_at, pattern, options, now, values, last_time)
        {
            let point = Point {
                line,
                series,
                hash: known.hash,
                key: tables.key(series),
                shape,
                timestamp: rest.timestamp,
                values: &values[..rest.values],
                text: &body[at..rest.end],
            };
            if sink.point(&point) == Flow::Pause {
                return Read::Paused;
            }
            habits.learn(tables, spelling, id);
            return Read::Taken { next: rest.end + 1 };
        }
        guess = habits.shape_after.get(id as usize).copied().unwrap_or(0);
    }
    Read::Unknown
}

/// Returns the raw key ID of the key at `at` and the position of the first field.
#[inline]
fn read_key(
    body: &[u8],
    at: usize,
    options: &Options,
    tables: &mut Tables,
    structure: &mut Structure,
    habits: &Habits,
    canonical: &mut Canonical,
) -> Option<(u32, usize)> {
    if let Some(last) = habits.last_spelling.checked_sub(1)
        && let Some(guess) = tables.habits[last as usize].next.checked_sub(1)
        && tables.may_be_guessed(guess)
    {
        let raw = tables.raw(guess);
        let end = at + raw.len();
        if body.get(end) == Some(&b' ') && body[at..end] == *raw {
            tables.note_known();
            return Some((guess, end + 1));
        }
    }
    let marks = structure.find(body, at)?;
    let end = *marks.places.last()? as usize;
    let raw = &body[at..end];
    let hash = series_key::hash(raw);
    let spelling = match tables.find(hash, raw) {
        Some(spelling) => {
            tables.note_known();
            spelling
        }
        None => {
            tables.note_new();
            add_series(body, at, marks, hash, options, tables, canonical)?
        }
    };
    Some((spelling, end + 1))
}

/// Adds a series whose key has no escapes. Returns `None` if the key needs the slow path.
fn add_series(
    body: &[u8],
    at: usize,
    marks: Marks<'_>,
    hash: u64,
    options: &Options,
    tables: &mut Tables,
    canonical: &mut Canonical,
) -> Option<u32> {
    let (first, last) = (*marks.places.first()? as usize, *marks.places.last()? as usize);
    let (raw, name) = (&body[at..last], &body[at..first]);
    Some(match canonical.read(body, at, marks, options)? {
        Spelled::Canonical => tables.add_canonical(raw, hash, name),
        Spelled::Otherwise => tables.add_other(raw, hash, canonical.key(), name),
    })
}

/// The parsed fields and timestamp of a line.
pub(super) struct Rest {
    pub timestamp: i64,
    /// The length of the encoded values in bytes.
    pub values: usize,
    /// The position of the newline.
    pub end: usize,
}

/// Parses fields that match `pattern` exactly, then the timestamp. No delimiter search is needed, because
/// name lengths are known and a number ends where its digits do.
#[inline(always)]
pub(super) fn read_rest(
    body: &[u8],
    at: usize,
    pattern: &Pattern,
    options: &Options,
    now: i64,
    values: &mut Vec<u8>,
    last_time: &mut Option<LastTime>,
) -> Option<Rest> {
    if let [field] = pattern.fields.as_slice()
        && field.field_type == FieldType::Float
        && let Some(last) = last_time
        && let Some(rest) = read_short_rest(body, at, &field.name, last, values)
    {
        return Some(rest);
    }
    let mut at = at;
    let mut out = Output::new(values, pattern.fields.len());
    let mut delimiter = b',';
    for field in &pattern.fields {
        if delimiter != b',' {
            return None;
        }
        if let Some((value, next)) = read_gauge(body, at, field) {
            out.put_varint(2 * value);
            (delimiter, at) = (body[next - 1], next);
            continue;
        }
        if !field.name.is_at(body, at) {
            return None;
        }
        at += field.name.length as usize;
        let end = match field.field_type {
            FieldType::Integer => {
                let (value, is_negative, end) = read_whole(body, at, b'i')?;
                // Zigzag-encode from magnitude and sign. Negative zero encodes as zero.
                out.put_varint(2 * value - u64::from(is_negative & (value > 0)));
                end
            }
            FieldType::Unsigned => {
                let (value, is_negative, end) = read_whole(body, at, b'u')?;
                if is_negative {
                    return None;
                }
                out.put_varint(value);
                end
            }
            FieldType::Float => {
                let (value, end) = number::read_plain_f64(body, at)?;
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
                out.put_string(&text[..length]);
                at + length + 2
            }
        };
        delimiter = *body.get(end)?;
        at = end + 1;
    }
    let length = out.length;
    match delimiter {
        b'\n' => Some(Rest { timestamp: now, values: length, end: at - 1 }),
        b' ' => {
            if let Some(last) = last_time.as_ref().filter(|last| last.is_at(body, at - 1)) {
                return Some(Rest { timestamp: last.timestamp, values: length, end: at + last.length - 2 });
            }
            let (units, end) = number::read_plain_u63(body, at)?;
            if *body.get(end)? != b'\n' {
                return None;
            }
            let timestamp = options.precision.timestamp(units)?;
            *last_time = LastTime::new(&body[at - 1..=end], timestamp);
            Some(Rest { timestamp, values: length, end })
        }
        _ => None,
    }
}

/// Parses `name=<digits>i` with one to four digits and no sign, the most common kind of field. It reads from
/// one fixed-size window to avoid repeated bounds checks. Returns the value and the position after its
/// delimiter.
#[inline(always)]
fn read_gauge(body: &[u8], at: usize, field: &FieldPattern) -> Option<(u64, usize)> {
    if !field.may_be_gauge {
        return None;
    }
    let here = body.get(at..)?.first_chunk()?;
    let start = field.name.length as usize % EXPECTED_BYTES;
    if !field.name.begins(here.first_chunk()?) {
        return None;
    }
    let (value, end) = number::read_few_digits(here, start)?;
    (here[end] == b'i').then_some((value, at + end + 2))
}

/// The window size for [`read_single_float_tail`]. It fits a short name, number and timestamp.
const SHORT_REST: usize = 64;

/// Parses a single short float field followed by the same timestamp as the previous line. This is typical of
/// sensor data.
#[inline(always)]
fn read_short_rest(
    body: &[u8],
    at: usize,
    name: &ExpectedText,
    last_time: &LastTime,
    values: &mut [u8],
) -> Option<Rest> {
    let rest: &[u8; SHORT_REST] = body.get(at..)?.first_chunk()?;
    if !name.is_at(rest, 0) {
        return None;
    }
    let start = name.length as usize;
    let (value, end) = number::read_short_f64(rest, start)?;
    if !last_time.is_at(rest, end) {
        return None;
    }
    *values.first_chunk_mut()? = value.to_le_bytes();
    Some(Rest { timestamp: last_time.timestamp, values: 8, end: at + end + last_time.length - 1 })
}

/// Parses the integer at `at`, which must end with `suffix`. Returns its magnitude, whether it is negative,
/// and the position after the suffix.
#[inline(always)]
fn read_whole(body: &[u8], at: usize, letter: u8) -> Option<(u64, bool, usize)> {
    let is_negative = *body.get(at)? == b'-';
    let (value, end) = number::read_plain_u63(body, at + usize::from(is_negative))?;
    (*body.get(end)? == letter).then_some((value as u64, is_negative, end + 1))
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

/// Encodes values into an oversized buffer that always has space for the line's remaining numbers.
struct Output<'a> {
    bytes: &'a mut Vec<u8>,
    length: usize,
    fields: usize,
}

impl<'a> Output<'a> {
    #[inline]
    fn new(bytes: &'a mut Vec<u8>, fields: usize) -> Self {
        let mut out = Self { bytes, length: 0, fields };
        out.make_room(0);
        out
    }

    /// Reserves space for `extra` bytes plus a number for every field.
    #[inline]
    fn make_room(&mut self, extra: usize) {
        // A varint takes at most ten bytes, and the widest single store is eight.
        let wanted = self.length + extra + 10 * self.fields + 8;
        if self.bytes.len() < wanted {
            self.bytes.resize(2 * wanted, 0);
        }
    }

    #[inline(always)]
    fn put<const N: usize>(&mut self, bytes: &[u8; N]) {
        self.bytes[self.length..self.length + N].copy_from_slice(bytes);
        self.length += N;
    }

    fn put_string(&mut self, text: &[u8]) {
        self.make_room(text.len() + 10);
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
            let more = u16::from(v >= 0x80);
            let spread = (v & 0x7f) | (v << 1 & 0x7f00) | more << 7;
            self.bytes[self.length..self.length + 2].copy_from_slice(&spread.to_le_bytes());
            self.length += 1 + usize::from(more);
        } else {
            self.put_long_varint(value);
        }
    }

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
    use tidemark_engine::model::varint::put_varint;

    use super::*;

    proptest! {
        #[test]
        fn varints_are_those_of_the_batch(value: u64, shift in 0u32..64) {
            let (mut bytes, mut wanted) = (Vec::new(), Vec::new());
            let mut out = Output::new(&mut bytes, 1);
            out.put_varint(value >> shift);
            let length = out.length;
            put_varint(&mut wanted, value >> shift);
            prop_assert_eq!(&bytes[..length], wanted.as_slice());
        }
    }

    #[test]
    fn a_name_that_a_line_escapes_has_no_pattern() {
        for name in [b"a b".as_slice(), b"\ta", b"a,b", b""] {
            assert!(Pattern::new(b"m", &[(FieldType::Float, name.to_vec())]).is_none());
        }
        assert!(Pattern::new(b"m", &[(FieldType::Float, b"a".to_vec())]).is_some());
    }
}
