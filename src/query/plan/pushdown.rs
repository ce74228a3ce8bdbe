//! Pushes a query's LIMIT down to its subqueries, so that they do not fill windows that are never read.
//!
//! The pushed-down limit never changes a result. There are two cases:
//!
//! - A query that returns each row of a subquery unchanged needs exactly OFFSET + LIMIT rows of each series.
//! - A query with a condition or a call needs an unknown number of rows. If the subquery's complete fill
//!   would exceed the window limit, the subquery produces only the first rows of each series (a [`Prefix`]).
//!   The query then fails only if it needs more rows.

use tidemark_influxql::ast::Fill;

use super::tree::{CallInput, CallNode, Plan, PlannedSource, Prefix};
use crate::functions::reduce::Reduce;
use crate::window::{MAX_TIME, MIN_TIME};

/// The rows in a prefix beyond OFFSET + LIMIT. This covers a day of one-second windows and takes milliseconds
/// to produce.
const SPARE_ROWS: u64 = 128 << 10;
/// Replaces `SPARE_ROWS` for a subquery that groups by more tags than its outer query. It is smaller because
/// such a subquery buffers the prefixes of all its series at once.
const REGROUPED_SPARE_ROWS: u64 = 1 << 10;
/// A prefix is capped at the window limit divided by this value, because its rows are copied.
const PREFIX_DIVISOR: u64 = 8;

/// Limits the subqueries of `plan` at every depth. `windows_max` is the maximum number of windows in a fill.
pub(super) fn push_down_limit(plan: &mut Plan, windows_max: u64) {
    let (rows_needed, is_raw, has_one_source) =
        (plan.rows_needed(), plan.calls.is_empty(), plan.sources.len() == 1);
    for source in &mut plan.sources {
        let PlannedSource::Subquery(subquery) = source else { continue };
        let inner = &mut subquery.plan;
        if rows_needed < u64::MAX && can_apply_row_limit(inner) {
            if is_raw && subquery.filter.is_none() {
                apply_row_limit(inner, rows_needed);
            } else if has_one_source
                && let Some(windows) = filled_windows(inner).filter(|windows| *windows > windows_max)
            {
                let spare = if inner.is_regrouped() { REGROUPED_SPARE_ROWS } else { SPARE_ROWS };
                let rows = rows_needed.saturating_add(spare).min(windows_max.div_ceil(PREFIX_DIVISOR));
                apply_row_limit(inner, rows);
                subquery.prefix = Some(Prefix { rows, windows });
            }
        }
        push_down_limit(inner, windows_max);
    }
}

/// Lets a subquery stop after `rows` rows of each series of the outer query.
fn apply_row_limit(plan: &mut Plan, rows: u64) {
    if plan.is_regrouped() && !plan.calls.is_empty() {
        plan.regrouped_rows_max = rows;
    } else if plan.limit == 0 || rows < plan.limit {
        plan.limit = rows;
    }
}

/// Returns whether [`apply_row_limit`] leaves the first rows of every series unchanged.
fn can_apply_row_limit(plan: &Plan) -> bool {
    // OFFSET and LIMIT of regrouped rows restart whenever the inner tags change, and the rows are sorted if
    // they arrive out of order.
    let has_limit_or_offset = !plan.calls.is_empty() && (plan.limit, plan.offset) != (0, 0);
    if plan.is_regrouped() && (has_limit_or_offset || plan.reads_subquery()) {
        return false;
    }
    plan.calls.iter().all(|call| match &call.node {
        // A LIMIT restricts the input of these functions; see `RowCap`.
        CallNode::Reduce { function: Reduce::Top(_) | Reduce::Bottom(_), .. } => false,
        // A percentile window without a result delays that call's rows in later series relative to other
        // calls; see `EarlyTermination`.
        CallNode::Reduce { function: Reduce::Percentile(_), .. } => plan.calls.len() == 1,
        CallNode::HoltWinters { .. } => !plan.is_regrouped(),
        CallNode::Reduce { .. } | CallNode::Transform { .. } => true,
    })
}

/// Returns the number of windows in each series, if the plan is certain to produce every window of its range.
fn filled_windows(plan: &Plan) -> Option<u64> {
    if plan.limit > 0 {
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

/// Returns whether a call fills its whole range. The argument of a transformation omits null windows.
fn fills_range(node: &CallNode, is_argument: bool) -> bool {
    match node {
        CallNode::Reduce { fill: Some(fill), .. } => {
            !is_argument || matches!(fill, Fill::Integer(_) | Fill::Number(_))
        }
        CallNode::Transform { input: CallInput::Call(inner), .. } => fills_range(&inner.node, true),
        _ => false,
    }
}
