//! Tests of steps of the system clock while the server runs.

use crate::support::clock::Clock;
use crate::support::points::{QUIET, assert_points, execute, write};
use crate::support::{Node, free_port, wait_until};

const YEAR_SECONDS: i64 = 365 * 86_400;

/// Returns a node that checks retention and continuous queries often, and the current hour.
fn start(clock: &Clock) -> (Node, i64) {
    let configuration = format!(
        "{QUIET}\n[retention]\ncheck-interval = '100ms'\n[continuous_queries]\nrun-interval = '20ms'"
    );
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
    assert!(node.client().query("d", "DELETE WHERE time < now() - 7d").contains("clock has jumped"));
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

#[test]
fn downtime_leaves_the_past_limit_and_deletes_exact() {
    let clock = Clock::new();
    clock.set_ahead(-2 * 86_400);
    let (mut node, hour) = start(&clock);
    execute(&node, "CREATE DATABASE d WITH PAST LIMIT 2h");
    node.stop();
    clock.set_ahead(0);
    node.restart();
    // A small correction after booting must not turn the downtime into a step.
    clock.set_ahead(30);
    assert_eq!(node.client().write("db=d&precision=h", &format!("m v=1 {}", hour - 5)).status, 400);
    write(&node, "d", &[&format!("m v=1 {hour}")]);
    execute(&node, "DELETE WHERE time <= now()");
    assert_points(&node, "d", &[]);
}

#[test]
fn restart_does_not_hide_a_step() {
    for (seconds, is_killed) in [(2 * 86_400, false), (YEAR_SECONDS, true)] {
        let clock = Clock::new();
        let (mut node, hour) = start(&clock);
        execute(&node, "CREATE DATABASE d WITH PAST LIMIT 2h");
        clock.set_ahead(seconds);
        if is_killed {
            node.kill()
        } else {
            _ = node.stop()
        }
        node.restart();
        let current = format!("m v=1 {hour}");
        write(&node, "d", &[&current]);
        assert!(node.client().query("d", "DELETE WHERE time < now() - 1d").contains("clock has jumped"));
        assert_points(&node, "d", &[&current]);
    }
}

/// Waits until the scheduler has seen the current clock. A new query that looks back runs at once.
fn wait_for_scheduled_round(node: &Node, name: &str) {
    let select = "SELECT sum(v) INTO unused FROM absent GROUP BY time(1h)";
    execute(node, &format!("CREATE CONTINUOUS QUERY {name} ON d RESAMPLE FOR 2h BEGIN {select} END"));
    wait_until("the query has run", || node.log().contains(&format!("name={name} database")));
}

#[test]
fn backward_step_does_not_recompute_old_windows() {
    let clock = Clock::new();
    let (node, hour) = start(&clock);
    execute(&node, "CREATE DATABASE d");
    // This result has outlived most of its source points.
    let lines = [format!("m v=1 {}", hour - 5), format!("n sum=100 {}", hour - 5)];
    write(&node, "d", &[&lines[0], &lines[1]]);
    for (name, field) in [("q", "sum(v)"), ("r", "cumulative_sum(sum(v)) AS sum")] {
        let select = format!("SELECT {field} INTO n FROM m GROUP BY time(1h)");
        execute(&node, &format!("CREATE CONTINUOUS QUERY {name} ON d RESAMPLE FOR 2h BEGIN {select} END"));
    }
    for (seconds, name) in [(0, "before"), (-86_400, "during"), (-4 * 3_600, "ended"), (0, "after")] {
        clock.set_ahead(seconds);
        wait_for_scheduled_round(&node, name);
    }
    assert_points(&node, "d", &[&lines[0], &lines[1]]);
}

#[test]
fn forward_step_does_not_skip_the_open_window() {
    let clock = Clock::new();
    let (node, _) = start(&clock);
    execute(&node, "CREATE DATABASE d WITH DURATION 7d");
    execute(&node, "CREATE CONTINUOUS QUERY q ON d BEGIN SELECT sum(v) INTO n FROM m GROUP BY time(1h) END");
    write(&node, "d", &["m v=42"]);
    clock.set_ahead(2 * YEAR_SECONDS);
    node.client().query_until("d", "SELECT sum FROM n", ",42]");
}

#[test]
fn windows_are_computed_after_a_fast_clock_is_corrected() {
    let clock = Clock::new();
    clock.set_ahead(86_400);
    let (node, _) = start(&clock);
    // Late points do not cause a recomputation of this function.
    let select = "SELECT cumulative_sum(sum(v)) INTO n FROM m GROUP BY time(1h)";
    execute(&node, &format!("CREATE DATABASE d; CREATE CONTINUOUS QUERY q ON d BEGIN {select} END"));
    clock.set_ahead(0);
    wait_for_scheduled_round(&node, "corrected");
    write(&node, "d", &["m v=42"]);
    clock.set_ahead(3_600);
    node.client().query_until("d", "SELECT * FROM n", ",42]");
    write(&node, "d", &["m v=7"]);
    clock.set_ahead(7_200);
    node.client().query_until("d", "SELECT * FROM n", ",7]");
}

/// Sets the clock to `minutes` after the start of `hour`.
fn set_time(clock: &Clock, hour: i64, minutes: i64) {
    clock.set_ahead(hour * 3_600 + minutes * 60 - chrono::Utc::now().timestamp());
}

#[test]
fn corrected_clock_computes_the_points_from_before_the_correction_or_a_restart() {
    let clock = Clock::new();
    clock.set_ahead(86_400);
    let (mut node, hour) = start(&clock);
    let select = "SELECT cumulative_sum(sum(v)) INTO n FROM m GROUP BY time(1h)";
    execute(&node, &format!("CREATE DATABASE d; CREATE CONTINUOUS QUERY q ON d BEGIN {select} END"));
    wait_for_scheduled_round(&node, "fast");
    write(&node, "d", &[&format!("m v=42 {hour}")]);
    set_time(&clock, hour, 30);
    wait_for_scheduled_round(&node, "corrected");
    set_time(&clock, hour + 1, 30);
    node.client().query_until("d", "SELECT * FROM n", ",42]");
    wait_for_scheduled_round(&node, "persisted");
    write(&node, "d", &["m v=7"]);
    node.kill();
    set_time(&clock, hour + 3, 30);
    node.restart();
    node.client().query_until("d", "SELECT * FROM n", ",7]");
}

#[test]
fn corrected_clock_updates_an_open_window_that_has_expired_by_the_fast_one() {
    let clock = Clock::new();
    clock.set_ahead(YEAR_SECONDS);
    let (node, hour) = start(&clock);
    execute(&node, "CREATE DATABASE d WITH DURATION 7d");
    let select = "SELECT sum(v) INTO n FROM m GROUP BY time(1h)";
    execute(&node, &format!("CREATE CONTINUOUS QUERY q ON d RESAMPLE EVERY 10m BEGIN {select} END"));
    set_time(&clock, hour, 1);
    wait_for_scheduled_round(&node, "corrected");
    for count in 1..4 {
        write(&node, "d", &[&format!("m,id={count} v=1")]);
        set_time(&clock, hour, count * 10 + 1);
        node.client().query_until("d", "SELECT * FROM n", &format!(",{count}]"));
    }
}

#[test]
fn wrong_clock_replaces_only_results_with_new_points_and_their_whole_source() {
    let clock = Clock::new();
    let (mut node, hour) = start(&clock);
    execute(&node, "CREATE DATABASE d; CREATE RETENTION POLICY raw ON d DURATION 1d REPLICATION 1");
    let write_raw = |node: &Node, value: i64, age: i64| {
        let line = format!("m v={value} {}", hour - age);
        assert_eq!(node.client().write("db=d&rp=raw&precision=h", &line).status, 204);
    };
    for age in [100, 12, 11, 6] {
        write(&node, "d", &[&format!("n q=100,r=100 {}", hour - age)]);
    }
    // The last of these windows has no result yet.
    [12, 11, 6, 5].into_iter().for_each(|age| write_raw(&node, 1, age));
    for (name, field) in [("q", "sum(v)"), ("r", "cumulative_sum(sum(v))")] {
        let select = format!("SELECT {field} AS {name} INTO autogen.n FROM raw.m GROUP BY time(1h)");
        execute(&node, &format!("CREATE CONTINUOUS QUERY {name} ON d RESAMPLE FOR 2h BEGIN {select} END"));
    }
    for (age, name) in [(100, "expired"), (11, "retained")] {
        set_time(&clock, hour - age, 30);
        wait_for_scheduled_round(&node, name);
        write_raw(&node, 2, age);
    }
    write_raw(&node, 7, 6);
    // The operator stops the server to correct the clock.
    node.stop();
    clock.set_ahead(0);
    node.restart();
    wait_for_scheduled_round(&node, "returned");
    let results = node.client().query("d", "SELECT q, r FROM n");
    let values = results.split("000000000,").skip(1).filter_map(|row| row.split(']').next());
    assert_eq!(Vec::from_iter(values), ["100,100", "100,100", "2,2", "7,100", "1,1"], "{results}");
}

#[test]
fn step_back_recomputes_the_windows_that_have_lost_no_points() {
    let clock = Clock::new();
    let (mut node, hour) = start(&clock);
    set_time(&clock, hour, 30);
    execute(&node, "CREATE DATABASE d");
    for name in ["whole", "cut"] {
        let select = format!("SELECT cumulative_sum(sum(v)) AS {name} INTO n FROM {name} GROUP BY time(1h)");
        execute(&node, &format!("CREATE CONTINUOUS QUERY q_{name} ON d BEGIN {select} END"));
        write(&node, "d", &[&format!("{name},id=a v=1"), &format!("{name},id=b v=10")]);
    }
    set_time(&clock, hour + 10, 30);
    node.client().query_until("d", "SELECT whole, cut FROM n", ",11,11]");
    write(&node, "d", &[&format!("whole,id=c v=100 {hour}")]);
    execute(&node, "DELETE FROM cut WHERE id = 'b'");
    node.stop();
    std::fs::remove_file(node.data_root().join("data/clock")).expect("failed to accept the time");
    node.restart();
    for (minutes, name) in [(40, "back"), (70, "ended")] {
        set_time(&clock, hour, minutes);
        wait_for_scheduled_round(&node, name);
    }
    node.client().query_until("d", "SELECT whole, cut FROM n", ",111,11]");
    assert!(node.log().contains("kept results"));
}

#[test]
fn corrected_clock_repeats_each_run_that_was_missed() {
    let clock = Clock::new();
    clock.set_ahead(86_400);
    let (mut node, hour) = start(&clock);
    let select = "SELECT cumulative_sum(sum(v)) AS v INTO o.autogen.n FROM m GROUP BY time(1h)";
    execute(&node, "CREATE DATABASE d; CREATE DATABASE o");
    execute(&node, &format!("CREATE CONTINUOUS QUERY q ON d RESAMPLE FOR 2h BEGIN {select} END"));
    wait_for_scheduled_round(&node, "fast");
    set_time(&clock, hour, 30);
    wait_for_scheduled_round(&node, "corrected");
    // Points in windows that have not begun are not reported to the service.
    (0..4).for_each(|at| write(&node, "d", &[&format!("m v={} {}", at + 1, hour + at)]));
    wait_for_scheduled_round(&node, "persisted");
    node.stop();
    set_time(&clock, hour + 5, 30);
    node.restart();
    wait_for_scheduled_round(&node, "returned");
    let results = [0, 1, 2, 3].map(|at| format!("n v={} {}", at + 1, hour + at));
    assert_points(&node, "o", &results.each_ref().map(String::as_str));
}

#[test]
fn node_without_peers_answers_503_until_its_clock_ceiling_has_passed() {
    let (clock, mut first) = (Clock::new(), Node::start_member(""));
    let (join, configuration) = (first.bind_address.clone(), "[engine]\ncores = 1");
    let mut second = Node::start_member_at("127.0.0.1", free_port(), &join, configuration, clock.preload());
    let client = second.client();
    execute(&second, "CREATE DATABASE d WITH REPLICATION 2");
    wait_until("a write succeeds", || client.write("db=d&consistency=all", "m v=1 1").status == 204);
    first.kill();
    let mut ahead_seconds = 0;
    // A busy machine can miss the wait of one startup.
    wait_until("both responses give the reason", || {
        second.kill();
        // With its clock set back, the node cannot count its downtime toward the wait.
        ahead_seconds -= 3_600;
        clock.set_ahead(ahead_seconds);
        let starts = second.log().matches("tidemarkd is ready").count();
        second.spawn();
        let has_reason = |method, path| {
            let reply = client.try_request(method, path, &[], b"");
            reply.is_some_and(|reply| reply.status == 503 && reply.body.contains("clock ceiling"))
        };
        let mut is_explained = false;
        wait_until("the node has started", || {
            is_explained |= has_reason("GET", "/ready") && has_reason("POST", "/write?db=d");
            second.log().matches("tidemarkd is ready").count() > starts
        });
        is_explained
    });
    assert!(!client.request("GET", "/ready", &[], b"").body.contains("clock ceiling"));
}
