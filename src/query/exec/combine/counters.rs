//! Passes the stored series of a group to a counter function, each with its last point before the time range.

use super::slices::{SLICE_NS, Slice, SliceCursor};
use crate::context::QueryContext;
use crate::error::Result;
use crate::functions::Points;
use crate::functions::counter::{Counter, CounterFunction};
use crate::functions::schedule::SelectedTime;
use crate::functions::step_condition::{History, SeriesCondition};
use crate::plan::Plan;
use crate::plan::operators::{State, StepCondition};

/// The running sources of a counter function.
pub(super) struct CounterInput<'a> {
    pub function: CounterFunction,
    /// Consecutive time ranges of the same series, in the query's direction.
    pub sources: Vec<SliceCursor<'a>>,
    pub selected_time: Option<SelectedTime<'a>>,
    /// The step condition, and the running sources of each of its states.
    pub steps: Option<(&'a StepCondition, Vec<Vec<SliceCursor<'a>>>)>,
}

/// Reads the states of one stored series. The cursors skip the series that have no readings.
async fn read_states<'a>(
    (steps, cursors): &mut (&'a StepCondition, Vec<Vec<SliceCursor<'_>>>),
    series: &Slice,
    ascending: bool,
    context: &QueryContext,
) -> Result<SeriesCondition<'a>> {
    let (steps, mut histories) = (*steps, Vec::new());
    for (state, cursors) in steps.states.iter().zip(cursors) {
        let mut history = match state {
            State::Tag(at) => History::of_tag(at.map_or(&[], |at| series.tag(at)), context),
            State::Field(kind, _) => History::new(*kind, ascending, context),
        };
        let is_due = |it: &Slice| it.is_same_series(series) || it.compare_series(series).is_lt() == ascending;
        for cursor in cursors {
            while let Some(slice) = cursor.next_if(is_due).await? {
                if slice.is_same_series(series) {
                    history.push(&slice.batch.times, &slice.batch.columns[0], slice.rows(), context).await?;
                }
                context.consume_cpu_budget(SLICE_NS).await?;
            }
        }
        histories.push(history);
    }
    Ok(SeriesCondition { condition: &steps.condition, histories })
}

impl CounterInput<'_> {
    /// Consumes the series of a group, and returns the results of its non-empty windows.
    pub(super) async fn count(
        &mut self,
        plan: &Plan,
        context: &QueryContext,
        is_in_group: impl Fn(&Slice) -> bool,
    ) -> Result<Points> {
        let selected_time = self.selected_time.as_mut();
        let mut counter = Counter::new(self.function, selected_time, plan.windows, plan.ascending, context);
        loop {
            let mut first = None;
            for source in &mut self.sources {
                if let Some(head) = source.peek().await?.filter(|head| is_in_group(head))
                    && first.is_none_or(|first| head.compare_series(first).is_lt() == plan.ascending)
                {
                    first = Some(head);
                }
            }
            let Some(stored) = first.cloned() else { return counter.finish().await };
            let condition = match &mut self.steps {
                Some(steps) => Some(Box::pin(read_states(steps, &stored, plan.ascending, context)).await?),
                None => None,
            };
            for source in &mut self.sources {
                while let Some(slice) = source.next_if(|slice| slice.is_same_series(&stored)).await? {
                    counter
                        .push(&slice.batch.times, &slice.batch.columns[0], slice.rows(), condition.as_ref())
                        .await?;
                }
            }
            counter.finish_series().await?;
            context.consume_cpu_budget(SLICE_NS).await?;
        }
    }
}
