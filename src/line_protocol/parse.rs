//! The parser's main loop. It sends each line through the fast or slow path to a sink, and collects the
//! errors.

use tidemark_engine::model::series_key;

use super::encoding::{BYTE_ORDER_MARK, utf16};
use super::fast::{self, Fast};
use super::line::{self, Line, Reason};
use super::tables::{Shape, Tables, extend_signature, start_signature};
use super::{Flow, KEY_BYTES_MAX, Options, Point, ROW_FIELDS_MAX, Refusal, Sink, uncached};

/// The size at which a body's error text stops growing. Further invalid lines are only counted.
const ERROR_BYTES_MAX: usize = 1 << 20;

/// The reason that a parsing step ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// The step's budget is exhausted and more lines remain.
    More,
    /// The sink paused. The next step offers the same line again.
    Paused,
    /// The body, or every complete line of the current chunk, has been parsed.
    Done,
}

/// Buffers and cached series and shapes, reused across bodies. Each concurrent parser needs its own.
#[derive(Debug, Default)]
pub struct Scratch {
    pub(super) tables: Tables,
    line: Line,
    pub(super) values: Vec<u8>,
    signature: Vec<u8>,
    key: Vec<u8>,
    pub(super) fast: Fast,
}

impl Scratch {
    /// Takes the latest new series key that is not valid UTF-8, for logging. Such keys are stored unchanged.
    pub fn take_key_not_utf8(&mut self) -> Option<String> {
        self.tables.not_utf8.take()
    }
}

/// Parses one body, either all at once or in chunks. See the module documentation for an overview.
pub struct Parser {
    options: Options,
    /// The timestamp for points without one.
    now: i64,
    /// The current position in the body or chunk.
    at: usize,
    /// True if more chunks follow the current one.
    is_piece: bool,
    is_begun: bool,
    /// True if the body is UTF-16. The error has been recorded, and the body is skipped.
    is_utf16: bool,
    line: u32,
    errors: String,
    lines_failed: u64,
    lines_fast: u64,
    scratch: Scratch,
    fast_path: bool,
}

/// The result of parsing one line on the slow path.
enum Outcome {
    Taken,
    Paused,
    Bad(Reason),
}

impl Parser {
    pub fn new(options: Options, mut scratch: Scratch) -> Self {
        scratch.tables.begin_body();
        scratch.fast.begin_body();
        let now = options.precision.truncate(options.now);
        Self {
            options,
            now,
            at: 0,
            is_piece: false,
            is_begun: false,
            is_utf16: false,
            line: 0,
            errors: String::new(),
            lines_failed: 0,
            lines_fast: 0,
            scratch,
            fast_path: true,
        }
    }

    /// Starts a new chunk, which must begin right after the bytes consumed so far.
    ///
    /// Unless `is_last` is set, the chunk must end with a newline. Its last line is left unconsumed if that
    /// newline may be escaped or quoted.
    pub fn begin_piece(&mut self, is_last: bool) {
        self.at = 0;
        self.is_piece = !is_last;
    }

    /// Returns the number of bytes parsed in the body or current chunk.
    pub fn consumed(&self) -> usize {
        self.at
    }

    /// Parses about `bytes_max` bytes of lines, or until the sink pauses.
    ///
    /// `body` must be the same body or chunk in every step. It must be smaller than 4 GiB, which all inputs
    /// enforce.
    pub fn step<S: Sink>(&mut self, body: &[u8], sink: &mut S, bytes_max: usize) -> Step {
        assert!(u32::try_from(body.len()).is_ok(), "BUG: body is 4 GiB or larger");
        if !self.is_begun && !body.is_empty() {
            self.is_begun = true;
            self.begin_text(body);
        }
        let stop = self.at.saturating_add(bytes_max);
        if self.is_utf16 {
            self.at = body.len();
        }
        while self.at < body.len() {
            if self.at >= stop {
                return Step::More;
            }
            if self.fast_path {
                let (at, line, now) = (self.at, self.line, self.now);
                let (options, scratch) = (&self.options, &mut self.scratch);
                let read = match scratch.tables.are_passing() {
                    true => uncached::read_line(body, at, line, now, options, scratch, sink)
                        .unwrap_or(fast::Read::Unknown),
                    false => fast::read_line(body, at, line, now, options, scratch, sink),
                };
                match read {
                    fast::Read::Taken { next } => {
                        self.at = next;
                        self.line += 1;
                        self.lines_fast += 1;
                        continue;
                    }
                    fast::Read::Paused => return Step::Paused,
                    fast::Read::Unknown => {}
                }
            }
            let end = line::end_of_line(body, self.at);
            if self.is_piece && !line::ends_surely(body, end) {
                return Step::Done;
            }
            let start = text_start(&body[..end], self.at);
            let text = without_end(&body[start..end]);
            if !text.is_empty() && text[0] != b'#' {
                match self.read_line(text, sink) {
                    Outcome::Taken => {}
                    Outcome::Paused => return Step::Paused,
                    Outcome::Bad(reason) => self.note_error(text, &reason),
                }
            }
            self.at = end + 1;
            self.line += 1;
        }
        Step::Done
    }

    /// Skips a byte-order mark, or rejects the body if it is UTF-16.
    fn begin_text(&mut self, body: &[u8]) {
        if body.starts_with(BYTE_ORDER_MARK) {
            self.at = BYTE_ORDER_MARK.len();
        } else if utf16(body).is_some() {
            self.is_utf16 = true;
            self.lines_failed += 1;
            self.errors
                .push_str("the text is UTF-16, but line protocol must be UTF-8; convert it and try again");
        }
    }

    /// Returns the number of lines that have failed to parse so far.
    pub fn lines_failed(&self) -> u64 {
        self.lines_failed
    }

    /// Returns the number of lines parsed by the fast path so far.
    pub fn lines_fast(&self) -> u64 {
        self.lines_fast
    }

    /// Returns the error text, if any, and the scratch state for reuse. The text has one `unable to parse
    /// '<line>': <reason>` per invalid line, joined by newlines.
    pub fn into_errors(self) -> (Option<String>, Scratch) {
        let errors = (self.lines_failed > 0).then_some(self.errors);
        (errors, self.scratch)
    }

    fn note_error(&mut self, text: &[u8], reason: &str) {
        self.lines_failed += 1;
        if self.errors.len() > ERROR_BYTES_MAX {
            return;
        }
        if !self.errors.is_empty() {
            self.errors.push('\n');
        }
        self.errors.push_str("unable to parse '");
        self.errors.push_str(&String::from_utf8_lossy(text));
        self.errors.push_str("': ");
        self.errors.push_str(reason);
    }

    /// Parses one line on the slow path.
    fn read_line<S: Sink>(&mut self, text: &[u8], sink: &mut S) -> Outcome {
        let mut parsed = std::mem::take(&mut self.scratch.line);
        let outcome = match line::read(text, &self.options, &mut parsed) {
            Ok(()) => self.offer(text, &mut parsed, sink),
            Err(reason) => Outcome::Bad(reason),
        };
        self.scratch.line = parsed;
        outcome
    }

    /// Passes a well-formed line to the sink, split into rows of at most [`ROW_FIELDS_MAX`] fields.
    fn offer<S: Sink>(&mut self, text: &[u8], parsed: &mut Line, sink: &mut S) -> Outcome {
        let refusal = |parsed: &Line, sink: &mut S, make: for<'a> fn(&'a [u8]) -> Refusal<'a>| {
            sink.refuse(self.line, &make(&parsed.name(text)));
            Outcome::Taken
        };
        if parsed.has_time_tag(text) {
            return refusal(parsed, sink, |measurement| Refusal::TimeTag { measurement });
        }
        if self.options.validate_keys && !parsed.key_is_printable(text) {
            sink.refuse(self.line, &Refusal::InvalidUnicode { key: &text[parsed.key.clone()] });
            return Outcome::Taken;
        }
        parsed.settle_fields(text);
        if parsed.fields.is_empty() {
            return refusal(parsed, sink, |measurement| Refusal::TimeFieldOnly { measurement });
        }
        let spelling = match self.spelling(text, parsed) {
            Ok(spelling) => spelling,
            Err(reason) => return Outcome::Bad(reason),
        };
        for (row, fields) in parsed.fields.chunks(ROW_FIELDS_MAX).enumerate() {
            let shape = match self.encode(text, parsed, fields) {
                Ok(shape) => shape,
                Err(reason) => return Outcome::Bad(reason),
            };
            let tables = &self.scratch.tables;
            let series = tables.series_of(spelling);
            let point = Point {
                line: self.line,
                series,
                hash: tables.series(series).hash,
                key: tables.key(series),
                shape: tables.shape(shape),
                timestamp: parsed.timestamp,
                values: &self.scratch.values,
                text,
            };
            let hash = point.hash;
            if sink.point(&point) == Flow::Pause && row == 0 {
                return Outcome::Paused;
            }
            self.scratch.tables.note_passed(hash);
            self.scratch.fast.learn(&mut self.scratch.tables, spelling, shape);
        }
        Outcome::Taken
    }

    /// Returns the raw key ID for the line's key, adding the key if it is new.
    fn spelling(&mut self, text: &[u8], parsed: &Line) -> Result<u32, Reason> {
        let raw = &text[parsed.key.clone()];
        let hash = series_key::hash(raw);
        let tables = &mut self.scratch.tables;
        if let Some(spelling) = tables.find(hash, raw) {
            return Ok(spelling);
        }
        let measurement = parsed.name(text);
        if parsed.key_is_canonical(text) {
            return Ok(tables.add_canonical(raw, hash, &measurement));
        }
        self.scratch.key.clear();
        parsed.put_key(text, &mut self.scratch.key);
        if self.scratch.key.len() > KEY_BYTES_MAX {
            let bytes = self.scratch.key.len();
            return Err(format!("max key length exceeded: {bytes} > {KEY_BYTES_MAX}").into());
        }
        Ok(tables.add_other(raw, hash, &self.scratch.key, &measurement))
    }

    /// Encodes the values of `fields` into the scratch buffer and returns their shape ID.
    fn encode(&mut self, text: &[u8], parsed: &Line, fields: &[line::Field]) -> Result<u32, Reason> {
        let Scratch { values, signature, tables, .. } = &mut self.scratch;
        values.clear();
        signature.clear();
        let measurement_id = tables.measurement_id(&parsed.name(text));
        start_signature(signature, measurement_id);
        for field in fields {
            line::put_value(values, &text[field.value.clone()], field.field_type)?;
            extend_signature(signature, field.field_type, &line::unescape_name(&text[field.name.clone()]));
        }
        // The fast path requires exactly these names, so it never matches this shape to a line with a `time`
        // field or a duplicate field.
        Ok(tables.shape_with(signature, || {
            let names: Vec<_> = fields
                .iter()
                .map(|field| (field.field_type, line::unescape_name(&text[field.name.clone()]).into_owned()))
                .collect();
            Shape {
                id: 0,
                signature: Vec::new(),
                measurement: parsed.name(text).into_owned(),
                measurement_id,
                pattern: fast::Pattern::new(&parsed.name(text), &names),
                fields: names,
            }
        }))
    }
}

/// Returns where the text of the line at `at` starts, after blanks and byte-order marks. Concatenated files
/// have marks in the middle.
fn text_start(line: &[u8], at: usize) -> usize {
    let mut start = line::skip_blanks(line, at);
    while line[start..].starts_with(BYTE_ORDER_MARK) {
        start = line::skip_blanks(line, start + BYTE_ORDER_MARK.len());
    }
    start
}

/// Strips the line terminator. A quoted carriage return is unaffected because the closing quote follows it.
/// The last line can still end in a newline if it has an unclosed quote.
fn without_end(line: &[u8]) -> &[u8] {
    let mut line = line.strip_suffix(b"\n").unwrap_or(line);
    while let Some(rest) = line.strip_suffix(b"\r") {
        line = rest;
    }
    line
}

/// See [`super::fuzz`].
pub(super) fn fuzz(body: &[u8]) {
    for unsigned in [false, true] {
        let (plain, _) = collect(body, unsigned, false, Scratch::default());
        let (fast, scratch) = collect(body, unsigned, true, Scratch::default());
        assert_eq!(fast, plain, "BUG: fast and slow paths differ on {:?}", String::from_utf8_lossy(body));
        let (again, mut scratch) = collect(body, unsigned, true, scratch);
        assert_eq!(
            again,
            plain,
            "BUG: warm cache changes the result for {:?}",
            String::from_utf8_lossy(body)
        );
        scratch.tables.let_series_pass();
        let (passing, scratch) = collect(body, unsigned, true, scratch);
        assert_eq!(
            passing,
            plain,
            "BUG: uncached mode changes the result for {:?}",
            String::from_utf8_lossy(body)
        );
        let pieces = collect_pieces(body, unsigned, scratch);
        assert_eq!(pieces, plain, "BUG: chunking changes the result for {:?}", String::from_utf8_lossy(body));
    }
}

/// A parser's complete output: points, rejections and the error text.
#[derive(Debug, PartialEq)]
struct Collected {
    points: Vec<(u32, Vec<u8>, u64, Vec<u8>, Vec<(u8, Vec<u8>)>, i64, Vec<u8>, Vec<u8>)>,
    refusals: Vec<(u32, String)>,
    errors: Option<String>,
}

impl Sink for Collected {
    fn point(&mut self, point: &Point<'_>) -> Flow {
        assert_eq!(point.hash, series_key::hash(point.key), "BUG: hash does not match the key");
        let mut rest = point.values;
        for (field_type, _) in &point.shape.fields {
            let length = tidemark_engine::model::batch::value_length(rest, *field_type);
            rest = &rest[length.expect("BUG: value fails to decode")..];
        }
        assert!(rest.is_empty(), "BUG: more values than the shape has fields");
        self.points.push((
            point.line,
            point.key.to_vec(),
            point.hash,
            point.shape.measurement.clone(),
            point.shape.fields.iter().map(|(field_type, name)| (*field_type as u8, name.clone())).collect(),
            point.timestamp,
            point.values.to_vec(),
            point.text.to_vec(),
        ));
        Flow::Continue
    }

    fn refuse(&mut self, line: u32, reason: &Refusal<'_>) {
        self.refusals.push((line, reason.to_string()));
    }
}

fn fuzz_options(unsigned: bool) -> Options {
    Options { precision: super::Precision::Nanosecond, now: 1_000_000_007, unsigned, validate_keys: false }
}

/// Parses a body in two chunks, split after the last newline in its first half.
fn collect_pieces(body: &[u8], unsigned: bool, scratch: Scratch) -> Collected {
    let mut parser = Parser::new(fuzz_options(unsigned), scratch);
    let mut sink = Collected { points: Vec::new(), refusals: Vec::new(), errors: None };
    let cut = memchr::memrchr(b'\n', &body[..body.len() / 2]).map_or(0, |newline| newline + 1);
    parser.begin_piece(false);
    while parser.step(&body[..cut], &mut sink, 64) != Step::Done {}
    let rest = &body[parser.consumed()..];
    parser.begin_piece(true);
    while parser.step(rest, &mut sink, 64) != Step::Done {}
    sink.errors = parser.into_errors().0;
    sink
}

fn collect(body: &[u8], unsigned: bool, fast_path: bool, scratch: Scratch) -> (Collected, Scratch) {
    let mut parser = Parser::new(fuzz_options(unsigned), scratch);
    parser.fast_path = fast_path;
    let mut sink = Collected { points: Vec::new(), refusals: Vec::new(), errors: None };
    while parser.step(body, &mut sink, 64) != Step::Done {}
    let scratch;
    (sink.errors, scratch) = parser.into_errors();
    (sink, scratch)
}
