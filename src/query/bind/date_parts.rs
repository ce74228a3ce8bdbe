//! Keeps `date_part` from dividing the results of counter functions.
//!
//! Such a result stands for a whole window, but has only the window's start as its time. A date part of that
//! time would give one tariff the consumption of the whole day. So the function's windows, and those of each
//! aggregate above it, must lie within one value of the part.

use tidemark_calendar::date_part::DatePart;
use tidemark_calendar::time_zone::Zone;
use tidemark_influxql::duration::{DAY, MONTH_MAX};

use super::scope::{Scope, Source};
use super::tree::{Node, Typed};
use crate::error::Result;
use crate::functions::table::{Class, Function};
use crate::window::Windows;

impl Scope<'_> {
    /// Checks the date parts of this level, of whose fields the first `selected` are returned. Returns the
    /// windows that its rows stand for, which are none unless it or a subquery selects a counter function.
    pub(super) async fn check_parts(&self, selected: usize, having: Option<&Typed>) -> Result<Vec<Windows>> {
        let (mut windows, grouped) = (Vec::new(), &self.select.date_parts);
        for (source, condition) in self.sources.iter().zip(&self.conditions) {
            let Source::Subquery(_, exports) = source else { continue };
            self.keep_whole(&exports.counter_windows, condition.iter().flat_map(|it| it.date_parts()))
                .await?;
            windows.extend(&exports.counter_windows);
        }
        let arguments = self.fields.iter().flat_map(Typed::calls).flat_map(Typed::date_parts);
        self.keep_whole(&windows, arguments.chain(grouped.iter().copied())).await?;

        let calls = Vec::from_iter(self.fields[..selected].iter().flat_map(Typed::calls));
        // A sole selector without windows returns the time of its point.
        let is_sole = calls.len() == 1 && self.select.interval.is_none() && grouped.is_empty();
        let adds_windows = |it: Function| match it.class() {
            Class::Counter => true,
            Class::Selector => !windows.is_empty() && !is_sole,
            class => !windows.is_empty() && (class == Class::Aggregate || it == Function::Distinct),
        };
        if calls.iter().any(|call| call.contains(|it| it.function().is_some_and(adds_windows))) {
            windows.push(self.select.windows());
        }
        // In the outermost query, a column that is computed from the time alone is only a label.
        let is_used = |it: &Typed| self.outer.is_some() || matches!(it.node, Node::Call(_) | Node::Column(_));
        let tested = having.into_iter().flat_map(Typed::outputs).map(|at| &self.fields[at]);
        let used = self.fields.iter().filter(|it| it.contains(is_used)).chain(tested);
        let operands = used.flat_map(|it| it.find(|it| it.args.is_empty() || it.function().is_some()));
        let parts = operands.filter(|it| it.args.is_empty()).flat_map(Typed::date_parts);
        self.keep_whole(&windows, parts.filter(|part| !grouped.contains(part))).await?;
        Ok(windows)
    }

    /// Rejects the statement if any of the `parts` changes within one of the `windows`.
    async fn keep_whole(&self, windows: &[Windows], parts: impl Iterator<Item = DatePart>) -> Result<()> {
        for part in parts.filter(|part| *part != DatePart::Epoch) {
            self.consume(10 * windows.len()).await?;
            if !windows.iter().all(|windows| lie_within(windows, part, self.select.zone)) {
                self.reject(format!(
                    "date_part('{}', time) cannot divide the results of increase, rate or \
                     time_weighted_mean; move it to the function's WHERE, or choose windows that each lie \
                     within one value of it",
                    part.name()
                ));
            }
        }
        Ok(())
    }
}

/// Returns whether `part` has one value in each window, on the clock of `zone`.
fn lie_within(windows: &Windows, part: DatePart, zone: Option<Zone>) -> bool {
    let (months, length, origin) = match part {
        DatePart::Year => (12, DAY, 0),
        DatePart::Quarter => (3, DAY, 0),
        DatePart::Month => (1, DAY, 0),
        // 1970 began on a Thursday.
        DatePart::Week => (0, 7 * DAY, 4 * DAY),
        _ => (0, part.resolution(), 0),
    };
    // One value can last a little longer than usual, at a clock change.
    let (start, end) = (windows.start_of(windows.start), windows.end);
    let ends = part.of(&[start, end], zone);
    if ends[0] == ends[1] && end.saturating_sub(start) < 2 * length.max(i64::from(months) * MONTH_MAX) {
        return true;
    }
    let Some(interval) = windows.interval else { return false };
    // A subquery can have its own zone. Compare the two at the start, and in each of the last four seasons.
    let times = [0, 91, 182, 273, 100_000].map(|days| end.saturating_sub(days * DAY).max(start).max(0));
    times.into_iter().all(|time| {
        let zones = windows.zone_offset(time) - Windows { zone, ..*windows }.zone_offset(time);
        let shift = (zones + origin).wrapping_sub(interval.offset);
        match windows.calendar() {
            Some(it) => months > 0 && months % it.months == 0 && it.first_month == 0 && shift == 0,
            None => length % interval.every == 0 && shift % interval.every == 0,
        }
    })
}
