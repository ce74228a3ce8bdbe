//! Tests of a corrupt replica whose rows the other owner lacks.

use std::time::Duration;

use tidemark::write::Consistency;
use tidemark_engine::disk::sim::SimDisk;
use tidemark_meta::LossCause;

use crate::anti_entropy::{owners, sleep};
use crate::cluster::{NODES, World};
use crate::outages::node;
use crate::repair::{data_files, simulate_cluster};
use crate::stale_reads::warnings;

/// Enough for several blocks.
const VALUES: i64 = 8_000;

/// Starts a cluster whose database has two replicas, and returns the owners of the series `m`.
async fn start(world: &World) -> [usize; 2] {
    for index in 0..NODES {
        world.start(index, 1).await.expect("failed to start the node");
    }
    node(world, 0).query(0, "CREATE DATABASE db WITH REPLICATION 2").await.expect("failed to create it");
    write(world, 0, "first", 1).await;
    sleep(world, 5).await;
    owners(world).try_into().expect("the shard does not have two owners")
}

async fn write(world: &World, index: usize, field: &str, count: i64) {
    let line = |row: i64| format!("m {field}={}i {row}\n", row.pow(3) * 7_919 % 1_000_000_007);
    let lines: String = (0..count).map(line).collect();
    node(world, index).write_with_consistency(Consistency::One, 0, &lines).await.expect("write failed");
}

/// Stops a node, corrupts a block of its largest file, and deletes its hints.
fn corrupt(world: &World, index: usize) {
    world.kill(index, false);
    let disk = world.disk(index).with_paths_from(&SimDisk::new(0), |path| path.starts_with("hints"));
    let (path, bytes) = data_files(&disk).into_iter().max_by_key(|(_, bytes)| bytes.len()).expect("no file");
    disk.flip_bits(&path, bytes.len() / 2, 4);
    world.set_disk(index, disk);
}

/// Starts the owners and waits for the repair. Returns the number of values of `v`, on which all nodes must
/// agree without a warning.
async fn recover(world: &World, owners: &[usize]) -> i64 {
    for index in owners {
        world.start(*index, 1).await.expect("failed to start the node");
    }
    sleep(world, 60).await;
    let meta = node(world, 0).cores().view().current();
    assert!(meta.losses.reports.iter().any(|report| report.cause == LossCause::CorruptFile));
    let mut counts = Vec::new();
    for index in 0..NODES {
        let result = node(world, index).query(0, "SELECT v FROM m").await.expect("query failed");
        assert_eq!(warnings(&result), [""; 0]);
        counts.push(result.series.iter().map(|series| series.rows() as i64).sum());
    }
    assert_eq!(counts, [counts[0]; NODES]);
    counts[0]
}

/// Returns the extensions of the files that a node has put in quarantine.
fn quarantined(world: &World, index: usize) -> Vec<String> {
    let paths = world.disk(index).files().into_iter().map(|(path, _)| path);
    let paths = paths.filter(|path| path.starts_with("quarantine/"));
    let mut extensions: Vec<_> = paths.filter_map(|path| Some(path.rsplit_once('.')?.1.to_owned())).collect();
    extensions.sort();
    extensions.dedup();
    extensions
}

#[test]
fn corrupt_replica_that_lacks_the_rows_of_another_corrupt_one_is_repaired() {
    for is_reversed in [false, true] {
        simulate_cluster(async move |world| {
            let mut owners = start(&world).await;
            owners.rotate_left(is_reversed.into());
            let [first, second] = owners;
            write(&world, first, "shared", VALUES / 4).await;
            sleep(&world, 60).await;
            corrupt(&world, second);
            write(&world, first, "v", VALUES).await;
            sleep(&world, 60).await;
            corrupt(&world, first);
            let count = recover(&world, &owners).await;
            assert!((VALUES / 2..VALUES).contains(&count), "{count} values are left");
        });
    }
}

#[test]
fn corrupt_replica_that_lacks_the_rows_of_two_corrupt_ones_is_repaired() {
    for behind in 0..NODES {
        simulate_cluster(async move |world| {
            for index in 0..NODES {
                world.start(index, 1).await.expect("failed to start the node");
            }
            let created = node(&world, 0).query(0, "CREATE DATABASE db WITH REPLICATION 3").await;
            created.expect("failed to create it");
            let others = [1, 2].map(|offset| (behind + offset) % NODES);
            write(&world, others[1], "shared", VALUES / 4).await;
            sleep(&world, 15).await;
            corrupt(&world, behind);
            write(&world, others[1], "v", VALUES).await;
            sleep(&world, 15).await;
            others.into_iter().for_each(|index| corrupt(&world, index));
            let count = recover(&world, &[behind, others[0], others[1]]).await;
            assert!((VALUES / 2..VALUES).contains(&count), "{count} values are left");
        });
    }
}

#[test]
fn intact_blocks_of_a_corrupt_file_reach_the_replica_that_was_down() {
    simulate_cluster(async |world| {
        let [first, second] = start(&world).await;
        world.kill(second, false);
        write(&world, first, "v", VALUES).await;
        sleep(&world, 60).await;
        corrupt(&world, first);
        let count = recover(&world, &[first, second]).await;
        assert!((VALUES / 2..VALUES).contains(&count), "{count} values are left");
        assert_eq!(quarantined(&world, first), ["corrupt"]);
    });
}

/// Corrupts one replica, and rolls the other back to before `statement` and a later write.
async fn corrupt_and_roll_back(world: &World, statement: &str) -> (i64, Vec<String>) {
    let [first, second] = start(world).await;
    write(world, first, "v", VALUES).await;
    sleep(world, 60).await;
    let snapshot = world.disk(second).durable_copy();
    node(world, first).query(0, statement).await.expect(statement);
    write(world, first, "later", 1).await;
    sleep(world, 60).await;
    world.kill(second, false);
    world
        .set_disk(second, world.disk(second).with_paths_from(&snapshot, |path| !path.starts_with("journal")));
    corrupt(world, first);
    let count = recover(world, &[first, second]).await;
    let later = node(world, second).query(0, "SELECT later FROM m").await.expect("query failed");
    assert_eq!(later.series.len(), 1);
    (count, quarantined(world, first))
}

#[test]
fn rolled_back_replica_supplies_a_corrupt_block() {
    simulate_cluster(async |world| {
        let outcome = corrupt_and_roll_back(&world, "SHOW MEASUREMENTS").await;
        assert_eq!(outcome, (VALUES, vec!["corrupt".to_owned()]));
    });
}

#[test]
fn rolled_back_replica_that_missed_a_delete_supplies_no_rows_but_its_files_are_kept() {
    simulate_cluster(async |world| {
        let (count, quarantined) = corrupt_and_roll_back(&world, "DELETE FROM m WHERE time < 3000").await;
        assert!((1..VALUES - 3_000).contains(&count), "{count} values are left");
        assert_eq!(quarantined, ["corrupt", "donor"]);
        let deleted = node(&world, 0).query(0, "SELECT v FROM m WHERE time < 3000").await;
        assert_eq!(deleted.map(|result| result.series.len()), Ok(0));
    });
}

#[test]
fn every_block_that_is_intact_on_one_of_three_replicas_survives() {
    simulate_cluster(async |world| {
        for index in 0..NODES {
            world.start(index, 1).await.expect("failed to start the node");
        }
        node(&world, 0).query(0, "CREATE DATABASE db WITH REPLICATION 3").await.expect("failed to create it");
        write(&world, 0, "v", VALUES).await;
        sleep(&world, 60).await;
        for (index, percentages) in [[15, 40], [40, 65], [15, 65]].into_iter().enumerate() {
            world.kill(index, false);
            let disk = world.disk(index);
            let (path, bytes) =
                data_files(&disk).into_iter().max_by_key(|(_, bytes)| bytes.len()).expect("no file");
            percentages
                .iter()
                .for_each(|percentage| disk.flip_bits(&path, bytes.len() * percentage / 100, 4));
        }
        assert_eq!(recover(&world, &[0, 1, 2]).await, VALUES);
    });
}

#[test]
fn overwrite_that_is_intact_on_one_of_three_replicas_beats_the_older_value() {
    for intact in 0..NODES {
        simulate_cluster(async move |world| {
            for index in 0..NODES {
                world.start(index, 1).await.expect("failed to start the node");
            }
            let first = node(&world, 0);
            first.query(0, "CREATE DATABASE db WITH REPLICATION 3").await.expect("failed to create it");
            let mut old_files = Vec::new();
            // The nodes stop after the second snapshot, but before the two files are compacted.
            for (offset, rows, wait_ms) in [(2_000_000_000, 1_000, 8_000), (0, VALUES, 600)] {
                old_files = (0..NODES).map(|index| data_files(&world.disk(index))).collect();
                let line = |row: i64| format!("m v={}i {row}\n", offset + row.pow(3) * 7_919 % 1_000_000_007);
                let lines: String = (0..rows).map(line).collect();
                first.write_with_consistency(Consistency::All, 0, &lines).await.expect("write failed");
                world.simulation.runtime().sleep(Duration::from_millis(wait_ms)).await;
            }
            for (index, old_files) in old_files.iter().enumerate() {
                world.kill(index, false);
                let (disk, files) = (world.disk(index), data_files(&world.disk(index)));
                assert_eq!((old_files.len(), files.len()), (1, 2), "the writes must be in separate files");
                let (path, bytes) = files.into_iter().max_by_key(|(_, bytes)| bytes.len()).expect("no file");
                disk.flip_bits(&path, bytes.len() * 65 / 100, 4);
                if index != intact {
                    disk.flip_bits(&path, bytes.len() / 20, 4);
                }
            }
            recover(&world, &[0, 1, 2]).await;
            let count = async |filter| {
                let query = format!("SELECT v FROM m WHERE time < 1000 AND {filter}");
                let result = node(&world, 0).query(0, &query).await.expect("query failed");
                result.series.iter().map(|series| series.rows()).sum::<usize>()
            };
            assert_eq!(count("v < 2000000000").await, 1_000, "the block is intact on node {intact}");
        });
    }
}

#[test]
fn overwrite_in_an_intact_file_beats_the_older_value_although_an_older_file_is_corrupt() {
    for old_file_is_corrupt_on in 0..2 {
        simulate_cluster(async move |world| {
            let owners = start(&world).await;
            let mut paths = [Vec::new(), Vec::new()];
            // The nodes stop after the second snapshot, but before the two files are compacted.
            for (offset, rows, wait_ms) in [(2_000_000_000, 1_000, 8_000), (0, VALUES, 600)] {
                let line = |row: i64| format!("m v={}i {row}\n", offset + row.pow(3) * 7_919 % 1_000_000_007);
                let lines: String = (0..rows).map(line).collect();
                node(&world, 0)
                    .write_with_consistency(Consistency::All, 0, &lines)
                    .await
                    .expect("write failed");
                world.simulation.runtime().sleep(Duration::from_millis(wait_ms)).await;
                for (index, paths) in owners.iter().zip(&mut paths) {
                    let files = data_files(&world.disk(*index)).into_iter();
                    let files = files.filter(|file| !paths.contains(file));
                    paths.push(files.max_by_key(|(_, bytes)| bytes.len()).expect("no new file"));
                }
            }
            for (at, (index, paths)) in owners.iter().zip(paths).enumerate() {
                world.kill(*index, false);
                let (path, bytes) = &paths[usize::from(at != old_file_is_corrupt_on)];
                world.disk(*index).flip_bits(path, bytes.len() / 20, 4);
            }
            assert_eq!(recover(&world, &owners).await, VALUES);
            let older = node(&world, 0).query(0, "SELECT v FROM m WHERE v >= 2000000000").await;
            assert_eq!(older.map(|result| result.series.len()), Ok(0));
        });
    }
}

#[test]
fn truncated_file_of_a_donor_is_quarantined_with_its_contents() {
    simulate_cluster(async |world| {
        let owners = start(&world).await;
        write(&world, 0, "v", VALUES).await;
        sleep(&world, 60).await;
        // The owner with the higher node ID salvages.
        let (donor, salvager) = (owners[0].min(owners[1]), owners[0].max(owners[1]));
        corrupt(&world, salvager);
        world.kill(donor, false);
        let files = data_files(&world.disk(donor)).into_iter();
        let (path, bytes) = files.max_by_key(|(_, bytes)| bytes.len()).expect("no file");
        let intact = &bytes[..bytes.len() - 1];
        world.disk(donor).put_file(&path, intact.to_vec());
        recover(&world, &owners).await;
        let mut files = world.disk(salvager).files().into_iter();
        assert!(files.any(|(path, bytes)| path.ends_with(".donor") && bytes.starts_with(intact)));
    });
}

#[test]
fn corrupt_replicas_are_not_listed_as_current() {
    simulate_cluster(async |world| {
        let owners = start(&world).await;
        write(&world, 0, "v", VALUES).await;
        sleep(&world, 60).await;
        owners.into_iter().for_each(|index| corrupt(&world, index));
        for index in owners {
            world.start(index, 1).await.expect("failed to start the node");
            // This leaves no room for a repair.
            world.disk(index).set_capacity(Some(world.disk(index).used_bytes() + 4_096));
        }
        sleep(&world, 5).await;
        for index in owners {
            assert!(node(&world, index).query(0, "SELECT v FROM m").await.is_err());
        }
        sleep(&world, 60).await;
        let result = node(&world, owners[0]).query(0, "SHOW REPLICATION").await.expect("query failed");
        let series = &result.series[0];
        let column = series.columns.iter().position(|name| name == b"current").expect("no such column");
        assert_eq!(series.values[column].get(0), tidemark_query::result::Cell::Integer(0));
    });
}
