//! Formats each measurement as a table, with tags as columns and numbers aligned right. Rows that are wider
//! than the terminal are shown vertically.
//!
//! Rows are laid out in blocks to bound memory use. Columns can grow from one block to the next, but never
//! shrink.

use std::io::{self, Write};

use unicode_width::UnicodeWidthStr;

use super::escape::escape_controls;
use super::formatter::{Formatter, columns_with_tags, row_with_tags, write_messages};
use super::vertical::Vertical;
use crate::response::{QueryResponse, Series};

/// Tables up to this width never switch to the vertical layout.
const WIDTH_MIN: usize = 20;

/// Number of rows that are buffered and aligned together.
const BLOCK_ROWS: usize = 1_000;

pub(crate) struct Table {
    /// The terminal width in columns.
    width: Option<usize>,
    borders: &'static Borders,
    current_table: Option<CurrentTable>,
    vertical: Vertical,
    row_count: u64,
}

/// The table that is being written.
struct CurrentTable {
    name: String,
    columns: Vec<String>,
    widths: Vec<usize>,
    /// For each column, whether every cell so far is numeric or empty. Such columns are aligned right.
    is_number: Vec<bool>,
    is_header_written: bool,
    /// Rows that have not been written yet.
    block: Vec<Vec<String>>,
}

/// The characters that draw table borders.
struct Borders {
    horizontal: &'static str,
    vertical: &'static str,
    cross: &'static str,
}

const BOX: Borders = Borders { horizontal: "─", vertical: "│", cross: "┼" };
const ASCII: Borders = Borders { horizontal: "-", vertical: "|", cross: "+" };

impl Table {
    pub(crate) fn new(width: Option<usize>, is_terminal: bool) -> Self {
        Self {
            width,
            borders: if is_terminal { &BOX } else { &ASCII },
            current_table: None,
            vertical: Vertical::default(),
            row_count: 0,
        }
    }
}

impl Formatter for Table {
    fn write_chunk(&mut self, response: QueryResponse, out: &mut dyn Write) -> io::Result<()> {
        write_messages(&response, out)?;
        response.series().try_for_each(|series| self.write_series(series, out))
    }

    fn finish(&mut self, out: &mut dyn Write) -> io::Result<()> {
        self.close(out)?;
        if self.row_count > 0 {
            writeln!(out, "({} {})", self.row_count, if self.row_count == 1 { "row" } else { "rows" })?;
        }
        self.row_count = 0;
        Ok(())
    }
}

impl Table {
    fn write_series(&mut self, series: &Series, out: &mut dyn Write) -> io::Result<()> {
        let (columns, tags) = columns_with_tags(series);
        let is_same = |table: &CurrentTable| table.name == series.name && table.columns == columns;
        let mut table = match self.current_table.take() {
            Some(table) if is_same(&table) => table,
            other => {
                self.current_table = other;
                self.close(out)?;
                CurrentTable {
                    name: series.name.clone(),
                    widths: columns.iter().map(|column| escape_controls(column).width()).collect(),
                    is_number: vec![true; columns.len()],
                    columns,
                    is_header_written: false,
                    block: Vec::new(),
                }
            }
        };
        self.row_count += series.values.len() as u64;
        for row in &series.values {
            let row = row_with_tags(series, row, &tags);
            for (at, cell) in row.iter().enumerate().take(table.widths.len()) {
                table.widths[at] = table.widths[at].max(escape_controls(cell).width());
                table.is_number[at] &= cell.is_empty() || is_number(cell);
            }
            table.block.push(row);
            if table.block.len() == BLOCK_ROWS {
                self.write_block(&mut table, out)?;
            }
        }
        self.current_table = Some(table);
        Ok(())
    }

    /// Writes the remaining rows of the current table.
    fn close(&mut self, out: &mut dyn Write) -> io::Result<()> {
        match self.current_table.take() {
            Some(mut table) => self.write_block(&mut table, out),
            None => Ok(()),
        }
    }

    fn write_block(&mut self, table: &mut CurrentTable, out: &mut dyn Write) -> io::Result<()> {
        let rows = std::mem::take(&mut table.block);
        let total = table.widths.iter().sum::<usize>() + 3 * table.widths.len().saturating_sub(1) + 2;
        if self.width.is_some_and(|width| total > width && total > WIDTH_MIN) {
            return rows
                .iter()
                .try_for_each(|row| self.vertical.write_row(&table.name, &table.columns, row, out));
        }
        if !table.is_header_written && !rows.is_empty() {
            table.is_header_written = true;
            self.write_header(table, out)?;
        }
        rows.iter().try_for_each(|row| self.write_row(table, row, out))
    }

    fn write_header(&self, table: &CurrentTable, out: &mut dyn Write) -> io::Result<()> {
        if !table.name.is_empty() {
            writeln!(out, "{}", escape_controls(&table.name))?;
        }
        self.write_row(table, &table.columns, out)?;
        let dashes: Vec<String> =
            table.widths.iter().map(|width| self.borders.horizontal.repeat(width + 2)).collect();
        writeln!(out, "{}", dashes.join(self.borders.cross))
    }

    fn write_row(&self, table: &CurrentTable, cells: &[String], out: &mut dyn Write) -> io::Result<()> {
        let mut text = String::new();
        for (at, cell) in cells.iter().enumerate().take(table.widths.len()) {
            let cell = escape_controls(cell);
            let padding = " ".repeat(table.widths[at].saturating_sub(cell.width()));
            if at > 0 {
                text.push_str(self.borders.vertical);
            }
            text.push(' ');
            if table.is_number[at] {
                text.push_str(&padding);
                text.push_str(&cell);
            } else {
                text.push_str(&cell);
                text.push_str(&padding);
            }
            text.push(' ');
        }
        writeln!(out, "{}", text.trim_end())
    }
}

fn is_number(cell: &str) -> bool {
    cell.starts_with(|first: char| first.is_ascii_digit() || first == '-') && cell.parse::<f64>().is_ok()
}

#[cfg(test)]
mod tests {
    use crate::format::tests::{CHUNKS, default_context, render};
    use crate::format::{Format, FormatContext};

    #[test]
    fn numbers_align_right_and_tags_become_columns() {
        assert_eq!(
            render(Format::Table, default_context(), &CHUNKS[..1]),
            "cpu\n time | host | mean | note\n------+------+------+-----------\n    \
             1 | a    |  1.5 | x,y\n    2 | a    |      | tab\\there\n    \
             1 | b    |   20 | <\"q\">\n(3 rows)\n"
        );
    }

    #[test]
    fn wide_rows_are_shown_vertically() {
        let narrow = FormatContext { width: Some(30), is_terminal: true, ..default_context() };
        let text = render(Format::Table, narrow, &CHUNKS[..1]);
        assert!(text.starts_with("-[ 1 ]- cpu\ntime | 1\n"), "{text}");
        assert!(text.ends_with("(3 rows)\n"));
    }
}
