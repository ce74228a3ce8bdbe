//! `GROUP BY time` windows, with optional time zone support.
//!
//! Windows tile time: each instant is in exactly one, which reaches from one *boundary* to the next. A
//! boundary is an instant at which the local clock shows a multiple of the length, plus the offset. If a
//! window is longer than a clock change, a repeated or skipped time has the UTC offset from before it.

use tidemark_calendar::arithmetic::from_local_ns;
use tidemark_calendar::months::MonthWindows;
use tidemark_calendar::time_zone::Zone;
use tidemark_engine::data::Window;
use tidemark_influxql::duration::{DAY, MONTH_MAX, SECOND};
use tidemark_model::TimeRange;

/// The earliest and latest timestamps of a query, both inclusive.
pub const MIN_TIME: i64 = i64::MIN + 2;
pub const MAX_TIME: i64 = i64::MAX - 1;

/// The longest time range that is searched for time zone transitions, with one lookup per day.
const TRANSITION_SEARCH_MAX: i64 = 11 * 366 * DAY;

/// Returns the timestamp of the results of the window that starts at `start`.
#[inline]
pub(crate) fn result_time(start: i64) -> i64 {
    if start <= MIN_TIME { 0 } else { start }
}

/// `time(every, offset)` in nanoseconds. `every` is positive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Interval {
    /// For calendar windows, the length that they would have if every month had 31 days.
    pub every: i64,
    pub offset: i64,
    /// For calendar windows, their length and offset in months.
    months: Option<(u16, u16)>,
}

impl Interval {
    pub fn fixed(every: i64, offset: i64) -> Self {
        Self { every, offset, months: None }
    }

    /// `months` must be positive.
    pub(crate) fn calendar(months: u16, offset_months: i64, offset: i64) -> Self {
        let first_month = offset_months.rem_euclid(months.into()) as u16;
        Self { every: i64::from(months) * MONTH_MAX, offset, months: Some((months, first_month)) }
    }

    pub fn is_calendar(self) -> bool {
        self.months.is_some()
    }

    pub(crate) fn months(self) -> Option<i64> {
        self.months.map(|(months, _)| months.into())
    }

    /// Returns whether the length is always a whole number of windows.
    pub(crate) fn is_multiple_of(self, window: Self) -> bool {
        match (self.is_calendar(), window.is_calendar()) {
            (true, false) => DAY % window.every == 0,
            (false, true) => false,
            _ => self.every % window.every == 0,
        }
    }

    /// Returns the bounds of the fixed window that contains `time`, on a clock with a constant UTC offset.
    #[inline]
    fn bounds(self, time: i64, utc_offset: i64) -> (i64, i64) {
        let elapsed = match time.checked_sub(self.offset).and_then(|it| it.checked_add(utc_offset)) {
            Some(shifted) => shifted.rem_euclid(self.every),
            None => {
                let shifted = i128::from(time) - i128::from(self.offset) + i128::from(utc_offset);
                shifted.rem_euclid(self.every.into()) as i64
            }
        };
        (time.saturating_sub(elapsed).max(MIN_TIME), time.saturating_add(self.every - elapsed))
    }

    /// Like [`bounds`](Self::bounds), for a window that is longer than the clock changes near `time`. Returns
    /// `None` at the limits of time.
    fn local_bounds(self, time: i64, zone: Zone) -> Option<(i64, i64)> {
        let local = time.checked_add(zone.offset_at(time.div_euclid(SECOND)) * SECOND)?;
        let (mut start, mut end) = self.bounds(local, 0);
        let instant = |local: i64| match local {
            MIN_TIME | i64::MAX => Some(local),
            _ => from_local_ns(local, Some(zone)),
        };
        loop {
            (start, end) = match (instant(start)?, instant(end)?) {
                (first, _) if time < first => {
                    self.bounds(start.checked_sub(1).filter(|it| *it > MIN_TIME)?, 0)
                }
                (_, next) if next <= time => self.bounds(Some(end).filter(|it| *it < MAX_TIME)?, 0),
                bounds => return Some(bounds),
            };
        }
    }

    /// Returns windows of length `every` with the same offset. They are these windows if the length is equal.
    pub fn with_length(self, every: i64) -> Self {
        if every == self.every { self } else { Self::fixed(every, self.offset) }
    }
}

/// Maps timestamps to windows. Without an interval, the whole range is one window.
#[derive(Debug, Clone, Copy)]
pub struct Windows {
    pub interval: Option<Interval>,
    pub zone: Option<Zone>,
    /// The inclusive start of the query's time range, in nanoseconds.
    pub start: i64,
    /// The inclusive end of the query's time range, in nanoseconds.
    pub end: i64,
}

impl Windows {
    /// Returns the bounds `[start, end)` of the window that contains `time`.
    pub fn bounds(&self, time: i64) -> (i64, i64) {
        let Some(Interval { every, offset, .. }) = self.interval else {
            return (self.start, self.end.saturating_add(1));
        };
        if let Some(calendar) = self.calendar() {
            let (start, end) = calendar.bounds(time.min(MAX_TIME));
            return (start.max(MIN_TIME), end);
        }
        let grid = Interval::fixed(every, offset);
        let Some(zone) = self.zone else { return grid.bounds(time, 0) };
        let utc_offset = self.zone_offset(time);
        let (start, end) = grid.bounds(time, utc_offset);
        // No clock changes by more than a day, so an earlier change cannot move these bounds.
        let mut changes = [start.saturating_sub(DAY), end].map(|it| self.zone_offset(it) - utc_offset);
        changes.sort_by_key(|it| it.abs());
        if every <= DAY && changes[1] == 0 {
            return (start, end);
        } else if every > DAY || every > changes[1].abs() {
            return grid.local_bounds(time, zone).unwrap_or((start, end));
        }
        // The window that contains the change has one boundary on each clock.
        let start = match self.zone_offset(start) {
            before if before == utc_offset => start,
            before => grid.bounds(self.transition_between(start, time) - 1, before).0,
        };
        match self.zone_offset(end) {
            after if after == utc_offset => (start, end),
            after => (start, grid.bounds(self.transition_between(time, end) - 1, after).1),
        }
    }

    #[inline]
    pub(crate) fn calendar(&self) -> Option<MonthWindows> {
        let Interval { offset, months, .. } = self.interval?;
        months.map(|(months, first_month)| MonthWindows { months, first_month, offset, zone: self.zone })
    }

    /// Returns whether the windows can differ in length.
    pub(crate) fn is_irregular(&self) -> bool {
        self.zone.is_some() || self.calendar().is_some()
    }

    /// Returns the position of the window that starts at `start`, for interpolation.
    pub(crate) fn position(&self, start: i64) -> i64 {
        match self.calendar() {
            Some(calendar) => calendar.index_of(start),
            None => self.interval.map_or(0, |interval| start / interval.every),
        }
    }

    /// Returns the number of windows from the start `from` to the start `to`.
    pub(crate) fn distance(&self, from: i64, to: i64) -> i128 {
        match self.calendar() {
            Some(calendar) => (calendar.index_of(to) - calendar.index_of(from)).into(),
            None => self
                .interval
                .map_or(0, |interval| (i128::from(to) - i128::from(from)) / i128::from(interval.every)),
        }
    }

    /// Returns the time `count` windows after `time`. For calendar windows, it is the start of a window.
    pub fn shift(&self, time: i64, count: i64) -> i64 {
        match self.calendar() {
            Some(calendar) => calendar.start(calendar.index_of(time).saturating_add(count)),
            None => {
                time.saturating_add(self.interval.map_or(0, |interval| interval.every.saturating_mul(count)))
            }
        }
    }

    /// Extends the range by the window that precedes it in the query's direction.
    pub(crate) fn look_back(&mut self, ascending: bool) {
        if ascending && self.start > MIN_TIME {
            self.start = self.shift(self.start, -1).max(MIN_TIME);
        } else if !ascending && self.end < MAX_TIME {
            let next = self.shift(self.end, 1).min(MAX_TIME);
            self.end = if self.calendar().is_some() { self.bounds(next).1 - 1 } else { next };
        }
    }

    /// Returns the start of the window that contains `time`.
    #[inline]
    pub fn start_of(&self, time: i64) -> i64 {
        self.bounds(time).0
    }

    /// Returns the time zone's offset from UTC at `time`, in nanoseconds.
    #[inline]
    pub(crate) fn zone_offset(&self, time: i64) -> i64 {
        self.zone.map_or(0, |zone| zone.offset_at(time.div_euclid(SECOND)) * SECOND)
    }

    /// Returns the start of the window that follows the one at `start` in the query's direction.
    #[inline]
    pub(crate) fn next_start(&self, start: i64, ascending: bool) -> i64 {
        match (self.zone, ascending) {
            (None, _) => self.shift(start, if ascending { 1 } else { -1 }),
            (Some(_), true) => self.bounds(start).1,
            (Some(_), false) => self.start_of(start.saturating_sub(1)),
        }
    }

    /// Returns the interval, unless the widths vary.
    pub(crate) fn fixed_window(&self) -> Option<Interval> {
        self.interval.filter(|_| !self.is_irregular())
    }

    /// Returns windows for the engine that cross no boundary of these windows in the inclusive `range`.
    pub(crate) fn for_scan(&self, range: (i64, i64)) -> Option<Window> {
        match self.calendar() {
            Some(months) => Some(Window::Months(months)),
            None => self
                .fixed_subdivision(range)
                .map(|Interval { every, offset, .. }| Window::Fixed { every, offset }),
        }
    }

    /// Returns fixed-width windows that cross no boundary of these windows in the inclusive `range`. They are
    /// narrower only for months, or if the time zone's offset changes. Returns `None` if there is no
    /// interval, or if the range is too long to search for such changes.
    pub(crate) fn fixed_subdivision(&self, range: (i64, i64)) -> Option<Interval> {
        if let Some(calendar) = self.calendar() {
            let days =
                Self { interval: Some(Interval::fixed(DAY, calendar.offset.rem_euclid(DAY))), ..*self };
            return days.fixed_subdivision(range);
        }
        let (Some(Interval { every, offset, .. }), Some(_)) = (self.interval, self.zone) else {
            return self.fixed_window();
        };
        let margin = every.checked_add(offset.checked_abs()?)?.checked_add(DAY)?;
        let (start, end) = (range.0.checked_sub(margin)?, range.1.checked_add(margin)?);
        if end.checked_sub(start)? > TRANSITION_SEARCH_MAX {
            return None;
        }
        let first_offset = self.zone_offset(start);
        let (mut width, mut utc_offset) = (every, first_offset);
        for day in (start..end).step_by(DAY as usize).skip(1) {
            if self.zone_offset(day) != utc_offset {
                utc_offset = self.zone_offset(day);
                let transition = self.transition_between(day - DAY, day).checked_add(first_offset)?;
                width = gcd(gcd(width, utc_offset - first_offset), transition);
            }
        }
        Some(Interval::fixed(width, (offset - first_offset).rem_euclid(width)))
    }

    /// Returns the first time after `before` at which the zone has the offset that it has at `after`.
    fn transition_between(&self, mut before: i64, mut after: i64) -> i64 {
        let new_offset = self.zone_offset(after);
        while after - before > 1 {
            let middle = before.midpoint(after);
            *(if self.zone_offset(middle) == new_offset { &mut after } else { &mut before }) = middle;
        }
        after
    }

    /// Returns the number of leading `times` that are in the window `[start, end)`.
    #[inline]
    pub(crate) fn run_length(&self, times: &[i64], (start, end): (i64, i64)) -> usize {
        match self.interval {
            None => times.len(),
            Some(_) => times.iter().take_while(|time| (start..end).contains(*time)).count(),
        }
    }
}

/// Returns the greatest common divisor. `a` must be positive.
pub(crate) fn gcd(a: i64, b: i64) -> i64 {
    match b.rem_euclid(a) {
        0 => a,
        rest => gcd(rest, a),
    }
}

/// Converts inclusive bounds to a half-open range.
pub(crate) fn time_range(start: i64, end: i64) -> TimeRange {
    TimeRange::new(start, end.saturating_add(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000_000_000;

    #[test]
    fn daily_windows_follow_daylight_saving_time() {
        let windows = Windows {
            interval: Some(Interval::fixed(DAY, 0)),
            zone: Zone::from_name("America/Los_Angeles"),
            start: 0,
            end: i64::MAX - 1,
        };
        // In this zone 2000-04-02 has 23 hours, from 08:00Z to 07:00Z on the next day.
        let day = 954_662_400_000_000_000 + HOUR;
        let (start, end) = windows.bounds(day);
        assert_eq!(start, 954_662_400_000_000_000);
        assert_eq!(end - start, 23 * HOUR);
    }

    /// Walks through the windows around `middle`, and checks the times at both ends of each and inside it.
    fn check_tiling(windows: Windows, middle: i64) {
        let every = windows.interval.map_or(0, |it| it.every);
        let reach = (3 * every).max(every.min(HOUR) * 30);
        let mut start = windows.start_of(middle - reach);
        while start < middle + reach {
            let end = windows.next_start(start, true);
            assert!(start < end && windows.next_start(end, false) == start, "{windows:?} at {start}");
            for time in [start, start.midpoint(end), end - 1, middle.clamp(start, end - 1)] {
                assert_eq!(windows.bounds(time), (start, end), "{windows:?} at {time}");
            }
            start = end;
        }
    }

    #[test]
    fn windows_tile_time_at_every_clock_change() {
        let zones = "Europe/Berlin Europe/Dublin America/Havana America/St_Johns Australia/Lord_Howe \
                     Pacific/Apia Pacific/Kwajalein Asia/Kathmandu Africa/Monrovia Antarctica/Troll";
        let (minutes, mut count) = ([7, 30, 45, 60, 90, 120, 180, 1_380, 1_440, 1_500, 10_080], 0);
        for zone in zones.split(' ').map(Zone::from_name) {
            let plain = Windows { interval: None, zone, start: MIN_TIME, end: MAX_TIME };
            let days = (-800..16_500).map(|day| day * DAY);
            for day in days.filter(|day| plain.zone_offset(*day) != plain.zone_offset(day + DAY)) {
                count += 1;
                let offset = [0, 30, 150, 360, -20, 5_760][count % 6] * HOUR / 60;
                let fixed = minutes.map(|it| it * HOUR / 60).map(|it| Interval::fixed(it, offset % it));
                for interval in fixed.into_iter().chain([Interval::calendar(1, 0, offset)]).map(Some) {
                    check_tiling(Windows { interval, ..plain }, plain.transition_between(day, day + DAY));
                }
            }
        }
        assert!(count > 300, "{count} clock changes");
    }

    #[test]
    fn windows_contain_the_limits_of_time() {
        for zone in [None, Zone::from_name("Asia/Tokyo"), Zone::from_name("America/New_York")] {
            for (every, offset) in [(HOUR, 7), (DAY, -HOUR), (7 * DAY, 4 * DAY), (i64::MAX, 5)] {
                let interval = Some(Interval::fixed(every, offset));
                for time in [MIN_TIME, MIN_TIME + HOUR, MAX_TIME - HOUR, MAX_TIME] {
                    let (start, end) = Windows { interval, zone, start: 0, end: 0 }.bounds(time);
                    assert!((start..end).contains(&time), "{every}, {offset}, {zone:?} at {time}");
                }
            }
        }
    }

    #[test]
    fn windows_before_the_epoch_round_down() {
        let windows =
            Windows { interval: Some(Interval::fixed(10, 3)), zone: None, start: MIN_TIME, end: MAX_TIME };
        assert_eq!(windows.bounds(-1), (-7, 3));
        assert_eq!(windows.bounds(3), (3, 13));
    }
}
