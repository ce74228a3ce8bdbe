//! Decides how each query reads its subqueries, so that it holds few of their rows.
//!
//! Functions that do not depend on the order of their input *fold* it: they take one series of a subquery
//! after the other, and keep a state for each window. Other readers get the rows merged by time.
//!
//! A LIMIT is pushed down, so that subqueries do not fill windows that are never read:
//!
//! - A query that returns each row of a subquery unchanged needs exactly OFFSET + LIMIT rows of each series.
//! - A query with a condition or a function call needs an unknown number of rows. If the subquery's `fill()`
//!   would exceed the limit on windows, the subquery produces only the first rows of each series (a
//!   [`SubqueryRowLimit`]). The query then fails only if it needs more rows.

use tidemark_influxql::ast::Fill;

use super::operators::Operator;
use super::tree::{CallInput, CallNode, Plan, PlannedSource, RowOrder, SubqueryRowLimit};
use crate::compile::Dialect;
use crate::window::{MAX_TIME, MIN_TIME};

/// The number of rows that a prefix has in addition to OFFSET + LIMIT. This covers a day of one-second
/// windows and takes milliseconds to produce.
const SPARE_ROWS: u64 = 128 << 10;
/// Replaces `SPARE_ROWS` for a regrouped subquery. It is smaller because such a subquery buffers the prefixes
/// of all its inner series at once.
const REGROUPED_SPARE_ROWS: u64 = 1 << 10;
/// A prefix has at most `windows_max / PREFIX_DIVISOR` rows. This leaves memory for the copies that the outer
/// query makes of them.
const PREFIX_DIVISOR: u64 = 8;

/// Plans the subqueries at every depth. `windows_max` is the maximum number of windows in a fill.
pub(super) fn plan_subqueries(plan: &mut Plan, dialect: Dialect, windows_max: u64) {
    choose_orders(plan, RowOrder::Listed, dialect, windows_max);
    push_down_limit(plan, windows_max);
}

/// Sets the order in which `plan` reads each subquery. Its own reader accepts `wanted`, or time order.
fn choose_orders(plan: &mut Plan, wanted: RowOrder, dialect: Dialect, windows_max: u64) {
    use RowOrder::{BySeries, Listed, Time};
    let wanted = match plan.operator {
        _ if !plan.reads_subquery() => return,
        Operator::Combine(_) | Operator::Regroup(_) | Operator::Lags(_) => Time,
        Operator::Arrange(_) | Operator::Rank(_) | Operator::Totals(_) => Listed,
        // These clauses must pick the same rows for every reader.
        _ if plan.calls.is_empty() && (plan.limit > 0 || plan.offset > 0 || plan.fill == Fill::Previous) => {
            Listed
        }
        _ if plan.calls.is_empty() => wanted,
        // A fold reads to the end, so it cannot use a prefix.
        _ if plan.subqueries().any(|inner| filled_windows(inner) > Some(windows_max)) => Time,
        _ if plan.calls.iter().all(|call| can_fold(&call.node, plan)) => BySeries,
        _ => Time,
    };
    for source in &mut plan.sources {
        let PlannedSource::Subquery(subquery) = source else { continue };
        let inner = &mut subquery.plan;
        let is_regrouped = inner.is_regrouped();
        choose_orders(
            inner,
            if is_regrouped && wanted == Listed { Time } else { wanted },
            dialect,
            windows_max,
        );
        let first_call = inner.calls.first().map(|call| &call.node);
        let has_point_times = matches!(first_call, Some(CallNode::Reduce { uses_window_time: false, .. }));
        subquery.order = match (wanted, inner.row_order()) {
            (Time, _) | (BySeries, Listed) => Time,
            _ if inner.ranks_series() => Time,
            (_, order) if !is_regrouped => order,
            // Only InfluxQL lists the points of a selector by window and tags.
            (Listed, _) if !has_point_times || dialect == Dialect::Extended => Time,
            _ => wanted,
        };
    }
}

fn can_fold(node: &CallNode, plan: &Plan) -> bool {
    match (node, node.input()) {
        (_, CallInput::Call(inner)) => node.count_distinct_column().is_some() || can_fold(&inner.node, plan),
        (CallNode::Reduce { function, group_by, windows, .. }, _) => {
            // Auxiliary columns show which of several equal points came first.
            let keeps_ties = plan.aux.is_empty() || (plan.ascending && plan.reads_one_measurement());
            // A state for each tag and window would be larger than the rows.
            function.can_fold() && keeps_ties && (group_by.is_empty() || windows.interval.is_none())
        }
        _ => false,
    }
}

fn push_down_limit(plan: &mut Plan, windows_max: u64) {
    let (rows_needed, is_raw, has_one_source) =
        (plan.rows_needed(), plan.calls.is_empty(), plan.sources_for(plan.read_range).count() == 1);
    let is_select = plan.is_select();
    for source in &mut plan.sources {
        let PlannedSource::Subquery(subquery) = source else { continue };
        let inner = &mut subquery.plan;
        // If a series is sorted again, any of its rows may come first.
        if rows_needed < u64::MAX && is_select && inner.is_select() && inner.row_order() <= subquery.order {
            if is_raw && subquery.filter.is_none() {
                inner.limit = if inner.limit == 0 { rows_needed } else { inner.limit.min(rows_needed) };
            } else if has_one_source
                && let Some(windows) = filled_windows(inner).filter(|windows| *windows > windows_max)
            {
                let spare = if inner.is_regrouped() { REGROUPED_SPARE_ROWS } else { SPARE_ROWS };
                let rows = rows_needed.saturating_add(spare).min(windows_max.div_ceil(PREFIX_DIVISOR));
                (inner.limit, subquery.prefix) = (rows, Some(SubqueryRowLimit { rows, windows }));
            }
        }
        push_down_limit(inner, windows_max);
    }
}

/// Returns the number of windows in each series, if the plan is certain to produce every window of its range.
fn filled_windows(plan: &Plan) -> Option<u64> {
    if plan.limit > 0 || !plan.is_select() {
        return None;
    }
    if plan.calls.is_empty() {
        let [PlannedSource::Subquery(subquery)] = plan.sources.as_slice() else { return None };
        return filled_windows(&subquery.plan);
    }
    let windows = &plan.windows;
    let every = windows.interval?.every.unsigned_abs();
    let is_bounded = MIN_TIME < windows.start && windows.start <= windows.end && windows.end < MAX_TIME;
    let is_filled = is_bounded && plan.calls.iter().all(|call| fills_range(&call.node, false));
    windows.end.abs_diff(windows.start).checked_div(every).filter(|_| is_filled)?.checked_add(1)
}

/// Returns whether a call produces a row for every window of its range. `is_argument` is true if the call is
/// the argument of a transformation such as `derivative`, which skips the windows that are null.
fn fills_range(node: &CallNode, is_argument: bool) -> bool {
    match node {
        CallNode::Reduce { fill: Some(fill), .. } => {
            !is_argument || matches!(fill, Fill::Integer(_) | Fill::Number(_))
        }
        CallNode::Transform { input: CallInput::Call(inner), .. } => fills_range(&inner.node, true),
        _ => false,
    }
}
