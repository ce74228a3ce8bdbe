//! Formats times as RFC 3339, with up to nine fractional digits and no trailing zeros.

use std::ops::Range;

use tidemark_calendar::time_zone::Zone;

const SECOND: i64 = 1_000_000_000;
const DAY: i64 = 86_400 * SECOND;

/// The two digits of each hour, minute and second.
const TWO_DIGITS: [[u8; 2]; 60] = {
    let (mut table, mut number) = ([[0; 2]; 60], 0);
    while number < 60 {
        table[number as usize] = [b'0' + number / 10, b'0' + number % 10];
        number += 1;
    }
    table
};

/// Formats many times like [`put_rfc3339`], reusing the date of the previous one.
#[derive(Debug, Default)]
pub(crate) struct TimeFormatter {
    /// The times of the day of `text`.
    day: Range<i64>,
    /// Has the form `2006-01-02T`.
    text: [u8; 11],
}

impl TimeFormatter {
    #[inline]
    pub(crate) fn put(&mut self, out: &mut Vec<u8>, time: i64, zone: Option<Zone>) {
        if zone.is_some() {
            put_rfc3339(out, time, zone);
        } else if self.day.contains(&time) {
            out.extend_from_slice(&self.text);
            let nanos = time.abs_diff(self.day.start);
            put_time_of_day(out, (nanos / SECOND as u64) as u32, (nanos % SECOND as u64) as u32);
            out.push(b'Z');
        } else {
            let start = out.len();
            put_rfc3339(out, time, None);
            self.text.copy_from_slice(&out[start..][..11]);
            // The earliest day starts before `i64::MIN`.
            let midnight = time.checked_sub(time.rem_euclid(DAY));
            self.day = midnight.map_or(0..0, |midnight| midnight..midnight.saturating_add(DAY));
        }
    }
}

/// Appends `2006-01-02T15:04:05.999999999Z`, or with the zone's offset in place of the `Z`.
pub(crate) fn put_rfc3339(out: &mut Vec<u8>, time: i64, zone: Option<Zone>) {
    let offset = put_local_time(out, time, zone, b'T');
    if offset == 0 {
        out.push(b'Z');
        return;
    }
    out.push(if offset < 0 { b'-' } else { b'+' });
    let minutes = (offset.unsigned_abs() / 60) as u32;
    put_digits(out, minutes / 60, 2);
    out.push(b':');
    put_digits(out, minutes % 60, 2);
}

/// Appends the local date and time, joined by `separator`. Returns the zone's UTC offset in seconds.
pub(crate) fn put_local_time(out: &mut Vec<u8>, time: i64, zone: Option<Zone>, separator: u8) -> i64 {
    let offset = zone.map_or(0, |zone| zone.offset_at(time.div_euclid(SECOND)));
    let seconds = time.div_euclid(SECOND) + offset;
    let nanos = time.rem_euclid(SECOND) as u32;
    let (days, second_of_day) = (seconds.div_euclid(86_400), seconds.rem_euclid(86_400) as u32);
    let (year, month, day) = civil_from_days(days);
    put_digits(out, year as u32, 4);
    out.push(b'-');
    put_digits(out, month, 2);
    out.push(b'-');
    put_digits(out, day, 2);
    out.push(separator);
    put_time_of_day(out, second_of_day, nanos);
    offset
}

#[inline(always)]
fn put_time_of_day(out: &mut Vec<u8>, second_of_day: u32, nanos: u32) {
    let [hour, minute, second] = [second_of_day / 3600, second_of_day / 60 % 60, second_of_day % 60]
        .map(|part| TWO_DIGITS[part as usize]);
    out.extend_from_slice(&[hour[0], hour[1], b':', minute[0], minute[1], b':', second[0], second[1]]);
    if nanos > 0 {
        put_fraction(out, nanos);
    }
}

fn put_fraction(out: &mut Vec<u8>, nanos: u32) {
    out.push(b'.');
    put_digits(out, nanos, 9);
    while out.last() == Some(&b'0') {
        out.pop();
    }
}

fn put_digits(out: &mut Vec<u8>, value: u32, width: usize) {
    let mut digits = [b'0'; 10];
    let mut rest = value;
    for at in (0..width).rev() {
        digits[at] = b'0' + (rest % 10) as u8;
        rest /= 10;
    }
    out.extend_from_slice(&digits[..width]);
}

/// Converts days since 1970-01-01 to a Gregorian year, month and day, using 400-year eras that start in
/// March.
fn civil_from_days(days: i64) -> (i64, u32, u32) {
    let days = days + 719_468;
    let era = days.div_euclid(146_097);
    let day_of_era = days.rem_euclid(146_097);
    let year_of_era = (day_of_era - day_of_era / 1460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let month_from_march = (5 * day_of_year + 2) / 153;
    let day = (day_of_year - (153 * month_from_march + 2) / 5 + 1) as u32;
    let month = if month_from_march < 10 { month_from_march + 3 } else { month_from_march - 9 } as u32;
    (year_of_era + era * 400 + i64::from(month <= 2), month, day)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(time: i64, zone: Option<Zone>, expected: &str) {
        let mut out = Vec::new();
        put_rfc3339(&mut out, time, zone);
        assert_eq!(String::from_utf8_lossy(&out), expected);
    }

    #[test]
    fn times_are_written_as_go_writes_them() {
        check(0, None, "1970-01-01T00:00:00Z");
        check(951_782_400_000_000_000, None, "2000-02-29T00:00:00Z");
        check(1_500_000_000, None, "1970-01-01T00:00:01.5Z");
        check(-1, None, "1969-12-31T23:59:59.999999999Z");
        check(i64::MIN + 2, None, "1677-09-21T00:12:43.145224194Z");
        check(946_728_000_000_000_000, Zone::from_name("America/Los_Angeles"), "2000-01-01T04:00:00-08:00");
    }
}
