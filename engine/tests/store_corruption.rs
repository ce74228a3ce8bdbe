//! Corrupts each file of a stopped store. The corruption must be reported or harmless, and reads must never
//! return wrong values.
//!
//! Each file format has its own tests (journal, corruption.rs, manifest.rs). These tests cover how the store
//! reacts.

use std::cell::RefCell;

use futures_lite::future::block_on;
use tidemark_engine::disk::sim::SimDisk;
use tidemark_engine::{Error, Result};

use crate::support::workload::{Known, possible, workload};
use crate::support::{Model, beside, open, options, read_all, run, tidy};

/// The result of opening and reading a corrupted store.
#[derive(Debug)]
enum Found {
    /// All data was read and no corruption was reported.
    All,
    /// Corruption was reported, and some data may be missing.
    Named,
    /// Opening or reading failed with an error that identifies the file.
    Refused,
}

/// Returns the disk of a killed store and its expected contents. The disk has rows in the WAL and in files,
/// tombstones, and field types.
fn left_behind() -> (SimDisk, Model) {
    let disk = SimDisk::new(3);
    let known = RefCell::new(Known::default());
    block_on(async {
        let store = open(&disk, options(0, &[0])).await.expect("opens");
        beside(&store, workload(&store, &known)).await.expect("workload completes");
    });
    let mut contents = possible(&known.borrow());
    assert_eq!(contents.len(), 2, "expected states with and without the unacknowledged operation");
    (disk.kill(), contents.remove(0))
}

fn read(disk: &SimDisk) -> Result<(Model, Vec<String>)> {
    let store = block_on(open(disk, options(0, &[0])))?;
    let model = run(&store, read_all(&store))?;
    let (replays, types) = (store.replays(), store.take_damages());
    let damages = replays.iter().flat_map(|wal| &wal.report.damages).chain(&types);
    let mut named: Vec<String> = damages.map(|damage| damage.file.clone()).collect();
    // Corruption in the last record looks like a torn write and is reported as one.
    named.extend(replays.iter().filter_map(|wal| Some(wal.report.torn.as_ref()?.0.clone())));
    Ok((tidy(model), named))
}

/// Builds a disk from `files`, with the file at `path` replaced.
fn with_file(files: &[(String, Vec<u8>)], path: &str, bytes: Vec<u8>) -> SimDisk {
    let disk = SimDisk::new(1);
    for (known, bytes) in files {
        disk.put_file(known, bytes.clone());
    }
    disk.put_file(path, bytes);
    disk
}

fn check(files: &[(String, Vec<u8>)], path: &str, bytes: Vec<u8>, whole: &Model, what: &str) -> Found {
    let disk = with_file(files, path, bytes);
    match read(&disk) {
        Err(Error::Corrupted { file, .. }) => {
            let folder = path.rsplit_once('/').map_or("", |(folder, _)| folder);
            assert!(file.starts_with(folder), "{what}: the error names the wrong file, {file}");
            Found::Refused
        }
        Err(error) => panic!("{what}: {error}"),
        Ok((held, named)) => {
            for (key, series) in &held {
                for (time, row) in series {
                    for (field, value) in row {
                        let right = whole.get(key).and_then(|series| series.get(time)?.get(field));
                        // If the corruption destroyed a delete, the deleted rows may reappear.
                        let is_right = right == Some(value) || (right.is_none() && !named.is_empty());
                        assert!(is_right, "{what}: {key:?} {time} {field:?} reads {value:?}, not {right:?}");
                    }
                }
            }
            assert!(
                held == *whole || !named.is_empty(),
                "{what}: rows are missing but no corruption was reported"
            );
            if named.is_empty() { Found::All } else { Found::Named }
        }
    }
}

/// Returns the length of a file without its trailing zeros.
fn used(bytes: &[u8]) -> usize {
    bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)
}

#[test]
fn a_flipped_bit_in_any_file_is_named_or_harmless() {
    let (disk, whole) = left_behind();
    let files = disk.files();
    let (mut named, mut refused, mut all) = (0, 0, 0);
    for (path, bytes) in &files {
        // Flipping every bit would take minutes, and each file format has its own test for that.
        let step = (used(bytes) / 40).max(1) | 1;
        for at in (0..used(bytes)).step_by(step) {
            let mut changed = bytes.clone();
            changed[at] ^= 1 << (at % 8);
            match check(&files, path, changed, &whole, &format!("{path}, byte {at}")) {
                Found::All => all += 1,
                Found::Named => named += 1,
                Found::Refused => refused += 1,
            }
        }
    }
    assert!(named > 4 && refused > 20, "{named} reported, {refused} failed, {all} harmless");
}

#[test]
fn a_file_cut_anywhere_is_named_or_harmless() {
    let (disk, whole) = left_behind();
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
        let step = (used(bytes) / 25).max(1) | 1;
        for length in (0..used(bytes)).step_by(step) {
            check(&files, path, bytes[..length].to_vec(), &whole, &format!("{path}, truncated to {length}"));
        }
    }
}
