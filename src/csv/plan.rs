//! The decisions by which each row of a file is converted.

use std::collections::BTreeMap;

use xxhash_rust::xxh3::Xxh3;

use crate::error::Example;
use crate::options::{Options, flag, list_flag};
use crate::order::Turns;
use crate::records::{Dialect, REJECTS_HEADING, Text};
use crate::row::Role;
use crate::targets::{Origin, Targets};
use crate::time_format::TimeFormat;

pub struct Plan {
    pub(crate) options: Options,
    pub(crate) dialect: Dialect,
    pub(crate) text: Text,
    /// The format of times that no annotation describes, and the cell that shows it.
    pub(crate) time_format: Option<(TimeFormat, Example)>,
    /// The names of the time's columns, if all tables have the same.
    pub(crate) time_columns: Vec<String>,
    /// The zone of the first time without an offset.
    pub(crate) zone: Option<String>,
    /// How the first time with a negative offset is read.
    pub(crate) offset: Option<String>,
    pub(crate) targets: Targets,
    pub(crate) turns: Turns,
    /// The readings that no file of this kind can confirm.
    pub warnings: Vec<String>,
}

impl Plan {
    /// Returns a hash of the decisions. It leaves out their origins, because a resumed import finds its own
    /// fields on the server.
    pub fn digest(&self) -> u64 {
        let format = self.time_format.as_ref().map(|(format, _)| format.flag());
        let Options { decimal_comma, precision, time, .. } = &self.options;
        let mut hash = Xxh3::new();
        hash.update(
            format!("{:?}", (self.dialect, format, &self.zone, decimal_comma, precision, time)).as_bytes(),
        );
        for target in &self.targets.all {
            let role = if target.role == Role::LikelyTag { Role::Tag } else { target.role };
            hash.update(format!("{:?}", (&target.measurement, &target.name, role)).as_bytes());
        }
        hash.digest()
    }

    /// Returns the first lines of a rejects file. It keeps the byte order mark, by which the console's
    /// download is recognized.
    pub fn rejects_heading(&self) -> String {
        let mark = if self.text.has_byte_order_mark { "\u{feff}" } else { "" };
        format!("{mark}{REJECTS_HEADING}\nsep={}\n", char::from(self.dialect.separator))
    }

    /// Returns the flags with which the rejects at `path` are read as the whole file was. They state every
    /// decision, because a few rows lack the evidence for them.
    pub fn flags_for_rejects(&self, path: &str, database: &str, policy: &str) -> String {
        let options = &self.options;
        let mut roles = BTreeMap::new();
        for target in
            self.targets.all.iter().filter(|it| it.origin != Origin::File || it.role == Role::LikelyTag)
        {
            let role = if target.role == Role::LikelyTag { Role::Tag } else { target.role };
            let known = roles.entry(target.name.as_str()).or_insert(Some(role));
            *known = known.filter(|known| *known == role);
        }
        for (name, field_type) in &options.types {
            roles.insert(name, Some(field_type.map_or(Role::Ignored, |it| Role::Field(Some(it)))));
        }
        roles.retain(|name, _| !self.time_columns.iter().any(|column| column == name));
        let tags = roles.iter().filter(|(_, role)| **role == Some(Role::Tag)).map(|(name, _)| name);
        let types = Vec::from_iter(roles.iter().filter_map(|(name, role)| match (*role)? {
            Role::Field(Some(field_type)) => Some(format!("{name}={}", field_type.name())),
            Role::Ignored => Some(format!("{name}=ignore")),
            _ => None,
        }));
        let format = self.time_format.as_ref().map(|(format, _)| format.clone());
        let unit = options.precision.map(TimeFormat::Epoch).filter(|unit| Some(unit) != format.as_ref());
        let flags = [
            Some(flag("path", path)),
            Some(flag("database", database)),
            (!policy.is_empty()).then(|| flag("rp", policy)),
            options.measurement.as_ref().map(|name| flag("measurement", name)),
            Some(list_flag("tags", tags)),
            (!self.time_columns.is_empty()).then(|| list_flag("time", &self.time_columns)),
            format.map(|format| format.flag()),
            unit.map(|unit| unit.flag()),
            options.zone.as_ref().map(|zone| flag("zone", &zone.name)),
            Some(if options.decimal_comma { "-decimal-comma" } else { "-decimal-point" }.to_owned()),
            (!types.is_empty()).then(|| list_flag("types", types)),
            options.keep_last.then(|| "-keep-last".to_owned()),
        ];
        Vec::from_iter(flags.into_iter().flatten()).join(" ")
    }
}
