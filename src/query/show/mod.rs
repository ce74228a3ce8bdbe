//! SHOW statements, which read the schema from the cores or read the cluster metadata.
//!
//! Series names, columns and errors match InfluxDB 1.8. SHOW SERIES, SHOW FIELD KEYS and the cardinality
//! statements cover one retention policy (the one in the FROM clause, or the default). SHOW MEASUREMENTS,
//! SHOW TAG KEYS and SHOW TAG VALUES cover the whole database by default.

pub mod active_series;
pub mod cardinality;
mod context;
#[cfg(any(test, feature = "sim"))]
pub mod fixture;
mod group_counts;
mod listing;
mod measurement_condition;
pub mod meta;
mod rows;
pub mod schema;
pub mod tags;
pub mod usage;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use tidemark_engine::scan::page::{ItemKind, ItemOrder};
use tidemark_engine::task::sort::{drop_gradually, sorted};
use tidemark_engine::task::yield_budget::YieldBudget;
use tidemark_influxql::ast::{Expr, NameOrAll, ShowFieldKeys, ShowMeasurements, ShowOn, ShowSeries, Source};
use tidemark_meta::{ClusterMeta, Privilege, UserInfo};
use tidemark_model::TimeRange;

use super::error::{QueryError, Result, bail};
use super::result::{Cell, ChunkSplit, ResultSink};
use super::source::DataSource;
use context::ROW_NS;
pub use context::ShowContext;
use listing::Listing;
use measurement_condition::measurements_where;
use rows::{Page, RowSender};
use schema::{Condition, MeasurementFilter};

/// Sends the rows that fall within `page`, in chunks. Sends nothing if there are none.
async fn send_page(
    sink: &mut dyn ResultSink,
    yield_budget: &YieldBudget,
    split: ChunkSplit,
    name: &[u8],
    columns: &[&str],
    rows: impl Iterator<Item = Vec<Cell>>,
    page: Page,
) -> Result<()> {
    let (mut rows, mut sender) = (rows, RowSender::new(name, columns, split, page));
    while !sender.is_full()
        && let Some(row) = rows.next()
    {
        sender.push(row, sink).await?;
        yield_budget.consume(ROW_NS).await;
    }
    sender.flush(sink).await?;
    drop_gradually(rows, yield_budget).await;
    Ok(())
}

pub async fn series(
    statement: &ShowSeries,
    context: &ShowContext<'_>,
    source: &impl DataSource,
    sink: &mut dyn ResultSink,
) -> Result<()> {
    let condition = Condition::new(statement.condition.as_ref(), context)?;
    let page = Page { limit: statement.limit, offset: statement.offset };
    // As in InfluxDB, series are sorted by unescaped measurement and tags, or by escaped series key if the
    // condition has a time range.
    let kind = ItemKind::Series(if condition.time.is_some() { ItemOrder::Bytes } else { ItemOrder::Tags });
    let mut scope = Vec::new();
    for (policy, names) in MeasurementFilter::by_policy(&statement.sources, context, source)? {
        // InfluxDB's index is per database. Without a time range, it lists the series of all retention
        // policies, provided that the requested one has a shard.
        let policies = match condition.time {
            Some(_) => vec![policy],
            None if source.group_ranges(&policy, TimeRange::ALL).is_empty() => Vec::new(),
            None => source.policies(&policy.database)?,
        };
        scope.extend(policies.into_iter().map(|policy| (policy, names.clone())));
    }
    let mut keys = Listing::open(source, context, &scope, &condition, kind, page.rows_needed()).await?;
    let mut sender = RowSender::new(b"", &["key"], ChunkSplit::Rows, page);
    while !sender.is_full()
        && let Some(key) = keys.next().await?
    {
        sender.push(vec![Cell::String(key.to_vec())], sink).await?;
    }
    keys.close().await;
    sender.flush(sink).await
}

/// Replaces the advice of a memory error, which is meant for SELECT. Most SHOW statements take no time range.
pub fn with_listing_advice(error: QueryError) -> QueryError {
    let QueryError::MemoryLimitExceeded { requested, max } = error else { return error };
    QueryError::statement(format!(
        "query needs {requested} bytes of memory, {max} are allowed: select fewer measurements or series, or \
         raise [engine] memory"
    ))
}

pub async fn field_keys(
    statement: &ShowFieldKeys,
    context: &ShowContext<'_>,
    source: &impl DataSource,
    sink: &mut dyn ResultSink,
) -> Result<()> {
    let mut fields: BTreeMap<Vec<u8>, BTreeSet<_>> = BTreeMap::new();
    for (policy, names) in MeasurementFilter::by_policy(&statement.sources, context, source)? {
        for schema in schema::schema(source, &policy, &names, TimeRange::ALL, context).await? {
            // A field with several types is listed once per type, sorted by type name.
            let named = schema.fields.into_iter().map(|(field, kind)| (field, kind.name()));
            fields.entry(schema.measurement).or_default().extend(named);
        }
    }
    for (measurement, fields) in fields {
        let row = |(name, kind): (Vec<u8>, &'static str)| vec![Cell::String(name), Cell::text(kind)];
        let columns = ["fieldKey", "fieldType"];
        let page = Page { limit: statement.limit, offset: statement.offset };
        let rows = fields.into_iter().map(row);
        send_page(sink, context.yield_budget, ChunkSplit::Rows, &measurement, &columns, rows, page).await?;
    }
    Ok(())
}

/// Executes SHOW MEASUREMENTS. `meta` and `user` restrict `ON *.*` to the databases that the user may read.
pub async fn measurements(
    statement: &ShowMeasurements,
    context: &ShowContext<'_>,
    source: &impl DataSource,
    meta: &ClusterMeta,
    user: Option<&UserInfo>,
    sink: &mut dyn ResultSink,
) -> Result<()> {
    if statement.condition.as_ref().is_some_and(Expr::mentions_time) {
        bail!("SHOW MEASUREMENTS doesn't support time in WHERE clause");
    }
    let (scope, has_policy_columns) = scope(statement, context, meta, user)?;
    let sources: Vec<Source> = statement.source.iter().cloned().map(Source::Measurement).collect();
    let names = MeasurementFilter::new(&sources)?;
    let page = Page { limit: statement.limit, offset: statement.offset };
    let count_max = if statement.condition.is_none() { page.rows_needed() } else { 0 };
    let mut rows = Vec::new();
    for (database, retention_policy) in scope {
        let policies = match &retention_policy {
            Some(policy) => vec![source.resolve_policy(&database, policy)?],
            None => source.policies(&database)?,
        };
        let matching = match &statement.condition {
            Some(condition) => Some(measurements_where(condition, &names, source, &policies, context).await?),
            None => None,
        };
        for policy in policies {
            let found = match &matching {
                // They are known already, unless the result tells the policies apart.
                Some(matching) if !has_policy_columns => matching.iter().cloned().collect(),
                _ => schema::first_measurements(source, &policy, &names, count_max, context).await?,
            };
            for name in found {
                context.yield_budget.consume(ROW_NS).await;
                if matching.as_ref().is_none_or(|matching| matching.contains(&name)) {
                    let location = [&database, &policy.retention_policy];
                    rows.push((name, has_policy_columns.then(|| location.map(|it| it.as_bytes().to_vec()))));
                }
            }
        }
    }
    let rows = sorted(rows, context.yield_budget).await.into_iter();
    let rows = rows.map(|(name, location)| {
        std::iter::once(name).chain(location.into_iter().flatten()).map(Cell::String).collect()
    });
    let columns: &[&str] =
        if has_policy_columns { &["name", "database", "retention policy"] } else { &["name"] };
    send_page(sink, context.yield_budget, ChunkSplit::Never, b"measurements", columns, rows, page).await
}

/// Returns the databases and retention policies to list (`None` means all policies), and whether the result
/// has columns for the database and policy names. A nonexistent database yields an empty list.
fn scope(
    statement: &ShowMeasurements,
    context: &ShowContext<'_>,
    meta: &ClusterMeta,
    user: Option<&UserInfo>,
) -> Result<(Vec<(String, Option<String>)>, bool)> {
    let name = match &statement.on {
        Some(ShowOn { database: NameOrAll::All, retention_policy: Some(NameOrAll::All) }) => {
            let readable = |name: &str| user.is_none_or(|user| user.is_authorized(Privilege::Read, name));
            let databases = meta.databases.iter().filter(|database| readable(&database.name));
            return Ok((databases.map(|database| (database.name.clone(), None)).collect(), true));
        }
        Some(ShowOn { database: NameOrAll::All, .. }) => {
            bail!("query 'SHOW MEASUREMENTS ON *' not supported. use 'ON *.*' or specify a database")
        }
        _ => context.required_database()?,
    };
    if meta.database(name).is_none() {
        return Ok((Vec::new(), false));
    }
    Ok(match statement.on.as_ref().and_then(|on| on.retention_policy.as_ref()) {
        Some(NameOrAll::Name(policy)) => (vec![(name.to_owned(), Some(policy.clone()))], true),
        Some(NameOrAll::All) => (vec![(name.to_owned(), None)], true),
        None => (vec![(name.to_owned(), None)], false),
    })
}
