//! Field types stay within their share of the index pool, and eviction never changes one.

use futures_lite::future::block_on;
use tidemark_engine::Error;
use tidemark_engine::data::ShardGroupId;
use tidemark_engine::disk::Disk;
use tidemark_engine::disk::sim::SimDisk;
use tidemark_engine::index::fields::FieldDefinition;
use tidemark_engine::store::Store;
use tidemark_model::FieldType;

use crate::support::{Point, field_with_type, open, options, run, shard_writes, write};

const INDEX_BYTES: u64 = 256 << 10;
const GROUP: ShardGroupId = ShardGroupId(1);

fn with_store(test: impl AsyncFnOnce(&Store<SimDisk>, &SimDisk)) {
    let (disk, mut options) = (SimDisk::new(1), options(0, &[0]));
    options.pools.index_bytes = INDEX_BYTES;
    let store = block_on(open(&disk, options)).expect("open failed");
    run(&store, test(&store, &disk));
}

/// Returns fields of about a kilobyte each.
fn fields(count: usize, field_type: FieldType) -> Vec<FieldDefinition> {
    let field =
        |at| FieldDefinition { measurement: b"x".into(), field: format!("{at:1000}").into(), field_type };
    (0..count).map(field).collect()
}

fn point(fields: &[u8]) -> [Point; 1] {
    [Point { measurement: 0, tag: 0, time: 0, fields: fields.iter().map(|field| (*field, 1)).collect() }]
}

async fn use_other_groups(store: &Store<SimDisk>) {
    for group in (100..140).map(ShardGroupId) {
        store.register_fields(group, fields(10, FieldType::Float)).await.expect("failed to register");
    }
}

#[test]
fn registered_type_survives_eviction_even_if_it_was_cached_first() {
    with_store(async |store, _| {
        let floats = fields(2, FieldType::Float);
        store.cache_field_types(GROUP, &floats[..1]);
        store.register_fields(GROUP, floats.clone()).await.expect("failed to register");
        use_other_groups(store).await;
        assert!((INDEX_BYTES / 8..INDEX_BYTES / 3).contains(&store.stats().index_pool_used_now));
        assert_eq!(store.field_types().borrow().field_type(GROUP, b"x", &floats[0].field), None);
        store.cache_field_types(GROUP, &floats[1..]);
        assert_eq!(store.register_fields(GROUP, fields(2, FieldType::String)).await, Ok(floats));
    });
}

#[test]
fn conflict_is_found_although_types_are_evicted_during_the_lookup() {
    for invalidations in [0_u32, 2] {
        with_store(async |store, _| {
            write(store, &point(&[0]), 1, 0).await.expect("write failed");
            let mut conflicting = shard_writes(&point(&[field_with_type(0, 1), 2]), 2).remove(0);
            let invalidations = &std::cell::Cell::new(invalidations);
            let register = |requested| async move {
                let registered = store.register_fields(GROUP, requested).await;
                use_other_groups(store).await;
                if invalidations.replace(invalidations.get().saturating_sub(1)) > 0 {
                    store.evict_field_types(GROUP).await?;
                }
                registered
            };
            let outcome = store.resolve_types(&mut conflicting, register).await;
            assert_eq!(outcome.map(|outcome| outcome.dropped), Ok(1));
        });
    }
}

#[test]
fn groups_that_are_written_in_turn_stay_cached_until_they_are_idle() {
    with_store(async |store, _| {
        let (groups, floats) = ([1, 2, 3].map(ShardGroupId), fields(80, FieldType::Float));
        for group in groups.repeat(3) {
            store.register_fields(group, floats.clone()).await.expect("failed to register");
        }
        let types = store.field_types();
        let is_cached = |group| types.borrow().field_type(group, b"x", &floats[0].field).is_some();
        assert_eq!(groups.map(is_cached), [true; 3]);
        use_other_groups(store).await;
        assert_eq!(groups.map(is_cached), [false; 3]);
    });
}

#[test]
fn types_larger_than_the_pool_do_not_stop_writes() {
    with_store(async |store, _| {
        store.register_fields(GROUP, fields(300, FieldType::Float)).await.expect("failed to register");
        write(store, &point(&[0]), 1, 0).await.expect("write failed");
        assert_eq!(store.back_pressure(), None);
    });
}

#[test]
fn late_requests_do_not_revive_a_deleted_group() {
    with_store(async |store, disk| {
        let (floats, idle_bytes) = (fields(1, FieldType::Float), store.stats().index_pool_used_now);
        store.register_fields(GROUP, floats.clone()).await.expect("failed to register");
        assert_eq!(store.close_group(GROUP).await.and(store.purge_group(GROUP).await), Ok(()));
        store.cache_field_types(GROUP, &floats);
        assert_eq!(store.registered_fields(GROUP, floats.clone()).await, Ok(Vec::new()));
        assert_eq!(store.register_fields(GROUP, floats).await, Err(Error::Closed));
        assert_eq!(store.forget_measurement(GROUP, b"x").await, Ok(()));
        assert_eq!(
            (disk.list("data").await, store.stats().index_pool_used_now),
            (Ok(Vec::new()), idle_bytes)
        );
        assert_eq!(disk.removed_while_open(), [""; 0]);
    });
}
