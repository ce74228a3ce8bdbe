//! Counts the reads that a core serves to other nodes, so that a shutdown can wait for them.

use std::cell::Cell;
use std::rc::Rc;

/// The reads that one core serves to other nodes. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct RemoteReads(Rc<Inner>);

#[derive(Default)]
struct Inner {
    is_closed: Cell<bool>,
    /// Has one reference for each running read, besides this one.
    running: Rc<()>,
}

impl RemoteReads {
    /// Refuses all further reads, so that their coordinators turn to other replicas.
    pub(crate) fn close(&self) {
        self.0.is_closed.set(true);
    }

    pub(crate) fn running(&self) -> usize {
        Rc::strong_count(&self.0.running) - 1
    }

    /// Counts a read as running until the result is dropped. Returns `None` after [`close`](Self::close).
    pub(super) fn begin(&self) -> Option<Rc<()>> {
        (!self.0.is_closed.get()).then(|| Rc::clone(&self.0.running))
    }
}
