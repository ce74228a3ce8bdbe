//! A core's read-only view of the cluster metadata.
//!
//! Each core has one view. The metadata is immutable and shared, and an update replaces it entirely. A
//! command is acknowledged only after every core of the node has installed its result, so a client sees the
//! effect on every connection.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use tidemark_engine::task::notify::Signal;

use super::data::ClusterMeta;

/// A handle to a core's current metadata. It is cheap to clone within that core.
#[derive(Clone, Default)]
pub struct View {
    meta: Rc<RefCell<Arc<ClusterMeta>>>,
    has_imported_buckets: Rc<Cell<bool>>,
    installed: Signal,
}

impl View {
    pub fn new(meta: Arc<ClusterMeta>) -> Self {
        let view = Self::default();
        view.install(meta);
        view
    }

    /// Returns the current metadata. Hold it for no longer than one request.
    #[inline]
    pub fn current(&self) -> Arc<ClusterMeta> {
        self.meta.borrow().clone()
    }

    /// Returns whether the current metadata has imported buckets. If not, writes skip the search for one.
    #[inline]
    pub fn has_imported_buckets(&self) -> bool {
        self.has_imported_buckets.get()
    }

    /// Installs `meta` unless it is older than the current metadata.
    pub fn install(&self, meta: Arc<ClusterMeta>) {
        let mut current = self.meta.borrow_mut();
        if meta.index >= current.index {
            self.has_imported_buckets.set(meta.imported_buckets().next().is_some());
            *current = meta;
            self.installed.raise();
        }
    }

    /// Waits until the metadata has reached `index`.
    pub async fn wait_for_index(&self, index: u64) {
        self.installed.until(|| self.meta.borrow().index >= index).await;
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::{block_on, poll_once};

    use super::*;

    #[test]
    fn older_state_never_replaces_a_newer_one() {
        let view = View::default();
        let meta_at = |index| Arc::new(ClusterMeta { index, ..ClusterMeta::default() });
        view.install(meta_at(3));
        view.install(meta_at(2));
        assert_eq!(view.current().index, 3);
        view.install(meta_at(4));
        assert_eq!(view.current().index, 4);
    }

    #[test]
    fn waiter_wakes_when_its_index_is_reached() {
        let view = View::default();
        let meta_at = |index| Arc::new(ClusterMeta { index, ..ClusterMeta::default() });
        let mut waiting = Box::pin(view.wait_for_index(3));
        assert!(block_on(poll_once(&mut waiting)).is_none());
        view.install(meta_at(2));
        assert!(block_on(poll_once(&mut waiting)).is_none());
        view.install(meta_at(5));
        block_on(waiting);
    }
}
