//! Tests that a query sees the writes that its node has acknowledged, even if some replicas lack them.

use std::time::Duration;

use futures_lite::future::zip;
use tidemark::write::Consistency::{All, One};

use crate::cluster::{NODES, World};
use crate::outages::node;
use crate::repair::simulate_cluster;

/// Enough series to reach every shard.
const SERIES: usize = 24;

/// Writes use one core of a node, and queries use the other.
const WRITE_CORE: usize = 1;
const QUERY_CORE: usize = 0;

fn lines(time: usize) -> String {
    (0..SERIES).map(|series| format!("m,s=s{series} v=1i {time}\n")).collect()
}

async fn sleep_ms(world: &World, milliseconds: u64) {
    world.simulation.runtime().sleep(Duration::from_millis(milliseconds)).await;
}

/// Starts a cluster in which every node knows the field's type, so that a write needs only the replicas.
async fn start(world: &World, replicas: usize) {
    for node_index in 0..NODES {
        world.start(node_index, 2).await.expect("failed to start the node");
    }
    let create = format!("CREATE DATABASE db WITH REPLICATION {replicas}");
    node(world, 0).query(0, &create).await.expect("failed to create the database");
    for node_index in 0..NODES {
        let node = node(world, node_index);
        node.write_with_consistency(All, WRITE_CORE, &lines(0)).await.expect("write failed");
    }
    sleep_ms(world, 5_000).await;
}

async fn write(world: &World, node_index: usize, time: usize) {
    let node = node(world, node_index);
    node.write_with_consistency(One, WRITE_CORE, &lines(time)).await.expect("write failed");
}

/// Returns the number of points at `time`, and whether the response has a warning.
async fn read(world: &World, node_index: usize, time: usize) -> (usize, bool) {
    let statement = format!("SELECT v FROM m WHERE time = {time}");
    let (node, runtime) = (node(world, node_index), world.simulation.runtime());
    let result = runtime.timeout(Duration::from_secs(10), node.query(QUERY_CORE, &statement)).await;
    let result = result.expect("query timed out").expect("query failed");
    (result.series.iter().map(|series| series.rows()).sum(), !result.messages.is_empty())
}

#[test]
fn query_avoids_a_replica_that_is_still_storing_a_write() {
    for replicas in [2, 3] {
        simulate_cluster(async move |world| {
            start(&world, replicas).await;
            for time in 1..=NODES * NODES {
                let (coordinator, stalled) = (time % NODES, time / NODES % NODES);
                let case = format!("{replicas} replicas, coordinator {coordinator}, stalled {stalled}");
                world.disk(stalled).pause();
                let start_ns = world.simulation.now_ns();
                write(&world, coordinator, time).await;
                assert_eq!(read(&world, coordinator, time).await, (SERIES, false), "{case}");
                assert!(world.simulation.now_ns() - start_ns < 100_000_000, "{case}: waited for the replica");
                world.disk(stalled).resume();
                sleep_ms(&world, 100).await;
            }
        });
    }
}

#[test]
fn query_avoids_a_replica_that_rejected_a_write() {
    simulate_cluster(async |world| {
        start(&world, 3).await;
        world.disk(0).fail_write(0);
        for time in 1..=3 {
            write(&world, 0, time).await;
            sleep_ms(&world, 100).await;
            assert_eq!(read(&world, 0, time).await, (SERIES, false), "write {time}");
        }
    });
}

#[test]
fn query_waits_or_warns_if_no_reachable_replica_has_a_write() {
    for (stall_ms, expects_warning) in [(200, false), (4_000, true)] {
        simulate_cluster(async move |world| {
            start(&world, 3).await;
            (0..2).for_each(|node_index| world.disk(node_index).pause());
            write(&world, 0, 1).await;
            world.kill(2, false);
            let resume = async {
                sleep_ms(&world, stall_ms).await;
                (0..2).for_each(|node_index| world.disk(node_index).resume());
            };
            let ((points, has_warning), ()) = zip(read(&world, 0, 1), resume).await;
            assert_eq!(has_warning, expects_warning, "stalled for {stall_ms} ms");
            assert!(has_warning || points == SERIES, "{points} points without a warning");
        });
    }
}

#[test]
fn replica_is_read_again_after_its_hints_are_delivered() {
    simulate_cluster(async |world| {
        start(&world, 2).await;
        for down in [1, 2] {
            world.kill(down, false);
            write(&world, 0, down).await;
            world.start(down, 2).await.expect("failed to start the node");
            sleep_ms(&world, 10_000).await;
        }
        assert_eq!([read(&world, 0, 1).await, read(&world, 0, 2).await], [(SERIES, false); 2]);
    });
}
