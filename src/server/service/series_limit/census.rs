//! Tallies the active series of a database in one pass over their sorted keys. It does no I/O.
//!
//! A series is *open* if no stop applies to it. Only open series can be blamed for further growth, so a
//! measurement whose ID has moved to another tag gets a second stop.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use tidemark_meta::{SeriesLimit, Stop, StopKind};
use tidemark_model::series_key;
use tidemark_query::show::active_series::Next;

use crate::cores::known_series::KnownSeries;
use crate::cores::series_watch::Sketch;

/// The most measurements in [`Counts`]. Each of the omitted ones has at most 0.2% of the series.
pub(super) const COUNTS_MAX: usize = 1_024;
/// More suspects than these cannot all have 1% of a limit that the database has only just passed.
const SUSPECTS_MAX: usize = 128;
/// The most tags of a measurement whose values are counted.
const TAGS_MAX: usize = 32;
/// The most tags whose values are counted across measurements. Any others cannot be blamed.
const SHARED_TAGS_MAX: usize = 256;

const SKETCH_BYTES: usize = 8 << 10;
/// The memory of the counts and of one measurement's sketches.
const FIXED_BYTES: usize = 64 * COUNTS_MAX + SKETCH_BYTES * TAGS_MAX;

/// Returns the least growth for which anything is stopped: 1% of the limit.
pub(super) fn material_growth(max: u64) -> u64 {
    max.div_ceil(100)
}

#[derive(Default)]
pub(super) struct Census {
    /// Above the limit, this may be a lower bound.
    pub total: u64,
    /// Whether the replicas that were read had all writes.
    pub is_current: bool,
    pub counts: Counts,
    /// A possible stop for each of the largest measurements, with the open series that it would apply to.
    pub suspects: Vec<Stop>,
    /// The series of each existing stop, and their filter. `None` if they were not all listed.
    pub stopped: Option<(Vec<u64>, KnownSeries)>,
}

/// What a census has found among the open series.
#[derive(Clone, Default)]
pub(super) struct Counts {
    pub open: u64,
    /// All measurements, also those without open series.
    pub measurements: u64,
    pub tags: BTreeMap<Vec<u8>, TagCount>,
    /// The series of the largest measurements, by the hash of their name.
    pub by_hash: BTreeMap<u64, u64>,
    /// Measurements with no more series than this are omitted.
    pub floor: u64,
}

#[derive(Clone, Copy, Default)]
pub(super) struct TagCount {
    pub values: u64,
    pub series: u64,
}

impl Counts {
    pub(super) fn get(&self, measurement: &[u8]) -> u64 {
        self.by_hash.get(&series_key::hash(measurement)).copied().unwrap_or(0)
    }

    fn add(&mut self, measurement: &[u8], count: u64) {
        if count > self.floor {
            *self.by_hash.entry(series_key::hash(measurement)).or_default() += count;
        }
        while self.by_hash.len() > COUNTS_MAX {
            self.floor = 2 * self.floor + 1;
            self.by_hash.retain(|_, count| *count > self.floor);
        }
    }
}

/// A tag of the current measurement.
struct Tag {
    name: Vec<u8>,
    series: u64,
    values: Sketch,
    /// Its values in all measurements.
    shared_values: Option<Sketch>,
}

/// A census in progress.
pub(super) struct Tally<'a> {
    limit: &'a SeriesLimit,
    census: Census,
    /// The current measurement, its open series, and their tags.
    name: Vec<u8>,
    open_series: u64,
    tags: Vec<Tag>,
    /// The values and the number of series of each tag, in all measurements.
    shared_tags: BTreeMap<Vec<u8>, (Sketch, u64)>,
    /// The size of the names in `tags` and in the suspects, and that of `shared_tags`.
    name_bytes: usize,
    shared_bytes: usize,
}

impl<'a> Tally<'a> {
    /// `filter_bytes` is the size of the filter of known series, which exists only if there are stops.
    pub(super) fn new(limit: &'a SeriesLimit, filter_bytes: u64) -> Self {
        let stopped = (!limit.stops.is_empty())
            .then(|| (vec![0; limit.stops.len()], KnownSeries::new(&limit.stops, filter_bytes)));
        let (name, open_series, tags, shared_tags, name_bytes, shared_bytes) = Default::default();
        let census = Census { stopped, ..Census::default() };
        Self { limit, census, name, open_series, tags, shared_tags, name_bytes, shared_bytes }
    }

    /// Returns the memory of the tally, without its filter.
    pub(super) fn bytes(&self) -> u64 {
        (FIXED_BYTES + self.name_bytes + self.shared_bytes) as u64
    }

    /// Counts the next key. Whatever exceeds the limit on its own is certain to be stopped, and the rest of
    /// it is skipped. Otherwise a client could add series faster than they are counted.
    pub(super) fn add(&mut self, key: &[u8]) -> Next {
        let (name, SeriesLimit { max, stops }) = (series_key::measurement(key), self.limit);
        let is_first = *name != *self.name;
        if is_first {
            self.finish_measurement();
            self.name = name.into_owned();
            self.census.counts.measurements += 1;
        }
        self.census.total += 1;
        if !self.add_to_stops(key, is_first) {
            self.add_open(key);
        }
        if has_too_many_measurements(self.limit, &self.census.counts) {
            self.census.stopped = None;
            return Next::End;
        }
        if self.open_series > *max {
            let may_apply = |stop: &Stop| stop.measurement == self.name || stop.kind() == StopKind::Tag;
            self.census.stopped.take_if(|_| stops.iter().any(may_apply));
            return Next::Measurement;
        }
        Next::Series
    }

    pub(super) fn finish(mut self, is_current: bool) -> Census {
        self.finish_measurement();
        for (tag, (values, series)) in self.shared_tags {
            self.census.counts.tags.insert(tag, TagCount { values: values.estimate(), series });
        }
        Census { is_current, ..self.census }
    }

    /// Records a series as known to each stop that applies to it. Returns whether it is no longer open.
    fn add_to_stops(&mut self, key: &[u8], is_first: bool) -> bool {
        let mut is_stopped = false;
        for (at, stop) in self.limit.stops.iter().enumerate() {
            let Some(hash) = KnownSeries::required_hash(stop, &self.name, key, series_key::hash(key)) else {
                continue;
            };
            let is_of_series = stop.kind() != StopKind::NewMeasurements;
            is_stopped |= is_of_series;
            if let Some((series, known)) = &mut self.census.stopped {
                series[at] += u64::from(is_first || is_of_series);
                known.insert(hash);
            }
        }
        is_stopped
    }

    fn add_open(&mut self, key: &[u8]) {
        self.open_series += 1;
        self.census.counts.open += 1;
        for (name, value) in series_key::tags(key) {
            let at = self.tags.iter().position(|tag| *tag.name == *name).unwrap_or(self.tags.len());
            if at == self.tags.len() && at < TAGS_MAX {
                self.add_tag(name.into_owned());
            }
            if let Some(tag) = self.tags.get_mut(at) {
                let hash = series_key::hash(&value);
                tag.series += 1;
                tag.values.add(hash);
                tag.shared_values.iter().for_each(|values| values.add(hash));
            }
        }
    }

    fn add_tag(&mut self, name: Vec<u8>) {
        if self.shared_tags.len() < SHARED_TAGS_MAX && !self.shared_tags.contains_key(&name) {
            self.shared_bytes += SKETCH_BYTES + name.len();
            self.shared_tags.insert(name.clone(), Default::default());
        }
        self.name_bytes += name.len();
        let shared_values = self.shared_tags.get(&name).map(|(values, _)| values.clone());
        self.tags.push(Tag { name, series: 0, values: Sketch::default(), shared_values });
    }

    fn finish_measurement(&mut self) {
        let (series, tags) = (std::mem::take(&mut self.open_series), std::mem::take(&mut self.tags));
        for tag in &tags {
            self.name_bytes -= tag.name.len();
            if let Some((_, series)) = self.shared_tags.get_mut(&tag.name) {
                *series += tag.series;
            }
        }
        self.census.counts.add(&self.name, series);
        if series < material_growth(self.limit.max) {
            return;
        }
        let values = tags.into_iter().map(|tag| (Reverse(tag.values.estimate()), tag.name, tag.series));
        match values.min().filter(|(Reverse(values), ..)| *values > 1) {
            Some((_, tag, series)) => self.add_suspect(self.name.clone(), Some(tag), series),
            None => self.add_suspect(self.name.clone(), None, series),
        }
    }

    fn add_suspect(&mut self, measurement: Vec<u8>, tag: Option<Vec<u8>>, series: u64) {
        let suspects = &mut self.census.suspects;
        // In byte order, other measurements can come between a series without tags and the rest of its own.
        suspects.retain(|earlier| earlier.measurement != measurement);
        suspects.push(Stop::new(measurement, tag, series));
        if suspects.len() > 2 * SUSPECTS_MAX {
            suspects.sort_by_key(|suspect| Reverse(suspect.series));
            suspects.truncate(SUSPECTS_MAX);
        }
        let bytes = |stop: &Stop| stop.measurement.len() + stop.tag.as_ref().map_or(0, Vec::len);
        self.name_bytes = suspects.iter().map(bytes).sum();
    }
}

/// Returns whether the measurements alone exceed the limit, and new ones are still accepted.
pub(super) fn has_too_many_measurements(limit: &SeriesLimit, counts: &Counts) -> bool {
    counts.measurements > limit.max
        && [StopKind::NewMeasurements, StopKind::AllSeries].iter().all(|kind| limit.room_for(*kind) > 0)
}

#[cfg(test)]
pub(super) mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Counts the series of each pattern, in which `#` takes that many values.
    pub(in super::super) fn census(limit: &SeriesLimit, patterns: &[(&str, u64)]) -> Census {
        let expand = |&(pattern, count): &(&str, u64)| {
            Vec::from_iter((0..count).map(|at| pattern.replace('#', &at.to_string())))
        };
        census_of(limit, &patterns.iter().flat_map(expand).collect())
    }

    pub(in super::super) fn census_of(limit: &SeriesLimit, keys: &BTreeSet<String>) -> Census {
        let (mut tally, mut skipped) = (Tally::new(limit, 1 << 16), None);
        for key in keys.iter().map(String::as_bytes) {
            let name = series_key::measurement_escaped(key);
            if skipped != Some(name) {
                match tally.add(key) {
                    Next::Series => {}
                    Next::Measurement => skipped = Some(name),
                    Next::End => break,
                }
            }
        }
        tally.finish(true)
    }

    /// Returns a limit of 1,000 with stops like `measurement/tag`.
    pub(in super::super) fn limit(stops: &[&str]) -> SeriesLimit {
        let stop = |text: &&str| {
            let (measurement, tag) = text.split_once('/').map_or((*text, None), |it| (it.0, Some(it.1)));
            Stop::new(measurement.into(), tag.map(Vec::from), 0)
        };
        SeriesLimit { max: 1_000, stops: stops.iter().map(stop).collect() }
    }

    #[test]
    fn explosion_is_counted_only_up_to_the_limit() {
        assert_eq!(census(&limit(&[]), &[("a,id=#", 5_000), ("b,host=#", 20)]).total, 1_021);
        assert_eq!(census(&limit(&[]), &[("job#", 5_000)]).total, 1_001);
    }

    #[test]
    fn filter_has_all_series_of_a_stop_or_is_absent() {
        let listed = census(&limit(&["a/id", ""]), &[("a,id=#", 5_000), ("a,host=#", 20), ("b,id=#", 3_000)]);
        let (series, known) = listed.stopped.expect("no filter");
        assert_eq!((series, listed.counts.get(b"a")), (vec![5_000, 2], 20));
        let is_known = |key: &str| known.contains(series_key::hash(key.as_bytes()));
        assert!(is_known("a,id=4999") && is_known("b") && !is_known("a,id=5000") && !is_known("c"));
        assert!(census(&limit(&["a/id"]), &[("a,id=#", 10), ("a,host=#", 2_000)]).stopped.is_none());
    }

    #[test]
    fn many_measurements_do_not_displace_a_large_one() {
        let census = census(&limit(&[""]), &[("a,id=#", 50), ("job#", 5_000)]);
        assert!(census.counts.by_hash.len() <= COUNTS_MAX);
        assert_eq!((census.total, census.counts.get(b"a")), (5_050, 50));
    }
}
