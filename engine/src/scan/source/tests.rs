//! Tests series streams over files with identical, overlapping and disjoint sets of series.

use futures_lite::future::{block_on, poll_once};
use proptest::prelude::*;
use tidemark_model::{FieldType, SeriesKey, Value};

use super::*;
use crate::codec::Encodings;
use crate::data::{BatchBuilder, Column, Version};
use crate::disk::sim::SimDisk;
use crate::scan::cursor::Cursor;
use crate::task::set_preemption_check;
use crate::tsm::{BlockCache, TsmWriter};

const MEASUREMENTS: [&[u8]; 3] = [b"m", b"m!", b"n"];

/// Builds sorted, distinct keys from (measurement index, tag value) pairs. A tag value of 0 means no tags.
fn build_keys(series: &[(usize, u8)]) -> Vec<Vec<u8>> {
    let mut keys: Vec<Vec<u8>> = series
        .iter()
        .map(|(measurement, value)| match value {
            0 => SeriesKey::build(MEASUREMENTS[*measurement], &[]).0,
            value => SeriesKey::build(MEASUREMENTS[*measurement], &[(b"t", &[b'a' + value])]).0,
        })
        .collect();
    keys.sort();
    keys.dedup();
    keys
}

async fn write_file(disk: &SimDisk, number: i64, keys: &[Vec<u8>]) -> FileSource<SimDisk> {
    let path = format!("data/{number}.tsm");
    let mut writer = TsmWriter::create(disk, &path, Encodings::HOT).await.expect("failed to create the file");
    for (at, key) in keys.iter().enumerate() {
        writer.begin_series(key).expect("failed to begin a series");
        let mut column = Column::empty(FieldType::Integer);
        column.push(Some(&Value::Integer(number * 100 + at as i64)));
        let field = writer.intern_field(b"f", FieldType::Integer);
        writer.write_rows(&[number], &[(field, &column)]).await.expect("failed to write the file");
    }
    writer.finish(Version::new(1, 1), Version::new(1, 1)).await.expect("failed to finish the file");
    let reader =
        TsmReader::open(disk, &path, BlockCache::new(1 << 20)).await.expect("failed to open the file");
    FileSource { reader, tombstones: None, pinned: None }
}

/// Returns every matching series with its value in each source.
async fn collect_series(
    sources: &Sources<SimDisk>,
    filter: Option<&TagFilter>,
    access_pattern: AccessPattern,
) -> Vec<(Vec<u8>, Vec<(u32, Option<Value>)>)> {
    let mut stream = sources.series(filter, access_pattern).await.expect("failed to open the series stream");
    let mut results = Vec::new();
    while let Some(series) = stream.next(sources).await.expect("failed to read the next series") {
        let mut values = Vec::new();
        for location in &series.locations {
            let field_names = [b"f".to_vec()];
            let listed = sources
                .list_blocks(location, &series.key, &field_names, TimeRange::ALL, None)
                .await
                .expect("failed to list blocks");
            let rows = sources.read(&listed.blocks[0], &field_names).await.expect("failed to read a block");
            values.push((location.occurrence.source, rows.columns[0].get(0)));
        }
        results.push((series.key, values));
    }
    results
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    /// The result must not depend on the access pattern or on earlier scans.
    #[test]
    fn series_are_found_in_every_file_that_has_them(
        sets in prop::collection::vec(prop::collection::vec((0usize..3, 0u8..4), 1..8), 1..4),
        files in prop::collection::vec(0usize..4, 1..7),
        value in prop::option::of(1u8..4),
    ) {
        let filter = value.map(|value| TagFilter::Equal { name: b"t".to_vec(), value: vec![b'a' + value] });
        block_on(async {
            let disk = SimDisk::new(1);
            disk.create_dir_all("data").await.expect("failed to create the data directory");
            let mut sources = Vec::new();
            let mut expected = std::collections::BTreeMap::<Vec<u8>, Vec<(u32, Option<Value>)>>::new();
            for (number, set) in files.iter().enumerate() {
                let keys = build_keys(&sets[set % sets.len()]);
                let is_match = |key: &&Vec<u8>| {
                    let tag = tidemark_model::series_key::tag_value(key, b"t");
                    let measurement = tidemark_model::series_key::measurement_escaped(key);
                    measurement == b"m" && value.is_none_or(|value| tag.as_deref() == Some(&[b'a' + value]))
                };
                // Files without the measurement are not sources.
                let has_measurement =
                    keys.iter().any(|key| tidemark_model::series_key::measurement_escaped(key) == b"m");
                if has_measurement {
                    for key in keys.iter().filter(is_match) {
                        let at = keys.iter().position(|other| other == key).expect("key not found");
                        let value = Some(Value::Integer(number as i64 * 100 + at as i64));
                        expected.entry(key.clone()).or_default().push((sources.len() as u32, value));
                    }
                    sources.push(write_file(&disk, number as i64, &keys).await);
                }
            }
            let sources = Sources::open(&[ShardSources::from_files(sources)], b"m", TimeRange::ALL).await;
            let sources = sources.expect("failed to open the sources");
            let expected: Vec<_> = expected.into_iter().collect();
            use AccessPattern::{All, Newest, Oldest};
            for access_pattern in [Newest, Newest, Oldest, All] {
                let actual = collect_series(&sources, filter.as_ref(), access_pattern).await;
                prop_assert_eq!(&actual, &expected, "{:?}", access_pattern);
                // An unfiltered scan caches each file's series fingerprint for the next iteration.
                collect_series(&sources, None, access_pattern).await;
            }
            Ok(())
        })?;
    }
}

#[test]
fn cost_includes_the_size_of_inline_blocks() {
    let cost = block_on(async {
        let disk = SimDisk::new(1);
        disk.create_dir_all("data").await.expect("failed to create the data directory");
        // A block of one row is stored in its index page.
        let file = write_file(&disk, 1, &build_keys(&[(0, 1), (0, 2)])).await;
        let sources = Sources::open(&[ShardSources::from_files(vec![file])], b"m", TimeRange::ALL).await;
        let sources = sources.expect("failed to open the sources");
        let mut stream = sources.series(None, AccessPattern::All).await.expect("failed to open the stream");
        let mut cost = ScanCost::default();
        while let Some(series) = stream.next(&sources).await.expect("failed to read the next series") {
            sources.add_cost(&series, TimeRange::ALL, &mut cost).await.expect("failed to add the cost");
        }
        cost
    });
    assert_eq!((cost.series, cost.blocks), (2, 2));
    assert!(cost.block_bytes >= cost.blocks, "{cost:?}");
}

/// Returns the timestamps that a cursor reads without a merge from a series that has rows at 10, 20 and 30 in
/// three files, and `cached` in a cache. Another series makes the cache's time range cover all files.
async fn chained_times(cached: &[i64], hint: LimitHint) -> Result<Vec<i64>> {
    let (disk, keys) = (SimDisk::new(1), build_keys(&[(0, 1), (0, 2)]));
    disk.create_dir_all("data").await.expect("failed to create the data directory");
    let (mut shard, mut builder) = (ShardSources::from_files(Vec::new()), BatchBuilder::new());
    for time in [10, 20, 30] {
        shard.files.push(write_file(&disk, time, &keys).await);
    }
    let layout = builder.add_layout(b"m", [(FieldType::Integer, &b"f"[..])].into_iter());
    for (key, times) in keys.iter().zip([cached, &[0, 99]]) {
        let series = builder.add_series(tidemark_model::series_key::hash(key), key);
        for &time in times {
            builder.add_row(series, layout, time, &[0]);
        }
    }
    shard.cache.hot().borrow_mut().insert(&mut shard.cache.index().borrow_mut(), &builder.finish(1, 1));
    shard.cache = shard.cache.for_queries(BlockCache::new(1 << 20));
    let sources = Sources::open(&[shard], b"m", TimeRange::ALL).await?;
    let series = sources.series(None, AccessPattern::All).await?.next(&sources).await?.unwrap();
    let (mut cursor, mut times) = (Cursor::default(), Vec::new());
    cursor.open(&sources, &series.locations, TimeRange::ALL, hint);
    while cursor.try_advance(&sources)? == Some(true) {
        times.extend(sources.read(&cursor.block().block, &[b"f".to_vec()]).await?.times);
        cursor.block().finish();
    }
    sources.release_cache_buffers();
    assert_eq!(
        (sources.cache_reader.borrow().bytes(), sources.cached_rows.borrow().times.capacity()),
        (0, 0)
    );
    Ok(times)
}

#[test]
fn late_rows_of_other_series_cause_no_merge() {
    let check = |cached: &[i64], rows, descending, expected: &[i64]| {
        assert_eq!(block_on(chained_times(cached, LimitHint { rows, descending })).unwrap(), expected);
    };
    check(&[40, 41], usize::MAX, false, &[10, 20, 30, 40, 41]);
    check(&[25], usize::MAX, false, &[10, 20, 25, 30]);
    check(&[15], usize::MAX, true, &[30, 20, 15, 10]);
    // The chain ends at an overlap, and where rows have not been listed.
    check(&[20], usize::MAX, false, &[10]);
    check(&[25, 35], usize::MAX, false, &[10, 20]);
    check(&[25, 26, 27, 28], 1, false, &[10, 20, 25]);
}

#[test]
fn regex_filter_yields_after_every_value_and_key() {
    let disk = SimDisk::new(1);
    let keys = build_keys(&(0..100).map(|value| (0, value)).collect::<Vec<_>>());
    let sources = block_on(async {
        disk.create_dir_all("data").await.expect("failed to create the data directory");
        let shard = ShardSources::from_files(vec![write_file(&disk, 1, &keys).await]);
        Sources::open(&[shard], b"m", TimeRange::ALL).await.expect("failed to open the sources")
    });
    // All series match, so the scan first tests every tag value and then every series key.
    let filter = TagFilter::NotMatches { name: b"t".to_vec(), pattern: "none$".into() };
    let count_yields = |should_yield: fn() -> bool| {
        set_preemption_check(should_yield);
        let mut series_count = 0;
        let mut scan = Box::pin(async {
            let mut stream = sources
                .series(Some(&filter), AccessPattern::Oldest)
                .await
                .expect("failed to open the series stream");
            while stream.next(&sources).await.expect("failed to read the next series").is_some() {
                series_count += 1;
            }
        });
        let yield_count = (0..).take_while(|_| block_on(poll_once(&mut scan)).is_none()).count();
        drop(scan);
        assert_eq!(series_count, keys.len());
        yield_count
    };
    assert!(
        count_yields(|| true) >= 2 * keys.len() - 1,
        "expected a yield per key and per tag value; one series has no tag"
    );
    assert_eq!(count_yields(|| false), 0);
}
