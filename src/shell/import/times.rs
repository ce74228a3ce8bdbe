//! The precision and the span of imported timestamps, and signs that they are not what the user has meant.

use std::fmt;

use chrono::{DateTime, SecondsFormat};
use serde::{Deserialize, Serialize};
use tidemark_client::internal::Health;
use tidemark_csv::plausible_times;
use tidemark_line_protocol::Precision;

use crate::connection::Connection;
use crate::error::Result;

pub(crate) const YEAR_NS: i64 = 365 * 86_400 * 1_000_000_000;

/// Parses `-precision`, which is empty if absent.
pub(crate) fn parse_precision(flag: &str) -> Result<Option<Precision>> {
    match flag.to_lowercase().as_str() {
        "" => Ok(None),
        "rfc3339" | "nsec" | "nano" | "nanos" | "nanosecond" | "nanoseconds" => {
            Ok(Some(Precision::Nanosecond))
        }
        token => Precision::from_token(token)
            .map(Some)
            .ok_or_else(|| format!("unknown precision {flag:?}: use h, m, s, ms, us, ns or auto").into()),
    }
}

/// Fails for InfluxDB, whose older releases would silently read `auto` as nanoseconds.
pub(crate) fn check_auto_is_supported(connection: &Connection) -> Result {
    match connection.probe()? {
        Health::Unidentified => Err("-precision auto needs a Tidemark server: give the unit instead".into()),
        _ => Ok(()),
    }
}

/// Returns the time of a valid point in nanoseconds, if it has one. No field value is a bare integer after a
/// space, so the last word is the timestamp if it is a number.
pub(crate) fn of_line(line: &[u8], precision: Precision) -> Option<i64> {
    let line = line.trim_ascii_end();
    let word = &line[memchr::memrchr(b' ', line)? + 1..];
    precision.timestamp(str::from_utf8(word).ok()?.parse().ok()?)
}

/// The earliest and the latest time of some points, in nanoseconds.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) struct TimeSpan {
    pub first: i64,
    pub last: i64,
}

impl TimeSpan {
    pub(crate) fn with(span: Option<Self>, time: i64) -> Option<Self> {
        let Self { first, last } = span.unwrap_or(Self { first: time, last: time });
        Some(Self { first: first.min(time), last: last.max(time) })
    }

    /// Returns a warning if the points are in 1970, and another precision would make them recent.
    pub(crate) fn wrong_precision(self, precision: Precision) -> Option<String> {
        let fitting = |time: i64| {
            let is_recent = |unit: &Precision| {
                let time = unit.timestamp(time / precision.nanoseconds());
                time.is_some_and(|time| plausible_times().contains(&time))
            };
            [Precision::Second, Precision::Millisecond, Precision::Microsecond].into_iter().find(is_recent)
        };
        let unit = [self.last, self.first].into_iter().filter(|time| *time < YEAR_NS).find_map(fitting)?;
        Some(format!("warning: points are stored in 1970; their timestamps fit -precision {}", unit.token()))
    }
}

impl fmt::Display for TimeSpan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = |time| DateTime::from_timestamp_nanos(time).to_rfc3339_opts(SecondsFormat::AutoSi, true);
        write!(f, "Time range: {} to {}", text(self.first), text(self.last))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_timestamp_is_taken_for_one() {
        let check =
            |line: &str, expected| assert_eq!(of_line(line.as_bytes(), Precision::Microsecond), expected);
        check("m v=1 -2 \n", Some(-2_000));
        check("m v=1\n", None);
        check("m s=\"a 1\"\n", None);
        check("m a\\ 1=2\n", None);
    }

    #[test]
    fn warning_names_the_precision_that_fits() {
        let check = |units: i64, precision: Precision, expected: Option<&str>| {
            let span = TimeSpan::with(None, precision.timestamp(units).unwrap()).unwrap();
            let warning = span.wrong_precision(precision);
            assert_eq!(warning.as_deref().and_then(|text| text.rsplit(' ').next()), expected, "{units}");
        };
        check(1_700_000_000, Precision::Nanosecond, Some("s"));
        check(1_700_000_000, Precision::Millisecond, Some("s"));
        check(1_700_000_000_000_000, Precision::Nanosecond, Some("u"));
        check(1_700_000_000, Precision::Second, None);
        check(5, Precision::Nanosecond, None);
    }
}
