//! Tells negative offsets from the ends of intervals, as in `10:00-10:15`.
//!
//! An offset must be one that some zone has, and follow seconds, or `T` and a time that is no earlier. If a
//! file has several, they must follow seconds, and not all be the same time after their starts.

use chrono::{DateTime, SecondsFormat};

use crate::error::Example;
use crate::time_format::SECOND_NS;

const MINUTE_NS: i128 = 60 * SECOND_NS;
const DAY_NS: i128 = 24 * 60 * MINUTE_NS;

/// What the times with negative offsets show.
#[derive(Default)]
pub(crate) struct Intervals {
    /// The first such time, and its instant.
    shown: Option<(Example, i128)>,
    /// Of those whose format states no offset: the first, the first with another end, and the first that is
    /// unlikely by itself.
    first: Option<Interval>,
    other_end: Option<Example>,
    unlikely: Option<Example>,
    lacks_seconds: bool,
    has_other_length: bool,
}

/// A time with a negative offset, read as an interval. Times are nanoseconds since midnight.
#[derive(Clone, Copy)]
struct Interval {
    start: i128,
    end: i128,
    has_seconds: bool,
    is_iso: bool,
}

impl Interval {
    /// `utc` is the cell's instant if it has an offset.
    fn parse(cell: &str, utc: i128) -> Option<Self> {
        let rest = cell.trim_end_matches(|char: char| char.is_ascii_digit() || matches!(char, ':' | ' '));
        let start = rest.strip_suffix(['-', '\u{2212}']).filter(|start| !start.is_empty())?;
        let offset = &cell[rest.len()..];
        let (hours, minutes) = offset.split_at(offset.len().min(2));
        let number = |text: &str| i128::from(text.trim_matches([':', ' ']).parse::<u8>().unwrap_or(0));
        let end = (number(hours) * 60 + number(minutes)) * MINUTE_NS;
        let has_seconds = start.bytes().filter(|byte| *byte == b':').count() >= 2;
        let is_iso = start.trim_end_matches(|char: char| char.is_ascii_digit() || char == ':').ends_with('T');
        Some(Self { start: (utc - end).rem_euclid(DAY_NS), end, has_seconds, is_iso })
    }

    fn length(self) -> i128 {
        (self.end - self.start).rem_euclid(DAY_NS)
    }

    fn is_likely_offset(self) -> bool {
        let minutes = self.end / MINUTE_NS;
        let is_real = matches!((minutes / 60, minutes % 60), (0..=12, 0) | (2 | 3 | 4 | 9, 30));
        // As an end, 00:00 is the next midnight.
        is_real && (self.has_seconds || self.is_iso && (1..=self.start).contains(&self.end))
    }
}

impl Intervals {
    /// Adds a cell that was read as the instant `utc`. `is_stated` is true if its format has an offset.
    pub(crate) fn add(&mut self, cell: &str, utc: i128, line: u64, is_stated: impl FnOnce() -> bool) {
        let Some(interval) = Interval::parse(cell, utc) else { return };
        let example = || Example::new(line, cell);
        self.shown.get_or_insert_with(|| (example(), utc));
        if is_stated() {
            return;
        }
        let first = *self.first.get_or_insert(interval);
        self.lacks_seconds |= !interval.has_seconds;
        self.has_other_length |= interval.length() != first.length();
        if interval.end != first.end {
            self.other_end.get_or_insert_with(example);
        }
        if !interval.is_likely_offset() {
            self.unlikely.get_or_insert_with(example);
        }
    }

    /// Returns a time that may be an interval.
    pub(crate) fn suspect(&self) -> Option<&Example> {
        let varying = self.other_end.as_ref().filter(|_| self.lacks_seconds || !self.has_other_length);
        self.unlikely.as_ref().or(varying)
    }

    /// Returns a time with a negative offset, and what it is in UTC.
    pub(crate) fn reading(&self) -> Option<String> {
        let (cell, utc) = self.shown.as_ref()?;
        let utc = DateTime::from_timestamp_nanos((*utc).try_into().ok()?);
        Some(format!("{cell} is {}", utc.to_rfc3339_opts(SecondsFormat::AutoSi, true)))
    }
}
