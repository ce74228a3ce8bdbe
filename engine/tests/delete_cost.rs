//! Checks that a delete writes only to the shards that it matches and starves no background work, and that it
//! still removes all older rows.

use std::rc::Rc;

use futures_lite::future::{block_on, poll_once, yield_now, zip};
use tidemark_engine::data::replica_state::WatermarkAdvance;
use tidemark_engine::data::{ShardId, ShardRef, TagFilter};
use tidemark_engine::disk::sim::{SimDisk, StopMode};
use tidemark_engine::store::{DeleteRequest, Placement, Store, StoreOptions};
use tidemark_model::TimeRange;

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

/// Returns a replica that has event 0 in a file of shard 10. Its other three shards are empty.
fn replica_with_file() -> Replica {
    let replica = Replica::new(1);
    replica.deliver(0, &write_event(0));
    pass(&replica, 2);
    replica.compact(60);
    replica
}

/// Raises the watermarks to the timestamp of `event`.
fn pass(replica: &Replica, event: usize) {
    for shard in shards() {
        let advance = WatermarkAdvance { watermark: version(event).timestamp, ..WatermarkAdvance::default() };
        run(&replica.store, replica.store.advance_watermark(shard, advance)).expect("advance failed");
    }
}

fn manifest(disk: &SimDisk, shard: ShardRef) -> Option<Vec<u8>> {
    let path = format!("data/{}/{}/manifest", shard.group, shard.shard);
    disk.files().into_iter().find(|(other, _)| *other == path).map(|(_, bytes)| bytes)
}

fn manifests(disk: &SimDisk) -> Vec<Option<Vec<u8>>> {
    shards().into_iter().map(|shard| manifest(disk, shard)).collect()
}

fn has_delete(store: &Store<SimDisk>, shard: ShardRef, event: usize) -> bool {
    let state = run(store, store.replica_state(shard)).expect("failed to get the state");
    state.coverage.contains_delete(version(event))
}

#[test]
fn deletes_without_matches_share_one_manifest_per_shard() {
    let mut replica = replica_with_file();
    let (mut previous, mut rewrites) = (manifests(&replica.disk), 0);
    let mut count_rewrites = |replica: &Replica, seconds| {
        replica.compact(seconds);
        let current = manifests(&replica.disk);
        let changed = current.iter().zip(&previous).filter(|(now, before)| now != before).count();
        assert!(changed <= 1, "shards must take turns");
        rewrites += changed;
        previous = current;
        rewrites
    };
    for event in (1..=80).map(|nth| 2 * nth) {
        replica.deliver(event, &delete_event(2));
        count_rewrites(&replica, 60);
        pass(&replica, event + 2);
        count_rewrites(&replica, 60);
        assert!(replica.store.stats().tombstones_now <= 48 * 4);
    }
    assert_eq!(count_rewrites(&replica, 69), 9);
    // The rest are saved and pruned in one step for each shard.
    for _ in shards() {
        run(&replica.store, replica.store.background_step(NOW + 70 * SECOND, 1)).expect("step failed");
    }
    assert_eq!(replica.store.stats().tombstones_now, 0);
    replica.crash();
    assert!(shards().into_iter().all(|shard| replica.state(shard).watermark == version(162).timestamp));
    assert_eq!(replica.contents(), model_of(&[write_event(0)]));
}

#[test]
fn only_the_shard_with_a_match_writes_its_manifest_even_after_a_crash() {
    let mut replica = replica_with_file();
    let before = manifests(&replica.disk);
    replica.deliver(2, &delete_event(0));
    replica.crash();
    let after = manifests(&replica.disk);
    assert!(after[0] != before[0] && after[1..] == before[1..]);
    assert!(shards().into_iter().all(|shard| has_delete(&replica.store, shard, 2)));
    assert_eq!(replica.contents(), Model::new());
}

#[test]
fn delete_without_matches_removes_late_writes_after_a_crash_at_any_point() {
    for change in 0.. {
        let mut replica = replica_with_file();
        replica.disk.stop_at_change(replica.disk.changes() + change, StopMode::Fails);
        let deleted = run(&replica.store, deliver(&replica.store, &delete_event(2), version(3), NOW));
        let saved = run(&replica.store, run_until_idle(&replica.store, 100 * SECOND));
        let has_failed = replica.disk.has_failed();
        replica.crash();
        let is_recorded = has_delete(&replica.store, shards()[0], 3);
        assert!(is_recorded || deleted.is_err());
        replica.deliver(2, &write_event(2));
        replica.crash();
        assert_eq!(replica.contents().contains_key(&key(0, 2)), !is_recorded, "change {change}");
        if !has_failed {
            return saved.expect("background work failed");
        }
    }
}

#[test]
fn replica_that_loses_its_wal_fetches_the_delete_again() {
    for has_watermark_passed in [false, true] {
        let (replica, source) = (replica_with_file(), replica_with_file());
        let old = replica.disk.durable_copy();
        for replica in [&replica, &source] {
            replica.deliver(3, &delete_event(2));
            pass(replica, if has_watermark_passed { 4 } else { 2 });
        }
        let disk = replica.disk.with_paths_from(&old, |path| path.starts_with("wal/"));
        let replica = Replica::open_without_reading(disk);
        assert!(!has_delete(&replica.store, shards()[0], 3));
        replica.deliver(2, &write_event(2));
        let was_rebuilt = replica.repair(&source, false).expect("repair failed");
        assert_eq!(was_rebuilt, has_watermark_passed);
        assert!(shards().into_iter().all(|shard| has_delete(&replica.store, shard, 3)));
        assert_eq!(replica.contents(), model_of(&[write_event(0)]));
    }
}

#[test]
fn clean_stop_saves_the_deletes() {
    let replica = replica_with_file();
    run(&replica.store, async {
        deliver(&replica.store, &delete_event(2), version(2), NOW).await.expect("delete failed");
        replica.store.close(true).await.expect("close failed");
    });
    let replica = Replica::open_without_reading(replica.disk.crash());
    assert_eq!(replica.store.stats().wal_entries_replayed, 0);
    assert!(shards().into_iter().all(|shard| has_delete(&replica.store, shard, 2)));
}

#[test]
fn deletes_without_matches_survive_changes_of_the_core_count() {
    let disk = replica_with_file().disk;
    for (event, cores) in [1, 2, 3, 1, 3, 2, 1].into_iter().enumerate().map(|(at, cores)| (at + 2, cores)) {
        let own = |core| Vec::from_iter(shards().into_iter().filter(|it| it.shard.0 % cores == core));
        let open_core = |core| {
            let placement = move |it: ShardRef| match it.shard.0 % cores == core {
                true => Placement::Here,
                false => Placement::Elsewhere,
            };
            let options = StoreOptions {
                wal_id: core,
                wal_ids_replayed: (0..3).filter(|wal| wal % cores == core).collect(),
                shards: own(core),
                placement: Rc::new(placement),
                ..replica_options()
            };
            let (store, mut foreign) = block_on(Store::open(disk.clone(), options)).expect("open failed");
            let parts = std::iter::from_fn(|| block_on(foreign.next_part(&store)).expect("read failed"));
            let entries = Vec::from_iter(parts.flatten());
            (store, entries)
        };
        let (stores, foreign): (Vec<_>, Vec<_>) = (0..cores).map(open_core).unzip();
        let mut foreign = Vec::from_iter(foreign.into_iter().flatten());
        for (core, store) in (0..).zip(&stores) {
            let entries = foreign.extract_if(.., |entry| own(core).contains(&entry.shard)).collect();
            run(store, store.adopt(entries)).expect("adoption failed");
        }
        for (core, store) in (0..).zip(&stores) {
            run(store, store.release_foreign()).expect("release failed");
            for shard in own(core) {
                assert!((2..event).all(|it| has_delete(store, shard, it)), "{shard:?} before {event}");
            }
            let request =
                DeleteRequest { shards: own(core), version: Some(version(event)), ..delete_series(2) };
            run(store, store.delete(request, NOW)).expect("delete failed");
        }
    }
}

/// Shard 20 fills the WAL many times over. Shard 11 gets a newer and a late write, at every phase of that.
#[test]
fn unsaved_deletes_outlive_the_wal_segments_that_other_shards_fill() {
    let options =
        || StoreOptions { wal_segment_bytes: 32 << 10, wal_bytes_max: 256 << 10, ..replica_options() };
    let events = [Event::Write(vec![point(3, 1)]), delete_event(3), Event::Write(vec![point(3, 2)])];
    for late_at in 0..24 {
        let disk = SimDisk::new(late_at);
        let store = block_on(open(&disk, options())).expect("open failed");
        let send = async |event: &Event, number| {
            deliver(&store, event, version(number), NOW).await.expect("delivery failed");
        };
        run(&store, send(&events[1], 1));
        for nth in 0..100 {
            let late = async {
                if nth == late_at {
                    send(&events[2], 2).await;
                    send(&events[0], 0).await;
                }
            };
            run(&store, async {
                send(&Event::Write(vec![point(0, 1_000 + nth as i64)]), 3 + nth as usize).await;
                let last_sequence = store.stats().wal_writes;
                zip(late, run_until_idle(&store, NOW)).await.1.expect("background work failed");
                let is_released = store.replay_position(shards()[1]).1 > last_sequence;
                assert!(nth != late_at || !is_released || manifest(&disk, shards()[1]).is_some());
                yield_now().await;
            });
            if (late_at..late_at + 24).contains(&nth) || nth == 99 {
                let copy = Replica::open_without_reading(disk.durable_copy());
                assert_eq!(copy.contents().get(&key(0, 3)), model_of(&events).get(&key(0, 3)));
                assert!(shards().into_iter().all(|shard| has_delete(&copy.store, shard, 1)));
            }
        }
        assert_eq!([0, 3].map(|at| manifest(&disk, shards()[at])), [None, None], "write {late_at}");
    }
}

#[test]
fn shard_is_fully_compacted_although_it_always_has_unsaved_deletes() {
    let replica = replica_with_file();
    replica.deliver(2, &delete_event(0));
    replica.deliver(3, &delete_event(2));
    replica.compact(60);
    assert_eq!((replica.store.stats().tsm_files_now, replica.store.stats().snapshots), (0, 1));
}

#[test]
fn delete_that_is_too_large_for_the_wal_is_saved_in_the_manifests() {
    let disk = SimDisk::new(1);
    let options = StoreOptions { wal_segment_bytes: 32 << 10, ..replica_options() };
    let store = block_on(open(&disk, options)).expect("open failed");
    let series = Some(TagFilter::Equal { name: b"t".to_vec(), value: vec![b'x'; 10_000] });
    let request = DeleteRequest { series, version: Some(version(1)), ..delete_series(2) };
    run(&store, store.delete(request, NOW)).expect("delete failed");
    assert!(manifests(&disk).iter().all(Option::is_some) && store.stats().wal_writes == 0);
}

#[test]
fn unsaved_deletes_hold_at_most_half_of_the_block_cache() {
    // Two deletes of 100 values fit, and none of 400.
    for values in [100, 400] {
        let (disk, mut options) = (SimDisk::new(1), replica_options());
        options.pools.block_cache_bytes = 256 << 10;
        let replica = Replica { store: block_on(open(&disk, options)).expect("open failed"), disk };
        replica.deliver(1, &delete_event(2));
        assert!(manifests(&replica.disk).iter().all(Option::is_none));
        let equal = |nth| TagFilter::Equal { name: b"t".to_vec(), value: format!("x{nth}").into_bytes() };
        for event in (1..=12).map(|nth| 2 * nth) {
            let series = Some(TagFilter::Or((0..values).map(equal).collect()));
            let request = DeleteRequest { series, version: Some(version(event)), ..delete_series(2) };
            run(&replica.store, replica.store.delete(request, NOW)).expect("delete failed");
            pass(&replica, event + 2);
            replica.compact(5);
            let large = (replica.store.stats().tombstones_now as usize).saturating_sub(shards().len());
            assert!(large * 2 * values * size_of::<TagFilter>() <= 128 << 10, "{large} of {values} values");
        }
    }
}

#[test]
fn unsaved_deletes_fill_at_most_one_wal_segment() {
    let disk = SimDisk::new(1);
    let options = StoreOptions { wal_segment_bytes: 32 << 10, ..replica_options() };
    let store = block_on(open(&disk, options)).expect("open failed");
    // Each delete takes 12 KB in the four shards.
    for (event, saved) in [(1, 0), (2, 0), (3, 1)] {
        let series = Some(TagFilter::Equal { name: b"t".to_vec(), value: vec![b'x'; 3_000] });
        let request = DeleteRequest { series, version: Some(version(event)), ..delete_series(2) };
        run(&store, store.delete(request, NOW)).expect("delete failed");
        assert_eq!(manifests(&disk).iter().flatten().count(), saved);
    }
}

#[test]
fn replayed_deletes_are_saved_at_once() {
    let mut replica = Replica::new(1);
    replica.deliver(2, &delete_event(2));
    replica.compact(0);
    assert!(manifests(&replica.disk).iter().all(Option::is_none));
    replica.crash();
    replica.compact(0);
    assert!(manifests(&replica.disk).iter().all(Option::is_some));
}

#[test]
fn delete_on_a_full_disk_is_saved_in_the_manifests() {
    let mut replica = replica_with_file();
    replica.deliver(2, &delete_event(2));
    replica.compact(100);
    replica.disk.set_capacity(Some(replica.disk.used_bytes()));
    // There is room for one more manifest at a time, but not for four WAL entries.
    replica.disk.set_reserve(8 << 10);
    let (before, wal_writes) = (manifests(&replica.disk), replica.store.stats().wal_writes);
    let series = Some(TagFilter::Equal { name: b"t".to_vec(), value: vec![b'x'; 3_500] });
    let request = DeleteRequest { series, version: Some(version(3)), ..delete_series(2) };
    run(&replica.store, replica.store.delete(request, NOW)).expect("delete failed");
    assert!(manifests(&replica.disk).iter().zip(&before).all(|(now, before)| now != before));
    assert_eq!(replica.store.stats().wal_writes, wal_writes);
    replica.crash();
    assert!(shards().into_iter().all(|shard| has_delete(&replica.store, shard, 3)));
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
