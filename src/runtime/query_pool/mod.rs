//! The memory that all queries of a node share.
//!
//! A query is admitted with a [`Grant`], which grows on demand and is kept until the query ends. Charges
//! within the grant are atomic additions. The lock is taken only to change a grant, and never across I/O.
//!
//! Only admission waits, and a waiter holds no grant, so queries cannot deadlock on one node or across nodes.

mod ledger;

use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tidemark_engine::account::{Account, QueryAccount};
use tidemark_engine::{Error, Result};

pub use ledger::Urgency;
use ledger::{Class, Holding, Ledger, Position};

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

    pub fn has_waiters(&self) -> bool {
        self.ledger().waiting_total() > 0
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
        is_admitted.then(|| self.grant(holding, Urgency::Restartable))
    }

    /// Waits behind the queries of similar size that arrived earlier. Returns `None` if the queue is full.
    /// Dropping the future gives up the place. `needed` is 0, or [`Grant::needed`] of an earlier attempt.
    pub async fn admit(&self, needed: u64, arrived_ns: u64) -> Option<Grant> {
        let wanted = self.holding_for(needed);
        let (position, admitted) = {
            let mut ledger = self.ledger();
            let places = (self.0.size / POOL_BYTES_PER_WAITER).min(WAITERS_MAX);
            let extra_places = if wanted.class == Class::Large { 0 } else { places / 8 };
            if ledger.waiting_total() as u64 >= places + extra_places {
                return None;
            }
            ledger.enqueue(wanted, arrived_ns)
        };
        let waiter = Waiter { pool: self, wanted, position };
        let _ = admitted.recv_async().await;
        // The grant takes over the memory.
        std::mem::forget(waiter);
        Some(self.grant(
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
        self.grant(Holding::NONE, urgency)
    }

    fn grant(&self, holding: Holding, urgency: Urgency) -> Grant {
        let (used, needed, is_committed, has_ended) = Default::default();
        let (held, is_initial) = (holding.bytes.into(), (holding.class == Class::Initial).into());
        // A query of another node has one unqueued grant per scan and core, and they must fit together.
        let room_max = if holding.bytes == 0 { self.0.scan_target / 4 } else { u64::MAX };
        let pool = self.clone();
        Grant(Arc::new(Balance {
            pool,
            urgency,
            room_max,
            used,
            needed,
            held,
            is_initial,
            is_committed,
            has_ended,
        }))
    }
}

struct Waiter<'a> {
    pool: &'a QueryPool,
    wanted: Holding,
    position: Position,
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.pool.ledger().withdraw(self.wanted, self.position);
    }
}

/// The memory of a running query. After this is dropped, its account holds only what is still charged to it.
pub struct Grant(Arc<Balance>);

impl Grant {
    pub fn account(&self) -> Account {
        self.0.clone()
    }

    /// Returns the most that the query has used, or asked for in vain.
    pub fn needed(&self) -> u64 {
        self.0.needed.load(SeqCst)
    }

    /// Returns whether this pool, as opposed to that of another node, has refused the query memory.
    pub fn was_too_small(&self) -> bool {
        self.needed() > self.0.held.load(SeqCst)
    }
}

impl Drop for Grant {
    fn drop(&mut self) {
        self.0.has_ended.store(true, SeqCst);
        self.0.release_unused();
    }
}

#[derive(Debug)]
struct Balance {
    pool: QueryPool,
    urgency: Urgency,
    /// The most that committing sets aside for growth.
    room_max: u64,
    /// The sum of the charges.
    used: AtomicU64,
    needed: AtomicU64,
    /// These two change only under the pool's lock.
    held: AtomicU64,
    is_initial: AtomicBool,
    is_committed: AtomicBool,
    has_ended: AtomicBool,
}

impl Balance {
    fn holding(&self) -> Holding {
        match (self.is_initial.load(SeqCst), self.held.load(SeqCst)) {
            (true, bytes) => Holding { class: Class::Initial, bytes },
            (false, bytes) => self.pool.grown(bytes),
        }
    }

    fn set_grown(&self, bytes: u64) {
        self.held.store(bytes, SeqCst);
        self.is_initial.store(false, SeqCst);
    }

    /// Extends the grant to at least `bytes`. It takes an eighth more if it can, to lock less often.
    fn hold(&self, bytes: u64) -> Result<()> {
        self.needed.fetch_max(bytes, SeqCst);
        if bytes <= self.held.load(SeqCst) {
            return Ok(());
        }
        let urgency =
            if self.is_committed() && !self.is_essential() { Urgency::Committed } else { self.urgency };
        let mut ledger = self.pool.ledger();
        let old = self.holding();
        if bytes <= old.bytes {
            return Ok(());
        }
        for bytes in [(bytes + bytes / 8).min(self.limit()), bytes] {
            if ledger.try_grow(old, self.pool.grown(bytes), urgency) {
                self.set_grown(bytes);
                return Ok(());
            }
        }
        self.pool.0.refusals.fetch_add(1, SeqCst);
        Err(Error::QUERY_POOL_FULL)
    }

    fn release_unused(&self) {
        let mut ledger = self.pool.ledger();
        let (old, used) = (self.holding(), self.used());
        ledger.replace(old, self.pool.grown(used));
        self.set_grown(used);
    }
}

impl QueryAccount for Balance {
    fn grow(&self, bytes: u64) -> Result<()> {
        loop {
            let used = self.used();
            let (requested, max) = (used.saturating_add(bytes), self.limit());
            if requested > max {
                return Err(Error::Budget { requested, max });
            }
            self.hold(requested)?;
            if self.used.compare_exchange(used, requested, SeqCst, SeqCst).is_ok() {
                return Ok(());
            }
        }
    }

    fn shrink(&self, bytes: u64) {
        self.used.fetch_sub(bytes, SeqCst);
        if self.has_ended.load(SeqCst) {
            self.release_unused();
        }
    }

    fn used(&self) -> u64 {
        self.used.load(SeqCst)
    }

    fn limit(&self) -> u64 {
        self.pool.query_limit()
    }

    fn scan_target(&self) -> u64 {
        self.pool.scan_target()
    }

    fn commit(&self, buffer_bytes: u64) -> Result<()> {
        if !self.is_committed() && !self.has_ended.load(SeqCst) {
            let needed = self.needed.load(SeqCst);
            let room = (needed / 2 + buffer_bytes).min(self.room_max);
            self.hold((needed + room).min(self.pool.size() / 2))?;
            self.is_committed.store(true, SeqCst);
        }
        Ok(())
    }

    fn is_committed(&self) -> bool {
        self.is_committed.load(SeqCst)
    }

    fn is_essential(&self) -> bool {
        self.urgency == Urgency::Essential
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::{block_on, poll_once};
    use tidemark_engine::account::Charge;

    use super::*;

    const MIB: u64 = 1 << 20;

    fn run(pool: &QueryPool, bytes: u64) -> Result<(Grant, Charge)> {
        let grant = pool.try_admit().expect("no initial grant");
        let mut charge = Charge::new(grant.account());
        charge.cover(bytes).map(|()| (grant, charge))
    }

    #[test]
    fn short_queries_pass_large_ones_which_keep_their_order() {
        let pool = QueryPool::new(2, 16 * MIB);
        assert!(matches!(run(&pool, 29 * MIB), Err(Error::Budget { .. })));
        let largest = run(&pool, 28 * MIB).expect("refused");
        assert_eq!(run(&pool, 2 * MIB).err(), Some(Error::QUERY_POOL_FULL));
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
            let mut charge = Charge::new(grant.account());
            assert_eq!(charge.cover(pool.scan_target() + 2 * MIB), Ok(()));
            assert_eq!(charge.commit(4 * MIB), Ok(()));
        }
    }

    #[test]
    fn charge_outlives_its_query() {
        let pool = QueryPool::new(1, 32 * MIB);
        let (grant, mut charge) = run(&pool, 4 * MIB).expect("refused");
        let response = charge.split_off(3 * MIB);
        drop((grant, charge));
        assert_eq!(pool.held(), MIB);
        drop(response);
        assert_eq!(pool.held(), 0);
    }
}
