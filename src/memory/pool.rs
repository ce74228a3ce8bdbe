//! A limit on one use of memory on one core.
//!
//! Memory is counted in three ways:
//!
//! - [`Pool::try_reserve`] fails if the pool is full.
//! - [`Pool::charge`] and [`Reservation::set`] count what is already allocated, such as the cache's arenas,
//!   and the owner checks the limit before its next operation. A pool can therefore exceed its limit by the
//!   allocations of one operation.
//! - [`Pool::reserve`] and [`Reservation::grow_to`] wait for room.
//!
//! A request that waits declares a *claim*: the size that it expects to reach. It grows only while its whole
//! claim fits. The request that grew last can therefore always finish, so half-read bodies wait for each
//! other without deadlock, and a slow sender does not hold memory for bytes that it has not sent. If requests
//! outgrow their claims and block each other, the last to arrive goes on alone, or fails if the pool cannot
//! be overcommitted that far.
//!
//! Requests that hold no memory yet start in FIFO order, after those that do. Only small ones may pass.
//!
//! A request that needs more than the pool's *allowance* first gets all of that, which only one request at a
//! time can. It takes the rest from the node's [`Overdraft`].

use std::cell::{Cell, RefCell};
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::Poll;

use crate::error::{Error, Result};
use crate::overdraft::Overdraft;
use crate::queue::{Ticket, WaitQueue};
use crate::reservation::{Account, Reservation};

/// Claims up to this size do not queue behind larger ones.
pub const SMALL_CLAIM_BYTES: u64 = 64 << 10;

/// A wait fails after this many consecutive intervals of the pool's timer in which no waiter was served.
pub const STALLED_INTERVALS_MAX: u32 = 4;

/// A wait fails after this many intervals, even if the queue is moving.
const WAIT_INTERVALS_MAX: u32 = 4 * STALLED_INTERVALS_MAX;

/// Returns a future that completes after one interval.
pub type Timer = Rc<dyn Fn() -> Pin<Box<dyn Future<Output = ()>>>>;

/// A handle to one of a core's pools. Cheap to clone.
#[derive(Clone)]
pub struct Pool(Rc<Inner>);

#[derive(Default)]
struct Inner {
    name: &'static str,
    limit: u64,
    /// The most that one reservation may take from this pool.
    allowance: u64,
    overdraft: Overdraft,
    /// This pool's part of the overdraft. It is returned once `oversized` is 0.
    drawn: RefCell<Option<Reservation<Overdraft>>>,
    /// The bytes by which reservations exceed the allowance.
    oversized: Cell<u64>,
    /// Any claim fits while the other reservations hold at most this much.
    slack: u64,
    /// The room that is left for others beside the *large* reservations: those that exceed this room.
    side_room: u64,
    /// The bytes in large reservations.
    large: Cell<u64>,
    timer: Option<Timer>,
    used: Cell<u64>,
    peak: Cell<u64>,
    rejections: Cell<u64>,
    /// The waiters that are served in FIFO order.
    starting: RefCell<WaitQueue<Need>>,
    /// The waiters that are served as soon as they fit.
    growing: RefCell<WaitQueue<Need>>,
    /// The number of waits that have succeeded.
    served: Cell<u64>,
    is_stalled: Cell<bool>,
}

/// What a waiter holds, and the size that it expects to reach.
struct Need {
    held: u64,
    claim: u64,
}

impl Pool {
    /// Creates a pool of `limit` bytes. `name` appears in its errors.
    pub fn new(name: &'static str, limit: u64) -> Self {
        Self(Rc::new(Inner { name, limit, allowance: limit, ..Inner::default() }))
    }

    /// Creates a pool whose waits time out. One request may hold `allowance` bytes. If that exceeds `limit`,
    /// such a request proceeds while the others hold at most an eighth of the pool. They can still use a
    /// third of it, so that a slow upload does not block them.
    pub fn for_requests(
        name: &'static str,
        limit: u64,
        allowance: u64,
        overdraft: Overdraft,
        timer: Timer,
    ) -> Self {
        let (slack, side_room) = (limit / 8, if allowance > limit { limit / 3 } else { 0 });
        Self(Rc::new(Inner {
            name,
            limit,
            allowance,
            overdraft,
            slack,
            side_room,
            timer: Some(timer),
            ..Inner::default()
        }))
    }

    /// Returns whether requests are waiting, and none has been served for an interval, or if they wait on
    /// other cores for this pool's part of the overdraft.
    pub fn is_stalled(&self) -> bool {
        self.0.is_stalled.get() || self.drawn_bytes() > 0 && self.0.overdraft.has_waiters()
    }

    #[inline]
    pub fn limit(&self) -> u64 {
        self.0.limit
    }

    /// Returns the maximum size of one reservation, with the whole overdraft.
    pub fn request_limit(&self) -> u64 {
        self.0.allowance + self.0.overdraft.size()
    }

    fn drawn_bytes(&self) -> u64 {
        self.0.drawn.borrow().as_ref().map_or(0, Reservation::bytes)
    }

    /// Returns the most that one reservation may take from this pool.
    pub fn allowance(&self) -> u64 {
        self.0.allowance
    }

    #[inline]
    pub fn used(&self) -> u64 {
        self.0.used.get()
    }

    #[inline]
    pub fn free(&self) -> u64 {
        self.limit().saturating_sub(self.used())
    }

    /// Returns the most that the pool has held.
    pub fn peak(&self) -> u64 {
        self.0.peak.get()
    }

    /// Returns how often a reservation could not grow without waiting, or the owner [rejected](Self::reject)
    /// work.
    pub fn rejections(&self) -> u64 {
        self.0.rejections.get()
    }

    /// Returns the error for work that finds this pool full.
    pub fn full_error(&self) -> Error {
        Error::Full { pool: self.0.name, requested: self.used(), limit: self.allowance() }
    }

    /// Counts work that the owner rejects because of this pool, and returns its error.
    pub fn reject(&self) -> Error {
        self.0.rejections.update(|count| count + 1);
        self.full_error()
    }

    /// Returns an empty reservation that can be grown.
    #[inline]
    pub fn empty(&self) -> Reservation {
        Reservation::new(self)
    }

    /// Counts `bytes` that are already allocated, regardless of the limit.
    #[inline]
    pub fn charge(&self, bytes: u64) -> Reservation {
        self.count(0, bytes);
        Reservation { account: self.clone(), bytes }
    }

    /// Lends `bytes` to the user of another pool that is full. A pool lends only what it does not need: half
    /// of it must stay free, and no request may be waiting. Dropping the reservation repays the loan, which
    /// the borrower must do within a bounded time.
    pub fn try_lend(&self, bytes: u64) -> Option<Reservation> {
        let is_idle = !self.has_waiters() && self.fits(self.used(), bytes.saturating_add(self.limit() / 2));
        (is_idle && bytes <= self.allowance()).then(|| self.charge(bytes))
    }

    /// Reserves `bytes` without waiting. Fails with [`Error::TooLarge`] if even an empty pool would be too
    /// small, and otherwise with [`Error::Full`].
    pub fn try_reserve(&self, bytes: u64) -> Result<Reservation> {
        let mut reservation = self.empty();
        reservation.grow(bytes)?;
        Ok(reservation)
    }

    /// Reserves `bytes`, waiting until they are available. Drop the future to stop waiting. Fails immediately
    /// if `bytes` exceeds the pool's size.
    pub async fn reserve(&self, bytes: u64) -> Result<Reservation> {
        let mut reservation = self.empty();
        if self.has_waiters() || reservation.grow(bytes).is_err() {
            Box::pin(reservation.wait(bytes, bytes, Order::Fifo)).await?;
        }
        Ok(reservation)
    }

    /// Returns whether a reservation may grow to `claim` bytes while the others hold `others`.
    fn fits(&self, others: u64, claim: u64) -> bool {
        others <= self.0.limit.saturating_sub(claim).max(self.0.slack)
            || self.fits_beside_large(others, claim)
    }

    #[cold]
    fn fits_beside_large(&self, others: u64, claim: u64) -> bool {
        let overdrawn = self.0.oversized.get().min(self.drawn_bytes());
        let total = others.saturating_sub(overdrawn).saturating_add(claim);
        let beside_large = others.saturating_sub(self.0.large.get()).saturating_add(claim);
        overdrawn > 0 && total <= self.0.limit || beside_large < self.0.side_room
    }

    /// Replaces a reservation's `old` size with `new`.
    #[inline]
    fn count(&self, old: u64, new: u64) {
        let pool = &*self.0;
        pool.used.set(pool.used.get() - old + new);
        pool.peak.set(pool.peak.get().max(pool.used.get()));
        if pool.side_room > 0 && old.max(new) > pool.side_room {
            let if_large = |size: u64| if size > pool.side_room { size } else { 0 };
            pool.large.set(pool.large.get() - if_large(old) + if_large(new));
        }
        if old.max(new) > pool.allowance {
            self.count_oversized(old, new);
        }
        if new < old && self.has_waiters() {
            self.wake_waiters();
        }
    }

    #[cold]
    fn count_oversized(&self, old: u64, new: u64) {
        let excess = |size: u64| size.saturating_sub(self.0.allowance);
        self.0.oversized.update(|bytes| bytes - excess(old) + excess(new));
        if self.0.oversized.get() == 0 {
            self.0.drawn.take();
        }
    }

    /// Draws at least `needed` bytes from the overdraft, and `claimed` if it has none yet. Returns false if
    /// other cores keep them.
    async fn draw(&self, needed: u64, claimed: u64) -> bool {
        if let Some(drawn) = &mut *self.0.drawn.borrow_mut() {
            return drawn.grow(needed.saturating_sub(drawn.bytes())).is_ok();
        }
        let granted = async {
            let drawn = self.0.overdraft.reserve(claimed).await;
            self.0.drawn.replace(Some(drawn));
            true
        };
        let timed_out = async {
            let Some(timer) = &self.0.timer else { return false };
            for _ in 0..WAIT_INTERVALS_MAX {
                timer().await;
            }
            false
        };
        futures_lite::future::or(granted, timed_out).await
    }

    /// Returns the error for a reservation that cannot grow to `requested` bytes.
    #[cold]
    fn refusal(&self, requested: u64) -> Error {
        let (pool, limit) = (self.0.name, self.request_limit());
        match requested > limit {
            true => Error::TooLarge { pool, requested, limit },
            false if requested > self.allowance() => Error::Full { pool, requested, limit },
            false => Error::Full { pool, requested, limit: self.allowance() },
        }
    }

    #[inline]
    fn has_waiters(&self) -> bool {
        !self.0.starting.borrow().is_empty() || !self.0.growing.borrow().is_empty()
    }

    /// Returns whether a claim may pass the waiters, because it fits beside the large reservations for which
    /// all of them wait. Those may last as long as a slow upload.
    #[cold]
    fn may_pass_waiters(&self, claim: u64) -> bool {
        let (side_room, large) = (self.0.side_room, self.0.large.get());
        let waits_for_large = |need: &Need| {
            let own = if need.held > side_room { need.held } else { 0 };
            need.claim >= side_room && !self.fits(large - own, need.claim)
        };
        let queues = [&self.0.growing, &self.0.starting];
        claim < side_room
            && queues.iter().all(|queue| queue.borrow().iter().all(|(_, need)| waits_for_large(need)))
    }

    /// Returns whether the waiters that hold memory would block each other even if all other memory was free.
    fn is_deadlocked(&self) -> bool {
        let growing = self.0.growing.borrow();
        let held: u64 = growing.iter().map(|(_, need)| need.held).sum();
        !growing.iter().any(|(_, need)| need.held > 0 && self.fits(held - need.held, need.claim))
    }

    /// Returns whether a reservation may end a deadlock by growing to `total` bytes without its claim.
    ///
    /// The ceiling is the size that the pool has with its largest request. A pool for requests that exceed
    /// its limit lets one more finish above that, unless it grows so slowly that the waiters would time out.
    fn may_overrun(&self, others: u64, total: u64) -> bool {
        let ceiling = self.limit().max(self.allowance() + self.0.slack);
        let may_finish = self.allowance() > self.limit() && !self.0.is_stalled.get();
        others + total <= ceiling || may_finish && others <= ceiling
    }

    #[cold]
    fn wake_waiters(&self) {
        let growing = self.0.growing.borrow();
        for (ticket, _) in growing.iter().filter(|(_, need)| self.fits(self.used() - need.held, need.claim)) {
            growing.wake(ticket);
        }
        if let Some((oldest, _)) = growing.iter().find(|(_, need)| need.held > 0)
            && self.is_deadlocked()
        {
            growing.wake(oldest);
        }
        self.0.starting.borrow().wake_first();
    }

    /// Completes when a waiter should give up.
    async fn wait_timeout(&self) {
        let Some(timer) = &self.0.timer else { return std::future::pending().await };
        let mut stalled_intervals = 0;
        for _ in 0..WAIT_INTERVALS_MAX {
            let served = self.0.served.get();
            timer().await;
            stalled_intervals = if self.0.served.get() == served { stalled_intervals + 1 } else { 0 };
            self.0.is_stalled.set(stalled_intervals > 0);
            if stalled_intervals == STALLED_INTERVALS_MAX {
                break;
            }
        }
    }
}

impl Account for Pool {
    type Error = Error;

    fn grow(&self, held: u64, more: u64) -> Result<()> {
        let total = held.saturating_add(more);
        if total > self.allowance() || !self.fits(self.used() - held, total) {
            self.0.rejections.update(|count| count + 1);
            return Err(self.refusal(total));
        }
        self.count(held, total);
        Ok(())
    }

    #[inline]
    fn shrink(&self, held: u64, less: u64) {
        self.count(held, held - less);
    }
}

impl fmt::Debug for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {} of {} bytes", self.0.name, self.used(), self.limit())
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Order {
    Fifo,
    FirstFit,
}

/// A place in one of a pool's queues, given up when the waiting future completes or is dropped.
struct Waiter<'a> {
    pool: &'a Pool,
    queue: &'a RefCell<WaitQueue<Need>>,
    ticket: Ticket,
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.queue.borrow_mut().leave(self.ticket);
        match self.pool.has_waiters() {
            true => self.pool.wake_waiters(),
            false => self.pool.0.is_stalled.set(false),
        }
    }
}

impl Reservation<Pool> {
    /// Returns the maximum size of this reservation.
    pub fn limit(&self) -> u64 {
        self.account.request_limit()
    }

    /// Grows to at least `total` bytes, waiting until `claim` bytes would fit. Fails with [`Error::TooLarge`]
    /// if `total` exceeds the limit, and with [`Error::Full`] after a timeout or to end a deadlock.
    pub async fn grow_to(&mut self, total: u64, claim: u64) -> Result<()> {
        if self.try_grow_to(total, claim) {
            return Ok(());
        }
        let claim = claim.max(total);
        if total > self.account.allowance() {
            return Box::pin(self.overdraw(total, claim)).await;
        }
        let order = self.order(claim);
        Box::pin(self.wait(total, claim, order)).await
    }

    /// Grows beyond the allowance. After a failure, the reservation may have grown to the allowance.
    async fn overdraw(&mut self, total: u64, claim: u64) -> Result<()> {
        let (allowance, limit) = (self.account.allowance(), self.limit());
        if total > limit {
            return Err(self.account.refusal(total));
        }
        if !self.try_grow_to(allowance, claim) {
            self.wait(allowance, claim, self.order(claim)).await?;
        }
        if !self.account.draw(total - allowance, claim.min(limit) - allowance).await {
            return Err(self.account.refusal(total));
        }
        self.set(total);
        Ok(())
    }

    /// Like [`grow_to`](Self::grow_to), but returns `false` instead of waiting, overdrawing or failing.
    pub fn try_grow_to(&mut self, total: u64, claim: u64) -> bool {
        let claim = claim.max(total);
        let may_start = self.order(claim) == Order::FirstFit || !self.account.has_waiters();
        if total > self.bytes
            && total <= self.account.allowance()
            && may_start
            && self.account.fits(self.others(), claim)
        {
            self.set(total);
        }
        total <= self.bytes
    }

    /// Sets the size regardless of any limit, to release memory or to count what is already allocated.
    #[inline]
    pub fn set(&mut self, bytes: u64) {
        self.account.count(std::mem::replace(&mut self.bytes, bytes), bytes);
    }

    fn others(&self) -> u64 {
        self.account.used() - self.bytes
    }

    fn order(&self, claim: u64) -> Order {
        let may_pass = || self.account.has_waiters() && self.account.may_pass_waiters(claim);
        if self.bytes > 0 || claim <= SMALL_CLAIM_BYTES || may_pass() { Order::FirstFit } else { Order::Fifo }
    }

    async fn wait(&mut self, total: u64, claim: u64, order: Order) -> Result<()> {
        let (pool, held, limit) = (self.account.clone(), self.bytes, self.account.allowance());
        if total > limit {
            return Err(pool.refusal(total));
        }
        let queue = if order == Order::Fifo { &pool.0.starting } else { &pool.0.growing };
        let ticket = queue.borrow_mut().join(Need { held, claim });
        let _waiter = Waiter { pool: &pool, queue, ticket };
        let granted = poll_fn(|cx| {
            let is_next = order == Order::FirstFit
                || queue.borrow().is_first(ticket) && pool.0.growing.borrow().is_empty();
            if is_next && pool.fits(self.others(), claim) {
                return Poll::Ready(true);
            }
            queue.borrow_mut().register(ticket, cx.waker());
            if held > 0 && pool.is_deadlocked() {
                return Poll::Ready(pool.may_overrun(self.others(), total));
            }
            Poll::Pending
        });
        let timed_out = async {
            pool.wait_timeout().await;
            false
        };
        if !futures_lite::future::or(granted, timed_out).await {
            return Err(pool.refusal(total));
        }
        pool.0.served.set(pool.0.served.get() + 1);
        pool.0.is_stalled.set(false);
        self.set(total);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::{block_on, poll_once};

    use super::*;

    #[test]
    fn full_pool_rejects_until_bytes_are_released() {
        let pool = Pool::new("pool", 100);
        let first = pool.try_reserve(60).unwrap();
        assert_eq!(pool.try_reserve(41).err(), Some(Error::Full { pool: "pool", requested: 41, limit: 100 }));
        let mut second = pool.charge(50);
        assert!(pool.free() == 0 && pool.try_reserve(1).is_err());
        second.set(10);
        assert_eq!(pool.free(), 30);
        drop((first, second));
        assert_eq!((pool.used(), pool.peak(), pool.rejections()), (0, 110, 2));
    }

    #[test]
    fn pool_lends_only_while_half_stays_free_and_nobody_waits() {
        let pool = Pool::new("pool", 100);
        let _own = pool.charge(20);
        assert!(pool.try_lend(31).is_none());
        let loan = pool.try_lend(30).unwrap();
        let mut waiting = Box::pin(pool.reserve(60));
        assert!(block_on(poll_once(&mut waiting)).is_none());
        drop(loan);
        assert!(pool.try_lend(1).is_none(), "a loan overtook a waiter");
        assert!(block_on(waiting).is_ok());
    }

    #[test]
    fn waiters_are_served_in_fifo_order() {
        block_on(async {
            let pool = Pool::new("pool", 100);
            let held = pool.try_reserve(80).unwrap();
            assert!(matches!(pool.try_reserve(21), Err(Error::Full { .. })));
            assert!(matches!(pool.try_reserve(101), Err(Error::TooLarge { .. })));
            let mut first = Box::pin(pool.reserve(50));
            let mut second = Box::pin(pool.reserve(10));
            assert!(poll_once(&mut first).await.is_none());
            assert!(poll_once(&mut second).await.is_none(), "a smaller reservation overtook an earlier one");
            drop(held);
            assert!(poll_once(&mut second).await.is_none());
            let first = poll_once(&mut first).await.unwrap().unwrap();
            let second = poll_once(&mut second).await.unwrap().unwrap();
            assert_eq!(pool.used(), 60);
            drop((first, second));
            assert_eq!(pool.used(), 0);
        });
    }

    #[test]
    fn reservation_grows_only_while_its_claim_fits() {
        let pool = Pool::new("pool", 100);
        let (mut first, mut second) = (pool.empty(), pool.empty());
        assert!(first.try_grow_to(10, 80) && second.try_grow_to(30, 80));
        let mut growing = Box::pin(first.grow_to(30, 80));
        assert!(block_on(poll_once(&mut growing)).is_none());
        assert!(second.try_grow_to(80, 80));
        drop(second);
        assert!(block_on(growing).is_ok());
    }

    #[test]
    fn deadlock_fails_one_waiter() {
        let pool = Pool::new("pool", 100);
        let (mut first, mut second) = (pool.try_reserve(50).unwrap(), pool.try_reserve(50).unwrap());
        let mut growing = Box::pin(first.grow_to(60, 60));
        assert!(block_on(poll_once(&mut growing)).is_none());
        assert!(matches!(block_on(second.grow_to(60, 60)), Err(Error::Full { .. })));
        drop(second);
        assert!(block_on(growing).is_ok());
    }

    #[test]
    fn deadlocked_writes_finish_in_turn_unless_the_first_is_slow() {
        for is_slow in [false, true] {
            let timer: Timer = Rc::new(|| Box::pin(std::future::pending()));
            let pool = Pool::for_requests("pool", 120, 160, Overdraft::default(), timer);
            let (mut first, mut second) = (pool.charge(60), pool.charge(60));
            let mut waiting = Box::pin(second.grow_to(160, 160));
            assert!(block_on(poll_once(&mut waiting)).is_none());
            pool.0.is_stalled.set(is_slow);
            assert_eq!(block_on(first.grow_to(160, 160)).is_err(), is_slow);
            assert!(block_on(poll_once(&mut waiting)).is_none());
            drop(first);
            assert!(block_on(waiting).is_ok());
        }
    }

    #[test]
    fn small_writes_pass_large_ones_that_wait_for_each_other() {
        const MIB: u64 = 1 << 20;
        let timer: Timer = Rc::new(|| Box::pin(std::future::pending()));
        let pool = Pool::for_requests("pool", 24 * MIB, 32 * MIB, Overdraft::default(), timer);
        let (mut first, _second) = (pool.charge(12 * MIB), pool.charge(20 * MIB));
        let mut waiting = Box::pin(first.grow_to(15 * MIB, 15 * MIB));
        assert!(block_on(poll_once(&mut waiting)).is_none());
        let mut starting = Box::pin(pool.reserve(20 * MIB));
        assert!(block_on(poll_once(&mut starting)).is_none());
        // A plain body claims its length, and a compressed one a quarter of the pool.
        assert!(pool.empty().try_grow_to(300, 300) && pool.empty().try_grow_to(300, 6 * MIB));
        assert!(!pool.empty().try_grow_to(300, 9 * MIB));
    }

    #[test]
    fn cancelled_waiter_does_not_block_others() {
        block_on(async {
            let pool = Pool::new("pool", 10);
            let held = pool.try_reserve(5).unwrap();
            let mut big = Box::pin(pool.reserve(10));
            assert!(poll_once(&mut big).await.is_none());
            let mut small = Box::pin(pool.reserve(5));
            assert!(poll_once(&mut small).await.is_none());
            drop(big);
            assert!(poll_once(&mut small).await.unwrap().is_ok());
            drop(held);
            assert!(pool.reserve(11).await.is_err());
        });
    }
}
