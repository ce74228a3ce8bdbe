//! Decodes lines, and splits them into records of cells.
//!
//! A line is UTF-8 or else Windows-1252, and a file may not have both. `csv-core` accepts any quoting, so
//! records that span lines are checked here: only those can swallow other rows.

use std::io::{self, BufRead};

use csv_core::ReadRecordResult;
use tidemark_line_protocol::BYTE_ORDER_MARK;

use crate::error::{Error, Example, Result};

/// Returns the input from its start, decompressed, and converted to UTF-8 if it is UTF-16.
pub type Open<'a> = dyn FnMut() -> io::Result<Box<dyn BufRead>> + 'a;

/// The first line of a rejects file.
pub const REJECTS_HEADING: &str = "# error: these rows were not imported";

/// As for a string in a line protocol file.
const RECORD_BYTES_MAX: usize = 4 << 20;
/// The width of a worksheet.
const CELLS_MAX: usize = 16_384;

const ICONV: &str = "convert the file first, for example with `iconv -f ENCODING -t UTF-8`";

#[derive(Debug, Clone, Default)]
pub(crate) struct Record {
    /// The record as it is in the file, but in UTF-8, and with LF for the file's line ending.
    pub raw: String,
    /// The unquoted cells with one byte between them, and the end of each.
    text: String,
    ends: Vec<usize>,
    /// Whether each cell is in quotes. Empty if none is.
    quoted: Vec<bool>,
    /// One-based physical lines.
    pub first_line: u64,
    pub last_line: u64,
    pub end_offset: u64,
}

impl Record {
    pub(crate) fn len(&self) -> usize {
        self.ends.len()
    }

    /// Returns a cell, which is empty beyond the last.
    #[inline]
    pub(crate) fn get(&self, index: usize) -> &str {
        let Some(&end) = self.ends.get(index) else { return "" };
        &self.text[index.checked_sub(1).map_or(0, |previous| self.ends[previous] + 1)..end]
    }

    pub(crate) fn is_quoted(&self, index: usize) -> bool {
        self.quoted.get(index) == Some(&true)
    }

    /// Fills `quoted`. As for the parser, a quote that does not start its cell is text.
    fn find_quoted_cells(&mut self, separator: u8) {
        let (mut is_start, mut has_quotes, mut is_inside) = (true, false, false);
        for byte in self.raw.bytes() {
            if std::mem::take(&mut is_start) {
                has_quotes = byte == b'"';
                self.quoted.push(has_quotes);
            }
            if has_quotes && byte == b'"' {
                is_inside = !is_inside;
            } else if !is_inside {
                (is_start, has_quotes) = (byte == separator, false);
            }
        }
    }

    pub(crate) fn cells(&self) -> impl Iterator<Item = &str> {
        (0..self.len()).map(|index| self.get(index))
    }

    pub(crate) fn has_same_cells(&self, other: &Self) -> bool {
        self.text == other.text && self.ends == other.ends
    }

    /// Returns the number of cells without the blank ones at the end.
    pub(crate) fn filled_len(&self) -> usize {
        (0..self.len()).rfind(|index| !self.get(*index).trim_ascii().is_empty()).map_or(0, |last| last + 1)
    }
}

/// What must be known to split a file into records.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Dialect {
    pub separator: u8,
    /// The number of title lines.
    pub skip: u64,
    /// True if lines that start with `#` are annotations or comments, and not data.
    pub is_annotated: bool,
}

impl Dialect {
    pub(crate) fn plain(separator: u8) -> Self {
        Self { separator, skip: 0, is_annotated: false }
    }
}

/// What the lines so far have shown about the text.
#[derive(Debug, Clone, Default)]
pub(crate) struct Text {
    pub has_byte_order_mark: bool,
    pub is_rejects: bool,
    /// The first line that is not UTF-8.
    pub windows_1252: Option<Example>,
    /// The first line with a character of several bytes.
    multi_byte_line: Option<u64>,
    /// The first line's ending.
    line_ending: &'static str,
    /// The last line, if it has no ending.
    pub unterminated_line: Option<u64>,
}

pub(crate) struct Records<'a> {
    input: Box<dyn BufRead + 'a>,
    dialect: Dialect,
    parser: csv_core::Reader,
    pub text: Text,
    /// The record that [`next`](Self::next) has read.
    pub record: Record,
    /// The number of columns of the current table, if its rows can start with `#` as a comment does.
    pub width_of_text_rows: Option<usize>,
    line_number: u64,
    offset: u64,
    /// The current line, before decoding.
    bytes: Vec<u8>,
    /// The parser's output.
    cells: Vec<u8>,
    ends: Vec<usize>,
}

impl<'a> Records<'a> {
    pub(crate) fn new(input: Box<dyn BufRead + 'a>, dialect: Dialect) -> Self {
        Self {
            input,
            dialect,
            parser: csv_core::ReaderBuilder::new().delimiter(dialect.separator).build(),
            text: Text::default(),
            record: Record::default(),
            width_of_text_rows: None,
            line_number: 0,
            offset: 0,
            bytes: Vec::new(),
            cells: Vec::new(),
            ends: vec![0; CELLS_MAX],
        }
    }

    /// Reads the next record that is not a title, a comment or blank. Returns `false` at the end.
    pub(crate) fn next(&mut self) -> Result<bool> {
        loop {
            self.record.raw.clear();
            if !self.read_line()? {
                return Ok(false);
            }
            let line = self.record.raw.trim_end_matches(['\r', '\n']);
            self.text.is_rejects |= self.line_number == 1 && self.is_rejects_heading(line);
            if self.line_number > self.dialect.skip && !line.is_empty() && !self.is_comment(line)? {
                if let Some(at) = comment_start(&self.record.raw).filter(|_| self.text.is_rejects) {
                    self.record.raw.remove(at);
                }
                self.read_record()?;
                if self.record.filled_len() > 0 {
                    return Ok(true);
                }
            }
        }
    }

    /// Returns whether a line is the heading, which a spreadsheet may quote and pad with empty cells.
    fn is_rejects_heading(&self, line: &str) -> bool {
        line.trim_end_matches(char::from(self.dialect.separator)).trim_matches('"') == REJECTS_HEADING
    }

    fn is_comment(&self, line: &str) -> Result<bool> {
        if let Some(at) = comment_start(line).filter(|_| self.text.is_rejects) {
            return Ok(line[at..].starts_with('#'));
        }
        if !self.dialect.is_annotated || !line.starts_with('#') || split_annotation(line).is_some() {
            return Ok(declared_separator(line.as_bytes()).is_some());
        }
        let cells = line.split(char::from(self.dialect.separator));
        let has_time = cells.clone().skip(1).any(|cell| cell.contains(|char: char| char.is_ascii_digit()));
        if has_time && self.width_of_text_rows.is_some_and(|width| cells.count() >= width) {
            return Err(Error::refusal(format!(
                "line {} can be a comment or a row: remove it, or put its first cell in quotes",
                self.line_number
            )));
        }
        Ok(true)
    }

    /// Splits the line in `record.raw` into cells.
    fn read_record(&mut self) -> Result {
        self.record.first_line = self.line_number;
        self.record.text.clear();
        self.record.ends.clear();
        self.record.quoted.clear();
        let raw = self.record.raw.as_bytes();
        if raw.len() <= CELLS_MAX && memchr::memchr(b'"', raw).is_none() {
            self.split_unquoted();
        } else {
            self.parse_quoted()?;
        }
        (self.record.last_line, self.record.end_offset) = (self.line_number, self.offset);
        Ok(())
    }

    /// Does what the parser would, several times as fast. The line has at most [`CELLS_MAX`] bytes.
    fn split_unquoted(&mut self) {
        let (record, ends, separator) = (&mut self.record, &mut self.ends[..], self.dialect.separator);
        let (line, mut count) = (record.raw.trim_end_matches(['\r', '\n']), 0);
        for (at, byte) in line.bytes().enumerate() {
            // A branch would be mispredicted for most cells.
            ends[count] = at;
            count += usize::from(byte == separator);
        }
        ends[count] = line.len();
        record.text.push_str(line);
        record.ends.extend_from_slice(&ends[..=count]);
    }

    /// Parses any record, and reads more lines while a quote is open.
    fn parse_quoted(&mut self) -> Result {
        let first_line = self.line_number;
        let refuse = |cause: &str| Err(Error::refusal(format!("line {first_line} {cause}")));
        let (mut read, mut written, mut count) = (0, 0, 0);
        loop {
            let raw = self.record.raw.as_bytes();
            if self.cells.len() < raw.len() {
                self.cells.resize(raw.len(), 0);
            }
            let (result, _, bytes, ends) =
                self.parser.read_record(&raw[read..], &mut self.cells[written..], &mut self.ends[count..]);
            (read, written, count) = (raw.len(), written + bytes, count + ends);
            match result {
                ReadRecordResult::Record => break,
                _ if count == CELLS_MAX => return refuse(&format!("has more than {CELLS_MAX} cells")),
                _ if read > RECORD_BYTES_MAX || !self.read_line()? => {
                    return refuse("has a quote that is not closed");
                }
                _ => {}
            }
        }
        let record = &mut self.record;
        if self.line_number > first_line && !has_paired_quotes(record.raw.as_bytes(), self.dialect.separator)
        {
            return refuse(&format!("has a stray quote, which joins it with line {}", self.line_number));
        }
        let cells = str::from_utf8(&self.cells[..written]).expect("BUG: only ASCII is removed");
        let mut start = 0;
        for &end in &self.ends[..count] {
            record.text.push_str(&cells[std::mem::replace(&mut start, end)..end]);
            record.ends.push(record.text.len());
            record.text.push(self.dialect.separator.into());
        }
        record.text.pop();
        record.find_quoted_cells(self.dialect.separator);
        Ok(())
    }

    /// Appends a physical line to `record.raw`, always with an ending. Returns `false` at the end.
    fn read_line(&mut self) -> Result<bool> {
        let ending = self.read_bytes()?;
        if ending.is_empty() && self.bytes.is_empty() {
            return Ok(false);
        }
        self.line_number += 1;
        self.offset += (self.bytes.len() + ending.len()) as u64;
        if self.line_number == 1 {
            self.text.line_ending = ending;
        }
        if ending.is_empty() {
            self.text.unterminated_line = Some(self.line_number);
        }
        self.decode()?;
        self.record.raw.push_str(if ending.is_empty() || ending == self.text.line_ending {
            "\n"
        } else {
            ending
        });
        Ok(true)
    }

    /// Reads a line into `bytes`, and returns its ending.
    fn read_bytes(&mut self) -> Result<&'static str> {
        self.bytes.clear();
        loop {
            let buffer = self.input.fill_buf()?;
            let length = memchr::memchr2(b'\n', b'\r', buffer).unwrap_or(buffer.len());
            let end = buffer.get(length).copied();
            self.bytes.extend_from_slice(&buffer[..length]);
            self.input.consume(length + usize::from(end.is_some()));
            if self.bytes.len() > RECORD_BYTES_MAX {
                let line = self.line_number + 1;
                return Err(Error::refusal(format!("line {line} is longer than {RECORD_BYTES_MAX} bytes")));
            }
            match end {
                None if length == 0 => return Ok(""),
                None => {}
                Some(b'\n') => return Ok("\n"),
                Some(_) if self.input.fill_buf()?.starts_with(b"\n") => {
                    self.input.consume(1);
                    return Ok("\r\n");
                }
                Some(_) => return Ok("\r"),
            }
        }
    }

    /// Appends `bytes` to `record.raw`.
    fn decode(&mut self) -> Result {
        let (mut bytes, line) = (self.bytes.as_slice(), self.line_number);
        // Concatenated files may each start with a byte order mark.
        while let Some(rest) = bytes.strip_prefix(BYTE_ORDER_MARK).filter(|_| self.record.raw.is_empty()) {
            (bytes, self.text.has_byte_order_mark) = (rest, true);
        }
        match str::from_utf8(bytes) {
            Ok(text) if line > 1 || !text.contains('\0') => {
                if self.text.multi_byte_line.is_none() && !self.bytes.is_ascii() {
                    self.text.multi_byte_line = Some(line);
                }
                self.record.raw.push_str(text);
            }
            _ if resembles_windows_1252(bytes) => {
                let text = encoding_rs::WINDOWS_1252.decode_without_bom_handling(bytes).0;
                self.text.windows_1252.get_or_insert_with(|| {
                    let word = text.split([',', ';', '\t', '|']).find(|word| !word.is_ascii());
                    Example::new(line, word.unwrap_or_default())
                });
                self.record.raw.push_str(&text);
            }
            _ => {
                let cause = format!("line {line} is not UTF-8, UTF-16 or Windows-1252: {ICONV}");
                return Err(Error::refusal(cause));
            }
        }
        match (self.text.multi_byte_line, &self.text.windows_1252) {
            (Some(line), Some(other)) => Err(Error::refusal(format!(
                "the file mixes encodings: line {line} is UTF-8, but line {} is not; {ICONV}",
                other.line
            ))),
            _ => Ok(()),
        }
    }
}

/// Returns a record as a rejects file has it: with one more apostrophe if it starts like a comment.
pub fn escape_for_rejects(raw: &str) -> String {
    let mut escaped = raw.to_owned();
    if let Some(at) = comment_start(raw) {
        escaped.insert(at, '\'');
    }
    escaped
}

/// Returns the start of a line's first cell if, after any apostrophes, that begins like a comment of a
/// rejects file. A spreadsheet may have quoted it.
fn comment_start(line: &str) -> Option<usize> {
    let at = usize::from(line.starts_with('"'));
    let text = line[at..].trim_start_matches('\'');
    (text.starts_with("# error: ") || text.starts_with("#? ")).then_some(at)
}

/// Returns whether a line can be Western European text, in which letters outside ASCII are sparse.
fn resembles_windows_1252(line: &[u8]) -> bool {
    !line.iter().any(|byte| matches!(byte, 0 | 0x81 | 0x8d | 0x8f | 0x90 | 0x9d))
        && !line.windows(4).any(|bytes| bytes.iter().all(|byte| !byte.is_ascii()))
}

/// Returns whether each quote of a record starts a cell, ends one, or is doubled.
fn has_paired_quotes(raw: &[u8], separator: u8) -> bool {
    let is_edge = |byte: Option<&u8>| byte.is_none_or(|byte| [separator, b'"', b'\r', b'\n'].contains(byte));
    memchr::memchr_iter(b'"', raw)
        .enumerate()
        .all(|(count, at)| is_edge(if count % 2 == 0 { raw[..at].last() } else { raw.get(at + 1) }))
}

/// Returns the separator of a line such as `sep=;`.
pub(crate) fn declared_separator(line: &[u8]) -> Option<u8> {
    match line.strip_prefix(b"sep=")? {
        [separator] if separator.is_ascii() && *separator != b'"' => Some(*separator),
        _ => None,
    }
}

/// Splits text such as `#datatype tag` into the annotation's name and the rest.
pub(crate) fn split_annotation(text: &str) -> Option<(&'static str, &str)> {
    let text = text.strip_prefix('#')?;
    let (word, rest) = text.split_at(text.find(|char: char| !char.is_alphanumeric()).unwrap_or(text.len()));
    let names = ["group", "datatype", "default", "constant", "timezone", "concat"];
    Some((names.into_iter().find(|name| name.eq_ignore_ascii_case(word))?, rest.trim_start()))
}

/// Splits the value of a flag as a record, so that a name in quotes can have commas.
pub(crate) fn split_list(text: &str) -> Result<Vec<String>> {
    let mut records = Records::new(Box::new(text.as_bytes()), Dialect::plain(b','));
    records
        .next()
        .map_err(|_| Error::refusal(format!("the list {text:?} has a quote that is not closed")))?;
    Ok(records.record.cells().map(str::to_owned).collect())
}
