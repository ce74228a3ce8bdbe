//! Removes the measurements in which a SELECT's condition selects no series.
//!
//! InfluxDB checks the argument type of a function when it opens a series, so `mean(string_field)` is an
//! error only if a series is selected. The lookups here cost a round trip each, so they run only after such
//! an error.

use tidemark_engine::scan::request::{CatalogKind, CatalogReply, CatalogRequest};

use super::rewrite::{Resolved, ResolvedSource, time_range};
use super::where_clause::{split_condition, typed};
use crate::control::Control;
use crate::error::Result;
use crate::source::DataSource;

/// Removes the measurements without a selected series from a query and its subqueries.
pub async fn prune_sources<D: DataSource>(
    source: &D,
    resolved: &mut Resolved,
    control: &Control,
) -> Result<()> {
    let compiled = &resolved.compiled;
    let condition = compiled.condition.as_deref().map(|condition| typed(condition, &resolved.sources));
    for mut from in std::mem::take(&mut resolved.sources) {
        control.between_steps().await?;
        match (&mut from, &condition) {
            // Boxed, because subqueries nest.
            (ResolvedSource::Subquery(inner), _) => Box::pin(prune_sources(source, inner, control)).await?,
            (ResolvedSource::Measurement(_), None) => {}
            (ResolvedSource::Measurement(at), Some(condition)) => {
                let request = CatalogRequest {
                    shards: Vec::new(),
                    measurements: Some(vec![at.schema.measurement.clone()]),
                    time: time_range(compiled.start, compiled.end),
                    series: split_condition(condition, at)?.0,
                    what: CatalogKind::Series,
                    limit: 1,
                    budget_bytes: control.limits().budget_bytes,
                };
                let replies = source.catalog(&at.place, &request).await?;
                if replies.iter().all(|reply| matches!(reply, CatalogReply::Series(keys) if keys.is_empty()))
                {
                    continue;
                }
            }
        }
        resolved.sources.push(from);
    }
    Ok(())
}
