//! Limits the memory that one core uses for requests.
//!
//! A request is charged as it grows, and declares a *claim*: the size that it expects to reach. It grows only
//! while its whole claim fits. The request that grew last can therefore always finish, so half-read bodies
//! wait for each other without deadlock, and a slow sender does not hold memory for bytes that it has not
//! sent. If requests outgrow their claims and block each other, one of them fails.
//!
//! Requests that hold no memory yet start in FIFO order, after those that do.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Poll, Waker};

use crate::error::{Error, Result};

/// Claims up to this size do not queue behind larger ones.
pub const SMALL_CLAIM_BYTES: u64 = 64 << 10;

/// A wait fails after this many consecutive intervals of the pool's timer in which no waiter was served.
pub const STALLED_INTERVALS_MAX: u32 = 4;

/// A wait fails after this many intervals, even if the queue is moving.
const WAIT_INTERVALS_MAX: u32 = 4 * STALLED_INTERVALS_MAX;

/// Returns a future that completes after one interval.
pub type Timer = Rc<dyn Fn() -> Pin<Box<dyn Future<Output = ()>>>>;

/// One per core, cheap to clone.
#[derive(Clone)]
pub struct Pool(Rc<Inner>);

#[derive(Default)]
struct Inner {
    limit: u64,
    /// The maximum size of one reservation.
    allowance: u64,
    /// Any claim fits while the other reservations hold at most this much.
    slack: u64,
    /// The room that is left for others beside a *large* reservation: one that would leave them less.
    side_room: u64,
    /// The bytes in large reservations.
    large: Cell<u64>,
    timer: Option<Timer>,
    used: Cell<u64>,
    next_ticket: Cell<u64>,
    /// Tickets and wakers of the waiters that are served in FIFO order.
    waiting: RefCell<VecDeque<(u64, Waker)>>,
    /// The waiters that are served as soon as they fit, by ticket.
    growing: RefCell<BTreeMap<u64, Growth>>,
    /// The number of waits that have succeeded.
    served: Cell<u64>,
    is_stalled: Cell<bool>,
}

struct Growth {
    held: u64,
    claim: u64,
    waker: Waker,
}

impl Pool {
    pub fn new(limit_bytes: u64) -> Self {
        Self(Rc::new(Inner { limit: limit_bytes, allowance: limit_bytes, ..Inner::default() }))
    }

    /// Creates a pool whose waits time out. One request may hold `allowance` bytes. If that exceeds `limit`,
    /// such a request proceeds while the others hold at most an eighth of the pool. They can still use a
    /// third of it, so that a slow upload does not block them.
    pub fn for_requests(limit: u64, allowance: u64, timer: Timer) -> Self {
        let (slack, side_room) = (limit / 8, if allowance > limit { limit / 3 } else { 0 });
        Self(Rc::new(Inner { limit, allowance, slack, side_room, timer: Some(timer), ..Inner::default() }))
    }

    /// Returns whether requests are waiting, and none has been served for an interval.
    pub(crate) fn is_stalled(&self) -> bool {
        self.0.is_stalled.get()
    }

    pub fn limit(&self) -> u64 {
        self.0.limit
    }

    /// Returns the maximum size of one reservation.
    pub fn allowance(&self) -> u64 {
        self.0.allowance
    }

    pub fn used(&self) -> u64 {
        self.0.used.get()
    }

    /// Returns an empty reservation that can be grown.
    pub fn empty(&self) -> Reservation {
        Reservation { pool: self.clone(), bytes: 0 }
    }

    /// Reserves `bytes` without waiting. Fails as [`Reservation::grow`] does.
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
        let large = self.0.large.get().min(self.0.allowance);
        others.saturating_sub(large).saturating_add(claim) < self.0.side_room
    }

    fn has_waiters(&self) -> bool {
        !self.0.waiting.borrow().is_empty() || !self.0.growing.borrow().is_empty()
    }

    /// Returns whether the waiters that hold memory would block each other even if all other memory was free.
    fn is_deadlocked(&self) -> bool {
        let growing = self.0.growing.borrow();
        let held: u64 = growing.values().map(|growth| growth.held).sum();
        !growing.values().any(|growth| growth.held > 0 && self.fits(held - growth.held, growth.claim))
    }

    #[cold]
    fn wake_waiters(&self) {
        let growing = self.0.growing.borrow();
        for growth in growing.values().filter(|growth| self.fits(self.used() - growth.held, growth.claim)) {
            growth.waker.wake_by_ref();
        }
        if let Some(oldest) = growing.values().find(|growth| growth.held > 0)
            && self.is_deadlocked()
        {
            oldest.waker.wake_by_ref();
        }
        if let Some((_, waker)) = self.0.waiting.borrow().front() {
            waker.wake_by_ref();
        }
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

#[derive(Clone, Copy, PartialEq, Eq)]
enum Order {
    Fifo,
    FirstFit,
}

/// A position in the wait queue, released when the waiting future completes or is dropped.
struct QueuePosition<'a> {
    pool: &'a Pool,
    number: u64,
}

impl QueuePosition<'_> {
    /// Joins the FIFO queue, and returns whether no waiter is ahead.
    fn poll_turn(&self, waker: &Waker) -> bool {
        let mut waiting = self.pool.0.waiting.borrow_mut();
        match waiting.iter_mut().find(|(number, _)| *number == self.number) {
            Some((_, registered)) => registered.clone_from(waker),
            None => waiting.push_back((self.number, waker.clone())),
        }
        waiting[0].0 == self.number && self.pool.0.growing.borrow().is_empty()
    }
}

impl Drop for QueuePosition<'_> {
    fn drop(&mut self) {
        self.pool.0.waiting.borrow_mut().retain(|(number, _)| *number != self.number);
        self.pool.0.growing.borrow_mut().remove(&self.number);
        match self.pool.has_waiters() {
            true => self.pool.wake_waiters(),
            false => self.pool.0.is_stalled.set(false),
        }
    }
}

/// Bytes reserved from a pool, released on drop.
pub struct Reservation {
    pool: Pool,
    bytes: u64,
}

impl Reservation {
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn pool(&self) -> &Pool {
        &self.pool
    }

    /// Returns the maximum size of this reservation.
    pub fn limit(&self) -> u64 {
        self.pool.allowance()
    }

    /// Reserves `bytes` more without waiting. Fails with [`Error::TooLarge`] if even an empty pool would be
    /// too small, and with [`Error::PoolFull`] if a later attempt may succeed.
    pub fn grow(&mut self, bytes: u64) -> Result<()> {
        let total = self.bytes.saturating_add(bytes);
        if total > self.limit() {
            return Err(Error::TooLarge { bytes_max: self.limit() });
        }
        if !self.pool.fits(self.others(), total) {
            return Err(Error::PoolFull { requested: total, limit: self.limit() });
        }
        self.set(total);
        Ok(())
    }

    /// Grows to at least `total` bytes, waiting until `claim` bytes would fit. Fails with [`Error::TooLarge`]
    /// if `total` exceeds the allowance, and with [`Error::PoolFull`] after a timeout or to end a deadlock.
    pub async fn grow_to(&mut self, total: u64, claim: u64) -> Result<()> {
        if self.try_grow_to(total, claim) {
            return Ok(());
        }
        let claim = claim.max(total);
        let order = self.order(claim);
        Box::pin(self.wait(total, claim, order)).await
    }

    /// Like [`grow_to`](Self::grow_to), but returns `false` instead of waiting or failing.
    pub fn try_grow_to(&mut self, total: u64, claim: u64) -> bool {
        let claim = claim.max(total);
        let may_start = self.order(claim) == Order::FirstFit || !self.pool.has_waiters();
        if total > self.bytes && total <= self.limit() && may_start && self.pool.fits(self.others(), claim) {
            self.set(total);
        }
        total <= self.bytes
    }

    /// Sets the size regardless of any limit, to release memory or to count what is already allocated.
    #[inline]
    pub fn set(&mut self, bytes: u64) {
        let pool = &*self.pool.0;
        pool.used.set(self.others() + bytes);
        let ordinary_max = pool.limit - pool.side_room;
        if bytes.max(self.bytes) > ordinary_max {
            let if_large = |size: u64| if size > ordinary_max { size } else { 0 };
            pool.large.set(pool.large.get() - if_large(self.bytes) + if_large(bytes));
        }
        if bytes < std::mem::replace(&mut self.bytes, bytes) && self.pool.has_waiters() {
            self.pool.wake_waiters();
        }
    }

    fn others(&self) -> u64 {
        self.pool.used() - self.bytes
    }

    fn order(&self, claim: u64) -> Order {
        if self.bytes > 0 || claim <= SMALL_CLAIM_BYTES { Order::FirstFit } else { Order::Fifo }
    }

    async fn wait(&mut self, total: u64, claim: u64, order: Order) -> Result<()> {
        let (pool, held, limit) = (self.pool.clone(), self.bytes, self.limit());
        if total > limit {
            return Err(Error::TooLarge { bytes_max: limit });
        }
        let number = pool.0.next_ticket.replace(pool.0.next_ticket.get() + 1);
        let position = QueuePosition { pool: &pool, number };
        let granted = poll_fn(|cx| {
            let is_next = order == Order::FirstFit || position.poll_turn(cx.waker());
            if is_next && pool.fits(self.others(), claim) {
                return Poll::Ready(true);
            }
            if order == Order::FirstFit {
                pool.0.growing.borrow_mut().insert(number, Growth { held, claim, waker: cx.waker().clone() });
            }
            if held > 0 && pool.is_deadlocked() {
                // Go on without the claim, up to the size that the pool has with its largest request.
                return Poll::Ready(self.others() + total <= pool.limit().max(limit + pool.0.slack));
            }
            Poll::Pending
        });
        let timed_out = async {
            pool.wait_timeout().await;
            false
        };
        if !futures_lite::future::or(granted, timed_out).await {
            return Err(Error::PoolFull { requested: total, limit });
        }
        pool.0.served.set(pool.0.served.get() + 1);
        self.set(total);
        Ok(())
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::{block_on, poll_once};

    use super::*;

    #[test]
    fn waiters_are_served_in_fifo_order() {
        block_on(async {
            let pool = Pool::new(100);
            let held = pool.try_reserve(80).unwrap();
            assert!(matches!(pool.try_reserve(21), Err(Error::PoolFull { .. })));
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
        let pool = Pool::new(100);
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
        let pool = Pool::new(100);
        let (mut first, mut second) = (pool.try_reserve(50).unwrap(), pool.try_reserve(50).unwrap());
        let mut growing = Box::pin(first.grow_to(60, 60));
        assert!(block_on(poll_once(&mut growing)).is_none());
        assert!(matches!(block_on(second.grow_to(60, 60)), Err(Error::PoolFull { .. })));
        drop(second);
        assert!(block_on(growing).is_ok());
    }

    #[test]
    fn cancelled_waiter_does_not_block_others() {
        block_on(async {
            let pool = Pool::new(10);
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
