//! Chooses the result of `first` and `last` when several series have a point at the selected timestamp (a
//! tie). Applies to queries without `GROUP BY time` whose aggregation is pushed down to the cores.
//!
//! The cores choose the largest value among all tied rows. InfluxDB builds a heap of each series' first row
//! and compares only the top two (see [`crate::exec::read_mode`]). If the cores report a tie, a second scan
//! reads each series' first row to reproduce that choice. The later measurements probably have ties too, so
//! theirs are read with it.

use std::cell::Cell;
use std::rc::Rc;

use hashbrown::HashMap;
use tidemark_engine::data::Column;
use tidemark_engine::scan::request::{PartialCall, PartialColumn, PartialKind, ScanGroup};

use super::scan_list::ScanList;
use crate::context::QueryContext;
use crate::error::Result;
use crate::exec::merge::MergedChunk;
use crate::exec::read_ahead::{ReadAhead, StepSource};
use crate::exec::read_mode::{ReadMode, SeriesOverlap, series_overlap};
use crate::exec::scan::open_scan;
use crate::plan::{MeasurementScan, Plan};
use crate::rows;
use crate::source::DataSource;

/// The timestamp and value that InfluxDB would select, by GROUP BY tag set.
type Selected = HashMap<ScanGroup, (i64, Column)>;

/// Resolves the ties of one measurement after the other.
pub(super) struct FirstLastResolver<'a, D> {
    /// Whether the current measurement is known to have too many series to reproduce InfluxDB's order.
    has_too_many_series: bool,
    /// The results for the current measurement.
    results: HashMap<PartialCall, Selected>,
    /// The overlap of each measurement, once any call has looked it up. `None` until the first tie.
    overlaps: Option<Rc<[Cell<Option<SeriesOverlap>>]>>,
    /// A step returns `None` if its measurement has too many series.
    ahead: HashMap<PartialCall, ReadAhead<'a, D, Option<Selected>>>,
}

impl<'a, D: DataSource> FirstLastResolver<'a, D> {
    pub(super) fn new() -> Self {
        Self { has_too_many_series: false, results: HashMap::new(), overlaps: None, ahead: HashMap::new() }
    }

    pub(super) fn begin_measurement(&mut self, index: usize) {
        self.has_too_many_series = false;
        self.results.clear();
        self.ahead.values_mut().for_each(|ahead| ahead.skip_to(index));
    }

    /// Returns whether it is known that [`Self::resolve`] changes nothing.
    pub(super) fn ignores_ties(&self) -> bool {
        self.has_too_many_series
    }

    /// Replaces tied results of a tag set of the measurement at `index` with the rows that InfluxDB would
    /// select.
    pub(super) async fn resolve(
        &mut self,
        list: &Rc<ScanList<'a, D>>,
        index: usize,
        group: &ScanGroup,
        partials: impl Iterator<Item = (&PartialCall, &mut PartialColumn)>,
    ) -> Result<()> {
        for (call, partial) in partials {
            if !partial.tied || !matches!(call.kind, PartialKind::First | PartialKind::Last) {
                continue;
            }
            if !self.has_too_many_series && !self.results.contains_key(call) {
                self.read(list, index, *call).await?;
            }
            if let Some((time, value)) = self.results.get(call).and_then(|results| results.get(group)) {
                partial.times = vec![*time];
                partial.values = value.clone();
            }
        }
        Ok(())
    }

    async fn read(&mut self, list: &Rc<ScanList<'a, D>>, index: usize, call: PartialCall) -> Result<()> {
        let overlaps = self.overlaps.get_or_insert_with(|| vec![Cell::new(None); list.scans.len()].into());
        let selected =
            self.ahead.entry(call).or_insert_with(|| list.read_ahead()).take(index, |at, source| {
                let (list, overlaps) = (list.clone(), overlaps.clone());
                Box::pin(async move {
                    let (scan, budget_bytes) = (list.scans[at], list.context.limits().budget_bytes);
                    if overlaps[at].get().is_none() {
                        overlaps[at].set(Some(series_overlap(&source, scan, list.plan, budget_bytes).await?));
                    }
                    if overlaps[at].get() == Some(SeriesOverlap::TooManySeries) {
                        return Ok(None);
                    }
                    read_first_last(scan, list.plan, &source, &list.context, &call).await.map(Some)
                })
            });
        let selected = selected.await?;
        self.has_too_many_series = selected.is_none();
        self.results.extend(selected.map(|selected| (call, selected)));
        Ok(())
    }
}

/// Reads the result of `call` for every tag set.
async fn read_first_last<D: DataSource>(
    scan: &MeasurementScan,
    plan: &Plan,
    storage: &StepSource<'_, D>,
    context: &QueryContext,
    call: &PartialCall,
) -> Result<Selected> {
    let mut results = HashMap::new();
    let mode = ReadMode::FirstLast { column: call.column, descending: call.kind == PartialKind::Last };
    let Some(scan) = mode.narrowed(plan, scan) else { return Ok(results) };
    let mut first_rows = open_scan(&scan, plan, storage, context, mode).await?;
    while let Some(MergedChunk { group, times, columns, .. }) = first_rows.next(None).await? {
        let ([first, ..], [column, ..]) = (times.as_slice(), columns.as_slice()) else { continue };
        let second_row_wins = times.get(1) == Some(first) && rows::compare(column, 1, column, 0).is_gt();
        let at = usize::from(second_row_wins);
        let value = rows::slice(column, at..at + 1);
        storage.keep(rows::column_bytes(&value));
        storage.keep_tag_set(&group.values);
        results.insert(group, (*first, value));
    }
    context.record_scan_peak(first_rows.peak_bytes());
    Ok(results)
}
