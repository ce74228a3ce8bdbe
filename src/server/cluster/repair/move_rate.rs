//! Limits the bytes per second that a node fetches for new replicas.
//!
//! Copies are served in order instead of sharing the rate. They then finish one after another, and each is
//! verified and installed while the next one uses the network.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use tidemark_engine::disk::BLOCK_BYTES;
use tidemark_engine::task::notify::Signal;
use tidemark_runtime::Runtime;

/// Unused time is made up for up to this long, so that short delays do not lower the average rate.
const BURST_NS: u64 = 250_000_000;

/// A copy gets a chunk out of turn after this long, well before its source releases the exported files.
const TURN_WAIT_MAX: Duration = Duration::from_secs(30);

/// Low rates get smaller chunks, so that the traffic stays even.
const CHUNKS_PER_SECOND_MIN: u64 = 8;

/// A copy's position in the queue. The lowest goes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    /// Whether the shard's time range has ended.
    pub is_historical: bool,
    pub sequence: u64,
}

#[derive(Default)]
pub(super) struct MoveRate {
    /// 0 means no limit.
    bytes_per_second: u64,
    /// The monotonic time at which the next chunk may start.
    next_ns: Cell<u64>,
    waiting: RefCell<BTreeSet<Rank>>,
    turn_ended: Signal,
}

/// Leaves the queue when dropped.
struct Waiter<'a>(&'a MoveRate, Rank);

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.0.waiting.borrow_mut().remove(&self.1);
        self.0.turn_ended.raise();
    }
}

impl MoveRate {
    pub(super) fn new(bytes_per_second: u64) -> Self {
        Self { bytes_per_second, ..Self::default() }
    }

    pub(super) fn chunk_bytes_max(&self) -> u64 {
        match self.bytes_per_second {
            0 => u64::MAX,
            rate => rate.div_ceil(CHUNKS_PER_SECOND_MIN).next_multiple_of(BLOCK_BYTES as u64),
        }
    }

    /// Waits until a copy may fetch its next chunk. Cancellation safe.
    pub(super) async fn acquire(&self, runtime: &Runtime, rank: Rank, bytes: u64) {
        let Some(cost_ns) = (bytes * 1_000_000_000).checked_div(self.bytes_per_second) else { return };
        let sleep_until = async |time_ns: u64| {
            if let Some(wait_ns @ 1..) = time_ns.checked_sub(runtime.monotonic_ns()) {
                runtime.sleep(Duration::from_nanos(wait_ns)).await;
            }
        };
        self.waiting.borrow_mut().insert(rank);
        let _waiter = Waiter(self, rank);
        let is_first = || self.waiting.borrow().first() == Some(&rank);
        let turn = async {
            while !is_first() || runtime.monotonic_ns() < self.next_ns.get() {
                self.turn_ended.until(is_first).await;
                sleep_until(self.next_ns.get()).await;
            }
        };
        runtime.timeout(TURN_WAIT_MAX, turn).await;
        let start_ns = self.next_ns.get().max(runtime.monotonic_ns().saturating_sub(BURST_NS));
        self.next_ns.set(start_ns + cost_ns);
        sleep_until(start_ns).await;
    }
}

#[cfg(all(test, feature = "sim"))]
mod tests {
    use tidemark_engine::task::join::join_all;

    use super::*;

    /// Returns the second in which each copy ends. A copy is whether it is historical, and its chunks.
    fn end_times(chunks_per_second: u64, copies: &'static [(bool, u64)]) -> Vec<u64> {
        let simulation = tidemark_runtime::sim::Simulation::new(1);
        let runtime = simulation.runtime();
        simulation.block_on(async move {
            let (rate, started_ms) = (MoveRate::new(chunks_per_second << 20), runtime.monotonic_ms());
            let copy = async |(&(is_historical, chunks), sequence)| {
                for _ in 0..chunks {
                    rate.acquire(&runtime, Rank { is_historical, sequence }, 1 << 20).await;
                    runtime.sleep(Duration::from_millis(1)).await;
                }
                (runtime.monotonic_ms() - started_ms + 500) / 1_000
            };
            join_all(copies.iter().zip(0..).map(&copy).collect()).await
        })
    }

    #[test]
    fn copies_use_the_whole_rate_in_order_of_rank() {
        assert_eq!(end_times(10, &[(true, 50), (true, 50), (false, 50)]), [10, 15, 5]);
        assert_eq!(end_times(0, &[(true, 50), (true, 50)]), [0, 0]);
    }
}
