//! Tests `tidemarkd cluster recover`. The simulator covers the harder cases.

use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::points::{execute, points, write};
use crate::support::repository::Run;
use crate::support::{Node, wait_until};

fn recover_in(meta_root: &Path, data_root: &Path, flags: &[&str]) -> Run {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tidemarkd"));
    command.env("TIDEMARK_META_DIR", meta_root.join("meta")).env("TIDEMARK_DATA_DIR", data_root.join("data"));
    Run::of(command.args(["cluster", "recover", "-config", "/dev/null"]).args(flags))
}

fn recover(node: &Node, flags: &[&str]) -> Run {
    recover_in(node.data_root(), node.data_root(), flags)
}

/// Returns the path, owner and modification time of everything in a directory.
fn tree(path: &Path) -> Vec<(PathBuf, u32, i64)> {
    let metadata = path.metadata().expect("failed to read the file's metadata");
    let children = path.read_dir().into_iter().flatten().flatten().flat_map(|entry| tree(&entry.path()));
    children.chain([(path.to_owned(), metadata.uid(), metadata.mtime_nsec())]).collect()
}

#[test]
fn learner_recovers_a_cluster_that_lost_its_voter() {
    let mut voter = Node::start_member("");
    let mut survivor = Node::start_member(&voter.bind_address);
    execute(&voter, "CREATE DATABASE d WITH REPLICATION 1");
    let lines = Vec::from_iter((0..60).map(|host| format!("m,h={host} v=1 0"))).join("\n");
    write(&survivor, "d", &[&lines]);
    recover(&survivor, &["-force"]).fails_with("a server is running");
    survivor.stop();
    let root = survivor.data_root().to_owned();
    let before = tree(&root);
    recover(&survivor, &["-force"]).fails_with("include a majority");
    voter.kill();
    recover_in(&root, &root.join("missing"), &["-force"]).fails_with("no server has run");
    recover_in(&root.join("missing"), &root, &["-force"]).fails_with("no cluster metadata");
    recover_in(voter.data_root(), &root, &["-force"]).fails_with("different nodes");
    recover(&survivor, &["-force", "-keep", "1,99"]).fails_with("cannot keep node 99");
    recover(&survivor, &["-keep", "1"]).succeeds().prints("no shard is lost");
    recover(&survivor, &[]).succeeds().prints("log position").prints("shards are lost");
    let run = recover(&survivor, &["-json"]).succeeds();
    let report: serde_json::Value = serde_json::from_str(&run.text).expect("the output is not JSON");
    assert!(report["recovered"] == false && report["lost_shards"][0]["owners"][0].is_u64(), "{report}");
    assert_eq!(tree(&root), before);

    // This changes the owner only if the test runs as root.
    let meta = root.join("meta");
    tree(&meta).iter().for_each(|(path, ..)| _ = std::os::unix::fs::chown(path, Some(1234), Some(1234)));
    std::fs::set_permissions(&root, PermissionsExt::from_mode(0o755)).expect("failed to open the directory");
    recover(&survivor, &["-force"]).succeeds().prints("before-recovery");
    assert!(tree(&meta).windows(2).all(|files| files[0].1 == files[1].1));

    survivor.restart();
    assert!(execute(&survivor, "SHOW LOSS").contains("lost shard"));
    assert!((1..60).contains(&points(&survivor, "d").len()));
    recover(&voter, &["-force"]).fails_with("already recovered");
    voter.spawn();
    wait_until("the former member is fenced", || voter.log().contains("removed from the cluster by"));
    write(&survivor, "d", &[&lines]);
    assert_eq!(points(&survivor, "d").len(), 60);
}
