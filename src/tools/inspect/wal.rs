//! Replays a stopped server's WALs into TSM files with the normal startup code, so that deletes, rejected
//! rows and late writes have the same effect as in a restart. The server's directory is not modified: all
//! changes go to an overlay, a temporary directory whose files take precedence over the server's.

use std::collections::HashMap;
use std::path::Path;
use std::rc::Rc;

use futures_lite::future::block_on;
use tidemark_engine::data::ShardRef;
use tidemark_engine::disk::blocking::BlockingDisk;
use tidemark_engine::disk::remove_engine_files;
use tidemark_engine::journal::Corruption;
use tidemark_engine::store::{Placement, Store, StoreOptions};
use tidemark_meta::directory_kind::VERSIONS_MARKER;

use super::layout::{DataLayout, Shard};
use crate::repository::legacy::shard_dir;
use crate::{Result, engine_error};

/// Memory budget for the replay.
const REPLAY_MEMORY_BYTES: u64 = 256 << 20;

/// Segment size of the new WAL, which receives no writes.
const SEGMENT_BYTES: u64 = 1 << 20;

/// Replays the WAL entries of the wanted shards into TSM files and returns any corruption found.
/// `cluster_node` is as in [`StoreOptions`].
async fn replay(
    disk: &BlockingDisk,
    wals: Vec<u64>,
    is_wanted: impl Fn(ShardRef) -> bool + 'static,
    cluster_node: Option<u64>,
) -> tidemark_engine::Result<Vec<Corruption>> {
    // A store with a new WAL id flushes the contents of all earlier WALs while it opens.
    let new_wal_id = wals.last().map_or(0, |last| last + 1);
    let options = StoreOptions {
        wal_ids_replayed: wals,
        placement: Rc::new(move |shard: ShardRef| match is_wanted(shard) {
            true => Placement::Here,
            false => Placement::Gone,
        }),
        cluster_node,
        wal_segment_bytes: SEGMENT_BYTES,
        ..StoreOptions::new(new_wal_id, REPLAY_MEMORY_BYTES)
    };
    let (store, _) = Store::open(disk.clone(), options).await?;
    let corruptions = store.replays().into_iter().flat_map(|replayed| replayed.report.corruptions);
    Ok(corruptions.chain(store.take_field_corruptions()).collect())
}

/// Replays the WALs, so that `layout` sees all data in TSM files. Changed files go in `overlay_dir`.
pub(crate) fn replay_into_overlay(layout: &mut DataLayout, overlay_dir: &Path) -> Result<()> {
    let live = layout.metadata.live_shards().map(|(group, shard)| (shard.id, group.id));
    let live = HashMap::<_, _>::from_iter(live);
    replay_shards_into_overlay(layout, overlay_dir, move |id| live.get(&id.shard) == Some(&id.group))
}

/// Like [`replay_into_overlay`], but for any shards, whether or not the metadata has them.
pub(super) fn replay_shards_into_overlay(
    layout: &mut DataLayout,
    overlay_dir: &Path,
    is_wanted: impl Fn(ShardRef) -> bool + 'static,
) -> Result<()> {
    let wals = layout.numeric_entries("wal")?;
    if wals.is_empty() {
        return Ok(());
    }
    // Replay would apply one shard's writes and deletes to the files of another.
    let contested = layout.contested.clone();
    let is_wanted = move |id: ShardRef| is_wanted(id) && !contested.contains(&id.group);
    let original_disk = layout.disk.clone();
    layout.disk = layout.disk.with_overlay(overlay_dir);
    for id in layout.shards()?.iter().map(|shard| shard.id).filter(|id| is_wanted(*id)) {
        if layout.manifest(&Shard { id, group: None }).is_none() {
            // Without a manifest the shard's files are unusable, but the WALs still have its newest rows.
            // The overlay only hides the files; the originals are not deleted.
            block_on(remove_engine_files(&layout.disk, &shard_dir(id), |_| true)).map_err(engine_error)?;
        }
    }
    // In a cluster, rows may have arrived out of order. The write with the newest hybrid logical clock
    // timestamp then wins, instead of the last one in the WAL. The node ID does not affect the rows.
    let needs_versions = layout.metadata.nodes.len() > 1 || layout.location.join(VERSIONS_MARKER).is_dir();
    match block_on(replay(&layout.disk, wals, is_wanted, needs_versions.then_some(0))) {
        Ok(corruptions) => layout.corruptions.report_records(&layout.location, &corruptions),
        Err(error) => {
            layout
                .corruptions
                .report(format!("failed to read the WALs: {}", layout.corruptions.describe(error)));
            layout.disk = original_disk;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tidemark_engine::codec::Format;
    use tidemark_engine::compact::offline::compact_to_single_file;
    use tidemark_engine::data::{BatchBuilder, ColumnData, ShardGroupId, ShardId};
    use tidemark_engine::disk::Disk;
    use tidemark_engine::tsm::{BlockCache, ColumnSelection, TsmReader};
    use tidemark_engine::wal::{Entry, WalOptions, WalReplay};
    use tidemark_model::point::put_value;
    use tidemark_model::{FieldType, Value, series_key};

    use super::*;

    /// Returns the surviving value after replaying two writes of one point with these HLC timestamps.
    async fn surviving_value(timestamps: [u64; 2], cluster_node: Option<u64>) -> ColumnData {
        let (root, overlay_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let disk = BlockingDisk::new(root.path());
        disk.create_dir_all("wal").await.expect("failed to create the WAL directory");
        let replay =
            WalReplay::open(disk.clone(), 3, WalOptions::default()).await.expect("failed to open the WAL");
        let (wal, _) = replay.finish(0).await.expect("failed to finish the replay");
        for timestamp in timestamps {
            let (mut builder, mut values) = (BatchBuilder::new(), Vec::new());
            let layout = builder.add_layout(b"m", [(FieldType::Integer, &b"v"[..])].into_iter());
            let series = builder.add_series(series_key::hash(b"m"), b"m");
            put_value(&mut values, &Value::Integer(timestamp as i64));
            builder.add_row(series, layout, 7, &values);
            let batch = builder.finish(timestamp, 1);
            let entry = Entry::Write { shard: ShardId(5), group: ShardGroupId(2), batch: batch.as_bytes() };
            wal.append(&[entry]).await.expect("failed to append to the WAL");
        }
        let disk = disk.with_overlay(overlay_dir.path());
        let corruptions =
            super::replay(&disk, vec![3], |_| true, cluster_node).await.expect("failed to replay the WAL");
        assert!(corruptions.is_empty(), "{corruptions:?}");
        let merged_path = overlay_dir.path().join("whole.tsm");
        let file =
            compact_to_single_file(&disk, "data/2/5", &merged_path.to_string_lossy(), Format::Extended)
                .await
                .expect("failed to compact the shard")
                .expect("the shard has no rows");
        let reader =
            TsmReader::open(&disk, &file, BlockCache::new(0)).await.expect("failed to open the TSM file");
        let series = reader.uncached_cursor().next().await.unwrap().expect("the file has no series");
        let mut rows = reader
            .read_block(&series.blocks[0], ColumnSelection::All)
            .await
            .expect("failed to read the block");
        assert_eq!(rows.times, [7]);
        rows.columns.swap_remove(0).1.data
    }

    #[test]
    fn standalone_keeps_last_write_and_cluster_keeps_newest_hlc() {
        let value = |number| ColumnData::Integer(vec![number]);
        assert_eq!(block_on(surviving_value([10, 20], None)), value(20));
        assert_eq!(block_on(surviving_value([20, 10], None)), value(10));
        assert_eq!(block_on(surviving_value([10, 20], Some(1))), value(20));
        assert_eq!(block_on(surviving_value([20, 10], Some(1))), value(20));
    }
}
