//! `sum_hll`, `merge_hll` and `count_hll`, which estimate the number of distinct values in bounded memory.

use std::ops::Range;

use tidemark_engine::model::{Column, ColumnData, FieldType, Value};
use tidemark_engine::scan::summary::Sketch;
use tidemark_influxql::ast::{Call, Expr};

use super::Points;
use crate::context::QueryContext;
use crate::error::{QueryError, Result};

/// Estimated costs of adding a value, and of processing one byte of a sketch, in nanoseconds.
const VALUE_NS: u64 = 50;
const SKETCH_BYTE_NS: u64 = 4;

/// The bytes of a malformed sketch that an error quotes.
const QUOTED_BYTES_MAX: usize = 32;

/// An aggregate that builds one sketch for each window.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct SketchAggregate {
    /// True for `merge_hll`, whose input is sketches, and false for `sum_hll`.
    pub merges: bool,
    /// True if the result is the sketch's estimate.
    pub counts: bool,
}

impl SketchAggregate {
    /// Returns the aggregate of a call and its argument. `count_hll` of `sum_hll` or `merge_hll` is a single
    /// aggregate, so that a query does not hold the sketches of all windows.
    pub(crate) fn from_call(call: &Call) -> Option<(Self, &Expr)> {
        let (call, counts) = match (call.name.as_str(), call.args.first()?) {
            ("count_hll", Expr::Call(inner)) => (inner, true),
            _ => (call, false),
        };
        let merges = call.name == "merge_hll";
        (merges || call.name == "sum_hll").then_some((Self { merges, counts }, call.args.first()?))
    }

    pub(crate) fn accepts(self, input: FieldType) -> bool {
        !self.merges || input == FieldType::String
    }

    pub(crate) fn output(self) -> FieldType {
        if self.counts { FieldType::Unsigned } else { FieldType::String }
    }

    /// Adds `rows` to `sketch`, skipping nulls. Fails if a row must be a sketch and is not.
    pub(crate) async fn push(
        self,
        sketch: &mut Sketch,
        values: &Column,
        rows: Range<usize>,
        context: &QueryContext,
    ) -> Result<()> {
        context.consume_cpu_budget(VALUE_NS * rows.len() as u64).await?;
        for row in rows.filter(|row| values.is_present(*row)) {
            match &values.data {
                ColumnData::Float(values) => sketch.add(&values[row].to_be_bytes()),
                ColumnData::Integer(values) => sketch.add(&values[row].to_be_bytes()),
                ColumnData::Unsigned(values) => sketch.add(&values[row].to_be_bytes()),
                ColumnData::Boolean(values) => sketch.add(&[u8::from(values[row])]),
                ColumnData::String(values) if self.merges => merge(sketch, values.get(row), context).await?,
                ColumnData::String(values) => {
                    sketch.add(values.get(row));
                    context.consume_cpu_budget(values.get(row).len() as u64).await?;
                }
            }
        }
        Ok(())
    }

    pub(crate) fn finish(self, sketch: Sketch) -> Value {
        match self.counts {
            true => Value::Unsigned(sketch.into_estimate()),
            false => Value::String(sketch.into_text().into_bytes()),
        }
    }
}

/// Appends the estimate of each sketch in `rows` to `out`, skipping nulls. Fails if a sketch is malformed.
pub(crate) async fn count_each(
    times: &[i64],
    values: &Column,
    rows: Range<usize>,
    out: &mut Points,
    context: &QueryContext,
) -> Result<()> {
    let ColumnData::String(texts) = &values.data else { return Ok(()) };
    for row in rows.filter(|row| values.is_present(*row)) {
        let mut sketch = Sketch::default();
        merge(&mut sketch, texts.get(row), context).await?;
        out.reserve_step(context).await?;
        out.push(times[row], Some(Value::Unsigned(sketch.into_estimate())));
    }
    Ok(())
}

async fn merge(sketch: &mut Sketch, text: &[u8], context: &QueryContext) -> Result<()> {
    if sketch.merge(text).is_none() {
        let start = String::from_utf8_lossy(&text[..text.len().min(QUOTED_BYTES_MAX)]);
        return Err(QueryError::statement(format!(
            "invalid HLL sketch starting with {start:?}: expected a result of sum_hll() or merge_hll()"
        )));
    }
    context.consume_cpu_budget(VALUE_NS + SKETCH_BYTE_NS * text.len() as u64).await
}
