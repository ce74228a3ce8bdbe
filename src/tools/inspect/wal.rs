//! Replays a stopped server's WALs into TSM files with the normal startup code, so that deletes, rejected
//! rows and late writes have the same effect. The server's directory is not modified; all changes go to an
//! overlay.

use std::collections::HashSet;
use std::path::Path;
use std::rc::Rc;

use futures_lite::future::block_on;
use tidemark_engine::disk::blocking::PlainDisk;
use tidemark_engine::disk::remove_own_files;
use tidemark_engine::journal::Damage;
use tidemark_engine::model::ShardRef;
use tidemark_engine::store::{MARK_ALONE, Placement, Store, StoreOptions};

use super::super::Result;
use super::Damages;
use super::layout::{Place, damage_text};

/// Memory budget for the replay.
const BYTES: u64 = 256 << 20;

/// Segment size of the new WAL, which receives no writes.
const SEGMENT_BYTES: u64 = 1 << 20;

/// Replays the WAL entries of `shards` into TSM files and returns any corruption found. For `mark`, see
/// [`Store::set_mark`].
async fn replay(
    disk: &PlainDisk,
    wals: Vec<u64>,
    shards: HashSet<u64>,
    mark: u64,
) -> tidemark_engine::Result<Vec<Damage>> {
    // A store with a new WAL id flushes the contents of all earlier WALs while it opens.
    let new = wals.last().map_or(0, |last| last + 1);
    let options = StoreOptions {
        wal_ids_replayed: wals,
        placement: Rc::new(move |shard: ShardRef| match shards.contains(&shard.shard.0) {
            true => Placement::Here,
            false => Placement::Gone,
        }),
        mark,
        wal_segment_bytes: SEGMENT_BYTES,
        ..StoreOptions::new(new, BYTES)
    };
    let (store, _) = Store::open(disk.clone(), options).await?;
    let damages = store.replays().into_iter().flat_map(|replayed| replayed.report.damages);
    Ok(damages.chain(store.take_damages()).collect())
}

/// Replays the WALs, so that `layout` sees all data in TSM files. Changed files go in the `changes`
/// directory.
pub fn bring_into_files(place: &mut Place, changes: &Path) -> Result<()> {
    let wals = place.numbers("wal")?;
    if wals.is_empty() {
        return Ok(());
    }
    let before = place.disk.clone();
    place.disk = place.disk.with_changes_in(changes);
    let mut shards = place.known_shards();
    shards.retain(|shard| shard.known.as_ref().is_some_and(|known| known.group.deleted_at.is_none()));
    for shard in &shards {
        if place.manifest(shard, &mut Damages::default()).is_none() {
            // Without a manifest the shard's files are unusable, but the WALs still have its newest rows.
            let folder = shard.folder();
            place.damages.push(format!("{}/{folder}/manifest: unreadable", place.root.display()));
            // This only hides the files in the overlay.
            block_on(remove_own_files(&place.disk, &folder, |_| true)).map_err(|error| error.to_string())?;
        }
    }
    // In a cluster, rows may have arrived out of version order.
    let mark = if place.catalogue.nodes.len() > 1 { 0 } else { MARK_ALONE };
    let known = shards.iter().map(|shard| shard.id).collect();
    match block_on(replay(&place.disk, wals, known, mark)) {
        Ok(damages) => {
            let told = |damage: Damage| format!("{}/{}", place.root.display(), damage_text(&damage));
            place.damages.extend(damages.into_iter().map(told));
        }
        Err(error) => {
            let damage = format!("failed to read the WALs: {}", place.place_of(&error));
            place.damages.push(damage);
            place.disk = before;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tidemark_engine::compact::offline::whole_file;
    use tidemark_engine::disk::Disk;
    use tidemark_engine::model::batch::put_value;
    use tidemark_engine::model::{
        BatchBuilder, ColumnData, FieldType, ShardGroupId, ShardId, Value, series_key,
    };
    use tidemark_engine::tsm::{BlockCache, TsmReader, Wanted};
    use tidemark_engine::wal::{Entry, WalOptions, WalReplay};

    use super::*;

    /// Returns the surviving value after replaying two writes of one point with these HLC timestamps.
    async fn kept(clocks: [u64; 2], mark: u64) -> ColumnData {
        let (root, changes) =
            (tempfile::tempdir().expect("a directory"), tempfile::tempdir().expect("a directory"));
        let disk = PlainDisk::new(root.path());
        disk.create_dir_all("wal").await.expect("create the directory");
        let replay = WalReplay::open(disk.clone(), 3, WalOptions::default()).await.expect("an empty log");
        let (wal, _) = replay.finish(0).await.expect("finish the replay");
        for clock in clocks {
            let (mut builder, mut values) = (BatchBuilder::new(), Vec::new());
            let shape = builder.add_shape(b"m", [(FieldType::Integer, &b"v"[..])].into_iter());
            let series = builder.add_series(series_key::hash(b"m"), b"m");
            put_value(&mut values, &Value::Integer(clock as i64));
            builder.add_row(series, shape, 7, &values);
            let batch = builder.finish(clock, 1);
            let entry = Entry::Write { shard: ShardId(5), group: ShardGroupId(2), batch: batch.as_bytes() };
            wal.append(&[entry]).await.expect("written");
        }
        let disk = disk.with_changes_in(changes.path());
        let damages = super::replay(&disk, vec![3], HashSet::from([5]), mark).await.expect("replayed");
        assert!(damages.is_empty(), "{damages:?}");
        let made = changes.path().join("whole.tsm");
        let file = whole_file(&disk, "data/2/5", &made.to_string_lossy()).await.expect("read").expect("rows");
        let reader = TsmReader::open(&disk, &file, BlockCache::new(0)).await.expect("opened");
        let series = reader.walk().next().await.expect("read").expect("a series");
        let mut rows = reader.read_block(&series.blocks[0], Wanted::All).await.expect("read");
        assert_eq!(rows.times, [7]);
        rows.columns.swap_remove(0).1.data
    }

    #[test]
    fn of_two_writes_of_a_point_the_later_holds_and_in_a_cluster_the_newer() {
        let value = |of| ColumnData::Integer(vec![of]);
        assert_eq!(block_on(kept([10, 20], MARK_ALONE)), value(20));
        assert_eq!(block_on(kept([20, 10], MARK_ALONE)), value(10));
        assert_eq!(block_on(kept([10, 20], 0)), value(20));
        assert_eq!(block_on(kept([20, 10], 0)), value(20));
    }
}
