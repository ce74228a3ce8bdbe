//! What a seed decides before it runs: the cluster, the clients, the possible faults and the operations.

use std::time::Duration;

use super::faults::Fault;
use super::operations::Operation;
use super::situations::Situation;
use super::world::Shape;
use crate::oracle::Random;

/// Cluster sizes, repeated by weight. Large clusters are rare because they are slow to simulate.
const CLUSTER_SIZES: [usize; 24] = [1, 2, 2, 2, 2, 3, 3, 3, 3, 3, 3, 3, 3, 3, 3, 4, 4, 4, 4, 5, 5, 5, 6, 7];
const SIZES_BEFORE_OPERATIONS: [usize; 16] = [1, 1, 2, 2, 2, 2, 3, 3, 3, 3, 3, 3, 3, 4, 4, 5];
const REPLICATION_FACTORS: [usize; 7] = [1, 2, 2, 2, 3, 3, 3];
const FACTORS_BEFORE_OPERATIONS: [usize; 6] = [1, 1, 2, 2, 2, 3];

/// Maximum age of a hint in some seeds. It is shorter than many outages, so that hints expire.
const HINT_MAX_AGE: Duration = Duration::from_secs(2);

/// The amount of work in a seed.
pub struct Intensity {
    pub writers: usize,
    pub readers: usize,
    /// Time for a new cluster to choose its voters and store some data.
    pub warm_up_ms: u64,
    pub faults_per_round_max: u64,
    /// The faults of a round start within this time.
    pub round_start_ms: u64,
    pub fault_max_ms: u64,
    /// One fault in `faults_per_long_fault` lasts up to this long, which exceeds every request timeout.
    pub long_fault_max_ms: u64,
    pub faults_per_long_fault: u64,
}

const HEAVY: Intensity = Intensity {
    writers: 3,
    readers: 2,
    warm_up_ms: 4_000,
    faults_per_round_max: 4,
    round_start_ms: 5_000,
    fault_max_ms: 6_000,
    long_fault_max_ms: 25_000,
    faults_per_long_fault: 6,
};

/// Its long faults can outlast the 30 s after which moves are canceled and voters are replaced.
const LIGHT: Intensity = Intensity {
    writers: 2,
    readers: 1,
    warm_up_ms: 2_000,
    faults_per_round_max: 3,
    round_start_ms: 4_000,
    fault_max_ms: 4_000,
    long_fault_max_ms: 45_000,
    faults_per_long_fault: 30,
};

pub struct Scenario {
    pub shape: Shape,
    /// The number of nodes at the start. The other machines of `shape` are spares.
    pub nodes: usize,
    /// The replication factor of a new database.
    pub replicas: usize,
    /// The number of zones at the start, or 0 if no node has one.
    pub zones: usize,
    pub intensity: Intensity,
    /// The faults that may be injected.
    pub faults: Vec<Fault>,
    /// The first is always possible. The second is skipped if the first has made it impossible.
    pub operations: Vec<Operation>,
    /// What the seed is meant to reach, if anything.
    pub situation: Option<Situation>,
}

impl Scenario {
    pub fn with_faults(seed: u64) -> Self {
        let mut random = Random::new(!seed);
        let nodes = choose(&CLUSTER_SIZES, &mut random);
        // One in seven clusters of three nodes has a witness.
        let meta_nodes = choose_meta_nodes(nodes, &mut random).max(usize::from(nodes == 3 && seed % 7 == 3));
        let faults = Fault::ALL.into_iter().map(|(fault, _, _)| fault);
        Self {
            shape: Shape { nodes, meta_nodes, hint_max_age: (seed % 4 == 2).then_some(HINT_MAX_AGE) },
            nodes,
            replicas: choose(&REPLICATION_FACTORS, &mut random).min(nodes - meta_nodes),
            zones: 0,
            intensity: HEAVY,
            faults: faults.filter(|fault| *fault != Fault::DeleteHints || seed.is_multiple_of(4)).collect(),
            operations: Vec::new(),
            situation: None,
        }
    }

    /// Consecutive seeds take turns with the first operation, so that a short run has them all.
    pub fn with_operations(seed: u64) -> Self {
        let mut random = Random::new(!seed);
        let all = Vec::from_iter(Operation::ALL.into_iter().flat_map(|(it, _, weight)| vec![it; weight]));
        let mut operations = vec![all[seed as usize % all.len()]];
        if operations[0] == Operation::Form || random.below(5) == 0 {
            operations.push(choose(&all[1..], &mut random));
        }
        let (nodes, meta_nodes, replicas) = loop {
            let nodes = choose(&SIZES_BEFORE_OPERATIONS, &mut random);
            let meta_nodes = choose_meta_nodes(nodes, &mut random);
            let replicas = choose(&FACTORS_BEFORE_OPERATIONS, &mut random).min(nodes - meta_nodes);
            if operations[0].is_possible(nodes - meta_nodes, replicas) {
                break (nodes, meta_nodes, replicas);
            }
        };
        let spares = operations.iter().filter(|operation| operation.adds_node()).count();
        // Half of the seeds damage nothing, so that they must neither lose data nor report a loss.
        let damage = random.below(8);
        let is_allowed = |fault: &Fault| match fault {
            Fault::Clone => false,
            Fault::DeleteHints => damage == 0,
            fault => damage < 4 || !fault.destroys_data(),
        };
        let hint_max_age = (damage == 1).then_some(HINT_MAX_AGE);
        Self {
            shape: Shape { nodes: nodes + spares, meta_nodes, hint_max_age },
            nodes,
            replicas,
            zones: choose(&[0, 0, 0, 0, 2, 3], &mut random),
            intensity: LIGHT,
            faults: Fault::ALL.into_iter().map(|(fault, _, _)| fault).filter(is_allowed).collect(),
            operations,
            situation: None,
        }
    }

    /// Runs a decommission under the situation's one fault.
    pub fn leading_to(situation: Situation, nodes: usize, replicas: usize) -> Self {
        Self {
            shape: Shape { nodes, meta_nodes: 0, hint_max_age: None },
            nodes,
            replicas,
            zones: 0,
            intensity: Intensity { faults_per_round_max: 1, fault_max_ms: 20_000, ..LIGHT },
            faults: vec![situation.fault],
            operations: vec![Operation::Decommission],
            situation: Some(situation),
        }
    }
}

fn choose_meta_nodes(nodes: usize, random: &mut Random) -> usize {
    match (nodes, random.below(3)) {
        (4, 0) => 1,
        (5.., 0) => 3,
        _ => 0,
    }
}

pub fn choose<T: Copy>(choices: &[T], random: &mut Random) -> T {
    choices[random.below(choices.len() as u64) as usize]
}
