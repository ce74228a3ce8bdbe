//! Sorts rows by timestamp in a single call, by merging runs if they are nearly sorted and with a general
//! sort otherwise. See [`super::time_order`] for an incremental sort of many rows.

use std::ops::Range;

/// The average number of times that each row may be moved while merging runs. Beyond this, a general sort is
/// cheaper.
const MOVES_PER_ROW: usize = 8;

/// Number of rows that can be bulk-copied for the cost of one move.
const COPIED_PER_MOVE: usize = 8;

/// Returns the indices of `times` sorted by timestamp. The sort is stable.
pub(super) fn indices_sorted_by_time(times: &[i64]) -> Vec<u32> {
    let mut order = Vec::with_capacity(times.len());
    sort_range(times, 0..times.len() as u32, &mut order, &mut Vec::new());
    order
}

/// Appends the indices in `range` to `order`, stably sorted by timestamp.
pub(super) fn sort_range(times: &[i64], range: Range<u32>, order: &mut Vec<u32>, scratch: &mut Vec<u32>) {
    let start = order.len();
    if !merge_runs(times, range.clone(), order, scratch) {
        order.truncate(start);
        order.extend(range);
        order[start..].sort_by_key(|&at| times[at as usize]);
    }
}

/// Like [`sort_range`], but optimized for slightly late ascending runs, as produced by concurrent clients or
/// interleaved requests. Merges each run with the earlier rows that it overlaps.
///
/// Returns false, leaving `order` incomplete, if that takes too many moves.
fn merge_runs(times: &[i64], range: Range<u32>, order: &mut Vec<u32>, scratch: &mut Vec<u32>) -> bool {
    let time = |at: u32| times[at as usize];
    let Range { start: mut at, end: rows } = range;
    let start = order.len();
    let mut moves_left = MOVES_PER_ROW * range.len();
    while at < rows {
        let first = time(at);
        let mut end = at + 1;
        while end < rows && time(end - 1) <= time(end) {
            end += 1;
        }
        // Find the earlier rows that sort after the first row of this run.
        let split = start + partition_point_from_end(&order[start..], |other| time(other) <= first);
        scratch.clear();
        scratch.extend_from_slice(&order[split..]);
        order.truncate(split);
        let mut displaced = scratch.as_slice();
        while let [other, rest @ ..] = displaced
            && at < end
        {
            // If the timestamps are equal, the earlier arrival goes first, which keeps the sort stable.
            if time(*other) <= time(at) {
                order.push(*other);
                displaced = rest;
            } else {
                order.push(at);
                at += 1;
            }
            let Some(left) = moves_left.checked_sub(1) else { return false };
            moves_left = left;
        }
        order.extend_from_slice(displaced);
        order.extend(at..end);
        let Some(left) = moves_left.checked_sub(displaced.len() / COPIED_PER_MOVE) else { return false };
        moves_left = left;
        at = end;
    }
    true
}

/// Returns the number of leading elements of `ordered` that satisfy `is_not_after`, like
/// `slice::partition_point`. Searches exponentially from the end, so it is fastest when the result is near
/// the end.
fn partition_point_from_end<T: Copy>(ordered: &[T], is_not_after: impl Fn(T) -> bool) -> usize {
    let (mut high, mut step) = (ordered.len(), 1);
    while let Some(at) = high.checked_sub(step)
        && !is_not_after(ordered[at])
    {
        high = at;
        step *= 2;
    }
    let low = high.saturating_sub(step);
    low + ordered[low..high].partition_point(|&at| is_not_after(at))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn order_of_runs(times: &[i64]) -> Option<Vec<u32>> {
        let mut order = Vec::new();
        merge_runs(times, 0..times.len() as u32, &mut order, &mut Vec::new()).then_some(order)
    }

    #[test]
    fn runs_are_merged_stably() {
        let run = |times: Range<i64>| times.collect::<Vec<_>>();
        let merged = |runs: &[Vec<i64>]| order_of_runs(&runs.concat());
        let positions = |ranges: &[Range<u32>]| Some(ranges.iter().cloned().flatten().collect::<Vec<_>>());
        let (early, middle, late) = (run(0..10), run(10..20), run(20..30));
        assert_eq!(merged(&[middle.clone(), late.clone(), early.clone()]), positions(&[20..30, 0..20]));
        assert_eq!(merged(&[early, late.clone(), middle.clone()]), positions(&[0..10, 20..30, 10..20]));
        assert_eq!(
            merged(&[late, run(0..11), middle.clone()]),
            positions(&[10..31, 0..10]),
            "a run continues across the input boundary"
        );
        assert_eq!(
            merged(&[middle, run(0..11)]),
            positions(&[10..20, 0..1, 20..21, 1..10]),
            "equal timestamps keep their arrival order"
        );
        let interleaved: Vec<i64> = (0..40).step_by(2).chain((1..40).step_by(2)).collect();
        let alternating = (0..20).flat_map(|at| [at, at + 20]).collect();
        assert_eq!(order_of_runs(&interleaved), Some(alternating));
    }

    #[test]
    fn very_late_rows_fall_back_to_a_sort() {
        assert_eq!(order_of_runs(&(0..1_000).rev().collect::<Vec<_>>()), None);
        let far_behind: Vec<i64> = (1_000..2_000).chain((0..100).rev()).collect();
        assert_eq!(order_of_runs(&far_behind), None);
        assert_eq!(indices_sorted_by_time(&far_behind)[..100], (1_000..1_100).rev().collect::<Vec<_>>());
    }

    proptest! {
        #[test]
        fn both_strategies_match_a_stable_sort(
            runs in prop::collection::vec((0i64..60, 1i64..20), 1..20),
            singles in prop::collection::vec(0i64..60, 0..20),
        ) {
            let runs = runs.into_iter().flat_map(|(start, length)| start..start + length);
            let times: Vec<i64> = runs.chain(singles).collect();
            let mut expected: Vec<u32> = (0..times.len() as u32).collect();
            expected.sort_by_key(|&at| times[at as usize]);
            for order in [order_of_runs(&times), Some(indices_sorted_by_time(&times))].into_iter().flatten() {
                prop_assert_eq!(&order, &expected);
            }
        }
    }
}
