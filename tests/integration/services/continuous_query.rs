//! Tests of continuous queries: scheduled runs, recomputation for late points, and resuming after a restart.
//! A late point is one that is written to a window whose result has already been computed.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use crate::support::{Client, Node, free_port, wait_until};

const SECOND: i64 = 1_000_000_000;
pub(crate) const MINUTE: i64 = 60 * SECOND;

fn now() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("clock is before 1970").as_nanos() as i64
}

/// Runs the continuous query `name` as if the current time were `time` (Unix nanoseconds).
pub(crate) fn run_query_at(client: &Client, name: &str, time: i64) {
    let path = format!("/data/process_continuous_queries?db=db&name={name}&time={time}");
    // Another core can answer a ping before core 0 has started the service.
    wait_until("the service runs", || {
        let reply = client.request("POST", &path, &[], b"");
        assert!(reply.status == 204 || reply.body.contains("not running"), "{}", reply.body);
        reply.status == 204
    });
}

/// Returns the rows of a measurement as (window start in minutes, value).
pub(crate) fn windows(client: &Client, measurement: &str) -> Vec<(i64, f64)> {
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
fn ranking_needs_a_function_that_works_per_window() {
    let node = Node::start(MANUAL_RUNS);
    let client = node.client();
    client.query("", "CREATE DATABASE db");
    let points = [("a", 10, 7), ("b", 10, 1), ("a", 11, 1), ("b", 11, 8), ("a", 12, 9), ("b", 12, 1)];
    let lines = points.map(|(host, minute, value)| format!("m,h={host} v={value} {}", minute * MINUTE));
    client.write("db=db", &lines.join("\n"));
    let sums = "SELECT sum(v) AS s FROM m GROUP BY time(1m), h";
    let create = |column: &str, clauses: &str| {
        let select = format!("SELECT {column} AS s INTO n FROM ({sums} {clauses}) GROUP BY time(1m)");
        client.query("", &format!("CREATE CONTINUOUS QUERY cq ON db RESAMPLE FOR 3m BEGIN {select} END"))
    };
    for clauses in ["ORDER BY s DESC SLIMIT 1", "HAVING s > 1 LIMIT 1"] {
        assert!(create("max(s)", clauses).contains("use top() or bottom()"), "{clauses}");
    }
    create("top(s, h, 1)", "");
    run_query_at(&client, "cq", 13 * MINUTE);
    assert_eq!(windows(&client, "(SELECT s FROM n)"), [(10, 7.0), (11, 8.0), (12, 9.0)]);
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

#[test]
fn windows_since_the_creation_are_computed_after_a_kill_before_the_first_run() {
    let mut node = Node::start("[continuous_queries]\nrun-interval = \"1h\"\n");
    let client = node.client();
    let create = |name: &str| {
        let select = format!("SELECT sum(v) INTO {name} FROM m GROUP BY time(1s)");
        client.query("", &format!("CREATE CONTINUOUS QUERY {name} ON db BEGIN {select} END"));
    };
    client.query("", "CREATE DATABASE db");
    // After the first run of this query, the next round is an hour away.
    create("first");
    client.query_until("", "SHOW DIAGNOSTICS FOR 'continuous_queries'", "\"first\"");
    let before = now() - 2 * SECOND;
    create("second");
    let after = now();
    assert_eq!(client.write("db=db", &format!("m v=1i {before}\nm v=7i {after}")).status, 204);
    node.kill();
    wait_until("later windows have ended", || now() > after + 3 * SECOND);
    node.restart();
    node.client().query_until("db", "SELECT sum(sum) FROM second", "[0,7]");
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
pub(crate) const MANUAL_RUNS: &str = "[engine]\ncores = 1\n[continuous_queries]\nrun-interval = \"1h\"\n";

/// Creates a query that sums `m` into `n`, and waits for its first run.
pub(crate) fn create_sum(client: &Client, dimensions: &str) {
    create_query(client, &format!("SELECT sum(v) INTO n FROM m GROUP BY {dimensions}"));
}

/// Creates the query `cq`, and waits for its first run.
pub(crate) fn create_query(client: &Client, select: &str) {
    client.query("", &format!("CREATE CONTINUOUS QUERY cq ON db BEGIN {select} END"));
    wait_until("the first run has finished", || {
        client.query("", "SHOW DIAGNOSTICS FOR 'continuous_queries'").contains("\"cq\"")
    });
}

/// Writes a late point through `coordinator`, and runs the query at `run_minute` until it covers that point.
pub(crate) fn write_late_point(leader: &Node, coordinator: &Node, minute: i64, run_minute: i64) {
    wait_until("the late point's window is computed", || {
        coordinator.client().write("db=db&consistency=all", &format!("m v=7 {}", minute * MINUTE));
        run_query_at(&leader.client(), "cq", run_minute * MINUTE);
        windows(&leader.client(), "n").contains(&(minute, 7.0))
    });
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
    run_query_at(&node.client(), "cq", 20 * MINUTE);
    assert_eq!(windows(&node.client(), "n"), [(5, 7.0)]);
}

#[test]
fn late_point_does_not_recompute_a_partly_expired_window() {
    let node = Node::start(MANUAL_RUNS);
    let client = node.client();
    client.query("", "CREATE DATABASE db WITH DURATION 1h");
    client.query("", "CREATE RETENTION POLICY forever ON db DURATION INF REPLICATION 1");
    // The first half of the first window has expired.
    let first = now() / MINUTE - 75;
    let select = format!("SELECT sum(v) INTO forever.n FROM m GROUP BY time(30m, {}m)", first % 30);
    create_query(&client, &select);
    run_query_at(&client, "cq", 0);
    let points = format!("m v=1 {}\nm v=2 {}", (first + 25) * MINUTE, (first + 30) * MINUTE);
    assert_eq!(client.write("db=db", &points).status, 204);
    run_query_at(&client, "cq", 0);
    assert_eq!(windows(&client, "forever.n"), [(first + 30, 2.0)]);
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

fn diagnostics(client: &Client) -> String {
    client.query("", "SHOW DIAGNOSTICS FOR 'continuous_queries'")
}

#[test]
fn manual_run_for_a_past_time_changes_no_other_window() {
    let node = Node::start("[continuous_queries]\nrun-interval = \"100ms\"\n");
    let (client, minute) = (node.client(), now() / MINUTE - 5);
    client.query("", "CREATE DATABASE db; CREATE DATABASE other");
    create_sum(&client, "time(1s)");
    let write_late_points = |minute: i64| {
        wait_until("the late points' window is computed", || {
            client.write("db=db", &format!("m v=1 {}\nm v=2 {}", minute * MINUTE, minute * MINUTE + 1));
            windows(&client, "n").contains(&(minute, 3.0))
        });
    };
    write_late_points(minute);
    // Windows are computed newest first, so these results show that the service has caught up.
    write_late_points(minute - 20);
    client.query("db", &format!("DELETE FROM m WHERE time = {}", minute * MINUTE));
    for (database, older) in [("other", minute - 21), ("db", minute - 22)] {
        let path = format!("/data/process_continuous_queries?db={database}&time={}", (minute - 10) * MINUTE);
        assert_eq!(client.request("POST", &path, &[], b"").status, 204);
        write_late_points(older);
        assert!(windows(&client, "n").contains(&(minute, 3.0)), "after a run in {database}");
    }
}

#[test]
fn windows_that_together_exceed_a_query_limit_are_computed_in_parts() {
    let node = Node::start(&format!("{MANUAL_RUNS}[coordinator]\nmax-select-buckets = 10\n"));
    let client = node.client();
    client.query("", "CREATE DATABASE db");
    create_sum(&client, "time(1m)");
    run_query_at(&client, "cq", 100 * MINUTE);
    client.write("db=db", &String::from_iter((0..40).map(|minute| format!("m v=1 {}\n", minute * MINUTE))));
    run_query_at(&client, "cq", 100 * MINUTE);
    assert_eq!(windows(&client, "n").len(), 40);
    assert!(!diagnostics(&client).contains("limit exceeded"));
}

#[test]
fn window_that_always_fails_blocks_no_older_one_and_stays_reported() {
    let node = Node::start(&format!("{MANUAL_RUNS}[coordinator]\nmax-select-series = 2\n"));
    let client = node.client();
    client.query("", "CREATE DATABASE db WITH SHARD DURATION 1h");
    create_sum(&client, "time(1m), h");
    run_query_at(&client, "cq", 500 * MINUTE);
    client
        .write("db=db", &String::from_iter((0..5).map(|host| format!("m,h={host} v=1 {}\n", 300 * MINUTE))));
    client.write("db=db", &format!("m,h=0 v=7 {}", 10 * MINUTE));
    run_query_at(&client, "cq", 500 * MINUTE);
    assert!(client.query("db", "SELECT sum FROM n").contains("[[600000000000,7]]"));
    assert!(diagnostics(&client).contains("limit exceeded"));
}

#[test]
fn value_that_cannot_be_stored_blocks_only_its_own_window() {
    let node = Node::start(MANUAL_RUNS);
    let client = node.client();
    client.query("", "CREATE DATABASE db");
    create_sum(&client, "time(1m), s AS k");
    run_query_at(&client, "cq", 100 * MINUTE);
    let text = |minute| if minute == 3 { r"C:\\" } else { "ok" };
    let point = |minute| format!("m v=1,s=\"{}\" {}\n", text(minute), minute * MINUTE);
    client.write("db=db", &String::from_iter((0..8).map(point)));
    run_query_at(&client, "cq", 100 * MINUTE);
    assert!(client.query("db", "SELECT count(sum) FROM n").contains("[[0,7]]"));
    assert!(diagnostics(&client).contains("1970-01-01T00:03:00Z"), "{}", diagnostics(&client));
}

#[test]
fn retried_backlog_stores_what_the_scheduled_runs_would_have() {
    for (resample, field, fill) in [
        ("", "cumulative_sum(sum(v))", "none"),
        ("RESAMPLE FOR 3m", "cumulative_sum(sum(v))", "none"),
        ("RESAMPLE FOR 3m", "sum(sparse)", "previous"),
        ("RESAMPLE FOR 3m", "sum(sparse)", "linear"),
        ("RESAMPLE FOR 3m", "moving_average(sum(v), 3)", "none"),
    ] {
        let node = Node::start(MANUAL_RUNS);
        let client = node.client();
        client.query("", "CREATE DATABASE db");
        let sparse = |minute| if minute % 2 == 0 { format!(",sparse={minute}") } else { String::new() };
        let point = |minute: i64| format!("m v={minute}{} {}\n", sparse(minute), minute * MINUTE);
        client.write("db=db", &String::from_iter((0..30).map(point)));
        client.write("db=db", "retried x=true 0");
        for name in ["timely", "retried"] {
            let select = format!("SELECT {field} AS x INTO {name} FROM m GROUP BY time(1m) fill({fill})");
            client.query("", &format!("CREATE CONTINUOUS QUERY {name} ON db {resample} BEGIN {select} END"));
            (10..22).for_each(|minute| run_query_at(&client, name, minute * MINUTE));
        }
        assert!(diagnostics(&client).contains("conflict"), "{}", diagnostics(&client));
        client.query("db", "DROP MEASUREMENT retried");
        run_query_at(&client, "retried", 21 * MINUTE);
        assert_eq!(windows(&client, "retried"), windows(&client, "timely"), "{field} fill({fill})");
    }
}

#[test]
fn retried_runs_do_not_replace_the_results_of_later_runs() {
    let node = Node::start(MANUAL_RUNS);
    let client = node.client();
    for (field, clause) in [
        ("cumulative_sum(sum(v))", ""),
        ("cumulative_sum(sum(v))", "ORDER BY time DESC"),
        ("exponential_moving_average(sum(v), 3)", ""),
    ] {
        client.query("", "DROP DATABASE db; CREATE DATABASE db WITH SHARD DURATION 1h");
        let point = |minute: i64| format!("m v={} {}\n", minute % 7, minute * MINUTE);
        client.write("db=db", &String::from_iter((50..70).map(point)));
        client.write("db=db", "retried x=true 0");
        for name in ["timely", "retried"] {
            let select = format!("SELECT {field} AS x INTO {name} FROM m GROUP BY time(1m) {clause}");
            client.query(
                "",
                &format!("CREATE CONTINUOUS QUERY {name} ON db RESAMPLE FOR 3m BEGIN {select} END"),
            );
            (60..68).for_each(|minute| run_query_at(&client, name, minute * MINUTE));
        }
        assert!(diagnostics(&client).contains("conflict"), "{}", diagnostics(&client));
        client.query("db", "DELETE FROM retried WHERE time < 1h");
        run_query_at(&client, "retried", 67 * MINUTE);
        assert_eq!(windows(&client, "retried"), windows(&client, "timely"), "{field} {clause}");
    }
}

#[test]
fn backlog_of_runs_does_not_wait_for_the_run_interval() {
    let node = Node::start(MANUAL_RUNS);
    let client = node.client();
    client.query("", "CREATE DATABASE db");
    client.write("db=db", "n x=true 0");
    client.write("db=db", &String::from_iter((0..30).map(|minute| format!("m v=1 {}\n", minute * MINUTE))));
    create_query(&client, "SELECT cumulative_sum(sum(v)) AS x INTO n FROM m GROUP BY time(1m)");
    (1..30).for_each(|minute| run_query_at(&client, "cq", minute * MINUTE));
    client.query("db", "DROP MEASUREMENT n");
    run_query_at(&client, "cq", 30 * MINUTE);
    wait_until("all runs are repeated", || windows(&client, "n").len() == 30);
}

#[test]
fn failed_runs_of_a_cumulative_sum_delay_no_later_run() {
    let node = Node::start(MANUAL_RUNS);
    let client = node.client();
    client.query("", "CREATE DATABASE db WITH SHARD DURATION 1h");
    client.write("db=db", "n x=true 0");
    client.write("db=db", &String::from_iter((56..63).map(|minute| format!("m v=1 {}\n", minute * MINUTE))));
    create_query(&client, "SELECT cumulative_sum(sum(v)) AS x INTO n FROM m GROUP BY time(1m)");
    (57..64).for_each(|minute| run_query_at(&client, "cq", minute * MINUTE));
    let stored = client.query("db", "SELECT count(x), max(x) FROM n WHERE time >= 1h");
    assert!(stored.contains(",3,1]]"), "{stored}");
}

#[test]
fn late_point_beyond_the_retention_of_the_target_is_not_retried() {
    let node = Node::start(MANUAL_RUNS);
    let client = node.client();
    client.query("", "CREATE DATABASE db; CREATE RETENTION POLICY short ON db DURATION 3h REPLICATION 1");
    create_query(&client, "SELECT sum(v) INTO short.n FROM m GROUP BY time(1h)");
    run_query_at(&client, "cq", now());
    let point = |hours: i64| format!("m v=1 {}\n", now() - hours * 60 * MINUTE);
    client.write("db=db", &String::from_iter((1..7).map(point)));
    run_query_at(&client, "cq", now());
    assert_eq!(windows(&client, "short.n").len(), 2);
    assert_eq!(pending_ranges(&client), 0, "{}", diagnostics(&client));
}

#[test]
fn query_that_is_dropped_and_created_at_once_keeps_a_record_of_its_progress() {
    let node = Node::start("[continuous_queries]\nrun-interval = \"500ms\"\n");
    let client = node.client();
    client.query("", "CREATE DATABASE db");
    create_sum(&client, "time(1w)");
    client.query(
        "",
        "DROP CONTINUOUS QUERY cq ON db; \
         CREATE CONTINUOUS QUERY cq ON db BEGIN SELECT sum(v) INTO n FROM m GROUP BY time(1w) END",
    );
    wait_until("the query has a record", || diagnostics(&client).contains("\"cq\""));
}

#[test]
fn failed_run_is_retried_with_the_windows_that_its_results_depend_on() {
    for (resample, field, expected) in [
        ("RESAMPLE FOR 4m", "cumulative_sum(sum(v))", [(12, 9.0), (13, 12.0)]),
        ("", "moving_average(sum(v), 3)", [(12, 3.0), (13, 3.0)]),
    ] {
        let node = Node::start(MANUAL_RUNS);
        let client = node.client();
        client.query("", "CREATE DATABASE db; CREATE DATABASE other");
        let select = format!("SELECT {field} INTO n FROM m, other.autogen.m GROUP BY time(1m)");
        client.query("", &format!("CREATE CONTINUOUS QUERY cq ON db {resample} BEGIN {select} END"));
        wait_until("the first run has finished", || diagnostics(&client).contains("\"cq\""));
        client.write(
            "db=db",
            &String::from_iter((10..14).map(|minute| format!("m v=3 {}\n", minute * MINUTE))),
        );
        client.query("", "DROP DATABASE other");
        run_query_at(&client, "cq", 14 * MINUTE);
        assert!(diagnostics(&client).contains("database not found"));
        client.query("", "CREATE DATABASE other");
        run_query_at(&client, "cq", 100 * MINUTE);
        assert!(windows(&client, "n").ends_with(&expected), "{field}: {:?}", windows(&client, "n"));
    }
}

#[test]
fn query_keeps_its_late_points_across_a_rename() {
    let node = Node::start("[continuous_queries]\nrun-interval = \"1h\"\n");
    let client = node.client();
    client.query("", "CREATE DATABASE db");
    client.query(
        "",
        "CREATE CONTINUOUS QUERY cq ON db BEGIN SELECT mean(v) INTO n FROM m GROUP BY time(1m) END",
    );
    run_query_at(&client, "cq", 11 * MINUTE);
    client.write("db=db", &format!("m v=7 {}\nm v=5 {}\n", 4 * MINUTE, 11 * MINUTE));
    client.query("", "ALTER RETENTION POLICY autogen ON db RENAME TO raw");
    client.write("db=db", &format!("m v=3 {}\n", 6 * MINUTE));
    run_query_at(&client, "cq", 12 * MINUTE);
    assert_eq!(windows(&client, "raw.n"), [(4, 7.0), (6, 3.0), (11, 5.0)]);
}
