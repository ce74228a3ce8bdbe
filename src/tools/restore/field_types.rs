//! Keeps restored values from hiding the target's.
//!
//! A query reads only the preferred one of a field's types, even across shard groups. Restoring the floats of
//! a field that was dropped and now has strings would therefore hide the strings. A type that the restored
//! data has too is no conflict, because an interrupted run may have written it.

use std::collections::BTreeSet;
use std::path::Path;

use futures_lite::future::block_on;
use tidemark_cli::outln;
use tidemark_engine::compact::file::file_name;
use tidemark_engine::compact::offline::RowReader;
use tidemark_engine::disk::blocking::BlockingDisk;
use tidemark_engine::index::fields::FieldDefinition;
use tidemark_engine::model::{FieldType, ShardRef, TimeRange};
use tidemark_engine::tsm::{BlockCache, TsmReader};
use tidemark_influxql::quote_ident;
use tidemark_meta::ClusterMeta;

use super::plan::Task;
use crate::Result;
use crate::common::admin_client::AdminClient;
use crate::common::field_types::{PREFERENCE, Types, live_types, preferred, print_fields};
use crate::common::shard_groups::RequiredRange;
use crate::common::temp_dir::TempDir;
use crate::repository::Repository;
use crate::repository::checkout::{Checkout, Verification};
use crate::repository::snapshot::StoredShard;

pub(super) fn conflict_error(restored: &FieldDefinition, live: FieldType) -> String {
    let [measurement, field] =
        [&restored.measurement, &restored.field].map(|it| quote_ident(&String::from_utf8_lossy(it)));
    format!(
        "field {field} of {measurement} is {} on the server, but queries would read it as {} after the \
         restore; restore a copy with -newdb or -newrp, or first run DROP FIELD {field} FROM {measurement}, \
         which deletes the field in every retention policy of the database",
        live.name(),
        restored.field_type.name()
    )
}

pub(super) struct TypeCheck<'a> {
    pub repository: &'a Repository,
    pub measurement: Option<&'a str>,
    pub temp_parent: &'a Path,
}

impl TypeCheck<'_> {
    /// Reports each policy in which `tasks` would change the type that queries read a field as, and returns
    /// the database and name of each. Changes nothing.
    pub(super) fn run(
        &self,
        tasks: &[Task<'_>],
        target: &AdminClient,
        meta: &ClusterMeta,
    ) -> Result<Vec<(String, String)>> {
        let mut refused = Vec::new();
        for tasks in tasks
            .chunk_by(|a, b| a.target.database == b.target.database && a.target.policy == b.target.policy)
        {
            let RequiredRange { database, policy, .. } = &tasks[0].target;
            if meta.retention_policy(database, policy).is_none() {
                continue;
            }
            match live_types(target, database, policy) {
                Ok(live) => {
                    let conflicts = self
                        .conflicts(tasks, live)
                        .map_err(|error| format!("{database}.{policy}: {error}"))?;
                    print_fields(&format!("MISSING: {database}.{policy}"), &conflicts);
                    if !conflicts.is_empty() {
                        refused.push((database.clone(), policy.clone()));
                    }
                }
                // The restore may be what repairs the target.
                Err(error) => outln!(
                    "note: failed to list the fields of {database}.{policy}, so their types are compared \
                     only within each shard group: {error}"
                ),
            }
        }
        Ok(refused)
    }

    /// Returns a message for each field whose `live` values the tasks of one policy would hide.
    fn conflicts(&self, tasks: &[Task<'_>], mut live: Types) -> Result<Vec<String>> {
        live.retain(|(name, _), types| {
            !types.contains(&PREFERENCE[0])
                && self.measurement.is_none_or(|it| it.as_bytes() == name.as_slice())
        });
        if live.is_empty() {
            return Ok(Vec::new());
        }
        // A file also lists fields that were dropped or are outside the time range, so only rows are proof.
        let mut listed = Types::new();
        self.read_shards(tasks, |disk, dir, stored, _| block_on(add_listed(disk, dir, stored, &mut listed)))?;
        let suspects = BTreeSet::from_iter(preferred(&listed, &live).into_iter().map(|it| it.measurement));
        if suspects.is_empty() {
            return Ok(Vec::new());
        }
        let mut restored = Types::new();
        self.read_shards(tasks, |disk, dir, _, time| {
            suspects.iter().try_for_each(|name| block_on(add_stored(disk, dir, name, time, &mut restored)))
        })?;
        let mut conflicts = Vec::new();
        for field in preferred(&restored, &live) {
            let key = (field.measurement.clone(), field.field.clone());
            match live[&key].difference(&restored[&key]).next() {
                Some(hidden) => conflicts.push(conflict_error(&field, *hidden)),
                None => print_several_types(&field),
            }
        }
        Ok(conflicts)
    }

    /// Calls `read` with each source shard, its directory and the time range to restore.
    fn read_shards(
        &self,
        tasks: &[Task<'_>],
        mut read: impl FnMut(&BlockingDisk, &str, &StoredShard, TimeRange) -> tidemark_engine::Result<()>,
    ) -> Result<()> {
        for part in tasks.iter().flat_map(|task| &task.parts) {
            for shard in &part.group.info.shards {
                let Ok(stored) = part.snapshot.shard(shard.id) else { continue };
                let checkout = Checkout::new(TempDir::new_in(self.temp_parent)?);
                let shard = ShardRef { group: part.group.info.id, shard: shard.id };
                let dir = checkout.add_shard(self.repository, (shard, stored), Verification::Skipped)?;
                if let Err(error) = read(&BlockingDisk::new(checkout.path()), &dir, stored, part.time) {
                    // A damaged shard hides nothing, because the restore reports it and leaves it out.
                    let verified = Checkout::new(TempDir::new_in(self.temp_parent)?);
                    if verified.add_shard(self.repository, (shard, stored), Verification::Required).is_ok() {
                        return Err(format!("failed to read the fields of shard {}: {error}", shard.shard));
                    }
                }
            }
        }
        Ok(())
    }
}

/// Prints that a field has several types after the restore, of which queries read `preferred`.
pub(super) fn print_several_types(preferred: &FieldDefinition) {
    let [measurement, field] =
        [&preferred.measurement, &preferred.field].map(|it| String::from_utf8_lossy(it));
    outln!(
        "note: field {field} of {measurement} has several types, and queries prefer {}; select another with \
         {field}::TYPE",
        preferred.field_type.name()
    );
}

/// Adds the types that the files of a shard list.
async fn add_listed(
    disk: &BlockingDisk,
    dir: &str,
    shard: &StoredShard,
    types: &mut Types,
) -> tidemark_engine::Result<()> {
    for file in &shard.manifest.files {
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
