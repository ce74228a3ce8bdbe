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
//! 3. [`cursor`] presents all sources of one series as blocks in time order, which are read only if needed.
//! 4. [`projection`] and [`filter`] apply the row filter and produce the requested columns and types.
//! 5. For row output, [`merger`] merges the series of a tag set by time, or [`rows`] keeps only the first
//!    rows. For aggregate output, [`aggregate`] computes [`partial`] aggregates per [`window`], from
//!    block statistics where possible. Some of them need a [`summary`]. For selectors, [`candidates`] keeps
//!    the rows that can be selected. Both can work on columns that [`derive`](mod@derive) computes.
//!
//! Most series are short, so steps 1 to 4 work on runs of series with reused buffers. Each has a `try_` form
//! that does not wait, and a future for a cache miss or an overlap.
//!
//! A scan yields after a fraction of a millisecond of work. [`budget`] tracks its memory.
//!
//! The query layer also uses [`merge_partials`] and [`filter::Program`] directly.

pub(crate) mod aggregate;
pub mod binary;
pub(crate) mod budget;
pub mod candidates;
mod chunk;
mod context;
pub(crate) mod cursor;
pub mod derive;
pub mod filter;
pub mod gather;
mod groups;
pub mod label_set;
pub mod merge_queue;
pub(crate) mod merger;
mod open_chunk;
pub mod order_key;
pub(crate) mod ordered;
pub mod page;
pub mod partial;
pub(crate) mod passes;
mod presence;
pub(crate) mod projection;
pub mod request;
mod row_output;
pub(crate) mod rows;
pub(crate) mod schema_query;
pub(crate) mod select;
mod series_list;
pub mod source;
pub mod summary;
mod tag_columns;
mod tag_set_key;
pub(crate) mod tag_sets;
pub mod top_series;
pub(crate) mod window;

use std::collections::VecDeque;

use tidemark_memory::{QueryAccount, Reservation};

use crate::disk::Disk;
use crate::error::Result;
use crate::shard::ShardReadView;
use crate::task::YieldBudget;
use aggregate::Aggregation;
use budget::Budget;
use candidates::CandidateTable;
use context::ReadContext;
use projection::Projection;
use request::{ScanChunk, ScanOutput, ScanRequest};
use row_output::{CandidateOutput, RowOutput};
use rows::Buffers;
use source::{ShardFiles, ShardSources, Sources};
use tag_columns::TagColumns;
use tag_sets::TagSets;

pub use partial::merge_partials;
pub use presence::may_have_rows;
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
    output: Output,
    buffers: Buffers,
    /// Finished chunks that [`Scan::next`] has not returned yet.
    ready_chunks: VecDeque<ScanChunk>,
    chunk_count: u64,
}

enum Output {
    Rows(RowOutput),
    Partials(Box<Aggregation>),
    Candidates(Box<CandidateOutput>),
}

impl<D: Disk> Scan<D> {
    /// Starts a scan over these shards, opening the files that overlap its time range. `charge` is the
    /// scan's part of the query's account, and grows as needed.
    ///
    /// Returns `Error::Invalid` if the row filter does not compile.
    pub async fn start(
        views: Vec<ShardReadView<D>>,
        request: ScanRequest,
        charge: Option<Reservation<QueryAccount>>,
    ) -> Result<Self> {
        Self::open(&views, request, charge).await
    }

    /// Starts a scan over sources that are already open, and that the caller accounts for. See
    /// [`Scan::start`].
    pub async fn from_sources(
        shards: Vec<ShardSources<D>>,
        request: ScanRequest,
        charge: Option<Reservation<QueryAccount>>,
    ) -> Result<Self> {
        Self::open(&shards, request, charge).await
    }

    async fn open(
        shards: &[impl ShardFiles<D>],
        mut request: ScanRequest,
        charge: Option<Reservation<QueryAccount>>,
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
        let ScanRequest { time, descending, .. } = request;
        let context =
            ReadContext { sources: &sources, projection: &projection, time, descending, budget: &budget };
        let output = match &request.output {
            &ScanOutput::Rows { limit, lookahead } => {
                Output::Rows(RowOutput { limit, lookahead, reader: None })
            }
            ScanOutput::Partials { window, calls } => {
                Output::Partials(Box::new(Aggregation::new(&context, &request, *window, calls)))
            }
            ScanOutput::Candidates(selection) => {
                let table = CandidateTable::new(selection.clone(), descending);
                Output::Candidates(Box::new(CandidateOutput { table, reserved_bytes: 0 }))
            }
        };
        Ok(Self {
            sources,
            tag_columns,
            projection,
            budget,
            tag_sets: TagSets::new(&request),
            request,
            output,
            buffers: Buffers::default(),
            ready_chunks: VecDeque::new(),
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
        let Self { sources, request, projection, budget, tag_sets, buffers, ready_chunks: out, .. } = self;
        if out.is_empty() {
            let context = &ReadContext {
                sources,
                projection,
                time: request.time,
                descending: request.descending,
                budget,
            };
            match &mut self.output {
                Output::Rows(rows) => rows.next(context, request, tag_sets, buffers, out).await?,
                Output::Partials(partials) => partials.next(context, request, tag_sets, buffers, out).await?,
                Output::Candidates(candidates) => {
                    candidates.next(context, request, tag_sets, buffers, out).await?
                }
            }
            // The scan may now wait for its client.
            if buffers.batch.was_large | sources.release_cache_buffers() {
                *buffers = Buffers::default();
            }
        }
        Ok(out.pop_front())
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
