//! Tests of two data nodes, with and without a witness. Without one, the node at index 0 is the only voter.

use std::time::Duration;

use futures_lite::future::{or, zip};
use tidemark::write::Consistency::{self, All, Any, One};
use tidemark_engine::data::NodeId;
use tidemark_engine::disk::Disk;
use tidemark_engine::disk::sim::SimDisk;
use tidemark_meta::{Command, ContainerName, DeleteTarget};
use tidemark_model::TimeRange;

use crate::anti_entropy::sleep;
use crate::cluster::{World, with_large_stack};
use crate::field_types::{accepts, cells};
use crate::outages::node;
use crate::repair::simulate_cluster;
use crate::stale_reads::warnings;

const CORES: usize = 2;
const WEEK: i64 = 7 * 86_400_000_000_000;

/// Returns a point in each of the first two weeks. Each node is the type authority of one of them.
fn in_both_weeks(point: &str, offset: i64) -> String {
    format!("{point} {offset}\n{point} {}\n", WEEK + offset)
}

async fn start(world: &World, index: usize) {
    world.start(index, CORES).await.expect("failed to start the node");
}

/// Starts two nodes with points in the first two weeks, and an empty shard group for the third.
async fn start_pair(world: &World, replicas: usize) {
    start(world, 0).await;
    start(world, 1).await;
    let voter = node(world, 0);
    cells(&voter, &format!("CREATE DATABASE db WITH REPLICATION {replicas}")).await;
    assert!(accepts(&voter, 0, &in_both_weeks("m v=1i", 0)).await);
    let meta = voter.cores().view().current();
    let authority = |time| meta.retention_policy("db", "")?.group_at(time).map(|it| it.type_authority);
    assert_ne!(authority(0), authority(WEEK));
    let precreate = Command::CreateShardGroup {
        database: "db".to_owned(),
        retention_policy: String::new(),
        timestamp: 2 * WEEK,
        shards_per_node: 1,
        unreachable: Vec::new(),
    };
    voter.cores().propose(precreate).await.expect("failed to create the shard group");
    sleep(world, 5).await;
}

/// Writes through a node, and returns the status and the whole seconds that it took.
async fn write(world: &World, index: usize, level: Consistency, lines: &str) -> (u16, u64) {
    let start_ns = world.simulation.now_ns();
    let result = node(world, index).write_with_consistency(level, 0, lines).await;
    let status =
        result.inspect_err(|error| println!("{error}")).map_or_else(|error| error.status(), |()| 204);
    (status, (world.simulation.now_ns() - start_ns) / 1_000_000_000)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outage {
    Kill,
    Partition,
    /// The node is killed, and the survivor then loses power and restarts.
    KillAndReboot,
}

#[test]
fn survivor_accepts_new_fields() {
    let outages = [Outage::Kill, Outage::Partition, Outage::KillAndReboot];
    for (outage, down) in outages.into_iter().flat_map(|outage| [(outage, 0), (outage, 1)]) {
        simulate_cluster(async move |world| {
            start_pair(&world, 2).await;
            let (survivor, case) = (1 - down, format!("{outage:?} of node {down}"));
            let during = async {
                if outage != Outage::Partition {
                    world.kill(down, false);
                }
                assert_eq!(write(&world, survivor, One, &in_both_weeks("m a=1i", 1)).await.0, 204, "{case}");
                if outage == Outage::KillAndReboot {
                    world.kill(survivor, true);
                    start(&world, survivor).await;
                }
                sleep(&world, 15).await;
                for (level, lines, status) in [
                    (One, in_both_weeks("m b=1i", 2), 204),
                    (Any, in_both_weeks("m c=1i", 3), 204),
                    (One, format!("m v=1i {}", 2 * WEEK), 204),
                    (One, "m a=true 4".to_owned(), 400),
                    (One, format!("m a=true {}", WEEK + 4), 400),
                ] {
                    assert_eq!(write(&world, survivor, level, &lines).await, (status, 0), "{case}: {lines}");
                }
            };
            if outage == Outage::Partition {
                world.partition(&world.links_of(down), during).await;
            } else {
                during.await;
                start(&world, down).await;
            }
            sleep(&world, 20).await;
            world.kill(survivor, false);
            let counts = cells(&node(&world, down), "SELECT count(*) FROM m").await;
            assert_eq!(counts, "2i 2i 2i 3i", "{case}");
        });
    }
}

#[test]
fn new_field_is_queued_for_an_only_replica_and_its_type_is_dropped_with_the_group() {
    simulate_cluster(async |world| {
        start(&world, 0).await;
        cells(&node(&world, 0), "CREATE DATABASE db").await;
        assert!(accepts(&node(&world, 0), 0, "m v=1i 1").await);
        let pause = Command::PauseRebalancing { is_paused: true };
        node(&world, 0).cores().propose(pause).await.expect("failed to pause rebalancing");
        start(&world, 1).await;
        sleep(&world, 5).await;
        world.kill(0, false);
        assert_eq!(write(&world, 1, Any, "m new=2i 2").await.0, 204);
        let has_journal = || world.disk(1).files().iter().any(|(path, _)| path.contains("/fields/"));
        assert!(has_journal());
        start(&world, 0).await;
        sleep(&world, 20).await;
        assert_eq!(cells(&node(&world, 0), "SELECT new FROM m").await, "2i");
        cells(&node(&world, 0), "DROP DATABASE db").await;
        sleep(&world, 5).await;
        assert!(!has_journal());
    });
}

#[test]
fn survivor_accepts_new_fields_although_the_voter_died_during_a_drop() {
    simulate_cluster(async |world| {
        start_pair(&world, 2).await;
        let (voter, survivor) = (node(&world, 0), node(&world, 1));
        // The first step of `DROP MEASUREMENT m`.
        let target = DeleteTarget {
            database: voter.cores().view().current().databases[0].id,
            retention_policy: None,
            measurements: Some(vec![b"m".to_vec()]),
            series: None,
            time: TimeRange::ALL,
            drops_measurements: true,
            pattern: None,
            fields: None,
        };
        let (version, coordinator) = (voter.cores().next_version(), NodeId(voter.cores().node()));
        let name = ContainerName { database: "db".to_owned(), retention_policy: None };
        let start_delete = Command::StartNamedDelete { version, coordinator, target, name };
        voter.cores().propose(start_delete).await.expect("failed to start the delete");
        world.kill(0, false);
        assert!(survivor.cores().view().current().pending_deletes.iter().any(|it| !it.is_acknowledged));
        assert_eq!(write(&world, 1, One, &in_both_weeks("m new=1i", 1)).await.0, 204);
    });
}

#[test]
fn survivor_fails_at_once_only_what_needs_the_voter() {
    simulate_cluster(async |world| {
        start_pair(&world, 2).await;
        world.kill(0, false);
        sleep(&world, 15).await;
        let (survivor, lines) = (node(&world, 1), format!("m v=2i {}\nm v=3i 3", 9 * WEEK));
        assert_eq!(write(&world, 1, One, &lines).await, (503, 0));
        assert_eq!(cells(&survivor, "SELECT v FROM m WHERE time = 3").await, "3i");
        let created = survivor.query(0, "CREATE DATABASE db").await.expect("CREATE DATABASE failed");
        assert_eq!(created.messages.len(), 1);
        assert!(survivor.query(0, "CREATE DATABASE other").await.is_err());
    });
}

#[test]
fn survivor_waits_for_the_voter_only_until_it_lacks_the_lease() {
    simulate_cluster(async |world| {
        start_pair(&world, 2).await;
        world.kill(0, false);
        for case in ["early in the outage", "after a restart"] {
            let (survivor, lines) = (node(&world, 1), format!("m v=2i {}\nm v=3i 3", 9 * WEEK));
            let created = cells(&survivor, "CREATE DATABASE db");
            let ((status, seconds), _) = zip(write(&world, 1, One, &lines), created).await;
            assert!(status == 503 && seconds < 8, "{case}: {status} after {seconds} s");
            world.kill(1, false);
            start(&world, 1).await;
        }
    });
}

#[test]
fn existing_database_can_be_created_while_a_voter_without_data_is_down() {
    with_large_stack(|| {
        let world = World::with_meta_nodes(1, 1);
        world.simulation.clone().block_on(async move {
            for index in 0..3 {
                start(&world, index).await;
            }
            cells(&node(&world, 1), "CREATE DATABASE db").await;
            sleep(&world, 10).await;
            world.kill(0, false);
            sleep(&world, 15).await;
            cells(&node(&world, 1), "CREATE DATABASE db").await;
            assert!(node(&world, 1).query(0, "CREATE DATABASE other").await.is_err());
        });
    });
}

/// Removes node 1 at the moment at which it is cut off, and then writes at `all`.
fn check_removal_of_lease_holder(restarts_voter: bool) {
    simulate_cluster(async move |world| {
        start_pair(&world, 2).await;
        let in_partition = async {
            let removal = Command::RemoveUnreachableNode { id: NodeId(2), now: 0 };
            node(&world, 0).cores().propose(removal).await.expect("failed to remove the node");
            if restarts_voter {
                world.kill(0, false);
                start(&world, 0).await;
            }
            assert_eq!(write(&world, 0, All, "m v=2i 1").await.0, 204);
            if let Ok(result) = node(&world, 1).query(0, "SELECT v FROM m WHERE time = 1").await {
                assert!(!warnings(&result).is_empty(), "the write is missing without a warning");
            }
            assert_eq!(write(&world, 0, All, "m v=3i 2").await, (204, 0), "only the first write waits");
            sleep(&world, 10).await;
            world.kill(0, false);
            start(&world, 0).await;
            assert_eq!(write(&world, 0, All, "m v=4i 3").await, (204, 0), "the removal is not forgotten");
        };
        world.partition(&world.links_of(1), in_partition).await;
    });
}

#[test]
fn node_that_is_removed_while_cut_off_misses_no_write_at_all_without_a_warning() {
    check_removal_of_lease_holder(false);
}

#[test]
fn restarted_node_still_waits_for_the_lease_of_a_removed_node() {
    check_removal_of_lease_holder(true);
}

#[test]
fn replacement_joins_a_last_node_that_is_still_starting() {
    simulate_cluster(async |world| {
        start_pair(&world, 2).await;
        let (voter, runtime) = (node(&world, 0), world.simulation.runtime());
        let pause = || runtime.sleep(Duration::from_millis(100));
        world.kill(1, false);
        // A clock ceiling that has just been saved makes the next start take seconds.
        let keep_writing = async {
            loop {
                write(&world, 0, Any, "m v=1i 0").await;
                pause().await;
            }
        };
        let remove_peer = async {
            loop {
                let _ = voter.query(0, "DROP SERVER 2").await;
                pause().await;
            }
        };
        let is_alone = async {
            while voter.cores().view().current().nodes.len() > 1 {
                pause().await;
            }
        };
        let removed =
            runtime.timeout(Duration::from_secs(30), or(is_alone, or(keep_writing, remove_peer))).await;
        removed.expect("the node was not removed");
        world.kill(0, false);
        world.set_disk(1, SimDisk::new(1));
        let join = async {
            pause().await;
            assert!(world.running(0).is_none(), "the last node has already started");
            start(&world, 1).await;
        };
        zip(start(&world, 0), join).await;
        sleep(&world, 10).await;
        assert_eq!(cells(&node(&world, 1), "SELECT count(v) FROM m").await, "2i");
    });
}

/// Writes floats through node 0 and strings through node 1 during a partition, the latter also over a float.
/// The voter becomes the authority of both groups.
async fn choose_different_types(world: &World, loses_hints: bool) {
    start_pair(world, 2).await;
    let in_partition = async {
        let floats = in_both_weeks("k v=1.5", 1) + &in_both_weeks("k v=2.5", 2);
        assert_eq!(write(world, 0, One, &floats).await.0, 204);
        sleep(world, 1).await;
        let strings = in_both_weeks("k v=\"b\"", 2) + &in_both_weeks("k v=\"c\"", 3);
        assert_eq!(write(world, 1, One, &strings).await.0, 204);
        for index in (0..2).filter(|_| loses_hints) {
            world.kill(index, false);
            let disk = world.disk(index);
            let hints =
                Vec::from_iter(disk.files().into_iter().filter(|(path, _)| path.starts_with("hints/")));
            assert!(!hints.is_empty());
            for (path, _) in hints {
                disk.remove_file(&path).await.expect("failed to remove the hints");
            }
            start(world, index).await;
        }
    };
    world.partition(&world.links_of(1), in_partition).await;
}

#[test]
fn both_types_of_a_partition_are_kept_and_one_is_accepted_afterward() {
    for loses_hints in [false, true] {
        simulate_cluster(async move |world| {
            choose_different_types(&world, loses_hints).await;
            sleep(&world, 30).await;
            for index in 0..2 {
                let reader = node(&world, index);
                assert_eq!(cells(&reader, "SELECT v::float FROM k").await, "1.5 1.5");
                assert_eq!(cells(&reader, "SELECT v::string FROM k").await, "b c b c");
                let partial = reader.query(0, "SELECT v FROM k").await.expect("query failed");
                assert!(partial.messages.iter().any(|(_, text)| text.contains("select v::string")));
            }
            let report = crate::repair_command::repair(&world).await;
            assert!(report.repaired == 0 && report.unverified.is_empty(), "{report:?}");
            for _ in 0..2 {
                for (index, core) in [(1, 0), (1, 1), (0, 0), (0, 1)] {
                    // The string comes first, because a float would make the node ask the authority.
                    assert!(!accepts(&node(&world, index), core, "k v=\"e\" 5").await);
                    assert!(accepts(&node(&world, index), core, &in_both_weeks("k v=4.5", 4)).await);
                }
                world.kill(1, true);
                start(&world, 1).await;
                sleep(&world, 5).await;
            }
            cells(&node(&world, 1), "DROP FIELD v FROM k").await;
            for index in 0..2 {
                assert!(accepts(&node(&world, index), 0, &in_both_weeks("k v=true", 6)).await);
            }
        });
    }
}

#[test]
fn type_of_the_authority_is_accepted_while_hints_of_the_other_arrive() {
    simulate_cluster(async |world| {
        choose_different_types(&world, false).await;
        let learner = node(&world, 1);
        while !learner.query(0, "SHOW DATABASES").await.expect("query failed").messages.is_empty() {
            world.simulation.runtime().sleep(Duration::from_millis(10)).await;
        }
        let write_floats = async |core| {
            for offset in 10..30 {
                learner.write(core, &in_both_weeks("k v=4.5", offset)).await.expect("write failed");
                world.simulation.runtime().sleep(Duration::from_millis(200)).await;
            }
        };
        zip(write_floats(0), write_floats(1)).await;
    });
}

/// Runs a test with a witness at index 0, and two data nodes.
fn simulate_with_witness(test: impl AsyncFnOnce(&World) + Send + 'static) {
    with_large_stack(move || {
        let world = World::with_meta_nodes(1, 1);
        world.has_witness.set(true);
        world.simulation.clone().block_on(async move {
            for index in 0..3 {
                start(&world, index).await;
            }
            cells(&node(&world, 0), "CREATE DATABASE db").await;
            sleep(&world, 10).await;
            assert_eq!(node(&world, 0).voters_and_leader().0, 3);
            test(&world).await;
        });
    });
}

#[test]
fn witness_keeps_the_majority_without_any_one_node() {
    for down in 0..3 {
        simulate_with_witness(async move |world| {
            world.kill(down, true);
            let index = if down == 1 { 2 } else { 1 };
            assert_eq!(write(world, index, One, "m v=1i 1").await.0, 204);
            cells(&node(world, index), "CREATE DATABASE other").await;
            sleep(world, 6).await;
            let result = node(world, index).query(0, "SELECT v FROM m").await.expect("query failed");
            assert!(result.series.len() == 1 && result.messages.is_empty(), "{:?}", result.messages);
        });
    }
}

#[test]
fn witness_that_missed_a_drop_forgets_the_type() {
    simulate_with_witness(async |world| {
        for core in 0..CORES {
            assert!(accepts(&node(world, 0), core, "k v=1i 1").await);
        }
        world.partition(&world.links_of(0), cells(&node(world, 1), "DROP MEASUREMENT k")).await;
        sleep(world, 10).await;
        assert_eq!(write(world, 1, All, "k v=1.5 2").await.0, 204);
        for index in 0..3 {
            assert!(!accepts(&node(world, index), 0, "k v=3i 3").await, "node {index}");
            assert!(accepts(&node(world, index), 1, "k v=4.5 4").await, "node {index}");
        }
    });
}
