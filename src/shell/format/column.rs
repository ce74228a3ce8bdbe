//! The `column` format of `influx`: the name, tags, header and aligned rows of each series. Control
//! characters in values are escaped only when the output is a terminal.

use std::io::{self, Write};

use super::{Formatter, Tabwriter, escape_controls};
use crate::response::{QueryResponse, Series, StatementResult, value_to_string};

pub(crate) struct Column {
    is_terminal: bool,
    writer: Tabwriter,
    /// The last series header printed. A chunk that continues this series does not repeat it.
    previous: Series,
    results_written: usize,
}

impl Formatter for Column {
    fn write_chunk(&mut self, response: QueryResponse, out: &mut dyn Write) -> io::Result<()> {
        response.results.iter().try_for_each(|result| self.write_result(result, out))
    }

    fn finish(&mut self, out: &mut dyn Write) -> io::Result<()> {
        self.writer.flush(out)
    }
}

impl Column {
    pub(crate) fn new(is_terminal: bool) -> Self {
        Self { is_terminal, writer: Tabwriter::default(), previous: Series::default(), results_written: 0 }
    }

    fn write_result(&mut self, result: &StatementResult, out: &mut dyn Write) -> io::Result<()> {
        for message in &result.messages {
            writeln!(out, "{}: {}.", message.level, message.text)?;
        }
        let is_continued = result.series.first().is_some_and(|first| first.continues(&self.previous));
        if let Some(first) = result.series.first().filter(|_| !is_continued) {
            self.previous = first.header();
        }
        if !is_continued && self.results_written > 0 {
            self.writer.write("\n", out)?;
        }
        self.results_written += 1;
        let mut text = String::new();
        for (at, series) in result.series.iter().enumerate() {
            if !is_continued {
                push_header(series, at > 0, &mut text);
            }
            for row in &series.values {
                for (at, value) in row.iter().enumerate() {
                    if at > 0 {
                        text.push('\t');
                    }
                    match self.is_terminal {
                        true => text.push_str(&escape_controls(&value_to_string(value))),
                        false => text.push_str(&value_to_string(value)),
                    }
                }
                text.push('\n');
            }
        }
        self.writer.write(&text, out)
    }
}

fn push_header(series: &Series, needs_separator: bool, text: &mut String) {
    if needs_separator {
        text.push('\n');
    }
    if !series.name.is_empty() {
        text.push_str(&format!("name: {}\n", series.name));
    }
    if !series.tags.is_empty() {
        let mut tags: Vec<String> =
            series.sorted_tags().iter().map(|(key, value)| format!("{key}={value}")).collect();
        tags.sort();
        text.push_str(&format!("tags: {}\n", tags.join(", ")));
    }
    text.push_str(&series.columns.join("\t"));
    text.push('\n');
    // Like `influx`, use one dash per byte of the name, not per character.
    let dashes: Vec<String> = series.columns.iter().map(|column| "-".repeat(column.len())).collect();
    text.push_str(&dashes.join("\t"));
    text.push('\n');
}

#[cfg(test)]
mod tests {
    use crate::format::Format;
    use crate::format::tests::{CHUNKS, default_context, render};

    #[test]
    fn continued_series_does_not_repeat_header() {
        assert_eq!(
            render(Format::Column, default_context(), &CHUNKS[..1]),
            "name: cpu\ntags: host=a\ntime mean note\n---- ---- ----\n1    1.5  x,y\n2         tab here\n\n\
             name: cpu\ntags: host=b\ntime mean note\n---- ---- ----\n1    20   <\"q\">\n"
        );
        let rows = r#"{"results":[{"series":[{"name":"m","columns":["time","v"],"values":[[1,2]]}]}]}"#;
        assert_eq!(
            render(Format::Column, default_context(), &[rows, rows]),
            "name: m\ntime v\n---- -\n1    2\n1    2\n"
        );
    }

    #[test]
    fn messages_come_first() {
        let text = r#"{"results":[{"messages":[{"level":"warning","text":"old"}]},{}]}"#;
        assert_eq!(render(Format::Column, default_context(), &[text]), "warning: old.\n\n");
    }
}
