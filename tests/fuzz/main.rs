//! Feeds mutated inputs to every parser: `scripts/checks/fuzz [--seconds N] [--seed N] [TARGET…]`.
//!
//! By default, each target gets a fixed number of inputs, so that a seed gives the same result on any
//! machine. With `--seconds`, each runs for that long, and slow inputs also fail.
//!
//! Each target is a plain function that must return for any input. On a panic, a hook saves the input to a
//! file and aborts, and `--replay FILE TARGET` runs it again. The mutator is deliberately small so that it
//! needs no extra toolchain. Longer, coverage-guided runs call the same functions through cargo-fuzz.

mod mutate;
mod targets;

use std::cell::RefCell;
use std::time::{Duration, Instant};

use mutate::Mutator;
use targets::{TARGETS, Target};
use tidemark_runtime::heap::Counting;

#[global_allocator]
static ALLOCATOR: Counting<std::alloc::System> = Counting(std::alloc::System);

/// In a timed run, an input that takes longer than this counts as a failure.
const INPUT_TIME_MAX: Duration = Duration::from_secs(1);

/// How many times a slow input is rerun. It fails only if the fastest rerun is also too slow.
const SLOW_INPUT_RERUNS: usize = 3;

fn main() {
    tidemark_engine::checksum::disable_verification();
    let mut duration = None;
    let mut seed = 1;
    let mut names = Vec::new();
    let mut replay = None;
    let mut arguments = std::env::args().skip(1);
    while let Some(argument) = arguments.next() {
        let mut number =
            || arguments.next().and_then(|text| text.parse().ok()).expect("the option requires a number");
        match argument.as_str() {
            "--seconds" => duration = Some(Duration::from_secs(number())),
            "--seed" => seed = number(),
            "--replay" => replay = arguments.next(),
            name => names.push(name.to_owned()),
        }
    }
    if let Some(file) = replay {
        let bytes = std::fs::read(&file).expect("failed to read the input file");
        for target in TARGETS.iter().filter(|target| names.iter().any(|name| name == target.name)) {
            (target.run)(&bytes);
        }
        return;
    }
    let selected_targets: Vec<_> = TARGETS
        .iter()
        .filter(|target| names.is_empty() || names.iter().any(|name| name == target.name))
        .collect();
    assert!(
        !selected_targets.is_empty(),
        "unknown target; available targets: {:?}",
        TARGETS.map(|target| target.name)
    );
    std::panic::set_hook(Box::new(|panic| {
        println!("{panic}");
        save_failing_input();
        std::process::abort();
    }));
    for target in selected_targets {
        fuzz(target, seed, duration);
    }
}

/// Runs a target's seed inputs and then their mutations. Prints a checksum of those, for comparing runs.
fn fuzz(target: &Target, seed: u64, duration: Option<Duration>) {
    let (started, corpus) = (Instant::now(), (target.seeds)());
    for input in &corpus {
        run_input(target, input);
    }
    let mut mutator = Mutator::new(seed, corpus);
    let (mut inputs, mut checksum) = (0, 0);
    while duration.map_or(inputs < target.inputs, |duration| started.elapsed() < duration) {
        let input = mutator.next();
        let is_slow = || run_input(target, &input) > INPUT_TIME_MAX;
        // A single timing is unreliable on a busy machine.
        if is_slow() && duration.is_some() && (0..SLOW_INPUT_RERUNS).all(|_| is_slow()) {
            println!("{}: input {inputs} of seed {seed} took more than {INPUT_TIME_MAX:?}", target.name);
            save_failing_input();
            std::process::exit(1);
        }
        checksum = crc32c::crc32c_append(checksum, &input);
        inputs += 1;
    }
    let seconds = started.elapsed().as_secs_f64();
    println!("{}: {inputs} inputs (checksum {checksum:08x}) in {seconds:.1} s, no failures", target.name);
}

/// Runs one input and returns how long it took.
fn run_input(target: &Target, input: &[u8]) -> Duration {
    CURRENT_INPUT.replace((target.name, input.to_vec()));
    let started = Instant::now();
    (target.run)(input);
    started.elapsed()
}

thread_local! {
    /// The running target and its input.
    static CURRENT_INPUT: RefCell<(&'static str, Vec<u8>)> = const { RefCell::new(("", Vec::new())) };
}

/// Saves the failing input to a file and prints the command that replays it.
fn save_failing_input() {
    CURRENT_INPUT.with_borrow(|(name, input)| {
        let file = std::env::temp_dir().join(format!("tidemark-fuzz-{name}-{}", std::process::id()));
        match std::fs::write(&file, input) {
            Ok(()) => println!("replay with scripts/checks/fuzz --replay {} {name}", file.display()),
            Err(error) => println!("failed to save the failing input of {name}: {error}"),
        }
    });
}
