//! Sorts records into annotations, headers and rows.
//!
//! A plain file has one table. Annotations start another, and so do the headers of Flux and of Tidemark.

use std::io::BufRead;
use std::rc::Rc;

use crate::annotations::Annotations;
use crate::error::{Error, Result};
use crate::header::{Header, is_flux, is_time_name, own_time_column};
use crate::options::Options;
use crate::records::{Dialect, Record, Records, split_annotation};
use crate::row::{Row, Table};
use crate::time_detector::is_date;

pub(crate) struct Tables<'a> {
    pub records: Records<'a>,
    options: &'a Options,
    is_annotated: bool,
    annotations: Annotations,
    header: Option<Record>,
    /// The table of `header`, once it has a row.
    table: Option<Rc<Table>>,
}

impl<'a> Tables<'a> {
    pub(crate) fn new(input: Box<dyn BufRead + 'a>, dialect: Dialect, options: &'a Options) -> Self {
        let (records, annotations) = (Records::new(input, dialect), Annotations::default());
        Self { records, options, is_annotated: dialect.is_annotated, annotations, header: None, table: None }
    }

    pub(crate) fn next(&mut self) -> Result<Option<Row<'_>>> {
        while self.records.next()? {
            let record = &self.records.record;
            if let Some((name, first)) = split_annotation(record.get(0)).filter(|_| self.is_annotated) {
                if self.header.take().is_some() {
                    self.annotations.restart();
                }
                self.annotations.add(name, first, record)?;
                self.records.width_of_text_rows = None;
            } else if is_query_error(record, self.header.as_ref()) {
                return Err(Error::refusal(format!(
                    "the file is incomplete, because line {} reports that its query failed: export it again",
                    record.first_line
                )));
            } else if let Some(header) = self.header.as_ref().filter(|header| !is_header(record, header)) {
                if self.table.is_none() {
                    let (annotations, options, text) = (&self.annotations, self.options, &self.records.text);
                    let header = Header { record: header, annotations, first_row: record, options, text };
                    self.table = Some(Rc::new(header.table()?));
                }
                if self.table.as_ref().is_some_and(|table| names_columns(Row { record, table })) {
                    if record.cells().map(bare_name).eq(header.cells().map(bare_name)) {
                        continue;
                    }
                    return Err(Error::refusal(format!(
                        "line {} is a header that differs from line {}: split the file there",
                        record.first_line, header.first_line
                    )));
                }
                return Ok(self.table.as_ref().map(|table| Row { record: &self.records.record, table }));
            } else if self.header.as_ref().is_none_or(|header| !header.has_same_cells(record)) {
                (self.header, self.table) = (Some(record.clone()), None);
                let is_text = !is_flux(record) && self.annotations.starts_with_text(record);
                self.records.width_of_text_rows = is_text.then_some(record.filled_len());
            }
        }
        self.check_end().map(|()| None)
    }

    /// Checks that a file without rows is an empty result, and not data that was skipped or misread.
    fn check_end(&self) -> Result {
        let is_time = |name: &str| is_time_name(name) || self.options.time.iter().any(|it| it == name.trim());
        match &self.header {
            None if self.options.skip > Some(0) => Err(Error::refusal("-skip leaves no lines: lower it")),
            None if !self.annotations.is_empty() => Err(Error::refusal(
                "no table follows the last annotation: export the file again, or remove that line",
            )),
            Some(header)
                if self.table.is_none()
                    && !self.is_annotated
                    && !is_flux(header)
                    && !has_only_names(header)
                    && !header.cells().chain(any_cells(header)).any(is_time) =>
            {
                Err(Error::refusal(format!(
                    "the file has no rows after line {}, which is not a header with a time column: add a \
                     header, or check -skip and -time",
                    header.first_line
                )))
            }
            _ => Ok(()),
        }
    }
}

/// Returns whether a record has several cells, none of which is a date or a number.
fn has_only_names(record: &Record) -> bool {
    any_cells(record).filter(|cell| !cell.is_empty()).count() > 1
        && !any_cells(record).any(|cell| is_date(cell) || cell.parse::<f64>().is_ok())
}

/// Splits a record at every separator, because a single line does not show which one the file uses.
fn any_cells(record: &Record) -> impl Iterator<Item = &str> {
    record.raw.split([',', ';', '|', '\t']).map(bare_name)
}

/// Returns a cell without spaces, and without the byte order mark of a file that was appended.
fn bare_name(cell: &str) -> &str {
    cell.trim_start_matches('\u{feff}').trim().trim_matches('"')
}

/// Returns whether a row has the name of a time column, and a name in place of its time.
fn names_columns(row: Row<'_>) -> bool {
    let Some(&column) = row.table.time_columns.first() else { return false };
    let (time, columns) = (row.cell(column), &row.table.columns);
    if bare_name(time).is_empty() || time.starts_with(|char: char| char.is_ascii_digit()) {
        return false;
    }
    let is_time = |name: &str| {
        is_time_name(name) || !name.is_empty() && name.eq_ignore_ascii_case(&columns[column].name)
    };
    let is_name = !time.contains(|char: char| char.is_ascii_digit())
        || columns.iter().any(|column| column.name == bare_name(time));
    is_name && row.record.cells().map(bare_name).any(is_time)
}

/// Returns whether a record repeats or replaces the current header.
fn is_header(record: &Record, current: &Record) -> bool {
    let lacks_time =
        |column| !record.get(column).starts_with(|char: char| char.is_ascii_digit() || char == '-');
    record.has_same_cells(current)
        || is_flux(record) && is_flux(current)
        || own_time_column(record).is_some() && own_time_column(current).is_some_and(lacks_time)
}

/// Returns whether a record starts the table by which Flux or Tidemark report an error.
fn is_query_error(record: &Record, current: Option<&Record>) -> bool {
    let start = usize::from(record.get(0).is_empty());
    record.get(start) == "error"
        && match record.filled_len() - start {
            1 => current.is_none_or(|header| own_time_column(header).is_some()),
            2 => record.get(start + 1) == "reference" && current.is_none_or(is_flux),
            _ => false,
        }
}
