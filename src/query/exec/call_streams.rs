//! Reads the sources of a SELECT once per [`ReadMode`] that its calls need, and merges those streams.
//!
//! A call is a function call in the select list, such as `mean(v)`. A source is a measurement or subquery in
//! the FROM clause.

use std::cmp::Ordering;
use std::rc::Rc;

use super::read_mode::{ReadMode, SeriesOverlap, series_overlap};
use super::selector_columns;
use super::sources::{InputBatch, SourceMerger};
use crate::context::QueryContext;
use crate::error::Result;
use crate::plan::{Plan, PlannedSource};
use crate::rows::SeriesId;
use crate::source::DataSource;

/// The input streams of one SELECT, merged series by series.
pub(crate) struct CallStreams<'a, D: DataSource> {
    plan: &'a Plan,
    storage: &'a D,
    context: QueryContext,
    /// Seeds the random choices of `sample()`.
    seed: u64,
    /// Empty until the first call to `next`.
    streams: Vec<CallStream<'a, D>>,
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
        Self { plan, storage, context: context.clone(), seed, streams: Vec::new() }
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
        self.streams.iter_mut().for_each(|stream| stream.sources.skip_source());
    }

    /// Closes all sources, yielding between them. No rows follow.
    pub(crate) async fn close(&mut self) {
        for stream in &mut self.streams {
            stream.sources.close().await;
        }
    }

    /// Returns the next batch and the indexes of the calls that consume it. Each series is complete before
    /// the next begins.
    pub(crate) async fn next(&mut self) -> Result<Option<(Rc<[usize]>, InputBatch)>> {
        if self.streams.is_empty() {
            self.open().await?;
        }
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
        let mut earliest: Option<(usize, &SeriesId)> = None;
        for (at, stream) in self.streams.iter().enumerate() {
            let Some(series) = stream.head.as_ref().map(|head| &**head.series()) else { continue };
            let earlier = if self.plan.ascending { Ordering::Less } else { Ordering::Greater };
            if earliest.is_none_or(|(_, earliest)| series.cmp(earliest) == earlier) {
                earliest = Some((at, series));
            }
        }
        let Some((at, _)) = earliest else { return Ok(None) };
        let stream = &mut self.streams[at];
        Ok(stream.head.take().map(|batch| (stream.calls.clone(), batch)))
    }

    /// Groups the calls by read mode and creates a stream for each group.
    async fn open(&mut self) -> Result<()> {
        let mut modes: Vec<(ReadMode, Vec<usize>)> = Vec::new();
        for (at, call) in self.plan.calls.iter().enumerate() {
            let mode = ReadMode::for_call(self.plan, &call.node);
            match modes.iter_mut().find(|(existing, _)| *existing == mode) {
                Some((_, calls)) => calls.push(at),
                None => modes.push((mode, vec![at])),
            }
        }
        let is_shared =
            self.plan.partials.is_some() || modes.iter().all(|(mode, _)| *mode == ReadMode::AllInputs);
        if is_shared || !self.needs_influxdb_tie_breaking().await? {
            let mode = selector_columns::read_mode(self.plan).unwrap_or(ReadMode::AllInputs);
            modes = vec![(mode, (0..self.plan.calls.len()).collect())];
        }
        let Self { plan, storage, context, seed, .. } = self;
        self.streams = modes
            .into_iter()
            .map(|(mode, calls)| CallStream {
                calls: calls.into(),
                sources: SourceMerger::new(plan, *storage, context, *seed, mode),
                head: None,
                ended: false,
            })
            .collect();
        Ok(())
    }

    /// Returns whether rows with equal timestamps must be merged in InfluxDB's order. False if no such rows
    /// can occur, or if a measurement has too many series to reproduce that order.
    async fn needs_influxdb_tie_breaking(&self) -> Result<bool> {
        let budget_bytes = self.context.limits().budget_bytes;
        let mut may_tie = false;
        for planned in &self.plan.sources {
            let PlannedSource::Measurement(scan) = planned else { continue };
            match series_overlap(self.storage, scan, self.plan, budget_bytes).await? {
                SeriesOverlap::Disjoint => {}
                SeriesOverlap::SharedTagSet => may_tie = true,
                SeriesOverlap::TooManySeries => return Ok(false),
            }
        }
        Ok(may_tie)
    }
}
