//! The metrics that describe the whole node and its view of the cluster.

use tidemark_engine::data::NodeId;

use super::metrics::{Labels, Metric};

/// A snapshot of the node's state.
#[derive(Default)]
pub(crate) struct NodeStats {
    pub id: u64,
    pub is_healthy: bool,
    /// The number of problems of each kind and severity.
    pub problems: Vec<((&'static str, &'static str), u64)>,
    pub leader: Option<NodeId>,
    pub peers: Vec<PeerStats>,
    pub under_replicated_shards: u64,
    pub unavailable_shards: u64,
    pub unavailable_monitor_shards: u64,
    pub moving_shards: u64,
    /// `None` until it is first sampled.
    pub disk_free_bytes: Option<u64>,
}

pub(crate) struct PeerStats {
    pub id: NodeId,
    pub is_reachable: bool,
    /// `None` if the peer lacks writes of unknown age.
    pub lag_ns: Option<u64>,
    pub hints: u64,
    pub hint_bytes: u64,
}

impl NodeStats {
    pub(super) fn metrics(&self) -> Vec<Metric> {
        let metric = |name: &str, help: &str, labels, values| Metric {
            labels,
            ..Metric::new(format!("tidemark_{name}"), help, values)
        };
        let gauge = |name, help, value: u64| metric(name, help, Labels::None, vec![value]);
        let per_peer = |name, help, value: fn(&PeerStats) -> Option<u64>| {
            let (ids, values) = self.peers.iter().filter_map(|peer| Some((peer.id, value(peer)?))).unzip();
            metric(name, help, Labels::Peer(ids), values)
        };
        let leader = self.leader.map_or(0, |node| node.0);
        let (kinds, counts) = self.problems.iter().copied().unzip();
        vec![
            metric(
                "problems",
                "entries in SHOW PROBLEMS, for the whole cluster",
                Labels::Problem(kinds),
                counts,
            ),
            gauge("node_id", "this node's id in SHOW SERVERS", self.id),
            gauge("healthy", "1 if /health passes, otherwise 0", self.is_healthy.into()),
            gauge("meta_leader_id", "id of the Raft leader, or 0 if this node reaches none", leader),
            gauge("meta_is_leader", "1 if this node is the leader, otherwise 0", (leader == self.id).into()),
            gauge("peers", "other nodes in the cluster", self.peers.len() as u64),
            per_peer("peer_up", "1 if the peer is reachable, otherwise 0", |peer| {
                Some(peer.is_reachable.into())
            }),
            per_peer(
                "peer_lag_seconds",
                "age of the oldest write that the peer is known to lack, or 0; absent if the age is unknown",
                |peer| peer.lag_ns,
            ),
            per_peer("peer_hints", "hints queued for the peer", |peer| Some(peer.hints)),
            per_peer("peer_hint_bytes", "bytes of hints queued for the peer", |peer| Some(peer.hint_bytes)),
            gauge(
                "under_replicated_shards",
                "shards with fewer current replicas than min(replication factor, data nodes that stay)",
                self.under_replicated_shards,
            ),
            gauge(
                "unavailable_shards",
                "shards without a reachable serving replica",
                self.unavailable_shards,
            ),
            gauge(
                "unavailable_monitor_shards",
                "unavailable shards that belong to the self-monitoring database",
                self.unavailable_monitor_shards,
            ),
            gauge(
                "moving_shards",
                "shards with a replica that is being added or removed",
                self.moving_shards,
            ),
            metric(
                "disk_free_bytes",
                "free bytes on the data directory's file system, sampled every 10 seconds",
                Labels::None,
                self.disk_free_bytes.into_iter().collect(),
            ),
        ]
    }
}
