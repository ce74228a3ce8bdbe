//! CSV for other programs: RFC 4180 with a single header, and the columns `name`, the tags, `time` and the
//! fields. A null is an empty cell, and an empty string is `""`.
//!
//! A second header would make a reader take every column for text, so a result that needs one is an error.

use std::fmt;
use std::io::{self, Write};

use serde_json::Value;
use tidemark_cli::errln;

use super::formatter::Formatter;
use super::schema::{Schema, SchemaSource};
use crate::response::{QueryResponse, Series};
use crate::unique_names::{Wanted, unique_names};

/// The error for a series that does not fit the header.
#[derive(Debug)]
pub(crate) struct ColumnsChanged;

impl fmt::Display for ColumnsChanged {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(
            "flatcsv has one header, but the results have different columns; run one statement at a time",
        )
    }
}

impl std::error::Error for ColumnsChanged {}

pub(crate) struct FlatCsv {
    source: Option<SchemaSource>,
    layout: Option<Layout>,
}

struct Layout {
    /// The first series, without its rows.
    first: Series,
    /// The positions of the result's columns, in the order in which they follow the `GROUP BY` tags.
    order: Vec<usize>,
}

impl FlatCsv {
    pub(crate) fn new(source: Option<SchemaSource>) -> Self {
        Self { source, layout: None }
    }

    fn write_series(&mut self, series: &Series, out: &mut dyn Write) -> io::Result<()> {
        let layout = match &mut self.layout {
            Some(layout) => layout,
            None => {
                let has_time = series.columns.iter().any(|column| column == "time");
                let source = self.source.as_mut().filter(|_| has_time);
                let schema = source.map(|source| source(&series.name)).unwrap_or_default();
                self.layout.insert(write_header(series, &schema, out)?)
            }
        };
        let Layout { first, order } = layout;
        if first.name.is_empty() != series.name.is_empty()
            || first.columns != series.columns
            || !first.tags.keys().eq(series.tags.keys())
        {
            return Err(io::Error::other(ColumnsChanged));
        }
        let mut line = String::new();
        if !series.name.is_empty() {
            push_text(&mut line, &series.name);
        }
        for (_, value) in series.sorted_tags() {
            // A series that lacks a tag has an empty value for it.
            if value.is_empty() { line.push(',') } else { push_text(&mut line, value) }
        }
        let prefix = line.len();
        for row in &series.values {
            line.truncate(prefix);
            for at in order.iter() {
                match row.get(*at) {
                    None | Some(Value::Null) => line.push(','),
                    Some(Value::String(text)) => push_text(&mut line, text),
                    Some(value) => push_text(&mut line, &value.to_string()),
                }
            }
            write_line(&line, out)?;
        }
        Ok(())
    }
}

fn write_header(series: &Series, schema: &Schema, out: &mut dyn Write) -> io::Result<Layout> {
    let (mut tags, mut others) = (Vec::new(), Vec::new());
    for (at, column) in series.columns.iter().enumerate() {
        match schema.tag_key(series, column).filter(|_| series.number_type(at).is_none()) {
            Some(key) => tags.push((at, key)),
            None => others.push((at, column.as_str())),
        }
    }
    others.sort_by_key(|(_, column)| *column != "time");
    // Tags come last in a clash of names, but before the other columns in the file.
    let name = (!series.name.is_empty()).then(|| Wanted::column("name"));
    let (leading, grouped) = (usize::from(name.is_some()), series.sorted_tags());
    let keys = grouped.iter().map(|(key, _)| *key).chain(tags.iter().map(|(_, key)| *key));
    let columns = others.iter().map(|(_, column)| Wanted::column(column));
    let mut names = unique_names(name.into_iter().chain(columns).chain(keys.map(Wanted::tag)));
    names[leading..].rotate_left(others.len());
    let mut line = String::new();
    names.iter().for_each(|name| push_text(&mut line, name));
    write_line(&line, out)?;
    Ok(Layout { first: series.header(), order: tags.iter().chain(&others).map(|(at, _)| *at).collect() })
}

/// Appends a cell and a comma.
fn push_text(line: &mut String, text: &str) {
    if text.is_empty() || text.contains([',', '"', '\r', '\n']) || text.trim() != text {
        line.extend(["\"", &text.replace('"', "\"\""), "\""]);
    } else {
        line.push_str(text);
    }
    line.push(',');
}

fn write_line(cells: &str, out: &mut dyn Write) -> io::Result<()> {
    writeln!(out, "{}", cells.strip_suffix(',').unwrap_or(cells))
}

impl Formatter for FlatCsv {
    fn write_chunk(&mut self, response: QueryResponse, out: &mut dyn Write) -> io::Result<()> {
        for message in response.results.iter().flat_map(|result| &result.messages) {
            errln!("{}: {}", message.level, message.text);
        }
        response.series().try_for_each(|series| self.write_series(series, out))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::tests::{CHUNKS, default_context, render};
    use crate::format::{Format, FormatContext};

    #[test]
    fn all_series_share_one_header() {
        assert_eq!(
            render(Format::FlatCsv, default_context(), &CHUNKS),
            "name,host,time,mean,note\ncpu,a,1,1.5,\"x,y\"\ncpu,a,2,,tab\there\n\
             cpu,b,1,20,\"<\"\"q\"\">\"\ncpu,b,2,3e+21,|\n"
        );
    }

    #[test]
    fn tags_precede_the_time_and_yield_in_a_clash() {
        let source: SchemaSource = Box::new(|_| Schema {
            tag_columns: [("a_1".to_owned(), "a".to_owned())].into(),
            ..Schema::default()
        });
        let text = r#"{"results":[{"series":[{"name":"m","tags":{"name":""},"columns":["time","a","a_1"],
            "values":[[1,"","x"]]}]}]}"#;
        assert_eq!(
            render(Format::FlatCsv, FormatContext { schema: Some(source), ..default_context() }, &[text]),
            "name,name_tag,a_tag,time,a\nm,,x,1,\"\"\n"
        );
    }

    #[test]
    fn other_columns_are_an_error() {
        let text = r#"{"results":[{"series":[{"columns":["a"],"values":[[1]]},{"columns":["b"]}]}]}"#;
        let mut out = Vec::new();
        let error = FlatCsv::new(None).write_chunk(serde_json::from_str(text).unwrap(), &mut out);
        assert!(error.unwrap_err().downcast::<ColumnsChanged>().is_ok());
        assert_eq!(out, b"a\n1\n");
    }
}
