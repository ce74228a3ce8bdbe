//! Tallies the active series of a database in one pass over their sorted keys. It does no I/O.
//!
//! A series is *open* if no stop applies to it. Only open series can be blamed for further growth, so a
//! measurement whose ID has moved to another tag gets a second stop.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use tidemark_meta::{STOPS_MAX, SeriesLimit, Stop};
use tidemark_model::series_key;
use tidemark_query::show::active_series::Next;

use crate::cores::known_series::KnownSeries;
use crate::cores::series_watch::Sketch;

/// The most measurements in [`Counts`]. Each of the omitted ones has at most 0.2% of the series.
const COUNTS_MAX: usize = 1_024;
/// More suspects than these cannot all have 1% of a limit that the database has only just passed.
const SUSPECTS_MAX: usize = 128;
/// The most tags of a measurement whose values are counted.
const TAGS_MAX: usize = 32;

/// The memory of the counts and of the tags' sketches, which take 8 KiB each.
const FIXED_BYTES: usize = 64 * COUNTS_MAX + (8 << 10) * TAGS_MAX;

/// Returns the least growth for which a measurement is stopped: 1% of the limit.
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
    /// A possible stop for each of the largest measurements, with its open series, and one for new
    /// measurements, with the number of measurements.
    pub suspects: Vec<Stop>,
    /// The series of each existing stop, and their filter. `None` if they were not all listed.
    pub stopped: Option<(Vec<u64>, KnownSeries)>,
}

/// The open series of the largest measurements, by the hash of their name.
#[derive(Clone, Default)]
pub(super) struct Counts {
    by_hash: BTreeMap<u64, u64>,
    /// Measurements with no more series than this are omitted.
    floor: u64,
}

impl Counts {
    pub(super) fn get(&self, measurement: &[u8]) -> u64 {
        self.by_hash.get(&series_key::hash(measurement)).copied().unwrap_or(0)
    }

    /// Lowers each count to the one in `other`.
    pub(super) fn lower_to(&mut self, other: &Self) {
        for (hash, count) in &mut self.by_hash {
            *count = other.by_hash.get(hash).copied().unwrap_or(other.floor).min(*count);
        }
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

/// A census in progress.
pub(super) struct Tally<'a> {
    limit: &'a SeriesLimit,
    census: Census,
    measurements: u64,
    /// The current measurement, its open series, and the values of their tags.
    name: Vec<u8>,
    open_series: u64,
    tags: Vec<(Vec<u8>, Sketch)>,
    /// The size of the names in `tags` and in the suspects.
    name_bytes: usize,
}

impl<'a> Tally<'a> {
    /// `filter_bytes` is the size of the filter of known series, which exists only if there are stops.
    pub(super) fn new(limit: &'a SeriesLimit, filter_bytes: u64) -> Self {
        let stopped = (!limit.stops.is_empty())
            .then(|| (vec![0; limit.stops.len()], KnownSeries::new(&limit.stops, filter_bytes)));
        let (measurements, name, open_series, tags, name_bytes) = Default::default();
        let census = Census { stopped, ..Census::default() };
        Self { limit, census, measurements, name, open_series, tags, name_bytes }
    }

    /// Returns the memory of the tally, without its filter.
    pub(super) fn bytes(&self) -> u64 {
        (FIXED_BYTES + self.name_bytes) as u64
    }

    /// Counts the next key. Whatever exceeds the limit on its own is certain to be stopped, and the rest of
    /// it is skipped. Otherwise a client could add series faster than they are counted.
    pub(super) fn add(&mut self, key: &[u8]) -> Next {
        let (name, SeriesLimit { max, stops }) = (series_key::measurement(key), self.limit);
        let is_first = *name != *self.name;
        if is_first {
            self.finish_measurement();
            self.name = name.into_owned();
            self.measurements += 1;
        }
        self.census.total += 1;
        if !self.add_to_stops(key, is_first) {
            self.add_open(key);
        }
        if stops.len() >= STOPS_MAX {
            return Next::Series;
        }
        if self.measurements > *max && !stops.iter().any(Stop::is_of_new_measurements) {
            self.census.stopped = None;
            return Next::End;
        }
        if self.open_series > *max {
            self.census.stopped.take_if(|_| stops.iter().any(|stop| stop.measurement == self.name));
            return Next::Measurement;
        }
        Next::Series
    }

    pub(super) fn finish(mut self, is_current: bool) -> Census {
        self.finish_measurement();
        if !self.limit.stops.iter().any(Stop::is_of_new_measurements) {
            self.add_suspect(Vec::new(), None, self.measurements);
        }
        Census { is_current, ..self.census }
    }

    /// Records a series as known to each stop that applies to it. Returns whether its measurement has one.
    fn add_to_stops(&mut self, key: &[u8], is_first: bool) -> bool {
        let mut is_stopped = false;
        for (at, stop) in self.limit.stops.iter().enumerate() {
            let Some(hash) = KnownSeries::required_hash(stop, &self.name, key, series_key::hash(key)) else {
                continue;
            };
            is_stopped |= !stop.is_of_new_measurements();
            if let Some((series, known)) = &mut self.census.stopped {
                series[at] += u64::from(is_first || !stop.is_of_new_measurements());
                known.insert(hash);
            }
        }
        is_stopped
    }

    fn add_open(&mut self, key: &[u8]) {
        self.open_series += 1;
        for (tag, value) in series_key::tags(key) {
            let at = self.tags.iter().position(|(name, _)| **name == *tag).unwrap_or(self.tags.len());
            if at == self.tags.len() && at < TAGS_MAX {
                self.name_bytes += tag.len();
                self.tags.push((tag.into_owned(), Sketch::default()));
            }
            if let Some((_, values)) = self.tags.get(at) {
                values.add(series_key::hash(&value));
            }
        }
    }

    fn finish_measurement(&mut self) {
        let (series, tags) = (std::mem::take(&mut self.open_series), std::mem::take(&mut self.tags));
        self.name_bytes -= tags.iter().map(|(tag, _)| tag.len()).sum::<usize>();
        if series < material_growth(self.limit.max) {
            return self.census.counts.add(&self.name, series);
        }
        let values = tags.into_iter().map(|(tag, values)| (Reverse(values.estimate()), tag));
        let tag = values.min().filter(|(Reverse(values), _)| *values > 1).map(|(_, tag)| tag);
        self.add_suspect(self.name.clone(), tag, series);
    }

    fn add_suspect(&mut self, measurement: Vec<u8>, tag: Option<Vec<u8>>, series: u64) {
        let Census { counts, suspects, .. } = &mut self.census;
        counts.add(&measurement, series);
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

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Counts the series of each pattern, in which `#` takes that many values.
    pub(in super::super) fn census(limit: &SeriesLimit, patterns: &[(&str, u64)]) -> Census {
        let expand = |&(pattern, count): &(&str, u64)| {
            Vec::from_iter((0..count).map(|at| pattern.replace('#', &at.to_string())))
        };
        let mut keys = Vec::from_iter(patterns.iter().flat_map(expand));
        keys.sort();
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
