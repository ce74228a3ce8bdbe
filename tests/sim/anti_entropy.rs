//! Tests of the repair of differences that coverage cannot see, and of corruption in several replicas.

use std::time::Duration;

use tidemark::write::Consistency;
use tidemark_engine::data::NodeId;
use tidemark_engine::data::coverage::Span;
use tidemark_engine::disk::Disk;
use tidemark_engine::store::ShardWrite;
use tidemark_engine::task::join::join_all;
use tidemark_meta::LossCause;
use tidemark_model::SeriesKey;

use crate::cluster::{NODES, World};
use crate::node::{Node, Topology};
use crate::owners::row;
use crate::repair::{ROWS, data_files, simulate_cluster, start_with_data, wait_for_rows};

pub async fn sleep(world: &World, seconds: u64) {
    world.simulation.runtime().sleep(Duration::from_secs(seconds)).await;
}

/// Returns the indexes of the nodes that own the shard with the data.
pub fn owners(world: &World) -> Vec<usize> {
    let cores = |index| world.running(index).expect("node is not running").node.cores().clone();
    let meta = cores(0).view().current();
    let policy = meta.retention_policy("db", "").expect("no default retention policy");
    let shard = policy.group_at(2).expect("no shard group").shard_for(SeriesKey::build(b"m", &[]).hash());
    (0..NODES).filter(|index| shard.has_replica_on(NodeId(cores(*index).node()))).collect()
}

/// Gives each owner a batch with the same span, but with its own field and value.
pub async fn write_differently(world: &World, values: &[(&str, i64)]) {
    let (key, first) = (SeriesKey::build(b"m", &[]), world.running(0).expect("node is not running").node);
    let (meta, version) = (first.cores().view().current(), first.cores().next_version());
    let policy = meta.retention_policy("db", "").expect("no default retention policy");
    let group = policy.group_at(2).expect("no shard group");
    for (index, (field, value)) in owners(world).into_iter().zip(values) {
        let mut batch = row(&key, field, *value);
        batch.set_span(Span::standalone(version, b"same"));
        let write = ShardWrite { shard: group.shard_for(key.hash()).id, group: group.id, batch };
        let node = world.running(index).expect("node is not running").node;
        node.cores().write(0, vec![write]).await.expect("write failed");
    }
}

/// Waits until each owner has exactly the `expected` fields, with these values.
async fn wait_for_values(world: &World, expected: &[(&str, Option<i64>)]) {
    let mut wrong = Vec::new();
    for _ in 0..60 {
        sleep(world, 5).await;
        wrong.clear();
        for (index, (field, value)) in
            owners(world).into_iter().flat_map(|at| expected.iter().map(move |e| (at, e)))
        {
            let condition = value.map_or(String::new(), |value| format!("WHERE {field} = {value}"));
            let node = world.running(index).expect("node is not running").node;
            let result = node.query(0, &format!("SELECT {field} FROM m {condition}")).await;
            if result.map(|result| result.series.len()) != Ok(usize::from(value.is_some())) {
                wrong.push((index, *field));
            }
        }
        if wrong.is_empty() {
            return;
        }
    }
    panic!("these nodes and fields have the wrong values: {wrong:?}");
}

fn check_repair(written: &'static [(&str, i64)], expected: &'static [(&str, Option<i64>)]) {
    simulate_cluster(async move |world| {
        start_with_data(&world, written.len()).await;
        // Each field must be known to all nodes, or a query would not look for it.
        let lines: String = written.iter().map(|(field, _)| format!("m {field}=0i 3\n")).collect();
        let first = world.running(0).expect("node is not running").node;
        first.write_with_consistency(Consistency::All, 0, &lines).await.expect("write failed");
        first.query(0, "DELETE FROM m WHERE time = 3").await.expect("delete failed");
        write_differently(&world, written).await;
        wait_for_values(&world, expected).await;
        wait_for_rows(&world, "v", ROWS, Duration::from_secs(5)).await;
    });
}

#[test]
fn majority_wins_wherever_the_odd_replica_is() {
    check_repair(&[("b", 9), ("a", 1), ("a", 1)], &[("a", Some(1)), ("b", None)]);
    check_repair(&[("a", 1), ("a", 1), ("a", 9)], &[("a", Some(1))]);
}

#[test]
fn replicas_without_a_majority_keep_the_union() {
    check_repair(&[("a", 1), ("b", 2)], &[("a", Some(1)), ("b", Some(2))]);
    check_repair(&[("a", 1), ("b", 2), ("c", 3)], &[("a", Some(1)), ("b", Some(2)), ("c", Some(3))]);
}

#[test]
fn winner_of_a_conflict_does_not_depend_on_the_order_of_owners() {
    check_repair(&[("a", 1), ("a", 2)], &[("a", Some(2))]);
    check_repair(&[("a", 2), ("a", 1)], &[("a", Some(2))]);
}

#[test]
fn difference_is_repaired_while_the_shard_is_written() {
    simulate_cluster(async |world| {
        start_with_data(&world, NODES).await;
        write_differently(&world, &[("v", 1), ("v", 1), ("v", 9)]).await;
        let first = world.running(0).expect("node is not running").node;
        for second in 0..100_i64 {
            let line = format!("m w={}i {}", second % 2, 86_400_000_000_000 + second);
            first.write(0, &line).await.expect("write failed");
            sleep(&world, 1).await;
        }
        for index in 0..NODES {
            let node = world.running(index).expect("node is not running").node;
            let result = node.query(0, "SELECT v FROM m WHERE time = 2 AND v = 1").await;
            assert_eq!(result.map(|result| result.series.len()), Ok(1), "node {index}");
        }
        wait_for_rows(&world, "w", 100, Duration::from_secs(5)).await;
    });
}

/// Restarts each owner with a bit flipped at this percentage of its file, or without the file.
async fn corrupt(world: &World, owners: &[usize], percentages: &[Option<usize>]) {
    sleep(world, 20).await;
    owners.iter().for_each(|index| world.kill(*index, false));
    for (index, percentage) in owners.iter().zip(percentages) {
        let disk = world.disk(*index);
        let (path, bytes) =
            data_files(&disk).into_iter().max_by_key(|(_, bytes)| bytes.len()).expect("no file");
        match percentage {
            Some(percentage) => disk.flip_bits(&path, bytes.len() * percentage / 100, 4),
            None => disk.remove_file(&path).await.expect("removal failed"),
        }
    }
    let starts = owners.iter().map(|index| world.start(*index, 1));
    for started in join_all(starts.collect()).await {
        started.expect("failed to start the node");
    }
}

/// Writes several blocks to a shard, corrupts its replicas, and checks whether the rows come back or are
/// reported as lost.
fn check_corruption(replicas: usize, percentages: &'static [Option<usize>], is_lost: bool) {
    const VALUES: i64 = 8_000;
    simulate_cluster(async move |world| {
        for index in 0..NODES {
            world.start(index, 1).await.expect("failed to start the node");
        }
        let node = || world.running(0).expect("node is not running").node;
        node().query(0, &format!("CREATE DATABASE db WITH REPLICATION {replicas}")).await.expect("failed");
        let lines: String =
            (0..VALUES).map(|row| format!("m v={}i {row}\n", row.pow(3) * 7_919 % 1_000_000_007)).collect();
        node().write_with_consistency(Consistency::All, 0, &lines).await.expect("write failed");
        corrupt(&world, &owners(&world)[..percentages.len()], percentages).await;
        // Only anti-entropy looks at a replicated shard. Any other needs a query to find the corruption.
        if replicas == 1 {
            sleep(&world, 10).await;
            assert!(node().query(0, "SELECT v FROM m").await.is_err());
        }
        sleep(&world, 60).await;
        let meta = node().cores().view().current();
        assert_eq!(meta.losses.reports.iter().any(|report| report.cause == LossCause::CorruptFile), is_lost);
        if !is_lost {
            for index in owners(&world) {
                assert!(!data_files(&world.disk(index)).is_empty());
            }
            wait_for_rows(&world, "v", VALUES, Duration::ZERO).await;
        }
    });
}

#[test]
fn replicas_with_different_corrupt_blocks_repair_each_other() {
    check_corruption(2, &[Some(15), Some(60)], false);
}

#[test]
fn missing_file_is_restored() {
    check_corruption(2, &[None], false);
}

#[test]
fn block_that_no_replica_can_supply_is_reported() {
    check_corruption(2, &[Some(15), Some(15)], true);
    check_corruption(2, &[Some(15), None], true);
    check_corruption(1, &[Some(15)], true);
}

#[test]
fn standalone_server_reports_a_missing_file() {
    simulate_cluster(async |world| {
        let (machine, disk) = (world.simulation.add_machine(), world.disk(0));
        let node = Node::start_with_topology(&machine.runtime(), &disk, 1, Topology::Standalone).await;
        let node = node.expect("failed to start the node");
        node.query(0, "CREATE DATABASE db").await.expect("failed to create the database");
        node.write(0, "m v=1i 1").await.expect("write failed");
        while data_files(&disk).is_empty() {
            sleep(&world, 5).await;
        }
        sleep(&world, 5).await;
        machine.kill();
        let disk = disk.crash();
        for (path, _) in data_files(&disk) {
            disk.remove_file(&path).await.expect("removal failed");
        }
        let node = Node::start(&world.simulation, &disk, 1).await.expect("failed to restart the node");
        assert!(node.query(0, "SELECT v FROM m").await.is_err());
        sleep(&world, 1).await;
        let meta = node.cores().view().current();
        let causes: Vec<_> = meta.losses.reports.iter().map(|report| report.cause).collect();
        assert_eq!(causes, [LossCause::CorruptFile]);
    });
}
