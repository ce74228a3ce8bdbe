//! Scenarios in which one of three nodes is down or has a faulty disk or clock.

use std::rc::Rc;
use std::time::Duration;

use futures_lite::future::zip;
use tidemark::write::Consistency::{All, One, Quorum};
use tidemark_engine::data::NodeId;
use tidemark_engine::task::join::join_all;
use tidemark_query::result::Cell;

use crate::cluster::{NODES, World};
use crate::node::Node;
use crate::repair::{ROWS, simulate_cluster, start_with_data, wait_for_rows};

const WEEK: i64 = 7 * 86_400 * 1_000_000_000;
const CATCH_UP_TIME: Duration = Duration::from_secs(10);

pub fn node(world: &World, node_index: usize) -> Rc<Node> {
    world.running(node_index).expect("node is not running").node
}

async fn wait(world: &World, seconds: u64) {
    world.simulation.runtime().sleep(Duration::from_secs(seconds)).await;
}

/// Starts three nodes, writes [`ROWS`] values of `v`, and waits until all nodes are voters.
pub async fn start_stable_cluster(world: &World, replicas: usize) {
    start_with_data(world, replicas).await;
    wait(world, 5).await;
}

/// Waits for replicas to catch up, then asserts that every node has `rows` values of a field. It also asserts
/// that no node is lagging, because a lagging node would read another node's replica instead of its own.
pub async fn assert_replicas_have_rows(world: &World, field: &str, rows: i64) {
    world.simulation.runtime().sleep(CATCH_UP_TIME).await;
    assert!(
        (0..NODES).all(|node_index| node(world, node_index).cores().cluster_progress().behind.is_empty())
    );
    wait_for_rows(world, field, rows, Duration::ZERO).await;
}

#[test]
fn repeatedly_rejected_batch_is_hinted_once() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 3).await;
        world.kill(2, false);
        wait(&world, 20).await;
        let first = node(&world, 0);
        let before = first.hints_queued();
        for _ in 0..10 {
            let error = first
                .write_with_consistency(All, 0, "m v=1i 1")
                .await
                .expect_err("the write succeeded although a replica is down");
            let start = "write failed: too few replicas responded for the consistency level, which needs 3: ";
            let text = error.to_string();
            assert_eq!(error.status(), 503);
            assert!(text.starts_with(start) && text.contains(" is unreachable; "), "{text}");
            assert!(text.contains("`tidemarkd cluster status`"), "{text}");
            wait(&world, 1).await;
        }
        assert_eq!(first.hints_queued() - before, 1);
        world.start(2, 1).await.expect("failed to start the node");
        assert_replicas_have_rows(&world, "v", ROWS + 1).await;
        first
            .write_with_consistency(All, 0, "m v=1i 1")
            .await
            .expect("failed to write after all replicas recovered");
    });
}

#[test]
fn cluster_tolerates_a_full_disk_and_the_node_catches_up() {
    const EXTRA_ROWS: i64 = 20_000;
    for full_node in 0..NODES {
        simulate_cluster(async move |world| {
            start_stable_cluster(&world, 3).await;
            world.disk(full_node).set_capacity(Some(0));
            // The batch exceeds the free WAL space, so the node can store it neither as rows nor as a hint.
            let lines: String = (1..=EXTRA_ROWS)
                .map(|row| {
                    format!("m v={}i {}\n", row.wrapping_mul(0x1e37_79b9_7f4a_7c15), (ROWS + row) * 1_000)
                })
                .collect();
            node(&world, full_node)
                .write_with_consistency(Quorum, 0, &lines)
                .await
                .expect("the other replicas did not accept the write");
            let other = node(&world, (full_node + 1) % NODES);
            for week in 0..4 {
                let line = format!("m new=1i {}", week * WEEK);
                other
                    .write_with_consistency(Quorum, 0, &line)
                    .await
                    .expect("a write that changes metadata failed while one disk was full");
            }
            wait(&world, 20).await;
            assert!(node(&world, full_node).write_errors().await[0].starts_with("disk full"));
            let result = node(&world, full_node).query(0, "SELECT new FROM m").await.expect("query failed");
            assert_eq!(result.messages.len(), 1, "expected a warning about stale metadata");
            world.disk(full_node).set_capacity(None);
            world.kill(full_node, true);
            world.start(full_node, 1).await.expect("failed to start the node");
            assert_replicas_have_rows(&world, "v", ROWS + EXTRA_ROWS).await;
            assert_replicas_have_rows(&world, "new", 4).await;
        });
    }
}

#[test]
fn writes_after_restart_with_a_clock_set_back_are_replicated() {
    for partition_time in [Duration::ZERO, Duration::from_secs(5)] {
        simulate_cluster(async move |world| {
            start_stable_cluster(&world, 3).await;
            wait(&world, 60).await;
            // Only a write makes the nodes save a new clock ceiling.
            node(&world, 0).write_with_consistency(All, 0, "m v=0i 0").await.expect("write failed");
            wait(&world, 5).await;
            let before = node(&world, 1).cores().next_version();
            world.kill(1, true);
            world.set_clock(1, -100_000);
            let restart = async {
                world.start(1, 1).await.expect("failed to start the node");
                assert!(node(&world, 1).cores().start_timestamp() > before.timestamp);
                node(&world, 1).write_with_consistency(One, 0, "m v=1i 1").await.expect("write failed");
            };
            zip(world.isolate(1, partition_time), restart).await;
            assert_replicas_have_rows(&world, "v", ROWS + 1).await;
        });
    }
}

#[test]
fn corrupt_hints_are_recovered_from_replicas() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 3).await;
        world.kill(2, false);
        for time in 1..=4 {
            node(&world, 0)
                .write_with_consistency(Quorum, 0, &format!("m v=1i {time}"))
                .await
                .expect("write failed");
            wait(&world, 20).await;
        }
        world.kill(0, false);
        let disk = world.disk(0);
        let hints =
            disk.files().into_iter().find(|(path, bytes)| path.starts_with("hints/3/") && !bytes.is_empty());
        disk.flip_bits(&hints.expect("no hint queue for node 3").0, 60, 4);
        world.start(0, 1).await.expect("failed to start the node");
        world.start(2, 1).await.expect("failed to start the node");
        assert_replicas_have_rows(&world, "v", ROWS + 4).await;
    });
}

#[test]
fn only_the_partitioned_node_warns_of_missing_rows() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 3).await;
        let queries = async {
            wait(&world, 5).await;
            for (node_index, warnings) in [(0, 0), (1, 1), (2, 0)] {
                let result =
                    node(&world, node_index).query(0, "SELECT count(v) FROM m").await.expect("query failed");
                assert_eq!(result.messages.len(), warnings, "node {}", node_index + 1);
            }
        };
        zip(world.isolate(1, CATCH_UP_TIME), queries).await;
    });
}

#[test]
fn down_node_keeps_its_shards_listed_as_under_replicated() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 2).await;
        let first = node(&world, 0);
        let third_node_shards = || first.cores().view().current().shards_on(NodeId(3)).count();
        let current_replicas = async || {
            let result = first.query(0, "SHOW REPLICATION").await.expect("query failed");
            (0..result.series[0].rows()).map(|row| result.series[0].values[5].get(row)).collect::<Vec<_>>()
        };
        let before = third_node_shards();
        world.kill(2, true);
        wait(&world, 40).await;
        first
            .write_with_consistency(All, 0, &format!("m v=1i {WEEK}"))
            .await
            .expect("failed to write to a new shard group, which should exclude the down node");
        assert_eq!(third_node_shards(), before);
        let replicas = current_replicas().await;
        let (degraded, healthy) = replicas.split_at(before);
        assert!(
            !degraded.is_empty() && degraded.iter().all(|replicas| *replicas == Cell::Integer(1)),
            "{replicas:?}"
        );
        assert!(
            !healthy.is_empty() && healthy.iter().all(|replicas| *replicas == Cell::Integer(2)),
            "{replicas:?}"
        );
        world.start(2, 1).await.expect("failed to start the node");
        assert_replicas_have_rows(&world, "v", ROWS + 1).await;
        assert!(current_replicas().await.iter().all(|replicas| *replicas == Cell::Integer(2)));
    });
}

#[test]
fn hints_lost_with_a_removed_node_are_repaired() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 3).await;
        world.kill(2, false);
        node(&world, 0).write_with_consistency(Quorum, 0, "m v=1i 1").await.expect("write failed");
        wait(&world, 20).await;
        world.kill(0, true);
        world.start(2, 1).await.expect("failed to start the node");
        wait(&world, 5).await;
        node(&world, 1).query(0, "DROP SERVER 1").await.expect("DROP failed");
        wait(&world, 10).await;
        assert!(node(&world, 2).cores().cluster_progress().behind.is_empty());
        let result = node(&world, 2).query(0, "SELECT v FROM m").await.expect("query failed");
        assert_eq!(result.series.iter().map(|series| series.rows() as i64).sum::<i64>(), ROWS + 1);
    });
}

#[test]
fn delete_covers_shard_groups_unknown_to_a_lagging_node() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 3).await;
        let first = node(&world, 0);
        world.disk(2).pause();
        first.write_with_consistency(Quorum, 0, &format!("m v=1i {WEEK}")).await.expect("write failed");
        first.query(0, &format!("DELETE FROM m WHERE time >= {WEEK}")).await.expect("delete failed");
        world.disk(2).resume();
        assert_replicas_have_rows(&world, "v", ROWS).await;
    });
}

#[test]
fn node_returns_no_stale_results_after_a_long_outage() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 3).await;
        world.kill(2, true);
        for time in 1..=360 {
            node(&world, time % 2)
                .write_with_consistency(Quorum, 0, &format!("m v=1i {time}"))
                .await
                .expect("write failed");
            wait(&world, 10).await;
        }
        world.start(2, 1).await.expect("failed to start the node");
        for _ in 0..20 {
            wait_for_rows(&world, "v", ROWS + 360, Duration::ZERO).await;
            world.simulation.runtime().sleep(Duration::from_millis(100)).await;
        }
        assert_replicas_have_rows(&world, "v", ROWS + 360).await;
    });
}

#[test]
fn restarted_replica_that_missed_writes_is_not_read() {
    const SERIES: i64 = 20;
    for (after_join_ms, after_restart_ms) in
        [0, 150, 600].into_iter().flat_map(|first| [(first, 0), (first, 120)])
    {
        simulate_cluster(async move |world| {
            let runtime = world.simulation.runtime();
            start_with_data(&world, 2).await;
            runtime.sleep(Duration::from_millis(after_join_ms)).await;
            world.kill(1, false);
            let lines: String = (0..SERIES).map(|host| format!("m,host=h{host} v=1i 1\n")).collect();
            node(&world, 2).write_with_consistency(One, 0, &lines).await.expect("write failed");
            world.start(1, 1).await.expect("failed to start the node");
            runtime.sleep(Duration::from_millis(after_restart_ms)).await;
            let check_node = async |node_index| {
                for _ in 0..40 {
                    let result = node(&world, node_index).query(0, "SELECT v FROM m WHERE time = 1").await;
                    let rows: usize =
                        result.expect("query failed").series.iter().map(|series| series.rows()).sum();
                    assert_eq!(
                        rows as i64,
                        SERIES,
                        "node {}, {after_join_ms} and {after_restart_ms} ms",
                        node_index + 1
                    );
                    runtime.sleep(Duration::from_millis(50)).await;
                }
            };
            join_all((0..NODES).map(check_node).collect()).await;
        });
    }
}
