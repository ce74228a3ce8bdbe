//! Tests `tidemarkd backup prune -host` on a repository that two clusters share.

use std::fs;

use crate::support::Node;
use crate::support::points::{assert_points, execute, node_with, write};
use crate::support::repository::{Fault, Repository, Run};

/// Adds two snapshots of a new cluster. Only the first has the file with the point `dropped`.
fn add_cluster(repository: &Repository, dropped: &str) -> (Node, [String; 2]) {
    let node = node_with(&["m v=1 1"]);
    execute(&node, "CREATE DATABASE emptied");
    write(&node, "emptied", &[dropped]);
    let first = repository.snapshot(&node, "");
    execute(&node, "DROP SHARD 2");
    let second = repository.snapshot(&node, "");
    (node, [first, second])
}

fn prune(repository: &Repository, node: &Node, flags: &str) -> Run {
    repository.run(&format!("backup prune -host {} -keep-last 1 {flags}", node.client().address))
}

#[test]
fn prune_with_host_leaves_other_clusters_untouched() {
    // With the same point, both clusters may list the same file.
    for (dropped, summary) in [("m v=3 3", "1 snapshots and 1 files"), ("m v=2 2", "1 snapshots")] {
        let repository = Repository::new();
        let (other, [other_first, other_second]) = add_cluster(&repository, "m v=2 2");
        let other_files = repository.tree();
        let (own, [_, own_second]) = add_cluster(&repository, dropped);

        let before = repository.tree();
        prune(&repository, &own, "-dry-run").succeeds().prints(&format!("would remove {summary}"));
        assert_eq!(repository.tree(), before);

        let run = prune(&repository, &own, "").succeeds();
        run.prints("2 snapshots of other clusters stay").prints(&format!("removed {summary}"));
        assert_eq!(repository.ids(), [other_first.as_str(), &other_second, &own_second]);
        repository.assert_has(&other_files);
        repository.restore(&other, &format!("-snapshot {other_first} -db emptied -newdb e")).succeeds();
        assert_points(&other, "e", &["m v=2 2"]);

        repository.run("backup prune -keep-last 1").succeeds();
        assert_eq!(repository.ids(), [other_second, own_second]);
    }
}

#[test]
fn prune_with_host_finishes_only_its_own_interrupted_prune() {
    let repository = Repository::new();
    let (other, _) = add_cluster(&repository, "m v=2 2");
    let path = repository.files("snapshot").remove(0);
    Fault::Remove.apply(&path.with_extension("copy"));
    fs::rename(&path, path.with_extension("pruned")).expect("failed to rename the snapshot");
    let other_files = repository.tree();
    let (own, _) = add_cluster(&repository, "m v=3 3");

    prune(&repository, &own, "").succeeds().prints("the next prune of its cluster finishes it");
    repository.assert_has(&other_files);
    prune(&repository, &other, "").succeeds().prints("removed 0 snapshots and 1 files");
    assert!(repository.files("pruned").is_empty());
}

#[test]
fn prune_with_a_wrong_host_removes_nothing() {
    let repository = Repository::new();
    let (mut own, [first, _]) = add_cluster(&repository, "m v=2 2");
    let stranger = node_with(&["m v=1 1"]);
    let [host, wrong] = [&own, &stranger].map(|node| node.client().address.to_string());
    let before = repository.tree();
    let check = |flags: &str, expected: &str| {
        repository.run(&format!("backup prune {flags}")).fails_with(expected);
        assert_eq!(repository.tree(), before, "{flags}");
    };
    check(&format!("-keep-last 1 -host {wrong}"), "has no snapshot of cluster");
    check(&format!("-keep-last 1 -host {host},{wrong}"), "belong to different clusters");
    check(&format!("-keep-last 1 -host {host},"), "has an empty entry");
    check("-keep-last 1 -host=", "-host is empty");
    check("-keep-last 1 -username admin", "require -host");
    check(&format!("-host {host}"), "nothing would be kept");
    check(&format!("-host {host} -snapshot {first}"), "cannot be used with -snapshot");
    check(&format!("-keep-last 1 -host {host} -delete-unlisted"), "cannot be used with -delete-unlisted");
    own.kill();
    check(&format!("-keep-last 1 -host {host}"), "nothing was removed, because the cluster is unknown");
}
