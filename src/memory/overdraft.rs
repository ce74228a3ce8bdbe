//! The memory by which requests may exceed their core's allowance. The cores of a node share it, so that
//! adding cores does not shrink the largest request.
//!
//! Requests draw on it in FIFO order. One that already has a part never waits for more, so they cannot
//! deadlock.

use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Poll;

use crate::queue::{Ticket, WaitQueue};
use crate::reservation::{Account, Reservation};

/// A handle to a node's overdraft for one kind of request. Cheap to clone. The default has no memory.
#[derive(Debug, Clone, Default)]
pub struct Overdraft {
    size: u64,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    used: u64,
    waiters: WaitQueue,
}

impl Overdraft {
    pub fn new(size: u64) -> Self {
        Self { size, state: Arc::default() }
    }

    pub(crate) fn size(&self) -> u64 {
        self.size
    }

    pub(crate) fn has_waiters(&self) -> bool {
        !self.state().waiters.is_empty()
    }

    /// Waits for `bytes`, which must not exceed the size. Drop the future to stop waiting.
    pub(crate) async fn reserve(&self, bytes: u64) -> Reservation<Self> {
        let waiter = Waiter { overdraft: self, ticket: self.state().waiters.join(()) };
        poll_fn(|cx| {
            let mut state = self.state();
            if !state.waiters.is_first(waiter.ticket) || state.used + bytes > self.size {
                state.waiters.register(waiter.ticket, cx.waker());
                return Poll::Pending;
            }
            state.used += bytes;
            Poll::Ready(Reservation { account: self.clone(), bytes })
        })
        .await
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Account for Overdraft {
    type Error = ();

    fn grow(&self, _: u64, more: u64) -> Result<(), ()> {
        let mut state = self.state();
        if state.used + more > self.size {
            return Err(());
        }
        state.used += more;
        Ok(())
    }

    fn shrink(&self, _: u64, less: u64) {
        let mut state = self.state();
        state.used -= less;
        state.waiters.wake_first();
    }
}

struct Waiter<'a> {
    overdraft: &'a Overdraft,
    ticket: Ticket,
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let mut state = self.overdraft.state();
        state.waiters.leave(self.ticket);
        state.waiters.wake_first();
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use futures_lite::future::{block_on, pending, poll_once};

    use super::*;
    use crate::{Error, Pool};

    /// Returns the pools of three cores, whose requests may hold 60 bytes, and together 120 more.
    fn pools() -> [Pool; 3] {
        let overdraft = Overdraft::new(120);
        [(); 3]
            .map(|()| Pool::for_requests("pool", 80, 60, overdraft.clone(), Rc::new(|| Box::pin(pending()))))
    }

    async fn request(pool: &Pool, total: u64, claim: u64) -> crate::Result<Reservation> {
        let mut memory = pool.empty();
        memory.grow_to(total, claim).await.map(|()| memory)
    }

    #[test]
    fn largest_request_follows_the_node_and_leaves_room_for_small_ones() {
        let [pool, ..] = pools();
        assert!(matches!(block_on(request(&pool, 181, 0)), Err(Error::TooLarge { limit: 180, .. })));
        let _largest = block_on(request(&pool, 180, 0)).unwrap();
        assert!(pool.try_reserve(20).is_ok() && pool.try_reserve(21).is_err());
    }

    #[test]
    fn large_requests_of_different_cores_take_turns() {
        let [a, b, c] = pools();
        let mut first = block_on(request(&a, 61, 150)).unwrap();
        let [mut second, mut third] = [request(&b, 150, 0), request(&c, 70, 0)].map(Box::pin);
        assert!(block_on(poll_once(&mut second)).is_none() && block_on(poll_once(&mut third)).is_none());
        assert!(a.is_stalled(), "a slow sender must give way");
        drop(second);
        let third = block_on(third).unwrap();
        assert_eq!(block_on(first.grow_to(170, 0)), Ok(()));
        assert!(matches!(block_on(first.grow_to(171, 0)), Err(Error::Full { .. })));
        first.set(60);
        drop(third);
        assert!(block_on(request(&b, 180, 0)).is_ok());
    }
}
