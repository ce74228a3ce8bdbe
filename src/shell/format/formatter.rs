//! The trait that every format implements, and helpers that several formats share.

use std::io::{self, Write};

use crate::response::{QueryResponse, Series, value_to_string};

/// Renders a query response as text.
pub(crate) trait Formatter {
    fn write_chunk(&mut self, response: QueryResponse, out: &mut dyn Write) -> io::Result<()>;

    /// Writes any buffered output. Call it after the last chunk.
    fn finish(&mut self, _out: &mut dyn Write) -> io::Result<()> {
        Ok(())
    }
}

/// Prints the server's messages as `influx` does.
pub(super) fn write_messages(response: &QueryResponse, out: &mut dyn Write) -> io::Result<()> {
    for message in response.results.iter().flat_map(|result| &result.messages) {
        writeln!(out, "{}: {}.", message.level, message.text)?;
    }
    Ok(())
}

/// Returns the column names with the tag keys inserted, and the corresponding tag values.
pub(super) fn columns_with_tags(series: &Series) -> (Vec<String>, Vec<String>) {
    let tags = series.sorted_tags();
    // Time stays the first column.
    let at = usize::from(series.columns.first().is_some_and(|first| first == "time"));
    let mut columns: Vec<String> = series.columns.clone();
    columns.splice(at..at, tags.iter().map(|(key, _)| (*key).to_owned()));
    (columns, tags.iter().map(|(_, value)| (*value).to_owned()).collect())
}

/// Returns the cells of a row, with the tag values inserted after the time column.
pub(super) fn row_with_tags(series: &Series, row: &[serde_json::Value], tags: &[String]) -> Vec<String> {
    let at = usize::from(series.columns.first().is_some_and(|first| first == "time")).min(row.len());
    let mut cells: Vec<String> = row[..at].iter().map(value_to_string).collect();
    cells.extend(tags.iter().cloned());
    cells.extend(row[at..].iter().map(value_to_string));
    cells
}
