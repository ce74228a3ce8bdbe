//! The timers of one core. Setting or canceling one makes no system call.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::{pending, poll_fn};
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

/// A deadline, and a number that makes the key unique.
type TimerKey = (Instant, u64);

#[derive(Default)]
pub(crate) struct Timers {
    wakers: RefCell<BTreeMap<TimerKey, Waker>>,
    next_id: Cell<u64>,
}

impl Timers {
    /// Waits for `time`, counted from the first poll.
    pub(crate) async fn sleep(&self, time: Duration) {
        let Some(deadline) = Instant::now().checked_add(time) else { return pending().await };
        let key = (deadline, self.next_id.replace(self.next_id.get() + 1));
        let _guard = CancelOnDrop(self, key);
        poll_fn(|cx| {
            if Instant::now() >= deadline {
                return Poll::Ready(());
            }
            let mut wakers = self.wakers.borrow_mut();
            wakers.entry(key).or_insert_with(|| Waker::noop().clone()).clone_from(cx.waker());
            Poll::Pending
        })
        .await;
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.wakers.borrow().first_key_value().map(|((deadline, _), _)| *deadline)
    }

    pub(super) fn wake_expired(&self, now: Instant) {
        let mut wakers = self.wakers.borrow_mut();
        while let Some(timer) = wakers.first_entry().filter(|timer| timer.key().0 <= now) {
            timer.remove().wake();
        }
    }
}

struct CancelOnDrop<'a>(&'a Timers, TimerKey);

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        self.0.wakers.borrow_mut().remove(&self.1);
    }
}
