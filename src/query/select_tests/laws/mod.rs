//! Laws that relate the results of several statements, tested with generated data and statements.
//!
//! A seed determines one case: its data, a generated statement, and the statements that a law derives from
//! it. A case is skipped if the generated statement fails. An error in a derived statement, or a panic in
//! any, is a failure. Do not narrow a generator to avoid one.
//!
//! `TIDEMARK_LAW_STATEMENTS` sets the number of cases of all laws together, and `TIDEMARK_LAW_SEED` the first
//! seed.

mod case;
mod data;
mod grammar;
mod random;
mod rows;
mod statement;
mod steps;
mod subqueries;
mod windows;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

use case::{Case, Outcome, Stop};

/// Takes a few seconds in a debug build.
const STATEMENTS_DEFAULT: u64 = 3000;
const REPORTED_FAILURES_MAX: usize = 20;
/// Fewer cases say nothing about the share that runs.
const SAMPLE_MIN: u64 = 100;

#[test]
fn wrapping_a_query_changes_nothing() {
    check(subqueries::wrapping_changes_nothing, 35);
}

#[test]
fn outer_aggregate_sees_the_rows_that_a_query_returns_alone() {
    check(subqueries::aggregate_sees_the_same_rows, 30);
}

#[test]
fn windows_tile_time() {
    check(windows::tile_time, 15);
}

#[test]
fn complementary_steps_add_up_to_the_whole() {
    check(steps::add_up, 20);
}

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("invalid {name}")))
}

/// Tests `law` with `percent` of the cases.
fn check(law: fn(&Case) -> Outcome, percent: u64) {
    let first_seed = setting("TIDEMARK_LAW_SEED", 1);
    let cases = (setting("TIDEMARK_LAW_STATEMENTS", STATEMENTS_DEFAULT) * percent).div_ceil(100);
    let mut with_rows = 0;
    let mut failures = Vec::new();
    // The number of cases that each error skipped, and one of their statements.
    let mut errors = BTreeMap::<String, (u64, String)>::new();
    for seed in first_seed..first_seed + cases {
        let case = Case::new(seed);
        if cases == 1 {
            println!("now() is {}s, and the points are:\n{}", case.data.now, case.data.lines);
        }
        let outcome = catch_unwind(AssertUnwindSafe(|| law(&case)))
            .unwrap_or_else(|_| Err(Stop::Failed("panicked; the message is above".to_owned())));
        with_rows += u64::from(case.has_rows.get());
        let statements = case.statements.take();
        let generated = statements.first().cloned().unwrap_or_default();
        match outcome {
            Ok(()) => {}
            Err(Stop::Skipped(error)) => errors.entry(error).or_insert((0, generated)).0 += 1,
            Err(Stop::Failed(difference)) => {
                let report = format!("seed {seed}:\n  {}\n  => {difference}", statements.join("\n  "));
                failures.push((generated.len(), report));
            }
        }
    }

    let skipped: u64 = errors.values().map(|(count, _)| count).sum();
    println!("{cases} cases: {with_rows} returned rows, and {skipped} were skipped");
    let mut errors = Vec::from_iter(errors);
    errors.sort_by_key(|(_, (count, _))| std::cmp::Reverse(*count));
    for (error, (count, statement)) in errors.iter().take(10) {
        println!("skipped {count}: {error}\n  {statement}");
    }
    failures.sort();
    let reports = Vec::from_iter(failures.iter().take(REPORTED_FAILURES_MAX).map(|(_, it)| it.as_str()));
    assert!(
        failures.is_empty(),
        "{} of {cases} cases failed; replay one with TIDEMARK_LAW_STATEMENTS=1 TIDEMARK_LAW_SEED=seed\n\n{}",
        failures.len(),
        reports.join("\n\n")
    );
    assert!(cases < SAMPLE_MIN || skipped * 3 < cases, "{skipped} of {cases} statements failed alone");
    assert!(cases < SAMPLE_MIN || with_rows * 2 > cases, "{with_rows} of {cases} statements returned rows");
}
