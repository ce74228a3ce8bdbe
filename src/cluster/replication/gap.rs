//! Gaps: ranges of writes that a replica is missing and must fetch from the shard's other replicas.
//!
//! Gaps arise when hints are dropped, a node is removed or a shard gets a new owner. `handoff::gaps` stores
//! and repairs them.

use std::rc::Rc;

use tidemark_engine::binary_struct;
use tidemark_engine::model::{NodeId, ShardGroupId, ShardId};
use tidemark_runtime::LocalFuture;

/// The value in [`LocalGap::progress`] for an owner from which everything has been fetched.
pub(crate) const EXHAUSTED: u64 = u64::MAX;

/// The value of [`Gap::until`] when the end of the gap is not known yet. This happens for a new shard owner
/// while some node does not know about it, because that node still sends it no writes.
pub(crate) const OPEN_ENDED: u64 = u64::MAX;

/// A range of writes to a shard that a node is missing and for which no hints exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Gap {
    pub shard: ShardId,
    pub group: ShardGroupId,
    /// The inclusive range of the writes' hybrid logical clock (HLC) timestamps, not of point times. `until`
    /// may be [`OPEN_ENDED`].
    pub since: u64,
    pub until: u64,
}

binary_struct!(Gap { shard, group, since, until });

impl Gap {
    /// Returns the smallest gap that covers both.
    pub(crate) fn merge(self, other: Self) -> Self {
        Self { since: self.since.min(other.since), until: self.until.max(other.until), ..self }
    }
}

/// A callback that durably records writes that a node is missing.
pub type GapRecorder = Rc<dyn Fn(NodeId, Vec<Gap>) -> LocalFuture<tidemark_engine::Result<()>>>;

/// A gap in one of this node's replicas, with its repair progress.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct LocalGap {
    pub gap: Gap,
    /// The owners fetched from so far, each with the timestamp at which the next fetch starts, or
    /// [`EXHAUSTED`].
    pub progress: Vec<(NodeId, u64)>,
}

binary_struct!(LocalGap { gap, progress });

impl LocalGap {
    pub(crate) fn progress_of(&self, node: NodeId) -> Option<u64> {
        self.progress.iter().find(|(existing, _)| *existing == node).map(|(_, timestamp)| *timestamp)
    }

    /// Returns the HLC timestamp from which data files must keep each row's write version. The repair needs
    /// the versions to decide whether a fetched row or a local row is newer.
    pub(crate) fn retain_versions_since(&self) -> u64 {
        self.progress
            .iter()
            .map(|(_, timestamp)| *timestamp)
            .filter(|timestamp| *timestamp < EXHAUSTED)
            .fold(self.gap.since, u64::min)
    }
}
