//! Tests of a power loss at each disk operation of a node's first startup.

use std::net::SocketAddr;
use std::time::Duration;

use futures_lite::future::or;
use tidemark::write::Consistency;
use tidemark_engine::disk::sim::{SimDisk, Stopped};
use tidemark_net::socket::sim::{Faults, Network};
use tidemark_runtime::sim::Simulation;

use crate::cluster::with_a_deep_stack;
use crate::node::{Around, Node, Place};

/// The seed determines which unsynced bytes survive a power loss.
const SEEDS: u64 = 3;

/// Runs `case` with a power loss at each successive disk change, until it returns `false` because startup
/// finished first.
fn at_every_change(case: impl AsyncFn(Simulation, SimDisk) -> bool + Copy + Send + 'static) {
    with_a_deep_stack(move || {
        for seed in 0..SEEDS {
            let was_cut = |change: &u64| {
                println!("seed {seed}, power loss at change {change}");
                let (simulation, disk) = (Simulation::new(seed), SimDisk::new(seed * 1_000 + change));
                disk.stop_at_change(*change, Stopped::Hangs);
                simulation.clone().block_on(async move { case(simulation, disk).await })
            };
            assert!((0..).take_while(was_cut).count() > 10, "startup made too few disk changes");
        }
    });
}

/// Starts a node, cuts the power when its disk stops, and returns the crashed disk. Returns `None` if startup
/// finishes first.
async fn cut_start(simulation: &Simulation, disk: SimDisk, around: Around) -> Option<SimDisk> {
    let machine = simulation.machine();
    let cut = async {
        disk.stopped().await;
        true
    };
    let whole = async {
        Node::start_among(&machine.runtime(), &disk, 1, around).await.expect("starts");
        false
    };
    let was_cut = or(cut, whole).await;
    machine.kill();
    was_cut.then(|| disk.crash())
}

/// Returns the node's own ID and the IDs of all nodes in its metadata.
fn ids(node: &Node) -> (u64, Vec<u64>) {
    (node.cores().node(), node.cores().view().current().nodes.iter().map(|node| node.id.0).collect())
}

#[test]
fn a_node_that_is_alone_stays_the_only_one() {
    at_every_change(async |simulation, disk| {
        let Some(disk) = cut_start(&simulation, disk, Around::Nobody).await else { return false };
        let node = Node::start(&simulation, &disk, 1).await.expect("starts again");
        assert_eq!(ids(&node), (1, vec![1]));
        true
    });
}

#[test]
fn a_node_that_joins_is_counted_once() {
    at_every_change(async |simulation, disk| {
        let faults = Faults { delay_percent: 5, piece_bytes_max: 64 << 10, cut_after_bytes: None };
        let (network, runtime) = (Network::new(1, faults), simulation.runtime());
        let [founder, newcomer] = [1, 2].map(|host| SocketAddr::from(([10, 0, 0, host], 8088)));
        let place = |address| {
            let join = if address == founder { String::new() } else { founder.to_string() };
            Around::Cluster(Place { network: network.clone(), address, join, hints_age: None })
        };
        let first = Node::start_among(&runtime, &SimDisk::new(0), 1, place(founder)).await.expect("starts");
        let Some(disk) = cut_start(&simulation, disk, place(newcomer)).await else { return false };
        network.end_listening(newcomer);

        let second = Node::start_among(&runtime, &disk, 1, place(newcomer)).await.expect("starts again");
        runtime.sleep(Duration::from_secs(5)).await;
        assert_eq!([&first, &second].map(ids), [(1, vec![1, 2]), (2, vec![1, 2])]);
        second.query(0, "CREATE DATABASE db WITH REPLICATION 2").await.expect("created");
        second.write_at(Consistency::All, 0, "m v=1i 1").await.expect("both replicas accept the write");
        true
    });
}
