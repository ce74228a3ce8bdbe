//! The read path within one core.
//!
//! [`Scan::start`] takes a [`ScanRequest`] and the [`ShardReadView`]s to read, which stay consistent for the
//! life of the scan. [`Scan::next`] returns one chunk (a batch of rows or aggregates) at a time. Dropping the
//! scan cancels it and releases its memory.
//!
//! 1. [`source`] numbers the shards' files and caches, and finds the series that match the tag filter, in key
//!    order.
//! 2. [`tag_sets`] groups the series into *tag sets*, one per combination of `GROUP BY` tag values, and sorts
//!    the tag sets in scan order.
//! 3. [`cursor`] merges all sources of one series in time order, reading blocks as late as possible.
//! 4. [`projection`] and [`filter`] apply the row filter and produce the requested columns and types.
//! 5. For row output, [`merger`] merges the series of a tag set by time, or [`rows`] keeps only the first
//!    rows. For aggregate output, [`PartialAggregator`] computes [`partial`] aggregates per [`window`], from
//!    block statistics where possible. Some of them need a [`summary`]. For selectors, [`candidates`] keeps
//!    the rows that can be selected. Both can work on columns that [`derive`](mod@derive) computes.
//!
//! A scan yields after a fraction of a millisecond of work. [`budget`] tracks its memory.
//!
//! The query layer also uses [`merge_partials`] and [`filter::Program`] directly.

pub(crate) mod aggregate;
pub mod binary;
pub(crate) mod budget;
pub mod candidates;
mod chunk;
pub(crate) mod cursor;
pub mod derive;
pub mod filter;
pub mod gather;
mod groups;
pub mod merge_queue;
pub(crate) mod merger;
pub mod order_key;
pub(crate) mod ordered;
pub mod partial;
pub(crate) mod passes;
pub(crate) mod projection;
pub mod request;
pub(crate) mod rows;
pub(crate) mod schema_query;
pub(crate) mod select;
pub mod source;
pub mod summary;
mod tag_columns;
mod tag_set_key;
pub(crate) mod tag_sets;
pub mod top_series;
pub(crate) mod window;

use std::cell::Cell;
use std::collections::VecDeque;

use crate::account::Charge;
use crate::disk::Disk;
use crate::error::Result;
use crate::shard::ShardReadView;
use crate::task::YieldBudget;
use aggregate::PartialAggregator;
use budget::Budget;
use candidates::CandidateTable;
use merger::SeriesMerger;
use ordered::OrderedReader;
use projection::Projection;
use request::{ScanChunk, ScanGroup, ScanOutput, ScanRequest, Selection};
use rows::{ReadContext, TOP_ROWS_MAX, TopRows};
use source::{MatchedSeries, ShardFiles, ShardSources, Sources};
use tag_columns::TagColumns;
use tag_sets::{BlockIndexRetention, TagSetSeries, TagSets};

pub use partial::merge_partials;
pub use projection::{OutputRows, convert_numbers};
pub use schema_query::query_schema;

/// Approximate setup cost in nanoseconds per column or aggregate function. A request can have thousands of
/// them.
const COLUMN_NS: u64 = 200;

/// How often a scan checks whether it may keep its caches. Short scans never do.
const PIN_CHECK_CHUNKS: u64 = 32;

/// A running scan on one core. See the module documentation.
pub struct Scan<D: Disk> {
    sources: Sources<D>,
    request: ScanRequest,
    projection: Projection,
    tag_columns: TagColumns,
    budget: Budget,
    tag_sets: TagSets<D>,
    /// Bytes reserved for the series and the `ready_chunks` of the current tag set.
    tag_set_bytes: u64,
    /// The reader for the tag set whose rows are being returned.
    reader: Option<Box<OrderedReader>>,
    /// Finished chunks that [`Scan::next`] has not returned yet.
    ready_chunks: VecDeque<ScanChunk>,
    /// The number of series streamed so far, checked against `series_max`. Counted only without `GROUP BY`
    /// tags; otherwise [`TagSets`] enforces the limit.
    series_count: Cell<u64>,
    /// The chunks since the last check of the caches. A chunk counts once for each of its tag sets.
    chunk_count: u64,
}

impl<D: Disk> Scan<D> {
    /// Starts a scan over these shards, opening the files that overlap its time range. `charge` is the
    /// scan's part of the query's account, and grows as needed.
    ///
    /// Returns `Error::Invalid` if the row filter does not compile.
    pub async fn start(
        views: Vec<ShardReadView<D>>,
        request: ScanRequest,
        charge: Option<Charge>,
    ) -> Result<Self> {
        Self::open(&views, request, charge).await
    }

    /// Starts a scan over sources that are already open, and that the caller accounts for. See
    /// [`Scan::start`].
    pub async fn from_sources(
        shards: Vec<ShardSources<D>>,
        request: ScanRequest,
        charge: Option<Charge>,
    ) -> Result<Self> {
        Self::open(&shards, request, charge).await
    }

    async fn open(
        shards: &[impl ShardFiles<D>],
        mut request: ScanRequest,
        charge: Option<Charge>,
    ) -> Result<Self> {
        request.validate()?;
        YieldBudget::new().consume(COLUMN_NS * request.columns.len() as u64).await;
        let tag_columns = TagColumns::take_from(&mut request);
        let projection = Projection::new(&request)?;
        let mut budget = Budget::new(request.budget_bytes, charge);
        let fields = projection.fields.clone();
        let sources =
            Sources::open_for_scan(shards, &request.measurement, request.time, fields, &budget).await?;
        budget.leave_room_after_opening();
        if matches!(request.output, ScanOutput::Rows { lookahead: false, .. }) {
            budget.restrict_to_target();
        }
        Ok(Self {
            sources,
            tag_columns,
            projection,
            budget,
            request,
            tag_sets: TagSets::Unresolved,
            tag_set_bytes: 0,
            reader: None,
            ready_chunks: VecDeque::new(),
            series_count: Cell::new(0),
            chunk_count: 0,
        })
    }

    /// Returns the next chunk, or `None` at the end.
    pub async fn next(&mut self) -> Result<Option<ScanChunk>> {
        let Some(mut chunk) = self.next_without_tags().await? else { return Ok(None) };
        while chunk.has_room()
            && let Some(next) = self.next_without_tags().await?
        {
            if !chunk.try_append(&next) {
                self.ready_chunks.push_front(next);
                break;
            }
        }
        self.chunk_count += chunk.groups().len() as u64;
        if self.chunk_count >= PIN_CHECK_CHUNKS {
            self.chunk_count = 0;
            self.sources.check_pinned_caches()?;
        }
        self.sources.yield_budget.consume(self.tag_columns.insert_into(&mut chunk)).await;
        Ok(Some(chunk))
    }

    async fn next_without_tags(&mut self) -> Result<Option<ScanChunk>> {
        loop {
            if let Some(chunk) = self.ready_chunks.pop_front() {
                return Ok(Some(chunk));
            }
            if let Some(mut reader) = self.reader.take() {
                match reader.next(&self.read_context()).await {
                    Ok(Some(chunk)) => {
                        self.reader = Some(reader);
                        return Ok(Some(chunk));
                    }
                    Ok(None) => reader.finish(&self.read_context()),
                    Err(error) if self.budget.should_fall_back(&error) && reader.can_fall_back() => {
                        let multi_pass_reader = reader.into_multi_pass(&self.read_context());
                        self.release_tag_set();
                        self.reader = Some(Box::new(multi_pass_reader));
                        continue;
                    }
                    Err(error) => return Err(error),
                }
            }
            let Some((group, tag_set_series)) = self.next_tag_set().await? else { return Ok(None) };
            match &self.request.output {
                ScanOutput::Partials { .. } => self.aggregate(group, tag_set_series).await?,
                ScanOutput::Candidates(selection) => {
                    self.find_candidates(group, tag_set_series, selection.clone()).await?;
                }
                ScanOutput::Rows { limit, lookahead: false } if (1..=TOP_ROWS_MAX).contains(limit) => {
                    self.read_top_rows(group, tag_set_series, *limit).await?;
                }
                ScanOutput::Rows { limit, lookahead } => {
                    let (limit, lookahead) = (*limit, *lookahead);
                    let merge = match self.start_merge(tag_set_series, limit, lookahead).await {
                        Ok(merge) => Some(merge),
                        Err(error) if self.budget.should_fall_back(&error) && !lookahead => {
                            self.release_tag_set();
                            None
                        }
                        Err(error) => return Err(error),
                    };
                    self.reader = Some(self.ordered_reader(group, merge, limit));
                }
            }
        }
    }

    fn read_context(&self) -> ReadContext<'_, D> {
        ReadContext {
            sources: &self.sources,
            projection: &self.projection,
            time: self.request.time,
            descending: self.request.descending,
            budget: &self.budget,
        }
    }

    async fn next_tag_set(&mut self) -> Result<Option<(ScanGroup, TagSetSeries<D>)>> {
        self.release_tag_set();
        let next = self.tag_sets.next(&self.sources, &self.request, &self.budget).await?;
        Ok(next.map(|(group, tag_set_series, bytes)| {
            self.tag_set_bytes = bytes;
            (group, tag_set_series)
        }))
    }

    /// Releases the memory reserved for the series of the current tag set.
    fn release_tag_set(&mut self) {
        self.budget.release(std::mem::take(&mut self.tag_set_bytes));
    }

    async fn next_series(&self, tag_set_series: &mut TagSetSeries<D>) -> Result<Option<MatchedSeries>> {
        match tag_set_series {
            TagSetSeries::List(list) => Ok(list.pop_front()),
            TagSetSeries::Stream { stream, counts_toward_limit } => {
                let series = stream.next(&self.sources).await?;
                if series.is_some() && *counts_toward_limit {
                    self.series_count.update(|count| count + 1);
                    tag_sets::check_series_limit(self.series_count.get(), self.request.series_max)?;
                }
                Ok(series)
            }
        }
    }

    /// Starts a merge of all series of a tag set. See [`ScanOutput::Rows`] for `limit` and `lookahead`.
    async fn start_merge(
        &mut self,
        mut tag_set_series: TagSetSeries<D>,
        limit: u64,
        lookahead: bool,
    ) -> Result<SeriesMerger> {
        let matched_series = match tag_set_series {
            TagSetSeries::List(list) => list.into(),
            TagSetSeries::Stream { .. } => {
                let (mut matched_series, mut retention) =
                    (Vec::new(), BlockIndexRetention::new(&self.budget));
                while let Some(mut series) = self.next_series(&mut tag_set_series).await? {
                    retention.retain_or_drop(&mut series);
                    let bytes = series.bytes() as u64;
                    self.budget.reserve(bytes)?;
                    self.tag_set_bytes += bytes;
                    matched_series.push(series);
                }
                matched_series
            }
        };
        SeriesMerger::new(&self.read_context(), matched_series, limit, lookahead).await
    }

    /// Adds the first `limit` rows of a tag set to `ready_chunks`. If they do not fit in the budget, sets
    /// `reader` to a multi-pass reader instead.
    async fn read_top_rows(
        &mut self,
        group: ScanGroup,
        mut tag_set_series: TagSetSeries<D>,
        limit: u64,
    ) -> Result<()> {
        let mut top = TopRows::new(limit);
        while let Some(series) = self.next_series(&mut tag_set_series).await? {
            match top.add_series(&self.read_context(), series).await {
                Ok(()) => {}
                // The rows do not fit in memory, so fall back to multiple passes.
                Err(error) if self.budget.should_fall_back(&error) => {
                    top.abandon(&self.budget);
                    self.release_tag_set();
                    self.reader = Some(self.ordered_reader(group, None, limit));
                    return Ok(());
                }
                Err(error) => return Err(error),
            }
        }
        top.finish(&self.budget, group, &mut self.ready_chunks);
        Ok(())
    }

    fn ordered_reader(
        &self,
        group: ScanGroup,
        merge: Option<SeriesMerger>,
        limit: u64,
    ) -> Box<OrderedReader> {
        let filter = tag_sets::TagSetFilter::new(&self.request, &group);
        Box::new(OrderedReader::new(group, merge, filter, self.request.series_max, limit))
    }

    /// Computes the partial aggregates of a tag set and adds them to `ready_chunks`.
    async fn aggregate(&mut self, group: ScanGroup, mut tag_set_series: TagSetSeries<D>) -> Result<()> {
        let ScanOutput::Partials { window, calls } = &self.request.output else { return Ok(()) };
        let descending = self.request.descending;
        let aggregator = PartialAggregator {
            sources: &self.sources,
            projection: &self.projection,
            calls,
            window: *window,
            uses_stats: !calls.iter().all(|call| call.kind.has_summary()),
            time: self.request.time,
            budget: &self.budget,
        };
        let mut state = None;
        while let Some(series) = self.next_series(&mut tag_set_series).await? {
            let state = state.get_or_insert_with(|| aggregator.new_state());
            self.sources.yield_budget.consume(COLUMN_NS * calls.len() as u64).await;
            aggregator.add_series(state, &series).await?;
        }
        let Some(state) = state else { return Ok(()) };
        self.sources.yield_budget.consume(COLUMN_NS * calls.len() as u64).await;
        self.tag_set_bytes += state.reserved_bytes;
        self.ready_chunks =
            state.table.into_chunks(group, descending, &self.sources.yield_budget).await.into();
        Ok(())
    }

    /// Adds the rows of a tag set that a selector may return to `ready_chunks`.
    async fn find_candidates(
        &mut self,
        group: ScanGroup,
        mut tag_set_series: TagSetSeries<D>,
        selection: Selection,
    ) -> Result<()> {
        let (mut table, mut reserved_bytes) = (CandidateTable::new(selection, self.request.descending), 0);
        while let Some(series) = self.next_series(&mut tag_set_series).await? {
            candidates::read_series(&self.read_context(), &mut table, &mut reserved_bytes, series).await?;
        }
        self.tag_set_bytes += reserved_bytes;
        self.ready_chunks = table.finish(&group, &self.sources.yield_budget).await.into();
        Ok(())
    }

    /// Returns the bytes currently reserved.
    #[cfg(test)]
    pub(crate) fn used_bytes(&self) -> u64 {
        self.budget.used()
    }

    /// Returns the peak number of bytes reserved so far.
    pub fn peak_bytes(&self) -> u64 {
        self.budget.peak()
    }
}

#[cfg(all(test, feature = "sim"))]
#[allow(clippy::unwrap_used, reason = "a test may panic")]
mod tests;
