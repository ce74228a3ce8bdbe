//! Chooses the next statement for a query's pending windows.
//!
//! Most queries compute any windows together, newest first. If the results depend on a statement's range, as
//! with `cumulative_sum`, the scheduled runs are repeated instead. A rewind does so for other queries too,
//! because a larger statement would change stored results of `fill`.
//!
//! ```text
//!     [ pending  )
//!     [ run 1    )          failed
//!         [ run 2:   )      succeeded, and is repeated because run 1 overwrites it
//!             [ 3:       )
//!                : nothing is stored from here on
//! ```
//!
//! Every run that starts in a pending range is repeated, in order, and changes no later window. The results
//! thus do not depend on which runs failed, or on where the repetition was interrupted.

use tidemark_model::TimeRange;

use super::pass::Step;
use super::progress::Progress;
use super::schedule::Definition;

impl Progress {
    pub(super) fn repeats_runs(&self, definition: &Definition) -> bool {
        !definition.recomputes_late_points() || self.rewind.is_some() && !definition.has_warm_up()
    }

    /// Returns the next statement of the current pass, if any.
    pub(super) fn next_step(&mut self, definition: &Definition) -> Option<Step> {
        let step = |range, finished| Step { range, finished, stored: definition.written_by(range) };
        let (untried, due) = (self.untried_ranges(), self.due_run.take());
        let range = definition.widen(*untried.as_slice().last()?);
        let Some(last_run) = self.last_run.filter(|_| self.repeats_runs(definition)) else {
            let finished = definition.newest_part(range, self.pass.windows_max());
            let pending = self.all_ranges().as_slice().iter().copied().find(|it| it.overlaps(&range));
            let first = definition.widen(pending.unwrap_or(range)).start.min(range.start);
            let start = definition.overlap_start(finished.start).max(first);
            return Some(step(TimeRange::new(start, range.end), finished));
        };
        // A backlog does not delay the run that is due, which is repeated in its turn.
        let is_in_backlog = |due: &TimeRange| {
            !due.is_empty() && untried.as_slice().iter().any(|it| it != due && it.intersect(due) == *due)
        };
        if let Some(due) = due.filter(is_in_backlog) {
            return Some(step(due, TimeRange::new(due.start, due.start)));
        }
        Some(match definition.oldest_run(range, last_run).filter(|_| !self.final_runs.contains(&range)) {
            Some((run, finished)) if range.end < definition.range(last_run, last_run).end => {
                Step { range: run, finished, stored: definition.written_by(run).intersect(&range) }
            }
            Some((run, finished)) => step(run, finished),
            None => step(range, range),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use tidemark_engine::data::DatabaseId;
    use tidemark_meta::ContinuousQueryInfo;

    use super::*;

    const MINUTE: i64 = 60_000_000_000;
    const WINDOW: i64 = 2 * MINUTE;

    /// For each window, the range of the statement that wrote it last.
    type Target = BTreeMap<i64, TimeRange>;

    /// Writes the windows in `stored`, except for the first `warm_up`.
    fn store(target: &mut Target, range: TimeRange, stored: TimeRange, warm_up: usize) {
        let windows = (stored.start..stored.end).step_by(WINDOW as usize).skip(warm_up);
        target.extend(windows.map(|start| (start, range)));
    }

    /// Runs one statement per outcome: 0 fails, 1 fails after writing, and all others succeed.
    fn run(progress: &mut Progress, query: &Definition, outcomes: &[u8], mut write: impl FnMut(Step)) {
        progress.pass.begin_run();
        for outcome in outcomes {
            let Some(step) = progress.next_step(query) else { break };
            if *outcome > 0 {
                write(step);
            }
            match outcome {
                0 | 1 => progress.pass.record_failure(step),
                _ => progress.record_success(step),
            }
        }
        progress.end_run(false);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(500))]

        #[test]
        fn failures_outages_and_new_leaders_do_not_change_the_results(
            every in 1..7i64,
            overlap in 0..4i64,
            warm_up in 0..3usize,
            field in prop::sample::select(vec!["cumulative_sum(sum(v))", "holt_winters(sum(v), 3, 0)"]),
            rounds in prop::collection::vec((0..6u8, prop::collection::vec(0..6u8, 1..8)), 1..20),
        ) {
            let query = format!(
                "CREATE CONTINUOUS QUERY cq ON db RESAMPLE EVERY {every}m FOR {}m BEGIN \
                 SELECT {field} INTO n FROM m GROUP BY time(2m) END",
                every.max(2) + 2 * overlap
            );
            let info = ContinuousQueryInfo { name: "cq".into(), query, created_at: None };
            let query = Definition::parse(&info, 0).expect("failed to parse the continuous query");
            let (mut now, mut timely, mut actual) = (60 * MINUTE, Target::new(), Target::new());
            let mut progress = Progress { last_run: Some(now), ..Progress::default() };
            let mut write = |step: Step| store(&mut actual, step.range, step.stored, warm_up);
            for (event, outcomes) in rounds.into_iter().chain([(2, vec![2; 100]), (2, vec![2; 100])]) {
                now += every * MINUTE;
                let range = query.range(now, now);
                store(&mut timely, range, query.written_by(range), warm_up);
                match event {
                    0 => continue,
                    1 => progress = Progress::restore(&progress.to_run(&(DatabaseId(1), "cq".into()))),
                    _ => {}
                }
                let delayed = now + every * MINUTE * i64::from(event) / 6;
                let due = query.due_run(progress.last_run, now).expect("no run is due");
                progress.schedule(query.range(due, delayed));
                progress.schedule_run(query.range(now, delayed));
                progress.last_run = Some(now);
                run(&mut progress, &query, &outcomes, &mut write);
            }
            prop_assert!(progress.all_ranges().is_empty());
            prop_assert_eq!(actual, timely);
        }
    }
}
