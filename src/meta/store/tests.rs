#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::rc::Rc;

use tidemark_engine::disk::BLOCK_BYTES;
use tidemark_engine::disk::sim::SimDisk;
use tidemark_runtime::Runtime;
use tidemark_runtime::sim::Simulation;

use super::*;
use crate::codec::tests::commands;
use crate::{Command, MetaError, MetaStore, NoLink};

fn create(name: &str) -> Command {
    Command::CreateDatabase { name: name.to_owned(), spec: None, autocreate: true }
}

async fn open(disk: SimDisk, runtime: &Runtime) -> Result<(MetaStore, ReplayReport), Error> {
    MetaStore::open(disk, "meta", Beginning::Alone, Rc::new(NoLink), runtime).await
}

/// Opens the store on `disk` and returns its metadata.
fn opened(simulation: &Simulation, disk: SimDisk) -> Result<(Data, ReplayReport), Error> {
    let runtime = simulation.runtime();
    simulation.block_on(async move {
        let (store, report) = open(disk, &runtime).await?;
        Ok((Data::clone(&store.current()), report))
    })
}

#[test]
fn what_was_answered_is_there_after_a_power_cut() {
    let (simulation, disk) = (Simulation::new(1), SimDisk::new(1));
    let (runtime, written) = (simulation.runtime(), disk.clone());
    simulation.block_on(async move {
        let (store, _) = open(written, &runtime).await.expect("opens");
        for at in 0..40 {
            store.propose(create(&format!("db{at}"))).await.outcome.expect("proposed");
        }
    });
    let (data, _) = opened(&simulation, disk.crash()).expect("opens");
    assert_eq!(data.databases.len(), 40);
}

#[test]
fn a_state_replaces_the_entries_before_it() {
    let (simulation, disk) = (Simulation::new(2), SimDisk::new(2));
    let (runtime, written) = (simulation.runtime(), disk.clone());
    simulation.block_on(async move {
        let (store, _) = open(written, &runtime).await.expect("opens");
        for at in 0..ENTRIES_MAX + 10 {
            let command =
                if at % 2 == 0 { create("db") } else { Command::DropDatabase { name: "db".into() } };
            store.propose(command).await.outcome.expect("proposed");
        }
        store.propose(create("last")).await.outcome.expect("proposed");
    });
    let (data, report) = opened(&simulation, disk.crash()).expect("opens");
    assert_eq!(data.databases.len(), 1);
    assert!(report.records < 20, "{report:?}");
}

#[test]
fn a_refused_command_changes_nothing_and_the_next_is_taken() {
    let (simulation, disk) = (Simulation::new(3), SimDisk::new(3));
    let (runtime, written) = (simulation.runtime(), disk.clone());
    simulation.block_on(async move {
        let (store, _) = open(written, &runtime).await.expect("opens");
        assert_eq!(store.propose(create("..")).await.outcome, Err(MetaError::InvalidName));
        assert_eq!(*store.current(), Data::default());
        store.propose(create("db")).await.outcome.expect("proposed");
    });
    assert_eq!(opened(&simulation, disk.crash()).expect("opens").0.databases.len(), 1);
}

#[test]
fn a_full_disk_takes_no_command_and_none_comes_back_when_there_is_room() {
    let (simulation, disk) = (Simulation::new(4), SimDisk::new(4));
    let (runtime, written) = (simulation.runtime(), disk.clone());
    simulation.block_on(async move {
        let (store, _) = open(written.clone(), &runtime).await.expect("opens");
        store.propose(create("first")).await.outcome.expect("proposed");
        written.set_capacity(Some(written.used_bytes()));
        for at in 0..3 {
            let full = store.propose(create(&format!("refused{at}"))).await;
            assert!(matches!(full.outcome, Err(MetaError::Unavailable(_))), "{full:?}");
        }
        written.set_capacity(None);
        store.propose(create("last")).await.outcome.expect("proposed");
        assert_eq!(store.current().databases.len(), 2);
    });
    assert_eq!(opened(&simulation, disk.crash()).expect("opens").0.databases.len(), 2);
}

#[test]
fn a_catalogue_of_one_node_from_before_the_cluster_opens_and_goes_on() {
    let (simulation, disk) = (Simulation::new(5), SimDisk::new(5));
    let mut data = Data::default();
    let journal = Journal::open(disk.clone(), "meta", JournalOptions::growing(), |_, _| Ok(()));
    let (journal, _) = futures_lite::future::block_on(journal).unwrap();
    for (at, command) in commands().iter().enumerate() {
        apply(&mut data, command).unwrap();
        let record = match at {
            5 => [&[KIND_DATA], &codec::encode_data(&data)[..]].concat(),
            _ => [&[KIND_COMMAND], &codec::encode_command(command)[..]].concat(),
        };
        futures_lite::future::block_on(journal.append(&record)).unwrap();
    }
    let disk = disk.kill();
    let files = disk.files();
    assert_eq!(opened(&simulation, disk.clone()).expect("opens").0, data);
    assert_eq!(disk.files(), files, "opening must not write");
    let (runtime, written) = (simulation.runtime(), disk.clone());
    simulation.block_on(async move {
        let (store, _) = open(written, &runtime).await.expect("opens");
        let decision = store.propose(create("new")).await;
        assert!(decision.outcome.is_ok() && decision.index > data.index);
    });
    let (found, report) = opened(&simulation, disk.crash()).expect("opens");
    assert_eq!((found.database("new").is_some(), report.records), (true, 2));
}

/// Returns a disk with a snapshot and later entries, and every state that the store went through.
fn left_behind(is_closed: bool) -> (SimDisk, Vec<Data>) {
    let (simulation, disk) = (Simulation::new(4), SimDisk::new(4));
    let (runtime, written) = (simulation.runtime(), disk.clone());
    let states = simulation.block_on(async move {
        let (store, _) = open(written, &runtime).await.unwrap();
        let mut states = vec![Data::default()];
        for command in commands() {
            store.propose(command).await.outcome.unwrap();
            states.push(Data::clone(&store.current()));
        }
        if is_closed {
            store.close().await.unwrap();
        }
        states
    });
    (disk.kill(), states)
}

#[derive(Debug, PartialEq)]
enum Found {
    /// The latest state was recovered.
    All,
    /// An earlier state was recovered, and no loss was reported.
    Silent,
    /// An earlier state was recovered, and a torn last record was reported.
    Torn,
    /// Opening failed with a corruption error.
    Refused,
}

/// Opens a disk on which one file is replaced and classifies the result. Panics if it recovers a state that
/// never existed.
fn found(
    simulation: &Simulation,
    files: &[(String, Vec<u8>)],
    path: &str,
    bytes: Vec<u8>,
    states: &[Data],
    what: &str,
) -> Found {
    let disk = SimDisk::new(1);
    for (known, bytes) in files {
        disk.put_file(known, bytes.clone());
    }
    disk.put_file(path, bytes);
    match opened(simulation, disk) {
        Err(Error::Corrupted { file, .. }) => {
            assert!(file.starts_with("meta"), "{what}: the error names {file}");
            Found::Refused
        }
        Err(error) => panic!("{what}: {error}"),
        Ok((state, report)) => {
            assert!(states.contains(&state), "{what}: recovered a state that never existed");
            match (&state == states.last().unwrap(), report.torn) {
                (true, _) => Found::All,
                (false, Some((file, _))) => {
                    assert_eq!(file, path, "{what}");
                    Found::Torn
                }
                (false, None) => Found::Silent,
            }
        }
    }
}

/// Returns the length of a block without its trailing zeros.
fn used(block: &[u8]) -> usize {
    block.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)
}

#[test]
fn every_flipped_bit_of_the_journal_is_named_and_only_the_last_record_of_a_killed_node_is_left_out() {
    let simulation = Simulation::new(1);
    for is_closed in [false, true] {
        let (disk, states) = left_behind(is_closed);
        let files = disk.files();
        let (mut refused, mut torn) = (0, 0);
        for (path, bytes) in &files {
            for (number, block) in bytes.chunks(BLOCK_BYTES).enumerate() {
                // Include the first byte of padding.
                for at in 0..(used(block) + 1).min(block.len()) {
                    // Flip every bit of the headers, and one bit per byte of the checksummed body.
                    for bit in if at < 48 { 0..8 } else { at % 8..at % 8 + 1 } {
                        let mut changed = bytes.clone();
                        changed[number * BLOCK_BYTES + at] ^= 1 << bit;
                        let what =
                            format!("closed {is_closed}, {path}, block {number}, byte {at}, bit {bit}");
                        match found(&simulation, &files, path, changed, &states, &what) {
                            Found::All => assert!(
                                at == used(block) || number + 1 == bytes.len() / BLOCK_BYTES,
                                "{what}: not detected"
                            ),
                            Found::Torn => torn += 1,
                            Found::Refused => refused += 1,
                            Found::Silent => panic!("{what}: commands were lost silently"),
                        }
                    }
                }
            }
        }
        assert!(refused > 2000, "only {refused} rejected");
        assert_eq!(torn > 0, !is_closed, "closed {is_closed}: {torn} reported as torn");
    }
}

#[test]
fn a_cut_journal_is_named_unless_whole_records_at_its_end_are_gone() {
    let simulation = Simulation::new(1);
    let (disk, states) = left_behind(false);
    let files = disk.files();
    let newest = files.last().unwrap().0.clone();
    for (path, bytes) in &files {
        for length in 0..bytes.len() {
            // Within a block's padding, only test the first and last positions.
            let in_block = length % BLOCK_BYTES;
            let start = length - in_block;
            let block = &bytes[start..bytes.len().min(start + BLOCK_BYTES)];
            if in_block > used(block) + 1 && in_block + 1 < BLOCK_BYTES {
                continue;
            }
            let what = format!("{path}, cut to {length}");
            match found(&simulation, &files, path, bytes[..length].to_vec(), &states, &what) {
                Found::Silent => assert!(*path == newest && in_block == 0, "{what}: silent loss"),
                Found::All => assert!(length + BLOCK_BYTES > bytes.len(), "{what}: not detected"),
                Found::Torn | Found::Refused => {}
            }
        }
    }
}
