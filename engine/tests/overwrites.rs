//! Delivers the same writes and deletes to replicas in different orders, and checks that the highest version
//! always wins.
//!
//! Events arrive late or twice, interleaved with snapshots, compactions, power losses and restarts. After
//! each step, a scan must match a model that applies the events received so far in version order. All
//! replicas therefore converge.
//!
//! A *version* is a write's hybrid logical clock (HLC) timestamp and node ID, and the higher version wins.
//! The replication *watermark* is the lowest version that may still arrive from another node.

use std::collections::BTreeMap;

use futures_lite::future::{block_on, zip};
use proptest::prelude::*;
use tidemark_engine::Result;
use tidemark_engine::compact::manifest::Manifest;
use tidemark_engine::disk::BLOCK_BYTES;
use tidemark_engine::disk::sim::SimDisk;
use tidemark_engine::model::{ShardRef, TagFilter, TimeRange, Version, series_key};
use tidemark_engine::store::{DeleteRequest, STANDALONE_WATERMARK, ShardWrite, Store, StoreOptions};

use crate::support::scan::scan;
use crate::support::{
    Model, Point, SECOND, apply_to_model, field_with_type, normalized, open, options, run, run_until_idle,
    shard_of, shards, versioned_batch,
};

#[derive(Debug, Clone)]
enum Event {
    Write(Vec<Point>),
    Delete { tag: Option<u8>, start: i64, end: i64 },
}

/// A step in the schedule of one replica.
#[derive(Debug, Clone)]
enum Step {
    /// Delivers this replica's next event.
    Arrive,
    /// Delivers the previous event again.
    Duplicate,
    /// Advances the watermark to the oldest event that may still arrive.
    AdvanceWatermark,
    /// Advances time by this many seconds and runs the background work that is due.
    Wait(u64),
    Crash,
    /// A clean shutdown and restart. If the value is true, the caches are flushed to TSM files first.
    Restart(bool),
}

fn point() -> impl Strategy<Value = Point> {
    // A field usually has the default type for its number, and occasionally a random type.
    let value = (prop::option::weighted(0.2, 0u8..5), any::<u8>());
    let fields = prop::collection::btree_map(0u8..3, value, 1..4);
    let time = prop_oneof![6 => 0i64..6, 1 => 0i64..900];
    (0u8..2, time, fields).prop_map(|(tag, time, fields)| Point {
        measurement: 0,
        tag,
        time,
        fields: fields
            .into_iter()
            .map(|(field, (other, seed))| (field_with_type(field, other.unwrap_or(field)), seed))
            .collect(),
    })
}

fn event() -> impl Strategy<Value = Event> {
    let delete = (prop::option::of(0u8..2), 0i64..6, 1i64..6);
    prop_oneof![
        5 => prop::collection::vec(point(), 1..8).prop_map(Event::Write),
        1 => delete.prop_map(|(tag, start, length)| Event::Delete { tag, start, end: start + length }),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => Just(Step::Arrive),
        1 => Just(Step::Duplicate),
        2 => Just(Step::AdvanceWatermark),
        3 => prop_oneof![Just(1u64), Just(6), Just(20), Just(20_000)].prop_map(Step::Wait),
        1 => Just(Step::Crash),
        1 => any::<bool>().prop_map(Step::Restart),
    ]
}

/// Returns an event's version. Each pair of events shares an HLC timestamp and differs in the node ID.
fn version(event: usize) -> Version {
    (1_000 + event as u64 / 2, 1 + event as u64 % 2)
}

fn apply(model: &mut Model, event: &Event) {
    match event {
        Event::Write(points) => apply_to_model(model, points),
        Event::Delete { tag, start, end } => {
            for (_, series) in model.iter_mut().filter(|(key, _)| {
                tag.is_none_or(|tag| {
                    series_key::tag_value(key, b"t") == Some(format!("v{tag}").into_bytes().into())
                })
            }) {
                series.retain(|time, _| !(*start..*end).contains(time));
            }
        }
    }
}

async fn deliver(store: &Store<SimDisk>, event: &Event, version: Version, now_ns: u64) -> Result<()> {
    match event {
        Event::Write(points) => {
            let mut by_shard: BTreeMap<_, Vec<&Point>> = BTreeMap::new();
            points.iter().for_each(|point| by_shard.entry(shard_of(point).shard).or_default().push(point));
            let writes: Vec<ShardWrite> = by_shard
                .into_values()
                .map(|points| {
                    let shard = shard_of(points[0]);
                    // The coordinator has checked the types.
                    let mut batch = versioned_batch(&points, version);
                    batch.mark_types_checked();
                    ShardWrite { shard: shard.shard, group: shard.group, batch }
                })
                .collect();
            for write in &writes {
                let unknown = store.unknown_fields(write.group, &write.batch).flatten().collect();
                let definitions = store.register_fields(write.group, unknown);
                store.cache_field_types(write.group, &definitions.await?);
            }
            store.write(writes, now_ns).await.map(drop)
        }
        Event::Delete { tag, start, end } => {
            let request = DeleteRequest {
                shards: shards(),
                measurement: Some(b"m0".to_vec()),
                series: tag.map(|tag| TagFilter::Equal {
                    name: b"t".to_vec(),
                    value: format!("v{tag}").into_bytes(),
                }),
                time: TimeRange::new(*start, *end),
                version: Some(version),
            };
            store.delete(request, now_ns).await
        }
    }
}

/// A replica that receives the events in its own order.
struct Replica<'a> {
    events: &'a [Event],
    /// Indices into `events`, in the order of delivery.
    order: Vec<usize>,
    /// Number of entries of `order` that have been delivered.
    arrived: usize,
    /// The simulated time in nanoseconds.
    now: u64,
    /// The lowest HLC timestamp of the writes that this replica never receives.
    first_missing: u64,
}

impl Replica<'_> {
    /// Returns the result of applying the events received so far in version order.
    fn expected(&self) -> Model {
        let mut received = self.order[..self.arrived].to_vec();
        received.sort_unstable();
        let mut model = Model::new();
        received.into_iter().for_each(|event| apply(&mut model, &self.events[event]));
        normalized(model)
    }

    async fn check(&self, store: &Store<SimDisk>, after: &str) {
        let expected = self.expected();
        let stored = scan(store, 0, false, 0).await.expect("read failed");
        assert_eq!(
            normalized(stored),
            expected,
            "after {after}, order {:?}, {} arrived",
            self.order,
            self.arrived
        );
        for descending in [false, true] {
            let mut first_rows = expected.clone();
            for series in first_rows.values_mut() {
                let time = if descending { series.keys().next_back() } else { series.keys().next() }.copied();
                series.retain(|other, _| Some(*other) == time);
            }
            let stored = scan(store, 0, descending, 1).await.expect("read failed");
            assert_eq!(
                normalized(stored),
                first_rows,
                "first or last rows after {after}, order {:?}",
                self.order
            );
        }
    }

    /// Runs steps until the store stops, and returns whether it stopped because of a power loss. Returns
    /// `None` once all steps have run.
    async fn run_steps(
        &mut self,
        store: &Store<SimDisk>,
        steps: &mut std::slice::Iter<'_, Step>,
    ) -> Option<bool> {
        self.check(store, "startup").await;
        for step in steps {
            self.now += 1;
            match step {
                Step::Arrive | Step::Duplicate => {
                    self.arrived +=
                        usize::from(matches!(step, Step::Arrive) && self.arrived < self.order.len());
                    let Some(&event) = self.order[..self.arrived].last() else { continue };
                    deliver(store, &self.events[event], version(event), self.now)
                        .await
                        .expect("delivery failed");
                }
                Step::AdvanceWatermark => {
                    // The most recent event may still be delivered again.
                    let oldest_pending = self.order[self.arrived.saturating_sub(1)..].iter().min();
                    store.set_watermark(
                        oldest_pending.map_or(0, |event| version(*event).0).min(self.first_missing),
                    );
                }
                Step::Wait(seconds) => {
                    self.now += seconds * SECOND;
                    run_until_idle(store, self.now).await.expect("background work failed");
                }
                Step::Crash => return Some(true),
                Step::Restart(snapshot) => {
                    store.close(*snapshot).await.expect("close failed");
                    return Some(false);
                }
            }
            self.check(store, &format!("{step:?}")).await;
        }
        None
    }
}

/// Returns options for a store with peers. The caches are so small that a snapshot is often pending while new
/// rows arrive.
fn replica_options() -> StoreOptions {
    StoreOptions { watermark: 0, cache_snapshot_bytes: 400, ..options(0, &[0]) }
}

/// Runs a replica through `steps`, delivers the remaining events, compacts it fully, and returns its
/// contents. `lateness` gives the number of positions by which each event is delayed, and repeats if it is
/// too short.
fn final_contents(events: &[Event], lateness: &[usize], steps: &[Step], seed: u64) -> Model {
    let mut order: Vec<usize> = (0..events.len()).collect();
    order.sort_by_key(|event| event + lateness[event % lateness.len()]);
    let mut replica = Replica { events, order, arrived: 0, now: SECOND, first_missing: u64::MAX };
    let store = run_replica(&mut replica, steps, seed);
    compact_and_read(&store, replica.now)
}

fn compact_and_read(store: &Store<SimDisk>, now: u64) -> Model {
    run(store, async {
        store.set_watermark(STANDALONE_WATERMARK - 1);
        run_until_idle(store, now + 20_000 * SECOND).await.expect("background work failed");
        read_compacted(store).await
    })
}

/// Runs a replica through `steps` and then delivers the remaining events.
fn run_replica(replica: &mut Replica<'_>, steps: &[Step], seed: u64) -> Store<SimDisk> {
    let rest = (0..replica.events.len()).map(|_| Step::Arrive).chain([Step::Wait(6)]);
    let steps: Vec<Step> = steps.iter().cloned().chain(rest).collect();
    let (mut steps, mut disk) = (steps.iter(), SimDisk::new(seed));
    loop {
        let store = block_on(open(&disk, replica_options())).expect("open failed");
        let ended = run(&store, replica.run_steps(&store, &mut steps));
        match ended {
            Some(true) => disk = disk.crash(),
            Some(false) => {}
            None => return store,
        }
    }
}

/// Returns the contents of a fully compacted store with no events in flight. Asserts that no versions or
/// tombstones remain.
async fn read_compacted(store: &Store<SimDisk>) -> Model {
    for view in store.read_views(&shards()).await.expect("failed to get shard views") {
        assert!(view.files.len() <= 1 && view.tombstones.is_empty());
        assert!(
            view.files.iter().all(|file| file.entry.versions.is_none()),
            "all versions must eventually be dropped"
        );
    }
    normalized(scan(store, 0, false, 0).await.expect("read failed"))
}

/// Copies the values with HLC timestamps in `since..=until` from one replica to another.
fn repair(from: &Store<SimDisk>, to: &Store<SimDisk>, (since, until): (u64, u64), now: u64) {
    for shard in shards() {
        let span = (since, 0)..(until + 1, 0);
        let encoded_manifest =
            run(from, from.export_versions(shard, span, since, now)).expect("export failed");
        let manifest = transfer_files(from, to, shard, &encoded_manifest, now);
        run(to, to.import_versions(shard, &manifest)).expect("import failed");
    }
}

/// Transfers and verifies the files that an encoded manifest lists.
fn transfer_files(
    from: &Store<SimDisk>,
    to: &Store<SimDisk>,
    shard: ShardRef,
    encoded_manifest: &[u8],
    now: u64,
) -> Manifest {
    let manifest = Manifest::from_bytes(encoded_manifest).expect("failed to decode manifest");
    for file in &manifest.files {
        let read = run(from, from.read_export(shard, file.id, 0, file.bytes as usize, now));
        let mut bytes = read.expect("read failed");
        bytes.resize(bytes.len().next_multiple_of(BLOCK_BYTES), 0);
        run(to, async {
            to.put_part(shard, file.id, 0, &bytes).await.expect("failed to write file part");
            let fields = to.check_incoming(shard, file.id).await.expect("intact file was rejected");
            let definitions =
                to.register_fields(shard.group, fields).await.expect("failed to register fields");
            to.cache_field_types(shard.group, &definitions);
        });
    }
    manifest
}

/// An import first deletes the new replica's own rows. That delete is still in the WAL, and replay must not
/// apply it to the imported files.
#[test]
fn imported_replica_survives_an_immediate_power_loss() {
    let write = |time| Event::Write(vec![Point { measurement: 0, tag: 0, time, fields: vec![(0, 7)] }]);
    let (disk, now) = (SimDisk::new(2), SECOND);
    let owner = block_on(open(&SimDisk::new(1), replica_options())).expect("open failed");
    let joining = block_on(open(&disk, replica_options())).expect("open failed");
    let mut model = Model::new();
    for time in 0..3 {
        apply(&mut model, &write(time));
        run(&owner, deliver(&owner, &write(time), version(time as usize), now)).expect("delivery failed");
    }
    run(&joining, deliver(&joining, &write(2), version(2), now)).expect("delivery failed");
    owner.set_watermark(2_000);
    for shard in shards() {
        let encoded_manifest = run(&owner, owner.export_files(shard, now)).expect("export failed");
        let manifest = transfer_files(&owner, &joining, shard, &encoded_manifest, now);
        run(&joining, joining.import_replica(shard, &manifest, &[joining.replay_position(shard)], now))
            .expect("import failed");
    }
    let reopened = block_on(open(&disk.crash(), replica_options())).expect("open failed");
    assert_eq!(
        normalized(run(&reopened, scan(&reopened, 0, false, 0)).expect("read failed")),
        normalized(model)
    );
}

#[test]
fn export_during_writes_has_all_rows_below_its_watermark() {
    let point = |time| Point { measurement: 0, tag: 0, time, fields: vec![(0, 7)] };
    let (disk, shard, now) = (SimDisk::new(1), shard_of(&point(0)), SECOND);
    let owner = block_on(open(&disk, replica_options())).expect("open failed");
    let write = async |at: u64| {
        deliver(&owner, &Event::Write(vec![point(at as i64)]), (at, 1), now).await.expect("delivery failed");
        owner.set_watermark(at + 1);
    };
    run(&owner, write(1));
    disk.set_max_delay_polls(5);
    let writes = async {
        for at in 2..100 {
            write(at).await;
        }
    };
    let encoded_manifest = run(&owner, zip(owner.export_files(shard, now), writes)).0.expect("export failed");
    let joining = block_on(open(&SimDisk::new(2), replica_options())).expect("open failed");
    let manifest = transfer_files(&owner, &joining, shard, &encoded_manifest, now);
    run(&joining, joining.import_replica(shard, &manifest, &[joining.replay_position(shard)], now))
        .expect("import failed");
    let mut below_watermark = Model::new();
    apply_to_model(&mut below_watermark, &(1..manifest.watermark.0 as i64).map(point).collect::<Vec<_>>());
    assert_eq!(
        normalized(run(&joining, scan(&joining, 0, false, 0)).expect("read failed")),
        normalized(below_watermark)
    );
}

#[test]
fn reimported_shard_does_not_replay_its_old_wal_entries() {
    let write = Event::Write(vec![Point { measurement: 0, tag: 0, time: 1, fields: vec![(0, 7)] }]);
    let (disk, now) = (SimDisk::new(2), SECOND);
    let store = block_on(open(&disk, replica_options())).expect("open failed");
    run(&store, deliver(&store, &write, version(0), now)).expect("delivery failed");
    for shard in shards() {
        run(&store, store.drop_shard(shard)).expect("failed to drop shard");
        store.set_joining([shard.shard].into_iter().collect());
        // The other replica has since deleted the row and pruned the tombstone.
        let copy = Manifest::default();
        run(&store, store.import_replica(shard, &copy, &[store.replay_position(shard)], now))
            .expect("import failed");
    }
    let reopened = block_on(open(&disk.crash(), replica_options())).expect("open failed");
    assert_eq!(normalized(run(&reopened, scan(&reopened, 0, false, 0)).expect("read failed")), Model::new());
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 40, ..ProptestConfig::default() })]
    #[test]
    fn replicas_converge_regardless_of_delivery_order(
        events in prop::collection::vec(event(), 1..16),
        lateness in prop::collection::vec(0usize..12, 1..16),
        one in prop::collection::vec(step(), 0..40),
        other in prop::collection::vec(step(), 0..40),
        seed: u64,
    ) {
        let mut model = Model::new();
        events.iter().for_each(|event| apply(&mut model, event));
        let late = final_contents(&events, &lateness, &one, seed);
        prop_assert_eq!(&late, &normalized(model));
        prop_assert_eq!(final_contents(&events, &[0], &other, seed), late);
    }

    #[test]
    fn replicas_with_missing_writes_converge_after_repair(
        events in prop::collection::vec((event(), 0usize..3), 1..16),
        lateness in prop::collection::vec(0usize..12, 1..16),
        steps in [prop::collection::vec(step(), 0..40), prop::collection::vec(step(), 0..40)],
        waits in [0u64..2, 0u64..2],
        seed: u64,
    ) {
        let (events, missed_by): (Vec<Event>, Vec<usize>) = events.into_iter().unzip();
        let mut model = Model::new();
        events.iter().for_each(|event| apply(&mut model, event));
        let is_missing = |event: usize, replica: usize| {
            missed_by[event] == replica + 1 && matches!(events[event], Event::Write(_))
        };
        let replicas = [0, 1].map(|at| {
            let mut order: Vec<usize> = (0..events.len()).filter(|event| !is_missing(*event, at)).collect();
            order.sort_by_key(|event| event + lateness[event % lateness.len()]);
            let first = (0..events.len()).find(|event| is_missing(*event, at));
            let since = first.map_or(STANDALONE_WATERMARK - 1, |event| version(event).0);
            let last = (0..events.len()).rfind(|event| is_missing(*event, at));
            let until = last.map_or(since, |event| version(event).0);
            let mut replica =
                Replica { events: &events, order, arrived: 0, now: SECOND, first_missing: since };
            let store = run_replica(&mut replica, &steps[at], seed);
            run(&store, async {
                store.set_watermark(since);
                let until_ns = replica.now + waits[at] * 20_000 * SECOND;
                run_until_idle(&store, until_ns).await.expect("background work failed");
            });
            (store, (since, until), replica.now + 20_000 * SECOND)
        });
        let [(one, one_missing_range, now), (other, other_missing_range, _)] = &replicas;
        repair(one, other, *other_missing_range, *now);
        repair(other, one, *one_missing_range, *now);
        for (store, _, now) in &replicas {
            prop_assert_eq!(compact_and_read(store, *now), normalized(model.clone()));
        }
    }
}

/// A small cache is compacted directly into the shard's file, which drops the row versions.
#[test]
fn repair_includes_rows_whose_versions_were_dropped() {
    let write = |time| Event::Write(vec![Point { measurement: 0, tag: 0, time, fields: vec![(0, 0)] }]);
    let events = [write(0), write(1), write(0), write(0)];
    let mut model = Model::new();
    events.iter().for_each(|event| apply(&mut model, event));
    let steps = [vec![], vec![Step::Arrive, Step::Restart(true)]];
    let orders = [vec![0, 2, 3], vec![0, 1, 3]];
    let [(one, _), (other, now)] = [(0, 1_000), (1, 1_001)].map(|(at, first_missing)| {
        let order = orders[at].clone();
        let mut replica = Replica { events: &events, order, arrived: 0, now: SECOND, first_missing };
        let store = run_replica(&mut replica, &steps[at], 1);
        run(&store, async {
            store.set_watermark(first_missing);
            run_until_idle(&store, replica.now + at as u64 * 20_000 * SECOND)
                .await
                .expect("background work failed");
        });
        (store, replica.now + 20_000 * SECOND)
    });
    repair(&other, &one, (1_000, 1_000), now);
    assert_eq!(compact_and_read(&one, now), normalized(model));
}

/// Files written while the node had peers contain versions. Rows written later have none, but must still
/// count as newer.
#[test]
fn last_arrival_wins_after_all_peers_are_removed() {
    let write = |seed| Event::Write(vec![Point { measurement: 0, tag: 0, time: 5, fields: vec![(1, seed)] }]);
    let assert_value = async |store: &Store<SimDisk>, seed| {
        let mut expected = Model::new();
        apply(&mut expected, &write(seed));
        assert_eq!(scan(store, 0, false, 0).await.expect("read failed"), expected);
    };
    let (disk, mut now) = (SimDisk::new(1), SECOND);
    let store = block_on(open(&disk, replica_options())).expect("open failed");
    run(&store, async {
        for (hlc, winner) in [(30, 30), (20, 30), (10, 30)] {
            deliver(&store, &write(hlc), (u64::from(hlc), 1), now).await.expect("delivery failed");
            assert_value(&store, winner).await;
            now += 6 * SECOND;
            run_until_idle(&store, now).await.expect("background work failed");
            assert_value(&store, winner).await;
        }
        store.set_watermark(STANDALONE_WATERMARK);
        for hlc in [40, 50] {
            deliver(&store, &write(hlc), (u64::from(hlc), 1), now).await.expect("delivery failed");
            assert_value(&store, hlc).await;
            now += 6 * SECOND;
            run_until_idle(&store, now).await.expect("background work failed");
            assert_value(&store, hlc).await;
        }
    });
    let store =
        block_on(open(&disk.crash(), StoreOptions { watermark: STANDALONE_WATERMARK, ..replica_options() }))
            .expect("open failed");
    run(&store, async {
        deliver(&store, &write(60), (60, 1), now).await.expect("delivery failed");
        assert_value(&store, 60).await;
        run_until_idle(&store, now + 20_000 * SECOND).await.expect("background work failed");
        assert_eq!(read_compacted(&store).await.len(), 1);
        assert_value(&store, 60).await;
    });
}

/// The delete arrives late, and is still in the WAL when the shard's files are compacted.
#[test]
fn replayed_late_delete_keeps_newer_rows() {
    // With fewer rows, the cache would be compacted directly into the files.
    let point = |time| Point { measurement: 0, tag: 0, time, fields: vec![(1, 7)] };
    let write = |nth: i64| Event::Write((40 * nth..40 * (nth + 1)).map(point).collect());
    let options = || StoreOptions { watermark: 0, ..options(0, &[0]) };
    let (disk, mut now, mut expected) = (SimDisk::new(1), SECOND, Model::new());
    let store = block_on(open(&disk, options())).expect("open failed");
    run(&store, async {
        for nth in 0..8 {
            deliver(&store, &write(nth), (30 + nth as u64, 1), now).await.expect("delivery failed");
            apply(&mut expected, &write(nth));
            now += 6 * SECOND;
            // A single step only takes the snapshot. The eight files are compacted in a later step.
            store.background_step(now, 64 << 10).await.expect("background step failed");
        }
        deliver(&store, &write(8), (50, 1), now).await.expect("delivery failed");
        apply(&mut expected, &write(8));
        let delete = Event::Delete { tag: None, start: 0, end: 900 };
        deliver(&store, &delete, (20, 1), now).await.expect("delivery failed");
        store.set_watermark(60);
        run_until_idle(&store, now).await.expect("background work failed");
        assert_eq!((store.stats().compactions, store.stats().cache_rows_now), (1, 40));
        assert_eq!(scan(&store, 0, false, 0).await.expect("read failed"), expected);
    });
    let store = block_on(open(&disk.crash(), options())).expect("open failed");
    assert_eq!(run(&store, scan(&store, 0, false, 0)).expect("read failed"), expected);
}

/// A hint can reach a shard with an empty cache at any moment of a delete that covers its rows.
#[test]
fn older_write_that_arrives_during_a_delete_is_deleted() {
    let write = |time| Event::Write(vec![Point { measurement: 0, tag: 0, time, fields: vec![(1, 7)] }]);
    let delete = Event::Delete { tag: Some(0), start: 0, end: 900 };
    let options = || StoreOptions { watermark: 0, ..options(0, &[0]) };
    let contents =
        |store: &Store<SimDisk>| normalized(run(store, scan(store, 0, false, 0)).expect("read failed"));
    for (seed, polls) in (0..4).flat_map(|seed| (0..60).map(move |polls| (seed, polls))) {
        let (disk, now) = (SimDisk::new(seed), 7 * SECOND);
        let store = block_on(open(&disk, options())).expect("open failed");
        run(&store, async {
            deliver(&store, &write(1), (10, 1), SECOND).await.expect("delivery failed");
            run_until_idle(&store, now).await.expect("background work failed");
            assert_eq!(store.stats().cache_rows_now, 0);
            disk.set_max_delay_polls(8);
            let hint = async {
                for _ in 0..polls {
                    futures_lite::future::yield_now().await;
                }
                deliver(&store, &write(2), (20, 1), now).await
            };
            let (deleted, written) = zip(deliver(&store, &delete, (30, 1), now), hint).await;
            deleted.and(written).expect("delivery failed");
        });
        assert_eq!(contents(&store), Model::new(), "seed {seed}, hint after {polls} polls");
        let store = block_on(open(&disk.crash(), options())).expect("open failed");
        assert_eq!(contents(&store), Model::new(), "seed {seed}, hint after {polls} polls, restarted");
    }
}
