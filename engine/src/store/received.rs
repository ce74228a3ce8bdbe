//! Distinguishes the rows that are new to a replica from those that it receives a second time, through
//! re-replication, a repeated hint or a repair. When in doubt, a row counts as new.
//!
//! A *version* is a write's hybrid logical clock timestamp and node ID. The store lists the versions of its
//! recent writes in memory, and rebuilds the list from the WAL at startup.

use std::collections::BTreeMap;

use super::state::received::{ENTRIES_MAX, ReceivedRows};
use super::{ShardWrite, Store};
use crate::disk::Disk;
use crate::error::Result;
use crate::model::column::ColumnData;
use crate::model::versions::is_version_column;
use crate::model::{ShardId, ShardRef, Version, series_key};
use crate::tsm::{BlockCache, ColumnSelection, TsmReader};

/// The number of rows of each version in a repair file.
#[derive(Default)]
pub struct RowsByVersion(BTreeMap<Version, u64>);

impl<D: Disk> Store<D> {
    /// Returns whether this replica has already stored `write`. Its rows may have been deleted since.
    pub async fn has_received(&self, write: &ShardWrite) -> Result<bool> {
        self.load_manifests_for(std::slice::from_ref(write)).await?;
        let delivery = ReceivedRows::of_batch(write.shard, write.batch.as_bytes());
        Ok(self.is_duplicate(write) || delivery.is_some_and(|batch| self.0.received.borrow().contains(batch)))
    }

    /// Reads an uploaded repair file, and calls `visit` with the measurement and timestamps of the rows that
    /// are new to this replica. After importing the file, pass the result to [`Store::record_repair`].
    pub async fn visit_new_rows(
        &self,
        shard: ShardRef,
        upload_id: u64,
        mut visit: impl FnMut(&[u8], &[i64]),
    ) -> Result<RowsByVersion> {
        // A replica may have stored only part of a batch, so row counts are compared as well as versions.
        let mut counts = BTreeMap::new();
        self.visit_uploaded_rows(shard, upload_id, |_, _, versions| {
            for version in versions {
                if counts.len() < ENTRIES_MAX || counts.contains_key(version) {
                    *counts.entry(*version).or_insert(0) += 1;
                }
            }
        })
        .await?;
        self.visit_uploaded_rows(shard, upload_id, |measurement, time, versions| {
            let is_received = |version: &Version| {
                let received_rows = self.0.received.borrow().rows(shard.shard, *version);
                counts.get(version).is_some_and(|rows| *rows <= received_rows)
            };
            if versions.is_empty() || !versions.iter().all(is_received) {
                visit(measurement, &[time]);
            }
        })
        .await?;
        Ok(RowsByVersion(counts))
    }

    /// Records that the rows of a repair file have been imported.
    pub fn record_repair(&self, shard: ShardId, imported: RowsByVersion) {
        for (version, rows) in imported.0 {
            self.0.received.borrow_mut().insert(ReceivedRows { shard, version, hash: None, rows });
        }
    }

    /// Calls `visit` for each row of an uploaded file, with its measurement, its timestamp and the distinct
    /// versions of its values. There are no versions if any value lacks one.
    async fn visit_uploaded_rows(
        &self,
        shard: ShardRef,
        upload_id: u64,
        mut visit: impl FnMut(&[u8], i64, &[Version]),
    ) -> Result<()> {
        let (inner, shard) = (&*self.0, self.writable_shard(shard)?);
        let reader =
            TsmReader::open(&inner.disk, &shard.incoming_path(upload_id), BlockCache::new(0)).await?;
        let (schema, mut cursor, mut versions) =
            (reader.schema().await?, reader.uncached_cursor(), Vec::new());
        while let Some(series) = cursor.next().await? {
            let measurement = series_key::measurement(&series.key);
            for block in &series.blocks {
                let rows = reader.read_block(block, ColumnSelection::All).await?;
                let version_columns: Vec<_> = (rows.columns.iter())
                    .filter(|(id, _)| {
                        schema.fields.get(id.0 as usize).is_some_and(|f| is_version_column(&f.name))
                    })
                    .collect();
                for (row, time) in rows.times.iter().enumerate() {
                    versions.clear();
                    for (_, column) in version_columns.iter().filter(|(_, column)| column.is_present(row)) {
                        let ColumnData::String(strings) = &column.data else { continue };
                        let Ok(version) = strings.get(row).try_into().map(u128::from_be_bytes) else {
                            versions.clear();
                            break;
                        };
                        versions.push(((version >> 64) as u64, version as u64));
                    }
                    versions.sort_unstable();
                    versions.dedup();
                    visit(&measurement, *time, &versions);
                }
                inner.yield_budget.consume((rows.times.len() * rows.columns.len()) as u64).await;
            }
        }
        Ok(())
    }
}
