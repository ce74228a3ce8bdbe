//! Pushes a query's LIMIT down to its subqueries, so that they do not fill windows that are never read.
//!
//! The pushed-down limit never changes a result. There are two cases:
//!
//! - A query that returns each row of a subquery unchanged needs exactly OFFSET + LIMIT rows of each series.
//! - A query with a condition or a function call needs an unknown number of rows. If the subquery's `fill()`
//!   would exceed the limit on windows, the subquery produces only the first rows of each series (a
//!   [`SubqueryRowLimit`]). The query then fails only if it needs more rows.
//!
//! A subquery is regrouped if it groups by more tags than its outer query. Several of its series (inner
//! series) are then merged into one series of the outer query.

use tidemark_influxql::ast::Fill;

use super::tree::{CallInput, CallNode, Plan, PlannedSource, SubqueryRowLimit};
use crate::functions::reduce::Reduce;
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

/// Limits the subqueries of `plan` at every depth. `windows_max` is the maximum number of windows in a fill.
pub(super) fn push_down_limit(plan: &mut Plan, windows_max: u64) {
    let (rows_needed, is_raw, has_one_source) =
        (plan.rows_needed(), plan.calls.is_empty(), plan.sources.len() == 1);
    let is_select = plan.is_select();
    for source in &mut plan.sources {
        let PlannedSource::Subquery(subquery) = source else { continue };
        let inner = &mut subquery.plan;
        if rows_needed < u64::MAX && is_select && inner.is_select() {
            if is_raw && subquery.filter.is_none() {
                try_limit_rows(inner, rows_needed);
            } else if has_one_source
                && let Some(windows) = filled_windows(inner).filter(|windows| *windows > windows_max)
            {
                let spare = if inner.is_regrouped() { REGROUPED_SPARE_ROWS } else { SPARE_ROWS };
                let rows = rows_needed.saturating_add(spare).min(windows_max.div_ceil(PREFIX_DIVISOR));
                subquery.prefix = try_limit_rows(inner, rows).then_some(SubqueryRowLimit { rows, windows });
            }
        }
        push_down_limit(inner, windows_max);
    }
}

/// Lets a subquery stop after `rows` rows of each series of the outer query, unless that would change those
/// rows. Returns whether the subquery was limited.
fn try_limit_rows(plan: &mut Plan, rows: u64) -> bool {
    let can_limit_series = can_limit_each_series(plan);
    if plan.is_regrouped() && !plan.calls.is_empty() {
        // The merged rows can always be cut off, even if the inner series must be computed in full.
        plan.merged_rows_max = rows;
        if can_limit_series {
            plan.inner_series_rows_max = rows;
        }
        return true;
    }
    if can_limit_series && (plan.limit == 0 || rows < plan.limit) {
        plan.limit = rows;
    }
    can_limit_series
}

/// Returns whether the first n rows that a subquery returns stay the same if each of its own series stops
/// after n rows.
fn can_limit_each_series(plan: &Plan) -> bool {
    if plan.is_regrouped() {
        // With function calls, OFFSET and LIMIT apply after the merge, so they may drop any number of rows.
        let drops_merged_rows = !plan.calls.is_empty() && (plan.limit, plan.offset) != (0, 0);
        // The merge sorts by time, which could move a late row of an unordered input to the front.
        if drops_merged_rows || !plan.subqueries().all(is_ordered_by_time) {
            return false;
        }
    }
    plan.calls.iter().all(|call| match &call.node {
        // As in InfluxDB, a LIMIT restricts the rows that these functions read from a measurement.
        CallNode::Reduce { function: Reduce::Top(_) | Reduce::Bottom(_), .. } => {
            plan.subqueries().count() == plan.sources.len()
        }
        // In InfluxDB, windows with too few points for a percentile move its results in the next series to
        // later rows than those of the other calls. All windows must be read to reproduce that; see
        // `EarlyTermination`.
        CallNode::Reduce { function: Reduce::Percentile(_), .. } => {
            plan.calls.len() == 1 || plan.has_one_series()
        }
        // A forecast's timestamps ascend even in a descending query, so the merge may reorder them.
        CallNode::HoltWinters { .. } => !plan.is_regrouped(),
        CallNode::Reduce { .. } | CallNode::Transform { .. } => true,
    })
}

/// Returns whether a subquery is certain to return the rows of each series in time order.
fn is_ordered_by_time(plan: &Plan) -> bool {
    // A regrouped subquery restarts its fill at the first window whenever the inner series changes. Without
    // windows, it orders aggregates by tags.
    let is_reordered = plan.is_regrouped() && (plan.fill != Fill::None || plan.windows.interval.is_none());
    let are_calls_ordered = plan.calls.iter().all(|call| match &call.node {
        CallNode::Reduce { function: Reduce::Percentile(_), .. } => plan.calls.len() == 1,
        // These return several points per window.
        CallNode::Reduce { function: Reduce::Top(_) | Reduce::Bottom(_) | Reduce::Sample(_), .. } => false,
        CallNode::HoltWinters { .. } => false,
        CallNode::Reduce { .. } | CallNode::Transform { .. } => true,
    });
    !is_reordered && are_calls_ordered && plan.subqueries().all(is_ordered_by_time)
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
