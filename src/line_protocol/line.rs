//! The slow path: the reference parser for one line, and the source of all parse errors.
//!
//! The order of the steps determines which of several errors a client sees, so it follows InfluxDB: key,
//! fields (including their numbers), size limits, timestamp. The meaning of a backslash depends on the
//! context:
//!
//! | Context | Rule |
//! |---|---|
//! | finding the end of a line | a backslash escapes any next byte; a quoted value can contain newlines |
//! | measurement, tags | a delimiter is literal if the previous byte is a backslash |
//! | finding the end of the fields | a backslash escapes the next byte |
//! | splitting off a field key | `=` is literal if the previous byte is a backslash |
//! | quoted value | `\"` and `\\` mean `"` and `\` |
//!
//! Parsing a valid line does not allocate once the buffers have grown.

use std::borrow::Cow;
use std::ops::Range;

use memchr::memchr;
use tidemark_model::varint::{put_varint, zigzag};
use tidemark_model::{FieldType, series_key};

use super::{KEY_BYTES_MAX, Limits, Options, number, quoted};

/// A parse error: the text that follows `unable to parse '<line>': `.
pub(super) type ParseError = Cow<'static, str>;

/// A parsed line. All ranges are byte offsets into the line.
#[derive(Debug, Default)]
pub(super) struct Line {
    pub limits: Limits,
    /// Measurement and tags as sent.
    pub key: Range<usize>,
    pub measurement: Range<usize>,
    /// Sorted by tag key once parsing succeeds.
    pub tags: Vec<Tag>,
    /// True if the tag keys were sent in strictly ascending order.
    pub tags_are_sorted: bool,
    /// In the order sent; a name may repeat.
    pub fields: Vec<Field>,
    /// In nanoseconds.
    pub timestamp: i64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Tag {
    pub key: Range<usize>,
    pub value: Range<usize>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Field {
    /// As sent, escaped.
    pub name: Range<usize>,
    /// As sent, including quotes or a type suffix.
    pub value: Range<usize>,
    pub field_type: FieldType,
}

/// A resumable search for the end of a line. It tracks enough state to interpret later quotes and newlines.
#[derive(Debug, Clone, Copy, Default)]
pub struct LineEndScanner {
    /// True after the first unescaped space, which ends the series key.
    in_fields: bool,
    is_quoted: bool,
    /// The number of unquoted `=` and `,` in the fields so far. A quote counts only within a field value,
    /// which is where `equals > commas`.
    equals: usize,
    commas: usize,
}

impl LineEndScanner {
    /// Returns true if the scanner is inside a quoted string.
    #[inline]
    pub fn is_quoted(&self) -> bool {
        self.is_quoted
    }

    /// Returns the number of fields so far.
    #[inline]
    pub(super) fn field_count(&self) -> usize {
        self.commas + 1
    }

    /// Resumes scanning at `at`. Returns the position of the terminating newline, or `body.len()`.
    #[inline]
    pub fn find(&mut self, body: &[u8], mut at: usize) -> usize {
        while at < body.len() {
            match body[at] {
                b'\\' if at + 2 < body.len() => {
                    at += 2;
                    continue;
                }
                b' ' => self.in_fields = true,
                b'=' if self.in_fields && !self.is_quoted => self.equals += 1,
                b',' if self.in_fields && !self.is_quoted => self.commas += 1,
                b'"' if self.in_fields && self.equals > self.commas => self.is_quoted = !self.is_quoted,
                b'\n' if !self.is_quoted => return at,
                _ => {}
            }
            at += 1;
        }
        body.len()
    }
}

/// Returns the position of the newline that ends the line starting at `at`, or `body.len()`.
#[inline]
pub(super) fn end_of_line(body: &[u8], at: usize) -> usize {
    LineEndScanner::default().find(body, at)
}

/// Returns true if `end`, a result of [`end_of_line`], cannot change when more bytes are appended to `body`.
#[inline]
pub fn is_definite_line_end(body: &[u8], end: usize) -> bool {
    // A backslash escapes the next byte only if at least one more byte follows.
    let may_be_escaped = end + 1 == body.len() && end > 0 && body[end - 1] == b'\\';
    end < body.len() && !may_be_escaped
}

/// Returns the position of the newline that ends the first line, or `None` if the line may be incomplete.
/// Used to split a stream at line boundaries.
#[inline]
pub fn find_complete_line_end(bytes: &[u8]) -> Option<usize> {
    let newline = memchr(b'\n', bytes)?;
    if memchr::memchr2(b'"', b'\\', &bytes[..newline]).is_none() {
        return Some(newline);
    }
    let end = end_of_line(bytes, 0);
    is_definite_line_end(bytes, end).then_some(end)
}

/// Returns the position of the first non-blank byte at or after `at`.
#[inline]
pub(super) fn skip_blanks(line: &[u8], mut at: usize) -> usize {
    while at < line.len() && is_blank(line[at]) {
        at += 1;
    }
    at
}

#[inline]
fn is_blank(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | 0)
}

/// Parses a line that has no leading blanks and no line terminator.
pub(super) fn read(line: &[u8], options: &Options, out: &mut Line) -> Result<(), ParseError> {
    let at = read_key(line, out)?;
    let fields = find_fields(line, at, options)?;
    let at = fields.end;
    split_fields(line, fields, out)?;
    out.timestamp = read_timestamp(line, at, options)?;
    Ok(())
}

pub(super) fn key_too_long(bytes: usize) -> ParseError {
    format!("max key length exceeded: {bytes} > {KEY_BYTES_MAX}").into()
}

/// Parses the measurement and tags. Returns the position of the space after them.
pub(super) fn read_key(line: &[u8], out: &mut Line) -> Result<usize, ParseError> {
    out.tags.clear();
    if line.is_empty() || line[0] == b',' {
        return Err("missing measurement".into());
    }
    let mut at = find_unescaped(line, 0, |byte| matches!(byte, b',' | b' ')).ok_or("missing fields")?;
    out.measurement = 0..at;
    while line[at] == b',' {
        let (tag, end) = read_tag(line, at + 1)?;
        // A longer key is rejected below.
        if at <= KEY_BYTES_MAX {
            out.tags.push(tag);
        }
        at = end;
    }
    out.key = 0..at;
    sort_and_check_tags(line, out)?;
    if out.key.len() > KEY_BYTES_MAX {
        return Err(key_too_long(out.key.len()));
    }
    Ok(at)
}

/// Returns the position of the first delimiter after `start` that does not follow a backslash.
#[inline]
fn find_unescaped(line: &[u8], start: usize, is_delimiter: impl Fn(u8) -> bool) -> Option<usize> {
    (start + 1..line.len()).find(|&at| is_delimiter(line[at]) && line[at - 1] != b'\\')
}

/// Parses one tag. Also returns the position of the comma or space after it.
fn read_tag(line: &[u8], start: usize) -> Result<(Tag, usize), ParseError> {
    let is_delimiter = |byte: u8| matches!(byte, b' ' | b',' | b'=');
    if start >= line.len() || is_delimiter(line[start]) {
        return Err("missing tag key".into());
    }
    let key_end = find_unescaped(line, start, is_delimiter).ok_or("missing tag value")?;
    if line[key_end] != b'=' || matches!(line.get(key_end + 1), None | Some(b' ' | b',')) {
        return Err("missing tag value".into());
    }
    let end = find_unescaped(line, key_end + 1, is_delimiter).ok_or("missing fields")?;
    if line[end] == b'=' {
        return Err("invalid tag format".into());
    }
    Ok((Tag { key: start..key_end, value: key_end + 1..end }, end))
}

/// Sorts the tags by key, and fails if two have the same key.
fn sort_and_check_tags(line: &[u8], out: &mut Line) -> Result<(), ParseError> {
    let key = |tag: &Tag| &line[tag.key.clone()];
    out.tags_are_sorted = out.tags.is_sorted_by(|a, b| key(a) < key(b));
    if !out.tags_are_sorted {
        out.tags.sort_by(|a, b| key(a).cmp(key(b)));
        if out.tags.windows(2).any(|pair| key(&pair[0]) == key(&pair[1])) {
            return Err("duplicate tags".into());
        }
    }
    Ok(())
}

/// Returns the range of the field set, and validates every value except strings.
fn find_fields(line: &[u8], at: usize, options: &Options) -> Result<Range<usize>, ParseError> {
    let start = skip_blanks(line, at);
    let mut at = start;
    let mut is_quoted = false;
    let (mut equals, mut commas) = (0usize, 0usize);
    // Checks for an unescaped delimiter at `at - 1`. `at >= 2` because a measurement and a space come first.
    let follows = |at: usize, byte: u8| line[at - 1] == byte && line[at - 2] != b'\\';
    while at < line.len() {
        match line[at] {
            b'\\' if at + 1 < line.len() => {
                at += 2;
                continue;
            }
            b'"' if equals > commas => is_quoted = !is_quoted,
            b'=' if !is_quoted => {
                equals += 1;
                if at == start || follows(at, b' ') || follows(at, b',') {
                    return Err("missing field key".into());
                }
                match line.get(at + 1) {
                    None | Some(b',' | b' ') => return Err("missing field value".into()),
                    Some(b'0'..=b'9' | b'.' | b'-' | b'N' | b'n') => {
                        at = number::check_number(line, at + 1, options.unsigned)?;
                        continue;
                    }
                    Some(b'"') => {}
                    Some(_) => {
                        at = number::check_boolean(line, at + 1)?;
                        continue;
                    }
                }
            }
            b',' if !is_quoted => commas += 1,
            b' ' if !is_quoted => break,
            _ => {}
        }
        at += 1;
    }
    if is_quoted {
        return Err("unbalanced quotes".into());
    }
    if at == start {
        return Err("missing fields".into());
    }
    if equals == 0 || commas != equals - 1 {
        return Err("invalid field format".into());
    }
    Ok(start..at)
}

fn split_fields(line: &[u8], fields: Range<usize>, out: &mut Line) -> Result<(), ParseError> {
    out.fields.clear();
    let mut at = fields.start;
    while at < fields.end {
        let name_end = (at..fields.end)
            .find(|&position| line[position] == b'=' && (position == at || line[position - 1] != b'\\'))
            .unwrap_or(fields.end);
        if name_end + 2 > fields.end {
            let name = quoted(&line[at..name_end]);
            return Err(format!("invalid value: field-key={name}").into());
        }
        let value_end = end_of_value(line, name_end + 1, fields.end);
        let name = at..name_end;
        // As in InfluxDB, the size includes the 4-byte separator `#!~#` between series key and field key.
        let size = out.key.len() + 4 + name.len();
        if size > KEY_BYTES_MAX {
            return Err(key_too_long(size));
        }
        let value = name_end + 1..value_end;
        let field_type = infer_type(&line[value.clone()])?;
        if out.fields.len() == out.limits.fields_max {
            return Err(format!("more than {} fields; split the line", out.fields.len()).into());
        }
        out.fields.push(Field { name, value, field_type });
        at = value_end + 1;
    }
    Ok(())
}

fn end_of_value(line: &[u8], mut at: usize, end: usize) -> usize {
    let mut is_quoted = false;
    while at < end {
        match line[at] {
            b'\\' if at + 1 < end && matches!(line[at + 1], b'"' | b'\\') => {
                at += 2;
                continue;
            }
            b'"' => is_quoted = !is_quoted,
            b',' if !is_quoted => return at,
            _ => {}
        }
        at += 1;
    }
    end
}

/// Infers the type of a value from its first and last bytes.
fn infer_type(value: &[u8]) -> Result<FieldType, ParseError> {
    match (value.first(), value.last()) {
        (Some(b'"'), _) if value.len() >= 2 => Ok(FieldType::String),
        (Some(b'0'..=b'9' | b'-' | b'.'), Some(b'i')) => Ok(FieldType::Integer),
        (Some(b'0'..=b'9' | b'-' | b'.'), Some(b'u')) => Ok(FieldType::Unsigned),
        (Some(b'0'..=b'9' | b'-' | b'.'), _) => Ok(FieldType::Float),
        (Some(b't' | b'T' | b'f' | b'F'), _) => Ok(FieldType::Boolean),
        // Reached only when unusual escapes make `find_fields` and `end_of_value` disagree.
        _ => Err("invalid field format".into()),
    }
}

/// Parses the optional timestamp into nanoseconds. Only spaces may follow it.
fn read_timestamp(line: &[u8], at: usize, options: &Options) -> Result<i64, ParseError> {
    let start = skip_blanks(line, at);
    let mut at = start;
    while at < line.len() && !is_end_of_timestamp(line, at) {
        let is_sign = at == start && line[at] == b'-';
        if !is_sign && !line[at].is_ascii_digit() {
            return Err("bad timestamp".into());
        }
        at += 1;
    }
    if at == start {
        return Ok(options.precision.truncate(options.now));
    }
    let units = number::read_i64(&line[start..at])?;
    let timestamp = options.precision.timestamp(units).ok_or(number::TIME_OUT_OF_RANGE)?;
    if !(at..line.len()).all(|at| is_end_of_timestamp(line, at)) {
        return Err("point is invalid".into());
    }
    Ok(timestamp)
}

fn is_end_of_timestamp(line: &[u8], at: usize) -> bool {
    matches!(line[at], b' ' | b'\n')
}

impl Line {
    /// Returns the unescaped measurement name.
    pub(crate) fn measurement_name<'a>(&self, line: &'a [u8]) -> Cow<'a, [u8]> {
        unescape_name(&line[self.measurement.clone()])
    }

    /// Returns true if the key is already canonical as sent.
    pub(crate) fn key_is_canonical(&self, line: &[u8]) -> bool {
        // A tag value may start with an unescaped `=`, and a measurement may have unnecessary escapes.
        self.tags_are_sorted
            && self.tags.iter().all(|tag| line[tag.value.start] != b'=')
            && memchr(b'\\', &line[self.measurement.clone()]).is_none()
    }

    /// Appends the canonical key.
    pub(crate) fn put_key(&self, line: &[u8], out: &mut Vec<u8>) {
        series_key::escape_measurement_into(out, &self.measurement_name(line));
        for tag in &self.tags {
            out.push(b',');
            out.extend_from_slice(&line[tag.key.clone()]);
            out.push(b'=');
            series_key::escape_tag_into(out, &series_key::unescape_tag(&line[tag.value.clone()]));
        }
    }

    #[inline]
    pub(crate) fn has_time_tag(&self, line: &[u8]) -> bool {
        self.tags.iter().any(|tag| &line[tag.key.clone()] == b"time")
    }

    /// Removes fields named `time`, and all but the last field of each name.
    pub(crate) fn deduplicate_fields(&mut self, line: &[u8]) {
        let name = |field: &Field| unescape_name(&line[field.name.clone()]);
        self.fields.retain(|field| &line[field.name.clone()] != b"time");
        // Compare small field sets pairwise. Sort large ones to avoid quadratic time.
        const PAIRWISE_MAX: usize = 32;
        if self.fields.len() <= PAIRWISE_MAX {
            let mut at = 0;
            while at < self.fields.len() {
                let current = name(&self.fields[at]);
                if self.fields[at + 1..].iter().any(|later| name(later) == current) {
                    self.fields.remove(at);
                } else {
                    at += 1;
                }
            }
            return;
        }
        let mut order: Vec<usize> = (0..self.fields.len()).collect();
        order.sort_by(|&a, &b| name(&self.fields[a]).cmp(&name(&self.fields[b])).then(a.cmp(&b)));
        let mut keep = vec![true; self.fields.len()];
        for pair in order.windows(2) {
            if name(&self.fields[pair[0]]) == name(&self.fields[pair[1]]) {
                keep[pair[0]] = false;
            }
        }
        let mut keep_flags = keep.into_iter();
        self.fields.retain(|_| keep_flags.next() == Some(true));
    }

    /// Returns true if the measurement, tag keys and tag values are printable UTF-8.
    pub(crate) fn key_is_printable(&self, line: &[u8]) -> bool {
        is_printable(&self.measurement_name(line))
            && self.tags.iter().all(|tag| {
                is_printable(&series_key::unescape_tag(&line[tag.key.clone()]))
                    && is_printable(&series_key::unescape_tag(&line[tag.value.clone()]))
            })
    }
}

pub(super) fn is_printable(name: &[u8]) -> bool {
    let is_format = |c: char| {
        matches!(c, '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{202a}'..='\u{202e}'
            | '\u{2060}'..='\u{206f}' | '\u{feff}')
    };
    let is_private_use_or_replacement = |c: char| {
        matches!(c, '\u{e000}'..='\u{f8ff}' | '\u{f0000}'..='\u{10ffff}') || c == char::REPLACEMENT_CHARACTER
    };
    std::str::from_utf8(name).is_ok_and(|text| {
        text.chars().all(|c| {
            !c.is_control()
                && (c == ' ' || !c.is_whitespace())
                && !is_format(c)
                && !is_private_use_or_replacement(c)
        })
    })
}

/// Unescapes a measurement or field key. Unlike in tags, `\"` also means `"`.
pub(super) fn unescape_name(bytes: &[u8]) -> Cow<'_, [u8]> {
    if memchr(b'\\', bytes).is_none() {
        return Cow::Borrowed(bytes);
    }
    let mut out = Vec::with_capacity(bytes.len());
    let mut at = 0;
    while at < bytes.len() {
        if bytes[at] == b'\\' && matches!(bytes.get(at + 1), Some(b',' | b'"' | b' ' | b'=')) {
            at += 1;
        }
        out.push(bytes[at]);
        at += 1;
    }
    Cow::Owned(out)
}

/// Appends a value in batch encoding.
pub(super) fn put_value(out: &mut Vec<u8>, value: &[u8], field_type: FieldType) -> Result<(), ParseError> {
    match field_type {
        FieldType::Float => out.extend_from_slice(&number::read_f64(value)?.to_le_bytes()),
        FieldType::Integer => put_varint(out, zigzag(number::read_i64(&value[..value.len() - 1])?)),
        FieldType::Unsigned => put_varint(out, number::read_u64(&value[..value.len() - 1])?),
        FieldType::Boolean => out.push(u8::from(matches!(value[0], b't' | b'T'))),
        FieldType::String => put_string(out, &value[1..value.len() - 1]),
    }
    Ok(())
}

fn put_string(out: &mut Vec<u8>, text: &[u8]) {
    let is_escape = |at: usize| text[at] == b'\\' && matches!(text.get(at + 1), Some(b'"' | b'\\'));
    let mut escapes = 0;
    if memchr(b'\\', text).is_some() {
        let mut at = 0;
        while at < text.len() {
            if is_escape(at) {
                escapes += 1;
                at += 1;
            }
            at += 1;
        }
    }
    put_varint(out, (text.len() - escapes) as u64);
    if escapes == 0 {
        out.extend_from_slice(text);
        return;
    }
    let mut at = 0;
    while at < text.len() {
        if is_escape(at) {
            at += 1;
        }
        out.push(text[at]);
        at += 1;
    }
}
