//! Tests that shard copies and repairs never cost a replica, and that one bad shard does not block others.

use std::sync::Arc;
use std::time::Duration;

use tidemark_meta::{ClusterMeta, OwnerState};

use crate::cluster::World;
use crate::repair::{ROWS, data_files, simulate_cluster};

const WEEK_NS: i64 = 7 * 86_400 * 1_000_000_000;
const WEEKS: i64 = 8;

/// Long enough for any repair or move that can finish to do so.
const SETTLE_TIME: Duration = Duration::from_secs(200);

fn meta(world: &World) -> Arc<ClusterMeta> {
    world.running(0).expect("node is not running").node.cores().view().current()
}

async fn wait_until(world: &World, what: &str, condition: impl Fn() -> bool) {
    for _ in 0..1_500 {
        if condition() {
            return;
        }
        world.simulation.runtime().sleep(Duration::from_secs(1)).await;
    }
    panic!("timed out waiting until {what}");
}

/// Starts one node and writes `ROWS` values to `WEEKS` historical shards with one replica each.
async fn start_single_node(world: &World) {
    world.start(0, 1).await.expect("failed to start the node");
    let node = world.running(0).expect("node is not running").node;
    node.query(0, "CREATE DATABASE db WITH REPLICATION 1").await.expect("failed to create the database");
    for week in 0..WEEKS {
        let line = |row| format!("m v={}i {}\n", row * 7_919 % 10_007, week * WEEK_NS + row);
        node.write(0, &(0..ROWS / WEEKS).map(line).collect::<String>()).await.expect("write failed");
    }
    wait_until(world, "all shards have a file", || data_files(&world.disk(0)).len() == WEEKS as usize).await;
}

/// Corrupts the newest shard of the first node, which is the first to be copied or moved.
fn corrupt_newest_shard(world: &World) {
    let (path, _) = data_files(&world.disk(0)).into_iter().max().expect("no data files");
    // Most of such a small file is padding, so corrupt its first block.
    world.disk(0).flip_bits(&path, 100, 4);
}

#[test]
fn corrupt_shard_does_not_block_other_copies() {
    simulate_cluster(async |world| {
        start_single_node(&world).await;
        corrupt_newest_shard(&world);
        let node = world.running(0).expect("node is not running").node;
        let alter = "ALTER RETENTION POLICY autogen ON db REPLICATION 2";
        node.query(0, alter).await.expect("failed to alter the policy");
        world.start(1, 1).await.expect("failed to start the node");
        wait_until(&world, "the intact shards have two replicas", || {
            let meta = meta(&world);
            let copied = meta.live_shards().filter(|(_, shard)| shard.serving_replicas().count() == 2);
            copied.count() == meta.live_shards().count() - 1
        })
        .await;
    });
}

#[test]
fn corrupt_shard_does_not_block_later_moves() {
    simulate_cluster(async |world| {
        start_single_node(&world).await;
        corrupt_newest_shard(&world);
        world.start(1, 1).await.expect("failed to start the node");
        let is_moving = || meta(&world).live_shards().any(|(_, shard)| shard.is_moving());
        wait_until(&world, "moves have started", is_moving).await;
        world.start(2, 1).await.expect("failed to start the node");
        wait_until(&world, "the third node has a shard", || !data_files(&world.disk(2)).is_empty()).await;
    });
}

#[test]
fn old_owner_keeps_its_files_while_the_new_owner_is_down() {
    simulate_cluster(async |world| {
        start_single_node(&world).await;
        world.start(1, 1).await.expect("failed to start the node");
        let count = |state| {
            let meta = meta(&world);
            let owners = meta.live_shards().flat_map(|(_, shard)| &shard.owners);
            owners.filter(|owner| owner.state == state).count()
        };
        let are_copied = || count(OwnerState::Leaving) > 0 && count(OwnerState::Joining) == 0;
        wait_until(&world, "the shards are copied", are_copied).await;
        world.kill(1, false);
        world.simulation.runtime().sleep(SETTLE_TIME).await;
        assert_eq!(data_files(&world.disk(0)).len(), WEEKS as usize, "the last live replica was deleted");
        world.start(1, 1).await.expect("failed to start the node");
        wait_until(&world, "the moves have finished", || count(OwnerState::Leaving) == 0).await;
    });
}
