//! Tests the tools on a machine whose clock is wrong by a year.

use std::process::Command;
use std::sync::Once;
use std::time::UNIX_EPOCH;

use crate::support::clock::Clock;
use crate::support::points::{QUIET, execute, points, write};
use crate::support::repository::{Repository, Run};
use crate::support::{Node, proxy};

/// Runs a command with a clock that is `days` ahead.
fn run_ahead(days: i32, repository: &Repository, arguments: &str) -> Run {
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/integration/support/wrong_clock.c");
    let (shim, offset) = (repository.sibling("wrong_clock.so"), format!("-DOFFSET_DAYS={days}"));
    Run::of(Command::new("cc").args(["-shared", "-fPIC", &offset, source, "-o"]).arg(&shim)).succeeds();
    Run::of(repository.command(arguments).env("LD_PRELOAD", shim))
}

/// Returns a node with a point of this hour that expires in a month, and its address.
fn node_with_recent_point() -> (Node, String) {
    let node = Node::start(QUIET);
    execute(&node, "CREATE DATABASE d WITH DURATION 30d");
    let hour = UNIX_EPOCH.elapsed().expect("invalid time").as_secs() / 3_600;
    write(&node, "d", &[&format!("m v=1 {hour}")]);
    let host = node.client().address;
    (node, host)
}

#[test]
fn restore_skips_only_what_has_expired_on_the_server() {
    let (node, host) = node_with_recent_point();
    for (format, copy) in [("", "e"), ("-portable", "f")] {
        let repository = Repository::new();
        repository.backup(&node, format).succeeds();
        let restore = format!("restore -host {host} -skip-expired -db d -newdb {copy}");
        run_ahead(365, &repository, &restore).succeeds();
        assert_eq!(points(&node, copy), points(&node, "d"), "{format}");
    }
}

#[test]
fn restore_skips_nothing_by_the_wrong_clock_of_a_stopped_server() {
    for format in ["", "-portable"] {
        let ((mut node, _), repository, clock) = (node_with_recent_point(), Repository::new(), Clock::new());
        repository.backup(&node, format).succeeds();
        node.stop();
        clock.set_ahead(365 * 86_400);
        let mut restore = repository.restore_stopped_command(&node, "-skip-expired -db d -newdb e");
        clock.preload()(&mut restore);
        Run::of(&mut restore).succeeds();
        node.restart();
        assert_eq!(points(&node, "e"), points(&node, "d"), "{format}");
    }
}

#[test]
fn restore_fails_if_it_skips_everything_by_the_clock_of_a_new_server() {
    let ((source, _), clock) = (node_with_recent_point(), Clock::new());
    clock.set_ahead(365 * 86_400);
    let target = Node::start_prepared(QUIET, clock.preload());
    for format in ["", "-portable"] {
        let repository = Repository::new();
        repository.backup(&source, format).succeeds();
        for flag in ["", "-dry-run"] {
            let restore = format!("restore -host {} -skip-expired {flag}", target.client().address);
            run_ahead(365, &repository, &restore).fails_with("correct the clock");
        }
    }
    assert!(execute(&target, "SHOW DATABASES").contains(r#""d""#));
}

#[test]
fn later_backup_is_the_newer_one() {
    let (node, host) = node_with_recent_point();
    for (format, database) in [("-portable", "e"), ("", "f")] {
        let repository = Repository::new();
        run_ahead(365, &repository, &format!("backup -host {host} {format}"))
            .succeeds()
            .prints("clock shows");
        execute(&node, &format!("CREATE DATABASE {database}"));
        write(&node, database, &["m v=1 1"]);
        run_ahead(-365, &repository, &format!("backup -host {host} {format}"))
            .succeeds()
            .prints("clock shows");
        execute(&node, &format!("DROP DATABASE {database}"));
        repository.restore(&node, "").succeeds();
        assert_eq!(points(&node, database), ["m v=1 1"], "{format}");
        if format.is_empty() {
            repository.run("backup prune -keep-daily 1").succeeds().prints("removed 1 snapshots");
        }
    }
}

#[test]
fn drop_during_a_backup_is_not_taken_for_expiry() {
    let (node, host) = node_with_recent_point();
    let (client, once) = (node.client(), Once::new());
    let address = proxy::start(host, move |request| {
        if request.starts_with(b"GET /move/files?") {
            once.call_once(|| _ = client.query("d", "DROP SHARD 1"));
        }
    });
    run_ahead(365, &Repository::new(), &format!("backup -skip-errors -host {address}"))
        .fails_with("it was dropped during the backup");
}

#[test]
fn import_is_not_finished_before_its_data() {
    let ((source, _), target, repository) = (node_with_recent_point(), Node::start(QUIET), Repository::new());
    let select = "SELECT max(v) INTO n FROM m GROUP BY time(1h)";
    execute(&source, &format!("CREATE CONTINUOUS QUERY q ON d RESAMPLE FOR 3h BEGIN {select} END"));
    repository.backup(&source, "-portable").succeeds();
    execute(&target, "CREATE DATABASE d WITH DURATION 30d");
    let finish = format!("import-influxdb -finish -work work -host {}", target.client().address);
    run_ahead(365, &repository, &finish).fails_with("no complete import");
}
