//! Tests of `tidemarkd cluster recover`.

use std::time::Duration;

use futures_lite::future::zip;
use tidemark::write::Consistency::{self, All, One};
use tidemark_engine::data::NodeId;
use tidemark_engine::disk::Disk;
use tidemark_engine::disk::sim::{SimDisk, StopMode};
use tidemark_meta::store::recover::RecoveryPlan;
use tidemark_meta::{LossCause, ShardInfo};
use tidemark_model::TimeRange;
use tidemark_query::result::Cell;

use crate::anti_entropy::sleep;
use crate::cluster::{World, with_large_stack};
use crate::lagging::delete_but_keep_types;
use crate::outages::node;
use crate::repair::simulate_cluster;
use crate::stale_reads::warnings;

/// Enough series to reach every shard.
const SERIES: i64 = 30;
pub(crate) const WEEK: i64 = 7 * 86_400 * 1_000_000_000;

pub(crate) async fn start(world: &World, indexes: &[usize]) {
    for index in indexes {
        world.start(*index, 1).await.expect("failed to start the node");
    }
}

pub(crate) fn kill(world: &World, indexes: &[usize]) {
    indexes.iter().for_each(|index| world.kill(*index, true));
}

pub(crate) async fn execute(world: &World, index: usize, statement: &str) {
    node(world, index).query(0, statement).await.expect(statement);
}

pub(crate) async fn write(world: &World, index: usize, consistency: Consistency, value: i64, time: i64) {
    let lines = String::from_iter((0..SERIES).map(|series| format!("m,s={series} v={value}i {time}\n")));
    node(world, index).write_with_consistency(consistency, 0, &lines).await.expect("write failed");
}

/// Starts a cluster in which every series has the value 1 at time 0. Node `n` gets the id `n + 1`.
pub(crate) async fn start_cluster(world: &World, nodes: usize, replicas: usize) {
    start(world, &Vec::from_iter(0..nodes)).await;
    execute(world, 0, &format!("CREATE DATABASE db WITH REPLICATION {replicas}")).await;
    write(world, 0, All, 1, 0).await;
    sleep(world, 3).await;
}

async fn try_to_recover(world: &World, index: usize, keep: &[u64]) -> tidemark_engine::Result<()> {
    let (disk, runtime) = (world.disk(index), world.simulation.runtime());
    let keep = Vec::from_iter(keep.iter().map(|index| NodeId(index + 1)));
    RecoveryPlan::read(&disk, &disk, &keep).await?.execute(&disk, runtime.random(), runtime.wall_ns()).await
}

pub(crate) async fn recover(world: &World, index: usize, keep: &[u64]) {
    try_to_recover(world, index, keep).await.expect("failed to recover");
}

/// Asserts that, once the nodes have settled, the values of an average series add up to `expected`.
pub(crate) async fn assert_sum(world: &World, indexes: &[usize], expected: i64) {
    sleep(world, 8).await;
    for index in indexes {
        let result = node(world, *index).query(0, "SELECT sum(v) FROM m").await.expect("query failed");
        assert_eq!(result.series[0].values[1].get(0), Cell::Integer(expected * SERIES), "node {index}");
        assert_eq!(warnings(&result), [""; 0]);
    }
}

fn has_loss(world: &World, index: usize, cause: LossCause) -> bool {
    node(world, index).cores().view().current().losses.reports.iter().any(|report| report.cause == cause)
}

pub(crate) fn has_tsm_file(world: &World, index: usize, dir: &str) -> bool {
    world.disk(index).files().iter().any(|(path, _)| path.starts_with(dir) && path.ends_with(".tsm"))
}

async fn assert_removed(world: &World, index: usize) {
    assert!(world.running(index).is_none(), "node {index} is still running");
    kill(world, &[index]);
    let error = world.start(index, 1).await.expect_err("a former member started");
    assert!(error.contains("removed from the cluster by"), "{error}");
}

#[test]
fn lost_shards_are_writable_and_the_cluster_grows_again() {
    simulate_cluster(async |world| {
        start_cluster(&world, 3, 2).await;
        kill(&world, &[0, 1, 2]);
        recover(&world, 1, &[]).await;
        start(&world, &[1]).await;
        assert!(has_loss(&world, 1, LossCause::LostShard));
        write(&world, 1, All, 2, 0).await;
        for index in [0, 2] {
            assert_removed(&world, index).await;
            world.set_disk(index, SimDisk::new(7));
            start(&world, &[index]).await;
        }
        world.wait_for_replication().await.expect("failed to replicate");
        assert_sum(&world, &[0, 1, 2], 2).await;
        assert!(!has_loss(&world, 1, LossCause::RolledBack));

        kill(&world, &[1]);
        execute(&world, 0, "CREATE DATABASE other").await;
        assert_sum(&world, &[0, 2], 2).await;
        kill(&world, &[0, 2]);
        recover(&world, 0, &[1]).await;
        start(&world, &[0, 1]).await;
        assert_sum(&world, &[0, 1], 2).await;
    });
}

#[test]
fn former_majority_is_fenced_even_if_it_removed_the_survivor() {
    for removes_survivor in [false, true] {
        simulate_cluster(async move |world| {
            start_cluster(&world, 3, 3).await;
            kill(&world, &[2]);
            start(&world, &[3]).await;
            sleep(&world, 5).await;
            if removes_survivor {
                execute(&world, 0, "DROP SERVER 3").await;
            }
            write(&world, 0, One, 5, 0).await;
            recover(&world, 2, &[]).await;
            start(&world, &[2]).await;
            sleep(&world, 5).await;
            assert!([0, 1, 3].iter().all(|index| world.running(*index).is_none()));
            assert_sum(&world, &[2], 1).await;
            kill(&world, &[2]);
            for index in [0, 1, 3] {
                assert_removed(&world, index).await;
            }
            assert!(has_tsm_file(&world, 0, "data/"));
        });
    }
}

#[test]
fn former_member_that_never_asks_is_fenced_long_after_the_recovery() {
    simulate_cluster(async |world| {
        start_cluster(&world, 2, 2).await;
        kill(&world, &[1]);
        sleep(&world, 5).await;
        execute(&world, 0, "DROP SERVER 2").await;
        recover(&world, 1, &[]).await;
        zip(world.isolate(1, Duration::from_secs(300)), Box::pin(start(&world, &[1]))).await;
        assert!(world.running(0).is_some());
        sleep(&world, 10).await;
        assert_removed(&world, 0).await;
    });
}

#[test]
fn kept_node_does_not_retain_the_rows_of_a_dropped_database() {
    simulate_cluster(async |world| {
        start_cluster(&world, 3, 3).await;
        execute(&world, 0, "DROP DATABASE db").await;
        sleep(&world, 3).await;
        kill(&world, &[0, 1, 2]);
        recover(&world, 0, &[1]).await;
        start(&world, &[0, 1]).await;
        sleep(&world, 5).await;
        assert!(!has_tsm_file(&world, 1, "data/"));
    });
}

#[test]
fn kept_node_with_a_longer_log_rejoins_and_retains_unknown_shards() {
    simulate_cluster(async |world| {
        start_cluster(&world, 4, 4).await;
        kill(&world, &[3]);
        write(&world, 1, One, 2, 0).await;
        write(&world, 1, Consistency::Quorum, 100, WEEK).await;
        kill(&world, &[0, 1, 2]);
        recover(&world, 3, &[1]).await;
        start(&world, &[3, 1]).await;
        write(&world, 1, All, 3, WEEK + 1).await;
        kill(&world, &[1]);
        start(&world, &[1]).await;
        assert_sum(&world, &[1, 3], 5).await;
        assert!(has_tsm_file(&world, 1, "data/2/") && has_loss(&world, 3, LossCause::RolledBack));
    });
}

#[test]
fn kept_nodes_rejoin_if_they_were_running_or_lost_their_metadata() {
    simulate_cluster(async |world| {
        start_cluster(&world, 3, 1).await;
        kill(&world, &[0, 2]);
        let is_metadata = |path: &str| path.starts_with("journal");
        world.set_disk(2, world.disk(2).with_paths_from(&SimDisk::new(1), is_metadata));
        recover(&world, 0, &[1, 2]).await;
        start(&world, &[0]).await;
        execute(&world, 0, "CREATE DATABASE other").await;
        sleep(&world, 5).await;
        assert!(world.running(1).is_none());
        kill(&world, &[1]);
        start(&world, &[1, 2]).await;
        assert_sum(&world, &[0, 1, 2], 1).await;
        assert_eq!(node(&world, 0).voters_and_leader().0, 3);
        assert_eq!(node(&world, 0).cores().view().current().losses.count(), 0);
    });
}

#[test]
fn recovery_on_two_survivors_gives_one_cluster() {
    simulate_cluster(async |world| {
        start_cluster(&world, 3, 2).await;
        kill(&world, &[0, 1, 2]);
        recover(&world, 0, &[1]).await;
        recover(&world, 1, &[0]).await;
        let (first, second) = zip(Box::pin(world.start(0, 1)), Box::pin(world.start(1, 1))).await;
        assert!(first.is_ok() || second.is_ok());
        start(&world, &Vec::from_iter((0..2).filter(|index| world.running(*index).is_none()))).await;
        write(&world, 0, All, 1, WEEK).await;
        assert_sum(&world, &[0, 1], 2).await;
    });
}

#[test]
fn interrupted_recovery_can_be_repeated_with_more_kept_nodes() {
    simulate_cluster(async |world| {
        start_cluster(&world, 3, 2).await;
        kill(&world, &[0, 1, 2]);
        let original = world.disk(0).durable_copy();
        let before = RecoveryPlan::read(&original, &original, &[]).await.expect("failed to plan");
        for change in 0.. {
            let disk = original.durable_copy();
            disk.stop_at_change(disk.changes() + change, StopMode::Fails);
            world.set_disk(0, disk.clone());
            let is_complete = try_to_recover(&world, 0, &[]).await.is_ok();
            let disk = disk.crash();
            world.set_disk(0, disk.clone());
            recover(&world, 0, &[1]).await;
            let after = RecoveryPlan::read(&disk, &disk, &[]).await.expect("failed to plan");
            assert_eq!(after.former, before.former);
            if is_complete {
                assert!(change > 2);
                break;
            }
        }
        start(&world, &[0, 1]).await;
        assert_sum(&world, &[0, 1], 1).await;
    });
}

#[test]
fn old_hints_do_not_undo_changes_on_a_single_survivor() {
    simulate_cluster(async |world| {
        start_cluster(&world, 3, 3).await;
        kill(&world, &[2]);
        write(&world, 0, One, 50, 0).await;
        write(&world, 0, One, 100, 1).await;
        sleep(&world, 1).await;
        write(&world, 1, One, 2, 0).await;
        execute(&world, 1, "DELETE FROM m WHERE time = 1").await;
        kill(&world, &[0, 1]);
        recover(&world, 0, &[]).await;
        start(&world, &[0]).await;
        assert_sum(&world, &[0], 2).await;
    });
}

#[test]
fn old_hints_do_not_undo_changes_after_the_last_peer_is_dropped() {
    simulate_cluster(async |world| {
        start_cluster(&world, 2, 2).await;
        kill(&world, &[1]);
        write(&world, 0, One, 100, 1).await;
        sleep(&world, 3).await;
        execute(&world, 0, "DELETE FROM m WHERE time = 1").await;
        execute(&world, 0, "DROP SERVER 2").await;
        for value in [2, 3] {
            write(&world, 0, One, value, 0).await;
            kill(&world, &[0]);
            start(&world, &[0]).await;
            assert_sum(&world, &[0], value).await;
            let entries = world.disk(0).list("").await.expect("failed to list the data directory");
            assert!(entries.iter().all(|entry| entry.name != "needs-versions"));
        }
    });
}

#[test]
fn last_node_stops_warning_about_a_write_that_only_its_peer_had() {
    simulate_cluster(async |world| {
        start_cluster(&world, 2, 2).await;
        world.disk(0).set_capacity(Some(0));
        write(&world, 0, One, 1, 0).await;
        sleep(&world, 3).await;
        write(&world, 0, One, 1, 0).await;
        kill(&world, &[1]);
        sleep(&world, 3).await;
        assert!(
            !warnings(&node(&world, 0).query(0, "SELECT v FROM m").await.expect("query failed")).is_empty()
        );
        world.disk(0).set_capacity(None);
        execute(&world, 0, "DROP SERVER 2").await;
        assert_sum(&world, &[0], 1).await;
    });
}

#[test]
fn single_survivor_replays_its_wal_by_version() {
    simulate_cluster(async |world| {
        start_cluster(&world, 3, 3).await;
        kill(&world, &[2]);
        write(&world, 0, One, 50, 0).await;
        sleep(&world, 3).await;
        kill(&world, &[0, 1]);
        start(&world, &[2]).await;
        sleep(&world, 60).await;
        write(&world, 2, One, 2, 0).await;
        // The hint with the older value now follows the newer one in the WAL.
        start(&world, &[0]).await;
        assert_sum(&world, &[2], 2).await;
        kill(&world, &[0, 2]);
        recover(&world, 2, &[]).await;
        for _ in 0..2 {
            start(&world, &[2]).await;
            assert_sum(&world, &[2], 2).await;
            kill(&world, &[2]);
        }
    });
}

#[test]
fn uncommitted_delete_is_completed_and_spares_newer_rows() {
    simulate_cluster(async |world| {
        start_cluster(&world, 3, 3).await;
        kill(&world, &[1, 2]);
        let leader = node(&world, 0);
        // A statement would not reach the log without a majority.
        let delete = delete_but_keep_types(&leader, TimeRange { start: 0, end: 9 });
        world.simulation.runtime().timeout(Duration::from_secs(1), delete).await;
        write(&world, 0, One, 2, 1).await;
        kill(&world, &[0]);
        recover(&world, 0, &[]).await;
        start(&world, &[0]).await;
        assert_sum(&world, &[0], 2).await;
    });
}

#[test]
fn data_nodes_recover_without_any_meta_node() {
    with_large_stack(|| {
        let world = World::with_meta_nodes(1, 1);
        world.simulation.clone().block_on(async move {
            start(&world, &[0, 1, 2]).await;
            execute(&world, 1, "CREATE DATABASE db WITH REPLICATION 1").await;
            write(&world, 1, All, 1, 0).await;
            kill(&world, &[0, 1, 2]);
            let error = try_to_recover(&world, 0, &[]).await.expect_err("all data was given up");
            assert!(error.to_string().contains("no data node would remain"), "{error}");
            recover(&world, 1, &[2]).await;
            start(&world, &[1, 2]).await;
            write(&world, 2, All, 1, WEEK).await;
            world.set_disk(0, SimDisk::new(7));
            start(&world, &[0]).await;
            assert_sum(&world, &[1, 2], 2).await;
        });
    });
}

#[test]
fn hints_that_become_corrupt_while_queued_are_reported() {
    for (writes, is_corrupt) in [(1, true), (3, true), (3, false)] {
        simulate_cluster(async move |world| {
            start_cluster(&world, 2, 1).await;
            kill(&world, &[1]);
            sleep(&world, 10).await;
            for time in 1..=writes {
                write(&world, 0, Consistency::Any, 1, time).await;
            }
            let disk = world.disk(0);
            for (path, _) in disk.files().iter().filter(|(path, _)| is_corrupt && path.starts_with("hints/"))
            {
                disk.flip_bits(path, 50, 1);
            }
            start(&world, &[1]).await;
            sleep(&world, 8).await;
            assert_eq!(has_loss(&world, 0, LossCause::DroppedHints), is_corrupt);
        });
    }
}

/// Starts two nodes and copies their disks. Each then receives the other's shards, and all shards get rows
/// at `times`. Kills the nodes, and returns the copies and the directories of `node_id`'s new shards.
async fn replicate_after_a_snapshot(
    world: &World,
    node_id: NodeId,
    times: &[i64],
) -> ([SimDisk; 2], Vec<String>) {
    start_cluster(world, 2, 1).await;
    let snapshots = [0, 1].map(|index| world.disk(index).durable_copy());
    let former = node(world, 0).cores().view().current();
    let is_new = |shard: &&ShardInfo| former.shards_on(node_id).all(|(_, old, _)| old.id != shard.id);
    execute(world, 0, "ALTER RETENTION POLICY autogen ON db REPLICATION 2").await;
    sleep(world, 30).await;
    let mut directories = Vec::new();
    for time in times {
        write(world, 0, All, 2, *time).await;
        let meta = node(world, 0).cores().view().current();
        let group = meta.retention_policy("db", "").and_then(|it| it.group_at(*time)).expect("no group");
        directories.extend(
            group.shards.iter().filter(is_new).map(|shard| format!("data/{}/{}/", group.id, shard.id)),
        );
    }
    assert!(directories.len() >= times.len());
    kill(world, &[0, 1]);
    (snapshots, directories)
}

#[test]
fn recovery_with_restored_metadata_keeps_the_wal_rows_of_later_replicas() {
    simulate_cluster(async |world| {
        let ([snapshot, _], directories) =
            replicate_after_a_snapshot(&world, NodeId(1), &[1, 9 * WEEK]).await;
        world.set_disk(0, world.disk(0).with_paths_from(&snapshot, |path| !path.starts_with("wal")));
        recover(&world, 0, &[]).await;
        for _ in 0..2 {
            start(&world, &[0]).await;
            kill(&world, &[0]);
        }
        for directory in &directories {
            assert!(has_tsm_file(&world, 0, directory), "{directory} is empty");
        }
    });
}

#[test]
fn later_replicas_are_kept_if_the_metadata_of_all_nodes_is_restored() {
    simulate_cluster(async |world| {
        let (snapshots, directories) = replicate_after_a_snapshot(&world, NodeId(1), &[1]).await;
        for (index, snapshot) in snapshots.iter().enumerate() {
            let disk = world.disk(index).with_paths_from(snapshot, |path| path.starts_with("journal"));
            world.set_disk(index, disk);
        }
        for _ in 0..2 {
            zip(start(&world, &[0]), start(&world, &[1])).await;
            sleep(&world, 5).await;
            assert!(has_loss(&world, 0, LossCause::RolledBack));
            kill(&world, &[0, 1]);
        }
        for directory in &directories {
            assert!(has_tsm_file(&world, 0, directory), "{directory} is empty");
        }
    });
}

#[test]
fn later_replica_outlives_the_drop_of_a_shard_that_is_placed_elsewhere() {
    simulate_cluster(async |world| {
        let (snapshots, directories) = replicate_after_a_snapshot(&world, NodeId(1), &[1]).await;
        for (index, snapshot) in snapshots.iter().enumerate() {
            let disk = world.disk(index).with_paths_from(snapshot, |path| path.starts_with("journal"));
            world.set_disk(index, disk);
        }
        zip(start(&world, &[0]), start(&world, &[1])).await;
        sleep(&world, 5).await;
        let shard = directories[0].split('/').nth(2).expect("not the directory of a shard");
        execute(&world, 0, &format!("DROP SHARD {shard}")).await;
        sleep(&world, 5).await;
        kill(&world, &[0]);
        start(&world, &[0]).await;
        assert!(has_tsm_file(&world, 0, &directories[0]));
    });
}

#[test]
fn later_replicas_are_kept_if_the_restored_cluster_has_moved_on() {
    simulate_cluster(async |world| {
        let (snapshots, directories) = replicate_after_a_snapshot(&world, NodeId(2), &[1]).await;
        for (index, snapshot) in snapshots.iter().enumerate() {
            let is_restored = |path: &str| index == 0 || path.starts_with("journal");
            world.set_disk(index, world.disk(index).with_paths_from(snapshot, is_restored));
        }
        // The voter is a whole copy, so nothing shows it that it is old.
        start(&world, &[0]).await;
        for week in 20..40 {
            write(&world, 0, Consistency::Any, 3, week * WEEK).await;
        }
        for _ in 0..2 {
            start(&world, &[1]).await;
            sleep(&world, 5).await;
            kill(&world, &[1]);
        }
        for directory in &directories {
            assert!(has_tsm_file(&world, 1, directory), "{directory} is empty");
        }
    });
}

/// Restores the meta directory of a last node, and starts the node that it has decommissioned `delay_ms`
/// later. Returns whether that node was refused, and not only fenced after its start.
fn restore_last_node(seed: u64, delay_ms: u64) -> bool {
    let world = World::new(seed);
    world.simulation.clone().block_on(async move {
        start_cluster(&world, 2, 1).await;
        let snapshot = world.disk(0).durable_copy();
        node(&world, 0).cluster_commands(0).decommission(NodeId(2)).await.expect("failed to decommission");
        sleep(&world, 60).await;
        assert_eq!(node(&world, 0).cores().view().current().nodes.len(), 1);
        kill(&world, &[0, 1]);
        world.set_disk(0, world.disk(0).with_paths_from(&snapshot, |path| path.starts_with("journal")));
        let ((), removed) = zip(start(&world, &[0]), async {
            world.simulation.runtime().sleep(Duration::from_millis(3_000 + delay_ms)).await;
            world.start(1, 1).await
        })
        .await;
        if removed.is_ok() {
            sleep(&world, 5).await;
            node(&world, 1).query(0, "SHOW DATABASES").await.expect_err("a removed node serves");
        }
        kill(&world, &[0]);
        start(&world, &[0]).await;
        assert_sum(&world, &[0], 1).await;
        removed.is_err()
    })
}

#[test]
fn restored_last_node_catches_up_from_the_node_that_it_has_decommissioned() {
    with_large_stack(|| {
        let seed = (1..100).find(|seed| restore_last_node(*seed, 0)).expect("no removed node was refused");
        // The removed node exits soon, possibly after it has forwarded a registration.
        for delay_ms in (200..3_000).step_by(200) {
            restore_last_node(seed, delay_ms);
        }
    });
}
