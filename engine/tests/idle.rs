//! Tests background work in an idle store, and its interaction with concurrent writes.

use std::task::Poll;

use futures_lite::future::{block_on, zip};
use tidemark_engine::Error;
use tidemark_engine::disk::sim::SimDisk;
use tidemark_engine::model::batch::put_value;
use tidemark_engine::model::{BatchBuilder, FieldType, SeriesKey, TimeRange, Value};
use tidemark_engine::store::{DeleteRequest, ShardWrite, Step, Store, StoreOptions};

use crate::support::{
    Model, Point, SECOND, live_until, open, options, read_all, run, settle, shards, tidy, write, write_to,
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
fn an_idle_store_gives_the_room_of_its_wal_back_and_then_sleeps() {
    let mut disk = SimDisk::new(1);
    let mut model = Model::new();
    for life in 0..3u8 {
        let store = block_on(open(&disk, options(0, &[0]))).expect("opens");
        run(&store, async {
            assert_eq!(tidy(read_all(&store).await.expect("reads")), tidy(model.clone()), "restart {life}");
            // The WAL from before the restart is also released, ten seconds after the first background step.
            let mut now = 30 * SECOND;
            settle(&store, now).await.expect("settles");
            now += 20 * SECOND;
            settle(&store, now).await.expect("settles");
            assert_eq!(wal_bytes(&disk), 0, "restart {life}");
            for round in 0..3 {
                write(&store, &points(10 * life + round), now, now).await.expect("written");
                write_to(&mut model, &points(10 * life + round));
                let written_at = now;
                now += 6 * SECOND;
                settle(&store, now).await.expect("settles");
                assert!(wal_bytes(&disk) > 0, "round {round}: too early");
                // Following the returned sleep times must not overshoot the time at which the WAL is due.
                while wal_bytes(&disk) > 0 {
                    assert!(now <= written_at + 10 * SECOND, "round {round}: at {now}");
                    match store.background_step(now, 64 << 10).await.expect("a step") {
                        Step::More => {}
                        Step::IdleUntil(until) => now = until,
                    }
                }
                assert_eq!(now, written_at + 10 * SECOND);
                now += 15 * SECOND;
                settle(&store, now).await.expect("settles");
                now += 5 * 3600 * SECOND;
                settle(&store, now).await.expect("settles");
                let idle = store.background_step(now, 64 << 10).await.expect("a step");
                assert_eq!(idle, Step::IdleUntil(now + 60 * SECOND), "round {round}");
            }
            // A write made after the WAL was released survives a power loss.
            write(&store, &points(99), now, now).await.expect("written");
            write_to(&mut model, &points(99));
        });
        disk = disk.crash();
    }
}

#[test]
fn the_cache_of_a_cold_shard_of_small_series_goes_straight_into_its_one_file() {
    let disk = SimDisk::new(1);
    let mut model = Model::new();
    let store = block_on(open(&disk, options(0, &[0]))).expect("opens");
    run(&store, async {
        let mut now = 30 * SECOND;
        let mut done = store.stats();
        for round in 0..4u8 {
            let mut points = points(round);
            points.iter_mut().for_each(|point| point.time += 8 * i64::from(round % 3));
            write(&store, &points, now, now).await.expect("written");
            write_to(&mut model, &points);
            settle(&store, now + 6 * SECOND).await.expect("settles");
            // The first round takes plain snapshots, because there are no files to compact with yet.
            let early = store.stats();
            assert_eq!(early.snapshots - done.snapshots, if round == 0 { 2 } else { 0 }, "round {round}");
            settle(&store, now + 10 * SECOND).await.expect("settles");
            done = store.stats();
            assert_eq!(done.snapshots - early.snapshots, if round == 0 { 0 } else { 2 }, "round {round}");
            let files = disk.files().iter().filter(|(path, _)| path.ends_with(".tsm")).count();
            assert_eq!(files, 2, "round {round}: a file per shard");
            assert_eq!(tidy(read_all(&store).await.expect("reads")), tidy(model.clone()), "round {round}");
            now += 60 * SECOND;
        }
    });
    drop(store);
    let store = block_on(open(&disk.crash(), options(0, &[0]))).expect("opens");
    run(&store, async {
        assert_eq!(tidy(read_all(&store).await.expect("reads")), tidy(model.clone()), "after a power cut");
    });
}

/// Commits several batches in one WAL record while running background steps, so that snapshots occur between
/// the batches.
fn write_beside_snapshots(store: &Store<SimDisk>, steps: u64, points_of: fn(u8) -> Vec<Point>) -> Model {
    let mut model = Model::new();
    run(store, async {
        // Register the field types first, so that the writes below enter the queue together.
        write(store, &points(0), 1, SECOND).await.expect("written");
        write_to(&mut model, &points(0));
        let writes = (1..5).map(|writer| {
            write_to(&mut model, &points_of(writer));
            Box::pin(async move { write(store, &points_of(writer), 2, SECOND).await.map(|_| ()) })
        });
        let snapshots = async {
            for _ in 0..steps {
                store.background_step(SECOND, 64 << 10).await.expect("a step");
                futures_lite::future::yield_now().await;
            }
        };
        zip(all(writes.collect()), snapshots).await;
    });
    model
}

fn with_small_caches() -> StoreOptions {
    StoreOptions { cache_snapshot_bytes: 1, ..options(0, &[0]) }
}

#[test]
fn a_snapshot_between_two_writes_of_one_record_loses_neither() {
    for steps in 0..8 {
        let disk = SimDisk::new(steps);
        let store = block_on(open(&disk, with_small_caches())).expect("opens");
        let model = write_beside_snapshots(&store, steps, shifted);
        // Crash without flushing the caches. Rows that are not in a file must be recovered from the WAL.
        let disk = disk.crash();
        let store = block_on(open(&disk, options(0, &[0]))).expect("opens");
        run(&store, async {
            assert_eq!(tidy(read_all(&store).await.expect("reads")), tidy(model), "{steps} steps");
            // No shard may pin the WAL forever.
            for now in [10, 30, 60] {
                settle(&store, now * SECOND).await.expect("settles");
            }
            assert_eq!(wal_bytes(&disk), 0);
        });
    }
}

#[test]
fn what_is_deleted_behind_such_a_snapshot_does_not_come_back() {
    // Only the first write goes to one of the shards, so that shard's cache is empty after its snapshot.
    let first_apart = |writer| {
        let mut points = shifted(writer);
        points.iter_mut().for_each(|point| point.tag = u8::from(writer > 1));
        points
    };
    for steps in 0..16 {
        let disk = SimDisk::new(steps);
        let store = block_on(open(&disk, with_small_caches())).expect("opens");
        write_beside_snapshots(&store, steps, first_apart);
        let everything = DeleteRequest {
            shards: shards(),
            measurement: None,
            series: None,
            time: TimeRange::ALL,
            version: None,
        };
        run(&store, store.delete(everything, SECOND)).expect("deleted");
        let store = block_on(open(&disk.crash(), options(0, &[0]))).expect("opens");
        let held = run(&store, read_all(&store)).expect("reads");
        assert!(tidy(held.clone()).is_empty(), "{steps} steps: {held:?}");
    }
}

/// Runs all futures to completion and panics if any fails.
async fn all<F: Future<Output = tidemark_engine::Result<()>> + Unpin>(mut futures: Vec<F>) {
    std::future::poll_fn(|cx| {
        futures.retain_mut(|future| match std::pin::Pin::new(future).poll(cx) {
            Poll::Ready(outcome) => {
                outcome.expect("written");
                false
            }
            Poll::Pending => true,
        });
        if futures.is_empty() { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}

fn shifted(writer: u8) -> Vec<Point> {
    let mut points = points(writer);
    points.iter_mut().for_each(|point| point.time += i64::from(writer) * 10);
    points
}

/// Returns `count` consecutive rows of one series, beginning at `start`.
fn stretch(start: i64, count: i64) -> Vec<Point> {
    (start..start + count).map(|time| Point { measurement: 0, tag: 0, time, fields: vec![(0, 1)] }).collect()
}

/// Writes each `(start, count)` range and runs one background step after it. Returns whether each step took a
/// snapshot, and the time ranges of the resulting files.
fn snapshots_behind(stretches: &[(i64, i64)]) -> (Vec<bool>, Vec<TimeRange>) {
    let disk = SimDisk::new(1);
    let small = || StoreOptions { cache_snapshot_bytes: 1 << 20, ..options(0, &[0]) };
    let store = block_on(open(&disk, small())).expect("opens");
    let mut model = Model::new();
    let seen = run(&store, async {
        let mut behind = Vec::new();
        for &(start, count) in stretches {
            let before = store.stats().snapshots;
            write(&store, &stretch(start, count), 1, SECOND).await.expect("written");
            write_to(&mut model, &stretch(start, count));
            store.background_step(SECOND, 64 << 10).await.expect("a step");
            behind.push(store.stats().snapshots > before);
        }
        assert_eq!(tidy(read_all(&store).await.expect("reads")), tidy(model.clone()));
        let views = store.views(&shards()).await.expect("reads");
        (behind, views.iter().flat_map(|view| view.files.iter()).map(|file| file.time_range()).collect())
    });
    let store = block_on(open(&disk.crash(), small())).expect("opens");
    assert_eq!(tidy(run(&store, read_all(&store)).expect("reads")), tidy(model));
    seen
}

#[test]
fn rows_that_come_late_go_to_the_file_they_belong_to() {
    // In each group of four batches, the first two leave a gap that the other two fill.
    let batches = |n: i64| [2, 3, 0, 1].map(|at| (2000 * (4 * n + at), 2000));
    for count in 157..=160 {
        let stretches: Vec<(i64, i64)> = (0..40).flat_map(batches).take(count).collect();
        let (behind, files) = snapshots_behind(&stretches);
        assert!(behind.iter().filter(|&&is_made| is_made).count() > 1, "{behind:?}");
        assert!(files.is_sorted_by(|one, next| one.end <= next.start), "{files:?}");
    }
}

#[test]
fn a_snapshot_does_not_wait_long_for_late_rows_that_never_come() {
    let ordered: Vec<(i64, i64)> = (0..100).map(|n| (2000 * n, 2000)).collect();
    let first = |stretches: &[(i64, i64)]| {
        snapshots_behind(stretches).0.iter().position(|&is_made| is_made).expect("a snapshot")
    };
    let due = first(&ordered);
    // Make one batch arrive late just before the snapshot is due.
    let mut with_late = ordered;
    with_late[due - 1].0 = 0;
    let waited = first(&with_late);
    assert!(waited > due + 1 && waited <= due + due / 8 + 1, "{waited} instead of {due}");
}

#[test]
fn rows_that_no_cache_takes_are_not_acknowledged() {
    let disk = SimDisk::new(3);
    let store = block_on(open(&disk, options(0, &[0]))).expect("opens");
    run(&store, async {
        let mut builder = BatchBuilder::new();
        let key = SeriesKey::build(b"m0", &[(b"t", &vec![b'x'; 140_000])]);
        let series = builder.add_series(key.hash(), &key.0);
        let shape = builder.add_shape(b"m0", [(FieldType::Float, b"f0".as_slice())].into_iter());
        let mut values = Vec::new();
        put_value(&mut values, &Value::Float(1.0));
        builder.add_row(series, shape, 5, &values);
        let batch = builder.finish(1, 1);
        let shard = shards()[0];
        let write = ShardWrite { shard: shard.shard, group: shard.group, batch };
        let refused = store.write(vec![write], SECOND).await;
        assert!(matches!(refused, Err(Error::Full { .. })), "{refused:?}");
        assert_eq!((store.stats().points_full, store.stats().points_written), (1, 0));
        assert!(
            crate::support::write(&store, &points(1), 2, SECOND).await.is_ok(),
            "other writes still succeed"
        );
    });
}

#[test]
fn damage_of_the_wal_is_kept_for_the_log() {
    let disk = SimDisk::new(4);
    let store = block_on(open(&disk, options(0, &[0]))).expect("opens");
    assert!(store.replays().iter().all(|replay| replay.report.damages.is_empty()));
    run(&store, async {
        for seed in 0..3 {
            write(&store, &points(seed), 1, SECOND).await.expect("written");
        }
    });
    let disk = disk.crash();
    let (path, _) = disk
        .files()
        .into_iter()
        .find(|(path, _)| path.ends_with(".seg") && path.starts_with("wal/"))
        .expect("a segment");
    disk.flip(&path, 4096 + 60, 1);
    let store = block_on(open(&disk, options(0, &[0]))).expect("opens");
    let replays = store.replays();
    let [replay] = replays.as_slice() else { panic!("{replays:?}") };
    let [damage] = replay.report.damages.as_slice() else { panic!("{replay:?}") };
    assert_eq!((replay.wal_id, damage.file.as_str(), damage.offset), (0, path.as_str(), 4096));
    assert_eq!((store.stats().wal_damages, store.stats().wal_records_replayed), (1, 2));
}

const WEEK: u64 = 7 * 24 * 3600 * SECOND;

#[test]
fn files_are_read_again_once_a_week_and_damage_is_told_with_its_file() {
    let disk = SimDisk::new(1);
    let options = StoreOptions { scrub_interval_ns: WEEK, ..options(0, &[0]) };
    let store = block_on(open(&disk, options)).expect("opens");
    run(&store, async {
        write(&store, &points(1), SECOND, SECOND).await.expect("written");
        live_until(&store, SECOND, 600 * SECOND).await;
        let files: Vec<String> =
            disk.files().into_iter().map(|file| file.0).filter(|path| path.ends_with(".tsm")).collect();
        assert!(!files.is_empty());
        live_until(&store, 600 * SECOND, 2 * 3600 * SECOND).await;
        let stats = store.stats();
        assert_eq!((stats.scrubs, stats.scrub_files, stats.scrub_damaged), (1, files.len() as u64, 0));
        assert!(stats.scrub_bytes > 100);
        assert_eq!(store.take_scrub_damage(), None);

        // Corrupt a byte after the header, which an open reader only touches when it reads rows.
        disk.flip(&files[0], 20, 1);
        live_until(&store, 2 * 3600 * SECOND, WEEK).await;
        assert_eq!(store.stats().scrubs, 1, "too early");
        live_until(&store, WEEK, WEEK + 3 * 3600 * SECOND).await;
        let stats = store.stats();
        assert_eq!((stats.scrubs, stats.scrub_damaged), (2, 1));
        let told = store.take_scrub_damage().expect("scrub reports the corruption").to_string();
        assert!(told.contains(&files[0]), "{told}");
        assert_eq!(store.take_scrub_damage(), None, "the error is reported only once");
        write(&store, &points(2), SECOND, SECOND).await.expect("writes still succeed");
    });
}

#[test]
fn without_an_interval_files_are_never_read_again() {
    let disk = SimDisk::new(1);
    let store = block_on(open(&disk, options(0, &[0]))).expect("opens");
    run(&store, async {
        write(&store, &points(1), SECOND, SECOND).await.expect("written");
        live_until(&store, SECOND, 2 * WEEK).await;
        assert_eq!(store.stats().scrub_bytes, 0);
    });
}
