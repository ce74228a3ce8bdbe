//! MessagePack, with the same structure as the JSON response. Times use extension type 5 (seconds and
//! nanoseconds).
//!
//! Arrays are prefixed with their length, so each document (a top-level `results` map) is buffered until it
//! is complete. An unchunked response is a single document, and a chunked response has one per chunk. A
//! failed result contains only its error. The caller can move a large document to a file meanwhile.

use tidemark_calendar::time_zone::Zone;
use tidemark_engine::data::{Column, ColumnData};

use super::Options;
use super::part::Part;
use super::rope::Rope;
use super::time::put_rfc3339;
use crate::result::{Cell, Cells, ChunkSplit, Series};

/// The MessagePack implementation of [`super::Encoder`].
#[derive(Debug, Default)]
pub struct MessagePackEncoder {
    options: Options,
    pub(super) out: Rope,
    /// The finished results of the current document, the finished series of the current result, and the rows
    /// of the current series.
    results: OpenArray,
    series: OpenArray,
    rows: OpenArray,
    /// The current series without its rows. `None` only before a result's first series.
    header: Option<Series>,
    is_series_partial: bool,
    statement_id: u64,
    messages: Vec<(String, String)>,
}

/// An array whose length is not known yet.
#[derive(Debug, Default)]
struct OpenArray {
    length: u32,
    elements: Rope,
}

impl OpenArray {
    /// Counts an element, and returns where to write it.
    fn push(&mut self) -> &mut Rope {
        self.length += 1;
        &mut self.elements
    }

    /// Moves the array to `out` as the member `name`, and adds the member `partial` if that is true.
    fn close(&mut self, out: &mut Rope, name: &[u8], partial: bool) {
        let Self { length, elements } = std::mem::take(self);
        put_str(&mut out.tail, name);
        put_array(&mut out.tail, length);
        out.append(elements);
        if partial {
            put_str(&mut out.tail, b"partial");
            out.tail.push(0xc3);
        }
    }
}

impl MessagePackEncoder {
    pub(crate) fn new(options: Options) -> Self {
        Self { options, ..Self::default() }
    }

    /// Returns the parts of the incomplete document.
    pub(super) fn pending(&self) -> [&Rope; 3] {
        [&self.results.elements, &self.series.elements, &self.rows.elements]
    }

    /// See [`super::Encoder::mark_spilled`].
    pub(super) fn mark_spilled(&mut self, mut offset: u64) {
        for array in [&mut self.results, &mut self.series, &mut self.rows] {
            offset = array.elements.mark_spilled(offset);
        }
    }

    pub(crate) fn begin_statement(&mut self, id: u64) {
        self.statement_id = id;
    }

    /// Removes the rows of the current statement. Returns false if the response is chunked.
    pub(super) fn discard_rows(&mut self) -> bool {
        if self.options.chunk_size.is_some() {
            return false;
        }
        (self.series, self.rows, self.header) = Default::default();
        true
    }

    pub(crate) fn message(&mut self, level: &str, text: &str) {
        self.messages.push((level.to_string(), text.to_string()));
    }

    pub(crate) fn series(&mut self, part: &Part<'_>) {
        let Part { series, encoded, .. } = *part;
        let chunk_size = self.options.chunk_size.filter(|_| series.split != ChunkSplit::Never);
        for row in part.rows.start..part.rows.end.max(1) {
            let is_same_series =
                row > part.rows.start || self.header.as_ref().is_some_and(|header| part.continues(header));
            let is_chunk_full = is_same_series
                && series.split == ChunkSplit::Rows
                && chunk_size.is_some_and(|size| self.rows.length as usize >= size.max(1));
            if !is_same_series || is_chunk_full {
                if chunk_size.is_some() && self.header.is_some() {
                    self.is_series_partial = is_chunk_full;
                    self.end_result(series.split == ChunkSplit::Rows);
                    self.end_document();
                }
                self.end_series();
                (self.header, self.is_series_partial) = (Some(part.header()), false);
            }
            if part.rows.is_empty() {
                break;
            }
            let out = &mut self.rows.push().tail;
            match encoded {
                Some(encoded) => out.extend_from_slice(encoded.get(row..row + 1)),
                None => put_row(out, self.options, &series.values, series.zone, row),
            }
        }
    }

    /// Marks the last series as cut short by the row limit. It is written with `partial` set.
    pub(crate) fn mark_truncated(&mut self) {
        self.is_series_partial = true;
    }

    pub(crate) fn end_statement(&mut self, error: Option<&str>) {
        if let Some(error) = error {
            // A chunked response keeps the rows that preceded the error.
            if !self.discard_rows() && self.header.is_some() {
                self.end_result(true);
                self.end_document();
            }
            self.messages.clear();
            self.results.push().tail.extend(encode_error(error));
        } else {
            self.end_result(false);
        }
        if self.options.chunk_size.is_some() {
            self.end_document();
        }
    }

    pub(crate) fn finish(&mut self) {
        if self.options.chunk_size.is_none() {
            self.end_document();
        }
    }

    fn end_series(&mut self) {
        let Some(header) = self.header.take() else { return };
        let out = self.series.push();
        put_series_head(&mut out.tail, &header, self.is_series_partial);
        self.rows.close(out, b"values", self.is_series_partial);
    }

    fn end_result(&mut self, partial: bool) {
        self.end_series();
        let (result, messages) = (self.results.push(), std::mem::take(&mut self.messages));
        let out = &mut result.tail;
        put_map(out, 2 + u32::from(!messages.is_empty()) + u32::from(partial));
        put_str(out, b"statement_id");
        put_integer(out, self.statement_id as i64);
        if !messages.is_empty() {
            put_str(out, b"messages");
            put_array(out, messages.len() as u32);
            for (level, text) in messages {
                put_map(out, 2);
                put_str(out, b"level");
                put_str(out, level.as_bytes());
                put_str(out, b"text");
                put_str(out, text.as_bytes());
            }
        }
        // A result without rows has an empty list.
        self.series.close(result, b"series", partial);
    }

    fn end_document(&mut self) {
        put_map(&mut self.out.tail, 1);
        self.results.close(&mut self.out, b"results", false);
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
            Cells::Typed(column) => put_value(out, column, row, options),
            Cells::Mixed(cells) => put_cell(out, &cells[row], options, zone),
        }
    }
}

/// Appends the part of a series that precedes its values.
fn put_series_head(out: &mut Vec<u8>, header: &Series, partial: bool) {
    let members =
        2 + u8::from(!header.name.is_empty()) + u8::from(!header.tags.is_empty()) + u8::from(partial);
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

fn put_integer_cell(out: &mut Vec<u8>, value: i64, options: Options) {
    match value {
        0..=0x7f if options.is_typed => out.extend_from_slice(&[0xd0, value as u8]),
        _ => put_integer(out, value),
    }
}

fn put_unsigned_cell(out: &mut Vec<u8>, value: u64, options: Options) {
    match value {
        0..=0x7f if !options.is_typed => out.push(value as u8),
        0..=0xff => out.extend_from_slice(&[0xcc, value as u8]),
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

fn put_value(out: &mut Vec<u8>, column: &Column, row: usize, options: Options) {
    if !column.is_present(row) {
        out.push(0xc0);
        return;
    }
    match &column.data {
        ColumnData::Float(values) => put_float(out, values[row]),
        ColumnData::Integer(values) => put_integer_cell(out, values[row], options),
        ColumnData::Unsigned(values) => put_unsigned_cell(out, values[row], options),
        ColumnData::Boolean(values) => out.push(if values[row] { 0xc3 } else { 0xc2 }),
        ColumnData::String(values) => put_str(out, values.get(row)),
    }
}

fn put_cell(out: &mut Vec<u8>, cell: &Cell, options: Options, zone: Option<Zone>) {
    match cell {
        Cell::Null => out.push(0xc0),
        Cell::Time(time) => put_time(out, *time, options, zone),
        Cell::Float(value) => put_float(out, *value),
        Cell::Integer(value) => put_integer_cell(out, *value, options),
        Cell::Unsigned(value) => put_unsigned_cell(out, *value, options),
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
