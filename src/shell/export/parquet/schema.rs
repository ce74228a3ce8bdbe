//! The columns of a measurement: the time, then the tags, then one for each type of each field.
//!
//! They come from the server's lists of keys, so they do not depend on the selected time range.

use std::collections::BTreeSet;
use std::sync::Arc;

use parquet::basic::{LogicalType, Repetition, TimeUnit, Type as Physical};
use parquet::schema::types::Type;
use serde_json::{Value, json};
use tidemark_influxql::quote_ident;

use crate::export::pieces::Piece;
use crate::export::server::{escape_invalid, is_selectable, unreadable_key};
use crate::unique_names::{Wanted, unique_names};

/// `::float` also returns integers, converted. The integer types come first, so that a row shows whether
/// its float is such a copy before the float is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum FieldType {
    Integer,
    Unsigned,
    Float,
    String,
    Boolean,
}

impl FieldType {
    const ALL: [Self; 5] = [Self::Integer, Self::Unsigned, Self::Float, Self::String, Self::Boolean];

    pub(super) fn from_name(name: &[u8]) -> Option<Self> {
        Self::ALL.into_iter().find(|it| it.name().as_bytes() == name)
    }

    pub(super) fn name(self) -> &'static str {
        ["integer", "unsigned", "float", "string", "boolean"][self as usize]
    }

    fn is_number(self) -> bool {
        self <= Self::Float
    }

    fn parquet_type(self) -> (Physical, Option<LogicalType>) {
        match self {
            Self::Integer => (Physical::INT64, None),
            Self::Unsigned => (Physical::INT64, Some(LogicalType::integer(64, false))),
            Self::Float => (Physical::DOUBLE, None),
            Self::String => (Physical::BYTE_ARRAY, Some(LogicalType::String)),
            Self::Boolean => (Physical::BOOLEAN, None),
        }
    }
}

/// The keys of a measurement in one retention policy.
#[derive(Debug, Default)]
pub(super) struct Keys {
    pub tags: BTreeSet<Vec<u8>>,
    pub fields: BTreeSet<(Vec<u8>, FieldType)>,
}

impl Keys {
    /// Describes the keys that a query cannot read exactly.
    pub(super) fn unreadable(&self) -> impl Iterator<Item = String> {
        let tags = self.tags.iter().filter(|key| str::from_utf8(key).is_err()).map(|key| ("tag", key));
        let fields = self.fields.iter().filter(|it| selectable(&it.0).is_none()).map(|it| ("field", &it.0));
        tags.chain(fields).map(|(kind, key)| unreadable_key(kind, key))
    }
}

/// Returns `None` for a key that an identifier cannot hold.
fn selectable(key: &[u8]) -> Option<&str> {
    str::from_utf8(key).ok().filter(|key| is_selectable(key))
}

pub(super) struct Schema {
    /// Sorted by key.
    pub tags: Vec<Tag>,
    /// Sorted by key and type.
    pub fields: Vec<Field>,
}

pub(super) struct Tag {
    pub key: Vec<u8>,
    pub column: String,
}

pub(super) struct Field {
    pub key: String,
    pub field_type: FieldType,
    pub column: String,
    /// Is set if the key has several numeric types, and this is one of them.
    pub rivals: Option<Rivals>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Rivals {
    /// The position of the field to which a server without `stored_types` converts all of them.
    pub preferred: usize,
}

impl Schema {
    pub(super) fn new(keys: &Keys) -> Self {
        let listed = Vec::from_iter(keys.fields.iter().filter_map(|it| Some((selectable(&it.0)?, it.1))));
        let (mut fields, mut wanted) = (Vec::new(), vec![Wanted::column("time")]);
        for types in listed.chunk_by(|a, b| a.0 == b.0) {
            let numbers = types.iter().filter(|(_, field_type)| field_type.is_number()).count();
            let float = types.iter().position(|(_, field_type)| *field_type == FieldType::Float);
            let rivals = (numbers > 1).then_some(Rivals { preferred: fields.len() + float.unwrap_or(0) });
            for &(key, field_type) in types {
                wanted.push(match types.len() {
                    1 => Wanted::column(key),
                    _ => Wanted::derived(format!("{key}_{}", field_type.name())),
                });
                let rivals = rivals.filter(|_| field_type.is_number());
                fields.push(Field { key: key.to_owned(), field_type, column: String::new(), rivals });
            }
        }
        wanted.extend(keys.tags.iter().map(|key| Wanted::tag(&escape_invalid(key))));
        let mut names = unique_names(wanted).into_iter().skip(1);
        fields.iter_mut().zip(&mut names).for_each(|(field, name)| field.column = name);
        let tags = keys.tags.iter().zip(names).map(|(key, column)| Tag { key: key.clone(), column });
        Self { tags: tags.collect(), fields }
    }

    /// Returns the statement that selects the fields, in their order.
    pub(super) fn select(&self, source: &str, piece: &Piece) -> String {
        let casts =
            self.fields.iter().map(|it| format!("{}::{}", quote_ident(&it.key), it.field_type.name()));
        format!("SELECT {} FROM {source}{} GROUP BY *", Vec::from_iter(casts).join(","), piece.condition())
    }

    /// Describes the fields that have gained a numeric type, whose values a query may have converted.
    pub(super) fn type_changes(&self, current: &Keys) -> impl Iterator<Item = String> {
        let is_listed = |key: &[u8], field_type| {
            self.fields
                .binary_search_by(|it| (it.key.as_bytes(), it.field_type).cmp(&(key, field_type)))
                .is_ok()
        };
        let gained = current.fields.iter().filter(move |(key, field_type)| {
            let was_number = FieldType::ALL.into_iter().any(|it| it.is_number() && is_listed(key, it));
            field_type.is_number() && was_number && !is_listed(key, *field_type)
        });
        gained.map(|(key, _)| {
            format!("the field {} gained a type during the export; export again", escape_invalid(key))
        })
    }

    /// Returns the column name, the key and the kind of each tag and field.
    fn columns(&self) -> impl Iterator<Item = (&str, String, &'static str)> {
        let tags = self.tags.iter().map(|it| (it.column.as_str(), escape_invalid(&it.key), "tag"));
        tags.chain(self.fields.iter().map(|it| (it.column.as_str(), it.key.clone(), it.field_type.name())))
    }

    /// Describes the columns whose name is not their key.
    pub(super) fn renamings(&self) -> impl Iterator<Item = String> {
        let renamed = self.columns().filter(|(column, key, _)| column != key);
        renamed.map(|(column, key, kind)| format!("{}::{kind} is in the column {column}", quote_ident(&key)))
    }

    /// Returns the original names, for the footer of a file.
    pub(super) fn metadata(&self, [database, policy, measurement]: [&str; 3]) -> Value {
        let columns = self.columns().map(|(name, key, kind)| json!({"name": name, "key": key, "kind": kind}));
        let columns = Vec::from_iter(columns);
        json!({"database": database, "policy": policy, "measurement": measurement, "columns": columns})
    }

    pub(super) fn parquet_type(&self) -> parquet::errors::Result<Type> {
        let column = |name: &str, (physical, logical), repetition| {
            let builder = Type::primitive_type_builder(name, physical).with_logical_type(logical);
            builder.with_repetition(repetition).build().map(Arc::new)
        };
        let time = (Physical::INT64, Some(LogicalType::timestamp(true, TimeUnit::NANOS)));
        let mut columns = vec![column("time", time, Repetition::REQUIRED)?];
        for tag in &self.tags {
            columns.push(column(&tag.column, FieldType::String.parquet_type(), Repetition::OPTIONAL)?);
        }
        for field in &self.fields {
            columns.push(column(&field.column, field.field_type.parquet_type(), Repetition::OPTIONAL)?);
        }
        Type::group_type_builder("schema").with_fields(columns).build()
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Parses a list such as `host::tag v::float`.
    pub(in crate::export::parquet) fn keys(list: &str) -> Keys {
        let mut keys = Keys::default();
        for (key, kind) in list.split(' ').filter_map(|it| it.split_once("::")) {
            match FieldType::from_name(kind.as_bytes()) {
                Some(field_type) => keys.fields.insert((key.into(), field_type)),
                None => keys.tags.insert(key.into()),
            };
        }
        keys
    }

    #[test]
    fn columns_get_unique_names() {
        let check = |list, expected| {
            let schema = Schema::new(&keys(list));
            assert_eq!(Vec::from_iter(schema.columns().map(|it| it.0)).join(" "), expected);
        };
        check("v::float host::tag", "host v");
        check("a::tag a::string Time::float", "a_tag Time_2 a");
        check("v::float v::integer v_float::string", "v_integer v_float_2 v_float");
        check("cpu::float CPU::float", "CPU cpu_2");
    }

    #[test]
    fn only_a_further_numeric_type_is_a_change() {
        let schema = Schema::new(&keys("v::integer s::string"));
        let count = |list| schema.type_changes(&keys(list)).count();
        assert_eq!(count("v::integer v::string s::float new::float"), 0);
        assert_eq!(count("v::integer v::float"), 1);
    }
}
