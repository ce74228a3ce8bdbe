//! SHOW … CARDINALITY.
//!
//! Without EXACT, FROM, WHERE, GROUP BY, LIMIT or OFFSET, series and measurements are counted over the whole
//! database and returned as one number. All other forms count per measurement and GROUP BY tag set within one
//! retention policy.
//!
//! Counts are exact. They are taken from a sorted [`Listing`], so their memory does not depend on them.

use std::collections::BTreeSet;

use tidemark_engine::scan::page::{ItemKind, ItemOrder};
use tidemark_engine::task::sort::{drop_gradually, union};
use tidemark_influxql::ast::{CardinalitySubject, Dimension, Expr, ShowCardinality};
use tidemark_model::{TimeRange, series_key};

use super::ShowContext;
use super::group_counts::{CountSender, Counted, count_groups, count_series};
use super::listing::Listing;
use super::schema::{self, Condition, MeasurementFilter};
use super::tags::keys_matching;
use crate::error::{QueryError, Result, bail};
use crate::result::ResultSink;
use crate::source::merge_schema::merge_schemas;
use crate::source::{DataSource, PolicyName};
use crate::tag_filter::reject_compared_names;

pub async fn cardinality(
    statement: &ShowCardinality,
    context: &ShowContext<'_>,
    source: &impl DataSource,
    sink: &mut dyn ResultSink,
) -> Result<()> {
    let has_clause = !statement.sources.is_empty()
        || statement.condition.is_some()
        || !statement.dimensions.is_empty()
        || statement.limit > 0
        || statement.offset > 0;
    let is_estimate = !statement.exact
        && !has_clause
        && matches!(statement.subject, CardinalitySubject::Series | CardinalitySubject::Measurement);
    if statement.condition.as_ref().is_some_and(Expr::mentions_time) {
        let statement_name = match &statement.subject {
            CardinalitySubject::Series => "SHOW SERIES EXACT CARDINALITY",
            CardinalitySubject::Measurement => "SHOW MEASUREMENT EXACT CARDINALITY",
            CardinalitySubject::TagKey => "SHOW TAG KEY EXACT CARDINALITY",
            CardinalitySubject::TagValues(_) => "SHOW TAG VALUES EXACT CARDINALITY",
            CardinalitySubject::FieldKey => "SHOW FIELD KEY CARDINALITY",
        };
        bail!("{statement_name} doesn't support time in WHERE clause");
    }
    if !is_estimate {
        return count_by_group(statement, context, source, sink).await;
    }
    // A database that does not exist has nothing to count.
    let policies = source.policies(context.required_database()?).unwrap_or_default();
    let scope = Vec::from_iter(policies.into_iter().map(|policy| (policy, MeasurementFilter::all())));
    let count = match statement.subject {
        CardinalitySubject::Measurement => count_measurements(&scope, context, source).await?,
        _ => count_all_series(&scope, context, source).await?,
    };
    sink.series(count_series(b"", "cardinality estimation", count)).await
}

/// Counts the measurements by their names, or by their series if the names do not fit in memory.
async fn count_measurements(
    scope: &[(PolicyName, MeasurementFilter)],
    context: &ShowContext<'_>,
    source: &impl DataSource,
) -> Result<u64> {
    let mut distinct = Vec::new();
    for (policy, all) in scope {
        match schema::measurements(source, policy, all, context).await {
            Err(QueryError::MemoryLimitExceeded { .. }) => {
                return count_measurements_of_series(scope, context, source).await;
            }
            names => distinct = union(distinct, names?, context.yield_budget).await,
        }
    }
    let count = distinct.len() as u64;
    drop_gradually(distinct, context.yield_budget).await;
    Ok(count)
}

/// If the keys do not fit in memory, and a node of an earlier release prevents reading them in pages, a
/// series counts once for each core that has it.
pub(super) async fn count_all_series(
    scope: &[(PolicyName, MeasurementFilter)],
    context: &ShowContext<'_>,
    source: &impl DataSource,
) -> Result<u64> {
    // Cores return keys in this order, so they need no sorting.
    let kind = ItemKind::Series(ItemOrder::Bytes);
    let exact = match Listing::open(source, context, scope, &Condition::default(), kind, 0).await {
        Ok(series) => series.count().await,
        Err(error) => Err(error),
    };
    let Err(QueryError::MemoryLimitExceeded { .. }) = exact else { return exact };
    let mut count = 0;
    for (policy, _) in scope {
        count += schema::cost(source, policy, context).await?.series;
    }
    Ok(count)
}

async fn count_measurements_of_series(
    scope: &[(PolicyName, MeasurementFilter)],
    context: &ShowContext<'_>,
    source: &impl DataSource,
) -> Result<u64> {
    let kind = ItemKind::Series(ItemOrder::Tags);
    let mut series = Listing::open(source, context, scope, &Condition::default(), kind, 0).await?;
    let (mut count, mut previous) = (0, Vec::new());
    while let Some(name) = series.next().await?.map(series_key::measurement_escaped) {
        count += u64::from(name != previous);
        name.clone_into(&mut previous);
    }
    series.close().await;
    Ok(count)
}

async fn count_by_group(
    statement: &ShowCardinality,
    context: &ShowContext<'_>,
    source: &impl DataSource,
    sink: &mut dyn ResultSink,
) -> Result<()> {
    let condition = Condition::new(statement.condition.as_ref(), context)?;
    condition.expr.iter().try_for_each(reject_compared_names)?;
    let scope = MeasurementFilter::by_policy(&statement.sources, context, source)?;
    let needs_schema = statement.subject == CardinalitySubject::FieldKey
        || statement.dimensions.iter().any(|dimension| !matches!(dimension.expr, Expr::VarRef(_)));
    let (mut keys, mut schemas) = (BTreeSet::new(), Vec::new());
    for (policy, names) in &scope {
        if let CardinalitySubject::TagValues(key_match) = &statement.subject {
            keys.extend(keys_matching(key_match, source, policy, names, context).await?);
        }
        if needs_schema {
            merge_schemas(
                &mut schemas,
                schema::schema(source, policy, names, TimeRange::ALL, context).await?,
            );
        }
    }
    let all_tags = schemas.iter().flat_map(|schema| &schema.tag_keys).map(Vec::as_slice).collect();
    let (keys, dimensions) = (Vec::from_iter(keys), dimensions(&statement.dimensions, &all_tags)?);
    // Each result series has a single row, so any OFFSET skips the whole result.
    if statement.offset > 0 {
        return Ok(());
    }
    let open = |kind| Listing::open(source, context, &scope, &condition, kind, 0);
    let mut counts = CountSender::new(sink, &dimensions);
    let counted = match statement.subject {
        // The tag index has the values in order, so they need no tallies.
        CardinalitySubject::TagValues(_) if dimensions.is_empty() => {
            let mut values = open(ItemKind::TagValues { keys, merges_keys: true }).await?;
            while let Some(item) = values.next().await? {
                counts.add(item, 1).await?;
            }
            values.close().await;
            return counts.flush().await;
        }
        CardinalitySubject::TagValues(_) => Counted::TagValues(&keys),
        CardinalitySubject::Series => Counted::Series,
        CardinalitySubject::Measurement => Counted::Measurements,
        CardinalitySubject::TagKey => Counted::TagKeys,
        CardinalitySubject::FieldKey => Counted::Fields(&schemas),
    };
    let mut series = open(ItemKind::Series(ItemOrder::Tags)).await?;
    count_groups(source, context, &mut series, &counted, &mut counts).await?;
    series.close().await;
    counts.flush().await
}

/// Returns the sorted tag keys of a GROUP BY clause.
fn dimensions(dimensions: &[Dimension], all_tags: &BTreeSet<&[u8]>) -> Result<Vec<Vec<u8>>> {
    let mut tags: BTreeSet<Vec<u8>> = BTreeSet::new();
    for dimension in dimensions {
        match &dimension.expr {
            Expr::VarRef(var) => {
                tags.insert(var.name.as_bytes().to_vec());
            }
            Expr::Wildcard(_) => tags.extend(all_tags.iter().map(|tag| tag.to_vec())),
            Expr::Regex(regex) => {
                let regex = regex.compile()?;
                tags.extend(all_tags.iter().filter(|tag| regex.is_match(tag)).map(|tag| tag.to_vec()));
            }
            _ => bail!("only time and tag dimensions allowed"),
        }
    }
    Ok(tags.into_iter().collect())
}
