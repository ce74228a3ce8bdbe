//! Tests of rebalancing and of the automatic repair of corrupt or incomplete replicas.

use std::rc::Rc;
use std::time::Duration;

use tidemark::write::Consistency;
use tidemark_engine::data::NodeId;
use tidemark_engine::data::coverage::Span;
use tidemark_engine::disk::sim::SimDisk;
use tidemark_engine::store::ShardWrite;
use tidemark_model::SeriesKey;

use crate::cluster::{NODES, World, with_large_stack};
use crate::owners::row;

pub const ROWS: i64 = 2_000;

/// Starts three nodes and writes `ROWS` values of one series to a shard whose time range is long past.
pub async fn start_with_data(world: &World, replicas: usize) {
    for node_index in 0..NODES {
        world.start(node_index, 1).await.expect("failed to start the node");
    }
    let first = world.running(0).expect("node is not running").node;
    first
        .query(0, &format!("CREATE DATABASE db WITH REPLICATION {replicas}"))
        .await
        .expect("failed to create the database");
    let lines: String =
        (0..ROWS).map(|row| format!("m v={}i {}\n", row * 7_919 % 10_007, row * 1_000)).collect();
    first.write_with_consistency(Consistency::All, 0, &lines).await.expect("write failed");
}

/// Waits until every node returns `rows` values for a field. Panics after `timeout`.
pub async fn wait_for_rows(world: &World, field: &str, rows: i64, timeout: Duration) {
    let runtime = world.simulation.runtime();
    let deadline_ns = runtime.monotonic_ns() + timeout.as_nanos() as u64;
    loop {
        let mut counts = Vec::new();
        for node_index in 0..NODES {
            let node = world.running(node_index).expect("node is not running").node;
            let result = node.query(0, &format!("SELECT {field} FROM m")).await;
            counts.push(
                result.map(|result| result.series.iter().map(|series| series.rows() as i64).sum::<i64>()),
            );
        }
        if counts.iter().all(|result| *result == Ok(rows)) {
            return;
        }
        assert!(runtime.monotonic_ns() < deadline_ns, "expected {rows} rows on every node, got {counts:?}");
        runtime.sleep(Duration::from_secs(1)).await;
    }
}

pub fn data_files(disk: &SimDisk) -> Vec<(String, Vec<u8>)> {
    disk.files().into_iter().filter(|(path, _)| path.starts_with("data/") && path.ends_with(".tsm")).collect()
}

/// Runs `test` in a simulated cluster with a fixed seed. No node is running yet.
pub fn simulate_cluster<T: Future<Output = ()> + 'static>(
    test: impl FnOnce(Rc<World>) -> T + Send + 'static,
) {
    with_large_stack(move || {
        let world = World::new(1);
        world.simulation.clone().block_on(test(world));
    });
}

#[test]
fn shards_are_rebalanced_to_new_nodes() {
    simulate_cluster(async |world| {
        world.start(0, 2).await.expect("failed to start the node");
        let first = world.running(0).expect("node is not running").node;
        first.query(0, "CREATE DATABASE db WITH REPLICATION 1").await.expect("failed to create the database");
        const WEEK: i64 = 7 * 86_400 * 1_000_000_000;
        let lines: String = (0..ROWS)
            .map(|index| format!("m,h=h{} v={index}i {}\n", index % 20, index * WEEK / 100))
            .collect();
        first.write(0, &lines).await.expect("write failed");
        for index in 1..NODES {
            world.start(index, 1).await.expect("failed to start the node");
        }
        let shards = || {
            let meta = first.cores().view().current();
            let shard_counts = meta.nodes.iter().map(|node| meta.shards_on(node.id).count());
            (shard_counts.collect::<Vec<_>>(), meta.live_shards().any(|(_, shard)| shard.is_moving()))
        };
        let runtime = world.simulation.runtime();
        for _ in 0..600 {
            runtime.sleep(Duration::from_secs(1)).await;
            wait_for_rows(&world, "v", ROWS, Duration::ZERO).await;
            let (shard_counts, is_moving) = shards();
            if !is_moving
                && shard_counts.iter().max() <= shard_counts.iter().min().map(|min| min + 1).as_ref()
            {
                return;
            }
        }
        panic!("shards were not rebalanced: {:?}", shards());
    });
}

#[test]
fn corrupt_replica_is_restored_from_a_peer() {
    simulate_cluster(async |world| {
        start_with_data(&world, 3).await;
        world.simulation.runtime().sleep(Duration::from_secs(10)).await;
        world.kill(1, false);
        let disk = world.disk(1);
        let files = data_files(&disk);
        assert!(!files.is_empty());
        files.iter().for_each(|(path, bytes)| disk.flip_bits(path, bytes.len() / 2, 4));
        let corrupt = data_files(&disk);
        world.start(1, 1).await.expect("failed to start the node");
        // Until the repair finishes, queries on this node read from other replicas.
        world.simulation.runtime().sleep(Duration::from_secs(10)).await;
        wait_for_rows(&world, "v", ROWS, Duration::from_secs(120)).await;
        world.wait_for_replication().await.expect("replication was not restored");
        wait_for_rows(&world, "v", ROWS, Duration::from_secs(1)).await;
        assert!(data_files(&disk).iter().all(|file| !corrupt.contains(file)), "corrupt files remain");
    });
}

/// Stores a row of the field on only this node, as if the coordinator and its hints had been lost.
async fn write_to_one_replica(world: &World, node_index: usize, field: &str) {
    let node = world.running(node_index).expect("node is not running").node;
    let (key, meta) = (SeriesKey::build(b"m", &[]), node.cores().view().current());
    let policy = meta.retention_policy("db", "").expect("no default retention policy");
    let group = policy.group_at(2).expect("no shard group for the timestamp");
    let shard = group.shard_for(key.hash());
    assert!(shard.has_replica_on(NodeId(node.cores().node())));
    let mut batch = row(&key, field, 2);
    batch.set_span(Span::standalone(node.cores().next_version(), field.as_bytes()));
    node.cores()
        .write(0, vec![ShardWrite { shard: shard.id, group: group.id, batch }])
        .await
        .expect("write failed");
}

#[test]
fn replicas_that_lack_each_others_writes_are_equal_within_five_seconds() {
    simulate_cluster(async |world| {
        start_with_data(&world, NODES).await;
        world.wait_for_replication().await.expect("replication did not finish");
        for (node_index, field) in [(0, "a"), (1, "b")] {
            write_to_one_replica(&world, node_index, field).await;
        }
        world.simulation.runtime().sleep(Duration::from_secs(5)).await;
        for (field, rows) in [("v", ROWS), ("a", 1), ("b", 1)] {
            wait_for_rows(&world, field, rows, Duration::ZERO).await;
        }
    });
}

#[test]
fn write_that_only_a_stopped_node_has_is_fetched_when_it_returns() {
    simulate_cluster(async |world| {
        start_with_data(&world, NODES).await;
        write_to_one_replica(&world, 0, "a").await;
        world.kill(0, true);
        world.simulation.runtime().sleep(Duration::from_secs(60)).await;
        world.start(0, 1).await.expect("failed to start the node");
        wait_for_rows(&world, "a", 1, Duration::from_secs(5)).await;
    });
}

#[test]
fn idle_cluster_writes_nothing() {
    simulate_cluster(async |world| {
        start_with_data(&world, 2).await;
        let runtime = world.simulation.runtime();
        runtime.sleep(Duration::from_secs(120)).await;
        let writes = || (0..NODES).map(|node_index| world.disk(node_index).writes()).collect::<Vec<_>>();
        let before = writes();
        runtime.sleep(Duration::from_secs(120)).await;
        assert_eq!(writes(), before);
    });
}
