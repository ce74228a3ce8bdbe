//! Counts the differences by measurement and window, and prints them with the next step.

use std::collections::BTreeMap;
use std::ops::Range;

use tidemark_cli::outln;
use tidemark_engine::model::TimeRange;

use super::Mode;
use super::compare::{EXAMPLE_BYTES, Name, Part, span};
use crate::common::units::format_time;

/// How many differences and failures are listed: about one screen.
const LINES_MAX: usize = 20;

/// A value in the source and on the target.
type Pair<'a> = [Option<&'a Vec<u8>>; 2];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Missing,
    Different,
    Extra,
    /// It kept changing in the source, and was never seen to be equal.
    Unsettled,
}

impl Kind {
    pub(super) fn of(values: Pair<'_>) -> Self {
        match values {
            [_, None] => Self::Missing,
            [None, _] => Self::Extra,
            _ => Self::Different,
        }
    }
}

#[derive(Default)]
struct Finding {
    /// Indexed by [`Kind`].
    counts: [u64; 4],
    time: Option<Range<i64>>,
    example: String,
}

#[derive(Default)]
pub(super) struct Report {
    pub mode: Mode,
    /// Whether values that only Tidemark has are expected in the current window.
    pub allows_extra: bool,
    pub compared: u64,
    pub copied: u64,
    policy: String,
    /// The current window's differences, by measurement.
    findings: BTreeMap<Vec<u8>, Finding>,
    lines: Vec<String>,
    totals: [u64; 4],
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

    /// Adds `count` differences within `time`. The last arguments describe one of them.
    pub(super) fn add(
        &mut self,
        measurement: &[u8],
        kind: Kind,
        (count, time): (u64, TimeRange),
        name: &Name,
        values: Pair<'_>,
    ) {
        if kind == Kind::Extra && self.allows_extra {
            return self.expected_extra += count;
        }
        let finding = self.findings.entry(measurement.to_vec()).or_insert_with(|| {
            let [old, new] =
                values.map(|it| it.map_or("absent".into(), |it| show(&it[..it.len().min(EXAMPLE_BYTES)])));
            let point = show(name.0.strip_suffix(b"=").unwrap_or_default());
            let example =
                format!("{point} at {} is {old} in InfluxDB and {new} in Tidemark", format_time(name.1));
            Finding { example, ..Finding::default() }
        });
        finding.time = Some(span(finding.time.take(), time.start..time.end));
        finding.counts[kind as usize] += count;
        self.totals[kind as usize] += count;
    }

    pub(super) fn add_value(&mut self, part: &Part, kind: Kind, name: &Name, values: Pair<'_>) {
        self.add(&part.measurement, kind, (1, TimeRange::new(name.1, name.1 + 1)), name, values);
    }

    pub(super) fn end_window(&mut self) {
        for (measurement, Finding { counts, time, example }) in std::mem::take(&mut self.findings) {
            let place = self.place(&measurement, time.unwrap_or_default());
            self.list(format!("{place}: {}; for example, {example}", describe(counts)));
        }
    }

    /// Reports something that cannot be compared or copied.
    pub(super) fn fail(&mut self, message: String) {
        self.failures += 1;
        self.list(message);
    }

    pub(super) fn check<T>(&mut self, part: &Part, read: Result<T, String>) -> Option<T> {
        let time = part.time.start..part.time.end;
        read.map_err(|error| {
            self.fail(format!("{} was not compared: {error}", self.place(&part.measurement, time)))
        })
        .ok()
    }

    fn place(&self, measurement: &[u8], time: Range<i64>) -> String {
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

    /// Prints the result, and returns whether everything was compared and is equal.
    pub(super) fn print(&self, replace: bool) -> bool {
        let Self { compared, copied, expected_extra, failures, totals, .. } = *self;
        self.lines.iter().for_each(|line| outln!("MISSING: {line}"));
        if copied > 0 {
            outln!("copied {copied} values from InfluxDB");
        }
        if expected_extra > 0 {
            outln!("note: {expected_extra} values are only in Tidemark, being new or expired in InfluxDB");
        }
        if self.lines.is_empty() {
            outln!("verified: Tidemark has all {compared} values of the source");
            return true;
        }
        outln!("not verified: {compared} values compared, {}; {failures} errors", describe(totals));
        let ([missing, different, extra, unsettled], is_final) = (totals, self.mode == Mode::Superset);
        let steps = [
            (
                missing + different,
                !is_final && !replace,
                "to take the values of InfluxDB, add -replace, but only before clients write to Tidemark",
            ),
            (
                missing,
                is_final,
                "to add the missing values, import this source without -finish; that also brings deleted points back",
            ),
            (
                different,
                is_final,
                "if clients have overwritten the different values since they switched, add -ignore-missing",
            ),
            (
                extra,
                true,
                "subscriptions do not forward deletes: unless clients wrote the values that only Tidemark has, repeat InfluxDB's DELETE or DROP statements on Tidemark",
            ),
            (
                unsettled + failures,
                true,
                "fix the errors or wait until the unsettled values stop changing, and run the command again",
            ),
        ];
        steps
            .iter()
            .filter(|(count, applies, _)| *count > 0 && *applies)
            .for_each(|(.., step)| outln!("{step}"));
        false
    }
}

fn describe([missing, different, extra, unsettled]: [u64; 4]) -> String {
    let unsettled = if unsettled > 0 { format!(", {unsettled} unsettled") } else { String::new() };
    format!("{missing} missing, {different} different, {extra} only in Tidemark{unsettled}")
}

fn show(text: &[u8]) -> String {
    String::from_utf8_lossy(text).replace(char::is_control, "?")
}
