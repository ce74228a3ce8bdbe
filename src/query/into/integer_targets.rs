//! Keeps INTO writing to the fields that hold truncated quotients.
//!
//! Release 0.2.0 truncated a quotient of integers when it left a subquery, and so stored integers. The result
//! is now a float, which the same field refuses until its next shard group. Such a column is therefore
//! truncated wherever its field is still an integer.

use std::collections::BTreeMap;

use tidemark_engine::data::{Bitmap, Column};
use tidemark_influxql::ast::MeasurementName;
use tidemark_model::{FieldType, Value};

use crate::bind::catalog::Catalog;
use crate::error::Result;
use crate::rows::RowBatch;
use crate::source::PolicyName;
use crate::window::time_range;

/// Estimated cost of converting a value, in nanoseconds.
const VALUE_NS: u64 = 20;

pub(super) struct IntegerTargets<'a> {
    catalog: Catalog<'a>,
    policy: PolicyName,
    /// The index and name of each column that used to be an integer.
    columns: Vec<(usize, Vec<u8>)>,
    /// The last target measurement, and which of the `columns` are integers in each of its shard groups.
    known: (Vec<u8>, BTreeMap<i64, Vec<bool>>),
    /// The name of a column that has lost a fraction.
    pub truncated: Option<String>,
}

impl<'a> IntegerTargets<'a> {
    pub(super) fn new(catalog: Catalog<'a>, policy: PolicyName, columns: Vec<(usize, Vec<u8>)>) -> Self {
        Self { catalog, policy, columns, known: Default::default(), truncated: None }
    }

    /// Appends an integer column for each of the columns, and moves the values there that must be integers.
    pub(super) async fn split(&mut self, batch: &mut RowBatch, measurement: &[u8]) -> Result<()> {
        let (first, last) = (batch.times.iter().min(), batch.times.iter().max());
        let Some((&first, &last)) = first.zip(last).filter(|_| !self.columns.is_empty()) else {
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
                let is_integer = |name: &Vec<u8>| {
                    schemas
                        .iter()
                        .flat_map(|it| &it.fields)
                        .any(|it| it.0 == *name && it.1 == FieldType::Integer)
                };
                self.known.1.insert(group.start, self.columns.iter().map(|it| is_integer(&it.1)).collect());
            }
        }
        for (position, (at, name)) in self.columns.iter().enumerate() {
            let (floats, mut integers) = (&mut batch.columns[*at], Column::empty(FieldType::Integer));
            for (row, time) in batch.times.iter().enumerate() {
                let group = groups.get(groups.partition_point(|it| it.end <= *time));
                let is_integer =
                    group.is_some_and(|it| it.start <= *time && self.known.1[&it.start][position]);
                match floats.get(row) {
                    Some(Value::Float(value)) if is_integer && value.is_finite() => {
                        floats
                            .present
                            .get_or_insert_with(|| Bitmap::filled(batch.times.len(), true))
                            .set(row, false);
                        integers.push(Some(&Value::Integer(value as i64)));
                        if value.fract() != 0.0 {
                            self.truncated.get_or_insert_with(|| String::from_utf8_lossy(name).into_owned());
                        }
                    }
                    _ => integers.push(None),
                }
            }
            batch.columns.push(integers);
            self.catalog.context.consume_cpu_budget(VALUE_NS * batch.times.len() as u64).await?;
        }
        Ok(())
    }
}
