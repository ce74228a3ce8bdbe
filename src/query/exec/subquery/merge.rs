//! Buffers the rows that a subquery returns for one outer series, and merges their sorted runs.

use std::rc::Rc;

use tidemark_engine::data::Column;
use tidemark_engine::scan::merge_queue::MergeQueue;
use tidemark_memory::Reservation;

use crate::context::QueryContext;
use crate::error::Result;
use crate::functions::steps::STEP_ROWS;
use crate::plan::{Plan, RowOrder};
use crate::rows::{self, RowBatch, SeriesId, column_bytes};
use crate::window::Windows;

/// Estimated cost of sorting a row, copying a cell or freeing a column, in nanoseconds.
const CELL_NS: u64 = 30;
/// The approximate memory of a column, apart from its values.
const COLUMN_BYTES: u64 = 128;
/// A merged batch ends when it has this size, because its rows can repeat long tags.
const BATCH_BYTES: u64 = 512 << 10;

/// The next row of a run: its sort key, the rank of its inner series, its batch and its index there.
type Head = (i64, i64, usize, usize);

pub(crate) struct SeriesMerge {
    ascending: bool,
    /// Set to sort by window instead of time.
    windows: Option<Windows>,
    /// Times and columns. A column that repeats one string, such as a tag, has only one row.
    batches: Vec<(Vec<i64>, Vec<Column>)>,
    heads: MergeQueue<Head>,
    /// The sort key, rank and time of the first row after which an inner series was truncated.
    end: Option<((i64, i64), i64)>,
    memory: Reservation<QueryContext>,
    pub bytes: u64,
    /// The earliest and the latest time, if each batch is sorted.
    pub span: (i64, i64),
}

impl SeriesMerge {
    pub(crate) fn new(plan: &Plan, order: RowOrder, context: &QueryContext) -> Self {
        let (batches, heads, end, bytes) = Default::default();
        let (windows, memory) =
            ((order == RowOrder::Listed).then_some(plan.windows), Reservation::new(context));
        Self {
            ascending: plan.ascending,
            windows,
            batches,
            heads,
            end,
            memory,
            bytes,
            span: (i64::MAX, i64::MIN),
        }
    }

    /// Returns a key that ascends in the order of the output.
    fn key(&self, time: i64) -> i64 {
        let key = self.windows.as_ref().map_or(time, |windows| windows.start_of(time));
        if self.ascending { key } else { !key }
    }

    pub(crate) async fn push(
        &mut self,
        RowBatch { times, mut columns, .. }: RowBatch,
        rank: i64,
        truncated_at: Option<i64>,
        context: &QueryContext,
    ) -> Result<()> {
        self.end = self.end.into_iter().chain(truncated_at.map(|time| ((self.key(time), rank), time))).min();
        let (Some(&first), Some(&last)) = (times.first(), times.last()) else { return Ok(()) };
        self.span = (self.span.0.min(first).min(last), self.span.1.max(first).max(last));
        let mut bytes = COLUMN_BYTES + 8 * times.capacity() as u64;
        for column in &mut columns {
            let text = rows::text(column, 0);
            if text.is_some() && (1..times.len()).all(|row| rows::text(column, row) == text) {
                *column = rows::slice(column, 0..1);
            }
            bytes += COLUMN_BYTES + column_bytes(column);
        }
        for row in 0..times.len() {
            if row == 0 || self.key(times[row]) < self.key(times[row - 1]) {
                self.heads.push((self.key(times[row]), rank, self.batches.len(), row));
                bytes += size_of::<Head>() as u64;
            }
        }
        context.consume_cpu_budget(CELL_NS * times.len() as u64).await?;
        self.batches.push((times, columns));
        self.bytes += bytes;
        self.memory.grow(bytes)
    }

    /// Returns the next rows. Call it after the last [`push`](Self::push).
    pub(crate) async fn pop(
        &mut self,
        series: &Rc<SeriesId>,
        context: &QueryContext,
    ) -> Result<Option<RowBatch>> {
        let Some((_, first)) = self.batches.first() else { return Ok(None) };
        let columns = first.iter().map(|column| Column::empty(column.field_type())).collect();
        let mut out = RowBatch::new(series.clone(), Vec::new(), columns);
        while out.times.len() < STEP_ROWS
            && out.columns.iter().map(column_bytes).sum::<u64>() < BATCH_BYTES
            && let Some((key, rank, batch, row)) = self.heads.pop()
            && self.end.is_none_or(|(end, _)| (key, rank) <= end)
        {
            let (times, columns) = &self.batches[batch];
            out.times.push(times[row]);
            for (to, from) in out.columns.iter_mut().zip(columns) {
                let row = row.min(from.len() - 1);
                rows::append(to, from, row..row + 1);
            }
            if let Some(next) = times.get(row + 1).map(|time| self.key(*time)).filter(|next| *next >= key) {
                self.heads.push((next, rank, batch, row + 1));
            }
            context.consume_cpu_budget(CELL_NS * (2 + columns.len() as u64)).await?;
        }
        Ok(Some(out).filter(|out| !out.times.is_empty()))
    }

    /// Frees the rows, even if the query is canceled. Returns the time at which they were truncated.
    pub(crate) async fn close(self, context: &QueryContext) -> Option<i64> {
        for (_, columns) in self.batches {
            let _ = context.consume_cpu_budget(CELL_NS * (2 + columns.len() as u64)).await;
        }
        self.end.map(|(_, time)| time)
    }
}
