//! Keeps INTO writing to the fields whose type the extended dialect has corrected.
//!
//! In release 0.2.0, a subquery could change the type of a number, above all by truncating a quotient. The
//! stored field refuses the correct type until its next shard group. So a statement with such a subquery
//! writes each number in the numeric type that its field already has there.

use std::collections::BTreeMap;

use tidemark_engine::data::{Bitmap, Column};
use tidemark_engine::scan::filter::cast_value;
use tidemark_influxql::ast::MeasurementName;
use tidemark_model::{FieldType, Value};

use crate::bind::catalog::Catalog;
use crate::bind::types::Type;
use crate::error::Result;
use crate::rows::RowBatch;
use crate::source::PolicyName;
use crate::window::time_range;

/// Estimated cost of converting a value, in nanoseconds.
const VALUE_NS: u64 = 20;

pub(super) struct TargetTypes<'a> {
    catalog: Catalog<'a>,
    policy: PolicyName,
    names: &'a [String],
    /// The last target measurement, and the stored type of each column by the start of the shard group.
    known: (Vec<u8>, BTreeMap<i64, Vec<Option<FieldType>>>),
    /// The name of a column that has lost a fraction.
    pub truncated: Option<&'a str>,
}

impl<'a> TargetTypes<'a> {
    pub(super) fn new(catalog: Catalog<'a>, policy: PolicyName, names: &'a [String]) -> Self {
        Self { catalog, policy, names, known: Default::default(), truncated: None }
    }

    /// Moves the numbers that need another type to further columns, and appends their names to `fields`.
    pub(super) async fn adapt(
        &mut self,
        batch: &mut RowBatch,
        measurement: &[u8],
        fields: &mut Vec<Vec<u8>>,
    ) -> Result<()> {
        let Some((&first, &last)) = batch.times.iter().min().zip(batch.times.iter().max()) else {
            return Ok(());
        };
        let groups = self.catalog.source.groups(&self.policy, time_range(first, last));
        if self.known.0 != measurement {
            self.known = (measurement.to_vec(), BTreeMap::new());
        }
        for group in &groups {
            if !self.known.1.contains_key(&group.start) {
                let name = MeasurementName::Name(String::from_utf8_lossy(measurement).into_owned());
                let schemas = self.catalog.schemas(std::slice::from_ref(&self.policy), &name, *group).await?;
                let stored = schemas.first().map_or(&[][..], |it| &it.fields);
                let type_of = |name: &String| {
                    let at = stored.binary_search_by(|it| it.0.as_slice().cmp(name.as_bytes())).ok()?;
                    Some(stored[at].1).filter(|it| Type::from(*it).is_number())
                };
                self.known.1.insert(group.start, self.names.iter().map(type_of).collect());
            }
        }
        let rows = batch.times.len();
        for (at, name) in self.names.iter().enumerate() {
            let own = batch.columns[at].field_type();
            for kind in [FieldType::Float, FieldType::Integer, FieldType::Unsigned] {
                let is_stored = |start: i64| self.known.1[&start][at] == Some(kind);
                if kind == own || !Type::from(own).is_number() || !groups.iter().any(|it| is_stored(it.start))
                {
                    continue;
                }
                let (column, mut converted) = (&mut batch.columns[at], Column::empty(kind));
                for (row, time) in batch.times.iter().enumerate() {
                    let group = groups.get(groups.partition_point(|it| it.end <= *time));
                    let value = column
                        .get(row)
                        .filter(|_| group.is_some_and(|it| it.start <= *time && is_stored(it.start)));
                    let has_fraction = matches!(value, Some(Value::Float(it)) if it.fract() != 0.0);
                    // A number that does not fit stays as it is, and is refused.
                    let value = value.and_then(|it| cast_value(it, kind));
                    if value.is_some() {
                        column.present.get_or_insert_with(|| Bitmap::filled(rows, true)).set(row, false);
                        self.truncated = self.truncated.or(has_fraction.then_some(name));
                    }
                    converted.push(value.as_ref());
                }
                batch.columns.push(converted);
                fields.push(name.clone().into_bytes());
                self.catalog.context.consume_cpu_budget(VALUE_NS * rows as u64).await?;
            }
        }
        Ok(())
    }
}
