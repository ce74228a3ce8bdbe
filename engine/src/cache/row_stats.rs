//! Collects the timestamps and row layouts of a series' rows without decoding their values. A *layout* is a
//! measurement plus the ordered list of fields that a row has.
//!
//! Callers use these statistics to split a read into smaller time ranges (*parts*), each of which fits in
//! memory when decoded into columns.

use super::Cache;
use super::chunks::ListCursor;
use crate::index::active::RowLayoutPosition;
use crate::limits::{CELLS_MAX, rows_max};

/// The timestamps and distinct row layouts of a series' rows.
#[derive(Debug, Default)]
pub(crate) struct RowStats {
    /// One timestamp per row, in arrival order.
    pub times: Vec<i64>,
    /// The distinct row layouts of the rows.
    pub layouts: Vec<RowLayoutPosition>,
    /// Whether each row layout position is in `layouts`.
    is_listed: Vec<bool>,
}

impl RowStats {
    fn record(&mut self, layout: RowLayoutPosition, time: i64) {
        self.times.push(time);
        if self.is_listed.get(layout as usize) != Some(&true) {
            self.is_listed.resize(self.is_listed.len().max(layout as usize + 1), false);
            self.is_listed[layout as usize] = true;
            self.layouts.push(layout);
        }
    }
}

/// Returns the maximum number of rows per part such that rows × columns stays within `CELLS_MAX`, given the
/// number of distinct fields in all rows and the maximum number of fields in one row.
pub(crate) fn max_rows_per_part(distinct_fields: usize, max_fields_per_row: usize) -> usize {
    // In the worst case no two rows share a field, so n rows need n × (n × `max_fields_per_row`) cells.
    // Solving for n gives the square root.
    rows_max(distinct_fields).max((CELLS_MAX / max_fields_per_row.max(1)).isqrt())
}

impl Cache {
    /// Adds the rows of the cursor's next chunk to `stats`, and returns the estimated cost in nanoseconds.
    pub(crate) fn row_stats_step(&self, cursor: &mut ListCursor, stats: &mut RowStats) -> u64 {
        self.visit_chunk(cursor, |time, row| stats.record(row.layout, time))
    }
}
