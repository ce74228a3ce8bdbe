use std::sync::Arc;

use tidemark_engine::data::{DatabaseId, NodeId, RetentionPolicyId, ShardGroupId, ShardId, Version};
use tidemark_meta::OwnerState::{self, Joining, Leaving, Serving};
use tidemark_meta::{
    ClusterMeta, DatabaseInfo, NodeInfo, RetentionPolicyInfo, ShardGroupInfo, ShardInfo, ShardOwner,
};

use super::majority::{OUTAGE_MIN_NS, is_isolated};
use super::moves;
use crate::cores::ClusterProgress;

fn cluster(nodes: u64, meta_nodes: u64) -> ClusterMeta {
    let node = |id| NodeInfo {
        id: NodeId(id),
        http_address: String::new(),
        tcp_address: String::new(),
        is_meta: id <= meta_nodes,
        is_data: true,
        cores: 1,
    };
    ClusterMeta { nodes: (1..=nodes).map(node).collect(), ..ClusterMeta::default() }
}

/// Returns three nodes with one shard, whose owners are the nodes from 1 on.
fn with_shard(index: u64, replica_n: u32, states: &[OwnerState]) -> ClusterMeta {
    let owners = states.iter().zip(1..).map(|(&state, id)| ShardOwner { node: NodeId(id), slot: 0, state });
    let group = ShardGroupInfo {
        id: ShardGroupId(1),
        start: 0,
        end: 1,
        deleted_at: None,
        type_authority: NodeId(1),
        shards: vec![ShardInfo { id: ShardId(1), epoch: index, owners: owners.collect() }],
        last_delete: Version::default(),
        fingerprint: 0,
    };
    let policy = RetentionPolicyInfo {
        id: RetentionPolicyId(1),
        name: "autogen".to_owned(),
        duration: 0,
        shard_group_duration: 1,
        replica_n,
        shard_groups: [Arc::new(group)].into_iter().collect(),
        subscriptions: Vec::new(),
        durable_subscriptions: Vec::new(),
        bucket: Default::default(),
        write_limits: Default::default(),
    };
    let database = DatabaseInfo {
        id: DatabaseId(1),
        name: "db".to_owned(),
        default_retention_policy: policy.name.clone(),
        retention_policies: vec![Arc::new(policy)],
        continuous_queries: Vec::new(),
        series_limit: Default::default(),
    };
    ClusterMeta { index, databases: vec![Arc::new(database)], ..cluster(3, 3) }
}

/// Returns the progress when `nodes` have been unreachable since time 0.
fn down(nodes: &[u64]) -> ClusterProgress {
    let unreachable = nodes.iter().map(|node| (NodeId(*node), 0)).collect();
    ClusterProgress { unreachable, ..ClusterProgress::default() }
}

#[test]
fn node_is_isolated_only_if_another_may_serve_better() {
    let without_lease = |meta, nodes: &[u64]| is_isolated(&meta, &down(nodes), false, OUTAGE_MIN_NS);
    assert!(without_lease(cluster(3, 3), &[1, 2]));
    assert!(without_lease(cluster(3, 3), &[1]), "cut off from the leader only");
    assert!(without_lease(cluster(4, 1), &[1, 2, 3]));
    assert!(!without_lease(cluster(3, 3), &[]), "a slow election");
    assert!(!without_lease(cluster(2, 2), &[1]), "the voter of two nodes is down");
    assert!(!without_lease(cluster(4, 1), &[1]), "the only meta node is down");
    assert!(!is_isolated(&cluster(5, 5), &down(&[1, 2]), true, OUTAGE_MIN_NS), "part of the majority");
    assert!(!is_isolated(&cluster(3, 3), &down(&[1, 2]), false, OUTAGE_MIN_NS - 1), "a short outage");
}

#[test]
fn moves_are_the_ownership_changes_of_one_node() {
    let moves = |old: &[OwnerState], new: &[OwnerState]| {
        let (old, new) = (with_shard(1, 1, old), with_shard(2, 1, new));
        moves::between(&old, &new, NodeId(2)).iter().map(|change| change.state).collect::<Vec<_>>()
    };
    assert_eq!(moves(&[Serving], &[Leaving, Joining]), [Some(Joining)]);
    assert_eq!(moves(&[Leaving, Joining], &[Leaving, Serving]), [Some(Serving)]);
    assert_eq!(moves(&[Serving, Leaving], &[Serving]), [None]);
    assert_eq!(moves(&[Serving, Serving], &[Leaving, Serving, Joining]), []);
    assert!(
        moves::between(&cluster(3, 3), &with_shard(1, 1, &[Serving]), NodeId(1)).is_empty(),
        "a new shard"
    );
}
