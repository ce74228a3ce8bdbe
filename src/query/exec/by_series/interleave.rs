//! Merges series that are completely in memory, in the same ascending order as a scan of rows.

use std::collections::VecDeque;
use std::iter::repeat_n;
use std::rc::Rc;

use tidemark_engine::scan::merge_queue::MergeQueue;
use tidemark_model::TimeRange;

use crate::exec::go_heap;
use crate::functions::steps::STEP_ROWS;

/// Stands for the timestamp after a series' last row. No point has it.
const END: i64 = i64::MAX;

/// The most series in a bundle. Their values for one timestamp fill four cache lines.
const BUNDLE_SERIES_MAX: usize = 32;

/// Timestamps, and numbers as their bits.
#[derive(Default)]
pub(super) struct Block<Times = Vec<i64>> {
    pub times: Times,
    pub values: Vec<u64>,
}

/// A block whose timestamps other series may have too.
pub(super) type SharedBlock = Block<Rc<[i64]>>;

/// The remaining rows of a series, or of a *bundle*: consecutive series with the same timestamps, which are
/// merged as one. Blocks are freed as they are consumed.
pub(super) struct SeriesRows {
    /// Has `width` values for each timestamp.
    block: SharedBlock,
    width: usize,
    /// The index of the next timestamp in `block`.
    at: usize,
    later: VecDeque<SharedBlock>,
}

impl SeriesRows {
    /// No block may be empty.
    pub(super) fn new(block: SharedBlock) -> Self {
        Self { block, width: 1, at: 0, later: VecDeque::new() }
    }

    /// Joins series for which [`Self::can_bundle`] holds.
    fn bundle(series: &[Self]) -> Self {
        let (times, width) = (series[0].block.times.clone(), series.len());
        let mut values = vec![0; width * times.len()];
        for (at, series) in series.iter().enumerate() {
            values
                .chunks_exact_mut(width)
                .zip(&series.block.values)
                .for_each(|(row, value)| row[at] = *value);
        }
        Self { width, ..Self::new(Block { times, values }) }
    }

    /// Longer series would take too long to copy without yielding.
    fn can_bundle(&self, other: &Self) -> bool {
        self.later.is_empty() && other.later.is_empty() && self.block.times == other.block.times
    }

    pub(super) fn push(&mut self, block: SharedBlock) {
        self.later.push_back(block);
    }

    pub(super) fn last_time(&self) -> Option<&i64> {
        self.later.back().unwrap_or(&self.block).times.last()
    }

    #[inline]
    fn time(&self) -> i64 {
        self.block.times.get(self.at).copied().unwrap_or(END)
    }

    #[inline]
    fn second_time(&self) -> i64 {
        self.block
            .times
            .get(self.at + 1)
            .or_else(|| self.later.front()?.times.first())
            .copied()
            .unwrap_or(END)
    }

    /// Moves the rows of the first timestamp to `out`, and returns the next timestamp.
    #[inline]
    fn pop_into(&mut self, out: &mut Block) -> i64 {
        let Some(&time) = self.block.times.get(self.at) else { return END };
        if self.width == 1 {
            out.times.push(time);
            out.values.push(self.block.values[self.at]);
        } else {
            out.times.extend(repeat_n(time, self.width));
            out.values.extend_from_slice(&self.block.values[self.at * self.width..][..self.width]);
        }
        self.at += 1;
        if self.at == self.block.times.len() {
            (self.block, self.at) = (self.later.pop_front().unwrap_or_default(), 0);
        }
        self.time()
    }
}

/// The time of a series' next row, and the series' index.
type Entry = (i64, usize);

fn is_earlier(a: &Entry, b: &Entry) -> bool {
    a.0 < b.0
}

/// Merges the series of one tag set.
pub(super) struct Interleaver {
    series: Vec<SeriesRows>,
    /// The number of series at the end of `series` that will form the next bundle.
    unbundled: usize,
    order: Order,
}

enum Order {
    SeriesKey(MergeQueue<Entry>),
    InfluxDb(HeapOrder),
}

impl Interleaver {
    /// Orders equal timestamps [as InfluxDB does](crate::exec::tie_order) if `shard_groups` is set, and
    /// otherwise by series key.
    pub(super) fn new(shard_groups: Option<Vec<TimeRange>>, series_count: usize) -> Self {
        let order = match shard_groups {
            Some(shard_groups) => Order::InfluxDb(HeapOrder { shard_groups, ..HeapOrder::default() }),
            None => Order::SeriesKey(MergeQueue::default()),
        };
        Self { series: Vec::with_capacity(series_count), unbundled: 0, order }
    }

    /// Adds a series, and returns the number of rows that may be copied for it. All series must be added in
    /// key order before the first row is read.
    pub(super) fn add(&mut self, series: SeriesRows) -> usize {
        if self.unbundled == BUNDLE_SERIES_MAX
            || self.series.last().is_some_and(|last| !last.can_bundle(&series))
        {
            self.end_bundle();
        }
        let rows = series.block.times.len();
        self.series.push(series);
        self.unbundled += 1;
        rows
    }

    fn end_bundle(&mut self) {
        // InfluxDB's heap does not keep consecutive series together.
        let (Order::SeriesKey(queue), count @ 1..) = (&mut self.order, std::mem::take(&mut self.unbundled))
        else {
            return;
        };
        let first = self.series.len() - count;
        if count > 1 {
            self.series[first] = SeriesRows::bundle(&self.series[first..]);
            self.series.truncate(first + 1);
        }
        queue.push((self.series[first].time(), first));
    }

    /// Returns about [`STEP_ROWS`] rows, or fewer at the end.
    pub(super) fn next(&mut self) -> Block {
        self.end_bundle();
        let capacity = STEP_ROWS + self.series.len().clamp(BUNDLE_SERIES_MAX, STEP_ROWS);
        let mut out = Block { times: Vec::with_capacity(capacity), values: Vec::with_capacity(capacity) };
        match &mut self.order {
            Order::InfluxDb(order) => order.fill(&mut self.series, &mut out),
            Order::SeriesKey(queue) => {
                while out.times.len() < STEP_ROWS
                    && let Some((_, index)) = queue.pop()
                {
                    let time = self.series[index].pop_into(&mut out);
                    if time != END {
                        queue.push((time, index));
                    }
                }
            }
        }
        out
    }
}

/// InfluxDB's heap, which it builds again for each shard group.
#[derive(Default)]
struct HeapOrder {
    shard_groups: Vec<TimeRange>,
    /// The exclusive end of the current shard group.
    end: i64,
    heap: Vec<Entry>,
    /// The buffer for the heap after a round.
    spare: Vec<Entry>,
    round: Round,
}

impl HeapOrder {
    fn fill(&mut self, series: &mut [SeriesRows], out: &mut Block) {
        while out.times.len() < STEP_ROWS && (!self.heap.is_empty() || self.begin_shard_group(series)) {
            let time = self.heap[0].0;
            if self.try_round(series, out) {
                continue;
            }
            while let Some(&(_, index)) = self.heap.first().filter(|entry| entry.0 == time) {
                go_heap::pop(&mut self.heap, &is_earlier);
                let next = series[index].pop_into(out);
                if next < self.end {
                    go_heap::push(&mut self.heap, (next, index), &is_earlier);
                }
            }
        }
    }

    /// Builds the heap of the next shard group that has rows. Returns false if there is none.
    fn begin_shard_group(&mut self, series: &[SeriesRows]) -> bool {
        let first = series.iter().map(SeriesRows::time).min().unwrap_or(END);
        let group = self.shard_groups.partition_point(|range| range.end <= first);
        self.end = self.shard_groups.get(group).map_or(END, |range| range.end);
        self.heap.extend(series.iter().map(SeriesRows::time).zip(0..).filter(|entry| entry.0 < self.end));
        go_heap::init(&mut self.heap, &is_earlier);
        !self.heap.is_empty()
    }

    /// Emits one row of every series if their next two timestamps agree. Returns whether it did.
    fn try_round(&mut self, series: &mut [SeriesRows], out: &mut Block) -> bool {
        let (time, next) = (self.heap[0].0, series[self.heap[0].1].second_time());
        let is_aligned = |entry: &Entry| entry.0 == time && series[entry.1].second_time() == next;
        if next >= self.end || !self.heap.iter().all(is_aligned) {
            return false;
        }
        if self.round.popped.len() != self.heap.len() {
            self.round = Round::new(self.heap.len());
        }
        for position in &self.round.popped {
            series[self.heap[*position].1].pop_into(out);
        }
        self.spare.clear();
        self.spare.extend(self.round.heap.iter().map(|(_, position)| (next, self.heap[*position].1)));
        std::mem::swap(&mut self.heap, &mut self.spare);
        true
    }
}

/// The effect on a heap of advancing all series from one common timestamp to another. It depends only on the
/// heap's size. Series are identified by their positions in the heap before the round.
#[derive(Default)]
struct Round {
    popped: Vec<usize>,
    heap: Vec<Entry>,
}

impl Round {
    fn new(size: usize) -> Self {
        let (mut popped, mut heap) = (Vec::with_capacity(size), Vec::from_iter((0..size).map(|at| (0, at))));
        while let Some(&(0, position)) = heap.first() {
            go_heap::pop(&mut heap, &is_earlier);
            go_heap::push(&mut heap, (1, position), &is_earlier);
            popped.push(position);
        }
        Self { popped, heap }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn series_with_the_same_timestamps_are_merged_as_one() {
        let (mut interleaver, mut expected) = (Interleaver::new(None, 0), Vec::new());
        for series in 0..100 {
            let mut block = |times: &[i64]| {
                let values: Vec<_> = times.iter().map(|time| 10 * series + *time as u64).collect();
                expected.extend(times.iter().copied().zip(values.clone()));
                SharedBlock { times: times.into(), values }
            };
            let mut rows = SeriesRows::new(block(if series == 40 { &[1, 2, 5] } else { &[1, 3, 5] }));
            if series == 70 {
                rows.push(block(&[6]));
            }
            interleaver.add(rows);
        }
        let Block { times, values } = interleaver.next();
        expected.sort_unstable();
        assert_eq!(Vec::from_iter(times.into_iter().zip(values)), expected);
        assert_eq!(Vec::from_iter(interleaver.series.iter().map(|rows| rows.width)), [32, 8, 1, 29, 1, 29]);
    }
}
