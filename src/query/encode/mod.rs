//! Streaming encoders for statement results: JSON (matching Go's encoder), CSV and MessagePack.
//!
//! In an unchunked response, consecutive parts of a series are joined. In a chunked response, each series, or
//! each `chunk_size` rows of it, forms its own document, marked `partial` if more follow.

pub mod csv;
pub mod json;
pub mod msgpack;
pub mod time;

use crate::result::Series;

/// The format of a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    Json { pretty: bool },
    Csv,
    MessagePack,
}

impl Format {
    /// Returns the first supported format in an `Accept` header, or JSON if there is none.
    pub fn from_accept(accept: &str) -> Self {
        for item in accept.split(',') {
            match item.split(';').next().unwrap_or_default().trim() {
                "application/json" | "*/*" | "application/*" => return Self::Json { pretty: false },
                "application/csv" | "text/csv" | "text/*" => return Self::Csv,
                "application/x-msgpack" => return Self::MessagePack,
                _ => {}
            }
        }
        Self::Json { pretty: false }
    }

    pub fn content_type(self) -> &'static str {
        match self {
            Self::Json { .. } => "application/json",
            Self::Csv => "text/csv",
            Self::MessagePack => "application/x-msgpack",
        }
    }
}

/// The unit of timestamps. Without an epoch, they are RFC 3339 strings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Epoch {
    /// The unit in nanoseconds.
    pub unit: i64,
}

impl Epoch {
    /// Parses the `epoch` parameter. An unknown value means nanoseconds, and an empty one returns `None`.
    pub fn from_parameter(epoch: &str) -> Option<Self> {
        let unit = match epoch {
            "" => return None,
            "u" | "us" | "µ" | "µs" => 1_000,
            "ms" => 1_000_000,
            "s" => 1_000_000_000,
            "m" => 60_000_000_000,
            "h" => 3_600_000_000_000,
            _ => 1,
        };
        Some(Self { unit })
    }
}

/// Encodes the body of an error response.
pub fn error_body(format: Format, text: &str) -> Vec<u8> {
    let mut out = Vec::new();
    match format {
        Format::Json { pretty } => {
            out.extend_from_slice(if pretty { b"{\n    \"error\": " } else { b"{\"error\":" });
            json::put_string(&mut out, text.as_bytes());
            out.extend_from_slice(if pretty { b"\n}\n" } else { b"}\n" });
        }
        Format::Csv => {
            out.extend_from_slice(b"error\n");
            csv::put_text(&mut out, text.as_bytes());
            out.push(b'\n');
        }
        Format::MessagePack => {
            msgpack::put_map(&mut out, 1);
            msgpack::put_str(&mut out, b"error");
            msgpack::put_str(&mut out, text.as_bytes());
        }
    }
    out
}

#[derive(Debug, Clone, Copy)]
pub struct Options {
    pub format: Format,
    pub epoch: Option<Epoch>,
    /// Rows per chunk, or `None` if the response is not chunked.
    pub chunk_size: Option<usize>,
    /// Maximum rows in an unchunked response, or 0 for no limit.
    pub row_max: usize,
    /// Enables spreadsheet mode. See [`csv`].
    pub is_for_spreadsheet: bool,
}

impl Default for Options {
    fn default() -> Self {
        let format = Format::Json { pretty: false };
        Self { format, epoch: None, chunk_size: None, row_max: 0, is_for_spreadsheet: false }
    }
}

/// Encodes one response.
#[derive(Debug)]
pub struct Encoder {
    writer: Writer,
    /// Rows that may still be written; `None` is no limit.
    rows_left: Option<usize>,
}

#[derive(Debug)]
enum Writer {
    Json(json::JsonEncoder),
    Csv(csv::CsvEncoder),
    MessagePack(msgpack::MessagePackEncoder),
}

impl Encoder {
    pub fn new(options: Options) -> Self {
        let writer = match options.format {
            Format::Json { pretty } => Writer::Json(json::JsonEncoder::new(options, pretty)),
            Format::Csv => Writer::Csv(csv::CsvEncoder::new(options)),
            Format::MessagePack => Writer::MessagePack(msgpack::MessagePackEncoder::new(options)),
        };
        let is_limited = options.row_max > 0 && options.chunk_size.is_none();
        Self { writer, rows_left: is_limited.then_some(options.row_max) }
    }

    pub fn begin_statement(&mut self, id: u64) {
        match &mut self.writer {
            Writer::Json(encoder) => encoder.begin_statement(id),
            Writer::Csv(encoder) => encoder.begin_statement(),
            Writer::MessagePack(encoder) => encoder.begin_statement(id),
        }
    }

    /// Encodes rows of a series. Rows beyond the limit are dropped, and the series is marked partial.
    pub fn series(&mut self, series: &Series) {
        if self.is_full() || series.rows() == 0 && series.columns.is_empty() {
            return;
        }
        let Some(left) = &mut self.rows_left else { return self.writer.series(series) };
        let is_truncated = series.rows() > *left;
        if is_truncated {
            self.writer.series(&series.first_rows(*left));
            self.writer.mark_truncated();
            *left = 0;
        } else {
            *left -= series.rows();
            self.writer.series(series);
        }
    }

    pub fn message(&mut self, level: &str, text: &str) {
        match &mut self.writer {
            Writer::Json(encoder) => encoder.message(level, text),
            Writer::Csv(_) => {}
            Writer::MessagePack(encoder) => encoder.message(level, text),
        }
    }

    pub fn end_statement(&mut self, error: Option<&str>) {
        match &mut self.writer {
            Writer::Json(encoder) => encoder.end_statement(error),
            Writer::Csv(encoder) => encoder.end_statement(error),
            Writer::MessagePack(encoder) => encoder.end_statement(error),
        }
    }

    /// Ends the response after the last statement.
    pub fn finish(&mut self) {
        match &mut self.writer {
            Writer::Json(encoder) => encoder.finish(),
            Writer::Csv(_) => {}
            Writer::MessagePack(encoder) => encoder.finish(),
        }
    }

    /// Returns the number of bytes that are ready to send.
    pub fn ready(&self) -> usize {
        match &self.writer {
            Writer::Json(encoder) => encoder.out.len(),
            Writer::Csv(encoder) => encoder.out.len(),
            Writer::MessagePack(encoder) => encoder.ready(),
        }
    }

    /// Returns the number of bytes that cannot be sent until the length of their enclosing array is known.
    pub fn pending_bytes(&self) -> u64 {
        match &self.writer {
            Writer::Json(_) | Writer::Csv(_) => 0,
            Writer::MessagePack(encoder) => encoder.pending_bytes(),
        }
    }

    /// Removes and returns the bytes that are ready to send.
    pub fn take(&mut self) -> Vec<u8> {
        match &mut self.writer {
            Writer::Json(encoder) => encoder.take(),
            Writer::Csv(encoder) => std::mem::take(&mut encoder.out),
            Writer::MessagePack(encoder) => encoder.take(),
        }
    }

    /// Returns whether the row limit has been reached. Further rows are dropped.
    pub fn is_full(&self) -> bool {
        self.rows_left == Some(0)
    }
}

impl Writer {
    fn series(&mut self, series: &Series) {
        match self {
            Self::Json(encoder) => encoder.series(series),
            Self::Csv(encoder) => encoder.series(series),
            Self::MessagePack(encoder) => encoder.series(series),
        }
    }

    /// Marks the last series as truncated.
    fn mark_truncated(&mut self) {
        match self {
            Self::Json(encoder) => encoder.mark_truncated(),
            Self::Csv(_) => {}
            Self::MessagePack(encoder) => encoder.mark_truncated(),
        }
    }
}

#[cfg(test)]
mod tests;
