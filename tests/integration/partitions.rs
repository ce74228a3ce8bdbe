//! Runs a quorum write load on three nodes under partitions, packet loss and one-way links. Acknowledged
//! writes must survive, no unwritten data may appear, and the replicas must converge.
//!
//! Needs root. `TIDEMARK_PARTITIONS` sets the number of runs. `TIDEMARK_PARTITIONS_SEED` reproduces the load
//! and the faults.

use std::time::{Duration, Instant};

use crate::cluster::{are_up, wait_for_three_voters};
use crate::kill::{configuration, seed};
use crate::oracle::Random;
use crate::oracle::random::number;
use crate::support::network::Network;
use crate::support::{Load, Node, load};

/// Maximum time for the replicas to converge after the last fault.
const EQUAL_WITHIN: Duration = Duration::from_secs(60);

/// Number of consecutive faults in each run.
const FAULTS: u64 = 3;

const SECRET: &str = "[nodes]\nshared-secret = \"of three nodes in networks of their own\"\n";

/// Injects a random fault and returns its description.
fn disturb(network: &Network, random: &mut Random) -> String {
    let one = 1 + random.below(3) as usize;
    let others: Vec<usize> = (1..=3).filter(|node| *node != one).collect();
    let another = others[random.below(2) as usize];
    match random.below(4) {
        0 => {
            network.lose(one, &others, 100);
            others.iter().for_each(|other| network.lose(*other, &[one], 100));
            format!("node {one} is isolated")
        }
        1 => {
            network.lose(one, &[another], 100);
            format!("node {one} drops packets from node {another}")
        }
        2 => {
            network.lose(one, &others, 100);
            format!("node {one} drops packets from all peers")
        }
        _ => {
            let percent = 5 + random.below(30);
            network.lose(one, &others, percent);
            others.iter().for_each(|other| network.lose(*other, &[one], percent));
            format!("{percent}% packet loss to and from node {one}")
        }
    }
}

#[test]
#[ignore = "needs root"]
fn nothing_acknowledged_at_quorum_is_lost_when_the_network_parts() {
    let (runs, seed) = (number("TIDEMARK_PARTITIONS", 3), seed("TIDEMARK_PARTITIONS_SEED"));
    let mut random = Random::new(seed);
    let network = Network::new(3);
    let first = format!("{}:8088", network.host(1));
    let configuration = format!("{}{SECRET}[coordinator]\nwrite-timeout = \"2s\"\n", configuration(1));
    let start = |node| {
        let member = if node == 1 { "" } else { first.as_str() };
        Node::start_member_at(&network.host(node), 8088, member, &configuration, network.entry(node))
    };
    let nodes = [start(1), start(2), start(3)];
    let clients: Vec<_> = nodes.iter().map(Node::client).collect();
    wait_for_three_voters(&nodes);
    let mut acknowledged = 0;
    for run in 0..runs {
        assert!(!clients[0].query("", "DROP DATABASE db").contains("error"));
        assert!(!clients[0].query("", "CREATE DATABASE db WITH REPLICATION 3").contains("error"));
        let mut load = Load::new(random.next()).of_a_cluster();
        let mut faults = Vec::new();
        load.run_on(&clients, |_| {
            for _ in 0..FAULTS {
                std::thread::sleep(Duration::from_millis(random.below(1_000)));
                faults.push(disturb(&network, &mut random));
                std::thread::sleep(Duration::from_millis(500 + random.below(6_000)));
                network.heal();
            }
        });
        let healed = Instant::now();
        let when = format!("run {run} of seed {seed}: {}", faults.join("; "));
        loop {
            let are_own = are_up(&nodes);
            let stored: Vec<_> = clients.iter().map(load::read_all).collect();
            if are_own && stored.iter().all(|one| *one == stored[0]) {
                break;
            }
            let counts: Vec<_> = stored.iter().map(|one| one.len()).collect();
            assert!(
                healed.elapsed() < EQUAL_WITHIN,
                "{when}: replicas differ or lag; point counts: {counts:?}"
            );
            std::thread::sleep(Duration::from_millis(200));
        }
        println!("{when}; {} batches, equal after {:?}", load.acknowledged(), healed.elapsed());
        load.check(&clients[0], &when);
        acknowledged += load.acknowledged() as u64;
    }
    assert!(acknowledged > 10 * runs, "too little load: {acknowledged} batches in {runs} runs");
}
