//! Looks up all measurements that a FROM clause names with one request.

use std::collections::BTreeSet;

use tidemark_engine::scan::request::MeasurementSchema;
use tidemark_influxql::ast::{Measurement, MeasurementName};
use tidemark_model::TimeRange;

use super::catalog::Catalog;
use super::scope::find;
use crate::compile::{CompiledSelect, CompiledSource};
use crate::error::{QueryError, Result};
use crate::source::PolicyName;

/// Fewer names are looked up one by one, so that they share their cached schemas with other statements.
const NAMES_MIN: usize = 3;

/// The schemas of the measurements in one FROM clause.
pub(super) struct FromList<'a> {
    select: &'a CompiledSelect,
    lookups: Vec<Lookup>,
}

struct Lookup {
    policies: Vec<PolicyName>,
    time: TimeRange,
    /// Sorted. `None` if the replies did not fit in memory together.
    schemas: Option<Vec<MeasurementSchema>>,
}

impl<'a> FromList<'a> {
    pub(super) fn new(select: &'a CompiledSelect) -> Self {
        Self { select, lookups: Vec::new() }
    }

    fn names(&self) -> impl Iterator<Item = &'a [u8]> {
        self.select.sources.iter().filter_map(|source| match source {
            CompiledSource::Measurement(Measurement { name: MeasurementName::Name(name), .. }) => {
                Some(name.as_bytes())
            }
            _ => None,
        })
    }

    /// Works like [`Catalog::schemas`] for an item of the clause.
    pub(super) async fn schemas(
        &mut self,
        catalog: Catalog<'_>,
        policies: &[PolicyName],
        name: &MeasurementName,
        time: TimeRange,
    ) -> Result<Vec<MeasurementSchema>> {
        if let MeasurementName::Name(name) = name
            && self.names().take(NAMES_MIN).count() == NAMES_MIN
            && let Some(schemas) = Box::pin(self.look_up_all(catalog, policies, time)).await?
        {
            return Ok(Vec::from_iter(find(schemas, name.as_bytes()).cloned()));
        }
        catalog.schemas(policies, name, time).await
    }

    async fn look_up_all(
        &mut self,
        catalog: Catalog<'_>,
        policies: &[PolicyName],
        time: TimeRange,
    ) -> Result<Option<&[MeasurementSchema]>> {
        catalog.context.yield_if_due().await?;
        let known = self.lookups.iter().position(|it| it.policies == policies && it.time == time);
        if known.is_none() {
            let names = BTreeSet::from_iter(self.names()).into_iter().map(<[u8]>::to_vec).collect();
            let schemas = match catalog.named_schemas(policies, names, time).await {
                Err(QueryError::MemoryLimitExceeded { .. }) => None,
                schemas => Some(schemas?),
            };
            self.lookups.push(Lookup { policies: policies.to_vec(), time, schemas });
        }
        Ok(self.lookups[known.unwrap_or(self.lookups.len() - 1)].schemas.as_deref())
    }
}
