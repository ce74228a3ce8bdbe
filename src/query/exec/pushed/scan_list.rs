//! The measurements of a pushed-down SELECT, and the step that starts the scan of each.

use tidemark_engine::scan::request::{ScanOutput, ScanRequest, Selection};

use super::leading_windows::LeadingWindows;
use super::partials::MergedPartials;
use crate::context::QueryContext;
use crate::error::Result;
use crate::exec::input_batch::{InputBatch, series_id};
use crate::exec::merge::MergedScan;
use crate::exec::read_ahead::{ReadAhead, StepSource};
use crate::exec::scan::{scan_request, start_scan};
use crate::plan::pushdown::{Pushdown, Reduction};
use crate::plan::{MeasurementScan, Plan};
use crate::source::DataSource;

pub(super) struct ScanList<'a, D> {
    pub plan: &'a Plan,
    pub pushdown: &'a Pushdown,
    /// The query that reads the measurements, which may be a subquery of `plan`.
    pub reader: &'a Plan,
    /// In the order of the result.
    pub scans: Vec<&'a MeasurementScan>,
    pub storage: &'a D,
    pub context: QueryContext,
    /// Seeds the random choices of `sample()`.
    pub seed: u64,
}

/// A scan, and its first result if that has been read.
pub(super) type Started<S> = (MergedScan<S>, Option<Box<InputBatch>>);

impl<'a, D: DataSource> ScanList<'a, D> {
    pub(super) fn read_ahead<T>(&self) -> ReadAhead<'a, D, T> {
        ReadAhead::new(self.storage, &self.context, self.scans.len())
    }

    pub(super) async fn start(&self, at: usize, source: &StepSource<'a, D>) -> Result<Started<D::Stream>> {
        let scan = self.scans[at];
        if let Some(leading) = LeadingWindows::for_plan(self.plan).filter(|_| !self.pushdown.may_fall_back)
            && let Some(started) = source.boxed(self.read_leading(scan, leading, source)).await?
        {
            return Ok(started);
        }
        let request = self.request(scan, self.reader.read_range);
        Ok((start_scan(scan, self.reader, source, &self.context, &request).await?, None))
    }

    /// Scans only the first windows of the time range. Returns `None` unless they satisfy the LIMIT.
    async fn read_leading(
        &self,
        scan: &MeasurementScan,
        leading: LeadingWindows,
        source: &StepSource<'a, D>,
    ) -> Result<Option<Started<D::Stream>>> {
        let Reduction::Partials(requested) = &self.pushdown.reduction else { return Ok(None) };
        let (request, context) = (self.request(scan, leading.read_range), &self.context);
        let mut merged = start_scan(scan, self.reader, source, context, &request).await?;
        if let Some((group, chunks)) = merged.next_group(context).await?
            && let Some(partials) =
                Box::pin(MergedPartials::merge(self.plan, &requested.calls, chunks, context)).await?
            && leading.is_enough(&partials)
        {
            let batch = InputBatch::Partials { series: series_id(scan, group), partials };
            return Ok(Some((merged, Some(Box::new(batch)))));
        }
        context.record_scan_peak(merged.peak_bytes());
        Ok(None)
    }

    fn request(&self, scan: &MeasurementScan, range: (i64, i64)) -> ScanRequest {
        let output = match &self.pushdown.reduction {
            Reduction::Partials(partials) => {
                ScanOutput::Partials { window: self.pushdown.window, calls: partials.calls.clone() }
            }
            Reduction::Candidates(selection) => {
                ScanOutput::Candidates(Selection { seed: self.seed, ..selection.clone() })
            }
        };
        let derivations = self.pushdown.derivations.clone();
        ScanRequest { derivations, ..scan_request(scan, self.plan, &self.context, range, output) }
    }
}
