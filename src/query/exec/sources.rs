//! Reads the sources of a SELECT and merges their rows.
//!
//! Measurements with different names are read in sequence. If several sources may return the same series (a
//! repeated measurement, or subqueries), their rows are merged with the same heap as in InfluxDB, so that
//! ties have the same order.
//!
//! Ties are rows with equal timestamps. Auxiliary columns are the fields and tags that are selected outside
//! any function call, such as `host` in `SELECT max(v), host`.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::{HashSet, VecDeque};

use tidemark_engine::data::{Column, TagFilter};

use super::contract::Contract;
use super::go_heap;
use super::input_batch::{INPUT_NS, InputBatch, run_cost_ns, series_id};
use super::merge::{MergedChunk, MergedScan};
use super::read_ahead::ReadAhead;
use super::read_mode::ReadMode;
use super::run_limit::RunLimit;
use super::scan::open_scan;
use super::subquery::SubqueryReader;
use crate::context::QueryContext;
use crate::error::Result;
use crate::plan::{MeasurementScan, Plan, PlannedSource};
use crate::rows::{self, RowBatch};
use crate::source::DataSource;

/// Estimated cost of merging one row through the heap, in nanoseconds.
const MERGE_ROW_NS: u64 = 100;
/// Estimated cost of closing an unfinished source, in nanoseconds.
const CLOSE_NS: u64 = 6_000;

/// Merges all sources of one SELECT.
pub(crate) struct SourceMerger<'a, D: DataSource> {
    plan: &'a Plan,
    context: QueryContext,
    /// The sources that have not ended, or all if they are interleaved.
    streams: VecDeque<SourceStream<'a, D>>,
    /// Starts the scans. A subquery has none.
    ahead: ReadAhead<'a, D, Option<MergedScan<D::Stream>>>,
    /// True if several sources may return the same series, which requires a row-by-row merge.
    interleaved: bool,
    /// A heap of the indexes of streams that have rows. `None` until the first read.
    heap: Option<Vec<usize>>,
    /// `None` if `first` or `last` reads against the direction of the query.
    contract: Option<Contract>,
}

impl<'a, D: DataSource> SourceMerger<'a, D> {
    /// Creates the merger for the calls that read `range`, without reading anything. `seed` seeds the random
    /// choices of `sample()`.
    pub(crate) fn new(
        plan: &'a Plan,
        storage: &'a D,
        context: &QueryContext,
        seed: u64,
        mode: ReadMode,
        range: (i64, i64),
    ) -> Self {
        let mut streams: Vec<SourceStream<'a, D>> = Vec::with_capacity(plan.sources.len());
        let mut names: HashSet<&[u8]> = HashSet::new();
        let mut interleaved = false;
        let source_count = plan.sources_for(range).count();
        for planned in plan.sources_for(range).filter(|_| !plan.has_empty_result) {
            let state = match planned {
                PlannedSource::Measurement(scan) => {
                    interleaved |= !names.insert(&scan.measurement.schema.measurement);
                    let Some(scan) = mode.narrowed(plan, scan) else { continue };
                    SourceState::Scan { scan, mode, range, merged: None, reversed_chunks: None }
                }
                PlannedSource::Subquery(subquery) => {
                    interleaved |= source_count > 1;
                    let stream = subquery.plan.open(storage, context, seed);
                    SourceState::Subquery(Box::new(SubqueryReader::new(plan, subquery, stream)))
                }
            };
            streams.push(SourceStream { state, head: None, next_row: 0, run_limit: None, ended: false });
        }
        // Series are ordered by measurement name.
        streams.sort_by(|a, b| match (&a.state, &b.state) {
            (SourceState::Scan { scan: a, .. }, SourceState::Scan { scan: b, .. }) => {
                let by_name = a.measurement.schema.measurement.cmp(&b.measurement.schema.measurement);
                if plan.ascending { by_name } else { by_name.reverse() }
            }
            _ => Ordering::Equal,
        });
        let contract = (mode.is_descending(plan) != plan.ascending).then(Contract::default);
        let ahead = ReadAhead::new(storage, context, streams.len());
        let (context, streams) = (context.clone(), streams.into());
        Self { plan, context, streams, ahead, interleaved, heap: None, contract }
    }

    /// Restricts the measurements to one tag set. Call it before the first read.
    pub(crate) fn restrict_to(&mut self, tag_values: &[Vec<u8>]) {
        for stream in &mut self.streams {
            let SourceState::Scan { scan, .. } = &mut stream.state else { continue };
            let tags = self.plan.dimensions.iter().zip(tag_values);
            let tags = tags.map(|(name, value)| TagFilter::Equal {
                name: name.clone().into_bytes(),
                value: value.clone(),
            });
            scan.to_mut().restrictions.extend(tags);
        }
    }

    /// Lets the batches from now on be runs.
    pub(crate) fn allow_runs(&mut self) {
        for stream in self.streams.iter_mut().filter(|_| !self.interleaved) {
            if let SourceState::Scan { scan, range, .. } = &stream.state
                && *range == self.plan.read_range
            {
                stream.run_limit = RunLimit::new(self.plan, scan, self.context.limits());
            }
        }
    }

    /// See [`SubqueryReader::take_unordered`].
    pub(crate) fn take_unordered(&mut self) -> Option<RowBatch> {
        match &mut self.streams.front_mut()?.state {
            SourceState::Subquery(reader) if !self.interleaved => reader.take_unordered(),
            _ => None,
        }
    }

    /// Returns whether several sources may return rows of the same series.
    pub(crate) fn is_interleaved(&self) -> bool {
        self.interleaved
    }

    /// Skips the remaining rows of the current source.
    pub(crate) fn skip_source(&mut self) {
        if let Some(stream) = self.streams.pop_front()
            && let SourceState::Scan { merged: Some(merged), .. } = &stream.state
        {
            self.context.record_scan_peak(merged.peak_bytes());
        }
    }

    /// Closes all sources, yielding between them. No rows follow.
    pub(crate) async fn close(&mut self) {
        self.heap = Some(Vec::new());
        self.ahead.clear();
        while let Some(stream) = self.streams.pop_front() {
            if let SourceState::Subquery(mut reader) = stream.state {
                reader.close(&self.context).await;
            }
            // `charge` yields when the time slice is used up. Ignore its cancellation error, because the
            // cleanup must finish.
            let _ = self.context.consume_cpu_budget(CLOSE_NS).await;
        }
    }

    /// Returns the next batch.
    pub(crate) async fn next(&mut self) -> Result<Option<InputBatch>> {
        self.ahead.reclaim_memory();
        let mut next = if self.interleaved { self.next_merged().await? } else { None };
        while !self.interleaved && !self.streams.is_empty() {
            self.start(0).await?;
            let stream = &mut self.streams[0];
            stream.load_head(self.plan, &self.context).await?;
            next = stream.head.take();
            if next.is_some() {
                break;
            }
            self.streams.pop_front();
        }
        if let (Some(contract), Some(InputBatch::Rows(batch))) = (&mut self.contract, &next) {
            contract.check_input(self.plan, batch);
        }
        Ok(next)
    }

    /// Starts the scan of a source, unless it is a subquery or has started.
    async fn start(&mut self, at: usize) -> Result<()> {
        let Self { plan, context, streams, ahead, .. } = self;
        if streams[at].ended || !matches!(streams[at].state, SourceState::Scan { merged: None, .. }) {
            return Ok(());
        }
        let (plan, removed) = (*plan, ahead.count() - streams.len());
        let started = ahead.take(removed + at, |index, source| match &streams[index - removed].state {
            SourceState::Scan { scan, mode, .. } => {
                let (scan, mode, context) = (scan.clone(), *mode, context.clone());
                Box::pin(async move { open_scan(&scan, plan, &source, &context, mode).await.map(Some) })
            }
            SourceState::Subquery(_) => Box::pin(async { Ok(None) }),
        });
        let started = started.await?;
        if let SourceState::Scan { merged, .. } = &mut streams[at].state {
            *merged = started;
        }
        Ok(())
    }

    /// Reads the first batch of every source, and returns the heap of those that have one.
    async fn start_all(&mut self) -> Result<Vec<usize>> {
        let mut heap = Vec::new();
        for at in 0..self.streams.len() {
            self.start(at).await?;
            self.streams[at].load_head(self.plan, &self.context).await?;
            heap.extend(self.streams[at].head.is_some().then_some(at));
        }
        go_heap::init(&mut heap, &|a, b| precedes(&self.streams[*a], &self.streams[*b], self.plan));
        Ok(heap)
    }

    /// Returns the next run of rows that come from a single source.
    async fn next_merged(&mut self) -> Result<Option<InputBatch>> {
        if self.heap.is_none() {
            self.heap = Some(self.start_all().await?);
        }
        let Self { plan, context, streams, heap: Some(heap), .. } = self else { return Ok(None) };
        let pop = |heap: &mut Vec<usize>, streams: &VecDeque<SourceStream<'a, D>>| {
            go_heap::pop(heap, &|a, b| precedes(&streams[*a], &streams[*b], plan))
        };
        let Some(current) = pop(heap, streams) else { return Ok(None) };
        let first = streams[current].next_row;
        loop {
            let stream = &mut streams[current];
            stream.next_row += 1;
            let rows = stream.head_len();
            if stream.next_row >= rows {
                context.consume_cpu_budget(MERGE_ROW_NS * (rows - first) as u64).await?;
                let mut head = stream.head.take();
                stream.next_row = 0;
                if let Some(InputBatch::Rows(batch)) = &mut head {
                    batch.retain_range(first..rows);
                }
                // InfluxDB pushes a source's next row onto the heap before the next pop.
                stream.load_head(plan, context).await?;
                if stream.head.is_some() {
                    go_heap::push(heap, current, &|a, b| precedes(&streams[*a], &streams[*b], plan));
                }
                return Ok(head);
            }
            go_heap::push(heap, current, &|a, b| precedes(&streams[*a], &streams[*b], plan));
            if heap[0] != current {
                let (stream, end) = (&streams[current], streams[current].next_row);
                context.consume_cpu_budget(MERGE_ROW_NS * (end - first) as u64).await?;
                let Some(InputBatch::Rows(batch)) = &stream.head else { return Ok(None) };
                return Ok(Some(InputBatch::Rows(batch.slice(first..end))));
            }
            pop(heap, streams);
        }
    }
}

/// Returns whether the next row of `a` sorts before that of `b`. Compares series, time, and then the
/// selected columns of a query without calls, up to the first that is not a string.
fn precedes<D: DataSource>(a: &SourceStream<'_, D>, b: &SourceStream<'_, D>, plan: &Plan) -> bool {
    let (Some(a_head), Some(b_head)) = (&a.head, &b.head) else { return false };
    let by_time = || a_head.time(a.next_row).cmp(&b_head.time(b.next_row));
    let mut order = a_head.series().cmp(b_head.series()).then_with(by_time);
    if order.is_eq() && plan.calls.is_empty() {
        let by_text = |at: &usize| Some(a_head.text(*at, a.next_row)?.cmp(b_head.text(*at, b.next_row)?));
        let mut by_columns = plan.aux[..plan.selected_aux_count].iter().map_while(by_text);
        order = by_columns.find(|order| order.is_ne()).unwrap_or(Ordering::Equal);
    }
    if plan.ascending { order.is_lt() } else { order.is_gt() }
}

/// The read state of one source.
struct SourceStream<'a, D: DataSource> {
    state: SourceState<'a, D>,
    /// The batch that has been read but not yet returned in full.
    head: Option<InputBatch>,
    /// The next row of `head`, when sources are interleaved.
    next_row: usize,
    run_limit: Option<RunLimit>,
    ended: bool,
}

enum SourceState<'a, D: DataSource> {
    Scan {
        scan: Cow<'a, MeasurementScan>,
        mode: ReadMode,
        /// The rows to return. The scan covers the range of the whole plan.
        range: (i64, i64),
        /// The running scan. `None` before it starts and after it ends.
        merged: Option<MergedScan<D::Stream>>,
        /// Buffered rows for `first` or `last`, if the scan ran in the opposite direction to the query's
        /// ORDER BY.
        reversed_chunks: Option<std::vec::IntoIter<MergedChunk>>,
    },
    Subquery(Box<SubqueryReader<'a>>),
}

impl<D: DataSource> SourceStream<'_, D> {
    /// Returns the number of rows in `head`.
    fn head_len(&self) -> usize {
        match &self.head {
            Some(InputBatch::Rows(batch)) => batch.times.len(),
            _ => 0,
        }
    }

    /// Reads the next batch into `head`, unless it is already set or the source is exhausted. A scan
    /// must have started.
    async fn load_head(&mut self, plan: &Plan, context: &QueryContext) -> Result<()> {
        while self.head.is_none() && !self.ended {
            self.head = match &mut self.state {
                SourceState::Scan { scan, mode, range, merged, reversed_chunks } => {
                    let Some(merged_scan) = merged else { return Ok(()) };
                    if reversed_chunks.is_none() && mode.is_descending(plan) == plan.ascending {
                        let mut fetched = Vec::new();
                        while let Some(chunk) = merged_scan.next(None).await? {
                            fetched.push(chunk);
                        }
                        fetched.reverse();
                        *reversed_chunks = Some(fetched.into_iter());
                    }
                    let fetched = match reversed_chunks {
                        Some(reversed_chunks) => reversed_chunks.next(),
                        None => merged_scan.next(self.run_limit).await?,
                    };
                    let Some(fetched) = fetched else {
                        context.record_scan_peak(merged_scan.peak_bytes());
                        self.ended = true;
                        *merged = None;
                        break;
                    };
                    let run_ns = run_cost_ns(fetched.run.as_ref(), fetched.columns.len());
                    context.consume_cpu_budget(run_ns + INPUT_NS * plan.inputs.len() as u64).await?;
                    let mut batch = scan_chunk_to_input(scan, plan, fetched);
                    if *range != plan.read_range {
                        batch.retain_range(rows::in_range(&batch.times, *range, plan.ascending));
                    }
                    (!batch.times.is_empty()).then_some(InputBatch::Rows(batch))
                }
                SourceState::Subquery(reader) => {
                    let next = reader.next(context).await?;
                    self.ended = next.is_none();
                    next
                }
            };
        }
        Ok(())
    }
}

/// Rearranges the columns of a scan into the plan's inputs. An input that the measurement lacks is null.
fn scan_chunk_to_input(scan: &MeasurementScan, plan: &Plan, merged: MergedChunk) -> RowBatch {
    let MergedChunk { group, run, times, columns } = merged;
    if scan.positions.iter().all(Option::is_some) {
        return RowBatch { series: series_id(scan, group), run, times, columns };
    }
    let mut columns: Vec<Option<Column>> = columns.into_iter().map(Some).collect();
    let columns = scan
        .positions
        .iter()
        .zip(&plan.inputs)
        .map(|(position, input)| {
            position
                .and_then(|at| columns.get_mut(at).and_then(Option::take))
                .unwrap_or_else(|| rows::absent(input.kind.field_type(), times.len()))
        })
        .collect();
    RowBatch { series: series_id(scan, group), run, times, columns }
}
