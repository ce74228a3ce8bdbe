//! The stream contract, which every operator may rely on and must deliver:
//!
//! 1. A batch has at least one row, and a cell for each row and column.
//! 2. Each series is complete before the next begins. Series are ordered by name and tags in the query's
//!    direction, unless the plan [ranks them](Plan::ranks_series). Only `regroup` is exempt.
//! 3. The rows of a series are in time order, unless the plan states another [`RowOrder`]. As in InfluxDB,
//!    a window that starts at the minimum timestamp keeps its place but reports time 0.
//! 4. An aggregate has at most one row for each window.
//! 5. A [run](RowBatch) holds all rows of its series, and at least one of each.
//!
//! Debug builds check the output of every plan and the input of every SELECT.

use std::collections::HashSet;
use std::rc::Rc;

use crate::plan::operators::Operator;
use crate::plan::{Plan, RowOrder};
use crate::rows::{RowBatch, SeriesId};
use crate::window::MIN_TIME;

/// Checks one stream. Does nothing in a release build.
#[derive(Default)]
pub(super) struct Contract {
    /// The series and time of the last row.
    last: Option<(SeriesId, i64)>,
    /// The series so far, if they are ranked.
    ranked: Option<HashSet<Rc<SeriesId>>>,
}

impl Contract {
    #[inline]
    pub(super) fn check_input(&mut self, plan: &Plan, batch: &RowBatch) {
        if cfg!(debug_assertions) {
            self.check(plan, batch, plan.inputs.len(), plan.input_order(), false);
        }
    }

    #[inline]
    pub(super) fn check_output(&mut self, plan: &Plan, batch: &RowBatch) {
        if cfg!(debug_assertions) && !matches!(plan.operator, Operator::Regroup(_)) {
            self.check(plan, batch, plan.outputs.len(), plan.row_order(), plan.has_one_row_per_window());
        }
    }

    fn check(&mut self, plan: &Plan, batch: &RowBatch, width: usize, order: RowOrder, is_unique: bool) {
        let RowBatch { series, run, times, columns } = batch;
        if let Some(run) = run {
            assert_eq!(run.ends().last(), Some(&times.len()), "malformed run");
            for part in (0..).map_while(|at| batch.series_of_run(at)) {
                assert!(
                    self.last.as_ref().is_none_or(|(last, _)| *last != *part.series),
                    "a run continues a series"
                );
                self.check(plan, &part, width, order, is_unique);
            }
            return;
        }
        assert_eq!((series.tags.len(), columns.len()), (plan.dimensions.len(), width), "tags and columns");
        assert!(!times.is_empty() && columns.iter().all(|it| it.len() == times.len()), "malformed batch");
        let mut previous = None;
        match self.last.replace((SeriesId::clone(series), times[times.len() - 1])) {
            Some((last, time)) if last == **series => previous = (order == RowOrder::Time).then_some(time),
            _ if plan.ranks_series() => {
                assert!(self.ranked.get_or_insert_default().insert(series.clone()), "{series:?} repeats");
            }
            Some((last, _)) => assert_eq!(last < **series, plan.ascending, "{series:?} follows {last:?}"),
            None => {}
        }
        for &time in times.iter().filter(|_| order != RowOrder::Listed) {
            let Some(last) = previous.replace(time) else { continue };
            let is_next = if last == time { !is_unique } else { (last < time) == plan.ascending };
            let may_be_minimum = || (last == 0 || time == 0) && has_minimum_window(plan);
            assert!(is_next || may_be_minimum(), "time {time} follows {last} in {series:?}");
        }
    }
}

/// Returns whether a `GROUP BY time` window of the plan or of a subquery can start at the minimum timestamp.
fn has_minimum_window(plan: &Plan) -> bool {
    (plan.windows.interval.is_some() && plan.windows.start_of(plan.read_range.0) <= MIN_TIME)
        || plan.subqueries().any(has_minimum_window)
}
