//! Follows the order of each series' rows. It shows that no two have the same time, and to which pass a row
//! in a repeated hour belongs.
//!
//! ```text
//! 01:30  02:00  02:30  02:00  02:30  03:00
//!        `- first -'   `- second -'
//!                      ^ the turn
//! ```
//!
//! The rows before and after the hour give the direction. The turn is the only step against it, and must
//! restart at or before the hour's first row. If the hour has just one time, twice, the second row is the
//! turn.

use std::cmp::Ordering;
use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};

use crate::error::{Error, Result};

/// These keep each map below about 30 MiB. With more series, the duplicates are searched for separately.
const SERIES_MAX: usize = 200_000;
const HOURS_MAX: usize = 100_000;

/// The hash of a series, and the time of a clock change.
type HourKey = (u128, i64);

#[derive(Default)]
pub(crate) struct Order {
    series: HashMap<u128, Series, BuildHasherDefault<Prehashed>>,
    hours: HashMap<HourKey, Hour>,
    pub may_have_duplicates: bool,
}

/// The hasher for keys that are hashes already.
#[derive(Default)]
struct Prehashed(u64);

impl Hasher for Prehashed {
    fn write(&mut self, bytes: &[u8]) {
        self.0 = u64::from_ne_bytes(*bytes.first_chunk().expect("BUG: the key is not a hash"));
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

struct Series {
    /// The extremes of the times outside repeated hours.
    earliest: i64,
    latest: i64,
    /// The last row's time, and the clock change if it is in a repeated hour.
    previous: Option<(i64, Option<i64>)>,
}

/// The rows of one series in a repeated hour.
struct Hour {
    /// How each time compares with the next, according to the surrounding rows.
    direction: Option<Ordering>,
    /// False if the rows are not consecutive, or the directions disagree.
    is_orderly: bool,
    first_time: i64,
    forward: Steps,
    backward: Steps,
    equal: Steps,
}

#[derive(Default)]
struct Steps {
    count: u64,
    /// The line after the last step, if that restarted the hour.
    restart: Option<u64>,
}

/// For each repeated hour that the order resolves, the line of its turn and whether its times ascend.
#[derive(Debug, Default)]
pub(crate) struct Turns(HashMap<HourKey, (u64, bool)>);

impl Order {
    /// Adds a row. In a repeated hour, `time` is that of the first pass, and `change` identifies the hour.
    pub(crate) fn add(&mut self, id: u128, time: i64, change: Option<i64>, line: u64) -> Result {
        let too_many = || {
            Error::refusal(format!(
                "line {line} is in a repeated hour, and the file has too many series to follow their order: \
                 split it by series, or add offsets to its times"
            ))
        };
        if self.series.len() >= SERIES_MAX && !self.series.contains_key(&id) {
            self.may_have_duplicates = true;
            return change.map_or(Ok(()), |_| Err(too_many()));
        }
        let series =
            self.series.entry(id).or_insert(Series { earliest: i64::MAX, latest: i64::MIN, previous: None });
        let previous = series.previous.replace((time, change));
        let (step, left) = (previous.map(|(previous, _)| previous.cmp(&time)), previous.and_then(|it| it.1));
        if let Some(hour) = left.filter(|_| left != change).and_then(|left| self.hours.get_mut(&(id, left))) {
            hour.is_orderly &= hour.direction.is_none() || hour.direction == step;
            hour.direction = step;
        }
        let Some(change) = change else {
            self.may_have_duplicates |= (series.earliest..=series.latest).contains(&time);
            (series.earliest, series.latest) = (series.earliest.min(time), series.latest.max(time));
            return Ok(());
        };
        match (self.hours.get_mut(&(id, change)), step) {
            (Some(hour), Some(step)) if left == Some(change) => hour.add(step, time, line),
            (Some(hour), _) => hour.is_orderly = false,
            (None, direction) => _ = self.hours.insert((id, change), Hour::new(direction, time)),
        }
        if self.hours.len() > HOURS_MAX { Err(too_many()) } else { Ok(()) }
    }

    /// `has_offsets` says whether some rows state their offset, and so may coincide with a repeated hour.
    pub(crate) fn finish(&mut self, has_offsets: bool) -> Turns {
        let mut turns = HashMap::new();
        self.series = HashMap::default();
        for (key, hour) in std::mem::take(&mut self.hours) {
            if let Some(line) = hour.turn() {
                self.may_have_duplicates |= has_offsets || hour.equal.count > 0 && !hour.is_one_time();
                turns.insert(key, (line, hour.direction == Some(Ordering::Less)));
            }
        }
        Turns(turns)
    }
}

impl Hour {
    fn new(direction: Option<Ordering>, first_time: i64) -> Self {
        let (forward, backward, equal) = Default::default();
        Self { direction, is_orderly: true, first_time, forward, backward, equal }
    }

    fn add(&mut self, step: Ordering, time: i64, line: u64) {
        let (steps, restarts) = match step {
            Ordering::Less => (&mut self.forward, time >= self.first_time),
            Ordering::Greater => (&mut self.backward, time <= self.first_time),
            Ordering::Equal => (&mut self.equal, true),
        };
        *steps = Steps { count: steps.count + 1, restart: restarts.then_some(line) };
    }

    fn is_one_time(&self) -> bool {
        self.forward.count + self.backward.count == 0
    }

    fn turn(&self) -> Option<u64> {
        let steps = match self.direction? {
            _ if self.is_one_time() => &self.equal,
            Ordering::Less => &self.backward,
            _ => &self.forward,
        };
        steps.restart.filter(|_| self.is_orderly && steps.count == 1)
    }
}

impl Turns {
    /// Returns whether a row belongs to the first pass through its hour, or `None` if that is unknown.
    pub(crate) fn is_first_pass(&self, series: u128, change: i64, line: u64) -> Option<bool> {
        self.0.get(&(series, change)).map(|(turn, is_ascending)| (line < *turn) == *is_ascending)
    }
}
