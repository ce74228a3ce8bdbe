//! A table's columns, and a row of it.

use std::borrow::Cow;
use std::rc::Rc;

use tidemark_model::{FieldType, spreadsheet};

use crate::cell::{Mismatch, check_key, check_measurement};
use crate::error::{BadRow, excerpt};
use crate::local_time::TimeZone;
use crate::records::Record;
use crate::time_format::TimeFormat;

/// What a column contributes to a point.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Role {
    Measurement,
    Time,
    Tag,
    /// Between `name` and `time`, where the shell prints tags. A plain file can have numbers there.
    LikelyTag,
    /// The column `tags`, with cells such as `host=a,region=b`.
    TagList,
    /// The column `_field`, which names the field in `_value`.
    FieldName,
    /// Without a type, the server's schema or the cells decide.
    Field(Option<FieldType>),
    /// A field whose cells are in the syntax of line protocol.
    Literal,
    Ignored,
}

pub(crate) struct Column {
    pub name: String,
    pub role: Role,
    /// Stands in for an empty cell.
    pub default: String,
}

pub(crate) struct Table {
    /// The columns of the header, and then the constants.
    pub columns: Vec<Column>,
    /// The number of cells in the header, without and with the blank ones at its end.
    pub width_min: usize,
    pub width: usize,
    /// The number of cells with the blank ones that pad the rows. One more shows that a separator in a value
    /// has shifted the cells after it, as a tab does in the shell's `csv`.
    pub width_max: usize,
    /// The column with the measurement, and the `-measurement` that replaces it.
    pub measurement_column: Option<usize>,
    pub measurement: Option<String>,
    /// The columns `_field` and `_value`.
    pub field_and_value: Option<(usize, usize)>,
    /// The columns whose cells together are the time.
    pub time_columns: Vec<usize>,
    /// The format that an annotation states.
    pub time_format: Option<TimeFormat>,
    pub zone: Option<TimeZone>,
    /// True if annotations give types or groups, and so say which columns are tags.
    pub is_annotated: bool,
    /// True for the layout of InfluxDB 1, which starts with `name,time` or `name,tags,time`.
    pub is_influx_1: bool,
    /// True for the console's download, which puts an apostrophe before text that resembles a number.
    pub has_apostrophes: bool,
    /// True if a space follows each separator of the header. Text then starts after such spaces.
    pub is_padded: bool,
    /// The annotations and the header, as they are in the file.
    pub preamble: Rc<str>,
    /// The flags that are missing. The table assumes them, so that a check can go on to find others.
    pub needs: Vec<String>,
}

#[derive(Clone, Copy)]
pub(crate) struct Row<'a> {
    pub record: &'a Record,
    pub table: &'a Rc<Table>,
}

impl<'a> Row<'a> {
    #[inline]
    pub(crate) fn cell(self, column: usize) -> &'a str {
        match self.record.get(column) {
            cell if cell.is_empty() || column >= self.table.width => &self.table.columns[column].default,
            cell => cell,
        }
    }

    /// Returns a cell that is a name or a string.
    #[inline]
    pub(crate) fn text(self, column: usize) -> Cow<'a, str> {
        let cell = self.cell(column);
        let cell = if self.table.is_padded { cell.trim_start_matches(' ') } else { cell };
        if self.table.has_apostrophes { spreadsheet::unescape(cell) } else { cell.into() }
    }

    /// Returns whether a blank cell is a string: it is in quotes, but the time is not. A program that quotes
    /// even the time also writes a missing value as `""`.
    pub(crate) fn is_blank_string(self, column: usize) -> bool {
        self.record.is_quoted(column) && !self.record.is_quoted(self.table.time_columns[0])
    }

    /// Returns whether an empty cell that is read as a missing value is also how its file spells an empty
    /// string.
    pub(crate) fn may_hide_string(self, column: usize) -> bool {
        self.record.is_quoted(column)
            || self.table.is_influx_1 && !self.table.has_apostrophes
            || self.table.field_and_value.is_some_and(|(_, value)| value == column)
    }

    pub(crate) fn measurement(self) -> Cow<'a, str> {
        let own = || self.table.measurement_column.map_or("".into(), |column| self.text(column));
        self.table.measurement.as_deref().map_or_else(own, Cow::Borrowed)
    }

    /// Returns the cell of `_field`, or empty text without that column.
    pub(crate) fn field_name(self) -> Cow<'a, str> {
        self.table.field_and_value.map_or("".into(), |(column, _)| self.text(column))
    }

    /// Returns the text of the time. `joined` holds it if it has several columns.
    pub(crate) fn time(self, joined: &'a mut String) -> &'a str {
        if let [column] = self.table.time_columns[..] {
            return self.cell(column).trim_ascii();
        }
        joined.clear();
        for column in &self.table.time_columns {
            joined.extend([self.cell(*column).trim_ascii(), " "]);
        }
        joined.trim_ascii()
    }

    /// Checks the number of cells, the measurement and the field name.
    pub(crate) fn check(self) -> Result<(), BadRow> {
        let (record, table) = (self.record, self.table);
        if !(table.width_min..=table.width_max).contains(&record.len())
            || record.len() > table.width && record.filled_len() > table.width
        {
            let (line, count, width) = (record.first_line, record.len(), table.width);
            return Err(BadRow(format!(
                "line {line}: the header has {width} cells, but the row has {count}"
            )));
        }
        if let Some(column) = table.measurement_column.filter(|_| table.measurement.is_none()) {
            check_measurement(&self.text(column)).map_err(|mismatch| self.bad_cell(column, mismatch))?;
        }
        if let Some((column, _)) = table.field_and_value {
            check_key(&self.text(column)).map_err(|mismatch| self.bad_cell(column, mismatch))?;
        }
        Ok(())
    }

    pub(crate) fn bad_cell(self, column: usize, mismatch: Mismatch) -> BadRow {
        self.bad_text(column, self.cell(column), mismatch)
    }

    pub(crate) fn bad_time(self, mismatch: Mismatch) -> BadRow {
        self.bad_text(self.table.time_columns[0], self.time(&mut String::new()), mismatch)
    }

    fn bad_text(self, column: usize, text: &str, Mismatch(cause): Mismatch) -> BadRow {
        let name = excerpt(&self.table.columns[column].name);
        BadRow(format!("line {}, column {name}: {} {cause}", self.record.first_line, excerpt(text)))
    }
}

/// Keeps what was made of the last row's time, because the rows of several series often share one.
pub(crate) struct TimeCache<T> {
    last: Option<(Rc<Table>, T)>,
    text: String,
    joined: String,
}

impl<T: Copy> TimeCache<T> {
    pub(crate) fn new() -> Self {
        Self { last: None, text: String::new(), joined: String::new() }
    }

    /// Calls `read` with the text of the row's time, unless the last row had the same text and table.
    pub(crate) fn get(&mut self, row: Row<'_>, read: impl FnOnce(&str) -> T) -> T {
        let text = row.time(&mut self.joined);
        match &self.last {
            Some((table, value)) if Rc::ptr_eq(table, row.table) && self.text == text => *value,
            _ => {
                text.clone_into(&mut self.text);
                self.last.insert((Rc::clone(row.table), read(text))).1
            }
        }
    }
}
