//! Splits a file into logical lines as the server does. A string field can span several physical lines.
//!
//! An unterminated quote must not consume the rest of the file. Several physical lines are therefore joined
//! only if they form a valid point, or their quotes enclose whole field values, so that the text of an
//! invalid point is not taken for points. Otherwise the first one is returned alone, and reading continues
//! with the second.
//!
//! A heading is a comment such as `# DDL` or `# DML` that describes the following lines of an import file.

use std::io;

use tidemark_client::internal::LineErrors;
use tidemark_influxql::{Parameters, parse_query};
use tidemark_line_protocol::{
    BYTE_ORDER_MARK, LineEndScanner, Options, Parser, Point, Precision, Rejection, Scratch, Sink, SinkAction,
    Step, is_definite_line_end,
};

use super::source::Source;
use crate::error::Result;

/// A string field longer than this is treated as unterminated.
const STRING_BYTES_MAX: usize = 4 << 20;

/// Whether a line can safely share a batch with the lines after it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LineKind {
    /// The line, valid or not, does not affect how the next one is parsed.
    Terminated,
    /// The line has an open quote or a trailing backslash, so no line may follow it in a request.
    Unterminated,
}

pub(crate) struct Lines {
    source: Source,
    /// Lines read from the source, with their terminators. Bytes from `start` on are not yet consumed.
    buffer: Vec<u8>,
    start: usize,
    is_eof: bool,
}

impl Lines {
    pub(crate) fn new(source: Source) -> Self {
        Self { source, buffer: Vec::new(), start: 0, is_eof: false }
    }

    /// Returns the offset in the decoded text of the end of the last line returned.
    pub(crate) fn offset(&self) -> u64 {
        self.source.offset - self.pending().len() as u64
    }

    pub(crate) fn source(&self) -> &Source {
        &self.source
    }

    /// Reads the next line, including its terminator, into `line`. Returns `None` at the end of the file.
    pub(crate) fn next(&mut self, line: &mut Vec<u8>) -> io::Result<Option<LineKind>> {
        line.clear();
        if self.pending().is_empty() && !self.read_more()? {
            return Ok(None);
        }
        // Concatenated files may each start with a byte order mark, often before a heading.
        while self.pending().starts_with(BYTE_ORDER_MARK) {
            self.start += BYTE_ORDER_MARK.len();
        }
        let first = self.first_line_end();
        if matches!(self.pending()[..first].trim_ascii_start().first(), None | Some(b'#')) {
            self.consume(first, line);
            return Ok(Some(LineKind::Terminated));
        }
        let (end, kind) = match self.end_of_line()? {
            Some(end) if end == first || is_one_line(&self.pending()[..end]) => (end, LineKind::Terminated),
            _ => (first, LineKind::Unterminated),
        };
        self.consume(end, line);
        Ok(Some(kind))
    }

    /// Returns the end of the next logical line, reading more input as needed, or `None` if the line is
    /// unterminated.
    fn end_of_line(&mut self) -> io::Result<Option<usize>> {
        let (mut scanner, mut at) = (LineEndScanner::default(), 0);
        loop {
            let pending = self.pending();
            let end = scanner.find(pending, at);
            if end + 1 < pending.len() || is_definite_line_end(pending, end) {
                return Ok(Some(end + 1));
            }
            at = pending.len();
            if at > STRING_BYTES_MAX || !self.read_more()? {
                // The last line needs no newline, because there is no later line that it could consume.
                let is_complete = self.is_eof && !scanner.is_quoted();
                return Ok(is_complete.then_some(at));
            }
            if scanner.is_quoted() && !may_close_string(&self.pending()[at..]) {
                return Ok(None);
            }
        }
    }

    fn pending(&self) -> &[u8] {
        &self.buffer[self.start..]
    }

    fn first_line_end(&self) -> usize {
        let pending = self.pending();
        memchr::memchr(b'\n', pending).map_or(pending.len(), |newline| newline + 1)
    }

    fn consume(&mut self, end: usize, line: &mut Vec<u8>) {
        line.extend_from_slice(&self.pending()[..end]);
        self.start += end;
    }

    /// Buffers one more physical line. Returns `false` at the end of the file.
    fn read_more(&mut self) -> io::Result<bool> {
        if 2 * self.start >= self.buffer.len() {
            self.buffer.drain(..std::mem::take(&mut self.start));
        }
        self.is_eof |= !self.source.read_line(&mut self.buffer)?;
        Ok(!self.is_eof)
    }
}

/// Returns whether `line` can continue an open string field. It cannot if its first unescaped quote is
/// followed by anything other than a comma, a space or the end of the line.
fn may_close_string(line: &[u8]) -> bool {
    let mut at = 0;
    while let Some(found) = memchr::memchr2(b'"', b'\\', &line[at..]) {
        at += found;
        if line[at] == b'"' {
            return matches!(line.get(at + 1), None | Some(b',' | b' ' | b'\r' | b'\n'));
        }
        at = (at + 2).min(line.len());
    }
    true
}

/// Returns whether several physical lines belong together. A quote in a valid point of its own does not close
/// the string of an invalid one.
fn is_one_line(text: &[u8]) -> bool {
    let trimmed = text.trim_ascii();
    let last = &trimmed[memchr::memrchr(b'\n', trimmed).map_or(0, |at| at + 1)..];
    is_point(text) || has_paired_quotes(trimmed) && !is_point(last)
}

/// Returns whether each quote after the series key starts or ends a field value, and only those values
/// contain newlines.
fn has_paired_quotes(text: &[u8]) -> bool {
    let (mut is_in_fields, mut is_quoted, mut at) = (false, false, 0);
    while let Some(byte) = text.get(at) {
        let next = text.get(at + 1);
        match byte {
            b'\\' if is_quoted || next != Some(&b'\n') => at += 1,
            b'\n' if !is_quoted => return false,
            b' ' => is_in_fields = true,
            b'"' if is_quoted && matches!(next, None | Some(b',' | b' ')) => is_quoted = false,
            b'"' if is_in_fields && !is_quoted && text[at - 1] == b'=' => is_quoted = true,
            b'"' if is_in_fields => return false,
            _ => {}
        }
        at += 1;
    }
    !is_quoted
}

/// Returns whether `line` starts like a point, valid or not: with a series key, a field key and a value.
pub(crate) fn resembles_point(line: &[u8]) -> bool {
    let text = String::from_utf8_lossy(line).replace("\\ ", "_");
    let field = text.split_ascii_whitespace().nth(1).and_then(|word| word.split_once('='));
    field.is_some_and(|(key, value)| !key.is_empty() && !key.contains(['"', ',']) && !value.is_empty())
}

/// Returns the number of physical lines in a logical line.
pub(crate) fn physical_lines(line: &[u8]) -> u64 {
    1 + memchr::memchr_iter(b'\n', line.strip_suffix(b"\n").unwrap_or(line)).count() as u64
}

/// Returns whether `line` is exactly one valid point.
pub(crate) fn is_point(line: &[u8]) -> bool {
    check_point(line, Precision::Nanosecond).is_ok()
}

/// Explains why a line is neither a point nor a statement. The caller prefixes the message with "line N". The
/// message does not quote the line, which may contain a password.
pub(crate) fn explain_unknown_format(line: &[u8]) -> String {
    let text = String::from_utf8_lossy(line);
    let hint = match text.trim_start() {
        text if text.starts_with(['{', '[']) => " If the file is JSON, convert it to line protocol first.",
        text if !text.contains('=') && text.contains([',', ';', '\t']) => {
            " If the file is CSV, add -format csv."
        }
        _ => "",
    };
    format!(
        "is neither line protocol ({}) nor an InfluxQL statement ({}); nothing was imported.{hint}",
        check_point(line, Precision::Nanosecond).err().map(|error| error.to_string()).unwrap_or_default(),
        parse_query(&text, &Parameters::new()).err().map(|error| error.to_string()).unwrap_or_default(),
    )
}

/// Checks that `line` is exactly one valid point, and returns the reason if it is not.
pub(crate) fn check_point(line: &[u8], precision: Precision) -> Result<()> {
    #[derive(Default)]
    struct Count(u32);
    impl Sink for Count {
        fn point(&mut self, point: &Point<'_>) -> SinkAction {
            // All points from one line share its line number.
            self.0 = self.0.max(point.line + 1);
            SinkAction::Continue
        }
        fn reject(&mut self, line: u32, _: &Rejection<'_>) {
            self.0 = self.0.max(line + 1);
        }
    }
    let options = Options { precision, now: 0, unsigned: true, validate_keys: false };
    let (mut parser, mut count) = (Parser::new(options, Scratch::default()), Count::default());
    let is_one_point = parser.step(line, &mut count, usize::MAX) == Step::Done && count.0 == 1;
    match parser.into_errors().0 {
        None if is_one_point => Ok(()),
        errors => {
            let reason = errors.as_deref().and_then(LineErrors::last_reason);
            Err(reason.unwrap_or("expected exactly one point").into())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(text: &str, expected: &[&str]) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        std::fs::write(&path, text).unwrap();
        let mut lines = Lines::new(Source::from_file(std::fs::File::open(&path).unwrap(), false).unwrap());
        let (mut line, mut actual, mut offset) = (Vec::new(), Vec::new(), 0);
        while let Some(kind) = lines.next(&mut line).unwrap() {
            offset += line.len() as u64;
            assert_eq!(lines.offset(), offset, "{text:?}");
            let prefix = if kind == LineKind::Unterminated { "open: " } else { "" };
            actual.push(format!("{prefix}{}", String::from_utf8_lossy(&line)));
        }
        assert_eq!(actual, expected, "{text:?}");
    }

    #[test]
    fn string_field_spans_blank_lines_comments_and_crlf() {
        let text = "log s=\"one\n\n# two\r\nthree\",n=1i 1\n";
        check(&format!("{text}# it's \"open\n\nm v=1 2"), &[text, "# it's \"open\n", "\n", "m v=1 2"]);
        check("m,t=a\\\nb v=1 1\nm v=2 2\n", &["m,t=a\\\nb v=1 1\n", "m v=2 2\n"]);
        check("m s=\"the end\n is not the end\" 1", &["m s=\"the end\n is not the end\" 1"]);
    }

    #[test]
    fn unterminated_quote_affects_only_its_own_line() {
        let bad = "log s=\"never closed 1\n";
        for next in ["m v=1 2\n", "log s=\"next\" 2\n", "log s=\" x\",t=\"y\" 2\n", "log s=\"a\nb\" 2\n"] {
            check(&format!("{bad}{next}m v=3 3\n"), &[&format!("open: {bad}"), next, "m v=3 3\n"]);
        }
        check("m v=1 1\\\nm v=2 2\n", &["open: m v=1 1\\\n", "m v=2 2\n"]);
        check("m v=1\nm s=\"x", &["m v=1\n", "open: m s=\"x"]);
    }

    #[test]
    fn a_file_of_open_quotes_is_read_in_linear_time() {
        let line = "log s=\"it\\\"s open 1\n";
        let cpu_seconds = || rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime).tv_sec;
        let started = cpu_seconds();
        let text = line.repeat(20_000);
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        std::fs::write(&path, text).unwrap();
        let mut lines = Lines::new(Source::from_file(std::fs::File::open(&path).unwrap(), false).unwrap());
        let (mut line, mut count) = (Vec::new(), 0);
        while lines.next(&mut line).unwrap() == Some(LineKind::Unterminated) {
            count += 1;
        }
        assert_eq!(count, 20_000);
        assert!(cpu_seconds() - started < 20);
    }
}
