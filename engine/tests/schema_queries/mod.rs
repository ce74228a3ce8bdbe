//! Checks that schema queries reuse earlier work, and that this never makes a result stale.

mod catalogs;
mod markers;

use std::collections::{BTreeMap, BTreeSet};
use tidemark_engine::Result;
use tidemark_engine::codec::Format;
use tidemark_engine::data::{BatchBuilder, FieldSet, ShardGroupId, ShardId, ShardRef, TagFilter};
use tidemark_engine::disk::sim::SimDisk;
use tidemark_engine::scan::page::{ItemKind, ItemOrder, PageRequest};
use tidemark_engine::scan::query_schema;
use tidemark_engine::scan::request::SchemaQueryKind::{
    self, Measurements, Schema, Series, TagValues, TopSeries,
};
use tidemark_engine::scan::request::{MeasurementSchema, SchemaQuery, SchemaQueryReply, SeriesOrder};
use tidemark_engine::store::{DeleteRequest, ShardWrite, Store, StoreOptions};

use futures_lite::future::block_on;
use tidemark_model::point::put_value;
use tidemark_model::{FieldType, MARKER_FIELD, TimeRange, Value, series_key};

use crate::support::{SECOND, open, options, register_types, run, run_until_idle};

const WEEKS: u64 = 20;

/// A store with one shard per week, whose number is also the timestamp, and a model of its contents.
struct Fixture {
    store: Store<SimDisk>,
    now: u64,
    /// The series key, week and field of each value.
    values: BTreeSet<(Vec<u8>, u64, Vec<u8>)>,
}

fn shard(week: u64) -> ShardRef {
    ShardRef { shard: ShardId(week + 1), group: ShardGroupId(1) }
}

fn equal(name: &str, value: &str) -> Option<TagFilter> {
    Some(TagFilter::Equal { name: name.into(), value: value.into() })
}

fn matches(filter: Option<&TagFilter>, key: &[u8]) -> bool {
    let tag = |name: &[u8]| match name {
        b"_name" => series_key::measurement(key),
        name => series_key::tag_value(key, name).unwrap_or_default(),
    };
    // The patterns are literals, with or without an anchor.
    let search = |name: &[u8], pattern: &str| match pattern.strip_prefix('^') {
        Some(prefix) => tag(name).starts_with(prefix.as_bytes()),
        None => String::from_utf8_lossy(&tag(name)).contains(pattern),
    };
    filter.is_none_or(|filter| match filter {
        TagFilter::Matches { name, pattern } => search(name, pattern),
        TagFilter::Equal { name, value } => *tag(name) == **value,
        TagFilter::NotEqual { name, value } => *tag(name) != **value,
        TagFilter::NotMatches { name, pattern } => !search(name, pattern),
        TagFilter::Constant(constant) => *constant,
        TagFilter::And(parts) => parts.iter().all(|part| matches(Some(part), key)),
        TagFilter::Or(parts) => parts.iter().any(|part| matches(Some(part), key)),
    })
}

fn request(kind: SchemaQueryKind, series: Option<TagFilter>, limit: u64) -> SchemaQuery {
    let (shards, time) = ((0..WEEKS).map(shard).collect(), TimeRange::ALL);
    SchemaQuery { shards, measurements: None, time, series, kind, limit, budget_bytes: 16 << 20 }
}

fn hosts() -> SchemaQueryKind {
    TagValues { keys: vec![b"host".to_vec()] }
}

fn requests() -> Vec<SchemaQuery> {
    let mut requests = vec![request(Schema, None, 0)];
    requests.push(SchemaQuery { measurements: Some(vec![b"m 1".to_vec()]), ..request(Schema, None, 0) });
    requests.push(SchemaQuery { time: TimeRange::new(3, 9), ..request(Series, None, 0) });
    for kind in [Measurements, Series, hosts(), TopSeries { order: SeriesOrder::Tags, rows: None }] {
        let variants = [(None, 0), (None, 2), (equal("rack", "r1"), 0)];
        requests.extend(variants.map(|(series, limit)| request(kind.clone(), series, limit)));
    }
    requests
}

fn key(number: u64) -> String {
    let rack = ["", ",rack=r1", ",rack=r\\,2", ",rack=r1"][number as usize % 4];
    format!("m\\ {},host=h{number:05}{rack}", number % 3)
}

impl Fixture {
    fn new() -> Result<Self> {
        Self::with_block_cache(16 << 20)
    }

    fn with_block_cache(bytes: u64) -> Result<Self> {
        let mut options = StoreOptions { shards: (0..WEEKS).map(shard).collect(), ..options(0, &[0]) };
        options.pools.block_cache_bytes = bytes;
        Ok(Self { store: block_on(open(&SimDisk::new(1), options))?, now: SECOND, values: BTreeSet::new() })
    }

    fn with_history() -> Result<Self> {
        let mut fixture = Self::new()?;
        for week in 0..WEEKS {
            fixture.write(week, (week..week + 4).map(key), "v")?;
        }
        fixture.settle()?;
        Ok(fixture)
    }

    fn write(&mut self, week: u64, keys: impl IntoIterator<Item = String>, field: &str) -> Result<()> {
        self.write_at(week, week as i64, keys, field.as_bytes())
    }

    /// The model knows only the week, not `time`.
    fn write_at(
        &mut self,
        week: u64,
        time: i64,
        keys: impl IntoIterator<Item = String>,
        field: &[u8],
    ) -> Result<()> {
        let (mut builder, mut value) = (BatchBuilder::new(), Vec::new());
        put_value(&mut value, &Value::Integer(1));
        let mut layouts = BTreeMap::new();
        for key in keys.into_iter().map(String::into_bytes) {
            let series = builder.add_series(series_key::hash(&key), &key);
            let fields = [(FieldType::Integer, field)].into_iter();
            let layout = layouts.entry(series_key::measurement(&key).into_owned());
            let layout = *layout.or_insert_with_key(|name| builder.add_layout(name, fields));
            builder.add_row(series, layout, time, &value);
            self.values.insert((key, week, field.into()));
        }
        let ShardRef { shard, group } = shard(week);
        let writes = vec![ShardWrite { shard, group, batch: builder.finish(1, 1) }];
        run(&self.store, async {
            register_types(&self.store, &writes).await?;
            self.store.write(writes, self.now).await.map(drop)
        })
    }

    fn snapshot(&self, week: u64) -> Result<()> {
        run(&self.store, self.store.export_files(shard(week), Format::Extended, self.now)).map(drop)
    }

    fn settle(&mut self) -> Result<()> {
        self.now += 100_000 * SECOND;
        run(&self.store, run_until_idle(&self.store, self.now))
    }

    fn delete(&mut self, series: Option<TagFilter>, time: TimeRange) -> Result<()> {
        self.values.retain(|(key, week, _)| !(time.contains(*week as i64) && matches(series.as_ref(), key)));
        run(&self.store, self.store.delete(DeleteRequest { series, time, ..delete_all() }, self.now))
    }

    fn drop_field(&mut self, measurement: &[u8], field: &[u8]) -> Result<()> {
        self.values.retain(|(key, _, other)| other != field || *series_key::measurement(key) != *measurement);
        let (measurement, fields) = (Some(measurement.to_vec()), Some(FieldSet::from_iter([field.to_vec()])));
        run(&self.store, self.store.delete(DeleteRequest { measurement, fields, ..delete_all() }, self.now))
    }

    fn expected(&self, request: &SchemaQuery) -> SchemaQueryReply {
        let limit = if request.limit == 0 { usize::MAX } else { request.limit as usize };
        let mut by_name = BTreeMap::<Vec<u8>, (BTreeSet<_>, BTreeSet<_>)>::new();
        for (key, week, field) in &self.values {
            let name = series_key::measurement(key).into_owned();
            if request.time.contains(*week as i64)
                && !(request.kind.hides_markers() && field == MARKER_FIELD)
                && matches(request.series.as_ref(), key)
                && request.measurements.iter().all(|names| names.contains(&name))
            {
                let (keys, fields) = by_name.entry(name).or_default();
                keys.insert(key.clone());
                fields.insert((field.clone(), FieldType::Integer));
            }
        }
        let all = by_name.into_iter();
        match &request.kind {
            Measurements => SchemaQueryReply::Measurements(all.map(|(name, _)| name).take(limit).collect()),
            Schema | SchemaQueryKind::StoredSchema => {
                SchemaQueryReply::Schema(Vec::from_iter(all.map(|(measurement, (keys, fields))| {
                    let tags =
                        keys.iter().flat_map(|key| series_key::tags(key)).map(|(tag, _)| tag.into_owned());
                    let tag_keys = Vec::from_iter(BTreeSet::from_iter(tags));
                    MeasurementSchema { measurement, fields: Vec::from_iter(fields), tag_keys }
                })))
            }
            TagValues { keys: listed } => {
                SchemaQueryReply::TagValues(Vec::from_iter(all.flat_map(|(name, (keys, _))| {
                    let tags = keys.iter().flat_map(|key| series_key::tags(key));
                    let values = tags.map(|(tag, value)| (name.clone(), tag.to_vec(), value.to_vec()));
                    BTreeSet::from_iter(values.filter(|(_, tag, _)| listed.contains(tag)))
                        .into_iter()
                        .take(limit)
                })))
            }
            _ => SchemaQueryReply::Series(all.flat_map(|(_, (keys, _))| keys).take(limit).collect()),
        }
    }

    /// Compares a result with the model, and returns the number of lookups in the block cache.
    fn check(&self, request: &SchemaQuery) -> Result<u64> {
        let lookups = || self.store.stats().block_cache_hits + self.store.stats().block_cache_misses;
        let (before, views) = (lookups(), block_on(self.store.read_views(&request.shards))?);
        assert_eq!(block_on(query_schema(views, request, None))?, self.expected(request), "{request:?}");
        Ok(lookups() - before)
    }

    /// Compares all pages of a listing with the model, and returns their lookups in the block cache.
    fn check_pages(&self, kind: &ItemKind, series: Option<TagFilter>, bytes_max: u64) -> Result<u64> {
        let lookups = || self.store.stats().block_cache_hits + self.store.stats().block_cache_misses;
        let (before, mut next, mut items) = (lookups(), Some(Vec::new()), Vec::new());
        while let Some(from) = next {
            let page = SchemaQueryKind::Page(PageRequest { kind: kind.clone(), from, bytes_max });
            let request = request(page, series.clone(), 0);
            let views = block_on(self.store.read_views(&request.shards))?;
            let SchemaQueryReply::Page(page) = block_on(query_schema(views, &request, None))? else {
                panic!()
            };
            assert!(page.items.len() == 1 || page.items.concat().len() as u64 <= bytes_max);
            items.extend(page.items);
            next = page.next;
        }
        let matching = self.values.iter().filter(|(key, ..)| matches(series.as_ref(), key));
        let mut expected = Vec::from_iter(matching.flat_map(|(key, ..)| kind.items_of(key)));
        expected.sort_by(|a, b| kind.order().compare(a, b));
        expected.dedup();
        assert!(items == expected, "{kind:?} where {series:?}, in pages of {bytes_max} bytes");
        Ok(lookups() - before)
    }

    /// Returns the most lookups that any request takes.
    fn check_all(&self) -> Result<u64> {
        requests().iter().try_fold(0, |most, request| Ok(self.check(request)?.max(most)))
    }
}

fn delete_all() -> DeleteRequest {
    let (shards, time) = ((0..WEEKS).map(shard).collect(), TimeRange::ALL);
    DeleteRequest { shards, measurement: None, series: None, time, version: None, fields: None }
}

fn item_kinds() -> [ItemKind; 4] {
    let values =
        |merges_keys| ItemKind::TagValues { keys: vec![b"host".into(), b"host2".into()], merges_keys };
    [ItemKind::Series(ItemOrder::Bytes), ItemKind::Series(ItemOrder::Tags), values(false), values(true)]
}

#[test]
fn pages_list_each_item_once_from_caches_and_files_and_after_deletes() -> Result<()> {
    let mut keys = Vec::new();
    for name in ["m", "m!", r"m\ 1", "m1"] {
        keys.push(name.to_owned());
        for value in ["a", "a!", r"a\ b", r"a\,", "a1", "a\0"] {
            keys.push(format!("{name},host2={value}"));
            keys.push(format!("{name},host={value},rack=r{}", keys.len() % 3));
        }
    }
    let mut fixture = Fixture::new()?;
    for week in 0..3 {
        fixture.write(week, keys.iter().step_by(3 - week as usize).cloned(), "v")?;
    }
    for step in 0..3 {
        for kind in &item_kinds() {
            for bytes_max in [0, 500] {
                fixture.check_pages(kind, None, bytes_max)?;
                fixture.check_pages(kind, equal("rack", "r1"), bytes_max)?;
            }
        }
        fixture.snapshot(2 - step)?;
        fixture.delete(equal("host", ["a1", "a", "a!"][step as usize]), TimeRange::new(step as i64, 3))?;
    }
    Ok(())
}

#[test]
fn pages_take_linear_time() -> Result<()> {
    let lookups = |count: u64| -> Result<Vec<u64>> {
        let (mut fixture, mut lookups) = (Fixture::new()?, Vec::new());
        let host = |at: u64| format!("{:016x}", at.wrapping_mul(0x9e37_79b9_7f4a_7c15)).repeat(16);
        fixture.write(0, (0..count).map(|at| format!("m,host={},rack=r{}", host(at), at % 2)), "v")?;
        fixture.snapshot(0)?;
        for kind in &item_kinds()[..3] {
            lookups.push(fixture.check_pages(kind, None, 32 << 10)?);
            lookups.push(fixture.check_pages(kind, equal("rack", "r1"), 32 << 10)?);
        }
        Ok(lookups)
    };
    let (few, many) = (lookups(1_500)?, lookups(6_000)?);
    assert!(few.iter().zip(&many).all(|(few, many)| *many < 6 * few), "{few:?}, then {many:?}");
    Ok(())
}

#[test]
fn results_follow_every_change() -> Result<()> {
    let (mut fixture, mut oldest, mut state) = (Fixture::with_history()?, 0, 1u64);
    let mut below = |bound: u64| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 33) % bound
    };
    let filters = [
        equal("rack", ""),
        equal("rack", "r,2"),
        equal("_name", "m 2"),
        Some(TagFilter::NotEqual { name: b"rack".to_vec(), value: b"r1".to_vec() }),
        Some(TagFilter::NotMatches { name: b"rack".to_vec(), pattern: "2".into() }),
        None,
    ];
    for step in 0..72 {
        let (week, field) = (oldest + below(WEEKS - oldest), format!("f{}", below(3)));
        match step % 12 {
            0 | 5 => fixture.write(week, [key(below(40))], &field)?,
            1 | 4 | 7 => {
                fixture.write(week, [key(below(40)), format!("n{step},t{step}=x")], &field)?;
                fixture.snapshot(week)?;
            }
            2 => fixture.delete(equal(&format!("t{}", step - 1), "x"), TimeRange::ALL)?,
            3 | 8 => fixture.delete(equal("host", &format!("h{:05}", below(24))), TimeRange::ALL)?,
            6 => fixture.delete(filters[step / 12].clone(), TimeRange::new(week as i64 - 4, week as i64))?,
            9 => fixture.drop_field(format!("m {}", below(3)).as_bytes(), field.as_bytes())?,
            10 => {
                run(&fixture.store, fixture.store.drop_shard(shard(oldest)))?;
                oldest += 1;
                fixture.values.retain(|(_, week, _)| *week >= oldest);
            }
            _ => fixture.settle()?,
        }
        fixture.check_all()?;
    }
    Ok(())
}

#[test]
fn history_is_not_read_again_while_the_newest_shard_changes() -> Result<()> {
    let mut fixture = Fixture::with_history()?;
    assert!(fixture.check_all()? >= WEEKS);
    for round in 0..3 {
        fixture.write(WEEKS - 1, [key(100 + round)], "v")?;
        assert_eq!(fixture.check_all()?, 1);
        assert_eq!(fixture.check(&request(hosts(), equal("host", &format!("h0000{round}")), 0))?, 1);
        fixture.snapshot(WEEKS - 1)?;
        assert!(fixture.check_all()? < WEEKS / 2);
        fixture.settle()?;
        // The first compaction replaces a file that is as old as the history.
        assert!(fixture.check_all()? < WEEKS || round == 0);
    }
    Ok(())
}

#[test]
fn tombstone_is_resolved_once() -> Result<()> {
    let (mut fixture, schema) = (Fixture::new()?, request(Schema, None, 0));
    let pods = (0..2_000).map(|at| format!("pod,host={at:04}{:0200}", 0));
    fixture.write(0, pods.chain(["pod,rare=x".to_owned()]), "v")?;
    fixture.settle()?;
    let full_pass = fixture.check(&request(Series, None, 0))?;
    fixture.delete(equal("host", &format!("{:0204}", 0)), TimeRange::ALL)?;
    fixture.delete(equal("rare", "x"), TimeRange::ALL)?;
    assert!(full_pass > 8 && fixture.check(&schema)? <= 2 * full_pass);
    for at in 1..4 {
        fixture.write(0, [format!("pod,host=new{at}")], "v")?;
        fixture.snapshot(0)?;
        assert_eq!(fixture.check(&schema)?, 1);
    }
    Ok(())
}
