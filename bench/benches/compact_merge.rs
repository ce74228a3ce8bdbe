//! Benchmarks snapshots and compaction on the simulated disk, so that only CPU time is measured. Results are
//! per value.
//!
//! * Long series: eight snapshots of 4,000 series × 100 rows × ten integers, then a full compaction.
//! * Short series: two snapshots of 200,000 series × 5 rows × one float, then a full compaction.

use std::hint::black_box;
use std::time::{Duration, Instant};

use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use futures_lite::future::{block_on, or};
use tidemark_engine::data::{Batch, BatchBuilder, ShardGroupId, ShardId};
use tidemark_engine::disk::sim::SimDisk;
use tidemark_engine::store::{ShardWrite, Step, Store, StoreOptions};
use tidemark_model::point::put_value;
use tidemark_model::{FieldType, SeriesKey, Value};

const SECOND: u64 = 1_000_000_000;

/// The workload. Each of the `snapshots` snapshots has `rows` rows per series.
#[derive(Clone, Copy)]
struct Workload {
    series: usize,
    rows: usize,
    fields: usize,
    field_type: FieldType,
    snapshots: usize,
}

const LONG: Workload =
    Workload { series: 4_000, rows: 100, fields: 10, field_type: FieldType::Integer, snapshots: 8 };
const SHORT: Workload =
    Workload { series: 200_000, rows: 5, fields: 1, field_type: FieldType::Float, snapshots: 2 };

impl Workload {
    fn values(&self) -> u64 {
        (self.series * self.rows * self.fields * self.snapshots) as u64
    }

    /// Builds a batch with one row per series, at `at` × 10 seconds after the start. Values follow a random
    /// walk. `walk` holds the last value of each field of each series.
    fn batch(&self, at: usize, walk: &mut [i64]) -> Batch {
        let names: Vec<String> = (0..self.fields).map(|n| format!("usage_{n}")).collect();
        let mut builder = BatchBuilder::new();
        let layout = builder.add_layout(b"cpu", names.iter().map(|name| (self.field_type, name.as_bytes())));
        let mut values = Vec::new();
        let mut seed = at as u64;
        for host in 0..self.series {
            // Tag values are pseudorandom but fixed for each host.
            let tag = (host as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
            let key = SeriesKey::build(
                b"cpu",
                &[
                    (b"hostname", format!("host_{host}").as_bytes()),
                    (b"region", format!("region-{}", tag % 9).as_bytes()),
                    (b"rack", format!("{}", tag / 9 % 100).as_bytes()),
                    (b"unit", format!("unit_{}", tag / 900 % 1_000).as_bytes()),
                ],
            );
            let series = builder.add_series(key.hash(), &key.0);
            values.clear();
            for field in 0..self.fields {
                seed = seed.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
                let value = &mut walk[host * self.fields + field];
                *value = (*value + (seed >> 62) as i64 - 1).clamp(0, 100);
                put_value(
                    &mut values,
                    &match self.field_type {
                        FieldType::Float => Value::Float(*value as f64),
                        _ => Value::Integer(*value),
                    },
                );
            }
            let timestamp = 1_700_000_000_000_000_000 + at as i64 * 10 * SECOND as i64;
            builder.add_row(series, layout, timestamp, &values);
        }
        builder.finish(at as u64 + 1, 1)
    }
}

/// Runs snapshots and compactions until none is due at `now_ns`, and returns the elapsed real time.
async fn run_background_work(store: &Store<SimDisk>, now_ns: u64) -> Duration {
    let start = Instant::now();
    while let Ok(Step::More) = black_box(store.background_step(now_ns, 1 << 20).await) {}
    start.elapsed()
}

/// Returns the time spent on all snapshots but the last, and the time spent on the last snapshot plus the
/// full compaction.
async fn measure(load: Workload) -> (Duration, Duration) {
    let options = StoreOptions {
        cache_snapshot_bytes: 1 << 30,
        cache_cold_ns: 5_000_000_000,
        full_cold_ns: 10_000_000_000,
        ..StoreOptions::new(0, 2 << 30)
    };
    let (store, _) = Store::open(SimDisk::new(1), options).await.expect("failed to open the store");
    let (shard, group) = (ShardId(1), ShardGroupId(1));
    let mut walk = vec![50; load.series * load.fields];
    let work = async {
        let mut now = SECOND;
        let (mut earlier_snapshots, mut last_snapshot) = (Duration::ZERO, Duration::ZERO);
        for snapshot in 0..load.snapshots {
            for row in 0..load.rows {
                let batch = load.batch(snapshot * load.rows + row, &mut walk);
                store
                    .write(vec![ShardWrite { shard, group, batch }], now)
                    .await
                    .expect("failed to write a batch");
            }
            now += 6 * SECOND;
            earlier_snapshots += last_snapshot;
            last_snapshot = run_background_work(&store, now).await;
        }
        (earlier_snapshots, last_snapshot + run_background_work(&store, now + 20 * SECOND).await)
    };
    let committing = async {
        store.commit_loop().await;
        std::future::pending().await
    };
    or(work, committing).await
}

fn bench(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("compact");
    group.sample_size(10);
    for (name, load) in [("long_series", LONG), ("short_series", SHORT)] {
        group.throughput(Throughput::Elements(load.values()));
        group.bench_function(format!("{name}/snapshots"), |bencher| {
            bencher.iter_custom(|times| (0..times).map(|_| block_on(measure(load)).0).sum());
        });
        group.bench_function(format!("{name}/last_and_merge"), |bencher| {
            bencher.iter_custom(|times| (0..times).map(|_| block_on(measure(load)).1).sum());
        });
    }
    group.finish();
}

criterion_group!(benches, bench);
criterion_main!(benches);
