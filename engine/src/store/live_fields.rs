//! Finds the fields of an incoming file that keep a value once the file's tombstones apply.
//!
//! Exactly those need a registered type. A delete may have freed the type of any other field, and registering
//! it again would reject writes because of values that no query returns.

use std::collections::BTreeMap;
use std::rc::Rc;

use super::repair::deletes;
use super::{ImportPosition, Store, Transfer};
use crate::compact::tombstone::{Mask, Predicate, Tombstone, masks};
use crate::data::versions::is_version_column;
use crate::data::{Field, Rows, ShardRef};
use crate::disk::Disk;
use crate::error::Result;
use crate::index::fields::FieldDefinition;
use crate::shard::Shard;
use crate::tsm::{BlockCache, BlockEntry, ColumnSelection, FieldId, Schema, TsmReader};

/// A file is scanned again if a delete arrived meanwhile. The limit keeps deletes from starving a repair.
const SCANS_MAX: usize = 3;

/// Where an incoming file comes from, which determines the tombstones that will mask it.
#[derive(Debug, Clone, Copy)]
pub enum FileOrigin<'a> {
    Repair(&'a Transfer),
    /// An import that comes after all of this replica's deletes.
    NewImport,
    /// The ID and the position of an import that another owner has installed.
    OrderedImport(u64, &'a ImportPosition),
}

impl<'a> FileOrigin<'a> {
    pub fn import(id: u64, position: Option<&'a ImportPosition>) -> Self {
        position.map_or(Self::NewImport, |position| Self::OrderedImport(id, position))
    }
}

impl<D: Disk> Store<D> {
    /// Verifies an entire incoming file, and returns the fields to which installing it would add values.
    pub async fn verify_live_fields(
        &self,
        shard: ShardRef,
        upload_id: u64,
        origin: FileOrigin<'_>,
    ) -> Result<Vec<FieldDefinition>> {
        let (all, shard) = (self.check_incoming(shard, upload_id).await?, self.writable_shard(shard)?);
        let (mut live, mut applied) = (all, Vec::new());
        for _ in 0..SCANS_MAX {
            let predicates = self.future_tombstones(&shard, upload_id, origin).await?;
            if predicates == applied {
                break;
            }
            live = self.unmasked_fields(&shard, upload_id, &predicates).await?;
            applied = predicates;
        }
        // A replica skips an import that it has, and may have dropped the tombstones that applied to it.
        if matches!(origin, FileOrigin::OrderedImport(id, _) if shard.replica_state().imports.contains(id)) {
            live.clear();
        }
        Ok(live)
    }

    async fn unmasked_fields(
        &self,
        shard: &Shard<D>,
        upload_id: u64,
        predicates: &[Predicate],
    ) -> Result<Vec<FieldDefinition>> {
        let tombstones = predicates.iter().map(|it| Tombstone::new(it.clone(), vec![upload_id]).map(Rc::new));
        let tombstones = tombstones.collect::<Result<Vec<_>>>()?;
        let path = shard.incoming_path(upload_id);
        let reader = TsmReader::open(&self.0.disk, &path, BlockCache::new(0)).await?;
        let (schema, mut cursor) = (reader.schema().await?, reader.uncached_cursor());
        let ids = (0..).zip(&schema.fields).filter(|(_, field)| !is_version_column(&field.name));
        let mut unseen: BTreeMap<_, _> =
            ids.map(|(id, _)| FieldId(id)).zip(schema.field_definitions()).collect();
        let mut live = Vec::new();
        while !unseen.is_empty()
            && let Some(series) = cursor.next().await?
        {
            let masks = masks(&tombstones, upload_id, &series.key).map(|mask| mask.for_file(reader.meta()));
            let masks = Vec::from_iter(masks);
            for block in &series.blocks {
                let remaining = remaining_fields(&reader, &schema, block, &masks).await?;
                live.extend(remaining.iter().filter_map(|id| unseen.remove(id)));
                self.0.yield_budget.consume_at_least(1_000 + 20 * u64::from(block.rows)).await;
            }
        }
        Ok(live)
    }

    /// Returns the tombstones that would mask an incoming file if it were installed now.
    async fn future_tombstones(
        &self,
        shard: &Shard<D>,
        upload_id: u64,
        origin: FileOrigin<'_>,
    ) -> Result<Vec<Predicate>> {
        self.wait_for_wal_replay().await?;
        let file_set = shard.file_set(&self.0.disk, &self.0.block_cache).await?;
        let state = shard.replica_state();
        let local = deletes(&file_set.manifest, &state.coverage).cloned();
        Ok(match origin {
            FileOrigin::NewImport => Vec::new(),
            FileOrigin::OrderedImport(_, position) => {
                let mut position = position.clone();
                position.adapt_to(&state);
                local.filter(|it| it.before.is_some_and(|version| position.precedes(version))).collect()
            }
            FileOrigin::Repair(Transfer { manifest: source, .. }) => {
                let is_unknown_to_source = |delete: &Predicate| {
                    delete.span().zip(source.coverage.as_ref()).is_some_and(|(span, saved)| {
                        span.start >= source.watermark.timestamp && !saved.coverage.contains(&span)
                    })
                };
                let listed = source.tombstones.iter().filter(|(_, files)| files.contains(&upload_id));
                listed.map(|(it, _)| it.clone()).chain(local.filter(is_unknown_to_source)).collect()
            }
        })
    }
}

/// Returns the fields of a block that have a value outside `masks`. Reads only a partly masked block.
async fn remaining_fields<D: Disk>(
    reader: &TsmReader<D>,
    schema: &Schema,
    block: &BlockEntry,
    masks: &[Mask],
) -> Result<Vec<FieldId>> {
    let (first, last) = (block.min_time, block.max_time);
    if masks.iter().all(|mask| mask.time.end <= first || last < mask.time.start) {
        return Ok(reader.summaries(block)?.iter().map(|summary| summary.field).collect());
    }
    if masks.iter().any(|it| it.covers_rows(first, last)) {
        return Ok(Vec::new());
    }
    let stored = reader.read_block(block, ColumnSelection::All).await?;
    let (mut rows, mut ids) = (Rows { times: stored.times, ..Rows::default() }, BTreeMap::new());
    for (id, column) in stored.columns {
        let Some(entry) = schema.fields.get(id.0 as usize) else { continue };
        let field = Field { name: entry.name.clone(), field_type: column.field_type() };
        ids.insert(field.clone(), id);
        rows.fields.push(field);
        rows.columns.push(column);
    }
    masks.iter().for_each(|mask| mask.apply(&mut rows));
    let remaining = rows.fields.iter().zip(&rows.columns).filter(|(_, column)| column.has_values());
    Ok(remaining.filter_map(|(field, _)| ids.get(field).copied()).collect())
}
