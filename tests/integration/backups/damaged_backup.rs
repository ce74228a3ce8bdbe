//! Damages each file of a backup in turn. Every command that reads it must either give a complete and correct
//! result, or fail and name the file.

use std::fs;
use std::path::PathBuf;

use crate::releases::released_backup::RELEASED_POINTS;
use crate::support::Node;
use crate::support::points::{QUIET, assert_points, execute, node_with, write};
use crate::support::repository::{Fault, Repository, Run, path_str, read_tree};

/// Exports the newest snapshot. Returns the files in `data/`; the metadata has random password hashes.
fn export(repository: &Repository) -> (Run, Vec<(PathBuf, Vec<u8>)>) {
    let out = repository.sibling("out");
    let run = Run::of(repository.command("export-influxdb -backup").arg(&out));
    let files = Vec::from_iter(read_tree(&out.join("data")));
    let _ = fs::remove_dir_all(out);
    (run, files)
}

/// `expected` are the points of `d` in the newest snapshot.
fn check_each_file(repository: &Repository, node: &Node, expected: &[&str]) {
    let (run, exported) = export(repository);
    run.succeeds();
    assert!(!exported.is_empty());
    for (path, content) in repository.tree() {
        for fault in Fault::ALL {
            // Lock files are empty, and `catalogue` has no checksum.
            let is_flip = matches!(fault, Fault::FlipEarly | Fault::FlipLast);
            if is_flip && (content.is_empty() || path.ends_with("catalogue")) {
                continue;
            }
            println!("{fault:?} {}", path.display());
            fault.apply(&path);
            let succeeds = |run: Run| {
                let is_success = run.code == Some(0);
                if !is_success {
                    run.fails_with(path_str(&path));
                }
                is_success
            };
            let is_restored = succeeds(repository.restore(node, "-db d -newdb e"));
            if is_restored {
                assert_points(node, "e", expected);
            }
            let (run, files) = export(repository);
            let is_exported = succeeds(run);
            assert!(!is_exported || files == exported, "the export is wrong");
            let is_verified = succeeds(repository.run("backup verify"));
            assert!(!is_verified || is_restored && is_exported, "verify missed the damage");
            assert!(!is_verified || path.extension().is_none_or(|it| it != "tsm"), "verify skipped the file");
            fs::write(&path, &content).expect("failed to write the file");
            execute(node, "DROP DATABASE e");
        }
    }
}

#[test]
fn damaged_repository_is_read_correctly_or_names_the_file() {
    let (node, repository) = (node_with(&["m v=1 1", "m v=2 2", "m v=3 3", "m v=4 100"]), Repository::new());
    // Only the older snapshot has this file.
    execute(&node, "CREATE DATABASE dropped");
    write(&node, "dropped", &["m v=1 1"]);
    repository.snapshot(&node, "");
    write(&node, "d", &["m v=20 2"]);
    execute(&node, "DROP DATABASE dropped; DELETE FROM m WHERE time = 3h");
    repository.snapshot(&node, "");
    check_each_file(&repository, &node, &["m v=1 1", "m v=20 2", "m v=4 100"]);
}

#[test]
fn damaged_released_backup_is_read_correctly_or_names_the_file() {
    check_each_file(&Repository::released(), &Node::start(QUIET), RELEASED_POINTS);
}
