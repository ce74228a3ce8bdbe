//! Whole nodes in one thread, from a seed: random loads, cuts of the power, kills, failing and full disks, other numbers
//! of cores; the oracle judges after each.
//!
//! A failure prints its seed and the command that replays it. `TIDEMARK_SIM_SEEDS` sets how many seeds are tried (60),
//! `TIDEMARK_SIM_SEED` the first of them.

mod cluster;
mod copies;
mod deletes;
mod field_types;
mod first_start;
mod lagging;
mod life;
mod node;
#[path = "../oracle/mod.rs"]
mod oracle;
mod outages;
mod overwrites;
mod owners;
mod peers;

use std::panic::{AssertUnwindSafe, catch_unwind};

use oracle::random::number;

/// The server's own; a seventh of a simulation's time goes into the usual one.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[test]
fn a_node_keeps_its_word_through_any_fault() {
    let first = number("TIDEMARK_SIM_SEED", 1);
    let count =
        number("TIDEMARK_SIM_SEEDS", if std::env::var_os("TIDEMARK_SIM_SEED").is_some() { 1 } else { 60 });
    let mut tally = life::Tally::default();
    for seed in first..first + count {
        let run = catch_unwind(AssertUnwindSafe(|| life::run(seed, &mut tally)));
        let failure = match run {
            Ok(Ok(_)) => continue,
            Ok(Err(wrong)) => wrong,
            Err(_) => "a panic, told above".to_owned(),
        };
        panic!(
            "seed {seed}: {failure}\nreplay: TIDEMARK_SIM_SEED={seed} cargo test --features sim --test sim a_node_keeps -- --nocapture"
        );
    }
    println!("{count} seeds from {first}: {tally:?}");
    // Otherwise the loads are no loads, and the faults never strike.
    assert!(count < 50 || tally.is_rich(), "{tally:?}");
}

/// Otherwise a failure cannot be replayed, and seeds that pass here may fail elsewhere.
#[test]
fn a_node_runs_the_same_way_every_time_from_one_seed() {
    for seed in 1..=4 {
        let [first, second] = [(); 2].map(|()| life::run(seed, &mut life::Tally::default()));
        assert_eq!(
            first.map(|disk| node::digest(&disk)),
            second.map(|disk| node::digest(&disk)),
            "seed {seed}"
        );
    }
}
