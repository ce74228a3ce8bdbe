//! Output formats for query results. `column`, `csv` and `json` match `influx` byte for byte. The others are
//! Tidemark extensions.
//!
//! A [`Formatter`] receives a response one chunk at a time. `table` buffers one block of rows. `column`
//! buffers all rows to align them, and `json` buffers them to produce a single document. The other formats
//! stream their output.

mod column;
mod csv;
mod escape;
mod flat_csv;
mod formatter;
mod json;
mod line_protocol;
mod markdown;
mod ndjson;
mod schema;
mod table;
mod tabwriter;
mod vertical;

pub(crate) use escape::escape_controls;
pub(crate) use flat_csv::ColumnsChanged;
pub(crate) use formatter::Formatter;
pub(crate) use json::push_json_string as json_string;
pub(crate) use line_protocol::put_row;
pub(crate) use schema::{Schema, SchemaSource};
pub(crate) use tabwriter::Tabwriter;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    Column,
    Csv,
    Json,
    FlatCsv,
    Ndjson,
    Line,
    Table,
    Vertical,
    Markdown,
}

/// All formats and their names, in the order that help lists them.
pub(crate) const FORMATS: [(&str, Format); 9] = [
    ("column", Format::Column),
    ("csv", Format::Csv),
    ("json", Format::Json),
    ("flatcsv", Format::FlatCsv),
    ("ndjson", Format::Ndjson),
    ("line", Format::Line),
    ("table", Format::Table),
    ("vertical", Format::Vertical),
    ("markdown", Format::Markdown),
];

impl Format {
    pub(crate) fn from_name(name: &str) -> Option<Self> {
        FORMATS.iter().find(|(format_name, _)| *format_name == name).map(|&(_, format)| format)
    }

    pub(crate) fn name(self) -> &'static str {
        FORMATS.iter().find(|&&(_, format)| format == self).map_or("", |&(name, _)| name)
    }

    /// Returns whether the format shows the difference between floats and integers.
    pub(crate) fn is_typed(self) -> bool {
        matches!(self, Self::FlatCsv | Self::Ndjson | Self::Line)
    }

    /// Returns whether the format is meant for reading on screen, and so may use the pager.
    pub(crate) fn is_human_readable(self) -> bool {
        matches!(self, Self::Column | Self::Table | Self::Vertical | Self::Markdown)
    }
}

/// Settings and terminal properties that formatters depend on.
pub(crate) struct FormatContext {
    pub pretty: bool,
    /// The terminal width in columns, or `None` if the output is not a terminal.
    pub width: Option<usize>,
    /// True if the output may use colors and box-drawing characters.
    pub is_terminal: bool,
    /// Looks up tag keys and field types for `line` and `flatcsv`.
    pub schema: Option<SchemaSource>,
}

pub(crate) fn formatter(format: Format, context: FormatContext) -> Box<dyn Formatter> {
    match format {
        Format::Column => Box::new(column::Column::new(context.is_terminal)),
        Format::Csv => Box::new(csv::Csv::default()),
        Format::Json => Box::new(json::Json::new(context.pretty)),
        Format::FlatCsv => Box::new(flat_csv::FlatCsv::new(context.schema)),
        Format::Ndjson => Box::new(ndjson::Ndjson),
        Format::Line => Box::new(line_protocol::LineProtocol::new(context.schema)),
        Format::Table => Box::new(table::Table::new(context.width, context.is_terminal)),
        Format::Vertical => Box::new(vertical::Vertical::default()),
        Format::Markdown => Box::new(markdown::Markdown::default()),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// A two-chunk response with grouped series, a null, and strings that need escaping.
    pub(crate) const CHUNKS: [&str; 2] = [
        r#"{"results":[{"statement_id":0,"series":[{"name":"cpu","tags":{"host":"a"},"columns":["time",
            "mean","note"],"values":[[1,1.5,"x,y"],[2,null,"tab\there"]]},{"name":"cpu",
            "tags":{"host":"b"},"columns":["time","mean","note"],"values":[[1,20,"<\"q\">"]],
            "partial":true}],"partial":true}]}"#,
        r#"{"results":[{"statement_id":0,"series":[{"name":"cpu","tags":{"host":"b"},"columns":["time",
            "mean","note"],"values":[[2,3e+21,"|"]]}]}]}"#,
    ];

    pub(crate) fn render(format: Format, context: FormatContext, documents: &[&str]) -> String {
        let mut formatter = formatter(format, context);
        let mut out = Vec::new();
        for document in documents {
            formatter.write_chunk(serde_json::from_str(document).unwrap(), &mut out).unwrap();
        }
        formatter.finish(&mut out).unwrap();
        String::from_utf8(out).unwrap()
    }

    pub(crate) fn default_context() -> FormatContext {
        FormatContext { pretty: false, width: None, is_terminal: false, schema: None }
    }

    #[test]
    fn help_lists_every_format() {
        let choices = FORMATS.map(|(name, _)| name).join("|");
        assert!(tidemark_cli::shell::help().contains(&format!("-format {choices}|parquet\n")));
    }

    #[test]
    fn every_format_has_a_name_and_renders_empty_results() {
        for (name, format) in FORMATS {
            assert_eq!(Format::from_name(name), Some(format));
            assert_eq!(format.name(), name);
            let empty = render(format, default_context(), &[r#"{"results":[{"statement_id":0}]}"#]);
            let expected = if format == Format::Json { "{\"results\":[{}]}\n" } else { "" };
            assert_eq!(empty, expected, "{name}");
        }
    }
}
