//! Tells continuous queries which delivered rows may be new to a replica, and the versions of repaired rows.
//! The versions decide whether a query may recompute the rows' windows.

use tidemark_model::series_key;

use super::replication::Admission;
use super::{ShardWrite, Store};
use crate::data::column::ColumnData;
use crate::data::versions::is_version_column;
use crate::data::{ShardRef, Version};
use crate::disk::Disk;
use crate::error::Result;
use crate::tsm::{BlockCache, ColumnSelection, TsmReader};

impl<D: Disk> Store<D> {
    /// Returns false if the replica already has the batch or refuses it.
    pub fn would_store(&self, write: &ShardWrite) -> bool {
        self.admission(write) == Admission::Store
    }

    /// Reads an uploaded repair file, and calls `visit` with the measurement, timestamps and versions of the
    /// rows that have a value with a version of at least `version_min`.
    pub async fn visit_uploaded_rows(
        &self,
        shard: ShardRef,
        upload_id: u64,
        version_min: Version,
        mut visit: impl FnMut(&[u8], &[(i64, Version)]),
    ) -> Result<()> {
        let (inner, shard) = (&*self.0, self.writable_shard(shard)?);
        let reader =
            TsmReader::open(&inner.disk, &shard.incoming_path(upload_id), BlockCache::new(0)).await?;
        let (schema, mut cursor) = (reader.schema().await?, reader.uncached_cursor());
        let selected_version = |bytes: &[u8]| {
            let version = u128::from_be_bytes(bytes.try_into().ok()?);
            Some(Version::new((version >> 64) as u64, version as u64))
                .filter(|version| *version >= version_min)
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
                            .filter(|row| column.is_present(*row))
                            .filter_map(|row| Some((rows.times[row], selected_version(versions.get(row))?)));
                        visit(&measurement, &selected.collect::<Vec<_>>());
                    }
                }
                inner.yield_budget.consume((rows.times.len() * rows.columns.len()) as u64).await;
            }
        }
        Ok(())
    }
}
