//! Newline-delimited JSON for tools such as `jq`. Each row is an object that holds the measurement as `name`,
//! then the tags, then the columns. Of those with the same key, only the last is written.

use std::collections::HashMap;
use std::io::{self, Write};

use super::{Formatter, json_string};
use crate::response::QueryResponse;

pub(crate) struct Ndjson;

impl Formatter for Ndjson {
    fn write_chunk(&mut self, response: QueryResponse, out: &mut dyn Write) -> io::Result<()> {
        let mut line = String::new();
        for series in response.series() {
            let mut prefix = String::from("{");
            let push_key = |text: &mut String, key: &str| {
                if text.len() > 1 {
                    text.push(',');
                }
                json_string(key, text);
                text.push(':');
            };
            let last = HashMap::<_, _>::from_iter(series.columns.iter().map(String::as_str).zip(0..));
            let is_last = Vec::from_iter(series.columns.iter().zip(0..).map(|(it, at)| last[&**it] == at));
            if !series.name.is_empty() && !last.contains_key("name") && !series.tags.contains_key("name") {
                push_key(&mut prefix, "name");
                json_string(&series.name, &mut prefix);
            }
            for (key, value) in series.sorted_tags() {
                if !last.contains_key(key) {
                    push_key(&mut prefix, key);
                    json_string(value, &mut prefix);
                }
            }
            for row in &series.values {
                line.clear();
                line.push_str(&prefix);
                for ((column, value), _) in series.columns.iter().zip(row).zip(&is_last).filter(|it| *it.1) {
                    push_key(&mut line, column);
                    match value.as_str() {
                        Some(text) => json_string(text, &mut line),
                        None => line.push_str(&value.to_string()),
                    }
                }
                line.push_str("}\n");
                out.write_all(line.as_bytes())?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use crate::format::Format;
    use crate::format::tests::{CHUNKS, default_context, render};

    #[test]
    fn repeated_keys_keep_their_last_value() {
        let text = r#"{"results":[{"series":[{"name":"diskio","tags":{"name":"sda","x":"tag"},
            "columns":["time","x","x"],"values":[[1,2,3]]}]}]}"#;
        assert_eq!(
            render(Format::Ndjson, default_context(), &[text]),
            "{\"name\":\"sda\",\"time\":1,\"x\":3}\n"
        );
    }

    #[test]
    fn every_row_is_an_object() {
        let text = render(Format::Ndjson, default_context(), &CHUNKS);
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines[0], r#"{"name":"cpu","host":"a","time":1,"mean":1.5,"note":"x,y"}"#);
        assert_eq!(lines.len(), 4);
        for line in lines {
            let _: serde_json::Map<String, serde_json::Value> = serde_json::from_str(line).unwrap();
        }
    }
}
