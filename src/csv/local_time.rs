//! Converts local times to UTC, without guessing where the clocks change.

use tidemark_calendar::time_zone::Zone;

use crate::error::{Error, Result};
use crate::time_format::{SECOND_NS, Stamp, read_offset};

#[derive(Debug, Clone)]
pub(crate) struct TimeZone {
    pub name: String,
    rules: Rules,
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
        Ok(Self { name: name.to_owned(), rules: rules.ok_or_else(|| Error::refusal(unknown()))? })
    }
}

/// Returns `None` for a local time without a zone.
pub(crate) fn resolve(stamp: Stamp, zone: Option<&TimeZone>) -> Option<Instant> {
    const DAY_S: i64 = 86_400;
    let local = match stamp {
        Stamp::Utc(time) => return Some(Instant::Unique(time)),
        Stamp::Local(time) | Stamp::Date(time) => time,
    };
    let utc = |offset: i64| local - i128::from(offset) * SECOND_NS;
    let zone = match zone?.rules {
        Rules::Fixed(offset) => return Some(Instant::Unique(utc(offset.into()))),
        Rules::Named(zone) => zone,
    };
    let seconds = local.div_euclid(SECOND_NS) as i64;
    let (before, after) = (zone.offset_at(seconds - DAY_S), zone.offset_at(seconds + DAY_S));
    if before == after {
        return Some(Instant::Unique(utc(before)));
    }
    let applies = |offset: i64| zone.offset_at(seconds - offset) == offset;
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
                if zone.offset_at(middle) == before { earlier = middle } else { change = middle }
            }
            Instant::Repeated { first: utc(before), second: utc(after), change }
        }
    })
}
