//! Tests a backup repository that an earlier release wrote. `tests/released/repository/make` describes the
//! data.

use crate::support::Node;
use crate::support::points::{QUIET, execute, node_with, points};
use crate::support::repository::{Repository, unpack_released};

const IN_ALL_SNAPSHOTS: &[&str] = &["m,host=a v=1 1", "m,host=a v=100 100"];
/// The other points of each snapshot, oldest first. They sort after those above.
const SNAPSHOTS: [&[&str]; 3] = [
    &["m,host=a v=2 2", "m,host=b v=3 3", "n b=true,i=-4,s=\"text\" 4"],
    &["m,host=a v=20 2", "m,host=c v=5 5", "n b=true,i=-4,s=\"text\" 4"],
    &["m,host=a v=20 2", "m,host=c v=5 5", "n b=true,s=\"text\" 4", "n i=\"retyped\" 6"],
];

const RELEASES: [&str; 2] = ["b23b4cde", "992af534"];

fn released_repository(release: &str) -> Repository {
    let repository = Repository::new();
    unpack_released(&format!("repository/{release}"), &repository.path);
    repository
}

fn check_snapshot(repository: &Repository, node: &Node, id: &str, other_points: &[&str]) {
    repository.restore(node, &format!("-snapshot {id} -db d -newdb d{id}")).succeeds();
    let mut restored = points(node, &format!("d{id}"));
    // The restored continuous query may already have run.
    restored.retain(|line| !line.starts_with("means "));
    assert_eq!(restored, [IN_ALL_SNAPSHOTS, other_points].concat(), "snapshot {id}");
}

#[test]
fn every_released_snapshot_restores() {
    for release in RELEASES {
        restore_each_snapshot(release);
    }
}

fn restore_each_snapshot(release: &str) {
    let (node, repository) = (Node::start(QUIET), released_repository(release));
    repository.run("backup verify").succeeds().prints("3 of 3 snapshots ok");
    repository.restore(&node, "").succeeds();
    let metadata = execute(&node, "SHOW GRANTS FOR u; SHOW CONTINUOUS QUERIES; SHOW RETENTION POLICIES");
    for expected in [r#"["d","READ"]"#, "QUERY q ON d", r#"["raw","#, r#""1h0m0s","2h0m0s""#] {
        assert!(metadata.contains(expected), "expected {expected} in: {metadata}");
    }
    for (id, expected) in repository.ids().iter().zip(SNAPSHOTS) {
        check_snapshot(&repository, &node, id, expected);
    }
}

#[test]
fn released_repository_is_extended_and_pruned() {
    for release in RELEASES {
        extend_and_prune(release);
    }
}

fn extend_and_prune(release: &str) {
    let (node, repository) = (node_with(&["m v=7 1"]), released_repository(release));
    let old = repository.ids().pop().expect("no snapshots");
    let new = repository.snapshot(&node, "");
    // The rules keep the last snapshot of each cluster.
    repository.run("backup prune -keep-last 1").succeeds();
    assert_eq!(repository.ids(), [old.clone(), new]);
    repository.run("backup verify").succeeds();
    check_snapshot(&repository, &node, &old, SNAPSHOTS[2]);
}
