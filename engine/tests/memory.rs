//! Checks that memory use is proportional to the number of values, for any row pattern, and stays within the
//! pool limits. Work that does not fit in a pool must be split up.
//!
//! A counting allocator tracks each test thread's memory. Row patterns are generated from a seed: sparse rows
//! in measurements with many fields, many rows with the same timestamp, narrow rows mixed with wide ones, and
//! both ordered and unordered timestamps.

use std::cell::Cell;
use std::pin::pin;

use futures_lite::future::{block_on, poll_once};
use tidemark_engine::Error;
use tidemark_engine::data::{BatchBuilder, ShardGroupId, ShardId};
use tidemark_engine::disk::sim::SimDisk;
use tidemark_engine::scan::Scan;
use tidemark_engine::scan::request::{ScanChunk, ScanColumn, ScanOutput, ScanRequest};
use tidemark_engine::store::{ShardWrite, Store};
use tidemark_engine::tsm::ColumnSelection;
use tidemark_model::point::put_value;
use tidemark_model::{SeriesKey, TimeRange, Value};

use crate::allocator::measure_peak;
use crate::support::{
    Model, Point, SECOND, apply_to_model, normalized, open, options, read_all, register_types, run,
    run_until_idle, shard_writes, shards, write,
};

/// Allowance for memory that no pool tracks, such as WAL buffers, plans and the current batch.
const UNCOUNTED_BYTES: u64 = 12 << 20;

/// How far a pool may exceed its limit, because a unit of work that has started runs to completion.
const STEP_BYTES: u64 = 8 << 20;

/// How rows use the fields of their measurement.
#[derive(Debug, Clone, Copy)]
struct RowPattern {
    fields: u64,
    fields_per_row: u64,
    /// If set, one in this many rows has all fields.
    wide_rows: Option<u64>,
    /// Number of rows that share a timestamp. Each has different fields.
    rows_per_timestamp: u64,
    order: Order,
    rows: u64,
}

#[derive(Debug, Clone, Copy)]
enum Order {
    Ascending,
    /// Rows alternate between two ascending sequences of timestamps, one of which is 1,001 positions ahead.
    Interleaved,
    Shuffled,
}

/// A linear congruential generator. Each test prints its seed.
struct Random(u64);

impl Random {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % bound
    }

    fn choose<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len() as u64) as usize]
    }

    fn row_pattern(&mut self) -> RowPattern {
        let fields = self.choose(&[1, 10, 300, 4_000]);
        let fields_per_row = self.choose(&[1, 1, 3, 40]).min(fields);
        let wide_rows = self.choose(&[None, Some(2_500)]);
        let rows_per_timestamp = self.choose(&[1, 1, 2, 1_000]);
        let order = self.choose(&[Order::Ascending, Order::Interleaved, Order::Shuffled]);
        RowPattern {
            fields,
            fields_per_row,
            wide_rows,
            rows_per_timestamp,
            order,
            rows: 6_000 / fields_per_row,
        }
    }
}

fn name(field: u64) -> Vec<u8> {
    format!("f{field}").into_bytes()
}

fn value(field: u64, seed: u64) -> Value {
    crate::support::value((field % 5) as u8, seed as u8)
}

impl RowPattern {
    fn time(&self, row: u64) -> i64 {
        let (at, rows) = (row / self.rows_per_timestamp, self.rows / self.rows_per_timestamp + 1);
        let time = match self.order {
            Order::Ascending => at,
            Order::Interleaved => at + if at.is_multiple_of(2) { 0 } else { 1_001 },
            Order::Shuffled => at * 7_919 % rows,
        };
        time as i64 * 10
    }

    /// Returns the field numbers in a row.
    fn fields(&self, row: u64) -> Vec<u64> {
        let is_wide = self.wide_rows.is_some_and(|every| row % every == every / 2);
        let (first, count) =
            if is_wide { (0, self.fields) } else { (row * self.fields_per_row, self.fields_per_row) };
        let mut fields: Vec<u64> = (first..first + count).map(|field| field % self.fields).collect();
        fields.sort_unstable();
        fields
    }

    /// Writes the rows as one series, in batches of up to 1,000.
    async fn write(&self, store: &Store<SimDisk>, seed: u64, now: u64) {
        let key = SeriesKey::build(b"m", &[(b"t", b"v0")]);
        let rows: Vec<u64> = (0..self.rows).collect();
        for rows in rows.chunks(1_000) {
            let mut builder = BatchBuilder::new();
            let series = builder.add_series(key.hash(), &key.0);
            for &row in rows {
                let fields: Vec<_> =
                    self.fields(row).into_iter().map(|at| (name(at), value(at, row + seed))).collect();
                let types = fields.iter().map(|(name, value)| (value.field_type(), name.as_slice()));
                let layout = builder.add_layout(b"m", types);
                let mut values = Vec::new();
                fields.iter().for_each(|(_, value)| put_value(&mut values, value));
                builder.add_row(series, layout, self.time(row), &values);
            }
            let write =
                ShardWrite { shard: ShardId(10), group: ShardGroupId(1), batch: builder.finish(now, 1) };
            register_types(store, std::slice::from_ref(&write)).await.expect("failed to register fields");
            store.write(vec![write], now).await.expect("write failed");
        }
    }

    fn apply_to_model(&self, model: &mut Model, seed: u64) {
        let series = model.entry(SeriesKey::build(b"m", &[(b"t", b"v0")]).0).or_default();
        for row in 0..self.rows {
            let fields = self.fields(row).into_iter().map(|at| (name(at), value(at, row + seed)));
            series.entry(self.time(row)).or_default().extend(fields);
        }
    }
}

/// Reads all files one block at a time. Merging the blocks would use too much memory, because columns
/// allocate space for every field in every row. All caches must be empty.
async fn read_files(store: &Store<SimDisk>) -> Result<Model, Error> {
    let mut model = Model::new();
    for view in store.read_views(&shards()).await? {
        assert!(view.cache.is_empty());
        for file in view.files.iter() {
            let reader = file.reader().await?;
            let schema = reader.schema().await?;
            let mut cursor = reader.cursor(b"");
            while let Some(series) = cursor.next().await? {
                let rows = model.entry(series.key.clone()).or_default();
                for block in &series.blocks {
                    let read = reader.read_block(block, ColumnSelection::All).await?;
                    for (field, column) in &read.columns {
                        let name = &schema.field(*field).expect("field is not in the schema").name;
                        for (at, time) in read.times.iter().enumerate() {
                            if let Some(value) = column.get(at) {
                                rows.entry(*time).or_default().insert(name.clone(), value);
                            }
                        }
                    }
                }
            }
        }
    }
    Ok(model)
}

/// Scans all fields and returns the number of values. Fails if the scan exceeds its memory budget.
async fn count_values(
    store: &Store<SimDisk>,
    fields: u64,
    descending: bool,
    peak: &Cell<u64>,
) -> Result<u64, Error> {
    let columns = (0..fields).map(|at| ScanColumn::Field {
        name: name(at),
        as_type: value(at, 0).field_type(),
        cast: false,
    });
    let request = ScanRequest {
        shards: shards(),
        measurement: b"m".to_vec(),
        time: TimeRange::ALL,
        series: None,
        rows: None,
        columns: columns.collect(),
        dimensions: Vec::new(),
        descending,
        output: ScanOutput::Rows { limit: 0, lookahead: false },
        budget_bytes: options(0, &[0]).pools.query_bytes * 3 / 5,
        series_max: 0,
        derivations: Vec::new(),
    };
    let views = store.read_views(&shards()).await?;
    let mut scan = Scan::start(views, request, None).await?;
    let mut values = 0;
    loop {
        let next = scan.next().await;
        peak.set(peak.get().max(scan.peak_bytes()));
        let Some(chunk) = next? else { break };
        let ScanChunk::Rows { columns, times, .. } = chunk else { continue };
        let present =
            columns.iter().map(|column| column.present.as_ref().map_or(times.len(), |bits| bits.count()));
        values += present.sum::<usize>() as u64;
    }
    Ok(values)
}

/// Runs a few rounds of writes, queries and snapshots on one series, then a compaction. Checks the peak
/// memory of each phase.
fn check_memory_bounds(seed: u64) {
    let mut random = Random(seed);
    let (disk, rounds) = (SimDisk::new(seed), 1 + random.below(3));
    let patterns: Vec<RowPattern> = (0..rounds).map(|_| random.row_pattern()).collect();
    println!("seed {seed}: {patterns:?}");
    let mut store_options = options(0, &[0]);
    store_options.cache_snapshot_bytes = random.choose(&[64 << 10, 25 << 20]);
    let (store, open_peak) = measure_peak(|| block_on(open(&disk, store_options)).expect("open failed"));
    let mut model = Model::new();
    let scan_peak = Cell::new(0);
    let check_peak = |store: &Store<SimDisk>, phase: &str, peak: u64| {
        let pools = store.pools();
        let all_pools = [&pools.write, &pools.index, &pools.block_cache, &pools.compaction];
        let counted: u64 = all_pools.iter().map(|pool| pool.peak()).sum();
        // The simulated disk is also in memory, with its current contents, earlier contents, and the state
        // that a power loss would leave.
        let allowed = counted + scan_peak.get() + UNCOUNTED_BYTES + 4 * disk.used_bytes();
        assert!(
            peak <= allowed,
            "seed {seed}, {phase}: {peak} bytes allocated, {counted} counted, {allowed} allowed"
        );
        let (peak, max) = (pools.compaction.peak(), pools.compaction.limit());
        assert!(
            peak <= max + STEP_BYTES,
            "seed {seed}, {phase}: compaction used {peak} bytes, but its limit is {max}"
        );
    };
    check_peak(&store, "open", open_peak);
    let fields = patterns.iter().map(|pattern| pattern.fields).max().unwrap_or(0);
    let mut now = SECOND;
    for (round, pattern) in patterns.iter().enumerate() {
        let seed = 100 * round as u64;
        pattern.apply_to_model(&mut model, seed);
        let values: u64 = model.values().flat_map(|rows| rows.values()).map(|row| row.len() as u64).sum();
        let query = |store: &Store<SimDisk>, descending| match block_on(count_values(
            store, fields, descending, &scan_peak,
        )) {
            Ok(actual) => assert_eq!(actual, values, "wrong value count for {pattern:?}"),
            Err(error) => assert!(matches!(error, Error::Budget { .. }), "{error}"),
        };
        let ((), peak) = measure_peak(|| run(&store, pattern.write(&store, seed, now)));
        check_peak(&store, "write", peak);
        let ((), peak) = measure_peak(|| query(&store, round % 2 == 0));
        check_peak(&store, "query the cache", peak);
        now += 6 * SECOND;
        let ((), peak) =
            measure_peak(|| run(&store, run_until_idle(&store, now)).expect("background work failed"));
        check_peak(&store, "snapshot", peak);
        let ((), peak) = measure_peak(|| query(&store, round % 2 == 1));
        check_peak(&store, "query the files", peak);
    }
    let ((), peak) = measure_peak(|| {
        run(&store, run_until_idle(&store, now + 60 * SECOND)).expect("background work failed")
    });
    check_peak(&store, "compaction", peak);
    assert!(
        block_on(read_files(&store)).expect("read failed") == normalized(model),
        "seed {seed}: wrong values"
    );
}

#[test]
fn memory_is_bounded_for_any_row_pattern() {
    let seed = std::env::var("TIDEMARK_SIM_SEED").ok().and_then(|seed| seed.parse().ok());
    match seed {
        Some(seed) => check_memory_bounds(seed),
        None => (0..6).for_each(check_memory_bounds),
    }
}

/// Each row has one of thousands of fields, as when every counter is its own field.
#[test]
fn sparse_rows_with_thousands_of_fields_use_bounded_memory() {
    let pattern = RowPattern {
        fields: 5_000,
        fields_per_row: 1,
        wide_rows: None,
        rows_per_timestamp: 1,
        order: Order::Ascending,
        rows: 20_000,
    };
    let disk = SimDisk::new(3);
    let store = block_on(open(&disk, options(0, &[0]))).expect("open failed");
    let ((), peak) = measure_peak(|| {
        run(&store, async {
            pattern.write(&store, 1, SECOND).await;
            run_until_idle(&store, 10 * SECOND).await.expect("background work failed");
        });
    });
    assert!(peak < 64 << 20, "used {peak} bytes for {} values", pattern.rows);
    let mut model = Model::new();
    pattern.apply_to_model(&mut model, 1);
    assert!(block_on(read_files(&store)).expect("read failed") == normalized(model));
}

/// Enough memory to compact about three of the files that `points` produces, plus the writer's buffer.
const POOL_BYTES: u64 = 1_700_000;
const ROUNDS: u8 = 10;

/// Returns points with the same timestamps in every round, so that the blocks of all files overlap.
fn points(round: u8) -> Vec<Point> {
    let fields =
        |row: i64| (0..10).map(|kind| (kind, round.wrapping_mul(31).wrapping_add(row as u8))).collect();
    (0..900).map(|row| Point { measurement: 0, tag: 0, time: row, fields: fields(row) }).collect()
}

#[test]
fn compaction_over_its_memory_limit_retries_with_fewer_files() {
    let disk = SimDisk::new(9);
    let mut store_options = options(0, &[0]);
    store_options.pools.compaction_bytes = POOL_BYTES;
    let store = block_on(open(&disk, store_options)).expect("open failed");
    let mut model = Model::new();
    run(&store, async {
        let mut now = SECOND;
        for round in 0..ROUNDS {
            write(&store, &points(round), now, now).await.expect("write failed");
            apply_to_model(&mut model, &points(round));
            now += 6 * SECOND;
            run_until_idle(&store, now).await.expect("background work failed");
        }
        run_until_idle(&store, now + 60 * SECOND).await.expect("background work failed");
        assert_eq!(normalized(read_all(&store).await.expect("read failed")), normalized(model));
    });
    let stats = store.stats();
    assert_eq!(stats.tsm_files_now, 1, "{stats:?}");
    assert!(stats.compactions_restarted > 0, "no compaction reached the memory limit: {stats:?}");
    assert_eq!(stats.compaction_pool_used_now, 0, "compactions must release their memory");
}

#[test]
fn write_waits_for_a_snapshot_when_the_pool_is_nearly_full() {
    let mut store_options = options(0, &[0]);
    store_options.pools.write_bytes = 1 << 20;
    let store = block_on(open(&SimDisk::new(1), store_options)).expect("open failed");
    run(&store, async {
        let mut round = 0;
        while write(&store, &points(round), SECOND, SECOND).await.is_ok() {
            round += 1;
        }
        assert!(store.pools().write.free() > 0, "the pool should be nearly full, but not full");
        let writes = shard_writes(&points(round), SECOND);
        let mut waiting = pin!(store.wait_for_capacity(&writes));
        assert!(poll_once(&mut waiting).await.is_none());
        run_until_idle(&store, SECOND).await.expect("background work failed");
        waiting.await;
        store.write(shard_writes(&points(round), SECOND), SECOND).await.expect("write failed after waiting");
    });
}

#[test]
fn index_borrows_idle_memory_and_returns_it_to_a_write_that_needs_it() {
    let mut store_options = options(0, &[0]);
    (store_options.pools.write_bytes, store_options.pools.index_bytes) = (4 << 20, 256 << 10);
    store_options.cache_snapshot_bytes = u64::MAX;
    let store = block_on(open(&SimDisk::new(1), store_options)).expect("open failed");
    run(&store, async {
        for measurement in 0..40 {
            let point = |tag| Point { measurement, tag, time: 0, fields: vec![(1, 1)] };
            write(&store, &Vec::from_iter((0..200).map(point)), SECOND, SECOND).await.expect("write failed");
            run_until_idle(&store, SECOND).await.expect("background work failed");
        }
        let stats = store.stats();
        assert!(stats.index_bytes_now > 256 << 10 && stats.index_borrowed_now > 0, "{stats:?}");
        assert_eq!(stats.snapshots, 0);
        // The write fits into the pool only without the loan.
        let point =
            |time: u64| Point { measurement: 0, tag: 0, time: 1000 + time as i64, fields: vec![(1, 1)] };
        let row_bytes =
            32 + shard_writes(&Vec::from_iter((0..1000).map(point)), SECOND)[0].batch.plain_len() / 1000;
        let rows = ((4 << 20) - stats.index_borrowed_now) / row_bytes as u64;
        let large = Vec::from_iter((0..rows).map(point));
        assert!(write(&store, &large, SECOND, SECOND).await.is_err());
        let writes = shard_writes(&large, SECOND);
        let mut waiting = pin!(store.wait_for_capacity(&writes));
        assert!(poll_once(&mut waiting).await.is_none());
        run_until_idle(&store, SECOND).await.expect("background work failed");
        waiting.await;
        assert_eq!(store.stats().index_borrowed_now, 0);
        write(&store, &large, SECOND, SECOND).await.expect("write failed after waiting");
    });
}
