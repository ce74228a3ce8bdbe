//! Builds the sketches of one call during a scan.

use std::ops::Range;

use super::Sketch;
use crate::data::{Column, kernel};
use crate::scan::summary::Summary;
use crate::task::YieldBudget;

/// One sketch for each slot of a partial table.
pub(crate) struct SketchSlots {
    /// Whether the input consists of encoded sketches.
    merges: bool,
    /// `None` for a window without values, which differs from a window of empty sketches.
    sketches: Vec<Option<Sketch>>,
    has_invalid_input: bool,
}

impl SketchSlots {
    pub(crate) fn new(merges: bool) -> Self {
        Self { merges, sketches: Vec::new(), has_invalid_input: false }
    }

    pub(crate) fn add_slot(&mut self) {
        self.sketches.push(None);
    }

    /// Returns the memory that the sketch of `slot` has allocated.
    pub(crate) fn bytes(&self, slot: usize) -> usize {
        self.sketches[slot].as_ref().map_or(0, Sketch::bytes) as usize
    }

    pub(crate) async fn add_rows(
        &mut self,
        slot: usize,
        column: &Column,
        mut rows: Range<usize>,
        yield_budget: &YieldBudget,
    ) {
        if kernel::first_present(column.present.as_ref(), rows.clone()).is_none() {
            return;
        }
        let sketch = self.sketches[slot].get_or_insert_default();
        while !rows.is_empty() && !self.has_invalid_input {
            match sketch.add_step(column, &mut rows, self.merges) {
                Ok(cost_ns) => yield_budget.consume(cost_ns).await,
                Err(_) => self.has_invalid_input = true,
            }
        }
    }

    pub(crate) fn finish_slot(&mut self, slot: usize) -> Option<Summary> {
        let sketch = self.sketches[slot].take()?;
        Some(if self.has_invalid_input {
            Summary::InvalidSketch
        } else {
            Summary::Sketch(sketch.compacted())
        })
    }
}
