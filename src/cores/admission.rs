//! Whether this node may serve clients, given the state of its cluster metadata.
//!
//! A node is *fenced* once its metadata can never be updated again. It then refuses statements, writes and
//! logins until it restarts, and keeps its files.

use std::sync::OnceLock;

use super::Cores;

/// The node-wide state that decides whether requests are admitted. All cores share it.
#[derive(Default)]
pub(super) struct Admission {
    fence_reason: OnceLock<String>,
}

impl Cores {
    /// Fences this node. Clients receive `reason` as the error. Only the first call has an effect.
    pub(crate) fn fence(&self, reason: String) {
        if self.admission().fence_reason.set(reason.clone()).is_ok() {
            tracing::error!(reason, "this node has stopped serving clients");
        }
    }

    /// Fences this node because its removal from the cluster has been committed.
    pub(crate) fn fence_as_removed(&self) {
        self.fence("this node was removed from the cluster; send requests to another node".to_owned());
    }

    /// Returns why this node is fenced, or `None` if it is not.
    pub(crate) fn fence_reason(&self) -> Option<&str> {
        self.admission().fence_reason.get().map(String::as_str)
    }
}
