#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::rc::Rc;

use tidemark_engine::data::{NodeId, ShardGroupId, ShardId};
use tidemark_engine::disk::BLOCK_BYTES;
use tidemark_engine::disk::sim::SimDisk;
use tidemark_runtime::Runtime;
use tidemark_runtime::sim::Simulation;

use super::*;
use crate::codec::tests::commands;
use crate::{Command, DataDirectory, MetaError, MetaStore, NoTransport, NodeInfo, Registration};

fn create(name: &str) -> Command {
    Command::CreateDatabase { name: name.to_owned(), spec: None, autocreate: true }
}

async fn open(disk: SimDisk, runtime: &Runtime) -> Result<(MetaStore, ReplayReport), Error> {
    MetaStore::open(disk, "meta", StartMode::Bootstrap, Rc::new(NoTransport), runtime).await
}

/// Opens the store on `disk` and returns its metadata.
fn reopen(simulation: &Simulation, disk: SimDisk) -> Result<(ClusterMeta, ReplayReport), Error> {
    let runtime = simulation.runtime();
    simulation.block_on(async move {
        let (store, report) = open(disk, &runtime).await?;
        Ok((ClusterMeta::clone(&store.current()), report))
    })
}

#[test]
fn acknowledged_commands_survive_a_power_failure() {
    let (simulation, disk) = (Simulation::new(1), SimDisk::new(1));
    let (runtime, store_disk) = (simulation.runtime(), disk.clone());
    simulation.block_on(async move {
        let (store, _) = open(store_disk, &runtime).await.expect("failed to open the meta store");
        for at in 0..40 {
            store.propose(create(&format!("db{at}"))).await.outcome.expect("the proposal failed");
        }
    });
    let (meta, _) = reopen(&simulation, disk.crash()).expect("failed to open the meta store");
    assert_eq!(meta.databases.len(), 40);
}

#[test]
fn snapshot_replaces_earlier_entries() {
    let (simulation, disk) = (Simulation::new(2), SimDisk::new(2));
    let (runtime, store_disk) = (simulation.runtime(), disk.clone());
    simulation.block_on(async move {
        let (store, _) = open(store_disk, &runtime).await.expect("failed to open the meta store");
        for at in 0..ENTRIES_MAX + 10 {
            let command =
                if at % 2 == 0 { create("db") } else { Command::DropDatabase { name: "db".into() } };
            store.propose(command).await.outcome.expect("the proposal failed");
        }
        store.propose(create("last")).await.outcome.expect("the proposal failed");
    });
    let (meta, report) = reopen(&simulation, disk.crash()).expect("failed to open the meta store");
    assert_eq!(meta.databases.len(), 1);
    assert!(report.records < 20, "the snapshot did not replace earlier records: {report:?}");
}

#[test]
fn rejected_command_changes_nothing_and_the_next_succeeds() {
    let (simulation, disk) = (Simulation::new(3), SimDisk::new(3));
    let (runtime, store_disk) = (simulation.runtime(), disk.clone());
    simulation.block_on(async move {
        let (store, _) = open(store_disk, &runtime).await.expect("failed to open the meta store");
        assert_eq!(store.propose(create("..")).await.outcome, Err(MetaError::InvalidName));
        assert_eq!(*store.current(), ClusterMeta::default());
        store.propose(create("db")).await.outcome.expect("the proposal failed");
    });
    assert_eq!(
        reopen(&simulation, disk.crash()).expect("failed to open the meta store").0.databases.len(),
        1
    );
}

#[test]
fn commands_rejected_on_a_full_disk_are_never_applied() {
    let (simulation, disk) = (Simulation::new(4), SimDisk::new(4));
    let (runtime, store_disk) = (simulation.runtime(), disk.clone());
    simulation.block_on(async move {
        let (store, _) = open(store_disk.clone(), &runtime).await.expect("failed to open the meta store");
        store.propose(create("first")).await.outcome.expect("the proposal failed");
        store_disk.set_capacity(Some(store_disk.used_bytes()));
        for at in 0..3 {
            let result = store.propose(create(&format!("refused{at}"))).await;
            assert!(matches!(result.outcome, Err(MetaError::Unavailable(_))), "{result:?}");
        }
        store_disk.set_capacity(None);
        store.propose(create("last")).await.outcome.expect("the proposal failed");
        assert_eq!(store.current().databases.len(), 2);
    });
    assert_eq!(
        reopen(&simulation, disk.crash()).expect("failed to open the meta store").0.databases.len(),
        2
    );
}

#[test]
fn legacy_journal_opens_and_accepts_new_commands() {
    let (simulation, disk) = (Simulation::new(5), SimDisk::new(5));
    let mut meta = ClusterMeta::default();
    let journal = Journal::open(disk.clone(), "meta", JournalOptions::without_preallocation(), |_, _| Ok(()));
    let (journal, _) = futures_lite::future::block_on(journal).unwrap();
    for (at, command) in commands().iter().enumerate() {
        apply(&mut meta, command).unwrap();
        let record = match at {
            5 => [&[KIND_META], &codec::encode_meta(&meta)[..]].concat(),
            _ => [&[KIND_COMMAND], &codec::encode_command(command)[..]].concat(),
        };
        futures_lite::future::block_on(journal.append(&record)).unwrap();
    }
    let disk = disk.kill();
    let files = disk.files();
    assert_eq!(reopen(&simulation, disk.clone()).expect("failed to open the meta store").0, meta);
    assert_eq!(disk.files(), files, "opening must not write");
    let (runtime, store_disk) = (simulation.runtime(), disk.clone());
    simulation.block_on(async move {
        let (store, _) = open(store_disk, &runtime).await.expect("failed to open the meta store");
        let result = store.propose(create("new")).await;
        assert!(result.outcome.is_ok() && result.index > meta.index);
    });
    let (reopened, report) = reopen(&simulation, disk.crash()).expect("failed to open the meta store");
    assert_eq!((reopened.database("new").is_some(), report.records), (true, 2));
}

/// Returns a disk with a snapshot and later entries, and every state that the store went through.
fn populated_disk(is_closed: bool) -> (SimDisk, Vec<ClusterMeta>) {
    let (simulation, disk) = (Simulation::new(4), SimDisk::new(4));
    let (runtime, store_disk) = (simulation.runtime(), disk.clone());
    let states = simulation.block_on(async move {
        let (store, _) = open(store_disk, &runtime).await.unwrap();
        let mut states = vec![ClusterMeta::default()];
        for command in commands() {
            store.propose(command).await.outcome.unwrap();
            states.push(ClusterMeta::clone(&store.current()));
        }
        if is_closed {
            store.close().await.unwrap();
        }
        states
    });
    (disk.kill(), states)
}

#[derive(Debug, PartialEq)]
enum Recovery {
    /// The latest state was recovered.
    Complete,
    /// An earlier state was recovered, and no loss was reported.
    SilentLoss,
    /// An earlier state was recovered, and a torn last record was reported.
    Torn,
    /// Opening failed with a corruption error.
    Rejected,
}

/// Opens a disk on which one file is replaced and classifies the result. Panics if it recovers a state that
/// never existed.
fn recover_with_file(
    simulation: &Simulation,
    files: &[(String, Vec<u8>)],
    path: &str,
    bytes: Vec<u8>,
    states: &[ClusterMeta],
    case: &str,
) -> Recovery {
    let disk = SimDisk::new(1);
    for (name, bytes) in files {
        disk.put_file(name, bytes.clone());
    }
    disk.put_file(path, bytes);
    match reopen(simulation, disk) {
        Err(Error::Corrupted { file, .. }) => {
            assert!(file.starts_with("meta"), "{case}: the error names {file}");
            Recovery::Rejected
        }
        Err(error) => panic!("{case}: {error}"),
        Ok((state, report)) => {
            assert!(states.contains(&state), "{case}: recovered a state that never existed");
            match (&state == states.last().unwrap(), report.torn_tail) {
                (true, _) => Recovery::Complete,
                (false, Some((file, _))) => {
                    assert_eq!(file, path, "{case}");
                    Recovery::Torn
                }
                (false, None) => Recovery::SilentLoss,
            }
        }
    }
}

/// Returns the length of a block without its trailing zeros.
fn used_len(block: &[u8]) -> usize {
    block.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)
}

#[test]
fn bit_flips_are_reported_as_corruption_or_a_torn_tail() {
    let simulation = Simulation::new(1);
    for is_closed in [false, true] {
        let (disk, states) = populated_disk(is_closed);
        let files = disk.files();
        let (mut rejected, mut torn) = (0, 0);
        for (path, bytes) in &files {
            for (number, block) in bytes.chunks(BLOCK_BYTES).enumerate() {
                // Include the first byte of padding.
                for at in 0..(used_len(block) + 1).min(block.len()) {
                    // Flip every bit of the headers, and one bit per byte of the checksummed body.
                    for bit in if at < 48 { 0..8 } else { at % 8..at % 8 + 1 } {
                        let mut corrupted = bytes.clone();
                        corrupted[number * BLOCK_BYTES + at] ^= 1 << bit;
                        let case =
                            format!("closed {is_closed}, {path}, block {number}, byte {at}, bit {bit}");
                        match recover_with_file(&simulation, &files, path, corrupted, &states, &case) {
                            Recovery::Complete => assert!(
                                at == used_len(block) || number + 1 == bytes.len() / BLOCK_BYTES,
                                "{case}: not detected"
                            ),
                            Recovery::Torn => torn += 1,
                            Recovery::Rejected => rejected += 1,
                            Recovery::SilentLoss => panic!("{case}: commands were lost silently"),
                        }
                    }
                }
            }
        }
        assert!(rejected > 2000, "only {rejected} bit flips were rejected");
        assert_eq!(torn > 0, !is_closed, "closed {is_closed}: {torn} reported as torn");
    }
}

#[test]
fn truncation_is_reported_unless_at_a_record_boundary() {
    let simulation = Simulation::new(1);
    let (disk, states) = populated_disk(false);
    let files = disk.files();
    let newest = files.last().unwrap().0.clone();
    for (path, bytes) in &files {
        for length in 0..bytes.len() {
            // Within a block's padding, only test the first and last positions.
            let in_block = length % BLOCK_BYTES;
            let start = length - in_block;
            let block = &bytes[start..bytes.len().min(start + BLOCK_BYTES)];
            if in_block > used_len(block) + 1 && in_block + 1 < BLOCK_BYTES {
                continue;
            }
            let case = format!("{path}, truncated to {length} bytes");
            match recover_with_file(&simulation, &files, path, bytes[..length].to_vec(), &states, &case) {
                Recovery::SilentLoss => assert!(*path == newest && in_block == 0, "{case}: silent loss"),
                Recovery::Complete => assert!(length + BLOCK_BYTES > bytes.len(), "{case}: not detected"),
                Recovery::Torn | Recovery::Rejected => {}
            }
        }
    }
}

#[test]
fn no_shard_is_created_until_used_ids_can_be_skipped() {
    let simulation = Simulation::new(1);
    let runtime = simulation.runtime();
    simulation.block_on(async move {
        let (store, _) = open(SimDisk::new(1), &runtime).await.expect("failed to open the meta store");
        let register = async |feature_level| {
            let node = NodeInfo {
                id: NodeId(0),
                http_address: "a:1".into(),
                tcp_address: "a:2".into(),
                is_meta: true,
                is_data: true,
                cores: 1,
            };
            let replaces = store.current().members.first().map_or((0, 0), |it| (it.incarnation, it.member));
            let registration = Registration {
                node,
                token: 1,
                member: store.member(),
                version: String::new(),
                incarnation: 0,
                feature_level,
                data: DataDirectory::Present,
                predecessors: Vec::new(),
            };
            let command = Command::Register { registration, replaces, now: 0 };
            store.propose(command).await.outcome.expect("failed to register");
        };
        let group = |timestamp| Command::CreateShardGroup {
            database: "db".into(),
            retention_policy: "autogen".into(),
            timestamp,
            shards_per_node: 2,
            unreachable: Vec::new(),
        };
        register(5).await;
        store.propose(create("db")).await.outcome.expect("failed to create the database");
        // A stray directory has a number, but no shard.
        store.set_used_ids(ShardGroupId(99), ShardId(0));
        assert_eq!(store.propose(group(0)).await.outcome.expect("failed to create the group").id, 1);

        store.set_used_ids(ShardGroupId(2), ShardId(4));
        let drop_shard = || Command::DropShard { id: ShardId(1), now: 0 };
        let remove = Command::AbandonNode {
            id: NodeId(1),
            accepted_index: 0,
            successors: Vec::new(),
            version: Default::default(),
            now: 0,
        };
        for command in [group(1 << 60), drop_shard(), remove] {
            let refusal = store.propose(command).await.outcome.expect_err("a shard took a used id");
            assert!(matches!(refusal, MetaError::Unavailable(reason) if reason.contains("start all nodes")));
        }

        // Nothing else has raised the feature level yet.
        register(6).await;
        store.propose(drop_shard()).await.outcome.expect("failed to drop the shard");
        assert!(store.current().live_shards().any(|(_, shard)| shard.id > ShardId(4)));
        assert!(store.propose(group(1 << 60)).await.outcome.expect("failed to create the group").id > 2);
    });
}
