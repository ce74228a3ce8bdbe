//! Executes schema queries, such as `SHOW TAG KEYS`, using the shards' file schemas, tag postings and
//! in-memory index of recently written series. A *source* is a TSM file or a shard's cache.
//!
//! Without deletes or a series filter, a file's schema and postings are sufficient. Otherwise the series are
//! visited in key order, and fully deleted ones are skipped. The time range selects whole files and caches,
//! not individual rows.

use std::borrow::Cow;
use std::collections::BTreeSet;

use super::budget::Budget;
use super::request::{
    Expr, MeasurementSchema, ScanCost, SchemaQuery, SchemaQueryKind, SchemaQueryReply, SeriesOrder,
};
use super::source::{AccessPattern, MatchedSeries, ShardSources, Sources};
use super::top_series::TopSeries;
use crate::account::Charge;
use crate::disk::Disk;
use crate::error::Result;
use crate::index::tag_filter::{MEASUREMENT, TagMatcher};
use crate::model::{FieldType, TagFilter, TimeRange, series_key};
use crate::shard::ShardReadView;
use crate::task::{YieldBudget, drop_gradually, sorted};

/// Memory overhead of one result item, in addition to its strings.
const ITEM_BYTES: u64 = 64;

/// Approximate cost in nanoseconds of adding a name to a set, and of opening a measurement.
const NAME_NS: u64 = 200;
const OPEN_NS: u64 = 2_000;

/// Executes a schema query over these shards. `charge` counts the memory against the query.
pub async fn query_schema<D: Disk>(
    views: Vec<ShardReadView<D>>,
    request: &SchemaQuery,
    charge: Option<Charge>,
) -> Result<SchemaQueryReply> {
    query_schema_from_sources(ShardSources::open_all(views, request.time).await?, request, charge).await
}

/// Executes a schema query over sources that are already open. See [`query_schema`].
pub(crate) async fn query_schema_from_sources<D: Disk>(
    shards: Vec<ShardSources<D>>,
    request: &SchemaQuery,
    charge: Option<Charge>,
) -> Result<SchemaQueryReply> {
    let (budget, yield_budget) = (Budget::new(request.budget_bytes, charge), YieldBudget::new());
    let mut measurements: BTreeSet<Vec<u8>> = match &request.measurements {
        Some(names) => names.iter().cloned().collect(),
        None => measurement_names(&shards, request.time, &yield_budget).await?,
    };
    // Apply conditions on the measurement name now. This avoids opening other measurements and, if there are
    // no other conditions, visiting every series.
    let unfiltered;
    let mut request = request;
    if let Some(filter) = &request.series {
        let matcher = TagMatcher::new(filter)?;
        measurements.retain(|name| matcher.may_match_in(name));
        if matcher.matches_value(MEASUREMENT, b"").is_some() {
            unfiltered = SchemaQuery { series: None, ..request.clone() };
            request = &unfiltered;
        }
    }
    let executor = SchemaQueryExecutor { shards, request, budget, yield_budget };
    Ok(match &request.kind {
        SchemaQueryKind::Measurements => {
            SchemaQueryReply::Measurements(executor.measurements(&measurements).await?)
        }
        SchemaQueryKind::Schema => SchemaQueryReply::Schema(executor.schemas(&measurements).await?),
        SchemaQueryKind::Series => SchemaQueryReply::Series(executor.series(&measurements).await?),
        SchemaQueryKind::TopSeries { order, rows } => {
            SchemaQueryReply::Series(executor.top_series(&measurements, order, rows.as_ref()).await?)
        }
        SchemaQueryKind::TagValues { keys } => {
            SchemaQueryReply::TagValues(executor.tag_values(&measurements, keys).await?)
        }
        SchemaQueryKind::Cost => SchemaQueryReply::Cost(executor.cost(&measurements).await?),
    })
}

/// Returns the names of all measurements in the files and caches that overlap `time`.
async fn measurement_names<D: Disk>(
    shards: &[ShardSources<D>],
    time: TimeRange,
    yield_budget: &YieldBudget,
) -> Result<BTreeSet<Vec<u8>>> {
    let mut names = BTreeSet::new();
    for shard in shards {
        for file in &shard.files {
            if file.span().overlaps(&time) {
                let schema = file.reader.schema().await?;
                for name in schema.measurement_names() {
                    names.insert(name.to_vec());
                    yield_budget.consume(NAME_NS).await;
                }
            }
        }
        if !shard.cache.is_empty() && shard.cache.time_range().overlaps(&time) {
            for name in shard.cache.measurements() {
                names.insert(name);
                yield_budget.consume(NAME_NS).await;
            }
        }
    }
    Ok(names)
}

struct SchemaQueryExecutor<'a, D: Disk> {
    shards: Vec<ShardSources<D>>,
    request: &'a SchemaQuery,
    budget: Budget,
    /// Decides when to yield the core during work that spans measurements. Each measurement's [`Sources`] has
    /// a separate yield budget.
    yield_budget: YieldBudget,
}

impl<D: Disk> SchemaQueryExecutor<'_, D> {
    fn limit(&self) -> usize {
        if self.request.limit == 0 { usize::MAX } else { self.request.limit.try_into().unwrap_or(usize::MAX) }
    }

    fn filter(&self) -> Option<&TagFilter> {
        self.request.series.as_ref()
    }

    async fn open(&self, measurement: &[u8]) -> Result<Sources<D>> {
        // The time spent on the previous measurement is unknown here, so always check whether to yield.
        self.yield_budget.consume_at_least(OPEN_NS).await;
        Sources::open(self.shards.clone(), measurement, self.request.time).await
    }

    /// Calls `visit` for every series of the measurement that is not deleted, in key order, until it returns
    /// false.
    async fn for_each_series(
        &self,
        sources: &Sources<D>,
        mut visit: impl FnMut(MatchedSeries) -> Result<bool>,
    ) -> Result<()> {
        let mut stream = sources.series(self.filter(), AccessPattern::Oldest).await?;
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

    async fn measurements(&self, names: &BTreeSet<Vec<u8>>) -> Result<Vec<Vec<u8>>> {
        let mut measurements = Vec::new();
        for name in names {
            if measurements.len() >= self.limit() {
                break;
            }
            if self.exists(&self.open(name).await?).await? {
                self.budget.reserve(ITEM_BYTES + name.len() as u64)?;
                measurements.push(name.clone());
            }
        }
        Ok(measurements)
    }

    async fn schemas(&self, names: &BTreeSet<Vec<u8>>) -> Result<Vec<MeasurementSchema>> {
        let mut schemas = Vec::new();
        for name in names {
            if schemas.len() >= self.limit() {
                break;
            }
            let sources = self.open(name).await?;
            if !self.exists(&sources).await? {
                continue;
            }
            let mut fields: BTreeSet<(Vec<u8>, FieldType)> = BTreeSet::new();
            // Fields listed by files that have tombstones. All values of such a field may be deleted, so it
            // is reported only if a remaining value is found.
            let mut fields_with_tombstones: BTreeSet<(Vec<u8>, FieldType)> = BTreeSet::new();
            let mut tag_keys: BTreeSet<Vec<u8>> = BTreeSet::new();
            for shard in &self.shards {
                for file in &shard.files {
                    if file.span().overlaps(&self.request.time) {
                        let schema = file.reader.schema().await?;
                        let target_set =
                            if file.tombstones.is_some() { &mut fields_with_tombstones } else { &mut fields };
                        let dropped = file.dropped_fields(name);
                        for (_, field, field_type) in schema.fields_of(name) {
                            if !dropped.iter().any(|fields| fields.contains(field)) {
                                target_set.insert((field.to_vec(), field_type));
                            }
                            self.yield_budget.consume(NAME_NS).await;
                        }
                        if !self.needs_series_scan(&sources) {
                            tag_keys.extend(schema.tag_keys_of(name).into_iter().map(<[u8]>::to_vec));
                        }
                    }
                }
                if !shard.cache.is_empty() && shard.cache.time_range().overlaps(&self.request.time) {
                    fields.extend(shard.cache.fields_of(name));
                }
            }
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
            if self.needs_series_scan(&sources) {
                self.for_each_series(&sources, |series| {
                    add_keys(&series.key, &mut tag_keys);
                    Ok(true)
                })
                .await?;
            } else {
                sources.for_each_cached_key(|key| add_keys(key, &mut tag_keys)).await;
            }
            let name_bytes: usize = fields.iter().map(|field| field.0.len()).sum::<usize>()
                + tag_keys.iter().map(Vec::len).sum::<usize>();
            self.budget.reserve(name_bytes as u64 + ITEM_BYTES * (fields.len() + tag_keys.len()) as u64)?;
            schemas.push(MeasurementSchema {
                measurement: name.clone(),
                fields: fields.into_iter().collect(),
                tag_keys: tag_keys.into_iter().collect(),
            });
        }
        Ok(schemas)
    }

    /// Returns whether a filter or tombstones make it necessary to visit every series.
    fn needs_series_scan(&self, sources: &Sources<D>) -> bool {
        self.filter().is_some() || sources.has_tombstones()
    }

    async fn series(&self, names: &BTreeSet<Vec<u8>>) -> Result<Vec<Vec<u8>>> {
        let mut keys: Vec<Vec<u8>> = Vec::new();
        for name in names {
            let sources = self.open(name).await?;
            let before = keys.len();
            self.for_each_series(&sources, |series| {
                self.budget.reserve(ITEM_BYTES + series.key.len() as u64)?;
                keys.push(series.key);
                Ok(keys.len() - before < self.limit())
            })
            .await?;
        }
        // Sort again, because the keys of two measurements may interleave: `m` < `m!,a=1` < `m,a=1`.
        let mut keys = sorted(keys, &self.yield_budget).await;
        if keys.len() > self.limit() {
            drop_gradually(keys.split_off(self.limit()), &self.yield_budget).await;
        }
        Ok(keys)
    }

    async fn top_series(
        &self,
        names: &BTreeSet<Vec<u8>>,
        order: &SeriesOrder,
        rows: Option<&Expr>,
    ) -> Result<Vec<Vec<u8>>> {
        let mut top = TopSeries::new(order, rows, self.limit(), &self.budget)?;
        for name in names {
            // `SeriesOrder::Tags` sorts by measurement first, so later measurements cannot enter the result.
            if *order == SeriesOrder::Tags && top.is_full() {
                break;
            }
            let sources = self.open(name).await?;
            self.for_each_series(&sources, |series| top.offer(series.key).map(|()| true)).await?;
        }
        Ok(top.into_keys())
    }

    async fn tag_values(
        &self,
        names: &BTreeSet<Vec<u8>>,
        keys: &[Vec<u8>],
    ) -> Result<Vec<(Vec<u8>, Vec<u8>, Vec<u8>)>> {
        let mut tag_values = Vec::new();
        let mut keys = keys.to_vec();
        keys.sort_unstable();
        keys.dedup();
        for name in names {
            let sources = self.open(name).await?;
            let mut values =
                TopTagValues { pairs: BTreeSet::new(), count_max: self.limit(), budget: &self.budget };
            let add = |key: &[u8], values: &mut TopTagValues<'_>| -> Result<()> {
                for (tag, value) in series_key::tags(key) {
                    if keys.iter().any(|requested_key| requested_key.as_slice() == tag.as_ref()) {
                        values.offer(tag, value)?;
                    }
                }
                Ok(())
            };
            if self.needs_series_scan(&sources) {
                self.for_each_series(&sources, |series| add(&series.key, &mut values).map(|()| true)).await?;
            } else {
                let mut result = Ok(());
                sources
                    .for_each_cached_key(|key| {
                        if result.is_ok() {
                            result = add(key, &mut values);
                        }
                    })
                    .await;
                result?;
                for key in &keys {
                    for value in sources.tag_values_of_files(key, self.limit()).await? {
                        values.offer(key.as_slice().into(), value.into())?;
                    }
                }
            }
            tag_values.reserve(values.pairs.len());
            for (key, value) in values.pairs {
                tag_values.push((name.clone(), key, value));
                self.yield_budget.consume(NAME_NS).await;
            }
        }
        Ok(tag_values)
    }

    async fn cost(&self, names: &BTreeSet<Vec<u8>>) -> Result<ScanCost> {
        let mut cost = ScanCost { shards: self.shards.len() as u64, ..ScanCost::default() };
        for name in names {
            let sources = self.open(name).await?;
            cost.files = cost.files.max(sources.file_count());
            let mut stream = sources.series(self.filter(), AccessPattern::All).await?;
            while let Some(series) = stream.next(&sources).await? {
                sources.add_cost(&series, self.request.time, &mut cost).await?;
            }
        }
        Ok(cost)
    }
}

/// Collects the `count_max` smallest (tag key, value) pairs of a measurement.
struct TopTagValues<'a> {
    pairs: BTreeSet<(Vec<u8>, Vec<u8>)>,
    count_max: usize,
    budget: &'a Budget,
}

impl TopTagValues<'_> {
    fn offer(&mut self, key: Cow<'_, [u8]>, value: Cow<'_, [u8]>) -> Result<()> {
        let bytes = |(key, value): &(Vec<u8>, Vec<u8>)| ITEM_BYTES + (key.len() + value.len()) as u64;
        let pair = (key.into_owned(), value.into_owned());
        let pair_bytes = bytes(&pair);
        if !self.pairs.insert(pair) {
            return Ok(());
        }
        if self.pairs.len() > self.count_max
            && let Some(last) = self.pairs.pop_last()
        {
            self.budget.release(bytes(&last));
        }
        self.budget.reserve(pair_bytes)
    }
}
