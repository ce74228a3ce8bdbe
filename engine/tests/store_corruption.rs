//! Corrupts each file of a stopped store. The corruption must be reported or harmless, and reads must never
//! return wrong values.
//!
//! Each file format has its own tests (journal, corruption.rs, manifest.rs). These tests cover how the store
//! reacts.

use std::cell::RefCell;

use futures_lite::future::block_on;
use tidemark_engine::disk::sim::SimDisk;
use tidemark_engine::{Error, Result};

use crate::support::workload::{History, recycling_options, valid_states, workload};
use crate::support::{Model, normalized, open, read_all, run, with_commit_loop};

/// The result of opening and reading a corrupted store.
#[derive(Debug)]
enum Outcome {
    /// All data was read and no corruption was reported.
    Intact,
    /// Corruption was reported, and some data may be missing.
    Reported,
    /// Opening or reading failed with an error that identifies the file.
    Failed,
}

/// Returns the disk of a killed store and its expected contents. The disk has rows in the WAL and in files,
/// tombstones, and field types.
fn killed_store() -> (SimDisk, Model) {
    let disk = SimDisk::new(3);
    let history = RefCell::new(History::default());
    block_on(async {
        let store = open(&disk, recycling_options()).await.expect("open failed");
        with_commit_loop(&store, workload(&store, &history)).await.expect("workload failed");
    });
    let mut contents = valid_states(&history.borrow());
    assert_eq!(contents.len(), 2, "expected states with and without the unacknowledged operation");
    (disk.kill(), contents.remove(0))
}

/// Opens the store. Returns its contents and the paths of the files that were reported as corrupt.
fn read(disk: &SimDisk) -> Result<(Model, Vec<String>)> {
    let store = block_on(open(disk, recycling_options()))?;
    let model = run(&store, read_all(&store))?;
    let (replays, types) = (store.replays(), store.take_field_corruptions());
    let corruptions = replays.iter().flat_map(|wal| &wal.report.corruptions).chain(&types);
    let mut reported: Vec<String> = corruptions.map(|corruption| corruption.file.clone()).collect();
    // Corruption in the last record looks like a torn write and is reported as one.
    reported.extend(replays.iter().filter_map(|wal| Some(wal.report.torn_tail.as_ref()?.0.clone())));
    Ok((normalized(model), reported))
}

/// Builds a disk from `files`, with the file at `path` replaced.
fn with_file(files: &[(String, Vec<u8>)], path: &str, bytes: Vec<u8>) -> SimDisk {
    let disk = SimDisk::new(1);
    for (name, bytes) in files {
        disk.put_file(name, bytes.clone());
    }
    disk.put_file(path, bytes);
    disk
}

/// Replaces the file at `path` with `bytes`, reads the store, and asserts that it returns no wrong values.
fn check(
    files: &[(String, Vec<u8>)],
    path: &str,
    bytes: Vec<u8>,
    expected: &Model,
    context: &str,
) -> Outcome {
    let disk = with_file(files, path, bytes);
    match read(&disk) {
        Err(Error::Corrupted { file, .. }) => {
            let dir = path.rsplit_once('/').map_or("", |(dir, _)| dir);
            assert!(file.starts_with(dir), "{context}: the error names the wrong file, {file}");
            Outcome::Failed
        }
        Err(error) => panic!("{context}: {error}"),
        Ok((stored, reported)) => {
            for (key, series) in &stored {
                for (time, row) in series {
                    for (field, value) in row {
                        let expected_value =
                            expected.get(key).and_then(|series| series.get(time)?.get(field));
                        // If the corruption destroyed a delete, the deleted rows may reappear.
                        let is_correct = expected_value == Some(value)
                            || (expected_value.is_none() && !reported.is_empty());
                        assert!(
                            is_correct,
                            "{context}: {key:?} {time} {field:?} reads {value:?}, not {expected_value:?}"
                        );
                    }
                }
            }
            assert!(
                stored == *expected || !reported.is_empty(),
                "{context}: rows are missing but no corruption was reported"
            );
            if reported.is_empty() { Outcome::Intact } else { Outcome::Reported }
        }
    }
}

/// Returns the length of a file without its trailing zeros.
fn used_len(bytes: &[u8]) -> usize {
    bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)
}

#[test]
fn bit_flip_in_any_file_is_reported_or_harmless() {
    let (disk, expected) = killed_store();
    let files = disk.files();
    let (mut reported, mut failed, mut harmless) = (0, 0, 0);
    for (path, bytes) in &files {
        // Flipping every bit would take minutes, and each file format has its own test for that.
        let step = (used_len(bytes) / 40).max(1) | 1;
        for at in (0..used_len(bytes)).step_by(step) {
            let mut changed = bytes.clone();
            changed[at] ^= 1 << (at % 8);
            match check(&files, path, changed, &expected, &format!("{path}, byte {at}")) {
                Outcome::Intact => harmless += 1,
                Outcome::Reported => reported += 1,
                Outcome::Failed => failed += 1,
            }
        }
    }
    assert!(reported > 4 && failed > 20, "{reported} reported, {failed} failed, {harmless} harmless");
}

#[test]
fn truncation_of_any_file_is_reported_or_harmless() {
    let (disk, expected) = killed_store();
    let files = disk.files();
    for (path, bytes) in &files {
        // Truncating the newest segment of a WAL or field type journal is undetectable, because it looks as
        // if the last records were never written.
        let is_newest = files
            .iter()
            .filter(|(other, _)| {
                other.rsplit_once('/').map(|pair| pair.0) == path.rsplit_once('/').map(|pair| pair.0)
            })
            .all(|(other, _)| other <= path);
        if path.ends_with(".seg") && is_newest {
            continue;
        }
        let step = (used_len(bytes) / 25).max(1) | 1;
        for length in (0..used_len(bytes)).step_by(step) {
            check(
                &files,
                path,
                bytes[..length].to_vec(),
                &expected,
                &format!("{path}, truncated to {length}"),
            );
        }
    }
}
