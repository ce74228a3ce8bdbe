//! Each fault appears in the list of problems, and the list is empty again after its end.

use std::rc::Rc;
use std::time::Duration;

use tidemark::write::Consistency::{One, Quorum};
use tidemark_engine::disk::Disk;
use tidemark_query::result::Cell;

use crate::cluster::{NODES, World};
use crate::outages::{node, start_stable_cluster};
use crate::repair::{data_files, simulate_cluster};

const GRACE_SECONDS: u64 = 30;

/// Returns the kind and the nodes of each row of SHOW PROBLEMS, with `n1` for the first node's host.
async fn show(world: &World, index: usize) -> Vec<String> {
    let result = node(world, index).query(0, "SHOW PROBLEMS").await.expect("SHOW PROBLEMS failed");
    let series = &result.series[0];
    let text = |column: usize, row| match series.values[column].get(row) {
        Cell::String(text) => String::from_utf8_lossy(&text).replace("10.0.0.", "n"),
        other => panic!("unexpected cell {other:?}"),
    };
    (0..series.rows()).map(|row| format!("{} {}", text(0, row), text(2, row))).collect()
}

async fn wait_until(world: &World, index: usize, is_expected: impl Fn(&[String]) -> bool) {
    for seconds in 0.. {
        let found = show(world, index).await;
        if is_expected(&found) {
            return;
        }
        assert!(seconds < GRACE_SECONDS, "node {} lists {found:?}", index + 1);
        world.simulation.runtime().sleep(Duration::from_secs(1)).await;
    }
}

async fn expect(world: &World, indexes: &[usize], expected: &[&str]) {
    for index in indexes {
        wait_until(world, *index, |found| found == expected).await;
    }
}

async fn expect_none(world: &World) {
    expect(world, &Vec::from_iter(0..NODES), &[]).await;
}

async fn is_ready(world: &World, index: usize) -> bool {
    node(world, index).cluster_commands(0).ready().await.is_ok()
}

#[test]
fn dead_nodes_are_listed_until_they_return() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 3).await;
        expect_none(&world).await;
        world.kill(2, false);
        expect(&world, &[0, 1], &["node_unreachable n3", "shards_under_replicated n3"]).await;
        assert!(is_ready(&world, 0).await);
        world.kill(1, false);
        wait_until(&world, 0, |found| {
            found.starts_with(&["isolated n1", "no_majority n2,n3"].map(String::from))
        })
        .await;
        assert!(!is_ready(&world, 0).await);
        for index in [1, 2] {
            world.start(index, 1).await.expect("failed to start the node");
        }
        expect_none(&world).await;
    });
}

#[test]
fn broken_link_is_not_taken_for_a_dead_node() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 3).await;
        let checks = async {
            world.simulation.runtime().sleep(Duration::from_secs(15)).await;
            for index in 0..NODES {
                let found = show(&world, index).await;
                let links = ["broken_link n2,n3", "broken_link n3,n2"];
                assert!(found.iter().any(|it| links.contains(&it.as_str())), "{found:?}");
                assert!(!found.iter().any(|it| it.starts_with("no")), "{found:?}");
                assert!(is_ready(&world, index).await);
            }
        };
        world.partition(&[(1, 2)], checks).await;
        expect_none(&world).await;
    });
}

#[test]
fn disk_faults_fail_only_their_own_node() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 3).await;
        world.disk(2).set_capacity(Some(0));
        node(&world, 0).write_with_consistency(Quorum, 0, "m v=1i 1").await.expect("write failed");
        expect(&world, &[0, 1, 2], &["disk_full n3", "shards_under_replicated n3"]).await;
        assert_eq!([is_ready(&world, 0).await, is_ready(&world, 2).await], [true, false]);
        world.disk(2).set_capacity(None);
        expect_none(&world).await;

        world.disk(2).fail_write(0);
        node(&world, 0).write_with_consistency(Quorum, 0, "m v=2i 2").await.expect("write failed");
        expect(&world, &[0, 1, 2], &["disk_failed n3", "shards_under_replicated n3"]).await;
        assert_eq!([is_ready(&world, 0).await, is_ready(&world, 2).await], [true, false]);
    });
}

#[test]
fn hung_disk_is_listed_until_it_responds() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 3).await;
        node(&world, 0).write_with_consistency(Quorum, 0, "m v=0i 0").await.expect("write failed");
        let (release, released) = flume::bounded::<()>(0);
        world.disk(2).set_write_delay(Some(Rc::new(move || {
            let released = released.clone();
            Box::pin(async move { _ = released.recv_async().await })
        })));
        node(&world, 0).write_with_consistency(One, 0, "m v=1i 1").await.expect("write failed");
        for index in 0..NODES {
            wait_until(&world, index, |found| found.iter().any(|it| it == "disk_stalled n3")).await;
        }
        assert_eq!([is_ready(&world, 0).await, is_ready(&world, 2).await], [true, false]);
        drop(release);
        expect_none(&world).await;
    });
}

/// Starts one node, and lets a query find a corrupt byte. Returns its file and offset.
async fn find_corruption(world: &World) -> (String, usize) {
    world.start(0, 1).await.expect("failed to start the node");
    let first = node(world, 0);
    first.query(0, "CREATE DATABASE db").await.expect("failed to create the database");
    let lines = String::from_iter((0..2_000).map(|row| format!("m v={}i {row}\n", row * 7_919 % 10_007)));
    first.write_with_consistency(One, 0, &lines).await.expect("write failed");
    world.simulation.runtime().sleep(Duration::from_secs(10)).await;
    let (path, bytes) = data_files(&world.disk(0)).pop().expect("no data file");
    let offset = bytes.len() / 3;
    world.disk(0).flip_bits(&path, offset, 0xff);
    world.kill(0, false);
    world.start(0, 1).await.expect("failed to start the node");

    let first = node(world, 0);
    assert!(first.query(0, "SELECT v FROM m").await.is_err());
    expect(world, &[0], &["corruption n1", "data_loss n1"]).await;
    (path, offset)
}

#[test]
fn corruption_outlasts_restarts_until_the_file_is_intact() {
    simulate_cluster(async |world| {
        let (path, offset) = find_corruption(&world).await;
        let runtime = world.simulation.runtime();
        for _ in 0..2 {
            runtime.sleep(Duration::from_secs(3)).await;
            world.kill(0, false);
            world.start(0, 1).await.expect("failed to start the node");
            let found = show(&world, 0).await;
            assert!(found.iter().any(|it| it == "corruption n1"), "{found:?}");
        }
        runtime.sleep(Duration::from_secs(3)).await;
        world.disk(0).flip_bits(&path, offset, 0xff);
        world.kill(0, false);
        world.start(0, 1).await.expect("failed to start the node");
        expect(&world, &[0], &["data_loss n1"]).await;
    });
}

#[test]
fn corruption_outlasts_the_acknowledgment_of_its_loss() {
    simulate_cluster(async |world| {
        find_corruption(&world).await;
        let first = node(&world, 0);
        let status = first.cluster_commands(0).status().await.expect("no status");
        assert!(
            status.problems.is_empty() && status.problem_list[1].ranges[0].database == "db",
            "{status:?}"
        );
        first.query(0, "DROP LOSS ALL").await.expect("DROP LOSS failed");
        expect(&world, &[0], &["corruption n1"]).await;

        let runtime = world.simulation.runtime();
        runtime.sleep(Duration::from_secs(3)).await;
        world.kill(0, false);
        world.start(0, 1).await.expect("failed to start the node");
        let first = node(&world, 0);
        assert!(first.query(0, "SELECT v FROM m").await.is_err());
        runtime.sleep(Duration::from_secs(10)).await;
        assert_eq!(show(&world, 0).await, ["corruption n1"], "the loss was reported again");
        first.query(0, "DROP DATABASE db").await.expect("DROP DATABASE failed");
        expect(&world, &[0], &[]).await;
    });
}

#[test]
fn each_corrupt_file_of_a_shard_is_a_new_loss() {
    simulate_cluster(async |world| {
        let (path, offset) = find_corruption(&world).await;
        let (first, runtime) = (node(&world, 0), world.simulation.runtime());
        first.query(0, "DROP LOSS ALL").await.expect("DROP LOSS failed");
        let lines = String::from_iter((0..2_000).map(|row| format!("n v={}i {row}\n", row * 7_919 % 10_007)));
        first.write_with_consistency(One, 0, &lines).await.expect("write failed");
        runtime.sleep(Duration::from_secs(10)).await;
        assert_eq!(show(&world, 0).await, ["corruption n1"]);

        let (second, bytes) = data_files(&world.disk(0)).pop().expect("no data file");
        assert_ne!(second, path);
        // No process sees the shard intact. The second file breaks, the first heals, and it breaks again.
        for (path, offset, expected) in [
            (&second, bytes.len() / 3, &["corruption n1", "data_loss n1"][..]),
            (&path, offset, &["corruption n1"]),
            (&path, offset, &["corruption n1", "data_loss n1"]),
        ] {
            world.disk(0).flip_bits(path, offset, 0xff);
            world.kill(0, false);
            world.start(0, 1).await.expect("failed to start the node");
            runtime.sleep(Duration::from_secs(10)).await;
            assert_eq!(show(&world, 0).await, expected, "after a change of {path}");
            node(&world, 0).query(0, "DROP LOSS ALL").await.expect("DROP LOSS failed");
        }
    });
}

#[test]
fn marker_of_release_0_2_0_is_removed_with_the_corruption() {
    simulate_cluster(async |world| {
        let (path, offset) = find_corruption(&world).await;
        let (disk, runtime) = (world.disk(0), world.simulation.runtime());
        let shard = path.split('/').nth(2).expect("no shard directory");
        disk.create_dir_all(&format!("corrupt-shards/{shard}/reported")).await.expect("failed to create it");
        disk.flip_bits(&path, offset, 0xff);
        world.kill(0, false);
        world.start(0, 1).await.expect("failed to start the node");
        runtime.sleep(Duration::from_secs(10)).await;
        assert_eq!(world.disk(0).list("corrupt-shards").await.expect("failed to list the markers").len(), 0);
    });
}

#[test]
fn node_that_restarts_with_a_wrong_clock_is_listed_with_that_cause() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 3).await;
        world.kill(2, false);
        world.set_clock(2, -3_600_000);
        world.start(2, 1).await.expect("failed to start the node");
        expect(&world, &[0, 1], &["clock_skew n3", "shards_under_replicated n3"]).await;
        world.set_clock(2, 0);
        expect_none(&world).await;
    });
}
