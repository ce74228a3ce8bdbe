//! Reproduces how InfluxDB cuts off or shifts a function's results after a window that has points but no
//! result, such as a window with too few points for `percentile(v, 10)`.

use crate::window::{MIN_TIME, Windows};

/// Reproduces the way InfluxDB ends a call's output early.
///
/// A hole is a window that has points but produces no result. At a hole, InfluxDB's iterator reports end of
/// stream. A poll is a request for the iterator's next point, and the consumer may poll again after the end:
/// `fill()` polls once for every window that it generates, and InfluxDB's row emitter reads one row ahead.
/// After a result, each of these extra polls skips one hole.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct EarlyTermination {
    /// True if the call produces no more results, in this series or a later one.
    pub is_ended: bool,
    /// The number of holes that can still be skipped before one ends the output.
    holes_allowed: u64,
    /// True if the call is the argument of another call, which does not poll again.
    pub(super) is_argument: bool,
    /// True if the statement has other calls, which keep the output going.
    pub(super) has_other_calls: bool,
    /// If the statement has other calls, the number of polls that return nothing before the next point.
    pub(super) empty_polls: u64,
}

impl EarlyTermination {
    pub(crate) fn new(has_other_calls: bool) -> Self {
        Self { has_other_calls, ..Self::default() }
    }

    /// Records how far holes delay this call's output relative to the statement's other calls. Each hole
    /// consumes one poll, and InfluxDB polls twice per output row: for the next timestamp and for its value.
    /// Polls made for windows that a fill generates skip holes without causing a delay. The parameters are
    /// those of [`Self::cutoff_row`].
    pub(super) fn record_delay(
        &mut self,
        times: &[i64],
        holes: &[usize],
        windows: Option<&Windows>,
        ascending: bool,
    ) {
        let leading = holes.iter().take_while(|at| **at == 0).count() as u64;
        let absorbed = leading.min(self.holes_allowed);
        self.empty_polls += leading - absorbed;
        self.holes_allowed -= absorbed;
        if let Some(last) = times.last() {
            let trailing = holes.iter().rev().take_while(|at| **at == times.len()).count() as u64;
            self.holes_allowed = windows
                .map_or(0, |windows| windows_after(windows, *last, ascending))
                .saturating_sub(trailing);
        }
    }

    /// Simulates one poll and returns whether it yields a point. If the series has no more points (`has_more`
    /// is false), the poll reaches the next series and skips one hole at its start.
    pub(super) fn poll(&mut self, has_more: bool) -> bool {
        if self.empty_polls > 0 {
            self.empty_polls -= 1;
            return false;
        }
        self.holes_allowed += u64::from(!has_more);
        has_more
    }

    /// Returns the row at which the series is cut off, if any. `times` holds the timestamps of the results.
    /// `holes` has one entry per hole, the index of the row that follows it. `windows` is set if empty
    /// windows are filled.
    pub(super) fn cutoff_row(
        &mut self,
        times: &[i64],
        holes: &[usize],
        windows: Option<&Windows>,
        ascending: bool,
    ) -> Option<usize> {
        let lookahead = u64::from(!self.is_argument);
        let allowed_after = |row: usize| {
            lookahead + windows.map_or(0, |windows| windows_after(windows, times[row], ascending))
        };
        let mut rows_seen = 0;
        for &hole in holes {
            if hole > rows_seen {
                (self.holes_allowed, rows_seen) = (allowed_after(hole - 1), hole);
            }
            let Some(left) = self.holes_allowed.checked_sub(1) else {
                self.is_ended = true;
                return Some(hole);
            };
            self.holes_allowed = left;
        }
        if times.len() > rows_seen {
            self.holes_allowed = allowed_after(times.len() - 1);
        }
        None
    }
}

/// Returns the number of windows in the range after the one that starts at `time`.
fn windows_after(windows: &Windows, time: i64, ascending: bool) -> u64 {
    let count = match ascending {
        true => windows.distance(time, windows.start_of(windows.end)),
        false if windows.start == MIN_TIME => 0,
        false => windows.distance(windows.start_of(windows.start), time),
    };
    count.clamp(0, i64::MAX.into()) as u64
}
