//! Computes when a continuous query runs, and over which windows, from its definition and the time.
//!
//!     last run        next run = last run + EVERY
//!        |               |        now
//!     ---+---+---+---+---+----+---|--->
//!            [ the next run's range )
//!
//! A due run computes every window from `FOR` before the next run up to now, so it also covers missed runs.
//! Windows before the next run's range are closed, and points written to them are late.

use std::sync::Arc;

use tidemark_calendar::time_zone::Zone;
use tidemark_influxql::ast::{
    BinaryOp, Expr, Fill, Measurement, MeasurementName, SelectStatement, Source, Statement,
};
use tidemark_influxql::duration::DAY;
use tidemark_influxql::parse_statement;
use tidemark_meta::{ClusterMeta, ContinuousQueryInfo};
use tidemark_model::TimeRange;
use tidemark_query::compile::compile;
use tidemark_query::compile::condition::{self, TimeContext};
use tidemark_query::error::QueryError;
use tidemark_query::window::{Interval, MAX_TIME, MIN_TIME, Windows};
use tidemark_runtime::PlainError;

use tidemark_query::window_history::{History, forecast_windows};

/// Limit on the missed windows that are backfilled: one week of one-minute windows. Older ones are skipped.
pub(super) const CATCH_UP_WINDOWS_MAX: i64 = 10_080;

/// Every time zone differs from UTC by a multiple of 15 minutes.
const ZONE_STEP_NS: i64 = 15 * 60 * 1_000_000_000;

/// A parsed continuous query.
#[derive(Debug, Clone)]
pub(crate) struct Definition {
    select: SelectStatement,
    /// The `GROUP BY time` windows.
    windows: Windows,
    /// The window length. Like all times and durations in this file, it is in nanoseconds.
    interval: i64,
    /// The run schedule: `RESAMPLE EVERY`, or the window interval by default.
    run_schedule: Windows,
    /// The time between two runs.
    run_interval: i64,
    /// `RESAMPLE FOR`, or by default the longer of the window interval and the run interval.
    look_back: i64,
    /// How many earlier windows a result depends on, or `None` if that is unbounded. Late points are then
    /// ignored.
    history: Option<History>,
    created_at: Option<i64>,
}

/// A source or target of a continuous query.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct QualifiedMeasurement {
    pub database: String,
    pub retention_policy: String,
    /// `None` if the name is a regular expression or `:MEASUREMENT`.
    pub measurement: Option<Vec<u8>>,
}

impl QualifiedMeasurement {
    fn of(measurement: &Measurement) -> Self {
        Self {
            database: measurement.database.clone().unwrap_or_default(),
            retention_policy: measurement.retention_policy.clone().unwrap_or_default(),
            measurement: match &measurement.name {
                MeasurementName::Name(name) => Some(name.clone().into_bytes()),
                _ => None,
            },
        }
    }
}

impl Definition {
    /// Parses a stored query. Offsets that use `now()` are resolved against `now`, in nanoseconds.
    pub(crate) fn parse(info: &ContinuousQueryInfo, now: i64) -> Result<Self, PlainError> {
        let statement = parse_statement(&info.query).map_err(PlainError::new)?;
        let Statement::CreateContinuousQuery(create) = statement else {
            return Err("query isn't a valid continuous query".into());
        };
        let select = *create.select;
        if select.is_raw() {
            return Err("continuous queries must be aggregate queries".into());
        }
        let compiled = compile(&select, now).map_err(PlainError::new)?;
        let Some(group_by @ Interval { every: interval, .. }) = compiled.interval else {
            return Err("continuous queries need GROUP BY time".into());
        };
        let every = if create.resample_every > 0 { create.resample_every } else { interval };
        let look_back = match create.resample_for {
            0 => interval.max(every),
            duration => duration,
        };
        let windows = |every| unbounded_windows(group_by.with_length(every), compiled.zone);
        let (windows, run_schedule) = (windows(interval), windows(every));
        let history = History::of(&select, interval);
        Ok(Self {
            windows,
            run_schedule,
            select,
            interval,
            run_interval: every,
            look_back,
            history,
            created_at: info.created_at,
        })
    }

    /// Returns the time of the due run, if any. Returns `now` if the query has never run or the clock has
    /// moved back before its last run.
    pub(crate) fn due_run(&self, last_run: Option<i64>, now: i64) -> Option<i64> {
        match last_run {
            Some(last) if last <= now => Some(self.run_after(last)).filter(|next| *next <= now),
            _ => Some(now),
        }
    }

    /// Returns the time range to compute for the run that was due at `run`. It may be empty.
    pub(crate) fn range(&self, run: i64, now: i64) -> TimeRange {
        // If the results depend on the range, a delay must not extend it.
        let now = if self.history.is_none() { run.max(self.last_run(now)) } else { now };
        let end = match self.run_interval < self.interval {
            true => self.windows.shift(now.saturating_sub(self.run_interval), 1),
            false => now,
        };
        TimeRange::new(self.range_start(run), self.windows.start_of(end))
    }

    /// Returns the `last_run` value to record for a run at `now`.
    pub(crate) fn last_run(&self, now: i64) -> i64 {
        self.run_schedule.start_of(now)
    }

    /// Returns the time before which no future scheduled run computes any window.
    pub(crate) fn closed_before(&self, last_run: i64) -> i64 {
        self.range_start(self.run_after(last_run))
    }

    /// Returns the start of the oldest window that the schedule has computed, or `i64::MIN` if it is unknown.
    pub(super) fn first_window(&self) -> i64 {
        self.created_at.map_or(i64::MIN, |at| self.range_start(at))
    }

    /// Returns the time of the scheduled run that follows `last_run`.
    pub(super) fn run_after(&self, last_run: i64) -> i64 {
        self.run_schedule.bounds(last_run).1
    }

    /// Returns the start of the oldest window that a run at time `run` computes. Even if runs and windows
    /// are not aligned, it includes the window that was open at the previous run.
    fn range_start(&self, run: i64) -> i64 {
        let previous_run = self.last_run(run.saturating_sub(1));
        self.windows.start_of(run.saturating_add(self.interval - self.look_back - 1).min(previous_run))
    }

    /// Returns the range of the last run that computes the oldest window of `range`, from that window on, and
    /// the part of `range` that no later run computes. Returns `None` if only the newest run is left. The run
    /// goes beyond `range` only if its results depend on that.
    pub(super) fn oldest_run(&self, range: TimeRange, last_run: i64) -> Option<(TimeRange, TimeRange)> {
        let window_end = self.windows.bounds(range.start).1;
        let run = self.last_run(window_end.saturating_add(self.look_back - self.interval));
        let run = if self.closed_before(run) < window_end { self.run_after(run) } else { run };
        let closed = self.closed_before(run).max(window_end);
        let end = self.range(run, run).end.max(closed);
        let is_newest = run >= last_run && end >= range.end;
        let end = if self.history.is_some() { end.min(range.end) } else { end };
        (!is_newest).then(|| [end, closed.min(range.end)].map(|end| TimeRange::new(range.start, end)).into())
    }

    /// Returns the windows to which a statement over `range` can write.
    pub(super) fn written_by(&self, range: TimeRange) -> TimeRange {
        let end = self.windows.shift(range.end, forecast_windows(&self.select)).min(MAX_TIME);
        self.widen(TimeRange::new(range.start, end))
    }

    pub(super) fn has_warm_up(&self) -> bool {
        self.history.is_some_and(|history| history.warm_up > 0)
    }

    /// Widens `range` to window boundaries.
    pub(crate) fn widen(&self, range: TimeRange) -> TimeRange {
        TimeRange::new(self.windows.start_of(range.start), self.windows.bounds(range.end - 1).1)
    }

    /// Returns the windows whose computation may read points in `range`: the windows that overlap it, and
    /// later ones that read them as input to a function such as `derivative`.
    pub(crate) fn windows_reading(&self, range: TimeRange) -> TimeRange {
        let windows = self.widen(range);
        TimeRange::new(
            windows.start,
            self.windows_after(windows.end, earlier_windows_read(&self.select) as u64),
        )
    }

    /// Returns the windows that read points in `range` or whose results depend on them. `range` may be
    /// unbounded, and the result is exact only within `span`. Returns `None` if `range` is far from `span`.
    pub(crate) fn windows_depending_on(&self, range: TimeRange, span: TimeRange) -> Option<TimeRange> {
        let forecast = forecast_windows(&self.select).min(CATCH_UP_WINDOWS_MAX) as u64;
        let history = self.history.map_or(forecast, |history| history.windows);
        let count = history.max(earlier_windows_read(&self.select) as u64);
        // The extra window allows for daylight saving time.
        let reach = self.interval.saturating_mul(count as i64 + 1);
        let near = range.intersect(&TimeRange::new(span.start.saturating_sub(reach), span.end));
        let windows = (!near.is_empty()).then(|| self.widen(near))?;
        Some(TimeRange::new(windows.start, self.windows_after(windows.end, count)))
    }

    /// Returns the windows that start in `range`, which may be unbounded. The result is exact only within
    /// `span`, and `None` if `range` is outside it.
    pub(crate) fn windows_starting_in(&self, range: TimeRange, span: TimeRange) -> Option<TimeRange> {
        let near = Some(range.intersect(&span)).filter(|near| !near.is_empty())?;
        let next_start = |time: i64| self.windows.bounds(time.saturating_sub(1)).1;
        Some(TimeRange::new(next_start(near.start), next_start(near.end)))
    }

    /// Returns the windows that have ended at `time`.
    pub(crate) fn windows_ended_at(&self, time: i64) -> TimeRange {
        TimeRange::new(i64::MIN, self.windows.start_of(time))
    }

    /// Returns the time range to recompute after late points were written in `late`. It covers the windows
    /// whose results depend on those points, except for windows that the schedule will compute anyway. The
    /// range may be empty.
    pub(crate) fn recompute_range(&self, late: TimeRange, last_run: i64) -> TimeRange {
        let mut limit = self.closed_before(last_run);
        if self.has_warm_up() {
            // A scheduled run produces no results for its first windows, so those windows must be recomputed
            // here.
            limit = limit.max(self.windows.start_of(last_run));
        }
        let Some(history) = self.history.filter(|_| late.start < limit) else { return TimeRange::new(0, 0) };
        let late = self.widen(late);
        let end = self.windows_after(late.end, history.windows).min(limit);
        TimeRange::new(self.warm_up_start(late.start), end)
    }

    /// Returns where a statement must start to produce a result for the window that starts at `start`. This
    /// is earlier than `start` for a function such as `moving_average`, whose first windows (the warm-up) get
    /// no result.
    pub fn warm_up_start(&self, start: i64) -> i64 {
        let warm_up = self.history.map_or(0, |history| history.warm_up);
        (0..warm_up).fold(start, |start, _| self.windows.start_of(start.saturating_sub(1)))
    }

    /// Like [`Self::warm_up_start`], but also covers the windows from which a scheduled run fills gaps.
    pub(super) fn overlap_start(&self, start: i64) -> i64 {
        let run_start = self.range_start(self.windows.bounds(start).1);
        self.warm_up_start(start).min(if fills_from_neighbors(&self.select) { run_start } else { start })
    }

    /// Returns the window boundary that is `count` windows after `boundary`.
    fn windows_after(&self, boundary: i64, count: u64) -> i64 {
        (0..count).fold(boundary, |boundary, _| self.windows.bounds(boundary).1)
    }

    /// Returns whether late points cause recomputation.
    pub fn recomputes_late_points(&self) -> bool {
        self.history.is_some()
    }

    /// Returns a length in nanoseconds that divides the distance between any two window boundaries.
    pub(crate) fn granularity(&self) -> i64 {
        // Euclid's algorithm. Daylight saving time changes the length of some windows.
        let length = if self.select.has_calendar_windows() { DAY } else { self.interval };
        let (mut divisor, mut remainder) =
            (length, if self.windows.zone.is_some() { ZONE_STEP_NS } else { 0 });
        while remainder != 0 {
            (divisor, remainder) = (remainder, divisor % remainder);
        }
        divisor
    }

    /// Returns the newest windows of `range`, at most `windows_max`.
    pub(crate) fn newest_part(&self, range: TimeRange, windows_max: i64) -> TimeRange {
        let newest = self.windows.start_of(range.end - 1);
        let start = self.windows.start_of(self.windows.shift(newest, 1 - windows_max));
        TimeRange::new(start.max(range.start), range.end)
    }

    /// Returns the number of windows to try after a statement over `range` has failed, or `None` if
    /// it was no larger than a scheduled run. Splitting such a run could change its results, for example
    /// those of `fill`.
    pub(crate) fn smaller_size(&self, range: TimeRange) -> Option<i64> {
        let per_run = (self.look_back.saturating_add(self.interval - 1) / self.interval).max(1);
        let half = range.end.saturating_sub(range.start) / self.interval / 2;
        (self.newest_part(range, per_run) != range).then_some((half / per_run).max(1) * per_run)
    }

    /// Returns the `SELECT` with its time condition replaced by `range`.
    pub(crate) fn select_over(&self, range: TimeRange, now: i64) -> Result<Statement, QueryError> {
        let mut select = self.select.clone();
        let time_context = TimeContext { now, zone: self.windows.zone };
        let (condition, _) = condition::split(select.condition.as_deref(), time_context)?;
        let bound = |op, time| Expr::binary(op, Expr::var("time"), Expr::Time(time));
        let time = Expr::binary(
            BinaryOp::And,
            bound(BinaryOp::GreaterEqual, range.start),
            bound(BinaryOp::Less, range.end),
        );
        let condition = match condition {
            Some(other) => Expr::binary(BinaryOp::And, Expr::Paren(Box::new(other)), time),
            None => time,
        };
        select.condition = Some(Arc::new(condition));
        Ok(Statement::Select(Box::new(select)))
    }

    /// Returns the fully qualified sources, including those of subqueries.
    pub(crate) fn sources(&self) -> Vec<QualifiedMeasurement> {
        let mut sources = Vec::new();
        collect_sources(&self.select, &mut sources);
        sources
    }

    /// Returns whether the retention policies of the sources and the target exist.
    pub(super) fn has_policies(&self, meta: &ClusterMeta) -> bool {
        let mut used = self.sources().into_iter().chain(self.target());
        used.all(|it| meta.retention_policy(&it.database, &it.retention_policy).is_some())
    }

    /// Returns the fully qualified `INTO` target.
    pub(crate) fn target(&self) -> Option<QualifiedMeasurement> {
        self.select.target.as_ref().map(|target| QualifiedMeasurement::of(&target.measurement))
    }
}

/// Returns windows that cover all of time.
fn unbounded_windows(interval: Interval, zone: Option<Zone>) -> Windows {
    Windows { interval: Some(interval), zone, start: MIN_TIME, end: MAX_TIME }
}

/// Returns an upper bound on the number of windows that a statement reads before its time range. Each
/// function applied to an aggregate, as in `derivative(mean(v))`, reads one extra window. That includes
/// `moving_average`, although its results depend on more windows (see [`History`]).
fn earlier_windows_read(select: &SelectStatement) -> usize {
    let per_field = select.fields.iter().map(|field| &field.expr).chain(&select.having).map(|expr| {
        let mut nested = 0;
        expr.walk(&mut |expr| {
            nested += usize::from(
                matches!(expr, Expr::Call(call) if matches!(call.args.first(), Some(Expr::Call(_)))),
            );
        });
        nested
    });
    let per_source = select.sources.iter().map(|source| match source {
        Source::Measurement(_) => 0,
        Source::Subquery(inner) => earlier_windows_read(inner),
    });
    per_field.max().unwrap_or(0) + per_source.max().unwrap_or(0)
}

fn collect_sources(select: &SelectStatement, sources: &mut Vec<QualifiedMeasurement>) {
    for source in &select.sources {
        match source {
            Source::Measurement(measurement) => sources.push(QualifiedMeasurement::of(measurement)),
            // The parser bounds the nesting.
            Source::Subquery(inner) => collect_sources(inner, sources),
        }
    }
}

fn fills_from_neighbors(select: &SelectStatement) -> bool {
    matches!(select.fill, Fill::Previous | Fill::Linear) || select.subqueries().any(fills_from_neighbors)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: i64 = 1_000_000_000;
    const MINUTE: i64 = 60 * SECOND;
    const HOUR: i64 = 60 * MINUTE;

    fn query(resample: &str, dimensions: &str) -> Definition {
        let query = format!(
            "CREATE CONTINUOUS QUERY cq ON db {resample} BEGIN SELECT mean(v) INTO db.rp.n FROM db.rp.m \
             GROUP BY {dimensions} END"
        );
        Definition::parse(&ContinuousQueryInfo { name: "cq".into(), query, created_at: None }, 0)
            .expect("failed to parse the continuous query")
    }

    /// Checks the due run's range and the new `last_run`. `now` is in seconds; other times are in minutes.
    fn check(query: &Definition, last_run: Option<i64>, now: i64, expected: Option<(i64, i64, i64)>) {
        let now = now * SECOND;
        let run = query.due_run(last_run.map(|minutes| minutes * MINUTE), now);
        let actual = run.map(|run| {
            let range = query.range(run, now);
            (range.start / MINUTE, range.end / MINUTE, query.last_run(now) / MINUTE)
        });
        assert_eq!(actual, expected, "last run {last_run:?}, now {now}");
    }

    #[test]
    fn missed_range_splits_into_the_scheduled_runs() {
        let check = |resample: &str, expected: &[(i64, i64)]| {
            let (mut range, mut runs) = (TimeRange::new(0, 4 * HOUR), Vec::new());
            while !range.is_empty() {
                let (run, finished) =
                    query(resample, "time(1h)").oldest_run(range, 4 * HOUR).unwrap_or((range, range));
                runs.push((run.start / HOUR, run.end / HOUR));
                range.start = finished.end;
            }
            assert_eq!(runs, expected, "{resample}");
        };
        check("", &[(0, 1), (1, 2), (2, 3), (3, 4)]);
        check("RESAMPLE EVERY 10m", &[(0, 1), (1, 2), (2, 3), (3, 4)]);
        check("RESAMPLE EVERY 2h", &[(0, 2), (2, 4)]);
        check("RESAMPLE FOR 3h", &[(0, 3), (1, 4)]);
    }

    #[test]
    fn run_covers_windows_ended_since_the_last_run() {
        let query = query("", "time(10m)");
        check(&query, None, 65 * 60, Some((60, 60, 60)));
        check(&query, None, 70 * 60, Some((60, 70, 70)));
        check(&query, Some(60), 70 * 60 - 1, None);
        check(&query, Some(60), 70 * 60, Some((60, 70, 70)));
        check(&query, Some(60), 70 * 60 + 1, Some((60, 70, 70)));
        // Missed runs are backfilled.
        check(&query, Some(60), 145 * 60, Some((60, 140, 140)));
        // The query still runs after the clock moves back.
        check(&query, Some(600), 70 * 60, Some((60, 70, 70)));
        assert_eq!(query.closed_before(70 * MINUTE), 70 * MINUTE);
    }

    #[test]
    fn unaligned_runs_compute_every_window_after_its_end() {
        check(&query("RESAMPLE EVERY 15m", "time(10m)"), Some(15), 30 * 60, Some((10, 30, 30)));
        check(&query("RESAMPLE EVERY 7m", "time(10m)"), Some(7), 14 * 60, Some((0, 10, 14)));
    }

    #[test]
    fn monthly_query_follows_the_calendar() {
        let [february, march, april] = [31, 59, 90].map(|days| days * 24 * 60);
        let monthly = query("", "time(1mo)");
        check(&monthly, Some(february), march * 60 - 1, None);
        check(&monthly, Some(february), march * 60, Some((february, march, march)));
        let hourly = query("RESAMPLE EVERY 1h", "time(1mo)");
        check(&hourly, Some(february - 60), february * 60, Some((0, february, february)));
        check(&hourly, Some(march), (march + 60) * 60, Some((march, april, march + 60)));
    }

    #[test]
    fn resample_sets_look_back_and_frequency() {
        let for_an_hour = query("RESAMPLE FOR 60m", "time(10m)");
        check(&for_an_hour, Some(60), 70 * 60, Some((10, 70, 70)));
        assert_eq!(for_an_hour.closed_before(70 * MINUTE), 20 * MINUTE);
        // If runs are more frequent than windows, the open window is computed too.
        let frequent = query("RESAMPLE EVERY 5m", "time(10m)");
        check(&frequent, Some(60), 65 * 60, Some((60, 70, 65)));
        check(&frequent, Some(65), 70 * 60, Some((60, 70, 70)));
        // If runs are less frequent, each covers all windows since the last.
        let infrequent = query("RESAMPLE EVERY 30m", "time(10m)");
        check(&infrequent, Some(60), 89 * 60, None);
        check(&infrequent, Some(60), 90 * 60, Some((60, 90, 90)));
        let every_and_for = query("RESAMPLE EVERY 30m FOR 90m", "time(10m)");
        check(&every_and_for, Some(60), 90 * 60, Some((0, 90, 90)));
    }

    #[test]
    fn offsets_and_zones_shift_windows_and_runs() {
        let offset = query("", "time(10m, 3m)");
        check(&offset, Some(63), 72 * 60, None);
        check(&offset, Some(63), 73 * 60, Some((63, 73, 73)));
        let zoned = query("", "time(1d) TZ('America/Los_Angeles')");
        // The day of 23 hours that begins 2000-04-02T08:00Z.
        let day = 954_662_400 * SECOND;
        assert_eq!(zoned.due_run(Some(day), day + 23 * HOUR - 1), None);
        let run = zoned.due_run(Some(day), day + 23 * HOUR).expect("no run is due");
        assert_eq!(zoned.range(run, run), TimeRange::new(day, day + 23 * HOUR));
        assert_eq!(zoned.closed_before(day), day);
        assert_eq!((offset.granularity(), zoned.granularity()), (10 * MINUTE, 15 * MINUTE));
    }

    #[test]
    fn late_range_is_widened_and_split_into_parts() {
        let query = query("", "time(1h)");
        let range = query.widen(TimeRange::new(HOUR + MINUTE, DAY + 1));
        assert_eq!(range, TimeRange::new(HOUR, DAY + HOUR));
        assert_eq!(query.newest_part(range, 10), TimeRange::new(DAY - 9 * HOUR, DAY + HOUR));
        assert_eq!(query.newest_part(range, 100), range);
    }

    #[test]
    fn transformation_reads_the_previous_window() {
        let check = |select: &str, end: i64| {
            let query = format!("CREATE CONTINUOUS QUERY cq ON db BEGIN {select} GROUP BY time(1m) END");
            let query =
                Definition::parse(&ContinuousQueryInfo { name: "cq".into(), query, created_at: None }, 0)
                    .expect("failed to parse the continuous query");
            assert_eq!(query.windows_reading(TimeRange::new(1, 2)), TimeRange::new(0, end * MINUTE));
        };
        check("SELECT mean(v) INTO n FROM m", 1);
        check("SELECT derivative(mean(v)) INTO n FROM m", 2);
    }

    #[test]
    fn late_point_recomputes_the_dependent_windows() {
        // The last run was at minute 20. All times are in minutes.
        let check = |resample: &str, field: &str, late: i64, expected: Option<(i64, i64)>| {
            let query = format!(
                "CREATE CONTINUOUS QUERY cq ON db {resample} BEGIN SELECT {field} INTO n FROM m \
                 GROUP BY time(1m) END"
            );
            let query =
                Definition::parse(&ContinuousQueryInfo { name: "cq".into(), query, created_at: None }, 0)
                    .expect("failed to parse the continuous query");
            let range = query.recompute_range(TimeRange::new(late * MINUTE, late * MINUTE + 1), 20 * MINUTE);
            let minutes = (!range.is_empty()).then_some((range.start / MINUTE, range.end / MINUTE));
            assert_eq!(minutes, expected, "{resample} {field} {late}");
        };
        check("", "sum(v)", 10, Some((10, 11)));
        check("", "difference(sum(v))", 10, Some((10, 12)));
        check("", "difference(sum(v))", 19, Some((19, 20)));
        check("", "moving_average(sum(v), 3)", 10, Some((9, 13)));
        check("", "moving_average(sum(v), 3)", 20, None);
        check("", "cumulative_sum(sum(v))", 10, None);
        check("RESAMPLE FOR 5m", "sum(v)", 16, None);
        check("RESAMPLE FOR 5m", "moving_average(sum(v), 3)", 16, Some((15, 19)));
    }

    #[test]
    fn time_condition_is_replaced() {
        let text = "CREATE CONTINUOUS QUERY cq ON db BEGIN SELECT mean(v) INTO db.rp.n FROM db.rp.m WHERE \
                    time > now() - 1h AND host = 'a' GROUP BY time(1m) END";
        let info = ContinuousQueryInfo { name: "cq".into(), query: text.into(), created_at: None };
        let select = Definition::parse(&info, 0)
            .expect("failed to parse the continuous query")
            .select_over(TimeRange::new(0, 60 * SECOND), 0);
        assert_eq!(
            select.expect("failed to build the statement").to_string(),
            "SELECT mean(v) INTO db.rp.n FROM db.rp.m WHERE (host = 'a') AND time >= '1970-01-01T00:00:00Z' \
             AND time < '1970-01-01T00:01:00Z' GROUP BY time(1m)"
        );
    }

    #[test]
    fn query_without_aggregates_is_rejected() {
        let query = "CREATE CONTINUOUS QUERY cq ON db BEGIN SELECT v INTO n FROM m END";
        let info = ContinuousQueryInfo { name: "cq".into(), query: query.into(), created_at: None };
        assert!(Definition::parse(&info, 0).is_err());
    }
}
