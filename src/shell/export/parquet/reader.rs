//! Checks the cells of a response against the schema, and adds them to the buffered rows. It never converts a
//! value to another type.

use std::borrow::Cow;
use std::collections::BTreeSet;

use super::files::Files;
use super::schema::{FieldType, Schema};
use crate::connection::{RowVisitor, Tags, Token};
use crate::error::Result;
use crate::export::pieces::TimesSeen;
use crate::export::server::escape_invalid;

/// What the queries of a measurement have shown to be wrong with its files.
#[derive(Default)]
pub(super) struct Findings {
    /// The keys of tags that were created after the schema was listed.
    pub new_tags: BTreeSet<Vec<u8>>,
    /// The columns that have escaped bytes.
    escaped: BTreeSet<String>,
    /// The positions of the fields that may hold numbers of another type.
    converted: BTreeSet<usize>,
}

impl Findings {
    pub(super) fn problems(&self, schema: &Schema) -> impl Iterator<Item = String> {
        let new_tags = self.new_tags.iter().map(|key| {
            format!("the series with the new tag {} are left out; export again", escape_invalid(key))
        });
        let escaped = self.escaped.iter().map(|column| {
            format!("the column {column} has bytes that are not valid UTF-8, which are written as \\xNN")
        });
        let converted = self.converted.iter().map(|at| {
            let field = &schema.fields[*at];
            format!(
                "this server cannot separate the numeric types of the field {}, so all are converted into \
                 the column {}; upgrade the server, or export line protocol",
                field.key, field.column
            )
        });
        new_tags.chain(escaped).chain(converted)
    }

    fn check_utf8<'a>(&mut self, bytes: &'a [u8], column: &str) -> Cow<'a, str> {
        str::from_utf8(bytes).map(Cow::Borrowed).unwrap_or_else(|_| {
            self.escaped.insert(column.to_owned());
            escape_invalid(bytes).into()
        })
    }
}

/// Reads the response to one query.
pub(super) struct Reader<'a, 'f> {
    schema: &'a Schema,
    files: &'a mut Files<'f>,
    seen: &'a mut TimesSeen,
    findings: &'a mut Findings,
    /// True if a new tag ends the query. Otherwise its series are skipped.
    stops_at_new_tag: bool,
    has_stored_types: bool,
    /// The position and value of each tag of the current series.
    tags: Vec<(usize, String)>,
    is_new_series: bool,
    is_series_skipped: bool,
    time: Option<i64>,
    /// Identifies the last key with several numeric types that has a value in the current row.
    last_rival: Option<usize>,
}

impl<'a, 'f> Reader<'a, 'f> {
    pub(super) fn new(
        schema: &'a Schema,
        files: &'a mut Files<'f>,
        seen: &'a mut TimesSeen,
        findings: &'a mut Findings,
        stops_at_new_tag: bool,
    ) -> Self {
        Self {
            schema,
            files,
            seen,
            findings,
            stops_at_new_tag,
            has_stored_types: false,
            tags: Vec::new(),
            is_new_series: true,
            is_series_skipped: false,
            time: None,
            last_rival: None,
        }
    }

    /// Returns whether a field with several numeric types has the row's value, and not a converted copy.
    fn is_original(&mut self, at: usize, preferred: usize) -> bool {
        if self.has_stored_types {
            return self.last_rival.replace(preferred) != Some(preferred);
        }
        self.findings.converted.insert(preferred);
        at == preferred
    }
}

impl RowVisitor for Reader<'_, '_> {
    fn begin(&mut self, has_stored_types: bool) {
        self.has_stored_types = has_stored_types;
    }

    fn series(&mut self, _: &[u8], tags: &Tags) -> Result {
        self.tags.clear();
        (self.is_new_series, self.is_series_skipped) = (true, false);
        // A series that lacks a tag has an empty value for it.
        for (key, value) in tags.iter().filter(|(_, value)| !value.is_empty()) {
            match self.schema.tags.binary_search_by(|tag| tag.key.cmp(key)) {
                Ok(at) => {
                    self.tags.push((at, self.findings.check_utf8(value, &self.schema.tags[at].column).into()))
                }
                Err(_) => {
                    self.findings.new_tags.insert(key.clone());
                    self.is_series_skipped = true;
                }
            }
        }
        if self.is_series_skipped && self.stops_at_new_tag { Err("a tag is new".into()) } else { Ok(()) }
    }

    fn cell(&mut self, column: usize, value: Token<'_>) -> Result {
        let Some(at) = column.checked_sub(1) else {
            self.time = match value {
                Token::Integer(time) => Some(time),
                Token::Small(time) => Some(time.into()),
                _ => None,
            };
            return Ok(());
        };
        let field = self.schema.fields.get(at).ok_or("the response has too many columns")?;
        if self.is_series_skipped || field.rivals.is_some_and(|it| !self.is_original(at, it.preferred)) {
            return Ok(());
        }
        let rows = &mut self.files.rows;
        match (field.field_type, value) {
            (FieldType::Float, Token::Float(value)) => rows.push_bits(at, value.to_bits()),
            (FieldType::Integer, Token::Integer(value)) => rows.push_bits(at, value as u64),
            (FieldType::Unsigned, Token::Unsigned(value)) => rows.push_bits(at, value),
            (FieldType::Integer | FieldType::Unsigned, Token::Small(value)) => {
                rows.push_bits(at, value.into())
            }
            (FieldType::Boolean, Token::Boolean(value)) => rows.push_bits(at, value.into()),
            (FieldType::String, Token::String(text)) => {
                rows.push_text(at, &self.findings.check_utf8(text, &field.column));
            }
            (expected, _) => {
                let (key, expected) = (&field.key, expected.name());
                return Err(format!("the server returned another type for {key}::{expected}").into());
            }
        }
        Ok(())
    }

    fn end_row(&mut self, length: usize) -> Result {
        let time = self.time.take().filter(|_| length == 1 + self.schema.fields.len());
        let time = time.ok_or("the response has a row without a time or with other columns")?;
        self.seen.add(time);
        self.last_rival = None;
        if self.is_series_skipped {
            return Ok(());
        }
        let rows = &mut self.files.rows;
        if std::mem::take(&mut self.is_new_series) || rows.len() == 0 {
            rows.begin_series(&self.tags);
        }
        rows.end_row(time);
        self.files.flush_if_full()
    }
}
