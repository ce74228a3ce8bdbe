//! Startup with lost or mixed-up directories. Each test follows the steps that the refusal names.

use std::collections::BTreeSet;
use std::fs;

use serde_json::Value;

use crate::backups::backup::tidemarkd;
use crate::clustering::cluster::{three_nodes, wait_for_three_voters};
use crate::support::repository::Repository;
use crate::support::{Node, free_port, wait_until};
use crate::tools::foreign_files::node_with_point;

const ALL: [&str; 3] = ["meta", "data", "wal"];

/// Starts the stopped node, and checks that it exits with an error that contains `expected`.
fn assert_refuses(node: &mut Node, expected: &str) {
    let start = node.log().len();
    node.spawn();
    wait_until("the node starts or fails", || {
        [expected, "tidemarkd is ready"].iter().any(|text| node.log()[start..].contains(text))
    });
    assert!(node.log()[start..].contains(expected), "the node started");
    node.wait();
}

/// Moves the directories to a new place, and returns that place.
fn move_aside(node: &Node, names: &[&str]) -> tempfile::TempDir {
    let aside = tempfile::tempdir_in(node.data_root()).expect("failed to create a temporary directory");
    for name in names {
        fs::rename(node.data_root().join(name), aside.path().join(name)).expect("failed to move a directory");
    }
    aside
}

/// Replaces the node's directories with those that were moved aside.
fn move_in(node: &Node, aside: &tempfile::TempDir, names: &[&str]) {
    for name in names {
        let target = node.data_root().join(name);
        let _ = fs::remove_dir_all(&target);
        fs::rename(aside.path().join(name), target).expect("failed to move a directory");
    }
}

fn copy_directories(node: &Node, target: &std::path::Path) {
    let sources = ALL.map(|name| node.data_root().join(name));
    let copied = std::process::Command::new("cp").arg("-a").args(sources).arg(target).status();
    assert!(copied.is_ok_and(|status| status.success()));
}

fn has_point(node: &Node) -> bool {
    node.client().query("d", "SELECT v FROM m").contains("[[1,1]]")
}

fn cluster_with_point() -> [Node; 3] {
    let nodes = three_nodes();
    wait_for_three_voters(&nodes);
    nodes[0].client().query("", "CREATE DATABASE d WITH REPLICATION 3");
    assert_eq!(nodes[0].client().write("db=d&consistency=all", "m v=1 1").status, 204);
    nodes
}

/// Returns the rows of the statement's first series, and the position of a column.
fn rows(node: &Node, statement: &str, column: &str) -> (Vec<Value>, usize) {
    let reply: Value = serde_json::from_str(&node.client().query("", statement)).expect("invalid JSON");
    let list = |key: &str| reply["results"][0]["series"][0][key].as_array().cloned().unwrap_or_default();
    (list("values"), list("columns").iter().position(|name| name == column).expect("no such column"))
}

fn node_id(node: &Node) -> u64 {
    let (rows, at) = rows(node, "SHOW SERVERS", "tcp_addr");
    let row = rows.iter().find(|row| row[at] == node.bind_address);
    row.and_then(|row| row[0].as_u64()).expect("the node is not listed")
}

fn drop_server(peer: &Node, id: u64) {
    wait_until("the node is removed", || {
        let reply = peer.client().request("POST", &format!("/query?q=DROP+SERVER+{id}"), &[], b"");
        reply.status == 200 && !reply.body.contains("error")
    });
}

#[test]
fn standalone_server_refuses_until_its_directories_are_back() {
    let mut node = node_with_point();
    let cases: [(&[&str], &str); 6] = [
        (&["meta"], "meta.dir has no metadata"),
        (&["data"], "data.dir has none"),
        (&["wal"], "is its disk mounted?"),
        (&["meta", "data"], "found a WAL, but no metadata or data"),
        (&["meta", "wal"], "meta.dir has no metadata"),
        (&["data", "wal"], "data.dir has none"),
    ];
    for (lost, expected) in cases {
        node.kill();
        let aside = move_aside(&node, lost);
        // A refusal must not change the outcome of the next attempt.
        assert_refuses(&mut node, expected);
        assert_refuses(&mut node, expected);
        move_in(&node, &aside, lost);
        node.restart();
        assert!(has_point(&node), "{lost:?}");
    }
}

#[test]
fn standalone_server_can_accept_the_loss_of_its_wal() {
    let mut node = node_with_point();
    node.stop();
    move_aside(&node, &["wal"]);
    assert_refuses(&mut node, "create a directory named 0");
    fs::create_dir(node.data_root().join("wal/0")).expect("failed to create the directory");
    node.restart();
    assert!(has_point(&node));
    acknowledge_loss(&node, "lost WAL");
}

#[test]
fn standalone_server_reports_a_corrupt_wal() {
    let mut node = Node::start("[engine]\ncores = 1");
    node.client().query("", "CREATE DATABASE d");
    for line in ["needle v=1 1", "m v=1 2", "m v=1 3"] {
        assert_eq!(node.client().write("db=d", line).status, 204);
    }
    node.kill();
    for segment in fs::read_dir(node.data_root().join("wal/0")).expect("failed to list the WAL").flatten() {
        let mut bytes = fs::read(segment.path()).expect("failed to read the segment");
        if let Some(at) = bytes.windows(6).position(|window| window == b"needle") {
            bytes[at] ^= 1;
            fs::write(segment.path(), bytes).expect("failed to write the segment");
        }
    }
    node.restart();
    acknowledge_loss(&node, "corrupt WAL");
}

#[test]
fn directories_of_another_server_are_refused() {
    let (mut node, mut other) = (node_with_point(), node_with_point());
    node.kill();
    other.kill();
    for (name, expected) in [("meta", "belong to different nodes"), ("wal", "belongs to another node")] {
        let own = move_aside(&node, &[name]);
        move_in(&node, &move_aside(&other, &[name]), &[name]);
        assert_refuses(&mut node, expected);
        move_in(&node, &own, &[name]);
    }
    node.restart();
    assert!(has_point(&node));
}

#[test]
fn member_without_metadata_recovers_with_join() {
    let [mut first, second, _third] = cluster_with_point();
    let id = node_id(&first);
    first.stop();
    move_aside(&first, &["meta"]);
    assert_refuses(&mut first, "start a cluster node with -join");
    first.join_at(&second.bind_address);
    first.restart();
    wait_until("the node has the point", || has_point(&first));
    assert_eq!((node_id(&first), rows(&first, "SHOW SERVERS", "id").0.len()), (id, 3));
}

/// Waits until `SHOW LOSS` lists exactly this cause, and acknowledges it.
fn acknowledge_loss(node: &Node, expected: &str) {
    wait_until(expected, || !rows(node, "SHOW LOSS", "cause").0.is_empty());
    let (reports, cause) = rows(node, "SHOW LOSS", "cause");
    // A second report lists the shards for which the node may have had hints.
    let is_expected = |row: &serde_json::Value| row[cause] == expected || row[cause] == "dropped hints";
    assert!(reports[0][cause] == expected, "{reports:?}");
    assert!(reports.iter().all(|row| is_expected(row) && row[1] == "d"), "{reports:?}");
    let ids: BTreeSet<_> = reports.iter().map(|row| row[0].to_string()).collect();
    let (metrics, count) =
        (node.client().request("GET", "/metrics", &[], b"").body, format!(" {}", ids.len()));
    assert!(metrics.lines().any(|line| line.starts_with("tidemark_loss_reports{") && line.ends_with(&count)));
    for id in ids {
        // The statement fails while a wiped node is still copying its shards.
        wait_until("the report is acknowledged", || {
            let reply = node.client().request("POST", &format!("/query?q=DROP+LOSS+{id}"), &[], b"");
            reply.status == 200 && !reply.body.contains("error")
        });
    }
    assert!(rows(node, "SHOW LOSS", "cause").0.is_empty());
}

fn wait_for_three_replicas(node: &Node) {
    wait_until("the shard has three replicas again", || {
        let (rows, current) = rows(node, "SHOW REPLICATION", "current");
        !rows.is_empty() && rows.iter().all(|row| row[current] == 3)
    });
}

/// Restarts a member, and waits until its directories name the new process.
fn restart_and_register(node: &mut Node) {
    let marks = |node: &Node| {
        let entries = fs::read_dir(node.data_root().join("wal")).into_iter().flatten().flatten();
        let labels =
            entries.filter(|entry| entry.file_name().to_string_lossy().starts_with("tidemark-node-"));
        let marks = labels.flat_map(|label| fs::read_dir(label.path()).into_iter().flatten().flatten());
        marks.map(|mark| mark.file_name()).collect::<Vec<_>>()
    };
    let before = marks(node);
    node.restart();
    wait_until("the process is registered", || matches!(&marks(node)[..], [mark] if !before.contains(mark)));
    // The data directory forgets the earlier processes only after the WAL has been marked.
    let modified = |entry: fs::DirEntry| entry.metadata().and_then(|metadata| metadata.modified()).ok();
    let list = |name: &str| fs::read_dir(node.data_root().join(name)).into_iter().flatten().flatten();
    let is_label = |entry: &fs::DirEntry| entry.file_name().to_string_lossy().starts_with("tidemark-node-");
    wait_until("the data directory names only this process", || {
        list("data/incarnations").map(modified).min() >= list("wal").find(is_label).map(modified)
    });
}

#[test]
fn removed_member_is_reported_and_replaced() {
    let [mut first, mut second, mut third] = cluster_with_point();
    let id = node_id(&third);
    third.kill();
    drop_server(&first, id);
    acknowledge_loss(&first, "removed node");
    move_aside(&third, &ALL);
    third.restart();
    wait_for_three_replicas(&third);
    first.kill();
    second.kill();
    wait_until("the new node serves the point by itself", || has_point(&third));
}

#[test]
fn dead_member_is_removed_after_its_only_replicas_are_dropped() {
    let [first, _second, mut third] = three_nodes();
    wait_for_three_voters([&first]);
    first.client().query("", "CREATE DATABASE d WITH REPLICATION 1");
    assert_eq!(first.client().write("db=d", "m v=1 1").status, 204);
    let id = node_id(&third);
    third.kill();
    wait_until("the node is removed", || {
        let (shards, owners) = rows(&first, "SHOW SHARDS", "owners");
        for shard in shards.iter().filter(|shard| shard[owners].as_str() == Some(&id.to_string())) {
            first.client().request("POST", &format!("/query?q=DROP+SHARD+{}", shard[0]), &[], b"");
        }
        !first
            .client()
            .request("POST", &format!("/query?q=DROP+SERVER+{id}"), &[], b"")
            .body
            .contains("error")
    });
}

#[test]
fn member_without_data_copies_its_shards_and_its_old_disk_is_a_rollback() {
    let [first, _second, mut third] = cluster_with_point();
    let id = node_id(&third);
    third.kill();
    let old_disk = move_aside(&third, &["data", "wal"]);
    third.restart();
    assert!(node_id(&third) == id && has_point(&third));
    acknowledge_loss(&first, "lost data directory");
    wait_for_three_replicas(&third);
    third.kill();
    move_in(&third, &old_disk, &["data", "wal"]);
    third.restart();
    acknowledge_loss(&first, "rolled-back directory");
}

#[test]
fn lost_wal_is_reported_even_if_the_node_crashes_before_it_has_a_quorum() {
    let mut nodes = cluster_with_point();
    nodes.iter_mut().for_each(Node::kill);
    let [first, _, third] = &mut nodes;
    move_aside(third, &["wal"]);
    third.restart();
    third.kill();
    first.restart();
    third.restart();
    acknowledge_loss(first, "lost WAL");
}

#[test]
fn member_with_an_only_replica_refuses_until_the_loss_is_accepted() {
    let [first, _second, mut third] = three_nodes();
    first.client().query("", "CREATE DATABASE d WITH REPLICATION 1");
    assert_eq!(first.client().write("db=d", "m v=1 1").status, 204);
    third.kill();
    move_aside(&third, &["wal"]);
    assert_refuses(&mut third, "create a directory named 0");
    move_aside(&third, &["data"]);
    assert_refuses(&mut third, "create a directory named accept-data-loss");
    let consent = third.data_root().join("data/accept-data-loss");
    fs::create_dir(&consent).expect("failed to create the directory");
    third.restart();
    acknowledge_loss(&first, "lost data directory");
    assert!(!consent.exists());
}

#[test]
fn member_restored_from_a_snapshot_rejoins_with_current_metadata() {
    let [first, mut second, mut third] = cluster_with_point();
    for (round, restored) in [&ALL[..], &["meta"], &["wal"]].into_iter().enumerate() {
        third.stop();
        let snapshot = tempfile::tempdir_in(third.data_root()).expect("failed to create a directory");
        copy_directories(&third, snapshot.path());
        restart_and_register(&mut third);
        first.client().query("", &format!("CREATE DATABASE new{round}"));
        third.stop();
        move_in(&third, &snapshot, restored);
        restart_and_register(&mut third);
        assert!(third.client().query("", "SHOW DATABASES").contains(&format!("new{round}")), "{restored:?}");
        if restored != ["meta"] {
            acknowledge_loss(&first, "rolled-back directory");
        }
    }
    wait_for_three_voters([&first, &third]);
    second.kill();
    assert!(!third.client().query("", "CREATE DATABASE last").contains("error"), "the node does not vote");
}

#[test]
fn member_restored_from_a_snapshot_of_its_last_run_catches_up() {
    let [first, _second, mut third] = cluster_with_point();
    let snapshot = tempfile::tempdir_in(third.data_root()).expect("failed to create a directory");
    third.signal(libc::SIGSTOP);
    copy_directories(&third, snapshot.path());
    third.signal(libc::SIGCONT);
    // The leader detects the rollback by an acknowledged entry. A node can apply an entry before it has sent
    // that acknowledgment, but a statement of its own commits only after the leader has heard from it.
    first.client().query("", "CREATE DATABASE old");
    third.client().query_until("", "SHOW DATABASES", "old");
    for database in ["other", "new"] {
        third.client().query("", &format!("CREATE DATABASE {database}"));
    }
    third.kill();
    move_in(&third, &snapshot, &ALL);
    third.restart();
    third.client().query_until("", "SHOW DATABASES", "new");
    acknowledge_loss(&first, "rolled-back directory");
    wait_until("the node has the point", || has_point(&third));
}

#[test]
fn clone_takes_over_from_a_paused_member_which_then_stops_serving() {
    let [first, _second, original] = cluster_with_point();
    let mut clone = Node::start_member(&first.bind_address);
    let unused_id = node_id(&clone);
    clone.stop();
    drop_server(&first, unused_id);
    original.signal(libc::SIGSTOP);
    let _unused = move_aside(&clone, &ALL);
    copy_directories(&original, clone.data_root());
    let _ = fs::remove_file(clone.data_root().join("data/wal"));
    restart_and_register(&mut clone);
    original.signal(libc::SIGCONT);
    wait_until("the original is fenced", || {
        original.client().request("GET", "/ready", &[], b"").status == 503
    });
    assert!(original.log().contains("another process has taken over") && has_point(&clone));
}

#[test]
fn last_node_of_a_cluster_starts_with_join() {
    let mut first = Node::start_member("");
    let mut second = Node::start_member(&first.bind_address);
    first.client().query("", "CREATE DATABASE d");
    first.join_at(&second.bind_address);
    first.stop();
    restart_and_register(&mut first);
    let id = node_id(&second);
    second.stop();
    drop_server(&first, id);
    // The first restart may still find the removed node in the Raft configuration.
    for _ in 0..2 {
        first.stop();
        first.restart();
        assert!(!first.client().query("", "CREATE DATABASE e").contains("error"));
    }
}

#[test]
fn members_keep_running_when_an_empty_node_starts_first() {
    let [mut first, mut second, mut third] = cluster_with_point();
    for node in [&mut third, &mut second, &mut first] {
        node.stop();
    }
    move_aside(&third, &ALL);
    let start = third.log().len();
    third.spawn();
    wait_until("the empty node tries to join", || third.log()[start..].contains("will retry"));
    first.spawn();
    second.restart();
    wait_until("the first node is ready", || first.log().matches("tidemarkd is ready").count() == 2);
    wait_until("the empty node has joined", || third.log()[start..].contains("tidemarkd is ready"));
    wait_until("the members have the point", || has_point(&first) && has_point(&second));
}

#[test]
fn wiped_first_node_without_join_is_fenced_until_it_joins() {
    let [mut first, second, _third] = cluster_with_point();
    first.kill();
    move_aside(&first, &ALL);
    first.spawn();
    wait_until("the node is fenced", || first.log().contains("a running cluster has its node 1"));
    assert_eq!(first.client().request("GET", "/ready", &[], b"").status, 503);
    let newcomer = Node::start_member(&format!("{},{}", first.bind_address, second.bind_address));
    wait_until("a new node has joined the real cluster", || has_point(&newcomer));
    first.kill();
    drop_server(&second, 1);
    first.join_at(&second.bind_address);
    first.restart();
    wait_until("the node has the point", || has_point(&first));
}

#[test]
fn interrupted_first_join_resumes() {
    let (mut node, port) = (Node::start_member(""), free_port());
    node.stop();
    move_aside(&node, &ALL);
    node.join_at(&format!("127.0.0.1:{port}"));
    node.spawn();
    wait_until("the node tries to join", || node.log().contains("will retry"));
    node.kill();
    let first = Node::start_member_at("127.0.0.1", port, "", "[engine]\ncores = 1", |_| {});
    node.restart();
    assert!(first.client().query("", "SHOW SERVERS").contains(&node.bind_address));
}

#[test]
fn wal_that_is_recreated_next_to_its_label_is_reported() {
    let mut node = node_with_point();
    node.kill();
    let wal = node.data_root().join("wal/0");
    for entry in fs::read_dir(node.data_root().join("wal")).expect("failed to list the WAL").flatten() {
        if entry.file_name().to_string_lossy().parse::<u16>().is_ok() {
            fs::remove_dir_all(entry.path()).expect("failed to remove the WAL");
        }
    }
    assert_refuses(&mut node, "create a directory named 0");
    fs::create_dir(wal).expect("failed to create the directory");
    node.restart();
    acknowledge_loss(&node, "lost WAL");
}

#[test]
fn unknown_loss_report_cannot_be_dropped() {
    let reply = Node::start("").client().request("POST", "/query?q=DROP+LOSS+99", &[], b"");
    assert!(reply.body.contains("loss report not found: 99"), "{}", reply.body);
}

#[test]
fn backup_of_a_cluster_has_the_formats_of_the_last_release() {
    let nodes = cluster_with_point();
    wait_for_three_replicas(&nodes[0]);
    let format = |path: &str| nodes[0].client().request("GET", path, &[], b"").body.as_bytes()[0];
    assert_eq!([format("/move/catalogue"), format("/move/catalogue?format=4")], [3, 4]);
    // The requests of release 0.2.0, and of today's tools, which also get the fingerprints of the groups.
    assert_eq!(["/move/catalogue?format=4&level=5", "/move/catalogue?format=5&level=6"].map(format), [4, 5]);
    let repository = Repository::new();
    repository.snapshot(&nodes[0], "-db d");
    // A snapshot has the manifests that the server sent. Their format follows four magic bytes.
    let snapshot = fs::read(&repository.files("snapshot")[0]).expect("failed to read the snapshot");
    let formats = snapshot.windows(5).filter_map(|bytes| bytes.strip_prefix(b"TMMF"));
    assert!(matches!(formats.max(), Some([1 | 2])));
}

#[test]
fn shards_that_restored_metadata_has_forgotten_are_set_apart_and_can_be_exported() {
    for is_killed in [false, true] {
        let mut node = node_with_point();
        node.stop();
        let snapshot = tempfile::tempdir_in(node.data_root()).expect("failed to create a directory");
        copy_directories(&node, snapshot.path());
        node.restart();
        node.client().query("", "CREATE DATABASE old");
        assert_eq!(node.client().write("db=old", "forgotten v=7 1").status, 204);
        if is_killed {
            node.kill();
        } else {
            node.stop();
        }
        move_in(&node, &snapshot, &["meta"]);
        for _ in 0..2 {
            node.restart();
            node.client().query("", "CREATE DATABASE new");
            assert_eq!(node.client().write("db=new", "m v=2 1").status, 204);
            let points = node.client().query("new", "SELECT * FROM /./");
            assert!(points.contains("[[1,2]]") && !points.contains("forgotten"), "{points}");
            assert!(has_point(&node));
            node.stop();
        }
        assert!(node.log().contains("inspect export -unlisted"));
        let output = tidemarkd(&node, &["inspect", "export", "-unlisted", "found", "data"]);
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        assert!(text.contains("CREATE RETENTION POLICY group_2 ON found DURATION INF"), "{text}");
        let points = "# DML\n# CONTEXT-DATABASE:found\n# CONTEXT-RETENTION-POLICY:group_2\nforgotten v=7 1\n";
        assert!(text.ends_with(points), "{text}");
    }
}

#[test]
fn shard_survives_the_metadata_of_a_copy_that_has_dropped_its_id() {
    for is_killed in [false, true] {
        let mut node = node_with_point();
        node.stop();
        let snapshot = tempfile::tempdir_in(node.data_root()).expect("failed to create a directory");
        copy_directories(&node, snapshot.path());
        let write = |node: &mut Node, database: &str| {
            node.restart();
            node.client().query("", &format!("CREATE DATABASE {database}"));
            assert_eq!(node.client().write(&format!("db={database}"), "m v=7 1").status, 204);
        };
        write(&mut node, "dropped");
        node.client().query("", "DROP DATABASE dropped");
        node.stop();
        let copy = move_aside(&node, &["meta"]);
        move_in(&node, &snapshot, &ALL);
        write(&mut node, "kept");
        if is_killed {
            node.kill();
        } else {
            node.stop();
        }
        let own = move_aside(&node, &["meta"]);
        for meta in [copy, own] {
            move_in(&node, &meta, &["meta"]);
            for _ in 0..2 {
                node.restart();
                node.stop();
            }
        }
        node.restart();
        let points = node.client().query("kept", "SELECT v FROM m");
        assert!(points.contains("[[1,7]]"), "{points}");
    }
}

#[test]
fn forgotten_shards_survive_a_return_to_the_newer_metadata_and_back() {
    let mut node = node_with_point();
    node.stop();
    let snapshot = tempfile::tempdir_in(node.data_root()).expect("failed to create a directory");
    copy_directories(&node, snapshot.path());
    let mut other = snapshot;
    for database in ["old", "new", "old", "new"] {
        node.restart();
        node.client().query("", &format!("CREATE DATABASE {database}"));
        let (line, params) = (format!("{database} v=7 1"), format!("db={database}"));
        assert_eq!(node.client().write(&params, &line).status, 204);
        node.stop();
        let current = move_aside(&node, &["meta"]);
        move_in(&node, &std::mem::replace(&mut other, current), &["meta"]);
    }
    move_in(&node, &other, &["meta"]);
    let start = node.log().len();
    node.restart();
    node.stop();
    assert!(node.log()[start..].contains("no query reads some"));
    let output = tidemarkd(&node, &["inspect", "export", "-unlisted", "found", "data"]);
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && text.ends_with("POLICY:group_2\nold v=7 1\n"), "{text}");
}

#[test]
fn unlisted_export_has_the_rows_of_the_wal_before_the_server_has_run() {
    let mut node = node_with_point();
    node.stop();
    let snapshot = tempfile::tempdir_in(node.data_root()).expect("failed to create a directory");
    copy_directories(&node, snapshot.path());
    node.restart();
    for database in ["old", "dropped"] {
        node.client().query("", &format!("CREATE DATABASE {database}"));
        assert_eq!(node.client().write(&format!("db={database}"), &format!("{database} v=7 1")).status, 204);
    }
    node.client().query("", "DROP DATABASE dropped");
    node.kill();
    move_in(&node, &snapshot, &["meta"]);
    let output = tidemarkd(&node, &["inspect", "export", "-unlisted", "found", "data"]);
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert!(text.contains("POLICY:group_2\nold v=7 1\n") && !text.contains("m v=1"), "{text}");
}

#[test]
fn unlisted_export_refuses_an_empty_name_and_a_selection() {
    let mut node = node_with_point();
    node.stop();
    for (flags, expected) in [
        (&["-unlisted", ""][..], "requires the name of a database"),
        (&["-unlisted", "found", "-database", "d"], "cannot select a database or policy"),
        (&["-unlisted", "found", "-database", "d", "-retention", "autogen"], "cannot select a database"),
    ] {
        let output = tidemarkd(&node, &[&["inspect", "export"], flags, &["data"]].concat());
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && output.stdout.is_empty() && error.contains(expected), "{error}");
    }
}

#[test]
fn node_whose_shard_id_was_reused_refuses_to_start_and_its_points_can_be_exported() {
    let mut node = node_with_point();
    node.stop();
    let [snapshot, newer] =
        [(); 2].map(|()| tempfile::tempdir_in(node.data_root()).expect("failed to create a directory"));
    copy_directories(&node, snapshot.path());
    // Two histories continue from the snapshot. The node gets the metadata of one and the data of the other.
    for database in ["new", "old"] {
        node.restart();
        node.client().query("", &format!("CREATE DATABASE {database}"));
        assert_eq!(node.client().write(&format!("db={database}"), &format!("{database} v=7 1")).status, 204);
        node.kill();
        if database == "new" {
            copy_directories(&node, newer.path());
            move_in(&node, &snapshot, &ALL);
        }
    }
    move_in(&node, &newer, &["meta"]);
    assert_refuses(&mut node, "has given the id of shard 2 to another shard");
    let export = |flags: &[&str]| {
        let output = tidemarkd(&node, &[&["inspect", "export"], flags, &["data"]].concat());
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    let (listed, unlisted) = (export(&[]), export(&["-unlisted", "found"]));
    assert!(listed.contains("m v=1 1") && !listed.contains("old v=7"), "{listed}");
    assert!(unlisted.ends_with("POLICY:group_2\nold v=7 1\n"), "{unlisted}");
}

#[test]
fn copy_of_a_shard_group_under_an_unused_number_is_kept() {
    let mut node = node_with_point();
    node.stop();
    let [group, copy] = ["1", "99"].map(|name| node.data_root().join("data/data").join(name));
    let copied = std::process::Command::new("cp").arg("-a").args([&group, &copy]).status();
    assert!(copied.is_ok_and(|status| status.success()));
    for _ in 0..2 {
        node.restart();
        assert!(has_point(&node) && copy.join("1/manifest").exists());
        node.stop();
    }
}
