//! Collects the node-wide values of `/metrics`, without waiting for other nodes.

use tidemark_engine::data::NodeId;

use crate::cluster::handoff::HH_PROCESSOR_STATISTIC;
use crate::cluster::health::faults::{self, Fault};
use crate::cluster::health::kind::Kind;
use crate::cluster::health::majority;
use crate::cores::Cores;
use crate::stats::{NodeStats, PeerStats, Statistic, collect_tagged};

pub(super) async fn collect(cores: &Cores) -> NodeStats {
    let (faults, cluster) = (faults::all(cores).await, cores.cluster_health().await.unwrap_or_default());
    let tagged = collect_tagged(cores).await;
    let samples = cores.history(i64::MAX).await.unwrap_or_default().samples;
    let (meta, progress) = (cores.view().current(), cores.cluster_progress());
    let lags: Vec<_> = progress.lags_ns(cores.next_version().timestamp).collect();
    let peer = |id| PeerStats {
        id,
        is_reachable: progress.is_reachable(id),
        lag_ns: lags.iter().find(|(node, _)| *node == id).map_or(Some(0), |(_, lag_ns)| *lag_ns),
        hints: hint_queue_value(&tagged, id, "queueDepth"),
        hint_bytes: hint_queue_value(&tagged, id, "queueBytes"),
    };
    // This node's own problems count at once, before the next assessment lists them.
    let count = |kind: Kind| {
        let listed = cluster.problems.iter().filter(|problem| kind.matches(problem)).count() as u64;
        listed.max(faults.iter().any(|fault| fault.kind == kind).into())
    };
    NodeStats {
        id: cores.node(),
        is_healthy: !faults.iter().any(Fault::is_unhealthy),
        problems: Kind::ALL
            .iter()
            .map(|kind| ((kind.name(), kind.severity().name()), count(*kind)))
            .collect(),
        leader: majority::live_leader(cores).await,
        peers: meta.nodes.iter().map(|node| node.id).filter(|id| id.0 != cores.node()).map(peer).collect(),
        under_replicated_shards: cluster.under_replicated_shards,
        unavailable_shards: cluster.unavailable_shards,
        unavailable_monitor_shards: cluster.unavailable_monitor_shards,
        moving_shards: cluster.moving_shards,
        // Free disk space is the last column of a sample.
        disk_free_bytes: samples.last().and_then(|(_, values)| values.last()).copied(),
    }
}

/// Returns a field of the statistic of the hint queue for `peer`, or 0 if there is no such queue.
fn hint_queue_value(tagged: &[Statistic], peer: NodeId, field: &str) -> u64 {
    let tag = ("node", peer.to_string());
    let queue = tagged.iter().find(|stats| stats.name == HH_PROCESSOR_STATISTIC && stats.tags.contains(&tag));
    let value = queue.and_then(|queue| queue.values.iter().find(|(name, _)| *name == field));
    value.map_or(0, |(_, value)| *value as u64)
}
