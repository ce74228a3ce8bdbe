//! Tests file removal. The store must remove only files that it created, close them first, and keep working
//! when a removal fails.

use futures_lite::future::block_on;
use tidemark_engine::data::{BatchBuilder, ShardGroupId, ShardId};
use tidemark_engine::disk::Disk;
use tidemark_engine::disk::sim::SimDisk;
use tidemark_engine::store::{LiveShards, ShardWrite, Store};
use tidemark_model::point::put_value;
use tidemark_model::{FieldType, SeriesKey, Value};

use crate::support::{
    Point, SECOND, open, options, read_all, read_views, run, run_background_until, run_until_idle, shards,
    write,
};

/// The directory of `shards()[0]`, which holds the points of these tests.
const SHARD: &str = "data/1/10";
const MINUTE: u64 = 60 * SECOND;

fn open_store(disk: &SimDisk) -> Store<SimDisk> {
    block_on(open(disk, options(0, &[0]))).expect("open failed")
}

/// Writes a point at the start of a minute, reads everything, and runs the background work of that minute.
async fn write_in_minute(store: &Store<SimDisk>, minute: u64) {
    let point = Point { measurement: 0, tag: 0, time: minute as i64, fields: vec![(0, 1)] };
    write(store, &[point], minute, minute * MINUTE).await.expect("write failed");
    run_background_until(store, minute * MINUTE, (minute + 1) * MINUTE).await;
    read_all(store).await.expect("read failed");
}

fn files_in(disk: &SimDisk, directory: &str) -> Vec<String> {
    let prefix = format!("{directory}/");
    disk.files().iter().filter_map(|(path, _)| Some(path.strip_prefix(&prefix)?.to_owned())).collect()
}

async fn has_shard_directory(disk: &SimDisk) -> bool {
    disk.list("data/1").await.expect("list failed").iter().any(|entry| entry.name == "10")
}

#[test]
fn files_are_closed_before_they_are_removed() {
    let disk = SimDisk::new(1);
    let store = open_store(&disk);
    run(&store, async {
        for minute in 1..4 {
            write_in_minute(&store, minute).await;
        }
        assert!(store.stats().compactions > 0);
        store.drop_shard(shards()[0]).await.expect("failed to drop shard");
        assert!(!has_shard_directory(&disk).await);
    });
    assert_eq!(disk.removed_while_open(), [""; 0]);
}

#[test]
fn a_dropped_shard_is_removed_after_its_last_query() {
    let disk = SimDisk::new(1);
    let store = open_store(&disk);
    run(&store, async {
        write_in_minute(&store, 1).await;
        let views = store.read_views(&shards()).await.expect("read failed");
        store.drop_shard(shards()[0]).await.expect("failed to drop shard");
        run_background_until(&store, 2 * MINUTE, 3 * MINUTE).await;
        assert_eq!(read_views(&views).await.expect("read failed").len(), 1);
        drop(views);
        run_background_until(&store, 3 * MINUTE, 4 * MINUTE).await;
        assert!(!has_shard_directory(&disk).await);
    });
    assert_eq!(disk.removed_while_open(), [""; 0]);
}

#[test]
fn directory_is_removed_once_hidden_nfs_files_are_gone() {
    let disk = SimDisk::new(1);
    let store = open_store(&disk);
    run(&store, async {
        write_in_minute(&store, 1).await;
        let hidden = format!("{SHARD}/.nfs000000000001");
        disk.put_file(&hidden, vec![1]);
        store.drop_shard(shards()[0]).await.expect("failed to drop shard");
        assert_eq!(files_in(&disk, SHARD), [".nfs000000000001"]);
        disk.remove_file(&hidden).await.expect("remove failed");
        run_background_until(&store, 2 * MINUTE, 3 * MINUTE).await;
        assert!(!has_shard_directory(&disk).await);
    });
}

#[test]
fn failed_removals_are_retried_without_blocking_writes() {
    let disk = SimDisk::new(1);
    let store = open_store(&disk);
    run(&store, async {
        disk.fail_removals(true);
        for minute in 1..4 {
            write_in_minute(&store, minute).await;
        }
        assert!(files_in(&disk, SHARD).len() > 2 && files_in(&disk, "wal/0").len() > 1);
        disk.fail_removals(false);
        run_background_until(&store, 4 * MINUTE, 5 * MINUTE).await;
        assert_eq!((files_in(&disk, SHARD).len(), files_in(&disk, "wal/0").len()), (2, 1));

        disk.fail_removals(true);
        store.drop_shard(shards()[0]).await.expect("failed to drop shard");
        assert_eq!(store.check_writable().await, Ok(()));
        disk.fail_removals(false);
        run_background_until(&store, 5 * MINUTE, 6 * MINUTE).await;
        assert!(!has_shard_directory(&disk).await);
    });
}

/// Returns an incompressible write that is large enough to fill a file's write buffer before its last row.
fn large_write() -> ShardWrite {
    let (key, mut builder, mut random) = (SeriesKey::build(b"m", &[]), BatchBuilder::new(), 1_u64);
    let series = builder.add_series(key.hash(), &key.0);
    let layout = builder.add_layout(b"m", [(FieldType::Unsigned, &b"v"[..])].into_iter());
    for time in 0..200_000 {
        random = (random ^ random >> 29).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mut values = Vec::new();
        put_value(&mut values, &Value::Unsigned(random));
        builder.add_row(series, layout, time, &values);
    }
    ShardWrite { shard: shards()[0].shard, group: shards()[0].group, batch: builder.finish(1, 1) }
}

#[test]
fn failed_removal_does_not_mask_a_failed_write() {
    let disk = SimDisk::new(1);
    let store = open_store(&disk);
    run(&store, async {
        store.write(vec![large_write()], SECOND).await.expect("write failed");
        disk.fail_write(0);
        disk.fail_removals(true);
        let error = run_until_idle(&store, MINUTE).await.expect_err("the snapshot did not fail");
        assert!(error.is_failed_write() && store.read_only_error().is_some(), "{error}");
    });
}

#[test]
fn leftovers_that_cannot_be_removed_do_not_prevent_startup() {
    let disk = SimDisk::new(1);
    let store = open_store(&disk);
    run(&store, write_in_minute(&store, 1));
    let disk = disk.crash();
    for path in ["data/1/10/000000077.tsm.tmp", "data/1/12/manifest", "wal/0/new.tmp"] {
        disk.put_file(path, vec![1]);
    }
    disk.fail_removals(true);
    let store = open_store(&disk);
    run(&store, async {
        store.sweep(&live_shards()).await.expect("sweep failed");
        write_in_minute(&store, 2).await;
    });
}

#[test]
fn unremovable_temp_file_does_not_block_a_snapshot() {
    let disk = SimDisk::new(1);
    disk.put_file(&format!("{SHARD}/000000001.tsm.tmp"), vec![1; 1 << 16]);
    disk.fail_removals(true);
    let store = open_store(&disk);
    run(&store, write_in_minute(&store, 1));
    assert!(files_in(&disk, SHARD).contains(&"000000001.tsm".to_owned()));
    let store = open_store(&disk.crash());
    assert_eq!(run(&store, read_all(&store)).expect("read failed").len(), 1);
}

/// Returns cluster metadata in which only the test shard exists, so that `sweep` removes the files of other
/// shards.
fn live_shards() -> LiveShards {
    let groups = [(ShardGroupId(1), vec![ShardId(10)])].into_iter().collect();
    LiveShards { groups, last_group: ShardGroupId(5), last_shard: ShardId(50) }
}

#[test]
fn unrelated_files_survive_startup_compaction_and_drops() {
    let unrelated_files = [
        "data/1/10/000000001.tsm.bak",
        "data/1/10/000000009.tsm/notes",
        "data/1/10/1.tsm",
        "data/1/10/copy/manifest",
        "data/1/10/manifest.old",
        "data/1/12/notes.txt",
        "data/1/fields/notes.tmp",
        "data/3/30/lost+found/#12",
        "data/3/fields/notes.txt",
        "data/3/notes.txt",
        "data/lost+found/#13",
        "wal/0/0000000000000009-0000000000000009.seg/notes",
        "wal/0/copy.tmp/notes",
        "wal/0/notes.tmp",
    ];
    let disk = SimDisk::new(1);
    let engine_files = [
        "data/1/12/manifest",
        "data/3/30/000000001.tsm",
        "data/3/fields/0000000000000001-0000000000000001.seg",
    ];
    unrelated_files.iter().chain(&engine_files).for_each(|path| disk.put_file(path, vec![1]));
    let store = open_store(&disk);
    run(&store, async {
        store.sweep(&live_shards()).await.expect("sweep failed");
        for minute in 1..4 {
            write_in_minute(&store, minute).await;
        }
        store.drop_shard(shards()[0]).await.expect("failed to drop shard");
    });
    let mut remaining: Vec<String> = disk.files().into_iter().map(|(path, _)| path).collect();
    remaining.retain(|path| {
        !(path.ends_with(".seg") && (path.starts_with("wal/") || path.starts_with("data/1/")))
    });
    assert_eq!(remaining, unrelated_files);
}

#[test]
fn the_files_of_a_shard_without_a_manifest_are_kept() {
    let mut disk = SimDisk::new(1);
    let mut earlier_files = Vec::new();
    for minute in 1..4 {
        let store = open_store(&disk);
        run(&store, write_in_minute(&store, minute));
        let files = disk.files();
        assert!(
            earlier_files.iter().all(|bytes| files.iter().any(|file| file.1 == *bytes)),
            "minute {minute}"
        );
        earlier_files
            .extend(files.into_iter().filter(|(path, _)| path.ends_with(".tsm")).map(|(_, bytes)| bytes));
        block_on(disk.remove_file(&format!("{SHARD}/manifest"))).expect("remove failed");
        disk = disk.kill();
    }
    assert_eq!(earlier_files.len(), 3);
}
