//! Holds finished rows and projects them one chunk at a time, when the reader asks for it.
//!
//! Output columns can be much larger than the rows that they are computed from, for example when they repeat
//! a long tag value.

use std::collections::VecDeque;

use tidemark_engine::account::Charge;

use super::project::{chunk_rows_with_tags, project};
use super::regroup::RegroupedRows;
use crate::context::QueryContext;
use crate::error::Result;
use crate::plan::Plan;
use crate::rows::{RowBatch, column_bytes};

/// Estimated cost of emitting one cell, in nanoseconds.
pub(super) const CELL_NS: u64 = 10;

#[derive(Default)]
pub(super) struct OutputQueue(VecDeque<Pending>);

enum Pending {
    Rows { batch: RowBatch, next_row: usize, charge: Option<Charge> },
    Regrouped(Box<RegroupedRows>),
}

impl OutputQueue {
    /// Queues at least one row. The columns are the results of the calls, then the auxiliary columns.
    pub(super) fn push(&mut self, batch: RowBatch) {
        self.0.push_back(Pending::Rows { batch, next_row: 0, charge: None });
    }

    pub(super) fn push_regrouped(&mut self, rows: RegroupedRows) {
        self.0.push_back(Pending::Regrouped(Box::new(rows)));
    }

    /// Returns the next chunk, whose columns are the plan's outputs.
    pub(super) async fn pop(&mut self, plan: &Plan, context: &QueryContext) -> Result<Option<RowBatch>> {
        let chunk_rows =
            |batch: &RowBatch| chunk_rows_with_tags(plan, batch.series.tags.iter().map(Vec::len).sum());
        let RowBatch { series, times, columns } = loop {
            match self.0.pop_front() {
                None => return Ok(None),
                Some(Pending::Regrouped(mut rows)) => {
                    if let Some(chunk) = Box::pin(rows.next_chunk(plan, context)).await? {
                        self.0.push_front(Pending::Regrouped(rows));
                        return Ok(Some(chunk));
                    }
                }
                Some(Pending::Rows { batch, .. }) if batch.times.len() <= chunk_rows(&batch) => break batch,
                Some(Pending::Rows { batch, next_row, mut charge }) => {
                    if charge.is_none() {
                        let bytes = batch.columns.iter().map(column_bytes).sum::<u64>();
                        charge.insert(context.charge()).cover(bytes + 8 * batch.times.len() as u64)?;
                    }
                    let end = batch.times.len().min(next_row + chunk_rows(&batch));
                    let chunk = batch.slice(next_row..end);
                    if end < batch.times.len() {
                        self.0.push_front(Pending::Rows { batch, next_row: end, charge });
                    }
                    break chunk;
                }
            }
        };
        let tag = |dimension: usize, _row: usize| series.tags.get(dimension).map_or(&[][..], Vec::as_slice);
        let columns = project(plan, &tag, &times, columns);
        context.consume_cpu_budget(CELL_NS * (times.len() * (columns.len() + 1)) as u64).await?;
        Ok(Some(RowBatch { series, times, columns }))
    }
}
