//! Reads the sources of a SELECT once per [`ReadMode`] that its calls need, and merges those streams. If the
//! calls are pushed down, the streams are opened only if that fails, and they skip the finished series. If
//! it fails for only a few long series, each of them gets its own streams (a *rescan*).
//!
//! A call is a function call in the select list, such as `mean(v)`. A source is a measurement or subquery in
//! the FROM clause.

use std::ops::Bound;
use std::rc::Rc;

use super::by_series::{self, BySeriesSource};
use super::input_batch::InputBatch;
use super::pushed::{MergedPartials, Pushed, PushedSource};
use super::read_ahead::StepSource;
use super::read_mode::{ReadMode, SeriesOverlap, highest_overlap, overlap_sample};
use super::run_limit::RESCAN_VALUES_MIN;
use super::selector_columns;
use super::sources::SourceMerger;
use crate::context::QueryContext;
use crate::error::{QueryError, Result};
use crate::plan::Plan;
use crate::rows::{RowBatch, SeriesId};
use crate::source::DataSource;

/// Rescans run one at a time, so a query gets only a few at first, and then one for every few series.
const INITIAL_RESCANS: u64 = 3;
const SERIES_PER_RESCAN: u64 = 8;

/// The input streams of one SELECT, merged series by series.
pub(crate) struct CallStreams<'a, D: DataSource> {
    plan: &'a Plan,
    storage: &'a D,
    context: QueryContext,
    /// Seeds the random choices of `sample()`.
    seed: u64,
    pushed: Option<PushedSource<'a, D>>,
    /// The series that `streams` read while `pushed` waits.
    rescan: Option<Rc<SeriesId>>,
    /// Grows by one for each pushed series. A rescan costs [`SERIES_PER_RESCAN`].
    rescan_credit: u64,
    /// Replaces `streams` while it is set, with the series of its last batch.
    by_series: Option<(Box<BySeriesSource<'a, D>>, Option<Rc<SeriesId>>)>,
    /// The cached result of [`Self::needs_influxdb_tie_breaking`].
    needs_tie_breaking: Option<bool>,
    /// The indexes of all calls.
    all_calls: Rc<[usize]>,
    /// The series at which `streams` take over from `pushed`.
    first_series: Bound<Rc<SeriesId>>,
    /// Empty until they are needed.
    streams: Vec<CallStream<'a, D>>,
    allows_runs: bool,
}

/// The input of the calls that share a [`ReadMode`].
struct CallStream<'a, D: DataSource> {
    /// Indexes of the calls that consume this stream.
    calls: Rc<[usize]>,
    sources: SourceMerger<'a, D>,
    /// The next batch, read ahead to compare its series with those of the other streams.
    head: Option<InputBatch>,
    ended: bool,
}

impl<'a, D: DataSource> CallStreams<'a, D> {
    pub(crate) fn new(plan: &'a Plan, storage: &'a D, context: &QueryContext, seed: u64) -> Self {
        let pushed =
            plan.pushdown.as_ref().map(|pushdown| PushedSource::new(plan, pushdown, storage, context, seed));
        let (all_calls, first_series) = ((0..plan.calls.len()).collect(), Bound::Unbounded);
        Self {
            plan,
            storage,
            context: context.clone(),
            seed,
            pushed,
            rescan: None,
            rescan_credit: INITIAL_RESCANS * SERIES_PER_RESCAN,
            by_series: None,
            needs_tie_breaking: None,
            all_calls,
            first_series,
            streams: Vec::new(),
            allows_runs: false,
        }
    }

    /// Returns `series` again as rows, because its `partials` do not determine the result. Later series may
    /// come in either form.
    pub(crate) fn read_rows_of(&mut self, series: Rc<SeriesId>, partials: &MergedPartials) {
        let series = partials.run.as_ref().map(|run| series.in_run(run, 0)).unwrap_or(series);
        let can_rescan =
            partials.run.is_none() && self.plan.only_scan().is_some() && self.plan.can_filter_tag_sets();
        if can_rescan && self.rescan_credit >= SERIES_PER_RESCAN && partials.has_values(RESCAN_VALUES_MIN) {
            self.rescan_credit -= SERIES_PER_RESCAN;
            self.rescan = Some(series.clone());
        } else {
            self.end_pushdown();
        }
        self.first_series = Bound::Included(series);
    }

    fn end_pushdown(&mut self) {
        self.pushed.take().iter_mut().for_each(PushedSource::skip_source);
    }

    /// Returns whether [`skip_source`](Self::skip_source) would drop only rows of the last batch's
    /// measurement. That is not guaranteed with several streams, because one may already be reading the next
    /// measurement. It is also not guaranteed if a subquery returns several measurements.
    pub(crate) fn can_skip_source(&self) -> bool {
        matches!(self.streams.as_slice(), [stream] if !stream.sources.is_interleaved())
            && (!self.plan.reads_subquery() || self.plan.reads_one_measurement())
    }

    /// Skips the remaining rows of each stream's current source.
    pub(crate) fn skip_source(&mut self) {
        self.pushed.iter_mut().for_each(PushedSource::skip_source);
        self.streams.iter_mut().for_each(|stream| stream.sources.skip_source());
    }

    /// Returns more rows for the series and calls of the last batch, in any time order, if some are ready.
    pub(crate) fn take_unordered(&mut self) -> Option<RowBatch> {
        let [stream] = self.streams.as_mut_slice() else { return None };
        stream.sources.take_unordered()
    }

    /// Closes all sources, yielding between them. No rows follow.
    pub(crate) async fn close(&mut self) {
        self.pushed.iter_mut().for_each(PushedSource::close);
        self.by_series = None;
        for stream in &mut self.streams {
            stream.sources.close().await;
        }
    }

    /// Returns the next batch and the indexes of the calls that consume it. Each series is complete before
    /// the next begins.
    pub(crate) async fn next(&mut self) -> Result<Option<(Rc<[usize]>, InputBatch)>> {
        if self.rescan.is_some()
            && let Some(next) = Box::pin(self.next_of_rescan()).await?
        {
            return Ok(Some(next));
        }
        if let Some(pushed) = &mut self.pushed {
            match pushed.next().await? {
                Pushed::Batch(batch) => {
                    self.rescan_credit += match &batch {
                        InputBatch::Partials { partials: MergedPartials { run: Some(run), .. }, .. } => {
                            run.len() as u64
                        }
                        _ => 1,
                    };
                    self.first_series = Bound::Excluded(batch.series().clone());
                    return Ok(Some((self.all_calls.clone(), batch)));
                }
                Pushed::End => return Ok(None),
                Pushed::NeedsRows => self.end_pushdown(),
            }
        }
        if self.streams.is_empty() {
            match Box::pin(self.next_by_series()).await? {
                Pushed::Batch(batch) => return Ok(Some((self.all_calls.clone(), batch))),
                Pushed::End => return Ok(None),
                Pushed::NeedsRows => {}
            }
            Box::pin(self.open()).await?;
        }
        while let Some((calls, batch)) = self.next_rows().await? {
            if !self.is_finished(batch.series()) {
                // No later series is skipped, and one stream has all rows of each.
                if let [stream] = self.streams.as_mut_slice()
                    && !std::mem::replace(&mut self.allows_runs, true)
                {
                    stream.sources.allow_runs();
                }
                return Ok(Some((calls, batch)));
            }
            self.context.yield_if_due().await?;
        }
        Ok(None)
    }

    /// Returns the next batch of the rescan, or ends it.
    async fn next_of_rescan(&mut self) -> Result<Option<(Rc<[usize]>, InputBatch)>> {
        let Some(series) = self.rescan.clone() else { return Ok(None) };
        let is_first = self.streams.is_empty();
        let next = async {
            if is_first {
                self.open().await?;
                self.streams.iter_mut().for_each(|stream| stream.sources.restrict_to(&series.tags));
            }
            self.next_rows().await
        };
        match next.await {
            Ok(None) => self.first_series = Bound::Excluded(series),
            // The waiting scan may hold the memory that this one needs.
            Err(QueryError::MemoryLimitExceeded { .. }) if is_first => self.end_pushdown(),
            next => return next,
        }
        (self.rescan, self.streams) = (None, Vec::new());
        Ok(None)
    }

    /// Reads the next batch [one series at a time](by_series), if that is possible.
    async fn next_by_series(&mut self) -> Result<Pushed> {
        let (plan, has_tie) = (self.plan, matches!(self.first_series, Bound::Included(_)));
        if self.by_series.is_none()
            && let Some(scan) = by_series::suitable_scan(plan, has_tie, &self.context)
        {
            let storage = StepSource::direct(self.storage);
            let keys =
                Box::pin(overlap_sample(&storage, scan, plan, self.context.limits().budget_bytes)).await?;
            self.needs_tie_breaking =
                Some(SeriesOverlap::from_sample(&keys, plan) == SeriesOverlap::SharedTagSet);
            let source =
                Box::pin(BySeriesSource::start(plan, scan, &keys, self.storage, &self.context)).await?;
            self.by_series = source.map(|source| (Box::new(source), None));
        }
        while let Some((source, last_series)) = &mut self.by_series {
            match source.next().await? {
                Pushed::Batch(batch) => {
                    *last_series = Some(batch.series().clone());
                    if !self.is_finished(batch.series()) {
                        return Ok(Pushed::Batch(batch));
                    }
                }
                Pushed::End => return Ok(Pushed::End),
                Pushed::NeedsRows => {
                    if let Some(series) = last_series.take().filter(|series| !self.is_finished(series)) {
                        self.first_series = Bound::Excluded(series);
                    }
                    self.by_series = None;
                }
            }
        }
        Ok(Pushed::NeedsRows)
    }

    /// Returns whether the series precedes `first_series`.
    fn is_finished(&self, series: &SeriesId) -> bool {
        let order =
            |first: &SeriesId| if self.plan.ascending { series.cmp(first) } else { first.cmp(series) };
        match &self.first_series {
            Bound::Unbounded => false,
            Bound::Included(first) => order(first).is_lt(),
            Bound::Excluded(first) => order(first).is_le(),
        }
    }

    async fn next_rows(&mut self) -> Result<Option<(Rc<[usize]>, InputBatch)>> {
        if let [stream] = self.streams.as_mut_slice() {
            let batch = stream.sources.next().await?;
            return Ok(batch.map(|batch| (stream.calls.clone(), batch)));
        }
        for stream in &mut self.streams {
            if stream.head.is_none() && !stream.ended {
                stream.head = stream.sources.next().await?;
                stream.ended = stream.head.is_none();
            }
        }
        let streams = self.streams.iter().enumerate();
        let heads = streams.filter_map(|(at, stream)| Some((at, stream.head.as_ref()?.series())));
        let earliest = heads.min_by(|(_, a), (_, b)| if self.plan.ascending { a.cmp(b) } else { b.cmp(a) });
        let Some((at, _)) = earliest else { return Ok(None) };
        let stream = &mut self.streams[at];
        Ok(stream.head.take().map(|batch| (stream.calls.clone(), batch)))
    }

    /// Creates a stream for each group of calls that share a read mode and a copy of the subqueries.
    async fn open(&mut self) -> Result<()> {
        let mut modes: Vec<(ReadMode, Vec<usize>)> = Vec::new();
        for (at, call) in self.plan.calls.iter().enumerate() {
            let mode = ReadMode::for_call(self.plan, &call.node);
            match modes.iter_mut().find(|(existing, _)| *existing == mode) {
                Some((_, calls)) => calls.push(at),
                None => modes.push((mode, vec![at])),
            }
        }
        let is_shared = modes.iter().all(|(mode, _)| *mode == ReadMode::AllInputs);
        if !is_shared && self.needs_tie_breaking.is_none() {
            self.needs_tie_breaking = Some(self.needs_influxdb_tie_breaking().await?);
        }
        if is_shared || self.needs_tie_breaking == Some(false) {
            let mode = selector_columns::read_mode(self.plan).unwrap_or(ReadMode::AllInputs);
            modes = vec![(mode, (0..self.plan.calls.len()).collect())];
        }
        let Self { plan, storage, context, seed, streams, .. } = self;
        let mut open = |mode, calls: &[usize], range| {
            let sources = SourceMerger::new(plan, *storage, context, *seed, mode, range);
            streams.push(CallStream { calls: calls.into(), sources, head: None, ended: false });
        };
        for (mode, mut calls) in modes {
            if !plan.has_subquery_copies() {
                open(mode, &calls, plan.read_range);
                continue;
            }
            let range = |call: &usize| plan.calls[*call].node.read_range();
            calls.sort_by_key(range);
            calls.chunk_by(|a, b| range(a) == range(b)).for_each(|calls| open(mode, calls, range(&calls[0])));
        }
        Ok(())
    }

    /// Returns whether rows with equal timestamps must be merged in InfluxDB's order. False if no such rows
    /// can occur, or if a measurement has too many series to reproduce that order.
    async fn needs_influxdb_tie_breaking(&self) -> Result<bool> {
        let scans = Vec::from_iter(self.plan.scans());
        Ok(highest_overlap(self.storage, &scans, self.plan, &self.context).await?
            == SeriesOverlap::SharedTagSet)
    }
}
