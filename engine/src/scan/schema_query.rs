//! Executes schema queries, such as `SHOW TAG KEYS`, using the shards' file schemas, tag postings and
//! in-memory index of recently written series. A *source* is a TSM file or a shard's cache.
//!
//! Without deletes or a series filter, a file's schema and postings are sufficient. Otherwise the series are
//! visited in key order, and fully deleted ones are skipped. The time range selects whole files and caches,
//! not individual rows. A result is the union of those for each batch of sources; see `file_batches.rs`.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::marker::PhantomData;

use super::budget::Budget;
use super::file_batches::{CatalogUse, FileBatch, FileBatches};
use super::request::{
    Expr, MeasurementSchema, ScanCost, SchemaQuery, SchemaQueryKind, SchemaQueryReply, SeriesOrder,
};
use super::source::{AccessPattern, MatchedSeries, ShardFiles, Sources};
use super::top_series::TopSeries;
use crate::account::Charge;
use crate::disk::Disk;
use crate::error::Result;
use crate::index::tag_filter::{MEASUREMENT, TagMatcher};
use crate::model::{FieldType, TagFilter, series_key};
use crate::shard::ShardReadView;
use crate::task::{YieldBudget, drop_gradually, sorted, union};

/// Memory overhead of one result item, in addition to its strings.
const ITEM_BYTES: u64 = 64;

/// Approximate cost in nanoseconds of adding a name to a set, and of opening a measurement.
const NAME_NS: u64 = 200;
const OPEN_NS: u64 = 2_000;

/// A query for at most this many measurements looks them up, instead of holding whole catalogs.
const LOOKUPS_MAX: usize = 2;

type Names = BTreeSet<Vec<u8>>;

/// Executes a schema query over these shards. `charge` counts the memory against the query.
pub async fn query_schema<D: Disk>(
    views: Vec<ShardReadView<D>>,
    request: &SchemaQuery,
    charge: Option<Charge>,
) -> Result<SchemaQueryReply> {
    query_schema_from_sources(&views, request, charge).await
}

/// Executes a schema query over any kind of shard. See [`query_schema`].
pub(crate) async fn query_schema_from_sources<D: Disk>(
    shards: &[impl ShardFiles<D>],
    request: &SchemaQuery,
    charge: Option<Charge>,
) -> Result<SchemaQueryReply> {
    let (budget, yield_budget) = (Budget::new(request.budget_bytes, charge), YieldBudget::new());
    let named = request.measurements.as_ref().map(|names| names.iter().cloned().collect());
    let matcher = TagMatcher::optional(request.series.as_ref())?;
    // Conditions on the measurement name are applied to the names. Without others, no series need be visited.
    let filter = request.series.as_ref().filter(|_| matcher.matches_value(MEASUREMENT, b"").is_none());
    let executor = SchemaQueryExecutor {
        shards,
        request,
        named,
        matcher,
        filter,
        budget,
        yield_budget,
        disk: PhantomData::<D>,
    };
    Ok(match &request.kind {
        SchemaQueryKind::Measurements => {
            SchemaQueryReply::Measurements(Vec::from_iter(executor.measurements().await?))
        }
        SchemaQueryKind::Schema => SchemaQueryReply::Schema(executor.schemas().await?),
        SchemaQueryKind::Series => SchemaQueryReply::Series(executor.series().await?),
        SchemaQueryKind::TopSeries { order, rows } => {
            SchemaQueryReply::Series(executor.top_series(order, rows.as_ref()).await?)
        }
        SchemaQueryKind::TagValues { keys } => SchemaQueryReply::TagValues(executor.tag_values(keys).await?),
        SchemaQueryKind::Cost => SchemaQueryReply::Cost(executor.cost().await?),
    })
}

struct SchemaQueryExecutor<'a, D, S> {
    shards: &'a [S],
    request: &'a SchemaQuery,
    /// The measurements that the request lists.
    named: Option<Names>,
    matcher: TagMatcher,
    /// The series filter, unless it tests only measurement names.
    filter: Option<&'a TagFilter>,
    budget: Budget,
    /// Decides when to yield the core during work that spans measurements. Each measurement's [`Sources`] has
    /// a separate yield budget.
    yield_budget: YieldBudget,
    disk: PhantomData<D>,
}

impl<D: Disk, S: ShardFiles<D>> SchemaQueryExecutor<'_, D, S> {
    fn limit(&self) -> usize {
        if self.request.limit == 0 { usize::MAX } else { self.request.limit.try_into().unwrap_or(usize::MAX) }
    }

    fn batches(&self) -> FileBatches<'_, S> {
        let is_few = self.named.as_ref().is_some_and(|names| names.len() <= LOOKUPS_MAX);
        self.batches_for(if is_few { CatalogUse::Lookups } else { CatalogUse::Whole })
    }

    fn batches_for(&self, catalog_use: CatalogUse) -> FileBatches<'_, S> {
        FileBatches::new(self.shards, self.request.time, catalog_use, &self.budget)
    }

    /// Returns the measurements to look for in a batch.
    async fn names_in<'b>(&'b self, batch: &'b FileBatch<'_, D>) -> BTreeSet<Cow<'b, [u8]>> {
        let listed = batch.catalogs.iter().flat_map(|catalog| catalog.names()).map(Cow::<[u8]>::from);
        let cached = batch.shards.iter().flat_map(|shard| shard.cache.measurements()).map(Cow::<[u8]>::from);
        let all = self.named.is_none().then(|| listed.chain(cached));
        let (mut names, cost) = (BTreeSet::new(), self.matcher.cost());
        for name in self.named.iter().flatten().map(Cow::<[u8]>::from).chain(all.into_iter().flatten()) {
            if self.matcher.may_match_in(&name) {
                names.insert(name);
            }
            cost.charge(&self.yield_budget, NAME_NS).await;
        }
        names
    }

    async fn open(&self, batch: &FileBatch<'_, D>, measurement: &[u8]) -> Result<Sources<D>> {
        // The time spent on the previous measurement is unknown here, so always check whether to yield.
        self.yield_budget.consume_at_least(OPEN_NS).await;
        Sources::open(&batch.shards, measurement, self.request.time).await
    }

    /// Calls `visit` for every series of the measurement that is not deleted, in key order, until it returns
    /// false.
    async fn for_each_series(
        &self,
        sources: &Sources<D>,
        mut visit: impl FnMut(MatchedSeries) -> Result<bool>,
    ) -> Result<()> {
        let mut stream = sources.series(self.filter, AccessPattern::Oldest).await?;
        while let Some(series) = stream.next(sources).await? {
            if sources.has_live_rows(&series).await? && !visit(series)? {
                break;
            }
        }
        Ok(())
    }

    /// Returns whether the measurement has a matching series that is not deleted.
    async fn exists(&self, sources: &Sources<D>) -> Result<bool> {
        let mut exists = false;
        self.for_each_series(sources, |_| {
            exists = true;
            Ok(false)
        })
        .await?;
        Ok(exists)
    }

    async fn measurements(&self) -> Result<Names> {
        let (mut found, mut batches) = (Names::new(), self.batches());
        while self.named.as_ref().is_none_or(|named| found.len() < named.len())
            && let Some(batch) = batches.next().await?
        {
            for name in self.names_in(&batch).await {
                self.yield_budget.consume(NAME_NS).await;
                if found.len() == self.limit() && found.last().is_some_and(|last| **last <= *name) {
                    break;
                }
                if found.contains(&*name) || !self.exists(&self.open(&batch, &name).await?).await? {
                    continue;
                }
                self.budget.reserve(ITEM_BYTES + name.len() as u64)?;
                found.insert(name.into_owned());
                if found.len() > self.limit()
                    && let Some(last) = found.pop_last()
                {
                    self.budget.release(ITEM_BYTES + last.len() as u64);
                }
            }
        }
        Ok(found)
    }

    async fn schemas(&self) -> Result<Vec<MeasurementSchema>> {
        let empty = |measurement| MeasurementSchema { measurement, fields: Vec::new(), tag_keys: Vec::new() };
        let mut schemas = Vec::from_iter(self.measurements().await?.into_iter().map(empty));
        let mut batches = self.batches_for(match schemas.len() {
            0 => return Ok(schemas),
            1..=LOOKUPS_MAX => CatalogUse::Lookups,
            _ if self.filter.is_some() => CatalogUse::Whole,
            _ => CatalogUse::Only,
        });
        while let Some(batch) = batches.next().await? {
            let is_all_in_catalogs =
                !batch.catalogs.is_empty() && batch.shards.iter().all(|shard| shard.cache.is_empty());
            for schema in &mut schemas {
                let MeasurementSchema { measurement, fields, tag_keys } = &*schema;
                self.yield_budget.consume(NAME_NS * (batch.catalogs.len() * (1 + fields.len())) as u64).await;
                if is_all_in_catalogs
                    && batch.catalogs.iter().all(|catalog| catalog.lists_only(measurement, fields, tag_keys))
                {
                    continue;
                }
                let before = schema_bytes(schema);
                self.extend_schema(schema, &batch).await?;
                self.budget.reserve(schema_bytes(schema) - before)?;
            }
        }
        Ok(schemas)
    }

    /// Adds the fields and tag keys that the measurement has in a batch.
    async fn extend_schema(&self, schema: &mut MeasurementSchema, batch: &FileBatch<'_, D>) -> Result<()> {
        let name = &schema.measurement;
        let sources = self.open(batch, name).await?;
        let mut fields = BTreeSet::from_iter(schema.fields.drain(..));
        let mut tag_keys = BTreeSet::from_iter(schema.tag_keys.drain(..));
        // Fields listed by files that have tombstones. All values of such a field may be deleted, so it
        // is reported only if a remaining value is found.
        let mut fields_with_tombstones: BTreeSet<(Vec<u8>, FieldType)> = BTreeSet::new();
        let needs_series_scan = self.needs_series_scan(&sources);
        for (file, listed) in sources.files() {
            let target_set =
                if file.tombstones.is_some() { &mut fields_with_tombstones } else { &mut fields };
            let dropped = file.dropped_fields(name);
            for field in listed.fields() {
                if !dropped.iter().any(|fields| fields.contains(&field.name)) {
                    target_set.insert((field.name.clone(), field.field_type));
                }
                self.yield_budget.consume(NAME_NS).await;
            }
            if !needs_series_scan {
                tag_keys.extend(listed.tag_keys().map(<[u8]>::to_vec));
            }
        }
        fields.extend(batch.shards.iter().flat_map(|shard| shard.cache.fields_of(name)));
        if !fields_with_tombstones.is_subset(&fields) {
            let mut stream = sources.series(None, AccessPattern::All).await?;
            while let Some(series) = stream.next(&sources).await? {
                sources.add_remaining_fields(&series, &mut fields).await?;
                if fields_with_tombstones.is_subset(&fields) {
                    break;
                }
            }
        }
        let add_keys = |key: &[u8], tag_keys: &mut BTreeSet<Vec<u8>>| {
            for (tag, _) in series_key::tags(key) {
                if !tag_keys.contains(tag.as_ref()) {
                    tag_keys.insert(tag.into_owned());
                }
            }
        };
        if needs_series_scan {
            self.for_each_series(&sources, |series| {
                add_keys(&series.key, &mut tag_keys);
                Ok(true)
            })
            .await?;
        } else {
            sources.for_each_cached_key(|key| add_keys(key, &mut tag_keys)).await;
        }
        schema.fields.reserve_exact(fields.len());
        schema.fields.extend(fields);
        schema.tag_keys.reserve_exact(tag_keys.len());
        schema.tag_keys.extend(tag_keys);
        Ok(())
    }

    /// Returns whether a filter or tombstones make it necessary to visit every series.
    fn needs_series_scan(&self, sources: &Sources<D>) -> bool {
        self.filter.is_some() || sources.has_tombstones()
    }

    async fn series(&self) -> Result<Vec<Vec<u8>>> {
        let key_bytes = |key: &Vec<u8>| ITEM_BYTES + key.len() as u64;
        let (mut keys, mut batches) = (Vec::new(), self.batches());
        while let Some(batch) = batches.next().await? {
            let mut added = Vec::new();
            for name in self.names_in(&batch).await {
                let mut count = 0;
                self.for_each_series(&self.open(&batch, &name).await?, |series| {
                    if keys.binary_search(&series.key).is_err() {
                        self.budget.reserve(key_bytes(&series.key))?;
                        added.push(series.key);
                    }
                    count += 1;
                    Ok(count < self.limit())
                })
                .await?;
            }
            // Sort again, because the keys of two measurements may interleave: `m` < `m!,a=1` < `m,a=1`.
            keys = union(keys, sorted(added, &self.yield_budget).await, &self.yield_budget).await;
            if keys.len() > self.limit() {
                let excess = keys.drain(self.limit()..).inspect(|key| self.budget.release(key_bytes(key)));
                drop_gradually(excess, &self.yield_budget).await;
            }
        }
        Ok(keys)
    }

    async fn top_series(&self, order: &SeriesOrder, rows: Option<&Expr>) -> Result<Vec<Vec<u8>>> {
        let (mut top, mut batches) =
            (TopSeries::new(order, rows, self.limit(), &self.budget)?, self.batches());
        while let Some(batch) = batches.next().await? {
            for name in self.names_in(&batch).await {
                if top.is_complete_before(&name) {
                    break;
                }
                let sources = self.open(&batch, &name).await?;
                self.for_each_series(&sources, |series| top.offer(series.key).map(|()| true)).await?;
            }
        }
        Ok(top.into_keys())
    }

    async fn tag_values(&self, keys: &[Vec<u8>]) -> Result<Vec<(Vec<u8>, Vec<u8>, Vec<u8>)>> {
        let mut keys = keys.to_vec();
        keys.sort_unstable();
        keys.dedup();
        let (mut by_name, mut batches) = (BTreeMap::<Vec<u8>, Vec<TagPair>>::new(), self.batches());
        while let Some(batch) = batches.next().await? {
            for name in self.names_in(&batch).await {
                let mut values = TopTagValues {
                    earlier: by_name.remove(&*name).unwrap_or_default(),
                    added: BTreeSet::new(),
                    count_max: self.limit(),
                    item_bytes: ITEM_BYTES + name.len() as u64,
                    budget: &self.budget,
                };
                self.add_tag_values(&self.open(&batch, &name).await?, &keys, &mut values).await?;
                let mut added = Vec::with_capacity(values.added.len());
                for pair in values.added {
                    added.push(pair);
                    self.yield_budget.consume(NAME_NS).await;
                }
                let pairs = union(values.earlier, added, &self.yield_budget).await;
                if !pairs.is_empty() {
                    by_name.insert(name.into_owned(), pairs);
                }
            }
        }
        let mut tag_values = Vec::with_capacity(by_name.values().map(Vec::len).sum());
        for (name, pairs) in by_name {
            for (key, value) in pairs {
                tag_values.push((name.clone(), key, value));
                self.yield_budget.consume(NAME_NS).await;
            }
        }
        Ok(tag_values)
    }

    async fn add_tag_values(
        &self,
        sources: &Sources<D>,
        keys: &[Vec<u8>],
        values: &mut TopTagValues<'_>,
    ) -> Result<()> {
        let mut add = |key: &[u8]| {
            let mut tags = series_key::tags(key).filter(|(tag, _)| keys.iter().any(|key| **key == **tag));
            tags.try_for_each(|(tag, value)| values.offer((tag.into_owned(), value.into_owned())))
        };
        if self.needs_series_scan(sources) {
            return self.for_each_series(sources, |series| add(&series.key).map(|()| true)).await;
        }
        let mut result = Ok(());
        sources
            .for_each_cached_key(|key| {
                if result.is_ok() {
                    result = add(key);
                }
            })
            .await;
        result?;
        for key in keys {
            let offer = |value: &[u8]| values.offer((key.clone(), value.to_vec()));
            sources.for_each_tag_value(key, self.limit(), offer).await?;
        }
        Ok(())
    }

    /// Opens all sources at once, like a scan, so that each series counts once.
    async fn cost(&self) -> Result<ScanCost> {
        let mut cost = ScanCost { shards: self.shards.len() as u64, ..ScanCost::default() };
        let names = match &self.named {
            Some(names) => names,
            None => &self.measurements().await?,
        };
        let time = self.request.time;
        for name in names.iter().filter(|name| self.matcher.may_match_in(name)) {
            self.yield_budget.consume_at_least(OPEN_NS).await;
            let sources = Sources::open_for_scan(self.shards, name, time, Vec::new(), &self.budget).await?;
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

fn schema_bytes(schema: &MeasurementSchema) -> u64 {
    let names = schema.fields.iter().map(|(name, _)| name).chain(&schema.tag_keys);
    names.map(|name| ITEM_BYTES + name.len() as u64).sum()
}

/// A tag key and a value.
type TagPair = (Vec<u8>, Vec<u8>);

/// Collects the `count_max` smallest pairs of a measurement.
struct TopTagValues<'a> {
    /// From earlier batches, in order.
    earlier: Vec<TagPair>,
    added: BTreeSet<TagPair>,
    count_max: usize,
    /// The memory usage of a result item without its pair.
    item_bytes: u64,
    budget: &'a Budget,
}

impl TopTagValues<'_> {
    fn offer(&mut self, pair: TagPair) -> Result<()> {
        let bytes = |(key, value): &TagPair| self.item_bytes + (key.len() + value.len()) as u64;
        let pair_bytes = bytes(&pair);
        if self.earlier.binary_search(&pair).is_ok() || !self.added.insert(pair) {
            return Ok(());
        }
        self.budget.reserve(pair_bytes)?;
        if self.earlier.len() + self.added.len() > self.count_max {
            let last = if self.earlier.last() > self.added.last() {
                self.earlier.pop()
            } else {
                self.added.pop_last()
            };
            self.budget.release(last.as_ref().map_or(0, bytes));
        }
        Ok(())
    }
}
