//! Deletes on a disk that has no free space, only a reserve.

use std::cell::Cell;

use futures_lite::future::block_on;
use tidemark_engine::data::FieldSet;
use tidemark_engine::disk::sim::{SimDisk, StopMode};
use tidemark_engine::store::{DeleteRequest, Store, StoreOptions};
use tidemark_engine::{Error, Result};
use tidemark_model::TimeRange;

use crate::support::{
    Model, Point, SECOND, apply_to_model, field_name, normalized, open, options, read_all, run,
    run_until_idle, shards, write,
};

const RESERVE_BYTES: u64 = 24 << 10;

fn start(disk: &SimDisk) -> Store<SimDisk> {
    let options = StoreOptions { wal_segment_bytes: 4096, ..options(0, &[0]) };
    block_on(open(disk, options)).expect("open failed")
}

/// Returns points of one shard that compress badly.
fn points(measurement: u8, count: u64, seed: u64) -> Vec<Point> {
    let point = |at: u64| {
        let noise = (at + seed).wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_pow(3);
        let fields = vec![(1, (noise >> 32) as u8), (4, (noise >> 40) as u8)];
        Point { measurement, tag: (at % 100 * 2) as u8, time: 1000 + (noise >> 8) as i64, fields }
    };
    (0..count).map(point).collect()
}

fn model(points: &[Point]) -> Model {
    let mut model = Model::new();
    apply_to_model(&mut model, points);
    model
}

fn stored(store: &Store<SimDisk>) -> Model {
    normalized(run(store, read_all(store)).expect("read failed"))
}

fn drop_m0(fields: Option<FieldSet>) -> DeleteRequest {
    let measurement = Some(b"m0".to_vec());
    DeleteRequest { shards: shards(), measurement, series: None, time: TimeRange::ALL, version: None, fields }
}

/// Returns a full disk with points in a file and in the WAL.
fn full_disk(in_file: &[Point], in_wal: &[Point]) -> SimDisk {
    let disk = SimDisk::new(1);
    let store = start(&disk);
    run(&store, async {
        write(&store, in_file, 1, SECOND).await?;
        run_until_idle(&store, 60 * SECOND).await?;
        write(&store, in_wal, 2, 61 * SECOND).await
    })
    .expect("write failed");
    disk.set_capacity(Some(disk.used_bytes()));
    disk
}

fn with_reserve(disk: SimDisk) -> SimDisk {
    disk.set_reserve(RESERVE_BYTES);
    disk
}

#[test]
fn dropped_measurement_frees_a_full_disk_despite_power_loss_at_any_step() {
    let (old, new) = (points(1, 3, 0), points(1, 3, 10));
    let in_file = [points(0, 3000, 0), old.clone()].concat();
    let in_wal = [points(0, 100, 5000), new.clone()].concat();
    let original = full_disk(&in_file, &in_wal);
    let (before, after) = (model(&[in_file, in_wal].concat()), model(&[old, new].concat()));
    for change in 0.. {
        let is_acknowledged = Cell::new(false);
        let free = async |store: &Store<SimDisk>| -> Result<()> {
            if !is_acknowledged.get() {
                store.delete(drop_m0(None), SECOND).await?;
                is_acknowledged.set(true);
            }
            run_until_idle(store, SECOND).await
        };
        let disk = with_reserve(original.durable_copy());
        let store = start(&disk);
        // A copy has no limit on its capacity.
        disk.set_capacity(Some(disk.used_bytes()));
        let last_change = disk.changes() + change;
        disk.stop_at_change(last_change, StopMode::Fails);
        let result = run(&store, free(&store));
        assert!(!matches!(result, Err(Error::DiskFull { .. })), "change {change}");
        let used_bytes = disk.used_bytes();

        let store = start(&with_reserve(disk.crash()));
        let found = stored(&store);
        assert!(found == after || found == before && !is_acknowledged.get(), "change {change}");
        run(&store, free(&store)).expect("failed to free the disk");
        assert_eq!(stored(&store), after, "change {change}");
        run(&store, write(&store, &points(1, 1, 20), 3, SECOND)).expect("writes did not resume");
        if result.is_ok() && disk.changes() < last_change {
            return assert!(used_bytes < original.used_bytes() / 2, "{used_bytes} bytes are in use");
        }
    }
}

#[test]
fn cache_that_does_not_fit_is_rarely_written_and_can_lose_a_field() {
    let mut all = points(0, 15_000, 0);
    let disk = with_reserve(full_disk(&all[..1], &all[1..]).crash());
    let (store, used_bytes) = (start(&disk), disk.used_bytes());
    let failures = (1..600).filter(|at| run(&store, run_until_idle(&store, at * SECOND)).is_err()).count();
    assert!((1..=5).contains(&failures), "{failures} snapshots failed");
    assert!(disk.used_bytes() <= used_bytes);

    let request = drop_m0(Some(FieldSet::from_iter([field_name(4)])));
    run(&store, store.delete(request, 600 * SECOND)).expect("failed to drop the field");
    all.iter_mut().for_each(|point| point.fields.truncate(1));
    assert!(stored(&store) == model(&all));

    // With this little memory, replay attempts a snapshot.
    let mut small = options(0, &[0]);
    small.pools.write_bytes = 256 << 10;
    assert!(stored(&block_on(open(&disk.crash(), small)).expect("open failed")) == model(&all));
}

#[test]
fn snapshots_resume_soon_after_a_shortage_that_the_free_space_does_not_show() {
    let all = points(0, 15_000, 0);
    let disk = full_disk(&all[..1], &all[1..]).crash();
    // As under a quota, the store measures far more space than a snapshot can use.
    disk.set_reserve(1 << 40);
    disk.set_capacity(Some(disk.used_bytes() + (32 << 10)));
    let store = start(&disk);
    let failures = (1..5).filter(|at| run(&store, run_until_idle(&store, at * 100 * SECOND)).is_err());
    assert_eq!(failures.count(), 4);
    disk.set_capacity(Some(1 << 30));
    run(&store, run_until_idle(&store, 410 * SECOND)).expect("background work failed");
    assert!(store.stats().snapshots > 0);
}
