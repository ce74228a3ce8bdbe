//! Compares the store with an in-memory model under random writes, type changes, deletes, drops, snapshots,
//! compactions and restarts.
//!
//! After every step the store must contain exactly the model's data, whether that data is in the WAL, a cache
//! or a file.

use std::collections::BTreeMap;

use futures_lite::future::{block_on, zip};
use proptest::prelude::*;
use tidemark_engine::data::{ShardGroupId, TagFilter};
use tidemark_engine::disk::sim::SimDisk;
use tidemark_engine::store::{DeleteRequest, Store};
use tidemark_model::{FieldType, TimeRange};

use crate::support::scan::scan;
use crate::support::{
    Model, Point, SECOND, apply_to_model, field_name, field_type, field_with_type, key, normalized, open,
    options, read_all, register_types, run, run_until_idle, shard_of, shard_writes, shards, write,
};

#[derive(Debug, Clone)]
enum Operation {
    /// The store rejects points with a field whose type differs from the registered one.
    Write(Vec<Point>),
    /// Another node has checked the types, so the store accepts every point.
    WritePrechecked(Vec<Point>),
    /// `DROP MEASUREMENT`, overlapped by a write whose types were looked up before it.
    Drop {
        measurement: u8,
        points: Vec<Point>,
        overlap: Overlap,
    },
    Delete {
        measurement: Option<u8>,
        tag: Option<u8>,
        start: i64,
        end: i64,
    },
    /// Advances time by this many seconds and runs the background work that is due.
    Wait(u64),
    /// A power loss.
    Crash,
    /// A clean shutdown and restart. If the value is true, the caches are flushed to TSM files first.
    Restart(bool),
}

/// When a write that is concurrent with `DROP MEASUREMENT` reaches the store. A drop first deletes the
/// measurement's rows and then removes its field types.
#[derive(Debug, Clone, Copy)]
enum Overlap {
    /// It is still being committed when the delete starts.
    WithDelete,
    /// The rows are deleted, but the types are still registered.
    AfterDelete,
    /// The types have been removed too.
    AfterTypeRemoval,
}

/// Models type checking. Maps a shard group, measurement and field name to the registered type.
#[derive(Default)]
struct Types(BTreeMap<(ShardGroupId, u8, Vec<u8>), FieldType>);

impl Types {
    /// Registers new fields in the order in which the store sees them: shard by shard.
    fn register(&mut self, points: &[Point]) {
        let mut points: Vec<&Point> = points.iter().collect();
        points.sort_by_key(|point| shard_of(point).shard);
        for point in points {
            for (kind, _) in &point.fields {
                let field = (shard_of(point).group, point.measurement, field_name(*kind));
                self.0.entry(field).or_insert(field_type(*kind));
            }
        }
    }

    /// Returns the points that have no field type conflict.
    fn admitted(&self, points: &[Point]) -> Vec<Point> {
        let fits = |point: &Point, kind: u8| {
            let registered = self.0.get(&(shard_of(point).group, point.measurement, field_name(kind)));
            registered.is_none_or(|registered| *registered == field_type(kind))
        };
        let admitted = points.iter().filter(|point| point.fields.iter().all(|(kind, _)| fits(point, *kind)));
        admitted.cloned().collect()
    }

    fn remove_measurement(&mut self, measurement: u8) {
        self.0.retain(|field, _| field.1 != measurement);
    }
}

fn point() -> impl Strategy<Value = Point> {
    // A field usually has the default type for its number, and occasionally a random type.
    let value = (prop::option::weighted(0.15, 0u8..5), any::<u8>());
    let fields = prop::collection::btree_map(0u8..5, value, 1..4);
    let time = prop_oneof![2 => 0i64..4, 4 => 0i64..60, 2 => 1000i64..1060, 1 => -5i64..2000];
    (0u8..2, 0u8..4, time, fields).prop_map(|(measurement, tag, time, fields)| Point {
        measurement,
        tag,
        time,
        fields: fields
            .into_iter()
            .map(|(field, (other, seed))| (field_with_type(field, other.unwrap_or(field)), seed))
            .collect(),
    })
}

fn operation() -> impl Strategy<Value = Operation> {
    let points = || prop::collection::vec(point(), 1..30);
    let overlap =
        prop_oneof![Just(Overlap::WithDelete), Just(Overlap::AfterDelete), Just(Overlap::AfterTypeRemoval)];
    prop_oneof![
        4 => points().prop_map(Operation::Write),
        3 => points().prop_map(Operation::WritePrechecked),
        1 => (0u8..2, points(), overlap)
            .prop_map(|(measurement, points, overlap)| Operation::Drop { measurement, points, overlap }),
        2 => (prop::option::of(0u8..2), prop::option::of(0u8..4), -5i64..1100, 1i64..500).prop_map(
            |(measurement, tag, start, length)| {
                Operation::Delete { measurement, tag, start, end: start + length }
            }
        ),
        4 => prop_oneof![Just(1u64), Just(6), Just(20), Just(20_000)].prop_map(Operation::Wait),
        1 => Just(Operation::Crash),
        1 => any::<bool>().prop_map(Operation::Restart),
    ]
}

fn delete_from(model: &mut Model, measurement: Option<u8>, tag: Option<u8>, range: TimeRange) {
    for m in 0..2 {
        for t in 0..4 {
            if measurement.is_none_or(|selected| selected == m)
                && tag.is_none_or(|selected| selected == t)
                && let Some(series) = model.get_mut(&key(m, t))
            {
                series.retain(|time, _| !range.contains(*time));
            }
        }
    }
}

/// Why a session ended. A session is the time between opening and stopping the store.
enum SessionEnd {
    Done,
    Crash,
    Restart,
}

fn check(operations: &[Operation], seed: u64) {
    let mut disk = SimDisk::new(seed);
    let (mut model, mut types) = (Model::new(), Types::default());
    let mut now = SECOND;
    let mut rest = operations;
    loop {
        let store = block_on(open(&disk, options(0, &[0]))).expect("open failed");
        let end = run(&store, session(&store, &mut rest, &mut model, &mut types, &mut now));
        drop(store);
        match end {
            SessionEnd::Done => return,
            SessionEnd::Crash => disk = disk.crash(),
            SessionEnd::Restart => {}
        }
    }
}

/// Compares the files and caches, and what a scan returns, with the model.
async fn compare(store: &Store<SimDisk>, model: &Model, when: &str) {
    let expected = normalized(model.clone());
    assert_eq!(normalized(read_all(store).await.expect("read failed")), expected, "stored {when}");
    let mut scanned = scan(store, 0, false, 0).await.expect("scan failed");
    scanned.extend(scan(store, 1, true, 0).await.expect("scan failed"));
    assert_eq!(scanned, expected, "scanned {when}");
}

/// Drops a measurement in two steps like the server, first its rows and then its types. A write overlaps the
/// drop as specified by `overlap`.
async fn drop_during_write(
    store: &Store<SimDisk>,
    measurement: u8,
    points: &[Point],
    overlap: Overlap,
    now: u64,
) {
    let (name, writes) = (format!("m{measurement}").into_bytes(), shard_writes(points, now));
    register_types(store, &writes).await.expect("failed to register fields");
    let write = async { drop(store.write(writes, now).await.expect("write failed")) };
    let delete = async {
        let (measurement, time) = (Some(name.clone()), TimeRange::ALL);
        let request =
            DeleteRequest { shards: shards(), measurement, series: None, time, version: None, fields: None };
        store.delete(request, now).await.expect("delete failed");
    };
    let remove_types = async {
        for group in [1, 2] {
            store.forget_measurement(ShardGroupId(group), &name).await.expect("failed to remove field types");
        }
    };
    match overlap {
        Overlap::WithDelete => {
            zip(write, delete).await;
            remove_types.await;
        }
        Overlap::AfterDelete => {
            delete.await;
            zip(write, remove_types).await;
        }
        Overlap::AfterTypeRemoval => {
            delete.await;
            remove_types.await;
            write.await;
        }
    }
}

/// Applies operations until none remain or one of them stops the store.
async fn session(
    store: &Store<SimDisk>,
    rest: &mut &[Operation],
    model: &mut Model,
    types: &mut Types,
    now: &mut u64,
) -> SessionEnd {
    compare(store, model, "at start").await;
    while let Some((operation, later)) = rest.split_first() {
        *rest = later;
        *now += 1;
        match operation {
            Operation::Write(points) => {
                let outcomes = write(store, points, *now, *now).await.expect("write failed");
                types.register(points);
                let admitted = types.admitted(points);
                let rejected: usize = outcomes.iter().map(|outcome| outcome.dropped as usize).sum();
                assert_eq!(rejected, points.len() - admitted.len());
                apply_to_model(model, &admitted);
            }
            Operation::WritePrechecked(points) => {
                let mut writes = shard_writes(points, *now);
                writes.iter_mut().for_each(|write| write.batch.mark_types_checked());
                register_types(store, &writes).await.expect("failed to register fields");
                store.write(writes, *now).await.expect("write failed");
                types.register(points);
                apply_to_model(model, points);
            }
            Operation::Drop { measurement, points, overlap } => {
                drop_during_write(store, *measurement, points, *overlap, *now).await;
                types.register(points);
                let admitted_before = types.admitted(points);
                types.remove_measurement(*measurement);
                delete_from(model, Some(*measurement), None, TimeRange::ALL);
                match overlap {
                    Overlap::WithDelete => {
                        // Each shard may order the write before or after the delete, but must not split it.
                        let stored = read_all(store).await.expect("read failed");
                        let is_dropped = |point: &Point| point.measurement == *measurement;
                        let is_stored = |point: &&Point| {
                            let series = stored.get(&key(point.measurement, point.tag));
                            is_dropped(point) && series.is_some_and(|series| series.contains_key(&point.time))
                        };
                        let shards_written_after_delete: Vec<_> =
                            admitted_before.iter().filter(is_stored).map(shard_of).collect();
                        let mut survivors = admitted_before;
                        survivors.retain(|point| {
                            !is_dropped(point) || shards_written_after_delete.contains(&shard_of(point))
                        });
                        apply_to_model(model, &survivors);
                    }
                    Overlap::AfterDelete => apply_to_model(model, &admitted_before),
                    Overlap::AfterTypeRemoval => apply_to_model(model, &types.admitted(points)),
                }
            }
            Operation::Delete { measurement, tag, start, end } => {
                let time = TimeRange::new(*start, *end);
                let request = DeleteRequest {
                    shards: shards(),
                    measurement: measurement.map(|m| format!("m{m}").into_bytes()),
                    series: tag.map(|tag| TagFilter::Equal {
                        name: b"t".to_vec(),
                        value: format!("v{tag}").into_bytes(),
                    }),
                    time,
                    version: None,
                    fields: None,
                };
                store.delete(request, *now).await.expect("delete failed");
                delete_from(model, *measurement, *tag, time);
            }
            Operation::Wait(seconds) => {
                *now += seconds * SECOND;
                run_until_idle(store, *now).await.expect("background work failed");
            }
            Operation::Crash => return SessionEnd::Crash,
            Operation::Restart(snapshot) => {
                store.close(*snapshot).await.expect("close failed");
                return SessionEnd::Restart;
            }
        }
        compare(store, model, &format!("after {operation:?}, {} left", rest.len())).await;
    }
    SessionEnd::Done
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, ..ProptestConfig::default() })]
    #[test]
    fn store_matches_the_model(operations in prop::collection::vec(operation(), 1..40), seed: u64) {
        check(&operations, seed);
    }
}

/// Replay must neither drop an accepted row nor restore a rejected one, even if the registered types have
/// changed.
#[test]
fn a_replay_does_not_check_types_again() {
    let point = |tag, time, type_of| Point {
        measurement: 0,
        tag,
        time,
        fields: vec![(field_with_type(0, type_of), 7)],
    };
    let operations = [
        Operation::Drop { measurement: 0, points: vec![point(0, 1, 1)], overlap: Overlap::AfterDelete },
        Operation::Write(vec![point(1, 2, 0), point(1, 3, 1)]),
        Operation::Crash,
    ];
    check(&operations, 1);
}

/// Long series exercise cache and compaction paths that short ones do not: chunked reads, runs of late rows,
/// out-of-order rows and copied blocks.
#[test]
fn long_series_keep_the_last_value_of_any_type() {
    let write = |times: &mut dyn Iterator<Item = i64>, run: usize| {
        let point = |(at, time): (usize, i64)| {
            let fields = vec![(field_with_type(0, (at / run % 5) as u8), at as u8), (1, at as u8)];
            Point { measurement: 0, tag: 0, time: 1_000 + time, fields }
        };
        Operation::WritePrechecked(times.enumerate().map(point).collect())
    };
    let operations = [
        write(&mut (0..3_000), 700),
        Operation::Wait(6),
        write(&mut (0..3_000).map(|at| at * 7_919 % 1_009), 1),
        Operation::Wait(6),
        write(&mut (0..3_000).map(|at| 2_000 + at / 2), 3),
        Operation::Crash,
        Operation::Wait(20_000),
    ];
    check(&operations, 2);
}

/// Covers files of every level, full compactions with tombstones, and blocks that are copied without
/// decoding.
#[test]
fn long_series_survive_all_compaction_levels() {
    let disk = SimDisk::new(3);
    let store = block_on(open(&disk, options(0, &[0]))).expect("open failed");
    run(&store, write_and_compact(&store));
}

async fn write_and_compact(store: &Store<SimDisk>) {
    let mut model = Model::new();
    let mut now = SECOND;
    for round in 0..70i64 {
        let points: Vec<Point> = (0..60)
            .map(|n| Point {
                measurement: 0,
                tag: (n % 3) as u8,
                // Every tenth round writes into the past.
                time: if round % 10 == 9 { (round - 5) * 10 } else { round * 10 } + n / 6,
                fields: vec![(0, (n + round) as u8), (1, round as u8)],
            })
            .collect();
        write(store, &points, now, now).await.expect("write failed");
        apply_to_model(&mut model, &points);
        // Wait long enough for a snapshot, but not for a full compaction.
        now += 6 * SECOND;
        run_until_idle(store, now).await.expect("background work failed");
    }
    let leveled_stats = store.stats();
    assert!(
        leveled_stats.snapshots >= 70
            && leveled_stats.compactions >= 8
            && leveled_stats.compactions_full == 0,
        "{leveled_stats:?}"
    );
    assert_eq!(normalized(read_all(store).await.expect("read failed")), normalized(model.clone()));
    let time = TimeRange::new(100, 140);
    let request = DeleteRequest {
        shards: shards(),
        measurement: None,
        series: None,
        time,
        version: None,
        fields: None,
    };
    store.delete(request, now).await.expect("delete failed");
    delete_from(&mut model, None, None, time);
    now += 20 * SECOND;
    run_until_idle(store, now).await.expect("background work failed");
    let full_stats = store.stats();
    assert!(
        full_stats.compactions_full >= 2 && full_stats.tombstones_now == 0 && full_stats.tsm_files_now <= 4,
        "{full_stats:?}"
    );
    assert_eq!(normalized(read_all(store).await.expect("read failed")), normalized(model));
}

/// A small block between large ones has no small neighbor to merge with. It must be copied as is, or every
/// compaction would re-encode it.
#[test]
fn compaction_merges_only_adjacent_small_blocks() {
    let disk = SimDisk::new(4);
    let store = block_on(open(&disk, options(0, &[0]))).expect("open failed");
    run(&store, async {
        let (mut model, mut now, mut time) = (Model::new(), SECOND, 1_000);
        let mut counts = Vec::new();
        for block_sizes in [&[600, 50, 600][..], &[40, 40, 600]] {
            for rows in block_sizes {
                let points: Vec<Point> = (time..time + rows)
                    .map(|time| Point { measurement: 0, tag: 0, time, fields: vec![(1, time as u8)] })
                    .collect();
                time += rows;
                write(&store, &points, now, now).await.expect("write failed");
                apply_to_model(&mut model, &points);
                // Wait long enough for a snapshot, but not for a full compaction.
                now += 6 * SECOND;
                run_until_idle(&store, now).await.expect("background work failed");
            }
            now += 20 * SECOND;
            run_until_idle(&store, now).await.expect("background work failed");
            let stats = store.stats();
            counts.push((
                stats.compactions_full,
                stats.compaction_blocks_copied,
                stats.compaction_blocks_merged,
            ));
        }
        assert_eq!(counts, [(1, 3, 0), (2, 3 + 4, 2)]);
        assert_eq!(normalized(read_all(&store).await.expect("read failed")), normalized(model));
    });
}

#[test]
fn delete_does_not_touch_files_without_matching_series() {
    let disk = SimDisk::new(5);
    let store = block_on(open(&disk, options(0, &[0]))).expect("open failed");
    let dirs = || {
        let mut shards: BTreeMap<String, Vec<(String, Vec<u8>)>> = BTreeMap::new();
        for (path, bytes) in disk.files().into_iter().filter(|(path, _)| path.starts_with("data/")) {
            let dir = path.rsplit_once('/').map_or("", |(dir, _)| dir).to_owned();
            shards.entry(dir).or_default().push((path, bytes));
        }
        shards
    };
    run(&store, async {
        let point = |tag, time| Point { measurement: 0, tag, time, fields: vec![(0, 1)] };
        let points = [point(0, 5), point(1, 5), point(2, 5), point(0, 2_000), point(1, 2_000)];
        write(&store, &points, SECOND, SECOND).await.expect("write failed");
        run_until_idle(&store, 60 * SECOND).await.expect("background work failed");
        let before = dirs();
        for (value, changed) in [("absent", &[][..]), ("v2", &["data/1/10"])] {
            let series = TagFilter::Equal { name: b"t".to_vec(), value: value.into() };
            let request = DeleteRequest {
                shards: shards(),
                measurement: Some(b"m0".to_vec()),
                series: Some(series),
                time: TimeRange::ALL,
                version: None,
                fields: None,
            };
            store.delete(request, 61 * SECOND).await.expect("delete failed");
            let after = dirs();
            let differs = |dir: &&String| before.get(*dir) != after.get(*dir);
            assert_eq!(before.keys().filter(differs).collect::<Vec<_>>(), changed, "{value}");
        }
        let remaining = normalized(read_all(&store).await.expect("read failed"));
        assert_eq!(remaining.len(), 2, "two series are left");
    });
}
