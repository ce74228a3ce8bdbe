//! `sum_hll`, `merge_hll` and `count_hll`, which estimate the number of distinct values in bounded memory.

use std::ops::Range;

use tidemark_engine::data::Column;
use tidemark_engine::scan::summary::Sketch;
use tidemark_model::{FieldType, Value};

use super::Points;
use crate::context::QueryContext;
use crate::error::{QueryError, Result};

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
    pub(crate) fn output(self) -> FieldType {
        if self.counts { FieldType::Unsigned } else { FieldType::String }
    }

    /// Adds `rows` to `sketch`, skipping nulls. Fails if a row must be a sketch and is not.
    pub(crate) async fn push(
        self,
        sketch: &mut Sketch,
        values: &Column,
        mut rows: Range<usize>,
        context: &QueryContext,
    ) -> Result<()> {
        while !rows.is_empty() {
            let cost_ns = sketch.add_step(values, &mut rows, self.merges).map_err(invalid_sketch_error)?;
            context.consume_cpu_budget(cost_ns).await?;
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
    let aggregate = SketchAggregate { merges: true, counts: true };
    for row in rows.filter(|row| values.is_present(*row)) {
        let mut sketch = Sketch::default();
        aggregate.push(&mut sketch, values, row..row + 1, context).await?;
        out.reserve_step(context).await?;
        out.push(times[row], Some(aggregate.finish(sketch)));
    }
    Ok(())
}

fn invalid_sketch_error(text: &[u8]) -> QueryError {
    let start = String::from_utf8_lossy(&text[..text.len().min(QUOTED_BYTES_MAX)]);
    QueryError::statement(format!(
        "invalid HLL sketch starting with {start:?}: expected a result of sum_hll() or merge_hll()"
    ))
}
