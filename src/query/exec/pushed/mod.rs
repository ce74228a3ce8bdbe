//! Reads the input of a SELECT whose functions are [pushed down](crate::plan::pushdown) to the cores.
//!
//! A series is complete before any of it is returned. If it cannot be computed this way, the query reads rows
//! instead, from that series on.

mod candidates;
mod first_last;
mod leading_windows;
mod partials;
mod scan_list;
mod summary_run;

use std::rc::Rc;

use tidemark_engine::scan::request::{ScanChunk, ScanGroup, Selection};

use self::candidates::TieBreaker;
use self::first_last::FirstLastResolver;
pub(crate) use self::partials::MergedPartials;
use self::scan_list::{ScanList, Started};
use self::summary_run::SummaryRun;
use super::input_batch::{INPUT_NS, InputBatch, run_cost_ns, series_id};
use super::merge::{MergedChunk, MergedScan};
use super::read_ahead::ReadAhead;
use super::run_limit::RunLimit;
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
    list: Rc<ScanList<'a, D>>,
    /// The number of measurements whose scans have started.
    started: usize,
    ahead: ReadAhead<'a, D, Started<D::Stream>>,
    first_last: FirstLastResolver<'a, D>,
    ties: TieBreaker<'a, D>,
    running: Option<RunningScan<'a, D>>,
    /// The remaining candidates of the current series.
    ready: std::vec::IntoIter<RowBatch>,
}

struct RunningScan<'a, D: DataSource> {
    scan: &'a MeasurementScan,
    merged: MergedScan<D::Stream>,
    run_limit: Option<RunLimit>,
    /// What did not fit in the last [`SummaryRun`], or was read when the scan started.
    held: Option<Pushed>,
}

impl<D: DataSource> RunningScan<'_, D> {
    /// Returns `None` if the next tag set must be merged on its own.
    async fn next_run(
        &mut self,
        plan: &Plan,
        reduction: &Reduction,
        limit: RunLimit,
        ignores_ties: bool,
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
        let untied = if has_windows || ignores_ties { &[] } else { calls };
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
        let (reader, mut scans) = plan.pushed_scans();
        scans.sort_by_key(|scan| &scan.measurement.schema.measurement);
        if !plan.ascending {
            scans.reverse();
        }
        let list = ScanList { plan, pushdown, reader, scans, storage, context: context.clone(), seed };
        Self::starting_at(Rc::new(list), 0)
    }

    fn starting_at(list: Rc<ScanList<'a, D>>, started: usize) -> Self {
        let (first_last, ties) = (FirstLastResolver::new(), TieBreaker::new(&list));
        Self {
            ahead: list.read_ahead(),
            list,
            started,
            first_last,
            ties,
            running: None,
            ready: Default::default(),
        }
    }

    /// Ends the scan of the current measurement.
    pub(crate) fn skip_source(&mut self) {
        if let Some(running) = self.running.take() {
            self.list.context.record_scan_peak(running.merged.peak_bytes());
        }
    }

    /// Ends all scans. No batches follow.
    pub(crate) fn close(&mut self) {
        *self = Self::starting_at(self.list.clone(), self.list.scans.len());
    }

    pub(crate) async fn next(&mut self) -> Result<Pushed> {
        if let Some(batch) = self.ready.next() {
            return Ok(Pushed::Batch(InputBatch::Rows(batch)));
        }
        self.ahead.reclaim_memory();
        match self.try_next().await {
            // Rows are processed one window at a time, which needs less memory.
            Err(
                QueryError::MemoryLimitExceeded { .. }
                | QueryError::Engine(tidemark_engine::Error::Limit { .. }),
            ) if self.list.pushdown.may_fall_back => Ok(Pushed::NeedsRows),
            result => result,
        }
    }

    async fn try_next(&mut self) -> Result<Pushed> {
        loop {
            let Some(running) = &mut self.running else {
                if self.started == self.list.scans.len() {
                    return Ok(Pushed::End);
                }
                self.start_next().await?;
                continue;
            };
            let ScanList { plan, pushdown, context, .. } = &*self.list;
            let ignores_ties = self.first_last.ignores_ties();
            if let Some(limit) = running.run_limit
                && let Some(run) =
                    running.next_run(plan, &pushdown.reduction, limit, ignores_ties, context).await?
            {
                return Ok(run);
            }
            match self.next_merged().await? {
                Pushed::End => self.skip_source(),
                next => return Ok(next),
            }
        }
    }

    /// Merges the next tag set of the running scan, or several that form a [`SummaryRun`].
    async fn next_merged(&mut self) -> Result<Pushed> {
        let limit = self.running.as_ref().and_then(|running| running.run_limit);
        let mut run = match (&self.list.pushdown.reduction, limit) {
            (Reduction::Partials(requested), Some(limit)) => SummaryRun::new(&requested.calls, limit),
            _ => None,
        };
        while let Some(running) = &mut self.running {
            let next = if let Some(held) = running.held.take() {
                held
            } else if let Some((group, chunks)) = running.merged.next_group(&self.list.context).await? {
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

    async fn start_next(&mut self) -> Result<()> {
        let (list, index) = (&self.list, self.started);
        self.started += 1;
        let started = self.ahead.take(index, |at, source| {
            let list = list.clone();
            Box::pin(async move { list.start(at, &source).await })
        });
        let ((merged, held), scan) = (started.await?, list.scans[index]);
        let run_limit = RunLimit::new(list.plan, scan, list.context.limits());
        self.running = Some(RunningScan { scan, merged, run_limit, held: held.map(|it| Pushed::Batch(*it)) });
        self.first_last.begin_measurement(index);
        self.ties.begin_measurement(index);
        Ok(())
    }

    /// Combines the chunks that all cores have sent for one tag set.
    async fn merge(&mut self, group: ScanGroup, chunks: Vec<ScanChunk>) -> Result<Pushed> {
        let (list, index) = (&self.list, self.started - 1);
        let (plan, scan, context) = (list.plan, list.scans[index], &list.context);
        context.consume_cpu_budget(INPUT_NS * plan.inputs.len() as u64).await?;
        Ok(match &self.list.pushdown.reduction {
            Reduction::Partials(requested) => {
                let Some(mut partials) =
                    MergedPartials::merge(plan, &requested.calls, chunks, context).await?
                else {
                    return Ok(Pushed::NeedsRows);
                };
                if plan.windows.interval.is_none() && !plan.reads_subquery() {
                    let calls = requested.calls.iter().zip(&mut partials.columns);
                    self.first_last.resolve(list, index, &group, calls).await?;
                }
                Pushed::Batch(InputBatch::Partials { series: series_id(scan, group), partials })
            }
            Reduction::Candidates(selection) => {
                let selection = Selection { seed: list.seed, ..selection.clone() };
                let chunks = candidates::merge(&selection, plan, &group, chunks, context).await?;
                let mut batches = candidates::to_batches(&series_id(scan, group), chunks, context).await?;
                for batch in &mut batches {
                    if !self.ties.apply(list, index, &selection, batch).await? {
                        return Ok(Pushed::NeedsRows);
                    }
                }
                self.ready = batches.into_iter();
                self.ready.next().map_or(Pushed::NeedsRows, |batch| Pushed::Batch(InputBatch::Rows(batch)))
            }
        })
    }
}
