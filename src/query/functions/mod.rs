//! InfluxQL functions, evaluated over one series at a time.
//!
//! * [`reduce`]: aggregates and selectors, evaluated per window, some from a `buffer` of rows;
//! * [`statistics`] and [`distribution`]: the functions that need all values of a window, from rows and from
//!   the cores' summaries;
//! * [`transform`]: stateful point-by-point transformations;
//! * [`technical`]: moving averages and oscillators for technical analysis;
//! * [`counter`]: increases, rates and time-weighted means;
//! * [`hll`]: estimates of the number of distinct values;
//! * `holt_winters`: forecasting;
//! * [`fill`]: values for empty windows;
//! * [`order`]: sorting rows by value as InfluxDB does;
//! * [`steps`]: loops that yield.
//!
//! Auxiliary columns are the fields and tags that are selected outside any function call, such as `host` in
//! `SELECT max(v), host`.

mod buffer;
pub(crate) mod counter;
pub(crate) mod distribution;
pub(crate) mod fill;
pub(crate) mod histogram;
pub(crate) mod hll;
pub(crate) mod holt_winters;
pub(crate) mod order;
pub(crate) mod reduce;
pub(crate) mod results;
pub(crate) mod schedule;
pub(crate) mod shift;
pub(crate) mod statistics;
pub(crate) mod step_condition;
pub(crate) mod steps;
pub(crate) mod table;
pub(crate) mod technical;
pub(crate) mod transform;
mod window_map;

use std::ops::Range;

use tidemark_engine::data::Column;
use tidemark_model::{FieldType, Value};

use self::steps::{PASS_NS, STEP_ROWS, steps};
use super::rows;
use crate::context::QueryContext;
use crate::error::Result;

/// The most points that a reallocation may copy without yielding: 256 KiB per numeric column.
const REALLOCATED_POINTS_MAX: usize = 32 << 10;
/// Estimated cost of copying one value from a random position, in nanoseconds.
const PICK_NS: u64 = 20;

/// The results of one function call for one series: timestamps, nullable values and auxiliary columns.
#[derive(Debug, Clone)]
pub(crate) struct Points {
    pub times: Vec<i64>,
    pub values: Column,
    pub aux: Vec<Column>,
}

impl Points {
    pub(crate) fn empty(field_type: FieldType, aux: &[FieldType]) -> Self {
        Self {
            times: Vec::new(),
            values: Column::empty(field_type),
            aux: aux.iter().map(|field_type| Column::empty(*field_type)).collect(),
        }
    }

    /// Appends a point whose auxiliary columns are null.
    #[inline]
    pub(crate) fn push(&mut self, time: i64, value: Option<Value>) {
        self.times.push(time);
        self.values.push(value.as_ref());
        self.aux.iter_mut().for_each(|column| column.push(None));
    }

    /// Appends row `row` of `values` and `aux` with the timestamp `time`.
    #[inline]
    pub(crate) fn push_row(&mut self, time: i64, values: &Column, aux: &[Column], row: usize) {
        self.times.push(time);
        rows::append(&mut self.values, values, row..row + 1);
        for (to, from) in self.aux.iter_mut().zip(aux) {
            rows::append(to, from, row..row + 1);
        }
    }

    /// Appends a range of rows.
    pub(crate) fn append<'a>(
        &mut self,
        times: &[i64],
        values: &Column,
        aux: impl IntoIterator<Item = &'a Column>,
        rows: Range<usize>,
    ) {
        self.times.extend_from_slice(&times[rows.clone()]);
        rows::append(&mut self.values, values, rows.clone());
        self.aux.iter_mut().zip(aux).for_each(|(to, from)| rows::append(to, from, rows.clone()));
    }

    /// Appends the listed points of `from`. If `time` is set, it replaces their timestamps.
    pub(crate) async fn append_picked(
        &mut self,
        from: &Self,
        points: &[usize],
        time: Option<i64>,
        context: &QueryContext,
    ) -> Result<()> {
        for step in steps(0..points.len()) {
            self.reserve_step(context).await?;
            for &point in &points[step.clone()] {
                self.push_row(time.unwrap_or(from.times[point]), &from.values, &from.aux, point);
            }
            context.consume_cpu_budget(PICK_NS * (step.len() * (1 + self.aux.len())) as u64).await?;
        }
        Ok(())
    }

    /// Ensures that appending [`STEP_ROWS`] points does not copy many points without yielding.
    #[inline]
    pub(crate) async fn reserve_step(&mut self, context: &QueryContext) -> Result<()> {
        if self.times.len() > REALLOCATED_POINTS_MAX && self.times.len() + STEP_ROWS > self.times.capacity() {
            Box::pin(self.double_capacity(context)).await?;
        }
        Ok(())
    }

    async fn double_capacity(&mut self, context: &QueryContext) -> Result<()> {
        let mut copy = self.with_same_types(2 * self.times.len());
        copy.append_in_steps(self, 0..self.times.len(), context).await?;
        *self = copy;
        Ok(())
    }

    /// Appends a range of the points of `from`.
    pub(crate) async fn append_in_steps(
        &mut self,
        from: &Self,
        points: Range<usize>,
        context: &QueryContext,
    ) -> Result<()> {
        for step in steps(points) {
            self.append(&from.times, &from.values, &from.aux, step.clone());
            context
                .consume_cpu_budget((PICK_NS + PASS_NS * step.len() as u64) * (1 + self.aux.len() as u64))
                .await?;
        }
        Ok(())
    }

    /// Returns an empty list with the same column types.
    pub(crate) fn with_same_types(&self, capacity: usize) -> Self {
        Self {
            times: Vec::with_capacity(capacity),
            values: rows::with_capacity(&self.values, capacity),
            aux: self.aux.iter().map(|column| rows::with_capacity(column, capacity)).collect(),
        }
    }

    /// Takes all points, leaving `self` empty.
    pub(crate) fn drain(&mut self) -> Self {
        let empty = self.with_same_types(0);
        std::mem::replace(self, empty)
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.times.len() as u64 * 8
            + rows::column_bytes(&self.values)
            + self.aux.iter().map(rows::column_bytes).sum::<u64>()
    }
}

/// Returns a numeric value as a float, or `None` if it is null or not a number type.
#[inline]
pub(crate) fn float_at(column: &Column, row: usize) -> Option<f64> {
    use tidemark_engine::data::ColumnData;
    if !column.is_present(row) {
        return None;
    }
    match &column.data {
        ColumnData::Float(values) => Some(values[row]),
        ColumnData::Integer(values) => Some(values[row] as f64),
        ColumnData::Unsigned(values) => Some(values[row] as f64),
        _ => None,
    }
}
