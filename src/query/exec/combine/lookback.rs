//! Adds the last point before the time range to each series that has a point in the range.
//!
//! Other series have no step in the range, and may be far more numerous. The stream therefore reads ahead,
//! and looks up only the series that it has seen: first in the newest shard group, which nearly always has
//! the point, and then the remaining ones in all older groups.

use std::collections::VecDeque;
use std::pin::Pin;

use hashbrown::HashSet;
use tidemark_engine::data::TagFilter;
use tidemark_memory::Reservation;

use super::slices::{SLICE_NS, Slice, SliceCursor, SliceSource};
use crate::context::QueryContext;
use crate::error::Result;
use crate::plan::{Plan, PlannedSource};
use crate::source::DataSource;
use crate::window::time_range;

/// The rows read ahead by all functions may use `1 / BUDGET_DIVISOR` of the query's memory.
const BUDGET_DIVISOR: u64 = 8;
/// Enough rows to outweigh the fixed cost of a lookup.
const READ_AHEAD_BYTES_MAX: u64 = 4 << 20;
/// Bounds the size of a filter, which is built and compiled without yielding.
const TAG_VALUES_MAX: usize = 4_096;
/// With this many runs on each level, an exact filter has three levels.
const RUNS_MAX: usize = TAG_VALUES_MAX.isqrt();
/// The memory of a batch without its rows, and of an earlier point.
const BATCH_BYTES: usize = 512;
/// A tag value is held by the series, its earlier point, the plan's filter and the request.
const TAG_COPIES: usize = 4;

pub(super) struct Lookback<'a, D> {
    source: SliceCursor<'a>,
    /// Returns the last earlier point of every series. Has the same dimensions as `source`.
    earlier: &'a Plan,
    storage: &'a D,
    context: QueryContext,
    bytes_max: u64,
    /// The last slice from `source`.
    previous: Option<Slice>,
    memory: Reservation<QueryContext>,
}

impl<'a, D: DataSource> Lookback<'a, D> {
    /// `part_count` is the number of streams that may read ahead at once.
    pub(super) fn new(
        source: SliceCursor<'a>,
        earlier: &'a Plan,
        storage: &'a D,
        context: QueryContext,
        part_count: usize,
    ) -> Self {
        let bytes_max = match context.limits().budget_bytes {
            0 => READ_AHEAD_BYTES_MAX,
            budget => budget.div_ceil(BUDGET_DIVISOR * part_count as u64).min(READ_AHEAD_BYTES_MAX),
        };
        let memory = Reservation::new(&context);
        Self { source, earlier, storage, context, bytes_max, previous: None, memory }
    }

    async fn read_ahead(&mut self) -> Result<VecDeque<Slice>> {
        self.memory = Reservation::new(&self.context);
        // The earlier point of each series goes into an empty slot beside its oldest rows.
        let (mut slots, mut missing, mut bytes) = (Vec::new(), Vec::new(), 0);
        while bytes < self.bytes_max
            && missing.len() * self.earlier.dimensions.len() < TAG_VALUES_MAX
            && let Some(slice) = self.source.next_if(|_| true).await?
        {
            let size = self.bytes_for(&slice);
            self.memory.grow(size)?;
            bytes += size;
            let (older, slot) = match self.earlier.ascending {
                true => (self.previous.replace(slice.clone()), slots.len()),
                false => (self.source.peek().await?.cloned(), slots.len() + 1),
            };
            slots.push(Some(slice.clone()));
            if older.is_none_or(|older| !older.is_same_series(&slice)) {
                slots.insert(slot, None);
                missing.push((slice, slot));
            }
            self.context.consume_cpu_budget(SLICE_NS).await?;
        }
        if !self.earlier.ascending {
            missing.reverse();
        }
        self.look_up(missing, &mut slots).await?;
        Ok(slots.into_iter().flatten().collect())
    }

    /// Puts the earlier point of each series into its slot, if it has one. The series must ascend.
    async fn look_up(&mut self, mut missing: Vec<(Slice, usize)>, slots: &mut [Option<Slice>]) -> Result<()> {
        let (mut ranges, mut is_exact) = (VecDeque::from(self.ranges()), false);
        while let Some(range) = ranges.pop_front().filter(|_| !missing.is_empty()) {
            let (mut plan, mut strays_left, mut expected) = (self.earlier.clone(), missing.len(), 0);
            restrict(&mut plan, range, &Vec::from_iter(missing.iter().map(|(series, _)| series)), is_exact);
            self.context.yield_if_due().await?;
            let mut points = SliceCursor::new(plan.open(self.storage, &self.context, 0));
            while let Some(point) = points.next_if(|_| true).await? {
                self.context.consume_cpu_budget(SLICE_NS).await?;
                let found = match missing.get(expected) {
                    Some((series, _)) if series.is_same_series(&point) => Some(expected),
                    _ => missing.binary_search_by(|(series, _)| series.compare_series(&point)).ok(),
                };
                match found.filter(|at| slots[missing[*at].1].is_none()) {
                    Some(at) => (slots[missing[at].1], expected) = (Some(point), at + 1),
                    None if is_exact => {}
                    None if strays_left > 0 => strays_left -= 1,
                    // Reading the series that the cheap filter admits costs more than the exact filter.
                    None => {
                        self.memory.grow(self.memory.bytes())?;
                        ranges.push_front(range);
                        is_exact = true;
                        break;
                    }
                }
            }
            missing.retain(|(_, slot)| slots[*slot].is_none());
        }
        Ok(())
    }

    fn bytes_for(&self, slice: &Slice) -> u64 {
        let tags = self.earlier.dimensions.iter().zip(slice.tags());
        let tags: usize = tags.map(|(name, value)| size_of::<TagFilter>() + name.len() + value.len()).sum();
        (BATCH_BYTES + TAG_COPIES * tags) as u64 + slice.row_bytes()
    }

    /// Returns the inclusive time ranges to search, newest first.
    fn ranges(&self) -> Vec<(i64, i64)> {
        let ((start, end), (_, scans)) = (self.earlier.read_range, self.earlier.pushed_scans());
        let Some(scan) = scans.first() else { return Vec::new() };
        match self.storage.group_ranges(&scan.measurement.policy, time_range(start, end)).as_slice() {
            [.., _, newest] if newest.start > start => vec![(newest.start, end), (start, newest.start - 1)],
            _ => vec![(start, end)],
        }
    }
}

impl<D: DataSource> SliceSource for Lookback<'_, D> {
    fn next_slices(&mut self) -> Pin<Box<dyn Future<Output = Result<VecDeque<Slice>>> + '_>> {
        Box::pin(self.read_ahead())
    }
}

/// Restricts a plan to a time range and to the sorted `series`.
fn restrict(plan: &mut Plan, range: (i64, i64), series: &[&Slice], is_exact: bool) {
    plan.read_range = range;
    plan.sources.retain_mut(|source| match source {
        PlannedSource::Subquery(subquery) => {
            restrict(&mut subquery.plan, range, series, is_exact);
            true
        }
        PlannedSource::Measurement(scan) => {
            let measurement = scan.measurement.schema.measurement.as_slice();
            let series = &series[series.partition_point(|it| it.name() < measurement)..];
            let series = &series[..series.partition_point(|it| it.name() == measurement)];
            scan.restrictions.push(series_filter(&plan.dimensions, series, is_exact));
            !series.is_empty()
        }
    });
}

/// Restricts each tag to the values that it has in `series`, which the cores test with one set lookup per
/// tag. That admits other combinations of the values, so an exact filter repeats it for ever smaller runs.
fn series_filter(keys: &[String], series: &[&Slice], is_exact: bool) -> TagFilter {
    let tags = keys.iter().map(String::as_bytes).enumerate();
    let sets = tags.filter(|(_, name)| *name != TagFilter::MEASUREMENT).map(|(at, name)| {
        // Most tags have few values, which neighbors share. Only the distinct ones are worth sorting.
        let mut values = Vec::from_iter(series.iter().map(|it| it.tag(at)));
        values.dedup();
        let mut seen = HashSet::new();
        values.retain(|value| seen.insert(*value));
        values.sort_unstable();
        let values = values.into_iter().map(Vec::from);
        TagFilter::Or(values.map(|value| TagFilter::Equal { name: name.to_vec(), value }).collect())
    });
    let runs = (is_exact && series.len() > 1).then(|| series.chunks(series.len().div_ceil(RUNS_MAX)));
    let runs = runs.map(|runs| TagFilter::Or(runs.map(|run| series_filter(keys, run, true)).collect()));
    TagFilter::all(sets.chain(runs))
}
