//! The memory that all queries of a node share.
//!
//! A query is admitted with a [`Grant`], which grows on demand and is kept until the query ends. Reservations
//! within the grant are atomic additions. The lock is taken only to change a grant, and never across I/O.
//!
//! Only admission waits, and a waiter holds no grant, so queries cannot deadlock on one node or across nodes.

mod account;
mod ledger;
mod starvation;

use std::future::poll_fn;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Poll;

use crate::queue::Ticket;
pub use account::{Grant, QueryAccount, ReservedBytes};
pub use ledger::Urgency;
use ledger::{Class, Holding, Ledger};
pub use starvation::StarvationWatch;

/// Bounds on the initial grant, which is 1/256 of the pool. A query of a few series needs less.
const INITIAL_BYTES_MIN: u64 = 64 << 10;
const INITIAL_BYTES_MAX: u64 = 256 << 10;

/// The queues have one place for this much of the pool: 128 for each 64 MiB of the memory budget. That budget
/// has room for about 175 connections with a request, and waiters must leave some to `KILL QUERY`.
const POOL_BYTES_PER_WAITER: u64 = 80 << 10;
const WAITERS_MAX: u64 = 4096;

/// A handle to the node's pool. Cheap to clone.
#[derive(Debug, Clone)]
pub struct QueryPool(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    size: u64,
    scan_target: u64,
    ledger: Mutex<Ledger>,
    refusals: AtomicU64,
}

impl QueryPool {
    /// The pool's name in errors.
    pub const NAME: &str = "query pool";

    /// Creates a pool to which each core contributes `core_bytes`.
    pub fn new(cores: usize, core_bytes: u64) -> Self {
        let size = cores as u64 * core_bytes;
        let ledger = Mutex::new(Ledger::new(size));
        Self(Arc::new(Shared { size, scan_target: core_bytes * 3 / 10, ledger, refusals: AtomicU64::new(0) }))
    }

    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.0.ledger.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn size(&self) -> u64 {
        self.0.size
    }

    /// Returns the most that one query may use.
    pub fn query_limit(&self) -> u64 {
        self.0.size / 16 * 14
    }

    /// See [`QueryAccount::scan_target`].
    pub fn scan_target(&self) -> u64 {
        self.0.scan_target
    }

    /// Returns the sum of all grants.
    pub fn held(&self) -> u64 {
        self.ledger().held()
    }

    /// Tells each [`StarvationWatch`] that a query failed without being admitted.
    pub fn record_rejection(&self) {
        self.ledger().refusals.fatal += 1;
    }

    fn has_waiters(&self) -> bool {
        self.ledger().waiting_total() > 0
    }

    /// Tells each [`StarvationWatch`] that queries starve on a node that holds a paused scan for this one.
    pub fn record_replica_shortage(&self) {
        self.ledger().replica_shortages += 1;
    }

    /// Returns how often a grant could not grow.
    pub fn refusals(&self) -> u64 {
        self.0.refusals.load(SeqCst)
    }

    fn grown(&self, bytes: u64) -> Holding {
        Holding { class: if bytes <= self.0.size / 32 { Class::Small } else { Class::Large }, bytes }
    }

    /// Returns the grant for a query that is known to need `needed` bytes. It is a multiple of that, so that
    /// a query starts over only a few times.
    fn holding_for(&self, needed: u64) -> Holding {
        let initial = (self.0.size / 256).clamp(INITIAL_BYTES_MIN, INITIAL_BYTES_MAX);
        if needed <= initial {
            return Holding { class: Class::Initial, bytes: initial };
        }
        let bytes = match self.0.size / 32 {
            small if 2 * needed <= small => small.min(4 * needed),
            // A node with few cores gains nothing from running more than two large queries at once.
            small => {
                (2 * needed).clamp((2 * self.0.scan_target).clamp(4 * small, 8 * small), self.0.size / 2)
            }
        };
        self.grown(bytes.max(needed + needed / 8).min(self.query_limit()))
    }

    /// Admits a query if it need not wait.
    pub fn try_admit(&self) -> Option<Grant> {
        let holding = self.holding_for(0);
        let is_admitted = self.ledger().try_grow(Holding::NONE, holding, Urgency::Restartable);
        is_admitted.then(|| Grant::new(self, holding, Urgency::Restartable))
    }

    /// Waits behind the queries of similar size that arrived earlier. Returns `None` if the queue is full.
    /// Dropping the future gives up the place. `needed` is 0, or [`Grant::needed`] of an earlier attempt.
    pub async fn admit(&self, needed: u64, arrived_ns: u64) -> Option<Grant> {
        let wanted = self.holding_for(needed);
        let ticket = {
            let mut ledger = self.ledger();
            let places = (self.0.size / POOL_BYTES_PER_WAITER).min(WAITERS_MAX);
            let extra_places = if wanted.class == Class::Large { 0 } else { places / 8 };
            if ledger.waiting_total() as u64 >= places + extra_places {
                return None;
            }
            ledger.enqueue(wanted, arrived_ns)
        };
        let waiter = Waiter { pool: self, wanted, ticket };
        poll_fn(|cx| match self.ledger().is_admitted(wanted, ticket, cx.waker()) {
            true => Poll::Ready(()),
            false => Poll::Pending,
        })
        .await;
        // The grant takes over the memory.
        std::mem::forget(waiter);
        Some(Grant::new(
            self,
            wanted,
            if wanted.class == Class::Large { Urgency::Admitted } else { Urgency::Restartable },
        ))
    }

    /// Returns a number that changes whenever the queue for `needed` bytes advances.
    pub fn queue_progress(&self, needed: u64) -> u64 {
        self.ledger().admitted(self.holding_for(needed).class)
    }

    /// Returns an empty grant, for work that does not queue.
    pub fn open(&self, urgency: Urgency) -> Grant {
        Grant::new(self, Holding::NONE, urgency)
    }
}

struct Waiter<'a> {
    pool: &'a QueryPool,
    wanted: Holding,
    ticket: Ticket,
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.pool.ledger().withdraw(self.wanted, self.ticket);
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::{block_on, poll_once};

    use super::*;
    use crate::{Error, Reservation, Result};

    const MIB: u64 = 1 << 20;

    fn run(pool: &QueryPool, bytes: u64) -> Result<(Grant, Reservation<QueryAccount>)> {
        let grant = pool.try_admit().expect("no initial grant");
        let mut charge = Reservation::new(&grant.account());
        charge.cover(bytes).map(|()| (grant, charge))
    }

    #[test]
    fn short_queries_pass_large_ones_which_keep_their_order() {
        let pool = QueryPool::new(2, 16 * MIB);
        assert!(matches!(run(&pool, 29 * MIB), Err(Error::QueryTooLarge { .. })));
        let largest = run(&pool, 28 * MIB).expect("refused");
        assert!(matches!(run(&pool, 2 * MIB), Err(Error::Full { .. })));
        let [mut late, mut early] = [2, 1].map(|arrived_ns| Box::pin(pool.admit(8 * MIB, arrived_ns)));
        assert!(block_on(poll_once(&mut late)).is_none() && block_on(poll_once(&mut early)).is_none());
        assert!(run(&pool, MIB / 2).is_ok());
        drop(largest);
        assert!(block_on(poll_once(&mut late)).is_none());
        assert!(block_on(early).is_some());
        assert_eq!(pool.held(), 16 * MIB, "the late one is admitted");
        drop(late);
        assert_eq!(pool.held(), 0);
    }

    #[test]
    fn remote_scans_of_one_query_fit_on_all_cores() {
        let pool = QueryPool::new(8, 10 * MIB);
        for grant in &[(); 8].map(|()| pool.open(Urgency::Admitted)) {
            let mut charge = Reservation::new(&grant.account());
            assert_eq!(charge.cover(pool.scan_target() + 2 * MIB), Ok(()));
            assert_eq!(charge.account().commit(4 * MIB), Ok(()));
        }
    }

    #[test]
    fn reservation_outlives_its_query() {
        let pool = QueryPool::new(1, 32 * MIB);
        let (grant, mut charge) = run(&pool, 4 * MIB).expect("refused");
        let response = charge.split_off(3 * MIB);
        drop((grant, charge));
        assert_eq!(pool.held(), MIB);
        drop(response);
        assert_eq!(pool.held(), 0);
    }
}
