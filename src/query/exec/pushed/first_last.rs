//! Chooses the result of `first` and `last` when several series have a point at the selected timestamp (a
//! tie). Applies to queries without `GROUP BY time` whose aggregation is pushed down to the cores.
//!
//! The cores choose the largest value among all tied rows. InfluxDB builds a heap of each series' first row
//! and compares only the top two (see [`crate::exec::read_mode`]). If the cores report a tie, a second scan
//! reads each series' first row to reproduce that choice.

use hashbrown::HashMap;
use tidemark_engine::data::Column;
use tidemark_engine::scan::request::{PartialCall, PartialColumn, PartialKind, ScanGroup};

use crate::context::QueryContext;
use crate::error::Result;
use crate::exec::merge::MergedChunk;
use crate::exec::read_mode::{ReadMode, SeriesOverlap, series_overlap};
use crate::exec::scan::open_scan;
use crate::plan::{MeasurementScan, Plan};
use crate::rows;
use crate::source::DataSource;

/// Tie resolution state for one scan of partial aggregates.
#[derive(Default)]
pub(crate) struct FirstLastResolver {
    /// Whether there are too many series to reproduce InfluxDB's order. `None` until checked.
    too_many_series: Option<bool>,
    /// The timestamp and value that InfluxDB would select, by call and GROUP BY tag set.
    results: HashMap<PartialCall, HashMap<ScanGroup, (i64, Column)>>,
}

impl FirstLastResolver {
    /// Returns whether it is known that [`Self::resolve`] changes nothing.
    pub(crate) fn ignores_ties(&self) -> bool {
        self.too_many_series == Some(true)
    }

    /// Replaces tied results of a tag set with the rows that InfluxDB would select.
    pub(crate) async fn resolve<D: DataSource>(
        &mut self,
        scan: &MeasurementScan,
        plan: &Plan,
        storage: &D,
        context: &QueryContext,
        group: &ScanGroup,
        partials: impl Iterator<Item = (&PartialCall, &mut PartialColumn)>,
    ) -> Result<()> {
        for (call, partial) in partials {
            if !partial.tied || !matches!(call.kind, PartialKind::First | PartialKind::Last) {
                continue;
            }
            if self.too_many_series.is_none() {
                let overlap =
                    Box::pin(series_overlap(storage, scan, plan, context.limits().budget_bytes)).await?;
                self.too_many_series = Some(overlap == SeriesOverlap::TooManySeries);
            }
            if self.too_many_series == Some(true) {
                return Ok(());
            }
            if !self.results.contains_key(call) {
                let results = Box::pin(read_first_last(scan, plan, storage, context, call)).await?;
                self.results.insert(*call, results);
            }
            if let Some((time, value)) = self.results.get(call).and_then(|results| results.get(group)) {
                partial.times = vec![*time];
                partial.values = value.clone();
            }
        }
        Ok(())
    }
}

/// Reads the result of `call` for every tag set.
async fn read_first_last<D: DataSource>(
    scan: &MeasurementScan,
    plan: &Plan,
    storage: &D,
    context: &QueryContext,
    call: &PartialCall,
) -> Result<HashMap<ScanGroup, (i64, Column)>> {
    let mut results = HashMap::new();
    let mode = ReadMode::FirstLast { column: call.column, descending: call.kind == PartialKind::Last };
    let Some(scan) = mode.narrowed(plan, scan) else { return Ok(results) };
    let mut first_rows = open_scan(&scan, plan, storage, context, mode).await?;
    while let Some(MergedChunk { group, times, columns, .. }) = first_rows.next(None).await? {
        let ([first, ..], [column, ..]) = (times.as_slice(), columns.as_slice()) else { continue };
        let second_row_wins = times.get(1) == Some(first) && rows::compare(column, 1, column, 0).is_gt();
        let at = usize::from(second_row_wins);
        results.insert(group, (*first, rows::slice(column, at..at + 1)));
    }
    context.record_scan_peak(first_rows.peak_bytes());
    Ok(results)
}
