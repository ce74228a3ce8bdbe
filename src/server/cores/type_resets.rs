//! Detects that the data directory lacks a *type reset*, a delete that frees field types, although this node
//! once applied it.
//!
//! Repair deletes the rows again but not the types, and may not report a rollback at all. The node therefore
//! records the timestamp of its newest reset as the name of an empty directory, and the metadata records it
//! when the delete is acknowledged. A failure to record it causes only a needless check of the types.

use tidemark_engine::Result;
use tidemark_engine::data::{NodeId, ShardGroupId, Version};
use tidemark_engine::disk::{Claim, Disk};
use tidemark_meta::{Command, LossCause};

use super::{CoreRequest, Cores};

const DIR: &str = "type-reset";

/// Returns the recorded timestamps. There are several only after an interrupted [`save`].
async fn list<D: Disk>(disk: &D) -> Result<Vec<u64>> {
    Ok(disk.list(DIR).await?.iter().filter_map(|entry| entry.name.parse().ok()).collect())
}

/// Runs on core 0 before the node serves.
pub(super) async fn load<D: Disk>(cores: &Cores, disk: &D) -> Result<()> {
    cores.raise_last_type_reset(list(disk).await?.into_iter().max().unwrap_or(0));
    Ok(())
}

/// Runs on core 0.
pub(super) async fn save<D: Disk>(cores: &Cores, disk: &D, timestamp: u64) -> Result<()> {
    cores.raise_last_type_reset(timestamp);
    disk.with_claim(Some(Claim::NodeState)).create_dir_all(&format!("{DIR}/{timestamp}")).await?;
    for older in list(disk).await?.into_iter().filter(|other| *other < timestamp) {
        // A concurrent call may have removed it.
        let _ = disk.remove_dir(&format!("{DIR}/{older}")).await;
    }
    Ok(())
}

impl Cores {
    /// Returns whether a rollback may have brought freed types of `group` back on this node.
    pub(crate) fn has_unconfirmed_types(&self, group: ShardGroupId) -> bool {
        self.lost_type_reset().is_some()
            || self.view().current().has_unconfirmed_types(NodeId(self.node()), group)
    }

    /// Records that this node has applied the delete with this version, if it is a type reset.
    pub(crate) async fn record_type_reset(&self, version: Version) {
        // Metadata that lists the delete also has the earlier resets, whose loss this one must not hide.
        let meta = self.view().current();
        let delete = meta.pending_deletes.iter().find(|delete| delete.version == version);
        if delete.is_some_and(|it| meta.tracks_type_reset(it)) && self.lost_type_reset().is_none() {
            self.save_type_reset(version.timestamp).await;
        }
    }

    /// If a type reset was lost, marks this node's types as unconfirmed in the metadata.
    pub(crate) async fn report_lost_type_reset(&self) {
        let Some(timestamp) = self.lost_type_reset() else { return };
        let (node, now) = (NodeId(self.node()), self.runtime().wall_ns());
        // There is no evidence of lost rows, so the report lists no shards.
        let report = Command::ReportLoss { node, cause: LossCause::RolledBack, shards: Vec::new(), now };
        if self.propose(report).await.is_ok() {
            tracing::warn!("the data directory has no record of an applied delete; checking the field types");
            self.save_type_reset(timestamp).await;
        }
    }

    fn lost_type_reset(&self) -> Option<u64> {
        let expected = self.view().current().last_type_reset(NodeId(self.node()));
        (self.last_type_reset() < expected).then_some(expected)
    }

    async fn save_type_reset(&self, timestamp: u64) {
        if let Err(error) = self.execute(0, CoreRequest::SaveTypeReset(timestamp)).await {
            tracing::warn!(%error, "failed to record a delete; the next startup checks the field types");
        }
    }
}
