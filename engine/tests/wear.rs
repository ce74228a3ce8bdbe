//! Checks that, with default settings, disk writes are proportional to the data, however slowly it arrives.

use futures_lite::future::block_on;
use tidemark_engine::disk::BLOCK_BYTES;
use tidemark_engine::disk::sim::SimDisk;
use tidemark_engine::store::{Store, StoreOptions};
use tidemark_model::TimeRange;

use crate::support::{Point, SECOND, open, read_all, run, run_background_until, shards, write};

fn open_with_defaults(disk: &SimDisk) -> Store<SimDisk> {
    block_on(open(disk, StoreOptions { shards: shards(), ..StoreOptions::new(0, 256 << 20) }))
        .expect("open failed")
}

/// Returns a point for each of `series` series, in up to two shards.
fn points(series: u8, time: u64) -> Vec<Point> {
    let time = 1000 + time as i64;
    (0..series).map(|tag| Point { measurement: 0, tag, time, fields: vec![(0, tag ^ time as u8)] }).collect()
}

/// Sends one request per interval. Asserts that the average request writes at most its WAL record, rounded up
/// to whole disk blocks, plus `extra_bytes` to disk.
fn check(series: u8, interval_s: u64, requests: u64, extra_bytes: u64) {
    let disk = SimDisk::new(1);
    let store = open_with_defaults(&disk);
    let record_bytes = run(&store, async {
        for request in 1..=requests {
            let now = request * interval_s * SECOND;
            write(&store, &points(series, request), now, now).await.expect("write failed");
            run_background_until(&store, now, now + interval_s * SECOND).await;
        }
        (store.stats().wal_bytes / requests).next_multiple_of(BLOCK_BYTES as u64)
    });
    let per_request = disk.written_bytes() / requests;
    assert!(
        per_request <= record_bytes + extra_bytes,
        "{series} series every {interval_s} s: {per_request} bytes for a record of {record_bytes}"
    );
    let store = open_with_defaults(&disk.crash());
    let stored = run(&store, read_all(&store)).expect("read failed");
    assert_eq!(stored.values().map(|rows| rows.len() as u64).sum::<u64>(), u64::from(series) * requests);
}

#[test]
fn slow_sender_writes_little_more_than_its_wal_records() {
    for interval_s in [1, 7, 10, 20, 300] {
        check(1, interval_s, 100, 512);
        check(200, interval_s, 100, 512);
    }
    // Long enough for several segments and snapshots.
    check(1, 20, 5000, 512);
    check(200, 20, 1500, 512);
}

#[test]
fn rare_sender_causes_snapshots_but_no_full_compaction() {
    // Allow one file and one manifest per request, plus a share of the eight-file compactions.
    check(1, 3600, 100, 3 * BLOCK_BYTES as u64);
}

#[test]
fn slow_sender_keeps_the_wal_short() {
    let store = open_with_defaults(&SimDisk::new(1));
    run(&store, async {
        for request in 1..=7000 {
            let now = request * 10 * SECOND;
            write(&store, &points(1, request), now, now).await.expect("write failed");
            run_background_until(&store, now, now + 10 * SECOND).await;
            assert!(store.stats().wal_bytes_now <= 20 << 20, "after {request} requests");
        }
    });
}

/// Writes request number `request`, which has about 60 KB.
async fn write_large(store: &Store<SimDisk>, request: u64, now: u64) {
    let mut points: Vec<Point> = (0..4).flat_map(|step| points(200, 4 * request + step)).collect();
    points.iter_mut().for_each(|point| point.fields.push((2, 39)));
    write(store, &points, SECOND, now).await.expect("write failed");
}

#[test]
fn bulk_load_zeroes_no_wal_segment_and_compacts_quickly() {
    let disk = SimDisk::new(1);
    let store = open_with_defaults(&disk);
    run(&store, async {
        for request in 0..400 {
            write_large(&store, request, SECOND).await;
        }
        assert!(disk.written_bytes() < store.stats().wal_bytes / 8 * 9, "{:?}", store.stats());
        run_background_until(&store, SECOND, 12 * SECOND).await;
        let stats = store.stats();
        assert_eq!((stats.cache_rows_now, stats.wal_bytes_now, stats.tsm_files_now), (0, 0, 2));
    });
}

#[test]
fn many_small_writes_get_zeroed_wal_segments() {
    let store = open_with_defaults(&SimDisk::new(1));
    run(&store, async {
        let mut had_spare = false;
        for request in 0..6000 {
            write(&store, &points(1, request), SECOND, SECOND).await.expect("write failed");
            had_spare |= store.stats().wal_spares_now > 0;
        }
        assert!(had_spare, "{:?}", store.stats());
    });
}

#[test]
fn regular_pause_causes_no_snapshot_until_the_writes_end() {
    let store = open_with_defaults(&SimDisk::new(1));
    run(&store, async {
        let mut learned = 0;
        for poll in 1..=8 {
            let now = poll * 15 * SECOND;
            for request in 0..50 {
                write_large(&store, 50 * poll + request, now).await;
            }
            run_background_until(&store, now, now + 15 * SECOND).await;
            learned = if poll == 2 { store.stats().snapshots } else { learned };
        }
        assert!(learned > 0 && store.stats().snapshots == learned, "{learned}, then {:?}", store.stats());
        run_background_until(&store, 135 * SECOND, 180 * SECOND).await;
        assert_eq!((store.stats().cache_rows_now, store.stats().tsm_files_now), (0, 2));
    });
}

#[test]
fn digest_depends_only_on_content_and_writes_nothing() {
    let digest_after = |batches: &[(u8, u64)], idle_hours: u64| {
        let disk = SimDisk::new(1);
        let store = open_with_defaults(&disk);
        run(&store, async {
            let mut now = SECOND;
            for &(series, time) in batches {
                write(&store, &points(series, time), now, now).await.expect("write failed");
                let until = now + idle_hours * 3600 * SECOND + 1;
                run_background_until(&store, now, until).await;
                now = until;
            }
            let (writes, time) = (disk.writes(), TimeRange::new(1000, 1016));
            let (digest, _) = store.digest_part(shards()[2], time, b"").await.expect("read failed");
            assert_eq!((disk.writes(), digest.next_key), (writes, None));
            digest.ranges
        })
    };
    let cached = digest_after(&[(4, 1), (4, 2), (2, 1)], 0);
    assert_eq!(cached, digest_after(&[(4, 2), (2, 1), (4, 1)], 1));
    let partial = digest_after(&[(4, 1)], 1);
    assert!(cached[1] == partial[1] && cached[2] != partial[2]);
}
