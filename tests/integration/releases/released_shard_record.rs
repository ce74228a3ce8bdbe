//! Tests the record of shards on released directories whose parts come from different histories.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Command, Output};

use futures_lite::future::block_on;
use tidemark_engine::disk::blocking::BlockingDisk;
use tidemark_engine::journal::{Journal, JournalOptions};
use tidemark_meta::ShardGroupInfo;
use tidemark_meta::known_shards::{self, KnownShard};
use tidemark_meta::store::offline;

use super::released::{archives_dir, check, unpack};
use crate::backups::backup::stdout_of_success;
use crate::support::Node;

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
