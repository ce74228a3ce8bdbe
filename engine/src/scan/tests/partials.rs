//! Compares partial aggregates, from both rows and block statistics, with a simple reference implementation.

use super::*;
use crate::data::Version;
use crate::scan::summary::Summary;

const KINDS: [PartialKind; 6] = [
    PartialKind::Count,
    PartialKind::Sum,
    PartialKind::Min,
    PartialKind::Max,
    PartialKind::First,
    PartialKind::Last,
];

/// Computes a partial aggregate of one window with simple loops. Row order is irrelevant because the test
/// floats are multiples of 0.25, whose sums have no rounding error.
fn reference_partial(kind: PartialKind, rows: &[(i64, Value)]) -> Option<(i64, Value)> {
    let number = |value: &Value| match value {
        Value::Float(value) => *value,
        Value::Integer(value) => *value as f64,
        Value::String(text) => f64::from(text[0]),
        _ => panic!("unexpected value type"),
    };
    let best = |less: &dyn Fn(&(i64, Value), &(i64, Value)) -> bool| {
        let mut best = rows.first()?;
        for row in rows {
            if less(row, best) {
                best = row;
            }
        }
        Some(best.clone())
    };
    match kind {
        PartialKind::Count
        | PartialKind::Moments
        | PartialKind::Values
        | PartialKind::Segments
        | PartialKind::Sketch
        | PartialKind::SketchUnion => (!rows.is_empty()).then_some((0, Value::Integer(rows.len() as i64))),
        PartialKind::Sum => {
            let sum: f64 = rows.iter().map(|row| number(&row.1)).sum();
            rows.first().and_then(|row| match row.1 {
                Value::Float(_) => Some((0, Value::Float(sum))),
                Value::Integer(_) => Some((0, Value::Integer(sum as i64))),
                _ => None,
            })
        }
        PartialKind::Min => best(&|a, b| (number(&a.1), a.0) < (number(&b.1), b.0)),
        PartialKind::Max => best(&|a, b| (-number(&a.1), a.0) < (-number(&b.1), b.0)),
        PartialKind::First => best(&|a, b| (a.0, -number(&a.1)) < (b.0, -number(&b.1))),
        PartialKind::Last => best(&|a, b| (-a.0, -number(&a.1)) < (-b.0, -number(&b.1))),
    }
}

/// Column 3 is the integer field, read as a float.
const COLUMNS: [(&str, usize); 4] = [("f", 0), ("i", 1), ("i", 3), ("s", 4)];

fn check_partials(
    case: &Case,
    sources: Vec<ShardSources<SimDisk>>,
    window: Option<Window>,
    kinds: &[PartialKind],
    columns: &[(&str, usize)],
) {
    let calls: Vec<PartialCall> = columns
        .iter()
        .flat_map(|(_, column)| kinds.iter().map(|kind| PartialCall { column: *column, kind: *kind }))
        .collect();
    let mut request = request(ScanOutput::Partials { window, calls: calls.clone() });
    case.apply_to(&mut request);
    let chunks = block_on(run(sources, request)).expect("scan failed");
    let mut expected = Vec::new();
    for (values, rows) in case.expected() {
        let mut windows: BTreeMap<i64, Vec<_>> = BTreeMap::new();
        for (time, _, row) in &rows {
            let start = window.map_or(case.time.0, |window| window.start_of(*time));
            windows.entry(start).or_default().push((*time, row));
        }
        let mut windows: Vec<_> = windows.into_iter().collect();
        if case.descending {
            windows.reverse();
        }
        for (start, rows) in windows {
            let partials: Vec<_> = columns
                .iter()
                .flat_map(|(name, column)| {
                    let value = |row: &BTreeMap<_, Value>| match row.get(name)? {
                        Value::Integer(value) if *column == 3 => Some(Value::Float(*value as f64)),
                        value => Some(value.clone()),
                    };
                    let present: Vec<(i64, Value)> =
                        rows.iter().filter_map(|(time, row)| Some((*time, value(row)?))).collect();
                    kinds.iter().map(move |kind| reference_partial(*kind, &present)).collect::<Vec<_>>()
                })
                .collect();
            // A window is omitted if no call has a value, as with the sum of strings.
            if partials.iter().any(Option::is_some) {
                expected.push((values.clone(), start, partials));
            }
        }
    }
    let mut actual = Vec::new();
    for chunk in &chunks {
        let ScanChunk::Partials { groups, windows, partials } = chunk else {
            panic!("expected a partial aggregate chunk")
        };
        for (at, start) in windows.iter().enumerate() {
            let values: Vec<_> = partials
                .iter()
                .map(|partial| Some((partial.times.get(at).copied().unwrap_or(0), partial.values.get(at)?)))
                .collect();
            actual.push((groups.group(0).values, *start, values));
        }
    }
    assert_eq!(actual, expected);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, ..ProptestConfig::default() })]

    /// Blocks of 40 rows are large enough to have statistics, which are used when a block fits in one window.
    #[test]
    fn partials_from_block_statistics_match_reference(
        dense in dense_strategy(),
        mut case in case_strategy(),
        every in prop::option::of(prop_oneof![1i64..90, Just(1_000)]),
        kind in 0usize..8,
        has_random_steps: bool,
        // A block is skipped only if statistics settle every column.
        columns in 1usize..=4,
    ) {
        case.steps.truncate(if has_random_steps { 12 } else { 0 });
        case.steps.splice(0..0, dense);
        case.condition = if case.condition == 1 { 1 } else { 0 };
        let window = every.map(|every| Window::Fixed { every, offset: 7 });
        let kinds = KINDS.get(kind..=kind).unwrap_or(&KINDS);
        let sources = block_on(build_shards_with_block_rows(&case.steps, 40));
        check_partials(&case, sources, window, kinds, &COLUMNS[..columns]);
    }

    /// The count makes the scan use block statistics, and then read single columns for the sketch.
    #[test]
    fn sketches_have_every_scanned_value(dense in dense_strategy(), mut case in case_strategy()) {
        case.steps.truncate(4);
        case.steps.splice(0..0, dense);
        case.condition = if case.condition == 1 { 1 } else { 0 };
        let calls = [PartialKind::Count, PartialKind::Sketch].map(|kind| PartialCall { column: 1, kind });
        let mut request = request(ScanOutput::Partials { window: None, calls: calls.to_vec() });
        case.apply_to(&mut request);
        let sources = block_on(build_shards_with_block_rows(&case.steps, 40));
        let (mut actual, mut expected) = (Vec::new(), Vec::new());
        for chunk in block_on(run(sources, request)).expect("scan failed") {
            let ScanChunk::Summaries { mut summaries, .. } = chunk else { continue };
            let Summary::Sketch(sketch) = summaries.remove(0).summary else { panic!("expected a sketch") };
            actual.push(sketch.into_estimate());
        }
        for (_, rows) in case.expected() {
            let values = rows.iter().filter_map(|(_, _, row)| row.get("i"));
            let distinct: hashbrown::HashSet<String> = values.map(|value| format!("{value:?}")).collect();
            expected.push(distinct.len() as u64);
        }
        expected.retain(|count| *count > 0);
        assert_eq!(actual, expected);
    }

    #[test]
    fn partials_match_reference(
        case in case_strategy(),
        every in prop::option::of(1i64..90),
        kind in 0usize..8,
    ) {
        let window = every.map(|every| Window::Fixed { every, offset: 7 });
        let kinds = KINDS.get(kind..=kind).unwrap_or(&KINDS);
        check_partials(&case, block_on(build_shards(&case.steps)), window, kinds, &COLUMNS);
    }
}

/// Returns a disk with one file of 1,000-row blocks. Values are unordered within a block. From block to
/// block, the floats decrease and the integers increase.
async fn disk_with_large_blocks(blocks: i64) -> SimDisk {
    let disk = SimDisk::new(1);
    disk.create_dir_all("data").await.expect("failed to create the data directory");
    let mut writer =
        TsmWriter::create(&disk, "data/1.tsm", Encodings::HOT).await.expect("failed to create the file");
    writer.begin_series(&key(0)).expect("failed to begin a series");
    let fields = [writer.intern_field(b"f", FieldType::Float), writer.intern_field(b"i", FieldType::Integer)];
    for block in 0..blocks {
        let times: Vec<i64> = (0..1_000).map(|row| block * 1_000 + row).collect();
        let mut columns = [Column::empty(FieldType::Float), Column::empty(FieldType::Integer)];
        for time in &times {
            let value = time * 7_919 % 10_007;
            columns[0].push(Some(&Value::Float((value - 100 * block) as f64 / 7.0)));
            columns[1].push(Some(&Value::Integer(value + 100 * block)));
        }
        let columns: Vec<_> = fields.into_iter().zip(&columns).collect();
        writer.write_rows(&times, &columns).await.expect("failed to write the file");
    }
    writer.finish(Version::new(1, 1), Version::new(1, 1)).await.expect("failed to finish the file");
    disk
}

#[test]
fn aggregates_use_statistics_instead_of_reading_blocks() {
    let disk = block_on(disk_with_large_blocks(40));
    // Counts the disk reads for these calls, after the file's index has been cached.
    let reads = |kinds: &[PartialKind], every: Option<i64>, rows: Option<Expr>| {
        block_on(async {
            let cache = BlockCache::new(1 << 20);
            let reader =
                TsmReader::open(&disk, "data/1.tsm", cache.clone()).await.expect("failed to open the file");
            let shard = Shard::new(ShardRef { shard: ShardId(1), group: ShardGroupId(1) });
            let view = shard.view(&disk, &cache).await.expect("failed to get a shard view");
            let sources = ShardSources {
                files: vec![FileSource { reader, tombstones: None, pinned: None }],
                cache: view.cache,
            };
            let scan = |kinds: &[PartialKind], every: Option<i64>, rows: Option<Expr>| {
                let window = every.map(|every| Window::Fixed { every, offset: 0 });
                let calls =
                    kinds.iter().flat_map(|kind| [0, 1].map(|column| PartialCall { column, kind: *kind }));
                let output = ScanOutput::Partials { window, calls: calls.collect() };
                run(vec![sources.clone()], ScanRequest { rows, ..request(output) })
            };
            scan(&[PartialKind::Count], None, None).await.expect("scan failed");
            let before = disk.reads();
            scan(kinds, every, rows).await.expect("scan failed");
            disk.reads() - before
        })
    };
    use PartialKind::{Count, First, Last, Max, Min, Sum};
    let from_stats = [Count, Sum, First, Last];
    assert_eq!(reads(&from_stats, None, None), 0);
    for every in [1_000, 2_000, 10_000] {
        assert_eq!(
            reads(&from_stats, Some(every), None),
            0,
            "windows of length {every} contain whole blocks"
        );
    }
    assert_eq!(reads(&[First], None, None), 0);
    assert_eq!(reads(&[Last], None, None), 0);
    // Only the block with the extreme value is read, to find its timestamp. The float and integer extremes
    // are at opposite ends of the file.
    assert_eq!(reads(&[Max], None, None), 2);
    assert_eq!(reads(&[Min], None, None), 2);
    // Blocks must be read if a window splits them or a row filter applies.
    assert!(reads(&[Count], Some(300), None) >= 1);
    let above = |value| Expr::Binary {
        op: BinaryOp::Greater,
        left: Box::new(Expr::Field(b"i".to_vec())),
        right: Box::new(Expr::Literal(Value::Integer(value))),
    };
    assert!(reads(&from_stats, None, Some(above(5_000))) >= 1);
    assert_eq!(reads(&from_stats, None, Some(above(20_000))), 0, "statistics rule out every block");
}
