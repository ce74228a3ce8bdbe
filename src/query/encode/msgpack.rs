//! MessagePack, with the same structure as the JSON response. Times use extension type 5 (seconds and
//! nanoseconds).
//!
//! Arrays are prefixed with their length, so each document (a top-level `results` map) is buffered until it
//! is complete. An unchunked response is a single document, and a chunked response has one per chunk. A
//! failed result contains only its error.

use tidemark_calendar::time_zone::Zone;
use tidemark_engine::data::{Column, ColumnData};

use super::Options;
use super::part::Part;
use super::time::put_rfc3339;
use crate::result::{Cell, Cells, ChunkSplit, Series};

/// The MessagePack implementation of [`super::Encoder`].
#[derive(Debug, Default)]
pub struct MessagePackEncoder {
    options: Options,
    pub(super) out: Vec<u8>,
    /// The encoded results of the incomplete document.
    results: Vec<Vec<u8>>,
    statement_id: u64,
    series: Vec<PendingSeries>,
    messages: Vec<(String, String)>,
    /// Approximate size of the incomplete document.
    pub(super) pending_bytes: u64,
    /// The part of that which belongs to earlier statements.
    earlier_bytes: u64,
}

/// A buffered series of the current result, with its encoded rows.
#[derive(Debug)]
struct PendingSeries {
    header: Series,
    rows: u32,
    bytes: Vec<u8>,
    partial: bool,
}

impl MessagePackEncoder {
    pub(crate) fn new(options: Options) -> Self {
        Self { options, ..Self::default() }
    }

    pub(crate) fn begin_statement(&mut self, id: u64) {
        (self.statement_id, self.earlier_bytes) = (id, self.pending_bytes);
    }

    /// Removes the rows of the current statement. Returns false if the response is chunked.
    pub(super) fn discard_rows(&mut self) -> bool {
        if self.options.chunk_size.is_some() {
            return false;
        }
        (self.series, self.pending_bytes) = (Vec::new(), self.earlier_bytes);
        true
    }

    pub(crate) fn message(&mut self, level: &str, text: &str) {
        self.messages.push((level.to_string(), text.to_string()));
    }

    pub(crate) fn series(&mut self, part: &Part<'_>) {
        let Part { series, encoded, .. } = *part;
        let chunk_size = self.options.chunk_size.filter(|_| series.split != ChunkSplit::Never);
        for row in part.rows.start..part.rows.end.max(1) {
            let is_same_series = row > part.rows.start
                || self.series.last().is_some_and(|pending| part.continues(&pending.header));
            let is_chunk_full = is_same_series
                && series.split == ChunkSplit::Rows
                && chunk_size.is_some_and(|size| {
                    self.series.last().is_some_and(|pending| pending.rows as usize >= size.max(1))
                });
            if !is_same_series || is_chunk_full {
                if chunk_size.is_some() && !self.series.is_empty() {
                    if let Some(last) = self.series.last_mut() {
                        last.partial = is_chunk_full;
                    }
                    self.end_result(series.split == ChunkSplit::Rows, None);
                    self.end_document();
                }
                let header = part.header();
                self.pending_bytes += header_bytes(&header);
                self.series.push(PendingSeries { header, rows: 0, bytes: Vec::new(), partial: false });
            }
            if part.rows.is_empty() {
                break;
            }
            if let Some(pending) = self.series.last_mut() {
                pending.rows += 1;
                let before = pending.bytes.len();
                match encoded {
                    Some(encoded) => pending.bytes.extend_from_slice(encoded.get(row..row + 1)),
                    None => put_row(&mut pending.bytes, self.options, &series.values, series.zone, row),
                }
                self.pending_bytes += (pending.bytes.len() - before) as u64;
            }
        }
    }

    /// Marks the last series as cut short by the row limit. It is written with `partial` set.
    pub(crate) fn mark_truncated(&mut self) {
        if let Some(pending) = self.series.last_mut() {
            pending.partial = true;
        }
    }

    pub(crate) fn end_statement(&mut self, error: Option<&str>) {
        // A chunked response keeps the rows that preceded the error.
        if error.is_some() && self.options.chunk_size.is_some() && !self.series.is_empty() {
            self.end_result(true, None);
            self.end_document();
        }
        self.end_result(false, error);
        if self.options.chunk_size.is_some() {
            self.end_document();
        }
    }

    pub(crate) fn finish(&mut self) {
        if self.options.chunk_size.is_none() {
            self.end_document();
        }
    }

    fn end_result(&mut self, partial: bool, error: Option<&str>) {
        let series = std::mem::take(&mut self.series);
        let messages = std::mem::take(&mut self.messages);
        if let Some(error) = error {
            return self.results.push(encode_error(error));
        }
        let mut out = Vec::new();
        let members = 2 + u8::from(!messages.is_empty()) + u8::from(partial);
        out.push(0x80 | members);
        put_str(&mut out, b"statement_id");
        put_integer(&mut out, self.statement_id as i64);
        if !messages.is_empty() {
            put_str(&mut out, b"messages");
            put_array(&mut out, messages.len() as u32);
            for (level, text) in messages {
                out.push(0x82);
                put_str(&mut out, b"level");
                put_str(&mut out, level.as_bytes());
                put_str(&mut out, b"text");
                put_str(&mut out, text.as_bytes());
            }
        }
        // A result without rows has an empty list.
        put_str(&mut out, b"series");
        put_array(&mut out, series.len() as u32);
        for pending in series {
            put_series(&mut out, &pending);
        }
        if partial {
            put_str(&mut out, b"partial");
            out.push(0xc3);
        }
        self.results.push(out);
    }

    fn end_document(&mut self) {
        let results = std::mem::take(&mut self.results);
        self.pending_bytes = 0;
        self.out.push(0x81);
        put_str(&mut self.out, b"results");
        put_array(&mut self.out, results.len() as u32);
        for result in results {
            self.out.extend_from_slice(&result);
        }
    }
}

pub(super) fn encode_error(text: &str) -> Vec<u8> {
    let mut out = Vec::new();
    put_map(&mut out, 1);
    put_str(&mut out, b"error");
    put_str(&mut out, text.as_bytes());
    out
}

pub(super) fn put_row(out: &mut Vec<u8>, options: Options, values: &[Cells], zone: Option<Zone>, row: usize) {
    put_array(out, values.len() as u32);
    for cells in values {
        match cells {
            Cells::Times(times) => put_time(out, times[row], options, zone),
            Cells::Typed(column) => put_value(out, column, row),
            Cells::Mixed(cells) => put_cell(out, &cells[row], options, zone),
        }
    }
}

/// Estimates the bytes that [`put_series`] writes before the rows.
fn header_bytes(header: &Series) -> u64 {
    let tags = header.tags.iter().map(|(key, value)| key.len() + value.len() + 4);
    let columns = header.columns.iter().map(|column| column.len() + 2);
    (64 + header.name.len() + tags.sum::<usize>() + columns.sum::<usize>()) as u64
}

fn put_series(out: &mut Vec<u8>, pending: &PendingSeries) {
    let header = &pending.header;
    let members =
        2 + u8::from(!header.name.is_empty()) + u8::from(!header.tags.is_empty()) + u8::from(pending.partial);
    out.push(0x80 | members);
    if !header.name.is_empty() {
        put_str(out, b"name");
        put_str(out, &header.name);
    }
    if !header.tags.is_empty() {
        put_str(out, b"tags");
        put_map(out, header.tags.len() as u32);
        for (key, value) in &header.tags {
            put_str(out, key);
            put_str(out, value);
        }
    }
    put_str(out, b"columns");
    put_array(out, header.columns.len() as u32);
    for column in &*header.columns {
        put_str(out, column);
    }
    put_str(out, b"values");
    put_array(out, pending.rows);
    out.extend_from_slice(&pending.bytes);
    if pending.partial {
        put_str(out, b"partial");
        out.push(0xc3);
    }
}

fn put_map(out: &mut Vec<u8>, length: u32) {
    put_length(out, length, [0x80, 0xde, 0xdf]);
}

fn put_array(out: &mut Vec<u8>, length: u32) {
    put_length(out, length, [0x90, 0xdc, 0xdd]);
}

/// Appends a marker byte and the big-endian number that it announces.
#[inline]
fn put_marked<const N: usize>(out: &mut Vec<u8>, marker: u8, number: [u8; N]) {
    out.push(marker);
    out.extend_from_slice(&number);
}

/// Appends a length in its shortest form: in the marker byte, or in the two or four bytes after it.
fn put_length(out: &mut Vec<u8>, length: u32, [fix_marker, marker16, marker32]: [u8; 3]) {
    match length {
        0..=15 => out.push(fix_marker | length as u8),
        16..=0xffff => put_marked(out, marker16, (length as u16).to_be_bytes()),
        _ => put_marked(out, marker32, length.to_be_bytes()),
    }
}

fn put_str(out: &mut Vec<u8>, text: &[u8]) {
    match text.len() {
        length @ 0..=31 => out.push(0xa0 | length as u8),
        length @ 32..=255 => out.extend_from_slice(&[0xd9, length as u8]),
        length @ 256..=0xffff => put_marked(out, 0xda, (length as u16).to_be_bytes()),
        length => put_marked(out, 0xdb, (length as u32).to_be_bytes()),
    }
    out.extend_from_slice(text);
}

fn put_integer(out: &mut Vec<u8>, value: i64) {
    match value {
        -32..=127 => out.push(value as u8),
        -0x80..=-33 => out.extend_from_slice(&[0xd0, value as u8]),
        -0x8000..=0x7fff => put_marked(out, 0xd1, (value as i16).to_be_bytes()),
        -0x8000_0000..=0x7fff_ffff => put_marked(out, 0xd2, (value as i32).to_be_bytes()),
        _ => put_marked(out, 0xd3, value.to_be_bytes()),
    }
}

fn put_unsigned(out: &mut Vec<u8>, value: u64) {
    match value {
        0..=0x7f => out.push(value as u8),
        0x80..=0xff => out.extend_from_slice(&[0xcc, value as u8]),
        0x100..=0xffff => put_marked(out, 0xcd, (value as u16).to_be_bytes()),
        0x1_0000..=0xffff_ffff => put_marked(out, 0xce, (value as u32).to_be_bytes()),
        _ => put_marked(out, 0xcf, value.to_be_bytes()),
    }
}

fn put_float(out: &mut Vec<u8>, value: f64) {
    if value.is_nan() { out.push(0xc0) } else { put_marked(out, 0xcb, value.to_be_bytes()) }
}

fn put_time(out: &mut Vec<u8>, time: i64, options: Options, zone: Option<Zone>) {
    if options.has_string_times {
        let mut text = Vec::new();
        put_rfc3339(&mut text, time, zone);
        return put_str(out, &text);
    }
    if let Some(epoch) = options.epoch {
        put_integer(out, time / epoch.unit_ns);
        return;
    }
    out.extend_from_slice(&[0xc7, 12, 5]);
    out.extend_from_slice(&time.div_euclid(1_000_000_000).to_be_bytes());
    out.extend_from_slice(&(time.rem_euclid(1_000_000_000) as i32).to_be_bytes());
}

fn put_value(out: &mut Vec<u8>, column: &Column, row: usize) {
    if !column.is_present(row) {
        out.push(0xc0);
        return;
    }
    match &column.data {
        ColumnData::Float(values) => put_float(out, values[row]),
        ColumnData::Integer(values) => put_integer(out, values[row]),
        ColumnData::Unsigned(values) => put_unsigned(out, values[row]),
        ColumnData::Boolean(values) => out.push(if values[row] { 0xc3 } else { 0xc2 }),
        ColumnData::String(values) => put_str(out, values.get(row)),
    }
}

fn put_cell(out: &mut Vec<u8>, cell: &Cell, options: Options, zone: Option<Zone>) {
    match cell {
        Cell::Null => out.push(0xc0),
        Cell::Time(time) => put_time(out, *time, options, zone),
        Cell::Float(value) => put_float(out, *value),
        Cell::Integer(value) => put_integer(out, *value),
        Cell::Unsigned(value) => put_unsigned(out, *value),
        Cell::Boolean(value) => out.push(if *value { 0xc3 } else { 0xc2 }),
        Cell::String(text) => put_str(out, text),
        Cell::List(items) => {
            put_array(out, items.len() as u32);
            for item in items {
                put_str(out, item);
            }
        }
    }
}
