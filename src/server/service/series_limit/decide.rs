//! Decides which measurements a census stops. It does no I/O.
//!
//! Stops are only added while the database is over its limit, and all end together when a current census is
//! within it. Nodes with different histories therefore cannot undo each other's decisions.

use std::cmp::Reverse;

use tidemark_meta::{STOPS_MAX, SeriesLimit, Stop};

use super::census::{Census, Counts, material_growth};

/// Growth is measured over one to two of these periods: long enough to tell a leak from a few new hosts.
const BASELINE_PERIOD_NS: u64 = 3_600_000_000_000;

/// One census uses at most half of the stops, which leaves room for a later explosion.
const NEW_STOPS_MAX: usize = STOPS_MAX / 2;

/// The counts of the earlier censuses since the limit or its stops last changed.
pub(super) struct History {
    /// What growth is measured against.
    baseline: Counts,
    /// The next baseline, and the time of its census.
    successor: (Counts, u64),
    previous: Counts,
}

impl History {
    pub(super) fn new(baseline: Counts, first: &Census, now_ns: u64) -> Self {
        Self { baseline, successor: (first.counts.clone(), now_ns), previous: first.counts.clone() }
    }

    pub(super) fn record(&mut self, census: &Census, max: u64, now_ns: u64) {
        // Series that were dropped or have aged must not hide the growth that follows.
        if census.is_current {
            self.baseline.lower_to(&census.counts);
            self.successor.0.lower_to(&census.counts);
        }
        // Over the limit, the baseline stays, so that even a slow leak becomes material.
        if census.total <= max && now_ns >= self.successor.1 + BASELINE_PERIOD_NS {
            (self.baseline, _) = std::mem::replace(&mut self.successor, (census.counts.clone(), now_ns));
        }
        self.previous = census.counts.clone();
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Decision {
    Keep,
    Add(Vec<Stop>),
    Clear,
}

pub(super) fn decide(limit: &SeriesLimit, census: &Census, history: Option<&History>) -> Decision {
    if census.total <= limit.max {
        return if census.is_current && !limit.stops.is_empty() { Decision::Clear } else { Decision::Keep };
    }
    let mut causes = Vec::from_iter(census.suspects.iter().filter(|suspect| suspect.series > limit.max));
    if let Some(history) = history.filter(|_| causes.is_empty()) {
        causes = fastest_growing(limit, census, history);
    }
    causes.truncate(STOPS_MAX.saturating_sub(limit.stops.len()).min(NEW_STOPS_MAX));
    if causes.is_empty() { Decision::Keep } else { Decision::Add(causes.into_iter().cloned().collect()) }
}

/// Returns the suspects that account for the growth, the fastest first.
fn fastest_growing<'c>(limit: &SeriesLimit, census: &'c Census, history: &History) -> Vec<&'c Stop> {
    let growth = |suspect: &Stop| suspect.series.saturating_sub(history.baseline.get(&suspect.measurement));
    // A database stays over its limit after a stop, so only another explosion justifies another one.
    let growth_min = if limit.stops.is_empty() { material_growth(limit.max) } else { limit.max.div_ceil(2) };
    let mut grown = Vec::from_iter(census.suspects.iter().filter(|suspect| growth(suspect) >= growth_min));
    grown.sort_by_key(|suspect| Reverse(growth(suspect)));
    let largest = |grown: &[&Stop]| grown.first().map_or(0, |suspect| growth(suspect));
    // Spare what has finished growing, such as a new fleet, unless the rest is too small to be the cause.
    let active_min = largest(&grown) / 8;
    let is_active = |suspect: &&Stop| {
        suspect.series > history.previous.get(&suspect.measurement) && growth(suspect) >= active_min
    };
    if grown.iter().any(is_active) {
        grown.retain(is_active);
    }
    let cause_min = largest(&grown).div_ceil(2);
    grown.retain(|suspect| growth(suspect) >= cause_min);
    grown
}

/// Returns the stops whose recorded number of series is off by more than a tenth, with the new number.
pub(super) fn recounted(limit: &SeriesLimit, census: &Census) -> Vec<Stop> {
    let counts = census.stopped.iter().filter(|_| census.is_current).flat_map(|(series, _)| series);
    let outdated = limit.stops.iter().zip(counts).filter(|(stop, n)| stop.series.abs_diff(**n) > **n / 10);
    outdated.map(|(stop, series)| Stop { series: *series, ..stop.clone() }).collect()
}

#[cfg(test)]
mod tests {
    use super::super::census::tests::{census, limit};
    use super::*;

    /// Takes a census of each step with a limit of 1,000, and returns the stops that the last one adds.
    fn added(stops: &[&str], patterns: &[&str], steps: &[&[u64]], step_ns: u64) -> Vec<String> {
        let (limit, mut history, mut decision) = (limit(stops), None::<History>, Decision::Keep);
        for (now_ns, counts) in (0..).map(|step| step * step_ns).zip(steps) {
            let census = census(&limit, &Vec::from_iter(patterns.iter().copied().zip(counts.to_vec())));
            decision = decide(&limit, &census, history.as_ref());
            match &mut history {
                Some(history) => history.record(&census, limit.max, now_ns),
                None => history = Some(History::new(census.counts.clone(), &census, now_ns)),
            }
        }
        let Decision::Add(stops) = decision else { return Vec::new() };
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let tag = |stop: &Stop| stop.tag.as_ref().map_or(String::new(), |tag| format!("/{}", text(tag)));
        stops.iter().map(|stop| text(&stop.measurement) + &tag(stop)).collect()
    }

    const PATTERNS: [&str; 4] = ["cpu,host=#", "http,dc=a,id=#", "http,dc=a,session=#", "job#"];

    #[test]
    fn measurements_that_cause_the_growth_are_stopped() {
        let check = |steps: &[&[u64]], expected: &[&str], case: &str| {
            assert_eq!(added(&[], &PATTERNS, steps, 1), expected, "{case}");
        };
        check(&[&[0, 0], &[500, 500]], &[], "at the limit");
        check(&[&[900, 5_000]], &["http/id"], "over the limit on its own");
        check(&[&[0, 0], &[900, 5_000]], &["http/id"], "an explosion beside a new fleet");
        check(&[&[2_000, 5_000]], &["cpu/host", "http/id"], "two explosions");
        check(&[&[900, 200]], &[], "no history yet");
        check(&[&[900, 0], &[900, 200]], &["http/id"], "a leak beside a large, stable measurement");
        check(&[&[0, 0], &[800, 100], &[800, 300]], &["http/id"], "a leak after a fleet has arrived");
        check(&[&[50, 0], &[50, 940], &[70, 940]], &["http/id"], "new hosts between two steps of a leak");
        check(&[&[900, 98], &[903, 100]], &[], "immaterial growth");
        check(&[&[500, 490], &[500, 0], &[600, 480]], &["http/id"], "a leak that resumes after a drop");
        check(&[&[500, 0, 0, 0], &[510, 0, 0, 600]], &[""], "IDs in the names");
    }

    #[test]
    fn second_stop_needs_another_explosion() {
        let check = |last: &[u64], expected: &[&str], case: &str| {
            assert_eq!(added(&["http/id"], &PATTERNS, &[&[100, 3_000], last], 1), expected, "{case}");
        };
        check(&[400, 9_000], &[], "a neighbor grows, and series have slipped in");
        check(&[100, 3_000, 50], &[], "a fixed sender");
        check(&[100, 3_000, 600], &["http/session"], "the ID has moved to another tag");
        check(&[700, 3_000], &["cpu/host"], "a neighbor explodes");
    }

    #[test]
    fn old_growth_is_forgotten_only_within_the_limit() {
        let check = |steps: &[&[u64]]| added(&[], &PATTERNS, steps, BASELINE_PERIOD_NS);
        assert_eq!(check(&[&[0, 0], &[950, 0], &[950, 0], &[950, 60]]), ["http/id"]);
        assert_eq!(check(&[&[950, 50], &[950, 53], &[950, 56], &[950, 59], &[950, 62]]), ["http/id"]);
    }

    #[test]
    fn only_a_current_census_ends_stops_or_corrects_their_counts() {
        let limit = limit(&["http/id"]);
        let mut census = census(&limit, &[("http,id=#", 1_000)]);
        assert_eq!(decide(&limit, &census, None), Decision::Clear);
        assert_eq!(recounted(&limit, &census)[0].series, 1_000);
        census.is_current = false;
        assert_eq!((decide(&limit, &census, None), recounted(&limit, &census)), (Decision::Keep, Vec::new()));
    }
}
