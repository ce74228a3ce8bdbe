//! Limits the memory that one core uses for request bodies.
//!
//! Memory is reserved before a body is read. A first reservation may wait, in FIFO order. Growing a
//! reservation fails instead of waiting, because two half-read bodies could otherwise deadlock.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Poll, Waker};

use crate::error::{Error, Result};

/// One per core, cheap to clone.
#[derive(Clone)]
pub struct Pool(Rc<Inner>);

struct Inner {
    limit: u64,
    used: Cell<u64>,
    next_ticket: Cell<u64>,
    /// Tickets and wakers of the waiters, in FIFO order.
    waiting: RefCell<VecDeque<(u64, Waker)>>,
}

impl Pool {
    pub fn new(limit_bytes: u64) -> Self {
        Self(Rc::new(Inner {
            limit: limit_bytes,
            used: Cell::new(0),
            next_ticket: Cell::new(0),
            waiting: RefCell::default(),
        }))
    }

    pub fn limit(&self) -> u64 {
        self.0.limit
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
        if bytes > self.0.limit {
            return Err(Error::TooLarge { bytes_max: self.0.limit });
        }
        if self.0.waiting.borrow().is_empty() && self.try_acquire(bytes) {
            return Ok(Reservation { pool: self.clone(), bytes });
        }
        let ticket =
            QueuePosition { pool: self, number: self.0.next_ticket.replace(self.0.next_ticket.get() + 1) };
        poll_fn(|cx| {
            let mut waiting = self.0.waiting.borrow_mut();
            let is_first = waiting.front().is_some_and(|(number, _)| *number == ticket.number);
            if (is_first || waiting.is_empty()) && self.try_acquire(bytes) {
                return Poll::Ready(());
            }
            match waiting.iter_mut().find(|(number, _)| *number == ticket.number) {
                Some((_, waker)) => waker.clone_from(cx.waker()),
                None => waiting.push_back((ticket.number, cx.waker().clone())),
            }
            Poll::Pending
        })
        .await;
        Ok(Reservation { pool: self.clone(), bytes })
    }

    fn try_acquire(&self, bytes: u64) -> bool {
        let used = self.0.used.get();
        if bytes > self.0.limit - used {
            return false;
        }
        self.0.used.set(used + bytes);
        true
    }

    fn wake_first(&self) {
        if let Some((_, waker)) = self.0.waiting.borrow().front() {
            waker.wake_by_ref();
        }
    }
}

/// A position in the wait queue, released when the waiting future completes or is dropped.
struct QueuePosition<'a> {
    pool: &'a Pool,
    number: u64,
}

impl Drop for QueuePosition<'_> {
    fn drop(&mut self) {
        self.pool.0.waiting.borrow_mut().retain(|(number, _)| *number != self.number);
        self.pool.wake_first();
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

    /// Returns the maximum size of this reservation, which is the size of the pool.
    pub fn limit(&self) -> u64 {
        self.pool.limit()
    }

    /// Reserves `bytes` more without waiting. Fails with [`Error::TooLarge`] if even an empty pool would be
    /// too small, and with [`Error::PoolFull`] if a later attempt may succeed.
    pub fn grow(&mut self, bytes: u64) -> Result<()> {
        if bytes > self.limit() - self.bytes {
            return Err(Error::TooLarge { bytes_max: self.limit() });
        }
        if !self.pool.try_acquire(bytes) {
            return Err(Error::PoolFull { requested: self.bytes + bytes, limit: self.pool.limit() });
        }
        self.bytes += bytes;
        Ok(())
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.pool.0.used.set(self.pool.0.used.get() - self.bytes);
        self.pool.wake_first();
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
