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
    /// The ticket of the holder, followed by those of the waiters, in ascending order. Unlocking wakes only
    /// the next waiter, because waking all would cost the square of their number.
    tickets: RefCell<VecDeque<(u64, Option<Waker>)>>,
    next_ticket: Cell<u64>,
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
        state.tickets.borrow_mut().push_back((ticket, None));
        let guard = LocalMutexGuard { state: Rc::clone(state), ticket };
        poll_fn(|context| match guard.position() {
            0 => Poll::Ready(()),
            position => {
                let _previous = state.tickets.borrow_mut()[position].1.replace(context.waker().clone());
                Poll::Pending
            }
        })
        .await;
        guard
    }
}

impl LocalMutexGuard {
    fn position(&self) -> usize {
        self.state.tickets.borrow().partition_point(|(ticket, _)| *ticket < self.ticket)
    }
}

impl Drop for LocalMutexGuard {
    fn drop(&mut self) {
        let position = self.position();
        // Wakers are used and dropped outside the borrows, because that may drop another waiting task.
        let _own = self.state.tickets.borrow_mut().remove(position);
        let next = self.state.tickets.borrow_mut().front_mut().and_then(|(_, waker)| waker.take());
        if let Some(next) = next {
            next.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, mpsc};
    use std::task::{Context, Wake};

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
    fn unlocking_wakes_only_the_next_waiter() {
        struct Numbered(usize, mpsc::Sender<usize>);
        impl Wake for Numbered {
            fn wake(self: Arc<Self>) {
                self.1.send(self.0).unwrap();
            }
        }
        let (mutex, (sender, woken)) = (LocalMutex::new(), mpsc::channel());
        let guard = block_on(mutex.lock());
        let [first, _second, _third] = [1, 2, 3].map(|number| {
            let waker = Waker::from(Arc::new(Numbered(number, sender.clone())));
            let mut waiter = Box::pin(mutex.lock());
            assert!(waiter.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
            waiter
        });
        drop(guard);
        assert_eq!(Vec::from_iter(woken.try_iter()), [1]);
        drop(first);
        assert_eq!(Vec::from_iter(woken.try_iter()), [2]);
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
