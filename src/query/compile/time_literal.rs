//! Time literals: `2006-01-02`, `2006-01-02 15:04:05.999` and `2006-01-02T15:04:05.999+07:00`.
//!
//! InfluxDB parses them with Go's `time.Parse`, which is more lenient than RFC 3339. The hour may have one
//! digit, the fraction may follow a comma, the space may be repeated, and the parts of an offset may be any
//! two digits.

use chrono::{NaiveDate, NaiveDateTime, TimeDelta};
use tidemark_calendar::time_zone::Zone;

use crate::error::{QueryError, Result, bail};
use crate::window::{MAX_TIME, MIN_TIME};

/// Returns whether a string starts with a date in the form `YYYY-MM-DD`.
pub(crate) fn is_time_literal(text: &str) -> bool {
    let bytes = text.as_bytes();
    bytes.len() >= 10
        && bytes[..10].iter().enumerate().all(|(at, byte)| match at {
            4 | 7 => *byte == b'-',
            _ => byte.is_ascii_digit(),
        })
}

/// Parses a time literal into nanoseconds since the Unix epoch. A literal without an offset is in `zone`, or
/// in UTC if `zone` is `None`.
pub(crate) fn time_literal(text: &str, zone: Option<Zone>) -> Result<i64> {
    let (local, offset) = parse(text).ok_or_else(|| QueryError::statement("invalid timestamp string"))?;
    to_unix_nanos(match (offset, zone) {
        (Some(offset), _) => local - offset,
        (None, Some(zone)) => zone.to_utc(local),
        (None, None) => local,
    })
}

/// Returns the local time, and its offset from UTC if the text has one.
fn parse(text: &str) -> Option<(NaiveDateTime, Option<TimeDelta>)> {
    let mut rest = Cursor(text);
    let year = rest.number(4, 4)?;
    let month = rest.skip(&['-'])?.number(2, 2)?;
    let day = rest.skip(&['-'])?.number(2, 2)?;
    let midnight = NaiveDate::from_ymd_opt(year as i32, month, day)?.and_hms_opt(0, 0, 0)?;
    let parsed = if rest.0.is_empty() {
        (midnight, None)
    } else if rest.skip(&['T']).is_some() {
        (midnight + rest.time_of_day()?, Some(rest.offset()?))
    } else {
        rest.0 = rest.skip(&[' '])?.0.trim_start_matches(' ');
        (midnight + rest.time_of_day()?, None)
    };
    rest.0.is_empty().then_some(parsed)
}

/// The unread part of a literal.
struct Cursor<'a>(&'a str);

impl<'a> Cursor<'a> {
    /// Consumes the next character if it is in `any_of`.
    fn skip(&mut self, any_of: &[char]) -> Option<&mut Self> {
        self.0 = self.0.strip_prefix(any_of)?;
        Some(self)
    }

    /// Consumes a run of digits.
    fn digits(&mut self) -> &'a str {
        let (digits, rest) = self.0.split_at(self.0.bytes().take_while(u8::is_ascii_digit).count());
        self.0 = rest;
        digits
    }

    fn number(&mut self, digits_min: usize, digits_max: usize) -> Option<u32> {
        Some(self.digits()).filter(|digits| (digits_min..=digits_max).contains(&digits.len()))?.parse().ok()
    }

    /// Reads `15:04:05` and an optional fraction. A leap second is the first second of the next minute.
    fn time_of_day(&mut self) -> Option<TimeDelta> {
        let hour = self.number(1, 2).filter(|hour| *hour < 24)?;
        let minute = self.skip(&[':'])?.number(2, 2).filter(|minute| *minute < 60)?;
        let second = self.skip(&[':'])?.number(2, 2).filter(|second| *second <= 60)?;
        let mut nanoseconds = 0;
        if self.skip(&['.', ',']).is_some() {
            let digits = self.digits();
            let digits = &digits[..digits.len().min(9)];
            nanoseconds = digits.parse::<u32>().ok()? * 10u32.pow(9 - digits.len() as u32);
        }
        TimeDelta::new(i64::from(hour * 3600 + minute * 60 + second), nanoseconds)
    }

    /// Reads `Z`, `+07:00` or `-07:00`.
    fn offset(&mut self) -> Option<TimeDelta> {
        if self.skip(&['Z', 'z']).is_some() {
            return Some(TimeDelta::zero());
        }
        let sign = if self.0.starts_with('+') { 1 } else { -1 };
        let hours = self.skip(&['+', '-', '\u{2212}'])?.number(2, 2)?;
        let minutes = self.skip(&[':'])?.number(2, 2)?;
        Some(TimeDelta::minutes(sign * i64::from(hours * 60 + minutes)))
    }
}

fn to_unix_nanos(utc: NaiveDateTime) -> Result<i64> {
    let utc = utc.and_utc();
    let text = || utc.format("%Y-%m-%dT%H:%M:%SZ");
    let value = utc.timestamp() as i128 * 1_000_000_000 + utc.timestamp_subsec_nanos() as i128;
    if value > MAX_TIME as i128 {
        bail!("time {} overflows time literal", text());
    }
    if value < MIN_TIME as i128 + 1 {
        bail!("time {} underflows time literal", text());
    }
    Ok(value as i64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_dates_datetimes_and_timestamps() {
        let day = 1_451_606_400_000_000_000;
        for (text, expected) in [
            ("2016-01-01", Some(day)),
            ("2016-01-01 00:00:01", Some(day + 1_000_000_000)),
            ("2016-01-01 1:00:00", Some(day + 3_600_000_000_000)),
            ("2016-01-01 00:00:00.5", Some(day + 500_000_000)),
            ("2016-01-01T00:00:00Z", Some(day)),
            ("2016-01-01T02:00:00.000000001+02:00", Some(day + 1)),
            ("2016-01-01T1:00:00Z", Some(day + 3_600_000_000_000)),
            ("2016-01-01T1:00:00,5+01:00", Some(day + 500_000_000)),
            ("2016-01-01   0:00:00,25", Some(day + 250_000_000)),
            ("2016-01-02T00:00:00+24:00", Some(day)),
            ("2015-12-31T22:00:00-01:60", Some(day)),
            // InfluxDB rejects the next three.
            ("2016-01-01T00:00:00z", Some(day)),
            ("2015-12-31T23:59:60Z", Some(day)),
            ("2016-01-01T00:00:00.0000000019Z", Some(day + 1)),
            ("2016-01-01T00:0:00Z", None),
            ("2016-01-01T 0:00:00Z", None),
            ("2016-01-01t00:00:00Z", None),
            ("2016-01-01T00:00:00", None),
            ("2016-01-01T00:00:00+0100", None),
            ("2016-01-01T00:00:00+1:00", None),
            ("2016-01-01T00:00:00Zé", None),
            ("2016-01-01 ", None),
            ("2016-01-01 00:00:00Z", None),
            ("2016-01-01 00:00:00.", None),
            ("2016-01-01 00:00", None),
            ("2016-01-01 24:00:00", None),
            ("2016-13-01", None),
            ("2016-1-01 00:00:00", None),
        ] {
            assert_eq!(time_literal(text, None).ok(), expected, "{text}");
        }
    }
}
