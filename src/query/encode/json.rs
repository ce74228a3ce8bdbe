//! Encodes results as JSON, matching the output of Go's `encoding/json`.
//!
//! A *document* is one top-level `{"results":[…]}` object. An unchunked response is a single document, and a
//! chunked response has one per chunk.

use std::fmt::NumBuffer;
use std::rc::Rc;

use super::Options;
use super::json_rows::RowWriter;
use super::part::Part;
use crate::result::{ChunkSplit, Series};

/// Holds a response of about 100 rows, which would otherwise be reallocated nine times.
const FIRST_BUFFER_BYTES: usize = 4 << 10;

/// The JSON implementation of [`super::Encoder`].
#[derive(Debug, Default)]
pub struct JsonEncoder {
    options: Options,
    pub(super) out: Vec<u8>,
    /// The size that `out` had when it was last taken. It will probably reach that again.
    taken_bytes: usize,
    indenter: Option<Indenter>,
    rows: RowWriter,
    /// The column names of the last series, and their encoding.
    columns: (Rc<[Vec<u8>]>, Vec<u8>),
    /// The ID of the statement in progress.
    statement_id: Option<u64>,
    results_written: usize,
    /// The offset in `out` where the current statement starts, so that an error can replace its output.
    /// `None` once any of that output has been sent.
    statement_offset: Option<usize>,
    /// The series being written, with its row count in the current document.
    current_series: Option<OpenSeries>,
    /// Series written in the current result object.
    series_written: usize,
    /// The level and text of each message to write when the current result object is closed.
    messages: Vec<(String, String)>,
}

#[derive(Debug)]
struct OpenSeries {
    /// `None` if no more rows can follow.
    header: Option<Box<Series>>,
    rows: usize,
    truncated: bool,
}

impl JsonEncoder {
    pub(crate) fn new(options: Options, pretty: bool) -> Self {
        let indenter = pretty.then(Indenter::default);
        let out = Vec::with_capacity(FIRST_BUFFER_BYTES);
        Self { options, out, indenter, rows: RowWriter::new(options.epoch), ..Self::default() }
    }

    fn is_chunked(&self) -> bool {
        self.options.chunk_size.is_some()
    }

    pub(crate) fn begin_statement(&mut self, id: u64) {
        self.statement_offset = Some(self.out.len());
        self.statement_id = Some(id);
        self.begin_result(id);
    }

    /// Removes the rows of the current statement. Returns false if the response is chunked or partly sent.
    pub(super) fn discard_rows(&mut self, id: u64) -> bool {
        let Some(at) = self.statement_offset.filter(|_| !self.is_chunked()) else { return false };
        self.out.truncate(at);
        self.current_series = None;
        self.results_written -= 1;
        self.begin_result(id);
        true
    }

    /// Opens a result object, and also a document if this is the first result or the response is chunked.
    fn begin_result(&mut self, id: u64) {
        if self.is_chunked() || self.results_written == 0 {
            self.out.extend_from_slice(b"{\"results\":[");
        } else {
            self.out.push(b',');
        }
        self.results_written += 1;
        self.out.extend_from_slice(b"{\"statement_id\":");
        put_integer(&mut self.out, id as i64);
        self.series_written = 0;
    }

    /// Closes the result object, and the document when chunked.
    fn end_result(&mut self, partial: bool, error: Option<&str>) {
        if self.series_written > 0 {
            self.out.push(b']');
        }
        if !self.messages.is_empty() {
            self.out.extend_from_slice(b",\"messages\":[");
            for (at, (level, text)) in std::mem::take(&mut self.messages).iter().enumerate() {
                if at > 0 {
                    self.out.push(b',');
                }
                self.out.extend_from_slice(b"{\"level\":");
                put_string(&mut self.out, level.as_bytes());
                self.out.extend_from_slice(b",\"text\":");
                put_string(&mut self.out, text.as_bytes());
                self.out.push(b'}');
            }
            self.out.push(b']');
        }
        if partial {
            self.out.extend_from_slice(b",\"partial\":true");
        }
        if let Some(error) = error {
            self.out.extend_from_slice(b",\"error\":");
            put_string(&mut self.out, error.as_bytes());
        }
        self.out.push(b'}');
        if self.is_chunked() {
            self.out.extend_from_slice(b"]}\n");
        }
    }

    pub(crate) fn message(&mut self, level: &str, text: &str) {
        self.messages.push((level.to_string(), text.to_string()));
    }

    pub(crate) fn series(&mut self, part: &Part<'_>) {
        let Part { series, encoded, .. } = *part;
        let Some(id) = self.statement_id else { return };
        self.out.reserve(std::mem::take(&mut self.taken_bytes));
        let (mut at, rows) = (part.rows.start, part.rows.end);
        let is_continued =
            |open: &OpenSeries| open.header.as_ref().is_some_and(|header| part.continues(header));
        if self.current_series.as_ref().is_some_and(|open| !is_continued(open)) {
            self.close_series(false);
            if self.is_chunked() && series.split != ChunkSplit::Never {
                self.end_result(series.split == ChunkSplit::Rows, None);
                self.begin_result(id);
            }
        }
        if self.current_series.is_none() {
            self.open_series(part);
        }
        let chunk_size = self.options.chunk_size.filter(|_| series.split == ChunkSplit::Rows);
        let chunk_rows = chunk_size.map_or(usize::MAX, |size| size.max(1));
        while at < rows {
            let rows_written = self.current_series.as_ref().map_or(0, |open| open.rows);
            if rows_written >= chunk_rows {
                self.close_series(true);
                self.end_result(true, None);
                self.begin_result(id);
                self.open_series(part);
                continue;
            }
            let row_count = (rows - at).min(chunk_rows - rows_written);
            self.out.extend_from_slice(if rows_written > 0 { b"," } else { b",\"values\":[" });
            match encoded {
                Some(encoded) => self.out.extend_from_slice(encoded.get(at..at + row_count)),
                None => self.rows.write(&mut self.out, &series.values, series.zone, at..at + row_count, drop),
            }
            // Remove the last row's comma.
            self.out.pop();
            if let Some(open) = &mut self.current_series {
                open.rows += row_count;
            }
            at += row_count;
        }
    }

    /// Marks the current series as cut short by the row limit. It is written with `"partial":true`.
    pub(crate) fn mark_truncated(&mut self) {
        if let Some(open) = &mut self.current_series {
            open.truncated = true;
        }
    }

    fn open_series(&mut self, part: &Part<'_>) {
        let series = part.series;
        self.out.extend_from_slice(if self.series_written == 0 { b",\"series\":[{" } else { b",{" });
        self.series_written += 1;
        let mut first = true;
        let mut comma = |out: &mut Vec<u8>| {
            if !std::mem::take(&mut first) {
                out.push(b',');
            }
        };
        if !series.name.is_empty() {
            comma(&mut self.out);
            self.out.extend_from_slice(b"\"name\":");
            put_string(&mut self.out, &series.name);
        }
        if !series.tags.is_empty() {
            comma(&mut self.out);
            self.out.extend_from_slice(b"\"tags\":{");
            for (at, (key, value)) in part.tags().enumerate() {
                if at > 0 {
                    self.out.push(b',');
                }
                put_string(&mut self.out, key);
                self.out.push(b':');
                put_string(&mut self.out, value);
            }
            self.out.push(b'}');
        }
        if !series.columns.is_empty() {
            comma(&mut self.out);
            if !Rc::ptr_eq(&self.columns.0, &series.columns) {
                self.columns = (series.columns.clone(), b"\"columns\":".to_vec());
                put_strings(&mut self.columns.1, &series.columns);
            }
            self.out.extend_from_slice(&self.columns.1);
        }
        let header = part.group.is_none().then(|| Box::new(part.header()));
        self.current_series = Some(OpenSeries { header, rows: 0, truncated: false });
    }

    fn close_series(&mut self, partial: bool) {
        let Some(open) = self.current_series.take() else { return };
        if open.rows > 0 {
            self.out.push(b']');
        }
        if partial || open.truncated {
            self.out.extend_from_slice(b",\"partial\":true");
        }
        self.out.push(b'}');
    }

    pub(crate) fn end_statement(&mut self, error: Option<&str>) {
        let Some(id) = self.statement_id.take() else { return };
        // A failed statement returns only its error and any advice that the client asked for, unless some of
        // its output was already sent.
        if error.is_some() && self.discard_rows(id) {
            self.messages.retain(|(level, _)| level == "advice");
        }
        self.close_series(false);
        if error.is_some() && self.is_chunked() && self.series_written > 0 {
            self.end_result(true, None);
            self.begin_result(id);
        }
        self.end_result(false, error);
        self.statement_offset = None;
    }

    pub(crate) fn finish(&mut self) {
        if !self.is_chunked() {
            self.out.extend_from_slice(if self.results_written == 0 { b"{}\n" } else { b"]}\n" });
        }
    }

    pub fn take(&mut self) -> Vec<u8> {
        // Output that has been sent can no longer be replaced by an error.
        self.statement_offset = None;
        let bytes = std::mem::take(&mut self.out);
        self.taken_bytes = bytes.len();
        match &mut self.indenter {
            None => bytes,
            Some(indenter) => indenter.indent(&bytes),
        }
    }
}

/// Appends an array of strings.
pub(super) fn put_strings(out: &mut Vec<u8>, items: &[Vec<u8>]) {
    out.push(b'[');
    for (at, item) in items.iter().enumerate() {
        if at > 0 {
            out.push(b',');
        }
        put_string(out, item);
    }
    out.push(b']');
}

#[inline]
pub(super) fn put_integer(out: &mut Vec<u8>, value: i64) {
    let Ok(small @ 0..1000) = u32::try_from(value) else {
        return out.extend_from_slice(value.format_into(&mut NumBuffer::new()).as_bytes());
    };
    // A copy of fixed size needs neither a call nor a branch on the length.
    let digits = (small / 100) | ((small / 10 % 10) << 8) | ((small % 10) << 16) | 0x0030_3030;
    let leading_zeros = usize::from(small < 10) + usize::from(small < 100);
    let length = out.len() + 3 - leading_zeros;
    out.extend_from_slice(&(digits >> (8 * leading_zeros)).to_le_bytes());
    out.truncate(length);
}

#[inline]
pub(super) fn put_unsigned(out: &mut Vec<u8>, value: u64) {
    out.extend_from_slice(value.format_into(&mut NumBuffer::new()).as_bytes());
}

/// Appends a float in Go's shortest form. Uses an exponent if the magnitude is below 1e-6 or at least 1e21.
/// NaN and infinities become `null`.
pub(crate) fn put_float(out: &mut Vec<u8>, value: f64) {
    if !value.is_finite() {
        out.extend_from_slice(b"null");
        return;
    }
    // Fast path: most gauge values are small integers.
    if value == value as i64 as f64
        && value.abs() < 9_007_199_254_740_992.0
        && (value != 0.0 || value.is_sign_positive())
    {
        put_integer(out, value as i64);
        return;
    }
    let magnitude = value.abs();
    let exponential = magnitude != 0.0 && !(1e-6..1e21).contains(&magnitude);
    put_go_float(out, value, exponential);
}

/// Appends the shortest representation of a finite float. A magnitude below 1e-5 or of at least 1e16 gets an
/// exponent if `exponential` is set.
pub(crate) fn put_go_float(out: &mut Vec<u8>, value: f64, exponential: bool) {
    let mut buffer = zmij::Buffer::new();
    let text = buffer.format_finite(value);
    // In the usual case, the text has no exponent and needs no reformatting.
    let scientific = if (1e-3..1e15).contains(&value.abs()) { None } else { text.split_once('e') };
    let Some((mantissa, exponent)) = scientific else {
        return out.extend_from_slice(text.strip_suffix(".0").unwrap_or(text).as_bytes());
    };
    let exponent: i64 = exponent.parse().unwrap_or(0);
    if exponential {
        out.extend_from_slice(mantissa.as_bytes());
        out.extend_from_slice(if exponent < 0 { b"e-" } else { b"e+" });
        return put_integer(out, exponent.abs());
    }
    if value < 0.0 {
        out.push(b'-');
    }
    let (digits, places) = (mantissa.bytes().filter(u8::is_ascii_digit), exponent.unsigned_abs() as usize);
    if exponent < 0 {
        out.extend_from_slice(b"0.");
        out.resize(out.len() + places - 1, b'0');
        out.extend(digits);
    } else {
        // There are at most 17 digits, so all of them precede the decimal point.
        let end = out.len() + places + 1;
        out.extend(digits);
        out.resize(end, b'0');
    }
}

/// Appends a string, escaped as in Go: control characters, quotes, HTML characters, line separators and
/// invalid UTF-8.
pub(crate) fn put_string(out: &mut Vec<u8>, bytes: &[u8]) {
    if is_plain(bytes) {
        out.reserve(bytes.len() + 2);
        out.push(b'"');
        out.extend_from_slice(bytes);
        out.push(b'"');
        return;
    }
    put_escaped(out, bytes);
}

/// Returns whether no byte needs escaping.
#[inline]
pub(super) fn is_plain(bytes: &[u8]) -> bool {
    // Comparisons vectorize, and the table is faster for a few bytes.
    let (chunks, tail) = bytes.as_chunks::<32>();
    chunks.iter().all(|chunk| chunk.iter().fold(true, |all, byte| all & is_plain_byte(*byte)))
        && tail.iter().all(|byte| IS_PLAIN[*byte as usize])
}

#[inline]
const fn is_plain_byte(byte: u8) -> bool {
    // The bit masks fold `"` into `&`, and `<` into `>`.
    (byte as i8 >= 0x20) & (byte | 4 != b'&') & (byte | 2 != b'>') & (byte != b'\\')
}

/// Marks the ASCII bytes that never need escaping.
const IS_PLAIN: [bool; 256] = {
    let mut plain = [false; 256];
    let mut byte = 0x20;
    while byte < 0x80 {
        plain[byte] = is_plain_byte(byte as u8);
        byte += 1;
    }
    plain
};

fn put_escaped(out: &mut Vec<u8>, bytes: &[u8]) {
    const HEX: &[u8; 16] = b"0123456789abcdef";
    out.push(b'"');
    for chunk in bytes.utf8_chunks() {
        let valid = chunk.valid();
        let text = valid.as_bytes();
        let mut start = 0;
        for (at, &byte) in text.iter().enumerate() {
            let plain = byte >= 0x20 && !matches!(byte, b'"' | b'\\' | b'<' | b'>' | b'&' | 0xe2);
            if plain {
                continue;
            }
            if byte == 0xe2 {
                // U+2028 and U+2029 end lines in JavaScript.
                if text.get(at + 1) == Some(&0x80) && matches!(text.get(at + 2), Some(0xa8 | 0xa9)) {
                    out.extend_from_slice(&text[start..at]);
                    out.extend_from_slice(if text[at + 2] == 0xa8 { b"\\u2028" } else { b"\\u2029" });
                    start = at + 3;
                }
                continue;
            }
            out.extend_from_slice(&text[start..at]);
            start = at + 1;
            match byte {
                b'"' | b'\\' => out.extend_from_slice(&[b'\\', byte]),
                b'\n' => out.extend_from_slice(b"\\n"),
                b'\r' => out.extend_from_slice(b"\\r"),
                b'\t' => out.extend_from_slice(b"\\t"),
                _ => {
                    out.extend_from_slice(b"\\u00");
                    out.extend_from_slice(&[HEX[(byte >> 4) as usize], HEX[(byte & 15) as usize]]);
                }
            }
        }
        out.extend_from_slice(&text[start..]);
        // Go writes one replacement per bad byte.
        for _ in chunk.invalid() {
            out.extend_from_slice(b"\\ufffd");
        }
    }
    out.push(b'"');
}

/// Incrementally pretty-prints compact JSON with an indent of four spaces.
#[derive(Debug, Default)]
struct Indenter {
    depth: usize,
    in_string: bool,
    escaped: bool,
    /// An opening bracket has been written and nothing after it yet.
    is_after_open_bracket: bool,
}

impl Indenter {
    fn indent(&mut self, bytes: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(bytes.len() * 2);
        for &byte in bytes {
            if self.in_string {
                out.push(byte);
                if self.escaped {
                    self.escaped = false;
                } else if byte == b'\\' {
                    self.escaped = true;
                } else if byte == b'"' {
                    self.in_string = false;
                }
                continue;
            }
            if self.is_after_open_bracket && !matches!(byte, b']' | b'}') {
                self.is_after_open_bracket = false;
                self.depth += 1;
                self.put_newline(&mut out);
            }
            match byte {
                b'{' | b'[' => {
                    out.push(byte);
                    self.is_after_open_bracket = true;
                }
                b'}' | b']' => {
                    if self.is_after_open_bracket {
                        self.is_after_open_bracket = false;
                    } else {
                        self.depth = self.depth.saturating_sub(1);
                        self.put_newline(&mut out);
                    }
                    out.push(byte);
                }
                b',' => {
                    out.push(byte);
                    self.put_newline(&mut out);
                }
                b':' => out.extend_from_slice(b": "),
                b'"' => {
                    out.push(byte);
                    self.in_string = true;
                }
                _ => out.push(byte),
            }
        }
        out
    }

    fn put_newline(&self, out: &mut Vec<u8>) {
        out.push(b'\n');
        out.resize(out.len() + self.depth * 4, b' ');
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Encoder, Epoch, Format};
    use tidemark_engine::data::{Column, ColumnData};

    use super::*;
    use crate::result::Cells;

    #[test]
    fn fast_paths_agree_with_the_general_ones() {
        for value in -20..1100 {
            let mut out = Vec::new();
            put_integer(&mut out, value);
            assert_eq!(out, value.to_string().as_bytes());
        }
        for value in [1e-3, 0.001_234_5, 1e14, 999_999_999_999_999.9, -1.5e-7, 5e-324, 1e16, f64::MIN] {
            let mut out = Vec::new();
            put_go_float(&mut out, value, false);
            assert_eq!(out, value.to_string().as_bytes());
        }
        for byte in 0..=255 {
            let mut out = Vec::new();
            put_escaped(&mut out, &[byte]);
            assert_eq!(
                (is_plain(&[byte]), is_plain(&[byte; 32])),
                (out.len() == 3, out.len() == 3),
                "{byte}"
            );
        }
    }

    fn float(value: f64) -> String {
        let mut out = Vec::new();
        put_float(&mut out, value);
        String::from_utf8_lossy(&out).into_owned()
    }

    #[test]
    fn floats_use_the_shortest_form_like_go() {
        for (value, expected) in [
            (0.0, "0"),
            (-0.0, "-0"),
            (1.0, "1"),
            (100.0, "100"),
            (1.5, "1.5"),
            (-2.25, "-2.25"),
            (0.1, "0.1"),
            (1e-6, "0.000001"),
            (1e-7, "1e-7"),
            (1.5e-9, "1.5e-9"),
            (1e20, "100000000000000000000"),
            (1e21, "1e+21"),
            (1.7976931348623157e308, "1.7976931348623157e+308"),
            (123456789.125, "123456789.125"),
            (1e16, "10000000000000000"),
            (f64::NAN, "null"),
            (f64::INFINITY, "null"),
        ] {
            assert_eq!(float(value), expected, "{value:?}");
        }
    }

    #[test]
    fn strings_are_escaped_as_go_does() {
        let mut out = Vec::new();
        put_string(&mut out, "a<b>&\"\\\n\t\u{1}é\u{2028}".as_bytes());
        assert_eq!(String::from_utf8_lossy(&out), "\"a\\u003cb\\u003e\\u0026\\\"\\\\\\n\\t\\u0001é\\u2028\"");
        let mut out = Vec::new();
        put_string(&mut out, b"x\xffy");
        assert_eq!(out, b"\"x\\ufffdy\"");
    }

    fn series(name: &str, rows: &[i64]) -> Series {
        Series {
            name: name.as_bytes().to_vec(),
            columns: [b"time".to_vec(), b"v".to_vec()].into(),
            values: vec![
                Cells::Times(rows.to_vec()),
                Cells::Typed(Column { data: ColumnData::Integer(rows.to_vec()), present: None }),
            ],
            ..Series::default()
        }
    }

    fn encode(options: Options, chunks: &[Series], error: Option<&str>) -> String {
        let mut encoder = Encoder::new(options);
        encoder.begin_statement(0);
        for chunk in chunks {
            encoder.series(chunk);
        }
        encoder.end_statement(error);
        encoder.finish();
        String::from_utf8(encoder.take()).expect("JSON output is not valid UTF-8")
    }

    #[test]
    fn chunks_of_a_series_are_joined() {
        let options = Options { epoch: Epoch::from_parameter("ns"), ..Options::default() };
        assert_eq!(
            encode(options, &[series("m", &[1]), series("m", &[2]), series("n", &[3])], None),
            "{\"results\":[{\"statement_id\":0,\"series\":[{\"name\":\"m\",\"columns\":[\"time\",\"v\"],\
             \"values\":[[1,1],[2,2]]},\
             {\"name\":\"n\",\"columns\":[\"time\",\"v\"],\"values\":[[3,3]]}]}]}\n"
        );
        assert_eq!(encode(options, &[], None), "{\"results\":[{\"statement_id\":0}]}\n");
        assert_eq!(
            encode(options, &[series("m", &[1])], Some("x")),
            "{\"results\":[{\"statement_id\":0,\"error\":\"x\"}]}\n"
        );
    }

    #[test]
    fn chunks_are_marked_partial_if_more_follow() {
        let options =
            Options { epoch: Epoch::from_parameter("ns"), chunk_size: Some(2), ..Options::default() };
        let prefix = "{\"results\":[{\"statement_id\":0,\
                    \"series\":[{\"name\":\"m\",\"columns\":[\"time\",\"v\"],\"values\":";
        assert_eq!(
            encode(options, &[series("m", &[1, 2, 3])], None),
            format!(
                "{prefix}[[1,1],[2,2]],\"partial\":true}}],\"partial\":true}}]}}\n{prefix}[[3,3]]}}]}}]}}\n"
            )
        );
        assert_eq!(
            encode(options, &[series("m", &[1, 2])], None),
            format!("{prefix}[[1,1],[2,2]]}}]}}]}}\n")
        );
    }

    #[test]
    fn pretty_output_is_indented_by_four_spaces() {
        let options = Options { format: Format::Json { pretty: true }, ..Options::default() };
        assert_eq!(
            encode(options, &[], None),
            "{\n    \"results\": [\n        {\n            \"statement_id\": 0\n        }\n    ]\n}\n"
        );
    }
}
