//! Tells a client that reads a response slowly from one that has stopped.
//!
//! The server's writes do not show this, because Linux wakes a writer only after a third of the send buffer
//! has drained, which can be over a megabyte. So the socket's queue is sampled while writing is blocked.
//!
//! The queue also shrinks in steps, because the client's kernel reopens its window only for about 100 kB or
//! more. A steady reader therefore seems to pause, and earlier pauses predict for how long.

use std::cell::Cell;
use std::time::Duration;

/// A response that is blocked for less than this costs no system call.
const SAMPLE_INTERVAL_MS: u64 = 500;

/// A pause may be this many times as long as an earlier one. The steps of a window vary by about half.
const PAUSE_GROWTH_MAX: u64 = 3;

/// Patience ends before the 30 seconds after which a query that waits for the client's memory fails.
const EXTENDED_TIMEOUT_MAX: Duration = Duration::from_secs(25);

/// A client's progress in reading its responses.
#[derive(Default)]
pub(super) struct Download {
    /// Set while the socket's send buffer is full.
    pause: Cell<Option<Pause>>,
    /// The longest pause of this response after which the client read on.
    longest_pause_ms: Cell<u64>,
}

/// An interval without progress. It ends at the last sample, so that a busy server does not blame the client.
#[derive(Clone, Copy)]
struct Pause {
    since_ms: u64,
    sampled_ms: u64,
    queued_bytes: Option<usize>,
}

impl Download {
    pub(super) fn begin_response(&self) {
        self.longest_pause_ms.update(|longest| if self.is_blocked() { longest } else { 0 });
    }

    pub(super) fn is_blocked(&self) -> bool {
        self.pause.get().is_some()
    }

    pub(super) fn record_blocked(&self, now_ms: u64) {
        let new = Pause { since_ms: now_ms, sampled_ms: now_ms, queued_bytes: None };
        self.pause.update(|pause| pause.or(Some(new)));
    }

    pub(super) fn end_pause(&self) {
        self.longest_pause_ms.update(|longest| longest.max(self.paused().as_millis() as u64));
        self.pause.set(None);
    }

    pub(super) fn needs_sample(&self, now_ms: impl FnOnce() -> u64) -> bool {
        self.pause.get().is_some_and(|pause| now_ms() >= pause.sampled_ms + SAMPLE_INTERVAL_MS)
    }

    /// Records the size of the socket's queue, and returns about how many bytes the client has taken.
    pub(super) fn record_sample(&self, now_ms: u64, queued_bytes: Option<usize>) -> usize {
        let Some(mut pause) = self.pause.get() else { return 0 };
        // The queue grows if TLS has filled room that the client made.
        let taken = pause.queued_bytes.zip(queued_bytes).map_or(0, |(old, new)| old.abs_diff(new));
        if taken > 0 {
            self.end_pause();
            pause.since_ms = now_ms;
        }
        self.pause.set(Some(Pause { sampled_ms: now_ms, queued_bytes, ..pause }));
        taken
    }

    /// Returns for how long the client is known to have taken nothing.
    pub(super) fn paused(&self) -> Duration {
        Duration::from_millis(self.pause.get().map_or(0, |it| it.sampled_ms.saturating_sub(it.since_ms)))
    }

    /// Extends `timeout` for a client that has proved to read in rare steps.
    pub(super) fn extend(&self, timeout: Duration) -> Duration {
        timeout.max(
            Duration::from_millis(PAUSE_GROWTH_MAX * self.longest_pause_ms.get()).min(EXTENDED_TIMEOUT_MAX),
        )
    }
}
