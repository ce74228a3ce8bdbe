//! A queue of batches that count against the query's memory.

use std::collections::VecDeque;

use tidemark_memory::Reservation;

use crate::context::QueryContext;
use crate::error::Result;
use crate::functions::steps::STEP_ROWS;
use crate::rows::{self, RowBatch, column_bytes};

/// The approximate memory of a column or a tag apart from its values.
const ITEM_BYTES: u64 = 128;
/// Estimated cost of freeing a column, in nanoseconds.
const FREE_NS: u64 = 60;

pub(super) struct HeldRows {
    /// Each batch with its charge.
    batches: VecDeque<(RowBatch, u64)>,
    pub memory: Reservation<QueryContext>,
}

fn value_bytes(batch: &RowBatch) -> u64 {
    8 * batch.times.len() as u64 + batch.columns.iter().map(column_bytes).sum::<u64>()
}

impl HeldRows {
    pub(super) fn new(context: &QueryContext) -> Self {
        Self { batches: VecDeque::new(), memory: Reservation::new(context) }
    }

    /// Adds a batch, and returns its charge.
    pub(super) fn push(&mut self, batch: RowBatch) -> Result<u64> {
        let names = batch.series.tags.iter().chain([&batch.series.name]);
        let bytes = value_bytes(&batch)
            + ITEM_BYTES * (2 + batch.columns.len() as u64)
            + names.map(|name| ITEM_BYTES / 2 + name.len() as u64).sum::<u64>();
        self.batches.push_back((batch, bytes));
        self.memory.grow(bytes).map(|()| bytes)
    }

    /// Like [`push`](Self::push), but joins short batches. All must have the same series and types.
    pub(super) fn append(&mut self, batch: RowBatch) -> Result<u64> {
        let Some((last, bytes)) = self.batches.back_mut().filter(|it| it.0.times.len() < STEP_ROWS) else {
            return self.push(batch);
        };
        last.times.extend(&batch.times);
        last.columns
            .iter_mut()
            .zip(&batch.columns)
            .for_each(|(to, from)| rows::append(to, from, 0..from.len()));
        // A growing column may double its capacity.
        let added = 2 * value_bytes(&batch);
        *bytes += added;
        self.memory.grow(added).map(|()| added)
    }

    pub(super) fn pop(&mut self) -> Option<RowBatch> {
        let (batch, bytes) = self.batches.pop_front()?;
        self.memory.shrink(bytes);
        Some(batch)
    }

    /// Frees the batches in steps, even if the query is canceled.
    pub(super) async fn discard(&mut self, context: &QueryContext) {
        while let Some(batch) = self.pop() {
            let _ = context.consume_cpu_budget(FREE_NS * (4 + batch.columns.len() as u64)).await;
        }
    }
}
