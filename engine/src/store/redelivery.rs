//! Determines which incoming rows may make a continuous query recompute a window.
//!
//! A replica can receive a row again, through re-replication, a repeated hint or a repair. Recomputing the
//! row's window is then harmless, unless a delete has removed points since the row was written. The store
//! therefore need not know which rows it has received, only whether a delete may have followed them.
//!
//! A delete's tombstone stays in the manifest until the manifest's watermark reaches its version. A row that
//! is older than a delete is therefore always below that watermark or below a tombstone's version.

use super::Store;
use crate::disk::Disk;
use crate::error::Result;
use crate::model::column::ColumnData;
use crate::model::versions::is_version_column;
use crate::model::{ShardRef, Version, series_key};
use crate::tsm::{BlockCache, ColumnSelection, TsmReader};

impl<D: Disk> Store<D> {
    /// Returns the lowest version that is neither below the watermark nor older than a delete in `shard`.
    /// Every delete counts, whatever its series and time range, because a window covers more than a row.
    pub async fn late_version_min(&self, shard: ShardRef) -> Result<Version> {
        let (inner, shard) = (&*self.0, self.writable_shard(shard)?);
        let manifest = shard.file_set(&inner.disk, &inner.block_cache).await?.manifest;
        let deletes = manifest.tombstones.iter().filter_map(|(predicate, _)| predicate.before);
        let watermark = if self.has_peers() { inner.watermark.get() } else { 0 };
        Ok(deletes.fold(manifest.watermark.max((watermark, 0)), Version::max))
    }

    /// Reads an uploaded repair file, and calls `visit` with the measurement and timestamps of the rows that
    /// have a value with a version of at least `version_min`.
    pub async fn visit_uploaded_rows(
        &self,
        shard: ShardRef,
        upload_id: u64,
        version_min: Version,
        mut visit: impl FnMut(&[u8], &[i64]),
    ) -> Result<()> {
        let (inner, shard) = (&*self.0, self.writable_shard(shard)?);
        let reader =
            TsmReader::open(&inner.disk, &shard.incoming_path(upload_id), BlockCache::new(0)).await?;
        let (schema, mut cursor) = (reader.schema().await?, reader.uncached_cursor());
        let is_selected = |bytes: &[u8]| {
            let version = bytes.try_into().map(u128::from_be_bytes);
            version.is_ok_and(|version| ((version >> 64) as u64, version as u64) >= version_min)
        };
        while let Some(series) = cursor.next().await? {
            let measurement = series_key::measurement(&series.key);
            for block in &series.blocks {
                let rows = reader.read_block(block, ColumnSelection::All).await?;
                for (id, column) in rows.columns.iter() {
                    let field = schema.fields.get(id.0 as usize);
                    if field.is_some_and(|field| is_version_column(&field.name))
                        && let ColumnData::String(versions) = &column.data
                    {
                        let selected = (0..rows.times.len())
                            .filter(|row| column.is_present(*row) && is_selected(versions.get(*row)));
                        visit(&measurement, &selected.map(|row| rows.times[row]).collect::<Vec<_>>());
                    }
                }
                inner.yield_budget.consume((rows.times.len() * rows.columns.len()) as u64).await;
            }
        }
        Ok(())
    }
}
