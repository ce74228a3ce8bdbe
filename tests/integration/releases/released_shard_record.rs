//! Tests the record of shards on released directories whose parts come from different histories.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Command, Output};
use std::sync::Arc;

use futures_lite::future::block_on;
use tidemark_engine::data::{ShardGroupId, ShardId};
use tidemark_engine::disk::blocking::BlockingDisk;
use tidemark_engine::journal::{Journal, JournalOptions};
use tidemark_engine::wal::{Entry, EntryKind, WalOptions, WalReplay};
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
    assert!(error.contains("rows of another shard"), "{error}");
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

/// Returns the body of an entry that the released server has logged.
async fn released_entry(wanted: EntryKind) -> Vec<u8> {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let _ = unpack(&archives_dir().join("992af534-killed.tar.gz"), dir.path());
    let opened = WalReplay::open(BlockingDisk::new(dir.path()), 0, WalOptions::default()).await;
    let mut replay = opened.expect("failed to open the WAL");
    while let Some(record) = replay.next().await.expect("failed to read the WAL") {
        if let Some((.., body)) = record.entries.iter().map(Entry::parts).find(|it| it.1 == wanted) {
            return body.to_vec();
        }
    }
    panic!("the WAL has no entry of the kind {wanted:?}");
}

/// Gives the ids of `data/GROUP/SHARD` to another shard in the WAL directory, and logs one entry for it.
async fn log_for_another_shard(dir: &Path, (group, shard): (ShardGroupId, ShardId), kind: EntryKind) {
    let meta = offline::read(BlockingDisk::new(dir.join("meta")), "journal").await.meta;
    let (template, _) = meta.live_shards().next().expect("the metadata has no shard");
    // The record of the files agrees with the metadata, if that has the shard.
    let live = KnownShard::all_of(&meta).find(|it| it.ids() == (group, shard));
    let with_fingerprint = |fingerprint| {
        let mut info = ShardGroupInfo { id: group, fingerprint, ..template.clone() };
        info.shards[0].id = shard;
        KnownShard::of_group(&info).next().expect("the group has no shard")
    };
    let shards = [live.unwrap_or_else(|| with_fingerprint(7)), with_fingerprint(8)];
    for (journal, known) in known_shards::DIRS.into_iter().zip(shards) {
        append(dir, journal, &known_shards::encode_records(meta.cluster_id, &[known])[0]).await;
    }
    let body = &released_entry(kind).await;
    let entry = match kind {
        EntryKind::Write => Entry::Write { shard, group, batch: body },
        _ => Entry::Delete { shard, group, body },
    };
    let opened = WalReplay::open(BlockingDisk::new(dir), 0, WalOptions::default()).await;
    let (wal, _) = opened.expect("failed to open the WAL").finish(0).await.expect("failed to read the WAL");
    wal.append(&[entry]).await.expect("failed to append");
}

/// Checks that the server refuses to start, and leaves the conflict for the export to report.
fn check_refusal(ids: (u64, u64), kind: EntryKind) {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let prepare = Arc::new(unpack(&archives_dir().join("992af534-stopped.tar.gz"), dir.path()));
    let files = dir.path().join(format!("data/{}/{}", ids.0, ids.1));
    if !files.exists() {
        std::fs::create_dir_all(&files).expect("failed to create the shard's directory");
        for name in ["manifest", "000000001.tsm"] {
            std::fs::copy(dir.path().join("data/3/6").join(name), files.join(name)).expect("failed to copy");
        }
    }
    block_on(log_for_another_shard(dir.path(), (ShardGroupId(ids.0), ShardId(ids.1)), kind));
    let before = export(&*prepare, &["-unlisted", "found"]);
    let for_server = Arc::clone(&prepare);
    let error = Node::startup_error_with_command("", move |command| for_server(command));
    assert!(error.contains(&format!("another shard group with the id {}", ids.0)), "{error}");
    let after = export(&*prepare, &["-unlisted", "found"]);
    let error = String::from_utf8_lossy(&after.stderr);
    assert!(!after.status.success() && error.contains("rows of another shard"), "{error}");
    assert!(after.stdout.contains(&b'=') && after.stdout == before.stdout);
}

#[test]
fn rows_of_another_shard_are_not_replayed_into_files_that_the_metadata_lacks() {
    check_refusal((100, 200), EntryKind::Write);
}

#[test]
fn delete_of_another_shard_is_not_replayed_into_files_that_the_metadata_lacks() {
    check_refusal((100, 200), EntryKind::Delete);
}

#[test]
fn delete_of_another_shard_is_not_replayed_into_a_live_shard() {
    check_refusal((3, 6), EntryKind::Delete);
}

/// Without its copy, a directory is what release 0.2.0 leaves after it has given the ids to other shards.
#[test]
fn directory_of_an_earlier_release_is_not_served_as_a_newer_shard() {
    for copy in known_shards::DIRS {
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let prepare = Arc::new(unpack(&archives_dir().join("992af534-stopped.tar.gz"), dir.path()));
        let (for_node, for_error) = (Arc::clone(&prepare), Arc::clone(&prepare));
        let mut node = Node::start_prepared("", move |command| for_node(command));
        node.client().query("", "CREATE DATABASE newer");
        assert_eq!(node.client().write("db=newer", "m v=1 1").status, 204);
        node.stop();
        node.restart();
        assert_eq!(node.client().write("db=newer", "m v=2 2").status, 204);
        node.kill();

        std::fs::remove_dir_all(dir.path().join(copy)).expect("failed to remove the copy");
        let advice = format!("data.dir has no {copy}");
        let error = Node::startup_error_with_command("", move |command| for_error(command));
        assert!(error.contains(&advice), "{error}");
        let output = export(&*prepare, &[]);
        assert!(!output.status.success() && String::from_utf8_lossy(&output.stderr).contains(&advice));
        assert!(!String::from_utf8_lossy(&output.stdout).contains("CONTEXT-DATABASE:newer"));

        std::fs::create_dir(dir.path().join(copy)).expect("failed to create the directory");
        node.restart();
        let sum = node.client().query("newer", "SELECT sum(v) FROM m");
        assert!(sum.contains("[0,3]"), "{sum}");
    }
}

#[test]
fn wal_of_another_shard_is_refused_before_the_shard_has_files() {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let prepare = unpack(&archives_dir().join("992af534-stopped.tar.gz"), dir.path());
    block_on(log_for_another_shard(dir.path(), (ShardGroupId(100), ShardId(200)), EntryKind::Write));
    let rows = stdout_of_success(&export(&prepare, &["-unlisted", "found"]));
    assert!(rows.contains("group_100"), "{rows}");
    let error = Node::startup_error_with_command("", prepare);
    assert!(error.contains("another shard group with the id 100"), "{error}");
}
