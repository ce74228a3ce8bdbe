//! The unit of input of a SELECT.

use std::rc::Rc;

use tidemark_engine::data::Column;
use tidemark_engine::scan::convert_numbers;
use tidemark_engine::scan::request::{Groups, ScanGroup};

use super::pushed::MergedPartials;
use crate::bind::types::Type;
use crate::plan::MeasurementScan;
use crate::rows::{self, RowBatch, SeriesId};

/// Estimated cost of converting one column of a scanned batch, in nanoseconds.
pub(super) const INPUT_NS: u64 = 200;

/// Returns the estimated cost of merging a run, in nanoseconds.
pub(super) fn run_cost_ns(run: Option<&Groups>, columns: usize) -> u64 {
    run.map_or(0, |run| 100 * run.len() + 4 * (1 + columns) * run.rows(run.len() - 1).end) as u64
}

/// A batch from a source: rows whose columns are the plan's inputs, or partial aggregates.
pub(crate) enum InputBatch {
    Rows(RowBatch),
    Partials {
        series: Rc<SeriesId>,
        partials: MergedPartials,
    },
    /// The subquery stopped this series at `time`, because filling all its windows would exceed the query's
    /// limits. The query fails if it needs more rows. `windows` is the number of windows that fill() would
    /// generate for the complete series.
    Truncated {
        series: Rc<SeriesId>,
        time: i64,
        windows: u64,
    },
}

impl InputBatch {
    pub(super) fn is_run(&self) -> bool {
        match self {
            Self::Rows(batch) => batch.run.is_some(),
            Self::Partials { partials, .. } => partials.run.is_some(),
            Self::Truncated { .. } => false,
        }
    }

    #[inline]
    pub(crate) fn series(&self) -> &Rc<SeriesId> {
        match self {
            Self::Rows(batch) => &batch.series,
            Self::Partials { series, .. } | Self::Truncated { series, .. } => series,
        }
    }

    #[inline]
    pub(super) fn time(&self, row: usize) -> i64 {
        let Self::Rows(batch) = self else { return 0 };
        batch.times.get(row).copied().unwrap_or(0)
    }

    #[inline]
    pub(super) fn text(&self, column: usize, row: usize) -> Option<&[u8]> {
        let Self::Rows(batch) = self else { return None };
        rows::text(batch.columns.get(column)?, row)
    }
}

pub(super) fn series_id(scan: &MeasurementScan, group: ScanGroup) -> Rc<SeriesId> {
    Rc::new(SeriesId { name: scan.measurement.schema.measurement.clone(), tags: group.values })
}

/// Converts between numeric types. Any other type mismatch yields nulls.
pub(super) fn cast(column: &Column, kind: Type) -> Column {
    let Some(target) = kind.field_type() else { return column.clone() };
    if column.field_type() == target {
        return column.clone();
    }
    match convert_numbers(&column.data, target, true) {
        Some(data) => Column { data, present: column.present.clone() },
        None => Column::absent(target, column.len()),
    }
}
