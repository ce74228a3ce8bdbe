//! Keeps restored values from hiding the target's.
//!
//! A query reads only the preferred one of a field's types, even across shard groups. Restoring the floats of
//! a field that was dropped and now has strings would therefore hide the strings. A type that the restored
//! data has too is no conflict, because an interrupted run may have written it.

use std::collections::{BTreeMap, BTreeSet};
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
use crate::common::shard_groups::RequiredRange;
use crate::common::temp_dir::TempDir;
use crate::repository::Repository;
use crate::repository::checkout::{Checkout, Verification};
use crate::repository::snapshot::StoredShard;

/// The types in the order in which a query prefers them.
const PREFERENCE: [FieldType; 5] =
    [FieldType::Float, FieldType::Integer, FieldType::Unsigned, FieldType::String, FieldType::Boolean];

/// The types of each measurement and field.
type Types = BTreeMap<(Vec<u8>, Vec<u8>), BTreeSet<FieldType>>;

/// Returns whether a query of a field with both types reads it as `restored`.
pub(super) fn hides(restored: FieldType, live: FieldType) -> bool {
    PREFERENCE.iter().take_while(|it| **it != live).any(|it| *it == restored)
}

pub(super) fn conflict_error(restored: &FieldDefinition, live: FieldType) -> String {
    let [measurement, field] =
        [&restored.measurement, &restored.field].map(|it| quote_ident(&String::from_utf8_lossy(it)));
    format!(
        "field {field} of {measurement} is {} on the server, but queries would read it as {} after the \
         restore; restore a copy with -database and -newdb, or first delete the server's values with \
         DROP FIELD {field} FROM {measurement}",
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
    /// Fails if `tasks` would change the type that queries read a field of the target as. Changes nothing.
    pub(super) fn run(&self, tasks: &[Task<'_>], target: &AdminClient, meta: &ClusterMeta) -> Result<()> {
        for tasks in tasks
            .chunk_by(|a, b| a.target.database == b.target.database && a.target.policy == b.target.policy)
        {
            let RequiredRange { database, policy, .. } = &tasks[0].target;
            if meta.retention_policy(database, policy).is_none() {
                continue;
            }
            match live_types(target, database, policy) {
                Ok(live) => {
                    self.check_policy(tasks, live).map_err(|error| format!("{database}.{policy}: {error}"))?
                }
                // The restore may be what repairs the target.
                Err(error) => outln!(
                    "note: failed to list the fields of {database}.{policy}, so their types are compared \
                     only within each shard group: {error}"
                ),
            }
        }
        Ok(())
    }

    fn check_policy(&self, tasks: &[Task<'_>], mut live: Types) -> Result<()> {
        live.retain(|(name, _), types| {
            !types.contains(&PREFERENCE[0])
                && self.measurement.is_none_or(|it| it.as_bytes() == name.as_slice())
        });
        if live.is_empty() {
            return Ok(());
        }
        // A file also lists fields that were dropped or are outside the time range, so only rows are proof.
        let mut listed = Types::new();
        self.read_shards(tasks, |disk, dir, stored, _| block_on(add_listed(disk, dir, stored, &mut listed)))?;
        let suspects = BTreeSet::from_iter(preferred(&listed, &live).into_iter().map(|it| it.measurement));
        if suspects.is_empty() {
            return Ok(());
        }
        let mut restored = Types::new();
        self.read_shards(tasks, |disk, dir, _, time| {
            suspects.iter().try_for_each(|name| block_on(add_stored(disk, dir, name, time, &mut restored)))
        })?;
        for field in preferred(&restored, &live) {
            let key = (field.measurement.clone(), field.field.clone());
            if let Some(hidden) = live[&key].difference(&restored[&key]).next() {
                return Err(conflict_error(&field, *hidden));
            }
            print_several_types(&field);
        }
        Ok(())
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

/// Returns the `restored` fields with a type that queries prefer to all of their `live` types.
fn preferred(restored: &Types, live: &Types) -> Vec<FieldDefinition> {
    let fields = restored.iter().filter_map(|(key, types)| {
        let field_type = PREFERENCE.into_iter().find(|it| types.contains(it))?;
        let is_preferred = live.get(key)?.iter().all(|it| hides(field_type, *it));
        is_preferred.then(|| FieldDefinition { measurement: key.0.clone(), field: key.1.clone(), field_type })
    });
    fields.collect()
}

fn live_types(target: &AdminClient, database: &str, policy: &str) -> Result<Types> {
    let (database, policy, mut types) = (quote_ident(database), quote_ident(policy), Types::new());
    let response = target.select(&format!("SHOW FIELD KEYS ON {database} FROM {database}.{policy}./.*/"))?;
    for series in response.results.iter().flat_map(|result| &result.series) {
        for row in &series.values {
            let text = |at: usize| row.get(at).and_then(|it| it.as_str());
            let field_type = PREFERENCE.into_iter().find(|it| text(1) == Some(it.name()));
            let (field, field_type) = text(0).zip(field_type).ok_or("invalid response from the server")?;
            types
                .entry((series.name.as_bytes().to_vec(), field.as_bytes().to_vec()))
                .or_default()
                .insert(field_type);
        }
    }
    Ok(types)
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
