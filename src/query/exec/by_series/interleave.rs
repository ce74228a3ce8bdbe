//! Merges series that are completely in memory, in the same ascending order as a scan of rows.

use std::collections::VecDeque;
use std::vec::IntoIter;

use tidemark_engine::model::TimeRange;
use tidemark_engine::scan::merge_queue::MergeQueue;

use crate::exec::go_heap;
use crate::functions::steps::STEP_ROWS;

/// Stands for the timestamp after a series' last row. No point has it.
const END: i64 = i64::MAX;

/// Timestamps, and numbers as their bits.
#[derive(Default)]
pub(super) struct Block {
    pub times: Vec<i64>,
    pub values: Vec<u64>,
}

/// The remaining rows of a series. Blocks are freed as they are consumed.
#[derive(Default)]
pub(super) struct SeriesRows {
    /// The current block, which is empty only at the end of the series.
    times: IntoIter<i64>,
    values: IntoIter<u64>,
    later: VecDeque<Block>,
}

impl SeriesRows {
    /// Appends a non-empty block.
    pub(super) fn push(&mut self, block: Block) {
        match self.time() {
            END => self.begin(block),
            _ => self.later.push_back(block),
        }
    }

    pub(super) fn last_time(&self) -> Option<&i64> {
        self.later.back().map_or(self.times.as_slice(), |block| &block.times).last()
    }

    fn begin(&mut self, block: Block) {
        (self.times, self.values) = (block.times.into_iter(), block.values.into_iter());
    }

    #[inline]
    fn time(&self) -> i64 {
        self.times.as_slice().first().copied().unwrap_or(END)
    }

    #[inline]
    fn second_time(&self) -> i64 {
        self.times.as_slice().get(1).or_else(|| self.later.front()?.times.first()).copied().unwrap_or(END)
    }

    /// Moves the first row to `out`, and returns the time of the next.
    #[inline]
    fn pop_into(&mut self, out: &mut Block) -> i64 {
        if let (Some(time), Some(value)) = (self.times.next(), self.values.next()) {
            out.times.push(time);
            out.values.push(value);
        }
        if self.times.as_slice().is_empty() {
            let next = self.later.pop_front().unwrap_or_default();
            self.begin(next);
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
        Self { series: Vec::with_capacity(series_count), order }
    }

    /// Adds a non-empty series. All series must be added in key order before the first row is read.
    pub(super) fn add(&mut self, series: SeriesRows) {
        if let Order::SeriesKey(queue) = &mut self.order {
            queue.push((series.time(), self.series.len()));
        }
        self.series.push(series);
    }

    /// Returns about [`STEP_ROWS`] rows, or fewer at the end.
    pub(super) fn next(&mut self) -> Block {
        let capacity = STEP_ROWS + self.series.len().min(STEP_ROWS);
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
