//! SHOW DATABASE USAGE and SHOW MEASUREMENT USAGE, which list the largest first.
//!
//! `bytes` is the size of the blocks in the files of one replica, as in EXPLAIN ESTIMATE. It excludes the
//! WAL, series keys and tag pages. `cached_points` counts the points that are not in files yet. Both come
//! from the block index of every series, so these statements are too expensive to poll.

use std::cmp::Reverse;

use tidemark_engine::scan::page::{ItemKind, ItemOrder};
use tidemark_engine::scan::request::{ScanCost, SchemaQuery, SchemaQueryKind, SchemaQueryReply};
use tidemark_engine::task::sort::sorted;
use tidemark_meta::ClusterMeta;
use tidemark_model::{TimeRange, series_key};

use super::cardinality::count_all_series;
use super::context::ROW_NS;
use super::listing::Listing;
use super::rows::Page;
use super::schema::{self, Condition, MeasurementFilter, unexpected_reply};
use super::{ShowContext, send_page};
use crate::context::{Limits, QueryContext};
use crate::error::{QueryError, Result};
use crate::exec::read_ahead::ReadAhead;
use crate::result::{Cell, ChunkSplit, ResultSink};
use crate::source::{DataSource, PolicyName};

const ALL_ROWS: Page = Page { limit: 0, offset: 0 };

/// The memory for a measurement, without its name. It is in two lists while they are sorted.
const MEASUREMENT_BYTES: usize = 2 * size_of::<MeasurementRow<'_>>();

/// Ordered by size, and then by series.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Usage {
    bytes: u64,
    series: u64,
    cached_points: u64,
}

impl Usage {
    /// Does not add `cost.series`, which counts a series once for each shard.
    fn add_size(&mut self, cost: &ScanCost) {
        self.bytes = self.bytes.saturating_add(cost.block_bytes);
        self.cached_points = self.cached_points.saturating_add(cost.cached_values);
    }

    fn cells(self) -> [Cell; 3] {
        [self.bytes, self.series, self.cached_points]
            .map(|count| Cell::Integer(count.try_into().unwrap_or(i64::MAX)))
    }
}

/// A measurement's usage, name and retention policy, in the order of the result.
type MeasurementRow<'a> = (Reverse<Usage>, Vec<u8>, &'a str);

/// Executes SHOW DATABASE USAGE. A database that cannot be measured gets nulls and a warning.
pub async fn databases(
    context: &ShowContext<'_>,
    source: &impl DataSource,
    meta: &ClusterMeta,
    may_read: impl Fn(&str) -> bool,
    sink: &mut dyn ResultSink,
) -> Result<()> {
    use QueryError::{Aborted, Killed, Overloaded, Shutdown, Timeout};
    let (mut rows, mut warnings) = (Vec::new(), Vec::new());
    for name in meta.databases.iter().map(|database| database.name.as_str()).filter(|name| may_read(name)) {
        let usage = match database_usage(name, context, source).await {
            Ok(usage) => Some(usage),
            // These concern the whole statement, which starts over if it is overloaded.
            Err(error @ (Aborted | Killed | Overloaded | Shutdown | Timeout)) => return Err(error),
            Err(error) => {
                let error = super::with_listing_advice(error);
                warnings.push(format!("failed to measure database {name:?}: {error}"));
                None
            }
        };
        rows.push((Reverse(usage), name));
        context.yield_budget.consume(ROW_NS).await;
    }
    for warning in warnings {
        sink.message("warning", &warning).await?;
    }
    let rows = sorted(rows, context.yield_budget).await.into_iter().map(|(Reverse(usage), name)| {
        let cells = usage.map_or([Cell::Null, Cell::Null, Cell::Null], Usage::cells);
        std::iter::once(Cell::text(name)).chain(cells).collect()
    });
    let columns = ["database", "bytes", "series", "cached_points"];
    send_page(sink, context.yield_budget, ChunkSplit::Rows, b"", &columns, rows, ALL_ROWS).await
}

/// A series that is in several retention policies counts once, as in SHOW SERIES CARDINALITY.
async fn database_usage(name: &str, context: &ShowContext<'_>, source: &impl DataSource) -> Result<Usage> {
    let (mut usage, mut scope) = (Usage::default(), Vec::new());
    for policy in source.policies(name)? {
        usage.add_size(&schema::cost(source, &policy, context).await?);
        scope.push((policy, MeasurementFilter::all()));
    }
    Ok(Usage { series: count_all_series(&scope, context, source).await?, ..usage })
}

/// Executes SHOW MEASUREMENT USAGE, which has a row for each measurement of each retention policy.
pub async fn measurements(
    context: &ShowContext<'_>,
    source: &impl DataSource,
    sink: &mut dyn ResultSink,
) -> Result<()> {
    let policies = source.policies(context.required_database()?)?;
    let (mut rows, mut charge, mut bytes) = (Vec::<MeasurementRow<'_>>::new(), source.charge(), 0);
    for policy in &policies {
        let first = rows.len();
        let scope = [(policy.clone(), MeasurementFilter::all())];
        // In this order, the series of a measurement are consecutive.
        let kind = ItemKind::Series(ItemOrder::Tags);
        let mut series = Listing::open(source, context, &scope, &Condition::default(), kind, 0).await?;
        while let Some(name) = series.next().await?.map(series_key::measurement) {
            match rows[first..].last_mut() {
                Some((Reverse(usage), last, _)) if **last == *name => usage.series += 1,
                _ => {
                    bytes += (MEASUREMENT_BYTES + name.len()) as u64;
                    charge.cover(bytes)?;
                    let usage = Usage { series: 1, ..Usage::default() };
                    rows.push((Reverse(usage), name.into_owned(), policy.retention_policy.as_str()));
                }
            }
        }
        series.close().await;
        add_sizes(&mut rows[first..], policy, context, source).await?;
    }
    let rows = sorted(rows, context.yield_budget).await.into_iter().map(|(Reverse(usage), name, policy)| {
        [Cell::String(name), Cell::text(policy)].into_iter().chain(usage.cells()).collect()
    });
    let columns = ["measurement", "retention_policy", "bytes", "series", "cached_points"];
    send_page(sink, context.yield_budget, ChunkSplit::Rows, b"", &columns, rows, ALL_ROWS).await
}

/// Measures each measurement with a query of its own. Many of those share a request.
async fn add_sizes(
    rows: &mut [MeasurementRow<'_>],
    policy: &PolicyName,
    context: &ShowContext<'_>,
    source: &impl DataSource,
) -> Result<()> {
    let budget_bytes = context.budget_bytes;
    let query = QueryContext::new(Limits { budget_bytes, ..Limits::default() });
    query.attach(source.charge());
    let mut ahead = ReadAhead::new(source, &query, rows.len());
    for index in 0..rows.len() {
        let replies = ahead.take(index, |at, source| {
            let request = SchemaQuery {
                shards: Vec::new(),
                measurements: Some(vec![rows[at].1.clone()]),
                time: TimeRange::ALL,
                series: None,
                kind: SchemaQueryKind::Cost,
                limit: 0,
                budget_bytes,
            };
            Box::pin(async move { source.query_schema(policy, &request).await })
        });
        for reply in replies.await? {
            let SchemaQueryReply::Cost(cost) = reply else { return unexpected_reply() };
            let (Reverse(usage), ..) = &mut rows[index];
            usage.add_size(&cost);
        }
        context.yield_budget.consume(ROW_NS).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use futures_lite::future::block_on;
    use tidemark_engine::task::yield_budget::YieldBudget;
    use tidemark_meta::Command;

    use super::*;
    use crate::result::CollectingSink;
    use crate::show::fixture::{FakeSource, format_result};

    fn run(
        budget_bytes: u64,
        show: impl AsyncFn(&ShowContext<'_>, &mut CollectingSink) -> Result<()>,
    ) -> String {
        let (yield_budget, mut sink) = (&YieldBudget::new(), CollectingSink::default());
        let context =
            ShowContext { database: "db0", retention_policy: "", now: 0, budget_bytes, yield_budget };
        match block_on(show(&context, &mut sink)) {
            Ok(()) => format!("{}, {} warnings", format_result(&sink), sink.messages.len()),
            Err(error) => format!("error: {error}"),
        }
    }

    #[test]
    fn measurements_are_listed_by_size_also_from_pages() {
        let source = FakeSource::recorded();
        for budget_bytes in [1 << 20, 1_000, 1] {
            assert_eq!(
                run(budget_bytes, async |context, sink| measurements(context, &source, sink).await),
                ": gpu autogen 1100 2 2, cpu autogen 1000 4 5, we ird autogen 900 1 1, \
                 notags autogen 800 1 1, disk autogen 700 1 1, 0 warnings"
            );
        }
    }

    #[test]
    fn measurement_usage_needs_an_existing_database() {
        let source = FakeSource::recorded();
        for (database, expected) in [("", "database name required"), ("no", "database not found: no")] {
            let actual = run(1 << 20, async |context, sink| {
                measurements(&ShowContext { database, ..*context }, &source, sink).await
            });
            assert_eq!(actual, format!("error: {expected}"));
        }
    }

    #[test]
    fn readable_databases_are_listed_although_one_fails() {
        let source = FakeSource::recorded();
        // The source does not know these.
        let mut meta = source.meta.borrow().clone();
        for name in ["broken", "secret"] {
            let create = Command::CreateDatabase { name: name.into(), spec: None, autocreate: true };
            tidemark_meta::apply::apply(&mut meta, &create).expect("failed to create the database");
        }
        let actual = run(1 << 20, async |context, sink| {
            databases(context, &source, &meta, |name| name != "secret", sink).await
        });
        assert_eq!(actual, ": db0 4500 9 10, broken Null Null Null, 1 warnings");
    }
}
