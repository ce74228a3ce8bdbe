//! Tests of replicas that are restored from a snapshot of their node's current process.

use std::time::Duration;

use futures_lite::future::zip;
use tidemark::write::Consistency;
use tidemark_engine::data::NodeId;
use tidemark_engine::disk::sim::SimDisk;
use tidemark_meta::codec::{decode_meta, encode_meta};
use tidemark_meta::{Command, LossCause, OwnerChange, OwnerState, ShardOwner};

use crate::anti_entropy::{owners, sleep};
use crate::cluster::{World, with_large_stack};
use crate::field_types::{accepts, cells};
use crate::outages::{node, start_stable_cluster};
use crate::repair::{data_files, simulate_cluster};
use crate::stale_reads::warnings;

/// Stops a node, and restores its data and WAL directories.
fn roll_back(world: &World, index: usize, snapshot: &SimDisk) {
    world.kill(index, false);
    world.set_disk(index, world.disk(index).with_paths_from(snapshot, |path| !path.starts_with("journal")));
}

#[test]
fn delete_that_is_applied_at_startup_does_not_hide_a_lost_one() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 2).await;
        let [restored, other] = owners(&world)[..] else { panic!("the shard does not have two owners") };
        let (snapshot, coordinator) = (world.disk(restored).durable_copy(), node(&world, other));
        coordinator.query(0, "DELETE FROM m WHERE time < 5000").await.expect("delete failed");
        roll_back(&world, restored, &snapshot);
        coordinator.query(0, "DELETE FROM m WHERE time = 9000").await.expect("delete failed");
        world.kill(other, false);
        world.start(restored, 1).await.expect("failed to start the node");
        for _ in 0..10 {
            sleep(&world, 1).await;
            if let Ok(result) = node(&world, restored).query(0, "SELECT v FROM m WHERE time < 5000").await {
                assert!(result.series.is_empty() || !warnings(&result).is_empty(), "deleted rows returned");
            }
        }
    });
}

#[test]
fn replica_that_is_restored_to_the_time_of_its_join_returns_no_deleted_row() {
    simulate_cluster(async |world| {
        let start = async |index| world.start(index, 1).await.expect("failed to start the node");
        let pause = async || world.simulation.runtime().sleep(Duration::from_millis(10)).await;
        start(0).await;
        node(&world, 0).query(0, "CREATE DATABASE db WITH REPLICATION 2").await.expect("failed to create it");
        assert!(accepts(&node(&world, 0), 0, "m v=1i 1").await);
        start(1).await;
        let is_serving = || {
            let meta = node(&world, 1).cores().view().current();
            meta.live_shards().any(|(_, shard)| shard.serving_replicas().count() == 2)
        };
        let mut snapshot = SimDisk::new(0);
        for _ in (0..2_000).take_while(|_| !is_serving()) {
            snapshot = world.disk(1).durable_copy();
            pause().await;
        }
        assert!(is_serving() && !data_files(&snapshot).is_empty(), "the snapshot lacks the joining replica");
        node(&world, 0).query(0, "DELETE FROM m WHERE time = 1").await.expect("delete failed");
        sleep(&world, 5).await;
        (0..2).for_each(|index| world.kill(index, false));
        world.set_disk(1, snapshot);
        start(1).await;
        sleep(&world, 1).await;
        // The metadata makes the replica a serving one, between two comparisons.
        let query = async || node(&world, 1).query(0, "SELECT v FROM m").await;
        let read = async {
            for _ in 0..1_000 {
                if let Ok(result) = query().await {
                    assert!(
                        result.series.is_empty() || !warnings(&result).is_empty(),
                        "deleted row returned"
                    );
                }
                pause().await;
            }
        };
        let restart = async {
            pause().await;
            start(0).await;
        };
        zip(read, restart).await;
        let result = query().await.expect("query failed");
        assert_eq!((result.series.len(), warnings(&result).len()), (0, 0));
    });
}

#[test]
fn drops_and_deletes_from_before_a_shard_group_cause_no_warning_after_a_restart() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 2).await;
        world.kill(2, false);
        let (first, week) = (node(&world, 0), 7 * 86_400 * 1_000_000_000_i64);
        first.query(0, "DROP MEASUREMENT other").await.expect("failed to drop the measurement");
        first.write_with_consistency(Consistency::Any, 0, &format!("m v=1i {week}")).await.expect("failed");
        first.query(0, "DROP SHARD 1").await.expect("failed to drop the shard");
        first.query(0, "DROP MEASUREMENT other").await.expect("failed to drop the measurement");
        world.kill(0, false);
        world.start(0, 1).await.expect("failed to start the node");
        sleep(&world, 10).await;
        let result = node(&world, 0).query(0, "SELECT v FROM m").await.expect("query failed");
        assert_eq!(warnings(&result), [""; 0]);
    });
}

#[test]
fn wal_of_an_abandoned_snapshot_brings_no_deleted_row_back() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 3).await;
        let (first, early) = (node(&world, 0), world.disk(1).durable_copy());
        for time in 0..20 {
            first
                .write_with_consistency(Consistency::All, 0, &format!("m w=1i {time}"))
                .await
                .expect("failed");
        }
        let late = world.disk(1).durable_copy();
        first.query(0, "DELETE FROM m WHERE time < 20").await.expect("delete failed");
        sleep(&world, 120).await;
        // The replica is rebuilt at an early position of its WAL, and then gets the later entries back.
        roll_back(&world, 1, &early);
        world.start(1, 1).await.expect("failed to start the node");
        sleep(&world, 5).await;
        world.kill(1, false);
        world.set_disk(1, world.disk(1).with_paths_from(&late, |path| path.starts_with("wal")));
        world.start(1, 1).await.expect("failed to start the node");
        for _ in 0..10 {
            sleep(&world, 1).await;
            let result = node(&world, 1).query(0, "SELECT w FROM m").await.expect("query failed");
            assert!(result.series.is_empty(), "deleted rows returned");
        }
    });
}

#[test]
fn rollback_that_one_shard_reveals_is_reported_for_all_shards_of_the_node() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 2).await;
        let restored = owners(&world)[0];
        let snapshot = world.disk(restored).durable_copy();
        node(&world, 0).write_with_consistency(Consistency::All, 0, "m w=1i 1").await.expect("write failed");
        sleep(&world, 10).await;
        roll_back(&world, restored, &snapshot);
        world.start(restored, 1).await.expect("failed to start the node");
        sleep(&world, 10).await;
        let cores = node(&world, restored).cores().clone();
        let meta = cores.view().current();
        let reports = meta.losses.reports.iter().filter(|report| report.cause == LossCause::RolledBack);
        let reported: Vec<_> = reports.flat_map(|report| &report.shards).map(|shard| shard.id).collect();
        let owned: Vec<_> = meta.shards_on(NodeId(cores.node())).map(|(_, shard, _)| shard.id).collect();
        assert!(owned.len() > 1);
        assert_eq!(reported, owned);
    });
}

#[test]
fn rollback_of_all_replicas_is_reported_by_the_node_that_kept_running() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 2).await;
        let restored = owners(&world);
        let snapshots: Vec<_> = restored.iter().map(|index| world.disk(*index).durable_copy()).collect();
        node(&world, 0).write_with_consistency(Consistency::All, 0, "m w=1i 1").await.expect("write failed");
        // A shard that was written later, and then dropped, must not hide the loss.
        let week = 7 * 86_400 * 1_000_000_000_i64;
        let lines: String = (0..20).map(|host| format!("later,host={host} v=1i {week}\n")).collect();
        node(&world, 0).write_with_consistency(Consistency::All, 0, &lines).await.expect("write failed");
        let meta = node(&world, 0).cores().view().current();
        for (_, shard) in meta.live_shards().filter(|(group, _)| group.range().contains(week)) {
            node(&world, 0).query(0, &format!("DROP SHARD {}", shard.id)).await.expect("failed to drop it");
        }
        sleep(&world, 3).await;
        restored.iter().zip(&snapshots).for_each(|(index, snapshot)| roll_back(&world, *index, snapshot));
        for index in &restored {
            world.start(*index, 1).await.expect("failed to start the node");
        }
        sleep(&world, 10).await;
        let meta = node(&world, 0).cores().view().current();
        let causes: Vec<_> = meta.losses.reports.iter().map(|report| report.cause).collect();
        assert_eq!(causes, [LossCause::RolledBack; 2]);
    });
}

#[test]
fn restart_after_the_last_written_shard_was_dropped_is_no_rollback() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 3).await;
        let first = node(&world, 0);
        for statement in ["SHOW DATABASES", "DROP DATABASE db"] {
            first.write_with_consistency(Consistency::All, 0, "m w=1i 1").await.expect("write failed");
            first.query(0, statement).await.expect("statement failed");
            sleep(&world, 5).await;
            world.kill(1, true);
            world.start(1, 2).await.expect("failed to start the node");
            sleep(&world, 10).await;
            assert_eq!(first.cores().view().current().losses.count(), 0, "{statement}");
        }
    });
}

#[test]
fn restarted_owner_does_not_trust_a_replica_that_was_restored_while_it_was_down() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 2).await;
        let [restored, other] = owners(&world)[..] else { panic!("the shard does not have two owners") };
        let snapshot = world.disk(restored).durable_copy();
        node(&world, 0).write_with_consistency(Consistency::All, 0, "m w=1i 1").await.expect("write failed");
        world.kill(other, false);
        roll_back(&world, restored, &snapshot);
        world.start(restored, 1).await.expect("failed to start the node");
        sleep(&world, 5).await;
        let coordinator = node(&world, restored);
        coordinator.write_with_consistency(Consistency::One, 0, "m v=1i 2").await.expect("write failed");
        sleep(&world, 5).await;
        world.start(other, 1).await.expect("failed to start the node");
        let result = node(&world, other).query(0, "SELECT w FROM m").await.expect("query failed");
        assert_eq!((result.series.len(), warnings(&result).len()), (1, 0));
    });
}

#[test]
fn rollback_does_not_bring_back_the_type_of_a_dropped_field() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 3).await;
        assert!(accepts(&node(&world, 2), 0, "m dropped=1,kept=1 1").await);
        let snapshot = world.disk(2).durable_copy();
        node(&world, 0).query(0, "DROP FIELD dropped FROM m").await.expect("failed to drop the field");
        sleep(&world, 5).await;
        roll_back(&world, 2, &snapshot);
        for _ in 0..2 {
            world.start(2, 1).await.expect("failed to start the node");
            sleep(&world, 20).await;
            assert!(accepts(&node(&world, 2), 0, "m dropped=true 2").await);
            assert!(!accepts(&node(&world, 2), 0, "m kept=true 2").await);
            world.kill(2, false);
        }
    });
}

#[test]
fn rolled_back_node_keeps_the_types_that_no_delete_freed() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 3).await;
        assert!(accepts(&node(&world, 0), 0, "m kept=1 1").await);
        for index in 0..3 {
            let snapshot = world.disk(index).durable_copy();
            assert!(accepts(&node(&world, 0), 0, "m dropped=1 1").await);
            node(&world, 0).query(0, "DROP FIELD dropped FROM m").await.expect("failed to drop the field");
            sleep(&world, 5).await;
            roll_back(&world, index, &snapshot);
            world.start(index, 1).await.expect("failed to start the node");
            sleep(&world, 20).await;
        }
        assert!(!accepts(&node(&world, 2), 0, "m kept=true 2").await);
    });
}

#[test]
fn types_are_checked_when_another_owner_returns_after_a_rollback() {
    for statement in ["DROP FIELD v FROM dropped", "DROP MEASUREMENT dropped", "DELETE FROM dropped"] {
        with_large_stack(move || {
            let world = World::with_meta_nodes(1, 1);
            world
                .simulation
                .clone()
                .block_on(async move { roll_back_during_outage(&world, statement).await });
        });
    }
}

/// Frees a type with `statement`, and rolls one of two data nodes back while the other is down.
async fn roll_back_during_outage(world: &World, statement: &str) {
    let start = async |index| {
        world.start(index, 1).await.expect("failed to start the node");
        sleep(world, 20).await;
    };
    for index in 0..3 {
        start(index).await;
    }
    node(world, 1).query(0, "CREATE DATABASE db WITH REPLICATION 2").await.expect("failed to create it");
    assert!(accepts(&node(world, 2), 0, "dropped v=1 1\nkept v=1 1").await);
    let snapshot = world.disk(2).durable_copy();
    world.kill(2, false);
    start(2).await;
    node(world, 1).query(0, statement).await.expect("failed to delete");
    sleep(world, 5).await;
    world.kill(1, false);
    roll_back(world, 2, &snapshot);
    for _ in 0..2 {
        world.kill(2, false);
        start(2).await;
        let write = async |lines| node(world, 2).write_with_consistency(Consistency::One, 0, lines).await;
        write("kept v=2 2\nadded v=2 2").await.expect("a write without a conflict failed");
        let error = write("dropped v=true 2").await.expect_err("the type was freed without evidence");
        assert!(error.to_string().contains("after a rollback"), "{error}");
        node(world, 2).query(0, "SELECT v FROM kept").await.expect("query failed");
    }
    let meta = node(world, 0).cores().view().current();
    let decoded = decode_meta(&encode_meta(&meta)).expect("failed to decode the metadata");
    assert_eq!(decoded.unconfirmed_types, meta.unconfirmed_types);
    start(1).await;
    for index in [2, 1] {
        assert!(accepts(&node(world, index), 0, "dropped v=true 3").await);
        assert!(!accepts(&node(world, index), 0, "kept v=true 3").await);
        assert!(!accepts(&node(world, index), 0, "added v=true 3").await);
    }
}

#[test]
fn dropped_type_stays_free_after_a_rollback_that_no_peer_notices() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 3).await;
        assert!(accepts(&node(&world, 2), 0, "m early=1,late=1,kept=1 1").await);
        let snapshot = world.disk(2).durable_copy();
        node(&world, 0).query(0, "DROP FIELD early, late FROM m").await.expect("failed to drop the fields");
        (0..2).for_each(|index| world.kill(index, false));
        roll_back(&world, 2, &snapshot);
        for index in 0..3 {
            world.start(index, 1).await.expect("failed to start the node");
        }
        let written = node(&world, 0).write_with_consistency(Consistency::One, 0, "m early=true 2").await;
        assert!(!written.is_err_and(|error| error.to_string().contains("already exists")));
        sleep(&world, 20).await;
        for index in 0..3 {
            assert!(accepts(&node(&world, index), 0, "m early=true,late=true 2").await);
            assert!(!accepts(&node(&world, index), 0, "m kept=true 2").await);
        }
    });
}

#[test]
fn restart_after_a_drop_leaves_the_types_confirmed() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 3).await;
        assert!(accepts(&node(&world, 2), 0, "m dropped=1 1").await);
        world.kill(2, true);
        node(&world, 0).query(0, "DROP FIELD dropped FROM m").await.expect("failed to drop the field");
        for _ in 0..2 {
            world.start(2, 1).await.expect("failed to start the node");
            for _ in 0..5_000 {
                world.simulation.runtime().sleep(Duration::from_millis(1)).await;
                assert!(node(&world, 0).cores().view().current().unconfirmed_types.is_empty());
            }
            world.kill(2, true);
        }
        let meta = node(&world, 0).cores().view().current();
        assert_eq!(decode_meta(&encode_meta(&meta)).map(|it| it.last_type_resets.len()).ok(), Some(3));
    });
}

#[test]
fn all_nodes_take_the_newer_type_after_a_write_with_an_unconfirmed_one() {
    simulate_cluster(async |world| {
        let start = async |index| {
            world.start(index, 1).await.expect("failed to start the node");
            sleep(&world, 20).await;
        };
        start(0).await;
        start(1).await;
        node(&world, 0).query(0, "CREATE DATABASE db WITH REPLICATION 2").await.expect("failed to create it");
        assert!(accepts(&node(&world, 0), 0, "m v=1,kept=1 1").await);
        // This node has no replica.
        start(2).await;
        let snapshot = world.disk(0).durable_copy();
        node(&world, 1).query(0, "DROP FIELD v FROM m").await.expect("failed to drop the field");
        assert!(accepts(&node(&world, 1), 0, "m v=true 2").await);
        world.kill(1, false);
        roll_back(&world, 0, &snapshot);
        start(0).await;
        node(&world, 2).write_with_consistency(Consistency::One, 0, "m v=3 3").await.expect("write failed");
        start(1).await;
        for index in 0..3 {
            assert!(!accepts(&node(&world, index), 0, "m v=4 4").await);
            assert!(accepts(&node(&world, index), 0, "m v=true 4").await);
        }
    });
}

/// Restores the paths of a node that match `is_restored` to the time before it got a replica.
fn check_wal_of_a_later_replica_survives(is_restored: fn(&str) -> bool) {
    simulate_cluster(async move |world| {
        let start = async |index| world.start(index, 1).await.expect("failed to start the node");
        let run = async |statement| node(&world, 0).query(0, statement).await.expect("the statement failed");
        start(0).await;
        run("CREATE DATABASE db WITH REPLICATION 1 NAME rp").await;
        assert!(accepts(&node(&world, 0), 0, "m v=1i 1").await);
        start(1).await;
        sleep(&world, 2).await;
        let snapshot = world.disk(1).durable_copy();
        run("ALTER RETENTION POLICY rp ON db REPLICATION 2").await;
        sleep(&world, 30).await;
        world.kill(0, false);
        node(&world, 1).write_with_consistency(Consistency::One, 0, "m v=2i 2").await.expect("write failed");
        world.kill(1, false);
        // Without the hint, the WAL has the only copy.
        let is_restored = |path: &str| is_restored(path) || path.starts_with("hints");
        world.set_disk(1, world.disk(1).with_paths_from(&snapshot, is_restored));
        zip(start(1), async {
            sleep(&world, 10).await;
            start(0).await;
        })
        .await;
        sleep(&world, 30).await;
        assert_eq!(cells(&node(&world, 0), "SELECT count(v) FROM m").await, "2i");
    });
}

#[test]
fn metadata_from_before_a_replica_arrived_does_not_discard_its_wal() {
    check_wal_of_a_later_replica_survives(|path| path.starts_with("journal"));
}

#[test]
fn metadata_and_data_from_before_a_replica_arrived_do_not_discard_its_wal() {
    check_wal_of_a_later_replica_survives(|path| !path.starts_with("wal"));
}

#[test]
fn restored_only_voter_keeps_a_later_replica_while_its_peer_is_down() {
    simulate_cluster(async |world| {
        let start = async |index| world.start(index, 1).await.expect("failed to start the node");
        start(0).await;
        start(1).await;
        let (voter, cores) = (node(&world, 0), node(&world, 0).cores().clone());
        sleep(&world, 6).await;
        cores.propose(Command::PauseRebalancing { is_paused: true }).await.expect("the proposal failed");
        cells(&voter, "CREATE DATABASE db WITH REPLICATION 1").await;
        assert!(accepts(&voter, 0, "m v=1i 1").await);
        let move_all_shards_to = async |node| {
            // The planner cancels the moves if it is not resting.
            for _ in 0..5 {
                let meta = cores.view().current();
                let moving = meta.live_shards().filter(|(_, shard)| !shard.has_replica_on(node));
                let changes = Vec::from_iter(moving.map(|(group, shard)| {
                    let leaving = ShardOwner { state: OwnerState::Leaving, ..shard.owners[0] };
                    let owners = vec![leaving, ShardOwner { node, slot: 0, state: OwnerState::Joining }];
                    OwnerChange { group: group.id, before: shard.clone(), owners }
                }));
                if changes.is_empty() {
                    return;
                }
                cores.propose(Command::ChangeOwners { changes }).await.expect("the proposal failed");
                sleep(&world, 7).await;
            }
            panic!("the shards did not move to node {node:?}");
        };
        move_all_shards_to(NodeId(2)).await;
        let snapshot = world.disk(0).durable_copy();
        move_all_shards_to(NodeId(1)).await;
        (0..2).for_each(|index| world.kill(index, false));
        world.set_disk(0, world.disk(0).with_paths_from(&snapshot, |path| path.starts_with("journal")));
        zip(start(0), async {
            sleep(&world, 10).await;
            start(1).await;
        })
        .await;
        sleep(&world, 30).await;
        assert_eq!(cells(&node(&world, 1), "SELECT count(v) FROM m").await, "1i");
    });
}
