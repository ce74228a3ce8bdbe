//! Computes `lag`: replaces columns with their latest value in an earlier row of the same series.
//!
//! In descending order, that row comes later, so the stream reads ahead until it has found one.

use std::collections::VecDeque;
use std::rc::Rc;

use tidemark_engine::data::Column;
use tidemark_memory::Reservation;
use tidemark_model::Value;

use super::output_queue::OutputQueue;
use super::row_stream::Cursor;
use crate::context::QueryContext;
use crate::error::Result;
use crate::functions::fill::StringCopies;
use crate::functions::steps::{PASS_NS, collect, find};
use crate::plan::Plan;
use crate::rows::{self, RowBatch, SeriesId, column_bytes};

pub(super) struct LagStream<'a> {
    plan: &'a Plan,
    lagged: &'a [usize],
    source: Cursor<'a>,
    /// In ascending order, the current series and the latest value of each lagged column.
    latest: Option<(Rc<SeriesId>, Vec<Option<Value>>)>,
    /// In descending order, the batches that follow the current one in its series.
    ahead: VecDeque<RowBatch>,
    /// For each lagged column, the number of leading batches in `ahead` that have no value in it.
    searched: Vec<usize>,
    memory: Reservation<QueryContext>,
    output: OutputQueue,
    context: QueryContext,
}

fn batch_bytes(batch: &RowBatch) -> u64 {
    8 * batch.times.len() as u64 + batch.columns.iter().map(column_bytes).sum::<u64>()
}

impl<'a> LagStream<'a> {
    pub(super) fn new(
        plan: &'a Plan,
        lagged: &'a [usize],
        source: Cursor<'a>,
        context: QueryContext,
    ) -> Self {
        let (latest, ahead, output) = Default::default();
        let (searched, memory) = (vec![0; lagged.len()], Reservation::new(&context));
        Self { plan, lagged, source, latest, ahead, searched, memory, output, context }
    }

    pub(super) async fn next(&mut self) -> Result<Option<RowBatch>> {
        loop {
            if let Some(batch) = self.output.pop(self.plan, &self.context).await? {
                return Ok(Some(batch));
            }
            let Some(mut batch) = self.next_input().await? else { return Ok(None) };
            let mut values = match self.latest.take() {
                Some((series, values)) if series == batch.series => values,
                _ => vec![None; self.lagged.len()],
            };
            for (lag, value) in values.iter_mut().enumerate() {
                if !self.plan.ascending {
                    *value = self.find_ahead(lag, &batch.series).await?;
                }
                let column = &mut batch.columns[self.lagged[lag]];
                *column = self.lag(column, value).await?;
            }
            self.latest = Some((batch.series.clone(), values));
            self.output.push(self.plan, batch);
        }
    }

    async fn next_input(&mut self) -> Result<Option<RowBatch>> {
        let Some(batch) = self.ahead.pop_front() else { return self.source.next_if(|_| true).await };
        self.memory.shrink(batch_bytes(&batch));
        self.searched.iter_mut().for_each(|count| *count = count.saturating_sub(1));
        Ok(Some(batch))
    }

    /// Returns the first value of a lagged column after the current batch.
    async fn find_ahead(&mut self, lag: usize, series: &SeriesId) -> Result<Option<Value>> {
        loop {
            if self.searched[lag] == self.ahead.len() {
                let Some(batch) = self.source.next_if(|next| next == series).await? else { return Ok(None) };
                self.memory.grow(batch_bytes(&batch))?;
                self.ahead.push_back(batch);
            }
            let column = &self.ahead[self.searched[lag]].columns[self.lagged[lag]];
            if let Some(row) = find(0..column.len(), &self.context, |row| column.is_present(row)).await? {
                return Ok(column.get(row));
            }
            self.searched[lag] += 1;
        }
    }

    /// Returns the lagged values of a column. `latest` is the value before it, and becomes its last one.
    async fn lag(&self, column: &Column, latest: &mut Option<Value>) -> Result<Column> {
        let (context, length) = (&self.context, column.len());
        let in_time_order = |at: usize| if self.plan.ascending { at } else { length - 1 - at };
        // A column of nulls may have another type than the batches around it.
        let kind = latest.as_ref().map_or(column.field_type(), Value::field_type);
        let (mut lagged, mut copies) = (Column::empty(kind), StringCopies::default());
        for row in (0..length).map(in_time_order) {
            copies.add(latest.as_ref(), context).await?;
            lagged.push(latest.as_ref());
            *latest = column.get(row).or(latest.take());
            context.consume_cpu_budget(4 * PASS_NS).await?;
        }
        match self.plan.ascending {
            true => Ok(lagged),
            false => Ok(rows::take(&lagged, &collect(length, context, in_time_order).await?)),
        }
    }
}
