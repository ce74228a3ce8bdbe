//! Tests of requests to a node whose metadata lags behind the rest of the cluster.

use std::time::Duration;

use futures_lite::future::zip;
use tidemark::write::Consistency::{All, Any, One, Quorum};
use tidemark_engine::data::NodeId;
use tidemark_meta::{Command, DeleteTarget};
use tidemark_model::TimeRange;

use crate::cluster::World;
use crate::node::Node;
use crate::outages::{assert_replicas_have_rows, node, start_stable_cluster};
use crate::repair::{ROWS, simulate_cluster, wait_for_rows};

const RECREATE_DATABASE: &str = "DROP DATABASE db; CREATE DATABASE db WITH REPLICATION 3";

/// Runs `work` while the third node's disk is paused for the first 200 ms, so that this node applies metadata
/// updates late.
async fn with_stalled_disk(world: &World, work: impl Future<Output = ()>) {
    world.disk(2).pause();
    let resumed = async {
        world.simulation.runtime().sleep(Duration::from_millis(200)).await;
        world.disk(2).resume();
    };
    zip(work, resumed).await;
}

#[test]
fn write_observes_preceding_ddl_from_another_node() {
    for statement in
        [RECREATE_DATABASE, "CREATE RETENTION POLICY other ON db DURATION INF REPLICATION 3 DEFAULT"]
    {
        simulate_cluster(async move |world| {
            start_stable_cluster(&world, 3).await;
            with_stalled_disk(&world, async {
                node(&world, 0).query(0, statement).await.expect("DDL statement failed");
                node(&world, 2).write_with_consistency(One, 0, "m v=1i 1").await.expect("write failed");
            })
            .await;
            assert_replicas_have_rows(&world, "v", 1).await;
        });
    }
}

/// Stores `lines` on the first two nodes while the third is cut off, and then runs `statement` on the third.
async fn run_after_missed_write(world: &World, lines: &str, statement: &str) -> Result<(), String> {
    let write = async { node(world, 0).write_with_consistency(Quorum, 0, lines).await };
    world.partition(&world.links_of(2), write).await.expect("write failed");
    node(world, 2).query(0, statement).await.map(drop)
}

#[test]
fn pattern_delete_covers_a_measurement_that_its_coordinator_lacks() {
    for statement in ["DELETE FROM /^job/", "DROP SERIES FROM other, /^job/ WHERE host = 'a'"] {
        simulate_cluster(async move |world| {
            start_stable_cluster(&world, 3).await;
            run_after_missed_write(&world, "job,host=a v=1i 1", statement).await.expect("delete failed");
            assert_replicas_have_rows(&world, "v", ROWS).await;
            for index in 0..3 {
                let left = node(&world, index).query(0, "SELECT v FROM job").await.expect("query failed");
                assert!(left.series.is_empty(), "{statement} left rows on node {index}");
            }
            if statement.starts_with("DELETE") {
                node(&world, 0).write(0, "job v=1.5 1").await.expect("the field's type was not freed");
            }
        });
    }
}

/// Logs a delete for all nodes to apply. Unlike a statement, it frees no field types.
pub async fn delete_but_keep_types(node: &Node, time: TimeRange) {
    let cores = node.cores();
    let target = DeleteTarget {
        database: cores.view().current().database("db").expect("database not found").id,
        retention_policy: None,
        measurements: None,
        series: None,
        time,
        drops_measurements: false,
        pattern: None,
        fields: None,
    };
    let start =
        Command::StartDelete { version: cores.next_version(), coordinator: NodeId(cores.node()), target };
    let id = cores.propose(start).await.expect("failed to start the delete").id;
    let acknowledge = Command::AcknowledgeDelete { id, applied_by: Vec::new() };
    cores.propose(acknowledge).await.expect("failed to acknowledge the delete");
}

#[test]
fn pattern_delete_covers_rows_that_only_an_unreachable_node_has() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 3).await;
        let (first, third) = (node(&world, 0), node(&world, 2));
        // A node that is cut off can write only fields whose type it knows.
        third.write_with_consistency(All, 0, "job v=1i 1").await.expect("write failed");
        delete_but_keep_types(&third, TimeRange::new(1, 2)).await;
        assert_replicas_have_rows(&world, "v", ROWS).await;
        let write_and_delete = async {
            third.write_with_consistency(Any, 0, "job v=1i 2").await.expect("write failed");
            world.simulation.runtime().sleep(Duration::from_secs(10)).await;
            first.query(0, "DELETE FROM /^job/").await.expect("delete failed");
        };
        world.partition(&world.links_of(2), write_and_delete).await;
        assert_replicas_have_rows(&world, "v", ROWS).await;
        for node in [&first, &third] {
            assert!(node.query(0, "SELECT v FROM job").await.expect("query failed").series.is_empty());
        }
        // The coordinator knew no match, so no continuous query is affected.
        let meta = first.cores().view().current();
        assert_eq!(meta.removals.last().and_then(|removal| removal.measurement.clone()), Some(Vec::new()));
    });
}

#[test]
fn delete_is_refused_for_a_field_that_its_coordinator_lacks() {
    for statement in ["DELETE FROM m WHERE state != 'ok'", "DELETE FROM /m/ WHERE state != 'ok'"] {
        simulate_cluster(async move |world| {
            start_stable_cluster(&world, 3).await;
            let outcome = run_after_missed_write(&world, "m state=\"ok\" 1", statement).await;
            assert!(outcome.is_err_and(|error| error.contains("fields not supported")), "{statement}");
            assert_replicas_have_rows(&world, "v", ROWS).await;
        });
    }
}

#[test]
fn delete_is_refused_for_a_field_that_only_an_unreachable_node_may_have() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 3).await;
        let first = node(&world, 0);
        first.write_with_consistency(All, 0, "job,host=a v=1i 1").await.expect("write failed");
        let deletes = async {
            world.simulation.runtime().sleep(Duration::from_secs(10)).await;
            for condition in ["state != 'ok'", "(state = '' OR host = 'x')", "state !~ /ok/", "state =~ /.*/"]
            {
                let outcome = first.query(0, &format!("DELETE FROM m WHERE {condition}")).await;
                assert!(outcome.is_err_and(|error| error.contains("may be a field")), "{condition}");
            }
            for sources in ["job, unseen", "/job/"] {
                let outcome = first.query(0, &format!("DELETE FROM {sources} WHERE host != 'b'")).await;
                assert!(outcome.is_err_and(|error| error.contains("node 10.0.0.3 is down")), "{sources}");
            }
            for statement in [
                "DELETE WHERE state = 'ok'",
                "DELETE FROM /none/ WHERE host::tag != 'b'",
                "DELETE FROM job WHERE host != 'b'",
            ] {
                first.query(0, statement).await.expect("delete failed");
            }
        };
        world.partition(&world.links_of(2), deletes).await;
        assert_replicas_have_rows(&world, "v", ROWS).await;
    });
}

#[test]
fn running_delete_does_not_count_as_a_lagging_node() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 3).await;
        let first = node(&world, 0);
        let delete = async |delay_ms| {
            world.simulation.runtime().sleep(Duration::from_millis(delay_ms)).await;
            first.query(0, "DELETE FROM absent WHERE host != 'a'").await.expect("delete failed");
        };
        with_stalled_disk(&world, async { _ = zip(delete(0), delete(100)).await }).await;
    });
}

#[test]
fn continuous_query_is_dropped_through_a_node_that_lacks_its_database() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 3).await;
        let create = "CREATE DATABASE new; \
            CREATE CONTINUOUS QUERY q ON new BEGIN SELECT sum(v) INTO n FROM m GROUP BY time(1h) END";
        world.disk(2).pause();
        node(&world, 0).query(0, create).await.expect("DDL statement failed");
        with_stalled_disk(&world, async {
            assert!(node(&world, 2).cores().view().current().database("new").is_none());
            node(&world, 2).query(0, "DROP CONTINUOUS QUERY q ON new").await.expect("the drop failed");
        })
        .await;
        let meta = node(&world, 0).cores().view().current();
        assert!(meta.database("new").is_some_and(|database| database.continuous_queries.is_empty()));
    });
}

#[test]
fn lagging_node_rejects_writes_to_dropped_shards() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 3).await;
        let third = node(&world, 2);
        third.write_with_consistency(All, 0, "m v=1i 1").await.expect("write failed");
        world.disk(2).pause();
        // The drop waits for the third node's lease, so the write is sent while that lease is still valid.
        let (first, runtime) = (node(&world, 0), world.simulation.runtime());
        let write = async {
            while first.cores().view().current().database("db").is_some() {
                runtime.sleep(Duration::from_millis(100)).await;
            }
            third.write_with_consistency(Quorum, 0, "m v=1i 2").await
        };
        let (recreated, written) = zip(first.query(0, RECREATE_DATABASE), write).await;
        recreated.expect("DDL statement failed");
        let error = written.expect_err("the write succeeded although its shard was dropped");
        assert_eq!(
            (error.status(), error.to_string().as_str()),
            (503, "write failed: the shard was dropped")
        );
        world.disk(2).resume();
        let lease_renewed = async {
            while !third.query(0, "SHOW DATABASES").await.expect("query failed").messages.is_empty() {
                runtime.sleep(Duration::from_millis(10)).await;
            }
        };
        runtime.timeout(Duration::from_secs(2), lease_renewed).await.expect("the lease was not renewed");
        third.cores().catch_up().await;
        third.write_with_consistency(Quorum, 0, "m v=1i 2").await.expect("write failed");
        assert_replicas_have_rows(&world, "v", 1).await;
    });
}

#[test]
fn ddl_skips_a_lagging_node_until_it_catches_up() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 3).await;
        let time_create_database_ms = async |name: &str| {
            let start_ns = world.simulation.now_ns();
            node(&world, 0).query(0, &format!("CREATE DATABASE {name}")).await.expect("DDL statement failed");
            (world.simulation.now_ns() - start_ns) / 1_000_000
        };
        world.disk(2).pause();
        assert!(time_create_database_ms("a").await < 600);
        assert!(time_create_database_ms("b").await < 50);
        world.simulation.runtime().sleep(Duration::from_secs(30)).await;
        world.disk(2).resume();
        world.simulation.runtime().sleep(Duration::from_secs(3)).await;
        with_stalled_disk(&world, async {
            time_create_database_ms("c").await;
            assert!(node(&world, 2).cores().view().current().database("c").is_some());
        })
        .await;
    });
}

#[test]
fn select_into_waits_for_live_replicas_only() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 3).await;
        let (first, into) = (node(&world, 0), "SELECT v AS w INTO m FROM m");
        first.write_with_consistency(All, 0, "m w=1i 0").await.expect("failed to register the field type");
        with_stalled_disk(&world, async {
            first.query(0, into).await.expect("write failed");
            wait_for_rows(&world, "w", ROWS, Duration::ZERO).await;
        })
        .await;
        world.disk(1).pause();
        world.kill(2, false);
        let runtime = world.simulation.runtime();
        let result = runtime.timeout(Duration::from_secs(2), first.query(0, into)).await;
        result.expect("SELECT INTO timed out").expect("write failed");
    });
}
