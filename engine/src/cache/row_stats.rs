//! Collects the timestamps and row layouts of a series' rows without decoding their values. A *layout* is a
//! measurement plus the ordered list of fields that a row has.
//!
//! Callers use these statistics to split a read into smaller time ranges (*parts*), each of which fits in
//! memory when decoded into columns.

use super::Cache;
use super::read::RowCursor;
use crate::index::active::{RowLayoutPosition, SeriesIndex};
use crate::limits::{CELLS_MAX, rows_max};
use crate::model::TimeRange;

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
    /// Returns a cursor for [`row_stats_step`](Self::row_stats_step), or `None` if the series has no rows.
    pub(crate) fn begin_row_stats(&self, position: SeriesIndex) -> Option<RowCursor> {
        let list = self.lists.get(position).filter(|list| list.rows() > 0)?;
        Some(self.cursor(*list))
    }

    /// Adds the next chunk's rows within `time` to `stats`. Returns whether more rows may remain.
    pub(crate) fn row_stats_step(
        &self,
        cursor: &mut RowCursor,
        time: TimeRange,
        stats: &mut RowStats,
    ) -> bool {
        self.read_chunk(cursor, Some(time), |layout, timestamp, _| {
            if time.contains(timestamp) {
                stats.record(layout, timestamp);
            }
        })
    }
}
