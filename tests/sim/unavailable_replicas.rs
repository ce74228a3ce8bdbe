//! Tests of reads that meet a replica that is full, has missed a delete, or fails.

use std::time::Duration;

use tidemark::write::Consistency::{All, One};

use crate::anti_entropy::{owners, sleep};
use crate::cluster::{NODES, World};
use crate::field_types::cells;
use crate::outages::{node, start_stable_cluster};
use crate::repair::{ROWS, data_files, simulate_cluster};
use crate::stale_reads::warnings;

const WEEK: i64 = 7 * 86_400 * 1_000_000_000;

/// Well below each of the waits for a replica.
const PROMPTLY: Duration = Duration::from_millis(250);

/// Asserts that a statement returns `rows` rows promptly, and without a warning.
async fn check(world: &World, node_index: usize, statement: &str, rows: i64) {
    let (node, runtime) = (node(world, node_index), world.simulation.runtime());
    let result = runtime.timeout(PROMPTLY, node.query(0, statement)).await;
    let result = result.expect("the query waited").expect(statement);
    assert_eq!(warnings(&result), [""; 0]);
    assert_eq!(result.series.iter().map(|series| series.rows() as i64).sum::<i64>(), rows);
}

#[test]
fn full_disk_delays_no_query_through_the_other_nodes() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 2).await;
        let lines: String = (0..100).map(|row| format!("n,s=s{row} v=1i {}\n", row % 4 * WEEK)).collect();
        node(&world, 0).write_with_consistency(All, 0, &lines).await.expect("write failed");
        world.disk(2).set_capacity(Some(0));
        // The full node does not learn of this shard group.
        let line = format!("n v=1i {}", 9 * WEEK);
        node(&world, 0).write_with_consistency(One, 0, &line).await.expect("write failed");
        for _ in 0..30 {
            check(&world, 0, "SELECT v FROM n", 101).await;
            sleep(&world, 1).await;
            check(&world, 1, "SELECT v FROM n", 101).await;
        }
    });
}

#[test]
fn missed_delete_affects_only_the_replicas_that_it_covers() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 3).await;
        let first = node(&world, 0);
        first.write_with_consistency(All, 0, &format!("m v=1i {WEEK}")).await.expect("write failed");
        // The third node's store becomes read-only.
        world.disk(2).fail_write(0);
        first.write_with_consistency(One, 0, &format!("m v=2i {WEEK}")).await.expect("write failed");
        sleep(&world, 1).await;
        cells(&first, "DELETE FROM m WHERE time >= 1w").await;
        assert_eq!(first.cores().view().current().pending_deletes.len(), 1);
        for node_index in 0..NODES {
            check(&world, node_index, "SELECT v FROM m", ROWS).await;
        }

        (0..2).for_each(|node_index| world.kill(node_index, false));
        let third = node(&world, 2);
        assert_eq!(cells(&third, "SELECT count(v) FROM m WHERE time < 1h").await, format!("{ROWS}i"));
        let error = third.query(0, "SELECT v FROM m").await.map(drop).expect_err("a deleted row was read");
        let expected = "data from 1970-01-05T00:00:00Z to 1970-01-12T00:00:00Z cannot be read: every \
                        reachable replica has yet to apply a delete; retry later";
        assert_eq!(error, expected);
    });
}

#[test]
fn node_that_returns_with_missed_deletes_neither_fails_nor_warns() {
    for replicas in [1, 3] {
        simulate_cluster(async move |world| {
            start_stable_cluster(&world, replicas).await;
            let absent = *owners(&world).last().expect("the shard has no owner");
            world.kill(absent, false);
            sleep(&world, 6).await;
            for row in 0..50 {
                let delete = format!("DELETE FROM m WHERE time = {}", row * 1_000);
                cells(&node(&world, (absent + 1) % NODES), &delete).await;
            }
            world.start(absent, 1).await.expect("failed to start the node");
            let result = node(&world, absent).query(0, "SELECT v FROM m").await.expect("query failed");
            assert_eq!(warnings(&result), [""; 0], "{replicas} replicas");
            assert_eq!(result.series.iter().map(|series| series.rows() as i64).sum::<i64>(), ROWS - 50);
        });
    }
}

/// Waits until the shard of `m` is in a file on both owners, and returns them.
async fn flushed_owners(world: &World) -> Vec<usize> {
    let owners = owners(world);
    while owners.iter().any(|owner| data_files(&world.disk(*owner)).is_empty()) {
        sleep(world, 1).await;
    }
    owners
}

#[test]
fn scan_that_fails_locally_is_retried_on_another_replica() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 2).await;
        let owner = flushed_owners(&world).await[0];
        let reads = world.disk(owner).reads();
        world.disk(owner).fail_read(0);
        check(&world, owner, "SELECT v FROM m", ROWS).await;
        assert!(world.disk(owner).reads() > reads, "the query did not meet the fault");
    });
}
