//! Checks that deletes starve no background work, and still remove all older rows.

use futures_lite::future::{block_on, poll_once, zip};
use tidemark_engine::disk::sim::SimDisk;
use tidemark_engine::model::{ShardId, TagFilter, TimeRange};
use tidemark_engine::store::{DeleteRequest, Store, StoreOptions};

use crate::support::{
    Model, Point, SECOND, apply_to_model, key, normalized, open, options, read_all, run, run_until_idle,
    shards, write,
};

fn point(tag: u8, time: i64) -> Point {
    Point { measurement: 0, tag, time, fields: vec![(0, time as u8)] }
}

fn delete_series(tag: u8) -> DeleteRequest {
    DeleteRequest {
        shards: shards(),
        measurement: None,
        series: Some(TagFilter::Equal { name: b"t".to_vec(), value: format!("v{tag}").into_bytes() }),
        time: TimeRange::ALL,
        version: None,
        fields: None,
    }
}

/// A single node whose shards 10 and 11 have two files each.
struct Compacting {
    disk: SimDisk,
    store: Store<SimDisk>,
    model: Model,
}

impl Compacting {
    /// When the shards are cold.
    const LATER: u64 = 1_000 * SECOND;

    fn new() -> Self {
        let disk = SimDisk::new(1);
        let options = StoreOptions { cache_snapshot_bytes: 1, ..options(0, &[0]) };
        let store = block_on(open(&disk, options)).expect("open failed");
        let mut node = Self { disk, store, model: Model::new() };
        node.write_file(0..40, 0..10);
        node.write_file(0..40, 10..20);
        node
    }

    fn write_file(&mut self, tags: std::ops::Range<u8>, times: std::ops::Range<i64>) {
        let points = tags.flat_map(|tag| times.clone().map(move |time| point(tag, time)));
        let points = Vec::from_iter(points);
        apply_to_model(&mut self.model, &points);
        run(&self.store, async {
            write(&self.store, &points, 1, SECOND).await.expect("write failed");
            run_until_idle(&self.store, SECOND).await.expect("snapshot failed");
        });
    }

    fn delete(&mut self, tag: u8) {
        self.model.remove(&key(0, tag));
        run(&self.store, self.store.delete(delete_series(tag), SECOND)).expect("delete failed");
    }

    /// Runs a short step, and returns the shard that is then being compacted.
    fn step(&self) -> Option<ShardId> {
        run(&self.store, self.store.background_step(Self::LATER, 1)).expect("step failed");
        self.store.compaction_progress().map(|(shard, ..)| shard)
    }

    fn check(&self) {
        let restarted = block_on(open(&self.disk.durable_copy(), options(0, &[0]))).expect("open failed");
        for store in [&self.store, &restarted] {
            assert!(normalized(run(store, read_all(store)).expect("read failed")) == self.model);
        }
    }
}

#[test]
fn every_shard_is_compacted_although_each_step_is_followed_by_a_delete() {
    let mut node = Compacting::new();
    let mut compacted = Vec::new();
    // All of these series are in shard 10.
    for tag in (0..40).step_by(2) {
        compacted.extend(node.step());
        node.delete(tag);
    }
    compacted.dedup();
    assert_eq!(compacted[..2.min(compacted.len())], [ShardId(10), ShardId(11)]);
    assert!(node.store.stats().compactions >= 2);
    node.check();
}

#[test]
fn compaction_passes_on_only_the_deletes_that_arrive_after_its_start() {
    for is_repeated in [false, true] {
        let mut node = Compacting::new();
        node.delete(0);
        node.write_file(0..1, 0..10);
        assert_eq!([node.step(), node.step()], [Some(ShardId(10)); 2]);
        if is_repeated {
            node.delete(0);
        }
        while node.step().is_some() {}
        assert_eq!(node.store.stats().compactions, 1);
        node.check();
    }
}

#[test]
fn snapshot_that_overtakes_a_delete_is_masked_too() {
    let mut node = Compacting::new();
    let store = &node.store;
    run(store, async {
        write(store, &[point(0, 30)], 1, SECOND).await.expect("write failed");
        node.disk.set_max_delay_polls(8);
        let (snapshots, mut delete) =
            (store.stats().snapshots, Box::pin(store.delete(delete_series(0), SECOND)));
        // The delete is now reading an index, which does not keep the snapshot waiting.
        assert!(poll_once(&mut delete).await.is_none());
        store.background_step(SECOND, 1).await.expect("step failed");
        assert_eq!(store.stats().snapshots, snapshots + 1);
        let (deleted, stepped) = zip(delete, run_until_idle(store, SECOND)).await;
        deleted.and(stepped).expect("delete failed");
    });
    node.model.remove(&key(0, 0));
    node.check();
}
