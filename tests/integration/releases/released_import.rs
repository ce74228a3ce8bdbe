//! Tests that an import that an earlier release began can be finished. `tests/released/import/make` describes
//! the data.

use std::process::Command;

use crate::releases::released_cluster::use_directories;
use crate::support::Node;
use crate::support::points::{QUIET, assert_points, execute, points};
use crate::support::repository::{Run, unpack_released};

/// The time of a point that was deleted after its shard group was imported.
const DELETED_HOUR: u32 = 1177;

#[test]
fn released_import_resumes_and_finishes() {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    unpack_released("import/b23b4cde", dir.path());
    let root = dir.path().to_owned();
    let node = Node::start_prepared(QUIET, move |command| {
        use_directories(command, &root);
    });
    let import = |flags: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_tidemarkd"));
        command.args(["import-influxdb", "-host", &node.client().address]).args(flags).arg("source");
        Run::of(command.current_dir(&dir)).succeeds();
    };
    let hours = (0..8).flat_map(|week| week * 168..week * 168 + 3).filter(|hour| *hour != DELETED_HOUR);
    let lines = Vec::from_iter(hours.map(|at| format!("m,host=a b=true,f={at}.5,i={at},s=\"{at}\" {at}")));
    assert!((1..lines.len()).contains(&points(&node, "d").len()), "the import is not half finished");

    import(&[]);
    import(&["-finish"]);
    assert_points(&node, "d", &Vec::from_iter(lines.iter().map(String::as_str)));
    let metadata = execute(&node, "SHOW RETENTION POLICIES; SHOW CONTINUOUS QUERIES");
    assert!(metadata.contains(r#"["year","8760h0m0s","#) && metadata.contains("QUERY q ON d"), "{metadata}");
    assert!(!dir.path().join("tidemark-move-in").exists());
}
