//! Computes `total`. The rows of a measurement are held until all are added up, so that a total and its
//! parts come from the same scan.

use std::collections::BTreeMap;

use tidemark_engine::data::Column;
use tidemark_memory::Reservation;
use tidemark_model::{FieldType, Value};

use super::held_rows::HeldRows;
use super::output_queue::OutputQueue;
use super::row_stream::Cursor;
use crate::context::QueryContext;
use crate::error::Result;
use crate::functions::float_at;
use crate::functions::steps::in_steps;
use crate::plan::Plan;
use crate::rows::RowBatch;
use crate::window::result_time;

/// An entry in a half-full tree, and the estimated cost of finding it in nanoseconds.
const SUM_BYTES: u64 = 48;
const SUM_NS: u64 = 50;

pub(super) struct TotalsStream<'a> {
    plan: &'a Plan,
    summed: &'a [usize],
    source: Cursor<'a>,
    rows: HeldRows,
    /// By column and window.
    sums: BTreeMap<(usize, i64), f64>,
    memory: Reservation<QueryContext>,
    output: OutputQueue,
    context: QueryContext,
}

impl<'a> TotalsStream<'a> {
    pub(super) fn new(
        plan: &'a Plan,
        summed: &'a [usize],
        source: Cursor<'a>,
        context: QueryContext,
    ) -> Self {
        let (rows, memory) = (HeldRows::new(&context), Reservation::new(&context));
        Self {
            plan,
            summed,
            source,
            rows,
            sums: BTreeMap::new(),
            memory,
            output: OutputQueue::default(),
            context,
        }
    }

    pub(super) async fn next(&mut self) -> Result<Option<RowBatch>> {
        let next = self.try_next().await;
        if next.is_err() {
            let _cleanup = self.context.begin_cleanup();
            self.rows.discard(&self.context).await;
        }
        next
    }

    async fn try_next(&mut self) -> Result<Option<RowBatch>> {
        loop {
            if let Some(batch) = self.output.pop(self.plan, &self.context).await? {
                return Ok(Some(batch));
            }
            let Some(mut batch) = self.rows.pop() else {
                let Some(series) = self.source.peek().await? else { return Ok(None) };
                self.read(&series.name).await?;
                continue;
            };
            for &column in self.summed {
                let mut totals = Column::empty(FieldType::Float);
                let total =
                    |row: usize| self.sums.get(&(column, batch.times[row])).copied().map(Value::Float);
                in_steps(batch.times.len(), SUM_NS, &self.context, |rows| {
                    rows.for_each(|row| totals.push(total(row).as_ref()))
                })
                .await?;
                batch.columns[column] = totals;
            }
            self.output.push(self.plan, batch);
        }
    }

    async fn read(&mut self, measurement: &[u8]) -> Result<()> {
        (self.sums, self.memory) = (BTreeMap::new(), Reservation::new(&self.context));
        // A selector that is alone in the source has the time of its point.
        let has_one_time = self.plan.windows.interval.is_none() && self.plan.has_one_row_per_window();
        while let Some(mut batch) = self.source.next_if(|series| series.name == measurement).await? {
            if has_one_time {
                batch.times.fill(result_time(self.plan.windows.start));
            }
            for &column in self.summed {
                let (count, values) = (self.sums.len(), &batch.columns[column]);
                let point = |row| Some((batch.times[row], float_at(values, row).filter(|it| !it.is_nan())?));
                in_steps(batch.times.len(), SUM_NS, &self.context, |rows| {
                    for (time, value) in rows.filter_map(point) {
                        *self.sums.entry((column, time)).or_default() += value;
                    }
                })
                .await?;
                self.memory.grow(SUM_BYTES * (self.sums.len() - count) as u64)?;
            }
            self.rows.push(batch)?;
        }
        Ok(())
    }
}
