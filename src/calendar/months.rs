//! Windows of whole calendar months.

use chrono::{DateTime, Datelike, NaiveDate, NaiveTime, TimeDelta};

use crate::time_zone::Zone;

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
        let year = i16::try_from(1970 + month.div_euclid(12)).ok()?;
        let date = NaiveDate::from_ymd_opt(year.into(), month.rem_euclid(12) as u32 + 1, 1)?;
        let local = date.and_time(NaiveTime::MIN) + TimeDelta::nanoseconds(self.offset);
        let start = self.zone.map_or(local, |zone| zone.to_utc(local)).and_utc();
        Some(start.timestamp_nanos_opt().unwrap_or(if start.timestamp() < 0 { i64::MIN } else { i64::MAX }))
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
        let date = DateTime::from_timestamp_nanos(time) - TimeDelta::nanoseconds(self.offset);
        let month = i64::from(date.year() - 1970) * 12 + i64::from(date.month0());
        // This is the window in UTC. A zone moves its boundaries by less than a day.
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
    fn every_time_lies_in_its_window() {
        for zone in ["UTC", "Pacific/Apia", "America/Asuncion"].map(Zone::from_name) {
            for (months, first_month, offset) in
                [(1, 0, 0), (12, 3, 0), (3, 0, -1 << 50), (1200, 0, 1 << 61), (1, 0, i64::MIN)]
            {
                let windows = MonthWindows { months, first_month, offset, zone };
                let boundaries =
                    (-3..700).map(|index| windows.start(index).clamp(i64::MIN + 1, i64::MAX - 1));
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
