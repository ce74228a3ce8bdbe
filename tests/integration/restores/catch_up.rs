//! Tests how imports and restores compute the windows that continuous queries have missed.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::time::{Duration, UNIX_EPOCH};

use tidemark_tools::tsm1::meta::ContinuousQuery;

use crate::migration::import_metadata::{assert_shows, continuous_query};
use crate::migration::import_sources::{Format, create_source, metadata};
use crate::support::points::{execute, node_with, write};
use crate::support::repository::{Repository, Run, find_files};
use crate::support::{Node, proxy, wait_until};

/// Returns a query that shares its target column with those of other hosts.
fn sum_of(host: &str, interval: &str) -> String {
    format!("SELECT sum(v) AS v INTO n FROM live WHERE host = '{host}' GROUP BY time({interval}), host")
}

/// Returns a backup with an hourly query for each of two hosts, and the hour in whose middle it was made. The
/// node has a point of each host in that hour and the four after it.
fn old_backup() -> (Node, Repository, i64) {
    old_backup_with(|_| {})
}

fn old_backup_with(edit: impl FnOnce(&mut Vec<ContinuousQuery>)) -> (Node, Repository, i64) {
    let (node, backup, mut metadata) = (node_with(&[]), Repository::new(), metadata());
    let hour = chrono::Utc::now().timestamp() / 3_600 - 10;
    for host in ["a", "b"] {
        metadata.databases[0].continuous_queries.push(continuous_query(host, &sum_of(host, "1h")));
        (hour..hour + 5).for_each(|at| write(&node, "d", &[&format!("live,host={host} v=1 {at}")]));
    }
    edit(&mut metadata.databases[0].continuous_queries);
    create_source(&backup.path, Format::Legacy, &metadata);
    let time = UNIX_EPOCH + Duration::from_secs(hour as u64 * 3_600 + 1_800);
    let file = std::fs::File::open(backup.path.join("meta.00"));
    file.and_then(|file| file.set_modified(time)).expect("failed to set the time");
    (node, backup, hour)
}

fn import(backup: &Repository, node: &Node, flags: &str) -> Run {
    backup.run(&format!("import-influxdb -host {} {flags}", node.client().address))
}

/// Kills a command after this many statements with `INTO`, which include those that create queries.
fn kill_after(statements: usize, backup: &Repository, node: &Node, arguments: &str) {
    let ((reached, has_reached), seen) = (mpsc::channel(), AtomicUsize::new(0));
    let address = proxy::start(node.client().address, move |request| {
        if request.windows(4).any(|word| word == b"INTO")
            && seen.fetch_add(1, Ordering::Relaxed) == statements
        {
            reached.send(()).expect("the test has ended");
            loop {
                std::thread::park();
            }
        }
    });
    let _process = backup.spawn(&format!("{arguments} -host {address}"));
    has_reached.recv_timeout(Duration::from_secs(60)).expect("the command sent too few statements");
}

#[track_caller]
fn assert_total(node: &Node, total: i64) {
    assert_shows(node, "SELECT sum(v) FROM d.autogen.n", &format!(",{total}]]"));
}

#[test]
fn finish_keeps_the_final_result_of_the_window_that_was_open_at_the_backup() {
    let (node, backup, hour) = old_backup();
    import(&backup, &node, "").succeeds();
    write(&node, "d", &[&format!("n,host=a v=100 {hour}")]);
    let run = import(&backup, &node, "-finish").succeeds();
    assert_total(&node, 108);
    run.prints("does not compute the windows");
    import(&backup, &node, "").succeeds().prints("already run");
}

#[test]
fn rerun_completes_a_catch_up_that_was_killed_before_any_statement() {
    for arguments in ["import-influxdb -finish", "restore"] {
        for statements in 0..4 {
            let (node, backup, _) = old_backup();
            import(&backup, &node, "").succeeds();
            kill_after(statements, &backup, &node, arguments);
            let run = backup.run(&format!("{arguments} -host {}", node.client().address)).succeeds();
            assert_total(&node, 10);
            assert!(!run.text.contains("does not compute"), "{}", run.text);
        }
    }
}

#[test]
fn rerun_completes_the_catch_up_of_a_killed_restore_from_a_repository() {
    let (node, repository) = (node_with(&[]), Repository::new());
    let write_at = |second: i64| {
        let lines = format!("live,host=a v=1 {second}\nlive,host=b v=1 {second}");
        assert_eq!(node.client().write("db=d&precision=s", &lines).status, 204);
    };
    for host in ["a", "b"] {
        execute(&node, &continuous_query(host, &sum_of(host, "1s")).query);
    }
    write_at(chrono::Utc::now().timestamp() + 1);
    wait_until("the queries have run", || node.client().query("d", "SELECT sum(v) FROM n").contains(",2]]"));
    repository.snapshot(&node, "");
    execute(&node, "DROP DATABASE d; CREATE DATABASE d");
    let second = chrono::Utc::now().timestamp() + 1;
    write_at(second);
    wait_until("the window is out of range", || chrono::Utc::now().timestamp() > second + 2);
    kill_after(1, &repository, &node, "restore");
    repository.restore(&node, "").succeeds();
    assert_total(&node, 4);
}

#[test]
fn rerun_starts_over_if_the_results_were_dropped() {
    let (node, backup, hour) = old_backup();
    write(&node, "d", &[&format!("n v=100 {}", hour - 5)]);
    kill_after(2, &backup, &node, "restore");
    execute(&node, &format!("DELETE FROM n WHERE time >= {hour}h"));
    backup.restore(&node, "").succeeds();
    assert_total(&node, 110);
}

#[test]
fn rerun_for_a_failed_query_keeps_the_results_of_the_others() {
    let other = continuous_query("other", "SELECT sum(v) INTO x FROM text GROUP BY time(1h)");
    let (node, backup, hour) = old_backup_with(|queries| queries.push(other));
    write(&node, "d", &[&format!("text v=\"text\" {hour}")]);
    backup.restore(&node, "").fails_with("failed to compute the windows");
    write(&node, "d", &[&format!("n,host=a v=100 {hour}")]);
    execute(&node, "DROP MEASUREMENT text");
    backup.restore(&node, "").succeeds();
    assert_total(&node, 109);
}

#[test]
fn restore_fails_until_the_windows_are_computed() {
    let (node, backup, hour) = old_backup();
    execute(&node, "DROP MEASUREMENT live");
    write(&node, "d", &[&format!("live,host=a v=\"text\" {hour}")]);
    for _ in 0..2 {
        backup.restore(&node, "").fails_with("failed to compute the windows");
    }
    execute(&node, "DROP MEASUREMENT live");
    write(&node, "d", &[&format!("live,host=a v=7 {hour}")]);
    backup.restore(&node, "").succeeds();
    assert_total(&node, 7);
}

/// Returns an empty node, a backup with an hourly query and one shard group, and the hour of its points.
fn recent_backup() -> (Node, Repository, i64) {
    let hour = chrono::Utc::now().timestamp() / 3_600;
    let lines = ["live,host=a v=1", r#"live,it's=a\ "b",v=é v=1"#, "live,tIME=x v=1", "unused v=1"];
    let (node, backup) = (node_with(&[]), Repository::new());
    lines.iter().for_each(|line| write(&node, "d", &[&format!("{line} {hour}")]));
    execute(&node, &continuous_query("hourly", &sum_of("a", "1h")).query);
    backup.backup(&node, "-portable").succeeds();
    execute(&node, "DROP DATABASE d");
    (node, backup, hour)
}

#[test]
fn finish_is_refused_before_the_data_import() {
    let (node, backup, hour) = recent_backup();
    for way_out in [&["-work other", "-meta-only", "-finish"][..], &["-finish -ignore-missing"]] {
        import(&backup, &node, "-finish").fails_with("has not been imported");
        import(&backup, &node, "-meta-only").succeeds();
        // A forwarded write creates the only shard group, with a series that resembles the source's.
        write(&node, "d", &[&format!("live,host=a,rack=1 v=1 {hour}")]);
        import(&backup, &node, "-finish").fails_with(r#"field "v" of "live,host=a""#);
        assert!(!execute(&node, "SHOW CONTINUOUS QUERIES").contains("hourly"));
        way_out.iter().for_each(|flags| _ = import(&backup, &node, flags).succeeds());
        assert_shows(&node, "SHOW CONTINUOUS QUERIES", "hourly");
        assert!(!backup.sibling("tidemark-move-in").exists());
        execute(&node, "DROP DATABASE d");
    }
}

#[test]
fn finish_accepts_the_deletion_of_points_that_no_query_needs() {
    let (node, backup, _) = recent_backup();
    import(&backup, &node, "").succeeds();
    execute(&node, "DROP MEASUREMENT unused");
    import(&backup, &node, "-finish").succeeds();
    assert_shows(&node, "SHOW CONTINUOUS QUERIES", "hourly");
}

#[test]
fn finish_is_refused_if_only_an_earlier_backup_was_imported() {
    let (node, trial, hour) = recent_backup();
    import(&trial, &node, "").succeeds();
    import(&trial, &node, "-finish").succeeds();
    let write_at = |second: i64| {
        let line = format!("live,host=a v=1 {}", hour * 3_600 + second);
        assert_eq!(node.client().write("db=d&precision=s", &line).status, 204);
    };
    write_at(2);
    let backup = Repository::new();
    backup.backup(&node, "-portable").succeeds();
    execute(&node, "DROP DATABASE d");
    import(&trial, &node, "").succeeds();
    // The node has as many points as the backup, but not the same ones.
    write_at(1);
    import(&backup, &node, "-finish").fails_with("has not been imported");
}

#[test]
fn finish_is_refused_if_a_needed_archive_is_missing() {
    let (node, backup, _) = recent_backup();
    import(&backup, &node, "-meta-only").succeeds();
    for archive in find_files(&backup.path, "gz") {
        std::fs::remove_file(archive).expect("failed to delete the archive");
    }
    import(&backup, &node, "-finish").fails_with("failed to check").prints(".tar.gz");
}

#[test]
fn restored_query_that_never_ran_computes_the_windows_since_the_backup() {
    let (source, repository) = (Node::start("[continuous_queries]\nenabled = false\n"), Repository::new());
    execute(&source, "CREATE DATABASE d");
    execute(&source, &continuous_query("a", &sum_of("a", "1s")).query);
    repository.snapshot(&source, "");
    let (node, second) = (node_with(&[]), chrono::Utc::now().timestamp());
    assert_eq!(node.client().write("db=d&precision=s", &format!("live,host=a v=7 {second}")).status, 204);
    wait_until("the window is out of range", || chrono::Utc::now().timestamp() > second + 2);
    repository.restore(&node, "").succeeds();
    assert_total(&node, 7);
}

#[test]
fn finish_recomputes_a_forwarded_result_that_may_be_partial() {
    let (node, backup, hour) = old_backup_with(|queries| {
        queries[0].query = queries[0].query.replace(" BEGIN", " RESAMPLE EVERY 10m BEGIN");
    });
    import(&backup, &node, "").succeeds();
    write(&node, "d", &[&format!("n,host=a v=100 {}", hour + 3), &format!("n,host=a v=0.5 {}", hour + 4)]);
    import(&backup, &node, "-finish").succeeds();
    assert_total(&node, 101);
}

#[test]
fn finish_finds_more_points_than_the_row_limit() {
    let ((_, backup, hour), node) = (recent_backup(), Node::start("max-row-limit = 1\n"));
    import(&backup, &node, "").succeeds();
    let line = format!("live,host=a v=1 {}", hour * 3_600 + 1);
    assert_eq!(node.client().write("db=d&precision=s", &line).status, 204);
    let query = continuous_query("hourly", &sum_of("a", "1h")).query;
    execute(&node, &query);
    let later = Repository::new();
    later.backup(&node, "-portable").succeeds();
    execute(&node, "DROP CONTINUOUS QUERY hourly ON d");
    import(&later, &node, "-finish").succeeds();
}

#[test]
fn finish_notes_a_source_without_continuous_queries() {
    let (node, backup, _) = old_backup_with(Vec::clear);
    import(&backup, &node, "").succeeds();
    import(&backup, &node, "-finish").succeeds().prints("the source has no continuous queries");
}
