//! The unit of input of a SELECT.

use std::rc::Rc;

use tidemark_engine::scan::request::ScanGroup;

use super::pushed::MergedPartials;
use crate::plan::MeasurementScan;
use crate::rows::{self, RowBatch, SeriesId};

/// Estimated cost of converting one column of a scanned batch, in nanoseconds.
pub(super) const INPUT_NS: u64 = 200;

/// A batch from a source: rows whose columns are the plan's inputs, or partial aggregates.
pub(crate) enum InputBatch {
    Rows(RowBatch),
    Partials {
        series: Rc<SeriesId>,
        partials: MergedPartials,
    },
    /// The subquery stopped this series early, because filling all its windows would exceed the query's
    /// limits. The query fails if it needs more rows. `windows` is the number of windows that fill() would
    /// generate for the complete series.
    Truncated {
        series: Rc<SeriesId>,
        windows: u64,
    },
}

impl InputBatch {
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
