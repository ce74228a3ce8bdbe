//! Adds what files and caches contain to the result of a schema query.

use std::collections::BTreeSet;

use tidemark_model::{TimeRange, series_key};

use super::file_batch::{CatalogUse, FileBatch, QueryFile};
use super::listing::{Listing, NAME_NS};
use crate::data::TagFilter;
use crate::disk::Disk;
use crate::error::Result;
use crate::index::tag_filter::{MEASUREMENT, TagMatcher};
use crate::scan::budget::Budget;
use crate::scan::request::{SchemaQuery, SchemaQueryKind};
use crate::scan::source::{AccessPattern, ShardFiles, ShardSources, Sources};
use crate::shard::CacheView;
use crate::task::YieldBudget;
use crate::tsm::SchemaName;

/// Approximate cost in nanoseconds of opening a measurement.
pub(super) const OPEN_NS: u64 = 2_000;

/// A query for at most this many measurements looks them up, instead of holding whole catalogs.
const LOOKUPS_MAX: usize = 2;

pub(super) struct SchemaReader<'a> {
    pub request: &'a SchemaQuery,
    /// The measurements that the request lists.
    pub named: Option<BTreeSet<&'a [u8]>>,
    pub matcher: TagMatcher,
    /// The series filter, unless it tests only measurement names.
    pub filter: Option<&'a TagFilter>,
    pub budget: &'a Budget,
    /// Decides when to yield the core during work that spans measurements. Each measurement's [`Sources`] has
    /// a separate yield budget.
    pub yield_budget: &'a YieldBudget,
}

impl<'a> SchemaReader<'a> {
    pub(super) fn new(
        request: &'a SchemaQuery,
        budget: &'a Budget,
        yield_budget: &'a YieldBudget,
    ) -> Result<Self> {
        let named = request.measurements.as_ref().map(|names| names.iter().map(Vec::as_slice).collect());
        let matcher = TagMatcher::optional(request.series.as_ref())?;
        let filter = request.series.as_ref().filter(|_| matcher.matches_value(MEASUREMENT, b"").is_none());
        Ok(Self { request, named, matcher, filter, budget, yield_budget })
    }

    pub(super) async fn add_files<D: Disk>(
        &self,
        mut files: &[QueryFile<'_, D, impl ShardFiles<D>>],
        listing: &mut Listing<'_>,
    ) -> Result<()> {
        let is_few = self.named.as_ref().is_some_and(|names| names.len() <= LOOKUPS_MAX);
        let catalog_use = if is_few { CatalogUse::Lookups } else { CatalogUse::Whole };
        // These queries learn from a file's catalog whether it can add anything, and most files cannot.
        let goes_by_catalog =
            matches!(self.request.kind, SchemaQueryKind::Measurements | SchemaQueryKind::Schema);
        let mut exhausted_catalogs = BTreeSet::new();
        while !files.is_empty() && !self.has_found_all(listing) {
            let candidates = if goes_by_catalog { &files[..1] } else { files };
            let batch = FileBatch::open(candidates, catalog_use, self.budget, self.yield_budget).await?;
            files = &files[batch.sources.files.len()..];
            let mut catalog = batch.sources.files[0].reader.catalog_id().filter(|_| goes_by_catalog);
            if catalog.is_some_and(|id| exhausted_catalogs.contains(&id)) {
                continue;
            }
            for name in self.select(batch.catalogs.iter().flat_map(|catalog| catalog.names()), listing).await
            {
                if self.request.kind == SchemaQueryKind::Schema
                    && let [catalog] = batch.catalogs.as_slice()
                    && self.missing(name, catalog.schema_names(name), listing).await.is_empty()
                {
                    continue;
                }
                self.add_measurement(&batch.sources, name, listing).await?;
                catalog = None;
            }
            exhausted_catalogs.extend(catalog);
        }
        Ok(())
    }

    fn has_found_all(&self, listing: &Listing<'_>) -> bool {
        self.request.kind == SchemaQueryKind::Measurements
            && self.named.as_ref().is_some_and(|names| names.len() == listing.texts().len())
    }

    /// Returns the measurements to look for in sources that have the `stored` ones.
    pub(super) async fn select<'n>(
        &'n self,
        stored: impl Iterator<Item = &'n [u8]>,
        listing: &mut Listing<'_>,
    ) -> BTreeSet<&'n [u8]> {
        let stored = self.named.is_none().then_some(stored).into_iter().flatten();
        let (mut names, cost) = (BTreeSet::new(), self.matcher.cost());
        for name in self.named.iter().flatten().map(|name| &**name).chain(stored) {
            if !listing.is_done_with(name) && self.matcher.may_match_in(name) {
                names.insert(name);
            }
            cost.charge(self.yield_budget, NAME_NS).await;
        }
        names
    }

    /// Returns the fields and tag keys that the result does not have yet.
    async fn missing<'n>(
        &self,
        measurement: &[u8],
        names: impl Iterator<Item = SchemaName<'n>>,
        listing: &mut Listing<'_>,
    ) -> Vec<SchemaName<'n>> {
        let mut missing = Vec::new();
        for name in names {
            missing.extend(listing.lacks_name(measurement, name).then_some(name));
            self.yield_budget.consume(NAME_NS).await;
        }
        missing
    }

    /// Adds what a batch of files has of one measurement.
    async fn add_measurement<D: Disk>(
        &self,
        shard: &ShardSources<D>,
        name: &[u8],
        listing: &mut Listing<'_>,
    ) -> Result<()> {
        // The time spent on the previous measurement is unknown here, so always check whether to yield.
        self.yield_budget.consume_at_least(OPEN_NS).await;
        if listing.is_done_with(name) {
            return Ok(());
        }
        let shards = std::slice::from_ref(shard);
        let sources = Sources::open_for_scan(shards, name, TimeRange::ALL, Vec::new(), self.budget).await?;
        match self.request.kind {
            SchemaQueryKind::Schema => return self.add_file_schema(&sources, name, listing).await,
            SchemaQueryKind::TagValues { .. } if self.filter.is_none() && !sources.has_tombstones() => {
                for at in 0..listing.tag_keys.len() {
                    let (key, limit) = (listing.tag_keys[at], listing.limit);
                    sources
                        .for_each_tag_value(key, limit, |value| listing.add_tag_value(name, at, value))
                        .await?;
                }
                return Ok(());
            }
            _ => {}
        }
        let mut remaining = listing.series_needed();
        let mut stream = sources.series(self.filter, AccessPattern::Oldest).await?;
        while remaining > 0
            && let Some(series) = stream.next(&sources).await?
        {
            if sources.has_live_rows(&series).await? {
                listing.add_series(&series.key)?;
                remaining -= 1;
            }
        }
        Ok(())
    }

    /// Adds what a cache has of one measurement.
    pub(super) async fn add_cached(
        &self,
        cache: &CacheView,
        name: &[u8],
        listing: &mut Listing<'_>,
    ) -> Result<()> {
        self.yield_budget.consume(OPEN_NS).await;
        if listing.is_done_with(name) {
            return Ok(());
        }
        let is_schema = self.request.kind == SchemaQueryKind::Schema;
        let (mut count, cost, mut previous) = (0, self.matcher.cost(), Vec::new());
        let positions = cache.measurement_series(&cache.sorted_series(self.yield_budget).await, name);
        for (at, &position) in positions.iter().enumerate() {
            if count == listing.series_needed() {
                break;
            }
            cost.charge(self.yield_budget, 2 * NAME_NS).await;
            cache.prefetch(&positions[at..]);
            if cache.row_count(position) == 0 {
                continue;
            }
            cache.with_key(position, |key| {
                if self.filter.is_some() && !self.matcher.matches_key(key) {
                    return Ok(());
                }
                count += 1;
                if is_schema {
                    // Neighbors usually have the same tag keys, and comparing them is cheaper than lookups.
                    let tag_keys = || series_key::tags(key).map(|(tag, _)| tag);
                    if tag_keys().eq(previous.iter().map(Vec::as_slice)) {
                        return Ok(());
                    }
                    previous = tag_keys().map(Vec::<u8>::from).collect();
                }
                listing.add_series(key)
            })?;
        }
        if is_schema && count > 0 {
            for (field, field_type) in cache.fields_of(name) {
                listing.add_name(name, (&field, Some(field_type)))?;
                self.yield_budget.consume(NAME_NS).await;
            }
        }
        Ok(())
    }

    /// Adds the fields and tag keys that a measurement has in one file. The catalog also lists deleted ones,
    /// so series are visited until the missing ones are confirmed, which usually takes one.
    async fn add_file_schema<D: Disk>(
        &self,
        sources: &Sources<D>,
        name: &[u8],
        listing: &mut Listing<'_>,
    ) -> Result<()> {
        let Some((file, listed)) = sources.files().next() else { return Ok(()) };
        let dropped = file.dropped_fields(name);
        let fields = listed.fields().filter(|field| !dropped.iter().any(|set| set.contains(&field.name)));
        let fields = fields.map(|field| (field.name.as_slice(), Some(field.field_type)));
        // Fields come last, so the last name tells whether any of them is missing.
        let names = listed.tag_keys().map(|key| (key, None)).chain(fields);
        let mut missing = self.missing(name, names, listing).await;
        if missing.is_empty() {
            return Ok(());
        }
        let mut stream = sources.series(self.filter, AccessPattern::Oldest).await?;
        while let Some(&(_, missing_type)) = missing.last()
            && let Some(series) = stream.next(sources).await?
        {
            if !sources.has_live_rows(&series).await? {
                continue;
            }
            listing.add_series(&series.key)?;
            let mut remaining = BTreeSet::new();
            if missing_type.is_some() {
                sources.add_remaining_fields(&series, &mut remaining).await?;
            }
            for (field, field_type) in remaining {
                listing.add_name(name, (&field, Some(field_type)))?;
                self.yield_budget.consume(NAME_NS).await;
            }
            while let Some(&last) = missing.last() {
                if file.tombstones.is_none() && (last.1.is_some() || self.filter.is_none()) {
                    listing.add_name(name, last)?;
                } else if listing.lacks_name(name, last) {
                    break;
                }
                missing.pop();
                self.yield_budget.consume(NAME_NS).await;
            }
        }
        Ok(())
    }
}
