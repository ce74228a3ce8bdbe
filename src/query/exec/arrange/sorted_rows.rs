//! Keeps the first rows of one series in sort order.
//!
//! The rows are held in a tree, so that sorting needs no long step and a limit bounds the memory.

use std::collections::BTreeMap;
use std::rc::Rc;

use tidemark_engine::data::Column;
use tidemark_memory::Reservation;
use tidemark_model::{FieldType, Value};

use super::sort_key;
use crate::context::QueryContext;
use crate::error::Result;
use crate::plan::operators::SortKey;
use crate::rows::{RowBatch, SeriesId};

/// Estimated cost of computing a row's key, and of storing or removing one of its cells, in nanoseconds.
const KEY_NS: u64 = 30;
const CELL_NS: u64 = 100;
/// The size of an entry in a half-full tree.
const ENTRY_BYTES: usize = 2 * size_of::<(Vec<u8>, Row)>();
/// The size of a tree's first node, which has room for 11 entries, and of a series name.
const SERIES_BYTES: u64 = 1_024;

struct Row {
    time: i64,
    values: Box<[Option<Value>]>,
}

impl Row {
    fn bytes(&self, key: &[u8]) -> u64 {
        let text = |value: &Option<Value>| if let Some(Value::String(text)) = value { text.len() } else { 0 };
        (ENTRY_BYTES + key.len() + size_of_val(&*self.values) + self.values.iter().map(text).sum::<usize>())
            as u64
    }
}

pub(super) struct SortedRows {
    series: Rc<SeriesId>,
    rows: BTreeMap<Vec<u8>, Row>,
    /// The number of rows received. It ends each key, so that equal rows keep their order.
    received: u64,
    memory: Reservation<QueryContext>,
    context: QueryContext,
}

impl SortedRows {
    pub(super) fn new(series: Rc<SeriesId>, context: &QueryContext) -> Result<Self> {
        let mut memory = Reservation::new(context);
        memory.grow(SERIES_BYTES + 2 * series.tags.iter().map(|tag| tag.len() as u64).sum::<u64>())?;
        Ok(Self { series, rows: BTreeMap::new(), received: 0, memory, context: context.clone() })
    }

    /// Adds rows, and keeps at most `rows_max`.
    pub(super) async fn push(&mut self, batch: &RowBatch, order: &[SortKey], rows_max: u64) -> Result<()> {
        let mut key = Vec::new();
        for (at, &time) in batch.times.iter().enumerate() {
            sort_key::encode(&mut key, order, time, |column| batch.columns[column].get(at));
            key.extend(self.received.to_be_bytes());
            self.received += 1;
            self.context.consume_cpu_budget(KEY_NS + key.len() as u64).await?;
            if self.rows.len() as u64 >= rows_max {
                let Some(last) = self.rows.last_entry().filter(|last| key < *last.key()) else { continue };
                let (key, row) = last.remove_entry();
                self.memory.shrink(row.bytes(&key));
            }
            let row = Row { time, values: batch.columns.iter().map(|column| column.get(at)).collect() };
            self.memory.grow(row.bytes(&key))?;
            self.rows.insert(key.clone(), row);
            self.context.consume_cpu_budget(CELL_NS * batch.columns.len() as u64).await?;
        }
        Ok(())
    }

    /// Returns the key of the first row, or `None` if there are no rows.
    pub(super) fn first_key(&self, order: &[SortKey]) -> Option<Vec<u8>> {
        let ((_, row), mut key) = (self.rows.first_key_value()?, Vec::new());
        sort_key::encode(&mut key, order, row.time, |column| row.values[column].clone());
        Some(key)
    }

    /// Frees the first `count` rows. This completes even if the query is canceled.
    pub(super) async fn skip(&mut self, count: u64) {
        for _ in 0..count {
            let Some((key, row)) = self.rows.pop_first() else { break };
            self.memory.shrink(row.bytes(&key));
            let _ = self.context.consume_cpu_budget(CELL_NS * row.values.len() as u64).await;
        }
    }

    /// Removes and returns at most `rows_max` leading rows. The batch also ends where a column changes type.
    pub(super) async fn pop_batch(&mut self, rows_max: usize) -> Result<Option<RowBatch>> {
        let mut times = Vec::new();
        // A column is `None` while all of its values are null.
        let mut columns: Vec<Option<Column>> = Vec::new();
        while let Some(entry) = self.rows.first_entry().filter(|_| times.len() < rows_max) {
            columns.resize(entry.get().values.len(), None);
            let mut cells = columns.iter().zip(&entry.get().values);
            if cells
                .any(|cell| matches!(cell, (Some(to), Some(value)) if to.field_type() != value.field_type()))
            {
                break;
            }
            let (key, row) = entry.remove_entry();
            self.memory.shrink(row.bytes(&key));
            for (column, value) in columns.iter_mut().zip(&row.values) {
                if let (None, Some(value)) = (&column, value) {
                    *column = Some(Column::absent(value.field_type(), times.len()));
                }
                column.iter_mut().for_each(|column| column.push(value.as_ref()));
            }
            times.push(row.time);
            self.context.consume_cpu_budget(CELL_NS * columns.len() as u64).await?;
        }
        let nulls = || Column::absent(FieldType::Float, times.len());
        let columns = columns.into_iter().map(|column| column.unwrap_or_else(nulls)).collect();
        Ok((!times.is_empty()).then(|| RowBatch::new(self.series.clone(), times, columns)))
    }
}
