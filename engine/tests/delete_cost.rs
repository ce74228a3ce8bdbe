//! Checks that a delete writes only to the shards that it matches and starves no compaction, and that it
//! still removes all older rows.

use std::rc::Rc;

use futures_lite::future::block_on;
use tidemark_engine::Error;
use tidemark_engine::disk::sim::{SimDisk, StopMode};
use tidemark_engine::model::replica_state::WatermarkAdvance;
use tidemark_engine::model::{ShardId, ShardRef, TagFilter, TimeRange};
use tidemark_engine::store::{DeleteRequest, Placement, Store, StoreOptions};

use crate::overwrites::{Event, deliver, replica_options, version};
use crate::repair::{NOW, Replica, model_of};
use crate::support::{
    Model, Point, SECOND, apply_to_model, key, normalized, open, options, read_all, run, run_until_idle,
    shards, write,
};

fn point(tag: u8, time: i64) -> Point {
    Point { measurement: 0, tag, time, fields: vec![(0, time as u8)] }
}

fn write_event(tag: u8) -> Event {
    Event::Write(vec![point(tag, 1)])
}

fn delete_event(tag: u8) -> Event {
    Event::Delete { tag: Some(tag), start: 0, end: 5_000 }
}

/// Returns a replica that has event 0 in a file. Its other three shards are empty.
fn replica_with_file() -> Replica {
    let replica = Replica::new(1);
    replica.deliver(0, &write_event(0));
    replica.compact(60);
    replica
}

fn shard_files(disk: &SimDisk) -> Vec<(String, Vec<u8>)> {
    let is_in_shard = |path: &str| path.starts_with("data/") && path.matches('/').count() > 1;
    disk.files().into_iter().filter(|(path, _)| is_in_shard(path)).collect()
}

fn has_delete(store: &Store<SimDisk>, shard: ShardRef, event: usize) -> bool {
    let state = run(store, store.replica_state(shard)).expect("failed to get the state");
    state.coverage.contains_delete(version(event))
}

#[test]
fn delete_without_matches_is_recorded_and_pruned_without_writing_to_any_shard() {
    let mut replica = Replica::new(1);
    replica.deliver(0, &write_event(0));
    let pass = |replica: &Replica, event: usize, seconds| {
        for shard in shards() {
            let advance = WatermarkAdvance { watermark: version(event).0, ..WatermarkAdvance::default() };
            run(&replica.store, replica.store.advance_watermark(shard, advance)).expect("advance failed");
        }
        replica.compact(seconds);
    };
    pass(&replica, 2, 60);
    let before = shard_files(&replica.disk);
    for event in 2..10 {
        let writes = replica.disk.writes();
        replica.deliver(event, &delete_event(2));
        assert_eq!(replica.disk.writes() - writes, 1);
    }
    replica.compact(70);
    assert_eq!(replica.store.stats().tombstones_now, 8 * 4);
    pass(&replica, 10, 80);
    replica.crash();
    assert_eq!(replica.store.stats().tombstones_now, 0);
    assert!(shards().into_iter().all(|shard| replica.state(shard).watermark == version(10).0));
    assert!(shard_files(&replica.disk) == before);
}

#[test]
fn delete_without_matches_removes_late_writes_after_a_crash_at_any_point() {
    for change in 0.. {
        let mut replica = replica_with_file();
        replica.disk.stop_at_change(replica.disk.changes() + change, StopMode::Fails);
        let deleted = run(&replica.store, deliver(&replica.store, &delete_event(2), version(2), NOW));
        replica.crash();
        let is_recorded = has_delete(&replica.store, shards()[0], 2);
        assert!(is_recorded || deleted.is_err());
        replica.deliver(1, &write_event(2));
        replica.crash();
        assert_eq!(replica.contents().contains_key(&key(0, 2)), !is_recorded, "change {change}");
        if deleted.is_ok() {
            break;
        }
    }
}

#[test]
fn deletes_without_matches_survive_changes_of_the_core_count() {
    let disk = replica_with_file().disk;
    for (event, cores) in [1, 2, 3, 1, 3, 2, 1].into_iter().enumerate().map(|(at, cores)| (at + 1, cores)) {
        // Each core opens only after the previous one has replaced its file.
        for core in 0..cores {
            let is_here = move |shard: &ShardRef| shard.shard.0 % cores == core;
            let own = Vec::from_iter(shards().into_iter().filter(is_here));
            let options = StoreOptions {
                wal_id: core,
                wal_ids_replayed: (0..3).filter(|wal| wal % cores == core).collect(),
                shards: own.clone(),
                placement: Rc::new(
                    move |it| if is_here(&it) { Placement::Here } else { Placement::Elsewhere },
                ),
                ..replica_options()
            };
            let (store, _) = block_on(Store::open(disk.clone(), options)).expect("open failed");
            store.enable_amendments();
            for shard in &own {
                assert!((1..event).all(|it| has_delete(&store, *shard, it)), "{shard:?} before {event}");
            }
            let request = DeleteRequest { shards: own, version: Some(version(event)), ..delete_series(2) };
            run(&store, store.delete(request, NOW)).expect("delete failed");
        }
        let files = disk.files().into_iter().filter(|(path, _)| path.starts_with("data/manifests."));
        assert_eq!(files.count() as u64, cores);
    }
}

#[test]
fn shard_that_was_rolled_back_does_not_claim_later_deletes() {
    let replica = replica_with_file();
    let old = replica.disk.durable_copy();
    // Only the first has a match.
    replica.deliver(1, &delete_event(0));
    replica.deliver(2, &delete_event(0));
    let disk = replica.disk.with_paths_from(&old, |path| path.starts_with("data/1/10/"));
    let replica = Replica::open_without_reading(disk);
    assert_eq!(replica.contents(), model_of(&[write_event(0)]));
    assert_eq!([0, 1].map(|at| has_delete(&replica.store, shards()[at], 2)), [false, true]);
}

#[test]
fn late_write_stays_deleted_if_the_amendments_are_lost() {
    let replica = replica_with_file();
    replica.deliver(2, &delete_event(2));
    replica.deliver(1, &write_event(2));
    let disk = replica.disk.with_paths_from(&SimDisk::new(0), |path| path.starts_with("data/manifests."));
    let replica = Replica::open_without_reading(disk);
    assert_eq!(replica.contents(), model_of(&[write_event(0)]));
    assert!(replica.state(shards()[0]).coverage.may_contain(version(1)));
}

#[test]
fn manifest_that_outgrows_a_block_is_not_amended() {
    let replica = replica_with_file();
    let series = Some(TagFilter::Equal { name: b"t".to_vec(), value: vec![b'x'; 5_000] });
    let request = DeleteRequest { series, version: Some(version(1)), ..delete_series(2) };
    run(&replica.store, replica.store.delete(request, NOW)).expect("delete failed");
    assert!(replica.disk.files().iter().all(|(path, _)| !path.starts_with("data/manifests.")));
}

#[test]
fn corrupt_amendments_prevent_startup() {
    let replica = replica_with_file();
    replica.deliver(1, &delete_event(2));
    replica.disk.flip_bits("data/manifests.0", 40, 1);
    let error = block_on(open(&replica.disk.crash(), replica_options())).err();
    assert!(matches!(error, Some(Error::Corrupted { file, .. }) if file == "data/manifests.0"));
}

#[test]
fn deletes_are_saved_in_the_shards_until_amendments_are_enabled() {
    let disk = SimDisk::new(1);
    let (store, _) = block_on(Store::open(disk.clone(), replica_options())).expect("open failed");
    run(&store, deliver(&store, &delete_event(2), version(1), NOW)).expect("delete failed");
    assert_eq!(disk.files().iter().filter(|(path, _)| path.ends_with("/manifest")).count(), 4);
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
