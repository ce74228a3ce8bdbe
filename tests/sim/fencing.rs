//! Tests of nodes that must stop serving because their metadata can no longer be updated.

use std::time::Duration;

use futures_lite::future::zip;
use tidemark::write::Consistency::{One, Quorum};
use tidemark_engine::data::NodeId;

use crate::cluster::World;
use crate::outages::{node, start_stable_cluster};
use crate::repair::simulate_cluster;

async fn wait(world: &World, seconds: u64) {
    world.simulation.runtime().sleep(Duration::from_secs(seconds)).await;
}

/// Asserts that a node refuses statements and writes, with an error that contains `reason`.
pub(crate) async fn assert_fenced(world: &World, node_index: usize, reason: &str) {
    let fenced = node(world, node_index);
    let error = fenced.query(0, "SHOW DATABASES").await.expect_err("the node ran a statement");
    assert!(error.contains(reason), "{error}");
    let error = fenced.write_with_consistency(One, 0, "m v=1i 1").await.expect_err("the node took a write");
    assert!(error.status() == 503 && error.to_string().contains(reason), "{error}");
}

#[test]
fn node_whose_meta_store_fails_stops_serving_until_it_restarts() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 3).await;
        world.disk(2).fail_write(0);
        node(&world, 0).query(0, "CREATE DATABASE other").await.expect("DDL statement failed");
        wait(&world, 1).await;
        assert_fenced(&world, 2, "cannot update its cluster metadata").await;
        let servers = node(&world, 0).query(0, "SHOW SERVERS").await.expect("SHOW SERVERS failed");
        assert_eq!(servers.series[0].values[4].get(2), tidemark_query::result::Cell::text("fenced"));
        node(&world, 0).write_with_consistency(Quorum, 0, "m v=1i 1").await.expect("write failed");
        world.kill(2, true);
        world.start(2, 1).await.expect("failed to start the node");
        node(&world, 2).write_with_consistency(Quorum, 0, "m v=1i 2").await.expect("write failed");
    });
}

#[test]
fn removed_node_stops_serving_and_keeps_its_files() {
    for removed in [0, 2] {
        simulate_cluster(async move |world| {
            start_stable_cluster(&world, 3).await;
            let data_files = || {
                let paths = world.disk(removed).files().into_iter().map(|(path, _)| path);
                paths.filter(|path| path.starts_with("data/")).collect::<Vec<_>>()
            };
            let remove = async {
                wait(&world, 10).await;
                let statement = format!("DROP SERVER {}", node(&world, removed).cores().node());
                node(&world, 1).query(0, &statement).await.expect("DROP SERVER failed");
            };
            zip(world.isolate(removed, Duration::from_secs(20)), remove).await;
            let before = data_files();
            wait(&world, 5).await;
            assert_fenced(&world, removed, "was removed from the cluster").await;
            wait(&world, 30).await;
            assert!(!before.is_empty() && before.iter().all(|path| data_files().contains(path)));
        });
    }
}

#[test]
fn peer_that_has_not_seen_a_join_does_not_fence_the_new_node() {
    simulate_cluster(async |world| {
        for node_index in 0..2 {
            world.start(node_index, 1).await.expect("failed to start the node");
        }
        let create = "CREATE DATABASE db WITH REPLICATION 3";
        node(&world, 0).query(0, create).await.expect("DDL statement failed");
        world.disk(1).pause();
        world.start(2, 1).await.expect("failed to start the node");
        world.isolate(0, Duration::from_secs(10)).await;
        assert_eq!(node(&world, 1).cores().view().current().nodes.len(), 2);
        world.disk(1).resume();
        wait(&world, 10).await;
        node(&world, 2).write_with_consistency(Quorum, 0, "m v=1i 1").await.expect("write failed");
    });
}

#[test]
fn node_catches_up_with_a_leader_that_joined_while_it_was_cut_off() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 2).await;
        let elect_new_node = async {
            wait(&world, 5).await;
            world.start(3, 1).await.expect("failed to start the node");
            // By then, the new node has replaced the unreachable voter.
            wait(&world, 40).await;
            let leads = |index: &usize| {
                let candidate = node(&world, *index);
                candidate.voters_and_leader().1 == Some(NodeId(candidate.cores().node()))
            };
            while let Some(leader) = [0, 2].into_iter().find(leads) {
                world.kill(leader, false);
                wait(&world, 3).await;
                world.start(leader, 1).await.expect("failed to start the node");
                wait(&world, 2).await;
            }
            assert!(leads(&3));
        };
        zip(world.isolate(1, Duration::from_secs(150)), elect_new_node).await;
        wait(&world, 10).await;
        assert_eq!(node(&world, 1).cores().view().current().nodes.len(), 4);
        node(&world, 1).write_with_consistency(Quorum, 0, "m v=1i 1").await.expect("write failed");
    });
}
