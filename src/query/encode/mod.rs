//! Streaming encoders for statement results: JSON (matching Go's encoder), CSV and MessagePack.
//!
//! A series may be passed to the encoder in several batches of rows. An unchunked response joins them. In a
//! chunked response, each series, or each `chunk_size` rows of it, is a separate top-level object, marked
//! `partial` if more follow.

pub(crate) mod csv;
mod encoded_rows;
pub(crate) mod json;
mod json_rows;
pub(crate) mod msgpack;
mod options;
pub mod parallel;
mod part;
mod rope;
pub(crate) mod time;

use self::part::Part;
use self::rope::Rope;
use crate::result::Series;

pub use encoded_rows::EncodedRows;
pub use options::{Epoch, Format, Options};
pub use rope::Piece;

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
        Format::MessagePack => return msgpack::encode_error(text),
    }
    out
}

/// Encodes one response.
#[derive(Debug)]
pub struct Encoder {
    options: Options,
    writer: Writer,
    /// Rows that may still be written; `None` is no limit.
    rows_left: Option<usize>,
    /// The id of the current statement, and `rows_left` at its start.
    statement: (u64, Option<usize>),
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
        Self { options, writer, rows_left: is_limited.then_some(options.row_max), statement: (0, None) }
    }

    pub fn begin_statement(&mut self, id: u64) {
        self.statement = (id, self.rows_left);
        match &mut self.writer {
            Writer::Json(encoder) => encoder.begin_statement(id),
            Writer::Csv(encoder) => encoder.begin_statement(),
            Writer::MessagePack(encoder) => encoder.begin_statement(id),
        }
    }

    /// Removes the rows of the current statement. Returns false if they are partly sent, chunked or CSV.
    pub fn discard_rows(&mut self) -> bool {
        let is_discarded = match &mut self.writer {
            Writer::Json(encoder) => encoder.discard_rows(self.statement.0),
            Writer::Csv(_) => false,
            Writer::MessagePack(encoder) => encoder.discard_rows(),
        };
        if is_discarded {
            self.rows_left = self.statement.1;
        }
        is_discarded
    }

    /// Encodes rows of a series. If they exceed [`Options::row_max`], the excess is dropped and the series is
    /// marked partial.
    pub fn series(&mut self, series: &Series) {
        self.series_with_rows(series, None);
    }

    /// Like [`series`](Self::series), but copies the rows if they were `encoded` with the same options.
    pub fn series_with_rows(&mut self, series: &Series, encoded: Option<&EncodedRows>) {
        if self.is_full() || series.rows() == 0 && series.columns.is_empty() {
            return;
        }
        let Some(run) = &series.run else {
            return self.write(Part { series, group: None, rows: 0..series.rows(), encoded });
        };
        let own = encoded.is_none().then(|| parallel::encode_rows(self.options, &series.values, series.zone));
        for at in 0..run.len() {
            self.write(Part {
                series,
                group: Some(run.values(at)),
                rows: run.rows(at),
                encoded: encoded.or(own.as_ref()),
            });
        }
    }

    fn write(&mut self, mut part: Part<'_>) {
        match &mut self.rows_left {
            None => self.writer.series(&part),
            Some(0) => {}
            Some(left) if part.rows.len() > *left => {
                part.rows.end = part.rows.start + std::mem::take(left);
                self.writer.series(&part);
                self.writer.mark_truncated();
            }
            Some(left) => {
                *left -= part.rows.len();
                self.writer.series(&part);
            }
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

    /// Returns the number of bytes in memory that are ready to send.
    pub fn ready_bytes(&self) -> usize {
        match &self.writer {
            Writer::Json(encoder) => encoder.out.len(),
            Writer::Csv(encoder) => encoder.out.len(),
            Writer::MessagePack(encoder) => encoder.out.memory_bytes(),
        }
    }

    /// Returns the number of bytes in memory that cannot be sent yet. Only MessagePack has any, because it
    /// writes an array's length before its elements.
    pub fn pending_bytes(&self) -> u64 {
        self.pending().map(|rope| rope.memory_bytes() as u64).sum()
    }

    fn pending(&self) -> impl Iterator<Item = &Rope> {
        let ropes = match &self.writer {
            Writer::Json(_) | Writer::Csv(_) => None,
            Writer::MessagePack(encoder) => Some(encoder.pending()),
        };
        ropes.into_iter().flatten()
    }

    /// Returns the pending bytes that the caller may move to a file.
    pub fn spillable(&self) -> impl Iterator<Item = &[u8]> {
        self.pending().map(|rope| rope.tail.as_slice())
    }

    /// Frees the [spillable](Self::spillable) bytes, which the caller has written in order from `offset` on.
    pub fn mark_spilled(&mut self, offset: u64) {
        if let Writer::MessagePack(encoder) = &mut self.writer {
            encoder.mark_spilled(offset);
        }
    }

    /// Returns whether any output that has not been taken is in the caller's file.
    pub fn has_spilled(&self) -> bool {
        let Writer::MessagePack(encoder) = &self.writer else { return false };
        encoder.out.has_spilled() || self.pending().any(Rope::has_spilled)
    }

    /// Removes and returns the output that precedes that of [`take`](Self::take). Only spilling causes any.
    pub fn take_pieces(&mut self) -> Vec<Piece> {
        match &mut self.writer {
            Writer::Json(_) | Writer::Csv(_) => Vec::new(),
            Writer::MessagePack(encoder) => encoder.out.take_pieces(),
        }
    }

    /// Removes and returns the bytes that are ready to send.
    pub fn take(&mut self) -> Vec<u8> {
        match &mut self.writer {
            Writer::Json(encoder) => encoder.take(),
            Writer::Csv(encoder) => std::mem::take(&mut encoder.out),
            Writer::MessagePack(encoder) => std::mem::take(&mut encoder.out.tail),
        }
    }

    /// Returns whether the row limit has been reached. Further rows are dropped.
    pub fn is_full(&self) -> bool {
        self.rows_left == Some(0)
    }
}

impl Writer {
    fn series(&mut self, part: &Part<'_>) {
        match self {
            Self::Json(encoder) => encoder.series(part),
            Self::Csv(encoder) => encoder.series(part),
            Self::MessagePack(encoder) => encoder.series(part),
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
