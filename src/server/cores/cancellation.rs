//! Cancels the subtasks of a query that run on other cores, and waits for them to stop.
//!
//! A cancelled query responds only after all its subtasks have stopped, so their memory is free by the time
//! the client retries. Each subtask has a channel of capacity one. The caller sends on it to cancel, and the
//! subtask holds the receiver until it has released all other resources.

use std::cell::RefCell;
use std::future::Future;
use std::rc::Rc;

use futures_lite::future::or;

/// The work that a core has cancelled and that may still be running. Cheap to clone.
#[derive(Clone, Default)]
pub struct CancelledWork(Rc<RefCell<Vec<flume::Sender<()>>>>);

/// Creates a cancellation channel. The caller keeps the sender and the worker keeps the receiver.
pub(crate) fn cancel_channel() -> (flume::Sender<()>, flume::Receiver<()>) {
    flume::bounded(1)
}

/// Runs `work` until it completes or is cancelled.
pub(crate) async fn until_cancelled(work: impl Future<Output = ()>, cancel: flume::Receiver<()>) {
    let cancellation = async {
        let _ = cancel.recv_async().await;
    };
    or(work, cancellation).await;
    // Drop the receiver last, because the caller takes that as proof that the work has released its
    // resources.
    drop(cancel);
}

impl CancelledWork {
    /// Cancels a subtask and tracks it until it stops. Only the cancellation sender is retained, not the
    /// subtask's results.
    pub(crate) fn add(&self, cancel_sender: &flume::Sender<()>) {
        let _ = cancel_sender.try_send(());
        let mut subtasks = self.0.borrow_mut();
        // Remove stopped subtasks here, because `wait_stopped` is never called for a disconnected client. Do
        // so only when the vector is full, because a query may cancel thousands of subtasks at once.
        if subtasks.len() == subtasks.capacity() {
            subtasks.retain(|subtask| !subtask.is_disconnected());
        }
        subtasks.push(cancel_sender.clone());
    }

    /// Waits until all work cancelled so far has stopped.
    pub(crate) async fn wait_stopped(&self) {
        let subtasks = self.0.borrow().clone();
        for subtask in subtasks {
            // Once the channel is full, the send blocks until the receiver is dropped.
            while subtask.send_async(()).await.is_ok() {}
        }
        let mut subtasks = self.0.borrow_mut();
        subtasks.retain(|subtask| !subtask.is_disconnected());
        subtasks.shrink_to(16);
    }

    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.borrow().is_empty()
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_lite::future::{block_on, poll_once, yield_now, zip};

    use super::*;

    /// Represents memory that the work holds. Clears the flag on drop.
    struct MemoryGuard<'a>(&'a Cell<bool>);

    impl Drop for MemoryGuard<'_> {
        fn drop(&mut self) {
            self.0.set(false);
        }
    }

    #[test]
    fn waiter_wakes_when_cancelled_work_stops() {
        let cancelled = CancelledWork::default();
        let (cancel_sender, cancel) = cancel_channel();
        cancelled.add(&cancel_sender);
        let work = async {
            let _ = cancel.recv_async().await;
            yield_now().await;
            drop(cancel);
        };
        block_on(zip(cancelled.wait_stopped(), work));
    }

    #[test]
    fn cancelled_work_frees_memory_before_waiter_wakes() {
        let cancelled = CancelledWork::default();
        let (cancel_sender, cancel) = cancel_channel();
        let is_held = Cell::new(true);
        let held = MemoryGuard(&is_held);
        let work = async move {
            let _held = held;
            loop {
                yield_now().await;
            }
        };
        let mut working = Box::pin(until_cancelled(work, cancel));
        assert!(block_on(poll_once(&mut working)).is_none());
        cancelled.add(&cancel_sender);
        assert!(block_on(poll_once(cancelled.wait_stopped())).is_none() && is_held.get());
        let waiting = async {
            cancelled.wait_stopped().await;
            assert!(!is_held.get(), "the work's memory must be free");
        };
        block_on(zip(waiting, working));
        assert!(cancelled.is_empty());
    }

    #[test]
    fn completed_work_closes_its_cancel_channel() {
        let (cancel_sender, cancel) = cancel_channel();
        block_on(until_cancelled(async {}, cancel));
        assert!(cancel_sender.is_disconnected());
    }
}
