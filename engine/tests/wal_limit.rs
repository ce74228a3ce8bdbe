//! Checks what happens at the WAL's size limit, and that a large WAL fits a small disk or less memory.

use std::pin::pin;
use std::rc::Rc;

use futures_lite::future::{block_on, poll_once};
use tidemark_engine::Error;
use tidemark_engine::disk::sim::SimDisk;
use tidemark_engine::store::{Placement, Store, StoreOptions};

use crate::support::{
    Model, Point, SECOND, apply_to_model, normalized, open, options, read_all, run, run_until_idle,
    shard_writes, write,
};

const SEGMENT_BYTES: u64 = 16 << 10;

/// Returns options with which only the WAL calls for snapshots.
fn limited_to(segments: u64) -> StoreOptions {
    StoreOptions {
        wal_segment_bytes: SEGMENT_BYTES,
        wal_bytes_max: segments * SEGMENT_BYTES,
        cache_snapshot_bytes: u64::MAX,
        ..options(0, &[0])
    }
}

/// Returns points of one shard that take one block of the WAL.
fn points(time: i64) -> Vec<Point> {
    (0..20).map(|tag| Point { measurement: 0, tag: 2 * tag, time, fields: vec![(1, tag)] }).collect()
}

/// Writes until the WAL is full, and returns the store and what it has acknowledged.
fn filled(disk: &SimDisk, segments: u64) -> (Store<SimDisk>, Model) {
    let store = block_on(open(disk, limited_to(segments))).expect("open failed");
    let mut model = Model::new();
    run(&store, async {
        for time in 0.. {
            match write(&store, &points(time), SECOND, SECOND).await {
                Ok(_) => apply_to_model(&mut model, &points(time)),
                Err(error) => return assert_eq!(error, Error::Full { what: "the WAL".into() }),
            }
        }
    });
    (store, model)
}

async fn check_write_waits_for_snapshot(store: &Store<SimDisk>) {
    let writes = shard_writes(&points(0), SECOND);
    let mut waiting = pin!(store.wait_for_capacity(&writes));
    assert!(poll_once(&mut waiting).await.is_none(), "the write did not wait");
    run_until_idle(store, SECOND).await.expect("background work failed");
    waiting.await;
    write(store, &points(0), SECOND, SECOND).await.expect("write failed after waiting");
}

#[test]
fn write_waits_for_a_full_wal_and_refusal_is_counted() {
    let (store, _) = filled(&SimDisk::new(1), 4);
    assert_eq!(store.stats().writes_rejected, 1);
    run(&store, check_write_waits_for_snapshot(&store));
}

#[test]
fn write_larger_than_the_wal_limit_does_not_block_later_ones() {
    let store = block_on(open(&SimDisk::new(1), limited_to(4))).expect("open failed");
    run(&store, async {
        let large = Vec::from_iter((0..200).flat_map(points));
        write(&store, &large, SECOND, SECOND).await.expect("the large write failed");
        write(&store, &points(0), SECOND, SECOND).await.expect("the next write failed");
        check_write_waits_for_snapshot(&store).await;
    });
}

#[test]
fn segments_that_await_removal_cause_no_snapshots() {
    let disk = SimDisk::new(1);
    let store = block_on(open(&disk, limited_to(16))).expect("open failed");
    disk.fail_removals(true);
    run(&store, async {
        for _ in 0..56 {
            run_until_idle(&store, SECOND).await.expect("background work failed");
            write(&store, &points(0), SECOND, SECOND).await.expect("write failed");
        }
    });
    assert_eq!(store.stats().snapshots, 1);
}

#[test]
fn wal_limit_follows_the_free_disk_space() {
    let check = |disk_segments: u64, expected_segments: u64| {
        let disk = SimDisk::new(1);
        disk.set_capacity(Some(disk_segments * SEGMENT_BYTES));
        assert_eq!(filled(&disk, 48).0.stats().wal_bytes_now / SEGMENT_BYTES, expected_segments);
    };
    check(100, 32);
    check(355, 40);
    check(1000, 48);
}

#[test]
fn restart_with_lower_limits_keeps_all_rows() {
    let disk = SimDisk::new(1);
    let (_, model) = filled(&disk, 8);
    let store = block_on(open(&disk.crash(), limited_to(4))).expect("open failed");
    run(&store, check_write_waits_for_snapshot(&store));
    assert_eq!(normalized(run(&store, read_all(&store)).expect("read failed")), normalized(model));
}

#[test]
fn replay_snapshots_when_the_index_pool_is_full() {
    let disk = SimDisk::new(1);
    let (before, model) = filled(&disk, 4);
    let mut smaller = limited_to(4);
    smaller.pools.index_bytes = before.stats().index_bytes_now / 2;
    // There is nothing to borrow.
    smaller.pools.write_bytes = smaller.pools.index_bytes;
    let store = block_on(open(&disk.crash(), smaller)).expect("open failed");
    assert_eq!(normalized(run(&store, read_all(&store)).expect("read failed")), normalized(model));
    assert!(store.stats().index_bytes_now < store.pools().index.limit());
}

#[test]
fn entries_of_other_cores_are_read_in_parts() {
    let disk = SimDisk::new(1);
    let (_, model) = filled(&disk, 8);
    let (disk, mut former) = (disk.crash(), limited_to(4));
    (former.shards, former.pools.write_bytes) = (Vec::new(), 16 << 10);
    former.placement = Rc::new(|_| Placement::Elsewhere);
    block_on(async {
        let (former, mut foreign) = Store::open(disk.clone(), former).await.expect("open failed");
        let owner = open(&disk, options(1, &[1])).await.expect("open failed");
        while let Some(part) = foreign.next_part(&former).await.expect("failed to read the entries") {
            assert!(part.iter().map(|entry| entry.body.len()).sum::<usize>() < 8 << 10);
            owner.adopt(part).await.expect("adoption failed");
        }
        assert_eq!(normalized(read_all(&owner).await.expect("read failed")), normalized(model));
    });
}
