//! Reads the input of a SELECT whose functions are [pushed down](crate::plan::pushdown) to the cores.
//!
//! A series is complete before any of it is returned. If it cannot be computed this way, the query reads rows
//! instead, from that series on.

mod candidates;
mod first_last;
mod leading_windows;
mod partials;
mod summary_run;

use tidemark_engine::scan::request::{ScanChunk, ScanGroup, ScanOutput, Selection};

use self::candidates::TieBreaker;
use self::first_last::FirstLastResolver;
use self::leading_windows::LeadingWindows;
pub(crate) use self::partials::MergedPartials;
use self::summary_run::SummaryRun;
use super::input_batch::{INPUT_NS, InputBatch, run_cost_ns, series_id};
use super::merge::{MergedChunk, MergedScan};
use super::run_limit::RunLimit;
use super::scan::{scan_request, start_scan};
use crate::context::QueryContext;
use crate::error::{QueryError, Result};
use crate::plan::pushdown::{Pushdown, Reduction};
use crate::plan::{MeasurementScan, Plan};
use crate::rows::RowBatch;
use crate::source::DataSource;

pub(crate) enum Pushed {
    Batch(InputBatch),
    /// The remaining series must be computed from rows.
    NeedsRows,
    End,
}

/// Reads the measurements one after the other.
pub(crate) struct PushedSource<'a, D: DataSource> {
    plan: &'a Plan,
    pushdown: &'a Pushdown,
    storage: &'a D,
    context: QueryContext,
    /// Seeds the random choices of `sample()`.
    seed: u64,
    /// The inclusive time range of the query that reads the measurements, which may be a subquery.
    read_range: (i64, i64),
    /// The scans that have not started, in reverse order.
    waiting: Vec<&'a MeasurementScan>,
    running: Option<RunningScan<'a, D>>,
    /// The remaining candidates of the current series.
    ready: std::vec::IntoIter<RowBatch>,
}

struct RunningScan<'a, D: DataSource> {
    scan: &'a MeasurementScan,
    merged: MergedScan<D::Stream>,
    /// Set while only the first windows of the time range are scanned, because they may satisfy the LIMIT.
    leading_windows: Option<LeadingWindows>,
    first_last: FirstLastResolver,
    ties: TieBreaker,
    run_limit: Option<RunLimit>,
    /// What did not fit in the last [`SummaryRun`].
    held: Option<Pushed>,
}

impl<D: DataSource> RunningScan<'_, D> {
    /// Returns `None` if the next tag set must be merged on its own.
    async fn next_run(
        &mut self,
        plan: &Plan,
        reduction: &Reduction,
        limit: RunLimit,
        context: &QueryContext,
    ) -> Result<Option<Pushed>> {
        let Reduction::Partials(requested) = reduction else {
            let next = self.merged.next_candidate_run(limit).await?;
            let Some(MergedChunk { group, run, times, columns }) = next else { return Ok(None) };
            context.consume_cpu_budget(run_cost_ns(run.as_ref(), columns.len())).await?;
            let batch = RowBatch { series: series_id(self.scan, group), run, times, columns };
            return Ok(Some(Pushed::Batch(InputBatch::Rows(batch))));
        };
        let (calls, has_windows) = (requested.calls.as_slice(), plan.windows.interval.is_some());
        if (has_windows && plan.windows.is_irregular()) || calls.iter().any(|call| call.kind.has_summary()) {
            return Ok(None);
        }
        let untied = if has_windows || self.first_last.ignores_ties() { &[] } else { calls };
        let Some(run) = self.merged.next_partial_run(limit, has_windows, untied).await? else {
            return Ok(None);
        };
        context.consume_cpu_budget(run_cost_ns(Some(&run.0), calls.len())).await?;
        let series = series_id(self.scan, run.0.group(run.0.len() - 1));
        Ok(Some(match MergedPartials::merge_run(plan, calls, run).await {
            Some(partials) => Pushed::Batch(InputBatch::Partials { series, partials }),
            None => Pushed::NeedsRows,
        }))
    }
}

impl<'a, D: DataSource> PushedSource<'a, D> {
    pub(crate) fn new(
        plan: &'a Plan,
        pushdown: &'a Pushdown,
        storage: &'a D,
        context: &QueryContext,
        seed: u64,
    ) -> Self {
        let (&Plan { read_range, .. }, mut waiting) = plan.pushed_scans();
        waiting.sort_by_key(|scan| &scan.measurement.schema.measurement);
        if plan.ascending {
            waiting.reverse();
        }
        Self {
            plan,
            pushdown,
            storage,
            context: context.clone(),
            seed,
            read_range,
            waiting,
            running: None,
            ready: Default::default(),
        }
    }

    /// Ends the scan of the current measurement.
    pub(crate) fn skip_source(&mut self) {
        if let Some(running) = self.running.take() {
            self.context.record_scan_peak(running.merged.peak_bytes());
        }
    }

    /// Ends all scans. No batches follow.
    pub(crate) fn close(&mut self) {
        (self.waiting, self.running, self.ready) = Default::default();
    }

    pub(crate) async fn next(&mut self) -> Result<Pushed> {
        if let Some(batch) = self.ready.next() {
            return Ok(Pushed::Batch(InputBatch::Rows(batch)));
        }
        match self.try_next().await {
            // Rows are processed one window at a time, which needs less memory.
            Err(
                QueryError::MemoryLimitExceeded { .. }
                | QueryError::Engine(tidemark_engine::Error::Limit { .. }),
            ) if self.pushdown.may_fall_back => Ok(Pushed::NeedsRows),
            result => result,
        }
    }

    async fn try_next(&mut self) -> Result<Pushed> {
        loop {
            let Some(running) = &mut self.running else {
                let Some(scan) = self.waiting.pop() else { return Ok(Pushed::End) };
                self.start(
                    scan,
                    LeadingWindows::for_plan(self.plan).filter(|_| !self.pushdown.may_fall_back),
                )
                .await?;
                continue;
            };
            if let Some(limit) = running.run_limit
                && let Some(run) =
                    running.next_run(self.plan, &self.pushdown.reduction, limit, &self.context).await?
            {
                return Ok(run);
            }
            let (scan, leading_windows) = (running.scan, running.leading_windows.take());
            let next = self.next_merged().await?;
            if leading_windows.is_some_and(|leading| !leading.is_enough(&next)) {
                self.skip_source();
                self.start(scan, None).await?;
            } else if matches!(next, Pushed::End) {
                self.skip_source();
            } else {
                return Ok(next);
            }
        }
    }

    /// Merges the next tag set of the running scan, or several that form a [`SummaryRun`].
    async fn next_merged(&mut self) -> Result<Pushed> {
        let limit = self.running.as_ref().and_then(|running| running.run_limit);
        let mut run = match (&self.pushdown.reduction, limit) {
            (Reduction::Partials(requested), Some(limit)) => SummaryRun::new(&requested.calls, limit),
            _ => None,
        };
        while let Some(running) = &mut self.running {
            let next = if let Some(held) = running.held.take() {
                held
            } else if let Some((group, chunks)) = running.merged.next_group(&self.context).await? {
                self.merge(group, chunks).await?
            } else {
                Pushed::End
            };
            let Some(run) = &mut run else { return Ok(next) };
            let Some(next) = run.push(next) else { continue };
            let (Some(batch), Some(running)) = (run.batch.take(), &mut self.running) else { return Ok(next) };
            running.held = Some(next);
            return Ok(Pushed::Batch(batch));
        }
        Ok(Pushed::End)
    }

    async fn start(
        &mut self,
        scan: &'a MeasurementScan,
        leading_windows: Option<LeadingWindows>,
    ) -> Result<()> {
        let Self { plan, pushdown, storage, .. } = *self;
        let output = match &pushdown.reduction {
            Reduction::Partials(partials) => {
                ScanOutput::Partials { window: pushdown.window, calls: partials.calls.clone() }
            }
            Reduction::Candidates(selection) => {
                ScanOutput::Candidates(Selection { seed: self.seed, ..selection.clone() })
            }
        };
        let range = leading_windows.as_ref().map_or(self.read_range, |leading| leading.read_range);
        let mut request = scan_request(scan, plan, &self.context, range, output);
        request.derivations.clone_from(&pushdown.derivations);
        let reader = if plan.reads_subquery() { plan.pushed_scans().0 } else { plan };
        let merged = Box::pin(start_scan(scan, reader, storage, &self.context, &request)).await?;
        let run_limit = RunLimit::new(plan, scan, self.context.limits());
        let (first_last, ties) = Default::default();
        self.running =
            Some(RunningScan { scan, merged, leading_windows, first_last, ties, run_limit, held: None });
        Ok(())
    }

    /// Combines the chunks that all cores have sent for one tag set.
    async fn merge(&mut self, group: ScanGroup, chunks: Vec<ScanChunk>) -> Result<Pushed> {
        let (plan, storage, context) = (self.plan, self.storage, &self.context);
        let Some(RunningScan { scan, first_last, ties, .. }) = &mut self.running else {
            return Ok(Pushed::End);
        };
        context.consume_cpu_budget(INPUT_NS * plan.inputs.len() as u64).await?;
        Ok(match &self.pushdown.reduction {
            Reduction::Partials(requested) => {
                let Some(mut partials) =
                    MergedPartials::merge(plan, &requested.calls, chunks, context).await?
                else {
                    return Ok(Pushed::NeedsRows);
                };
                if plan.windows.interval.is_none() && !plan.reads_subquery() {
                    let calls = requested.calls.iter().zip(&mut partials.columns);
                    first_last.resolve(scan, plan, storage, context, &group, calls).await?;
                }
                Pushed::Batch(InputBatch::Partials { series: series_id(scan, group), partials })
            }
            Reduction::Candidates(selection) => {
                let selection = Selection { seed: self.seed, ..selection.clone() };
                let chunks = candidates::merge(&selection, plan, &group, chunks, context).await?;
                let mut batches = candidates::to_batches(&series_id(scan, group), chunks, context).await?;
                for batch in &mut batches {
                    if !ties.apply(scan, plan, storage, context, &selection, batch).await? {
                        return Ok(Pushed::NeedsRows);
                    }
                }
                self.ready = batches.into_iter();
                self.ready.next().map_or(Pushed::NeedsRows, |batch| Pushed::Batch(InputBatch::Rows(batch)))
            }
        })
    }
}
