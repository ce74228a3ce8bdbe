//! Exports shards for a backup from a store that cannot write, and for the tool of an earlier release.

use proptest::prelude::*;
use tidemark_engine::codec::Format;
use tidemark_engine::compact::file::file_name;
use tidemark_engine::compact::manifest::{FileEntry, Manifest};
use tidemark_engine::data::ShardRef;
use tidemark_engine::disk::sim::SimDisk;
use tidemark_engine::{Error, Result};

use crate::file_format::formats;
use crate::overwrites::event;
use crate::repair::{NOW, Replica, model_of, write};
use crate::support::{Model, run, shards};

fn export(source: &Replica, shard: ShardRef) -> Manifest {
    export_in(Format::Extended, source, shard)
}

fn export_in(format: Format, source: &Replica, shard: ShardRef) -> Manifest {
    let bytes = run(&source.store, source.store.export_files(shard, format, NOW)).expect("export failed");
    Manifest::from_bytes(&bytes).expect("malformed manifest")
}

fn read(source: &Replica, shard: ShardRef, file: &FileEntry) -> Result<Vec<u8>> {
    run(&source.store, source.store.read_export(shard, file.id, 0, file.bytes as usize, NOW + 1))
}

/// Returns the rows in an export of every shard.
fn exported_contents(source: &Replica) -> Model {
    Replica::open_without_reading(exported(source, Format::Extended)).contents()
}

fn exported(source: &Replica, format: Format) -> SimDisk {
    let disk = SimDisk::new(2);
    for shard in shards() {
        let (manifest, dir) =
            (export_in(format, source, shard), format!("data/{}/{}", shard.group, shard.shard));
        for file in &manifest.files {
            let bytes = read(source, shard, file).expect("read failed");
            disk.put_file(&format!("{dir}/{}", file_name(file.id)), bytes);
        }
        disk.put_file(&format!("{dir}/manifest"), manifest.to_bytes());
    }
    disk
}

fn stop_writing(replica: &Replica) {
    replica.store.set_read_only(&Error::ReadOnly { reason: "sync failed".to_owned() });
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn export_for_an_earlier_tool_has_all_rows_in_its_format(
        events in prop::collection::vec((event(), 0..4usize), 1..12),
    ) {
        let source = Replica::new(1);
        let mut order = Vec::from_iter(0..events.len());
        order.sort_by_key(|number| number + events[*number].1);
        for number in order {
            source.deliver(number, &events[number].0);
            exported(&source, Format::Extended);
        }
        let disk = exported(&source, Format::Basic);
        prop_assert!(!formats(&disk).contains(&Format::Extended));
        prop_assert_eq!(Replica::open_without_reading(disk).contents(), source.contents());
        source.compact(1000);
        prop_assert!(!formats(&source.disk).contains(&Format::Basic), "a copy was not removed");
    }

    /// The failed flushes leave rows in both cache generations, with versions in any order.
    #[test]
    fn export_has_all_rows_on_a_full_disk_and_in_a_read_only_store(
        events in prop::collection::vec((event(), 0..4usize, any::<bool>()), 1..12),
    ) {
        let source = Replica::new(1);
        let mut order = Vec::from_iter(0..events.len());
        order.sort_by_key(|number| number + events[*number].1);
        for number in order {
            let (event, _, is_full) = &events[number];
            source.deliver(number, event);
            source.disk.set_capacity(is_full.then(|| source.disk.used_bytes()));
            if *is_full || number % 3 == 0 {
                prop_assert_eq!(exported_contents(&source), source.contents());
            }
            source.disk.set_capacity(None);
        }
        stop_writing(&source);
        let writes = source.disk.writes();
        let events = Vec::from_iter(events.into_iter().map(|(event, ..)| event));
        prop_assert_eq!(exported_contents(&source), model_of(&events));
        prop_assert_eq!(source.disk.writes(), writes);
    }
}

#[test]
fn converted_file_is_on_disk_only_during_its_download_and_leaves_room_for_writes() {
    let (source, shard) = (Replica::new(1), shards()[0]);
    source.deliver(0, &write(1, 1));
    let file = export_in(Format::Basic, &source, shard).files[0];
    let footer_at = file.bytes - 256;
    let copies_after_reading = |offset, length, later_ns| {
        let read = source.store.read_export(shard, file.id, offset, length, NOW + later_ns);
        assert_eq!(run(&source.store, read).expect("read failed").len(), length);
        source.compact(0);
        formats(&source.disk).iter().filter(|format| **format == Format::Basic).count()
    };
    assert_eq!(copies_after_reading(footer_at, 256, 1), 0);
    assert_eq!(copies_after_reading(0, 100, 2), 1);
    assert_eq!(copies_after_reading(100, file.bytes as usize - 100, 3), 0);
    source.disk.set_capacity(Some(source.disk.used_bytes() + (50 << 20)));
    let listed = run(&source.store, source.store.export_files(shard, Format::Basic, NOW));
    assert!(matches!(listed, Err(Error::DiskFull { .. })));
}

#[test]
fn cached_rows_are_listed_but_unreadable_until_there_is_memory_for_them() {
    let (source, shard) = (Replica::new(1), shards()[0]);
    source.deliver(0, &write(1, 1));
    export(&source, shard);
    source.deliver(1, &write(2, 2));
    stop_writing(&source);
    let pools = [&source.store.pools().compaction, &source.store.pools().write];
    let taken = pools.map(|pool| Vec::from_iter(std::iter::from_fn(|| pool.try_reserve(1024).ok())));
    let [on_disk, cached] = export(&source, shard).files[..] else { panic!("expected two files") };
    assert!(read(&source, shard, &on_disk).is_ok());
    let error = read(&source, shard, &cached).expect_err("the pools were exceeded").to_string();
    assert!(error.contains(&file_name(cached.id)) && error.contains("pool is full"), "{error}");
    assert_eq!((cached.rows, cached.time_min, cached.time_max), (1, 2, 2));

    drop(taken);
    assert_eq!(exported_contents(&source), model_of(&[write(1, 1), write(2, 2)]));
    let is_released = || pools[0].try_reserve(pools[0].limit()).is_ok();
    assert!(!is_released());
    run(&source.store, source.store.background_step(1_000 * NOW, 1)).expect("background work failed");
    assert!(is_released());
}
