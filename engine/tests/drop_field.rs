//! Drops a field on a node without peers. The tests in `overwrites.rs` and `repair.rs` do so on replicas.

use futures_lite::future::block_on;
use tidemark_engine::data::{FieldSet, ShardGroupId, Version};
use tidemark_engine::disk::sim::SimDisk;
use tidemark_engine::store::{DeleteRequest, Store};
use tidemark_model::TimeRange;

use crate::support::{
    Model, Point, SECOND, apply_to_model, field_name, field_with_type, open, options, read_all, run,
    run_until_idle, shards, write,
};

/// Returns a request that drops a field of the measurement `m0`.
pub fn drop_request(field: u8, version: Option<Version>) -> DeleteRequest {
    let (measurement, fields) = (Some(b"m0".to_vec()), Some(FieldSet::from_iter([field_name(field)])));
    DeleteRequest { shards: shards(), measurement, series: None, time: TimeRange::ALL, version, fields }
}

fn point(measurement: u8, time: i64, fields: &[u8]) -> Point {
    Point { measurement, tag: 0, time, fields: fields.iter().map(|field| (*field, 7)).collect() }
}

/// Returns the number of points with a type conflict.
fn count_conflicts(store: &Store<SimDisk>, points: &[Point], version: u64) -> u32 {
    let outcomes = run(store, write(store, points, version, SECOND)).expect("write failed");
    outcomes.iter().map(|outcome| outcome.dropped).sum()
}

#[test]
fn dropped_field_stays_dropped_after_replay_and_compaction() {
    let start = |disk: &SimDisk| block_on(open(disk, options(0, &[0]))).expect("open failed");
    let retyped = point(0, 3, &[field_with_type(1, 2)]);
    let mut expected = Model::new();
    apply_to_model(&mut expected, &[point(0, 1, &[0, 2]), point(1, 1, &[1]), retyped.clone()]);
    for is_flushed in [false, true] {
        let mut disk = SimDisk::new(1);
        let mut store = start(&disk);
        assert_eq!(
            count_conflicts(&store, &[point(0, 1, &[0, 1, 2]), point(0, 2, &[1]), point(1, 1, &[1])], 1),
            0
        );
        if is_flushed {
            run(&store, run_until_idle(&store, 20_000 * SECOND)).expect("flush failed");
        }
        run(&store, store.delete(drop_request(1, None), SECOND)).expect("drop failed");
        let fields = FieldSet::from_iter([field_name(1)]);
        run(&store, store.forget_fields(ShardGroupId(1), b"m0", &fields)).expect("failed to free the type");
        for round in 2..5 {
            // The other field keeps its type.
            assert_eq!(
                count_conflicts(&store, &[retyped.clone(), point(0, 4, &[field_with_type(0, 2)])], round),
                1
            );
            if round == 3 {
                run(&store, run_until_idle(&store, 90_000 * SECOND)).expect("compaction failed");
            }
            assert_eq!(run(&store, read_all(&store)).as_ref(), Ok(&expected), "round {round}");
            disk = disk.crash();
            store = start(&disk);
            assert_eq!(run(&store, read_all(&store)).as_ref(), Ok(&expected), "restart {round}");
        }
    }
}

#[test]
fn large_cache_is_flushed_instead_of_rewritten() {
    let store = block_on(open(&SimDisk::new(1), options(0, &[0]))).expect("open failed");
    let points = |fields: &[u8]| Vec::from_iter((0..60_000).map(|time| point(0, time, fields)));
    for (version, batch) in (1..).zip(points(&[0, 1]).chunks(5_000)) {
        assert_eq!(count_conflicts(&store, batch, version), 0);
    }
    run(&store, store.delete(drop_request(1, None), SECOND)).expect("drop failed");
    assert!(store.stats().snapshots > 0);
    let mut expected = Model::new();
    apply_to_model(&mut expected, &points(&[0]));
    assert!(run(&store, read_all(&store)) == Ok(expected));
}
