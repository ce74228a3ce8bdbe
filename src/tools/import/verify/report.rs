//! Counts the differences by measurement and window, and prints them with the next step.

use std::collections::BTreeMap;
use std::ops::Range;

use tidemark_cli::outln;

use super::compare::{Name, Part, span};
use super::{Mode, Verdict};
use crate::Result;
use crate::common::units::format_time;

/// How many differences and failures are listed: about one screen.
const LINES_MAX: usize = 20;

/// How much of a value an example shows.
pub(super) const EXAMPLE_BYTES: usize = 100;

/// The numbers of missing values, different ones, and those that only Tidemark has.
type Counts = [u64; 3];

#[derive(Default)]
pub(super) struct Report {
    pub mode: Mode,
    /// Whether values that only Tidemark has are expected in the current window.
    pub allows_extra: bool,
    /// Whether the command has already reported something as missing, and so fails even without differences.
    pub follows_missing: bool,
    pub compared: u64,
    pub copied: u64,
    policy: String,
    /// The current window's differences, by measurement: their number, their times, and an example.
    findings: BTreeMap<Vec<u8>, (Counts, Range<i64>, String)>,
    lines: Vec<String>,
    totals: Counts,
    expected_extra: u64,
    failures: u64,
}

impl Report {
    pub(super) fn new(mode: Mode) -> Self {
        Self { mode, ..Self::default() }
    }

    pub(super) fn begin_policy(&mut self, name: String, [source, target]: [i64; 2]) {
        outln!("comparing {name}");
        if target != 0 && (source == 0 || target < source) {
            outln!(
                "note: {name} has a shorter duration in Tidemark, so its older points may count as missing"
            );
        } else if target != 0 {
            outln!("note: points of {name} that have expired on both servers are not compared");
        }
        self.policy = name;
    }

    /// Adds `count` differences of one kind. `values` are the source's and the target's for one of them.
    pub(super) fn add(&mut self, part: &Part, count: u64, name: &Name, values: [Option<&Vec<u8>>; 2]) {
        let kind = match values {
            [_, None] => 0,
            [Some(_), Some(_)] => 1,
            _ if self.allows_extra => return self.expected_extra += count,
            _ => 2,
        };
        let (counts, time, example) = self.findings.entry(part.measurement.clone()).or_default();
        if example.is_empty() {
            let shorten = |text: &Vec<u8>| show(&text[..text.len().min(EXAMPLE_BYTES)]);
            let [old, new] = values.map(|it| it.map_or("absent".into(), shorten));
            let (point, at) = (show(&name.0), format_time(name.1));
            *example = format!("{point} at {at} is {old} in InfluxDB and {new} in Tidemark");
        }
        *time = span(time, &if count == 1 { name.1..name.1 + 1 } else { part.time.clone() });
        counts[kind] += count;
        self.totals[kind] += count;
    }

    pub(super) fn end_window(&mut self) {
        for (measurement, (counts, time, example)) in std::mem::take(&mut self.findings) {
            let place = self.place(&measurement, &time);
            self.list(format!("{place}: {}; for example, {example}", describe(counts)));
        }
    }

    /// Reports something that cannot be compared or copied.
    pub(super) fn fail(&mut self, message: String) {
        self.failures += 1;
        self.list(message);
    }

    pub(super) fn fail_part(&mut self, part: &Part, error: String) {
        self.fail(format!("{}: {error}", self.place(&part.measurement, &part.time)));
    }

    pub(super) fn check<T>(&mut self, part: &Part, read: Result<T>) -> Option<T> {
        read.map_err(|error| self.fail_part(part, format!("not compared: {error}"))).ok()
    }

    fn place(&self, measurement: &[u8], time: &Range<i64>) -> String {
        let [first, last] = [time.start, time.end - 1].map(format_time);
        format!("{} {} from {first} to {last}", self.policy, show(measurement))
    }

    fn list(&mut self, line: String) {
        self.lines.push(line);
        if let Some(last) = self.lines.get_mut(LINES_MAX) {
            "further ranges are not listed".clone_into(last);
            self.lines.truncate(LINES_MAX + 1);
        }
    }

    /// Prints the result, and returns it.
    pub(super) fn print(&self, replace: bool) -> Verdict {
        let Self { compared, copied, expected_extra, failures, totals, .. } = *self;
        self.lines.iter().for_each(|line| outln!("MISSING: {line}"));
        if copied > 0 {
            outln!("copied {copied} values from InfluxDB");
        }
        if expected_extra > 0 {
            outln!("note: {expected_extra} values are only in Tidemark, being new or expired in InfluxDB");
        }
        if self.lines.is_empty() {
            if compared == 0 {
                outln!(
                    "warning: no value was compared, because the source has no points or all have expired; \
                     to keep expired points, extend their retention policy before Tidemark deletes them"
                );
            }
            match self.follows_missing {
                false => outln!("verified: Tidemark has all {compared} values of the source"),
                true => outln!(
                    "incomplete: the {compared} values that were compared match, but something else is \
                     MISSING above; fix that, and run the command again"
                ),
            }
            return Verdict::Verified;
        }
        outln!("not verified: {compared} values compared, {}; {failures} errors", describe(totals));
        // For a superset, the remedy depends on the step, so the caller names it.
        if totals[0] + totals[1] > 0 && self.mode == Mode::Exact && !replace {
            outln!("to take InfluxDB's values, add -replace, but only before clients write to Tidemark");
        }
        if totals[2] > 0 {
            outln!(
                "deletes are neither forwarded nor imported; unless clients wrote the values that only \
                 Tidemark has, repeat InfluxDB's DELETE or DROP statements on Tidemark"
            );
        }
        if failures > 0 {
            outln!("fix the errors, and run the command again");
        }
        if totals == [0; 3] { Verdict::Inconclusive } else { Verdict::Different }
    }
}

fn describe([missing, different, extra]: Counts) -> String {
    format!("{missing} missing, {different} different, {extra} only in Tidemark")
}

fn show(text: &[u8]) -> String {
    String::from_utf8_lossy(text).replace(char::is_control, "?")
}
