//! Seeded, single-threaded simulations of complete nodes. They combine random workloads with power losses,
//! kills, failing and full disks, and changing core counts, and check the data against an oracle after each
//! fault.
//!
//! A failure prints its seed and the command that replays it. `TIDEMARK_SIM_SEEDS` sets the number of seeds
//! (default 60), and `TIDEMARK_SIM_SEED` sets the first seed.

mod anti_entropy;
mod clocks;
mod cluster;
mod cluster_size;
mod crash_recovery;
mod deletes;
mod fencing;
mod field_types;
mod first_start;
mod forgotten_ids;
mod lagging;
mod lease;
mod moves;
mod narrow_links;
mod node;
mod node_pruning;
#[path = "../oracle/mod.rs"]
mod oracle;
mod outages;
mod overwrites;
mod owners;
mod peers;
mod problems;
mod read_batches;
mod read_your_writes;
mod readiness;
mod recovery;
mod removal_reports;
mod repair;
mod repair_command;
mod replica_safety;
mod restart_order;
mod restores;
mod rollbacks;
mod rolling_restarts;
mod salvage;
mod schema_repair;
mod stale_metadata;
mod stale_reads;
mod two_nodes;
mod unavailable_replicas;
mod widths;

use std::panic::{AssertUnwindSafe, catch_unwind};

use oracle::random::env_number;
use tidemark_runtime::malloc::Malloc;

/// The server's allocator. The system allocator would account for a seventh of the simulation's run time.
#[global_allocator]
static ALLOCATOR: Malloc = Malloc;

#[test]
fn node_survives_random_faults() {
    let first = env_number("TIDEMARK_SIM_SEED", 1);
    let count = env_number(
        "TIDEMARK_SIM_SEEDS",
        if std::env::var_os("TIDEMARK_SIM_SEED").is_some() { 1 } else { 60 },
    );
    let mut stats = crash_recovery::RunStats::default();
    for seed in first..first + count {
        let run = catch_unwind(AssertUnwindSafe(|| crash_recovery::run(seed, &mut stats)));
        let failure = match run {
            Ok(Ok(_)) => continue,
            Ok(Err(violation)) => violation,
            Err(_) => "panicked (see the output above)".to_owned(),
        };
        panic!(
            "seed {seed}: {failure}\nreplay: TIDEMARK_SIM_SEED={seed} cargo test --features sim \
             --test sim node_survives_random_faults -- --nocapture"
        );
    }
    println!("{count} seeds from {first}: {stats:?}");
    // Guard against a vacuous pass in which the workload is trivial or the faults never trigger.
    assert!(count < 50 || stats.covers_all_faults(), "some faults or events never occurred: {stats:?}");
}

/// Without determinism, failures cannot be replayed, and a seed that passes here may fail elsewhere.
#[test]
fn node_simulation_is_deterministic() {
    for seed in 1..=4 {
        let [first, second] =
            [(); 2].map(|()| crash_recovery::run(seed, &mut crash_recovery::RunStats::default()));
        assert_eq!(
            first.map(|disk| node::digest(&disk)),
            second.map(|disk| node::digest(&disk)),
            "seed {seed}"
        );
    }
}
