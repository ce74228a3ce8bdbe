//! Tests scans of many short series.

use super::*;
use crate::scan::cursor::Cursor;
use crate::scan::source::{AccessPattern, LimitHint};

#[test]
fn sources_that_overlap_only_across_series_are_read_without_waiting() {
    let mut steps = Vec::new();
    for part in 0..3 {
        steps.push(Step::Snapshot);
        for series in 0..SERIES {
            let time = 2 * part + series as i64;
            steps.push(Step::Write(Write { series, time, float: Some(1), integer: None, text: None }));
        }
    }
    let (shards, budget) = (block_on(build_shards(&steps)), Budget::new(0, None));
    let sources = Sources::open_for_scan(&shards, b"m", TimeRange::ALL, vec![b"f".to_vec()], &budget);
    let (sources, mut cursor) = (block_on(sources).unwrap(), Cursor::default());
    let mut stream = block_on(sources.series(None, AccessPattern::All)).unwrap();
    for descending in (0..SERIES).map(|at| at % 2 == 0) {
        let series = block_on(stream.next(&sources)).unwrap().unwrap();
        cursor.open(&sources, &series.locations, TimeRange::ALL, LimitHint { descending, ..LimitHint::NONE });
        for _ in 0..3 {
            assert_eq!(cursor.try_advance(&sources), Ok(Some(true)));
            cursor.block().finish();
        }
        assert_eq!(cursor.try_advance(&sources), Ok(Some(false)));
    }
}

#[test]
fn aggregates_of_many_tag_sets_do_not_depend_on_the_budget() {
    let sources = block_on(shard_with_many_series(1_100, 3));
    let calls = [PartialKind::Sum, PartialKind::Last].map(|kind| PartialCall { column: 1, kind }).to_vec();
    for (window, descending) in [(None, true), (Some(Window::Fixed { every: 2, offset: 0 }), false)] {
        let [by_key, in_passes] = [64 << 20, 100_000].map(|budget_bytes| {
            let request = request(ScanOutput::Partials { window, calls: calls.clone() });
            let request =
                ScanRequest { dimensions: vec![b"host".to_vec()], descending, budget_bytes, ..request };
            block_on(run(sources.clone(), request)).unwrap()
        });
        assert_eq!(by_key.len(), 1_100);
        assert!(by_key == in_passes);
    }
}

#[test]
fn label_sets_do_not_depend_on_the_budget() {
    let mut builder = BatchBuilder::new();
    let layout = builder.add_layout(b"m", [(FieldType::Float, &b"f"[..])].into_iter());
    // One label set has too many series for the small budget, and is a subset of the other two.
    let same = (0..3_000).map(|at| format!("m,__name__=n{at},_name=x,a=1"));
    let others = ["m,_name=x,a=1,b=1", "m,A=1,_name=x,a=1"].map(str::to_owned);
    for (time, key) in (0..).zip(same.chain(others)) {
        let series = builder.add_series(series_key::hash(key.as_bytes()), key.as_bytes());
        let mut values = Vec::new();
        put_value(&mut values, &Value::Float(1.0));
        builder.add_row(series, layout, time, &values);
    }
    let shard = Shard::<SimDisk>::new(ShardRef { shard: ShardId(0), group: ShardGroupId(0) });
    shard.insert(&builder.finish(1, 1), 0, 1);
    for budget_bytes in [64 << 20, 400_000] {
        let cache = block_on(shard.view(&SimDisk::new(1), &BlockCache::new(1 << 20))).unwrap().cache;
        let (columns, dimensions) = (vec![field("f", FieldType::Float)], vec![label_set::DIMENSION.to_vec()]);
        let request = request(ScanOutput::Rows { limit: 0, lookahead: false });
        let request = ScanRequest { columns, dimensions, budget_bytes, ..request };
        let chunks = block_on(run(vec![ShardSources { files: Vec::new(), cache }], request)).unwrap();
        let times = collect_rows(&chunks, 1).into_iter().map(|(_, rows)| rows.into_iter().map(|row| row.0));
        let times = Vec::from_iter(times.map(Vec::from_iter));
        assert!(times == [vec![3_001], Vec::from_iter(0..3_000), vec![3_000]], "{budget_bytes} bytes");
    }
}
