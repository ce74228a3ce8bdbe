//! Tests of `cluster repair`.

use std::time::Duration;

use futures_lite::future::{or, zip};
use tidemark::cluster::repair_command::{Selection, repair_page};
use tidemark_engine::disk::Disk;
use tidemark_meta::repair_report::RepairReport;

use crate::anti_entropy::{owners, sleep, write_differently};
use crate::cluster::{NODES, World};
use crate::repair::{ROWS, data_files, simulate_cluster, start_with_data, wait_for_rows};

async fn page(world: &World, via: usize, cursor: Option<&str>) -> RepairReport {
    let node = world.running(via).expect("node is not running").node;
    repair_page(node.cores(), node.rpc_client(), Selection::default(), cursor).await.expect("request failed")
}

pub async fn repair(world: &World) -> RepairReport {
    let mut report = page(world, 0, None).await;
    while let Some(cursor) = report.next.clone() {
        report.append(page(world, 0, Some(&cursor)).await);
    }
    report
}

/// Damages the files of the first `damaged` owners while they run. `failure` is part of the expected reason.
fn check_corruption(replicas: usize, damaged: usize, is_removed: bool, failure: Option<&'static str>) {
    simulate_cluster(async move |world| {
        start_with_data(&world, replicas).await;
        sleep(&world, 25).await;
        wait_for_rows(&world, "v", ROWS, Duration::ZERO).await;
        for disk in owners(&world)[..damaged].iter().map(|index| world.disk(*index)) {
            let (path, bytes) = data_files(&disk).pop().expect("no file");
            match is_removed {
                true => disk.remove_file(&path).await.expect("removal failed"),
                false => disk.flip_bits(&path, bytes.len() / 8, 4),
            }
        }
        let report = repair(&world).await;
        match (failure, &report.unverified[..]) {
            (None, []) => assert_eq!(report.repaired, 1),
            (Some(reason), [shard]) if shard.reason.contains(reason) => {}
            _ => panic!("{report:?}"),
        }
    });
}

#[test]
fn corrupt_and_missing_files_are_repaired() {
    check_corruption(2, 1, false, None);
    check_corruption(3, 1, true, None);
}

#[test]
fn lost_rows_fail_the_repair() {
    check_corruption(1, 1, false, Some("only replica"));
    check_corruption(2, 2, false, Some("SHOW LOSS"));
}

#[test]
fn differences_are_repaired_under_continuous_writes() {
    for values in [[("v", 1), ("v", 1), ("v", 9)], [("v", 1), ("v", 2), ("v", 3)]] {
        simulate_cluster(async move |world| {
            start_with_data(&world, NODES).await;
            sleep(&world, 3).await;
            write_differently(&world, &values).await;
            let node = world.running(1).expect("node is not running").node;
            let write = async {
                for row in 0..50_000_i64 {
                    node.write(0, &format!("m w={row}i 86400000000000")).await.expect("write failed");
                    world.simulation.runtime().sleep(Duration::from_millis(20)).await;
                }
                panic!("the repair has not ended");
            };
            let report = or(repair(&world), write).await;
            assert!(report.is_success() && report.repaired == 1, "{report:?}");
        });
    }
}

#[test]
fn owner_may_restart_but_not_stay_down() {
    simulate_cluster(async |world| {
        start_with_data(&world, NODES).await;
        sleep(&world, 5).await;
        world.kill(2, false);
        let (report, started) = zip(repair(&world), world.start(2, 1)).await;
        assert!(started.is_ok() && report.is_success(), "{report:?}");
        world.kill(2, false);
        let report = repair(&world).await;
        let reason = "node 10.0.0.3 is unreachable";
        assert!(report.verified == 0 && report.unverified[0].reason == reason, "{report:?}");
    });
}

#[test]
fn any_node_continues_without_new_and_dropped_shards() {
    simulate_cluster(async |world| {
        start_with_data(&world, NODES).await;
        let node = world.running(0).expect("node is not running").node;
        let lines: String = (1..24_i64).map(|week| format!("m v=1i {}\n", week << 50)).collect();
        node.write(0, &lines).await.expect("write failed");
        sleep(&world, 5).await;
        // The first page runs out of time while it waits for this node.
        world.kill(2, false);
        let first = page(&world, 0, None).await;
        world.start(2, 1).await.expect("failed to start the node");
        let last = node.cores().view().current().last_shard_id;
        node.query(0, &format!("DROP SHARD {last}")).await.expect("drop failed");
        node.write(0, &format!("m v=1i {}", 30_i64 << 50)).await.expect("write failed");
        sleep(&world, 3).await;
        let second = page(&world, 1, first.next.as_deref()).await;
        assert!(second.is_success() && second.verified + 1 == first.remaining, "{first:?} {second:?}");
    });
}
