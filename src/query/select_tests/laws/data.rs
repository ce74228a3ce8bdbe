//! A small database around a clock change, and time ranges and windows of the same scale.
//!
//! The measurements `m` and `n` have the tags `h` and `r`, which some series lack, and these sparse fields:
//! the float `v`, the integer `i`, the unsigned `u`, the float counter `c`, the integer counter `k`, the
//! string `s` and the boolean `b`. Floats are multiples of 0.25, so their sums are exact in any order.

use tidemark_calendar::time_zone::Zone;
use tidemark_model::TimeRange;

use super::random::Random;
use crate::select_tests::{SECOND, source};
use crate::source::memory::MemorySource;

// Times and lengths in this file are in seconds.
pub(super) const MINUTE: i64 = 60;
pub(super) const HOUR: i64 = 60 * MINUTE;
const DAY: i64 = 24 * HOUR;
const WEEK: i64 = 7 * DAY;

/// The points lie within this many steps of the clock change.
const STEPS: i64 = 20;
/// Bounds the number of windows that the points span.
const WINDOWS_MAX: i64 = 120;

/// Zones, each with a year in which its clock changes.
const ZONES: [(&str, i64); 16] = [
    ("UTC", 2023),
    ("Europe/Berlin", 2023),
    ("Europe/London", 2021),       // to and from UTC
    ("America/New_York", 2022),    // west of UTC
    ("America/Havana", 2023),      // repeats midnight
    ("America/Sao_Paulo", 2017),   // skips midnight
    ("America/St_Johns", 2006),    // at 00:01, back into the previous day
    ("America/Asuncion", 2023),    // skips the start of a month
    ("Australia/Lord_Howe", 2023), // by 30 minutes
    ("Antarctica/Troll", 2020),    // by two hours
    ("Asia/Kathmandu", 1985),      // by 15 minutes, at the start of a year
    ("Africa/Monrovia", 1971),     // by 44 minutes and 30 seconds
    ("Pacific/Chatham", 2022),     // at 02:45
    ("Pacific/Apia", 2011),        // by an hour, or skips a day
    ("Pacific/Fakaofo", 2011),     // skips a day
    ("Pacific/Kwajalein", 1969),   // repeats 23 hours, before the epoch
];

pub(super) struct Data {
    pub source: MemorySource,
    /// The points in line protocol.
    pub lines: String,
    /// The `tz()` clause.
    pub zone: String,
    pub now: i64,
    /// The usual distance between points.
    pub step: i64,
    /// Whether several series may have a point at the same time.
    pub has_ties: bool,
    change: i64,
}

/// The arguments of `time()`.
pub(super) struct Window {
    count: i64,
    unit: &'static str,
    offset: Option<String>,
}

impl Window {
    /// Returns the length of `windows` windows.
    pub(super) fn length(&self, windows: i64) -> String {
        format!("{}{}", self.count * windows, self.unit)
    }

    /// Returns the arguments for periods of `windows` windows.
    pub(super) fn period(&self, windows: i64) -> String {
        let offset = self.offset.as_ref().map(|offset| format!(", {offset}"));
        self.length(windows) + &offset.unwrap_or_default()
    }

    pub(super) fn clause(&self) -> String {
        format!("time({})", self.period(1))
    }

    pub(super) fn is_calendar(&self) -> bool {
        matches!(self.unit, "mo" | "y")
    }
}

impl Data {
    pub(super) fn new(random: &Random) -> Self {
        let (zone, year) = *random.choose(&ZONES);
        let change = next_change(zone, ((year - 1970) * 1461 / 4 + random.below(365)) * DAY);
        let step = *random.choose(&[10, 5 * MINUTE, 15 * MINUTE, 30 * MINUTE, HOUR, 5 * HOUR, DAY, 4 * DAY]);
        let has_ties = random.percent(50);
        let keys = format!(
            "m,h=a,r=y m,h=b,r=x m,h=c,r=y {} {}",
            random.pick("m,h=d,r=x|m,h=d|m,h=a,r=x|m,r=x"),
            random.pick("n,h=a,r=y n,h=b,r=x|n,h=a,r=y n,h=e,r=x|n,r=x n,r=y"),
        );
        let mut lines = String::new();
        for (series, key) in (0..).zip(keys.split(' ')) {
            let density = *random.choose(&[8, 25, 40, 60]);
            let mut counter = random.below(40);
            for at in (-STEPS..STEPS).filter(|at| *at == series || random.percent(density)) {
                // Without ties, each series has its own last digit, since a step is a multiple of 10 seconds.
                let shift = if random.percent(70) { 0 } else { random.below(step / 10) * 10 };
                let time = change + at * step + shift + if has_ties { 0 } else { series };
                counter = match random.below(10) {
                    0 => random.below(4),
                    1 | 2 => (counter - 1 - random.below(2)).max(0),
                    _ => counter + random.below(12),
                };
                lines += &format!("{key} {} {time}\n", fields(random, counter, at == series));
            }
        }
        let mut source = source(&lines, "");
        if random.percent(50) {
            let weeks = (change - STEPS * step).div_euclid(WEEK)..=(change + STEPS * step).div_euclid(WEEK);
            let group = |week: i64| TimeRange::new(week * WEEK * SECOND, (week + 1) * WEEK * SECOND);
            source.shard_groups = weeks.map(group).collect();
        }
        source.chunk_tag_sets_max = *random.choose(&[None, None, Some(1), Some(2)]);
        let now = change + step * if random.percent(80) { STEPS + 3 } else { random.below(STEPS) };
        Self { source, lines, zone: format!("tz('{zone}')"), now, step, has_ties, change }
    }

    /// Returns the conditions for the start and the end of a time range.
    pub(super) fn bounds(&self, random: &Random) -> [String; 2] {
        let time = |steps: i64| {
            let shift = if random.percent(60) { 0 } else { random.below(self.step) };
            (self.change + steps * self.step + shift) * SECOND
        };
        [
            format!("time {} {}", random.pick(">=|>=|>"), time(2 - random.below(STEPS + 6))),
            format!("time {} {}", random.pick("<|<|<="), time(3 + random.below(STEPS + 2))),
        ]
    }

    pub(super) fn range(&self, random: &Random) -> String {
        self.bounds(random).join(" AND ")
    }

    /// Returns a maximum age that some gaps between points exceed.
    pub(super) fn age(&self, random: &Random) -> String {
        format!("{}s", self.step / 2 * (1 + random.below(8)))
    }

    pub(super) fn window(&self, random: &Random) -> Window {
        if random.percent(if self.step >= DAY { 35 } else { 5 }) {
            let (count, unit) = *random.choose(&[(1, "mo"), (1, "mo"), (2, "mo"), (3, "mo"), (1, "y")]);
            let offset = match random.below(4) {
                0 => Some(format!("{}m", random.below(28) * 24 * 60 + random.below(8) * 30)),
                1 => Some(random.pick("1mo|14d6h|30m|-1h").to_owned()),
                _ => None,
            };
            return Window { count, unit, offset };
        }
        let shortest = 2 * STEPS * self.step / WINDOWS_MAX + 1;
        let minutes = [1, 7, 10, 15, 20, 30, 40, 45, 60, 90, 120, 180, 300, 480, 720, 1380, 1440, 1500, 2880];
        let usual = minutes.into_iter().map(|it| it * MINUTE).chain([WEEK, 30 * DAY]);
        let usual = Vec::from_iter(usual.filter(|it| *it >= shortest).take(10));
        let length = match random.below(10) {
            0 => shortest + random.below(10 * self.step),
            1 => (shortest + random.below(10 * self.step)) / MINUTE * MINUTE + MINUTE,
            2 => *random.choose(&[DAY, WEEK]).max(&usual[0]),
            _ => *random.choose(&usual),
        };
        let offset = match random.below(6) {
            0 => Some(random.below(4 * length) - 2 * length),
            1 => Some((random.below(24) - 8) * 15 * MINUTE),
            2 => Some(random.below(7) * DAY + random.below(8) * 30 * MINUTE),
            _ => None,
        };
        Window { count: length, unit: "s", offset: offset.map(|offset| format!("{offset}s")) }
    }
}

/// Returns the time of the first clock change within a year after `start`, or else `start`.
fn next_change(zone: &str, start: i64) -> i64 {
    let zone = Zone::from_name(zone).expect("unknown time zone");
    let has_changed = |time: i64| zone.offset_at(time) != zone.offset_at(start);
    let Some(mut after) = (1..=54).map(|week| start + week * WEEK).find(|it| has_changed(*it)) else {
        return start;
    };
    let mut before = after - WEEK;
    while after - before > 1 {
        let middle = before + (after - before) / 2;
        if has_changed(middle) { after = middle } else { before = middle }
    }
    after
}

fn fields(random: &Random, counter: i64, is_complete: bool) -> String {
    let fields = [
        (80, format!("v={}", (random.below(48) - 12) as f64 / 4.0)),
        (75, format!("i={}i", random.below(12) - 3)),
        (40, format!("u={}u", random.below(9))),
        (80, format!("c={}", counter as f64 / 4.0)),
        (70, format!("k={counter}i")),
        (35, format!("s=\"{}\"", random.pick("heat|cool|off"))),
        (40, format!("b={}", random.percent(50))),
    ];
    let required = random.below(fields.len() as i64);
    let present = (0..).zip(fields).filter(|(at, it)| is_complete || *at == required || random.percent(it.0));
    Vec::from_iter(present.map(|(_, (_, field))| field)).join(",")
}
