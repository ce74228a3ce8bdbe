//! Synchronization between the tasks of one core: a broadcast signal and an async mutex.
//!
//! Both are single-threaded and work with any executor. Waiting is cancellation safe.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Poll, Waker};

/// A notification that wakes all waiting tasks. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Signal(Rc<SignalState>);

#[derive(Debug, Default)]
struct SignalState {
    /// Number of times that the signal has been raised.
    raised: Cell<u64>,
    /// Registered wakers, sorted by waiter number.
    waiting: RefCell<Vec<(u64, Waker)>>,
    next_waiter_number: Cell<u64>,
}

/// A registration that removes its waker on drop, because a leftover waker would keep its whole task
/// allocated.
struct Waiter<'a> {
    state: &'a SignalState,
    number: u64,
}

impl Waiter<'_> {
    fn position(&self) -> Result<usize, usize> {
        self.state.waiting.borrow().binary_search_by_key(&self.number, |(number, _)| *number)
    }

    fn register(&self, waker: &Waker) {
        match self.position() {
            Ok(at) => self.state.waiting.borrow_mut()[at].1.clone_from(waker),
            Err(at) => self.state.waiting.borrow_mut().insert(at, (self.number, waker.clone())),
        }
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        if let Ok(at) = self.position() {
            // Drop the waker only after the borrow ends. It may be the last reference to a task that also
            // waits on this signal.
            let _waker = self.state.waiting.borrow_mut().remove(at);
        }
    }
}

impl Signal {
    pub fn new() -> Self {
        Self::default()
    }

    /// Wakes all tasks that are currently waiting.
    pub fn raise(&self) {
        self.0.raised.set(self.0.raised.get() + 1);
        let waiting = self.0.waiting.take();
        for (_, waker) in waiting {
            waker.wake();
        }
    }

    /// Returns how often the signal has been raised. To avoid missing a wakeup, read this before checking the
    /// condition and pass it to [`Signal::wait_after`].
    pub fn count(&self) -> u64 {
        self.0.raised.get()
    }

    /// Waits until the signal has been raised more than `seen` times.
    pub async fn wait_after(&self, seen: u64) {
        let waiter = Waiter {
            state: &self.0,
            number: self.0.next_waiter_number.replace(self.0.next_waiter_number.get() + 1),
        };
        poll_fn(|context| {
            if self.0.raised.get() > seen {
                return Poll::Ready(());
            }
            waiter.register(context.waker());
            Poll::Pending
        })
        .await;
    }

    /// Waits until `ready` returns true, checking again each time the signal is raised.
    pub async fn until(&self, ready: impl Fn() -> bool) {
        loop {
            let seen = self.count();
            if ready() {
                return;
            }
            self.wait_after(seen).await;
        }
    }
}

/// An async mutex for the tasks of one core. They get it in the order in which they asked, so that busy tasks
/// cannot starve one of lower priority.
#[derive(Debug, Clone, Default)]
pub struct LocalMutex(Rc<LockState>);

#[derive(Debug, Default)]
struct LockState {
    /// The ticket of the holder, followed by those of the waiters, in ascending order.
    tickets: RefCell<VecDeque<u64>>,
    next_ticket: Cell<u64>,
    unlocked: Signal,
}

/// Unlocks a [`LocalMutex`] on drop, or gives up the place in its queue.
#[derive(Debug)]
pub struct LocalMutexGuard {
    state: Rc<LockState>,
    ticket: u64,
}

impl LocalMutex {
    pub fn new() -> Self {
        Self::default()
    }

    pub async fn lock(&self) -> LocalMutexGuard {
        let state = &self.0;
        let ticket = state.next_ticket.replace(state.next_ticket.get() + 1);
        state.tickets.borrow_mut().push_back(ticket);
        let guard = LocalMutexGuard { state: Rc::clone(state), ticket };
        state.unlocked.until(|| state.tickets.borrow().front() == Some(&ticket)).await;
        guard
    }
}

impl Drop for LocalMutexGuard {
    fn drop(&mut self) {
        let position = self.state.tickets.borrow().partition_point(|ticket| *ticket < self.ticket);
        self.state.tickets.borrow_mut().remove(position);
        if position == 0 {
            self.state.unlocked.raise();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::{block_on, poll_once, zip};

    use super::*;

    #[test]
    fn mutex_admits_one_task_at_a_time() {
        let mutex = LocalMutex::new();
        let guard = block_on(mutex.lock());
        let mut second = Box::pin(mutex.lock());
        assert!(block_on(poll_once(&mut second)).is_none());
        drop(guard);
        assert!(block_on(poll_once(&mut second)).is_some());
    }

    #[test]
    fn mutex_goes_to_the_longest_waiter_that_remains() {
        let mutex = LocalMutex::new();
        let guard = block_on(mutex.lock());
        let [mut canceled, mut waiting, mut later] = [(); 3].map(|()| Box::pin(mutex.lock()));
        assert!(block_on(poll_once(zip(&mut canceled, &mut waiting))).is_none());
        drop((guard, canceled));
        assert!(block_on(poll_once(&mut later)).is_none());
        assert!(block_on(poll_once(&mut waiting)).is_some());
        assert!(block_on(poll_once(&mut later)).is_some());
    }

    #[test]
    fn dropped_waiter_unregisters_only_itself() {
        let signal = Signal::new();
        let mut survivor = Box::pin(signal.wait_after(0));
        for _ in 0..3 {
            assert!(block_on(poll_once(zip(signal.wait_after(0), &mut survivor))).is_none());
            assert_eq!(signal.0.waiting.borrow().len(), 1);
        }
        drop(survivor);
        assert!(signal.0.waiting.borrow().is_empty());
    }

    #[test]
    fn a_signal_raised_before_the_wait_is_not_missed() {
        let signal = Signal::new();
        let seen = signal.count();
        signal.raise();
        block_on(signal.wait_after(seen));
        let ready = Cell::new(false);
        block_on(zip(signal.until(|| ready.get()), async {
            ready.set(true);
            signal.raise();
        }));
    }
}
