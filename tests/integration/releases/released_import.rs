//! Tests that an import that an earlier release began can be finished. `tests/released/import/make` describes
//! the data.

use std::fs;
use std::path::Path;
use std::process::Command;

use tidemark_engine::data::binary::decode_exact;

use crate::releases::released_cluster::use_directories;
use crate::support::Node;
use crate::support::points::{QUIET, assert_points, execute, points};
use crate::support::repository::{Run, find_files, path_str, read_tree, unpack_released};

/// The time of a point that was deleted after its shard group was imported.
const DELETED_HOUR: u32 = 1177;

struct Migration {
    node: Node,
    dir: tempfile::TempDir,
}

impl Migration {
    /// Unpacks the killed import of 0.1.2, and lets `edit` change its work directory.
    fn new(edit: impl FnOnce(&Path)) -> Self {
        Self::of_release("b23b4cde", edit)
    }

    fn of_release(release: &str, edit: impl FnOnce(&Path)) -> Self {
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        unpack_released(&format!("import/{release}"), dir.path());
        edit(&dir.path().join("tidemark-move-in"));
        let root = dir.path().to_owned();
        Self { node: Node::start_prepared(QUIET, move |command| _ = use_directories(command, &root)), dir }
    }

    fn import(&self, flags: &str) -> Run {
        let mut command = Command::new(env!("CARGO_BIN_EXE_tidemarkd"));
        command
            .args(["import-influxdb", "-host", &self.node.client().address])
            .args(flags.split_whitespace());
        Run::of(command.arg("source").current_dir(&self.dir))
    }

    /// Checks the result, in which the policy `year` has this `duration`.
    #[track_caller]
    fn resume_and_finish(&self, duration: &str) {
        let hours = (0..8).flat_map(|week| week * 168..week * 168 + 3).filter(|hour| *hour != DELETED_HOUR);
        let lines =
            Vec::from_iter(hours.map(|at| format!("m,host=a b=true,f={at}.5,i={at},s=\"{at}\" {at}")));
        assert!((1..lines.len()).contains(&points(&self.node, "d").len()), "the import is not half finished");
        self.import("-finish").fails_with("no complete import");
        self.import("").succeeds().prints("4 tasks were already completed");
        self.import("-finish").succeeds();
        assert_points(&self.node, "d", &Vec::from_iter(lines.iter().map(String::as_str)));
        let metadata = execute(&self.node, "SHOW RETENTION POLICIES; SHOW CONTINUOUS QUERIES");
        assert!(
            metadata.contains(&format!(r#"["year","{duration}","#)) && metadata.contains("QUERY q"),
            "{metadata}"
        );
        let files = read_tree(&self.dir.path().join("tidemark-move-in")).into_keys();
        let names = Vec::from_iter(files.filter_map(|path| Some(path.file_name()?.to_owned())));
        assert_eq!(names, [".tidemark-work", "import.state", "lock"]);
    }
}

/// Rewrites a work directory as release 0.1.1 wrote it.
fn downgrade(work: &Path) {
    type Record = ((u64, Vec<((Vec<u8>, u64), (u64, u64))>), ((Vec<String>, Vec<String>), (u64, bool)));
    for (path, bytes) in
        read_tree(work).into_iter().filter(|it| !it.0.ends_with("lock") && !it.0.ends_with("target"))
    {
        if let Some((name, _)) = path_str(&path).strip_suffix(".record").and_then(|it| it.rsplit_once('-')) {
            let mut prefixes = (0..bytes.len()).map(|length| &bytes[..length]);
            let record = prefixes.find(|it| decode_exact::<Record>(it).is_ok()).expect("invalid record");
            fs::write(format!("{name}.record"), record).expect("failed to write the file");
        }
        fs::remove_file(&path).expect("failed to remove the file");
    }
}

#[test]
fn released_import_resumes_and_finishes() {
    for release in ["b23b4cde", "992af534"] {
        Migration::of_release(release, |_| {}).resume_and_finish("8760h0m0s");
    }
}

#[test]
fn released_import_of_a_second_target_resumes_from_its_subdirectory() {
    let migration = Migration::new(|work| {
        let (files, nested) = (read_tree(work), work.join("cluster-5"));
        fs::create_dir(&nested).expect("failed to create the directory");
        for (path, bytes) in files {
            fs::write(nested.join(path.file_name().unwrap_or_default()), bytes)
                .expect("failed to write the file");
            if !path.ends_with(".tidemark-work") {
                fs::remove_file(path).expect("failed to remove the file");
            }
        }
    });
    migration.resume_and_finish("8760h0m0s");
}

#[test]
fn import_of_the_first_release_resumes_with_touched_files_and_keeps_other_files() {
    let migration = Migration::new(downgrade);
    for path in find_files(&migration.dir.path().join("source"), "tsm") {
        let touched = fs::File::open(path).and_then(|file| file.set_modified(std::time::UNIX_EPOCH));
        touched.expect("failed to set the time");
    }
    let path = |name: &str| migration.dir.path().join(name);
    for name in ["2024-10-15.txt", "1-1-0.txt"] {
        fs::write(path("tidemark-move-in").join(name), name).expect("failed to write the file");
    }
    migration.import("-meta-only").succeeds();
    assert_eq!(fs::read(path("tidemark-move-in-left-out.txt")).ok(), Some(b"1-1-0.txt".to_vec()));
    fs::remove_file(path("tidemark-move-in/2024-10-15.txt")).expect("the user's file is gone");
    migration.resume_and_finish("8760h0m0s");
}

#[test]
fn import_of_the_first_release_does_not_shorten_a_policy_with_its_own_history() {
    let migration = Migration::new(downgrade);
    assert_eq!(migration.node.client().write("db=d&rp=year", "own v=1 1").status, 204);
    migration.resume_and_finish("0s");
}

#[test]
fn import_that_the_release_completed_can_be_finished() {
    let migration = Migration::new(|work| {
        for path in find_files(work, "record").into_iter().chain([work.join("import-incomplete")]) {
            fs::remove_file(path).expect("failed to remove the file");
        }
    });
    migration.import("-finish").succeeds().prints("d.year resumes");
}
