//! Runs a quorum write load on three nodes under partitions, packet loss and one-way links. Acknowledged
//! writes must survive, no unwritten data may appear, and the replicas must converge.
//!
//! Needs root. `TIDEMARK_PARTITIONS` sets the number of runs. `TIDEMARK_PARTITIONS_SEED` reproduces the load
//! and the faults.

use std::time::{Duration, Instant};

use crate::clustering::cluster::{all_nodes_up, wait_for_three_voters};
use crate::durability::kill::{config_with_cores, seed};
use crate::oracle::Random;
use crate::oracle::random::env_number;
use crate::support::network::Network;
use crate::support::{Load, Node, load};

/// Maximum time for the replicas to converge after the last fault.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);

/// Number of consecutive faults in each run.
const FAULTS: u64 = 3;

const SECRET_CONFIG: &str = "[nodes]\nshared-secret = \"partition-test-shared-secret-for-3-nodes\"\n";

/// Injects a random fault and returns its description.
fn inject_fault(network: &Network, random: &mut Random) -> String {
    let target = 1 + random.below(3) as usize;
    let others: Vec<usize> = (1..=3).filter(|node| *node != target).collect();
    let peer = others[random.below(2) as usize];
    match random.below(4) {
        0 => {
            network.drop_packets(target, &others, 100);
            others.iter().for_each(|other| network.drop_packets(*other, &[target], 100));
            format!("node {target} is isolated")
        }
        1 => {
            network.drop_packets(target, &[peer], 100);
            format!("node {target} drops packets from node {peer}")
        }
        2 => {
            network.drop_packets(target, &others, 100);
            format!("node {target} drops packets from all peers")
        }
        _ => {
            let percent = 5 + random.below(30);
            network.drop_packets(target, &others, percent);
            others.iter().for_each(|other| network.drop_packets(*other, &[target], percent));
            format!("{percent}% packet loss to and from node {target}")
        }
    }
}

#[test]
#[ignore = "needs root"]
fn quorum_writes_survive_network_partitions() {
    let (runs, seed) = (env_number("TIDEMARK_PARTITIONS", 3), seed("TIDEMARK_PARTITIONS_SEED"));
    let mut random = Random::new(seed);
    let network = Network::new(3);
    let first = format!("{}:8088", network.host(1));
    let configuration =
        format!("{}{SECRET_CONFIG}[coordinator]\nwrite-timeout = \"2s\"\n", config_with_cores(1));
    let start = |node| {
        let join_address = if node == 1 { "" } else { first.as_str() };
        Node::start_member_at(
            &network.host(node),
            8088,
            join_address,
            &configuration,
            network.enter_namespace(node),
        )
    };
    let nodes = [start(1), start(2), start(3)];
    let clients: Vec<_> = nodes.iter().map(Node::client).collect();
    wait_for_three_voters(&nodes);
    let mut acknowledged = 0;
    for run in 0..runs {
        assert!(!clients[0].query("", "DROP DATABASE db").contains("error"));
        assert!(!clients[0].query("", "CREATE DATABASE db WITH REPLICATION 3").contains("error"));
        let mut load = Load::new(random.next()).for_cluster();
        let mut faults = Vec::new();
        load.run_on(&clients, |_| {
            for _ in 0..FAULTS {
                std::thread::sleep(Duration::from_millis(random.below(1_000)));
                faults.push(inject_fault(&network, &mut random));
                std::thread::sleep(Duration::from_millis(500 + random.below(6_000)));
                network.heal();
            }
        });
        let healed = Instant::now();
        let context = format!("run {run} of seed {seed}: {}", faults.join("; "));
        loop {
            let all_up = all_nodes_up(&nodes);
            let stored: Vec<_> = clients.iter().map(load::read_all).collect();
            if all_up && stored.iter().all(|replica| *replica == stored[0]) {
                break;
            }
            let counts: Vec<_> = stored.iter().map(|replica| replica.len()).collect();
            assert!(
                healed.elapsed() < CONVERGENCE_TIMEOUT,
                "{context}: replicas differ or lag; point counts: {counts:?}"
            );
            std::thread::sleep(Duration::from_millis(200));
        }
        println!("{context}; {} batches, equal after {:?}", load.acknowledged(), healed.elapsed());
        load.check(&clients[0], &context);
        acknowledged += load.acknowledged() as u64;
    }
    assert!(acknowledged > 10 * runs, "too little load: {acknowledged} batches in {runs} runs");
}
