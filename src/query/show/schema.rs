//! Sends schema queries to all cores and merges the replies.

use std::collections::BTreeMap;

use tidemark_engine::data::TagFilter;
use tidemark_engine::scan::request::{
    MeasurementSchema, ScanCost, SchemaQuery, SchemaQueryKind, SchemaQueryReply,
};
use tidemark_influxql::ast::{Expr, Measurement, MeasurementName, Source};
use tidemark_model::TimeRange;

use super::context::{ROW_NS, ShowContext};
use crate::compile::condition::{self, TimeContext};
use crate::error::{QueryError, Result, bail};
use crate::source::merge_schema::merge_schema_replies;
use crate::source::resolve_policy;
use crate::source::{DataSource, PolicyName};
use crate::tag_filter::{regex_filter, tag_filter, value_filter};

/// The measurements that a FROM clause selects.
#[derive(Debug, Clone, Default)]
pub struct MeasurementFilter {
    /// Set if there is no FROM clause.
    matches_all: bool,
    exact: Vec<Vec<u8>>,
    patterns: Vec<TagFilter>,
}

impl MeasurementFilter {
    pub fn all() -> Self {
        Self { matches_all: true, ..Self::default() }
    }

    /// Builds a filter from `sources`, ignoring their database and retention policy qualifiers.
    pub fn new(sources: &[Source]) -> Result<Self> {
        if sources.is_empty() {
            return Ok(Self::all());
        }
        let mut names = Self::default();
        for source in sources {
            match source {
                Source::Measurement(measurement) => names.add(measurement)?,
                Source::Subquery(_) => bail!("invalid measurement"),
            }
        }
        Ok(names)
    }

    /// Groups the sources of a resolved statement by database and retention policy.
    pub(crate) fn by_policy(
        sources: &[Source],
        context: &ShowContext<'_>,
        source: &impl DataSource,
    ) -> Result<Vec<(PolicyName, Self)>> {
        if sources.is_empty() {
            let policy = source.resolve_policy(context.required_database()?, context.retention_policy)?;
            return Ok(vec![(policy, Self::all())]);
        }
        let mut groups: Vec<(PolicyName, Self)> = Vec::new();
        for from_source in sources {
            let Source::Measurement(measurement) = from_source else {
                bail!("invalid measurement");
            };
            let policy = resolve_policy(source, measurement)?;
            let at = match groups.iter().position(|(existing, _)| *existing == policy) {
                Some(at) => at,
                None => {
                    groups.push((policy, Self::default()));
                    groups.len() - 1
                }
            };
            groups[at].1.add(measurement)?;
        }
        Ok(groups)
    }

    fn add(&mut self, measurement: &Measurement) -> Result<()> {
        match &measurement.name {
            MeasurementName::Name(name) if !name.is_empty() => self.exact.push(name.as_bytes().to_vec()),
            MeasurementName::Regex(regex) => {
                self.patterns.push(regex_filter(regex, TagFilter::MEASUREMENT.into(), false))
            }
            _ => bail!("invalid measurement"),
        }
        Ok(())
    }

    /// Returns a series filter that selects the same measurements.
    fn by_name(&self) -> Option<TagFilter> {
        let exact =
            self.exact.iter().map(|name| value_filter(name.clone(), TagFilter::MEASUREMENT.into(), false));
        (!self.matches_all).then(|| TagFilter::any(exact.chain(self.patterns.iter().cloned())))
    }

    /// Returns the selected names, or `None` for all measurements. Regexes are resolved with a schema query.
    async fn resolve(
        &self,
        source: &impl DataSource,
        policy: &PolicyName,
        context: &ShowContext<'_>,
    ) -> Result<Option<Vec<Vec<u8>>>> {
        if self.matches_all {
            return Ok(None);
        }
        if self.patterns.is_empty() {
            let mut exact = self.exact.clone();
            exact.sort_unstable();
            exact.dedup();
            return Ok(Some(exact));
        }
        measurements(source, policy, self, context).await.map(Some)
    }
}

/// A WHERE clause split into a time range and the remaining condition.
#[derive(Debug, Default)]
pub struct Condition {
    /// The non-time part.
    pub expr: Option<Expr>,
    pub time: Option<TimeRange>,
}

impl Condition {
    pub(crate) fn new(condition: Option<&Expr>, context: &ShowContext<'_>) -> Result<Self> {
        let condition = Self::split(condition, context)?;
        // An invalid series filter is rejected even if there are no series.
        if let Some(expr) = &condition.expr {
            tag_filter(expr, &|_| false)?;
        }
        Ok(condition)
    }

    /// Splits a WHERE clause without validating it. That of a delete may name fields, which the caller
    /// rejects later with a clearer error.
    pub fn split(condition: Option<&Expr>, context: &ShowContext<'_>) -> Result<Self> {
        let (expr, bounds) = condition::split(condition, TimeContext { now: context.now, zone: None })?;
        let time = (bounds.min.is_some() || bounds.max.is_some()).then(|| {
            let all = TimeRange::ALL;
            TimeRange::new(
                bounds.min.map_or(all.start, |min| min.max(all.start)),
                bounds.max.map_or(all.end, |max| max.saturating_add(1).min(all.end)),
            )
        });
        Ok(Self { expr, time })
    }

    pub fn time(&self) -> TimeRange {
        self.time.unwrap_or(TimeRange::ALL)
    }
}

async fn query_schema(
    source: &impl DataSource,
    policy: &PolicyName,
    context: &ShowContext<'_>,
    measurements: Option<Vec<Vec<u8>>>,
    time: TimeRange,
    series: Option<TagFilter>,
    kind: SchemaQueryKind,
    limit: u64,
) -> Result<Option<SchemaQueryReply>> {
    if measurements.as_ref().is_some_and(Vec::is_empty) || time.is_empty() {
        return Ok(None);
    }
    let budget_bytes = context.budget_bytes;
    let query = SchemaQuery { shards: Vec::new(), measurements, time, series, kind, limit, budget_bytes };
    Ok(merge_schema_replies(source.query_schema(policy, &query).await?, context.yield_budget).await)
}

pub(super) fn unexpected_reply<T>() -> Result<T> {
    debug_assert!(false, "BUG: schema reply does not match the query kind");
    Err(QueryError::statement("BUG: schema reply does not match the query kind"))
}

pub async fn measurements(
    source: &impl DataSource,
    policy: &PolicyName,
    names: &MeasurementFilter,
    context: &ShowContext<'_>,
) -> Result<Vec<Vec<u8>>> {
    first_measurements(source, policy, names, 0, context).await
}

/// Returns sorted measurement names. If `count_max` is not 0, it may omit all but the first `count_max`.
pub(super) async fn first_measurements(
    source: &impl DataSource,
    policy: &PolicyName,
    names: &MeasurementFilter,
    count_max: u64,
    context: &ShowContext<'_>,
) -> Result<Vec<Vec<u8>>> {
    let kind = SchemaQueryKind::Measurements;
    match query_schema(source, policy, context, None, TimeRange::ALL, names.by_name(), kind, count_max)
        .await?
    {
        None => Ok(Vec::new()),
        Some(SchemaQueryReply::Measurements(names)) => Ok(names),
        Some(_) => unexpected_reply(),
    }
}

pub async fn schema(
    source: &impl DataSource,
    policy: &PolicyName,
    names: &MeasurementFilter,
    time: TimeRange,
    context: &ShowContext<'_>,
) -> Result<Vec<MeasurementSchema>> {
    let measurements = names.resolve(source, policy, context).await?;
    match query_schema(source, policy, context, measurements, time, None, SchemaQueryKind::Schema, 0).await? {
        None => Ok(Vec::new()),
        Some(SchemaQueryReply::Schema(schemas)) => Ok(schemas),
        Some(_) => unexpected_reply(),
    }
}

/// Returns each measurement with the tag keys of those of its series that match a condition.
pub(super) async fn tag_keys(
    source: &impl DataSource,
    policy: &PolicyName,
    names: &MeasurementFilter,
    condition: &Condition,
    context: &ShowContext<'_>,
) -> Result<Vec<(Vec<u8>, Vec<Vec<u8>>)>> {
    let mut keys = Vec::new();
    for query in queries(source, policy, names, condition, &SchemaQueryKind::Schema, 0, context).await? {
        match merge_schema_replies(source.query_schema(policy, &query).await?, context.yield_budget).await {
            None => {}
            Some(SchemaQueryReply::Schema(schemas)) => {
                keys.extend(schemas.into_iter().map(|schema| (schema.measurement, schema.tag_keys)));
            }
            Some(_) => return unexpected_reply(),
        }
    }
    Ok(keys)
}

/// Returns each distinct series filter for `condition`, with the measurements it applies to (`None` means
/// all). Filters can differ because a name may be a field in one measurement and a tag in another.
async fn series_filters(
    source: &impl DataSource,
    policy: &PolicyName,
    names: &MeasurementFilter,
    condition: &Condition,
    context: &ShowContext<'_>,
) -> Result<Vec<(Option<TagFilter>, Option<Vec<Vec<u8>>>)>> {
    let Some(expr) = &condition.expr else {
        return Ok(vec![(None, names.resolve(source, policy, context).await?)]);
    };
    // The measurements by those names in the condition that are fields in them.
    let (compared, mut groups) = (crate::tag_filter::names(expr), BTreeMap::<Vec<&str>, Vec<_>>::new());
    for schema in schema(source, policy, names, TimeRange::ALL, context).await? {
        let is_field = |name: &&str| {
            schema.fields.iter().any(|(field, _)| field == name.as_bytes())
                && !schema.tag_keys.iter().any(|tag| tag == name.as_bytes())
        };
        groups
            .entry(compared.iter().copied().filter(is_field).collect())
            .or_default()
            .push(schema.measurement);
        context.yield_budget.consume(ROW_NS).await;
    }
    let filters = groups.into_iter().map(|(fields, measurements)| {
        Ok((Some(tag_filter(expr, &|name| fields.contains(&name))?), Some(measurements)))
    });
    filters.collect()
}

/// Returns the filter for a condition that tests only the listed tag. That needs no schema, because a
/// measurement in which the name is a field has no values to list.
fn listed_tag_filter(condition: &Condition, kind: &SchemaQueryKind) -> Option<TagFilter> {
    let SchemaQueryKind::TagValues { keys } = kind else { return None };
    let (Some(expr), [key]) = (&condition.expr, keys.as_slice()) else { return None };
    let tests_only_key = crate::tag_filter::names(expr).iter().all(|name| name.as_bytes() == key);
    // `IN` is an error for a field, which only the schema reveals.
    (tests_only_key && tag_filter(expr, &|_| true).is_ok()).then(|| tag_filter(expr, &|_| false).ok())?
}

/// Returns the queries that together cover the series that match a condition.
pub(super) async fn queries(
    source: &impl DataSource,
    policy: &PolicyName,
    names: &MeasurementFilter,
    condition: &Condition,
    kind: &SchemaQueryKind,
    limit: u64,
    context: &ShowContext<'_>,
) -> Result<Vec<SchemaQuery>> {
    let (mut queries, time, budget_bytes) = (Vec::new(), condition.time(), context.budget_bytes);
    let filters = match listed_tag_filter(condition, kind) {
        Some(filter) => vec![(Some(filter), names.resolve(source, policy, context).await?)],
        None => series_filters(source, policy, names, condition, context).await?,
    };
    for (series, measurements) in filters {
        if !time.is_empty() && measurements.as_ref().is_none_or(|names| !names.is_empty()) {
            let (shards, kind) = (Vec::new(), kind.clone());
            queries.push(SchemaQuery { shards, measurements, time, series, kind, limit, budget_bytes });
        }
    }
    Ok(queries)
}

/// Returns the cost of scanning the whole retention policy. Each series is counted once per shard.
pub(crate) async fn cost(
    source: &impl DataSource,
    policy: &PolicyName,
    context: &ShowContext<'_>,
) -> Result<ScanCost> {
    match query_schema(source, policy, context, None, TimeRange::ALL, None, SchemaQueryKind::Cost, 0).await? {
        None => Ok(ScanCost::default()),
        Some(SchemaQueryReply::Cost(cost)) => Ok(cost),
        Some(_) => unexpected_reply(),
    }
}
