//! Benchmarks inserting rows into the cache and reading them back as columns, with ten integer fields, 100 or
//! 4,000 series, and batches of 10,000 rows. Also measures adding a second row to each of a million series,
//! and the in-memory series index (`ActiveIndex`) on its own.

use std::cell::RefCell;
use std::hint::black_box;

use criterion::{BatchSize, Criterion, Throughput, criterion_group, criterion_main};
use tidemark_engine::cache::{Cache, ReadProgress, ReadSelection, SeriesReader};
use tidemark_engine::data::{Batch, BatchBuilder};
use tidemark_engine::index::active::{ActiveIndex, sorted_positions};
use tidemark_engine::task::yield_budget::YieldBudget;
use tidemark_model::point::put_value;
use tidemark_model::{FieldType, Value, series_key};

const ROWS: usize = 10_000;

fn key(host: usize) -> Vec<u8> {
    format!(
        "cpu,arch=x86,datacenter=eu-central-1a,hostname=host_{host},os=Ubuntu16.10,rack={},\
         region=eu-central-1,service=6,service_environment=staging,service_version=0,team=SF",
        host % 100
    )
    .into_bytes()
}

/// Builds `count` batches that cycle through the series, with one row per series every ten seconds.
fn batches(series: usize, count: usize) -> Vec<Batch> {
    let names: Vec<String> = (0..10).map(|n| format!("usage_{n}")).collect();
    let mut row = 0usize;
    let mut rng_state = 12345u64;
    (0..count)
        .map(|_| {
            let mut builder = BatchBuilder::new();
            let mut positions = vec![u32::MAX; series];
            let layout =
                builder.add_layout(b"cpu", names.iter().map(|name| (FieldType::Integer, name.as_bytes())));
            let mut values = Vec::new();
            for _ in 0..ROWS {
                let host = row % series;
                if positions[host] == u32::MAX {
                    let key = key(host);
                    positions[host] = builder.add_series(series_key::hash(&key), &key);
                }
                values.clear();
                for _ in 0..10 {
                    rng_state = rng_state.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
                    put_value(&mut values, &Value::Integer((rng_state >> 57) as i64 % 100));
                }
                let time = 1_700_000_000_000_000_000 + (row / series) as i64 * 10_000_000_000;
                builder.add_row(positions[host], layout, time, &values);
                row += 1;
            }
            builder.finish(1, 1)
        })
        .collect()
}

/// Reads every series incrementally, as a cache snapshot does.
fn read_all(index: &ActiveIndex, cache: &Cache) {
    let (mut reader, mut rows) = (SeriesReader::default(), Default::default());
    for position in 0..index.len() as u32 {
        reader.begin(&[cache], position, ReadSelection::ALL);
        while reader.step(index, &[cache], &mut rows) != ReadProgress::Done {}
        black_box(rows.len());
    }
}

fn bench(criterion: &mut Criterion) {
    for series in [100, 4000] {
        let batches = batches(series, 100);
        let mut group = criterion.benchmark_group(format!("cache/{series}_series"));
        group.throughput(Throughput::Elements((ROWS * batches.len()) as u64));
        group.sample_size(10);
        group.bench_function("insert", |bencher| {
            bencher.iter_batched(
                || (ActiveIndex::new(), Cache::new()),
                |(mut index, mut cache)| {
                    for batch in &batches {
                        black_box(cache.insert(&mut index, batch));
                    }
                    (index, cache)
                },
                BatchSize::PerIteration,
            );
        });
        let mut index = ActiveIndex::new();
        let mut cache = Cache::new();
        for batch in &batches {
            cache.insert(&mut index, batch);
        }
        eprintln!("{series} series: {:.1} bytes per row", cache.bytes() as f64 / cache.rows() as f64);
        group.bench_function("transpose", |bencher| {
            bencher.iter(|| {
                for position in 0..index.len() as u32 {
                    black_box(cache.read(&index, position, ReadSelection::ALL));
                }
            });
        });
        group.bench_function("read", |bencher| bencher.iter(|| read_all(&index, &cache)));
        // Swap each pair of batches to simulate out-of-order arrival from two connections.
        let (mut index, mut cache) = (ActiveIndex::new(), Cache::new());
        for pair in batches.chunks(2) {
            for batch in pair.iter().rev() {
                cache.insert(&mut index, batch);
            }
        }
        group.bench_function("read_out_of_order", |bencher| bencher.iter(|| read_all(&index, &cache)));
        group.finish();
    }

    let mut group = criterion.benchmark_group("cache/1000000_series");
    group.throughput(Throughput::Elements(1_000_000));
    group.sample_size(10);
    let batches = batches(1_000_000, 200);
    group.bench_function("insert second rows", |bencher| {
        let with_first_rows = || {
            let (mut index, mut cache) = (ActiveIndex::new(), Cache::new());
            for batch in &batches[..100] {
                cache.insert(&mut index, batch);
            }
            (index, cache)
        };
        bencher.iter_batched(
            with_first_rows,
            |(mut index, mut cache)| {
                for batch in &batches[100..] {
                    black_box(cache.insert(&mut index, batch));
                }
                (index, cache)
            },
            BatchSize::PerIteration,
        );
    });
    group.finish();

    let mut group = criterion.benchmark_group("active_index");
    group.throughput(Throughput::Elements(200_000));
    group.sample_size(10);
    let keys: Vec<Vec<u8>> = (0..200_000).map(|n| key(n * 7919 % 200_000)).collect();
    let hashes: Vec<u64> = keys.iter().map(|key| series_key::hash(key)).collect();
    group.bench_function("new_series", |bencher| {
        bencher.iter_batched(
            ActiveIndex::new,
            |mut index| {
                for (hash, key) in hashes.iter().zip(&keys) {
                    black_box(index.find_or_insert(*hash, key));
                }
                index
            },
            BatchSize::PerIteration,
        );
    });
    group.bench_function("sort", |bencher| {
        bencher.iter_batched(
            || {
                let mut index = ActiveIndex::new();
                for (hash, key) in hashes.iter().zip(&keys) {
                    index.find_or_insert(*hash, key);
                }
                RefCell::new(index)
            },
            |index| {
                black_box(futures_lite::future::block_on(sorted_positions(&index, &YieldBudget::new())));
                index
            },
            BatchSize::PerIteration,
        );
    });
    group.finish();
}

criterion_group!(benches, bench);
criterion_main!(benches);
