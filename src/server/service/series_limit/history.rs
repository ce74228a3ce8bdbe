//! What a node has seen grow between its censuses. It does no I/O.
//!
//! Only a difference between two censuses is growth. The first census, and series that an ended stop leaves
//! open, add none.

use std::collections::BTreeMap;

use tidemark_meta::{SeriesLimit, Stop, StopKind};

use super::census::{COUNTS_MAX, Census, Counts};

/// Recent growth is the last new series, up to this share of the limit. It is not a period, because leaks
/// take from seconds to days, and in any short period a few new hosts can look larger.
const RECENT_SHARE: f64 = 0.1;

/// While the database is within its limit, growth also fades with time. Over it, even a slow leak adds up.
const HALF_LIFE_NS: f64 = 1_800e9;

#[derive(Default)]
pub(super) struct History {
    pub recent: Growth,
    /// What the backstop measures against: the fewest open series since the limit was passed or changed, a
    /// stop ended, or a database-wide stop began.
    pub open_floor: u64,
    previous: Option<Previous>,
}

struct Previous {
    limit: SeriesLimit,
    counts: Counts,
    was_within_limit: bool,
    time_ns: u64,
}

/// New open series, and what they consist of.
#[derive(Default)]
pub(super) struct Growth {
    pub series: f64,
    pub measurements: f64,
    /// The series by the hash of their measurement's name.
    pub by_hash: BTreeMap<u64, f64>,
    pub tags: BTreeMap<Vec<u8>, TagGrowth>,
}

#[derive(Default)]
pub(super) struct TagGrowth {
    pub values: f64,
    pub series: f64,
}

impl History {
    pub(super) fn record(&mut self, limit: &SeriesLimit, census: &Census, now_ns: u64) {
        let mut counts = census.counts.clone();
        match self.previous.take().filter(|previous| is_comparable(&previous.limit, limit)) {
            Some(previous) => {
                // Series that a replica lacks for a while must not look new afterwards.
                if !census.is_current && previous.limit.stops.len() == limit.stops.len() {
                    raise(&mut counts, &previous.counts);
                }
                let age_ns = if previous.was_within_limit { now_ns - previous.time_ns } else { 0 };
                let fading = 0.5_f64.powf(age_ns as f64 / HALF_LIFE_NS);
                self.recent.add(&previous.counts, &counts, limit.max, fading);
                let is_same_limit = previous.limit.max == limit.max;
                self.open_floor = if is_same_limit { self.open_floor.min(counts.open) } else { counts.open };
            }
            None => self.open_floor = counts.open,
        }
        let was_within_limit = census.total <= limit.max;
        if was_within_limit {
            self.open_floor = limit.max;
        }
        self.previous = Some(Previous { limit: limit.clone(), counts, was_within_limit, time_ns: now_ns });
    }
}

/// Returns whether no stop has ended, and no database-wide stop has begun.
fn is_comparable(before: &SeriesLimit, after: &SeriesLimit) -> bool {
    let has = |limit: &SeriesLimit, stop: &Stop| limit.stops.iter().any(|it| it.has_same_target(stop));
    before.stops.iter().all(|stop| has(after, stop))
        && after.stops.iter().all(|stop| stop.kind() == StopKind::Measurement || has(before, stop))
}

/// Raises each count to the earlier one.
fn raise(counts: &mut Counts, earlier: &Counts) {
    counts.open = counts.open.max(earlier.open);
    counts.measurements = counts.measurements.max(earlier.measurements);
    for (hash, earlier) in &earlier.by_hash {
        if counts.by_hash.len() < 2 * COUNTS_MAX || counts.by_hash.contains_key(hash) {
            let count = counts.by_hash.entry(*hash).or_default();
            *count = (*count).max(*earlier);
        }
    }
    for (tag, count) in &mut counts.tags {
        let earlier = earlier.tags.get(tag).copied().unwrap_or_default();
        (count.values, count.series) = (count.values.max(earlier.values), count.series.max(earlier.series));
    }
}

impl Growth {
    /// Adds the growth between two censuses, which displaces earlier growth.
    fn add(&mut self, before: &Counts, after: &Counts, max: u64, fading: f64) {
        let gain = |before: u64, after: u64| after.saturating_sub(before) as f64;
        let gains = after.by_hash.iter().map(|(hash, count)| {
            (*hash, gain(before.by_hash.get(hash).copied().unwrap_or(before.floor), *count))
        });
        let series = gain(before.open, after.open).max(gains.clone().map(|(_, gain)| gain).sum());
        let room = (RECENT_SHARE * max as f64).max(1.0) - series;
        self.scale(fading * (room / self.series.max(1.0)).clamp(0.0, 1.0));
        self.series += series;
        self.measurements += gain(before.measurements, after.measurements);
        gains.for_each(|(hash, gain)| *self.by_hash.entry(hash).or_default() += gain);
        for (tag, count) in &after.tags {
            let before = before.tags.get(tag).copied().unwrap_or_default();
            let growth = self.tags.entry(tag.clone()).or_default();
            growth.values += gain(before.values, count.values);
            growth.series += gain(before.series, count.series);
        }
        // These bound the memory.
        self.by_hash.retain(|_, series| *series > self.series / (2 * COUNTS_MAX) as f64);
        self.tags.retain(|tag, _| after.tags.contains_key(tag));
    }

    fn scale(&mut self, factor: f64) {
        let tags = self.tags.values_mut().flat_map(|tag| [&mut tag.values, &mut tag.series]);
        let all = [&mut self.series, &mut self.measurements].into_iter().chain(self.by_hash.values_mut());
        all.chain(tags).for_each(|growth| *growth *= factor);
    }
}
