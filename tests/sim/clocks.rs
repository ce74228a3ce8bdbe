//! Tests of a node whose clock is wrong. Simulated nodes have no steady clock, so they behave as if the error
//! had lasted for more than a day.

use std::time::Duration;

use tidemark::write::Consistency::{All, Quorum};

use crate::cluster::NODES;
use crate::outages::{node, start_stable_cluster};
use crate::repair::simulate_cluster;

const YEAR_MS: i64 = 365 * 86_400_000;

#[test]
fn wrong_clock_is_outvoted_and_reported() {
    for (ahead_ms, direction) in [(YEAR_MS, "ahead of"), (-YEAR_MS, "behind")] {
        simulate_cluster(async move |world| {
            start_stable_cluster(&world, 3).await;
            let (first, runtime) = (node(&world, 0), world.simulation.runtime());
            let alter = "ALTER RETENTION POLICY autogen ON db DURATION 30d FUTURE LIMIT 1h";
            first.query(0, alter).await.expect("DDL statement failed");
            let line = format!("m v=1i {}", runtime.wall_ns());
            first.write_with_consistency(All, 0, &line).await.expect("write failed");
            let problem = format!(
                "the clock of node 10.0.0.1 is 31536000 s {direction} the others; synchronize the clocks"
            );
            for (ahead_ms, problems) in [(ahead_ms, vec![problem]), (0, vec![])] {
                world.set_clock(0, ahead_ms);
                runtime.sleep(Duration::from_secs(5)).await;
                assert!(first.cores().now().possible.earliest <= runtime.wall_ns());
                first.write_with_consistency(Quorum, 0, &line).await.expect("a current point was refused");
                for index in 0..NODES {
                    let status = node(&world, index).cluster_commands(0).status().await.expect("no status");
                    let mut found = status.problems;
                    found.retain(|problem| problem.starts_with("the clock"));
                    assert_eq!(found, problems);
                }
            }
        });
    }
}
