//! Waits until the target's replicas can take restored points.

use std::time::{Duration, Instant};

use tidemark_cli::errln;
use tidemark_engine::data::NodeId;
use tidemark_meta::admin::node_name;
use tidemark_meta::{BackupPoint, ClusterMeta, ShardGroupInfo};

use crate::Result;
use crate::common::admin_client::AdminClient;

/// How long to wait for all nodes to apply the earlier deletes.
const DELETE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long a restore with several addresses waits for unreachable nodes, and how often it asks.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(30);
const UNREACHABLE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Waits until the reachable replicas have all earlier writes and deletes, which would otherwise be applied
/// to the restored points.
pub(crate) fn wait_for_replicas(target: &AdminClient) -> Result<(ClusterMeta, BackupPoint)> {
    let (point, started) = (wait_for_nodes(target)?, Instant::now());
    loop {
        let meta = target.metadata()?;
        let mut remaining = meta.pending_deletes.iter().flat_map(|delete| &delete.remaining);
        if remaining.all(|node| point.unreachable.contains(node)) || started.elapsed() > DELETE_TIMEOUT {
            return Ok((meta, point));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Returns a backup point. With several addresses, first gives unreachable nodes time to return, because the
/// restore may just have left a node that has only paused.
fn wait_for_nodes(target: &AdminClient) -> Result<BackupPoint> {
    let (mut point, started) = (target.backup_point()?, Instant::now());
    if target.connection.node_count() > 1
        && let Some(node) = point.unreachable.first()
    {
        let node = node_name(&target.metadata()?, *node);
        errln!("note: node {node} is unreachable; waiting up to {} s", UNREACHABLE_TIMEOUT.as_secs());
        while !point.unreachable.is_empty() && started.elapsed() < UNREACHABLE_TIMEOUT {
            std::thread::sleep(UNREACHABLE_POLL_INTERVAL);
            point = target.backup_point()?;
        }
    }
    Ok(point)
}

/// Returns why a shard group cannot be restored on all of its replicas now.
pub(crate) fn obstacle(group: &ShardGroupInfo, meta: &ClusterMeta, unreachable: &[NodeId]) -> Option<String> {
    let mut owners = group.shards.iter().flat_map(|shard| &shard.owners).map(|owner| owner.node);
    owners.find_map(|node| {
        let mut deletes = meta.pending_deletes.iter().filter(|delete| delete.remaining.contains(&node));
        if unreachable.contains(&node) {
            Some(format!(
                "node {} has a replica and is unreachable; start it or remove it from the cluster",
                node_name(meta, node)
            ))
        } else if deletes.any(|delete| delete.target.groups(meta).any(|(_, it)| it.id == group.id)) {
            Some(format!("node {} has not yet applied a delete", node_name(meta, node)))
        } else {
            None
        }
    })
}
