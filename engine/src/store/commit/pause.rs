//! The pause between two group commits, which lets more writes share a sync. See decision 024.
//!
//! ```text
//! |  append: t  | t/4 | t/4 | t/4 |  append  |
//!                 ^ ^    ^          a slice without a new write ends the pause
//! ```
//!
//! Only the start of a commit moves. The queued writes hold their memory and their versions as usual.

use std::pin::Pin;
use std::time::Duration;

use super::state::{CommitOperation, PendingCommit};

/// Fewer writes in a commit come from so few clients that all of them may be waiting for it.
const WRITES_MIN: usize = 8;

/// A pause ends once no write has arrived for the time of the last append, divided by this.
const SLICES_PER_APPEND: u32 = 4;

/// A pause takes at most this many times as long as the last append, so it saves up to three syncs of four.
const APPENDS_PER_PAUSE_MAX: u32 = 3;

/// The limit on a slow disk. It is half the shortest delay after which a coordinator stores a hint.
const PAUSE_MAX: Duration = Duration::from_millis(25);

/// A record of this size takes longer to write than to sync.
const QUEUED_BYTES_MAX: u64 = 256 << 10;

/// The clock for pauses between group commits.
pub trait CommitPacer {
    /// Returns whether syncs are now worth more than latency.
    fn is_enabled(&self) -> bool;

    fn monotonic_ns(&self) -> u64;

    fn sleep(&self, time: Duration) -> Pin<Box<dyn Future<Output = ()> + '_>>;
}

/// Returns whether `group` has enough writes for a pause to follow it. The batches of a write are adjacent
/// and have one version, and an operation may hold several writes.
pub(super) fn is_crowded(group: &[PendingCommit]) -> bool {
    let batches = group.iter().flat_map(|pending| match &pending.work {
        CommitOperation::Write { writes } => &writes[..],
        CommitOperation::Delete { .. } | CommitOperation::Relog { .. } => &[],
    });
    let mut last = None;
    let mut writes = batches.filter(|it| last.replace(it.batch.version()) != Some(it.batch.version()));
    writes.nth(WRITES_MIN - 1).is_some()
}

/// Waits while writes keep arriving, after an append that took `append`.
pub(super) async fn wait(pacer: &dyn CommitPacer, append: Duration, queued_bytes: impl Fn() -> u64) {
    let end_ns = pacer.monotonic_ns() + (append * APPENDS_PER_PAUSE_MAX).min(PAUSE_MAX).as_nanos() as u64;
    let mut queued = queued_bytes();
    loop {
        let remaining = Duration::from_nanos(end_ns.saturating_sub(pacer.monotonic_ns()));
        if remaining.is_zero() || queued >= QUEUED_BYTES_MAX {
            return;
        }
        pacer.sleep(remaining.min(append / SLICES_PER_APPEND)).await;
        if std::mem::replace(&mut queued, queued_bytes()) == queued {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_lite::future::block_on;

    use super::*;
    use crate::data::{BatchBuilder, ShardGroupId, ShardId};
    use crate::store::ShardWrite;

    struct Clock(Cell<u64>);

    impl CommitPacer for Clock {
        fn is_enabled(&self) -> bool {
            true
        }

        fn monotonic_ns(&self) -> u64 {
            self.0.get()
        }

        fn sleep(&self, time: Duration) -> Pin<Box<dyn Future<Output = ()> + '_>> {
            Box::pin(async move { self.0.set(self.0.get() + time.as_nanos() as u64) })
        }
    }

    #[test]
    fn pause_lasts_only_while_writes_arrive() {
        // `queued` returns the size of the queue at each millisecond.
        let check = |append_ms, queued: fn(u64) -> u64, expected_ms| {
            let clock = Clock(Cell::new(0));
            block_on(wait(&clock, Duration::from_millis(append_ms), || queued(clock.0.get() / 1_000_000)));
            assert_eq!(Duration::from_nanos(clock.0.get()), Duration::from_millis(expected_ms));
        };
        check(4, |_| 0, 1);
        check(4, |_| 5_000, 1);
        check(4, |ms| ms.min(5), 6);
        check(4, |ms| ms, 12);
        check(40, |ms| ms, 25);
        check(4_000, |_| 0, 25);
        check(4, |ms| ms * 100_000, 3);
        check(4, |_| QUEUED_BYTES_MAX, 0);
        check(0, |ms| ms, 0);
    }

    #[test]
    fn writes_are_counted_by_their_versions() {
        let check = |operations: &[&[u64]], expected| {
            let write = |version: &u64| ShardWrite {
                shard: ShardId(1),
                group: ShardGroupId(1),
                batch: BatchBuilder::new().finish(*version, 1),
            };
            let pending = |versions: &&[u64]| PendingCommit {
                work: CommitOperation::Write { writes: versions.iter().map(write).collect() },
                bytes: 0,
                reservation: None,
                completion: Default::default(),
            };
            assert_eq!(is_crowded(&Vec::from_iter(operations.iter().map(pending))), expected);
        };
        check(&[&[1, 2, 3, 4], &[5, 6, 7]], false);
        check(&[&[1, 2, 3, 4], &[5, 6, 7], &[8]], true);
        check(&[&[1; 10], &[2; 10]], false);
    }
}
