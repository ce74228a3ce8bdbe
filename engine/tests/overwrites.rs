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
use tidemark_engine::data::coverage::{Span, Stream};
use tidemark_engine::data::replica_state::WatermarkAdvance;
use tidemark_engine::data::{TagFilter, Version};
use tidemark_engine::disk::sim::SimDisk;
use tidemark_engine::store::{DeleteRequest, ShardWrite, Store, StoreOptions};
use tidemark_model::{TimeRange, series_key};

use crate::drop_field::drop_request;
use crate::support::scan::scan;
use crate::support::{
    Model, Point, SECOND, apply_to_model, field_name, field_with_type, normalized, open, options, run,
    run_until_idle, shard_of, shards, versioned_batch,
};

#[derive(Debug, Clone)]
pub enum Event {
    Write(Vec<Point>),
    Delete { tag: Option<u8>, start: i64, end: i64 },
    DropField(u8),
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

pub fn event() -> impl Strategy<Value = Event> {
    let delete = (prop::option::of(0u8..2), 0i64..6, 1i64..6);
    prop_oneof![
        7 => prop::collection::vec(point(), 1..8).prop_map(Event::Write),
        1 => delete.prop_map(|(tag, start, length)| Event::Delete { tag, start, end: start + length }),
        1 => (0u8..3).prop_map(Event::DropField),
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
pub fn version(event: usize) -> Version {
    Version::new(1_000 + event as u64 / 2, 1 + event as u64 % 2)
}

pub fn apply(model: &mut Model, event: &Event) {
    match event {
        Event::Write(points) => apply_to_model(model, points),
        Event::DropField(field) => {
            for row in model.values_mut().flat_map(|series| series.values_mut()) {
                row.remove(&field_name(*field));
            }
            *model = normalized(std::mem::take(model));
        }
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

pub async fn deliver(store: &Store<SimDisk>, event: &Event, version: Version, now_ns: u64) -> Result<()> {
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
                    // Each node's versions are consecutive timestamps, so their spans touch.
                    let stream = Stream { issuer: version.issuer, process: 1 };
                    batch.set_span(Span { stream, start: version.timestamp, end: version.timestamp + 1 });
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
        Event::DropField(field) => store.delete(drop_request(*field, Some(version)), now_ns).await,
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
                fields: None,
            };
            store.delete(request, now_ns).await
        }
    }
}

async fn set_watermark(store: &Store<SimDisk>, watermark: u64) {
    for shard in shards() {
        let advance = WatermarkAdvance { watermark, ..WatermarkAdvance::default() };
        store.advance_watermark(shard, advance).await.expect("failed to advance the watermark");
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
                    let oldest_pending = self.order[self.arrived..].iter().min();
                    set_watermark(store, oldest_pending.map_or(0, |event| version(*event).timestamp)).await;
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
pub fn replica_options() -> StoreOptions {
    StoreOptions { cluster_node: Some(1), cache_snapshot_bytes: 400, ..options(0, &[0]) }
}

/// Runs a replica through `steps`, delivers the remaining events, compacts it fully, and returns its
/// contents. `lateness` gives the number of positions by which each event is delayed, and repeats if it is
/// too short.
fn final_contents(events: &[Event], lateness: &[usize], steps: &[Step], seed: u64) -> Model {
    let mut order: Vec<usize> = (0..events.len()).collect();
    order.sort_by_key(|event| event + lateness[event % lateness.len()]);
    let mut replica = Replica { events, order, arrived: 0, now: SECOND };
    let store = run_replica(&mut replica, steps, seed);
    compact_and_read(&store, replica.now)
}

pub fn compact_and_read(store: &Store<SimDisk>, now: u64) -> Model {
    run(store, async {
        set_watermark(store, u64::MAX).await;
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
            deliver(&store, &write(hlc), Version::new(u64::from(hlc), 1), now)
                .await
                .expect("delivery failed");
            assert_value(&store, winner).await;
            now += 6 * SECOND;
            run_until_idle(&store, now).await.expect("background work failed");
            assert_value(&store, winner).await;
        }
    });
    let (disk, standalone) = (disk.crash(), || StoreOptions { cluster_node: None, ..replica_options() });
    let store = block_on(open(&disk, standalone())).expect("open failed");
    run(&store, async {
        for hlc in [40, 50] {
            deliver(&store, &write(hlc), Version::new(u64::from(hlc), 1), now)
                .await
                .expect("delivery failed");
            assert_value(&store, hlc).await;
            now += 6 * SECOND;
            run_until_idle(&store, now).await.expect("background work failed");
            assert_value(&store, hlc).await;
        }
    });
    let store = block_on(open(&disk.crash(), standalone())).expect("open failed");
    run(&store, async {
        deliver(&store, &write(60), Version::new(60, 1), now).await.expect("delivery failed");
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
    let options = || StoreOptions { cluster_node: Some(1), ..options(0, &[0]) };
    let (disk, mut now, mut expected) = (SimDisk::new(1), SECOND, Model::new());
    let store = block_on(open(&disk, options())).expect("open failed");
    run(&store, async {
        for nth in 0..8 {
            deliver(&store, &write(nth), Version::new(30 + nth as u64, 1), now)
                .await
                .expect("delivery failed");
            apply(&mut expected, &write(nth));
            now += 6 * SECOND;
            // A single step only takes the snapshot. The eight files are compacted in a later step.
            store.background_step(now, 64 << 10).await.expect("background step failed");
        }
        deliver(&store, &write(8), Version::new(50, 1), now).await.expect("delivery failed");
        apply(&mut expected, &write(8));
        let delete = Event::Delete { tag: None, start: 0, end: 900 };
        deliver(&store, &delete, Version::new(20, 1), now).await.expect("delivery failed");
        set_watermark(&store, 60).await;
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
    let options = || StoreOptions { cluster_node: Some(1), ..options(0, &[0]) };
    let contents =
        |store: &Store<SimDisk>| normalized(run(store, scan(store, 0, false, 0)).expect("read failed"));
    for (seed, polls) in (0..4).flat_map(|seed| (0..60).map(move |polls| (seed, polls))) {
        let (disk, now) = (SimDisk::new(seed), 7 * SECOND);
        let store = block_on(open(&disk, options())).expect("open failed");
        run(&store, async {
            deliver(&store, &write(1), Version::new(10, 1), SECOND).await.expect("delivery failed");
            run_until_idle(&store, now).await.expect("background work failed");
            assert_eq!(store.stats().cache_rows_now, 0);
            disk.set_max_delay_polls(8);
            let hint = async {
                for _ in 0..polls {
                    futures_lite::future::yield_now().await;
                }
                deliver(&store, &write(2), Version::new(20, 1), now).await
            };
            let (deleted, written) = zip(deliver(&store, &delete, Version::new(30, 1), now), hint).await;
            deleted.and(written).expect("delivery failed");
        });
        assert_eq!(contents(&store), Model::new(), "seed {seed}, hint after {polls} polls");
        let store = block_on(open(&disk.crash(), options())).expect("open failed");
        assert_eq!(contents(&store), Model::new(), "seed {seed}, hint after {polls} polls, restarted");
    }
}
