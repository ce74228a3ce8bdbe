//! Bounds the size of a [run](crate::rows::RowBatch), so that its results fit in one chunk of the response.

use tidemark_influxql::ast::Fill;
use tidemark_model::FieldType;

use crate::context::Limits;
use crate::functions::reduce::Reduce;
use crate::functions::steps::STEP_ROWS;
use crate::plan::{CallInput, CallNode, MeasurementScan, Plan};

/// A shorter series is not worth a rescan, because starting a scan costs as much as thousands of rows.
pub(super) const RESCAN_VALUES_MIN: u64 = 4096;

/// The most cells of a run. They take about 0.3 ms to encode.
const CELLS_MAX: u64 = 16 << 10;
/// A run gets one cell for this many bytes of the query's budget. A cell and its timestamp take 16.
const BUDGET_BYTES_PER_CELL: u64 = 512;
/// The most bytes of names that a response repeats for the series of a run.
const HEADER_BYTES_MAX: usize = 256 << 10;

#[derive(Debug, Clone, Copy)]
pub(crate) struct RunLimit {
    pub rows: usize,
    pub series: usize,
}

impl RunLimit {
    /// Returns `None` if the series of the scan must be processed one at a time.
    pub(super) fn new(plan: &Plan, scan: &MeasurementScan, limits: Limits) -> Option<Self> {
        let copies_strings = plan.fill == Fill::Previous
            && (0..plan.inputs.len()).any(|input| plan.input_type(input) == FieldType::String);
        // `max-select-point` must not count series that the reader never asks for.
        if plan.dimensions.is_empty() || copies_strings || limits.points_max > 0 {
            return None;
        }
        let cells = match limits.budget_bytes {
            0 => CELLS_MAX,
            bytes => CELLS_MAX.min(bytes / BUDGET_BYTES_PER_CELL),
        };
        let columns = plan.inputs.len().max(plan.calls.len()).max(plan.outputs.len());
        let rows = STEP_ROWS.min(cells as usize / (1 + columns));
        let names: usize = plan.names.iter().chain(&plan.dimensions).map(String::len).sum();
        let mut series = HEADER_BYTES_MAX / (1 + names + scan.measurement.schema.measurement.len());
        for call in &plan.calls {
            series = series.min(rows / filled_rows(&call.node)?.max(1));
        }
        (series > 1).then_some(Self { rows, series })
    }
}

/// Returns the most rows that a call adds to a series, or `None` if its results can have any size.
fn filled_rows(node: &CallNode) -> Option<usize> {
    let own = match node {
        CallNode::HoltWinters { .. } | CallNode::Reduce { function: Reduce::Sketch(_), .. } => return None,
        CallNode::Reduce { fill: Some(fill), windows, .. } if *fill != Fill::None => {
            usize::try_from(windows.distance(windows.start, windows.end) + 2).ok()?
        }
        _ => 0,
    };
    match node.input() {
        CallInput::Column(_) => Some(own),
        CallInput::Call(inner) => Some(own.max(filled_rows(&inner.node)?)),
    }
}
