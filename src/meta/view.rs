//! A core's read-only view of the cluster metadata.
//!
//! Each core has one view. The metadata is immutable and shared, and an update replaces it entirely. A
//! command is acknowledged only after every core of the node has installed its result, so a client sees the
//! effect on every connection.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use tidemark_engine::task::notify::Signal;

use super::data::Data;

/// A handle to a core's current metadata. It is cheap to clone within that core.
#[derive(Clone, Default)]
pub struct View {
    data: Rc<RefCell<Arc<Data>>>,
    installed: Signal,
}

impl View {
    pub fn new(data: Arc<Data>) -> Self {
        Self { data: Rc::new(RefCell::new(data)), installed: Signal::new() }
    }

    /// Returns the current metadata. Hold it for no longer than one request.
    pub fn current(&self) -> Arc<Data> {
        self.data.borrow().clone()
    }

    /// Installs `data` unless it is older than the current metadata.
    pub fn install(&self, data: Arc<Data>) {
        let mut current = self.data.borrow_mut();
        if data.index >= current.index {
            *current = data;
            self.installed.raise();
        }
    }

    /// Waits until the metadata has reached `index`.
    pub async fn reached(&self, index: u64) {
        self.installed.until(|| self.data.borrow().index >= index).await;
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::{block_on, poll_once};

    use super::*;

    #[test]
    fn an_older_state_never_replaces_a_newer_one() {
        let view = View::default();
        let at = |index| Arc::new(Data { index, ..Data::default() });
        view.install(at(3));
        view.install(at(2));
        assert_eq!(view.current().index, 3);
        view.install(at(4));
        assert_eq!(view.current().index, 4);
    }

    #[test]
    fn who_waits_for_an_index_is_woken_by_the_first_state_that_has_it() {
        let view = View::default();
        let at = |index| Arc::new(Data { index, ..Data::default() });
        let mut waiting = Box::pin(view.reached(3));
        assert!(block_on(poll_once(&mut waiting)).is_none());
        view.install(at(2));
        assert!(block_on(poll_once(&mut waiting)).is_none());
        view.install(at(5));
        block_on(waiting);
    }
}
