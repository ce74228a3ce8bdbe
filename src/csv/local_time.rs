//! Converts local times to UTC, without guessing where the clocks change.

use std::cell::Cell;

use tidemark_calendar::time_zone::Zone;

use crate::error::{Error, Result};
use crate::time_format::{SECOND_NS, Stamp, read_offset};

#[derive(Debug, Clone)]
pub(crate) struct TimeZone {
    pub name: String,
    rules: Rules,
    /// The start of the last local hour that was resolved, and the offsets a day before and after it.
    last_hour: Cell<Option<(i64, (i64, i64))>>,
}

#[derive(Debug, Clone, Copy)]
enum Rules {
    /// An offset in seconds.
    Fixed(i32),
    Named(Zone),
}

/// The instants that a cell can mean, in nanoseconds.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Instant {
    Unique(i128),
    /// The clocks were turned back over this time at `change`, a Unix time in seconds.
    Repeated {
        first: i128,
        second: i128,
        change: i64,
    },
    /// The clocks were turned forward over this time.
    Skipped,
}

impl TimeZone {
    pub(crate) fn parse(name: &str) -> Result<Self> {
        let rules = read_offset(name).map(Rules::Fixed).or_else(|| Zone::from_name(name).map(Rules::Named));
        let unknown = || format!("unknown time zone {name:?}: give -zone as Europe/Berlin, UTC or +01:00");
        let rules = rules.ok_or_else(|| Error::refusal(unknown()))?;
        Ok(Self { name: name.to_owned(), rules, last_hour: Cell::new(None) })
    }

    /// Returns the offsets of `rules` about a day before and after a local time in seconds.
    fn offsets_around(&self, rules: Zone, seconds: i64) -> (i64, i64) {
        const DAY_S: i64 = 86_400;
        let hour = seconds - seconds.rem_euclid(3_600);
        let offsets = match self.last_hour.get() {
            Some((last, offsets)) if last == hour => offsets,
            _ => (rules.offset_at(hour - DAY_S), rules.offset_at(hour + DAY_S)),
        };
        self.last_hour.set(Some((hour, offsets)));
        offsets
    }
}

/// Returns `None` for a local time without a zone.
pub(crate) fn resolve(stamp: Stamp, zone: Option<&TimeZone>) -> Option<Instant> {
    let local = match stamp {
        Stamp::Utc(time) => return Some(Instant::Unique(time)),
        Stamp::Local(time) | Stamp::Date(time) => time,
    };
    let utc = |offset: i64| local - i128::from(offset) * SECOND_NS;
    let rules = match zone?.rules {
        Rules::Fixed(offset) => return Some(Instant::Unique(utc(offset.into()))),
        Rules::Named(rules) => rules,
    };
    let seconds = local.div_euclid(SECOND_NS) as i64;
    let (before, after) = zone?.offsets_around(rules, seconds);
    if before == after {
        return Some(Instant::Unique(utc(before)));
    }
    let applies = |offset: i64| rules.offset_at(seconds - offset) == offset;
    Some(match (applies(before), applies(after)) {
        (true, false) => Instant::Unique(utc(before)),
        (false, true) => Instant::Unique(utc(after)),
        // A date is the first instant of its day, also if the clocks change at midnight.
        _ if matches!(stamp, Stamp::Date(_)) => Instant::Unique(utc(before)),
        (false, false) => Instant::Skipped,
        (true, true) => {
            let (mut earlier, mut change) = (seconds - before, seconds - after);
            while earlier + 1 < change {
                let middle = earlier.midpoint(change);
                if rules.offset_at(middle) == before { earlier = middle } else { change = middle }
            }
            Instant::Repeated { first: utc(before), second: utc(after), change }
        }
    })
}
