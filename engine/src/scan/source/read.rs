//! Reads the rows of listed blocks.

use std::borrow::Cow;
use std::ops::Range;
use std::rc::Rc;

use hashbrown::HashMap;
use tidemark_model::{FieldType, TimeRange};

use super::{Block, BlockData, LimitHint, Source, Sources, UnreadBlock};
use crate::data::{Column, Field, Rows, Version, versions};
use crate::disk::Disk;
use crate::error::Result;
use crate::tsm::{ColumnSelection, FileColumn};

/// Approximate cost in nanoseconds of reading one column of a block. Each value adds one nanosecond.
const COLUMN_READ_NS: u64 = 60;

/// A read of more fields than this may yield between decoding the columns and naming them.
const UNINTERRUPTED_FIELDS_MAX: usize = 256;

/// Rows of one series with their stored types. A scan reuses the buffers from block to block.
#[derive(Default)]
pub(crate) struct StoredRows {
    pub times: Vec<i64>,
    /// By position. A field that the rows do not have is empty.
    pub columns: Vec<Column>,
    /// Takes the place of `columns` if a field has several types.
    pub mixed: Option<Rows>,
    by_name: HashMap<Vec<u8>, usize>,
    /// The position that each column of the previous [`Rows`] had.
    recent: Vec<usize>,
}

impl StoredRows {
    #[inline]
    pub(crate) fn bytes(&self) -> usize {
        let columns = self.mixed.as_ref().map_or(&self.columns, |rows| &rows.columns);
        8 * self.times.len() + columns.iter().map(Column::bytes).sum::<usize>()
    }

    /// Copies a range of `rows`. `names` are the scanned fields.
    pub(crate) fn copy_from(&mut self, rows: &Rows, range: Range<usize>, names: &[Vec<u8>]) {
        self.times.clear();
        self.times.extend_from_slice(&rows.times[range.clone()]);
        if rows.has_mixed_types() {
            self.mixed = Some(rows.slice(range.start, range.end));
            return;
        }
        self.replace_columns(&rows.fields, names, |at, column| {
            column.reset(rows.columns[at].field_type());
            column.append_range(&rows.columns[at], range.clone());
            column.drop_full_bitmap();
        });
    }

    /// Calls `fill` with the index and the destination of each of `fields` that is scanned.
    fn replace_columns(
        &mut self,
        fields: &[Field],
        names: &[Vec<u8>],
        mut fill: impl FnMut(usize, &mut Column),
    ) {
        self.columns.iter_mut().for_each(Column::clear);
        self.recent.resize(fields.len(), 0);
        for (at, (field, position)) in fields.iter().zip(&mut self.recent).enumerate() {
            if names.get(*position) != Some(&field.name) {
                if self.by_name.is_empty() {
                    self.by_name.extend(names.iter().cloned().zip(0..));
                }
                let Some(found) = self.by_name.get(&field.name) else { continue };
                *position = *found;
            }
            fill(at, &mut self.columns[*position]);
        }
    }
}

impl<D: Disk> Sources<D> {
    /// Moves the next rows of a block to `out`, in ascending order. There may be none. Only the columns at
    /// the positions in `fields` are valid afterward. Returns false if the block must be
    /// [loaded](Self::load).
    pub(crate) fn try_read(
        &self,
        unread: &mut UnreadBlock,
        fields: &[usize],
        limit: LimitHint,
        out: &mut StoredRows,
    ) -> Result<bool> {
        let (names, time) = (&self.scanned_fields, unread.time);
        out.mixed = None;
        if out.columns.len() != names.len() {
            out.columns.resize(names.len(), Column::empty(FieldType::Float));
        }
        if let Some(rows) = unread.loaded.as_mut().and_then(Rc::get_mut)
            && limit.narrow(time.rows_of(&rows.times)).len() == rows.len()
            && !rows.has_mixed_types()
        {
            std::mem::swap(&mut out.times, &mut rows.times);
            out.replace_columns(&rows.fields, names, |at, column| {
                std::mem::swap(column, &mut rows.columns[at])
            });
            unread.loaded = None;
            unread.finish();
            return Ok(true);
        }
        if let (Some(rows), _) | (None, BlockData::Cached(rows)) = (&unread.loaded, &unread.block.data) {
            out.copy_from(rows, limit.narrow(time.rows_of(&rows.times)), names);
        } else if !self.read_from_memory(&unread.block, time, fields, limit, out)? {
            return Ok(false);
        }
        self.yield_budget.record((COLUMN_READ_NS + unread.block.rows as u64 / 2) * (fields.len() as u64 + 1));
        match out.times.len() {
            count if count == limit.rows => {
                unread.time = limit.after(time, out.times[0], out.times[count - 1])
            }
            _ => unread.finish(),
        }
        Ok(true)
    }

    /// Reads the fields at these positions, so that [`try_read`](Self::try_read) succeeds for them.
    pub(crate) async fn load(&self, unread: &mut UnreadBlock, fields: &[usize]) -> Result<()> {
        let names = match fields.len() == self.scanned_fields.len() {
            true => Cow::Borrowed(&self.scanned_fields),
            false => Cow::Owned(fields.iter().map(|at| self.scanned_fields[*at].clone()).collect()),
        };
        unread.loaded = Some(Rc::new(self.read(&unread.block, &names).await?));
        Ok(())
    }

    /// Reads the given fields of a block.
    pub(crate) async fn read(&self, block: &Block, field_names: &[Vec<u8>]) -> Result<Rows> {
        self.account_for(Box::pin(self.read_block(block, field_names)).await?).await
    }

    async fn account_for(&self, rows: Rows) -> Result<Rows> {
        let _charge = self.charge.for_working_copies(rows.bytes() as u64)?;
        self.yield_budget
            .consume((COLUMN_READ_NS + rows.len() as u64) * (rows.columns.len() as u64 + 1))
            .await;
        Ok(rows)
    }

    /// Reads a block that will be merged with others. Unlike [`read`](Self::read), this includes the row
    /// versions if any source has them.
    pub(crate) async fn read_to_merge(&self, block: &Block) -> Result<Rows> {
        let field_names = self.scanned_fields.as_slice();
        if !self.has_versions {
            return match self.read_named_from_memory(block)? {
                Some(rows) => self.account_for(rows).await,
                None => self.read(block, field_names).await,
            };
        }
        let mut rows =
            self.read(block, &[field_names, &versions::column_names_for(field_names)].concat()).await?;
        if let Source::File { file, .. } = &self.sources[block.source as usize] {
            rows.set_version_floor(
                file.pinned.as_ref().map_or(Version::default(), |shard_file| shard_file.entry.floor),
            );
        }
        Ok(rows)
    }

    fn read_named_from_memory(&self, block: &Block) -> Result<Option<Rows>> {
        let names = &self.scanned_fields;
        let mut out = StoredRows {
            columns: vec![Column::empty(FieldType::Float); names.len()],
            ..StoredRows::default()
        };
        if !self.read_from_memory(
            block,
            TimeRange::ALL,
            &Vec::from_iter(0..names.len()),
            LimitHint::NONE,
            &mut out,
        )? {
            return Ok(None);
        }
        let present = names.iter().zip(&out.columns).filter(|(_, column)| !column.is_empty());
        let fields =
            present.map(|(name, it)| Field { name: name.clone(), field_type: it.field_type() }).collect();
        out.columns.retain(|column| !column.is_empty());
        Ok(Some(Rows { times: out.times, fields, columns: out.columns }))
    }

    /// Reads from a file block, if that needs neither I/O nor a yield.
    #[inline]
    fn read_from_memory(
        &self,
        block: &Block,
        time: TimeRange,
        fields: &[usize],
        limit: LimitHint,
        out: &mut StoredRows,
    ) -> Result<bool> {
        let Some((reader, mut known)) = self.file_block(block) else { return Ok(false) };
        let edge = if limit.descending { block.time_max } else { block.time_min };
        if limit.rows == 1
            && time.contains(edge)
            && known.read_edge(fields, limit.descending, &mut out.columns)
        {
            out.times.clear();
            out.times.push(edge);
            return Ok(true);
        }
        let (narrow, out) = (|rows| limit.narrow(rows), (&mut out.times, out.columns.as_mut_slice()));
        Ok(fields.len() <= UNINTERRUPTED_FIELDS_MAX
            && reader.read_from_memory(&mut known.table, known.entry, fields, time, narrow, out)?)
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
            (BlockData::Merged, _)
            | (BlockData::File { .. }, Source::Cache(_))
            | (BlockData::CachedLazy { .. }, Source::File { .. }) => Ok(Rows::default()),
        }
    }
}
