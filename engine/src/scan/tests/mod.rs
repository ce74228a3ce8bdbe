//! Compares scans of random data in several shards, files and caches with a simple reference model.

mod candidates;
mod lookahead;
mod partials;
mod runs;
mod schema;

use std::collections::BTreeMap;
use std::rc::Rc;

use futures_lite::future::block_on;
use proptest::prelude::*;
use tidemark_model::point::put_value;
use tidemark_model::{FieldType, SeriesKey, TimeRange, Value, series_key};

use super::request::*;
use super::rows::TOP_ROWS_MAX;
use super::source::{FileSource, FileTombstones};
use super::*;
use crate::codec::Encodings;
use crate::compact::tombstone::{Predicate, Tombstone};
use crate::data::{BatchBuilder, Column, ShardGroupId, ShardId, ShardRef, TagFilter, Version, Window};
use crate::disk::Disk;
use crate::disk::sim::SimDisk;
use crate::error::Error;
use crate::shard::Shard;
use crate::tsm::{BlockCache, TsmReader, TsmWriter};

/// One written row: a series index, a timestamp, and for each field that is present, a number from which
/// [`field_values`] derives its value.
#[derive(Debug, Clone)]
struct Write {
    series: usize,
    time: i64,
    float: Option<i8>,
    integer: Option<i8>,
    text: Option<u8>,
}

/// Maps series key → timestamp → field → value.
type Model = BTreeMap<Vec<u8>, BTreeMap<i64, BTreeMap<&'static str, Value>>>;

const SERIES: usize = 6;
/// Timestamps below this belong to the first shard, and all others to the second.
const SHARD_SPLIT: i64 = 60;

fn key(series: usize) -> Vec<u8> {
    let host = format!("h{}", series % 3);
    let rack = format!("r{}", series / 3);
    match series {
        5 => SeriesKey::build(b"m", &[(b"host", host.as_bytes())]).0,
        _ => SeriesKey::build(b"m", &[(b"host", host.as_bytes()), (b"rack", rack.as_bytes())]).0,
    }
}

fn field_values(write: &Write) -> Vec<(&'static str, Value)> {
    let mut fields = Vec::new();
    if let Some(seed) = write.float {
        fields.push(("f", Value::Float(f64::from(seed) / 4.0)));
    }
    if let Some(seed) = write.integer {
        fields.push(("i", Value::Integer(i64::from(seed))));
    }
    if let Some(seed) = write.text {
        fields.push(("s", Value::String(vec![b'a' + seed % 4])));
    }
    fields
}

fn insert(shard: &Shard<SimDisk>, writes: &[Write]) {
    let mut builder = BatchBuilder::new();
    for write in writes {
        let fields = field_values(write);
        if fields.is_empty() {
            continue;
        }
        let key = key(write.series);
        let series = builder.add_series(series_key::hash(&key), &key);
        let layout = builder
            .add_layout(b"m", fields.iter().map(|(name, value)| (value.field_type(), name.as_bytes())));
        let mut values = Vec::new();
        fields.iter().for_each(|(_, value)| put_value(&mut values, value));
        builder.add_row(series, layout, write.time, &values);
    }
    shard.insert(&builder.finish(1, 1), 0, 1);
}

fn write_strategy() -> impl Strategy<Value = Write> {
    (0..SERIES, 0i64..120, any::<(Option<i8>, Option<i8>, Option<u8>)>())
        .prop_map(|(series, time, (float, integer, text))| Write { series, time, float, integer, text })
}

/// An operation on the shards.
#[derive(Debug, Clone)]
enum Step {
    Write(Write),
    /// Writes the cache to a file.
    Snapshot,
    /// Takes a snapshot, then deletes the rows in this time range of all series whose `host` tag is
    /// `h<index>`.
    Delete(usize, TimeRange),
}

fn step_strategy() -> impl Strategy<Value = Step> {
    prop_oneof![
        40 => write_strategy().prop_map(Step::Write),
        1 => Just(Step::Snapshot),
        1 => (0usize..3, 0i64..120, 0i64..60)
            .prop_map(|(host, start, length)| Step::Delete(host, TimeRange::new(start, start + length))),
    ]
}

fn has_host(key: &[u8], host: usize) -> bool {
    series_key::tag_value(key, b"host").as_deref() == Some(format!("h{host}").as_bytes())
}

fn build_model(steps: &[Step]) -> Model {
    let mut model = Model::new();
    for step in steps {
        match step {
            Step::Write(write) => {
                let fields = field_values(write);
                if !fields.is_empty() {
                    model.entry(key(write.series)).or_default().entry(write.time).or_default().extend(fields);
                }
            }
            Step::Snapshot => {}
            Step::Delete(host, time) => {
                for (_, rows) in model.iter_mut().filter(|(key, _)| has_host(key, *host)) {
                    rows.retain(|at, _| !time.contains(*at));
                }
            }
        }
    }
    model
}

/// Rows per block in most tests. The value is small so that series have many blocks.
const BLOCK_ROWS: usize = 5;

async fn write_file(
    disk: &SimDisk,
    path: &str,
    writes: &[Write],
    block_rows: usize,
) -> Option<TsmReader<SimDisk>> {
    let steps: Vec<Step> = writes.iter().cloned().map(Step::Write).collect();
    let mut writer = TsmWriter::create(disk, path, Encodings::HOT).await.expect("failed to create the file");
    for (key, rows) in build_model(&steps) {
        writer.begin_series(&key).expect("failed to begin a series");
        let rows: Vec<_> = rows.into_iter().collect();
        for part in rows.chunks(block_rows) {
            let times: Vec<i64> = part.iter().map(|row| row.0).collect();
            let types = [("f", FieldType::Float), ("i", FieldType::Integer), ("s", FieldType::String)];
            let mut columns = Vec::new();
            for (name, field_type) in types {
                let mut column = Column::empty(field_type);
                part.iter().for_each(|row| column.push(row.1.get(name)));
                if part.iter().any(|row| row.1.contains_key(name)) {
                    columns.push((writer.intern_field(name.as_bytes(), field_type), column));
                }
            }
            let columns: Vec<_> = columns.iter().map(|(field, column)| (*field, column)).collect();
            writer.write_rows(&times, &columns).await.expect("failed to write the file");
        }
    }
    writer.finish(Version::new(1, 1), Version::new(1, 1)).await.expect("failed to finish the file")?;
    Some(TsmReader::open(disk, path, BlockCache::new(1 << 20)).await.expect("failed to open the file"))
}

/// Builds the shards that result from these steps.
async fn build_shards(steps: &[Step]) -> Vec<ShardSources<SimDisk>> {
    build_shards_with_block_rows(steps, BLOCK_ROWS).await
}

/// Builds the shards that result from these steps, with `block_rows` rows per file block.
async fn build_shards_with_block_rows(steps: &[Step], block_rows: usize) -> Vec<ShardSources<SimDisk>> {
    let disk = SimDisk::new(1);
    disk.create_dir_all("data").await.expect("failed to create the data directory");
    let mut shards = Vec::new();
    for (number, part) in [0..SHARD_SPLIT, SHARD_SPLIT..i64::MAX].into_iter().enumerate() {
        let mut cached: Vec<Write> = Vec::new();
        let mut files: Vec<TsmReader<SimDisk>> = Vec::new();
        // Each delete has a host index, a time range, and the number of earlier files, to which it applies.
        let mut deletes: Vec<(usize, TimeRange, usize)> = Vec::new();
        for step in steps {
            if let Step::Write(write) = step {
                if part.contains(&write.time) {
                    cached.push(write.clone());
                }
                continue;
            }
            let path = format!("data/{number}-{}.tsm", files.len());
            files.extend(write_file(&disk, &path, &std::mem::take(&mut cached), block_rows).await);
            if let Step::Delete(host, time) = step {
                deletes.push((*host, *time, files.len()));
            }
        }
        let tombstones = deletes.into_iter().map(|(host, time, files)| {
            let series = Some(TagFilter::Equal { name: b"host".to_vec(), value: format!("h{host}").into() });
            let predicate = Predicate { measurement: None, series, time, before: None, fields: None };
            Rc::new(Tombstone::new(predicate, Vec::from_iter(0..files as u64)).expect("invalid predicate"))
        });
        let tombstones = Rc::new(Vec::from_iter(tombstones));
        let files = (0..)
            .zip(files)
            .map(|(id, reader)| FileSource {
                reader,
                tombstones: FileTombstones::new(&tombstones, id),
                pinned: None,
            })
            .collect();
        let shard =
            Shard::new(ShardRef { shard: ShardId(number as u64), group: ShardGroupId(number as u64) });
        insert(&shard, &cached);
        shards.push(ShardSources {
            files,
            cache: shard
                .view(&disk, &BlockCache::new(1 << 20))
                .await
                .expect("failed to get a shard view")
                .cache,
        });
    }
    shards
}

fn field(name: &str, as_type: FieldType) -> ScanColumn {
    ScanColumn::Field { name: name.into(), as_type, cast: false }
}

fn request(output: ScanOutput) -> ScanRequest {
    ScanRequest {
        shards: Vec::new(),
        measurement: b"m".to_vec(),
        time: TimeRange::ALL,
        series: None,
        rows: None,
        columns: vec![
            field("f", FieldType::Float),
            field("i", FieldType::Integer),
            ScanColumn::Tag { name: b"rack".to_vec() },
            field("i", FieldType::Float),
            field("s", FieldType::String),
        ],
        dimensions: Vec::new(),
        descending: false,
        output,
        budget_bytes: 1 << 20,
        series_max: 0,
        derivations: Vec::new(),
    }
}

async fn run(sources: Vec<ShardSources<SimDisk>>, request: ScanRequest) -> Result<Vec<ScanChunk>> {
    let mut scan: Scan<SimDisk> = Scan::from_sources(sources, request, None).await?;
    let mut chunks = Vec::new();
    while let Some(chunk) = scan.next().await? {
        chunks.extend(chunk.split());
    }
    assert_eq!(scan.next().await?, None);
    Ok(chunks)
}

/// A result row: (time, series key, values).
type Row = (i64, Vec<u8>, Vec<Option<Value>>);

/// Groups result rows by tag set, preserving their order.
fn collect_rows(chunks: &[ScanChunk], columns: usize) -> Vec<(Vec<Vec<u8>>, Vec<Row>)> {
    let mut tag_sets: Vec<(Vec<Vec<u8>>, Vec<Row>)> = Vec::new();
    for chunk in chunks {
        let ScanChunk::Rows { groups, times, columns: chunk_columns, series, series_keys } = chunk else {
            panic!("expected a row chunk");
        };
        let group = groups.group(0);
        assert!(!times.is_empty() && chunk_columns.len() == columns && series.len() == times.len());
        assert!(chunk_columns.iter().all(|column| column.len() == times.len()));
        if tag_sets.last().is_none_or(|(values, _)| *values != group.values) {
            tag_sets.push((group.values.clone(), Vec::new()));
        }
        let rows = &mut tag_sets.last_mut().expect("no tag set was started").1;
        for (at, time) in times.iter().enumerate() {
            let values = chunk_columns.iter().map(|column| column.get(at)).collect();
            rows.push((*time, series_keys.get(series[at] as usize).to_vec(), values));
        }
    }
    tag_sets
}

/// Returns the row filter with this number. [`passes`] is its reference implementation.
fn condition(number: u8) -> Option<Expr> {
    let compare = |left: Expr, op, right: Value| Expr::Binary {
        op,
        left: Box::new(left),
        right: Box::new(Expr::Literal(right)),
    };
    let float = compare(Expr::Field(b"f".to_vec()), BinaryOp::Greater, Value::Integer(3));
    let host = compare(Expr::Tag(b"host".to_vec()), BinaryOp::Equal, Value::String(b"h1".to_vec()));
    match number {
        0 => None,
        1 => Some(float),
        2 => Some(Expr::Binary { op: BinaryOp::Or, left: Box::new(host), right: Box::new(float) }),
        _ => Some(compare(Expr::Field(b"s".to_vec()), BinaryOp::Equal, Value::String(b"b".to_vec()))),
    }
}

fn passes(number: u8, key: &[u8], row: &BTreeMap<&'static str, Value>) -> bool {
    let float = matches!(row.get("f"), Some(Value::Float(value)) if *value > 3.0);
    match number {
        0 => true,
        1 => float,
        2 => float || series_key::tag_value(key, b"host").as_deref() == Some(b"h1"),
        _ => row.get("s") == Some(&Value::String(b"b".to_vec())),
    }
}

/// Random data and scan parameters for one property test.
#[derive(Debug, Clone)]
struct Case {
    steps: Vec<Step>,
    /// The start and end of the scanned time range.
    time: (i64, i64),
    /// Selects the row filter; see [`condition`].
    condition: u8,
    /// Whether to scan only series with `rack != 'r1'`.
    tag_filter: bool,
    /// The number of `GROUP BY` tags.
    dimensions: u8,
    descending: bool,
    limit: u64,
    /// The scan's memory limit in bytes.
    budget: u64,
}

impl Case {
    fn apply_to(&self, request: &mut ScanRequest) {
        request.time = TimeRange::new(self.time.0, self.time.1);
        request.rows = condition(self.condition);
        request.series =
            self.tag_filter.then(|| TagFilter::NotEqual { name: b"rack".to_vec(), value: b"r1".to_vec() });
        request.dimensions = self.dimensions();
        request.descending = self.descending;
    }

    fn dimensions(&self) -> Vec<Vec<u8>> {
        match self.dimensions {
            0 => vec![],
            1 => vec![b"rack".to_vec()],
            _ => vec![b"host".to_vec(), b"rack".to_vec()],
        }
    }

    /// Returns the matching rows with all their fields, grouped by tag set, in scan order.
    fn expected(&self) -> Expected {
        let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (key, rows) in build_model(&self.steps) {
            let tag = |name: &Vec<u8>| series_key::tag_value(&key, name).unwrap_or_default().into_owned();
            if self.tag_filter && tag(&b"rack".to_vec()) == b"r1" {
                continue;
            }
            let values: Vec<Vec<u8>> = self.dimensions().iter().map(tag).collect();
            for (time, row) in rows {
                if TimeRange::new(self.time.0, self.time.1).contains(time)
                    && passes(self.condition, &key, &row)
                {
                    groups.entry(values.clone()).or_default().push((time, key.clone(), row));
                }
            }
        }
        for rows in groups.values_mut() {
            rows.sort_by_key(|(time, key, _)| (if self.descending { -*time } else { *time }, key.clone()));
        }
        let mut groups: Expected = groups.into_iter().collect();
        if self.descending {
            groups.reverse();
        }
        groups
    }
}

/// Tag sets in order, each with its rows: (time, series key, fields).
type Expected = Vec<(Vec<Vec<u8>>, Vec<(i64, Vec<u8>, BTreeMap<&'static str, Value>)>)>;

/// Makes the shards look live: their sources overlap, but rarely for any one series.
fn write_nearly_in_order(steps: &mut [Step]) {
    let count = steps.len();
    for (at, step) in steps.iter_mut().enumerate() {
        match step {
            Step::Write(write) if write.time % 32 != 0 => {
                write.time = (at * 110 / count + 2 * write.series) as i64
            }
            Step::Delete(host, _) if *host > 0 => *step = Step::Snapshot,
            _ => {}
        }
    }
}

fn case_strategy() -> impl Strategy<Value = Case> {
    (
        prop::collection::vec(step_strategy(), 0..200),
        (0i64..120, 0i64..130),
        0u8..4,
        any::<bool>(),
        0u8..3,
        any::<bool>(),
        prop::sample::select(vec![0u64, 1, 3, 50, TOP_ROWS_MAX + 1]),
        prop::sample::select(vec![1_000u64, 10_000, 40_000, 1 << 20]),
    )
        .prop_map(|(mut steps, (a, b), condition, tag_filter, dimensions, descending, limit, budget)| {
            if b % 2 == 0 {
                write_nearly_in_order(&mut steps);
            }
            let time = if a % 3 == 0 { (i64::MIN + 2, i64::MAX) } else { (a.min(b), a.max(b)) };
            Case { steps, time, condition, tag_filter, dimensions, descending, limit, budget }
        })
}

fn check_rows(case: &Case, sources: Vec<ShardSources<SimDisk>>) {
    let mut request = request(ScanOutput::Rows { limit: case.limit, lookahead: false });
    case.apply_to(&mut request);
    request.budget_bytes = case.budget;
    let chunks = block_on(run(sources, request)).expect("scan failed");
    let mut expected = all_rows(case);
    if case.limit > 0 {
        expected.iter_mut().for_each(|(_, rows)| rows.truncate(case.limit as usize));
    }
    assert_eq!(collect_rows(&chunks, 5), expected);
}

/// Returns the expected result of a row scan without a limit.
fn all_rows(case: &Case) -> Vec<(Vec<Vec<u8>>, Vec<Row>)> {
    let mut expected = Vec::new();
    for (values, rows) in case.expected() {
        let rows: Vec<Row> = rows
            .into_iter()
            .map(|(time, key, row)| {
                let integer = row.get("i").cloned();
                let promoted = match integer {
                    Some(Value::Integer(value)) => Some(Value::Float(value as f64)),
                    _ => None,
                };
                let rack = series_key::tag_value(&key, b"rack").map(|rack| Value::String(rack.into_owned()));
                let values = vec![row.get("f").cloned(), integer, rack, promoted, row.get("s").cloned()];
                (time, key, values)
            })
            .collect();
        expected.push((values, rows));
    }
    expected
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, ..ProptestConfig::default() })]

    #[test]
    fn scanned_rows_match_model(case in case_strategy()) {
        check_rows(&case, block_on(build_shards(&case.steps)));
    }

}

/// Generates two series with rows at almost every timestamp, stored in files.
fn dense_strategy() -> impl Strategy<Value = Vec<Step>> {
    let row = prop::option::weighted(0.95, any::<(Option<i8>, Option<i8>, Option<u8>)>());
    (prop::collection::vec(row, 240), any::<bool>()).prop_map(|(rows, is_full)| {
        let writes = rows.into_iter().enumerate().filter_map(|(at, row)| {
            let (mut float, mut integer, text) = row?;
            if is_full {
                (float, integer) = (float.or(Some(at as i8)), integer.or(Some(7)));
            }
            Some(Step::Write(Write { series: at % 2 * 3, time: at as i64 / 2, float, integer, text }))
        });
        writes.chain([Step::Snapshot]).collect()
    })
}

/// Returns one write per timestamp in `0..count`, assigned to the series in rotation.
fn plain_writes(count: i64) -> Vec<Step> {
    (0..count)
        .map(|time| Write {
            series: (time % SERIES as i64) as usize,
            time,
            float: Some(1),
            integer: Some(time as i8),
            text: None,
        })
        .map(Step::Write)
        .collect()
}

#[test]
fn exceeding_series_limit_names_the_setting() {
    let mut request = request(ScanOutput::Rows { limit: 0, lookahead: false });
    request.series_max = 5;
    let error = block_on(async { run(build_shards(&plain_writes(100)).await, request).await });
    assert_eq!(error, Err(Error::Limit { name: "max-select-series".into(), requested: 6, max: 5 }));
}

#[test]
fn scan_enforces_budget_and_releases_memory() {
    let mut small = request(ScanOutput::Rows { limit: 0, lookahead: true });
    small.budget_bytes = 1000;
    let error = block_on(async { run(build_shards(&plain_writes(100)).await, small).await });
    assert!(matches!(error, Err(Error::Budget { max: 1000, .. })), "{error:?}");

    let sources = block_on(build_shards(&plain_writes(100)));
    let scan =
        block_on(Scan::from_sources(sources, request(ScanOutput::Rows { limit: 0, lookahead: false }), None));
    let mut scan = scan.expect("failed to start the scan");
    while block_on(scan.next()).expect("scan failed").is_some() {}
    assert_eq!(scan.used_bytes(), 0);
}

#[test]
fn merge_accounts_for_buffered_rows() {
    let peak = |rows: i64, lookahead: bool| {
        let request = request(ScanOutput::Rows { limit: 0, lookahead });
        rows_and_peak(&request, &block_on(build_shards(&plain_writes(rows)))).1
    };
    for lookahead in [false, true] {
        // Compared with one row per series, each extra row needs at least an 8-byte timestamp and a float.
        assert!(
            peak(200, lookahead) >= peak(6, lookahead) + 16 * 190,
            "peak memory {} does not cover the buffered rows (baseline {})",
            peak(200, lookahead),
            peak(6, lookahead)
        );
    }
}

/// Builds a shard whose cache has `series` series, distinguished by `host`, with rows at times `0..rows`.
async fn shard_with_many_series(series: u32, rows: i64) -> Vec<ShardSources<SimDisk>> {
    let disk = SimDisk::new(1);
    let shard = Shard::new(ShardRef { shard: ShardId(1), group: ShardGroupId(1) });
    for time in 0..rows {
        let mut builder = BatchBuilder::new();
        let layout = builder.add_layout(b"m", [(FieldType::Integer, &b"i"[..])].into_iter());
        for host in 0..series {
            let key = SeriesKey::build(b"m", &[(b"host", format!("h{host:05}").as_bytes())]).0;
            let at = builder.add_series(series_key::hash(&key), &key);
            let mut value = Vec::new();
            put_value(&mut value, &Value::Integer(i64::from(host)));
            builder.add_row(at, layout, time, &value);
        }
        shard.insert(&builder.finish(1, 1), 0, 1);
    }
    let cache = shard.view(&disk, &BlockCache::new(1 << 20)).await.expect("failed to get a shard view").cache;
    vec![ShardSources { files: Vec::new(), cache }]
}

/// Runs a scan and returns its rows and peak memory usage.
fn rows_and_peak(
    request: &ScanRequest,
    sources: &[ShardSources<SimDisk>],
) -> (Vec<(Vec<Vec<u8>>, Vec<Row>)>, u64) {
    let mut scan = block_on(Scan::from_sources(sources.to_vec(), request.clone(), None))
        .expect("failed to start the scan");
    let mut chunks = Vec::new();
    while let Some(chunk) = block_on(scan.next()).expect("scan failed") {
        chunks.push(chunk);
    }
    assert_eq!(scan.used_bytes(), 0);
    (collect_rows(&chunks, request.columns.len()), scan.peak_bytes())
}

#[test]
fn high_cardinality_scan_stays_ordered_and_within_budget() {
    let sources = block_on(shard_with_many_series(3_000, 4));
    for (dimensions, descending) in [(vec![], false), (vec![], true), (vec![b"host".to_vec()], false)] {
        let mut large_request = request(ScanOutput::Rows { limit: 0, lookahead: false });
        large_request.columns = vec![field("i", FieldType::Integer)];
        (large_request.dimensions, large_request.descending, large_request.budget_bytes) =
            (dimensions, descending, 64 << 20);
        let (unbounded_rows, unbounded_peak) = rows_and_peak(&large_request, &sources);
        assert_eq!(unbounded_rows.iter().map(|(_, rows)| rows.len()).sum::<usize>(), 12_000);
        let small_request = ScanRequest { budget_bytes: 100_000, ..large_request };
        assert!(
            unbounded_peak > 3 * small_request.budget_bytes,
            "a peak of {unbounded_peak} bytes does not stress the budget"
        );
        let (bounded_rows, peak) = rows_and_peak(&small_request, &sources);
        assert!(bounded_rows == unbounded_rows, "the budget must not affect the rows or their order");
        assert!(peak <= small_request.budget_bytes);
    }
}

#[test]
fn limit_one_memory_is_independent_of_series_count() {
    let mut limit_one = request(ScanOutput::Rows { limit: 1, lookahead: false });
    limit_one.columns = vec![field("i", FieldType::Integer)];
    let (rows, peak) = rows_and_peak(&limit_one, &block_on(shard_with_many_series(20_000, 2)));
    assert_eq!(rows[0].1.len(), 1);
    assert!(peak < 1_000, "LIMIT 1 used {peak} bytes");
}

#[test]
fn rows_without_a_field_of_the_requested_type_are_dropped() {
    let mut request = request(ScanOutput::Rows { limit: 0, lookahead: false });
    request.columns = vec![field("f", FieldType::String), ScanColumn::Tag { name: b"host".to_vec() }];
    let chunks = block_on(async { run(build_shards(&plain_writes(20)).await, request).await });
    assert_eq!(chunks, Ok(Vec::new()));
}
