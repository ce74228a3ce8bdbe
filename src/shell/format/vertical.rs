//! Prints one value per line, for rows that are too wide for a table.

use std::io::{self, Write};

use unicode_width::UnicodeWidthStr;

use super::escape::escape_controls;
use super::formatter::{Formatter, columns_with_tags, row_with_tags, write_messages};
use crate::response::{QueryResponse, Series};

#[derive(Default)]
pub(crate) struct Vertical {
    rows_written: u64,
}

impl Formatter for Vertical {
    fn write_chunk(&mut self, response: QueryResponse, out: &mut dyn Write) -> io::Result<()> {
        write_messages(&response, out)?;
        response.series().try_for_each(|series| self.write_series(series, out))
    }
}

impl Vertical {
    fn write_series(&mut self, series: &Series, out: &mut dyn Write) -> io::Result<()> {
        let (columns, tags) = columns_with_tags(series);
        series.values.iter().try_for_each(|row| {
            self.write_row(&series.name, &columns, &row_with_tags(series, row, &tags), out)
        })
    }

    /// Writes a row under a title that shows its number and measurement.
    pub(crate) fn write_row(
        &mut self,
        name: &str,
        columns: &[String],
        cells: &[String],
        out: &mut dyn Write,
    ) -> io::Result<()> {
        self.rows_written += 1;
        let title = format!("-[ {} ]- {}", self.rows_written, escape_controls(name));
        writeln!(out, "{}", title.trim_end())?;
        let columns: Vec<_> = columns.iter().map(|column| escape_controls(column)).collect();
        let width = columns.iter().map(|column| column.width()).max().unwrap_or_default();
        for (column, cell) in columns.iter().zip(cells) {
            let line = format!("{column}{:1$} | {2}", "", width - column.width(), escape_controls(cell));
            writeln!(out, "{}", line.trim_end())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use crate::format::Format;
    use crate::format::tests::{CHUNKS, default_context, render};

    #[test]
    fn each_value_is_on_its_own_line() {
        let text = render(Format::Vertical, default_context(), &CHUNKS);
        assert!(text.starts_with(
            "-[ 1 ]- cpu\ntime | 1\nhost | a\nmean | 1.5\nnote | x,y\n-[ 2 ]- cpu\ntime | 2\nhost | a\n\
             mean |\n"
        ));
        assert!(text.ends_with("-[ 4 ]- cpu\ntime | 2\nhost | b\nmean | 3e+21\nnote | |\n"));
    }
}
