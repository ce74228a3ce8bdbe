//! InfluxQL functions, evaluated over one series at a time.
//!
//! * [`reduce`]: aggregates and selectors, evaluated per window;
//! * [`statistics`] and [`distribution`]: the functions that need all values of a window, from rows and from
//!   the cores' summaries;
//! * [`transform`]: stateful point-by-point transformations;
//! * [`technical`]: moving averages and oscillators for technical analysis;
//! * `holt_winters`: forecasting;
//! * [`fill`]: values for empty windows;
//! * [`order`]: sorting rows by value as InfluxDB does.
//!
//! Auxiliary columns are the fields and tags that are selected outside any function call, such as `host` in
//! `SELECT max(v), host`.

pub(crate) mod distribution;
pub(crate) mod fill;
pub(crate) mod holt_winters;
pub(crate) mod order;
pub(crate) mod reduce;
pub(crate) mod statistics;
pub(crate) mod technical;
pub(crate) mod transform;

use tidemark_engine::model::{Column, FieldType, Value};

use super::rows;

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
        self.aux.iter_mut().for_each(rows::push_absent);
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

    /// Retains only the points whose indexes are in `points`.
    pub(crate) fn retain_range(&mut self, points: std::ops::Range<usize>) {
        if points == (0..self.times.len()) {
            return;
        }
        self.times = self.times[points.clone()].to_vec();
        self.values = rows::slice(&self.values, points.clone());
        self.aux = self.aux.iter().map(|column| rows::slice(column, points.clone())).collect();
    }

    /// Takes all points, leaving `self` empty.
    pub(crate) fn drain(&mut self) -> Self {
        let types: Vec<FieldType> = self.aux.iter().map(Column::field_type).collect();
        let empty = Self::empty(self.values.field_type(), &types);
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
    use tidemark_engine::model::ColumnData;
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
