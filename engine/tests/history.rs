//! Checks that the memory for shards and files is charged and bounded, however long the history is, and that
//! evicting it changes no result.

use std::collections::{BTreeMap, BTreeSet};

use futures_lite::future::block_on;
use tidemark_engine::Result;
use tidemark_engine::data::{BatchBuilder, ShardGroupId, ShardId, ShardRef, TagFilter};
use tidemark_engine::disk::sim::SimDisk;
use tidemark_engine::scan::request::{
    ScanChunk, ScanColumn, ScanOutput, ScanRequest, SchemaQuery, SchemaQueryKind, SchemaQueryReply,
    SeriesOrder,
};
use tidemark_engine::scan::{Scan, query_schema};
use tidemark_engine::shard::{FILE_BYTES_MAX, SHARD_BYTES_MAX};
use tidemark_engine::store::{DeleteRequest, ShardWrite, Store, StoreOptions};
use tidemark_engine::task::join::join_all;
use tidemark_model::point::put_value;
use tidemark_model::{FieldType, TimeRange, Value, series_key};

use crate::allocator::{measure_freed, measure_peak};
use crate::support::{SECOND, open, options, register_types, run, run_until_idle};

const DAYS: u64 = 40;
const METRICS: u64 = 600;
/// Room for a tenth of the schemas and index pages of `DAYS` files.
const CACHE_BYTES: u64 = 768 << 10;

/// A series key and a timestamp. The value is the day.
type Row = (String, i64);

/// A store with one shard per day.
struct History {
    disk: SimDisk,
    store: Store<SimDisk>,
    shards: Vec<ShardRef>,
}

fn metric(number: u64) -> String {
    format!("exporter_subsystem_metric_{number:04}_seconds_total")
}

fn same_metrics(day: u64) -> Vec<Row> {
    (0..METRICS).map(|number| (format!("{},host=h{}", metric(number), day % 3), day as i64)).collect()
}

/// Omits another metric every day, so that no two files have the same schema.
fn changing_metrics(day: u64) -> Vec<Row> {
    let mut rows = same_metrics(day);
    rows.remove(day as usize);
    rows
}

impl History {
    fn cached(days: u64, cache_bytes: u64, rows: impl Fn(u64) -> Vec<Row>) -> Result<Self> {
        let shards =
            Vec::from_iter((1..=days).map(|id| ShardRef { shard: ShardId(id), group: ShardGroupId(1) }));
        let mut options = StoreOptions { shards: shards.clone(), ..options(0, &[0]) };
        (options.pools.block_cache_bytes, options.pools.index_bytes) = (cache_bytes, 64 << 20);
        let disk = SimDisk::new(1);
        let store = block_on(open(&disk, options))?;
        for (day, &ShardRef { shard, group }) in (0..).zip(&shards) {
            let (mut builder, mut value) = (BatchBuilder::new(), Vec::new());
            put_value(&mut value, &Value::Integer(day as i64));
            for rows in rows(day).chunk_by(|a, b| a.0 == b.0) {
                let key = rows[0].0.as_bytes();
                let series = builder.add_series(series_key::hash(key), key);
                let fields = [(FieldType::Integer, b"v".as_slice())].into_iter();
                let layout = builder.add_layout(&series_key::measurement(key), fields);
                rows.iter().for_each(|(_, time)| builder.add_row(series, layout, *time, &value));
            }
            let writes = vec![ShardWrite { shard, group, batch: builder.finish(1, 1) }];
            run(&store, async {
                register_types(&store, &writes).await?;
                store.write(writes, SECOND).await
            })?;
        }
        Ok(Self { disk, store, shards })
    }

    fn flushed(days: u64, cache_bytes: u64, rows: impl Fn(u64) -> Vec<Row>) -> Result<Self> {
        let history = Self::cached(days, cache_bytes, rows)?;
        history.settle(100 * SECOND)?;
        Ok(history)
    }

    fn settle(&self, now: u64) -> Result<()> {
        run(&self.store, run_until_idle(&self.store, now))
    }

    async fn scan(&self, request: ScanRequest) -> Result<Vec<(Row, Option<Value>)>> {
        let mut scan = Scan::start(self.store.read_views(&self.shards).await?, request, None).await?;
        let mut rows = Vec::new();
        while let Some(ScanChunk::Rows { times, columns, series, series_keys, .. }) = scan.next().await? {
            let key = |at: usize| String::from_utf8_lossy(series_keys.get(series[at] as usize)).into_owned();
            rows.extend((0..times.len()).map(|at| ((key(at), times[at]), columns[0].get(at))));
        }
        Ok(rows)
    }

    fn schema(
        &self,
        kind: SchemaQueryKind,
        series: Option<TagFilter>,
        limit: u64,
        budget_bytes: u64,
    ) -> Result<SchemaQueryReply> {
        let (shards, time) = (Vec::new(), TimeRange::ALL);
        let request = SchemaQuery { shards, measurements: None, time, series, kind, limit, budget_bytes };
        block_on(async { query_schema(self.store.read_views(&self.shards).await?, &request, None).await })
    }

    fn measurement_count(&self) -> Result<u64> {
        Ok(block_on(self.store.shard_stats(&self.shards))?.measurements.len() as u64)
    }

    /// Returns the bytes that the store holds, and those that it has charged.
    fn held_and_charged(self) -> (u64, u64) {
        let stats = self.store.stats();
        let charged = stats.block_cache_bytes_now + stats.write_pool_used_now + stats.index_pool_used_now;
        (measure_freed(self.store), charged)
    }
}

fn request(measurement: &str, budget_bytes: u64) -> ScanRequest {
    ScanRequest {
        shards: Vec::new(),
        measurement: measurement.into(),
        time: TimeRange::ALL,
        series: None,
        rows: None,
        columns: vec![ScanColumn::Field { name: b"v".to_vec(), as_type: FieldType::Integer, cast: false }],
        dimensions: Vec::new(),
        descending: false,
        output: ScanOutput::Rows { limit: 0, lookahead: false },
        budget_bytes,
        series_max: 0,
        derivations: Vec::new(),
    }
}

fn host(pattern: &str) -> Option<TagFilter> {
    Some(TagFilter::Matches { name: b"host".to_vec(), pattern: pattern.into() })
}

/// Returns the bytes that one more day holds, and asserts that they are charged.
fn bytes_per_day(build: impl Fn(u64) -> Result<History>) -> Result<u64> {
    let (few, many) = (build(4)?.held_and_charged(), build(12)?.held_and_charged());
    let (held, charged) = ((many.0 - few.0) / 8, (many.1 - few.1) / 8);
    println!("a day holds {held} bytes, and {charged} are charged");
    assert!(held <= charged + charged / 20 && charged <= 2 * held);
    Ok(held)
}

fn queried(days: u64, cache_bytes: u64, rows: fn(u64) -> Vec<Row>) -> Result<History> {
    let history = History::flushed(days, cache_bytes, rows)?;
    block_on(history.scan(ScanRequest { series: host("h"), ..request(&metric(100), 64 << 20) }))?;
    history.measurement_count()?;
    Ok(history)
}

#[test]
fn idle_shard_and_file_stay_within_their_limits() -> Result<()> {
    let held = bytes_per_day(|days| queried(days, 0, changing_metrics))?;
    assert!(held as usize <= SHARD_BYTES_MAX + FILE_BYTES_MAX);
    Ok(())
}

#[test]
fn cached_metadata_is_charged_and_shared_where_equal() -> Result<()> {
    let distinct = bytes_per_day(|days| queried(days, 64 << 20, changing_metrics))?;
    let shared = bytes_per_day(|days| queried(days, 64 << 20, same_metrics))?;
    assert!(shared + METRICS * metric(0).len() as u64 <= distinct);
    Ok(())
}

#[test]
fn backfill_is_charged_for_its_caches_and_snapshots() -> Result<()> {
    bytes_per_day(|days| History::cached(days, 0, same_metrics))?;
    let history = History::cached(1, 0, |_| (0..4_000).map(|at| (metric(at) + ",host=a", 0)).collect())?;
    let (result, peak) = measure_peak(|| history.settle(2 * SECOND));
    let stats = history.store.stats();
    // The simulated disk keeps copies of the file.
    let allowed = stats.compaction_pool_peak_now + 3 * stats.snapshot_bytes;
    assert!(stats.snapshots == 1 && peak <= allowed, "{peak} bytes allocated, {allowed} allowed");
    result
}

#[test]
fn rows_stay_charged_while_a_reader_holds_them() -> Result<()> {
    let history = History::cached(1, 0, same_metrics)?;
    let views = block_on(history.store.read_views(&history.shards))?;
    history.settle(100 * SECOND)?;
    let before = history.store.stats().block_cache_bytes_now;
    let freed = measure_freed(views);
    assert!(before - history.store.stats().block_cache_bytes_now >= freed - freed / 20);
    Ok(())
}

#[test]
fn scans_of_long_history_need_little_memory_and_few_reads() -> Result<()> {
    const BUDGET_BYTES: u64 = 384 << 10;
    let history = History::flushed(DAYS, CACHE_BYTES, changing_metrics)?;
    let count = async |number| {
        let rows = history.scan(request(&metric(number), BUDGET_BYTES)).await.map(|rows| rows.len() as u64);
        assert_eq!(rows, Ok(DAYS - u64::from(number < DAYS)));
    };
    let reads = history.disk.reads();
    let ((), peak) = measure_peak(|| (0..100).for_each(|number| block_on(count(number))));
    let reads = history.disk.reads() - reads;
    assert!(peak <= CACHE_BYTES + BUDGET_BYTES, "{peak} bytes");
    assert!(reads <= DAYS * 100 / 4, "{reads} reads");
    history.disk.set_max_delay_polls(3);
    let (_, peak) = measure_peak(|| block_on(join_all((0..20).map(|at| count(at * 30)).collect())));
    assert!(peak <= 20 * BUDGET_BYTES / 2, "{peak} bytes");
    Ok(())
}

#[test]
fn scans_return_the_same_rows_with_any_budget() -> Result<()> {
    // Files overlap, series span pages, and `m!` sorts between the series of `m`.
    let rows = |day: u64| {
        let start = (day * 7 % 20) as i64 * 2;
        let hosts =
            (0..250u64).filter(|at| (at + day) % 7 != 1).map(|at| format!("m,host=h{at:03},pad={at:0100}"));
        let keys = ["a", "m", "m!,host=h001", "z"].map(String::from).into_iter().chain(hosts);
        let mut rows =
            Vec::from_iter(keys.flat_map(|key| (start..start + 3).map(move |at| (key.clone(), at))));
        for at in (100..150).filter(|_| day == 3) {
            let key = format!("m,host=h{at:03}x,pad={at:0200}");
            rows.extend((0..1_030).map(|time| (key.clone(), time - 1_020)));
        }
        rows
    };
    let history = History::flushed(20, CACHE_BYTES, rows)?;
    let values =
        (0..20).flat_map(|day| rows(day).into_iter().map(move |row| (row, Some(Value::Integer(day as i64)))));
    let model = BTreeMap::from_iter(
        values.filter(|((key, time), _)| *time >= 0 && *series_key::measurement(key.as_bytes()) == *b"m"),
    );
    for budget_bytes in [64 << 20, 200 << 10, 100 << 10] {
        for (prefix, descending) in [("", false), ("h1", true), ("h00", false), ("h249", true)] {
            let series = host(prefix).filter(|_| !prefix.is_empty());
            let dimensions = vec![b"host".to_vec()];
            let time = TimeRange::new(0, 100);
            let request = ScanRequest { time, series, descending, dimensions, ..request("m", budget_bytes) };
            let mut actual = block_on(history.scan(request))?;
            if descending {
                actual.reverse();
            }
            let expected = model.iter().filter(|((key, _), _)| key.contains(prefix));
            assert!(actual.iter().map(|it| (&it.0, &it.1)).eq(expected), "{budget_bytes} bytes, {prefix:?}");
        }
    }
    Ok(())
}

fn delete(history: &History, shards: &[ShardRef], measurement: u64) -> Result<()> {
    let (shards, measurement) = (shards.to_vec(), Some(metric(measurement).into_bytes()));
    let request = DeleteRequest {
        shards,
        measurement,
        series: None,
        time: TimeRange::ALL,
        version: None,
        fields: None,
    };
    run(&history.store, history.store.delete(request, 100 * SECOND))
}

#[test]
fn schema_queries_combine_batches_of_files() -> Result<()> {
    use SchemaQueryKind::{Measurements, Schema, Series, TagValues, TopSeries};
    const BUDGET_BYTES: u64 = 1 << 20;
    let days = 6;
    let [small, large] = [256 << 10, 64 << 20].map(|bytes| History::flushed(days, bytes, changing_metrics));
    let (small, large) = (small?, large?);
    let keys = BTreeSet::from_iter((0..days).flat_map(changing_metrics).map(|(key, _)| key.into_bytes()));
    assert_eq!(small.schema(Series, None, 0, BUDGET_BYTES)?, SchemaQueryReply::Series(Vec::from_iter(keys)));
    for history in [&small, &large] {
        delete(history, &history.shards[..3], 1)?;
    }
    let top = |order| TopSeries { order, rows: None };
    let keys = vec![b"host".to_vec()];
    for kind in [
        Measurements,
        Schema,
        Series,
        top(SeriesOrder::Tags),
        top(SeriesOrder::TagSets(keys.clone())),
        TagValues { keys },
    ] {
        for (series, limit) in
            [(None, 0), (Some(TagFilter::NotEqual { name: b"host".to_vec(), value: b"h1".to_vec() }), 1)]
        {
            let reads = small.disk.reads();
            let (reply, peak) =
                measure_peak(|| small.schema(kind.clone(), series.clone(), limit, BUDGET_BYTES));
            let reads = small.disk.reads() - reads;
            assert!(reply? == large.schema(kind.clone(), series, limit, 64 << 20)?, "{kind:?}");
            assert!(peak <= BUDGET_BYTES && reads <= 16 * days, "{kind:?}: {peak} bytes, {reads} reads");
        }
    }
    Ok(())
}

#[test]
fn statistics_follow_the_files_without_reading_history_again() -> Result<()> {
    let history = History::flushed(4, 0, changing_metrics)?;
    assert_eq!(history.measurement_count()?, METRICS);
    let reads = history.disk.reads();
    assert_eq!((history.measurement_count()?, history.disk.reads()), (METRICS, reads));
    for (days, expected) in [(0..2, METRICS), (0..1, METRICS - 1), (0..4, METRICS), (3..4, METRICS - 1)] {
        let stats = block_on(history.store.shard_stats(&history.shards[days]))?;
        assert_eq!(stats.measurements.len() as u64, expected);
    }
    Ok(())
}
