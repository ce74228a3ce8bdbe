//! Detects that queries make no progress for lack of memory, which justifies ending a paused query.
//!
//! A busy pool is not enough: the panels of a dashboard often wait for each other.

use super::QueryPool;
use super::ledger::{Class, Ledger, UnqueuedRefusals};

/// How long queries must make no progress. A waiting statement fails after three times as long.
const PATIENCE_MS: u64 = 10_000;

/// How long large queries wait before they get the room that is kept for a paused one to grow.
const LENDING_DELAY_MS: u64 = 1_000;

/// The first and the last time at which work lacked memory. It spans gaps shorter than [`PATIENCE_MS`],
/// because clients and other nodes give up and retry.
#[derive(Default)]
struct Shortage(Option<(u64, u64)>);

impl Shortage {
    /// Records that work lacks memory now, and returns whether it has for too long.
    fn extend(&mut self, now_ms: u64) -> bool {
        let ongoing = self.0.filter(|&(_, last_ms)| now_ms < last_ms + PATIENCE_MS);
        let first_ms = ongoing.map_or(now_ms, |(first_ms, _)| first_ms);
        self.0 = Some((first_ms, now_ms));
        now_ms >= first_ms + PATIENCE_MS
    }
}

/// Compares successive states of a pool.
pub struct StarvationWatch {
    pool: QueryPool,
    /// Each queue's count of admissions, and the shortage since the last of them.
    queues: [(u64, Shortage); 3],
    refusals: UnqueuedRefusals,
    remote: Shortage,
    replica_shortages: u64,
}

impl StarvationWatch {
    pub fn new(pool: &QueryPool) -> Self {
        let (queues, remote) = Default::default();
        let Ledger { refusals, replica_shortages, .. } = *pool.ledger();
        Self { pool: pool.clone(), queues, refusals, remote, replica_shortages }
    }

    /// Returns whether a queue has stood still, other nodes keep retrying their reads, or a query has failed
    /// since the last call. Call it about once per second.
    pub fn is_starved(&mut self, now_ms: u64) -> bool {
        let ledger = self.pool.ledger();
        let before = std::mem::replace(&mut self.refusals, ledger.refusals);
        let mut is_starved = before.fatal != self.refusals.fatal;
        is_starved |= before.remote != self.refusals.remote && self.remote.extend(now_ms);
        let classes = [Class::Initial, Class::Small, Class::Large];
        for ((admitted, shortage), class) in self.queues.iter_mut().zip(classes) {
            if *admitted != ledger.admitted(class) {
                (*admitted, *shortage) = (ledger.admitted(class), Shortage::default());
            }
            is_starved |= ledger.waiting(class) > 0 && shortage.extend(now_ms);
        }
        is_starved
    }

    /// Returns whether another node has reported a shortage since the last call. That does not make this pool
    /// starved, or two nodes would keep reporting it to each other.
    pub fn is_replica_starved(&mut self) -> bool {
        let count = self.pool.ledger().replica_shortages;
        std::mem::replace(&mut self.replica_shortages, count) != count
    }

    /// If the queue of large queries stands still, lets them take turns in the room that is kept for running
    /// queries to grow. Call it after [`is_starved`](Self::is_starved) while the reader of a query pauses.
    pub fn lend_headroom(&self) {
        let (_, Shortage(shortage)) = self.queues[Class::Large as usize];
        if shortage.is_some_and(|(first_ms, last_ms)| last_ms >= first_ms + LENDING_DELAY_MS) {
            self.pool.ledger().lend_headroom();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::{block_on, poll_once};

    use super::*;
    use crate::{Grant, Reservation, Urgency};

    const MIB: u64 = 1 << 20;

    /// Returns a pool that has no room for a second query of 20 MiB, its watch and the first query.
    fn full_pool() -> (QueryPool, StarvationWatch, Option<Grant>) {
        let pool = QueryPool::new(1, 32 * MIB);
        (pool.clone(), StarvationWatch::new(&pool), block_on(pool.admit(20 * MIB, 0)))
    }

    fn refuse(grant: &Grant) {
        assert!(Reservation::new(&grant.account()).cover(20 * MIB).is_err());
    }

    #[test]
    fn queue_is_starved_only_while_it_stands_still() {
        let (pool, mut watch, running) = full_pool();
        let mut waiters = [1, 2].map(|arrived_ns| Box::pin(pool.admit(20 * MIB, arrived_ns)));
        assert!(waiters.iter_mut().all(|waiter| block_on(poll_once(waiter)).is_none()));
        assert!(!watch.is_starved(0) && !watch.is_starved(5_000));
        drop(running);
        assert!(!watch.is_starved(10_000) && !watch.is_starved(15_000));
        assert!(block_on(pool.admit(0, 3)).is_some(), "a short query passes, which does not help the waiter");
        assert!(watch.is_starved(20_000));
        drop(waiters);
        assert!(!watch.is_starved(21_000));
    }

    #[test]
    fn panels_take_turns_beside_a_paused_export() {
        let pool = QueryPool::new(2, 10 * MIB);
        let (mut watch, _export) = (StarvationWatch::new(&pool), block_on(pool.admit(10 * MIB, 0)));
        let mut panels = [1, 2, 3].map(|arrived_ns| Box::pin(pool.admit(MIB, arrived_ns)));
        for now_ms in [0, LENDING_DELAY_MS] {
            assert!(panels.iter_mut().all(|panel| block_on(poll_once(panel)).is_none()));
            assert!(!watch.is_starved(now_ms));
            watch.lend_headroom();
        }
        assert!(panels.iter_mut().all(|panel| block_on(poll_once(panel)).is_some()));
        assert!(block_on(poll_once(pool.admit(MIB, 4))).is_none(), "the export has its headroom back");
    }

    #[test]
    fn headroom_is_lent_only_once() {
        let pool = QueryPool::new(8, 4 * MIB);
        let mut queries = [0; 7].map(|arrived_ns| Box::pin(pool.admit(MIB, arrived_ns)));
        let _running: Vec<_> = queries.iter_mut().map(|query| block_on(poll_once(query))).collect();
        assert_eq!(pool.held(), 20 * MIB);
        for _ in 0..2 {
            pool.ledger().lend_headroom();
            assert_eq!(pool.held(), 24 * MIB);
        }
    }

    #[test]
    fn refusal_counts_only_if_the_query_cannot_start_over() {
        let (pool, mut watch, _running) = full_pool();
        let [restartable, committed] = [(); 2].map(|()| pool.try_admit().expect("no initial grant"));
        refuse(&restartable);
        assert!(!watch.is_starved(0));
        assert_eq!(committed.account().commit(0), Ok(()));
        refuse(&committed);
        assert!(watch.is_starved(1) && !watch.is_starved(2));
    }

    #[test]
    fn reads_of_other_nodes_are_starved_if_they_keep_being_refused() {
        let (pool, mut watch, _running) = full_pool();
        for (seconds, expected) in [(0, false), (60, false), (65, false), (70, true), (90, false)] {
            refuse(&pool.open(Urgency::Admitted));
            assert_eq!(watch.is_starved(seconds * 1_000), expected, "at {seconds} s");
        }
    }
}
