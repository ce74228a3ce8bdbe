//! The `csv` format of `influx`. Each series has a header row that includes `name` and `tags` columns.
//! Quoting matches Go's `encoding/csv`.

use std::io::{self, Write};

use super::Formatter;
use crate::response::{QueryResponse, Series, StatementResult, value_to_string};

#[derive(Default)]
pub(crate) struct Csv {
    /// The last series header printed. A chunk that continues this series does not repeat it.
    previous: Series,
}

impl Formatter for Csv {
    fn write_chunk(&mut self, response: QueryResponse, out: &mut dyn Write) -> io::Result<()> {
        response.results.iter().try_for_each(|result| self.write_result(result, out))
    }
}

impl Csv {
    fn write_result(&mut self, result: &StatementResult, out: &mut dyn Write) -> io::Result<()> {
        let is_continued = result.series.first().is_some_and(|first| first.continues(&self.previous));
        if let Some(first) = result.series.first().filter(|_| !is_continued) {
            self.previous = first.header();
        }
        for series in &result.series {
            let mut tags: Vec<String> =
                series.sorted_tags().iter().map(|(key, value)| format!("{key}={value}")).collect();
            tags.sort();
            let tags = tags.join(",");
            let has_name = !series.name.is_empty();
            if !is_continued {
                let mut header: Vec<&str> = Vec::new();
                header.extend(has_name.then_some("name"));
                header.extend((!tags.is_empty()).then_some("tags"));
                header.extend(series.columns.iter().map(String::as_str));
                write_record(&header, out)?;
            }
            for row in &series.values {
                let cells: Vec<String> = row.iter().map(value_to_string).collect();
                let mut fields: Vec<&str> = Vec::new();
                fields.extend(has_name.then_some(series.name.as_str()));
                fields.extend((!tags.is_empty()).then_some(tags.as_str()));
                fields.extend(cells.iter().map(String::as_str));
                write_record(&fields, out)?;
            }
        }
        Ok(())
    }
}

/// Writes one record. A tab inside a value ends the field, because `influx` joins each row with tabs and then
/// splits it again.
fn write_record(fields: &[&str], out: &mut dyn Write) -> io::Result<()> {
    for (at, field) in fields.iter().flat_map(|field| field.split('\t')).enumerate() {
        if at > 0 {
            out.write_all(b",")?;
        }
        if needs_quotes(field) {
            write!(out, "\"{}\"", field.replace('"', "\"\""))?;
        } else {
            out.write_all(field.as_bytes())?;
        }
    }
    out.write_all(b"\n")
}

fn needs_quotes(field: &str) -> bool {
    field == "\\."
        || field.contains([',', '"', '\r', '\n'])
        || field.chars().next().is_some_and(char::is_whitespace)
}

#[cfg(test)]
mod tests {
    use crate::format::Format;
    use crate::format::tests::{CHUNKS, default_context, render};

    #[test]
    fn fields_are_quoted_only_when_needed() {
        assert_eq!(
            render(Format::Csv, default_context(), &CHUNKS[..1]),
            "name,tags,time,mean,note\ncpu,host=a,1,1.5,\"x,y\"\ncpu,host=a,2,,tab,here\n\
             name,tags,time,mean,note\ncpu,host=b,1,20,\"<\"\"q\"\">\"\n"
        );
    }
}
