//! Benchmarks encoding and decoding columns of 1,024 values. Compares Tidemark's hot (faster) and cold
//! (smaller) codecs with tsz-compress (integers), Gorilla (floats, each with a timestamp) and pco. Also
//! measures decoding and aggregating hot columns, as a scan does. Each case first prints its bytes per value.
//!
//! The `packing` cases compare Tidemark's bit-packing with the bitpacking crate.

use std::hint::black_box;

use bitpacking::{BitPacker, BitPacker4x};
use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use tidemark_engine::codec::{Encodings, Format, Values, bitpack, decode_column, encode_column, timestamp};
use tidemark_engine::data::{ColumnData, kernel};
use tidemark_model::FieldType;
use tsz::stream::{BufferedReader, BufferedWriter};
use tsz::{DataPoint, Decode, Encode, StdDecoder, StdEncoder};

extern crate alloc;

/// tsz-compress generates a compressor for each row type.
mod row {
    use tsz_compress::prelude::*;

    #[derive(Copy, Clone, CompressV2, DecompressV2)]
    pub struct Row {
        pub value: i64,
    }
}

use tsz_compress::prelude::{TszCompressV2, TszDecompressV2};

use row::Row;

const COUNT: usize = 1024;
const PCO_LEVEL: usize = 8;

/// A deterministic pseudorandom number generator.
struct Rng(u64);

impl Rng {
    fn below(&mut self, bound: u64) -> i64 {
        self.0 = self.0.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
        ((self.0 >> 33) % bound) as i64
    }
}

fn integers() -> Vec<(&'static str, Vec<i64>)> {
    let mut rng = Rng(7);
    let mut counter = 0;
    let mut level = 50;
    vec![
        (
            "walk",
            (0..COUNT)
                .map(|_| {
                    level = (level + rng.below(7) - 3).clamp(0, 100);
                    level
                })
                .collect(),
        ),
        ("gauge", (0..COUNT).map(|_| rng.below(100)).collect()),
        (
            "counter",
            (0..COUNT)
                .map(|_| {
                    counter += 1000 + rng.below(200);
                    counter
                })
                .collect(),
        ),
        ("noise", (0..COUNT).map(|_| rng.below(1 << 31) << 20).collect()),
    ]
}

fn floats() -> Vec<(&'static str, Vec<f64>)> {
    let mut rng = Rng(11);
    let mut level = 50.0;
    vec![
        ("decimal", (0..COUNT).map(|_| rng.below(10_000) as f64 / 100.0).collect()),
        (
            "walk",
            (0..COUNT)
                .map(|_| {
                    level += rng.below(2_000) as f64 / 1_000.0 - 1.0;
                    level
                })
                .collect(),
        ),
        ("real", (0..COUNT).map(|_| (rng.below(1 << 31) as f64).sqrt()).collect()),
    ]
}

fn times() -> Vec<(&'static str, Vec<i64>)> {
    let mut rng = Rng(13);
    let start = 1_700_000_000_000_000_000;
    vec![
        ("regular", (0..COUNT as i64).map(|row| start + row * 10_000_000_000).collect()),
        (
            "jittered",
            (0..COUNT as i64).map(|row| start + row * 10_000_000_000 + rng.below(1 << 20)).collect(),
        ),
    ]
}

fn tidemark_encode(values: Values<'_>, encodings: Encodings) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode_column(values, encodings, &mut bytes);
    bytes
}

fn tsz_compress(values: &[i64]) -> Vec<u8> {
    let mut compressor = row::compress::RowCompressorImpl::new(COUNT);
    values.iter().for_each(|&value| compressor.compress(Row { value }));
    compressor.finish()
}

fn tsz_decompress(bytes: &[u8]) -> Vec<i64> {
    let mut decompressor = row::decompress::RowDecompressorImpl::new();
    decompressor.decompress(bytes).expect("failed to decode");
    decompressor.col_value().to_vec()
}

fn gorilla(values: &[f64]) -> Vec<u8> {
    let mut encoder = StdEncoder::new(0, BufferedWriter::new());
    for (row, &value) in values.iter().enumerate() {
        encoder.encode(DataPoint::new(row as u64 * 10, value));
    }
    encoder.close().to_vec()
}

fn gorilla_decode(bytes: &[u8]) -> Vec<f64> {
    let mut decoder = StdDecoder::new(BufferedReader::new(bytes.to_vec().into_boxed_slice()));
    let mut values = Vec::with_capacity(COUNT);
    while let Ok(point) = decoder.next() {
        values.push(point.get_value());
    }
    values
}

fn print_size(case: &str, codec: &str, bytes: &[u8]) {
    println!("{case}: {codec} {:.3} B/value", bytes.len() as f64 / COUNT as f64);
}

/// Benchmarks one codec on one column.
fn bench_codec(
    criterion: &mut Criterion,
    case: &str,
    codec: &str,
    encode: impl Fn() -> Vec<u8>,
    decode: impl Fn(&[u8]),
) {
    let bytes = encode();
    print_size(case, codec, &bytes);
    let mut group = criterion.benchmark_group(format!("codec/{case}"));
    group.throughput(Throughput::Elements(COUNT as u64));
    group.sample_size(20);
    group.warm_up_time(std::time::Duration::from_millis(100));
    group.measurement_time(std::time::Duration::from_millis(400));
    group.bench_function(format!("{codec}/encode"), |bencher| bencher.iter(|| black_box(encode())));
    group.bench_function(format!("{codec}/decode"), |bencher| bencher.iter(|| decode(black_box(&bytes))));
    group.finish();
}

/// Benchmarks decoding and aggregating a hot column.
fn bench_aggregate(criterion: &mut Criterion, case: &str, bytes: &[u8], kind: FieldType) {
    let mut group = criterion.benchmark_group(format!("codec/{case}"));
    group.throughput(Throughput::Elements(COUNT as u64));
    group.sample_size(20);
    group.warm_up_time(std::time::Duration::from_millis(100));
    group.measurement_time(std::time::Duration::from_millis(400));
    let decoded = || decode_column(kind, black_box(bytes), COUNT).expect("failed to decode");
    group.bench_function("hot/decode and sum", |bencher| {
        bencher.iter(|| match decoded() {
            ColumnData::Integer(values) => {
                kernel::sum_integers(&values, None, 0..COUNT).map(|sum| sum as f64)
            }
            ColumnData::Float(values) => kernel::sum_floats(&values, None, 0..COUNT),
            _ => None,
        });
    });
    if kind == FieldType::Float {
        // Benchmark sums per `GROUP BY time` window. A scan never decodes a block to sum all of it, because
        // the block's statistics already hold that sum.
        let windows = std::array::from_fn(|at| {
            at * COUNT / kernel::INTERLEAVED_RANGES..(at + 1) * COUNT / kernel::INTERLEAVED_RANGES
        });
        group.bench_function("hot/decode and sum by four windows", |bencher| {
            bencher.iter(|| match decoded() {
                ColumnData::Float(values) => Some(kernel::sum_float_ranges(&values, &windows)),
                _ => None,
            });
        });
    }
    group.bench_function("hot/decode and greatest", |bencher| {
        bencher.iter(|| match decoded() {
            ColumnData::Integer(values) => kernel::argmax(&values, None, 0..COUNT),
            ColumnData::Float(values) => kernel::argmax(&values, None, 0..COUNT),
            _ => None,
        });
    });
    group.finish();
}

fn bench(criterion: &mut Criterion) {
    let config = pco::ChunkConfig::default().with_compression_level(PCO_LEVEL);
    for (case, values) in integers().into_iter().map(|(name, values)| (format!("integer_{name}"), values)) {
        for (codec, encodings) in [("hot", Encodings::HOT), ("cold", Encodings::COLD)] {
            let encode = || tidemark_encode(Values::Integer(&values), encodings);
            bench_codec(criterion, &case, codec, encode, |bytes| {
                black_box(decode_column(FieldType::Integer, bytes, COUNT).expect("failed to decode"));
            });
        }
        bench_aggregate(
            criterion,
            &case,
            &tidemark_encode(Values::Integer(&values), Encodings::HOT),
            FieldType::Integer,
        );
        bench_codec(
            criterion,
            &case,
            "tsz-compress",
            || tsz_compress(&values),
            |bytes| {
                black_box(tsz_decompress(bytes));
            },
        );
        let encode = || pco::standalone::simple_compress(&values, &config).expect("failed to compress");
        bench_codec(criterion, &case, "pco", encode, |bytes| {
            black_box(pco::standalone::simple_decompress::<i64>(bytes).expect("failed to decode"));
        });
    }
    for (case, values) in floats().into_iter().map(|(name, values)| (format!("float_{name}"), values)) {
        for (codec, encodings) in [("hot", Encodings::HOT), ("cold", Encodings::COLD)] {
            let encode = || tidemark_encode(Values::Float(&values), encodings);
            bench_codec(criterion, &case, codec, encode, |bytes| {
                black_box(decode_column(FieldType::Float, bytes, COUNT).expect("failed to decode"));
            });
        }
        bench_aggregate(
            criterion,
            &case,
            &tidemark_encode(Values::Float(&values), Encodings::HOT),
            FieldType::Float,
        );
        bench_codec(
            criterion,
            &case,
            "gorilla",
            || gorilla(&values),
            |bytes| {
                assert_eq!(black_box(gorilla_decode(bytes)).len(), COUNT);
            },
        );
        let encode = || pco::standalone::simple_compress(&values, &config).expect("failed to compress");
        bench_codec(criterion, &case, "pco", encode, |bytes| {
            black_box(pco::standalone::simple_decompress::<f64>(bytes).expect("failed to decode"));
        });
    }
    for (case, values) in times().into_iter().map(|(name, values)| (format!("time_{name}"), values)) {
        let (first, last) = (values[0], values[COUNT - 1]);
        let encode = || {
            let mut bytes = Vec::new();
            timestamp::encode(&values, Format::Extended, &mut bytes);
            bytes
        };
        bench_codec(criterion, &case, "hot", encode, |bytes| {
            let mut times = Vec::with_capacity(COUNT);
            timestamp::decode(bytes, COUNT, first, last, &mut times).expect("failed to decode");
            black_box(times);
        });
        bench_codec(
            criterion,
            &case,
            "tsz-compress",
            || tsz_compress(&values),
            |bytes| {
                black_box(tsz_decompress(bytes));
            },
        );
        let encode = || pco::standalone::simple_compress(&values, &config).expect("failed to compress");
        bench_codec(criterion, &case, "pco", encode, |bytes| {
            black_box(pco::standalone::simple_decompress::<i64>(bytes).expect("failed to decode"));
        });
    }
}

/// Benchmarks bit-packing alone. Each packer works on its own integer type: 64 bits for Tidemark's, and 32
/// bits for the crate's.
fn bench_packing(criterion: &mut Criterion) {
    let (mut rng, packer) = (Rng(17), BitPacker4x::new());
    for width in [3u8, 10, 20] {
        let case = format!("packing_{width}_bits");
        let narrow: Vec<u32> = (0..COUNT).map(|_| rng.below(1 << width) as u32).collect();
        let wide: Vec<u64> = narrow.iter().map(|&value| value.into()).collect();
        let encode = || {
            let mut bytes = Vec::new();
            bitpack::pack(&wide, width.into(), &mut bytes);
            bytes
        };
        bench_codec(criterion, &case, "tidemark", encode, |bytes| {
            let mut values = Vec::with_capacity(COUNT);
            bitpack::unpack(bytes, width.into(), COUNT, &mut values).expect("failed to decode");
            black_box(values);
        });
        let block_bytes = BitPacker4x::compressed_block_size(width);
        let encode = || {
            let mut bytes = vec![0; COUNT / BitPacker4x::BLOCK_LEN * block_bytes];
            for (block, out) in narrow.chunks(BitPacker4x::BLOCK_LEN).zip(bytes.chunks_mut(block_bytes)) {
                packer.compress(block, out, width);
            }
            bytes
        };
        bench_codec(criterion, &case, "bitpacking", encode, |bytes| {
            let mut values = vec![0; COUNT];
            for (block, out) in bytes.chunks(block_bytes).zip(values.chunks_mut(BitPacker4x::BLOCK_LEN)) {
                packer.decompress(block, out, width);
            }
            black_box(values);
        });
    }
}

criterion_group!(benches, bench, bench_packing);
criterion_main!(benches);
