//! Decides which lines of a durable queue to send next, and when. It does no I/O.
//!
//! Lines are numbered from the start of the queue. One request is in flight at a time.
//!
//! - A line is passed only if the destination has accepted it or called it invalid, and only in order.
//! - A refusal that names no line error may be meant for every request, as with a wrong URL. It counts
//!   against a line only if the destination then accepts a later line, the *witness*, and refuses the first
//!   again. A witness is sent again in its turn, so it does not affect the final values. If the last line
//!   is too large, an empty request is the witness.
//! - The destination may still be storing a request that has failed. The first success after it ends no
//!   later than that request, and is followed by a pause, so that the late copy lands before any overwrite.

use std::ops::Range;
use std::time::Duration;

/// The text of the first request. It takes a second or two at 256 kbit/s.
const SIZE_INITIAL: u64 = 256 << 10;

/// Bounds what a failure wastes. It is a sixth of InfluxDB's default `max-body-size`, and gives about 40 MB/s
/// with a round trip of 100 ms.
const SIZE_MAX: u64 = 4 << 20;

/// Failures that say nothing about the request halve its size down to this.
const SIZE_AFTER_FAILURES: u64 = 4 << 10;

/// A request grows if it took less. Twice this is below InfluxDB's default `write-timeout` of 10 s, and the
/// round trip is a small part of it.
const GROWTH_TIME_MAX: Duration = Duration::from_secs(4);

/// The number of requests that keep the size after a 413, so that few of them probe the limit.
const REQUESTS_AT_BODY_LIMIT: u32 = 32;

const BACKOFF_MIN: Duration = Duration::from_millis(200);
/// An attempt to connect costs the destination almost nothing, unlike a request.
const CONNECTION_BACKOFF_MAX: Duration = Duration::from_secs(2);
const RESPONSE_BACKOFF_MAX: Duration = Duration::from_secs(10);
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);

/// The pause for a late copy is as long as its request took, within these limits. The minimum applies only
/// without a response, because a connection can break just as the destination begins to store.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// How a request has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The destination has all the lines that it will ever take. It has called `rejected` of them invalid.
    Delivered {
        rejected: u64,
    },
    /// One shard has called `rejected` lines invalid. Others may have failed, or may still be storing.
    PartialInShard {
        rejected: u64,
    },
    /// Any of the lines may be missing at the destination, which has named the errors of `invalid` lines.
    Refused {
        invalid: u64,
    },
    TooLarge,
    /// Any other response. `retry_after` may be zero.
    Failed {
        retry_after: Duration,
    },
    /// The request got no response.
    Lost,
    /// Nothing was sent.
    Unsent,
}

/// What to send.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Request {
    /// The next lines, and an estimate of their text in bytes.
    Lines { lines: Range<u64>, bytes: u64 },
    /// One line that follows the next. Each `turn` should choose another, in case that one is invalid too.
    /// If no line follows and the next `is_too_large`, a request without lines.
    Witness { turn: u64, is_too_large: bool },
}

/// What follows a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// Lines have been passed, of which `rejected` are invalid. Continue after `pause`, which may be zero.
    Passed {
        rejected: u64,
        pause: Duration,
    },
    /// Send the next request at once, to narrow down a refusal.
    Narrow,
    Retry {
        after: Duration,
    },
}

/// The evidence against the next line, which the destination has refused without naming an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Suspicion {
    None,
    NeedsWitness { is_too_large: bool },
    Witnessed { is_too_large: bool },
}

/// A request that the destination may still store.
#[derive(Debug, Clone, Copy)]
struct LateCopy {
    end: u64,
    pause: Duration,
}

/// The progress of one destination.
pub(super) struct Delivery {
    /// The first line that has not been passed.
    next: u64,
    /// The bytes of text that a request should have. It has at least one line.
    size: u64,
    growth_time_max: Duration,
    requests_without_growth: u32,
    /// Refused lines, whose first invalid one is being found by bisection. It contains `next`.
    search: Option<Range<u64>>,
    suspicion: Suspicion,
    witnesses: u64,
    late_copy: Option<LateCopy>,
    backoff: Duration,
}

impl Delivery {
    /// Starts at the first line of `backlog`, which an earlier sender may have been sending. A request fails
    /// after `timeout` without progress.
    pub(super) fn new(backlog: Range<u64>, timeout: Duration) -> Self {
        Self {
            next: backlog.start,
            size: SIZE_INITIAL,
            // A proxy that buffers a request hides its progress.
            growth_time_max: GROWTH_TIME_MAX.min(timeout / 4),
            requests_without_growth: 0,
            search: None,
            suspicion: Suspicion::None,
            witnesses: 0,
            late_copy: (!backlog.is_empty()).then_some(LateCopy { end: backlog.start + 1, pause: PAUSE_MIN }),
            backoff: BACKOFF_MIN,
        }
    }

    pub(super) fn next_line(&self) -> u64 {
        self.next
    }

    /// Returns how many bytes of text to read from the queue at once.
    pub(super) fn read_bytes(&self) -> u64 {
        self.size.clamp(SIZE_INITIAL, SIZE_MAX)
    }

    /// Continues at `line`, without sending the lines before it.
    pub(super) fn seek(&mut self, line: u64) {
        (self.next, self.search, self.suspicion) = (line, None, Suspicion::None);
    }

    /// Returns the next request. The lines before `end` are available, and have `line_bytes` on average.
    pub(super) fn plan(&self, end: u64, line_bytes: u64) -> Request {
        if let Suspicion::NeedsWitness { is_too_large } = self.suspicion {
            return Request::Witness { turn: self.witnesses, is_too_large };
        }
        let limits = [
            self.search.as_ref().map(|search| (search.end - self.next) / 2),
            self.late_copy.map(|copy| copy.end.saturating_sub(self.next)),
        ];
        let count = limits.into_iter().flatten().fold(self.size / line_bytes.max(1), u64::min);
        let count = count.clamp(1, end - self.next);
        Request::Lines { lines: self.next..self.next + count, bytes: count * line_bytes }
    }

    /// Records the outcome of the request that [`plan`](Self::plan) has returned, which took `elapsed`.
    pub(super) fn record(&mut self, request: &Request, outcome: Outcome, elapsed: Duration) -> Step {
        let suspicion = std::mem::replace(&mut self.suspicion, Suspicion::None);
        let (lines, bytes) = match request.clone() {
            Request::Lines { lines, bytes } => (lines, bytes),
            Request::Witness { is_too_large, .. } => {
                self.witnesses += 1;
                if outcome != (Outcome::Delivered { rejected: 0 }) {
                    return Step::Retry { after: self.fail(self.next + 1, outcome, elapsed) };
                }
                self.suspicion = Suspicion::Witnessed { is_too_large };
                return Step::Narrow;
            }
        };
        let (count, is_too_large) = (lines.end - lines.start, outcome == Outcome::TooLarge);
        let is_witnessed = suspicion == Suspicion::Witnessed { is_too_large };
        match outcome {
            Outcome::Delivered { rejected } => self.pass(lines.end, rejected.min(count), bytes, elapsed),
            Outcome::Refused { invalid } | Outcome::PartialInShard { rejected: invalid }
                if invalid >= count =>
            {
                self.reject(lines, bytes, elapsed)
            }
            Outcome::Refused { .. } | Outcome::TooLarge if is_witnessed => self.reject(lines, bytes, elapsed),
            Outcome::Refused { .. } | Outcome::TooLarge if count == 1 => {
                (self.search, self.suspicion) = (Some(lines), Suspicion::NeedsWitness { is_too_large });
                Step::Narrow
            }
            Outcome::Refused { .. } | Outcome::PartialInShard { .. } => {
                if matches!(outcome, Outcome::PartialInShard { .. }) {
                    self.expect_late_copy(lines.end, elapsed);
                }
                // The size ends near the distance between invalid lines, which keeps later searches short.
                if self.search.as_ref().is_none_or(|search| search.start == lines.start) {
                    self.size = self.size.min(bytes / 2);
                }
                let start = self.search.as_ref().map_or(lines.start, |search| search.start);
                self.search = Some(start..lines.end);
                Step::Narrow
            }
            Outcome::TooLarge => {
                (self.size, self.requests_without_growth) = (bytes / 2, REQUESTS_AT_BODY_LIMIT);
                Step::Narrow
            }
            Outcome::Failed { .. } | Outcome::Lost | Outcome::Unsent => {
                Step::Retry { after: self.fail(lines.end, outcome, elapsed) }
            }
        }
    }

    /// Records that nothing could be sent, and returns how long to wait.
    pub(super) fn record_unsent(&mut self) -> Duration {
        self.suspicion = Suspicion::None;
        self.fail(self.next, Outcome::Unsent, Duration::ZERO)
    }

    fn reject(&mut self, lines: Range<u64>, bytes: u64, elapsed: Duration) -> Step {
        (self.search, self.requests_without_growth) = (None, 0);
        self.pass(lines.end, lines.end - lines.start, bytes, elapsed)
    }

    fn pass(&mut self, end: u64, rejected: u64, bytes: u64, elapsed: Duration) -> Step {
        (self.next, self.backoff) = (end, BACKOFF_MIN);
        self.search.take_if(|search| search.end <= end);
        if self.requests_without_growth > 0 {
            self.requests_without_growth -= 1;
        } else if self.search.is_none() && 2 * bytes >= self.size && elapsed < self.growth_time_max {
            self.size = (2 * self.size.max(bytes)).min(SIZE_MAX);
        }
        Step::Passed { rejected, pause: self.late_copy.take().map_or(Duration::ZERO, |copy| copy.pause) }
    }

    fn expect_late_copy(&mut self, end: u64, pause: Duration) {
        let pause = pause.min(PAUSE_MAX);
        let earlier = self.late_copy.unwrap_or(LateCopy { end, pause });
        self.late_copy = Some(LateCopy { end: end.min(earlier.end), pause: pause.max(earlier.pause) });
    }

    /// Records that a request for lines before `end` has failed, and returns how long to wait.
    fn fail(&mut self, end: u64, outcome: Outcome, elapsed: Duration) -> Duration {
        let (pause, backoff_max, retry_after) = match outcome {
            Outcome::Unsent => (None, CONNECTION_BACKOFF_MAX, Duration::ZERO),
            Outcome::Lost => (Some(elapsed.max(PAUSE_MIN)), CONNECTION_BACKOFF_MAX, Duration::ZERO),
            Outcome::Failed { retry_after } => (Some(elapsed), RESPONSE_BACKOFF_MAX, retry_after),
            _ => (None, RESPONSE_BACKOFF_MAX, Duration::ZERO),
        };
        if let Some(pause) = pause {
            self.expect_late_copy(end, pause);
            self.size = self.size.min((self.size / 2).max(SIZE_AFTER_FAILURES));
        }
        let backoff = self.backoff.min(backoff_max);
        self.backoff = 2 * backoff;
        backoff.max(retry_after.min(RETRY_AFTER_MAX))
    }
}

#[cfg(test)]
mod tests;
