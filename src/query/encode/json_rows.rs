//! Encodes the rows of a series as JSON. Whatever is the same for a whole column is decided once.

use std::ops::Range;

use tidemark_calendar::time_zone::Zone;
use tidemark_engine::data::{Column, ColumnData, StringColumn};

use super::Epoch;
use super::json::{is_plain, put_float, put_integer, put_string, put_strings, put_unsigned};
use super::time::TimeFormatter;
use crate::result::{Cell, Cells};

/// A column, with a variant for each common case that has no nulls.
enum ColumnView<'a> {
    Times(&'a [i64]),
    Integers(&'a [i64]),
    Floats(&'a [f64]),
    /// Strings that need no escaping.
    Plain(&'a StringColumn),
    Typed(&'a Column),
    Mixed(&'a [Cell]),
}

impl<'a> ColumnView<'a> {
    fn new(cells: &'a Cells, from: usize, to: usize) -> Self {
        match cells {
            Cells::Times(times) => Self::Times(times),
            Cells::Mixed(cells) => Self::Mixed(cells),
            Cells::Typed(column) => match (&column.data, &column.present) {
                (ColumnData::Integer(values), None) => Self::Integers(values),
                (ColumnData::Float(values), None) => Self::Floats(values),
                (ColumnData::String(values), None)
                    if is_plain(&values.bytes[values.range(from).0..values.range(to - 1).1]) =>
                {
                    Self::Plain(values)
                }
                _ => Self::Typed(column),
            },
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct RowWriter {
    epoch: Option<Epoch>,
    times: TimeFormatter,
}

impl RowWriter {
    pub(super) fn new(epoch: Option<Epoch>) -> Self {
        Self { epoch, times: TimeFormatter::default() }
    }

    /// Appends at least one row, each as an array followed by a comma. Reports where each ends in `out`.
    pub(super) fn write(
        &mut self,
        out: &mut Vec<u8>,
        values: &[Cells],
        zone: Option<Zone>,
        rows: Range<usize>,
        mut on_row_end: impl FnMut(usize),
    ) {
        let columns: Vec<_> =
            values.iter().map(|cells| ColumnView::new(cells, rows.start, rows.end)).collect();
        for row in rows {
            let mut separator = b'[';
            for column in &columns {
                out.push(std::mem::replace(&mut separator, b','));
                match *column {
                    ColumnView::Times(times) => self.write_time(out, times[row], zone),
                    ColumnView::Integers(values) => put_integer(out, values[row]),
                    ColumnView::Floats(values) => put_float(out, values[row]),
                    ColumnView::Plain(values) => {
                        out.push(b'"');
                        values.append_to(row, out);
                        out.push(b'"');
                    }
                    ColumnView::Typed(column) => put_value(out, column, row),
                    ColumnView::Mixed(cells) => self.write_cell(out, &cells[row], zone),
                }
            }
            out.extend_from_slice(b"],");
            on_row_end(out.len());
        }
    }

    #[inline(always)]
    fn write_time(&mut self, out: &mut Vec<u8>, time: i64, zone: Option<Zone>) {
        match self.epoch {
            // A division by a variable takes as long as writing the digits.
            Some(Epoch { unit_ns: ..=1 }) => put_integer(out, time),
            Some(Epoch { unit_ns: 1_000_000 }) => put_integer(out, time / 1_000_000),
            Some(epoch) => put_integer(out, time / epoch.unit_ns),
            None => {
                out.push(b'"');
                self.times.put(out, time, zone);
                out.push(b'"');
            }
        }
    }

    fn write_cell(&mut self, out: &mut Vec<u8>, cell: &Cell, zone: Option<Zone>) {
        match cell {
            Cell::Null => out.extend_from_slice(b"null"),
            Cell::Time(time) => self.write_time(out, *time, zone),
            Cell::Float(value) => put_float(out, *value),
            Cell::Integer(value) => put_integer(out, *value),
            Cell::Unsigned(value) => put_unsigned(out, *value),
            Cell::Boolean(value) => out.extend_from_slice(if *value { b"true" } else { b"false" }),
            Cell::String(text) => put_string(out, text),
            Cell::List(items) => put_strings(out, items),
        }
    }
}

#[inline]
fn put_value(out: &mut Vec<u8>, column: &Column, row: usize) {
    if !column.is_present(row) {
        out.extend_from_slice(b"null");
        return;
    }
    match &column.data {
        ColumnData::Float(values) => put_float(out, values[row]),
        ColumnData::Integer(values) => put_integer(out, values[row]),
        ColumnData::Unsigned(values) => put_unsigned(out, values[row]),
        ColumnData::Boolean(values) => out.extend_from_slice(if values[row] { b"true" } else { b"false" }),
        ColumnData::String(values) => put_string(out, values.get(row)),
    }
}
