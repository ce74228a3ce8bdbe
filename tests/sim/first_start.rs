//! Tests of a power loss at each disk operation of a node's first startup.

use std::net::SocketAddr;
use std::time::Duration;

use futures_lite::future::or;
use tidemark::write::Consistency;
use tidemark_engine::disk::sim::{SimDisk, StopMode};
use tidemark_net::socket::sim::{Faults, Network};
use tidemark_runtime::sim::Simulation;

use crate::cluster::with_large_stack;
use crate::node::{MemberConfig, Node, Topology};

/// How many seeds each test runs. The seed determines which unsynced bytes survive a power loss.
const SEEDS: u64 = 3;

/// Runs `case` repeatedly, with the power loss at the first operation that modifies the disk, then at the
/// second, and so on. Stops when `case` returns `false`, which means that startup finished before the power
/// loss.
fn for_each_crash_point(case: impl AsyncFn(Simulation, SimDisk) -> bool + Copy + Send + 'static) {
    with_large_stack(move || {
        for seed in 0..SEEDS {
            let crashed = |change: &u64| {
                println!("seed {seed}, power loss at change {change}");
                let (simulation, disk) = (Simulation::new(seed), SimDisk::new(seed * 1_000 + change));
                disk.stop_at_change(*change, StopMode::Hangs);
                simulation.clone().block_on(async move { case(simulation, disk).await })
            };
            assert!((0..).take_while(crashed).count() > 10, "startup made too few disk changes");
        }
    });
}

/// Starts a node, cuts the power when its disk stops, and returns the crashed disk. Returns `None` if startup
/// finishes first.
async fn crash_during_startup(simulation: &Simulation, disk: SimDisk, topology: Topology) -> Option<SimDisk> {
    let machine = simulation.add_machine();
    let power_loss = async {
        disk.stopped().await;
        true
    };
    let startup = async {
        Node::start_with_topology(&machine.runtime(), &disk, 1, topology)
            .await
            .expect("failed to start the node");
        false
    };
    let crashed = or(power_loss, startup).await;
    machine.kill();
    crashed.then(|| disk.crash())
}

/// Returns the node's own ID and the IDs of all nodes in its metadata.
fn ids(node: &Node) -> (u64, Vec<u64>) {
    (node.cores().node(), node.cores().view().current().nodes.iter().map(|node| node.id.0).collect())
}

#[test]
fn crash_during_bootstrap_registers_the_node_once() {
    for_each_crash_point(async |simulation, disk| {
        let Some(disk) = crash_during_startup(&simulation, disk, Topology::Standalone).await else {
            return false;
        };
        let node = Node::start(&simulation, &disk, 1).await.expect("failed to restart the node");
        assert_eq!(ids(&node), (1, vec![1]));
        true
    });
}

#[test]
fn crash_during_join_registers_the_node_once() {
    for_each_crash_point(async |simulation, disk| {
        let faults = Faults { delay_percent: 5, chunk_bytes_max: 64 << 10, cut_after_bytes: None };
        let (network, runtime) = (Network::new(1, faults), simulation.runtime());
        let [first_address, second_address] = [1, 2].map(|host| SocketAddr::from(([10, 0, 0, host], 8088)));
        let topology = |address| {
            let join = if address == first_address { String::new() } else { first_address.to_string() };
            Topology::Cluster(MemberConfig::new(&network, address, join))
        };
        let first = Node::start_with_topology(&runtime, &SimDisk::new(0), 1, topology(first_address))
            .await
            .expect("failed to start the node");
        let Some(disk) = crash_during_startup(&simulation, disk, topology(second_address)).await else {
            return false;
        };
        network.stop_listening(second_address);

        let second = Node::start_with_topology(&runtime, &disk, 1, topology(second_address))
            .await
            .expect("failed to restart the node");
        runtime.sleep(Duration::from_secs(5)).await;
        assert_eq!([&first, &second].map(ids), [(1, vec![1, 2]), (2, vec![1, 2])]);
        second
            .query(0, "CREATE DATABASE db WITH REPLICATION 2")
            .await
            .expect("failed to create the database");
        second
            .write_with_consistency(Consistency::All, 0, "m v=1i 1")
            .await
            .expect("failed to write to both replicas");
        true
    });
}
