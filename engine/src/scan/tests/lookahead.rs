//! Tests lookahead mode, in which each row is sorted by the timestamp of the previous row of its series.

use super::*;

/// Reorders rows into lookahead order. Pairs each row with the timestamp of the previous row of its series
/// (bitwise inverted if `descending`), or with `None` if it is the first.
fn lookahead_order(rows: Vec<Row>, descending: bool) -> Vec<(Option<i64>, Row)> {
    // The rows are sorted, so a row's index is the sort position of the next row of the same series.
    let mut last: BTreeMap<Vec<u8>, usize> = BTreeMap::new();
    let mut keyed: Vec<(Option<usize>, Vec<u8>, Row)> = Vec::new();
    for (at, row) in rows.iter().enumerate() {
        keyed.push((last.insert(row.1.clone(), at), row.1.clone(), row.clone()));
    }
    keyed.sort_by(|a, b| (a.0, &a.1).cmp(&(b.0, &b.1)));
    let time_of = |at: usize| context::directed_time(rows[at].0, descending);
    keyed.into_iter().map(|(before, _, row)| (before.map(time_of), row)).collect()
}

fn check_lookahead_rows(case: &Case, sources: Vec<ShardSources<SimDisk>>) {
    let mut request = request(ScanOutput::Rows { limit: case.limit, lookahead: true });
    case.apply_to(&mut request);
    let chunks = block_on(run(sources, request)).expect("scan failed");
    let actual = collect_rows(&chunks, 5);
    let expected = all_rows(case);
    assert_eq!(actual.len(), expected.len());
    for ((values, actual), (expected_values, rows)) in actual.into_iter().zip(expected) {
        assert_eq!(values, expected_values);
        let expected_rows = lookahead_order(rows, case.descending);
        let previous_times = || expected_rows.iter().filter_map(|(before, _)| *before);
        // With a limit, the output must include the next row of the same series for each of the first `limit`
        // rows, and for any other row that has the same timestamp as the last of them.
        let required_count = match case.limit {
            0 => expected_rows.len(),
            limit => {
                let end = previous_times().nth(limit as usize - 1).unwrap_or(i64::MAX);
                expected_rows.iter().filter(|(before, _)| before.is_none_or(|before| before <= end)).count()
            }
        };
        assert!(
            actual.len() >= required_count,
            "expected at least {required_count} rows, got {}",
            actual.len()
        );
        let rows_in_order: Vec<Row> = expected_rows.into_iter().map(|(_, row)| row).collect();
        assert_eq!(actual[..required_count], rows_in_order[..required_count]);
        // The scan may also return further rows that it had already buffered.
        assert!(actual[required_count..].iter().all(|row| rows_in_order[required_count..].contains(row)));
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, ..ProptestConfig::default() })]

    #[test]
    fn lookahead_rows_match_model(
        mut case in case_strategy(),
        dense in prop::option::of(dense_strategy()),
        limit in prop::option::of(1u64..60),
        sparse in 1i64..9,
    ) {
        // Produce long runs of one series, interrupted by rows of another series at some of the same
        // timestamps.
        let is_included =
            |step: &Step| !matches!(step, Step::Write(row) if row.series > 0 && row.time % sparse > 0);
        case.steps.extend(dense.into_iter().flatten().filter(is_included));
        case.limit = limit.unwrap_or(case.limit);
        check_lookahead_rows(&case, block_on(build_shards(&case.steps)));
    }
}

#[test]
fn lookahead_stops_after_the_limit() {
    let steps = [plain_writes(600), vec![Step::Snapshot]].concat();
    let rows = |limit: u64, descending: bool| {
        let mut request = request(ScanOutput::Rows { limit, lookahead: true });
        request.descending = descending;
        let chunks = block_on(async { run(build_shards(&steps).await, request).await }).expect("scan failed");
        collect_rows(&chunks, 5).iter().map(|(_, rows)| rows.len()).sum::<usize>()
    };
    let rows_per_series = |limit: u64| {
        let mut request = request(ScanOutput::Rows { limit, lookahead: true });
        request.dimensions = vec![b"host".to_vec(), b"rack".to_vec()];
        let chunks = block_on(async { run(build_shards(&steps).await, request).await }).expect("scan failed");
        collect_rows(&chunks, 5).iter().map(|(_, rows)| rows.len()).collect::<Vec<_>>()
    };
    assert_eq!(rows_per_series(1), [2; 6], "a whole block must not be read for a single row");
    assert_eq!(rows_per_series(0), [100; 6]);
    // Expect the first row of each of the six series, plus one row per requested row. All timestamps are
    // distinct.
    for descending in [false, true] {
        assert_eq!(rows(1, descending), 7);
        assert!((9..=9 + BLOCK_ROWS).contains(&rows(3, descending)));
        assert!((106..=106 + BLOCK_ROWS).contains(&rows(100, descending)));
        assert_eq!(rows(0, descending), 600);
        assert_eq!(rows(10_000, descending), 600);
    }
}
