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
        self.open('{');
        self.optional_list("results", &response.results, Self::result);
        self.optional_string("error", response.error.as_deref().unwrap_or_default());
        self.close('}');
    }

    fn result(&mut self, result: &StatementResult) {
        self.open('{');
        self.optional_list("series", &result.series, Self::series);
        self.optional_list("messages", &result.messages, |writer, message| {
            writer.object(&[("level", message.level.as_str()), ("text", message.text.as_str())]);
        });
        self.optional_string("error", result.error.as_deref().unwrap_or_default());
        self.close('}');
    }

    fn series(&mut self, series: &Series) {
        self.open('{');
        self.optional_string("name", &series.name);
        if !series.tags.is_empty() {
            self.key("tags");
            self.object(&series.sorted_tags());
        }
        self.optional_list("columns", &series.columns, |writer, column| {
            push_json_string(column, &mut writer.text)
        });
        self.optional_list("values", &series.values, |writer, row| writer.list(row, Self::value));
        if series.partial {
            self.key("partial");
            self.text.push_str("true");
        }
        self.close('}');
    }

    /// Writes a member unless it is empty, like Go's `omitempty`.
    fn optional_string(&mut self, key: &str, text: &str) {
        if !text.is_empty() {
            self.key(key);
            push_json_string(text, &mut self.text);
        }
    }

    fn optional_list<T>(&mut self, key: &str, items: &[T], write: impl FnMut(&mut Self, &T)) {
        if !items.is_empty() {
            self.key(key);
            self.list(items, write);
        }
    }

    fn object(&mut self, members: &[(&str, &str)]) {
        self.open('{');
        for (key, value) in members {
            self.key(key);
            push_json_string(value, &mut self.text);
        }
        self.close('}');
    }

    fn list<T>(&mut self, items: &[T], mut write: impl FnMut(&mut Self, &T)) {
        self.open('[');
        for item in items {
            self.begin_element();
            write(self, item);
        }
        self.close(']');
    }

    fn value(&mut self, value: &Value) {
        match value {
            Value::String(text) => push_json_string(text, &mut self.text),
            other => self.text.push_str(&other.to_string()),
        }
    }

    fn open(&mut self, bracket: char) {
        self.text.push(bracket);
        self.depth += 1;
    }

    /// Returns whether the innermost open object or array has an element yet.
    fn has_elements(&self) -> bool {
        !self.text.ends_with(['{', '['])
    }

    fn begin_element(&mut self) {
        if self.has_elements() {
            self.text.push(',');
        }
        self.newline();
    }

    fn key(&mut self, name: &str) {
        self.begin_element();
        push_json_string(name, &mut self.text);
        self.text.push_str(if self.pretty { ": " } else { ":" });
    }

    fn close(&mut self, bracket: char) {
        self.depth -= 1;
        if self.has_elements() {
            self.newline();
        }
        self.text.push(bracket);
    }

    fn newline(&mut self) {
        if self.pretty {
            self.text.push('\n');
            self.text.extend(std::iter::repeat_n("    ", self.depth));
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
