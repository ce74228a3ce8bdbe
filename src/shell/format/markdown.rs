//! Formats each measurement as a Markdown table, with tags as columns.

use std::io::{self, Write};

use super::escape::escape_controls;
use super::formatter::{Formatter, columns_with_tags, row_with_tags, write_messages};
use crate::response::QueryResponse;

#[derive(Default)]
pub(crate) struct Markdown {
    /// The name and columns of the table being written.
    current_table: Option<(String, Vec<String>)>,
}

impl Formatter for Markdown {
    fn write_chunk(&mut self, response: QueryResponse, out: &mut dyn Write) -> io::Result<()> {
        write_messages(&response, out)?;
        for series in response.series() {
            let (columns, tags) = columns_with_tags(series);
            let table = (series.name.clone(), columns);
            if self.current_table.as_ref() != Some(&table) {
                if self.current_table.is_some() {
                    writeln!(out)?;
                }
                if !series.name.is_empty() {
                    writeln!(out, "**{}**\n", escape_cell(&series.name))?;
                }
                write_row(&table.1, out)?;
                writeln!(out, "|{}", "---|".repeat(table.1.len()))?;
                self.current_table = Some(table);
            }
            for row in &series.values {
                write_row(&row_with_tags(series, row, &tags), out)?;
            }
        }
        Ok(())
    }

    fn finish(&mut self, _: &mut dyn Write) -> io::Result<()> {
        self.current_table = None;
        Ok(())
    }
}

fn write_row(cells: &[String], out: &mut dyn Write) -> io::Result<()> {
    for cell in cells {
        write!(out, "| {} ", escape_cell(cell))?;
    }
    writeln!(out, "|")
}

fn escape_cell(text: &str) -> String {
    escape_controls(text).replace('|', "\\|")
}

#[cfg(test)]
mod tests {
    use crate::format::Format;
    use crate::format::tests::{CHUNKS, default_context, render};

    #[test]
    fn series_of_a_measurement_share_a_table() {
        assert_eq!(
            render(Format::Markdown, default_context(), &CHUNKS),
            "**cpu**\n\n| time | host | mean | note |\n|---|---|---|---|\n| 1 | a | 1.5 | x,y |\n\
             | 2 | a |  | tab\\there |\n\
             | 1 | b | 20 | <\"q\"> |\n| 2 | b | 3e+21 | \\| |\n"
        );
    }
}
