//! Computes the windows that a restored query has missed since its starting point.
//!
//! ```text
//!     starting point             adoption
//!     ------+------------------------+---------------->
//!           [ missed, and kept       )[ the schedule
//! ```
//!
//! The leader *adopts* the starting point when it first sees it: the windows that are due become *missed*,
//! and the schedule continues from the present. Missed windows are computed like those with late points, so
//! never if their input has partly expired. Their number is not limited.
//!
//! A query is *held* while one whose results it reads is behind. It then only follows its schedule, and
//! counts those windows as missed too, because their input may be incomplete.
//!
//! With [`ExistingResults::Keep`], the windows that had ended at the adoption are *kept* and *released* as in
//! a [rewind](super::rewind). This state is persisted, and lasts until the schedule has passed them.

use std::time::Duration;

use tidemark_influxql::ast::Statement;
use tidemark_influxql::parse_statement;
use tidemark_meta::{ClusterMeta, ContinuousQueryRun, ExistingResults, RestoredQuery};
use tidemark_model::TimeRange;
use tidemark_query::check_continuous_query;
use tidemark_query::window::{MAX_TIME, MIN_TIME};
use tidemark_runtime::PlainError;

use super::progress::Progress;
use super::schedule::Definition;
use crate::cores::LatePointRanges;
use crate::statement::executor::RequestContext;
use crate::statement::normalize;
use crate::write::late_points::TimeRangeSet;

/// The delay after a failed attempt. It doubles with each further one, up to the limit.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(500);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);

/// Checks a query as `CREATE CONTINUOUS QUERY` does, and gives it its canonical text. Unlike that statement,
/// it accepts absent retention policies, because the source may have had such a query.
pub(crate) fn validate(restored: &mut RestoredQuery, meta: &ClusterMeta, now: i64) -> Result<(), PlainError> {
    let statement = parse_statement(&restored.query).map_err(PlainError::new)?;
    let context = RequestContext { database: restored.database.clone(), ..RequestContext::default() };
    let mut create = match context.resolve(statement).statement().clone() {
        Statement::CreateContinuousQuery(it)
            if it.name == restored.name && it.database == restored.database =>
        {
            it
        }
        _ => return Err("its text does not create this continuous query".into()),
    };
    check_continuous_query(&create.select, now).map_err(PlainError::new)?;
    let _ = normalize::pin_policies(&mut create.select, meta);
    restored.query = Statement::CreateContinuousQuery(create).to_string();
    Ok(())
}

impl Progress {
    /// Returns whether `run` is a starting point that this progress does not continue.
    pub(super) fn must_adopt(&self, run: &ContinuousQueryRun) -> bool {
        let requested = run.catch_up.as_ref().filter(|it| it.request.is_some());
        requested.is_some_and(|requested| self.catch_up.as_ref().is_none_or(|it| it.id != requested.id))
    }

    /// Turns a starting point into missed windows. A query that cannot run has none; `definition` is `None`
    /// if it is invalid.
    pub(super) fn begin_catch_up(&mut self, definition: Option<&Definition>, meta: &ClusterMeta, now: i64) {
        let Some(catch_up) = &mut self.catch_up else { return };
        let Some(results) = catch_up.request.take() else { return };
        let (pending, mut missed) = (std::mem::take(&mut self.pending_ranges), TimeRangeSet::default());
        let last_run = self.last_run.unwrap_or(now).clamp(MIN_TIME, MAX_TIME);
        self.last_run = Some(last_run.max(definition.map_or(now, |it| it.last_run(now))));
        let Some(definition) = definition.filter(|it| it.has_policies(meta)) else { return };
        // Until the round shows that its input is complete.
        catch_up.is_held = true;
        let ended = TimeRange::new(MIN_TIME, definition.windows_ended_at(now).end);
        for range in pending.as_slice().iter().map(|range| range.intersect(&ended)) {
            if !range.is_empty() {
                missed.add(definition.widen(range));
            }
        }
        if results == ExistingResults::Keep {
            // With `RESAMPLE`, runs that are not due yet also compute windows that have ended.
            let mut kept = missed.clone();
            kept.add(TimeRange::new(definition.closed_before(last_run), ended.end));
            catch_up.kept = kept.as_slice().to_vec();
        }
        if let Some(run) = definition.due_run(Some(last_run), now).filter(|_| last_run <= now) {
            missed.add(definition.range(run, now));
        }
        catch_up.missed = missed.as_slice().to_vec();
    }

    /// Ends the catch-up if it has no effect any more. Its adoption must have been persisted.
    pub(super) fn end_catch_up(&mut self, definition: &Definition) {
        let Some(catch_up) = self.catch_up.as_ref().filter(|_| !self.is_catching_up()) else { return };
        let closed = self.last_run.map_or(i64::MAX, |last_run| definition.closed_before(last_run));
        // One more run lets the replicas report the results of other queries, which look like late points.
        let is_passed = |kept: &TimeRange| {
            kept.end < closed && !self.all_ranges().as_slice().iter().any(|range| range.overlaps(kept))
        };
        if catch_up.kept.iter().all(is_passed) {
            self.catch_up = None;
        }
    }

    /// Sets whether the query's input is still being computed. Call it before each run.
    pub(super) fn hold(&mut self, is_held: bool, definition: &Definition, meta: &ClusterMeta) {
        let Some(catch_up) = self.catch_up.as_mut().filter(|it| !it.is_done()) else { return };
        let was_held = std::mem::replace(&mut catch_up.is_held, is_held);
        let mut missed = TimeRangeSet::new(&catch_up.missed);
        if !is_held {
            if was_held {
                catch_up.missed = with_shard_groups(&missed, definition, meta).as_slice().to_vec();
            }
            return;
        }
        self.pending_ranges.as_slice().iter().for_each(|range| missed.add(definition.widen(*range)));
        catch_up.missed = missed.as_slice().to_vec();
        // A result from incomplete input would be kept from then on.
        self.kept_missed_ranges(TimeRange::ALL).into_iter().for_each(|range| self.remove_computed(range));
    }

    pub(super) fn is_catching_up(&self) -> bool {
        self.catch_up.as_ref().is_some_and(|catch_up| !catch_up.is_done())
    }

    /// Returns the missed windows that may be computed now.
    pub(super) fn missed_ranges(&self) -> &[TimeRange] {
        self.catch_up.as_ref().filter(|it| !it.is_held).map_or(&[], |catch_up| &catch_up.missed)
    }

    pub(super) fn remove_missed(&mut self, range: TimeRange) {
        if let Some(catch_up) = self.catch_up.as_mut().filter(|it| !it.is_held) {
            let mut missed = TimeRangeSet::new(&catch_up.missed);
            missed.remove(range);
            catch_up.missed = missed.as_slice().to_vec();
        }
    }

    /// Returns the windows in `range` that the catch-up keeps.
    pub(super) fn kept_missed_ranges(&self, range: TimeRange) -> Vec<TimeRange> {
        let Some(catch_up) = &self.catch_up else { return Vec::new() };
        let mut kept = TimeRangeSet::default();
        catch_up.kept.iter().for_each(|windows| kept.add(windows.intersect(&range)));
        catch_up.released.iter().for_each(|windows| kept.remove(*windows));
        kept.as_slice().to_vec()
    }

    pub(super) fn release_missed(&mut self, windows: &[TimeRange]) {
        if let Some(catch_up) = self.catch_up.as_mut().filter(|it| !it.kept.is_empty()) {
            let mut released = TimeRangeSet::new(&catch_up.released);
            windows.iter().for_each(|range| released.add(*range));
            catch_up.released = released.as_slice().to_vec();
        }
    }

    /// Lets late points replace kept results again once the missed windows are computed. Until then, they may
    /// be the results of another restored query.
    pub(super) fn release_late(&mut self, late: &LatePointRanges, definition: &Definition) {
        let Some(catch_up) = self.catch_up.as_ref().filter(|it| it.is_done()) else { return };
        let Some((first, last)) = catch_up.kept.first().zip(catch_up.kept.last()) else { return };
        let span = TimeRange::new(first.start, last.end);
        let windows = late.ranges.iter().filter_map(|range| definition.windows_depending_on(*range, span));
        self.release_missed(&Vec::from_iter(windows));
    }

    /// Records a run that has ended at the monotonic time `now_ns`.
    pub(super) fn record_attempt(&mut self, has_failed: bool, now_ns: u64) {
        let Some(catch_up) = self.catch_up.as_mut().filter(|it| !it.is_held) else { return };
        let delay = match (has_failed, self.pass.has_backlog()) {
            (true, _) => RETRY_DELAY_MIN.saturating_mul(2u32.saturating_pow(catch_up.failures)),
            (false, true) => Duration::ZERO,
            (false, false) => RETRY_DELAY_MAX,
        };
        self.next_attempt_ns = now_ns + delay.min(RETRY_DELAY_MAX).as_nanos() as u64;
        if catch_up.is_done() || !self.pass.has_failed_windows() {
            catch_up.failures = 0;
        } else if has_failed {
            catch_up.failures = catch_up.failures.saturating_add(1);
        }
    }

    /// Returns the time until the missed windows are due, if any can be computed.
    pub(super) fn next_attempt_in(&self, now_ns: u64) -> Option<Duration> {
        let delay = Duration::from_nanos(self.next_attempt_ns.saturating_sub(now_ns));
        (!self.missed_ranges().is_empty()).then_some(delay)
    }
}

/// Returns the `windows` whose sources have a shard group. The others have no points, and can be most of
/// those since an old backup.
fn with_shard_groups(windows: &TimeRangeSet, definition: &Definition, meta: &ClusterMeta) -> TimeRangeSet {
    let (sources, mut found) = (definition.sources(), TimeRangeSet::default());
    let policies = sources.iter().filter_map(|it| meta.retention_policy(&it.database, &it.retention_policy));
    for group in policies.flat_map(|policy| policy.live_groups()) {
        for span in windows.as_slice() {
            let reading = definition.windows_depending_on(group.range(), *span);
            reading.into_iter().for_each(|range| found.add(range.intersect(span)));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use tidemark_meta::apply::apply;
    use tidemark_meta::codec::{decode_meta, encode_meta};
    use tidemark_meta::{Command, RunProgress};

    use super::super::record_command;
    use super::*;
    use crate::service::precreate::tests::{HOUR, meta_with_group};

    /// Records the progress, and returns what a new leader reads from a snapshot.
    fn change_leader(meta: &mut ClusterMeta, progress: &Progress) -> Progress {
        let run = progress.to_run(&(meta.databases[0].id, "cq".to_owned()));
        apply(meta, &record_command(vec![RunProgress(run)])).expect("failed to record the progress");
        *meta = decode_meta(&encode_meta(meta)).expect("failed to decode the metadata");
        Progress::restore(&meta.continuous_query_runs[0])
    }

    #[test]
    fn each_new_leader_continues_the_catch_up_with_its_rule() {
        let (mut meta, group) = meta_with_group(0, 1_000 * HOUR);
        let (start, now) = (group.start, group.start + 10 * HOUR);
        let text = "CREATE CONTINUOUS QUERY cq ON db BEGIN SELECT sum(v) INTO n FROM m GROUP BY time(1s) END";
        let mut query = RestoredQuery::new("db", "cq", text.to_owned(), None, ExistingResults::Keep);
        query.last_run = Some(start);
        validate(&mut query, &meta, now).expect("the query is invalid");
        apply(&mut meta, &Command::RestoreContinuousQueries { queries: vec![query], now })
            .expect("failed to restore the query");
        let definition =
            Definition::parse(&meta.databases[0].continuous_queries[0], now).expect("invalid query");

        let mut progress = Progress::restore(&meta.continuous_query_runs[0]);
        progress.begin_catch_up(Some(&definition), &meta, now);
        progress = change_leader(&mut meta, &progress);
        assert!(progress.all_ranges().is_empty(), "it is held until a round has checked its input");

        let mut end = now.min(group.end);
        while progress.is_catching_up() {
            progress.hold(false, &definition, &meta);
            assert_eq!(progress.all_ranges().as_slice(), [TimeRange::new(start, end)]);
            let step = progress.next_step(&definition).expect("no window is pending");
            let (part, finished) = (step.range, step.finished);
            assert_eq!(progress.kept_ranges(part, &definition, &meta), [part]);
            progress.remove_computed(finished);
            (progress, end) = (change_leader(&mut meta, &progress), part.start);
        }
        assert_eq!(end, start);
        for (last_run, remains) in [(now, true), (now + HOUR, false)] {
            progress.last_run = Some(last_run);
            progress.end_catch_up(&definition);
            assert_eq!(progress.catch_up.is_some(), remains);
        }
    }
}
