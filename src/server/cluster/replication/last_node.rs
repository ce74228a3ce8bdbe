//! Keeps row versions on the last node of a cluster until it no longer needs them.
//!
//! A single node stores no versions, so it applies writes and deletes in arrival order. One that has lost its
//! peers may still have hints, missed deletes, and WAL entries that arrived out of order. Without versions,
//! these would undo later changes. A marker in the data directory therefore makes every startup track
//! versions, from when the node first has a peer until all three are gone.

use tidemark_engine::Result;
use tidemark_engine::codec::Format;
use tidemark_engine::data::{NodeId, ShardRef};
use tidemark_engine::disk::Disk;
use tidemark_meta::directory_kind::VERSIONS_MARKER;

use super::status::{StatusRequest, local_status};
use crate::cores::{Cores, FileRequest};

/// Creates and removes the marker. Runs on core 0 until shutdown.
pub(crate) async fn maintain_marker<D: Disk>(cores: Cores, disk: D) {
    loop {
        while !cores.needs_versions() {
            next_metadata(&cores).await;
        }
        cores.set_needs_versions(true);
        while disk.create_dir_all(VERSIONS_MARKER).await.is_err() {
            cores.runtime().housekeeping_tick().await;
        }
        while has_peers(&cores) {
            next_metadata(&cores).await;
        }
        wait_for_late_changes(&cores).await;
        if has_peers(&cores) {
            continue;
        }
        cores.set_needs_versions(false);
        if let Err(error) = flush_and_remove_marker(&cores, &disk).await {
            tracing::warn!(%error, "failed to stop tracking row versions; the next startup tries again");
        }
    }
}

fn has_peers(cores: &Cores) -> bool {
    cores.view().current().nodes.len() > 1
}

async fn next_metadata(cores: &Cores) {
    let next_index = cores.view().current().index + 1;
    cores.view().wait_for_index(next_index).await;
}

/// Waits until the writes, hints and deletes from the time with peers are applied, or until a node joins.
async fn wait_for_late_changes(cores: &Cores) {
    // The other cores install the metadata meanwhile.
    cores.runtime().housekeeping_tick().await;
    let alone_since = cores.next_version().timestamp;
    while !has_peers(cores) {
        let status = local_status(cores, NodeId(cores.node()), &StatusRequest::default()).await;
        if status.is_some_and(|status| status.pending.iter().all(|(_, oldest)| *oldest > alone_since))
            && cores.view().current().pending_deletes.is_empty()
            // Only a status request clears these records, which make queries warn.
            && cores.lagging().cores_with_records().next().is_none()
        {
            return;
        }
        cores.runtime().housekeeping_tick().await;
    }
}

async fn flush_and_remove_marker<D: Disk>(cores: &Cores, disk: &D) -> Result<()> {
    let meta = cores.view().current();
    for (group, shard) in meta.live_shards() {
        let Some(core) = cores.core_of(shard) else { continue };
        let shard = ShardRef { shard: shard.id, group: group.id };
        cores.run_file_request(core, FileRequest::List { shard, format: Format::Extended }).await?;
    }
    if has_peers(cores) { Ok(()) } else { disk.remove_dir(VERSIONS_MARKER).await }
}
