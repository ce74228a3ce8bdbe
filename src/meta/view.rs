//! A core's read-only view of the cluster metadata.
//!
//! Each core has one view. The metadata is immutable and shared, and an update replaces it entirely. A
//! command is acknowledged only after every core of the node has installed its result, so a client sees the
//! effect on every connection.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use tidemark_engine::task::notify::Signal;

use super::data::ClusterMeta;

/// A handle to a core's current metadata. It is cheap to clone within that core.
#[derive(Clone, Default)]
pub struct View {
    data: Rc<RefCell<Arc<ClusterMeta>>>,
    installed: Signal,
}

impl View {
    pub fn new(data: Arc<ClusterMeta>) -> Self {
        Self { data: Rc::new(RefCell::new(data)), installed: Signal::new() }
    }

    /// Returns the current metadata. Hold it for no longer than one request.
    #[inline]
    pub fn current(&self) -> Arc<ClusterMeta> {
        self.data.borrow().clone()
    }

    /// Installs `meta` unless it is older than the current metadata.
    pub fn install(&self, data: Arc<ClusterMeta>) {
        let mut current = self.data.borrow_mut();
        if data.index >= current.index {
            *current = data;
            self.installed.raise();
        }
    }

    /// Waits until the metadata has reached `index`.
    pub async fn wait_for_index(&self, index: u64) {
        self.installed.until(|| self.data.borrow().index >= index).await;
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::{block_on, poll_once};

    use super::*;

    #[test]
    fn older_state_never_replaces_a_newer_one() {
        let view = View::default();
        let at = |index| Arc::new(ClusterMeta { index, ..ClusterMeta::default() });
        view.install(at(3));
        view.install(at(2));
        assert_eq!(view.current().index, 3);
        view.install(at(4));
        assert_eq!(view.current().index, 4);
    }

    #[test]
    fn waiter_wakes_when_its_index_is_reached() {
        let view = View::default();
        let at = |index| Arc::new(ClusterMeta { index, ..ClusterMeta::default() });
        let mut waiting = Box::pin(view.wait_for_index(3));
        assert!(block_on(poll_once(&mut waiting)).is_none());
        view.install(at(2));
        assert!(block_on(poll_once(&mut waiting)).is_none());
        view.install(at(5));
        block_on(waiting);
    }
}
