//! Data folders of released servers open, and answer as they did.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde_json::Value;

use crate::cluster::MAY_LACK_ROWS;
use crate::support::{Node, free_port, wait_until, wait_within};

fn released() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released")
}

/// A node on a copy of a folder that is kept packed.
fn open(archive: &Path, into: &Path, configuration: &str) -> Node {
    Node::start_prepared(configuration, on_copy(archive, into))
}

/// What a node is started with to find the copy.
fn on_copy(archive: &Path, into: &Path) -> impl Fn(&mut Command) + Send + Sync + 'static {
    let unpacked =
        Command::new("tar").arg("-xzf").arg(archive).arg("-C").arg(into).status().expect("tar is there");
    assert!(unpacked.success(), "{}", archive.display());
    let data = into.to_owned();
    move |command| {
        command
            .env("TIDEMARK_META_DIR", data.join("meta"))
            .env("TIDEMARK_DATA_DIR", &data)
            .env_remove("TIDEMARK_DATA_WAL_DIR");
    }
}

fn check(node: &Node, answers: &str, when: &str) {
    check_some(node, answers, when, |_| true);
}

fn check_some(node: &Node, answers: &str, when: &str, is_asked: impl Fn(&str) -> bool) {
    let mut lines = answers.lines();
    while let (Some(question), Some(answer)) = (lines.next(), lines.next()) {
        if !is_asked(question) {
            continue;
        }
        let (database, statement) = question.split_once('|').expect("a database and a statement");
        let found = node.client().query(database, statement);
        // For a moment after a node has died, others cannot say that they have its last writes.
        assert_eq!(found.replace(MAY_LACK_ROWS, ""), answer, "{when}: {statement}");
    }
}

/// Every folder, with the number of cores it was written by and with others; then written to, and started again.
#[test]
fn folders_of_released_servers_answer_as_before() {
    let mut archives = 0;
    for entry in std::fs::read_dir(released()).expect("the folder is there").flatten() {
        let path = entry.path();
        let Some(name) = path.to_str().and_then(|path| path.strip_suffix(".tar.gz")) else { continue };
        let answers = std::fs::read_to_string(format!("{name}.answers")).expect("its answers");
        for cores in [2, 1, 3] {
            let folder = tempfile::tempdir().expect("a temporary folder");
            // They would go on where they stopped, and what they compute was not there then.
            let configuration = format!("[engine]\ncores = {cores}\n[continuous_queries]\nenabled = false\n");
            let mut node = open(&path, folder.path(), &configuration);
            check(&node, &answers, &format!("{name}, {cores} cores"));
            assert_eq!(node.client().write("db=two&rp=short", "later v=7 1577836800000000000").status, 204);
            node.kill();
            node.start_again();
            check(&node, &answers, &format!("{name}, {cores} cores, started again"));
            assert!(
                node.client().query("two", "SELECT v FROM short.later").contains("[1577836800000000000,7]")
            );
            node.stop();
        }
        archives += 1;
    }
    assert!(archives >= 2, "{archives}");
}

/// How a single server becomes three: others join it, then its databases get more copies.
#[test]
fn a_released_server_is_joined_by_others_that_take_over_when_it_dies() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let prepare = on_copy(&released().join("a2fd99d-killed.tar.gz"), folder.path());
    let answers = std::fs::read_to_string(released().join("a2fd99d-killed.answers")).expect("its answers");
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
        wait_until("it knows all", || node.client().query("", "SHOW SERVERS").matches("\"up\"").count() == 6);
        check(node, &answers, "asked through a node that has joined");
    }

    for (database, policy) in [("one", "autogen"), ("one", "long"), ("two", "main"), ("two", "short")] {
        let more = format!("ALTER RETENTION POLICY {policy} ON {database} REPLICATION 3");
        assert!(!others[0].client().query("", &more).contains("error"), "{more}");
    }
    let has_three = |shard: &Value| {
        let owners = shard[7].as_str().expect("its owners");
        owners.split(',').count() == 3 && !owners.contains("copying")
    };
    let all_have_three = || {
        let answer = first.client().query("", "SHOW SHARDS");
        let answer: Value = serde_json::from_str(&answer).expect("JSON");
        let databases = answer["results"][0]["series"].as_array().expect("databases");
        databases.iter().flat_map(|one| one["values"].as_array().expect("shards")).all(has_three)
    };
    // New owners are looked for every few seconds, and fetch nothing before writes that do not know them have ended.
    wait_within(Duration::from_secs(60), "all shards have three copies", all_have_three);
    first.kill();
    for node in &others {
        check_some(node, &answers, "the first one is gone", |question| !question.contains("POLICIES"));
    }
}

#[test]
fn users_of_released_servers_log_in() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let node = open(&released().join("a2fd99d-stopped.tar.gz"), folder.path(), "auth-enabled = true\n");
    let status = |user: &str, password: &str, statement: &str| {
        let path = format!("/query?db=one&u={user}&p={password}&q={statement}");
        node.client().request("GET", &path, &[], b"").status
    };
    assert_eq!(status("root", "a+root%27s", "SHOW+USERS"), 200);
    assert_eq!(status("reader", "reads", "SHOW+MEASUREMENTS"), 200);
    assert_eq!(status("reader", "writes", "SHOW+MEASUREMENTS"), 401);
    assert_eq!(status("nobody", "x", "SHOW+MEASUREMENTS"), 401);
}
