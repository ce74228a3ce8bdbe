//! The flags of a CSV import: how they are parsed, and how messages spell them.

use tidemark_line_protocol::Precision;
use tidemark_model::FieldType;

use crate::error::{Error, Result};
use crate::local_time::TimeZone;
use crate::records::split_list;
use crate::time_format::TimeFormat;

/// The flags as the user has given them. Empty text means that a flag is absent.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Flags<'a> {
    pub measurement: &'a str,
    /// Empty text says that no column is a tag.
    pub tags: Option<&'a str>,
    pub time: &'a str,
    pub time_format: &'a str,
    pub precision: Option<Precision>,
    pub zone: &'a str,
    pub skip: Option<u64>,
    pub decimal_comma: bool,
    pub decimal_point: bool,
    pub types: &'a str,
    pub keep_last: bool,
}

/// Valid [`Flags`].
#[derive(Debug, Clone)]
pub struct Options {
    pub(crate) measurement: Option<String>,
    pub(crate) tags: Option<Vec<String>>,
    pub(crate) time: Vec<String>,
    pub(crate) time_format: Option<TimeFormat>,
    pub(crate) precision: Option<Precision>,
    pub(crate) zone: Option<TimeZone>,
    pub(crate) skip: Option<u64>,
    pub(crate) decimal_comma: bool,
    pub(crate) decimal_point: bool,
    /// A column without a type is ignored.
    pub(crate) types: Vec<(String, Option<FieldType>)>,
    pub(crate) keep_last: bool,
}

impl Options {
    pub fn parse(flags: &Flags<'_>) -> Result<Self> {
        if flags.decimal_comma && flags.decimal_point {
            return Err(Error::refusal("give either -decimal-comma or -decimal-point"));
        }
        let given = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        let options = Self {
            measurement: given(flags.measurement),
            tags: flags.tags.map(split_list).transpose()?,
            time: split_list(flags.time)?,
            time_format: given(flags.time_format).map(|text| TimeFormat::pattern(&text)).transpose()?,
            precision: flags.precision.filter(|unit| *unit != Precision::Auto),
            zone: given(flags.zone).map(|name| TimeZone::parse(&name)).transpose()?,
            skip: flags.skip,
            decimal_comma: flags.decimal_comma,
            decimal_point: flags.decimal_point,
            types: split_list(flags.types)?.iter().map(|entry| parse_type(entry)).collect::<Result<_>>()?,
            keep_last: flags.keep_last,
        };
        let names = Vec::from_iter(options.named_columns());
        if let Some((_, name)) = names.iter().enumerate().find(|(at, name)| names[..*at].contains(name)) {
            return Err(Error::refusal(format!("-time, -tags and -types name the column {name:?} twice")));
        }
        Ok(options)
    }

    pub(crate) fn named_columns(&self) -> impl Iterator<Item = &String> {
        self.time.iter().chain(self.tags.iter().flatten()).chain(self.types.iter().map(|(name, _)| name))
    }

    pub(crate) fn is_tag(&self, column: &str) -> bool {
        self.tags.iter().flatten().any(|name| name == column)
    }

    /// Returns what `-types` says about a column, if anything.
    pub(crate) fn type_of(&self, column: &str) -> Option<Option<FieldType>> {
        self.types.iter().find(|(name, _)| name == column).map(|(_, field_type)| *field_type)
    }
}

fn parse_type(entry: &str) -> Result<(String, Option<FieldType>)> {
    let mut types = (0..).map_while(FieldType::from_byte);
    let parsed = entry.rsplit_once('=').and_then(|(column, name)| match name {
        "ignore" => Some((column.to_owned(), None)),
        _ => Some((column.to_owned(), Some(types.find(|it| it.name() == name)?))),
    });
    parsed.ok_or_else(|| {
        Error::refusal(format!(
            "invalid -types entry {entry:?}: use COLUMN=float, integer, unsigned, boolean, string or ignore"
        ))
    })
}

/// Returns a flag and its value as they are typed in a POSIX shell.
pub(crate) fn flag(name: &str, value: &str) -> String {
    let is_plain = |char: char| char.is_alphanumeric() || "_-+=,./:%".contains(char);
    match !value.is_empty() && value.chars().all(is_plain) {
        true => format!("-{name} {value}"),
        false => format!("-{name} '{}'", value.replace('\'', r"'\''")),
    }
}

/// Like [`flag`], for a list, which is a CSV record.
pub(crate) fn list_flag(name: &str, items: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let quote = |item: &str| match item.contains([',', '"', '\n', '\r']) {
        true => format!("\"{}\"", item.replace('"', "\"\"")),
        false => item.to_owned(),
    };
    flag(name, &Vec::from_iter(items.into_iter().map(|item| quote(item.as_ref()))).join(","))
}
