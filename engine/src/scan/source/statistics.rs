//! What is known about the scanned fields of a block without reading it.

use std::cell::RefMut;

use tidemark_model::Value;

use super::{Block, BlockData, Source, Sources};
use crate::data::{Column, ColumnData, Field, Rows};
use crate::disk::Disk;
use crate::tsm::{BlockEntry, ChunkTable, FieldPositions, Statistics, TableColumn, TsmReader};

/// The chunk table of a file block in which each field has one type. Drop it before using the sources again.
pub(crate) struct BlockStatistics<'a> {
    pub(super) table: RefMut<'a, ChunkTable>,
    pub(super) entry: &'a BlockEntry,
}

impl BlockStatistics<'_> {
    /// Returns the column of the field at this position, if the block has it.
    #[inline]
    pub(crate) fn column(&self, field: usize) -> Option<&TableColumn> {
        self.table.columns[field].as_ref()
    }

    #[inline]
    pub(crate) fn of(&self, column: &TableColumn) -> Option<Statistics> {
        column.statistics(self.entry)
    }

    /// Returns the last or first value of a column, if every row has a value.
    #[inline]
    pub(crate) fn edge(&self, column: &TableColumn, is_last: bool) -> Option<Value> {
        Some(self.of(column).filter(|_| column.count == self.entry.rows as usize)?.edge(is_last))
    }

    /// Replaces the columns of `fields` with the last or first row. Returns false if that row is not known.
    pub(super) fn read_edge(&self, fields: &[usize], is_last: bool, columns: &mut [Column]) -> bool {
        for &at in fields {
            let out = &mut columns[at];
            let Some(column) = self.column(at) else {
                out.clear();
                continue;
            };
            out.reset(column.field_type());
            match (&mut out.data, self.edge(column, is_last)) {
                (_, None) => return false,
                (ColumnData::Float(values), Some(Value::Float(value))) => values.push(value),
                (ColumnData::Integer(values), Some(Value::Integer(value))) => values.push(value),
                (_, value) => out.push(value.as_ref()),
            }
        }
        true
    }

    /// Returns the minimum and maximum of a field as floats, for pruning. Returns `None` if they are unknown
    /// or inexact, as for integers beyond 2^53.
    pub(crate) fn bounds(&self, field: usize) -> Option<(f64, f64)> {
        let statistics = self.of(self.column(field)?)?;
        let exact = |is_max| match statistics.extreme(is_max) {
            Value::Float(value) => Some(value),
            Value::Integer(value) if value.unsigned_abs() < 1 << 53 => Some(value as f64),
            Value::Unsigned(value) if value < 1 << 53 => Some(value as f64),
            _ => None,
        };
        Some((exact(false)?, exact(true)?))
    }
}

impl<D: Disk> Sources<D> {
    /// Returns `None` if the block must be read. That also reports any corruption of its chunk table.
    #[inline]
    pub(crate) fn statistics<'a>(&'a self, block: &'a Block) -> Option<BlockStatistics<'a>> {
        Some(self.file_block(block)?.1)
    }

    #[inline]
    pub(super) fn file_block<'a>(
        &'a self,
        block: &'a Block,
    ) -> Option<(&'a TsmReader<D>, BlockStatistics<'a>)> {
        let (BlockData::File { entries, at, .. }, Source::File { file, columns, positions, .. }) =
            (&block.data, &self.sources[block.source as usize])
        else {
            return None;
        };
        let positions = positions.get_or_init(|| FieldPositions::new(columns, &self.scanned_fields));
        let (mut table, entry) = (self.chunk_table.borrow_mut(), &entries[*at as usize]);
        file.reader.load_table(&mut table, entry, positions).ok()?;
        (!table.has_mixed_types).then_some((&file.reader, BlockStatistics { table, entry }))
    }

    /// Returns the first or last row of a block without reading it, or `None` if that is not possible.
    pub(crate) fn edge_row(&self, block: &Block, is_last: bool) -> Option<Rows> {
        if let BlockData::Cached(rows) = &block.data {
            let at = if is_last { rows.len().checked_sub(1)? } else { 0 };
            return Some(rows.slice(at, at + 1));
        }
        let (statistics, time) =
            (self.statistics(block)?, if is_last { block.time_max } else { block.time_min });
        let mut rows = Rows { times: vec![time], fields: Vec::new(), columns: Vec::new() };
        for (at, name) in self.scanned_fields.iter().enumerate() {
            let Some(column) = statistics.column(at) else { continue };
            rows.columns.push(Column::from_value(&statistics.edge(column, is_last)?));
            rows.fields.push(Field { name: name.clone(), field_type: column.field_type() });
        }
        (!rows.fields.is_empty()).then_some(rows)
    }
}
