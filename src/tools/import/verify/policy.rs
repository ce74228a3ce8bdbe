//! Reads the values of a retention policy from a server. A query that exceeds a limit is split in two.

use std::collections::BTreeMap;

use tidemark_influxql::quote_ident;
use tidemark_model::{SeriesKey, Value};
use tidemark_shell::connection::Node;
use tidemark_shell::export::{SPLITS_PER_TAG, split_series};

use super::compare::{Collector, Part, Point, Side};
use super::server::Server;
use crate::{ErrorKind, Result};

/// For fields with these names, InfluxDB returns something other than their values.
const SYSTEM_FIELDS: [&[u8]; 5] = [b"_name", b"_fieldKey", b"_seriesKey", b"_tagKey", b"_tagValue"];

pub(super) struct PolicyReader<'a> {
    pub server: &'a Server,
    /// The quoted names, or `None` if the server lacks the policy.
    names: Option<[String; 2]>,
    /// Each measurement, with its fields that are unsigned in any shard.
    pub measurements: BTreeMap<Vec<u8>, Vec<String>>,
}

impl<'a> PolicyReader<'a> {
    pub(super) fn open(server: &'a Server, names: Option<[&str; 2]>) -> Result<Self> {
        let mut reader =
            Self { server, names: names.map(|it| it.map(quote_ident)), measurements: BTreeMap::new() };
        let Some([database, policy]) = &reader.names else { return Ok(reader) };
        let statement = format!("SHOW FIELD KEYS ON {database} FROM {database}.{policy}./.*/");
        let listed = server.query(&statement, &reader.measurements, |measurements, series| {
            let unsigned = measurements.entry(series.get("name").bytes().to_vec()).or_default();
            unsigned.extend(series.get("values").items().iter().filter_map(|row| match row.items() {
                [field, field_type] if field_type.bytes() == b"unsigned" => Some(field.text()),
                _ => None,
            }));
            Ok(())
        });
        reader.measurements = listed?.map_err(|error| error.context(format!("failed to run {statement}")))?;
        Ok(reader)
    }

    /// Reads a part, which must lie within one shard group: a query gives each field a single type.
    pub(super) fn read_part<T: Collector>(&self, part: &Part) -> Result<Result<T>> {
        let Some([database, policy]) = &self.names else { return Ok(Ok(T::default())) };
        let from = format!("{database}.{policy}.{}", self.quote_measurement(&part.measurement));
        let (mut state, mut tags, mut pieces) =
            (T::default(), Vec::new(), vec![(part.time.clone(), Vec::<String>::new())]);
        while let Some((time, filters)) = pieces.pop() {
            let clauses = format!("FROM {from} WHERE time >= {} AND time <= {}", time.start, time.end - 1);
            let error = match self.select(part, &format!("{clauses}{}", filters.concat()), &state)? {
                Ok(extended) => {
                    state = extended;
                    continue;
                }
                Err(error) => error,
            };
            let has_many_series = matches!(error.kind(), ErrorKind::SeriesLimit | ErrorKind::MemoryLimit);
            if has_many_series && filters.is_empty() {
                tags = self.server.rows(&format!("SHOW TAG KEYS ON {database} FROM {from}"))?.concat();
            }
            if error.kind() == ErrorKind::TimeLimit && time.start + 1 < time.end {
                let middle = time.start.midpoint(time.end);
                pieces.push((middle..time.end, filters.clone()));
                pieces.push((time.start..middle, filters));
            } else if has_many_series && filters.len() < tags.len() * SPLITS_PER_TAG {
                let halves = split_series(&tags, filters.len());
                pieces.extend(halves.map(|half| (time.clone(), [&filters[..], &[half]].concat())));
            } else {
                return Ok(Err(error));
            }
        }
        Ok(Ok(state))
    }

    fn select<T: Collector>(&self, part: &Part, clauses: &str, initial: &T) -> Result<Result<T>> {
        let mut unsigned = Vec::new();
        for field in self.measurements.get(&part.measurement).into_iter().flatten() {
            let explain = format!("EXPLAIN SELECT {}::field {clauses}", quote_ident(field));
            let plan = self.server.query(&explain, &false, |is_unsigned, plan| {
                let mut lines = plan.get("values").items().iter().flat_map(Node::items);
                *is_unsigned |= lines.any(|line| line.bytes().ends_with(b"::unsigned"));
                Ok(())
            });
            match plan? {
                Ok(is_unsigned) => unsigned.extend(is_unsigned.then_some(field.as_bytes())),
                Err(error) => return Ok(Err(error)),
            }
        }
        self.server.query(&format!("SELECT *::field {clauses} GROUP BY *"), initial, |state, series| {
            let fields = Vec::from_iter(series.get("columns").items().iter().skip(1).map(Node::bytes));
            if let Some(field) =
                fields.iter().find(|it| self.server.is_influxdb && SYSTEM_FIELDS.contains(it))
            {
                return Err(format!(
                    "InfluxDB cannot read the field {}; compare its files",
                    field.escape_ascii()
                )
                .into());
            } else if series.get("name").bytes() != part.measurement {
                return Err("no query selects only this measurement; compare the files".into());
            }
            let tags = series.get("tags").items().as_chunks().0.iter();
            let tags = Vec::from_iter(tags.map(|[name, value]| (name.bytes(), value.bytes())));
            let key = &SeriesKey::build(&part.measurement, &tags).0;
            for row in series.get("values").items() {
                let &[Node::Integer(time), ref cells @ ..] = row.items() else {
                    return Err("the response has a row without a time".into());
                };
                for (field, cell) in fields.iter().zip(cells) {
                    let value = &match *cell {
                        Node::Integer(it) if unsigned.contains(field) => Value::Unsigned(it as u64),
                        Node::Integer(it) => Value::Integer(it),
                        Node::Unsigned(it) => Value::Unsigned(it),
                        Node::Float(it) => Value::Float(it),
                        Node::Boolean(it) => Value::Boolean(it),
                        Node::String(ref it) => Value::String(it.clone()),
                        Node::Null | Node::List(_) => continue,
                    };
                    part.offer(&Point { key, field, time, value }, state);
                }
            }
            Ok(())
        })
    }

    /// Uses a regular expression for a name that an identifier cannot hold.
    fn quote_measurement(&self, name: &[u8]) -> String {
        if let Some(name) = str::from_utf8(name).ok().filter(|name| !name.contains(char::is_control)) {
            return quote_ident(name);
        }
        let invalid = |byte: &u8| match self.server.is_influxdb {
            true => r"\x{FFFD}".to_owned(),
            false => format!(r"(?-u:\x{byte:x})"),
        };
        let chunks = name.utf8_chunks().flat_map(|chunk| {
            let valid = chunk.valid().chars().map(|it| format!(r"\x{{{:x}}}", u32::from(it)));
            valid.chain(chunk.invalid().iter().map(invalid))
        });
        format!("/^{}$/", String::from_iter(chunks))
    }
}

impl Side for PolicyReader<'_> {
    fn read<T: Collector>(&mut self, parts: &[Part]) -> Result<Vec<Result<T>>> {
        parts.iter().map(|part| self.read_part(part)).collect()
    }
}
