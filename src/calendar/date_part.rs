//! The parts of a local date and time, such as the month or the day of the week.

use chrono::{DateTime, Datelike};

use crate::SECOND;
use crate::time_zone::Zone;

const HOUR_SECONDS: i64 = 3_600;
const DAY_SECONDS: i64 = 24 * HOUR_SECONDS;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DatePart {
    Year,
    Quarter,
    Month,
    Week,
    Day,
    Hour,
    Minute,
    Second,
    Millisecond,
    Microsecond,
    Nanosecond,
    DayOfWeek,
    DayOfYear,
    Epoch,
    IsoDayOfWeek,
}

impl DatePart {
    /// Every part with its name in InfluxQL.
    pub const ALL: [(Self, &str); 15] = [
        (Self::Year, "year"),
        (Self::Quarter, "quarter"),
        (Self::Month, "month"),
        (Self::Week, "week"),
        (Self::Day, "day"),
        (Self::Hour, "hour"),
        (Self::Minute, "minute"),
        (Self::Second, "second"),
        (Self::Millisecond, "millisecond"),
        (Self::Microsecond, "microsecond"),
        (Self::Nanosecond, "nanosecond"),
        (Self::DayOfWeek, "dow"),
        (Self::DayOfYear, "doy"),
        (Self::Epoch, "epoch"),
        (Self::IsoDayOfWeek, "isodow"),
    ];

    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().find(|(_, known)| known.eq_ignore_ascii_case(name)).map(|(part, _)| *part)
    }

    pub fn name(self) -> &'static str {
        Self::ALL[self as usize].1
    }

    /// Returns a length of local time, in nanoseconds, at whose multiples alone the part can change.
    pub fn resolution(self) -> i64 {
        match self {
            Self::Millisecond | Self::Microsecond | Self::Nanosecond => 1,
            Self::Second | Self::Epoch => SECOND,
            Self::Minute => 60 * SECOND,
            Self::Hour => HOUR_SECONDS * SECOND,
            _ => DAY_SECONDS * SECOND,
        }
    }

    /// Returns the part of each timestamp. This is fastest if they are sorted in either direction.
    pub fn of(self, times: &[i64], zone: Option<Zone>) -> Vec<i64> {
        let offset_at = |seconds: i64| zone.map_or(0, |zone| zone.offset_at(seconds));
        // The last UTC hour, with its offset unless that changes within the hour.
        let mut hour = (i64::MIN, None);
        // The last local day and its result.
        let mut day = (i64::MIN, 0);
        let part = |time: &i64| {
            let seconds = time.div_euclid(SECOND);
            let start = seconds - seconds.rem_euclid(HOUR_SECONDS);
            if hour.0 != start {
                let offset = offset_at(start);
                hour = (start, (offset == offset_at(start + HOUR_SECONDS - 1)).then_some(offset));
            }
            let local = seconds + hour.1.unwrap_or_else(|| offset_at(seconds));
            if day.0 == local.div_euclid(DAY_SECONDS) {
                return day.1;
            }
            let value = self.compute(*time, local);
            if self.resolution() == DAY_SECONDS * SECOND {
                day = (local.div_euclid(DAY_SECONDS), value);
            }
            value
        };
        times.iter().map(part).collect()
    }

    /// `local` is the local time in seconds.
    fn compute(self, time: i64, local: i64) -> i64 {
        let date = || DateTime::from_timestamp(local, 0).unwrap_or_default().date_naive();
        let in_minute = || local.rem_euclid(60) * SECOND + time.rem_euclid(SECOND);
        match self {
            Self::Year => date().year().into(),
            Self::Quarter => (date().month0() / 3 + 1).into(),
            Self::Month => date().month().into(),
            Self::Week => date().iso_week().week().into(),
            Self::Day => date().day().into(),
            Self::Hour => local.rem_euclid(DAY_SECONDS) / HOUR_SECONDS,
            Self::Minute => local.rem_euclid(HOUR_SECONDS) / 60,
            Self::Second => local.rem_euclid(60),
            Self::Millisecond => in_minute() / 1_000_000,
            Self::Microsecond => in_minute() / 1_000,
            Self::Nanosecond => in_minute(),
            Self::DayOfWeek => date().weekday().num_days_from_sunday().into(),
            Self::DayOfYear => date().ordinal().into(),
            Self::Epoch => time.div_euclid(SECOND),
            Self::IsoDayOfWeek => date().weekday().number_from_monday().into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_before_the_epoch_round_down() {
        let parts = DatePart::ALL.map(|(part, _)| part.of(&[-1], None)[0]);
        assert_eq!(
            parts,
            [1969, 4, 12, 1, 31, 23, 59, 59, 59_999, 59_999_999, 59_999_999_999, 3, 365, -1, 3]
        );
        assert!(DatePart::ALL.iter().all(|(part, name)| part.name() == *name));
    }

    #[test]
    fn clock_change_within_a_utc_hour_applies_at_once() {
        // 2023-09-30T15:30Z, when 02:00 became 02:30.
        let change = 1_696_087_800 * SECOND;
        assert_eq!(
            DatePart::Minute.of(&[change - 1, change], Zone::from_name("Australia/Lord_Howe")),
            [59, 30]
        );
    }
}
