//! Merges the partial aggregates that the cores have computed for the same tag sets.

use tidemark_engine::scan::merge_partials;
use tidemark_engine::scan::request::{Groups, PartialCall, PartialColumn, PartialKind, ScanChunk};
use tidemark_engine::scan::summary::{Moments, Segment, Sketch, Summary, ValueCounts, WindowSummary};
use tidemark_engine::task::YieldBudget;

use crate::context::QueryContext;
use crate::error::Result;
use crate::functions::steps::in_steps;
use crate::plan::Plan;

/// Estimated cost of finding a window, in nanoseconds.
const WINDOW_NS: u64 = 100;

/// The partial aggregates of a tag set or of a run of them, with one row per non-empty window.
#[derive(Default)]
pub(crate) struct MergedPartials {
    /// The tag sets of a run.
    pub run: Option<Groups>,
    /// The start times, in the query's direction.
    pub windows: Vec<i64>,
    /// One column per requested partial aggregate.
    pub columns: Vec<PartialColumn>,
    /// These are indexed like `columns`, and then by row. Trailing rows without a summary may be missing.
    pub moments: Vec<Vec<Moments>>,
    pub values: Vec<Vec<Vec<ValueCounts>>>,
    pub sketches: Vec<Vec<Option<Sketch>>>,
    /// The segments of the plan's only call and their rows, in order of arrival.
    pub segments: Vec<(usize, Segment)>,
}

impl MergedPartials {
    /// Returns `None` if a node has other rules for the time zone, or if a core found an invalid sketch.
    pub(crate) async fn merge(
        plan: &Plan,
        calls: &[PartialCall],
        chunks: Vec<ScanChunk>,
        context: &QueryContext,
    ) -> Result<Option<Self>> {
        // Most tag sets have one part, which needs no list.
        let (mut parts, mut last_part, mut summaries) = (Vec::new(), None, Vec::new());
        for chunk in chunks {
            match chunk {
                ScanChunk::Partials { mut windows, partials, .. } => {
                    // A scan that covers part of the time range reports its own start.
                    if plan.windows.interval.is_none() {
                        windows.fill(plan.read_range.0);
                    }
                    parts.extend(last_part.replace((windows, partials)));
                }
                ScanChunk::Summaries { summaries: more, .. } => summaries.push(more),
                ScanChunk::Rows { .. } => {}
            }
        }
        let (windows, columns) = match last_part {
            Some(part) if parts.is_empty() => part,
            last => {
                parts.extend(last);
                merge_parts(!plan.ascending, calls, &parts).await
            }
        };
        let mut merged = Self { windows, columns, ..Self::default() };
        // If the windows are irregular: those of the cores, and the query's window for each of them.
        let mut subdivision = None;
        if plan.windows.is_irregular() && plan.windows.interval.is_some() {
            let mut starts = Vec::with_capacity(merged.windows.len());
            in_steps(merged.windows.len(), 2 * WINDOW_NS, context, |rows| {
                starts.extend(merged.windows[rows].iter().map(|time| plan.windows.start_of(*time)))
            })
            .await?;
            if starts != merged.windows {
                if plan.windows.calendar().is_some() {
                    return Ok(None);
                }
                let parts = [(starts.clone(), merged.columns)];
                subdivision = Some((merged.windows, starts));
                (merged.windows, merged.columns) = merge_parts(!plan.ascending, calls, &parts).await;
            }
        }
        if !summaries.is_empty() {
            merged.moments.resize_with(calls.len(), Vec::new);
            merged.values.resize_with(calls.len(), Vec::new);
            merged.sketches.resize_with(calls.len(), Vec::new);
        }
        if calls.iter().any(|call| call.kind == PartialKind::Segments) {
            merged.segments.reserve_exact(summaries.iter().map(Vec::len).sum());
        }
        let (mut parts, mut rows) = (WindowFinder::new(plan), WindowFinder::new(plan));
        for WindowSummary { call, window, summary } in summaries.into_iter().flatten() {
            if matches!(summary, Summary::InvalidSketch) {
                return Ok(None);
            }
            let cost_ns = WINDOW_NS + summary.variable_cost_ns();
            let window = match &subdivision {
                _ if plan.windows.interval.is_none() => Some(plan.read_range.0),
                Some((windows, starts)) => parts.find(windows, window).map(|row| starts[row]),
                None => Some(window),
            };
            if let Some(row) = window.and_then(|window| rows.find(&merged.windows, window)) {
                merged.add_summary(call as usize, row, summary);
            }
            context.consume_cpu_budget(cost_ns).await?;
        }
        Ok(Some(merged))
    }

    /// Combines the rows of a run that belong to the same tag set and window, which must be adjacent. Returns
    /// `None` if a node sent a window without values.
    pub(super) async fn merge_run(
        plan: &Plan,
        calls: &[PartialCall],
        (mut run, mut windows, mut columns): (Groups, Vec<i64>, Vec<PartialColumn>),
    ) -> Option<Self> {
        if plan.windows.interval.is_none() {
            windows.fill(plan.read_range.0);
        }
        if (0..run.len()).any(|at| windows[run.rows(at)].windows(2).any(|pair| pair[0] == pair[1])) {
            // The merge identifies a window by its start, so give it numbers that differ between tag sets.
            let (all, mut numbers) = (std::mem::take(&mut windows), Vec::new());
            for end in run.ends_mut() {
                for rows in all[numbers.len()..*end].chunk_by(PartialEq::eq) {
                    numbers.resize(numbers.len() + rows.len(), windows.len() as i64);
                    windows.push(rows[0]);
                }
                *end = windows.len();
            }
            (numbers, columns) = merge_parts(false, calls, &[(numbers, columns)]).await;
            if numbers.len() != windows.len() {
                return None;
            }
        }
        Some(Self { run: Some(run), windows, columns, ..Self::default() })
    }

    /// Returns whether the summaries stand for at least `count` values.
    pub(crate) fn has_values(&self, mut count: u64) -> bool {
        self.values.iter().flatten().flatten().any(|part| {
            count = count.saturating_sub(part.total());
            count == 0
        })
    }

    #[inline]
    fn add_summary(&mut self, call: usize, row: usize, summary: Summary) {
        match summary {
            Summary::Segment(segment) => self.segments.push((row, segment)),
            Summary::Sketch(sketch) => {
                self.sketches[call].resize(self.windows.len(), None);
                match &mut self.sketches[call][row] {
                    Some(merged) => merged.union_with(&sketch),
                    empty => *empty = Some(sketch),
                }
            }
            Summary::InvalidSketch => {}
            Summary::Moments(moments) => {
                self.moments[call].resize_with(self.windows.len(), Moments::default);
                self.moments[call][row].merge(moments);
            }
            Summary::Values(values) => {
                self.values[call].resize_with(self.windows.len(), Vec::new);
                match &mut self.values[call][row] {
                    parts if parts.is_empty() => *parts = vec![values],
                    parts => parts.push(values),
                }
            }
        }
    }
}

async fn merge_parts(
    descending: bool,
    calls: &[PartialCall],
    parts: &[(Vec<i64>, Vec<PartialColumn>)],
) -> (Vec<i64>, Vec<PartialColumn>) {
    let kinds: Vec<PartialKind> = calls.iter().map(|call| call.kind).collect();
    let parts: Vec<_> =
        parts.iter().map(|(windows, columns)| (windows.as_slice(), columns.as_slice())).collect();
    Box::pin(merge_partials(&kinds, descending, &parts, &YieldBudget::new())).await
}

/// Searches a list of windows, which are usually asked for in ascending order.
struct WindowFinder {
    ascending: bool,
    expected_row: usize,
}

impl WindowFinder {
    fn new(plan: &Plan) -> Self {
        Self { ascending: plan.ascending, expected_row: 0 }
    }

    #[inline]
    fn find(&mut self, windows: &[i64], start: i64) -> Option<usize> {
        let order = |other: &i64| if self.ascending { other.cmp(&start) } else { start.cmp(other) };
        let is_expected = windows.get(self.expected_row) == Some(&start);
        let row = if is_expected { self.expected_row } else { windows.binary_search_by(order).ok()? };
        self.expected_row = if self.ascending { row + 1 } else { row.saturating_sub(1) };
        Some(row)
    }
}
