//! `SERIES LIMIT`: a database's limit on active series, and the measurements that it has stopped.

use tidemark_engine::binary_struct;
use tidemark_engine::data::ShardGroupId;

/// The most stops in one database.
pub const STOPS_MAX: usize = 32;
/// The most stops of single measurements. The rest is reserved for one of each database-wide [`StopKind`].
const MEASUREMENT_STOPS_MAX: usize = STOPS_MAX - 3;

/// What a stop drops.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StopKind {
    /// New series of one measurement.
    Measurement,
    /// New series with the tag, in any measurement. The stop's measurement is empty.
    Tag,
    /// The stop's measurement is empty, and it has no tag.
    NewMeasurements,
    /// The stop's measurement and tag are both empty.
    AllSeries,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SeriesLimit {
    /// 0 means no limit, and then there are no stops.
    pub max: u64,
    /// Sorted by measurement and tag, without duplicates.
    pub stops: Vec<Stop>,
}

/// A set of series to which no new ones are added.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stop {
    /// Empty if the stop is database-wide. See [`StopKind`].
    pub measurement: Vec<u8>,
    /// The tag that is the likely cause. The stop does not apply to series without it.
    pub tag: Option<Vec<u8>>,
    /// Roughly how many active series, or measurements, the stop applies to.
    pub series: u64,
    /// Old or future shard groups that were being written. Their series stay active until `groups_until`.
    pub groups: Vec<ShardGroupId>,
    /// In nanoseconds since the epoch. A node that still writes to the groups postpones it.
    pub groups_until: i64,
}

binary_struct!(Stop { measurement, tag, series, groups, groups_until });

impl Stop {
    pub fn new(measurement: Vec<u8>, tag: Option<Vec<u8>>, series: u64) -> Self {
        Self { measurement, tag, series, groups: Vec::new(), groups_until: 0 }
    }

    pub fn kind(&self) -> StopKind {
        match self.target() {
            ([_, ..], _) => StopKind::Measurement,
            ([], Some([_, ..])) => StopKind::Tag,
            ([], None) => StopKind::NewMeasurements,
            ([], Some([])) => StopKind::AllSeries,
        }
    }

    /// Returns whether both stops apply to the same series.
    pub fn has_same_target(&self, other: &Self) -> bool {
        self.target() == other.target()
    }

    fn target(&self) -> (&[u8], Option<&[u8]>) {
        (&self.measurement, self.tag.as_deref())
    }
}

impl SeriesLimit {
    /// Returns how many stops of this kind can still be added.
    pub fn room_for(&self, kind: StopKind) -> usize {
        let most = if kind == StopKind::Measurement { MEASUREMENT_STOPS_MAX } else { 1 };
        most.saturating_sub(self.stops.iter().filter(|stop| stop.kind() == kind).count())
    }

    /// Raising or removing the limit ends all stops.
    pub(crate) fn set_max(&mut self, max: u64) {
        if max == 0 || max > self.max {
            self.stops.clear();
        }
        self.max = max;
    }

    /// Adds or updates stops, and ends those without series, or all if `stops` is empty. Nodes decide
    /// concurrently, so none replaces the list. Does nothing if the limit is no longer `max`.
    pub(crate) fn set_stops(&mut self, max: u64, stops: &[Stop]) {
        if max != self.max || max == 0 {
            return;
        }
        if stops.is_empty() {
            self.stops.clear();
        }
        for stop in stops {
            match self.stops.binary_search_by(|existing| existing.target().cmp(&stop.target())) {
                Ok(at) if stop.series == 0 => drop(self.stops.remove(at)),
                Ok(at) => {
                    let existing = &mut self.stops[at];
                    existing.series = stop.series;
                    existing.groups_until = existing.groups_until.max(stop.groups_until);
                }
                Err(at) if stop.series > 0 && self.room_for(stop.kind()) > 0 => {
                    self.stops.insert(at, stop.clone())
                }
                Err(_) => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stop(measurement: &str, series: u64) -> Stop {
        Stop::new(measurement.into(), None, series)
    }

    #[test]
    fn stops_of_several_nodes_add_up_and_end_together() {
        let mut limit = SeriesLimit { max: 10, stops: Vec::new() };
        limit.set_stops(10, &[stop("b", 1), stop("c", 1)]);
        limit.set_stops(10, &[stop("a", 2), stop("b", 2)]);
        assert_eq!(limit.stops, [stop("a", 2), stop("b", 2), stop("c", 1)]);
        limit.set_stops(10, &[]);
        assert_eq!(limit.stops, []);
    }

    #[test]
    fn stop_without_series_ends_and_an_expiry_only_advances() {
        let until = |groups_until| Stop { groups_until, ..stop("b", 1) };
        let mut limit = SeriesLimit { max: 10, stops: vec![stop("a", 1), until(5)] };
        limit.set_stops(10, &[stop("a", 0), until(7), until(6), stop("c", 0)]);
        assert_eq!(limit.stops, [until(7)]);
    }

    #[test]
    fn room_is_reserved_for_database_wide_stops() {
        let mut limit = SeriesLimit { max: 10, stops: Vec::new() };
        limit.set_stops(10, &Vec::from_iter((0..40).map(|at| stop(&at.to_string(), 1))));
        let wide =
            [Some("a"), Some("b"), None, Some("")].map(|tag| Stop::new(Vec::new(), tag.map(Vec::from), 1));
        limit.set_stops(10, &wide);
        assert_eq!((limit.stops.len(), limit.room_for(StopKind::AllSeries)), (STOPS_MAX, 0));
    }

    #[test]
    fn stops_last_until_the_limit_is_raised_or_removed() {
        let stops = [stop("m", 11)];
        for (max, expected) in [(9, 1), (10, 1), (11, 0), (0, 0)] {
            let mut limit = SeriesLimit { max: 10, stops: Vec::new() };
            limit.set_stops(10, &stops);
            limit.set_max(max);
            // An outdated decision changes nothing.
            limit.set_stops(5, &stops[expected..]);
            assert_eq!(limit.stops.len(), expected, "limit {max}");
        }
    }
}
