//! Formats sizes, durations and times, and parses times.

use std::time::Duration;

use chrono::{DateTime, SecondsFormat};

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

/// Parses the RFC 3339 value of the flag `name` to Unix nanoseconds.
pub(crate) fn parse_time(name: &str, text: &str) -> Result<i64> {
    let time = DateTime::parse_from_rfc3339(text).ok().and_then(|time| time.timestamp_nanos_opt());
    time.ok_or_else(|| {
        format!("invalid time for -{name} (expected RFC 3339, as in 2026-01-31T12:00:00Z): {text}")
    })
}
