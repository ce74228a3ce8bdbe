//! Executes schema queries, such as `SHOW TAG KEYS`, using the shards' file schemas, tag postings and
//! in-memory index of recently written series. A *source* is a TSM file or a shard's cache.
//!
//! A result is the union of what each source has (`listing.rs`). Files are immutable, so a query resumes from
//! an earlier result for the same files (`checkpoints.rs`). The caches have tag catalogs (`cached.rs`).
//!
//! A file's schema and postings are sufficient unless there are deletes, or the filter tests a tag that is
//! not listed. Then the series are visited in key order, and fully deleted ones are skipped. The time range
//! selects whole files and caches, not individual rows.
//!
//! A query that [hides markers](SchemaQueryKind::hides_markers) skips a series that has nothing else, as if
//! it were deleted. It visits the series of a file for that only if the measurement has markers there.

mod cached;
mod checkpoints;
mod file_batch;
mod listing;
mod page;
mod reader;

use tidemark_memory::{QueryAccount, Reservation};

use self::cached::CacheReader;
use self::listing::Listing;
use self::reader::{OPEN_NS, SchemaReader};
use super::budget::Budget;
use super::request::{ScanCost, SchemaQuery, SchemaQueryKind, SchemaQueryReply};
use super::source::{AccessPattern, ShardFiles, Sources};
use crate::disk::Disk;
use crate::error::Result;
use crate::shard::ShardReadView;
use crate::task::YieldBudget;

/// Executes a schema query over these shards. `charge` counts the memory against the query.
pub async fn query_schema<D: Disk>(
    views: Vec<ShardReadView<D>>,
    request: &SchemaQuery,
    charge: Option<Reservation<QueryAccount>>,
) -> Result<SchemaQueryReply> {
    query_schema_from_sources(&views, request, charge).await
}

/// Executes a schema query over any kind of shard. See [`query_schema`].
pub(crate) async fn query_schema_from_sources<D: Disk>(
    shards: &[impl ShardFiles<D>],
    request: &SchemaQuery,
    charge: Option<Reservation<QueryAccount>>,
) -> Result<SchemaQueryReply> {
    let (budget, yield_budget) = (Budget::new(request.budget_bytes, charge), YieldBudget::new());
    if let SchemaQueryKind::Page(page) = &request.kind {
        let reader = SchemaReader::new(request, &budget, &yield_budget)?;
        return Box::pin(page::read_page(&reader, page, shards)).await.map(SchemaQueryReply::Page);
    }
    if request.kind == SchemaQueryKind::Cost {
        let request = SchemaQuery { kind: SchemaQueryKind::Measurements, ..request.clone() };
        let reader = SchemaReader::new(&request, &budget, &yield_budget)?;
        return Box::pin(reader.cost(shards)).await.map(SchemaQueryReply::Cost);
    }
    let listing = SchemaReader::new(request, &budget, &yield_budget)?.read(shards).await?;
    Ok(listing.into_reply(&yield_budget).await)
}

impl<'a> SchemaReader<'a> {
    async fn read<D: Disk>(&self, shards: &[impl ShardFiles<D>]) -> Result<Listing<'a>> {
        let mut listing = self.read_files(&self.list_files(shards).await?).await?;
        for cache in shards.iter().filter_map(|shard| shard.cache_in(self.request.time)) {
            Box::pin(CacheReader::add_all(self, cache, &mut listing)).await?;
        }
        Ok(listing)
    }

    /// Returns the cost of scanning the requested measurements. Opens all sources at once, like a scan, so
    /// that each series counts once.
    async fn cost<D: Disk>(&self, shards: &[impl ShardFiles<D>]) -> Result<ScanCost> {
        let mut cost = ScanCost { shards: shards.len() as u64, ..ScanCost::default() };
        let stored = if self.named.is_none() { Some(self.read(shards).await?) } else { None };
        let names =
            self.named.iter().flatten().map(|name| &**name).chain(stored.iter().flat_map(Listing::texts));
        let time = self.request.time;
        for name in names.filter(|name| self.matcher.may_match_in(name)) {
            self.yield_budget.consume_at_least(OPEN_NS).await;
            let sources = Sources::open_for_scan(shards, name, time, Vec::new(), self.budget).await?;
            cost.files = cost.files.max(sources.file_count());
            let mut stream = sources.series(self.filter, AccessPattern::All).await?;
            while let Some(series) = stream.next(&sources).await? {
                sources.add_cost(&series, time, &mut cost).await?;
            }
            self.budget.release(sources.reserved_bytes);
        }
        Ok(cost)
    }
}
