//! Repairs replicas from each other, and checks that their coverage always matches their rows.

use futures_lite::future::{block_on, yield_now, zip};
use proptest::prelude::*;
use tidemark_engine::Result;
use tidemark_engine::codec::Format;
use tidemark_engine::data::ShardRef;
use tidemark_engine::data::coverage::Coverage;
use tidemark_engine::data::replica_state::{ReplicaState, WatermarkAdvance};
use tidemark_engine::disk::BLOCK_BYTES;
use tidemark_engine::disk::sim::SimDisk;
use tidemark_engine::store::{FileOrigin, Store, StoreOptions, Transfer};

use crate::overwrites::{Event, apply, compact_and_read, deliver, event, replica_options, version};
use crate::support::scan::scan;
use crate::support::{Model, Point, SECOND, normalized, open, run, run_until_idle, shards};

pub const NOW: u64 = SECOND;

pub struct Replica {
    pub disk: SimDisk,
    pub store: Store<SimDisk>,
}

impl Replica {
    pub fn open_without_reading(disk: SimDisk) -> Self {
        Self { store: block_on(open(&disk, replica_options())).expect("open failed"), disk }
    }

    fn open(disk: SimDisk) -> Self {
        let replica = Self::open_without_reading(disk);
        // A read waits for the WAL replay, which must not be interrupted.
        replica.contents();
        replica
    }

    pub fn new(seed: u64) -> Self {
        Self::open(SimDisk::new(seed))
    }

    pub fn crash(&mut self) {
        *self = Self::open(self.disk.crash());
    }

    /// Delivers the event with this number, which determines its version.
    pub fn deliver(&self, number: usize, event: &Event) {
        run(&self.store, deliver(&self.store, event, version(number), NOW)).expect("delivery failed");
    }

    pub fn state(&self, shard: ShardRef) -> ReplicaState {
        let state = run(&self.store, self.store.begin_repair(shard)).expect("failed to get the state");
        self.store.end_repair(shard);
        state
    }

    pub fn contents(&self) -> Model {
        normalized(run(&self.store, scan(&self.store, 0, false, 0)).expect("read failed"))
    }

    pub fn compact(&self, seconds: u64) {
        run(&self.store, run_until_idle(&self.store, NOW + seconds * SECOND))
            .expect("background work failed");
    }

    /// Uploads and verifies the files of a transfer.
    pub fn receive(&self, source: &Self, shard: ShardRef, transfer: &Transfer) {
        self.receive_as(source, shard, transfer, |id| id);
    }

    /// Like [`receive`](Self::receive), but maps each file's ID to the ID of its upload.
    pub fn receive_as(
        &self,
        source: &Self,
        shard: ShardRef,
        transfer: &Transfer,
        upload_id: impl Fn(u64) -> u64,
    ) {
        for file in &transfer.manifest.files {
            let read = source.store.read_export(shard, file.id, 0, file.bytes as usize, NOW);
            let mut bytes = run(&source.store, read).expect("read failed");
            bytes.resize(bytes.len().next_multiple_of(BLOCK_BYTES), 0);
            run(&self.store, async {
                self.store
                    .put_part(shard, upload_id(file.id), 0, &bytes)
                    .await
                    .expect("failed to write the file");
                let fields = self
                    .store
                    .check_incoming(shard, upload_id(file.id))
                    .await
                    .expect("intact file was rejected");
                let types =
                    self.store.register_fields(shard.group, fields).await.expect("failed to register fields");
                self.store.cache_field_types(shard.group, &types);
            });
        }
    }

    /// Repairs every shard from `source`. Returns whether any was rebuilt.
    pub fn repair(&self, source: &Self, is_rebuild: bool) -> Result<bool> {
        let mut was_rebuilt = false;
        for shard in shards() {
            let before = run(&self.store, self.store.begin_repair(shard))?;
            let receiver = (!is_rebuild).then_some(&before);
            let token = u64::from(source.disk.changes() as u32) << 8 | shard.shard.0 << 2;
            let transfer = run(&source.store, source.store.export_transfer(shard, receiver, token, NOW))?;
            self.receive(source, shard, &transfer);
            let replayed = [self.store.replay_position(shard)];
            let installed =
                run(&self.store, self.store.install_transfer(shard, &transfer, &before, &replayed, NOW));
            self.store.end_repair(shard);
            installed?;
            was_rebuilt |= transfer.since.is_none();
        }
        Ok(was_rebuilt)
    }
}

/// Raises the watermark of `replicas[at]` to `fence` in each shard whose replicas all have the same batches.
pub fn advance(replicas: &[Replica], at: usize, fence: u64) {
    for shard in shards() {
        let states: Vec<_> = replicas.iter().map(|replica| replica.state(shard)).collect();
        let required: Coverage = states.iter().flat_map(|state| state.coverage.spans()).copied().collect();
        let base_max = states.iter().map(|state| state.base).max().unwrap_or(0);
        if states.iter().all(|state| state.contains(&required) && state.watermark >= base_max) {
            let base = states.iter().map(|state| state.saved_watermark).min().unwrap_or(0);
            let (store, advance) =
                (&replicas[at].store, WatermarkAdvance { watermark: fence, required, base });
            run(store, store.advance_watermark(shard, advance)).expect("failed to advance the watermark");
        }
    }
}

pub fn write(time: i64, seed: u8) -> Event {
    Event::Write(vec![Point { measurement: 0, tag: 0, time, fields: vec![(1, seed)] }])
}

pub fn model_of(events: &[Event]) -> Model {
    let mut model = Model::new();
    events.iter().for_each(|event| apply(&mut model, event));
    normalized(model)
}

/// Returns two replicas that have both stored `events` and dropped their versions.
fn settled_pair(events: &[Event]) -> [Replica; 2] {
    let replicas = [1, 2].map(Replica::new);
    for (number, event) in events.iter().enumerate() {
        replicas.iter().for_each(|replica| replica.deliver(number, event));
    }
    for at in [0, 1] {
        advance(&replicas, at, version(events.len() + 1).timestamp);
        replicas[at].compact(20_000);
    }
    replicas
}

#[derive(Debug, Clone)]
enum Step {
    /// Delivers a new event to replica 0, and to the others if their flag is set.
    Event(Event, [bool; 2]),
    /// Delivers an earlier event again, as a hint would.
    Hint(prop::sample::Index),
    Advance,
    Wait(u64),
    Crash,
    Repair {
        source: usize,
        is_rebuild: bool,
    },
    /// Copies the disk, as a virtual machine snapshot does.
    Snapshot,
    RollBack,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => (event(), [prop::bool::weighted(0.8), prop::bool::weighted(0.8)])
            .prop_map(|(event, receivers)| Step::Event(event, receivers)),
        2 => any::<prop::sample::Index>().prop_map(Step::Hint),
        6 => Just(Step::Advance),
        4 => prop_oneof![Just(6u64), Just(20), Just(20_000)].prop_map(Step::Wait),
        1 => Just(Step::Crash),
        5 => (0usize..3, prop::bool::weighted(0.2))
            .prop_map(|(source, is_rebuild)| Step::Repair { source, is_rebuild }),
        1 => Just(Step::Snapshot),
        1 => Just(Step::RollBack),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 60, ..ProptestConfig::default() })]
    /// Replica 0 receives every event and is never rolled back, so nothing may be lost.
    #[test]
    fn replicas_converge_after_missed_writes_rollbacks_and_repairs(
        steps in prop::collection::vec((0usize..3, step()), 1..70),
        seed in 0u64..1_000,
    ) {
        let (mut replicas, mut events) = ([0, 1, 2].map(|at| Replica::new(seed + at)), Vec::new());
        let (mut snapshots, mut seconds) = ([0, 1, 2].map(SimDisk::new), 0);
        for (at, step) in steps {
            match step {
                Step::Event(event, [one, two]) => {
                    let receivers = replicas.iter().zip([true, one, two]).filter(|(_, receives)| *receives);
                    receivers.for_each(|(replica, _)| replica.deliver(events.len(), &event));
                    events.push(event);
                }
                Step::Hint(_) if events.is_empty() => {}
                Step::Hint(index) => replicas[at].deliver(index.index(events.len()), index.get(&events)),
                Step::Advance => advance(&replicas, at, version(events.len()).timestamp),
                Step::Wait(wait) => {
                    seconds += wait;
                    replicas[at].compact(seconds);
                }
                Step::Crash => replicas[at].crash(),
                Step::Repair { source, .. } if source == at => {}
                // A rebuild from a replica that lacks data is refused.
                Step::Repair { source, is_rebuild } => _ = replicas[at].repair(&replicas[source], is_rebuild),
                Step::Snapshot => {
                    snapshots[at] = replicas[at].disk.crash();
                    replicas[at].crash();
                }
                Step::RollBack if at == 0 => {}
                Step::RollBack => {
                    replicas[at] = Replica::open(std::mem::replace(&mut snapshots[at], SimDisk::new(seed)));
                }
            }
            prop_assert_eq!(replicas[0].contents(), model_of(&events));
        }
        for replica in &replicas[1..] {
            replica.repair(&replicas[0], false).expect("repair failed");
            prop_assert_eq!(replica.contents(), model_of(&events));
        }
        for replica in &mut replicas {
            replica.crash();
            // This starts the idle timers.
            replica.compact(seconds);
            prop_assert_eq!(compact_and_read(&replica.store, NOW + seconds * SECOND), model_of(&events));
        }
    }
}

#[test]
fn missed_writes_and_deletes_are_fetched_without_a_rebuild() {
    let events = [write(1, 1), write(2, 1), write(1, 2), Event::Delete { tag: None, start: 2, end: 3 }];
    let [source, mut lagging] = settled_pair(&events[..2]);
    (2..4).for_each(|number| source.deliver(number + 2, &events[number]));
    assert_eq!(lagging.repair(&source, false), Ok(false));
    lagging.crash();
    assert_eq!(lagging.contents(), model_of(&events));
    assert!(shards().into_iter().all(|shard| lagging.state(shard).contains(&source.state(shard).coverage)));
}

#[test]
fn rolled_back_replica_is_rebuilt_and_keeps_its_newer_writes() {
    let events =
        [write(1, 1), write(2, 1), Event::Delete { tag: None, start: 2, end: 3 }, write(1, 2), write(3, 3)];
    let ([source, _], mut restored) = (settled_pair(&events[..4]), Replica::new(3));
    (0..2).for_each(|number| restored.deliver(number, &events[number]));
    restored.deliver(10, &events[4]);
    assert_eq!(restored.repair(&source, false), Ok(true));
    restored.crash();
    assert_eq!(restored.contents(), model_of(&events));
    // The tombstone that masks the old rows is no delete, and must not spread.
    assert_eq!(source.repair(&restored, false), Ok(false));
    assert_eq!(source.contents(), model_of(&events));
}

#[test]
fn catching_up_does_not_apply_an_old_delete_to_restored_rows() {
    let (replicas, backup, shard) = ([1, 2].map(Replica::new), Replica::new(3), shards()[0]);
    backup.deliver(0, &write(1, 1));
    let restored =
        run(&backup.store, backup.store.export_transfer(shard, None, 1, NOW)).expect("export failed");
    for replica in &replicas {
        replica.deliver(2, &Event::Delete { tag: None, start: 0, end: 9 });
        replica.receive(&backup, shard, &restored);
        let imported = replica.store.import_as_oldest(shard, restored.manifest.files[0].id, 1, None);
        run(&replica.store, imported).expect("import failed");
    }
    replicas[0].deliver(4, &write(2, 1));
    assert_eq!(replicas[1].repair(&replicas[0], false), Ok(false));
    assert_eq!(replicas[1].contents(), model_of(&[write(1, 1), write(2, 1)]));
}

#[test]
fn rebuild_from_a_replica_that_lacks_data_is_refused() {
    let events = [write(1, 1), write(2, 1)];
    let [complete, _] = settled_pair(&events);
    assert!(complete.repair(&Replica::new(3), true).is_err());
    assert_eq!(complete.contents(), model_of(&events));
}

#[test]
fn batch_below_the_fence_is_refused_unless_it_is_a_duplicate() {
    let replica = Replica::new(1);
    replica.deliver(0, &write(1, 1));
    replica.store.raise_fence(version(4).timestamp);
    [(0, write(1, 9)), (2, write(2, 9)), (4, write(3, 1))]
        .iter()
        .for_each(|(number, event)| replica.deliver(*number, event));
    assert_eq!(replica.contents(), model_of(&[write(1, 1), write(3, 1)]));
}

#[test]
fn rows_from_a_standalone_server_count_as_an_import() {
    let disk = SimDisk::new(1);
    let store =
        block_on(open(&disk, StoreOptions { cluster_node: None, ..replica_options() })).expect("open failed");
    let (standalone, joining) = (Replica { disk, store }, Replica::new(2));
    standalone.deliver(0, &write(1, 1));
    standalone.store.enable_replication(1);
    assert_eq!(standalone.state(shards()[0]).imports.len(), 1);
    assert!(standalone.repair(&joining, true).is_err());
    assert_eq!(joining.repair(&standalone, true), Ok(true));
    assert_eq!((joining.contents(), joining.state(shards()[0]).imports.len()), (model_of(&[write(1, 1)]), 1));
}

#[test]
fn standalone_server_accepts_writes_after_it_gains_a_peer_during_a_snapshot() {
    for polls in 0..100 {
        let disk = SimDisk::new(1);
        let options = StoreOptions { cluster_node: None, ..replica_options() };
        let server = Replica { store: block_on(open(&disk, options)).expect("open failed"), disk };
        server.deliver(0, &write(1, 1));
        server.disk.set_max_delay_polls(3);
        let join = async {
            for _ in 0..polls {
                yield_now().await;
            }
            server.store.enable_replication(1);
        };
        run(&server.store, zip(server.store.export_files(shards()[0], Format::Extended, NOW), join))
            .0
            .expect("export failed");
        server.deliver(1, &write(2, 1));
        assert_eq!(server.contents(), model_of(&[write(1, 1), write(2, 1)]), "after {polls} polls");
    }
}

#[test]
fn older_copy_of_a_standalone_server_is_rebuilt() {
    let (events, disk) = ([write(1, 1), write(2, 1)], SimDisk::new(1));
    let mut copies = Vec::new();
    for (number, event) in events.iter().enumerate() {
        let options = StoreOptions { cluster_node: None, ..replica_options() };
        let store = block_on(open(&disk, options)).expect("open failed");
        run(&store, async {
            deliver(&store, event, version(number), NOW).await.expect("delivery failed");
            store.close(true).await.expect("close failed");
        });
        copies.push(Replica::open(disk.durable_copy()));
    }
    let (older, current, joining) = (&copies[0], &copies[1], Replica::new(2));
    run(&current.store, current.store.mark_baseline(shards()[0], 7)).expect("failed to mark the baseline");
    joining.repair(current, true).expect("repair failed");
    assert_eq!(older.repair(&joining, false), Ok(true));
    assert_eq!(older.contents(), model_of(&events));
}

#[test]
fn export_during_writes_has_all_rows_that_it_claims() {
    let (source, joining, shard) = (Replica::new(1), Replica::new(2), shards()[0]);
    let events: Vec<Event> = (0..100).map(|time| write(time, 7)).collect();
    source.deliver(0, &events[0]);
    source.disk.set_max_delay_polls(5);
    let writes = async {
        for (number, event) in events.iter().enumerate().skip(1) {
            deliver(&source.store, event, version(2 * number), NOW).await.expect("delivery failed");
            let advance =
                WatermarkAdvance { watermark: version(2 * number).timestamp + 1, ..Default::default() };
            source.store.advance_watermark(shard, advance).await.expect("failed to advance the watermark");
        }
    };
    let transfer = run(&source.store, zip(source.store.export_transfer(shard, None, 1, NOW), writes)).0;
    let transfer = transfer.expect("export failed");
    joining.receive(&source, shard, &transfer);
    let before = ReplicaState::default();
    let installed = joining.store.install_transfer(shard, &transfer, &before, &[], NOW);
    run(&joining.store, installed).expect("import failed");
    let state = joining.state(shard);
    assert!(state.watermark <= state.coverage.end());
    assert_eq!(
        joining.contents(),
        model_of(&events[..(state.coverage.end() - version(0).timestamp) as usize])
    );
}

#[test]
fn shard_that_moves_back_does_not_replay_its_old_wal_entries() {
    // The other replica has since deleted the row and pruned the tombstone.
    let [source, _] = settled_pair(&[write(1, 1), Event::Delete { tag: None, start: 0, end: 9 }]);
    let mut returning = Replica::new(3);
    returning.deliver(0, &write(1, 1));
    for shard in shards() {
        run(&returning.store, returning.store.drop_shard(shard)).expect("failed to drop the shard");
        returning.store.reopen_shard(shard.shard);
    }
    returning.repair(&source, true).expect("repair failed");
    returning.crash();
    assert_eq!(returning.contents(), Model::new());
}

#[test]
fn only_fields_that_outlast_the_deletes_of_both_replicas_are_live() {
    let point = |time, field| Point { measurement: 0, tag: 0, time, fields: vec![(field, 1)] };
    let (points, shard) = (Event::Write(vec![point(1, 0), point(5, 1)]), shards()[0]);
    // The event number of the write is 4.
    let cases = [(6, Some(0), 9, 0), (6, None, 9, 0), (6, None, 2, 1), (6, Some(1), 9, 2), (2, None, 9, 2)];
    for (number, tag, end, expected) in cases {
        for (is_on_source, is_rebuild) in [(true, true), (false, true), (true, false), (false, false)] {
            let (source, receiver) = (Replica::new(1), Replica::new(2));
            let before = (!is_rebuild).then(|| receiver.state(shard));
            let export = |token| {
                let transfer = source.store.export_transfer(shard, before.as_ref(), token, NOW);
                run(&source.store, transfer).expect("export failed")
            };
            source.deliver(4, &points);
            // An export flushes the rows.
            export(4);
            let deleting = if is_on_source { &source } else { &receiver };
            deleting.deliver(number, &Event::Delete { tag, start: 0, end });
            let (transfer, store) = (export(8), &receiver.store);
            receiver.receive(&source, shard, &transfer);
            let live = transfer.manifest.files.iter().flat_map(|file| {
                let fields = store.verify_live_fields(shard, file.id, FileOrigin::Repair(&transfer));
                run(store, fields).expect("intact file was rejected")
            });
            assert_eq!(live.count(), expected, "{number} {tag:?} {end} {is_on_source} {is_rebuild}");
        }
    }
}
