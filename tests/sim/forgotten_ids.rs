//! Tests of the ids that a cluster forgets when the metadata of all its nodes is restored.

use futures_lite::future::zip;
use tidemark::write::Consistency::{All, Any};
use tidemark_engine::data::{ShardGroupId, ShardId};
use tidemark_engine::journal::{Journal, JournalOptions, remove_journal};
use tidemark_meta::Command;
use tidemark_meta::store::offline;

use crate::anti_entropy::sleep;
use crate::cluster::World;
use crate::fencing::assert_fenced;
use crate::outages::node;
use crate::recovery::{WEEK, assert_sum, execute, has_tsm_file, kill, recover, start, start_cluster, write};
use crate::repair::simulate_cluster;

const REFUSAL: &str = "to another shard";

/// Each selects the restored paths of a node: the meta directory, and perhaps the data or the WAL directory.
const RESTORES: [fn(&str) -> bool; 3] = [
    |path| path.starts_with("journal"),
    |path| !path.starts_with("wal"),
    |path| path.starts_with("journal") || path.starts_with("wal"),
];

/// Stops two nodes, and restores them to before a shard group, which it returns. The voter, node 0, is a
/// whole copy, so nothing shows it that it is old. Of node 1, `is_restored` selects the paths.
async fn forget_group(world: &World, is_restored: fn(&str) -> bool) -> ShardGroupId {
    start_cluster(world, 2, 2).await;
    let [whole, partial] = [0, 1].map(|index| world.disk(index).durable_copy());
    write(world, 0, All, 2, 9 * WEEK).await;
    let meta = node(world, 0).cores().view().current();
    kill(world, &[0, 1]);
    world.set_disk(0, whole);
    world.set_disk(1, world.disk(1).with_paths_from(&partial, is_restored));
    meta.retention_policy("db", "").and_then(|it| it.group_at(9 * WEEK)).expect("no group").id
}

/// Has node 0 alone give the forgotten ids to a group of another database.
async fn reuse_ids(world: &World, group: ShardGroupId) {
    start(world, &[0]).await;
    execute(world, 0, "ALTER DATABASE db RENAME TO former").await;
    execute(world, 0, "CREATE DATABASE db WITH REPLICATION 2").await;
    write(world, 0, Any, 4, 9 * WEEK + 1).await;
    assert!(node(world, 0).cores().view().current().live_group(group).is_some());
}

#[test]
fn forgotten_shards_are_set_apart_on_a_node_that_starts_without_the_voter() {
    for is_restored in &RESTORES[..2] {
        simulate_cluster(async |world| {
            let group = forget_group(&world, *is_restored).await;
            start(&world, &[1, 0]).await;
            sleep(&world, 5).await;
            write(&world, 0, All, 4, 19 * WEEK).await;
            kill(&world, &[1]);
            start(&world, &[1]).await;
            assert_sum(&world, &[0, 1], 5).await;
            assert!(has_tsm_file(&world, 1, &format!("data/{group}/")));
            assert!(node(&world, 0).cores().view().current().live_group(group).is_none());
        });
    }
}

#[test]
fn write_that_waits_for_the_voter_takes_no_forgotten_id() {
    simulate_cluster(async |world| {
        let group = forget_group(&world, RESTORES[0]).await;
        start(&world, &[1]).await;
        zip(write(&world, 1, Any, 4, 19 * WEEK), start(&world, &[0])).await;
        assert_sum(&world, &[0, 1], 5).await;
        assert!(node(&world, 0).cores().view().current().live_group(group).is_none());
    });
}

#[test]
fn node_refuses_to_start_if_its_shard_ids_were_reused() {
    for is_restored in RESTORES {
        simulate_cluster(async move |world| {
            let group = forget_group(&world, is_restored).await;
            reuse_ids(&world, group).await;
            for _ in 0..2 {
                let error = world.start(1, 1).await.expect_err("the node started");
                assert!(error.contains(REFUSAL), "{error}");
            }
        });
    }
}

#[test]
fn node_still_refuses_to_start_after_a_recovery() {
    simulate_cluster(async |world| {
        let group = forget_group(&world, RESTORES[0]).await;
        reuse_ids(&world, group).await;
        world.start(1, 1).await.expect_err("the node started");
        kill(&world, &[0, 1]);
        recover(&world, 0, &[1]).await;
        start(&world, &[0]).await;
        let error = world.start(1, 1).await.expect_err("the node started in the recovered cluster");
        assert!(error.contains(REFUSAL), "{error}");
    });
}

#[test]
fn retained_shards_are_not_served_as_others_after_a_second_restore() {
    simulate_cluster(async |world| {
        let group = forget_group(&world, RESTORES[0]).await;
        let [whole, partial] = [0, 1].map(|index| world.disk(index).durable_copy());
        // The second startup finds that the ids were skipped, and rewrites the record.
        for _ in 0..2 {
            start(&world, &[1, 0]).await;
            sleep(&world, 5).await;
            kill(&world, &[0, 1]);
        }
        world.set_disk(0, whole);
        world.set_disk(1, world.disk(1).with_paths_from(&partial, RESTORES[0]));
        reuse_ids(&world, group).await;
        let error = world.start(1, 1).await.expect_err("the node started");
        assert!(error.contains(REFUSAL), "{error}");
    });
}

#[test]
fn running_node_is_fenced_and_keeps_its_files_if_its_shard_ids_were_reused() {
    simulate_cluster(async |world| {
        let group = forget_group(&world, RESTORES[0]).await;
        reuse_ids(&world, group).await;
        kill(&world, &[0]);
        start(&world, &[1, 0]).await;
        sleep(&world, 5).await;
        assert_fenced(&world, 1, REFUSAL).await;
        kill(&world, &[1]);
        execute(&world, 0, "DROP DATABASE db").await;
        start(&world, &[1]).await;
        sleep(&world, 5).await;
        assert!(has_tsm_file(&world, 1, &format!("data/{group}/")));
    });
}

#[test]
fn group_that_is_created_again_for_the_same_points_is_served() {
    simulate_cluster(async |world| {
        forget_group(&world, RESTORES[0]).await;
        start(&world, &[0]).await;
        write(&world, 0, Any, 2, 9 * WEEK).await;
        start(&world, &[1]).await;
        assert_sum(&world, &[0, 1], 3).await;
    });
}

#[test]
fn retained_shards_that_the_cluster_still_has_are_served_and_later_dropped() {
    simulate_cluster(async |world| {
        start_cluster(&world, 2, 2).await;
        let snapshot = world.disk(1).durable_copy();
        write(&world, 0, All, 2, 9 * WEEK).await;
        kill(&world, &[0, 1]);
        world.set_disk(1, world.disk(1).with_paths_from(&snapshot, RESTORES[0]));
        start(&world, &[1, 0]).await;
        assert_sum(&world, &[0, 1], 3).await;
        kill(&world, &[1]);
        start(&world, &[1]).await;
        assert!(has_tsm_file(&world, 1, "data/"));
        kill(&world, &[1]);
        execute(&world, 0, "CREATE DATABASE other").await;
        execute(&world, 0, "DROP DATABASE db").await;
        start(&world, &[1]).await;
        sleep(&world, 5).await;
        assert!(!has_tsm_file(&world, 1, "data/"));
    });
}

#[test]
fn forgotten_shards_are_kept_if_a_startup_fails_after_it_has_caught_up() {
    simulate_cluster(async |world| {
        let group = forget_group(&world, RESTORES[0]).await;
        start(&world, &[0]).await;
        // The cluster is past the forgotten ids, so they look like those of dropped shards.
        let skip = Command::SkipIds { group, shard: ShardId(0) };
        node(&world, 0).cores().propose(skip).await.expect("failed to skip the ids");
        let options = JournalOptions::without_preallocation();
        let opened = Journal::open(world.disk(1), "retained-shards", options, |_, _| Ok(())).await;
        opened.expect("failed to open the list").0.append(b"invalid").await.expect("failed to append");
        world.start(1, 1).await.expect_err("the node retained its shards");
        world.kill(1, false);
        assert!(offline::read(world.disk(1), "journal").await.meta.last_shard_group_id > group.0);
        remove_journal(&world.disk(1), "retained-shards").await.expect("failed to remove the list");
        start(&world, &[1]).await;
        sleep(&world, 5).await;
        assert!(has_tsm_file(&world, 1, &format!("data/{group}/")));
    });
}
