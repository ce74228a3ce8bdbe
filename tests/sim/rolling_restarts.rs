//! A rolling restart that waits only for readiness is invisible to clients, even with two replicas.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use futures_lite::future::{or, zip};
use tidemark::write::Consistency::One;

use crate::cluster::{NODES, World};
use crate::oracle::random::{Random, env_number};
use crate::outages::{node, start_stable_cluster};
use crate::repair::simulate_cluster;
use crate::stale_reads::warnings;

async fn sleep_ms(world: &World, ms: u64) {
    world.simulation.runtime().sleep(Duration::from_millis(ms)).await;
}

/// Writes and queries forever, through every node but the one that is out of the load balancer.
async fn run_clients(world: &World, removed: &Cell<usize>, seed: u64) {
    let backends = || (0..).map(|turn| (turn, turn % NODES)).filter(|(_, index)| *index != removed.get());
    let writer = async {
        for (turn, index) in backends() {
            let lines: String = (0..8).map(|series| format!("n,s=s{series} v={turn}i 0\n")).collect();
            node(world, index).write_with_consistency(One, 0, &lines).await.expect("write failed");
            sleep_ms(world, 100).await;
        }
    };
    let reader = async {
        for (_, index) in backends() {
            let node = node(world, index);
            let result = node.query(0, "SELECT count(v) FROM n").await.expect("query failed");
            let progress = node.cores().cluster_progress();
            assert_eq!(warnings(&result), [""; 0], "seed {seed}, node {}: {progress:?}", index + 1);
            sleep_ms(world, 50).await;
        }
    };
    or(writer, reader).await;
}

/// Restarts each node. Its peers take `sync_ms` to store a write, and each finds its new address after a
/// random delay of up to `stale_dns_ms`.
fn check(sync_ms: u64, stale_dns_ms: u64) {
    for seed in 1..=env_number("TIDEMARK_SIM_SEEDS", 1) {
        simulate_cluster(async move |world| {
            start_stable_cluster(&world, 2).await;
            let (mut random, removed) = (Random::new(seed), Cell::new(NODES));
            let rollout = async {
                for index in 0..NODES {
                    removed.set(index);
                    sleep_ms(&world, 2_000 + random.below(1_000)).await;
                    world.kill(index, false);
                    let delays_ms = [(); 2].map(|()| random.below(stale_dns_ms + 1));
                    restart(&world, index, sync_ms, delays_ms).await;
                }
            };
            or(rollout, run_clients(&world, &removed, seed)).await;
        });
    }
}

async fn restart(world: &World, index: usize, sync_ms: u64, delays_ms: [u64; 2]) {
    world.disk(index).set_write_delay(None);
    let run_peer = async |at: usize| {
        let (peer, runtime) = ((index + 1 + at) % NODES, world.simulation.runtime());
        sleep_ms(world, 3_000).await;
        world.disk(peer).set_write_delay(Some(Rc::new(move || {
            let runtime = runtime.clone();
            Box::pin(async move { runtime.sleep(Duration::from_millis(sync_ms)).await })
        })));
        world.refuse_calls_to(index, &[peer], sleep_ms(world, delays_ms[at])).await;
    };
    let start = async {
        sleep_ms(world, 3_100).await;
        world.start(index, 1).await.expect("failed to start the node");
        while node(world, index).cluster_commands(0).ready().await.is_err() {
            sleep_ms(world, 50).await;
        }
    };
    let runtime = world.simulation.runtime();
    let start = runtime.timeout(Duration::from_secs(60), start);
    let (started, _) = zip(start, zip(run_peer(0), run_peer(1))).await;
    started.expect("the node did not become ready");
}

#[test]
fn write_that_the_restarted_node_stores_first_causes_no_warning() {
    check(150, 0);
}

#[test]
fn peers_that_find_the_restarted_node_at_different_times_cause_no_warning() {
    check(5, 20_000);
}
