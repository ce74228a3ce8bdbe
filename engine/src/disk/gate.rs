//! Holds back a node's other writers while an urgent operation takes space from the reserve.
//!
//! A file system gives released space to the first writer. The holder of the gate never waits for other
//! writers, so there is no deadlock, but an operation that has already started may still take some space.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;

use flume::{Receiver, Sender};

/// Shared by all cores. It is closed while a [`GateGuard`] exists.
pub(super) struct Gate {
    guards: AtomicUsize,
    /// A queue with one sender for each waiting operation. Dropping the sender wakes it.
    waiters: (Sender<Sender<()>>, Receiver<Sender<()>>),
}

pub(super) struct GateGuard<'a>(&'a Gate);

impl Default for Gate {
    fn default() -> Self {
        Self { guards: AtomicUsize::new(0), waiters: flume::unbounded() }
    }
}

impl Gate {
    pub(super) fn close(&self) -> GateGuard<'_> {
        self.guards.fetch_add(1, SeqCst);
        GateGuard(self)
    }

    pub(super) fn is_closed(&self) -> bool {
        self.guards.load(SeqCst) > 0
    }

    pub(super) async fn wait_until_open(&self) {
        while self.is_closed() {
            let (waiter, woken) = flume::bounded(1);
            let _ = self.waiters.0.send(waiter);
            // The last guard may have emptied the queue just before.
            if self.is_closed() {
                let _ = woken.recv_async().await;
            }
        }
    }
}

impl Drop for GateGuard<'_> {
    fn drop(&mut self) {
        if self.0.guards.fetch_sub(1, SeqCst) == 1 {
            drop(self.0.waiters.1.drain());
        }
    }
}
