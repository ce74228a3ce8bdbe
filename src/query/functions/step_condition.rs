//! Tests the condition argument of `increase` and `rate` for the steps of one stored series.
//!
//! A field holds its value until its next point, so a mode may be written only when it changes. The condition
//! sees the values that were written before the reading that ends the step, and the time of that reading.

use std::ops::Range;

use tidemark_engine::data::{Bitmap, Column};
use tidemark_memory::Reservation;
use tidemark_model::{FieldType, Value};

use super::Points;
use super::steps::steps;
use crate::context::QueryContext;
use crate::error::Result;
use crate::plan::eval::ColumnExpr;
use crate::rows;

/// Estimated cost of comparing or finding a value, in nanoseconds.
const VALUE_NS: u64 = 20;

/// The changes of one field or tag, in the query's direction.
pub(crate) struct History {
    /// The first row is a null, for the time before the first change.
    changes: Points,
    ascending: bool,
    string_bytes_max: usize,
    memory: Reservation<QueryContext>,
}

impl History {
    pub(crate) fn new(kind: FieldType, ascending: bool, context: &QueryContext) -> Self {
        let mut changes = Points::empty(kind, &[]);
        changes.push(0, None);
        Self { changes, ascending, string_bytes_max: 0, memory: Reservation::new(context) }
    }

    /// Returns the history of a tag. A missing one is empty.
    pub(crate) fn of_tag(value: &[u8], context: &QueryContext) -> Self {
        let mut history =
            Self { string_bytes_max: value.len(), ..Self::new(FieldType::String, true, context) };
        if !value.is_empty() {
            history.changes.push(i64::MIN, Some(Value::String(value.to_vec())));
        }
        history
    }

    pub(crate) async fn push(
        &mut self,
        times: &[i64],
        column: &Column,
        rows: Range<usize>,
        context: &QueryContext,
    ) -> Result<()> {
        for step in steps(rows) {
            self.changes.reserve_step(context).await?;
            for row in step.clone().filter(|row| column.is_present(*row)) {
                let last = self.changes.times.len() - 1;
                let is_same = last > 0
                    && column.field_type() == self.changes.values.field_type()
                    && match rows::text(column, row) {
                        None => column.get(row) == self.changes.values.get(last),
                        text => text == rows::text(&self.changes.values, last),
                    };
                if !is_same {
                    let bytes = rows::text(column, row).map_or(0, <[u8]>::len);
                    self.string_bytes_max = self.string_bytes_max.max(bytes);
                    self.changes.push_row(times[row], column, &[], row);
                } else if !self.ascending {
                    self.changes.times[last] = times[row];
                }
            }
            self.memory.resize(self.changes.bytes())?;
            context.consume_cpu_budget(VALUE_NS * step.len() as u64).await?;
        }
        Ok(())
    }

    /// Returns the row of the last change before `time`.
    fn row_before(&self, time: i64) -> usize {
        let times = &self.changes.times[1..];
        match self.ascending {
            true => times.partition_point(|it| *it < time),
            false => (times.partition_point(|it| *it >= time) + 1) % self.changes.times.len(),
        }
    }
}

/// A condition whose columns are the `histories`.
pub(crate) struct SeriesCondition<'a> {
    pub condition: &'a ColumnExpr,
    pub histories: Vec<History>,
}

impl SeriesCondition<'_> {
    /// Returns whether the series has no value for some field or tag, so that a result of 0 would mislead.
    pub(crate) fn lacks_field(&self) -> bool {
        self.histories.iter().any(|it| it.changes.times.len() == 1)
    }

    /// Returns which of the steps that end at `times` are selected.
    pub(crate) async fn select(&self, times: &[i64], context: &QueryContext) -> Result<Bitmap> {
        let string_bytes: usize = self.histories.iter().map(|it| it.string_bytes_max * times.len()).sum();
        context.check_memory(string_bytes as u64)?;
        let mut columns = Vec::with_capacity(self.histories.len());
        for history in &self.histories {
            let rows = Vec::from_iter(times.iter().map(|time| history.row_before(*time)));
            columns.push(rows::take(&history.changes.values, &rows));
            context.consume_cpu_budget(VALUE_NS * times.len() as u64).await?;
        }
        Ok(self.condition.select(times, &columns))
    }
}
