//! Combines the results of a SELECT's function calls for one series into rows.

use tidemark_engine::model::Column;

use super::{POINT_NS, POINTS_PER_YIELD};
use crate::context::QueryContext;
use crate::error::Result;
use crate::functions::Points;
use crate::functions::steps::steps;
use crate::plan::Plan;
use crate::rows;

/// Joins the results of several calls on time, producing a row for each timestamp that any of them has. A
/// call without a result at that time gets null. Leaves `calls` empty.
pub(crate) async fn join(
    calls: &mut Vec<Points>,
    plan: &Plan,
    context: &QueryContext,
) -> Result<(Vec<i64>, Vec<Column>)> {
    if calls.len() == 1 || are_aligned(calls, context).await? {
        let times = calls.first_mut().map(|first| std::mem::take(&mut first.times)).unwrap_or_default();
        let mut columns = Vec::with_capacity(calls.len() + plan.aux.len());
        columns.extend(calls.drain(..).map(|call| call.values));
        return Ok((times, columns));
    }
    let mut at = vec![0usize; calls.len()];
    let mut times = Vec::new();
    let mut columns: Vec<Column> = calls.iter().map(|call| Column::empty(call.values.field_type())).collect();
    loop {
        let heads = calls.iter().zip(&at).filter_map(|(call, at)| call.times.get(*at).copied());
        let Some(time) = (if plan.ascending { heads.min() } else { heads.max() }) else { break };
        times.push(time);
        if times.len().is_multiple_of(POINTS_PER_YIELD) {
            context.consume_cpu_budget((POINTS_PER_YIELD * calls.len()) as u64 * POINT_NS).await?;
        }
        for ((call, at), column) in calls.iter().zip(&mut at).zip(&mut columns) {
            if call.times.get(*at) == Some(&time) {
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

/// Returns whether all calls have the same timestamps.
async fn are_aligned(calls: &[Points], context: &QueryContext) -> Result<bool> {
    let Some((first, others)) = calls.split_first() else { return Ok(true) };
    if others.iter().any(|other| other.times.len() != first.times.len()) {
        return Ok(false);
    }
    for rows in steps(0..first.times.len()) {
        if others.iter().any(|other| other.times[rows.clone()] != first.times[rows.clone()]) {
            return Ok(false);
        }
        context.consume_cpu_budget((rows.len() * calls.len()) as u64).await?;
    }
    Ok(true)
}
