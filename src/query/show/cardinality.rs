//! SHOW … CARDINALITY.
//!
//! Without EXACT, FROM, WHERE, GROUP BY, LIMIT or OFFSET, series and measurements are counted over the whole
//! database and returned as one number. All other forms count per measurement and GROUP BY tag set within one
//! retention policy.

use std::collections::{BTreeMap, BTreeSet};

use tidemark_engine::task::sort::{drop_gradually, union};
use tidemark_influxql::ast::{CardinalitySubject, Dimension, Expr, ShowCardinality};
use tidemark_model::{TimeRange, series_key};

use super::schema::{self, Condition, MeasurementFilter};
use super::tags::keys_matching;
use super::{ROW_NS, ShowContext};
use crate::error::{QueryError, Result, bail};
use crate::result::{Cell, ChunkSplit, ResultSink, Series};
use crate::source::DataSource;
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
    if is_estimate {
        let count = estimate(statement, context, source).await?;
        return sink.series(count_series(b"", Vec::new(), "cardinality estimation", count)).await;
    }
    let groups = distinct_by_group(statement, context, source).await?;
    // Each result series has a single row, so any OFFSET skips the whole result.
    if statement.offset > 0 {
        return Ok(());
    }
    for ((measurement, tags), items) in groups {
        if !items.is_empty() {
            sink.series(count_series(&measurement, tags, "count", items.len() as u64)).await?;
        }
        drop_gradually(items, context.yield_budget).await;
    }
    Ok(())
}

fn count_series(name: &[u8], tags: Vec<(Vec<u8>, Vec<u8>)>, column: &str, count: u64) -> Series {
    let count = Cell::Integer(i64::try_from(count).unwrap_or(i64::MAX));
    Series { tags, split: ChunkSplit::Rows, ..Series::from_rows(name, &[column], vec![vec![count]]) }
}

/// Returns the number of series or measurements in the database. The count is exact unless a retention
/// policy's series keys exceed the query's memory limit. That policy then contributes the sum of its shards'
/// series counts, which counts a series once per shard.
async fn estimate(
    statement: &ShowCardinality,
    context: &ShowContext<'_>,
    source: &impl DataSource,
) -> Result<u64> {
    // A database that does not exist has nothing to count.
    let Ok(policies) = source.policies(context.required_database()?) else { return Ok(0) };
    let mut distinct = Vec::new();
    let mut estimated = 0;
    for policy in policies {
        if statement.subject == CardinalitySubject::Measurement {
            let names = schema::measurements(source, &policy, &MeasurementFilter::all(), context).await?;
            distinct = union(distinct, names, context.yield_budget).await;
            continue;
        }
        match schema::series(source, &policy, &MeasurementFilter::all(), &Condition::default(), 0, context)
            .await
        {
            Ok(keys) => {
                distinct = union(distinct, keys, context.yield_budget).await;
            }
            Err(QueryError::MemoryLimitExceeded { .. }) => {
                estimated += schema::cost(source, &policy, context).await?.series;
            }
            Err(error) => return Err(error),
        }
    }
    let count = distinct.len() as u64;
    drop_gradually(distinct, context.yield_budget).await;
    Ok(count + estimated)
}

/// A measurement name and a tag set. The name is empty when measurements are being counted.
type Group = (Vec<u8>, Vec<(Vec<u8>, Vec<u8>)>);

/// Returns, for each group, the distinct items being counted: series keys, measurement names, tag keys, tag
/// values or field keys.
async fn distinct_by_group(
    statement: &ShowCardinality,
    context: &ShowContext<'_>,
    source: &impl DataSource,
) -> Result<BTreeMap<Group, BTreeSet<Vec<u8>>>> {
    let condition = Condition::new(statement.condition.as_ref(), context)?;
    condition.expr.iter().try_for_each(reject_compared_names)?;
    let mut groups: BTreeMap<Group, BTreeSet<Vec<u8>>> = BTreeMap::new();
    for (policy, names) in MeasurementFilter::by_policy(&statement.sources, context, source)? {
        let selected_keys = match &statement.subject {
            CardinalitySubject::TagValues(keys) => {
                keys_matching(keys, source, &policy, &names, context).await?
            }
            _ => Vec::new(),
        };
        let needs_schema =
            statement.subject == CardinalitySubject::FieldKey || !statement.dimensions.is_empty();
        let schemas = match needs_schema {
            true => schema::schema(source, &policy, &names, TimeRange::ALL, context).await?,
            false => Vec::new(),
        };
        let all_tags: BTreeSet<&[u8]> =
            schemas.iter().flat_map(|schema| &schema.tag_keys).map(Vec::as_slice).collect();
        let grouping = dimensions(&statement.dimensions, &all_tags)?;
        for key in schema::series(source, &policy, &names, &condition, 0, context).await? {
            let measurement = series_key::measurement(&key).into_owned();
            let tags = grouping
                .iter()
                .map(|tag| (tag.clone(), series_key::tag_value(&key, tag).unwrap_or_default().into_owned()))
                .collect();
            let name = if statement.subject == CardinalitySubject::Measurement {
                Vec::new()
            } else {
                measurement.clone()
            };
            context.yield_budget.consume(ROW_NS).await;
            let items = groups.entry((name, tags)).or_default();
            match &statement.subject {
                CardinalitySubject::Series => {
                    items.insert(key);
                }
                CardinalitySubject::Measurement => {
                    items.insert(measurement);
                }
                CardinalitySubject::TagKey => {
                    items.extend(series_key::tags(&key).map(|(tag, _)| tag.into_owned()))
                }
                CardinalitySubject::TagValues(_) => items.extend(
                    series_key::tags(&key)
                        .filter(|(tag, _)| selected_keys.iter().any(|key| key == tag.as_ref()))
                        .map(|(_, value)| value.into_owned()),
                ),
                CardinalitySubject::FieldKey => {
                    let schema = schemas.iter().find(|schema| schema.measurement == measurement);
                    items.extend(
                        schema.into_iter().flat_map(|schema| &schema.fields).map(|(name, _)| name.clone()),
                    );
                }
            }
        }
    }
    Ok(groups)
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
