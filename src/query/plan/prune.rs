//! Removes the measurements in which a SELECT's condition selects no series.
//!
//! InfluxDB checks the argument type of a function when it opens a series, so `mean(string_field)` is an
//! error only if a series is selected. Finding that out costs a round trip per measurement, so pruning runs
//! only after planning has failed with a type error. The query is then planned again.

use tidemark_engine::scan::request::{SchemaQuery, SchemaQueryKind, SchemaQueryReply};

use super::rewrite::{ResolvedSelect, ResolvedSource, time_range};
use super::where_clause::{split_condition, with_field_types};
use crate::context::QueryContext;
use crate::error::Result;
use crate::source::DataSource;

/// Removes the measurements without a selected series from a query and its subqueries.
pub(crate) async fn prune_sources<D: DataSource>(
    source: &D,
    resolved: &mut ResolvedSelect,
    context: &QueryContext,
) -> Result<()> {
    // The parts of such a query have their own conditions and time ranges, so its type errors always count.
    if resolved.is_combined() {
        return Ok(());
    }
    let compiled = &resolved.compiled;
    let condition =
        compiled.condition.as_deref().map(|condition| with_field_types(condition, &resolved.sources));
    for mut query_source in std::mem::take(&mut resolved.sources) {
        context.yield_if_due().await?;
        match (&query_source, &condition) {
            // Boxed, because subqueries nest.
            (ResolvedSource::Subquery(inner), _) => {
                let mut pruned = ResolvedSelect::clone(inner);
                Box::pin(prune_sources(source, &mut pruned, context)).await?;
                query_source = ResolvedSource::subquery(pruned);
            }
            (ResolvedSource::Measurement(_), None) => {}
            (ResolvedSource::Measurement(measurement), Some(condition)) => {
                let request = SchemaQuery {
                    shards: Vec::new(),
                    measurements: Some(vec![measurement.schema.measurement.clone()]),
                    time: time_range(compiled.start, compiled.end),
                    series: split_condition(condition, measurement)?.0,
                    kind: SchemaQueryKind::Series,
                    limit: 1,
                    budget_bytes: context.limits().budget_bytes,
                };
                let replies = source.query_schema(&measurement.policy, &request).await?;
                if replies
                    .iter()
                    .all(|reply| matches!(reply, SchemaQueryReply::Series(keys) if keys.is_empty()))
                {
                    continue;
                }
            }
        }
        resolved.sources.push(query_source);
    }
    Ok(())
}
