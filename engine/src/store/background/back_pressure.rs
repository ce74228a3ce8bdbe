//! Tells back pressure, which a snapshot will end, from writes that are blocked for good.
//!
//! A snapshot can take any time, so its duration says nothing. It is *advancing* as long as it is resumed,
//! which happens after each yield and each completed disk operation.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;

use crate::disk::Disk;
use crate::error::Result;
use crate::store::Store;

impl<D: Disk> Store<D> {
    /// Returns `None` unless writes are waiting for a snapshot. The number changes whenever a snapshot
    /// advances, so if it stays the same, snapshots are hanging or failing.
    pub fn back_pressure(&self) -> Option<u64> {
        let inner = &*self.0;
        let is_blocked = inner.commit.capacity_waiters.get() > 0
            || inner.pools.write.free() == 0
            || self.is_index_full()
            || self.is_wal_full();
        // The replay takes the snapshots that it needs, and the others follow it.
        (is_blocked && !self.is_replaying_wal()).then(|| inner.background.snapshot_progress.get())
    }

    /// Runs `snapshot` and records its progress. A retry counts only once it has succeeded.
    pub(super) async fn track_progress(
        &self,
        mut snapshot: Pin<Box<impl Future<Output = Result<()>>>>,
    ) -> Result<()> {
        let state = &self.0.background;
        poll_fn(|context| {
            let poll = snapshot.as_mut().poll(context);
            if let Poll::Ready(result) = &poll {
                state.has_snapshot_failed.set(result.is_err());
            }
            if !state.has_snapshot_failed.get() {
                state.snapshot_progress.set(state.snapshot_progress.get() + 1);
            }
            poll
        })
        .await
    }
}

#[cfg(all(test, feature = "sim"))]
mod tests {
    use std::pin::pin;

    use futures_lite::future::{block_on, or, poll_once};
    use tidemark_model::point::put_value;
    use tidemark_model::{FieldType, SeriesKey, Value};

    use super::*;
    use crate::data::{BatchBuilder, ShardGroupId, ShardId};
    use crate::disk::sim::SimDisk;
    use crate::store::{ShardWrite, StoreOptions};

    const STEP_BYTES: u64 = 64 << 10;

    fn with_full_index(test: impl AsyncFnOnce(&Store<SimDisk>, &SimDisk)) {
        let (mut builder, mut values, group) = (BatchBuilder::new(), Vec::new(), ShardGroupId(1));
        let layout = builder.add_layout(b"m", [(FieldType::Integer, &b"v"[..])].into_iter());
        put_value(&mut values, &Value::Integer(1));
        for id in 0..5_000 {
            let key = SeriesKey::build(b"m", &[(b"id", id.to_string().as_bytes())]);
            let series = builder.add_series(key.hash(), &key.0);
            builder.add_row(series, layout, 0, &values);
        }
        let write = ShardWrite { shard: ShardId(1), group, batch: builder.finish(1, 1) };
        let (disk, mut options) = (SimDisk::new(1), StoreOptions::new(0, 64 << 20));
        // The write pool has too little to lend.
        (options.pools.index_bytes, options.pools.write_bytes) = (64 << 10, 512 << 10);
        let (store, _) = block_on(Store::open(disk.clone(), options)).expect("failed to open the store");
        block_on(or(store.commit_loop(), async {
            for unknown in store.unknown_fields(group, &write.batch) {
                let types = store.register_fields(group, unknown).await.expect("failed to add the field");
                store.cache_field_types(group, &types);
            }
            assert_eq!(store.back_pressure(), None);
            store.write(vec![write], 0).await.expect("failed to write");
            assert!(store.is_index_full() && store.back_pressure().is_some());
            test(&store, &disk).await;
        }));
    }

    #[test]
    fn store_with_a_full_pool_is_writable() {
        with_full_index(async |store, _| {
            assert_eq!(store.check_writable().await, Ok(()));
            store.background_step(0, STEP_BYTES).await.unwrap();
            assert_eq!(store.back_pressure(), None);
        });
    }

    #[test]
    fn unfinished_snapshot_is_progress() {
        with_full_index(async |store, disk| {
            let before = store.back_pressure();
            disk.pause();
            let mut step = pin!(store.background_step(0, STEP_BYTES));
            assert!(poll_once(&mut step).await.is_none());
            assert!(store.back_pressure() > before);
        });
    }

    #[test]
    fn retries_of_a_failed_snapshot_are_no_progress() {
        with_full_index(async |store, disk| {
            disk.set_capacity(Some(disk.used_bytes()));
            assert!(store.background_step(0, STEP_BYTES).await.is_err());
            let stuck = store.back_pressure();
            for seconds in [10, 100, 1000] {
                assert!(store.background_step(seconds * 1_000_000_000, STEP_BYTES).await.is_err());
                assert_eq!(store.back_pressure(), stuck);
            }
        });
    }
}
