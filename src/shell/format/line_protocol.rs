//! Formats rows as line protocol. A result does not distinguish tags from string fields, so those come from
//! the measurement's schema. So do the types of numbers, as far as the response leaves them open.

use std::collections::HashMap;
use std::io::{self, Write};

use serde_json::Value;
use tidemark_line_protocol::format::{put_field_key, put_measurement, put_string, put_tag};

use super::Formatter;
use super::schema::{Schema, SchemaSource};
use crate::response::{NumberType, QueryResponse, Series};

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

    fn write_series(&mut self, series: &mut Series, out: &mut dyn Write) -> io::Result<()> {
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
        schema.restore_names(&mut series.columns);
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
    let tag_key = |column: &str, value: &Value| schema.tag_key(series, column).filter(|_| value.is_string());
    let mut tags = series.sorted_tags();
    let columns = || series.columns.iter().zip(row).enumerate().filter(|(at, _)| *at != time_index);
    tags.extend(columns().filter_map(|(_, (column, value))| tag_key(column, value).zip(value.as_str())));
    tags.sort_unstable();
    for (key, value) in tags {
        put_tag(line, key.as_bytes(), value.as_bytes());
    }
    let mut separator = b' ';
    for (at, (column, value)) in columns() {
        if value.is_null() || tag_key(column, value).is_some() || value.is_array() || value.is_object() {
            continue;
        }
        line.push(separator);
        separator = b',';
        put_field_key(line, column.as_bytes());
        line.push(b'=');
        match value {
            Value::String(text) => put_string(line, text.as_bytes()),
            Value::Number(number) => {
                let (text, listed) = (number.as_str(), schema.integer_suffixes.get(column).copied());
                let (text, suffix) = match series.number_type(at) {
                    None => (text, listed),
                    Some(NumberType::Whole) => (text, listed.or(Some('i'))),
                    Some(NumberType::Integer) => (text, Some('i')),
                    Some(NumberType::Unsigned) => (text, Some('u')),
                    Some(NumberType::Float) => (text.strip_suffix(".0").unwrap_or(text), None),
                };
                line.extend_from_slice(text.as_bytes());
                line.extend(suffix.map(|suffix| suffix as u8));
            }
            other => line.extend_from_slice(other.to_string().as_bytes()),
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
        let mut series = response.results.into_iter().flat_map(|result| result.series);
        series.try_for_each(|mut series| self.write_series(&mut series, out))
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
            tag_columns: [("host".to_owned(), "host".to_owned())].into(),
            integer_suffixes: [("n".to_owned(), 'i'), ("u".to_owned(), 'u')].into(),
            ..Schema::default()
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
    fn types_of_the_response_override_the_schema() {
        let schema = Schema {
            tag_columns: [("a".to_owned(), "a".to_owned())].into(),
            integer_suffixes: [("n".to_owned(), 'i'), ("u".to_owned(), 'u')].into(),
            ..Schema::default()
        };
        let check = |column: &str, number: &str, number_type, expected: &str| {
            let text = format!(r#"{{"name":"m","columns":["time","{column}"],"values":[[1,{number}]]}}"#);
            let number_types = vec![None, Some(number_type)];
            let series = Series { number_types, ..serde_json::from_str(&text).unwrap() };
            let mut line = Vec::new();
            put_row(&series, &schema, &series.values[0], 0, &mut line);
            assert_eq!(String::from_utf8(line).unwrap(), format!("m {expected} 1\n"));
        };
        check("n", "1.5", NumberType::Float, "n=1.5");
        check("n", "20.0", NumberType::Float, "n=20");
        check("u", "1", NumberType::Integer, "u=1i");
        check("alias", "1", NumberType::Unsigned, "alias=1u");
        check("alias", "1", NumberType::Whole, "alias=1i");
        check("u", "1", NumberType::Whole, "u=1u");
        check("a", "1", NumberType::Integer, "a=1i");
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
