//! Windows of whole calendar months.

use std::cell::Cell;

use chrono::{NaiveDate, NaiveTime, TimeDelta};

use crate::SECOND;
use crate::time_zone::Zone;

/// The number of consecutive months that [`RECENT_STARTS`] holds. It covers queries of ten years.
const CACHED_MONTHS: usize = 128;

thread_local! {
    /// A query needs the same boundaries for every series, and each takes several time zone lookups.
    static RECENT_STARTS: [Cell<Option<(Boundary, i64)>>; CACHED_MONTHS] =
        const { [const { Cell::new(None) }; CACHED_MONTHS] };
}

/// The start of a month, moved by `offset` nanoseconds on the local clock.
#[derive(Clone, Copy, PartialEq)]
struct Boundary {
    /// Months since January 1970.
    month: i64,
    offset: i64,
    zone: Option<Zone>,
}

impl Boundary {
    fn cached_time(self) -> Option<i64> {
        RECENT_STARTS.with(|starts| {
            let slot = &starts[self.month as usize % CACHED_MONTHS];
            match slot.get() {
                Some((boundary, time)) if boundary == self => Some(time),
                _ => self.time().inspect(|time| slot.set(Some((self, *time)))),
            }
        })
    }

    fn time(self) -> Option<i64> {
        let year = i16::try_from(1970 + self.month.div_euclid(12)).ok()?;
        let date = NaiveDate::from_ymd_opt(year.into(), self.month.rem_euclid(12) as u32 + 1, 1)?;
        let local = date.and_time(NaiveTime::MIN) + TimeDelta::nanoseconds(self.offset);
        let start = self.zone.map_or(local, |zone| zone.to_utc(local)).and_utc();
        Some(start.timestamp_nanos_opt().unwrap_or(if start.timestamp() < 0 { i64::MIN } else { i64::MAX }))
    }
}

/// Consecutive windows, numbered from the one that starts `first_month` months after January 1970.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct MonthWindows {
    /// The positive number of months in a window.
    pub months: u16,
    pub first_month: u16,
    /// Moves every boundary on the local clock, in nanoseconds.
    pub offset: i64,
    pub zone: Option<Zone>,
}

impl MonthWindows {
    /// Returns the start of a window, saturating at the limits of `i64`.
    pub fn start(&self, index: i64) -> i64 {
        self.checked_start(index).unwrap_or(if index < 0 { i64::MIN } else { i64::MAX })
    }

    fn checked_start(&self, index: i64) -> Option<i64> {
        let month = index.checked_mul(self.months.into())?.checked_add(self.first_month.into())?;
        Boundary { month, offset: self.offset, zone: self.zone }.cached_time()
    }

    /// Returns the start and the exclusive end of the window that contains `time`.
    pub fn bounds(&self, time: i64) -> (i64, i64) {
        self.find(time).1
    }

    /// Returns the index of the window that contains `time`.
    pub fn index_of(&self, time: i64) -> i64 {
        self.find(time).0
    }

    fn find(&self, time: i64) -> (i64, (i64, i64)) {
        const SECONDS_PER_AVERAGE_MONTH: i64 = 2_629_746;
        // Months start within a few days of the average in any zone, so this is off by at most one.
        let month = (time / SECOND - self.offset / SECOND).div_euclid(SECONDS_PER_AVERAGE_MONTH);
        let index = (month - i64::from(self.first_month)).div_euclid(self.months.into());
        match (self.start(index), self.start(index + 1)) {
            (start, _) if time < start => (index - 1, (self.start(index - 1), start)),
            (_, end) if end <= time => (index + 1, (end, self.start(index + 2))),
            bounds => (index, bounds),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cached_starts_are_not_shared_between_zones_offsets_or_months() {
        let first = Boundary { month: 5, offset: 0, zone: Zone::from_name("Europe/Berlin") };
        for other in [
            Boundary { month: 5 + CACHED_MONTHS as i64, ..first },
            Boundary { offset: 1, ..first },
            Boundary { zone: Zone::from_name("Asia/Tokyo"), ..first },
        ] {
            for boundary in [first, first, other] {
                assert_eq!(boundary.cached_time(), boundary.time());
            }
        }
    }

    #[test]
    fn every_time_lies_in_its_window() {
        for zone in ["UTC", "Pacific/Apia", "America/Asuncion"].map(Zone::from_name) {
            for (months, first_month, offset) in
                [(1, 0, 0), (12, 3, 0), (3, 0, -1 << 50), (1200, 0, 1 << 61), (1, 0, i64::MIN)]
            {
                let windows = MonthWindows { months, first_month, offset, zone };
                let boundaries =
                    (-3600..3600).map(|index| windows.start(index).clamp(i64::MIN + 1, i64::MAX - 1));
                for time in boundaries.flat_map(|time| [time - 1, time]).chain([i64::MIN, i64::MAX - 1]) {
                    let index = windows.index_of(time);
                    assert!(
                        (windows.start(index)..windows.start(index + 1)).contains(&time),
                        "{windows:?} {time}"
                    );
                }
            }
        }
    }
}
