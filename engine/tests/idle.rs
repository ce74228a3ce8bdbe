//! Tests background work (snapshots, compactions, WAL removal and scrubbing) in an idle store, and its
//! interaction with concurrent writes. A *step* is one call to `Store::background_step`.

use std::task::Poll;

use futures_lite::future::{block_on, zip};
use tidemark_engine::Error;
use tidemark_engine::data::BatchBuilder;
use tidemark_engine::disk::sim::SimDisk;
use tidemark_engine::store::{DeleteRequest, ShardWrite, Step, Store, StoreOptions};
use tidemark_model::point::put_value;
use tidemark_model::{FieldType, SeriesKey, TimeRange, Value};

use crate::support::{
    Model, Point, SECOND, apply_to_model, normalized, open, options, read_all, run, run_background_until,
    run_until_idle, shards, write,
};

fn points(seed: u8) -> Vec<Point> {
    (0..8)
        .map(|n| Point { measurement: 0, tag: n % 2, time: i64::from(n), fields: vec![(n % 4, seed)] })
        .collect()
}

/// Returns the total size of the WAL files.
fn wal_bytes(disk: &SimDisk) -> usize {
    disk.files().iter().filter(|(path, _)| path.starts_with("wal/")).map(|(_, bytes)| bytes.len()).sum()
}

#[test]
fn idle_store_releases_wal_space_and_sleeps() {
    let mut disk = SimDisk::new(1);
    let mut model = Model::new();
    for restart in 0..3u8 {
        let store = block_on(open(&disk, options(0, &[0]))).expect("open failed");
        run(&store, async {
            assert_eq!(
                normalized(read_all(&store).await.expect("read failed")),
                normalized(model.clone()),
                "restart {restart}"
            );
            // The WAL from before the restart is also released, ten seconds after the first background step.
            let mut now = 30 * SECOND;
            run_until_idle(&store, now).await.expect("background work failed");
            now += 20 * SECOND;
            run_until_idle(&store, now).await.expect("background work failed");
            assert_eq!(wal_bytes(&disk), 0, "restart {restart}");
            for round in 0..3 {
                write(&store, &points(10 * restart + round), now, now).await.expect("write failed");
                apply_to_model(&mut model, &points(10 * restart + round));
                let written_at = now;
                now += 6 * SECOND;
                run_until_idle(&store, now).await.expect("background work failed");
                assert!(wal_bytes(&disk) > 0, "round {round}: WAL was released too early");
                // The store must wake up on time to release the WAL, even if the caller sleeps as long as
                // each step allows.
                while wal_bytes(&disk) > 0 {
                    assert!(
                        now <= written_at + 10 * SECOND,
                        "round {round}: WAL still not released at {now}"
                    );
                    match store.background_step(now, 64 << 10).await.expect("background step failed") {
                        Step::More => {}
                        Step::IdleUntil(until) => now = until,
                    }
                }
                assert_eq!(now, written_at + 10 * SECOND);
                now += 15 * SECOND;
                run_until_idle(&store, now).await.expect("background work failed");
                now += 5 * 3600 * SECOND;
                run_until_idle(&store, now).await.expect("background work failed");
                let idle = store.background_step(now, 64 << 10).await.expect("background step failed");
                assert_eq!(idle, Step::IdleUntil(now + 60 * SECOND), "round {round}");
            }
            // A write made after the WAL was released survives a power loss.
            write(&store, &points(99), now, now).await.expect("write failed");
            apply_to_model(&mut model, &points(99));
        });
        disk = disk.crash();
    }
}

#[test]
fn small_idle_cache_is_compacted_into_the_existing_file() {
    let disk = SimDisk::new(1);
    let mut model = Model::new();
    let store = block_on(open(&disk, options(0, &[0]))).expect("open failed");
    run(&store, async {
        let mut now = 30 * SECOND;
        let mut previous_stats = store.stats();
        for round in 0..4u8 {
            let mut points = points(round);
            points.iter_mut().for_each(|point| point.time += 8 * i64::from(round % 3));
            write(&store, &points, now, now).await.expect("write failed");
            apply_to_model(&mut model, &points);
            run_until_idle(&store, now + 6 * SECOND).await.expect("background work failed");
            // The first round takes plain snapshots, because there are no files to compact with yet.
            let early_stats = store.stats();
            assert_eq!(
                early_stats.snapshots - previous_stats.snapshots,
                if round == 0 { 2 } else { 0 },
                "round {round}"
            );
            run_until_idle(&store, now + 10 * SECOND).await.expect("background work failed");
            previous_stats = store.stats();
            assert_eq!(
                previous_stats.snapshots - early_stats.snapshots,
                if round == 0 { 0 } else { 2 },
                "round {round}"
            );
            let files = disk.files().iter().filter(|(path, _)| path.ends_with(".tsm")).count();
            assert_eq!(files, 2, "round {round}: expected one file per shard");
            assert_eq!(
                normalized(read_all(&store).await.expect("read failed")),
                normalized(model.clone()),
                "round {round}"
            );
            now += 60 * SECOND;
        }
    });
    drop(store);
    let store = block_on(open(&disk.crash(), options(0, &[0]))).expect("open failed");
    run(&store, async {
        assert_eq!(
            normalized(read_all(&store).await.expect("read failed")),
            normalized(model.clone()),
            "after a power loss"
        );
    });
}

/// Commits four batches in one WAL record while running `steps` background steps, so that snapshots occur
/// between the batches. `points_for` returns the points of each batch. Returns the expected contents.
fn write_during_snapshots(store: &Store<SimDisk>, steps: u64, points_for: fn(u8) -> Vec<Point>) -> Model {
    let mut model = Model::new();
    run(store, async {
        // Register the field types first, so that the writes below enter the queue together.
        write(store, &points(0), 1, SECOND).await.expect("write failed");
        apply_to_model(&mut model, &points(0));
        let writes = (1..5).map(|writer| {
            apply_to_model(&mut model, &points_for(writer));
            Box::pin(async move { write(store, &points_for(writer), 2, SECOND).await.map(|_| ()) })
        });
        let snapshots = async {
            for _ in 0..steps {
                store.background_step(SECOND, 64 << 10).await.expect("background step failed");
                futures_lite::future::yield_now().await;
            }
        };
        zip(join_all(writes.collect()), snapshots).await;
    });
    model
}

fn with_small_caches() -> StoreOptions {
    StoreOptions { cache_snapshot_bytes: 1, ..options(0, &[0]) }
}

#[test]
fn snapshot_within_a_wal_record_loses_no_writes() {
    for steps in 0..8 {
        let disk = SimDisk::new(steps);
        let store = block_on(open(&disk, with_small_caches())).expect("open failed");
        let model = write_during_snapshots(&store, steps, points_of_writer);
        // Crash without flushing the caches. Rows that are not in a file must be recovered from the WAL.
        let disk = disk.crash();
        let store = block_on(open(&disk, options(0, &[0]))).expect("open failed");
        run(&store, async {
            assert_eq!(
                normalized(read_all(&store).await.expect("read failed")),
                normalized(model),
                "{steps} steps"
            );
            // No shard may pin the WAL forever.
            for now in [10, 30, 60] {
                run_until_idle(&store, now * SECOND).await.expect("background work failed");
            }
            assert_eq!(wal_bytes(&disk), 0);
        });
    }
}

#[test]
fn delete_after_snapshot_within_a_record_is_durable() {
    // One of the shards receives only the first write, so that shard's cache is empty after its snapshot.
    let isolate_first_writer = |writer| {
        let mut points = points_of_writer(writer);
        points.iter_mut().for_each(|point| point.tag = u8::from(writer > 1));
        points
    };
    for steps in 0..16 {
        let disk = SimDisk::new(steps);
        let store = block_on(open(&disk, with_small_caches())).expect("open failed");
        write_during_snapshots(&store, steps, isolate_first_writer);
        let everything = DeleteRequest {
            shards: shards(),
            measurement: None,
            series: None,
            time: TimeRange::ALL,
            version: None,
            fields: None,
        };
        run(&store, store.delete(everything, SECOND)).expect("delete failed");
        let store = block_on(open(&disk.crash(), options(0, &[0]))).expect("open failed");
        let stored = run(&store, read_all(&store)).expect("read failed");
        assert!(normalized(stored.clone()).is_empty(), "{steps} steps: {stored:?}");
    }
}

/// Runs all futures to completion and panics if any fails.
async fn join_all<F: Future<Output = tidemark_engine::Result<()>> + Unpin>(mut futures: Vec<F>) {
    std::future::poll_fn(|cx| {
        futures.retain_mut(|future| match std::pin::Pin::new(future).poll(cx) {
            Poll::Ready(outcome) => {
                outcome.expect("write failed");
                false
            }
            Poll::Pending => true,
        });
        if futures.is_empty() { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}

/// Returns points whose timestamps do not overlap those of any other `writer`.
fn points_of_writer(writer: u8) -> Vec<Point> {
    let mut points = points(writer);
    points.iter_mut().for_each(|point| point.time += i64::from(writer) * 10);
    points
}

/// Returns `count` consecutive rows of one series, beginning at `start`.
fn consecutive_rows(start: i64, count: i64) -> Vec<Point> {
    (start..start + count).map(|time| Point { measurement: 0, tag: 0, time, fields: vec![(0, 1)] }).collect()
}

/// Writes each `(start, count)` range and runs one background step after it. Returns whether each step took a
/// snapshot, and the time ranges of the resulting files.
fn snapshots_after_writes(ranges: &[(i64, i64)]) -> (Vec<bool>, Vec<TimeRange>) {
    let disk = SimDisk::new(1);
    let small = || StoreOptions { cache_snapshot_bytes: 1 << 20, ..options(0, &[0]) };
    let store = block_on(open(&disk, small())).expect("open failed");
    let mut model = Model::new();
    let result = run(&store, async {
        let mut snapshotted = Vec::new();
        for &(start, count) in ranges {
            let before = store.stats().snapshots;
            write(&store, &consecutive_rows(start, count), 1, SECOND).await.expect("write failed");
            apply_to_model(&mut model, &consecutive_rows(start, count));
            store.background_step(SECOND, 64 << 10).await.expect("background step failed");
            snapshotted.push(store.stats().snapshots > before);
        }
        assert_eq!(normalized(read_all(&store).await.expect("read failed")), normalized(model.clone()));
        let views = store.read_views(&shards()).await.expect("read failed");
        (snapshotted, views.iter().flat_map(|view| view.files.iter()).map(|file| file.time_range()).collect())
    });
    let store = block_on(open(&disk.crash(), small())).expect("open failed");
    assert_eq!(normalized(run(&store, read_all(&store)).expect("read failed")), normalized(model));
    result
}

#[test]
fn late_rows_do_not_cause_overlapping_files() {
    // In each group of four batches, the first two leave a gap that the other two fill.
    let batches = |n: i64| [2, 3, 0, 1].map(|at| (2000 * (4 * n + at), 2000));
    for count in 157..=160 {
        let ranges: Vec<(i64, i64)> = (0..40).flat_map(batches).take(count).collect();
        let (snapshotted, files) = snapshots_after_writes(&ranges);
        assert!(snapshotted.iter().filter(|&&took_snapshot| took_snapshot).count() > 1, "{snapshotted:?}");
        assert!(files.is_sorted_by(|one, next| one.end <= next.start), "{files:?}");
    }
}

#[test]
fn snapshot_delay_for_late_rows_is_bounded() {
    let ordered: Vec<(i64, i64)> = (0..100).map(|n| (2000 * n, 2000)).collect();
    let first_snapshot_index = |ranges: &[(i64, i64)]| {
        snapshots_after_writes(ranges)
            .0
            .iter()
            .position(|&took_snapshot| took_snapshot)
            .expect("no snapshot was taken")
    };
    let due = first_snapshot_index(&ordered);
    // Make one batch arrive late just before the snapshot is due.
    let mut with_late = ordered;
    with_late[due - 1].0 = 0;
    let delayed = first_snapshot_index(&with_late);
    assert!(
        delayed > due + 1 && delayed <= due + due / 8 + 1,
        "snapshot ran after batch {delayed}, but was due after batch {due}"
    );
}

#[test]
fn rows_rejected_by_the_cache_are_not_acknowledged() {
    let disk = SimDisk::new(3);
    let store = block_on(open(&disk, options(0, &[0]))).expect("open failed");
    run(&store, async {
        let mut builder = BatchBuilder::new();
        let key = SeriesKey::build(b"m0", &[(b"t", &vec![b'x'; 140_000])]);
        let series = builder.add_series(key.hash(), &key.0);
        let layout = builder.add_layout(b"m0", [(FieldType::Float, b"f0".as_slice())].into_iter());
        let mut values = Vec::new();
        put_value(&mut values, &Value::Float(1.0));
        builder.add_row(series, layout, 5, &values);
        let batch = builder.finish(1, 1);
        let shard = shards()[0];
        let write = ShardWrite { shard: shard.shard, group: shard.group, batch };
        let result = store.write(vec![write], SECOND).await;
        assert!(matches!(result, Err(Error::Full { .. })), "{result:?}");
        assert_eq!((store.stats().points_cache_full, store.stats().points_written), (1, 0));
        assert!(
            crate::support::write(&store, &points(1), 2, SECOND).await.is_ok(),
            "other writes still succeed"
        );
    });
}

#[test]
fn wal_corruption_is_listed_in_the_replay_report() {
    let disk = SimDisk::new(4);
    let store = block_on(open(&disk, options(0, &[0]))).expect("open failed");
    assert!(store.replays().iter().all(|replay| replay.report.corruptions.is_empty()));
    run(&store, async {
        for seed in 0..3 {
            write(&store, &points(seed), 1, SECOND).await.expect("write failed");
        }
    });
    let disk = disk.crash();
    let (path, _) = disk
        .files()
        .into_iter()
        .find(|(path, _)| path.ends_with(".seg") && path.starts_with("wal/"))
        .expect("no WAL segment found");
    disk.flip_bits(&path, 4096 + 60, 1);
    let store = block_on(open(&disk, options(0, &[0]))).expect("open failed");
    let replays = store.replays();
    let [replay] = replays.as_slice() else { panic!("{replays:?}") };
    let [corruption] = replay.report.corruptions.as_slice() else { panic!("{replay:?}") };
    assert_eq!((replay.wal_id, corruption.file.as_str(), corruption.offset), (0, path.as_str(), 4096));
    assert_eq!((store.stats().wal_corruptions, store.stats().wal_records_replayed), (1, 2));
}

const WEEK: u64 = 7 * 24 * 3600 * SECOND;

#[test]
fn weekly_scrub_reports_the_corrupt_file() {
    let disk = SimDisk::new(1);
    let options = StoreOptions { scrub_interval_ns: WEEK, ..options(0, &[0]) };
    let store = block_on(open(&disk, options)).expect("open failed");
    run(&store, async {
        write(&store, &points(1), SECOND, SECOND).await.expect("write failed");
        run_background_until(&store, SECOND, 600 * SECOND).await;
        let files: Vec<String> =
            disk.files().into_iter().map(|file| file.0).filter(|path| path.ends_with(".tsm")).collect();
        assert!(!files.is_empty());
        run_background_until(&store, 600 * SECOND, 2 * 3600 * SECOND).await;
        let stats = store.stats();
        assert_eq!((stats.scrubs, stats.scrub_files, stats.scrub_corruptions), (1, files.len() as u64, 0));
        assert!(stats.scrub_bytes > 100);
        assert_eq!(store.take_scrub_error(), None);

        // Corrupt a byte after the header, which an open reader only touches when it reads rows.
        disk.flip_bits(&files[0], 20, 1);
        run_background_until(&store, 2 * 3600 * SECOND, WEEK).await;
        assert_eq!(store.stats().scrubs, 1, "scrub ran too early");
        run_background_until(&store, WEEK, WEEK + 3 * 3600 * SECOND).await;
        let stats = store.stats();
        assert_eq!((stats.scrubs, stats.scrub_corruptions), (2, 1));
        let message = store.take_scrub_error().expect("scrub reported no corruption").to_string();
        assert!(message.contains(&files[0]), "{message}");
        assert_eq!(store.take_scrub_error(), None, "the error is reported only once");
        write(&store, &points(2), SECOND, SECOND).await.expect("write failed after the scrub");
    });
}

#[test]
fn zero_interval_disables_scrubbing() {
    let disk = SimDisk::new(1);
    let store = block_on(open(&disk, options(0, &[0]))).expect("open failed");
    run(&store, async {
        write(&store, &points(1), SECOND, SECOND).await.expect("write failed");
        run_background_until(&store, SECOND, 2 * WEEK).await;
        assert_eq!(store.stats().scrub_bytes, 0);
    });
}
