//! Holds finished rows and projects them one chunk at a time, when the reader asks for it.
//!
//! Output columns can be much larger than the rows that they are computed from, for example when they repeat
//! a long tag value.

use std::collections::VecDeque;

use tidemark_memory::{QueryAccount, Reservation};

use super::project::{chunk_rows_with_tags, project};
use crate::context::QueryContext;
use crate::error::Result;
use crate::plan::Plan;
use crate::rows::{RowBatch, column_bytes};

/// Estimated cost of emitting one cell, in nanoseconds.
const CELL_NS: u64 = 10;

#[derive(Default)]
pub(super) struct OutputQueue(VecDeque<Pending>);

struct Pending {
    batch: RowBatch,
    next_row: usize,
    charge: Option<Reservation<QueryAccount>>,
}

impl OutputQueue {
    /// Queues at least one row. The columns are the results of the calls, then the auxiliary columns.
    pub(super) fn push(&mut self, plan: &Plan, batch: RowBatch) {
        if let Some(run) = &batch.run {
            let tag_bytes = |at| run.values(at).iter().map(<[u8]>::len).sum();
            // A run cannot be cut into chunks, but its series can.
            if batch.times.len()
                > chunk_rows_with_tags(plan, (0..run.len()).map(tag_bytes).max().unwrap_or(0))
            {
                return (0..)
                    .map_while(|at| batch.series_of_run(at))
                    .for_each(|series| self.push(plan, series));
            }
        }
        self.0.push_back(Pending { batch, next_row: 0, charge: None });
    }

    /// Returns the next chunk, whose columns are the plan's outputs.
    pub(super) async fn pop(&mut self, plan: &Plan, context: &QueryContext) -> Result<Option<RowBatch>> {
        let Some(Pending { mut batch, next_row, mut charge }) = self.0.pop_front() else { return Ok(None) };
        let chunk_rows = chunk_rows_with_tags(plan, batch.series.tags.iter().map(Vec::len).sum());
        if batch.times.len() > chunk_rows {
            if charge.is_none() {
                let bytes = batch.columns.iter().map(column_bytes).sum::<u64>();
                charge.insert(context.charge()).cover(bytes + 8 * batch.times.len() as u64)?;
            }
            let end = batch.times.len().min(next_row + chunk_rows);
            let chunk = batch.slice(next_row..end);
            if end < batch.times.len() {
                self.0.push_front(Pending { batch, next_row: end, charge });
            }
            batch = chunk;
        }
        let RowBatch { series, run, times, columns } = batch;
        let columns = project(plan, &series.tags, run.as_ref(), &times, columns);
        context.consume_cpu_budget(CELL_NS * (times.len() * (columns.len() + 1)) as u64).await?;
        Ok(Some(RowBatch { series, run, times, columns }))
    }
}
