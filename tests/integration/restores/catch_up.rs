//! Tests how a server computes the windows that restored or imported continuous queries have missed.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tidemark_meta::codec::{decode_meta, encode_command};
use tidemark_meta::{Command, ExistingResults, RestoredQuery};

use crate::migration::import_metadata::{assert_shows, continuous_query};
use crate::migration::import_schema_changes::import;
use crate::migration::import_sources::{Format, create_source, metadata};
use crate::support::points::{execute, node_with, write};
use crate::support::repository::Repository;
use crate::support::{Node, free_port, wait_until};

const DISABLED: &str = "[engine]\ncores = 1\n[continuous_queries]\nenabled = false\n";
const SUM: &str = "SELECT sum(v) AS v INTO n FROM live GROUP BY time(1h), host";

/// Returns a backup with these names and statements of queries, and the hour in whose middle it was made. The
/// node has a point of two hosts in that hour and the four after it.
pub(super) fn old_backup(queries: &[(&str, &str)]) -> (Node, Repository, i64) {
    let (node, backup, mut metadata) = (node_with(&[]), Repository::new(), metadata());
    let hour = chrono::Utc::now().timestamp() / 3_600 - 10;
    for at in hour..hour + 5 {
        write(&node, "d", &[&format!("live,host=a v=1 {at}\nlive,host=b v=1 {at}")]);
    }
    let queries = queries.iter().map(|(name, select)| continuous_query(name, select));
    metadata.databases[0].continuous_queries.extend(queries);
    create_source(&backup.path, Format::Legacy, &metadata);
    let time = UNIX_EPOCH + Duration::from_secs(hour as u64 * 3_600 + 1_800);
    let file = std::fs::File::open(backup.path.join("meta.00"));
    file.and_then(|file| file.set_modified(time)).expect("failed to set the time");
    (node, backup, hour)
}

#[track_caller]
pub(super) fn assert_total(node: &Node, measurement: &str, total: i64) {
    assert_shows(node, &format!("SELECT sum(v) FROM {measurement}"), &format!(",{total}]]"));
}

#[test]
fn restore_keeps_existing_results_until_a_late_point_arrives() {
    // There are more windows than a query catches up on after an outage.
    let (node, backup, hour) = old_backup(&[("q", &SUM.replace("1h", "1s"))]);
    write(&node, "d", &[&format!("n,host=a v=100 {}", hour + 1)]);
    backup.restore(&node, "").succeeds();
    assert_total(&node, "d..n", 107);
    write(&node, "d", &[&format!("live,host=a v=2 {}", hour + 1)]);
    node.client().query_until("d", "SELECT sum(v) FROM n", ",9]]");
}

#[test]
fn partial_result_that_an_interrupted_restore_left_is_recomputed() {
    let (node, backup, hour) = old_backup(&[("q", SUM)]);
    write(&node, "d", &[&format!("n,host=a v=100 {hour}")]);
    backup.restore(&node, "").succeeds();
    assert_total(&node, "d..n", 10);
}

/// Writes the value 7 to `live`, and `result` to `n`, in a window of one second. Returns when that has ended.
fn write_next_second(node: &Node, result: Option<i64>) {
    let second = chrono::Utc::now().timestamp() + 1;
    let result = result.map_or(String::new(), |value| format!("\nn v={value} {second}"));
    assert_eq!(node.client().write("db=d&precision=s", &format!("live v=7 {second}{result}")).status, 204);
    wait_until("the window has ended", || chrono::Utc::now().timestamp() > second + 1);
}

#[test]
fn policy_that_was_backed_up_keeps_even_its_last_result() {
    let (node, repository) = (node_with(&[]), Repository::new());
    execute(&node, &continuous_query("q", &SUM.replace("1h", "1s")).query);
    repository.snapshot(&node, "");
    execute(&node, "DROP CONTINUOUS QUERY q ON d");
    write_next_second(&node, Some(100));
    repository.restore(&node, "").succeeds();
    assert_total(&node, "d..n", 100);
}

#[test]
fn query_resumes_from_the_snapshot_that_has_its_results() {
    let (source, repository) = (Node::start("[continuous_queries]\nenabled = false\n"), Repository::new());
    execute(&source, "CREATE DATABASE d; CREATE RETENTION POLICY sums ON d DURATION INF REPLICATION 1");
    execute(&source, &continuous_query("q", &SUM.replace("1h", "1s").replace("INTO n", "INTO sums.n")).query);
    repository.snapshot(&source, "");
    write_next_second(&source, None);
    repository.snapshot(&source, "-db d -rp autogen");
    let node = node_with(&[]);
    repository.restore(&node, "").succeeds();
    assert_total(&node, "d.sums.n", 7);
}

#[test]
fn finish_recomputes_the_windows_since_the_first_import() {
    let (node, backup, hour) = old_backup(&[("q", SUM)]);
    import(&backup, &node, "").succeeds();
    // InfluxDB kept running while the clients switched, and forwarded a partial result.
    write(&node, "d", &[&format!("n,host=a v=100 {}", hour + 1)]);
    let file = std::fs::File::open(backup.path.join("meta.00"));
    file.and_then(|file| file.set_modified(SystemTime::now())).expect("failed to set the time");
    for step in ["", "-finish -verify"] {
        import(&backup, &node, step).succeeds();
    }
    assert_total(&node, "d..n", 10);
}

#[test]
fn finish_keeps_the_results_whose_input_has_expired_in_the_source() {
    let (node, backup, hour) = old_backup(&[("q", SUM)]);
    import(&backup, &node, "").succeeds();
    write(&node, "d", &[&format!("n,host=a v=100 {}", hour + 1)]);
    let mut later = metadata();
    later.databases[0].policies[0].duration = 5 * 3_600 * 1_000_000_000;
    later.databases[0].continuous_queries.push(continuous_query("q", SUM));
    create_source(&backup.path, Format::Legacy, &later);
    import(&backup, &node, "-finish -verify").succeeds().prints("whose input has expired");
    assert_total(&node, "d..n", 100);
}

#[test]
fn released_tools_can_read_the_metadata_during_a_catch_up() {
    let (node, backup, _) = old_backup(&[("q", &SUM.replace("1h", "2h"))]);
    backup.restore(&node, "").succeeds();
    // The tools of release 0.1.2 send no level.
    let state = |path: &str| {
        let url = format!("http://{}/move/catalogue?format=4{path}", node.client().address);
        let output = std::process::Command::new("curl").args(["-s", "--noproxy", "*", &url]).output();
        let meta = decode_meta(&output.expect("failed to run curl").stdout).expect("invalid metadata");
        meta.continuous_query_runs[0].catch_up.is_some()
    };
    assert_eq!([state("&level=5"), state("")], [true, false]);
}

#[test]
fn finish_keeps_a_forwarded_result_whose_input_is_not_verified() {
    // The backup is older than the result, so comparing with it proves nothing about that window.
    for flags in ["-finish", "-finish -ignore-missing", "-finish -verify"] {
        let (node, backup, hour) = old_backup(&[("q", SUM)]);
        import(&backup, &node, "").succeeds();
        write(&node, "d", &[&format!("n,host=a v=100 {hour}")]);
        import(&backup, &node, flags).succeeds().prints("keep: the results of continuous query q");
        assert_total(&node, "d..n", 109);
    }
}

#[test]
fn finish_with_the_final_files_recomputes_despite_newer_points_in_the_target() {
    let (node, backup, hour) = old_backup(&[("q", SUM)]);
    import(&backup, &node, "").succeeds();
    write(&node, "d", &[&format!("n,host=a v=100 {hour}"), &format!("n other=1 {}", hour + 1_000)]);
    let file = std::fs::File::open(backup.path.join("meta.00"));
    file.and_then(|file| file.set_modified(SystemTime::now())).expect("failed to set the time");
    import(&backup, &node, "-finish -verify").succeeds();
    assert_total(&node, "d..n", 10);
}

#[test]
fn finish_needs_a_flag_for_the_result_of_an_open_window() {
    for (flags, total) in [("-finish -verify", 10), ("-finish -ignore-missing", 109)] {
        let (node, backup, hour) = old_backup(&[("q", SUM)]);
        import(&backup, &node, "").succeeds();
        write(&node, "d", &[&format!("n,host=a v=100 {}", hour + 4)]);
        let (mut later, mut query) = (metadata(), continuous_query("q", SUM));
        query.query = query.query.replace(" BEGIN", " RESAMPLE EVERY 10m BEGIN");
        later.databases[0].continuous_queries.push(query);
        create_source(&backup.path, Format::Legacy, &later);
        import(&backup, &node, "-finish").fails_with("computes open windows");
        import(&backup, &node, flags).succeeds();
        assert_total(&node, "d..n", total);
    }
}

#[test]
fn window_with_partly_expired_input_is_not_computed() {
    let (node, backup, hour) =
        old_backup(&[("q", "SELECT sum(v) AS v INTO n FROM short.m GROUP BY time(1h)")]);
    // The retention period starts in the middle of the third hour.
    let seconds = chrono::Utc::now().timestamp() - (hour + 2) * 3_600 - 1_800;
    execute(&node, "CREATE RETENTION POLICY short ON d DURATION INF REPLICATION 1 SHARD DURATION 1h");
    execute(&node, "SELECT v INTO short.m FROM live GROUP BY *");
    execute(&node, &format!("ALTER RETENTION POLICY short ON d DURATION {seconds}s"));
    backup.restore(&node, "").succeeds();
    assert_total(&node, "d..n", 4);
}

#[test]
fn stopped_server_computes_the_windows_when_it_starts() {
    let (mut node, backup, hour) = old_backup(&[("q", SUM)]);
    write(&node, "d", &[&format!("n,host=a v=100 {}", hour + 1)]);
    node.stop();
    backup.restore_stopped(&node, "").succeeds();
    node.restart();
    node.client().query_until("d", "SELECT sum(v) FROM n", ",109]]");
}

#[test]
fn windows_stay_pending_until_continuous_queries_are_enabled() {
    for is_import in [false, true] {
        let (mut node, backup, _) = old_backup(&[("q", SUM)]);
        node.stop();
        let enabled = std::mem::replace(&mut node.configuration, DISABLED.to_owned());
        node.restart();
        let run = match is_import {
            true => {
                import(&backup, &node, "").succeeds();
                import(&backup, &node, "-finish")
            }
            false => backup.restore(&node, ""),
        };
        run.succeeds().prints("the missed windows of 1 queries stay pending");
        node.stop();
        node.configuration = enabled;
        node.restart();
        node.client().query_until("d", "SELECT sum(v) FROM n", ",10]]");
    }
}

#[test]
fn setting_of_the_leader_decides_whether_windows_stay_pending() {
    let (_source, backup, _) = old_backup(&[("q", SUM)]);
    let member = |join: &str, configuration| {
        Node::start_member_at("127.0.0.1", free_port(), join, configuration, |_| {})
    };
    // The first of two nodes is the only voter.
    let leader = member("", DISABLED);
    let follower = member(&leader.bind_address, "[engine]\ncores = 1");
    backup.restore(&follower, "").succeeds().prints("stay pending");
}

#[test]
fn restored_query_that_never_ran_computes_the_windows_since_the_backup() {
    let (source, repository) = (Node::start("[continuous_queries]\nenabled = false\n"), Repository::new());
    execute(&source, "CREATE DATABASE d");
    execute(&source, &continuous_query("q", &SUM.replace("1h", "1s")).query);
    repository.snapshot(&source, "");
    let node = node_with(&[]);
    write_next_second(&node, None);
    repository.restore(&node, "").succeeds();
    assert_total(&node, "d..n", 7);
}

#[test]
fn server_refuses_an_invalid_query() {
    let node = node_with(&[]);
    let limited = "SELECT sum(v) AS v INTO n FROM m GROUP BY time(1h) HAVING v > 1 LIMIT 1";
    for (text, expected) in [
        ("DROP DATABASE d".to_owned(), "does not create"),
        (continuous_query("other", SUM).query, "does not create"),
        (continuous_query("q", limited).query, "cannot combine a limit"),
    ] {
        let queries = vec![RestoredQuery::new("d", "q", text, None, ExistingResults::Keep)];
        let command = encode_command(&Command::RestoreContinuousQueries { queries, now: 0 });
        let reply = node.client().request("POST", "/move/catalogue", &[], &command);
        assert!(reply.status == 400 && reply.body.contains(expected), "{}", reply.body);
    }
}

#[test]
fn finish_notes_a_source_without_continuous_queries() {
    let (node, backup, _) = old_backup(&[]);
    import(&backup, &node, "").succeeds();
    import(&backup, &node, "-finish").succeeds().prints("the source has no continuous queries");
}
