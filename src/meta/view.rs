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
use super::feature::Feature;

/// A handle to a core's current metadata. It is cheap to clone within that core.
#[derive(Clone, Default)]
pub struct View {
    meta: Rc<RefCell<Arc<ClusterMeta>>>,
    has_imported_buckets: Rc<Cell<bool>>,
    last_forced_removal: Rc<Cell<u64>>,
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

    /// Returns the index of the last removal of a node that may still have held a lease, or 0. It never
    /// decreases. During an upgrade, the metadata cannot record it, so every removal seen here counts.
    pub fn last_forced_removal(&self) -> u64 {
        self.last_forced_removal.get()
    }

    /// Installs `meta` unless it is older than the current metadata.
    pub fn install(&self, meta: Arc<ClusterMeta>) {
        let mut current = self.meta.borrow_mut();
        if meta.index >= current.index {
            self.has_imported_buckets.set(meta.imported_buckets().next().is_some());
            let is_unrecorded = !current.supports(Feature::ForcedRemovals)
                && current.nodes.iter().any(|node| meta.node(node.id).is_none());
            let removal = if is_unrecorded { meta.index } else { meta.last_forced_removal };
            self.last_forced_removal.set(self.last_forced_removal().max(removal));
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
    fn removal_during_an_upgrade_counts_as_forced() {
        let node = crate::NodeInfo {
            id: tidemark_engine::data::NodeId(2),
            http_address: String::new(),
            tcp_address: String::new(),
            is_meta: true,
            is_data: true,
            cores: 1,
        };
        for (feature_level, expected) in [(5, 8), (6, 0)] {
            let meta_at =
                |index, nodes| ClusterMeta { index, nodes, feature_level, ..ClusterMeta::default() };
            let view = View::new(Arc::new(meta_at(7, vec![node.clone()])));
            view.install(Arc::new(meta_at(8, Vec::new())));
            view.install(Arc::new(meta_at(9, Vec::new())));
            assert_eq!(view.last_forced_removal(), expected);
        }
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
