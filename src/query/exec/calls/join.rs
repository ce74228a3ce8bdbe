//! Combines the results of a SELECT's function calls for one series into rows.

use tidemark_engine::model::Column;

use super::{EarlyTermination, POINT_NS, POINTS_PER_YIELD};
use crate::context::QueryContext;
use crate::error::Result;
use crate::functions::{Points, fill};
use crate::plan::Plan;
use crate::rows;

/// Joins the results of several calls on time, producing a row for each timestamp that any of them has. A
/// call without a result at that time gets null, or the number in `fill()`. `terminations` has one entry
/// per call. It reproduces an InfluxDB quirk: after windows with too few points for a percentile, that call's
/// results appear in later rows (are delayed). Leaves `calls` empty.
pub(crate) async fn join(
    calls: &mut Vec<Points>,
    terminations: &mut [EarlyTermination],
    plan: &Plan,
    context: &QueryContext,
) -> Result<(Vec<i64>, Vec<Column>)> {
    let (ascending, fill_with) = (plan.ascending, plan.fill);
    let same_times =
        calls.split_first().is_none_or(|(first, rest)| rest.iter().all(|other| other.times == first.times));
    let has_duplicates =
        || calls.first().is_some_and(|first| first.times.windows(2).any(|pair| pair[0] == pair[1]));
    let is_delayed = terminations.iter().any(|termination| termination.empty_polls > 0);
    if calls.len() == 1 || (same_times && !has_duplicates() && !is_delayed) {
        let times = calls.first_mut().map(|first| std::mem::take(&mut first.times)).unwrap_or_default();
        let mut columns = Vec::with_capacity(calls.len() + plan.aux.len());
        for call in calls.drain(..) {
            columns.push(fill::fill_absent(call.values, fill_with));
        }
        return Ok((times, columns));
    }
    let mut at = vec![0usize; calls.len()];
    let mut times = Vec::new();
    let mut columns: Vec<Column> = calls.iter().map(|call| Column::empty(call.values.field_type())).collect();
    while calls.iter().zip(&at).any(|(call, at)| *at < call.times.len()) {
        let mut next: Option<i64> = None;
        for ((call, at), termination) in calls.iter().zip(&at).zip(terminations.iter_mut()) {
            if termination.poll(*at < call.times.len())
                && let Some(time) = call.times.get(*at)
            {
                next = Some(
                    next.map_or(*time, |next| if ascending { next.min(*time) } else { next.max(*time) }),
                );
            }
        }
        let Some(time) = next else {
            // Every call with remaining points is delayed. InfluxDB would stop here if no other series
            // follows, and lose those points. Return them instead.
            terminations.iter_mut().for_each(|termination| termination.empty_polls = 0);
            if plan.limit > 0 {
                // More rows would exceed the limit, so join the series again without the delay.
                return Box::pin(join(calls, terminations, plan, context)).await;
            }
            continue;
        };
        times.push(time);
        if times.len().is_multiple_of(POINTS_PER_YIELD) {
            context.consume_cpu_budget((POINTS_PER_YIELD * calls.len()) as u64 * POINT_NS).await?;
        }
        for (((call, at), column), termination) in
            calls.iter().zip(&mut at).zip(&mut columns).zip(terminations.iter_mut())
        {
            if termination.poll(*at < call.times.len()) && call.times.get(*at) == Some(&time) {
                rows::append(column, &call.values, *at..*at + 1);
                *at += 1;
            } else {
                column.push(None);
            }
        }
    }
    calls.clear();
    let columns = columns.into_iter().map(|column| fill::fill_absent(column, fill_with)).collect();
    Ok((times, columns))
}
