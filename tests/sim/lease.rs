//! Tests of the metadata lease: what a node does without it, and how drops and deletes wait for it.

use std::time::Duration;

use futures_lite::future::zip;
use tidemark::write::Consistency::{All, Quorum};

use crate::cluster::{NODES, World};
use crate::field_types::cells;
use crate::outages::{node, start_stable_cluster};
use crate::repair::simulate_cluster;

async fn wait_ms(world: &World, milliseconds: u64) {
    world.simulation.runtime().sleep(Duration::from_millis(milliseconds)).await;
}

async fn warns(world: &World, node_index: usize, statement: &str) -> bool {
    !node(world, node_index).query(0, statement).await.expect("query failed").messages.is_empty()
}

/// Runs a statement and returns how many milliseconds it took.
async fn time_ms(world: &World, node_index: usize, statement: &str) -> u64 {
    let start_ns = world.simulation.now_ns();
    node(world, node_index).query(0, statement).await.expect("statement failed");
    (world.simulation.now_ns() - start_ns) / 1_000_000
}

#[test]
fn node_that_starts_alone_warns_and_refuses_quorum_writes() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 3).await;
        (0..NODES).for_each(|node_index| world.kill(node_index, false));
        world.start(2, 1).await.expect("failed to start the node");
        wait_ms(&world, 10_000).await;
        assert!(warns(&world, 2, "SELECT count(v) FROM m").await);
        assert!(warns(&world, 2, "SHOW DATABASES").await);
        let alone = node(&world, 2);
        for level in [Quorum, All] {
            let error = alone.write_with_consistency(level, 0, "m v=1i 1").await.expect_err("it was written");
            assert_eq!((error.status(), error.retry_after()), (503, Some(1)));
            assert!(error.to_string().contains("metadata"), "{error}");
        }
        world.start(0, 1).await.expect("failed to start the node");
        wait_ms(&world, 5_000).await;
        assert!(!warns(&world, 2, "SHOW DATABASES").await);
        alone.write_with_consistency(Quorum, 0, "m v=1i 1").await.expect("write failed");
    });
}

#[test]
fn drop_waits_until_a_partitioned_node_warns() {
    for (statement, isolated) in [("DROP DATABASE db", 2), ("DELETE FROM m", 2), ("DROP DATABASE db", 0)] {
        simulate_cluster(async move |world| {
            start_stable_cluster(&world, 3).await;
            let check = async {
                assert!(time_ms(&world, 1, statement).await < 10_000);
                assert!(warns(&world, isolated, "SHOW DATABASES").await, "{statement}");
            };
            zip(world.isolate(isolated, Duration::from_secs(20)), check).await;
        });
    }
}

#[test]
fn write_at_all_to_a_new_shard_group_waits_until_a_partitioned_node_warns() {
    for isolated in [1, 2] {
        simulate_cluster(async move |world| {
            start_stable_cluster(&world, 1).await;
            let check = async {
                // The first write whose shard is not on the isolated node succeeds.
                for host in 0..8 {
                    let line = format!("new,host={host} v=1i {}", 30 * 86_400 * 1_000_000_000_i64);
                    if node(&world, 0).write_with_consistency(All, 0, &line).await.is_ok() {
                        return assert!(warns(&world, isolated, "SHOW DATABASES").await);
                    }
                }
                panic!("no write succeeded");
            };
            zip(world.isolate(isolated, Duration::from_secs(120)), check).await;
        });
    }
}

#[test]
fn drop_does_not_wait_for_a_lease_that_expired_long_ago() {
    let faults: [fn(&World); 2] = [|world| world.kill(2, false), |world| world.disk(2).pause()];
    for fault in faults {
        simulate_cluster(async move |world| {
            start_stable_cluster(&world, 3).await;
            fault(&world);
            time_ms(&world, 0, "CREATE DATABASE a; CREATE DATABASE b").await;
            wait_ms(&world, 10_000).await;
            assert!(time_ms(&world, 0, "DROP DATABASE a").await < 1_000);
            assert!(time_ms(&world, 1, "DROP DATABASE b").await < 1_000);
        });
    }
}

#[test]
fn startup_and_loss_of_the_leader_cause_no_warning() {
    simulate_cluster(async |world| {
        for node_index in 0..NODES {
            world.start(node_index, 2).await.expect("failed to start the node");
            for started in 0..=node_index {
                assert!(!warns(&world, started, "SHOW DATABASES").await);
            }
        }
        wait_ms(&world, 5_000).await;
        let check = async {
            for _ in 0..100 {
                assert!(!warns(&world, 1, "SHOW DATABASES").await);
                assert!(!warns(&world, 2, "SHOW DATABASES").await);
                wait_ms(&world, 100).await;
            }
        };
        zip(world.isolate(0, Duration::from_secs(10)), check).await;
        world.kill(0, false);
        world.start(0, 1).await.expect("failed to start the node");
        assert!(!warns(&world, 0, "SHOW DATABASES").await);
    });
}

fn meta_journals(world: &World) -> Vec<(String, Vec<u8>)> {
    let files = (0..NODES).flat_map(|node_index| world.disk(node_index).files());
    files.filter(|(path, _)| path.starts_with("journal/")).collect()
}

#[test]
fn lease_renewal_writes_nothing_to_the_meta_store() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 3).await;
        let before = meta_journals(&world);
        wait_ms(&world, 30_000).await;
        assert!(!before.is_empty() && meta_journals(&world) == before);
    });
}

#[test]
fn statements_that_change_nothing_write_nothing_to_the_meta_store() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 3).await;
        let before = meta_journals(&world);
        for statement in [
            "CREATE DATABASE db",
            "CREATE DATABASE db WITH REPLICATION 3",
            "ALTER RETENTION POLICY autogen ON db REPLICATION 3 DEFAULT",
            "DROP DATABASE other",
        ] {
            assert!(!warns(&world, 1, statement).await && meta_journals(&world) == before, "{statement}");
        }
    });
}

#[test]
fn repeated_drop_waits_until_a_partitioned_node_warns() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 3).await;
        let in_partition = async {
            let first = node(&world, 0);
            let abandoned = first.query(0, "DROP DATABASE db");
            assert!(world.simulation.runtime().timeout(Duration::from_secs(1), abandoned).await.is_none());
            assert!(first.cores().view().current().databases.is_empty());
            time_ms(&world, 1, "DROP DATABASE db").await;
            assert!(warns(&world, 2, "SHOW DATABASES").await);
            // The node still lists the database, but must not claim to have created it.
            assert!(node(&world, 2).query(0, "CREATE DATABASE db").await.is_err());
        };
        world.partition(&world.links_of(2), in_partition).await;
        cells(&node(&world, 2), "CREATE DATABASE db").await;
        assert_eq!(cells(&node(&world, 0), "SHOW DATABASES").await, "db");
    });
}

#[test]
fn write_under_an_outdated_name_is_reported() {
    let swap = "ALTER DATABASE db RENAME TO old; CREATE DATABASE db";
    for (change, restarts, expected) in [
        (swap, false, Some("old autogen")),
        (swap, true, Some("old autogen")),
        ("DROP DATABASE db; CREATE DATABASE db WITH NAME raw", false, Some("db raw")),
        ("CREATE RETENTION POLICY raw ON db DURATION 0s REPLICATION 3 DEFAULT", false, Some("db autogen")),
        ("ALTER RETENTION POLICY autogen ON db RENAME TO raw", false, None),
        ("ALTER DATABASE db RENAME TO old", false, None),
        ("DROP DATABASE db", false, None),
    ] {
        simulate_cluster(async move |world| {
            start_stable_cluster(&world, 3).await;
            let first = node(&world, 0);
            let restart = async || {
                world.kill(2, true);
                world.start(2, 1).await.expect("failed to start the node");
            };
            let in_partition = async {
                cells(&first, change).await;
                node(&world, 2).write(0, "m v=1i 1").await.expect("write failed");
                if restarts {
                    restart().await;
                }
            };
            world.partition(&world.links_of(2), in_partition).await;
            wait_ms(&world, 10_000).await;
            let listed = cells(&first, "SHOW LOSS").await;
            let is_listed = |names| listed.contains(names) && listed.contains("misdirected writes");
            assert!(expected.map_or(listed.is_empty(), is_listed), "{change}: {listed}");
            cells(&first, "DROP LOSS ALL").await;
            restart().await;
            wait_ms(&world, 5_000).await;
            assert_eq!(cells(&first, "SHOW LOSS").await, "", "{change}");
        });
    }
}

#[test]
fn write_is_reported_if_its_name_meant_another_policy_in_between() {
    const AWAY: &str = "ALTER DATABASE db RENAME TO old";
    const BACK: &str = "ALTER DATABASE old RENAME TO db";
    const NEW_DEFAULT: &str = "CREATE RETENTION POLICY raw ON db DURATION 0s REPLICATION 3 DEFAULT";
    fn check(before_write: &[&str], after_write: &[&str], is_reported: bool) {
        let (before_write, after_write) = (before_write.join(";"), after_write.join(";"));
        simulate_cluster(async move |world| {
            start_stable_cluster(&world, 3).await;
            let first = node(&world, 0);
            // What the name meant before the partition does not count.
            cells(&first, &format!("{AWAY}; CREATE DATABASE db; DROP DATABASE db; {BACK}")).await;
            let in_partition = async {
                cells(&first, &before_write).await;
                node(&world, 2).write(0, "m v=1i 1").await.expect("write failed");
                cells(&first, &after_write).await;
                world.kill(2, true);
            };
            world.partition(&world.links_of(2), in_partition).await;
            world.start(2, 1).await.expect("failed to start the node");
            wait_ms(&world, 10_000).await;
            let listed = cells(&first, "SHOW LOSS").await;
            assert_eq!(listed.contains("misdirected writes"), is_reported, "{before_write}: {listed}");
        });
    }
    check(&[AWAY], &[BACK], false);
    check(&[AWAY, "CREATE DATABASE db"], &["ALTER DATABASE db RENAME TO new"], true);
    check(&[NEW_DEFAULT], &["ALTER RETENTION POLICY autogen ON db DEFAULT"], true);
    // The log is compacted, so the node catches up from a snapshot.
    let alter = |at| format!("ALTER RETENTION POLICY autogen ON db SHARD DURATION {}w", 1 + at % 2);
    let many = Vec::from_iter((0..2_100).map(alter)).join(";");
    check(&[AWAY, "CREATE DATABASE db"], &["DROP DATABASE db", BACK, &many], true);
}
