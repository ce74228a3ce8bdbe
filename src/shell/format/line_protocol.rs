//! Formats rows as line protocol. JSON does not distinguish integers from floats or tags from string fields,
//! so the types come from the measurement's schema. Numeric columns that are not in the schema, such as
//! `mean`, are written as floats.

use std::collections::{HashMap, HashSet};
use std::io::{self, Write};

use serde_json::Value;
use tidemark_line_protocol::format::{put_field_key, put_measurement, put_string, put_tag};

use super::Formatter;
use crate::response::{QueryResponse, Series};

/// The tag keys and integer fields of a measurement.
#[derive(Debug, Clone, Default)]
pub(crate) struct Schema {
    pub tag_keys: HashSet<String>,
    /// Maps each integer field to its line protocol suffix, `i` or `u`.
    pub integer_suffixes: HashMap<String, char>,
}

/// Returns the schema of the named measurement.
pub(crate) type SchemaSource = Box<dyn FnMut(&str) -> Schema>;

pub(crate) struct LineProtocol {
    source: Option<SchemaSource>,
    schemas: HashMap<String, Schema>,
}

/// Maximum number of cached schemas. The cache is cleared when it is full.
const SCHEMAS_MAX: usize = 1_000;

impl LineProtocol {
    pub(crate) fn new(source: Option<SchemaSource>) -> Self {
        Self { source, schemas: HashMap::new() }
    }

    fn write_series(&mut self, series: &Series, out: &mut dyn Write) -> io::Result<()> {
        // Results without timestamps, such as those of `SHOW`, cannot be written as points.
        let Some(time_index) = series.columns.iter().position(|column| column == "time") else {
            return writeln!(out, "# {}: skipped because it has no \"time\" column", series.name);
        };
        if self.schemas.len() >= SCHEMAS_MAX {
            self.schemas.clear();
        }
        let source = &mut self.source;
        let schema = self.schemas.entry(series.name.clone()).or_insert_with(|| match source {
            Some(source) => source(&series.name),
            None => Schema::default(),
        });
        let mut line = Vec::new();
        for row in &series.values {
            line.clear();
            if put_row(series, schema, row, time_index, &mut line) {
                out.write_all(&line)?;
            }
        }
        Ok(())
    }
}

/// Appends a row as line protocol. Returns `false` if the row has no fields.
pub(crate) fn put_row(
    series: &Series,
    schema: &Schema,
    row: &[Value],
    time_index: usize,
    line: &mut Vec<u8>,
) -> bool {
    put_measurement(line, series.name.as_bytes());
    let is_tag = |column: &str| schema.tag_keys.contains(column) && !series.tags.contains_key(column);
    let mut tags = series.sorted_tags();
    let columns = || series.columns.iter().zip(row).enumerate().filter(|(at, _)| *at != time_index);
    tags.extend(columns().filter_map(|(_, (column, value))| match value {
        Value::String(text) if is_tag(column) => Some((column.as_str(), text.as_str())),
        _ => None,
    }));
    tags.sort_unstable();
    for (key, value) in tags {
        put_tag(line, key.as_bytes(), value.as_bytes());
    }
    let mut separator = b' ';
    for (_, (column, value)) in columns() {
        if value.is_null() || is_tag(column) || value.is_array() || value.is_object() {
            continue;
        }
        line.push(separator);
        separator = b',';
        put_field_key(line, column.as_bytes());
        line.push(b'=');
        match value {
            Value::String(text) => put_string(line, text.as_bytes()),
            other => line.extend_from_slice(other.to_string().as_bytes()),
        }
        if let (Value::Number(_), Some(suffix)) = (value, schema.integer_suffixes.get(column)) {
            line.push(*suffix as u8);
        }
    }
    if let Some(time) = row.get(time_index).filter(|time| time.is_number()) {
        line.extend_from_slice(format!(" {time}").as_bytes());
    }
    line.push(b'\n');
    separator == b','
}

impl Formatter for LineProtocol {
    fn write_chunk(&mut self, response: QueryResponse, out: &mut dyn Write) -> io::Result<()> {
        response.series().try_for_each(|series| self.write_series(series, out))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::tests::{default_context, render};
    use crate::format::{Format, FormatContext};

    #[test]
    fn schema_determines_tags_and_integers() {
        let source: SchemaSource = Box::new(|_| Schema {
            tag_keys: ["host".to_owned()].into(),
            integer_suffixes: [("n".to_owned(), 'i'), ("u".to_owned(), 'u')].into(),
        });
        let text = r#"{"results":[{"series":[{"name":"a b","columns":["time","host","n","u","s","ok",
            "v"],"values":[[5,"x y",3,4,"q\"q",true,1.5],[6,"z",null,null,null,null,null],
            [7,null,1,null,null,null,2]]}]}]}"#;
        assert_eq!(
            render(Format::Line, FormatContext { schema: Some(source), ..default_context() }, &[text]),
            "a\\ b,host=x\\ y n=3i,u=4u,s=\"q\\\"q\",ok=true,v=1.5 5\na\\ b n=1i,v=2 7\n"
        );
    }

    #[test]
    fn series_without_time_is_skipped() {
        let text = r#"{"results":[{"series":[{"name":"databases","columns":["name"],"values":[["d"]]}]}]}"#;
        assert_eq!(
            render(Format::Line, default_context(), &[text]),
            "# databases: skipped because it has no \"time\" column\n"
        );
    }
}
