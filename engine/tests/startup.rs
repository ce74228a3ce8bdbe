//! Tests that deferring WAL replay at startup is invisible to clients.
//!
//! After startup, writes are deferred until the WAL has been replayed into the caches.

use futures_lite::future::block_on;
use tidemark_engine::disk::sim::SimDisk;
use tidemark_engine::store::DeleteRequest;
use tidemark_model::TimeRange;

use crate::support::{
    Model, Point, SECOND, apply_to_model, normalized, open, options, read_all, run, run_until_idle, shards,
    write,
};

/// Returns points that cover both shard groups and all shards.
fn points(seed: u8) -> Vec<Point> {
    (0..40)
        .map(|n| Point {
            measurement: 0,
            tag: n % 4,
            time: i64::from(n) * 50,
            fields: vec![(n % 4, seed), (4, seed)],
        })
        .collect()
}

/// Performs `writes` writes and simulates a power loss. Returns the disk and the expected contents.
fn crashed_disk_after_writes(seed: u64, writes: u8) -> (SimDisk, Model) {
    let disk = SimDisk::new(seed);
    let mut model = Model::new();
    let store = block_on(open(&disk, options(0, &[0]))).expect("open failed");
    run(&store, async {
        for seed in 0..writes {
            write(&store, &points(seed), u64::from(seed), SECOND).await.expect("write failed");
            apply_to_model(&mut model, &points(seed));
        }
    });
    (disk.crash(), model)
}

#[test]
fn writes_during_deferred_replay_win_over_replayed_rows() {
    let (mut disk, mut model) = crashed_disk_after_writes(1, 60);
    for restart in 10..14 {
        let store = block_on(open(&disk, options(0, &[0]))).expect("open failed");
        run(&store, async {
            assert_eq!(store.stats().cache_rows_now, 0, "replay has not started yet");
            for seed in [restart, restart + 10] {
                write(&store, &points(seed), 100, SECOND).await.expect("write failed");
                apply_to_model(&mut model, &points(seed));
            }
            assert!(store.stats().backlog_bytes_now > 0, "writes queue behind the replay");
            if restart % 2 == 0 {
                assert_eq!(
                    normalized(read_all(&store).await.expect("read failed")),
                    normalized(model.clone()),
                    "restart {restart}"
                );
                assert_eq!(store.stats().backlog_bytes_now, 0);
            }
        });
        disk = disk.crash();
    }
    let store = block_on(open(&disk, options(0, &[0]))).expect("open failed");
    run(&store, async {
        run_until_idle(&store, 60 * SECOND).await.expect("background work failed");
        assert_eq!(normalized(read_all(&store).await.expect("read failed")), normalized(model), "in files");
    });
}

#[test]
fn delete_applies_to_rows_not_yet_replayed() {
    let (disk, _) = crashed_disk_after_writes(2, 3);
    let store = block_on(open(&disk, options(0, &[0]))).expect("open failed");
    run(&store, async {
        write(&store, &points(50), 100, SECOND).await.expect("write failed");
        let everything = DeleteRequest {
            shards: shards(),
            measurement: None,
            series: None,
            time: TimeRange::ALL,
            version: None,
            fields: None,
        };
        store.delete(everything, SECOND).await.expect("delete failed");
        assert!(normalized(read_all(&store).await.expect("read failed")).is_empty());
    });
    let store = block_on(open(&disk.crash(), options(0, &[0]))).expect("open failed");
    assert!(normalized(run(&store, read_all(&store)).expect("read failed")).is_empty(), "after a power loss");
}

#[test]
fn wal_larger_than_the_caches_is_flushed_during_replay() {
    let (disk, model) = crashed_disk_after_writes(3, 100);
    for write_bytes in [2 << 10, 8 << 10, 32 << 10, 128 << 10] {
        let mut small = options(0, &[0]);
        small.pools.write_bytes = write_bytes;
        let disk = disk.crash();
        let store = block_on(open(&disk, small)).expect("open failed");
        assert_eq!(store.stats().snapshots, 0, "replay has not started yet");
        run(&store, async {
            assert_eq!(
                normalized(read_all(&store).await.expect("read failed")),
                normalized(model.clone()),
                "{write_bytes} bytes"
            );
        });
        assert!(
            store.stats().snapshots > 0 || write_bytes > 32 << 10,
            "no snapshot with a pool of {write_bytes} bytes"
        );
        // The flushed files and the remaining WAL together must still contain every row.
        let store = block_on(open(&disk.crash(), options(0, &[0]))).expect("open failed");
        let stored = run(&store, read_all(&store)).expect("read failed");
        assert_eq!(normalized(stored), normalized(model.clone()), "{write_bytes} bytes, after a power loss");
    }
}

#[test]
fn shutdown_right_after_startup_flushes_everything() {
    let (disk, model) = crashed_disk_after_writes(4, 5);
    let store = block_on(open(&disk, options(0, &[0]))).expect("open failed");
    run(&store, store.close(true)).expect("close failed");
    let store = block_on(open(&disk.crash(), options(0, &[0]))).expect("open failed");
    assert_eq!(store.stats().backlog_bytes_now, 0, "nothing to replay");
    assert_eq!(normalized(run(&store, read_all(&store)).expect("read failed")), normalized(model));
}

#[test]
fn corruption_during_deferred_replay_fails_reads() {
    let (disk, model) = crashed_disk_after_writes(5, 20);
    let segment = disk
        .files()
        .into_iter()
        .find(|(path, bytes)| path.starts_with("wal/") && bytes.iter().any(|byte| *byte != 0));
    let (path, bytes) = segment.expect("no WAL segment has records");
    let end = bytes.iter().rposition(|byte| *byte != 0).expect("segment is empty");
    for at in (0..end).step_by(end / 30) {
        let store = block_on(open(&disk, options(0, &[0]))).expect("open failed");
        disk.flip_bits(&path, at, 4);
        match run(&store, read_all(&store)) {
            // The flipped bit was in padding.
            Ok(stored) => assert_eq!(normalized(stored), normalized(model.clone()), "byte {at}"),
            Err(error) => {
                assert!(error.to_string().contains("wal/0"), "byte {at}: {error}");
                assert!(store.read_only_error().is_some(), "byte {at}: {error}");
            }
        }
        disk.flip_bits(&path, at, 4);
    }
}
