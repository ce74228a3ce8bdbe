//! Reads one [page](crate::scan::page) of a listing.
//!
//! The sources are read one at a time, so memory does not depend on their number. Each is entered by a seek
//! and left at the end of the page, so that all pages together take linear time. For the same reason a filter
//! is tested on keys: evaluating it on the postings would cost the whole file for every page.

mod series;
mod tag_values;

use std::borrow::Cow;
use std::cmp::Ordering;

use tidemark_model::{TimeRange, series_key};

use super::file_batch::QueryFile;
use super::reader::{OPEN_NS, SchemaReader};
use crate::disk::Disk;
use crate::error::Result;
use crate::index::active::SeriesIndex;
use crate::index::catalog::TermCursor;
use crate::scan::page::{ItemKind, ItemOrder, ItemWindow, PageReply, PageRequest, tuple};
use crate::scan::source::{ShardFiles, ShardSources, Sources};
use crate::shard::CacheView;

/// Approximate cost in nanoseconds of testing and adding an item, and of passing over a measurement.
const ITEM_NS: u64 = 400;
const SKIP_NS: u64 = 50;

/// A source may reject one item for this many bytes of a page. That takes about as long as filling the page.
const BYTES_PER_REJECTION: u64 = 32;

struct PageReader<'a> {
    query: &'a SchemaReader<'a>,
    request: &'a PageRequest,
    window: ItemWindow,
    /// How many items of the current source were deleted or did not match.
    rejected: u64,
}

pub(super) async fn read_page<D: Disk>(
    query: &SchemaReader<'_>,
    request: &PageRequest,
    shards: &[impl ShardFiles<D>],
) -> Result<PageReply> {
    // The coordinator may have more memory than this node.
    let bytes_max = request.bytes_max.min(query.budget.free() / 2);
    let window =
        ItemWindow::new(request.kind.order(), request.from.clone(), bytes_max, query.budget.charge());
    let mut reader = PageReader { query, request, window, rejected: 0 };
    for file in query.list_files(shards).await? {
        reader.add_file(&file).await?;
    }
    for cache in shards.iter().filter_map(|shard| shard.cache_in(query.request.time)) {
        reader.add_cache(cache).await?;
    }
    Ok(reader.window.into_reply(query.yield_budget).await)
}

impl PageReader<'_> {
    async fn add_file<D: Disk>(&mut self, file: &QueryFile<'_, D, impl ShardFiles<D>>) -> Result<()> {
        let (query, opened) = (self.query, file.open().await?);
        let catalog = if query.named.is_none() { Some(opened.reader.catalog().await?) } else { None };
        let stored = catalog.iter().flat_map(|catalog| catalog.names());
        let mut names = query.named.iter().flatten().map(|name| &**name).chain(stored);
        let shard = [ShardSources::from_files(vec![opened])];
        self.rejected = 0;
        while let Some(name) = self.next_measurement(&mut names).await {
            let sources =
                Sources::open_for_scan(&shard, name, TimeRange::ALL, Vec::new(), query.budget).await?;
            match &self.request.kind {
                ItemKind::Series(_) => self.add_file_series(&sources, name).await?,
                ItemKind::TagValues { keys, .. } => self.add_file_values(&sources, file.digest, keys).await?,
            }
        }
        Ok(())
    }

    async fn add_cache(&mut self, cache: &CacheView) -> Result<()> {
        let query = self.query;
        let sorted = cache.sorted_series(query.yield_budget).await;
        self.rejected = 0;
        if let Some(named) = &query.named {
            let mut names = named.iter().copied();
            while let Some(name) = self.next_measurement(&mut names).await {
                self.add_cached(cache, &cache.measurement_series(&sorted, name)).await?;
            }
            return Ok(());
        }
        let catalog = cache.catalog(query.yield_budget).await;
        let mut names =
            TermCursor::new(catalog.measurements(), &query.name_prefixes, query.yield_budget).await;
        if self.request.kind != ItemKind::Series(ItemOrder::Bytes) {
            names.skip_leading(|name| self.locate_measurement(name).is_lt());
        }
        while let Some((_, name)) = names.next() {
            match self.test_measurement(name).await {
                Ordering::Less => {}
                Ordering::Equal => self.add_cached(cache, &cache.measurement_series(&sorted, name)).await?,
                Ordering::Greater => break,
            }
        }
        Ok(())
    }

    /// Adds the items of one measurement's series, which are in key order.
    async fn add_cached(&mut self, cache: &CacheView, positions: &[SeriesIndex]) -> Result<()> {
        match self.request.kind {
            ItemKind::Series(_) => self.add_cached_series(cache, positions).await,
            ItemKind::TagValues { .. } => self.add_cached_values(cache, positions).await,
        }
    }

    /// Returns the next of the sorted `names` that can have items within the page.
    async fn next_measurement<'n>(&self, names: &mut impl Iterator<Item = &'n [u8]>) -> Option<&'n [u8]> {
        for name in names {
            match self.test_measurement(name).await {
                Ordering::Less => {}
                Ordering::Equal => return Some(name),
                Ordering::Greater => break,
            }
        }
        None
    }

    /// Works like [`Self::locate_measurement`], but also returns `Less` if the filter rules the name out.
    async fn test_measurement(&self, name: &[u8]) -> Ordering {
        let location = self.locate_measurement(name);
        if location.is_ne() {
            self.query.yield_budget.consume(SKIP_NS).await;
            return location;
        }
        self.query.yield_budget.consume_at_least(OPEN_NS).await;
        if self.query.matcher.may_match_in(name) { Ordering::Equal } else { Ordering::Less }
    }

    /// Returns `Equal` if the measurement overlaps the page, and `Greater` if no later one does either.
    fn locate_measurement(&self, name: &[u8]) -> Ordering {
        let measurement: fn(&[u8]) -> Cow<'_, [u8]> = match self.request.kind {
            ItemKind::TagValues { .. } => |mut item| tuple::take(&mut item),
            ItemKind::Series(ItemOrder::Tags) => series_key::measurement,
            // Escaped keys are not in the order of their measurements.
            ItemKind::Series(ItemOrder::Bytes) => {
                let mut key = series_key::escape_measurement(name);
                let is_after = self.window.locate(&key).is_gt();
                key.push(b',' + 1);
                return if is_after || key <= self.request.from { Ordering::Less } else { Ordering::Equal };
            }
        };
        match self.window.end() {
            Some(end) if *name > *measurement(end) => Ordering::Greater,
            _ => name.cmp(&measurement(&self.request.from)).min(Ordering::Equal),
        }
    }

    fn matches(&self, key: &[u8]) -> bool {
        self.query.filter.is_none() || self.query.matcher.matches_key(key)
    }

    /// Adds or rejects an item within the page. Many rejections end the page, because a source with few
    /// matches would otherwise be read to its end for every page.
    fn offer(&mut self, item: &[u8], is_listed: bool) -> Result<()> {
        if is_listed {
            return self.window.add(item);
        }
        self.rejected += 1;
        if self.rejected > self.request.bytes_max / BYTES_PER_REJECTION {
            self.rejected = 0;
            self.window.end_at(item.to_vec());
        }
        Ok(())
    }
}
