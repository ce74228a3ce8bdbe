//! Tests a restore into shards that have deletes, newer points or corrupt files.

use std::sync::atomic::{AtomicUsize, Ordering};

use crate::backups::backup::{stdout_of_success, tidemarkd};
use crate::clustering::cluster::{three_nodes, wait_for_three_voters};
use crate::support::points::{assert_points, execute, node_with, write};
use crate::support::repository::{Fault, Repository, find_files, path_str};
use crate::support::{Client, Node, proxy, wait_until};

const POINTS: &[&str] =
    &["m,host=a v=1 1", "m,host=a v=2 2", "m,host=b v=3 2", "m,host=b v=4 100", "n v=5 1"];

#[test]
fn restore_undoes_deletes_durably() {
    let (mut node, repository) = (node_with(POINTS), Repository::new());
    repository.snapshot(&node, "");
    let index = "SHOW SERIES; SHOW MEASUREMENTS; SHOW FIELD KEYS; SHOW TAG VALUES WITH KEY = host";
    let expected_index = execute(&node, index);
    for statement in [
        "DELETE FROM m WHERE time = 2h",
        "DROP SERIES WHERE host = 'b'",
        "DROP MEASUREMENT m",
        "DELETE FROM /.*/",
    ] {
        execute(&node, statement);
        repository.restore(&node, "").succeeds();
        assert_points(&node, "d", POINTS);
        assert_eq!(execute(&node, index), expected_index, "{statement}");
        // Replaying the WAL must not apply the delete to the restored points.
        node.kill();
        node.restart();
        assert_points(&node, "d", POINTS);
        assert_eq!(execute(&node, index), expected_index, "{statement}");
    }
}

#[test]
fn restore_into_a_killed_server_undoes_a_delete() {
    let (mut node, repository) = (node_with(POINTS), Repository::new());
    repository.snapshot(&node, "");
    execute(&node, "DROP MEASUREMENT m");
    node.kill();
    repository.restore_stopped(&node, "").succeeds();
    node.restart();
    assert_points(&node, "d", POINTS);
}

#[test]
fn existing_values_win_unless_replace_is_given() {
    let (mut node, repository) = (node_with(&["m a=1,b=1 1", "m a=1 2"]), Repository::new());
    repository.snapshot(&node, "");
    execute(&node, "DELETE FROM m WHERE time = 1h");
    write(&node, "d", &["m a=2,c=2 1", "m a=2 2", "m a=2 3"]);
    for (flags, expected) in [
        ("", ["m a=2,b=1,c=2 1", "m a=2 2", "m a=2 3"]),
        ("-replace -start 1970-01-01T02:00:00Z", ["m a=2,b=1,c=2 1", "m a=1 2", "m a=2 3"]),
        ("-replace", ["m a=1,b=1,c=2 1", "m a=1 2", "m a=2 3"]),
    ] {
        repository.restore(&node, flags).succeeds();
        assert_points(&node, "d", &expected);
        node.kill();
        node.restart();
        assert_points(&node, "d", &expected);
    }
    write(&node, "d", &["m a=3 2"]);
    assert_points(&node, "d", &["m a=1,b=1,c=2 1", "m a=3 2", "m a=2 3"]);
}

#[test]
fn restore_gives_every_replica_the_same_points() {
    let (mut nodes, repository) = (three_nodes(), Repository::new());
    let cases = [("kept", "", [1, 2, 2]), ("replaced", "-replace", [1, 1, 2])];
    // Twelve series are enough to reach every shard.
    let series = || (0..12).map(|host| format!("m,host={host}"));
    let write_hours = |database: &str, value: u64, hours: [u64; 2]| {
        let lines = series().flat_map(|key| hours.map(|hour| format!("{key} v={value} {hour}")));
        write(&nodes[0], database, &[&Vec::from_iter(lines).join("\n")]);
    };
    for (database, ..) in cases {
        execute(&nodes[0], &format!("CREATE DATABASE {database} WITH REPLICATION 3"));
        write_hours(database, 1, [1, 2]);
    }
    repository.snapshot(&nodes[1], "");
    for (database, flags, _) in cases {
        write_hours(database, 2, [2, 3]);
        let response = nodes[0].client().query(database, "DELETE FROM m WHERE time = 1h");
        assert!(!response.contains("error"), "{response}");
        repository.restore(&nodes[2], &format!("-db {database} {flags}")).succeeds();
    }
    // A query may read any replica, so check the files of each node.
    nodes.iter_mut().for_each(|node| node.kill());
    for (database, _, values) in cases {
        let points = || (1u64..).map(|hour| hour * 3_600_000_000_000).zip(values);
        let lines =
            series().flat_map(|key| points().map(move |(time, value)| format!("{key} v={value} {time}")));
        let mut expected = Vec::from_iter(lines);
        expected.sort();
        for (at, node) in nodes.iter().enumerate() {
            let export = stdout_of_success(&tidemarkd(node, &["inspect", "export", "-db", database]));
            let mut stored = Vec::from_iter(export.lines().filter(|line| line.starts_with("m,")));
            stored.sort_unstable();
            assert_eq!(stored, expected, "{database} on node {}", at + 1);
        }
    }
}

/// Restores `m v=1`, and runs `change` after the first of three owners has it.
fn restore_around(flags: &str, change: fn(&Client)) -> [Node; 3] {
    restore_with_changes(flags, [|_| {}, change, |_| {}])
}

/// Restores `m v=1`, and runs one of the `changes` before each owner installs it.
fn restore_with_changes(flags: &str, changes: [fn(&Client); 3]) -> [Node; 3] {
    let (nodes, repository) = (three_nodes(), Repository::new());
    execute(&nodes[0], "CREATE DATABASE d WITH REPLICATION 3");
    write(&nodes[0], "d", &["m v=1 0"]);
    repository.snapshot(&nodes[0], "");
    let (client, installs) = (nodes[0].client(), AtomicUsize::new(0));
    let address = proxy::start(client.address.to_string(), move |request| {
        if request.starts_with(b"POST /move/restore") {
            changes[installs.fetch_add(1, Ordering::Relaxed) % 3](&client);
        }
    });
    repository.run(&format!("restore -host {address} {flags}")).succeeds();
    nodes
}

fn assert_stored(mut nodes: [Node; 3], expected: &[&str]) {
    nodes.iter_mut().for_each(|node| node.kill());
    for node in &nodes {
        let export = stdout_of_success(&tidemarkd(node, &["inspect", "export", "-db", "d"]));
        assert_eq!(Vec::from_iter(export.lines().filter(|line| line.starts_with("m "))), expected);
    }
}

#[test]
fn delete_between_two_owners_applies_on_all_of_them() {
    for flags in ["", "-replace"] {
        let delete = |client: &Client| assert!(!client.query("d", "DELETE FROM m").contains("error"));
        assert_stored(restore_around(flags, delete), &[]);
    }
}

#[test]
fn drop_between_two_owners_frees_the_field_types() {
    for node in &restore_around("", |client| _ = client.query("d", "DROP MEASUREMENT m")) {
        assert_eq!(node.client().write("db=d&consistency=all", "m v=true 0").status, 204);
    }
}

#[test]
fn unrelated_delete_between_two_owners_leaves_the_field_types_on_all_of_them() {
    let drop_all = |client: &Client| _ = client.query("d", "DROP MEASUREMENT m");
    let delete_other = |client: &Client| _ = client.query("d", "DELETE FROM m WHERE host = 'other'");
    for stopped in 0..3 {
        let mut nodes = restore_with_changes("", [drop_all, delete_other, |_| {}]);
        wait_for_three_voters(&nodes);
        nodes[stopped].kill();
        let client = nodes[(stopped + 1) % 3].client();
        // Until another node has become the field type authority, a coordinator reads its own shards.
        wait_until("there is a leader", || !client.query("", "CREATE DATABASE e").contains("error"));
        wait_until("a new field is accepted", || client.write("db=d", "other v=1 1").status == 204);
        assert_eq!(client.write("db=d", "m v=true 1").status, 400, "without node {stopped}");
    }
}

#[test]
fn write_between_two_owners_wins_on_all_of_them() {
    let overwrite = |client: &Client| assert_eq!(client.write("db=d&consistency=all", "m v=2 0").status, 204);
    assert_stored(restore_around("-replace", overwrite), &["m v=2 0"]);
}

#[test]
fn restore_reaches_an_owner_that_is_added_while_it_runs() {
    let (mut nodes, repository) = (three_nodes(), Repository::new());
    execute(&nodes[0], "CREATE DATABASE d WITH REPLICATION 1");
    write(&nodes[0], "d", &["m v=1 1"]);
    repository.snapshot(&nodes[0], "");
    execute(&nodes[0], "DELETE FROM m");
    let (client, installs) = (nodes[0].client(), AtomicUsize::new(0));
    let address = proxy::start(client.address.to_string(), move |request| {
        if request.starts_with(b"POST /move/restore") && installs.fetch_add(1, Ordering::Relaxed) == 0 {
            client.query("d", "ALTER RETENTION POLICY autogen ON d REPLICATION 3");
            wait_until("the shards have three owners", || {
                let shards = client.query("d", "SHOW SHARDS");
                shards.matches("\"autogen\"").count() == shards.split('"').filter(is_three_owners).count()
            });
        }
    });
    repository.run(&format!("restore -host {address}")).succeeds();
    nodes.iter_mut().for_each(|node| node.kill());
    for node in &nodes {
        let export = stdout_of_success(&tidemarkd(node, &["inspect", "export", "-db", "d"]));
        assert!(export.contains("m v=1 "), "{export}");
    }
}

fn is_three_owners(text: &&str) -> bool {
    text.split(',').map(|id| id.parse::<u64>().is_ok()).eq([true; 3])
}

#[test]
fn one_bad_shard_does_not_stop_the_others() {
    let (node, repository) = (node_with(&["m v=1 1", "m v=2 100", "m v=3 300"]), Repository::new());
    repository.snapshot(&node, "");
    let path = repository.files("tsm").remove(1);
    Fault::FlipEarly.apply(&path);
    repository.restore(&node, "-newdb e").fails_with(path_str(&path)).prints("restored 2 of 3 shard groups");
    assert_points(&node, "e", &["m v=1 1", "m v=3 300"]);
    // Flipping the byte again repairs the file.
    Fault::FlipEarly.apply(&path);
    repository.restore(&node, "-newdb e").succeeds();
    assert_points(&node, "e", &["m v=1 1", "m v=2 100", "m v=3 300"]);
}

#[test]
fn restore_repairs_a_server_file_and_keeps_newer_points() {
    for fault in Fault::ALL {
        let (mut node, repository) = (node_with(&["m v=1 1", "m v=2 2"]), Repository::new());
        repository.snapshot(&node, "");
        let path = find_files(node.data_root(), "tsm").remove(0);
        write(&node, "d", &["m v=20 2", "m v=3 3"]);
        node.stop();
        fault.apply(&path);
        node.restart();
        let response = node.client().query("d", "SELECT v FROM m");
        assert!(response.contains("\"error\""), "{fault:?}: {response}");

        repository.restore(&node, "").succeeds().prints("is readable again");
        let expected = ["m v=1 1", "m v=20 2", "m v=3 3"];
        assert_points(&node, "d", &expected);
        node.kill();
        stdout_of_success(&tidemarkd(&node, &["inspect", "verify"]));
        node.restart();
        assert_points(&node, "d", &expected);
    }
}

#[test]
fn repair_takes_the_value_of_the_backup_only_if_the_backup_is_newer() {
    // The server has three files, and loses the last. Before a second repair, it loses the restored one.
    for (backup_after, repairs, expected) in [(0, 1, "m v=2 1"), (2, 2, "m v=3 1")] {
        let (mut node, repository, flushes) = (node_with(&[]), Repository::new(), Repository::new());
        for (at, line) in ["m v=1 1", "m v=2 1", "m v=3 1"].into_iter().enumerate() {
            write(&node, "d", &[line]);
            if at == backup_after { &repository } else { &flushes }.snapshot(&node, "");
        }
        for _ in 0..repairs {
            node.stop();
            let newest = find_files(node.data_root(), "tsm").into_iter().max().expect("no file");
            std::fs::remove_file(newest).expect("failed to remove the file");
            node.restart();
            repository.restore(&node, "").succeeds().prints("is readable again");
            assert_points(&node, "d", &[expected]);
        }
    }
}

#[test]
fn portable_restore_into_a_corrupt_shard_fails() {
    let (mut node, backup) = (node_with(&["m v=1 1"]), Repository::new());
    backup.backup(&node, "-portable").succeeds();
    node.stop();
    Fault::FlipEarly.apply(&find_files(node.data_root(), "tsm")[0]);
    node.restart();
    backup.restore(&node, "-portable").fails_with("shard 1 on the server");
}
