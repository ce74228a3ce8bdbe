//! Tests of steps of the system clock while the server runs.

use crate::support::clock::Clock;
use crate::support::points::{QUIET, assert_points, execute, write};
use crate::support::{Node, wait_until};

const YEAR_SECONDS: i64 = 365 * 86_400;

/// Returns a node that checks retention often, and the current hour.
fn start(clock: &Clock) -> (Node, i64) {
    let configuration = format!("{QUIET}\n[retention]\ncheck-interval = \"100ms\"");
    (Node::start_prepared(&configuration, clock.preload()), chrono::Utc::now().timestamp() / 3_600)
}

#[test]
fn forward_step_expires_only_what_is_old_by_the_true_time() {
    let clock = Clock::new();
    let (node, hour) = start(&clock);
    execute(&node, "CREATE DATABASE d WITH DURATION 7d; CREATE DATABASE old");
    let current = format!("m v=1 {hour}");
    write(&node, "d", &[&current]);
    write(&node, "old", &["m v=1 1"]);
    assert_eq!(node.client().write("db=d", "unparsable").status, 400);
    node.client().query_until("d", "SHOW REJECTS", "unparsable");
    clock.set_ahead(YEAR_SECONDS);
    execute(&node, "ALTER RETENTION POLICY autogen ON old DURATION 7d");
    wait_until("retention has run", || !node.client().query("old", "SELECT v FROM m").contains("values"));
    assert_points(&node, "d", &[&current]);
    assert!(execute(&node, "SHOW REJECTS").contains("unparsable"));
}

#[test]
fn points_that_are_current_by_either_time_are_accepted() {
    let clock = Clock::new();
    let (node, hour) = start(&clock);
    execute(&node, "CREATE DATABASE d WITH DURATION 7d FUTURE LIMIT 2h PAST LIMIT 2h");
    for direction in [1, -1] {
        clock.set_ahead(direction * YEAR_SECONDS);
        write(&node, "d", &[&format!("m v=1 {hour}"), "m v=2"]);
        let outside = format!("m v=3 {}", hour - direction * 5);
        assert_eq!(node.client().write("db=d&precision=h", &outside).status, 400);
    }
}
