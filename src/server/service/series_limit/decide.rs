//! Decides which stops a census adds. It does no I/O.
//!
//! Only what was observed is blamed: a measurement that alone exceeds the limit, or recent growth. The blame
//! can still be wrong, so a *backstop* adds a database-wide stop whenever the open series have grown by half
//! of the limit. There are three of those, and the last leaves no series open.
//!
//! Invariant: no census finds more open series than 2.5 times the limit, plus five times the most that arrive
//! between two censuses. A node that starts over the limit adds the excess that it found.
//!
//! Stops are only added while the database is over its limit, and all end together when a current census is
//! within it. Nodes with different histories therefore cannot undo each other's decisions.

use tidemark_meta::{SeriesLimit, Stop, StopKind};
use tidemark_model::series_key;

use super::census::{Census, has_too_many_measurements, material_growth};
use super::history::{Growth, History};

/// A tag is not blamed if there are this many new measurements for each of its new values.
const NAMES_PER_VALUE_MAX: f64 = 8.0;
/// After this many stops of single measurements, the next that comes with new names also stops those.
const REPEATED_STOPS_MIN: usize = 2;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Decision {
    Keep,
    Add(Vec<Stop>),
    Clear,
}

/// `history` must include `census`.
pub(super) fn decide(limit: &SeriesLimit, census: &Census, history: &History) -> Decision {
    if census.total <= limit.max {
        return if census.is_current && !limit.stops.is_empty() { Decision::Clear } else { Decision::Keep };
    }
    let (counts, recent) = (&census.counts, &history.recent);
    let ceiling = history.open_floor.saturating_add(limit.max.div_ceil(2));
    let oversized =
        Vec::from_iter(census.suspects.iter().filter(|it| counts.get(&it.measurement) > limit.max));
    // A database stays over its limit after a stop, so only another explosion justifies another one.
    let is_first = limit.stops.is_empty() && recent.series >= material_growth(limit.max) as f64;
    let room = limit.room_for(StopKind::Measurement);
    // `None` if the causes outnumber the free stops.
    let causes = if !oversized.is_empty() {
        (oversized.len() <= room).then(|| oversized.clone())
    } else if is_first || counts.open >= ceiling {
        fastest_growing(census, recent, room)
    } else {
        Some(Vec::new())
    };
    let mut stops = Vec::from_iter(causes.iter().flatten().copied().cloned());
    let is_overgrown = counts.open - stops.iter().map(|stop| stop.series).sum::<u64>() >= ceiling;
    if has_too_many_measurements(limit, counts) {
        stops.push(Stop::new(Vec::new(), None, counts.measurements));
    } else if is_overgrown || causes.is_none() {
        let all_series = || Stop::new(Vec::new(), Some(Vec::new()), census.total);
        let stop = shared_cause(limit, census, recent, &oversized);
        stops.extend(stop.or_else(|| (is_overgrown || !oversized.is_empty()).then(all_series)));
    }
    // Each job with an ID in its name is stopped only once it is complete, so the open series never grow.
    let stopped = limit.stops.iter().filter(|stop| stop.kind() == StopKind::Measurement).count();
    if stopped >= REPEATED_STOPS_MIN
        && recent.measurements > 0.0
        && limit.room_for(StopKind::NewMeasurements) > 0
        && stops.last().is_some_and(|stop| stop.kind() == StopKind::Measurement)
    {
        stops.push(Stop::new(Vec::new(), None, counts.measurements));
    }
    if stops.is_empty() { Decision::Keep } else { Decision::Add(stops) }
}

/// Returns the fastest suspects that make up two thirds of the growth, and any that are half as fast as the
/// first. Returns `None` if that takes more than `room` measurements.
fn fastest_growing<'c>(census: &'c Census, recent: &Growth, room: usize) -> Option<Vec<&'c Stop>> {
    let mut ranked = Vec::from_iter(recent.by_hash.iter().map(|(hash, growth)| (*hash, *growth)));
    ranked.sort_by(|a, b| b.1.total_cmp(&a.1));
    let (mut missing, mut causes) = (recent.series * 2.0 / 3.0, Vec::new());
    for (hash, growth) in &ranked {
        if missing > 0.0 || 2.0 * growth >= ranked[0].1 {
            missing -= growth;
            causes.push(*hash);
        }
    }
    let suspect = |hash: &u64| census.suspects.iter().find(|it| series_key::hash(&it.measurement) == *hash);
    (missing <= 0.0 && causes.len() <= room).then(|| causes.iter().filter_map(suspect).collect())
}

/// Returns a stop for the tag that explains the growth, or else for new measurements if there are any.
fn shared_cause(limit: &SeriesLimit, census: &Census, recent: &Growth, oversized: &[&Stop]) -> Option<Stop> {
    let explaining = recent.tags.iter().filter(|(_, tag)| {
        2.0 * tag.series >= recent.series && NAMES_PER_VALUE_MAX * tag.values > recent.measurements
    });
    let tag = explaining.max_by(|a, b| a.1.values.total_cmp(&b.1.values)).map(|(tag, _)| tag);
    let tag = tag.or_else(|| oversized.iter().find_map(|stop| stop.tag.as_ref()));
    if let Some((tag, count)) = tag.and_then(|tag| census.counts.tags.get_key_value(tag))
        && limit.room_for(StopKind::Tag) > 0
    {
        return Some(Stop::new(Vec::new(), Some(tag.clone()), count.series));
    }
    (recent.measurements > 0.0 && limit.room_for(StopKind::NewMeasurements) > 0)
        .then(|| Stop::new(Vec::new(), None, census.counts.measurements))
}

/// Returns the stops whose recorded number of series is off by more than a tenth, with the new number.
/// A stop that has none left thereby ends.
pub(super) fn recounted(limit: &SeriesLimit, census: &Census) -> Vec<Stop> {
    let counts = census.stopped.iter().filter(|_| census.is_current).flat_map(|(series, _)| series);
    let outdated = limit.stops.iter().zip(counts).filter(|(stop, n)| stop.series.abs_diff(**n) > **n / 10);
    outdated.map(|(stop, series)| Stop { series: *series, ..stop.clone() }).collect()
}
