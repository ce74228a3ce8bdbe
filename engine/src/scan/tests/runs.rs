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
