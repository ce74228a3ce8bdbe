//! Limits the references that a future holds to its task's waker.
//!
//! glommio counts those references in an `i16`, and aborts if it overflows. They accumulate in three ways:
//! 1. Its file operations and blocking calls store another clone at every poll, until they complete.
//! 2. A task that waits for many things at once has a clone in each of them.
//! 3. Each wakeup from another thread queues a clone until the core polls for events.
//!
//! The disk wraps every operation in [`relayed`] to prevent the first, and the runtime wraps every task to
//! prevent the others.

use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Wake, Waker};

/// The most wakeups that are forwarded between two polls. One would do, except that repeating a wakeup ends
/// the sleep of an executor that has missed it.
const WAKEUPS_MAX: usize = i16::MAX as usize / 4;

/// Gives `future` a waker of its own, whose clones share one reference to the task's waker. The future is
/// polled again only after it was woken or has moved to another task.
pub fn relayed<F: Future>(future: F) -> impl Future<Output = F::Output> {
    Relayed { future, relay: Weak::new() }
}

struct Relayed<F> {
    future: F,
    /// Weak, because a task that holds its own waker is never dropped.
    relay: Weak<Relay>,
}

impl<F: Future> Future for Relayed<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        // SAFETY: `future` is never moved, and `Self` implements neither `Drop` nor `Unpin` by hand.
        let (future, relay) = unsafe {
            let Self { future, relay } = self.get_unchecked_mut();
            (Pin::new_unchecked(future), relay)
        };
        match waker_if_due(relay, cx.waker()) {
            Some(waker) => future.poll(&mut Context::from_waker(&waker)),
            None => Poll::Pending,
        }
    }
}

/// Returns the waker to poll with, or `None` if the future is still waiting to wake `task`.
fn waker_if_due(current: &mut Weak<Relay>, task: &Waker) -> Option<Waker> {
    // `will_wake` may return false for clones of one waker.
    if let Some(relay) = current.upgrade().filter(|relay| relay.task.data() == task.data()) {
        return (relay.wakeups.swap(0, Ordering::Acquire) > 0).then(|| relay.into());
    }
    let relay = Arc::new(Relay { task: task.clone(), wakeups: AtomicUsize::new(0) });
    *current = Arc::downgrade(&relay);
    Some(relay.into())
}

struct Relay {
    task: Waker,
    /// The number of wakeups since the last poll.
    wakeups: AtomicUsize,
}

impl Wake for Relay {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.wakeups.fetch_add(1, Ordering::Release) < WAKEUPS_MAX {
            self.task.wake_by_ref();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::future::poll_fn;
    use std::pin::pin;

    use super::*;

    #[test]
    fn future_is_polled_only_after_a_wakeup_or_a_move() {
        let stored = RefCell::new(Vec::new());
        let mut future = pin!(relayed(poll_fn(|cx| {
            stored.borrow_mut().push(cx.waker().clone());
            Poll::<()>::Pending
        })));
        let mut check = |task: &Arc<Relay>, expected_polls: usize| {
            assert!(future.as_mut().poll(&mut Context::from_waker(&Arc::clone(task).into())).is_pending());
            assert_eq!((stored.borrow().len(), Arc::strong_count(task)), (expected_polls, 2));
        };
        let [first, second] =
            [(); 2].map(|()| Arc::new(Relay { task: Waker::noop().clone(), wakeups: AtomicUsize::new(0) }));
        check(&first, 1);
        check(&first, 1);
        stored.borrow()[0].wake_by_ref();
        check(&first, 2);
        check(&first, 2);
        check(&second, 3);
        stored.take().into_iter().for_each(Waker::wake);
        assert_eq!((second.wakeups.load(Ordering::Relaxed), Arc::strong_count(&second)), (1, 1));
    }
}
