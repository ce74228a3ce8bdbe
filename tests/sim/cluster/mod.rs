//! Seeded, single-threaded simulation of a cluster under overlapping faults.
//!
//! [`run`] drives one seed: clients ([`workload`]) use a cluster ([`world`]) while [`faults`] are injected.
//! [`history`] records the clients' operations, [`timeline`] the faults, and [`audit`] what each disk holds.
//! [`checks`] compares them with the guarantees G1 to G8. docs/internals/testing.md lists the environment
//! variables. A seed's [`scenario`] may also have [`operations`], which the faults then overlap.

mod audit;
mod checks;
mod damage;
mod disks;
mod faults;
mod grants;
mod history;
mod log;
mod names;
mod narrow;
mod operations;
mod run;
mod scenario;
mod situations;
mod timeline;
mod workload;
mod world;

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;

use crate::node::digest;
use crate::oracle::random::env_number;
use faults::Fault;
pub use log::capture_as_configured;
use operations::Operation;
use run::{Options, Run};
use scenario::Scenario;
pub use world::World;

/// The size of the cluster in fixed scenarios.
pub const NODES: usize = 3;

const DEFAULT_SEEDS: u64 = 150;

const STACK_BYTES: usize = 64 << 20;

/// Events that the default run must have seen, besides those of its test. Otherwise it passes vacuously.
const EXPECTED_EVENTS: [&str; 12] = [
    "acknowledged",
    "failed",
    "deletes",
    "dropped measurements",
    "dropped fields",
    "dropped databases",
    "queries",
    "warnings",
    "required points",
    "destroyed points",
    "mixed widths",
    "two nodes",
];

#[test]
fn cluster_survives_random_faults() {
    let mut expected = Fault::ALL.map(|(_, name, _)| name).to_vec();
    expected.extend(["renamed policies", "renamed databases", "revocations", "lasting faults"]);
    with_large_stack(move || run_seeds("cluster_survives_random_faults", Scenario::with_faults, &expected));
}

#[test]
fn cluster_survives_random_operations() {
    let mut expected = Operation::ALL.map(|(_, name, _)| name).to_vec();
    expected.extend(
        [Fault::Unreachable, Fault::RestartIsolated, Fault::DiskSlow, Fault::Narrow].map(Fault::name),
    );
    expected.extend(operations::EXPECTED_CASES);
    with_large_stack(move || {
        run_seeds("cluster_survives_random_operations", Scenario::with_operations, &expected)
    });
}

#[test]
fn cluster_simulation_is_deterministic() {
    with_large_stack(|| {
        for seed in 1..=env_number("TIDEMARK_CLUSTER_SEEDS", 12) {
            let scenario = if seed % 3 == 0 { Scenario::with_faults } else { Scenario::with_operations };
            let [first, second] = [(); 2].map(|()| {
                let run = run_seed(seed, scenario(seed), &Options::default());
                let disks: Vec<_> = run.nodes().map(|node| digest(&run.world.disk(node))).collect();
                (run.violations.take(), run.now_ns(), disks)
            });
            assert_eq!(first, second, "seed {seed}");
        }
    });
}

/// Runs a test on a thread with a large stack, which the deeply nested futures of a cluster need.
pub fn with_large_stack(test: impl FnOnce() + Send + 'static) {
    let thread = std::thread::Builder::new().stack_size(STACK_BYTES).spawn(test);
    if let Err(failure) = thread.expect("failed to spawn the test thread").join() {
        std::panic::resume_unwind(failure);
    }
}

fn run_seed(seed: u64, scenario: Scenario, options: &Options) -> Rc<Run> {
    let run = Run::new(seed, scenario, options);
    run.world.simulation.set_boot_id(1);
    let _log = log::capture(&run.world.simulation, options.log_level);
    let simulate = || run.world.simulation.block_on(Rc::clone(&run).execute());
    if catch_unwind(AssertUnwindSafe(simulate)).is_err() {
        run.report("panic", "see the output above".to_owned());
    }
    run
}

fn run_seeds(test: &str, scenario: fn(u64) -> Scenario, expected_events: &[&str]) {
    let is_set = |name| std::env::var_os(name).is_some();
    let is_replay = is_set("TIDEMARK_CLUSTER_SEED") && !is_set("TIDEMARK_CLUSTER_SEEDS");
    let first_seed = env_number("TIDEMARK_CLUSTER_SEED", 1);
    let count = env_number("TIDEMARK_CLUSTER_SEEDS", if is_replay { 1 } else { DEFAULT_SEEDS });
    let continues = env_number("TIDEMARK_CLUSTER_CONTINUE", 0) != 0;
    let variable = |name| std::env::var(name).ok();
    let options = Options {
        faults: variable("TIDEMARK_CLUSTER_FAULTS").map(|names| Fault::parse_list(&names)),
        prints_timeline: env_number("TIDEMARK_CLUSTER_TIMELINE", is_replay.into()) != 0,
        log_level: log::configured_level(),
    };
    let mut events = BTreeMap::<&str, u64>::new();
    let mut failed_seeds = BTreeMap::<&str, Vec<u64>>::new();
    for seed in first_seed..first_seed + count {
        let run = run_seed(seed, scenario(seed), &options);
        let violations = run.violations.take();
        if continues {
            let outcome = violations.values().next().map_or("ok", String::as_str);
            println!("seed {seed} ({}): {:?} {outcome}", run.summary(), Vec::from_iter(violations.keys()));
        } else {
            violations
                .values()
                .for_each(|violation| println!("seed {seed} ({}): {violation}", run.summary()));
        }
        violations.keys().for_each(|name| failed_seeds.entry(name).or_default().push(seed));
        run.events.take().into_iter().for_each(|(name, count)| *events.entry(name).or_default() += count);
        if !continues && !violations.is_empty() {
            break;
        }
    }
    println!("seeds from {first_seed}: {events:?}");
    let failed: BTreeSet<u64> = failed_seeds.values().flatten().copied().collect();
    if let Some(seed) = failed.first() {
        panic!(
            "{} seeds failed: {failed_seeds:?}\nreplay: TIDEMARK_CLUSTER_SEED={seed} cargo test --features \
             sim --test sim {test} -- --nocapture",
            failed.len()
        );
    }
    // Some events occur only a few times in 100 seeds, so one of many shorter runs would miss them by chance.
    if count >= DEFAULT_SEEDS && options.faults.is_none() {
        for name in EXPECTED_EVENTS.iter().chain(expected_events) {
            assert!(events.get(name).is_some_and(|count| *count > 0), "never occurred: {name}");
        }
    }
}
