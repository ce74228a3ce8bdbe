//! The binder's only access to the stored schema.

use std::pin::Pin;

use tidemark_engine::data::TagFilter;
use tidemark_engine::scan::request::{MeasurementSchema, SchemaQuery, SchemaQueryKind, SchemaQueryReply};
use tidemark_engine::task::yield_budget::YieldBudget;
use tidemark_influxql::ast::{Measurement, MeasurementName};
use tidemark_model::TimeRange;

use super::tree::StoredMeasurement;
use crate::context::QueryContext;
use crate::error::{Result, bail};
use crate::source::merge_schema::{merge_schema_replies, merge_schemas};
use crate::source::{DataSource, PolicyName, resolve_policy};
use crate::tag_filter::regex_filter;

pub(super) type Pending<'a, T> = Pin<Box<dyn Future<Output = Result<T>> + 'a>>;

/// The schema methods of a [`DataSource`] as a trait object, so that the binder is compiled once.
pub(crate) trait SchemaSource {
    fn policy_of(&self, measurement: &Measurement) -> Result<PolicyName>;
    fn all_policies(&self, database: &str) -> Result<Vec<PolicyName>>;
    fn groups(&self, policy: &PolicyName, time: TimeRange) -> Vec<TimeRange>;
    fn typed_groups(&self, policy: &PolicyName, time: TimeRange) -> Vec<TimeRange>;
    fn series_kind(&self) -> SchemaQueryKind;
    fn query<'a>(
        &'a self,
        policy: &'a PolicyName,
        request: &'a SchemaQuery,
    ) -> Pending<'a, Vec<SchemaQueryReply>>;
}

impl<D: DataSource> SchemaSource for D {
    fn policy_of(&self, measurement: &Measurement) -> Result<PolicyName> {
        resolve_policy(self, measurement)
    }

    fn all_policies(&self, database: &str) -> Result<Vec<PolicyName>> {
        self.policies(database)
    }

    fn groups(&self, policy: &PolicyName, time: TimeRange) -> Vec<TimeRange> {
        self.group_ranges(policy, time)
    }

    fn typed_groups(&self, policy: &PolicyName, time: TimeRange) -> Vec<TimeRange> {
        self.typed_ranges(policy, time)
    }

    fn series_kind(&self) -> SchemaQueryKind {
        self.value_series_kind()
    }

    fn query<'a>(
        &'a self,
        policy: &'a PolicyName,
        request: &'a SchemaQuery,
    ) -> Pending<'a, Vec<SchemaQueryReply>> {
        Box::pin(self.query_schema(policy, request))
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Catalog<'a> {
    pub source: &'a dyn SchemaSource,
    pub context: &'a QueryContext,
}

impl Catalog<'_> {
    fn request(self, kind: SchemaQueryKind, measurement: Option<&[u8]>, time: TimeRange) -> SchemaQuery {
        let measurements = measurement.map(|name| vec![name.to_vec()]);
        let budget_bytes = self.context.limits().budget_bytes;
        SchemaQuery { shards: Vec::new(), measurements, time, series: None, kind, limit: 0, budget_bytes }
    }

    async fn query(self, policy: &PolicyName, request: &SchemaQuery) -> Result<Option<SchemaQueryReply>> {
        self.context.yield_if_due().await?;
        Ok(merge_schema_replies(self.source.query(policy, request).await?, &YieldBudget::new()).await)
    }

    /// Returns the schemas of the measurements that match `name`, sorted and merged over `policies`.
    pub(crate) async fn schemas(
        self,
        policies: &[PolicyName],
        name: &MeasurementName,
        time: TimeRange,
    ) -> Result<Vec<MeasurementSchema>> {
        let (mut request, mut pattern) = (self.request(SchemaQueryKind::Schema, None, time), None);
        match name {
            MeasurementName::Name(name) => request.measurements = Some(vec![name.clone().into_bytes()]),
            MeasurementName::Regex(regex) => {
                pattern = Some(regex.compile()?);
                // With this filter, the cores open only matching measurements.
                request.series = Some(regex_filter(regex, b"_name".to_vec(), false));
            }
            MeasurementName::BackReference => bail!("invalid measurement"),
        }
        let mut merged = self.merged_schemas(policies, &request).await?;
        merged.retain(|schema| pattern.as_ref().is_none_or(|it| it.is_match(&schema.measurement)));
        Ok(merged)
    }

    /// Works like [`Self::schemas`] for several names.
    pub(super) async fn named_schemas(
        self,
        policies: &[PolicyName],
        names: Vec<Vec<u8>>,
        time: TimeRange,
    ) -> Result<Vec<MeasurementSchema>> {
        let request = self.request(SchemaQueryKind::Schema, None, time);
        self.merged_schemas(policies, &SchemaQuery { measurements: Some(names), ..request }).await
    }

    async fn merged_schemas(
        self,
        policies: &[PolicyName],
        request: &SchemaQuery,
    ) -> Result<Vec<MeasurementSchema>> {
        let mut merged = Vec::new();
        for policy in policies {
            if let Some(SchemaQueryReply::Schema(schemas)) = self.query(policy, request).await? {
                merge_schemas(&mut merged, schemas);
            }
        }
        Ok(merged)
    }

    pub(super) async fn has_series(
        self,
        stored: &StoredMeasurement,
        series: Option<TagFilter>,
        time: TimeRange,
    ) -> Result<bool> {
        let request = self.request(self.source.series_kind(), Some(&stored.schema.measurement), time);
        let reply = self.query(&stored.policy, &SchemaQuery { series, limit: 1, ..request }).await?;
        Ok(matches!(reply, Some(SchemaQueryReply::Series(keys)) if !keys.is_empty()))
    }

    pub(super) async fn measurements(self, policy: &PolicyName, time: TimeRange) -> Result<Vec<Vec<u8>>> {
        Ok(match self.query(policy, &self.request(SchemaQueryKind::Measurements, None, time)).await? {
            Some(SchemaQueryReply::Measurements(names)) => names,
            _ => Vec::new(),
        })
    }
}
