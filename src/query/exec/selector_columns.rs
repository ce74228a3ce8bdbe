//! Optimizes a single selector with auxiliary columns (other fields and tags of the selected point), such as
//! `last(x), *` or `max(x), host`.
//!
//! 1. The cores compute the selector alone, to find the timestamp of the selected point in each GROUP BY tag
//!    set. This can use block statistics instead of decoding every row.
//! 2. Only rows at those timestamps are read with all columns. The result is the same as for a full scan,
//!    because the selected row is among them and rows with equal timestamps keep their order.

use std::collections::BTreeMap;
use std::rc::Rc;

use hashbrown::HashSet;
use tidemark_engine::scan::request::{PartialCall, PartialKind, ScanOutput, ScanRequest};

use super::merge::MergedScan;
use super::pushed::MergedPartials;
use super::read_ahead::StepSource;
use super::read_mode::ReadMode;
use super::series_limit::{TagSetSelection, TagSets};
use crate::bind::types::Type;
use crate::context::QueryContext;
use crate::error::Result;
use crate::functions::reduce::Reduce;
use crate::plan::{CallInput, CallNode, MeasurementScan, Plan, PlannedSource};
use crate::source::DataSource;
use crate::window::time_range;

/// Maximum number of timestamps that are read individually. Each needs a request to the cores.
const TIMES_MAX: usize = 128;
/// The number of sub-ranges to read if there are more than `TIMES_MAX` timestamps.
const RANGES_MAX: usize = 8;
/// Maximum number of tag sets to track. With more, the scan reads everything between the earliest and the
/// latest selected timestamp.
const TAG_SETS_MAX: usize = 10_000;

/// Returns the optimized read mode if the plan is a single selector with auxiliary columns.
pub(crate) fn read_mode(plan: &Plan) -> Option<ReadMode> {
    let [call] = plan.calls.as_slice() else { return None };
    let CallNode::Reduce { function, input: CallInput::Column(column), windows, .. } = &call.node else {
        return None;
    };
    let kind = match function {
        Reduce::First => PartialKind::First,
        Reduce::Last => PartialKind::Last,
        Reduce::Min => PartialKind::Min,
        Reduce::Max => PartialKind::Max,
        _ => return None,
    };
    let is_single_window = windows.interval.is_none() && (windows.start, windows.end) == plan.read_range;
    let has_slimit = plan.slimit > 0 || plan.soffset > 0;
    if plan.aux.is_empty() || !is_single_window || has_slimit || plan.inputs[*column].kind == Type::Tag {
        return None;
    }
    // If several sources return the same series, the merge order depends on all of their rows.
    let mut names: HashSet<&[u8]> = HashSet::new();
    let has_distinct_sources = plan.sources.iter().all(|source| match source {
        PlannedSource::Measurement(scan) => names.insert(&scan.measurement.schema.measurement),
        PlannedSource::Subquery(_) => false,
    });
    has_distinct_sources.then_some(ReadMode::Selected { column: *column, kind })
}

/// Returns the parts of `request` that cover the selected points. `column` is the selector's input, and
/// `kind` is its function.
pub(crate) async fn select_parts<D: DataSource>(
    storage: &StepSource<'_, D>,
    scan: &MeasurementScan,
    plan: &Plan,
    context: &QueryContext,
    request: &ScanRequest,
    (column, kind): (usize, PartialKind),
) -> Result<Vec<TagSetSelection>> {
    let Some(position) = scan.positions[column] else { return Ok(Vec::new()) };
    let calls = [PartialCall { column: 0, kind }];
    let timestamps_request = ScanRequest {
        columns: vec![request.columns[position].clone()],
        output: ScanOutput::Partials { window: None, calls: calls.to_vec() },
        ..request.clone()
    };
    let streams = storage.scan(&scan.measurement.policy, &timestamps_request).await?;
    let mut points = MergedScan::new(streams, request.descending);
    let mut by_time: BTreeMap<i64, TagSets> = BTreeMap::new();
    let (mut first, mut last, mut count) = (i64::MAX, i64::MIN, 0);
    while let Some((group, chunks)) = points.next_group(context).await? {
        let partials = MergedPartials::merge(plan, &calls, chunks, context).await?;
        let Some(time) = partials.and_then(|partials| partials.columns.first()?.times.first().copied())
        else {
            continue;
        };
        (first, last, count) = (first.min(time), last.max(time), count + 1);
        if count <= TAG_SETS_MAX {
            storage.keep_tag_set(&group.values);
            by_time.entry(time).or_default().insert(group.values);
        }
    }
    context.record_scan_peak(points.peak_bytes());
    Ok(match count {
        0 => Vec::new(),
        count if count > TAG_SETS_MAX => {
            vec![TagSetSelection { time: time_range(first, last), tag_sets: None }]
        }
        _ => {
            let part = |((first, last), tag_sets)| TagSetSelection {
                time: time_range(first, last),
                tag_sets: Some(Rc::new(tag_sets)),
            };
            coalesce_times(by_time).into_iter().map(part).collect()
        }
    })
}

/// Groups timestamps into inclusive ranges with their tag sets. Each timestamp gets its own range, unless
/// there are too many; then the ranges are split at the widest gaps.
fn coalesce_times(by_time: BTreeMap<i64, TagSets>) -> Vec<((i64, i64), TagSets)> {
    let ranges_max = if by_time.len() <= TIMES_MAX { TIMES_MAX } else { RANGES_MAX };
    let times: Vec<i64> = by_time.keys().copied().collect();
    let mut gaps: Vec<(u64, i64)> =
        times.windows(2).map(|pair| (pair[1].abs_diff(pair[0]), pair[1])).collect();
    gaps.sort_unstable_by(|a, b| b.cmp(a));
    let starts: HashSet<i64> = gaps.into_iter().take(ranges_max - 1).map(|(_, start)| start).collect();
    let mut sub_ranges: Vec<((i64, i64), TagSets)> = Vec::new();
    for (time, tag_sets) in by_time {
        match sub_ranges.last_mut().filter(|_| !starts.contains(&time)) {
            Some((range, range_tag_sets)) => {
                range.1 = time;
                range_tag_sets.extend(tag_sets);
            }
            None => sub_ranges.push(((time, time), tag_sets)),
        }
    }
    sub_ranges
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_timestamps_are_split_at_the_widest_gaps() {
        let host = |at: i64| vec![at.to_string().into_bytes()];
        let by_time = |times: &mut dyn Iterator<Item = i64>| {
            times.map(|at| (at, TagSets::from([host(at)]))).collect::<BTreeMap<_, _>>()
        };
        let few = coalesce_times(by_time(&mut [5, 6, 1_000].into_iter()));
        let ranges: Vec<_> = few.iter().map(|(range, sets)| (*range, sets.len())).collect();
        assert_eq!(ranges, [((5, 5), 1), ((6, 6), 1), ((1_000, 1_000), 1)]);
        // A thousand active hosts, and one that stopped reporting long ago.
        let many = coalesce_times(by_time(&mut [7].into_iter().chain(1_000_000..1_001_000)));
        assert_eq!(many.len(), RANGES_MAX);
        assert_eq!(many[0], ((7, 7), TagSets::from([host(7)])));
        assert_eq!(many.iter().map(|(_, sets)| sets.len()).sum::<usize>(), 1_001);
    }
}
