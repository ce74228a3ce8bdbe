//! Waits for earlier writes to reach all replicas, so that a delete sees their measurements and fields.
//!
//! A read counts a replica as current although it may lack the writes of the last few seconds.

use std::time::Duration;

use tidemark_engine::data::NodeId;
use tidemark_engine::task::join::join_all;

use crate::cluster::replication::status::{StatusRequest, local_status, peer_status};
use crate::cluster::replication::tracker::VISIBLE_AFTER_NS;
use crate::cores::Cores;
use crate::read::remote::Peers;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns a node that does not respond or still lacks a write that began before this call, if there is one.
pub(super) async fn wait_for_writes(cores: &Cores, peers: &Peers) -> Option<NodeId> {
    let meta = cores.view().current();
    if meta.nodes.len() < 2 {
        return None;
    }
    let lagging =
        join_all(meta.nodes.iter().map(|node| wait_for_sender(cores, peers, node.id)).collect()).await;
    // The writes may have created shard groups.
    cores.catch_up().await;
    lagging.into_iter().flatten().min_by_key(|node| node.0 == cores.node() || peers.is_reachable(*node))
}

/// Like [`wait_for_writes`], for the writes that `sender` coordinates.
async fn wait_for_sender(cores: &Cores, peers: &Peers, sender: NodeId) -> Option<NodeId> {
    let (local_node, request, runtime) = (NodeId(cores.node()), StatusRequest::default(), cores.runtime());
    let is_up = |node| node == local_node || peers.is_reachable(node);
    let (started_ns, mut first_clock) = (runtime.monotonic_ns(), None);
    loop {
        let status = match peers.nodes() {
            _ if sender == local_node => local_status(cores, sender, &request).await,
            Some(nodes) if is_up(sender) => peer_status(cores, &**nodes, sender, &request).await,
            _ => None,
        };
        let Some(mut status) = status else { return Some(sender) };
        let (clock, waited_ns) =
            (*first_clock.get_or_insert(status.clock), runtime.monotonic_ns() - started_ns);
        status.pending.retain(|(node, oldest)| *oldest <= clock && status.members.contains(node));
        // Reads avoid a replica that has lacked a write for longer, so there is no need to wait for it.
        let is_recent = |oldest: u64| clock - oldest < VISIBLE_AFTER_NS.saturating_sub(waited_ns);
        if !status.pending.iter().any(|(node, oldest)| is_up(*node) && is_recent(*oldest)) {
            // A write whose hint was dropped is no longer pending.
            let is_stale = status.health.staleness > 0 || !status.health.stale_shards.is_empty();
            return status.pending.first().map(|(node, _)| *node).or(is_stale.then_some(sender));
        }
        runtime.sleep(POLL_INTERVAL).await;
    }
}
