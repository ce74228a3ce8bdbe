//! Formats sizes, durations and times, and parses times and periods.

use std::time::Duration;

use chrono::{DateTime, SecondsFormat};
pub(crate) use tidemark_shell::export::parse_time;

use crate::Result;

/// Formats a byte count with a suitable unit.
pub(crate) fn format_size(bytes: u64) -> String {
    match bytes {
        ..10_000 => format!("{bytes} bytes"),
        10_000..10_000_000 => format!("{} KB", bytes / 1_000),
        10_000_000..10_000_000_000 => format!("{} MB", bytes / 1_000_000),
        _ => format!("{} GB", bytes / 1_000_000_000),
    }
}

/// Formats a duration with a suitable unit.
pub(crate) fn format_duration(duration: Duration) -> String {
    match duration.as_secs() {
        ..2 => format!("{:.1} s", duration.as_secs_f64()),
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..7_200 => format!("{} minutes", seconds / 60),
        seconds => format!("{} hours", seconds / 3_600),
    }
}

/// Formats Unix nanoseconds as RFC 3339 in UTC.
pub(crate) fn format_time(time: i64) -> String {
    DateTime::from_timestamp_nanos(time).to_rfc3339_opts(SecondsFormat::AutoSi, true)
}

/// Parses the value of the flag `name`, such as `36h` or `1w2d`, to nanoseconds. The unit `m` is refused,
/// because it means minutes in InfluxQL and months in other backup tools.
pub(crate) fn parse_period(name: &str, text: &str) -> Result<i64> {
    let mut parts = text.split_inclusive(|c: char| !c.is_ascii_digit());
    let total = parts.try_fold(0, |total: i64, part| {
        let (count, hours) = [('h', 1), ('d', 24), ('w', 7 * 24)]
            .into_iter()
            .find_map(|it| Some((part.strip_suffix(it.0)?, it.1)))?;
        total.checked_add(count.parse::<i64>().ok()?.checked_mul(hours * 3_600 * 1_000_000_000)?)
    });
    total.filter(|_| !text.is_empty()).ok_or_else(|| {
        format!("invalid duration for -{name} (expected hours, days or weeks, as in 36h, 2d or 1w): {text}")
            .into()
    })
}

#[cfg(test)]
mod tests {
    use super::parse_period;

    #[test]
    fn periods_are_hours_days_or_weeks() {
        for (text, hours) in [("36h", 36), ("2d", 48), ("1w1d1h", 193), ("0d", 0)] {
            assert_eq!(parse_period("flag", text), Ok(hours * 3_600 * 1_000_000_000), "{text}");
        }
        for text in ["", "2", "d", "6m", "1y", "-1d", "1.5d", "2d ", "1µ", "99999999999w"] {
            assert!(parse_period("flag", text).is_err(), "{text}");
        }
    }
}
