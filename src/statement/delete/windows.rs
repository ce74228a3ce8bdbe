//! Finds the time range that shares continuous query windows with a delete.

use tidemark_engine::model::TimeRange;
use tidemark_influxql::ast::{Expr, SelectStatement, Source, Statement};
use tidemark_influxql::parse_statement;
use tidemark_meta::ClusterMeta;
use tidemark_query::plan::compile::compile;

/// The most windows that a late point recomputes for a function such as `moving_average`.
pub(crate) const DEPENDENT_WINDOWS_MAX: u64 = 1_000;

/// Returns a range that contains every late point whose recomputation could read points in `deleted`.
pub(super) fn range_near(meta: &ClusterMeta, deleted: TimeRange, now: i64) -> TimeRange {
    let queries = meta.databases.iter().flat_map(|database| &database.continuous_queries);
    let reach = queries.filter_map(|info| reach(&info.query, now)).fold(0, i64::max);
    TimeRange::new(deleted.start.saturating_sub(reach), deleted.end.saturating_add(reach))
}

/// Returns an upper bound on the time between a late point and any point that its recomputation reads.
fn reach(query: &str, now: i64) -> Option<i64> {
    let Statement::CreateContinuousQuery(create) = parse_statement(query).ok()? else { return None };
    let interval = compile(&create.select, now).ok()?.interval?.every;
    let dependent = if may_read_other_windows(&create.select) { DEPENDENT_WINDOWS_MAX } else { 0 };
    // One window is the point's own, and one allows for daylight saving time.
    Some(interval.saturating_mul(dependent as i64 + 2))
}

/// Returns whether `select` has a subquery, or applies a function to an aggregate.
fn may_read_other_windows(select: &SelectStatement) -> bool {
    let mut is_nested = select.sources.iter().any(|source| matches!(source, Source::Subquery(_)));
    for field in select.fields.iter() {
        field.expr.walk(&mut |expr| {
            is_nested |= matches!(expr, Expr::Call(call) if matches!(call.args.first(), Some(Expr::Call(_))));
        });
    }
    is_nested
}
