//! Reads the statistics and the rows of listed blocks.

use super::{Block, BlockData, ColumnStats, Source, Sources};
use crate::disk::Disk;
use crate::error::Result;
use crate::model::{Column, Field, Rows, TimeRange, Value, versions};
use crate::tsm::{ColumnSelection, ColumnSummary, FileColumn, Statistics};

/// Approximate cost in nanoseconds of reading one column of a block. Each value adds one nanosecond.
const COLUMN_READ_NS: u64 = 60;

/// A read of more fields than this may yield between decoding the columns and naming them.
const UNINTERRUPTED_FIELDS_MAX: usize = 256;

impl<D: Disk> Sources<D> {
    /// Returns the statistics of a column of an unread block. Returns `None` if they are unavailable, and
    /// `Some(None)` if the block does not have the column.
    pub(crate) fn column_stats(&self, block: &Block, field: &[u8]) -> Option<Option<ColumnStats>> {
        let (BlockData::File { entries, at, .. }, Source::File { file, columns, scanned_ids }) =
            (&block.data, &self.sources[block.source as usize])
        else {
            return None;
        };
        let entry = &entries[*at as usize];
        let mut ids = columns.ids(field);
        let Some(first_id) = ids.next() else { return Some(None) };
        let selection =
            ColumnSelection::Fields(scanned_ids.get_or_init(|| columns.sorted_ids(&self.scanned_fields)));
        if !selection.contains(first_id) {
            return None;
        }
        let mut table = self.chunk_table.borrow_mut();
        // On corruption, the caller falls back to reading the block, which reports the error.
        let summaries = file.reader.selected_summaries(&mut table, entry, selection).ok()?;
        let (mut next_id, mut found) = (Some(first_id), None);
        while let Some(id) = next_id {
            let first = summaries.partition_point(|summary| summary.field < id);
            for summary in summaries[first..].iter().take_while(|summary| summary.field == id) {
                // If the field has several types in this block, the rows must be read.
                if found.replace(summary).is_some() {
                    return None;
                }
            }
            next_id = ids.next();
        }
        Some(found.map(ColumnStats::from_summary))
    }

    /// Returns the first or last value of a column of an unread file block, provided that every row has a
    /// value. Returns `None` if the statistics are insufficient, and `Some(None)` if the block does not have
    /// the column.
    pub(crate) fn edge_value(&self, block: &Block, field: &[u8], is_last: bool) -> Option<Option<Value>> {
        let Some(stats) = self.column_stats(block, field)? else { return Some(None) };
        if stats.count != block.rows {
            return None;
        }
        Some(Some(if is_last { stats.last } else { stats.first }?))
    }

    /// Returns the first or last row of a block whose rows were already copied from the cache.
    pub(crate) fn cached_edge_row(&self, block: &Block, is_last: bool) -> Option<Rows> {
        let BlockData::Cached(rows) = &block.data else { return None };
        let at = if is_last { rows.len().checked_sub(1)? } else { 0 };
        Some(rows.slice(at, at + 1))
    }

    /// Returns the first or last row of a block without reading it, or `None` if that is not possible.
    pub(crate) fn edge_row(&self, block: &Block, field_names: &[Vec<u8>], is_last: bool) -> Option<Rows> {
        if let Some(row) = self.cached_edge_row(block, is_last) {
            return Some(row);
        }
        let time = if is_last { block.time_max } else { block.time_min };
        let mut rows = Rows { times: vec![time], fields: Vec::new(), columns: Vec::new() };
        for name in field_names {
            let Some(value) = self.edge_value(block, name, is_last)? else { continue };
            rows.fields.push(Field { name: name.clone(), field_type: value.field_type() });
            rows.columns.push(Column::from_value(&value));
        }
        (!rows.fields.is_empty()).then_some(rows)
    }

    /// Returns the minimum and maximum of a block's column as floats, for pruning. Returns `None` if they are
    /// unknown or inexact, as for integers beyond 2^53.
    pub(crate) fn bounds(&self, block: &Block, field: &[u8]) -> Option<(f64, f64)> {
        let stats = self.column_stats(block, field)??;
        let exact = |value: Value| match value {
            Value::Float(value) => Some(value),
            Value::Integer(value) if value.unsigned_abs() < 1 << 53 => Some(value as f64),
            Value::Unsigned(value) if value < 1 << 53 => Some(value as f64),
            _ => None,
        };
        Some((exact(stats.min?)?, exact(stats.max?)?))
    }

    /// Reads the given fields of a block.
    pub(crate) async fn read(&self, block: &Block, field_names: &[Vec<u8>]) -> Result<Rows> {
        let rows = match self.read_from_memory(block, field_names)? {
            Some(rows) => rows,
            None => Box::pin(self.read_block(block, field_names)).await?,
        };
        let _charge = self.charge.for_working_copies(rows.bytes() as u64)?;
        self.yield_budget
            .consume((COLUMN_READ_NS + rows.len() as u64) * (rows.columns.len() as u64 + 1))
            .await;
        Ok(rows)
    }

    /// Reads a block that will be merged with others. Unlike [`read`](Self::read), this includes the row
    /// versions if any source has them.
    pub(crate) async fn read_to_merge(&self, block: &Block, field_names: &[Vec<u8>]) -> Result<Rows> {
        if !self.has_versions {
            return self.read(block, field_names).await;
        }
        let mut rows =
            self.read(block, &[field_names, &versions::column_names_for(field_names)].concat()).await?;
        if let Source::File { file, .. } = &self.sources[block.source as usize] {
            rows.set_version_floor(file.pinned.as_ref().map_or((0, 0), |shard_file| shard_file.entry.floor));
        }
        Ok(rows)
    }

    /// Reads the scanned fields of a file block, if that needs neither I/O nor a yield.
    fn read_from_memory(&self, block: &Block, field_names: &[Vec<u8>]) -> Result<Option<Rows>> {
        let (BlockData::File { entries, at, .. }, Source::File { file, columns: listed, scanned_ids }) =
            (&block.data, &self.sources[block.source as usize])
        else {
            return Ok(None);
        };
        if field_names.len() > UNINTERRUPTED_FIELDS_MAX || field_names != self.scanned_fields {
            return Ok(None);
        }
        let ids = scanned_ids.get_or_init(|| listed.sorted_ids(field_names));
        let (mut fields, mut columns) = (Vec::with_capacity(ids.len()), Vec::with_capacity(ids.len()));
        let add = |id, column: Column| {
            let Some(FileColumn { name, .. }) = listed.column(id) else { return };
            fields.push(Field { name: name.clone(), field_type: column.field_type() });
            columns.push(column);
        };
        let (table, entry) = (&mut self.chunk_table.borrow_mut(), &entries[*at as usize]);
        let times = file.reader.read_from_memory(table, entry, ColumnSelection::Fields(ids), add)?;
        Ok(times.map(|times| Rows { times, fields, columns }))
    }

    async fn read_block(&self, block: &Block, field_names: &[Vec<u8>]) -> Result<Rows> {
        match (&block.data, &self.sources[block.source as usize]) {
            (BlockData::Cached(rows), _) => Ok(Rows::clone(rows)),
            (BlockData::CachedLazy { position }, Source::Cache(cache)) => {
                let time = TimeRange::new(block.time_min, block.time_max.saturating_add(1));
                let selection = self.cache_selection(time, field_names);
                let rows = cache.read(*position, selection, &self.yield_budget).await.unwrap_or_default();
                self.yield_budget.consume(500 + 20 * (rows.len() * (rows.fields.len() + 1)) as u64).await;
                Ok(rows)
            }
            (BlockData::File { entries, at, end, .. }, Source::File { file, columns, .. }) => {
                let ids = columns.sorted_ids(field_names);
                let blocks = &entries[*at as usize..*end as usize];
                let block_rows =
                    file.reader.read_with_prefetch(blocks, ColumnSelection::Fields(&ids)).await?;
                self.yield_budget.consume(COLUMN_READ_NS * block_rows.columns.len() as u64).await;
                let mut rows = Rows { times: block_rows.times, fields: Vec::new(), columns: Vec::new() };
                for (field_id, column) in block_rows.columns {
                    let Some(FileColumn { name, .. }) = columns.column(field_id) else { continue };
                    rows.fields.push(Field { name: name.clone(), field_type: column.field_type() });
                    rows.columns.push(column);
                }
                Ok(rows)
            }
            (BlockData::File { .. }, Source::Cache(_))
            | (BlockData::CachedLazy { .. }, Source::File { .. }) => Ok(Rows::default()),
        }
    }
}

impl ColumnStats {
    fn from_summary(summary: &ColumnSummary) -> Self {
        let mut stats = Self {
            field_type: summary.field_type,
            count: summary.count as usize,
            min: None,
            max: None,
            sum: None,
            first: None,
            last: None,
        };
        macro_rules! fill {
            ($extent:expr, $value:expr) => {{
                stats.min = Some($value($extent.min));
                stats.max = Some($value($extent.max));
                stats.sum = Some($value($extent.sum));
                stats.first = Some($value($extent.first));
                stats.last = Some($value($extent.last));
            }};
        }
        match &summary.statistics {
            Some(Statistics::Float(extent)) => fill!(extent, Value::Float),
            Some(Statistics::Integer(extent)) => fill!(extent, Value::Integer),
            Some(Statistics::Unsigned(extent)) => fill!(extent, Value::Unsigned),
            Some(Statistics::Boolean(extent)) => {
                fill!(extent, Value::Boolean);
                stats.sum = None;
            }
            None => {}
        }
        stats
    }
}
