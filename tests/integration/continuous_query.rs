//! Tests of continuous queries: scheduled runs, recomputation for late points, and resuming after a restart.
//! A late point is one that is written to a window whose result has already been computed.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use crate::support::{Client, Node, free_port, wait_until};

const SECOND: i64 = 1_000_000_000;
const MINUTE: i64 = 60 * SECOND;

fn now() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("clock is before 1970").as_nanos() as i64
}

/// Runs the continuous query `name` as if the current time were `time` (Unix nanoseconds).
fn run_query_at(client: &Client, name: &str, time: i64) {
    let path = format!("/data/process_continuous_queries?db=db&name={name}&time={time}");
    let reply = client.request("POST", &path, &[], b"");
    assert_eq!(reply.status, 204, "{}", reply.body);
}

/// Returns the rows of a measurement as (window start in minutes, value).
fn windows(client: &Client, measurement: &str) -> Vec<(i64, f64)> {
    let response = client.query("db", &format!("SELECT * FROM {measurement}"));
    let json: serde_json::Value = serde_json::from_str(&response).expect("response is not JSON");
    let rows = json["results"][0]["series"][0]["values"].as_array().cloned().unwrap_or_default();
    rows.iter()
        .map(|row| {
            (
                row[0].as_i64().expect("time is not an integer") / MINUTE,
                row[1].as_f64().expect("value is not a number"),
            )
        })
        .collect()
}

#[test]
fn manual_run_computes_its_window_and_late_points() {
    // The long interval keeps scheduled runs from interfering with the manual ones.
    let node = Node::start("[continuous_queries]\nrun-interval = \"1h\"\n");
    let client = node.client();
    client.query("", "CREATE DATABASE db");
    client.query(
        "",
        "CREATE CONTINUOUS QUERY cq ON db BEGIN SELECT mean(v) INTO n FROM m GROUP BY time(1m) END",
    );
    client.write("db=db", &format!("m v=1 {}\nm v=3 {}\n", 10 * MINUTE, 10 * MINUTE + 1));
    run_query_at(&client, "cq", 11 * MINUTE);
    assert_eq!(windows(&client, "n"), [(10, 2.0)]);
    // Write late points to one window that was already computed and to one that never was.
    client.write("db=db", &format!("m v=8 {}\nm v=7 {}\n", 10 * MINUTE + 2, 4 * MINUTE));
    client.write("db=db", &format!("m v=5 {}\n", 11 * MINUTE));
    run_query_at(&client, "cq", 12 * MINUTE);
    assert_eq!(windows(&client, "n"), [(4, 7.0), (10, 4.0), (11, 5.0)]);
    let stats = client.query("", "SHOW STATS FOR 'cq'");
    assert!(stats.contains(r#""columns":["pointsWritten","queryFail","queryOk"]"#), "{stats}");
    let reply = client.request("POST", "/data/process_continuous_queries?db=nope", &[], b"");
    assert_eq!(reply.status, 400);
}

#[test]
fn failed_run_is_reported_and_retried() {
    let node = Node::start("[continuous_queries]\nrun-interval = \"1h\"\n");
    let client = node.client();
    client.query("", "CREATE DATABASE db; CREATE DATABASE target");
    client.query(
        "",
        "CREATE CONTINUOUS QUERY cq ON db BEGIN SELECT mean(v) INTO target.autogen.n FROM m \
         GROUP BY time(1m) END",
    );
    // Wait for the automatic first run of the new query before dropping its target.
    client.query_until("", "SHOW DIAGNOSTICS FOR 'continuous_queries'", "\"cq\"");
    client.query("", "DROP DATABASE target");
    client.write("db=db", &format!("m v=1 {}\n", 10 * MINUTE));
    run_query_at(&client, "cq", 11 * MINUTE);
    let diagnostics = client.query("", "SHOW DIAGNOSTICS FOR 'continuous_queries'");
    assert!(diagnostics.contains("database not found: target"), "{diagnostics}");
    assert!(client.query("", "SHOW STATS FOR 'cq'").contains("[0,1,"), "one run failed");
    client.query("", "CREATE DATABASE target");
    run_query_at(&client, "cq", 12 * MINUTE);
    assert!(client.query("target", "SELECT * FROM n").contains("[600000000000,1]"));
    assert!(!client.query("", "SHOW DIAGNOSTICS").contains("database not found"));
}

/// The query is created 100 ms before a window ends, so that window usually ends before the continuous query
/// service learns of the new query.
#[test]
fn window_containing_the_creation_time_is_computed() {
    let node = Node::start("[continuous_queries]\nrun-interval = \"1s\"\n");
    let client = node.client();
    client.query("", "CREATE DATABASE db");
    let into_second = now() % SECOND;
    std::thread::sleep(Duration::from_nanos(((1_900_000_000 - into_second) % SECOND) as u64));
    client.query(
        "",
        "CREATE CONTINUOUS QUERY cq ON db BEGIN SELECT sum(v) INTO n FROM m GROUP BY time(1s) END",
    );
    assert_eq!(client.write("db=db", &format!("m v=7i {}\n", now())).status, 204);
    client.query_until("db", "SELECT sum(sum) FROM n", "[0,7]");
}

/// Uses one-second windows to check late points before and after a restart, and the windows missed during the
/// downtime.
#[test]
fn continuous_query_resumes_after_a_kill() {
    let mut node = Node::start("[continuous_queries]\nrun-interval = \"100ms\"\n");
    let client = node.client();
    client.query("", "CREATE DATABASE db");
    client.query(
        "",
        "CREATE CONTINUOUS QUERY cq ON db BEGIN SELECT sum(v) INTO n FROM m GROUP BY time(1s) END",
    );
    let started = now();
    let mut written = 0;
    let mut write = |client: &Client, time: i64| {
        assert_eq!(client.write("db=db", &format!("m,n={written} v=1i {time}\n")).status, 204);
        written += 1;
        written
    };
    for _ in 0..5 {
        write(&client, now());
        write(&client, started - 100 * SECOND);
        std::thread::sleep(Duration::from_millis(400));
    }
    // Wait until the late window is either computed or recorded for recomputation.
    wait_until("the late window is known", || {
        let computed =
            client.query("db", &format!("SELECT sum FROM n WHERE time < {}", started - 50 * SECOND));
        computed.contains(",5]") || pending_ranges(&client) > 0
    });
    node.kill();
    std::thread::sleep(Duration::from_millis(1500));
    let during_outage = now() - SECOND;
    node.restart();
    let client = node.client();
    // After a restart, late points are detected only after the continuous query has run once. Keep writing to
    // these windows until they are recomputed.
    wait_until("every point is in its window", || {
        write(&client, during_outage);
        let total = write(&client, started - 50 * SECOND);
        let expected = format!("[0,{total}]");
        let start = Instant::now();
        while start.elapsed() < Duration::from_secs(3) {
            if client.query("db", "SELECT sum(sum) FROM n").contains(&expected) {
                return true;
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        false
    });
}

/// Returns the number of time ranges that would be recomputed after a restart.
fn pending_ranges(client: &Client) -> u64 {
    let response = client.query("", "SHOW DIAGNOSTICS FOR 'continuous_queries'");
    let json: serde_json::Value = serde_json::from_str(&response).expect("response is not JSON");
    json["results"][0]["series"][0]["values"][0][3].as_u64().unwrap_or(0)
}

#[test]
fn queries_run_after_restart_without_a_metadata_change() {
    let configuration = "[monitor]\nstore-enabled = false\n[continuous_queries]\nrun-interval = \"100ms\"\n";
    let mut node = Node::start(configuration);
    node.client().query("", "CREATE DATABASE db");
    let query = "CREATE CONTINUOUS QUERY cq ON db BEGIN SELECT count(v) INTO n FROM m GROUP BY time(1s) END";
    node.client().query("", query);
    // Create the shard group.
    node.client().write("db=db", "m v=1");
    node.stop();
    node.restart();
    let client = node.client();
    wait_until("a window is computed", || {
        client.write("db=db", "m v=1");
        windows(&client, "n").iter().any(|(_, count)| *count > 1.0)
    });
}

#[test]
fn late_points_on_any_node_trigger_recomputation() {
    let configuration = "[engine]\ncores = 1\n[continuous_queries]\nrun-interval = \"100ms\"\n";
    let start = |join_address: &str| {
        Node::start_member_at("127.0.0.1", free_port(), join_address, configuration, |_| {})
    };
    let leader = start("");
    let follower = start(&leader.bind_address);
    let client = leader.client();
    client.query("", "CREATE DATABASE db WITH REPLICATION 2");
    client.query(
        "",
        "CREATE CONTINUOUS QUERY cq ON db BEGIN SELECT sum(v) INTO n FROM m GROUP BY time(1s) END",
    );
    for (node, minute) in [(&leader, 10), (&follower, 20)] {
        // Retry, because a node detects late points only after the leader has sent it the time ranges that
        // are already computed.
        wait_until("the late point's window is computed", || {
            node.client().write("db=db&consistency=all", &format!("m v=7 {}", minute * MINUTE));
            windows(&client, "n").contains(&(minute, 7.0))
        });
    }
}

/// A configuration in which only the first run is automatic.
const MANUAL_RUNS: &str = "[engine]\ncores = 1\n[continuous_queries]\nrun-interval = \"1h\"\n";

/// Creates a query that sums `m` into `n`, and waits for its first run.
fn create_sum(client: &Client, dimensions: &str) {
    create_query(client, &format!("SELECT sum(v) INTO n FROM m GROUP BY {dimensions}"));
}

/// Creates the query `cq`, and waits for its first run.
fn create_query(client: &Client, select: &str) {
    client.query("", &format!("CREATE CONTINUOUS QUERY cq ON db BEGIN {select} END"));
    wait_until("the first run has finished", || {
        client.query("", "SHOW DIAGNOSTICS FOR 'continuous_queries'").contains("\"cq\"")
    });
}

/// Writes a late point through `coordinator`, and runs the query at `run_minute` until it covers that point.
fn write_late_point(leader: &Node, coordinator: &Node, minute: i64, run_minute: i64) {
    wait_until("the late point's window is computed", || {
        coordinator.client().write("db=db&consistency=all", &format!("m v=7 {}", minute * MINUTE));
        run_query_at(&leader.client(), "cq", run_minute * MINUTE);
        windows(&leader.client(), "n").contains(&(minute, 7.0))
    });
}

/// Returns whether the node's hint queues are empty and it has no missing writes left to fetch or report.
fn has_finished_handoff(node: &Node) -> bool {
    let response = node.client().query("", "SHOW STATS");
    let json: serde_json::Value = serde_json::from_str(&response).expect("response is not JSON");
    json["results"][0]["series"].as_array().expect("no statistics").iter().all(|series| {
        let columns = series["columns"].as_array().into_iter().flatten().enumerate();
        columns
            .filter(|(_, name)| *name == "queueBytes" || *name == "gaps")
            .all(|(index, _)| series["values"][0][index] == 0)
    })
}

/// Stores two points on both replicas, stops the follower, computes their window and deletes one of them.
/// `restart` must start the follower, which then sends the points again. The result must not change.
fn check_redelivery(restart: impl Fn(&mut Node, &mut Node)) {
    let start = |join_address: &str| {
        Node::start_member_at("127.0.0.1", free_port(), join_address, MANUAL_RUNS, |_| {})
    };
    let mut leader = start("");
    let mut follower = start(&leader.bind_address);
    leader.client().query("", "CREATE DATABASE db WITH REPLICATION 2");
    create_sum(&leader.client(), "time(1m)");
    write_late_point(&leader, &follower, 5, 10);
    // A restarted node always re-replicates the last writes that it coordinated.
    let points = format!("m v=1 {}\nm v=2 {}", 20 * MINUTE, 20 * MINUTE + 1);
    assert_eq!(follower.client().write("db=db&consistency=all", &points).status, 204);
    follower.stop();
    run_query_at(&leader.client(), "cq", 21 * MINUTE);
    leader.client().query("db", &format!("DELETE FROM m WHERE time = {}", 20 * MINUTE));

    restart(&mut leader, &mut follower);
    wait_until("the follower re-replicates", || follower.log().contains("queued hints to re-replicate"));
    wait_until("the points are delivered again", || {
        has_finished_handoff(&follower) && has_finished_handoff(&leader)
    });
    write_late_point(&leader, &follower, 6, 30);
    assert_eq!(windows(&leader.client(), "m"), [(5, 7.0), (6, 7.0), (20, 2.0)]);
    assert_eq!(windows(&leader.client(), "n"), [(5, 7.0), (6, 7.0), (20, 3.0)]);
}

#[test]
fn redelivery_keeps_a_window_with_a_delete_in_another_shard_group() {
    let start = |join_address: &str| {
        Node::start_member_at("127.0.0.1", free_port(), join_address, MANUAL_RUNS, |_| {})
    };
    let leader = start("");
    let mut follower = start(&leader.bind_address);
    leader.client().query("", "CREATE DATABASE db WITH REPLICATION 2 SHARD DURATION 1h");
    create_sum(&leader.client(), "time(2h)");
    write_late_point(&leader, &follower, 0, 120);
    let points = format!("m v=1 {}\nm v=10 {}", 130 * MINUTE, 190 * MINUTE);
    assert_eq!(follower.client().write("db=db&consistency=all", &points).status, 204);
    follower.stop();
    run_query_at(&leader.client(), "cq", 240 * MINUTE);
    leader.client().query("db", &format!("DELETE FROM m WHERE time = {}", 190 * MINUTE));

    follower.restart();
    wait_until("the follower re-replicates", || follower.log().contains("queued hints to re-replicate"));
    wait_until("the points are delivered again", || {
        has_finished_handoff(&follower) && has_finished_handoff(&leader)
    });
    write_late_point(&leader, &follower, 240, 480);
    assert_eq!(windows(&leader.client(), "n"), [(0, 7.0), (120, 11.0), (240, 7.0)]);
}

#[test]
fn node_restart_does_not_recompute_unchanged_windows() {
    check_redelivery(|_, follower| follower.restart());
}

#[test]
fn restart_of_both_replicas_does_not_recompute_unchanged_windows() {
    check_redelivery(|leader, follower| {
        leader.kill();
        leader.restart();
        wait_until("the leader tracks late points", || {
            let path = format!("/data/process_continuous_queries?db=db&time={}", 22 * MINUTE);
            leader.client().request("POST", &path, &[], b"").status == 204
        });
        follower.restart();
    });
}

/// Starts two nodes with a query that sums two sources in windows of two hours: `m`, which both nodes store,
/// and `source`, which only the leader stores. `source` has a point of 10 at minute 190.
fn start_with_second_source(source: &str) -> (Node, Node) {
    let start = |join_address: &str| {
        Node::start_member_at("127.0.0.1", free_port(), join_address, MANUAL_RUNS, |_| {})
    };
    let leader = start("");
    let client = leader.client();
    for database in ["db", "other"] {
        client
            .query("", &format!("CREATE DATABASE {database} WITH REPLICATION 1 SHARD DURATION 1h NAME one"));
        assert_eq!(client.write(&format!("db={database}"), &format!("m v=10 {}", 190 * MINUTE)).status, 204);
    }
    let follower = start(&leader.bind_address);
    client
        .query("", "CREATE RETENTION POLICY two ON db DURATION INF REPLICATION 2 SHARD DURATION 1h DEFAULT");
    create_query(
        &client,
        &format!("SELECT sum(v) INTO n FROM (SELECT v FROM m, {source}) GROUP BY time(2h)"),
    );
    write_late_point(&leader, &follower, 0, 120);
    (leader, follower)
}

/// Computes a window from two sources while the follower is paused, so that it receives one of the points
/// late. `resume` must remove the other point and resume the follower. The result must not change.
fn check_delayed_row(source: &str, resume: impl Fn(&Client, &dyn Fn())) {
    let (leader, follower) = start_with_second_source(source);
    let client = leader.client();
    let write_to_both = || {
        wait_until("both replicas accept a write", || {
            client.write("db=db&consistency=all", &format!("unread v=1 {}", 130 * MINUTE)).status == 204
        });
    };
    write_to_both();
    follower.signal(libc::SIGSTOP);
    assert_eq!(client.write("db=db&consistency=one", &format!("m v=1 {}", 130 * MINUTE)).status, 204);
    run_query_at(&client, "cq", 240 * MINUTE);
    assert_eq!(windows(&client, "n"), [(0, 7.0), (120, 11.0)]);
    resume(&client, &|| {
        follower.signal(libc::SIGCONT);
        write_to_both();
        wait_until("the point is delivered", || has_finished_handoff(&leader));
    });
    write_late_point(&leader, &follower, 240, 480);
    assert_eq!(windows(&client, "n"), [(0, 7.0), (120, 11.0), (240, 7.0)]);
}

const DELETE_SECOND_SOURCE: &str = "DELETE FROM m WHERE time = 190m";

#[test]
fn redelivery_keeps_a_window_with_a_delete_in_another_database() {
    let (leader, mut follower) = start_with_second_source("other.one.m");
    let point = format!("m v=1 {}", 130 * MINUTE);
    assert_eq!(follower.client().write("db=db&consistency=all", &point).status, 204);
    follower.stop();
    run_query_at(&leader.client(), "cq", 240 * MINUTE);
    leader.client().query("other", DELETE_SECOND_SOURCE);

    follower.restart();
    wait_until("the follower re-replicates", || follower.log().contains("queued hints to re-replicate"));
    wait_until("the point is delivered again", || has_finished_handoff(&follower));
    write_late_point(&leader, &follower, 240, 480);
    assert_eq!(windows(&leader.client(), "n"), [(0, 7.0), (120, 11.0), (240, 7.0)]);
}

#[test]
fn delayed_row_keeps_a_window_with_a_delete_that_its_replica_never_saw() {
    check_delayed_row("db.one.m", |client, resume| {
        client.query("db", DELETE_SECOND_SOURCE);
        resume();
    });
}

#[test]
fn delayed_row_keeps_a_window_with_a_delete_that_follows_its_delivery() {
    check_delayed_row("db.one.m", |client, resume| {
        resume();
        client.query("db", DELETE_SECOND_SOURCE);
    });
}

#[test]
fn delayed_row_keeps_a_window_whose_other_source_was_dropped() {
    check_delayed_row("other.one.m", |client, resume| {
        client.query("", "DROP DATABASE other; CREATE DATABASE other WITH NAME one");
        resume();
    });
}

/// Returns lines that do not fit in a hint queue of 1 kB.
fn oversized_hint() -> String {
    (0..300).map(|index| format!("other,id={index} v=1 {}\n", 20 * MINUTE)).collect()
}

/// Sums two points in one window, deletes one of them, and makes the replicas repair a gap that covers both.
/// `cause_gap` gets the leader and the follower. The sum must not change.
fn check_gap_repair(cause_gap: impl FnOnce(&mut Node, &mut Node)) {
    let configuration = format!("{MANUAL_RUNS}[hinted-handoff]\nmax-size = \"1k\"\n");
    let start = |join_address: &str| {
        Node::start_member_at("127.0.0.1", free_port(), join_address, &configuration, |_| {})
    };
    let mut leader = start("");
    let mut follower = start(&leader.bind_address);
    leader.client().query("", "CREATE DATABASE db WITH REPLICATION 2");
    create_sum(&leader.client(), "time(1m)");
    write_late_point(&leader, &follower, 5, 10);
    // The follower's hint for this batch is dropped when it re-replicates its last writes after a restart.
    let points = format!("{}m v=1 {}\nm v=10 {}", oversized_hint(), 20 * MINUTE, 20 * MINUTE + 1);
    assert_eq!(follower.client().write("db=db&consistency=all", &points).status, 204);
    run_query_at(&leader.client(), "cq", 21 * MINUTE);
    leader.client().query("db", &format!("DELETE FROM m WHERE time = {}", 20 * MINUTE + 1));
    // Wait for the replication watermark to pass the delete, so that the repair delivers rows from below it.
    // No metric or statistic exposes the watermark. A wait that is too short cannot fail the test.
    std::thread::sleep(Duration::from_secs(4));
    cause_gap(&mut leader, &mut follower);

    wait_until("the gaps are repaired", || {
        let path = format!("/data/process_continuous_queries?db=db&time={}", 22 * MINUTE);
        leader.client().request("POST", &path, &[], b"").status == 204
            && [&leader, &follower].iter().any(|node| node.log().contains("fetched missing writes"))
            && has_finished_handoff(&follower)
            && has_finished_handoff(&leader)
    });
    write_late_point(&leader, &follower, 6, 30);
    assert_eq!(windows(&leader.client(), "m"), [(5, 7.0), (6, 7.0), (20, 1.0)]);
    assert_eq!(windows(&leader.client(), "n"), [(5, 7.0), (6, 7.0), (20, 11.0)]);
}

#[test]
fn gap_repair_keeps_a_result_from_before_a_delete() {
    check_gap_repair(|leader, follower| {
        follower.stop();
        leader.kill();
        follower.restart();
        wait_until("the follower records a gap", || follower.log().contains("dropped hints"));
        leader.restart();
    });
}

#[test]
fn corrupt_gap_record_keeps_a_result_from_before_a_delete() {
    let mut replication = String::new();
    check_gap_repair(|leader, follower| {
        follower.kill();
        assert_eq!(leader.client().write("db=db&consistency=one", &oversized_hint()).status, 204);
        wait_until("the leader records a gap", || leader.log().contains("dropped hints"));
        leader.stop();
        for file in std::fs::read_dir(leader.data_root().join("data/hints/gaps/0")).expect("no gap record") {
            let path = file.expect("failed to list the directory").path();
            let mut bytes = std::fs::read(&path).expect("failed to read the file");
            bytes.iter_mut().skip(50).take(1).for_each(|byte| *byte ^= 1);
            std::fs::write(&path, bytes).expect("failed to write the file");
        }
        leader.restart();
        wait_until("the leader reports the lag", || {
            replication = leader.client().query("", "SHOW REPLICATION");
            !replication.contains(r#""0s""#)
        });
        follower.restart();
    });
    assert!(replication.contains(",null,"), "the age of the missing writes is unknown: {replication}");
}

#[test]
fn late_point_just_before_a_clean_shutdown_is_recomputed() {
    let mut node = Node::start(&MANUAL_RUNS.replace("cores = 1", "cores = 2"));
    node.client().query("", "CREATE DATABASE db");
    create_sum(&node.client(), "time(1m)");
    run_query_at(&node.client(), "cq", 20 * MINUTE);
    assert_eq!(node.client().write("db=db", &format!("m v=7 {}", 5 * MINUTE)).status, 204);
    node.stop();
    node.restart();
    wait_until("the late point's window is computed", || windows(&node.client(), "n") == [(5, 7.0)]);
}

#[test]
fn late_point_does_not_recompute_a_partly_expired_window() {
    let node = Node::start(MANUAL_RUNS);
    let client = node.client();
    client.query("", "CREATE DATABASE db WITH DURATION 1h");
    create_sum(&client, "time(1m)");
    let first = now() / MINUTE + 5;
    run_query_at(&client, "cq", (first + 50) * MINUTE);
    // Write a result for the first window (99) that stands for points that have since expired. Recomputing
    // the window would overwrite it.
    let points = format!("n sum=99 {0}\nm v=1 {0}\nm v=2 {1}", first * MINUTE, (first + 1) * MINUTE);
    assert_eq!(client.write("db=db", &points).status, 204);
    run_query_at(&client, "cq", (first + 60) * MINUTE + 30 * SECOND);
    assert_eq!(windows(&client, "n"), [(first, 99.0), (first + 1, 2.0)]);
}

#[test]
fn window_longer_than_retention_is_computed_once() {
    let node = Node::start(MANUAL_RUNS);
    let client = node.client();
    client.query("", "CREATE DATABASE db WITH DURATION 1h");
    create_sum(&client, "time(2h)");
    let first = (now() / MINUTE / 120 + 2) * 120;
    assert_eq!(client.write("db=db", &format!("m v=1 {}", first * MINUTE)).status, 204);
    run_query_at(&client, "cq", (first + 120) * MINUTE);
    assert_eq!(windows(&client, "n"), [(first, 1.0)]);
}

#[test]
fn late_point_does_not_recompute_the_next_offset_window() {
    let node = Node::start(MANUAL_RUNS);
    let client = node.client();
    client.query("", "CREATE DATABASE db");
    create_sum(&client, "time(10m, 3m)");
    client.write("db=db", &format!("m v=1 {}\nm v=2 {}", 24 * MINUTE, 25 * MINUTE));
    run_query_at(&client, "cq", 33 * MINUTE);
    client.query("db", &format!("DELETE FROM m WHERE time = {}", 24 * MINUTE));
    client.write("db=db", &format!("m v=7 {}", 21 * MINUTE));
    run_query_at(&client, "cq", 53 * MINUTE);
    assert_eq!(windows(&client, "n"), [(13, 7.0), (23, 3.0)]);
}

/// Writes points that reach the leader's replica only after the leader has computed their windows, and checks
/// that the windows are recomputed. `before_stop` runs on the follower while it holds the points as hints.
/// Returns the leader's log.
fn check_delayed_replication(hint_settings: &str, before_stop: impl Fn(&Node)) -> String {
    let configuration = format!("{MANUAL_RUNS}[hinted-handoff]\n{hint_settings}");
    let start = |join_address: &str| {
        Node::start_member_at("127.0.0.1", free_port(), join_address, &configuration, |_| {})
    };
    let mut leader = start("");
    let mut follower = start(&leader.bind_address);
    leader.client().query("", "CREATE DATABASE db WITH REPLICATION 2");
    wait_until("both nodes have the first point", || {
        follower.client().write("db=db&consistency=all", &format!("m v=1 {}", 10 * MINUTE)).status == 204
    });
    create_sum(&leader.client(), "time(1m)");
    run_query_at(&leader.client(), "cq", 10 * MINUTE);

    // One point is on time, and one is late. Stopping the follower discards its in-memory record of which
    // windows need recomputing.
    leader.stop();
    let points = format!("m v=10 {}\nm v=7 {}", 10 * MINUTE + 1, 5 * MINUTE);
    wait_until("the follower accepts the points", || {
        follower.client().write("db=db&consistency=one", &points).status == 204
    });
    before_stop(&follower);
    follower.stop();
    leader.restart();
    let client = leader.client();
    wait_until("the window is computed without the follower's point", || {
        let path = format!("/data/process_continuous_queries?db=db&time={}", 11 * MINUTE);
        client.request("POST", &path, &[], b"").status == 204 && windows(&client, "n") == [(10, 1.0)]
    });

    follower.restart();
    wait_until("the windows are recomputed", || {
        run_query_at(&client, "cq", 20 * MINUTE);
        windows(&client, "n") == [(5, 7.0), (10, 11.0)]
    });
    leader.log()
}

#[test]
fn points_delivered_as_hints_trigger_recomputation() {
    check_delayed_replication("", |_| {});
}

#[test]
fn points_repaired_after_hint_expiry_trigger_recomputation() {
    let log = check_delayed_replication("max-age = \"1ms\"\npurge-interval = \"100ms\"\n", |follower| {
        wait_until("the hints are dropped", || follower.log().contains("dropped hints"));
    });
    assert!(log.contains("fetched missing writes"), "{log}");
}

/// Writes the values 0 to 9, one per window, and backfills the results of the SELECT expression `expression`.
/// Then writes a late point of 90 to window 5, and returns the stored results from window 4 on.
fn results_after_late_point(expression: &str) -> Vec<f64> {
    let node = Node::start(MANUAL_RUNS);
    let client = node.client();
    client.query("", "CREATE DATABASE db");
    let points: String = (0..10).map(|index| format!("m v={index} {}\n", (10 + index) * MINUTE)).collect();
    client.write("db=db", &points);
    let select = format!("SELECT {expression} INTO n FROM m");
    client.query("db", &format!("{select} WHERE time >= 10m AND time < 20m GROUP BY time(1m)"));
    client.query("", &format!("CREATE CONTINUOUS QUERY cq ON db BEGIN {select} GROUP BY time(1m) END"));
    run_query_at(&client, "cq", 30 * MINUTE);
    client.write("db=db", &format!("m v=90 {}", 15 * MINUTE + 1));
    run_query_at(&client, "cq", 31 * MINUTE);
    windows(&client, "n").into_iter().filter(|(minute, _)| *minute >= 14).map(|(_, value)| value).collect()
}

#[test]
fn late_point_recomputes_the_dependent_windows_of_a_transformation() {
    assert_eq!(results_after_late_point("difference(sum(v))"), [1.0, 91.0, -89.0, 1.0, 1.0, 1.0]);
    assert_eq!(results_after_late_point("moving_average(sum(v), 3)"), [3.0, 34.0, 35.0, 36.0, 7.0, 8.0]);
}

#[test]
fn late_point_keeps_the_results_of_a_function_with_unbounded_history() {
    assert_eq!(results_after_late_point("cumulative_sum(sum(v))"), [10.0, 15.0, 21.0, 28.0, 36.0, 45.0]);
}

#[test]
fn late_point_keeps_the_results_of_a_dropped_shard_group() {
    let node = Node::start(MANUAL_RUNS);
    let client = node.client();
    client.query("", "CREATE DATABASE db; CREATE RETENTION POLICY sums ON db DURATION INF REPLICATION 1");
    client.write("db=db", &format!("m v=5 {}", 10 * MINUTE));
    let shards: serde_json::Value =
        serde_json::from_str(&client.query("", "SHOW SHARDS")).expect("response is not JSON");
    let databases = shards["results"][0]["series"].as_array().expect("no databases");
    let shard = &databases.iter().find(|series| series["name"] == "db").expect("no shards")["values"][0][0];
    let select = "SELECT sum(v) INTO sums.n FROM m GROUP BY time(1m)";
    client.query("", &format!("CREATE CONTINUOUS QUERY cq ON db BEGIN {select} END"));
    run_query_at(&client, "cq", 11 * MINUTE);
    client.query("", &format!("DROP SHARD {shard}"));
    client.write("db=db", &format!("m v=1 {}", 10 * MINUTE + 1));
    run_query_at(&client, "cq", 12 * MINUTE);
    assert_eq!(windows(&client, "m"), [(10, 1.0)]);
    assert_eq!(windows(&client, "sums.n"), [(10, 5.0)]);
}
