//! Cancels the parts of a query that run on other cores, and waits for them to stop.
//!
//! A cancelled query responds only after all its parts have stopped, so a client that retries finds their
//! memory free. Each part has a channel of capacity one. The caller sends on it to cancel, and the worker
//! holds the receiver until it has released all other resources.

use std::cell::RefCell;
use std::future::Future;
use std::rc::Rc;

use futures_lite::future::or;

/// The work that a core has cancelled and that may still be running. Cheap to clone.
#[derive(Clone, Default)]
pub struct Cancelled(Rc<RefCell<Vec<flume::Sender<()>>>>);

/// Creates a cancellation channel. The caller keeps the sender and the worker keeps the receiver.
pub fn part() -> (flume::Sender<()>, flume::Receiver<()>) {
    flume::bounded(1)
}

/// Runs `work` until it completes or is cancelled.
pub async fn until_cancelled(work: impl Future<Output = ()>, cancel: flume::Receiver<()>) {
    let told = async {
        let _ = cancel.recv_async().await;
    };
    or(work, told).await;
    // Drop the receiver last, because the caller takes that as proof that the work has released its
    // resources.
    drop(cancel);
}

impl Cancelled {
    /// Cancels a part and tracks it until it stops. Only the cancellation sender is retained, not the part's
    /// results.
    pub fn add(&self, end: &flume::Sender<()>) {
        let _ = end.try_send(());
        let mut parts = self.0.borrow_mut();
        // Prune here, because nothing waits for the parts of a disconnected client. Prune only at capacity,
        // because a query may cancel thousands of parts at once.
        if parts.len() == parts.capacity() {
            parts.retain(|part| !part.is_disconnected());
        }
        parts.push(end.clone());
    }

    /// Waits until all work cancelled so far has stopped.
    pub async fn are_over(&self) {
        let parts = self.0.borrow().clone();
        for part in parts {
            // Once the channel is full, the send blocks until the receiver is dropped.
            while part.send_async(()).await.is_ok() {}
        }
        let mut parts = self.0.borrow_mut();
        parts.retain(|part| !part.is_disconnected());
        parts.shrink_to(16);
    }

    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        self.0.borrow().is_empty()
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_lite::future::{block_on, poll_once, yield_now, zip};

    use super::*;

    /// Represents memory that the work holds. Clears the flag on drop.
    struct Held<'a>(&'a Cell<bool>);

    impl Drop for Held<'_> {
        fn drop(&mut self) {
            self.0.set(false);
        }
    }

    #[test]
    fn who_waits_for_the_end_of_a_part_is_woken_by_it() {
        let cancelled = Cancelled::default();
        let (end, cancel) = part();
        cancelled.add(&end);
        let work = async {
            let _ = cancel.recv_async().await;
            yield_now().await;
            drop(cancel);
        };
        block_on(zip(cancelled.are_over(), work));
    }

    #[test]
    fn work_that_is_given_up_ends_where_it_next_gives_way_and_is_over_when_it_holds_nothing() {
        let cancelled = Cancelled::default();
        let (end, cancel) = part();
        let is_held = Cell::new(true);
        let held = Held(&is_held);
        let work = async move {
            let _held = held;
            loop {
                yield_now().await;
            }
        };
        let mut working = Box::pin(until_cancelled(work, cancel));
        assert!(block_on(poll_once(&mut working)).is_none());
        cancelled.add(&end);
        assert!(block_on(poll_once(cancelled.are_over())).is_none() && is_held.get());
        let waiting = async {
            cancelled.are_over().await;
            assert!(!is_held.get(), "the work's memory must be free");
        };
        block_on(zip(waiting, working));
        assert!(cancelled.is_empty());
    }

    #[test]
    fn work_that_is_done_is_over_by_itself() {
        let (end, cancel) = part();
        block_on(until_cancelled(async {}, cancel));
        assert!(end.is_disconnected());
    }
}
