//! Tests of single moves of a shard that is being written. They pause the planner and change the owners
//! themselves.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use futures_lite::future::{or, zip};
use tidemark::write::Consistency;
use tidemark_engine::data::{NodeId, ShardGroupId};
use tidemark_engine::disk::Disk;
use tidemark_meta::OwnerState::{Joining, Leaving, Serving};
use tidemark_meta::{Command, Feature, OwnerChange, ShardInfo, ShardOwner};
use tidemark_model::SeriesKey;

use crate::cluster::{NODES, World};
use crate::field_types::{accepts, cells};
use crate::node::Node;
use crate::repair::simulate_cluster;

const CORES: usize = 2;

/// A move in a healthy cluster must end within this time.
const MOVE_SECONDS: u64 = 6;
const RECOVERY_SECONDS: u64 = 30;

/// A cluster with one series. Nodes are addressed by index.
struct Scenario {
    world: Rc<World>,
    /// The number of acknowledged rows.
    rows: Cell<usize>,
}

fn id(node: usize) -> NodeId {
    NodeId(node as u64 + 1)
}

impl Scenario {
    async fn start(world: Rc<World>, replicas: usize) -> Self {
        for node in 0..NODES {
            world.start(node, CORES).await.expect("failed to start the node");
        }
        let this = Self { world, rows: Cell::new(0) };
        let first = this.node(0);
        let is_formed = || {
            first.voters_and_leader().0 == NODES
                && first.cores().view().current().supports(Feature::Operations)
        };
        this.wait_until("the cluster has formed", RECOVERY_SECONDS, is_formed).await;
        this.propose(Command::PauseRebalancing { is_paused: true }).await;
        first
            .query(0, &format!("CREATE DATABASE db WITH REPLICATION {replicas}"))
            .await
            .expect("CREATE failed");
        this.write(0, Consistency::All).await;
        // The planner would cancel the moves. Once the nodes are steady, it rests for a minute.
        this.sleep_ms(6_000).await;
        this
    }

    fn node(&self, node: usize) -> Rc<Node> {
        self.world.running(node).expect("node is not running").node
    }

    async fn sleep_ms(&self, milliseconds: u64) {
        self.world.simulation.runtime().sleep(Duration::from_millis(milliseconds)).await;
    }

    async fn wait_until(&self, what: &str, seconds: u64, condition: impl Fn() -> bool) {
        for _ in 0..seconds * 50 {
            if condition() {
                return;
            }
            self.sleep_ms(20).await;
        }
        panic!("timed out waiting until {what}: {:?}", self.shard());
    }

    /// Returns the running node with the newest metadata, preferring the leader.
    fn newest(&self) -> Rc<Node> {
        let nodes = (0..NODES).filter_map(|node| Some(self.world.running(node)?.node));
        let leads = |node: &Node| node.voters_and_leader().1 == Some(NodeId(node.cores().node()));
        nodes
            .max_by_key(|node| (node.cores().view().current().index, leads(node)))
            .expect("no node is running")
    }

    async fn propose(&self, command: Command) {
        self.newest().cores().propose(command).await.expect("the proposal failed");
    }

    fn shard(&self) -> (ShardGroupId, ShardInfo) {
        let meta = self.newest().cores().view().current();
        let group = meta.retention_policy("db", "").and_then(|it| it.group_at(0)).expect("no shard group");
        (group.id, group.shard_for(SeriesKey::build(b"m", &[]).hash()).clone())
    }

    /// Returns an owner of the shard, a node that is not one, and the third node.
    fn roles(&self) -> (usize, usize, usize) {
        let find = |owns| (0..NODES).find(|node| self.shard().1.has_replica_on(id(*node)) == owns);
        let (from, to) = find(true).zip(find(false)).expect("all nodes own the shard");
        (from, to, NODES - from - to)
    }

    async fn change_owners(&self, change: impl FnOnce(&mut Vec<ShardOwner>)) {
        let (group, before) = self.shard();
        let mut owners = before.owners.clone();
        change(&mut owners);
        self.propose(Command::ChangeOwners { changes: vec![OwnerChange { group, before, owners }] }).await;
    }

    async fn start_move(&self, from: usize, to: usize, slot: u64) {
        self.change_owners(|owners| {
            owners.iter_mut().filter(|it| it.node == id(from)).for_each(|it| it.state = Leaving);
            owners.push(ShardOwner { node: id(to), slot, state: Joining });
        })
        .await;
    }

    async fn cancel_move(&self) {
        self.change_owners(|owners| {
            owners.retain(|it| it.state != Joining);
            owners.iter_mut().for_each(|it| it.state = Serving);
        })
        .await;
    }

    async fn wait_until_removed(&self, node: usize, seconds: u64) {
        self.wait_until("the owner is removed", seconds, || !self.shard().1.has_replica_on(id(node))).await;
    }

    fn has_files(&self, node: usize) -> bool {
        let (group, shard) = self.shard();
        let directory = format!("data/{group}/{}/", shard.id);
        self.world.disk(node).files().iter().any(|(path, _)| path.starts_with(&directory))
    }

    async fn write(&self, node: usize, consistency: Consistency) {
        let (row, node) = (self.rows.get(), self.node(node));
        node.write_with_consistency(consistency, row % CORES, &format!("m v=1i {row}"))
            .await
            .expect("write failed");
        self.rows.set(row + 1);
    }

    /// Returns the number of rows, or the error or warning.
    async fn read(&self, node: usize) -> Result<usize, String> {
        let result = self.node(node).query(0, "SELECT v FROM m").await?;
        let rows = result.series.iter().map(|series| series.rows()).sum();
        result.messages.first().map_or(Ok(rows), |(_, text)| Err(text.clone()))
    }

    /// Runs `work` while the nodes take turns to write a row and read it back.
    async fn under_load(&self, work: impl Future<Output = ()>) {
        let is_done = Cell::new(false);
        let load = async {
            while !is_done.get() {
                let row = self.rows.get();
                self.write(row % NODES, [Consistency::One, Consistency::All][row / NODES % 2]).await;
                assert_eq!(self.read(row % NODES).await, Ok(row + 1));
                self.sleep_ms(100).await;
                // Also writes during each change of owners, when only some nodes know of it.
                let node = self.newest();
                let next_index = node.cores().view().current().index + 1;
                or(self.sleep_ms(300), node.cores().view().wait_for_index(next_index)).await;
            }
        };
        zip(load, async {
            work.await;
            is_done.set(true);
        })
        .await;
    }

    /// Checks that every node returns all rows soon, and that no loss is reported.
    async fn verify(&self) {
        for node in 0..NODES {
            for _ in 0..RECOVERY_SECONDS {
                if self.read(node).await != Ok(self.rows.get()) {
                    self.sleep_ms(1_000).await;
                } else {
                    break;
                }
            }
            assert_eq!(self.read(node).await, Ok(self.rows.get()));
        }
        assert_eq!(self.newest().cores().view().current().losses.count(), 0);
    }
}

#[test]
fn shard_moves_away_and_back_without_errors_or_warnings() {
    for replicas in [1, 2] {
        simulate_cluster(async move |world| {
            let test = Scenario::start(world, replicas).await;
            let (first, second, _) = test.roles();
            test.under_load(async {
                for (from, to, slot) in [(first, second, 1), (second, first, 0), (first, second, 0)] {
                    test.start_move(from, to, slot).await;
                    test.wait_until_removed(from, MOVE_SECONDS).await;
                }
            })
            .await;
            test.wait_until("the old files are gone", MOVE_SECONDS, || !test.has_files(first)).await;
            test.verify().await;
        });
    }
}

#[test]
fn dropped_field_stays_dropped_after_a_move() {
    simulate_cluster(async |world| {
        let test = Scenario::start(world, 1).await;
        let (first, second, _) = test.roles();
        let node = test.node(first);
        assert!(accepts(&node, 0, "m f=1,g=2 0").await);
        // `g` is dropped during a move. `f` is dropped between two, when its values are in copied files.
        test.start_move(first, second, 1).await;
        cells(&node, "DROP FIELD g FROM m").await;
        test.wait_until_removed(first, RECOVERY_SECONDS).await;
        cells(&node, "DROP FIELD f FROM m").await;
        test.start_move(second, first, 0).await;
        test.wait_until_removed(second, RECOVERY_SECONDS).await;
        test.verify().await;
        for node in (0..NODES).map(|index| test.node(index)) {
            assert_eq!(cells(&node, "SHOW FIELD KEYS; SELECT f::float, g::float FROM m").await, "v integer");
        }
        assert!(accepts(&node, 0, "m f=3i,g=4i 0").await);
        assert_eq!(cells(&node, "SELECT * FROM m").await, "3i 4i 1i");
    });
}

#[test]
fn surplus_replica_is_removed_without_errors_or_warnings() {
    simulate_cluster(async |world| {
        let test = Scenario::start(world, 3).await;
        test.under_load(async {
            test.change_owners(|owners| owners[0].state = Leaving).await;
            test.wait_until_removed(0, MOVE_SECONDS).await;
        })
        .await;
        test.verify().await;
    });
}

#[test]
fn returning_shard_does_not_replay_deleted_rows() {
    simulate_cluster(async |world| {
        let test = Scenario::start(world, 1).await;
        let (first, second, _) = test.roles();
        let slot = test.shard().1.owners[0].slot;
        test.node(first).write(0, "m v=1i 1000000").await.expect("write failed");
        test.start_move(first, second, 0).await;
        test.wait_until_removed(first, MOVE_SECONDS).await;
        test.node(second).query(0, "DELETE FROM m WHERE time = 1000000").await.expect("DELETE failed");
        test.start_move(second, first, slot + 1).await;
        test.wait_until_removed(second, MOVE_SECONDS).await;
        test.world.kill(first, true);
        test.world.start(first, CORES).await.expect("failed to start the node");
        test.verify().await;
    });
}

#[test]
fn shard_that_has_moved_away_does_not_return_at_a_startup_without_a_majority() {
    simulate_cluster(async |world| {
        let test = Scenario::start(world, 1).await;
        let (first, second, third) = test.roles();
        let start = async |node| test.world.start(node, CORES).await.expect("failed to start the node");
        for (from, to) in [(first, second), (second, third)] {
            test.write(from, Consistency::All).await;
            test.start_move(from, to, 0).await;
            test.wait_until_removed(from, MOVE_SECONDS).await;
        }
        test.wait_until("the files are gone", MOVE_SECONDS, || !test.has_files(second)).await;
        (0..NODES).for_each(|node| test.world.kill(node, true));
        // A node stores the field types of a new group before its metadata lists that group.
        let new_group = test.world.disk(second).create_dir_all("data/9/fields").await;
        new_group.expect("failed to create the directory");
        start(second).await;
        assert!(!test.has_files(second));
        zip(start(first), start(third)).await;
        test.sleep_ms(5_000).await;
        test.verify().await;
    });
}

#[test]
fn restored_metadata_does_not_delete_a_replica_that_has_left_and_returned() {
    for slot in 0..CORES as u64 {
        simulate_cluster(async move |world| {
            let test = Scenario::start(world, 1).await;
            let (first, second, _) = test.roles();
            let snapshot = test.world.disk(first).durable_copy();
            test.start_move(first, second, 0).await;
            test.wait_until_removed(first, MOVE_SECONDS).await;
            // These put the departure and the return into different Raft messages.
            for index in 0..20 {
                let destination = format!("udp://localhost:9/{}", "x".repeat(10_000));
                let create =
                    format!("CREATE SUBSCRIPTION s ON other.autogen DESTINATIONS ALL '{destination}{index}'");
                let statements = format!("CREATE DATABASE other; {create}; DROP DATABASE other");
                cells(&test.node(second), &statements).await;
            }
            test.start_move(second, first, slot).await;
            test.wait_until_removed(second, MOVE_SECONDS).await;
            test.write(first, Consistency::All).await;
            test.world.kill(first, false);
            let disk = test.world.disk(first).with_paths_from(&snapshot, |path| path.starts_with("journal"));
            test.world.set_disk(first, disk);
            test.world.narrow(first, 1_000_000, Duration::from_millis(20));
            let isolation = test.world.isolate(first, Duration::from_secs(8));
            zip(isolation, test.world.start(first, CORES)).await.1.expect("failed to start the node");
            test.sleep_ms(20_000).await;
            assert_eq!(cells(&test.node(second), "SELECT count(v) FROM m").await, "2i");
        });
    }
}

#[test]
fn leaving_owner_stays_until_its_last_writes_are_copied() {
    simulate_cluster(async |world| {
        let test = Scenario::start(world, 2).await;
        let (leaving, _, _) = test.roles();
        test.write(leaving, Consistency::All).await;
        zip(test.world.isolate(leaving, Duration::from_secs(12)), async {
            test.sleep_ms(3_000).await;
            test.change_owners(|owners| owners[0].state = Leaving).await;
            test.node(test.roles().1)
                .query(0, "ALTER RETENTION POLICY autogen ON db REPLICATION 1")
                .await
                .expect("ALTER failed");
            test.sleep_ms(6_000).await;
            test.write(leaving, Consistency::One).await;
            assert!(test.shard().1.has_replica_on(id(leaving)));
        })
        .await;
        test.wait_until("one owner is left", RECOVERY_SECONDS, || test.shard().1.owners.len() == 1).await;
        test.verify().await;
    });
}

#[test]
fn hint_from_a_node_that_missed_the_move_reaches_the_new_owner() {
    simulate_cluster(async |world| {
        let test = Scenario::start(world, 1).await;
        let (from, to, outdated) = test.roles();
        for _ in 0..CORES {
            test.write(outdated, Consistency::All).await;
        }
        zip(test.world.isolate(outdated, Duration::from_secs(20)), async {
            test.write(outdated, Consistency::Any).await;
            test.sleep_ms(10_000).await;
            test.start_move(from, to, 0).await;
            test.wait_until_removed(from, MOVE_SECONDS).await;
            assert!(test.read(outdated).await.is_err());
        })
        .await;
        test.verify().await;
    });
}

#[test]
fn canceled_copy_is_removed_and_cannot_finish_a_later_move() {
    simulate_cluster(async |world| {
        let test = Scenario::start(world, 1).await;
        let (from, to, _) = test.roles();
        test.start_move(from, to, 0).await;
        let (group, canceled) = test.shard();
        test.wait_until("the copy has begun", MOVE_SECONDS, || test.has_files(to)).await;
        test.cancel_move().await;
        test.wait_until("the copy is removed", 2, || !test.has_files(to)).await;
        test.start_move(from, to, 0).await;
        test.propose(Command::FinishCopies {
            node: id(to),
            shards: vec![(group, canceled.id, canceled.epoch)],
        })
        .await;
        assert_eq!(Vec::from_iter(test.shard().1.serving_replicas()), [id(from)]);
        test.wait_until_removed(from, MOVE_SECONDS).await;
        test.verify().await;
    });
}

#[test]
fn shard_returns_to_a_node_that_missed_the_cancellation() {
    for slot in [0, 1] {
        simulate_cluster(async move |world| {
            let test = Scenario::start(world, 1).await;
            let (from, to, _) = test.roles();
            test.start_move(from, to, 0).await;
            test.node(from).write(0, "m v=1i 1000000").await.expect("write failed");
            test.wait_until("the copy has begun", MOVE_SECONDS, || test.has_files(to)).await;
            test.world.kill(to, true);
            test.cancel_move().await;
            test.node(from).query(0, "DELETE FROM m WHERE time = 1000000").await.expect("DELETE failed");
            test.write(from, Consistency::One).await;
            test.propose(Command::PauseRebalancing { is_paused: false }).await;
            test.start_move(from, to, slot).await;
            test.world.start(to, CORES).await.expect("failed to start the node");
            test.wait_until_removed(from, RECOVERY_SECONDS).await;
            test.verify().await;
        });
    }
}
