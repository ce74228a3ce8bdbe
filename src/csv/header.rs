//! Gives each column of a table its role. Flags come first, then annotations, then the column's name.

use std::collections::HashSet;

use tidemark_model::{FieldType, spreadsheet};

use crate::annotations::{Annotations, Declaration};
use crate::cell::check_measurement;
use crate::error::{Error, Result, excerpt};
use crate::local_time::TimeZone;
use crate::options::{Options, list_flag};
use crate::records::{Record, Text};
use crate::row::{Column, Role, Table};
use crate::time_detector::{is_date, read_date};
use crate::time_format::{Stamp, read_clock};

pub(crate) fn is_time_name(name: &str) -> bool {
    ["time", "_time", "timestamp"].iter().any(|known| known.eq_ignore_ascii_case(name.trim()))
}

/// Returns the position of `time` in a header of Tidemark's own CSV, which starts with `name`.
pub(crate) fn own_time_column(header: &Record) -> Option<usize> {
    (header.get(0) == "name").then(|| header.cells().position(|name| name == "time"))?
}

/// Returns whether a record is the header of a Flux result.
pub(crate) fn is_flux(header: &Record) -> bool {
    let start = usize::from(header.get(0).is_empty());
    header.get(start) == "result" && header.get(start + 1) == "table"
}

/// A header, with everything that helps to interpret it.
pub(crate) struct Header<'a> {
    pub record: &'a Record,
    pub annotations: &'a Annotations,
    pub first_row: &'a Record,
    pub options: &'a Options,
    pub text: &'a Text,
}

impl Header<'_> {
    pub(crate) fn table(&self) -> Result<Table> {
        let (options, mut needs) = (self.options, Vec::new());
        let declared = self.annotations.declarations(self.record);
        let has_tag_list = own_time_column(self.record) == Some(2)
            && self.record.get(1) == "tags"
            && !options.is_tag("tags");
        let has_apostrophes = has_tag_list && self.text.has_byte_order_mark;
        let mut columns = Vec::new();
        for (index, declaration) in declared.iter().enumerate() {
            let name = declaration.name.as_str();
            let name = if has_apostrophes { spreadsheet::unescape(name) } else { name.into() };
            let role = if has_tag_list && index == 1 { Role::TagList } else { self.role(index, &declared)? };
            columns.push(Column { name: name.into_owned(), role, default: declaration.default.clone() });
        }
        let time_columns = self.time_columns(&columns, &mut needs)?;
        for (index, column) in columns.iter_mut().enumerate() {
            if time_columns.contains(&index) {
                column.role = Role::Time;
            } else if column.role == Role::Time {
                column.role = Role::Field(Some(FieldType::String));
            }
        }
        self.check_names(&columns)?;
        let find = |role| columns.iter().position(|column| column.role == role);
        let value = columns.iter().position(|column| column.name == "_value");
        let is_annotated =
            declared[..self.record.len()].iter().any(|it| it.is_grouped || !it.data_type.is_empty());
        let is_influx_1 = !is_annotated && (has_tag_list || own_time_column(self.record) == Some(1));
        Ok(Table {
            width_min: self.record.filled_len(),
            width: self.record.len(),
            width_max: self.record.len().max(if is_influx_1 { 0 } else { self.first_row.len() }),
            measurement_column: find(Role::Measurement),
            measurement: self.measurement(find(Role::Measurement).is_some(), &mut needs)?,
            field_and_value: find(Role::FieldName).zip(value),
            time_format: match time_columns[..] {
                [column] if options.time_format.is_none() => declared[column].time_format(options)?,
                _ => None,
            },
            time_columns,
            zone: match (&options.zone, &self.annotations.zone) {
                (None, Some((name, _))) if name != "Local" => Some(TimeZone::parse(name)?),
                (zone, _) => zone.clone(),
            },
            is_annotated,
            is_influx_1,
            has_apostrophes,
            is_padded: self.record.len() > 1 && self.record.cells().skip(1).all(|name| name.starts_with(' ')),
            preamble: self.annotations.preamble(self.record).into(),
            columns,
            needs,
        })
    }

    fn refusal(&self, cause: &str) -> Error {
        Error::refusal(format!("line {}: {cause}", self.record.first_line))
    }

    fn role(&self, index: usize, declared: &[Declaration]) -> Result<Role> {
        let Declaration { name, data_type, is_grouped, .. } = &declared[index];
        let own_time = own_time_column(self.record);
        // In Tidemark's own CSV, a tag or a field can be called `name` too, and flags then mean that one.
        if index == 0 && own_time.is_some() && self.record.cells().skip(1).any(|other| other == "name") {
            return Ok(Role::Measurement);
        }
        if let Some(field_type) = self.options.type_of(name) {
            return Ok(field_type.map_or(Role::Ignored, |field_type| Role::Field(Some(field_type))));
        }
        if self.options.is_tag(name) {
            return Ok(Role::Tag);
        }
        let role = declared[index].role().ok_or_else(|| {
            let flag = list_flag("types", [format!("{name}=string")]);
            self.refusal(&format!(
                "the data type {data_type:?} is not supported: choose another, as in {flag}"
            ))
        })?;
        let has_pair = || ["_field", "_value"].iter().all(|name| declared.iter().any(|it| it.name == *name));
        Ok(match (name.as_str(), role) {
            (_, Role::Measurement | Role::Ignored) => role,
            ("" | "_start" | "_stop", _) => Role::Ignored,
            ("result" | "table", _) if is_flux(self.record) => Role::Ignored,
            ("_measurement", _) => Role::Measurement,
            ("_field", _) if has_pair() => Role::FieldName,
            ("_value", _) | (_, Role::Time) => role,
            _ if *is_grouped => Role::Tag,
            // `#group` can be absent, or follow a `group()`. Only tags can stand beside `_field` in a result.
            (_, Role::Field(Some(FieldType::String))) if has_pair() => Role::Tag,
            (_, Role::Field(None)) if is_flux(self.record) && has_pair() => Role::Tag,
            (_, Role::Field(None)) if index == 0 && own_time.is_some() => Role::Measurement,
            (_, Role::Field(None)) if own_time > Some(index) && self.options.tags.is_none() => {
                Role::LikelyTag
            }
            _ => role,
        })
    }

    fn time_columns(&self, columns: &[Column], needs: &mut Vec<String>) -> Result<Vec<usize>> {
        let list = || Vec::from_iter(columns.iter().take(50).map(|column| excerpt(&column.name))).join(", ");
        if !self.options.time.is_empty() {
            let find = |name: &String| {
                let missing =
                    || self.refusal(&format!("-time names {name:?}, but the columns are {}", list()));
                columns.iter().position(|column| column.name == *name).ok_or_else(missing)
            };
            return self.options.time.iter().map(find).collect();
        }
        let matching = |test: &dyn Fn(&Column, &str) -> bool| {
            let is_free = |it: &Column| matches!(it.role, Role::Field(None) | Role::LikelyTag | Role::Time);
            let is_match = |at: &usize| test(&columns[*at], self.first_row.get(*at).trim());
            Vec::from_iter((0..columns.len()).filter(|at| is_free(&columns[*at])).filter(is_match))
        };
        let only = |found: Vec<usize>| found.first().copied().filter(|_| found.len() == 1);
        let is_clock = |cell: &str| read_clock(cell).is_some_and(|(_, rest)| rest.is_empty());
        let declared =
            columns.iter().position(|column| column.name == "_time" && column.role != Role::Ignored);
        if let Some(column) = declared.or_else(|| only(matching(&|column, _| column.role == Role::Time))) {
            return Ok(vec![column]);
        }
        if self.record.cells().any(is_date) && !self.record.cells().any(is_time_name) {
            return Err(self.refusal("this is not a header: add one, or skip the lines before it with -skip"));
        }
        let column = own_time_column(self.record)
            .filter(|at| !is_clock(self.first_row.get(*at)))
            .or_else(|| only(matching(&|column, cell| is_time_name(&column.name) && !is_clock(cell))))
            .or_else(|| only(matching(&|_, cell| is_date(cell))))
            .ok_or_else(|| self.refusal(&format!("name the time's column with -time, one of {}", list())))?;
        let is_date_alone = matches!(read_date(self.first_row.get(column)), Some(Stamp::Date(_)));
        let Some(&clock) = matching(&|_, cell| is_date_alone && is_clock(cell)).first() else {
            return Ok(vec![column]);
        };
        let flag = list_flag("time", [&columns[column].name, &columns[clock].name]);
        needs.push(format!("the date and the time of day seem to be in two columns: add {flag}"));
        Ok(vec![column, clock])
    }

    fn measurement(&self, has_column: bool, needs: &mut Vec<String>) -> Result<Option<String>> {
        match &self.options.measurement {
            Some(name) => match check_measurement(name) {
                Ok(()) => Ok(Some(name.clone())),
                Err(mismatch) => Err(Error::refusal(format!("-measurement {name:?} {}", mismatch.0))),
            },
            None if has_column => Ok(None),
            None => {
                needs.push("the file does not name a measurement: add -measurement NAME".to_owned());
                Ok(Some(String::new()))
            }
        }
    }

    /// Checks that no column would hide another.
    fn check_names(&self, columns: &[Column]) -> Result {
        let mut seen = HashSet::new();
        for Column { name, role, .. } in columns {
            let (key, what) = match role {
                Role::Measurement => ((0, ""), "the measurement".to_owned()),
                Role::Tag | Role::LikelyTag => ((1, name.as_str()), excerpt(name)),
                Role::Field(_) | Role::Literal | Role::FieldName => ((2, name.as_str()), excerpt(name)),
                Role::Time | Role::TagList | Role::Ignored => continue,
            };
            if !seen.insert(key) {
                return Err(self.refusal(&format!("two columns hold {what}: rename one")));
            }
        }
        Ok(())
    }
}
