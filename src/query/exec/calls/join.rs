//! Combines the results of a SELECT's function calls into rows.

use tidemark_engine::data::Column;

use super::POINT_NS;
use crate::context::QueryContext;
use crate::error::Result;
use crate::functions::results::Results;
use crate::functions::steps::steps;
use crate::plan::Plan;
use crate::rows;

/// Joins the results of several calls on time, producing a row for each timestamp that any of them has. A
/// call without a result at that time gets null. Also returns the splits. Leaves `calls` empty.
pub(crate) async fn join(
    calls: &mut Vec<Results>,
    plan: &Plan,
    context: &QueryContext,
) -> Result<(Vec<i64>, Vec<Column>, Vec<usize>)> {
    if calls.len() == 1 || are_aligned(calls, context).await? {
        let Some(first) = calls.first_mut() else { return Ok(Default::default()) };
        let (times, splits) = (std::mem::take(&mut first.points.times), std::mem::take(&mut first.splits));
        let mut columns = Vec::with_capacity(calls.len() + plan.aux.len());
        columns.extend(calls.drain(..).map(|call| call.points.values));
        return Ok((times, columns, splits));
    }
    let mut at = vec![0usize; calls.len()];
    let (mut times, mut splits) = (Vec::new(), Vec::new());
    let mut columns: Vec<Column> =
        calls.iter().map(|call| Column::empty(call.points.values.field_type())).collect();
    loop {
        let series = splits.len();
        let head = |call: &Results, at: usize| {
            call.points.times.get(at).copied().filter(|_| call.splits.get(series) != Some(&at))
        };
        let heads = calls.iter().zip(&at).filter_map(|(call, at)| head(call, *at));
        let Some(time) = (if plan.ascending { heads.min() } else { heads.max() }) else {
            if series == calls[0].splits.len() {
                break;
            }
            splits.push(times.len());
            continue;
        };
        times.push(time);
        context.consume_cpu_budget(calls.len() as u64 * POINT_NS).await?;
        for ((call, at), column) in calls.iter().zip(&mut at).zip(&mut columns) {
            if head(call, *at) == Some(time) {
                rows::append(column, &call.points.values, *at..*at + 1);
                *at += 1;
            } else {
                column.push(None);
            }
        }
    }
    calls.clear();
    Ok((times, columns, splits))
}

/// Returns whether all calls have the same timestamps.
async fn are_aligned(calls: &[Results], context: &QueryContext) -> Result<bool> {
    let Some((first, others)) = calls.split_first() else { return Ok(true) };
    if others
        .iter()
        .any(|other| other.splits != first.splits || other.points.times.len() != first.points.times.len())
    {
        return Ok(false);
    }
    for rows in steps(0..first.points.times.len()) {
        if others.iter().any(|other| other.points.times[rows.clone()] != first.points.times[rows.clone()]) {
            return Ok(false);
        }
        context.consume_cpu_budget((rows.len() * calls.len()) as u64).await?;
    }
    Ok(true)
}
