use std::collections::BTreeSet;

use futures_lite::future::block_on;
use proptest::prelude::*;
use tidemark_engine::data::{NodeId, ShardId};
use tidemark_meta::apply::apply;
use tidemark_meta::{ClusterMeta, Command, LossCause, OwnerState, RetentionPolicyChange, ShardInfo};

use super::plan::{Inputs, Plan, QUEUED_COPIES_MAX};
use super::usage::Usage;
use crate::cores::{ClusterProgress, ReplicaHealth};

const WEEK: i64 = 7 * 86_400 * 1_000_000_000;
const MIB: u64 = 1 << 20;

/// A cluster at time 0, with one live shard group.
struct Cluster {
    meta: ClusterMeta,
    size: fn(ShardId) -> u64,
    down: Vec<NodeId>,
    /// The disk size of the newest node. The others have no limit.
    disk_bytes: u64,
}

impl Cluster {
    fn new(zones: &[&str], replicas: u32, groups: i64) -> Self {
        let size = |shard: ShardId| (1 + shard.0 * 7_919 % 50) * MIB;
        let mut cluster = Self { meta: ClusterMeta::default(), size, down: Vec::new(), disk_bytes: u64::MAX };
        zones.iter().for_each(|zone| cluster.add_node(zone));
        cluster.apply(&Command::CreateDatabase { name: "db".to_owned(), spec: None, autocreate: true });
        cluster.set_replicas(replicas);
        for week in 0..groups {
            cluster.apply(&Command::CreateShardGroup {
                database: "db".to_owned(),
                retention_policy: String::new(),
                timestamp: -week * WEEK,
                shards_per_node: 0,
                unreachable: Vec::new(),
            });
        }
        cluster
    }

    fn apply(&mut self, command: &Command) {
        apply(&mut self.meta, command).expect("failed to apply the command");
    }

    fn add_node(&mut self, zone: &str) {
        let (id, (http_address, tcp_address)) =
            (NodeId(self.meta.nodes.len() as u64 + 1), Default::default());
        self.apply(&Command::SetNode {
            id,
            http_address,
            tcp_address,
            is_meta: true,
            is_data: true,
            cores: 4,
        });
        self.apply(&Command::SetZone { node: id, zone: zone.to_owned() });
    }

    fn set_replicas(&mut self, replicas: u32) {
        let change = RetentionPolicyChange { replica_n: Some(replicas), ..Default::default() };
        let (database, name) = ("db".to_owned(), "autogen".to_owned());
        self.apply(&Command::AlterRetentionPolicy { database, name, change });
    }

    fn usage(&self, node: NodeId) -> Usage {
        let stored = self.meta.shards_on(node).filter(|(.., owner)| owner.state != OwnerState::Joining);
        let shard_bytes = Vec::from_iter(stored.map(|(_, shard, _)| (shard.id, (self.size)(shard.id))));
        let disk_bytes = if node.0 == self.meta.nodes.len() as u64 { self.disk_bytes } else { u64::MAX };
        let free_bytes = disk_bytes - shard_bytes.iter().map(|(_, bytes)| bytes).sum::<u64>();
        Usage { index: self.meta.index, is_writable: true, free_bytes, shard_bytes }
    }

    /// Runs one pass, and returns the number of changes.
    fn pass(&mut self) -> usize {
        let up = || self.meta.nodes.iter().map(|node| node.id).filter(|node| !self.down.contains(node));
        let health = ReplicaHealth { absent: self.down.clone(), ..Default::default() };
        let health = up().map(|node| (node, health.clone())).collect();
        let progress = ClusterProgress { steady: up().collect(), health, ..Default::default() };
        let usage = up().map(|node| (node, self.usage(node))).collect();
        let inputs =
            Inputs { meta: &self.meta, progress: &progress, usage, failed: self.down.clone(), now: 0 };
        let changes = block_on(Plan::make(&inputs)).changes;
        let count = changes.len();
        self.apply(&Command::ChangeOwners { changes });
        assert_eq!(self.shards().filter(|shard| shard.epoch == self.meta.index).count(), count, "skipped");
        count
    }

    /// Plans and completes changes until there are none, and returns their number.
    fn settle(&mut self) -> usize {
        let mut total = 0;
        for _ in 0..50 {
            let in_state = |meta: &ClusterMeta, state| {
                let replicas = meta.nodes.iter().flat_map(|node| meta.shards_on(node.id));
                Vec::from_iter(
                    replicas.filter(|it| it.2.state == state).map(|it| (it.0.id, it.1.id, it.2.node)),
                )
            };
            for (group, shard, node) in in_state(&self.meta, OwnerState::Joining) {
                self.apply(&Command::FinishCopy { group, shard, node });
            }
            self.apply(&Command::FinishMoves { owners: in_state(&self.meta, OwnerState::Leaving) });
            match self.pass() {
                0 => return total,
                count => total += count,
            }
        }
        panic!("the moves do not end");
    }

    fn shards(&self) -> impl Iterator<Item = &ShardInfo> {
        self.meta.live_shards().map(|(_, shard)| shard)
    }

    fn bytes(&self, node: NodeId) -> u64 {
        self.meta.shards_on(node).map(|(_, shard, _)| (self.size)(shard.id)).sum()
    }

    #[track_caller]
    fn assert_balanced(&self) {
        let bytes = Vec::from_iter(self.meta.placement_nodes().into_iter().map(|node| self.bytes(node)));
        let mean = bytes.iter().sum::<u64>() / bytes.len() as u64;
        assert!(bytes.iter().all(|bytes| bytes.abs_diff(mean) <= mean / 10), "{bytes:?}");
    }

    fn zones_of(&self, shard: &ShardInfo) -> usize {
        BTreeSet::from_iter(shard.owners.iter().map(|owner| self.meta.topology.zone(owner.node))).len()
    }
}

#[test]
fn new_node_gets_its_share_of_live_shards_in_the_first_pass() {
    for replicas in 1..=3 {
        let mut cluster = Cluster { size: |_| 50 << 30, ..Cluster::new(&[""; 3], replicas, 20) };
        assert_eq!(cluster.pass(), 0);
        cluster.add_node("");
        cluster.pass();
        let live = cluster.meta.shards_on(NodeId(4)).filter(|(group, ..)| group.end > 0);
        let cores = Vec::from_iter(live.map(|(.., owner)| owner.slot % 4));
        assert_eq!(cores.len(), if replicas == 2 { 6 } else { 3 });
        assert_eq!(BTreeSet::from_iter(&cores).len(), cores.len().min(4));
    }
}

#[test]
fn nodes_with_equal_shard_counts_are_balanced_by_bytes() {
    let size = |shard: ShardId| if shard.0.is_multiple_of(3) { 30 * MIB } else { MIB };
    let mut cluster = Cluster { size, ..Cluster::new(&[""; 3], 1, 20) };
    cluster.settle();
    cluster.assert_balanced();
}

#[test]
fn growth_moves_little_more_than_the_new_share_through_a_bounded_queue() {
    let mut cluster = Cluster { size: |_| 4_096, ..Cluster::new(&[""; 3], 2, 100) };
    cluster.add_node("");
    assert_eq!([cluster.pass(), cluster.pass()], [QUEUED_COPIES_MAX, 0]);
    assert!(QUEUED_COPIES_MAX + cluster.settle() <= 610);
    cluster.assert_balanced();
}

#[test]
fn surplus_replicas_leave_only_while_all_owners_are_up() {
    let mut cluster = Cluster { down: vec![NodeId(2)], ..Cluster::new(&[""; 3], 3, 30) };
    cluster.set_replicas(1);
    assert_eq!(cluster.pass(), 0);
    cluster.down.clear();
    cluster.settle();
    assert!(cluster.shards().all(|shard| shard.owners.len() == 1));
    cluster.assert_balanced();
}

#[test]
fn leaving_replica_stays_if_the_factor_is_raised_again() {
    let mut cluster = Cluster::new(&[""; 3], 3, 2);
    for replicas in [1, 3] {
        cluster.set_replicas(replicas);
        assert_eq!(cluster.pass(), 8);
    }
    assert!(!cluster.shards().any(ShardInfo::is_moving));
}

#[test]
fn pause_cancels_optional_moves_and_keeps_required_ones() {
    let mut cluster = Cluster::new(&[""; 2], 1, 5);
    cluster.add_node("");
    assert!(cluster.pass() > 0);
    cluster.apply(&Command::PauseRebalancing { is_paused: true });
    cluster.pass();
    assert_eq!((cluster.settle(), cluster.bytes(NodeId(3))), (0, 0));
    cluster.meta.topology.decommissioning = vec![NodeId(1)];
    cluster.set_replicas(2);
    assert!(cluster.pass() > 0 && cluster.pass() == 0);
    cluster.settle();
    assert!(cluster.shards().all(|shard| shard.serving_replicas().eq([2, 3].map(NodeId))));
}

#[test]
fn move_to_a_failed_node_is_canceled_only_while_the_source_is_up() {
    let mut cluster = Cluster::new(&[""], 1, 5);
    cluster.add_node("");
    let moves = cluster.pass();
    cluster.down = vec![NodeId(1), NodeId(2)];
    assert_eq!(cluster.pass(), 0);
    cluster.down.remove(0);
    assert_eq!((cluster.pass(), cluster.bytes(NodeId(2))), (moves, 0));
}

#[test]
fn copy_that_replaces_a_lost_data_directory_is_not_canceled() {
    let mut cluster = Cluster::new(&[""], 2, 1);
    cluster.add_node("");
    assert!(cluster.pass() > 0);
    let shards = cluster.shards().map(|shard| shard.id).collect();
    cluster.apply(&Command::ReportLoss {
        node: NodeId(2),
        cause: LossCause::LostDataDirectory,
        shards,
        now: 0,
    });
    cluster.set_replicas(1);
    assert_eq!(cluster.pass(), 0);

    let losses = std::sync::Arc::make_mut(&mut cluster.meta.losses);
    losses.reports[0].shards.remove(0);
    losses.unlisted_shards = 1;
    assert_eq!(cluster.pass(), 0);
}

#[test]
fn rebalancing_leaves_room_on_a_small_disk() {
    let mut cluster = Cluster { disk_bytes: 1_000 * MIB, ..Cluster::new(&[""], 1, 50) };
    cluster.add_node("");
    cluster.settle();
    assert!((700 * MIB..=801 * MIB).contains(&cluster.bytes(NodeId(2))));
}

#[test]
fn new_groups_span_zones_and_use_every_node() {
    for zones in [&["a", "a", "b", "b"][..], &["a", "a", "a", "b"], &["a", "a", "b", "b", "c", "c"]] {
        let mut cluster = Cluster { size: |_| 0, ..Cluster::new(zones, 2, 1) };
        assert!(cluster.shards().all(|shard| cluster.zones_of(shard) == 2));
        assert!(cluster.meta.nodes.iter().all(|node| cluster.meta.shards_on(node.id).count() > 0));
        assert_eq!(cluster.pass(), 0, "{zones:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn any_sequence_of_changes_settles_with_the_right_replicas(
        steps in proptest::collection::vec((0..5, 0..6u64), 1..14),
    ) {
        let (mut cluster, zone) = (Cluster::new(&["a"; 2], 2, 4), |it: u64| ["a", "b", "c"][it as usize % 3]);
        for (kind, value) in steps {
            let node = NodeId(2 + value % (cluster.meta.nodes.len() as u64 - 1));
            match kind {
                0 => cluster.add_node(zone(value)),
                1 => cluster.set_replicas(1 + value as u32 % 3),
                2 => cluster.meta.topology.decommissioning = vec![node],
                3 => cluster.apply(&Command::SetZone { node, zone: zone(value).to_owned() }),
                _ => _ = cluster.settle(),
            }
            cluster.pass();
            prop_assert!(cluster.shards().all(|shard| shard.serving_replicas().count() > 0));
        }
        cluster.settle();
        let nodes = cluster.meta.placement_nodes();
        let zones = BTreeSet::from_iter(nodes.iter().map(|node| cluster.meta.topology.zone(*node)));
        let wanted = nodes.len().min(cluster.meta.databases[0].retention_policies[0].replica_n as usize);
        for shard in cluster.shards() {
            prop_assert!(shard.owners.iter().all(|owner| nodes.contains(&owner.node)));
            prop_assert_eq!((shard.owners.len(), cluster.zones_of(shard)), (wanted, wanted.min(zones.len())));
        }
    }
}
