//! Holds back a node's other writers while an urgent operation takes space from the reserve.
//!
//! A file system gives released space to the first writer. The holder of the gate never waits for other
//! writers, so there is no deadlock, but an operation that has already started may still take some space.

use flume::{Receiver, Sender};

/// Shared by all cores. It is closed while a [`GateGuard`] exists.
pub(super) struct Gate {
    /// A queue with one message for each guard.
    guards: (Sender<()>, Receiver<()>),
    /// A queue with one sender for each waiting operation. Dropping the sender wakes it.
    waiters: (Sender<Sender<()>>, Receiver<Sender<()>>),
}

pub(super) struct GateGuard<'a>(&'a Gate);

impl Default for Gate {
    fn default() -> Self {
        Self { guards: flume::unbounded(), waiters: flume::unbounded() }
    }
}

impl Gate {
    pub(super) fn close(&self) -> GateGuard<'_> {
        let _ = self.guards.0.send(());
        GateGuard(self)
    }

    pub(super) fn is_closed(&self) -> bool {
        !self.guards.1.is_empty()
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
        let _ = self.0.guards.1.try_recv();
        if !self.0.is_closed() {
            drop(self.0.waiters.1.drain());
        }
    }
}
