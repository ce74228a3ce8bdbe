//! The annotations of InfluxDB 2's CSV, which describe the table after them.

use tidemark_line_protocol::Precision;
use tidemark_model::FieldType;

use crate::error::{Error, Result};
use crate::options::Options;
use crate::records::{Record, escape_for_rejects};
use crate::row::Role;
use crate::time_format::{RFC_3339, TimeFormat};

#[derive(Default)]
pub(crate) struct Annotations {
    /// The cells of `#group`, `#datatype` and `#default`, by column.
    groups: Vec<String>,
    types: Vec<String>,
    defaults: Vec<String>,
    constants: Vec<Declaration>,
    /// The value of `#timezone`, which also applies to later tables, and its row.
    pub zone: Option<(String, String)>,
    /// The other rows, as they are in the file.
    raw: String,
}

/// What the header and the annotations say about a column. Empty text says nothing.
#[derive(Clone, Default)]
pub(crate) struct Declaration {
    pub name: String,
    pub data_type: String,
    pub default: String,
    pub is_grouped: bool,
}

/// A table's annotations are held in memory.
const RAW_BYTES_MAX: usize = 1 << 20;

impl Annotations {
    /// Forgets the annotations of the previous table.
    pub(crate) fn restart(&mut self) {
        *self = Self { zone: self.zone.take(), ..Self::default() };
    }

    /// Adds a row whose first cell has `name` and then `first`, which describes the first column.
    pub(crate) fn add(&mut self, name: &str, first: &str, record: &Record) -> Result {
        let refuse = |cause: &str| Err(Error::refusal(format!("line {}: {cause}", record.first_line)));
        let cells = Vec::from_iter([first].into_iter().chain(record.cells().skip(1)).map(str::to_owned));
        let arguments =
            Vec::from_iter(cells[..record.filled_len()].iter().skip_while(|cell| cell.is_empty()));
        let constant = |data_type: &str, name: &str, value: &str| Declaration {
            name: name.to_owned(),
            data_type: data_type.to_owned(),
            default: value.to_owned(),
            is_grouped: false,
        };
        match (name, &arguments[..]) {
            _ if self.raw.len() + record.raw.len() > RAW_BYTES_MAX => return refuse("too many annotations"),
            ("timezone", [zone]) => {
                self.zone = Some(((*zone).clone(), record.raw.clone()));
                return Ok(());
            }
            ("constant", [data_type, name, value]) => self.constants.push(constant(data_type, name, value)),
            ("constant", [data_type, value]) if is_nameless(data_type) => {
                self.constants.push(constant(data_type, "#constant", value));
            }
            ("group", _) => self.groups = cells,
            ("datatype", _) => self.types = cells,
            ("default", _) => self.defaults = cells,
            ("concat", _) => return refuse("#concat is not supported"),
            _ => return refuse(&format!("#{name} has the wrong number of values")),
        }
        self.raw.push_str(&record.raw);
        Ok(())
    }

    /// Returns the columns of `header`, and then the constants.
    pub(crate) fn declarations(&self, header: &Record) -> Vec<Declaration> {
        let declare = |(index, name): (usize, &str)| {
            let cell = |cells: &[String]| cells.get(index).cloned().unwrap_or_default();
            let (name, data_type, default) = match name.splitn(3, '|').collect::<Vec<_>>()[..] {
                [name, data_type, ref default @ ..] if role_of(type_name(data_type)).is_some() => {
                    (name, data_type.to_owned(), default.concat())
                }
                _ => (name, cell(&self.types), cell(&self.defaults)),
            };
            let is_grouped = cell(&self.groups).eq_ignore_ascii_case("true");
            Declaration { name: name.trim().to_owned(), data_type, default, is_grouped }
        };
        header.cells().enumerate().map(declare).chain(self.constants.iter().cloned()).collect()
    }

    /// Returns whether the first column of `header` can hold text that starts with `#`.
    pub(crate) fn starts_with_text(&self, header: &Record) -> bool {
        let first = &self.declarations(header)[0];
        !first.name.is_empty() && !is_nameless(&first.data_type)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.raw.is_empty()
    }

    /// Returns the rows that must precede a row of the table in another file.
    pub(crate) fn preamble(&self, header: &Record) -> String {
        [self.zone.as_ref().map_or("", |(_, raw)| raw), &self.raw, &escape_for_rejects(&header.raw)].concat()
    }
}

fn type_name(data_type: &str) -> &str {
    data_type.split(':').next().unwrap_or_default().trim()
}

fn is_nameless(data_type: &str) -> bool {
    matches!(role_of(type_name(data_type)), Some(Role::Measurement | Role::Time))
}

fn role_of(type_name: &str) -> Option<Role> {
    Some(match type_name {
        "measurement" => Role::Measurement,
        "tag" => Role::Tag,
        "field" => Role::Literal,
        "ignore" | "ignored" => Role::Ignored,
        "dateTime" | "time" => Role::Time,
        "string" => Role::Field(Some(FieldType::String)),
        "double" => Role::Field(Some(FieldType::Float)),
        "long" => Role::Field(Some(FieldType::Integer)),
        "unsignedLong" => Role::Field(Some(FieldType::Unsigned)),
        "boolean" => Role::Field(Some(FieldType::Boolean)),
        _ => return None,
    })
}

impl Declaration {
    /// Returns the role that the data type gives, or `None` if it is not supported.
    pub(crate) fn role(&self) -> Option<Role> {
        match self.data_type.trim() {
            "" => Some(Role::Field(None)),
            text => role_of(type_name(text)).filter(|role| *role == Role::Time || !text.contains(':')),
        }
    }

    /// Returns the format that a data type such as `dateTime:RFC3339` states.
    pub(crate) fn time_format(&self, options: &Options) -> Result<Option<TimeFormat>> {
        match self.data_type.split_once(':').map(|(_, format)| format) {
            None => Ok(None),
            Some("number") => Ok(Some(TimeFormat::Epoch(options.precision.unwrap_or(Precision::Nanosecond)))),
            Some("RFC3339" | "RFC3339Nano") => TimeFormat::pattern(RFC_3339).map(Some),
            Some(layout) => TimeFormat::go_layout(layout).map(Some),
        }
    }
}
