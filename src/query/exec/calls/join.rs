//! Combines the results of a SELECT's function calls for one series into rows.

use tidemark_engine::model::Column;

use super::{EarlyTermination, POINT_NS, POINTS_PER_YIELD};
use crate::context::QueryContext;
use crate::error::Result;
use crate::functions::Points;
use crate::functions::steps::steps;
use crate::plan::Plan;
use crate::rows;

/// Joins the results of several calls on time, producing a row for each timestamp that any of them has. A
/// call without a result at that time gets null. `terminations` has one entry per call. It reproduces an
/// InfluxDB quirk: after windows with too few points for a percentile, that call's results appear in later
/// rows (are delayed). Leaves `calls` empty.
pub(crate) async fn join(
    calls: &mut Vec<Points>,
    terminations: &mut [EarlyTermination],
    plan: &Plan,
    context: &QueryContext,
) -> Result<(Vec<i64>, Vec<Column>)> {
    let ascending = plan.ascending;
    let is_delayed = terminations.iter().any(|termination| termination.empty_polls > 0);
    if calls.len() == 1 || (!is_delayed && are_aligned(calls, context).await?) {
        let times = calls.first_mut().map(|first| std::mem::take(&mut first.times)).unwrap_or_default();
        let mut columns = Vec::with_capacity(calls.len() + plan.aux.len());
        columns.extend(calls.drain(..).map(|call| call.values));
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
    Ok((times, columns))
}

/// Returns whether all calls have the same timestamps, none of them repeated.
async fn are_aligned(calls: &[Points], context: &QueryContext) -> Result<bool> {
    let Some((first, others)) = calls.split_first() else { return Ok(true) };
    if others.iter().any(|other| other.times.len() != first.times.len()) {
        return Ok(false);
    }
    for step in steps(0..first.times.len()) {
        // The steps overlap, so that every pair of neighbors is compared.
        let rows = step.start.saturating_sub(1)..step.end;
        let times = &first.times[rows.clone()];
        if times.windows(2).any(|pair| pair[0] == pair[1])
            || others.iter().any(|other| other.times[rows.clone()] != *times)
        {
            return Ok(false);
        }
        context.consume_cpu_budget((rows.len() * calls.len()) as u64).await?;
    }
    Ok(true)
}
