//! The parser's main loop. It sends each line through the fast or slow path to a sink, and collects the
//! errors.
//!
//! A row layout is a measurement plus the names and types of a line's fields, in order.

use tidemark_model::{dispatch, series_key};

use super::encoding::{BYTE_ORDER_MARK, detect_utf16};
use super::fast;
use super::limits::{FIELD_BYTES, quoted};
use super::line::{self, Line, LineEndScanner, ParseError};
use super::masks::Classifier;
use super::pattern::RowLayoutPattern;
use super::tables::{RowLayout, extend_signature, start_signature};
use super::{KEY_BYTES_MAX, Options, Point, ROW_FIELDS_MAX, Rejection, Scratch, Sink, SinkAction, uncached};

/// The reason that a call to [`Parser::step`] returned. Each call (a *step*) parses a bounded amount of
/// input, so that the caller can yield in between.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// The step reached its limit on input or memory, and more lines remain.
    More,
    /// The sink paused. The next step offers the same line again.
    Paused,
    /// The body, or every complete line of the current chunk, has been parsed.
    Done,
}

/// Parses one body, either all at once or in chunks. See the crate documentation for an overview.
pub struct Parser {
    options: Options,
    /// The timestamp for points without one.
    now: i64,
    /// The current position in the body or chunk.
    at: usize,
    /// True if more chunks follow the current one.
    has_more_chunks: bool,
    /// True once the start of the body has been checked for a byte-order mark and UTF-16.
    is_encoding_checked: bool,
    /// True if the body is UTF-16. The error has been recorded, and the body is skipped.
    is_utf16: bool,
    /// The zero-based number of the current line.
    line: u32,
    errors: String,
    /// Where the reason of the last error starts in `errors`.
    reason_start: usize,
    lines_failed: u64,
    lines_fast: u64,
    scratch: Scratch,
    /// Set if the last step ended before a wide line: the memory that is counted for it in advance.
    wide_line_bytes: Option<usize>,
    /// Whether the fast path is enabled. The fuzzer disables it to compare the two paths.
    pub(super) fast_path: bool,
}

impl Parser {
    pub fn new(options: Options, mut scratch: Scratch) -> Self {
        scratch.cache.begin_body();
        scratch.fast.begin_body();
        let now = options.precision.truncate(options.now);
        Self {
            options,
            now,
            at: 0,
            has_more_chunks: false,
            is_encoding_checked: false,
            is_utf16: false,
            line: 0,
            errors: String::new(),
            reason_start: 0,
            lines_failed: 0,
            lines_fast: 0,
            scratch,
            wide_line_bytes: None,
            fast_path: true,
        }
    }

    /// Starts a new chunk, which must begin right after the bytes consumed so far.
    ///
    /// Unless `is_last` is set, the chunk must end with a newline. Its last line is left unconsumed if that
    /// newline may be escaped or quoted.
    pub fn begin_chunk(&mut self, is_last: bool) {
        self.at = 0;
        self.has_more_chunks = !is_last;
    }

    /// Returns the number of bytes parsed in the body or current chunk.
    pub fn consumed(&self) -> usize {
        self.at
    }

    /// Parses about `bytes_max` bytes of lines, or until the sink pauses or [`Limits::step_growth_max`] is
    /// reached. A line that would exceed that limit alone is left for the next step, and is already counted
    /// in [`allocated_bytes`](Self::allocated_bytes), so that the caller can make room for it.
    ///
    /// `body` must be the same body or chunk in every step. It must be smaller than 4 GiB, which all inputs
    /// enforce.
    ///
    /// [`Limits::step_growth_max`]: super::Limits::step_growth_max
    pub fn step(&mut self, body: &[u8], sink: &mut dyn Sink, bytes_max: usize) -> Step {
        assert!(u32::try_from(body.len()).is_ok(), "BUG: body is 4 GiB or larger");
        if !self.is_encoding_checked && !body.is_empty() {
            self.is_encoding_checked = true;
            self.check_encoding(body);
        }
        let stop = self.at.saturating_add(bytes_max);
        if self.is_utf16 {
            self.at = body.len();
        }
        dispatch!(|cpu| self.read_lines(cpu, body, sink, stop))
    }

    /// Parses the lines that start before `stop`.
    #[inline(always)]
    fn read_lines(&mut self, cpu: impl Classifier, body: &[u8], sink: &mut dyn Sink, stop: usize) -> Step {
        let limits = self.scratch.line.limits;
        let allocated_max = self.scratch.allocated_bytes().saturating_add(limits.step_growth_max);
        let counted_line_at = self.wide_line_bytes.take().map(|_| self.at);
        while self.at < body.len() {
            if self.at >= stop {
                return Step::More;
            }
            if self.fast_path {
                let (at, line, now) = (self.at, self.line, self.now);
                let (options, scratch) = (&self.options, &mut self.scratch);
                let result = match scratch.cache.is_series_cache_disabled() {
                    true => uncached::read_line(cpu, body, at, line, now, options, scratch, sink)
                        .unwrap_or(fast::FastResult::Fallback),
                    false => fast::read_line(body, at, line, now, options, scratch, sink),
                };
                match result {
                    fast::FastResult::Accepted { next } => {
                        self.at = next;
                        self.line += 1;
                        self.lines_fast += 1;
                        continue;
                    }
                    fast::FastResult::Paused => return Step::Paused,
                    fast::FastResult::Fallback => {}
                }
            }
            let mut scanner = LineEndScanner::default();
            let end = scanner.find(body, self.at);
            if self.has_more_chunks && !line::is_definite_line_end(body, end) {
                return Step::Done;
            }
            let line_bytes = FIELD_BYTES * scanner.field_count().min(limits.fields_max);
            if line_bytes > limits.step_growth_max && counted_line_at != Some(self.at) {
                self.wide_line_bytes = Some(line_bytes);
                return Step::More;
            }
            let start = text_start(&body[..end], self.at);
            let text = trim_line_end(&body[start..end]);
            if !text.is_empty() && text[0] != b'#' {
                match self.read_line(text, sink) {
                    Ok(SinkAction::Continue) => {}
                    Ok(SinkAction::Pause) => return Step::Paused,
                    Err(reason) => self.record_error(text, &reason),
                }
            } else if hides_a_line(text) {
                self.record_error(text, "a comment would hide the lines after it");
            }
            self.at = end + 1;
            self.line += 1;
            if self.scratch.allocated_bytes() > allocated_max && self.at < body.len() {
                return Step::More;
            }
        }
        Step::Done
    }

    /// Skips a byte-order mark, or rejects the body if it is UTF-16.
    fn check_encoding(&mut self, body: &[u8]) {
        if body.starts_with(BYTE_ORDER_MARK) {
            self.at = BYTE_ORDER_MARK.len();
        } else if detect_utf16(body).is_some() {
            self.is_utf16 = true;
            self.lines_failed += 1;
            self.errors
                .push_str("the text is UTF-16, but line protocol must be UTF-8; convert it and try again");
        }
    }

    /// Returns the memory that the parser's caches, buffers and error text use.
    pub fn allocated_bytes(&self) -> usize {
        self.scratch.allocated_bytes() + self.errors.capacity() + self.wide_line_bytes.unwrap_or(0)
    }

    /// Frees the caches and buffers. Series and row layout IDs restart at 0, so the sink must forget them.
    pub fn release_memory(&mut self) {
        self.scratch.release_memory();
        // The caller has made all the room that it can, and may now wait for a long time.
        self.wide_line_bytes = self.wide_line_bytes.map(|_| 0);
    }

    /// Returns the number of lines that have failed to parse so far.
    pub fn lines_failed(&self) -> u64 {
        self.lines_failed
    }

    /// Returns the number of lines parsed by the fast path so far.
    #[cfg(test)]
    pub(crate) fn lines_fast(&self) -> u64 {
        self.lines_fast
    }

    /// Returns the error text, if any, and the scratch state for reuse. The text has one `unable to parse
    /// '<line>': <reason>` per invalid line, joined by newlines.
    pub fn into_errors(self) -> (Option<String>, Scratch) {
        let errors = (self.lines_failed > 0).then_some(self.errors);
        (errors, self.scratch)
    }

    /// Returns the reason of the last error and clears the error text, for a caller that examines one line at
    /// a time.
    pub fn take_reason(&mut self) -> Option<String> {
        let mut errors = std::mem::take(&mut self.errors);
        (!errors.is_empty()).then(|| errors.split_off(self.reason_start))
    }

    fn record_error(&mut self, text: &[u8], reason: &str) {
        self.lines_failed += 1;
        if self.errors.len() > self.scratch.line.limits.error_bytes_max {
            return;
        }
        if !self.errors.is_empty() {
            self.errors.push('\n');
        }
        self.errors.push_str("unable to parse '");
        self.errors.push_str(&quoted(text));
        self.errors.push_str("': ");
        self.reason_start = self.errors.len();
        self.errors.push_str(reason);
        if memchr::memchr_iter(b'\r', text).any(|at| text.get(at + 1) != Some(&b'\n')) {
            self.errors.push_str(" (a carriage return does not end a line; use LF or CRLF line endings)");
        }
    }

    /// Parses one line on the slow path.
    fn read_line(&mut self, text: &[u8], sink: &mut dyn Sink) -> Result<SinkAction, ParseError> {
        let mut parsed = std::mem::take(&mut self.scratch.line);
        let outcome = line::read(text, &self.options, &mut parsed)
            .and_then(|()| self.emit_line(text, &mut parsed, sink));
        self.scratch.line = parsed;
        outcome
    }

    /// Passes a well-formed line to the sink, split into rows of at most [`ROW_FIELDS_MAX`] fields.
    fn emit_line(
        &mut self,
        text: &[u8],
        parsed: &mut Line,
        sink: &mut dyn Sink,
    ) -> Result<SinkAction, ParseError> {
        if parsed.has_time_tag(text) {
            sink.reject(self.line, &Rejection::TimeTag { measurement: &parsed.measurement_name(text) });
            return Ok(SinkAction::Continue);
        }
        if self.options.validate_keys && !parsed.key_is_printable(text) {
            sink.reject(self.line, &Rejection::InvalidUnicode { key: &text[parsed.key.clone()] });
            return Ok(SinkAction::Continue);
        }
        parsed.deduplicate_fields(text);
        if parsed.fields.is_empty() {
            sink.reject(self.line, &Rejection::TimeFieldOnly { measurement: &parsed.measurement_name(text) });
            return Ok(SinkAction::Continue);
        }
        let raw_key_id = self.intern_key(text, parsed)?;
        for (row, fields) in parsed.fields.chunks(ROW_FIELDS_MAX).enumerate() {
            let layout = self.encode(text, parsed, fields)?;
            let cache = &self.scratch.cache;
            let series = cache.series_id(raw_key_id);
            let point = Point {
                line: self.line,
                series,
                hash: cache.series(series).hash,
                key: cache.key(series),
                layout: cache.layout(layout),
                timestamp: parsed.timestamp,
                values: &self.scratch.values,
                text,
            };
            let hash = point.hash;
            if sink.point(&point) == SinkAction::Pause && row == 0 {
                return Ok(SinkAction::Pause);
            }
            self.scratch.cache.record_uncached(hash);
            self.scratch.fast.update_predictions(&mut self.scratch.cache, raw_key_id, layout);
        }
        Ok(SinkAction::Continue)
    }

    /// Returns the cache ID of the line's raw key (the series key exactly as sent), adding the key if it is
    /// new.
    fn intern_key(&mut self, text: &[u8], parsed: &Line) -> Result<u32, ParseError> {
        let raw = &text[parsed.key.clone()];
        let hash = series_key::hash(raw);
        let cache = &mut self.scratch.cache;
        if let Some(raw_key_id) = cache.find(hash, raw) {
            return Ok(raw_key_id);
        }
        let measurement = parsed.measurement_name(text);
        if parsed.key_is_canonical(text) {
            return Ok(cache.add_canonical(raw, hash, &measurement));
        }
        self.scratch.key.clear();
        parsed.put_key(text, &mut self.scratch.key);
        if self.scratch.key.len() > KEY_BYTES_MAX {
            return Err(line::key_too_long(self.scratch.key.len()));
        }
        Ok(cache.add_alias(raw, hash, &self.scratch.key, &measurement))
    }

    /// Encodes the values of `fields` into the scratch buffer and returns their row layout ID.
    fn encode(&mut self, text: &[u8], parsed: &Line, fields: &[line::Field]) -> Result<u32, ParseError> {
        let Scratch { values, signature, cache, .. } = &mut self.scratch;
        values.clear();
        signature.clear();
        let measurement_id = cache.intern_measurement(&parsed.measurement_name(text));
        start_signature(signature, measurement_id);
        for field in fields {
            line::put_value(values, &text[field.value.clone()], field.field_type)?;
            extend_signature(signature, field.field_type, &line::unescape_name(&text[field.name.clone()]));
        }
        // The line may have had a `time` field or duplicate fields, which were removed. The pattern lists
        // only the remaining names, so the fast path never matches such a line.
        Ok(cache.intern_layout(signature, || {
            let layout = RowLayout::from_signature(&parsed.measurement_name(text), measurement_id, signature);
            RowLayout { pattern: RowLayoutPattern::new(&layout.measurement, &layout.fields), ..layout }
        }))
    }
}

/// Returns the start of the text of the line at `at`, after blanks and byte-order marks. Concatenated files
/// can have a byte-order mark on any line.
#[inline]
fn text_start(line: &[u8], at: usize) -> usize {
    let mut start = line::skip_blanks(line, at);
    while line[start..].starts_with(BYTE_ORDER_MARK) {
        start = line::skip_blanks(line, start + BYTE_ORDER_MARK.len());
    }
    start
}

/// Returns whether a comment would be followed by a point if a carriage return ended a line.
fn hides_a_line(comment: &[u8]) -> bool {
    let mut lines = comment.split(|byte| *byte == b'\r').skip(1);
    lines.any(|line| !line.starts_with(b"\n") && !line.trim_ascii().starts_with(b"#") && line.contains(&b'='))
}

/// Strips the line terminator. A quoted carriage return is unaffected because the closing quote follows it.
/// The last line can still end in a newline if it has an unclosed quote.
#[inline]
fn trim_line_end(line: &[u8]) -> &[u8] {
    let mut line = line.strip_suffix(b"\n").unwrap_or(line);
    while let Some(rest) = line.strip_suffix(b"\r") {
        line = rest;
    }
    line
}
