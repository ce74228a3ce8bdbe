//! Tests of continuous queries in a cluster whose replicas receive rows late or more than once. A late point
//! must get its window recomputed, and a row that is only delivered again must not change a result.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use crate::services::continuous_query::{
    MANUAL_RUNS, MINUTE, create_query, create_sum, run_query_at, windows, write_late_point,
};
use crate::support::{Client, Node, free_port, wait_until};

/// Settings under which hints are dropped at once, so that a replica must fetch the rows that it missed.
const NO_HINTS: &str = "[hinted-handoff]\nmax-age = \"1ms\"\npurge-interval = \"100ms\"\n";

fn start(join_address: &str, settings: &str) -> Node {
    Node::start_member_at("127.0.0.1", free_port(), join_address, &format!("{MANUAL_RUNS}{settings}"), |_| {})
}

/// Starts a leader and a follower, with a query that sums `m` into `n` and has computed its first window.
fn start_pair(settings: &str, dimensions: &str) -> (Node, Node) {
    let leader = start("", settings);
    let follower = start(&leader.bind_address, settings);
    leader.client().query("", "CREATE DATABASE db WITH REPLICATION 2 SHARD DURATION 1h");
    create_sum(&leader.client(), dimensions);
    write_late_point(&leader, &follower, 0, 120);
    (leader, follower)
}

fn write(node: &Node, parameters: &str, points: &str) {
    wait_until("the points are accepted", || node.client().write(parameters, points).status == 204);
}

/// Starts a stopped leader and waits until it runs continuous queries.
fn restart_leader(leader: &mut Node) {
    leader.restart();
    let path = format!("/data/process_continuous_queries?db=db&time={}", 240 * MINUTE);
    wait_until("the leader runs queries", || leader.client().request("POST", &path, &[], b"").status == 204);
}

/// A copy of directories of a stopped node.
struct SavedDirectories {
    copy: tempfile::TempDir,
    originals: Vec<PathBuf>,
}

impl SavedDirectories {
    fn new(node: &Node, names: &[&str]) -> Self {
        let copy = tempfile::tempdir().expect("failed to create a temporary directory");
        let originals: Vec<_> = names.iter().map(|name| node.data_root().join(name)).collect();
        for (at, original) in originals.iter().enumerate() {
            let status =
                Command::new("cp").arg("-a").arg(original).arg(copy.path().join(at.to_string())).status();
            assert!(status.is_ok_and(|status| status.success()), "failed to copy {original:?}");
        }
        Self { copy, originals }
    }

    fn restore(self) {
        for (at, original) in self.originals.iter().enumerate() {
            fs::remove_dir_all(original).expect("failed to remove the directory");
            fs::rename(self.copy.path().join(at.to_string()), original).expect("failed to restore the copy");
        }
    }
}

/// Returns the sum of a column of `SHOW STATS` over all series that have it.
fn hint_statistic(node: &Node, column: &str) -> u64 {
    let response = node.client().query("", "SHOW STATS");
    let json: serde_json::Value = serde_json::from_str(&response).expect("response is not JSON");
    let values =
        json["results"][0]["series"].as_array().expect("no statistics").iter().filter_map(|series| {
            let index = series["columns"].as_array()?.iter().position(|name| name == column)?;
            series["values"][0][index].as_u64()
        });
    values.sum()
}

/// Returns whether the node's hint queues are empty and its replicas lack no writes.
fn has_finished_handoff(node: &Node) -> bool {
    hint_statistic(node, "queueBytes") == 0 && hint_statistic(node, "gaps") == 0
}

fn wait_for_handoff(leader: &Node, follower: &Node) {
    wait_until("the rows are delivered", || has_finished_handoff(leader) && has_finished_handoff(follower));
}

fn wait_for_repair(node: &Node) {
    wait_until("the replica is repaired", || node.log().contains("fetched missing writes"));
}

/// Runs the query until it has handled everything that the nodes have reported so far, and compares the
/// results between the first window and minute 240.
#[track_caller]
fn assert_results(leader: &Node, follower: &Node, expected: &[(i64, f64)]) {
    write_late_point(leader, follower, 240, 480);
    assert_eq!(windows(&leader.client(), "n"), [&[(0, 7.0)], expected, &[(240, 7.0)]].concat());
}

/// Returns two points that sum to 3, in the shard group of minute 0.
fn two_points() -> String {
    format!("m v=1 {}\nm v=2 {}", 20 * MINUTE, 20 * MINUTE + 1)
}

const DELETE_FIRST_POINT: &str = "DELETE FROM m WHERE time = 20m";

/// Computes the window of two points while the follower is stopped, then runs `statement`. `deliver` must
/// start the follower, so that it receives the points.
fn check_missed_rows(
    settings: &str,
    statement: &str,
    expected: &[(i64, f64)],
    deliver: impl FnOnce(&mut Node, &mut Node),
) {
    let (mut leader, mut follower) = start_pair(settings, "time(1m)");
    follower.stop();
    write(&leader, "db=db&consistency=one", &two_points());
    run_query_at(&leader.client(), "cq", 121 * MINUTE);
    assert_eq!(windows(&leader.client(), "n"), [(0, 7.0), (20, 3.0)]);
    leader.client().query("db", statement);
    deliver(&mut leader, &mut follower);
    wait_for_handoff(&leader, &follower);
    assert_results(&leader, &follower, expected);
}

#[test]
fn hint_keeps_a_result_from_before_a_delete() {
    check_missed_rows("", DELETE_FIRST_POINT, &[(20, 3.0)], |_, follower| follower.restart());
}

#[test]
fn hint_does_not_restore_a_deleted_result() {
    check_missed_rows("", "DELETE FROM n WHERE time = 20m", &[], |_, follower| follower.restart());
}

#[test]
fn hint_keeps_a_result_if_the_query_was_replaced_around_a_delete() {
    let statements = format!("DROP CONTINUOUS QUERY cq ON db; {DELETE_FIRST_POINT}");
    check_missed_rows("", &statements, &[(20, 3.0)], |leader, follower| {
        run_query_at(&leader.client(), "cq", 122 * MINUTE);
        let select = "SELECT sum(v) INTO n FROM m GROUP BY time(1m)";
        leader.client().query("", &format!("CREATE CONTINUOUS QUERY cq ON db BEGIN {select} END"));
        run_query_at(&leader.client(), "cq", 123 * MINUTE);
        follower.restart();
    });
}

#[test]
fn repair_after_dropped_hints_keeps_a_result_from_before_a_delete() {
    check_missed_rows(NO_HINTS, DELETE_FIRST_POINT, &[(20, 3.0)], |leader, follower| {
        wait_until("the hints are dropped", || leader.log().contains("dropped hints"));
        follower.restart();
        wait_for_repair(follower);
    });
}

#[test]
fn repair_after_deleted_hints_keeps_a_result_from_before_a_delete() {
    check_missed_rows("", DELETE_FIRST_POINT, &[(20, 3.0)], |leader, follower| {
        leader.kill();
        fs::remove_dir_all(leader.data_root().join("data/hints")).expect("failed to remove the hints");
        restart_leader(leader);
        follower.restart();
        wait_for_repair(follower);
    });
}

#[test]
fn restored_hints_keep_a_result_that_was_corrected_by_hand() {
    check_missed_rows("", "SHOW DATABASES", &[(20, 99.0)], |leader, follower| {
        leader.stop();
        let hints = SavedDirectories::new(leader, &["data/hints"]);
        restart_leader(leader);
        follower.restart();
        wait_for_handoff(leader, follower);
        assert_results(leader, follower, &[(20, 3.0)]);
        write(leader, "db=db&consistency=all", &format!("n sum=99 {}", 20 * MINUTE));
        leader.client().query("db", "DELETE FROM n WHERE time = 240m");
        leader.stop();
        hints.restore();
        restart_leader(leader);
        wait_until("the hints are sent again", || hint_statistic(leader, "writeNodeReq") > 0);
    });
}

#[test]
fn rolled_back_replica_keeps_a_result_from_before_a_delete() {
    let (leader, mut follower) = start_pair("", "time(1m)");
    follower.stop();
    let saved = SavedDirectories::new(&follower, &["data", "wal"]);
    follower.restart();
    write(&leader, "db=db&consistency=all", &two_points());
    // This stops the watermark, so the rows keep their versions.
    follower.kill();
    run_query_at(&leader.client(), "cq", 121 * MINUTE);
    leader.client().query("db", DELETE_FIRST_POINT);
    saved.restore();
    follower.restart();
    wait_for_repair(&follower);
    wait_for_handoff(&leader, &follower);
    assert_results(&leader, &follower, &[(20, 3.0)]);
}

/// Returns a leader that has tried to recompute minutes 300 and 301 from its stale replica, and the stopped
/// follower. The replica lacks one point of minute 300.
fn compute_from_a_stale_replica() -> (Node, Node) {
    let (mut leader, mut follower) = start_pair("", "time(1m)");
    write(&leader, "db=db&consistency=all", &format!("m v=2 {}\nm v=3 {}", 301 * MINUTE, 301 * MINUTE + 1));
    leader.stop();
    let saved = SavedDirectories::new(&leader, &["data", "wal"]);
    restart_leader(&mut leader);
    write(&leader, "db=db&consistency=all", &format!("m v=1 {0}\nunread v=1 {0}", 300 * MINUTE));
    wait_until("both windows have a result", || {
        run_query_at(&leader.client(), "cq", 400 * MINUTE);
        windows(&leader.client(), "n").ends_with(&[(300, 1.0), (301, 5.0)])
    });
    // After the rollback, the missing delete shows that the replica is stale.
    leader.client().query("db", "DELETE FROM unread");
    follower.stop();
    leader.stop();
    saved.restore();
    restart_leader(&mut leader);
    write(
        &leader,
        "db=db&consistency=one",
        &format!("m v=10 {}\nm v=4 {}", 300 * MINUTE + 1, 301 * MINUTE + 2),
    );
    wait_until("the query reads the stale replica", || {
        run_query_at(&leader.client(), "cq", 400 * MINUTE);
        leader.log().contains("its windows will be computed again")
    });
    (leader, follower)
}

#[test]
fn stale_replica_replaces_no_result_and_an_unrelated_delete_cancels_no_retry() {
    let (leader, mut follower) = compute_from_a_stale_replica();
    assert!(!windows(&leader.client(), "n").contains(&(300, 10.0)));
    leader.client().query("db", "DROP MEASUREMENT unread; DELETE FROM m WHERE h = 'none'");
    follower.restart();
    wait_until("the windows are complete", || {
        run_query_at(&leader.client(), "cq", 400 * MINUTE);
        windows(&leader.client(), "n").ends_with(&[(300, 11.0), (301, 9.0)])
    });
}

#[test]
fn scheduled_window_gets_a_result_from_a_stale_replica_even_behind_newer_windows() {
    let (leader, _follower) = compute_from_a_stale_replica();
    write(&leader, "db=db&consistency=one", &format!("m v=7 {}", 30 * MINUTE));
    run_query_at(&leader.client(), "cq", 31 * MINUTE);
    assert!(windows(&leader.client(), "n").contains(&(30, 7.0)));
}

#[test]
fn window_that_was_computed_from_a_stale_replica_is_computed_again() {
    let (leader, mut follower) = compute_from_a_stale_replica();
    follower.restart();
    wait_until("the window is complete", || {
        run_query_at(&leader.client(), "cq", 400 * MINUTE);
        windows(&leader.client(), "n").contains(&(300, 11.0))
    });
}

#[test]
fn new_leader_does_not_repeat_a_recomputation() {
    let (mut leader, follower) = start_pair("", "time(1m)");
    // Let the leader acknowledge the earlier reports.
    (0..2).for_each(|_| run_query_at(&leader.client(), "cq", 120 * MINUTE));
    write(&follower, "db=db&consistency=all", &two_points());
    wait_until("the window is computed", || {
        run_query_at(&leader.client(), "cq", 121 * MINUTE);
        windows(&leader.client(), "n").contains(&(20, 3.0))
    });
    leader.client().query("db", DELETE_FIRST_POINT);
    leader.kill();
    restart_leader(&mut leader);
    assert_results(&leader, &follower, &[(20, 3.0)]);
}

#[test]
fn hint_keeps_a_window_with_a_delete_in_another_shard_group() {
    let (leader, mut follower) = start_pair("", "time(2h)");
    write(&leader, "db=db&consistency=all", &format!("unread v=1 {}\nm v=10 {}", 130 * MINUTE, 190 * MINUTE));
    follower.stop();
    write(&leader, "db=db&consistency=one", &format!("m v=1 {}", 130 * MINUTE));
    run_query_at(&leader.client(), "cq", 240 * MINUTE);
    leader.client().query("db", "DELETE FROM m WHERE time = 190m");
    follower.restart();
    wait_for_handoff(&leader, &follower);
    assert_results(&leader, &follower, &[(120, 11.0)]);
}

/// Starts two nodes with a query that sums two sources in windows of two hours: `m`, which both nodes store,
/// and `source`, which has a point of 10 at minute 190. Only the leader stores `db.one`.
fn start_with_second_source(source: &str) -> (Node, Node) {
    let leader = start("", "");
    let client = leader.client();
    // With these replication factors the nodes are balanced, so no shard leaves the leader.
    for (database, replicas) in [("db", 1), ("other", 2)] {
        let options = format!("REPLICATION {replicas} SHARD DURATION 1h NAME one");
        client.query("", &format!("CREATE DATABASE {database} WITH {options}"));
        assert_eq!(client.write(&format!("db={database}"), &format!("m v=10 {}", 190 * MINUTE)).status, 204);
    }
    let follower = start(&leader.bind_address, "");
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
fn delayed_row_keeps_a_window_with_a_delete_in_another_database() {
    check_delayed_row("other.one.m", |client, resume| {
        client.query("other", DELETE_SECOND_SOURCE);
        resume();
    });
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

/// Runs `recreate` on the source of a query, then writes a late point that only a replica can report.
fn check_late_point_after(recreate: &str) {
    let mut leader = start("", "");
    let mut follower = start(&leader.bind_address, "");
    leader.client().query("", "CREATE DATABASE db; CREATE DATABASE b WITH REPLICATION 2 NAME rp");
    create_query(&leader.client(), "SELECT sum(v) INTO n FROM b.rp.m GROUP BY time(1m)");
    write(&follower, "db=b&consistency=all", "unread v=1 0");
    leader.client().query("", recreate);
    // Create the shard group and the field, which the follower cannot do alone.
    write(&follower, "db=b&consistency=all", "m v=1 0");
    leader.stop();
    write(&follower, "db=b&consistency=one", &format!("m v=7 {}", 5 * MINUTE));
    // The follower forgets the late points that it has coordinated.
    follower.stop();
    restart_leader(&mut leader);
    follower.restart();
    wait_until("the late point's window is computed", || {
        run_query_at(&leader.client(), "cq", 240 * MINUTE);
        windows(&leader.client(), "n").contains(&(5, 7.0))
    });
}

#[test]
fn late_point_in_a_recreated_database_is_recomputed() {
    check_late_point_after("DROP DATABASE b; CREATE DATABASE b WITH REPLICATION 2 NAME rp");
}

#[test]
fn late_point_in_a_recreated_policy_is_recomputed() {
    check_late_point_after(
        "DROP RETENTION POLICY rp ON b; CREATE RETENTION POLICY rp ON b DURATION INF REPLICATION 2 DEFAULT",
    );
}

#[test]
fn late_point_on_a_node_that_the_leader_has_not_polled_yet_is_recomputed() {
    let leader = start("", "");
    let mut follower = start(&leader.bind_address, "");
    leader.client().query("", "CREATE DATABASE db WITH REPLICATION 1");
    create_sum(&leader.client(), "time(1m)");
    write_late_point(&leader, &follower, 0, 120);
    follower.stop();
    follower.restart();
    // Each window has its own series, so some of them are stored only on the follower.
    let points: String = (1..20).map(|minute| format!("m,id={minute} v=1 {}\n", minute * MINUTE)).collect();
    write(&follower, "db=db&consistency=all", &points);
    wait_until("all windows are computed", || {
        run_query_at(&leader.client(), "cq", 121 * MINUTE);
        windows(&leader.client(), "n").len() == 20
    });
}
