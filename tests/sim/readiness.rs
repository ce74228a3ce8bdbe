//! When a restarted node becomes ready.

use std::time::Duration;

use tidemark::cluster::RpcMethod;
use tidemark::write::Consistency::{All, One, Quorum};

use crate::cluster::{NODES, World};
use crate::outages::{node, start_stable_cluster};
use crate::repair::simulate_cluster;

/// Covers one attempt to reach a dead peer.
const READY_WITHIN: Duration = Duration::from_secs(5);

async fn readiness(world: &World, index: usize) -> Result<(), String> {
    node(world, index).cluster_commands(0).ready().await.map_err(String::from)
}

async fn wait_until_ready(world: &World, index: usize, timeout: Duration) {
    let runtime = world.simulation.runtime();
    let deadline_ns = runtime.monotonic_ns() + timeout.as_nanos() as u64;
    while let Err(reason) = readiness(world, index).await {
        assert!(runtime.monotonic_ns() < deadline_ns, "node {} is not ready: {reason}", index + 1);
        runtime.sleep(Duration::from_millis(50)).await;
    }
}

async fn restart(world: &World, index: usize) {
    world.kill(index, false);
    world.start(index, 2).await.expect("failed to start the node");
}

#[test]
fn node_is_not_ready_until_its_peers_reach_it() {
    for replicas in [2, 3] {
        simulate_cluster(async move |world| {
            start_stable_cluster(&world, replicas).await;
            world.kill(2, false);
            let unreachable = async {
                restart(&world, 2).await;
                for second in 0..20 {
                    let lines = String::from_iter((0..20).map(|it| format!("m,s={it} late=1i {second}\n")));
                    node(&world, 0).write_with_consistency(One, 0, &lines).await.expect("write failed");
                    world.simulation.runtime().sleep(Duration::from_secs(1)).await;
                    assert!(readiness(&world, 2).await.is_err(), "ready after {second} s");
                    assert_eq!(readiness(&world, 0).await, Ok(()));
                }
            };
            world.refuse_calls_to(2, &[0, 1], unreachable).await;
            wait_until_ready(&world, 2, 3 * READY_WITHIN).await;
            assert!(!node(&world, 2).cores().cluster_progress().behind.iter().any(|it| it.0 == 3));
            node(&world, 0).write_with_consistency(All, 0, "m v=1i 1").await.expect("write failed");
        });
    }
}

#[test]
fn node_waits_for_peers_that_are_too_busy_to_report() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 3).await;
        world.kill(2, false);
        for peer in [node(&world, 0), node(&world, 1)] {
            for core in 0..peer.core_count() {
                peer.dispatcher(core).ignored.set(Some(RpcMethod::NodeReport));
            }
        }
        let unreachable = async {
            restart(&world, 2).await;
            for second in 0..20 {
                world.simulation.runtime().sleep(Duration::from_secs(1)).await;
                assert!(readiness(&world, 2).await.is_err(), "ready after {second} s");
            }
        };
        world.refuse_calls_to(2, &[0, 1], unreachable).await;
        wait_until_ready(&world, 2, 4 * READY_WITHIN).await;
    });
}

#[test]
fn node_that_starts_without_a_network_is_never_ready() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 3).await;
        let cut_off = async {
            restart(&world, 2).await;
            for _ in 0..200 {
                assert!(readiness(&world, 2).await.is_err());
                world.simulation.runtime().sleep(Duration::from_millis(100)).await;
            }
        };
        world.partition(&world.links_of(2), cut_off).await;
        wait_until_ready(&world, 2, 3 * READY_WITHIN).await;
    });
}

#[test]
fn node_does_not_wait_for_a_dead_peer() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 3).await;
        world.kill(1, false);
        let dead = async {
            restart(&world, 2).await;
            wait_until_ready(&world, 2, 2 * READY_WITHIN).await;
            node(&world, 2).write_with_consistency(Quorum, 0, "m v=1i 1").await.expect("write failed");
        };
        world.partition(&world.links_of(1), dead).await;
    });
}

#[test]
fn node_does_not_wait_for_a_peer_that_reaches_no_one() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 3).await;
        let restarted = async {
            world.simulation.runtime().sleep(Duration::from_secs(10)).await;
            restart(&world, 2).await;
            wait_until_ready(&world, 2, 2 * READY_WITHIN).await;
        };
        world.refuse_calls_to(0, &[1], world.refuse_calls_to(2, &[1], restarted)).await;
    });
}

#[test]
fn cold_start_can_wait_for_each_node_in_turn() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 3).await;
        (0..NODES).for_each(|index| world.kill(index, false));
        for index in 0..NODES {
            restart(&world, index).await;
            wait_until_ready(&world, index, 2 * READY_WITHIN).await;
        }
        for index in 0..NODES {
            wait_until_ready(&world, index, READY_WITHIN).await;
        }
    });
}

#[test]
fn either_of_two_nodes_is_ready_alone_and_stays_ready() {
    for (first, second) in [(0, 1), (1, 0)] {
        simulate_cluster(async move |world| {
            for index in 0..2 {
                world.start(index, 1).await.expect("failed to start the node");
            }
            world.simulation.runtime().sleep(READY_WITHIN).await;
            world.kill(second, false);
            restart(&world, first).await;
            wait_until_ready(&world, first, READY_WITHIN).await;
            restart(&world, second).await;
            for _ in 0..100 {
                assert_eq!(readiness(&world, first).await, Ok(()));
                world.simulation.runtime().sleep(READY_WITHIN / 100).await;
            }
            assert_eq!(readiness(&world, second).await, Ok(()));
        });
    }
}
