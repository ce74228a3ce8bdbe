//! Finds the one format that reads all times of a file.
//!
//! A cell that some format reads rules out those that do not. A cell that none reads makes a bad row.

use std::ops::Range;
use std::sync::LazyLock;

use tidemark_line_protocol::Precision;

use crate::error::Example;
use crate::options::Options;
use crate::time_format::{ISO_DATE, Stamp, TimeFormat};

/// The spellings of a date. Those with `%y` are only ever suggested.
static DATES: LazyLock<Vec<TimeFormat>> = LazyLock::new(|| {
    let numeric = [ISO_DATE, "%d-%m-%Y", "%m-%d-%Y", "%d-%m-%y", "%m-%d-%y", "%y-%m-%d"];
    let numeric = numeric.into_iter().flat_map(|date| ["-", "/", "."].map(|mark| date.replace('-', mark)));
    let named = ["%d %B %Y", "%d-%B-%Y", "%B %d, %Y", "%d-%B-%y"].map(str::to_owned);
    numeric.chain(named).map(|date| TimeFormat::pattern(&date).expect("BUG: invalid date pattern")).collect()
});

/// Minutes and hours are left out, because `20240125` and `202401` would be plausible in them.
const UNITS: [Precision; 4] =
    [Precision::Second, Precision::Millisecond, Precision::Microsecond, Precision::Nanosecond];

/// Returns the times from 1990 to a year from now, in nanoseconds. At most one unit puts a number there.
pub fn plausible_times() -> Range<i64> {
    const START_OF_1990_NS: i64 = 631_152_000_000_000_000;
    let end = chrono::Utc::now() + chrono::TimeDelta::days(366);
    START_OF_1990_NS..end.timestamp_nanos_opt().unwrap_or(i64::MAX)
}

/// Reads a cell in the first spelling of a date that fits.
pub(crate) fn read_date(cell: &str) -> Option<Stamp> {
    DATES.iter().find_map(|format| format.read(cell.trim()))
}

pub(crate) fn is_date(cell: &str) -> bool {
    read_date(cell).is_some()
}

pub(crate) struct TimeDetector {
    /// The formats that have read every time so far, and those that have not.
    fitting: Vec<TimeFormat>,
    ruled_out: Vec<TimeFormat>,
    is_given: bool,
    /// The times that a number may stand for, unless its unit is given.
    plausible: Option<Range<i64>>,
    /// The cell that last ruled out a format.
    decisive: Option<Example>,
    /// The first cells that only a format reads that was ruled out, that are implausible numbers, and that no
    /// format reads.
    contradiction: Option<Example>,
    implausible: Option<Example>,
    unreadable: Option<Example>,
    /// True if earlier times were returned in a format that has since been ruled out.
    pub has_changed: bool,
}

impl TimeDetector {
    pub(crate) fn new(options: &Options) -> Self {
        let units = options.precision.map_or(UNITS.to_vec(), |unit| vec![unit]);
        let all = || DATES.iter().cloned().chain(units.into_iter().map(TimeFormat::Epoch)).collect();
        Self {
            fitting: options.time_format.clone().map_or_else(all, |format| vec![format]),
            ruled_out: Vec::new(),
            is_given: options.time_format.is_some(),
            plausible: options.precision.is_none().then(plausible_times),
            decisive: None,
            contradiction: None,
            implausible: None,
            unreadable: None,
            has_changed: false,
        }
    }

    /// Reads a cell in the first format that still fits.
    pub(crate) fn read(&mut self, cell: &str, line: u64) -> Option<Stamp> {
        let read = |format: &TimeFormat| match (format, format.read(cell)?, &self.plausible) {
            (TimeFormat::Epoch(_), Stamp::Utc(time), Some(range))
                if !range.contains(&time.try_into().ok()?) =>
            {
                None
            }
            (_, stamp, _) => Some(stamp),
        };
        let example = || Example::new(line, cell);
        let Some((first, stamp)) = self.fitting.iter().enumerate().find_map(|(at, it)| Some((at, read(it)?)))
        else {
            if self.ruled_out.iter().any(|format| read(format).is_some()) {
                self.contradiction.get_or_insert_with(example);
            } else if !self.is_given && TimeFormat::Epoch(Precision::Nanosecond).read(cell).is_some() {
                self.implausible.get_or_insert_with(example);
            } else {
                self.unreadable.get_or_insert_with(example);
            }
            return None;
        };
        self.has_changed |= first > 0 && self.decisive.is_some();
        let count = self.fitting.len();
        if count > 1 {
            self.ruled_out.extend(self.fitting.extract_if(.., |format| read(format).is_none()));
        }
        if self.fitting.len() < count || self.decisive.is_none() {
            self.decisive = Some(example());
        }
        Some(stamp)
    }

    /// Returns the format and the cell that shows it, or adds to `needs` why there is none. Does neither if
    /// no cell was read.
    pub(crate) fn finish(&self, needs: &mut Vec<String>) -> Option<(TimeFormat, Example)> {
        let is_epoch = self.decisive.is_none() || matches!(self.fitting[..], [TimeFormat::Epoch(_)]);
        let is_certain = |format: &TimeFormat| {
            self.is_given || !matches!(format, TimeFormat::Pattern { text, .. } if text.contains("%y"))
        };
        needs.push(match (&self.decisive, &self.contradiction, &self.implausible) {
            (_, _, Some(number)) if is_epoch => format!(
                "the unit of the time {number} is unknown: add -precision with s, ms, us or ns, or \
                 -time-format if it is a date; save a spreadsheet's day numbers as dates first"
            ),
            (None, ..) => format!(
                "no row has a time that can be read, such as {}: describe it with -time-format, for example \
                 '%d.%m.%Y %H:%M'",
                self.unreadable.as_ref()?
            ),
            (Some(one), Some(other), _) => format!(
                "the times {one} and {other} have different formats: choose one with -time-format or \
                 -precision"
            ),
            (Some(example), None, _) => match &self.fitting[..] {
                [format] if is_certain(format) => return Some((format.clone(), example.clone())),
                formats => format!(
                    "the order of day, month and year in {example} is not certain: add {}",
                    Vec::from_iter(formats.iter().map(TimeFormat::flag)).join(" or ")
                ),
            },
        });
        None
    }
}
