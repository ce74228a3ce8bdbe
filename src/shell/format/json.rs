//! The `json` format of `influx`: the entire response as one document, encoded like Go's `encoding/json`.

use std::io::{self, Write};

use serde_json::Value;

use super::Formatter;
use crate::response::{QueryResponse, Series, StatementResult};

pub(crate) struct Json {
    pretty: bool,
    response: QueryResponse,
}

impl Json {
    pub(crate) fn new(pretty: bool) -> Self {
        Self { pretty, response: QueryResponse::default() }
    }
}

impl Formatter for Json {
    fn write_chunk(&mut self, response: QueryResponse, _: &mut dyn Write) -> io::Result<()> {
        self.response.results.extend(response.results);
        self.response.error = response.error.or(self.response.error.take());
        Ok(())
    }

    fn finish(&mut self, out: &mut dyn Write) -> io::Result<()> {
        let mut writer = Writer { text: String::new(), pretty: self.pretty, depth: 0 };
        writer.response(&self.response);
        writer.text.push('\n');
        out.write_all(writer.text.as_bytes())
    }
}

struct Writer {
    text: String,
    pretty: bool,
    depth: usize,
}

impl Writer {
    fn response(&mut self, response: &QueryResponse) {
        let mut object = Container::default();
        object.open(self, '{');
        if !response.results.is_empty() {
            object.key(self, "results");
            self.list(&response.results, Self::result);
        }
        if let Some(error) = response.error.as_ref().filter(|error| !error.is_empty()) {
            object.key(self, "error");
            push_json_string(error, &mut self.text);
        }
        object.close(self, '}');
    }

    fn result(&mut self, result: &StatementResult) {
        let mut object = Container::default();
        object.open(self, '{');
        if !result.series.is_empty() {
            object.key(self, "series");
            self.list(&result.series, Self::series);
        }
        if !result.messages.is_empty() {
            object.key(self, "messages");
            self.list(&result.messages, |writer, message| {
                let mut object = Container::default();
                object.open(writer, '{');
                object.key(writer, "level");
                push_json_string(&message.level, &mut writer.text);
                object.key(writer, "text");
                push_json_string(&message.text, &mut writer.text);
                object.close(writer, '}');
            });
        }
        if let Some(error) = result.error.as_ref().filter(|error| !error.is_empty()) {
            object.key(self, "error");
            push_json_string(error, &mut self.text);
        }
        object.close(self, '}');
    }

    fn series(&mut self, series: &Series) {
        let mut object = Container::default();
        object.open(self, '{');
        if !series.name.is_empty() {
            object.key(self, "name");
            push_json_string(&series.name, &mut self.text);
        }
        let tags = series.sorted_tags();
        if !tags.is_empty() {
            object.key(self, "tags");
            let mut inner = Container::default();
            inner.open(self, '{');
            for (key, value) in tags {
                inner.key(self, key);
                push_json_string(value, &mut self.text);
            }
            inner.close(self, '}');
        }
        if !series.columns.is_empty() {
            object.key(self, "columns");
            self.list(&series.columns, |writer, column| push_json_string(column, &mut writer.text));
        }
        if !series.values.is_empty() {
            object.key(self, "values");
            self.list(&series.values, |writer, row| writer.list(row, Self::value));
        }
        if series.partial {
            object.key(self, "partial");
            self.text.push_str("true");
        }
        object.close(self, '}');
    }

    fn list<T>(&mut self, items: &[T], mut write: impl FnMut(&mut Self, &T)) {
        let mut list = Container::default();
        list.open(self, '[');
        for item in items {
            list.begin_element(self);
            write(self, item);
        }
        list.close(self, ']');
    }

    fn value(&mut self, value: &Value) {
        match value {
            Value::String(text) => push_json_string(text, &mut self.text),
            other => self.text.push_str(&other.to_string()),
        }
    }
}

/// Writes the brackets, commas and line breaks of an object or array.
#[derive(Default)]
struct Container {
    /// Number of elements or keys written so far.
    count: usize,
}

impl Container {
    fn open(&mut self, writer: &mut Writer, bracket: char) {
        writer.text.push(bracket);
        writer.depth += 1;
    }

    fn begin_element(&mut self, writer: &mut Writer) {
        if self.count > 0 {
            writer.text.push(',');
        }
        self.count += 1;
        self.newline(writer);
    }

    fn key(&mut self, writer: &mut Writer, name: &str) {
        self.begin_element(writer);
        push_json_string(name, &mut writer.text);
        writer.text.push_str(if writer.pretty { ": " } else { ":" });
    }

    fn close(&mut self, writer: &mut Writer, bracket: char) {
        writer.depth -= 1;
        if self.count > 0 {
            self.newline(writer);
        }
        writer.text.push(bracket);
    }

    fn newline(&self, writer: &mut Writer) {
        if writer.pretty {
            writer.text.push('\n');
            writer.text.extend(std::iter::repeat_n("    ", writer.depth));
        }
    }
}

/// Appends a JSON string with the HTML-safe escapes that Go uses.
pub(crate) fn push_json_string(text: &str, out: &mut String) {
    out.push('"');
    for char in text.chars() {
        match char {
            '"' => out.push_str("\\\""),
            '\\' => out.push_str("\\\\"),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            '<' | '>' | '&' | '\u{2028}' | '\u{2029}' | '\0'..='\x1f' => {
                out.push_str(&format!("\\u{:04x}", char as u32));
            }
            char => out.push(char),
        }
    }
    out.push('"');
}

#[cfg(test)]
mod tests {
    use crate::format::tests::{CHUNKS, default_context, render};
    use crate::format::{Format, FormatContext};

    #[test]
    fn chunks_merge_into_one_go_compatible_document() {
        assert_eq!(
            render(Format::Json, default_context(), &CHUNKS),
            concat!(
                r#"{"results":[{"series":[{"name":"cpu","tags":{"host":"a"},"columns":["time","mean","#,
                r#""note"],"values":[[1,1.5,"x,y"],[2,null,"tab\there"]]},"#,
                r#"{"name":"cpu","tags":{"host":"b"},"columns":["time","mean","note"],"#,
                r#""values":[[1,20,"\u003c\"q\"\u003e"]],"partial":true}]},"#,
                r#"{"series":[{"name":"cpu","tags":{"host":"b"},"columns":["time","mean","note"],"#,
                r#""values":[[2,3e+21,"|"]]}]}]}"#,
                "\n"
            )
        );
        assert_eq!(render(Format::Json, default_context(), &[r#"{"error":"bad"}"#]), "{\"error\":\"bad\"}\n");
    }

    #[test]
    fn pretty_output_indents_by_four_spaces() {
        let context = FormatContext { pretty: true, ..default_context() };
        let text = r#"{"results":[{},{"series":[{"name":"m","columns":["v"],"values":[[1]]}]}]}"#;
        let expected = "{\n    \"results\": [\n        {},\n        {\n            \"series\": \
            [\n                {\n                    \
                    \"name\": \"m\",\n                    \"columns\": [\n                        \
                    \"v\"\n                    ],\n                    \
                    \"values\": [\n                        [\n                            \
                    1\n                        ]\n                    ]\n                \
                    }\n            ]\n        }\n    ]\n}\n";
        assert_eq!(render(Format::Json, context, &[text]), expected);
    }
}
