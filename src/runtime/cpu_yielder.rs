//! Lets other threads run on the CPU of a busy core.

use std::cell::Cell;
use std::time::Instant;

/// After yielding the CPU, a core does not yield again for this multiple of the time that the yield took.
/// This limits the cost to about a quarter of the time for queries and a tenth for other work.
pub(crate) const QUERY_YIELD_BACKOFF: u32 = 3;
pub(crate) const YIELD_BACKOFF: u32 = 10;

/// Yields this core's CPU to other threads, at a limited rate.
///
/// A kernel thread has little to do and returns the CPU quickly. A CPU-bound process would keep it for a
/// whole OS time slice each time, so each yield is followed by a pause of `backoff` times its duration.
pub(crate) struct CpuYielder {
    backoff: u32,
    /// The earliest time of the next yield.
    next: Cell<Option<Instant>>,
}

impl CpuYielder {
    pub(crate) fn new(backoff: u32) -> Self {
        Self { backoff, next: Cell::new(None) }
    }

    pub(crate) fn maybe_yield(&self) {
        let start = Instant::now();
        if self.next.get().is_none_or(|next| next <= start) {
            std::thread::yield_now();
            let end = Instant::now();
            self.next.set(Some(end + (end - start) * self.backoff));
        }
    }
}
