//! Moves and truncates timestamps on the local clock. A result outside the range of timestamps is `None`.

use chrono::{DateTime, Datelike, Months, NaiveDateTime, NaiveTime, TimeDelta};

use crate::SECOND;
use crate::date_part::DatePart;
use crate::time_zone::Zone;

fn offset_at(time: i64, zone: Option<Zone>) -> i64 {
    zone.map_or(0, |zone| zone.offset_at(time.div_euclid(SECOND)))
}

fn to_local(time: i64, zone: Option<Zone>) -> NaiveDateTime {
    DateTime::from_timestamp_nanos(time).naive_utc() + TimeDelta::seconds(offset_at(time, zone))
}

fn from_local(local: NaiveDateTime, zone: Option<Zone>) -> Option<i64> {
    // This keeps the zone's arithmetic far from the limits of a date.
    i16::try_from(local.year()).ok()?;
    zone.map_or(local, |zone| zone.to_utc(local)).and_utc().timestamp_nanos_opt()
}

/// Returns the time at which the local clock shows `local` nanoseconds since 1970.
pub fn from_local_ns(local: i64, zone: Option<Zone>) -> Option<i64> {
    from_local(to_local(local, None), zone)
}

/// Returns the same local time on another day.
pub fn add_days(time: i64, days: i64, zone: Option<Zone>) -> Option<i64> {
    from_local(to_local(time, zone).checked_add_signed(TimeDelta::try_days(days)?)?, zone)
}

/// Returns the same local time on the same day of another month, or on its last day if it is shorter.
pub fn add_months(time: i64, months: i64, zone: Option<Zone>) -> Option<i64> {
    let (local, count) = (to_local(time, zone), Months::new(months.unsigned_abs().try_into().ok()?));
    let moved = if months < 0 { local.checked_sub_months(count) } else { local.checked_add_months(count) };
    from_local(moved?, zone)
}

/// Returns the start of the year, quarter, month, ISO week, day, hour, minute or second that contains `time`.
/// Returns `None` for any other `unit`.
pub fn truncate(time: i64, unit: DatePart, zone: Option<Zone>) -> Option<i64> {
    let date = to_local(time, zone).date();
    let first = match unit {
        DatePart::Year => date.with_ordinal(1)?,
        DatePart::Quarter => date.with_day(1)?.with_month0(date.month0() / 3 * 3)?,
        DatePart::Month => date.with_day(1)?,
        DatePart::Week => date - TimeDelta::days(date.weekday().num_days_from_monday().into()),
        DatePart::Day => date,
        // Keeping the offset tells the two occurrences of a repeated hour apart.
        DatePart::Hour | DatePart::Minute | DatePart::Second => {
            let offset = offset_at(time, zone);
            let local = time.checked_add(offset * SECOND)?;
            let elapsed = local.rem_euclid(unit.resolution());
            let start = time.checked_sub(elapsed)?;
            // A clock can change by half an hour.
            return if offset_at(start, zone) == offset {
                Some(start)
            } else {
                from_local_ns(local.checked_sub(elapsed)?, zone)
            };
        }
        _ => return None,
    };
    from_local(first.and_time(NaiveTime::MIN), zone)
}
