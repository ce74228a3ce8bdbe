//! CSV: a header per statement, then `name,tags,values…` per row.
//!
//! Spreadsheets guess the type of each field. In spreadsheet mode, strings that they would misinterpret are
//! prefixed with an apostrophe, times use a date format that they recognize, and a byte order mark declares
//! UTF-8.

use std::borrow::Cow;
use std::rc::Rc;

use tidemark_calendar::time_zone::Zone;
use tidemark_engine::data::{Column, ColumnData};
use tidemark_model::series_key::escape_tag_into;
use tidemark_model::spreadsheet;

use super::Options;
use super::json::{put_go_float, put_integer, put_unsigned};
use super::part::Part;
use super::time::{put_local_time, put_rfc3339};
use crate::result::{Cell, Cells};

/// The CSV implementation of [`super::Encoder`].
#[derive(Debug)]
pub(crate) struct CsvEncoder {
    options: Options,
    pub(super) out: Vec<u8>,
    /// The columns of the current statement's most recent header row.
    columns: Option<Rc<[Vec<u8>]>>,
    has_output: bool,
}

impl CsvEncoder {
    pub(crate) fn new(options: Options) -> Self {
        let bom = if options.is_for_spreadsheet { "\u{feff}" } else { "" };
        Self { options, out: bom.into(), columns: None, has_output: false }
    }

    pub(crate) fn begin_statement(&mut self) {
        self.columns = None;
    }

    pub(crate) fn series(&mut self, part: &Part<'_>) {
        let Part { series, encoded, .. } = *part;
        if self.columns.as_ref() != Some(&series.columns) {
            if self.has_output {
                self.out.push(b'\n');
            }
            self.has_output = true;
            self.out.extend_from_slice(b"name,tags");
            for column in &*series.columns {
                self.out.push(b',');
                put_text(&mut self.out, &escape_for_spreadsheet(self.options, column));
            }
            self.out.push(b'\n');
            self.columns = Some(series.columns.clone());
        }
        let mut tags = Vec::new();
        for (key, value) in part.tags().filter(|(_, value)| !value.is_empty()) {
            if !tags.is_empty() {
                tags.push(b',');
            }
            escape_tag_into(&mut tags, key);
            tags.push(b'=');
            escape_tag_into(&mut tags, value);
        }
        let mut row_prefix = Vec::new();
        put_text(&mut row_prefix, &escape_for_spreadsheet(self.options, &series.name));
        row_prefix.push(b',');
        put_text(&mut row_prefix, &escape_for_spreadsheet(self.options, &tags));
        for row in part.rows.clone() {
            self.out.extend_from_slice(&row_prefix);
            match encoded {
                Some(encoded) => self.out.extend_from_slice(encoded.get(row..row + 1)),
                None => put_row(&mut self.out, self.options, &series.values, series.zone, row),
            }
        }
    }

    pub(crate) fn end_statement(&mut self, error: Option<&str>) {
        if let Some(error) = error {
            if self.has_output {
                self.out.push(b'\n');
            }
            self.has_output = true;
            self.out.extend_from_slice(b"error\n");
            put_text(&mut self.out, &escape_for_spreadsheet(self.options, error.as_bytes()));
            self.out.push(b'\n');
        }
    }
}

/// Appends the part of a line that follows the name and tags.
pub(super) fn put_row(out: &mut Vec<u8>, options: Options, values: &[Cells], zone: Option<Zone>, row: usize) {
    for cells in values {
        out.push(b',');
        match cells {
            Cells::Times(times) => put_time(out, options, times[row], zone),
            Cells::Typed(column) => put_value(out, options, column, row),
            Cells::Mixed(cells) => put_cell(out, options, &cells[row], zone),
        }
    }
    out.push(b'\n');
}

fn put_time(out: &mut Vec<u8>, options: Options, time: i64, zone: Option<Zone>) {
    if options.has_string_times {
        return put_rfc3339(out, time, zone);
    }
    if options.is_for_spreadsheet && options.epoch.is_none() {
        put_local_time(out, time, zone.or(options.spreadsheet_zone), b' ');
        return;
    }
    put_integer(out, options.epoch.map_or(time, |epoch| time / epoch.unit_ns));
}

fn put_cell(out: &mut Vec<u8>, options: Options, cell: &Cell, zone: Option<Zone>) {
    match cell {
        Cell::Null | Cell::List(_) => {}
        Cell::Time(time) => put_time(out, options, *time, zone),
        Cell::Float(value) if value.is_finite() => put_go_float(out, *value, false),
        Cell::Float(_) => {}
        Cell::Integer(value) => put_integer(out, *value),
        Cell::Unsigned(value) => put_unsigned(out, *value),
        Cell::Boolean(value) => out.extend_from_slice(if *value { b"true" } else { b"false" }),
        Cell::String(text) => put_string(out, options, text),
    }
}

/// Appends a string value. InfluxDB writes an empty one like a null, which an import could not tell apart.
fn put_string(out: &mut Vec<u8>, options: Options, text: &[u8]) {
    if options.is_for_spreadsheet && text.is_empty() {
        return out.extend_from_slice(b"\"\"");
    }
    put_text(out, &escape_for_spreadsheet(options, text));
}

fn escape_for_spreadsheet(options: Options, text: &[u8]) -> Cow<'_, [u8]> {
    if options.is_for_spreadsheet { spreadsheet::escape(text) } else { Cow::Borrowed(text) }
}

fn put_value(out: &mut Vec<u8>, options: Options, column: &Column, row: usize) {
    if !column.is_present(row) {
        return;
    }
    match &column.data {
        ColumnData::Float(values) if !values[row].is_finite() => {}
        ColumnData::Float(values) => put_go_float(out, values[row], false),
        ColumnData::Integer(values) => put_integer(out, values[row]),
        ColumnData::Unsigned(values) => put_unsigned(out, values[row]),
        ColumnData::Boolean(values) => out.extend_from_slice(if values[row] { b"true" } else { b"false" }),
        ColumnData::String(values) => put_string(out, options, values.get(row)),
    }
}

/// Appends a field, quoting it as Go's CSV writer does.
pub(super) fn put_text(out: &mut Vec<u8>, text: &[u8]) {
    let needs_quotes = text == b"\\."
        || matches!(text.first(), Some(b' ' | b'\t'))
        || text.iter().any(|byte| matches!(byte, b',' | b'"' | b'\r' | b'\n'));
    if !needs_quotes {
        out.extend_from_slice(text);
        return;
    }
    out.push(b'"');
    for &byte in text {
        if byte == b'"' {
            out.push(b'"');
        }
        out.push(byte);
    }
    out.push(b'"');
}

#[cfg(test)]
mod tests {
    use super::super::{Encoder, Format};
    use super::*;
    use crate::result::Series;

    #[test]
    fn rows_carry_the_name_and_tags_of_their_series() {
        let mut encoder = Encoder::new(Options { format: Format::Csv, ..Options::default() });
        encoder.begin_statement(0);
        encoder.series(&Series {
            name: b"m".to_vec(),
            tags: vec![(b"host".to_vec(), b"a b".to_vec()), (b"r".to_vec(), b"x".to_vec())],
            columns: [b"time".to_vec(), b"v".to_vec(), b"s".to_vec()].into(),
            values: vec![
                Cells::Times(vec![10]),
                Cells::Mixed(vec![Cell::Null]),
                Cells::Mixed(vec![Cell::text("say \"hi\"")]),
            ],
            ..Series::default()
        });
        encoder.end_statement(None);
        encoder.finish();
        assert_eq!(
            String::from_utf8_lossy(&encoder.take()),
            "name,tags,time,v,s\nm,\"host=a\\ b,r=x\",10,,\"say \"\"hi\"\"\"\n"
        );
    }

    fn encode_csv(is_for_spreadsheet: bool, columns: [&str; 2], values: [Vec<Cell>; 2]) -> String {
        let options = Options { format: Format::Csv, is_for_spreadsheet, ..Options::default() };
        let mut encoder = Encoder::new(options);
        encoder.begin_statement(0);
        encoder.series(&Series {
            name: b"+m".to_vec(),
            columns: columns.map(|column| column.as_bytes().to_vec()).into(),
            values: values.map(Cells::Mixed).into(),
            ..Series::default()
        });
        encoder.end_statement(None);
        encoder.finish();
        String::from_utf8(encoder.take()).unwrap()
    }

    #[test]
    fn spreadsheet_mode_escapes_formulas() {
        let encode = |is_for_spreadsheet| {
            let values =
                [vec![Cell::text("=1+1"), Cell::text("a=b")], vec![Cell::Integer(-1), Cell::Float(-0.5)]];
            encode_csv(is_for_spreadsheet, ["s", "v"], values)
        };
        assert_eq!(encode(false), "name,tags,s,v\n+m,,=1+1,-1\n+m,,a=b,-0.5\n");
        assert_eq!(encode(true), "\u{feff}name,tags,s,v\n'+m,,'=1+1,-1\n'+m,,a=b,-0.5\n");
    }

    #[test]
    fn spreadsheet_mode_tells_an_empty_string_from_a_null() {
        let values = || [vec![Cell::text("")], vec![Cell::Null]];
        assert!(encode_csv(true, ["s", "v"], values()).ends_with("m,,\"\",\n"));
        assert!(encode_csv(false, ["s", "v"], values()).ends_with("m,,,\n"));
    }

    #[test]
    fn only_ambiguous_strings_get_an_apostrophe() {
        let options = Options { format: Format::Csv, is_for_spreadsheet: true, ..Options::default() };
        for text in
            ["=1+1", "+1", "-1", "@x", "\tx", "007", "16.10", "1e5", "2016-01-02", "12:30", "1/2", "5 %"]
        {
            assert_eq!(escape_for_spreadsheet(options, text.as_bytes()), format!("'{text}").as_bytes());
        }
        for text in ["", "a", "10.0.0.1", "eu-west-1", "5 GB", "v1.2", "e", "1f3a", "a=b", "Øre 5"] {
            assert_eq!(escape_for_spreadsheet(options, text.as_bytes()), text.as_bytes());
        }
    }

    #[test]
    fn formulas_after_other_separators_get_an_apostrophe() {
        let options = Options { format: Format::Csv, is_for_spreadsheet: true, ..Options::default() };
        for (text, expected) in [
            ("a;=1+1;b", "a;'=1+1;b"),
            ("=1;;@x;", "'=1;;'@x;"),
            ("a\t+1\r\n-1", "a\t'+1\r\n'-1"),
            ("\t=1", "'\t'=1"),
            ("a; \"=1", "a;' \"=1"),
            ("a;b=1; c\r\n", "a;b=1; c\r\n"),
        ] {
            assert_eq!(escape_for_spreadsheet(options, text.as_bytes()), expected.as_bytes(), "{text:?}");
        }
    }

    #[test]
    fn spreadsheet_mode_formats_times_as_dates() {
        let times =
            || [vec![Cell::Time(1_451_606_400_000_000_000)], vec![Cell::Time(1_451_606_400_500_000_000)]];
        let columns = ["time", "first"];
        assert!(encode_csv(true, columns, times()).ends_with("2016-01-01 00:00:00,2016-01-01 00:00:00.5\n"));
        assert!(encode_csv(false, columns, times()).ends_with("1451606400000000000,1451606400500000000\n"));
    }
}
