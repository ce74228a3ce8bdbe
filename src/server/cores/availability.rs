//! Whether this node's view of the cluster is recent enough to serve reads without a warning.

use super::{Availability, Cores};

impl Cores {
    /// Returns whether this node's last comparison with its peers is too old to rely on.
    pub(crate) fn is_progress_expired(&self) -> bool {
        let progress = self.cluster_progress();
        progress.valid_until_ns.is_some_and(|until_ns| self.runtime().monotonic_ns() >= until_ns)
            || progress.unconfirmed_index.is_some_and(|index| index < self.view().current().index)
    }

    /// Returns whether this node has recently polled its peers, and has metadata at least as new as theirs.
    pub(crate) fn has_newest_metadata(&self) -> bool {
        let progress = self.cluster_progress();
        progress.valid_until_ns.is_none()
            || !self.is_progress_expired() && self.view().current().index >= progress.newest_index
    }

    /// Returns whether metadata that is read after this call has every acknowledged drop and delete.
    pub(crate) fn has_current_metadata(&self) -> bool {
        self.has_lease() && self.has_newest_metadata()
    }

    pub(crate) fn availability(&self) -> Availability {
        match (self.has_current_metadata(), self.is_stopping()) {
            (false, _) => Availability::Outdated,
            (true, true) => Availability::Stopping,
            (true, false) => Availability::Normal,
        }
    }
}
