//! The memory account of a query, which its coordinator, its scans on all cores and its response share.
//!
//! Growth never waits. It fails with [`Error::QueryTooLarge`] if the query exceeds its own limit, and with
//! [`Error::Full`] if other queries have the memory.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};

use super::QueryPool;
use super::ledger::{Class, Holding, Urgency};
use crate::error::{Error, Result};
use crate::reservation::{Account, Reservation};

/// [`Reservation::cover`] grows in these steps, and keeps up to `SLACK_BYTES` that are no longer needed, so
/// that most changes do not touch memory that cores share.
const STEP_BYTES: u64 = 4 << 10;
const SLACK_BYTES: u64 = 64 << 10;

/// The memory of a running query. After this is dropped, its account holds only what is still reserved.
pub struct Grant(Arc<Balance>);

impl Grant {
    pub(super) fn new(pool: &QueryPool, holding: Holding, urgency: Urgency) -> Self {
        Self(Arc::new(Balance {
            pool: pool.clone(),
            urgency,
            is_queued: holding.bytes > 0,
            // A query of another node has one unqueued grant per scan and core, and they must fit together.
            room_max: if holding.bytes == 0 { pool.scan_target() / 4 } else { u64::MAX },
            used: AtomicU64::new(0),
            reclaimable: AtomicU64::new(0),
            needed: AtomicU64::new(0),
            held: AtomicU64::new(holding.bytes),
            is_initial: AtomicBool::new(holding.class == Class::Initial),
            is_committed: AtomicBool::new(false),
            has_ended: AtomicBool::new(false),
        }))
    }

    pub fn account(&self) -> QueryAccount {
        QueryAccount(Some(self.0.clone()))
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
    /// False for a grant from [`QueryPool::open`].
    is_queued: bool,
    /// The most that committing sets aside for growth.
    room_max: u64,
    /// The sum of the reservations.
    used: AtomicU64,
    /// The part of `used` that does not count toward the query's limit.
    reclaimable: AtomicU64,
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
        let urgency = match self.is_committed.load(SeqCst) && self.urgency != Urgency::Essential {
            true => Urgency::Committed,
            false => self.urgency,
        };
        let mut ledger = self.pool.ledger();
        let old = self.holding();
        if bytes <= old.bytes {
            return Ok(());
        }
        for bytes in [(bytes + bytes / 8).min(self.pool.query_limit()), bytes] {
            if ledger.try_grow(old, self.pool.grown(bytes), urgency) {
                self.set_grown(bytes);
                return Ok(());
            }
        }
        self.pool.0.refusals.fetch_add(1, SeqCst);
        ledger.refusals.fatal += u64::from(urgency == Urgency::Committed);
        ledger.refusals.remote += u64::from(urgency == Urgency::Admitted && !self.is_queued);
        Err(Error::Full { pool: QueryPool::NAME, requested: bytes, limit: self.pool.query_limit() })
    }

    fn release_unused(&self) {
        let mut ledger = self.pool.ledger();
        let (old, used) = (self.holding(), self.used.load(SeqCst));
        ledger.replace(old, self.pool.grown(used));
        self.set_grown(used);
    }
}

/// One query's part of the node's query pool. The default belongs to no pool, and has no limit.
#[derive(Debug, Clone, Default)]
pub struct QueryAccount(Option<Arc<Balance>>);

impl QueryAccount {
    pub fn is_unlimited(&self) -> bool {
        self.0.is_none()
    }

    pub fn used(&self) -> u64 {
        self.0.as_ref().map_or(0, |balance| balance.used.load(SeqCst))
    }

    pub fn limit(&self) -> u64 {
        self.0.as_ref().map_or(u64::MAX, |balance| balance.pool.query_limit())
    }

    /// Returns the memory that one scan may spend to save time.
    pub fn scan_target(&self) -> u64 {
        self.0.as_ref().map_or(u64::MAX, |balance| balance.pool.scan_target())
    }

    /// Returns how much more the query can use without holding up others: the rest of its grant, and what
    /// leaves half of the pool free while no query waits.
    pub fn spare(&self) -> u64 {
        let Some(balance) = &self.0 else { return u64::MAX };
        let pool = &balance.pool;
        let free = if pool.has_waiters() { 0 } else { (pool.size() / 2).saturating_sub(pool.held()) };
        free + balance.held.load(SeqCst).saturating_sub(self.used())
    }

    /// Marks reserved bytes as ones that the query can do without, and frees as it nears its limit. Any core
    /// may need the memory before then, so the query may exceed its limit and its grant by this much.
    pub fn mark_reclaimable(&self, bytes: u64) {
        if let Some(balance) = &self.0 {
            balance.reclaimable.fetch_add(bytes, SeqCst);
        }
    }

    /// Undoes [`Self::mark_reclaimable`].
    pub fn unmark_reclaimable(&self, bytes: u64) {
        if let Some(balance) = &self.0 {
            balance.reclaimable.fetch_sub(bytes, SeqCst);
        }
    }

    /// Must succeed before the query has its first effect, after which it cannot start over. Sets aside room
    /// for the query to grow, and `buffer_bytes` more. Later calls do nothing.
    pub fn commit(&self, buffer_bytes: u64) -> Result<()> {
        let Some(balance) = &self.0 else { return Ok(()) };
        if !self.is_committed() && !balance.has_ended.load(SeqCst) {
            let needed = balance.needed.load(SeqCst);
            let room = (needed / 2 + buffer_bytes).min(balance.room_max);
            balance.hold((needed + room).min(balance.pool.size() / 2))?;
            balance.is_committed.store(true, SeqCst);
        }
        Ok(())
    }

    pub fn is_committed(&self) -> bool {
        self.0.as_ref().is_some_and(|balance| balance.is_committed.load(SeqCst))
    }

    /// Returns whether the account may exceed a full pool, because a write or a delete depends on it.
    pub fn is_essential(&self) -> bool {
        self.0.as_ref().is_some_and(|balance| balance.urgency == Urgency::Essential)
    }
}

impl Account for QueryAccount {
    type Error = Error;

    fn grow(&self, _: u64, more: u64) -> Result<()> {
        let Some(balance) = &self.0 else { return Ok(()) };
        loop {
            let used = self.used();
            let (requested, limit) = (used.saturating_add(more), self.limit());
            if requested > limit {
                let requested = requested.saturating_sub(balance.reclaimable.load(SeqCst));
                if requested > limit {
                    return Err(Error::QueryTooLarge { requested, limit });
                }
            }
            balance.hold(requested.min(limit))?;
            if balance.used.compare_exchange(used, requested, SeqCst, SeqCst).is_ok() {
                return Ok(());
            }
        }
    }

    fn shrink(&self, _: u64, less: u64) {
        let Some(balance) = &self.0 else { return };
        balance.used.fetch_sub(less, SeqCst);
        if balance.has_ended.load(SeqCst) {
            balance.release_unused();
        }
    }
}

impl Reservation<QueryAccount> {
    /// Sets the size to `bytes` or slightly more. Lowering it cannot fail.
    #[inline]
    pub fn cover(&mut self, bytes: u64) -> Result<()> {
        let is_covered = bytes <= self.bytes && self.bytes - bytes <= SLACK_BYTES;
        if is_covered { Ok(()) } else { self.resize_in_steps(bytes) }
    }

    fn resize_in_steps(&mut self, bytes: u64) -> Result<()> {
        self.resize(bytes.checked_next_multiple_of(STEP_BYTES).unwrap_or(bytes))
    }

    /// Returns how much to reserve for one chunk of `bytes` on its way to the client. No statement can make
    /// its chunks smaller, so they must not fail it: they count only until it has three quarters of its
    /// limit, which keeps other large queries from starting.
    pub fn chunk_share(&self, bytes: u64) -> u64 {
        if bytes <= SLACK_BYTES || self.account.is_unlimited() {
            return bytes;
        }
        let room = (self.account.limit() / 4 * 3 + self.bytes).saturating_sub(self.account.used());
        bytes.min(room.max(SLACK_BYTES))
    }

    /// Reserves for a large chunk of `bytes` and for one copy, while they are being worked on. This limits
    /// how many queries do so at once. The size is capped, so that every core of a node can hold one.
    #[inline]
    pub fn for_working_copies(&self, bytes: u64) -> Result<Option<Self>> {
        if bytes <= SLACK_BYTES || self.account.is_unlimited() {
            return Ok(None);
        }
        let mut copies = self.sibling();
        copies.resize_in_steps(copies.chunk_share((2 * bytes).min(self.account.scan_target() / 2)))?;
        Ok(Some(copies))
    }

    /// Moves all but `kept_bytes` to a new reservation.
    pub fn split_off(&mut self, kept_bytes: u64) -> Self {
        let bytes = self.bytes.saturating_sub(kept_bytes);
        self.bytes -= bytes;
        Self { account: self.account.clone(), bytes }
    }
}

/// A buffer that stays reserved until its last reader drops it.
pub struct ReservedBytes(pub Vec<u8>, pub Reservation<QueryAccount>);

impl AsRef<[u8]> for ReservedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}
