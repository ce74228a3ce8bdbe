//! Adds what files contain to the result of a schema query.

use std::collections::BTreeSet;

use tidemark_model::{MARKER_FIELD, TimeRange};

use super::file_batch::{CatalogUse, FileBatch, QueryFile};
use super::listing::{Listing, NAME_NS, Step};
use crate::data::TagFilter;
use crate::disk::Disk;
use crate::error::Result;
use crate::index::prefixes::ANY_PREFIX;
use crate::index::tag_filter::{MEASUREMENT, TagMatcher};
use crate::scan::budget::Budget;
use crate::scan::request::{SchemaQuery, SchemaQueryKind};
use crate::scan::select::prefers_scan;
use crate::scan::source::{AccessPattern, ShardFiles, ShardSources, Sources};
use crate::task::YieldBudget;
use crate::tsm::{Catalog, SchemaName};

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
    /// The name of every matching measurement starts with one of these.
    pub name_prefixes: Vec<Vec<u8>>,
    /// The same for the listed tag values, if each can be tested without its series.
    pub value_prefixes: Option<Vec<Vec<u8>>>,
    /// The only values that can match, if the filter lists them. Files look them up in place of the prefixes.
    exact_values: Option<Vec<Vec<u8>>>,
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
        let name_prefixes = matcher.prefixes(MEASUREMENT);
        let value_prefixes = match &request.kind {
            SchemaQueryKind::TagValues { .. } if filter.is_none() => Some(ANY_PREFIX.to_vec()),
            SchemaQueryKind::TagValues { keys } if keys.len() == 1 && matcher.depends_only_on(&keys[0]) => {
                Some(matcher.prefixes(&keys[0]))
            }
            _ => None,
        };
        let exact_values = filter.and(value_prefixes.as_ref()).and_then(|_| matcher.listed_values());
        Ok(Self {
            request,
            named,
            matcher,
            filter,
            name_prefixes,
            value_prefixes,
            exact_values,
            budget,
            yield_budget,
        })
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
            self.request.kind == SchemaQueryKind::Measurements || self.request.kind.is_schema();
        let mut exhausted_catalogs = BTreeSet::new();
        while !files.is_empty() && !self.has_found_all(listing) {
            let candidates = if goes_by_catalog { &files[..1] } else { files };
            let batch = FileBatch::open(candidates, catalog_use, self.budget, self.yield_budget).await?;
            files = &files[batch.sources.files.len()..];
            if goes_by_catalog && let [catalog] = batch.catalogs.as_slice() {
                let id = batch.sources.files[0].reader.catalog_id();
                if id.is_none_or(|id| !exhausted_catalogs.contains(&id))
                    && self.add_from_catalog(&batch.sources, catalog, listing).await?
                {
                    exhausted_catalogs.extend(id);
                }
                continue;
            }
            let stored = batch.catalogs.iter().flat_map(|catalog| catalog.names_with(&self.name_prefixes));
            for name in self.select(stored, listing).await {
                self.add_measurement(&batch.sources, name, listing).await?;
            }
        }
        Ok(())
    }

    /// Adds the measurements or schemas of a single file. Returns whether the catalog was sufficient, in
    /// which case other files with the same one have nothing to add.
    async fn add_from_catalog<D: Disk>(
        &self,
        file: &ShardSources<D>,
        catalog: &Catalog,
        listing: &mut Listing<'_>,
    ) -> Result<bool> {
        let (is_schema, cost) = (self.request.kind.is_schema(), self.matcher.cost());
        let mut is_sufficient = true;
        for name in self.named_or(catalog.names_with(&self.name_prefixes)) {
            cost.charge(self.yield_budget, 2 * NAME_NS).await;
            if listing.ends_before(name) {
                break;
            }
            if !self.matcher.may_match_in(name) || listing.is_done_with(name) {
                continue;
            }
            // A compaction keeps the name of a measurement whose rows it drops, but none of its fields.
            let is_exact = self.filter.is_none()
                && catalog.schema_names(name).any(|(_, field_type)| field_type.is_some())
                && !catalog.schema_names(name).any(|listed| listing.hides(listed))
                && !file.files[0].may_be_masked(name, self.yield_budget);
            if is_exact && is_schema {
                for listed in catalog.schema_names(name) {
                    listing.add_name(name, listed)?;
                    self.yield_budget.consume(NAME_NS).await;
                }
            } else if is_exact {
                listing.add_measurement(name)?;
            } else if !is_schema || !self.missing(name, catalog.schema_names(name), listing).await.is_empty()
            {
                self.add_measurement(file, name, listing).await?;
                is_sufficient = false;
            }
        }
        Ok(is_sufficient)
    }

    /// Returns the measurements that the request lists, or else the `stored` ones.
    fn named_or<'n>(&'n self, stored: impl Iterator<Item = &'n [u8]>) -> impl Iterator<Item = &'n [u8]> {
        let stored = self.named.is_none().then_some(stored).into_iter().flatten();
        self.named.iter().flatten().map(|name| &**name).chain(stored)
    }

    fn has_found_all(&self, listing: &Listing<'_>) -> bool {
        self.request.kind == SchemaQueryKind::Measurements
            && self.named.as_ref().is_some_and(|names| names.len() == listing.texts().len())
    }

    /// Returns the measurements to look for in sources that have the `stored` ones.
    async fn select<'n>(
        &'n self,
        stored: impl Iterator<Item = &'n [u8]>,
        listing: &mut Listing<'_>,
    ) -> BTreeSet<&'n [u8]> {
        let (mut names, cost) = (BTreeSet::new(), self.matcher.cost());
        for name in self.named_or(stored) {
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
        if self.request.kind.is_schema() {
            return self.add_file_schema(&sources, name, listing).await;
        }
        if let Some(prefixes) = self.value_prefixes.as_ref().filter(|_| !sources.has_tombstones()) {
            for at in 0..listing.tag_keys.len() {
                self.add_file_tag_values(&sources, at, prefixes, listing).await?;
            }
            return Ok(());
        }
        let (mut remaining, hides_markers) = (listing.series_needed(), self.hides_markers_in(&sources));
        let mut stream = sources.series(self.filter, AccessPattern::Oldest).await?;
        while remaining > 0
            && let Some(series) = stream.next(&sources).await?
        {
            match listing.step_at(&series.key) {
                Step::Visit => {
                    let is_listed = match hides_markers {
                        true => {
                            listing.may_lack_series(name, &series.key)
                                && Box::pin(sources.has_live_values(&series)).await?
                        }
                        false => sources.has_live_rows(&series).await?,
                    };
                    if is_listed {
                        listing.add_series(&series.key)?;
                        remaining -= 1;
                    }
                }
                Step::SkipTo(target) => Box::pin(stream.skip_to(&sources, &target)).await?,
                Step::Stop => break,
            }
        }
        Ok(())
    }

    /// Returns whether the files may have series that the query hides.
    fn hides_markers_in<D: Disk>(&self, sources: &Sources<D>) -> bool {
        self.request.kind.hides_markers()
            && sources.files().any(|(_, listed)| listed.fields().any(|field| field.name == MARKER_FIELD))
    }

    /// Adds the matching values of `listing.tag_keys[at]` from files without tombstones.
    async fn add_file_tag_values<D: Disk>(
        &self,
        sources: &Sources<D>,
        at: usize,
        prefixes: &[Vec<u8>],
        listing: &mut Listing<'_>,
    ) -> Result<()> {
        let (key, cost) = (listing.tag_keys[at], self.matcher.cost());
        for (file, measurement) in sources.files().filter(|(_, it)| it.tag_keys().any(|other| other == key)) {
            let mut remaining = listing.limit;
            let (mut prefixes, mut is_exact) =
                (self.exact_values.as_deref().unwrap_or(prefixes), self.exact_values.is_some());
            if prefers_scan(&file.reader, measurement, prefixes.len()).await? {
                (prefixes, is_exact) = (ANY_PREFIX, false);
            }
            for prefix in prefixes {
                let mut values = file.reader.tag_values_of(measurement, key).await?.starting_with(prefix);
                while remaining > 0
                    && let Some(value) = values.next().await?
                    && (!is_exact || value == prefix.as_slice())
                {
                    if self.may_list(key, value) {
                        listing.add_tag_value(&measurement.name, at, value)?;
                        remaining -= 1;
                    }
                    cost.charge(self.yield_budget, NAME_NS).await;
                }
                self.yield_budget.consume(OPEN_NS).await;
            }
        }
        Ok(())
    }

    /// Returns false if the filter rules out this value of a listed tag, whatever the other tags are.
    pub(super) fn may_list(&self, key: &[u8], value: &[u8]) -> bool {
        self.filter.is_none() || self.matcher.matches_value(key, value) != Some(false)
    }

    /// Adds the fields and tag keys that a measurement has in one file. The catalog also lists deleted and
    /// hidden ones, so series are visited until the missing ones are confirmed, which usually takes one.
    async fn add_file_schema<D: Disk>(
        &self,
        sources: &Sources<D>,
        name: &[u8],
        listing: &mut Listing<'_>,
    ) -> Result<()> {
        let Some((file, listed)) = sources.files().next() else { return Ok(()) };
        let hides_markers = self.hides_markers_in(sources);
        if hides_markers && listed.fields().all(|field| field.name == MARKER_FIELD) {
            return Ok(());
        }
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
            let is_listed = match hides_markers {
                true => {
                    self.yield_budget.consume(2 * NAME_NS).await;
                    (missing_type.is_some() || listing.may_lack_series(name, &series.key))
                        && Box::pin(sources.has_live_values(&series)).await?
                }
                false => sources.has_live_rows(&series).await?,
            };
            if !is_listed {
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
                if file.tombstones.is_none() && (last.1.is_some() || self.filter.is_none() && !hides_markers)
                {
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
