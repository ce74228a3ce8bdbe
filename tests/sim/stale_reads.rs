//! Tests of what queries, SHOW REPLICATION and DROP SERVER report about stale replicas.

use std::time::Duration;

use futures_lite::future::zip;
use tidemark::write::Consistency::{All, One};
use tidemark_engine::task::join::join_all;
use tidemark_query::result::CollectingSink;

use crate::cluster::{NODES, World};
use crate::outages::{node, start_stable_cluster};
use crate::repair::{ROWS, simulate_cluster};

const WEEK: i64 = 7 * 86_400 * 1_000_000_000;

pub fn warnings(result: &CollectingSink) -> Vec<&str> {
    result.messages.iter().map(|(_, text)| text.as_str()).collect()
}

async fn query(world: &World, node_index: usize, statement: &str) -> CollectingSink {
    let (node, runtime) = (node(world, node_index), world.simulation.runtime());
    let result = runtime.timeout(Duration::from_secs(20), node.query(0, statement)).await;
    result.expect("query timed out").expect(statement)
}

#[test]
fn warning_names_the_shard_group_of_a_stale_local_replica() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 3).await;
        let (first, line) = (node(&world, 0), format!("m v=1i {WEEK}"));
        first.write_with_consistency(All, 0, &line).await.expect("write failed");
        // Only the third node stores the next write.
        (0..2).for_each(|node_index| world.disk(node_index).fail_write(0));
        first.write_with_consistency(One, 0, &format!("m v=2i {WEEK}")).await.expect("write failed");
        world.kill(2, false);
        assert_eq!(warnings(&query(&world, 0, "SELECT count(v) FROM m WHERE time < 1h").await), [""; 0]);
        let warning = "recently written rows may be missing: no replica has caught up yet (from \
                       1970-01-05T00:00:00Z to 1970-01-12T00:00:00Z)";
        assert_eq!(warnings(&query(&world, 0, "SELECT count(v) FROM m").await), [warning]);
    });
}

#[test]
fn warning_of_a_node_without_a_lease_covers_all_time() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 3).await;
        (0..NODES).for_each(|node_index| world.kill(node_index, false));
        world.start(2, 1).await.expect("failed to start the node");
        for statement in ["SELECT count(v) FROM m WHERE time < 1h", "SHOW DATABASES"] {
            let result = query(&world, 2, statement).await;
            assert!(matches!(warnings(&result)[..], [text] if text.ends_with(" (all time)")), "{statement}");
        }
    });
}

#[test]
fn reads_right_after_a_cluster_restart_wait_instead_of_warning() {
    for replicas in 1..=3 {
        simulate_cluster(async move |world| {
            start_stable_cluster(&world, replicas).await;
            (0..NODES).for_each(|node_index| world.kill(node_index, false));
            let restart_and_read = async |node_index| {
                world.start(node_index, 1).await.expect("failed to start the node");
                let result = query(&world, node_index, "SELECT v FROM m").await;
                assert_eq!(warnings(&result), [""; 0], "{replicas} replicas, node {node_index}");
                assert_eq!(result.series.iter().map(|series| series.rows() as i64).sum::<i64>(), ROWS);
            };
            join_all((0..NODES).map(restart_and_read).collect()).await;
        });
    }
}

#[test]
fn delete_that_waits_for_an_unreachable_node_causes_no_warnings() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 3).await;
        let runtime = world.simulation.runtime();
        let delete = async {
            runtime.sleep(Duration::from_secs(3)).await;
            query(&world, 0, "DROP MEASUREMENT other").await;
        };
        let read = async {
            runtime.sleep(Duration::from_secs(5)).await;
            for _ in 0..20 {
                assert_eq!(warnings(&query(&world, 1, "SELECT count(v) FROM m").await), [""; 0]);
                runtime.sleep(Duration::from_millis(250)).await;
            }
        };
        zip(world.isolate(2, Duration::from_secs(15)), zip(delete, read)).await;
    });
}

#[test]
fn delete_through_a_node_that_was_cut_off_applies_to_the_recreated_database() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 2).await;
        let recreate_and_delete = async {
            query(&world, 0, "DROP DATABASE db").await;
            query(&world, 0, "CREATE DATABASE db WITH REPLICATION 3").await;
            node(&world, 0).write_with_consistency(One, 0, "m v=1i 1").await.expect("write failed");
        };
        let delete = async {
            world.simulation.runtime().sleep(Duration::from_secs(19)).await;
            query(&world, 2, "DROP MEASUREMENT m").await;
        };
        zip(world.isolate(2, Duration::from_secs(20)), zip(recreate_and_delete, delete)).await;
        assert!(query(&world, 0, "SELECT v FROM m").await.series.is_empty());
    });
}

#[test]
fn drop_server_says_when_a_running_node_is_still_needed() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 2).await;
        let (first, runtime) = (node(&world, 0), world.simulation.runtime());
        let refusal = async || first.query(0, "DROP SERVER 2").await.map(|_| ()).expect_err("it was dropped");
        assert_eq!(
            refusal().await,
            "server 2 is running: stop it first, or use `tidemarkd cluster decommission`"
        );
        world.kill(2, false);
        let is_needed = async {
            while !refusal().await.contains("keep it running") {
                runtime.sleep(Duration::from_millis(100)).await;
            }
        };
        runtime.timeout(Duration::from_secs(10), is_needed).await.expect("the advice is to stop the node");
        query(&world, 0, "DROP SERVER 3").await;
    });
}

#[test]
fn query_that_fails_over_from_a_silent_replica_does_not_warn() {
    for silent in 0..2 {
        simulate_cluster(async move |world| {
            start_stable_cluster(&world, 2).await;
            let owners = crate::anti_entropy::owners(&world);
            let reader = (0..NODES).find(|index| !owners.contains(index)).expect("every node is an owner");
            let reader = node(&world, reader);
            let isolation = world.isolate(owners[silent], Duration::from_secs(20));
            let ((), result) = zip(isolation, reader.query(0, "SELECT v FROM m")).await;
            assert_eq!(warnings(&result.expect("query failed")), [""; 0]);
        });
    }
}
