//! Tests that data directories written by earlier releases still open and return the same query results.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use futures_lite::future::block_on;
use serde_json::Value;
use tidemark_engine::disk::blocking::BlockingDisk;
use tidemark_engine::journal::{Journal, JournalOptions};
use tidemark_meta::ShardGroupInfo;
use tidemark_meta::known_shards::{self, KnownShard};
use tidemark_meta::store::offline;

use crate::backups::backup::stdout_of_success;
use crate::clustering::cluster::without_missing_rows_warning;
use crate::support::{Node, free_port, wait_until, wait_within};

fn archives_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released")
}

/// Starts a node on an unpacked copy of an archived data directory.
fn start_from_archive(archive: &Path, into: &Path, configuration: &str) -> Node {
    Node::start_prepared(configuration, unpack(archive, into))
}

/// Unpacks an archive and returns a function that points a server command at it.
fn unpack(archive: &Path, into: &Path) -> impl Fn(&mut Command) + Send + Sync + 'static {
    let unpacked =
        Command::new("tar").arg("-xzf").arg(archive).arg("-C").arg(into).status().expect("failed to run tar");
    assert!(unpacked.success(), "{}", archive.display());
    let data = into.to_owned();
    move |command| {
        command
            .env("TIDEMARK_META_DIR", data.join("meta"))
            .env("TIDEMARK_DATA_DIR", &data)
            .env_remove("TIDEMARK_DATA_WAL_DIR");
    }
}

fn check(node: &Node, expected_results: &str, when: &str) {
    check_selected(node, expected_results, when, |_| true);
}

/// Runs the recorded queries that `should_run` selects. `expected_results` alternates between a line of the
/// form `database|statement` and a line with its response. `when` prefixes failure messages.
fn check_selected(node: &Node, expected_results: &str, when: &str, should_run: impl Fn(&str) -> bool) {
    let mut lines = expected_results.lines();
    while let (Some(query), Some(expected)) = (lines.next(), lines.next()) {
        if !should_run(query) {
            continue;
        }
        let (database, statement) = query.split_once('|').expect("expected `database|statement`");
        let actual = node.client().query(database, statement);
        // Just after a node dies, the others may warn that its latest writes could be missing.
        assert_eq!(without_missing_rows_warning(&actual), expected, "{when}: {statement}");
    }
}

/// Opens each archive with its original core count and with others, then writes to it and restarts.
#[test]
fn released_data_directories_return_the_same_results() {
    let mut archives = 0;
    for entry in std::fs::read_dir(archives_dir()).expect("failed to list the directory").flatten() {
        let path = entry.path();
        let Some(name) = path.to_str().and_then(|path| path.strip_suffix(".tar.gz")) else { continue };
        let expected_results =
            std::fs::read_to_string(format!("{name}.answers")).expect("failed to read the expected results");
        for cores in [2, 1, 3] {
            let dir = tempfile::tempdir().expect("failed to create a temporary directory");
            // Disable continuous queries, which would resume and add points that the expected results do not
            // have.
            let configuration = format!("[engine]\ncores = {cores}\n[continuous_queries]\nenabled = false\n");
            let mut node = start_from_archive(&path, dir.path(), &configuration);
            check(&node, &expected_results, &format!("{name}, {cores} cores"));
            assert_eq!(node.client().write("db=two&rp=short", "later v=7 1577836800000000000").status, 204);
            node.kill();
            node.restart();
            check(&node, &expected_results, &format!("{name}, {cores} cores, started again"));
            assert!(
                node.client().query("two", "SELECT v FROM short.later").contains("[1577836800000000000,7]")
            );
            node.stop();
        }
        archives += 1;
    }
    assert!(archives >= 6, "found only {archives} archives");
}

#[test]
fn rows_in_a_released_wal_survive_a_new_type_of_a_dropped_field() {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let configuration = "[engine]\ncores = 2\n[continuous_queries]\nenabled = false\n";
    let mut node =
        start_from_archive(&archives_dir().join("a2fd99d-killed.tar.gz"), dir.path(), configuration);
    let counts = |node: &Node| node.client().query("one", "SELECT count(truth), count(more) FROM \"all\"");
    let before = counts(&node);
    assert!(!node.client().query("one", "DROP FIELD \"float\" FROM \"all\"").contains("error"));
    assert_eq!(node.client().write("db=one", "all float=true 1577836800000000000").status, 204);
    node.kill();
    node.restart();
    assert_eq!(counts(&node), before);
}

/// Adds a record beside the WALs in which all ids belong to other shards, as if only the meta and data
/// directories had been returned to release 0.2.0.
fn add_record_of_other_shards(dir: &Path) {
    add_record(dir, known_shards::DIRS[1], 7);
}

/// Records the ids of the metadata's shards in `journal`. Only the fingerprint 0 means the same shards.
fn add_record(dir: &Path, journal: &str, fingerprint: u64) {
    block_on(async {
        let meta = offline::read(BlockingDisk::new(dir.join("meta")), "journal").await.meta;
        let mut shards = Vec::new();
        for (group, _) in meta.live_shards() {
            shards.extend(KnownShard::of_group(&ShardGroupInfo { fingerprint, ..group.clone() }));
        }
        append(dir, journal, &known_shards::encode_records(meta.cluster_id, &shards)[0]).await;
    });
}

async fn append(dir: &Path, journal: &str, record: &[u8]) {
    let (disk, options) = (BlockingDisk::new(dir), JournalOptions::without_preallocation());
    let (journal, _) = Journal::open(disk, journal, options, |_, _| Ok(())).await.expect("failed to open");
    journal.append(record).await.expect("failed to append");
    journal.close().await.expect("failed to close");
}

fn export(prepare: &impl Fn(&mut Command), flags: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tidemarkd"));
    prepare(command.args(["inspect", "export", "-config", "/dev/null"]).args(flags));
    command.output().expect("failed to run the export")
}

#[test]
fn record_beside_empty_wals_hides_no_shard() {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let prepare = unpack(&archives_dir().join("992af534-stopped.tar.gz"), dir.path());
    let before = stdout_of_success(&export(&prepare, &[]));
    assert!(before.contains("CONTEXT-DATABASE:one"), "{before}");
    add_record_of_other_shards(dir.path());
    assert_eq!(stdout_of_success(&export(&prepare, &[])), before);
    // As if the first startup had been killed before it completed either copy.
    let copy = dir.path().join(known_shards::DIRS[0]);
    std::fs::create_dir(&copy).expect("failed to create the journal's directory");
    std::fs::write(copy.join("snapshot.tmp"), [1; 4096]).expect("failed to write the incomplete file");
    let node = Node::start_prepared("[continuous_queries]\nenabled = false\n", prepare);
    let answers = std::fs::read_to_string(archives_dir().join("992af534-stopped.answers"));
    check(&node, &answers.expect("failed to read the expected results"), "with an outdated record");
}

#[test]
fn rows_of_other_shards_are_not_replayed_into_released_ones() {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let prepare = unpack(&archives_dir().join("992af534-killed.tar.gz"), dir.path());
    add_record_of_other_shards(dir.path());
    let output = export(&prepare, &["-unlisted", "found"]);
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && error.contains("rows of another shard"), "{error}");
    let error = Node::startup_error_with_command("", prepare);
    assert!(error.contains("to another shard"), "{error}");
}

#[test]
fn record_beside_the_wals_stands_in_for_an_unreadable_one() {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let prepare = unpack(&archives_dir().join("992af534-stopped.tar.gz"), dir.path());
    add_record_of_other_shards(dir.path());
    block_on(append(dir.path(), known_shards::DIRS[0], b"invalid"));
    let error = Node::startup_error_with_command("", prepare);
    assert!(error.contains("to another shard"), "{error}");
}

#[test]
fn record_beside_the_wals_stands_in_for_entries_that_were_lost_without_a_trace() {
    // The journal takes one for a clean end, and the other for a torn write.
    for filler in [0, 0xff] {
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let prepare = unpack(&archives_dir().join("992af534-stopped.tar.gz"), dir.path());
        for journal in known_shards::DIRS {
            add_record(dir.path(), journal, 7);
        }
        let intact = stdout_of_success(&export(&prepare, &["-unlisted", "found"]));
        assert!(intact.contains("CONTEXT-DATABASE:found"), "{intact}");
        for file in dir.path().join(known_shards::DIRS[0]).read_dir().expect("failed to list").flatten() {
            let length = file.metadata().expect("failed to read the size").len();
            std::fs::write(file.path(), vec![filler; length as usize]).expect("failed to overwrite");
        }
        assert_eq!(stdout_of_success(&export(&prepare, &["-unlisted", "found"])), intact);
        let error = Node::startup_error_with_command("", prepare);
        assert!(error.contains("to another shard"), "{error}");
    }
}

#[test]
fn files_and_wal_rows_of_different_shards_are_exported_separately() {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let prepare = unpack(&archives_dir().join("992af534-killed.tar.gz"), dir.path());
    add_record(dir.path(), known_shards::DIRS[0], 7);
    add_record(dir.path(), known_shards::DIRS[1], 0);
    let run = || export(&prepare, &["-unlisted", "found"]);
    let lines = |output: &Output| {
        BTreeSet::from_iter(String::from_utf8_lossy(&output.stdout).lines().map(str::to_owned))
    };
    let rename = |from: &str, to: &str| {
        std::fs::rename(dir.path().join(from), dir.path().join(to)).expect("failed to move a directory");
    };
    rename("wal", "moved");
    let of_files = lines(&run());
    rename("moved", "wal");

    let before = run();
    let error = String::from_utf8_lossy(&before.stderr);
    assert!(!before.status.success() && error.contains("rows of another shard"), "{error}");
    assert!(of_files.iter().any(|line| line.contains('=')) && of_files.is_subset(&lines(&before)));
    let named = error.lines().filter_map(|line| line.split_once("you move ")?.1.split(' ').next());
    for group in BTreeSet::from_iter(named) {
        rename(group, &group.replace('/', "-"));
    }
    let after = run();
    assert!(after.status.success(), "{}", String::from_utf8_lossy(&after.stderr));
    assert!(!lines(&after).is_subset(&lines(&before)), "the rows of the WAL were mixed with the files");
}

/// Grows a single server to three nodes: two nodes join, and then the replication factor is raised.
#[test]
fn released_server_grows_into_a_cluster_and_fails_over() {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let prepare = unpack(&archives_dir().join("a2fd99d-killed.tar.gz"), dir.path());
    let expected_results = std::fs::read_to_string(archives_dir().join("a2fd99d-killed.answers"))
        .expect("failed to read the expected results");
    let configuration = "[engine]\ncores = 1\n[continuous_queries]\nenabled = false\n";
    let mut first = Node::start_member_at("127.0.0.1", free_port(), "", configuration, prepare);
    let join = || {
        Node::start_member_at(
            "127.0.0.1",
            free_port(),
            &first.bind_address,
            configuration,
            |_: &mut Command| {},
        )
    };
    let others = [join(), join()];
    for node in &others {
        wait_until("the node sees all members as up", || {
            node.client().query("", "SHOW SERVERS").matches("\"up\"").count() == 6
        });
        check(node, &expected_results, "queried through a joined node");
    }

    for (database, policy) in [("one", "autogen"), ("one", "long"), ("two", "main"), ("two", "short")] {
        let alter = format!("ALTER RETENTION POLICY {policy} ON {database} REPLICATION 3");
        assert!(!others[0].client().query("", &alter).contains("error"), "{alter}");
    }
    let has_three_owners = |shard: &Value| {
        let owners = shard[7].as_str().expect("shard owners are not a string");
        owners.split(',').count() == 3 && !owners.contains("copying")
    };
    let is_fully_replicated = || {
        let response = first.client().query("", "SHOW SHARDS");
        let response: Value = serde_json::from_str(&response).expect("response is not JSON");
        let databases = response["results"][0]["series"].as_array().expect("expected a JSON array");
        databases
            .iter()
            .flat_map(|database| database["values"].as_array().expect("expected a JSON array"))
            .all(has_three_owners)
    };
    // The leader assigns new replicas every few seconds. A new replica starts copying its shard only after
    // all writes that began before the assignment have finished.
    wait_within(Duration::from_secs(60), "all shards have three replicas", is_fully_replicated);
    first.kill();
    for node in &others {
        check_selected(node, &expected_results, "after the first node was killed", |query| {
            !query.contains("POLICIES")
        });
    }
}

#[test]
fn users_of_released_servers_log_in() {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let node = start_from_archive(
        &archives_dir().join("a2fd99d-stopped.tar.gz"),
        dir.path(),
        "auth-enabled = true\n",
    );
    let status = |user: &str, password: &str, statement: &str| {
        let path = format!("/query?db=one&u={user}&p={password}&q={statement}");
        node.client().request("GET", &path, &[], b"").status
    };
    assert_eq!(status("root", "a+root%27s", "SHOW+USERS"), 200);
    assert_eq!(status("reader", "reads", "SHOW+MEASUREMENTS"), 200);
    assert_eq!(status("reader", "writes", "SHOW+MEASUREMENTS"), 401);
    assert_eq!(status("nobody", "x", "SHOW+MEASUREMENTS"), 401);
}
