//! Parses and formats InfluxQL durations such as `1h30m`, `10s` and `4u`.

use super::ParseError;
pub use super::time_units::{DAY, MICROSECOND, MILLISECOND, MONTH_MAX, SECOND};
pub(crate) use super::time_units::{HOUR, MINUTE, WEEK};

/// The longest calendar length, in months. Twice this length still fits in a duration.
const MONTHS_MAX: i64 = 1_200;

const INVALID: &str = "invalid duration";

/// Parses a duration into nanoseconds. Error messages match InfluxDB's.
pub(crate) fn parse_duration(text: &str) -> Result<i64, ParseError> {
    let invalid = || ParseError::new(INVALID);
    if text.ends_with("mo") {
        return Err(ParseError::new(format!(
            "{INVALID}: months are supported only in GROUP BY time(), as one unit like 18mo"
        )));
    }
    if let Some(days) = text.strip_suffix('y').and_then(|years| years.parse::<u32>().ok()?.checked_mul(365)) {
        return Err(ParseError::new(format!("{INVALID}: years differ in length, so write {days}d")));
    }
    let (negative, mut rest) = match text.strip_prefix('-') {
        Some(rest) => (true, rest),
        None => (false, text),
    };
    if text.chars().count() < 2 {
        return Err(invalid());
    }
    let mut total = 0i64;
    while !rest.is_empty() {
        let digits = rest.find(|char: char| !char.is_ascii_digit()).ok_or_else(invalid)?;
        let count: i64 = rest[..digits].parse().map_err(|_| invalid())?;
        rest = &rest[digits..];
        let (unit, nanoseconds) =
            UNITS.iter().find(|(unit, _)| rest.starts_with(unit)).ok_or_else(invalid)?;
        rest = &rest[unit.len()..];
        total =
            count.checked_mul(*nanoseconds).and_then(|part| total.checked_add(part)).ok_or_else(|| {
                ParseError::new(format!(
                    "overflowed duration {count}{unit}: choose a smaller duration or INF"
                ))
            })?;
    }
    Ok(if negative { -total } else { total })
}

/// Parses a calendar length such as `3mo` or `1y` into months. Returns `None` if it has another unit.
/// Grafana's `1M` is an error, because it differs from a minute only in case.
pub(crate) fn parse_months(text: &str) -> Option<Result<i64, ParseError>> {
    if let Some(count) = text.strip_suffix('M').and_then(|count| count.parse::<i64>().ok()) {
        return Some(Err(ParseError::new(format!(
            "{INVALID}: write {count}mo for months or {count}m for minutes"
        ))));
    }
    let (count, unit) = text.strip_suffix("mo").zip(Some(1)).or(text.strip_suffix('y').zip(Some(12)))?;
    let months = count.parse::<i64>().ok()?.saturating_mul(unit);
    Some(match (-MONTHS_MAX..=MONTHS_MAX).contains(&months) {
        true => Ok(months),
        false => Err(ParseError::new(format!("calendar length {text} is longer than {}y", MONTHS_MAX / 12))),
    })
}

/// Two-letter units come first so that `ms` is not read as `m`.
const UNITS: [(&str, i64); 9] = [
    ("ns", 1),
    ("ms", MILLISECOND),
    ("u", MICROSECOND),
    ("µ", MICROSECOND),
    ("s", SECOND),
    ("m", MINUTE),
    ("h", HOUR),
    ("d", DAY),
    ("w", WEEK),
];

/// Formats a duration in the largest unit that divides it evenly: `90m`, `2w`, `0s`.
pub(crate) fn format_duration(nanoseconds: i64) -> String {
    let (count, unit) = in_largest_unit(nanoseconds);
    format!("{count}{unit}")
}

/// Returns the count and the unit that [`format_duration`] shows.
pub(crate) fn in_largest_unit(nanoseconds: i64) -> (i64, &'static str) {
    if nanoseconds == 0 {
        return (0, "s");
    }
    let units = [
        (WEEK, "w"),
        (DAY, "d"),
        (HOUR, "h"),
        (MINUTE, "m"),
        (SECOND, "s"),
        (MILLISECOND, "ms"),
        (MICROSECOND, "u"),
    ];
    for (unit, name) in units {
        if nanoseconds % unit == 0 {
            return (nanoseconds / unit, name);
        }
    }
    (nanoseconds, "ns")
}

/// Formats a duration as Go does, for SHOW RETENTION POLICIES and SHOW QUERIES: `168h0m0s`, `1m30s`, `1.5ms`,
/// `0s`.
pub fn format_duration_go(nanoseconds: i64) -> String {
    let sign = if nanoseconds < 0 { "-" } else { "" };
    let total = nanoseconds.unsigned_abs();
    let (unit, name) = match total {
        0 => return "0s".into(),
        1..1_000 => return format!("{sign}{total}ns"),
        1_000..1_000_000 => (1_000, "µs"),
        1_000_000..1_000_000_000 => (1_000_000, "ms"),
        _ => (1_000_000_000, "s"),
    };
    let (integer_part, rest) = (total / unit, total % unit);
    let mut fraction = String::new();
    if rest > 0 {
        let width = unit.ilog10() as usize;
        fraction = format!(".{rest:0width$}").trim_end_matches('0').to_string();
    }
    if name != "s" || integer_part < 60 {
        return format!("{sign}{integer_part}{fraction}{name}");
    }
    let (hours, minutes, seconds) = (integer_part / 3600, integer_part / 60 % 60, integer_part % 60);
    if hours > 0 {
        format!("{sign}{hours}h{minutes}m{seconds}{fraction}s")
    } else {
        format!("{sign}{minutes}m{seconds}{fraction}s")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_every_duration_unit() {
        let cases = [
            ("10ns", 10),
            ("10u", 10_000),
            ("10µ", 10_000),
            ("10ms", 10 * MILLISECOND),
            ("1h30m", 90 * MINUTE),
            ("2w1d", 15 * DAY),
            ("-5s", -5 * SECOND),
        ];
        for (text, expected) in cases {
            assert_eq!(parse_duration(text), Ok(expected), "{text}");
        }
        for text in ["", "1", "s", "1x", "h1", "1h2", "99999999999999999999s"] {
            assert_eq!(parse_duration(text), Err(ParseError::new(INVALID)), "{text}");
        }
        let years = format!("{INVALID}: years differ in length, so write 730d");
        assert_eq!(parse_duration("2y"), Err(ParseError::new(years)));
        let overflow = "overflowed duration 15251w: choose a smaller duration or INF";
        assert_eq!(parse_duration("15251w"), Err(ParseError::new(overflow)));
    }

    #[test]
    fn formats_durations_in_influxql_and_go_style() {
        let cases = [
            (0, "0s", "0s"),
            (90 * MINUTE, "90m", "1h30m0s"),
            (7 * DAY, "1w", "168h0m0s"),
            (1500 * MICROSECOND, "1500u", "1.5ms"),
            (61 * SECOND, "61s", "1m1s"),
            (-5 * SECOND, "-5s", "-5s"),
            (17, "17ns", "17ns"),
            (HOUR + 1, "3600000000001ns", "1h0m0.000000001s"),
        ];
        for (nanoseconds, influxql, go) in cases {
            assert_eq!(format_duration(nanoseconds), influxql);
            assert_eq!(format_duration_go(nanoseconds), go);
        }
    }
}
