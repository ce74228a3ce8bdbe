//! Determines which series and fields still have values in files with tombstones or markers.
//!
//! The result must be exact. Once a measurement's last series is deleted, its fields can be written again
//! with other types. If a field is listed with several types, queries read it as the type with the highest
//! precedence. For example, still listing a deleted float field would hide the values of a new string field
//! with the same name. A block is therefore read whenever its time bounds do not show whether any row
//! remains.

use std::collections::BTreeSet;

use tidemark_model::{FieldType, MARKER_FIELD, TimeRange};

use super::{Block, BlockData, LIST_BLOCK_NS, MatchedSeries, Source, Sources};
use crate::compact::tombstone::Mask;
use crate::data::{Rows, versions};
use crate::disk::Disk;
use crate::error::Result;
use crate::tsm::{FileColumn, FileMeasurement};

/// The part of a block that remains after applying tombstones.
enum BlockRemainder {
    Nothing,
    /// At least the first or last row remains. The block was not read.
    Edge,
    /// The block was read, and these rows remain.
    Rows(Rows),
    /// Only whole columns are deleted, and these remain. The block was not read.
    Fields(Vec<(Vec<u8>, FieldType)>),
}

impl<D: Disk> Sources<D> {
    /// Returns whether the series has a row that is not deleted.
    pub(crate) async fn has_live_rows(&self, series: &MatchedSeries) -> Result<bool> {
        for location in &series.locations {
            let Source::File { file, .. } = &self.sources[location.occurrence.source as usize] else {
                return Ok(true);
            };
            if file.tombstones_for_series(location.occurrence.position, &series.key).is_empty() {
                return Ok(true);
            }
            let listing = self.list_blocks(location, &series.key, &[], TimeRange::ALL, None).await?;
            for block in &listing.blocks {
                if !matches!(self.remaining(block, &listing.tombstones).await?, BlockRemainder::Nothing) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Returns whether the series has a row that is neither deleted nor only a marker.
    pub(crate) async fn has_live_values(&self, series: &MatchedSeries) -> Result<bool> {
        for location in &series.locations {
            let (file, columns) = match &self.sources[location.occurrence.source as usize] {
                Source::File { file, columns, .. } => (file, columns),
                Source::Cache(cache) if cache.has_values(location.occurrence.position) => return Ok(true),
                Source::Cache(_) => continue,
            };
            let is_value = |name: &[u8]| name != MARKER_FIELD && !versions::is_version_column(name);
            let listing = self.list_blocks(location, &series.key, &[], TimeRange::ALL, None).await?;
            let masks = &listing.tombstones;
            for block in &listing.blocks {
                let BlockData::File { entries, at, .. } = &block.data else { continue };
                self.yield_budget.consume(LIST_BLOCK_NS).await;
                let (mut has_values, mut has_markers) = (false, false);
                for summary in file.reader.summaries(&entries[*at as usize])? {
                    if let Some(column) = columns.column(summary.field).filter(|_| summary.count > 0) {
                        has_values |= is_value(&column.name);
                        has_markers |= column.name == MARKER_FIELD;
                    }
                }
                if !has_values || masks.iter().any(|mask| mask.covers_rows(block.time_min, block.time_max)) {
                    continue;
                }
                let remains = if masks.iter().all(|mask| !mask.time.overlaps(&block_range(block))) {
                    true
                } else if has_markers {
                    // A first or last row that remains may be a marker.
                    let rows = self.read_remaining(block, columns, masks).await?;
                    let mut columns = rows.fields.iter().zip(&rows.columns);
                    columns.any(|(field, column)| is_value(&field.name) && column.has_values())
                } else {
                    !matches!(self.remaining(block, masks).await?, BlockRemainder::Nothing)
                };
                if remains {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Adds the fields that a series still has in files with tombstones. If a block's first or last row
    /// remains, all of its fields are added.
    pub(crate) async fn add_remaining_fields(
        &self,
        series: &MatchedSeries,
        fields: &mut BTreeSet<(Vec<u8>, FieldType)>,
    ) -> Result<()> {
        let mut add = |name: &Vec<u8>, field_type| {
            if !versions::is_version_column(name) {
                fields.insert((name.clone(), field_type));
            }
        };
        for location in &series.locations {
            let Source::File { file, columns, .. } = &self.sources[location.occurrence.source as usize]
            else {
                continue;
            };
            if file.tombstones.is_none() {
                continue;
            }
            let listing = self.list_blocks(location, &series.key, &[], TimeRange::ALL, None).await?;
            for block in &listing.blocks {
                let BlockData::File { entries, at, .. } = &block.data else { continue };
                match self.remaining(block, &listing.tombstones).await? {
                    BlockRemainder::Nothing => {}
                    BlockRemainder::Edge => {
                        for summary in file.reader.summaries(&entries[*at as usize])? {
                            if let Some(FileColumn { name, .. }) = columns.column(summary.field) {
                                add(name, summary.field_type);
                            }
                        }
                    }
                    BlockRemainder::Fields(fields) => {
                        fields.iter().for_each(|(name, field_type)| add(name, *field_type))
                    }
                    BlockRemainder::Rows(rows) => {
                        for (field, column) in rows.fields.iter().zip(&rows.columns) {
                            if column.has_values() {
                                add(&field.name, field.field_type);
                            }
                        }
                    }
                }
            }
        }
        Ok(())
    }

    /// Applies the tombstones in `masks` to a block. Reads the block only if its time bounds are not enough.
    async fn remaining(&self, block: &Block, masks: &[Mask]) -> Result<BlockRemainder> {
        let edges = [block.time_min, block.time_max];
        if edges.iter().any(|edge| masks.iter().all(|mask| !mask.time.contains(*edge))) {
            return Ok(BlockRemainder::Edge);
        }
        if masks.iter().any(|mask| mask.covers_rows(block.time_min, block.time_max)) {
            return Ok(BlockRemainder::Nothing);
        }
        let Source::File { file, columns, .. } = &self.sources[block.source as usize] else {
            return Ok(BlockRemainder::Edge);
        };
        if let Some(dropped) = masks.iter().map(Mask::covered_fields).collect::<Option<Vec<_>>>()
            && let BlockData::File { entries, at, .. } = &block.data
        {
            let mut remaining = Vec::new();
            for summary in file.reader.summaries(&entries[*at as usize])? {
                if let Some(FileColumn { name, .. }) = columns.column(summary.field)
                    && summary.count > 0
                    && !versions::is_version_column(name)
                    && !dropped.iter().any(|fields| fields.contains(name))
                {
                    remaining.push((name.clone(), summary.field_type));
                }
            }
            return Ok(if remaining.is_empty() {
                BlockRemainder::Nothing
            } else {
                BlockRemainder::Fields(remaining)
            });
        }
        let rows = self.read_remaining(block, columns, masks).await?;
        Ok(if rows.is_empty() { BlockRemainder::Nothing } else { BlockRemainder::Rows(rows) })
    }

    async fn read_remaining(&self, block: &Block, columns: &FileMeasurement, masks: &[Mask]) -> Result<Rows> {
        let names = Vec::from_iter(columns.columns.iter().map(|column| column.name.clone()));
        let mut rows = self.read(block, &names).await?;
        masks.iter().for_each(|mask| mask.apply(&mut rows));
        Ok(rows)
    }
}

fn block_range(block: &Block) -> TimeRange {
    TimeRange::new(block.time_min, block.time_max.saturating_add(1))
}
