//! `SERIES LIMIT`: a database's limit on active series, and the measurements that it has stopped.

use tidemark_engine::binary_struct;

/// The most measurements that are stopped in one database.
pub const STOPS_MAX: usize = 32;

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SeriesLimit {
    /// 0 means no limit, and then there are no stops.
    pub max: u64,
    /// Sorted by measurement, without duplicates.
    pub stops: Vec<Stop>,
}

/// A measurement that accepts no new series.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stop {
    pub measurement: Vec<u8>,
    /// The tag that is the likely cause.
    pub tag: Option<Vec<u8>>,
    /// The number of active series in the measurement when it was stopped.
    pub series: u64,
}

binary_struct!(Stop { measurement, tag, series });

impl SeriesLimit {
    /// Raising or removing the limit ends all stops.
    pub(crate) fn set_max(&mut self, max: u64) {
        if max == 0 || max > self.max {
            self.stops.clear();
        }
        self.max = max;
    }

    /// Replaces the stops, unless the limit has changed since they were decided for `max`.
    pub(crate) fn set_stops(&mut self, max: u64, stops: &[Stop]) {
        if max == self.max && max != 0 {
            self.stops = stops.iter().take(STOPS_MAX).cloned().collect();
            self.stops.sort_by(|a, b| a.measurement.cmp(&b.measurement));
            self.stops.dedup_by(|a, b| a.measurement == b.measurement);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stops_last_until_the_limit_is_raised_or_removed() {
        let stops = [Stop { measurement: b"m".to_vec(), tag: None, series: 11 }];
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
