//! Compares candidates, which are found with the help of block statistics, with a sort of all rows.

use super::*;
use crate::scan::request::Ranking;

const RANKINGS: [Ranking; 5] =
    [Ranking::Largest, Ranking::Smallest, Ranking::Earliest, Ranking::Latest, Ranking::Distinct];

/// Returns the times and values that must remain of one window.
fn reference(mut points: Vec<(i64, i64)>, selection: &Selection, descending: bool) -> Vec<(i64, i64)> {
    let rank = |&(time, value): &(i64, i64)| match selection.ranking {
        Ranking::Largest => (-value, time),
        Ranking::Earliest => (time, -value),
        Ranking::Latest => (-time, -value),
        Ranking::Distinct if descending => (value, -time),
        _ => (value, time),
    };
    points.sort_by_key(rank);
    if selection.ranking == Ranking::Distinct {
        points.dedup_by_key(|(_, value)| *value);
    } else if let Some(cutoff) = points.get(selection.count as usize - 1).map(rank) {
        points.retain(|point| rank(point) <= cutoff);
    }
    points
}

fn check(case: &Case, sources: Vec<ShardSources<SimDisk>>, selection: Selection) {
    let mut expected = Vec::new();
    for (group, rows) in case.expected() {
        let mut windows: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (time, _, row) in &rows {
            if let Some(Value::Integer(value)) = row.get("i") {
                let start = selection.window.map(|window| window.start_of(*time));
                windows.entry(start).or_default().push((*time, *value));
            }
        }
        let points = windows.into_values().flat_map(|points| reference(points, &selection, case.descending));
        expected.extend(points.map(|point| (group.clone(), point)));
    }
    let mut request = request(ScanOutput::Candidates(selection));
    case.apply_to(&mut request);
    let mut actual = Vec::new();
    for chunk in block_on(run(sources, request)).expect("scan failed") {
        let ScanChunk::Rows { groups, times, columns, .. } = chunk else { panic!("expected rows") };
        assert!(times.is_sorted_by_key(|time| if case.descending { -time } else { *time }));
        for (row, time) in times.into_iter().enumerate() {
            let Some(Value::Integer(value)) = columns[1].get(row) else { panic!("expected an integer") };
            actual.push((groups.group(0).values, (time, value)));
        }
    }
    actual.sort();
    expected.sort();
    assert_eq!(actual, expected);
}

proptest! {
    #[test]
    fn candidates_are_the_best_rows_and_their_ties(
        mut case in case_strategy(),
        dense_steps in proptest::option::of(dense_strategy()),
        every in proptest::option::of(1..40i64),
        count in 1..4u32,
    ) {
        let block_rows = if dense_steps.is_some() { 40 } else { BLOCK_ROWS };
        case.steps = dense_steps.unwrap_or(case.steps);
        let sources = block_on(build_shards_with_block_rows(&case.steps, block_rows));
        let window = every.map(|every| Window::Fixed { every, offset: 0 });
        for ranking in RANKINGS {
            let selection = Selection { window, column: 1, ranking, count, best_per_tags: vec![], seed: 0 };
            check(&case, sources.clone(), selection);
        }
    }
}

#[test]
fn selection_that_does_not_fit_the_columns_is_rejected() {
    for (column, count, best_per_tags) in [(99, 1, vec![]), (0, 0, vec![]), (0, 1, vec![99])] {
        let selection =
            Selection { window: None, column, ranking: Ranking::Largest, count, best_per_tags, seed: 0 };
        let result = block_on(run(Vec::new(), request(ScanOutput::Candidates(selection))));
        assert!(matches!(result, Err(Error::Invalid(_))), "{result:?}");
    }
}
