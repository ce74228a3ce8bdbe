//! Keeps restored values from hiding the target's.
//!
//! A query reads only the preferred one of a field's types, even across shard groups. Restoring the floats of
//! a field that was dropped and now has strings would therefore hide the strings. A type that the restored
//! data has too is no conflict, because an interrupted run may have written it. A conflict leaves out
//! only the values of that field and type.

use std::collections::BTreeSet;
use std::path::Path;

use futures_lite::future::block_on;
use tidemark_engine::compact::file::file_name;
use tidemark_engine::compact::manifest::Manifest;
use tidemark_engine::compact::offline::RowReader;
use tidemark_engine::disk::Disk;
use tidemark_engine::disk::blocking::BlockingDisk;
use tidemark_engine::index::fields::FieldDefinition;
use tidemark_engine::tsm::{BlockCache, TsmReader};
use tidemark_meta::ClusterMeta;
use tidemark_model::{FieldType, TimeRange};

use super::tasks::Task;
use crate::common::admin_client::AdminClient;
use crate::common::field_types::{
    PREFERENCE, Types, hides, live_types, preferred, quoted_names, several_types,
};
use crate::common::plan::{Line, Plan};
use crate::common::temp_dir::TempDir;
use crate::repository::checkout::{Checkout, Verification};
use crate::repository::legacy::shard_dir;
use crate::select::{Selected, shard_refs};
use crate::{Error, Result, engine_error};

pub(super) fn conflict_error(restored: &FieldDefinition, live: FieldType) -> String {
    let [field, measurement] = quoted_names(restored);
    format!(
        "field {field} of {measurement} is {} on the server, so its {} values, which would hide those, are \
         left out; restore a copy with -newdb or -newrp, or first run DROP FIELD {field} FROM {measurement}, \
         which deletes the field in every retention policy of the database",
        live.name(),
        restored.field_type.name()
    )
}

pub(super) struct TypeCheck<'a> {
    pub selected: &'a Selected,
    pub temp_parent: &'a Path,
}

impl TypeCheck<'_> {
    /// Excludes from `tasks` the fields that they would make queries read as another type.
    pub(super) fn run(
        &self,
        tasks: &mut [Task<'_>],
        target: &AdminClient,
        meta: &ClusterMeta,
        plan: &mut Plan,
    ) -> Result<()> {
        for tasks in tasks.chunk_by_mut(|a, b| a.target.names() == b.target.names()) {
            let (database, policy) = tasks[0].target.names();
            if meta.retention_policy(database, policy).is_none() {
                continue;
            }
            match live_types(target, database, policy) {
                Ok(live) => {
                    let found = self.conflicts(tasks, live, plan);
                    let found = found.map_err(|error| error.context(format!("{database}.{policy}")))?;
                    tasks.iter_mut().for_each(|task| task.excluded.clone_from(&found));
                }
                // The restore may be what repairs the target.
                Err(error) => plan.push(
                    Line::Note,
                    format!(
                        "failed to list the fields of {database}.{policy}, so their types are compared only \
                         within each shard group: {error}"
                    ),
                ),
            }
        }
        Ok(())
    }

    /// Returns the fields and types with which the tasks of one policy would hide `live` values.
    fn conflicts(
        &self,
        tasks: &[Task<'_>],
        mut live: Types,
        plan: &mut Plan,
    ) -> Result<Vec<FieldDefinition>> {
        let measurement = self.selected.request.measurement.as_ref();
        live.retain(|(name, _), types| {
            !types.contains(&PREFERENCE[0]) && measurement.is_none_or(|it| it.as_bytes() == name.as_slice())
        });
        if live.is_empty() {
            return Ok(Vec::new());
        }
        // A file also lists fields that were dropped or are outside the time range, so only rows are proof.
        let mut listed = Types::new();
        self.read_shards(tasks, |disk, dir, _| block_on(add_listed(disk, dir, &mut listed)))?;
        let suspects = BTreeSet::from_iter(preferred(&listed, &live).into_iter().map(|it| it.measurement));
        if suspects.is_empty() {
            return Ok(Vec::new());
        }
        let mut restored = Types::new();
        self.read_shards(tasks, |disk, dir, time| {
            suspects.iter().try_for_each(|name| block_on(add_stored(disk, dir, name, time, &mut restored)))
        })?;
        let mut conflicts = Vec::new();
        for field in preferred(&restored, &live) {
            let key = (field.measurement.clone(), field.field.clone());
            let Some(hidden) = live[&key].difference(&restored[&key]).next() else {
                plan.push(Line::Note, several_types(&field));
                continue;
            };
            let (database, policy) = tasks[0].target.names();
            plan.push(Line::Missing, format!("{database}.{policy}: {}", conflict_error(&field, *hidden)));
            let types = restored[&key].iter().filter(|it| hides(**it, *hidden));
            conflicts.extend(types.map(|it| FieldDefinition { field_type: *it, ..field.clone() }));
        }
        Ok(conflicts)
    }

    /// Calls `read` with each source shard, its directory and the time range to restore.
    fn read_shards(
        &self,
        tasks: &[Task<'_>],
        mut read: impl FnMut(&BlockingDisk, &str, TimeRange) -> tidemark_engine::Result<()>,
    ) -> Result<()> {
        for part in tasks.iter().flat_map(|task| &task.parts) {
            for shard in shard_refs(part.group.info) {
                let mut attempt = |verification| {
                    let checkout = Checkout::new(TempDir::new_in(self.temp_parent)?);
                    let found = self.selected.read_shard(&checkout, (part.snapshot, shard), verification)?;
                    if found.files.is_none() {
                        return Ok(());
                    }
                    let result = read(&BlockingDisk::new(checkout.path()), &shard_dir(shard), part.time);
                    result.map_err(|error| {
                        engine_error(error)
                            .context(format!("failed to read the fields of shard {}", shard.shard))
                    })
                };
                // Verification leaves out the damaged files, as the restore does.
                attempt(Verification::Skipped).or_else(|_: Error| attempt(Verification::Required))?;
            }
        }
        Ok(())
    }
}

/// Adds the types that the files of a shard list.
pub(super) async fn add_listed(
    disk: &BlockingDisk,
    dir: &str,
    types: &mut Types,
) -> tidemark_engine::Result<()> {
    for file in Manifest::read(disk, dir, &disk.list(dir).await?).await?.files {
        let reader =
            TsmReader::open(disk, &format!("{dir}/{}", file_name(file.id)), BlockCache::new(0)).await?;
        let fields = reader.schema().await?.field_definitions();
        for FieldDefinition { measurement, field, field_type } in fields {
            types.entry((measurement, field)).or_default().insert(field_type);
        }
    }
    Ok(())
}

/// Adds the types of the values that a shard has for a measurement and a time range.
async fn add_stored(
    disk: &BlockingDisk,
    dir: &str,
    measurement: &[u8],
    time: TimeRange,
    types: &mut Types,
) -> tidemark_engine::Result<()> {
    let mut reader = RowReader::open(disk, dir, Some(measurement), time).await?;
    while let Some((_, rows)) = reader.next().await? {
        for (field, _) in rows.fields.iter().zip(&rows.columns).filter(|(_, column)| column.has_values()) {
            types.entry((measurement.to_vec(), field.name.to_vec())).or_default().insert(field.field_type);
        }
    }
    Ok(())
}
