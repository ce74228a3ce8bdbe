//! Copies of a stopped server whose WAL is outside its data directory.

use std::path::Path;
use std::process::Command;

use crate::support::Node;
use crate::tools::foreign_files::{ONE_CORE, node_with_point};

fn copy_data_dir(node: &Node) -> tempfile::TempDir {
    let copy = tempfile::tempdir().expect("failed to create a temporary directory");
    let status = Command::new("cp").arg("-a").arg(node.data_root().join(".")).arg(copy.path()).status();
    assert!(status.expect("failed to run cp").success());
    copy
}

/// Starts a server with the data under `data` and the WAL under `wal`, expects startup to fail, and returns
/// the log.
fn startup_error(data: &Path, wal: &Path) -> String {
    let variables = [
        ("TIDEMARK_META_DIR", data.join("meta")),
        ("TIDEMARK_DATA_DIR", data.join("data")),
        ("TIDEMARK_DATA_WAL_DIR", wal.join("wal")),
    ];
    Node::startup_error_with_command(ONE_CORE, move |command| _ = command.envs(variables.clone()))
}

#[test]
fn copy_with_its_own_wal_runs_alongside_the_original() {
    let mut original = node_with_point();
    original.kill();
    let directory = copy_data_dir(&original);
    original.restart();
    assert_eq!(original.client().write("db=d", "m v=2 2").status, 204);
    let copy = Node::start_in(directory.path(), ONE_CORE);
    original.kill();
    original.restart();
    assert!(copy.client().query("d", "SELECT v FROM m").contains("[[1,1]]"));
    assert!(original.client().query("d", "SELECT v FROM m").contains("[[1,1],[2,2]]"));
}

#[test]
fn startup_rejects_stale_or_foreign_wal() {
    let mut original = node_with_point();
    original.kill();
    let copy = copy_data_dir(&original);
    let log = startup_error(copy.path(), original.data_root());
    assert!(log.contains("belongs to the data directory"), "{log}");
    original.restart();
    assert_eq!(original.client().write("db=d", "m v=2 2").status, 204);
    original.kill();
    let log = startup_error(original.data_root(), copy.path());
    assert!(log.contains("the existing WAL is in"), "{log}");
}

#[test]
fn startup_rejects_wal_copied_before_last_writes() {
    let mut original = node_with_point();
    original.signal(libc::SIGSTOP);
    let copy = copy_data_dir(&original);
    original.signal(libc::SIGCONT);
    assert_eq!(original.client().write("db=d", "m v=2 2").status, 204);
    original.kill();
    let log = startup_error(original.data_root(), copy.path());
    assert!(log.contains("the existing WAL is in"), "{log}");
}
