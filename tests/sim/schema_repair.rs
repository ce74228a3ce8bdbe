//! Tests of `DROP FIELD`, renames, and deletes in one retention policy.

use std::time::Duration;

use futures_lite::future::poll_once;
use tidemark::write::Consistency::Quorum;
use tidemark_engine::disk::sim::SimDisk;
use tidemark_runtime::sim::Simulation;

use crate::cluster::{NODES, World};
use crate::field_types::{accepts, cells};
use crate::node::Node;
use crate::outages::{assert_replicas_have_rows, node, start_stable_cluster};
use crate::repair::{ROWS, simulate_cluster};

#[test]
fn dropped_field_leaves_the_schema_and_accepts_a_new_type() {
    for with_restarts in [false, true] {
        let simulation = Simulation::new(1);
        let sim = simulation.clone();
        simulation.block_on(async move {
            let disk = SimDisk::new(1);
            let restart = async |node: Node| {
                if !with_restarts {
                    return node;
                }
                node.close().await.expect("failed to close the node");
                Node::start(&sim, &disk, 2).await.expect("failed to restart the node")
            };
            let node = Node::start(&sim, &disk, 2).await.expect("failed to start the node");
            cells(&node, "CREATE DATABASE db").await;
            assert!(accepts(&node, 1, "m,h=a f=1,g=2,v=3i 1\nm,h=a f=4 2\nm,h=b f=5 3\nn f=6 1").await);
            let node = restart(node).await;
            cells(&node, "SELECT * FROM m; DROP FIELD f, g, absent FROM m").await;
            let node = restart(node).await;
            for (statement, expected) in [
                ("SHOW FIELD KEYS FROM m", "v integer"),
                ("SHOW SERIES FROM m", "m,h=a"),
                ("SELECT * FROM m", "a 3i"),
                ("SELECT count(f::float) FROM m", ""),
                ("SELECT f FROM n", "6.0"),
            ] {
                assert_eq!(cells(&node, statement).await, expected, "{statement}");
            }
            assert!(accepts(&node, 1, "m,h=a f=\"new\" 1").await && !accepts(&node, 1, "m v=1 1").await);
            assert_eq!(cells(&restart(node).await, "SELECT * FROM m").await, "new a 3i");
        });
    }
}

#[test]
fn statement_keeps_its_source_and_target_through_a_rename() {
    let select = "SELECT v FROM m, n";
    let copy = "SELECT v INTO other.autogen.m FROM m GROUP BY *; SELECT v FROM old.autogen.m";
    let dropped = Err("db.autogen was dropped during the statement");
    for (statement, change, expected_series) in [
        (select, "ALTER DATABASE db RENAME TO old", Ok(2)),
        (select, "ALTER RETENTION POLICY autogen ON db RENAME TO raw", Ok(2)),
        (select, "ALTER DATABASE db RENAME TO old; ALTER DATABASE other RENAME TO db", Ok(2)),
        (select, "CREATE RETENTION POLICY raw ON db DURATION 0s REPLICATION 1 DEFAULT", Ok(2)),
        (select, "DROP DATABASE db; CREATE DATABASE db", dropped),
        (copy, "ALTER DATABASE other RENAME TO old; CREATE DATABASE other", Ok(2)),
    ] {
        let simulation = Simulation::new(1);
        let sim = simulation.clone();
        simulation.block_on(async move {
            let node = Node::start(&sim, &SimDisk::new(1), 2).await.expect("failed to start the node");
            cells(&node, "CREATE DATABASE db; CREATE DATABASE other").await;
            assert!(accepts(&node, 1, "m v=1 1\nn v=2 1").await);
            let mut running = Box::pin(node.query(0, statement));
            assert!(poll_once(running.as_mut()).await.is_none(), "the statement did not wait for a core");
            cells(&node, change).await;
            let series = running.await.map(|result| result.series.len());
            assert_eq!(series, expected_series.map_err(str::to_owned), "{change}");
        });
    }
}

#[test]
fn names_are_bound_after_the_lease_check() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 3).await;
        let (first, third) = (node(&world, 0), world.running(2).expect("node is not running"));
        cells(&first, "CREATE DATABASE live").await;
        third.machine.freeze();
        cells(&first, "ALTER DATABASE live RENAME TO old; ALTER DATABASE db RENAME TO live").await;
        third.machine.thaw();
        assert_eq!(cells(&third.node, "SELECT count(v) FROM live..m").await, format!("{ROWS}i"));
    });
}

/// Kills the last node, and queues `line` as a hint for it.
async fn kill_and_hint(world: &World, line: &str) {
    let runtime = world.simulation.runtime();
    world.kill(2, true);
    runtime.sleep(Duration::from_secs(5)).await;
    node(world, 0).write_with_consistency(Quorum, 0, line).await.expect("write failed");
}

#[test]
fn node_that_was_down_applies_a_field_drop() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 3).await;
        let first = node(&world, 0);
        assert!(accepts(&first, 0, "m f=1 0").await);
        kill_and_hint(&world, "m f=2,v=1i 1").await;
        cells(&first, "DROP FIELD f FROM m").await;
        first.write_with_consistency(Quorum, 0, "m f=\"new\" 2").await.expect("write failed");
        world.start(2, 1).await.expect("failed to start the node");
        assert_replicas_have_rows(&world, "v", ROWS + 1).await;
        for node in (0..NODES).map(|index| node(&world, index)) {
            assert_eq!(cells(&node, "SHOW FIELD KEYS; SELECT f FROM m").await, "f string v integer new");
            assert!(!accepts(&node, 0, "m f=3 3").await);
        }
    });
}

#[test]
fn missed_deletes_and_hints_follow_renames() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 3).await;
        let first = node(&world, 0);
        cells(&first, "CREATE RETENTION POLICY other ON db DURATION INF REPLICATION 3").await;
        cells(&first, "SELECT v INTO other.m FROM m WHERE time = 0").await;
        kill_and_hint(&world, "m v=7i -1").await;
        for statement in [
            "DELETE FROM autogen./.*/ WHERE time >= 0",
            "ALTER RETENTION POLICY autogen ON db RENAME TO raw",
            "ALTER DATABASE db RENAME TO old",
            "CREATE DATABASE db WITH REPLICATION 3",
        ] {
            cells(&first, statement).await;
        }
        first.write_with_consistency(Quorum, 0, "m v=8i 5").await.expect("write failed");
        world.start(2, 1).await.expect("failed to start the node");
        assert_replicas_have_rows(&world, "v", 1).await;
        for node in (0..NODES).map(|index| node(&world, index)) {
            for (source, expected) in [("old..m", "7i"), ("old.raw.m", "7i"), ("old.other.m", "0i")] {
                assert_eq!(cells(&node, &format!("SELECT v FROM {source}")).await, expected, "{source}");
            }
        }
    });
}
