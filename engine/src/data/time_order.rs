//! An incremental merge sort of rows by timestamp. The caller can yield between steps.
//!
//! 1. Runs of [`INITIAL_RUN_ROWS`] rows are sorted individually.
//! 2. Adjacent runs are merged until one remains. A merge only touches the rows where the runs overlap in
//!    time, so nearly sorted input is cheap.
//!
//! The sort is stable. The caller must pass the same timestamps to every step until it calls
//! [`IncrementalSort::clear`]. The sort can be dropped at any point.

use super::row_order::sort_range;

/// Rows sorted per step, and rows merged or copied per step. Either takes at most 0.25 ms.
const INITIAL_RUN_ROWS: usize = 4_096;
const MERGE_ROWS_PER_STEP: usize = 16_384;

/// Estimated nanoseconds per row of random input for the initial sort and for each merge pass.
const SORT_NS: usize = 50;
const MERGE_NS: usize = 12;

/// The state of an incremental sort of one series' rows.
#[derive(Debug, Default)]
pub(crate) struct IncrementalSort {
    /// Row positions, sorted by timestamp within each run of `run_len` rows. The last run may be shorter.
    positions: Vec<u32>,
    run_len: usize,
    /// Start of the next pair of runs to merge.
    next_pair_start: usize,
    merging: Option<MergeState>,
    /// A copy of the overlapping part of the earlier run being merged. Also used as scratch space by the
    /// initial sort.
    earlier_run: Vec<u32>,
}

/// A merge in progress of two adjacent runs, trimmed to their overlap: `start..middle` and `middle..end`.
#[derive(Debug)]
struct MergeState {
    start: usize,
    middle: usize,
    end: usize,
    /// Rows consumed from each run.
    consumed_earlier: usize,
    consumed_later: usize,
}

impl IncrementalSort {
    pub(crate) fn clear(&mut self) {
        self.positions.clear();
        self.earlier_run.clear();
        (self.run_len, self.next_pair_start, self.merging) = (0, 0, None);
    }

    /// Returns the memory in use, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        size_of::<u32>() * (self.positions.capacity() + self.earlier_run.capacity())
    }

    /// Returns whether the sort of `rows` rows is complete.
    pub(crate) fn is_complete(&self, rows: usize) -> bool {
        self.positions.len() == rows && self.run_len >= rows
    }

    /// Returns the row positions in timestamp order. Valid once [`is_complete`](Self::is_complete) returns
    /// true.
    pub(crate) fn positions(&self) -> &[u32] {
        &self.positions
    }

    /// Performs one bounded step and returns its estimated cost in nanoseconds.
    pub(crate) fn step(&mut self, times: &[i64]) -> u64 {
        let cost_ns = if self.positions.len() < times.len() {
            self.sort_next_run(times)
        } else if let Some(merging) = self.merging.take() {
            self.merge(times, merging)
        } else {
            self.begin_merging(times);
            0
        };
        cost_ns as u64
    }

    /// Sorts the next initial run and returns the estimated cost in nanoseconds.
    fn sort_next_run(&mut self, times: &[i64]) -> usize {
        let start = self.positions.len();
        // Reserve everything now, because a later reallocation would copy all positions in one step.
        self.positions.reserve(times.len() - start);
        let end = times.len().min(start + INITIAL_RUN_ROWS);
        sort_range(times, start as u32..end as u32, &mut self.positions, &mut self.earlier_run);
        self.run_len = INITIAL_RUN_ROWS;
        SORT_NS * (end - start)
    }

    /// Prepares to merge the next pair of runs, or skips the pair if it is already in order. At the end of a
    /// pass, doubles the run length instead.
    fn begin_merging(&mut self, times: &[i64]) {
        let (start, middle) = (self.next_pair_start, self.next_pair_start + self.run_len);
        if middle >= self.positions.len() {
            (self.next_pair_start, self.run_len) = (0, 2 * self.run_len);
            return;
        }
        let end = self.positions.len().min(middle + self.run_len);
        self.next_pair_start = end;
        let time = |at: &u32| times[*at as usize];
        let (earlier, later) = (&self.positions[start..middle], &self.positions[middle..end]);
        let (last, first) = (time(&earlier[earlier.len() - 1]), time(&later[0]));
        if last > first {
            let start = start + earlier.partition_point(|at| time(at) <= first);
            let end = middle + later.partition_point(|at| time(at) < last);
            self.earlier_run.clear();
            self.merging = Some(MergeState { start, middle, end, consumed_earlier: 0, consumed_later: 0 });
        }
    }

    /// Performs one step of a merge and returns its estimated cost in nanoseconds. The earlier run is first
    /// copied to `earlier_run`, and then both runs are merged into `positions[start..end]`.
    fn merge(&mut self, times: &[i64], mut merging: MergeState) -> usize {
        let MergeState { start, middle, end, .. } = merging;
        let copied = start + self.earlier_run.len();
        if copied < middle {
            self.earlier_run.reserve(middle - copied);
            let upto = middle.min(copied + MERGE_ROWS_PER_STEP);
            self.earlier_run.extend_from_slice(&self.positions[copied..upto]);
            self.merging = Some(merging);
            return upto - copied;
        }
        let time = |at: u32| times[at as usize];
        let (mut left, mut right) = (merging.consumed_earlier, middle + merging.consumed_later);
        let (out_start, left_end) = (left + merging.consumed_later, self.earlier_run.len());
        let until = (out_start + MERGE_ROWS_PER_STEP).min(end - start);
        let mut out_index = out_start;
        // Once the earlier run is exhausted, the rest of the later run is already in place.
        while out_index < until && left < left_end {
            let mut next = self.earlier_run[left];
            if right < end && time(self.positions[right]) < time(next) {
                next = self.positions[right];
                right += 1;
            } else {
                left += 1;
            }
            self.positions[start + out_index] = next;
            out_index += 1;
        }
        (merging.consumed_earlier, merging.consumed_later) = (left, right - middle);
        self.merging = (left < left_end).then_some(merging);
        MERGE_NS * (out_index - out_start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sorts and verifies the rows. Returns the number of steps and the cost of the most expensive one.
    fn check(times: &[i64]) -> (usize, u64) {
        let (mut sort, mut steps, mut step_ns_max) = (IncrementalSort::default(), 0, 0);
        // Abandon a first sort halfway, to check that `clear` resets everything.
        for _ in 0..count_steps(times) / 2 {
            sort.step(times);
        }
        sort.clear();
        while !sort.is_complete(times.len()) {
            step_ns_max = step_ns_max.max(sort.step(times));
            steps += 1;
        }
        let mut expected: Vec<u32> = (0..times.len() as u32).collect();
        expected.sort_by_key(|at| times[*at as usize]);
        assert!(sort.positions() == expected, "order differs from a stable sort");
        (steps, step_ns_max)
    }

    fn count_steps(times: &[i64]) -> usize {
        let mut sort = IncrementalSort::default();
        (0..).take_while(|_| !sort.is_complete(times.len()) && sort.step(times) < u64::MAX).count()
    }

    /// Returns pseudorandom timestamps below `span`.
    fn random_times(rows: usize, span: u64) -> Vec<i64> {
        let mut state = 1_u64;
        let mut next = || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 33) % span
        };
        (0..rows).map(|_| next() as i64).collect()
    }

    #[test]
    fn sort_is_stable_and_runs_in_short_steps() {
        for rows in [1, 2, INITIAL_RUN_ROWS, INITIAL_RUN_ROWS + 1, 100_000, 9 * INITIAL_RUN_ROWS] {
            for span in [3, 1_000, 1 << 30] {
                let (_, step_ns_max) = check(&random_times(rows, span));
                assert!(step_ns_max <= 250_000, "{rows} rows below {span}: a step took {step_ns_max} ns");
            }
        }
        check(&(0..50_000).rev().collect::<Vec<_>>());
        check(&(0..30_000).chain(10_000..60_000).chain(0..20_000).collect::<Vec<_>>());
    }

    #[test]
    fn nearly_sorted_input_merges_only_the_overlaps() {
        let mut times: Vec<i64> = (0..100_000).collect();
        times.chunks_mut(10).for_each(|rows| rows.reverse());
        let runs = times.len().div_ceil(INITIAL_RUN_ROWS);
        let mut sort = IncrementalSort::default();
        for _ in 0..runs {
            sort.step(&times);
        }
        let mut cost_ns = 0;
        while !sort.is_complete(times.len()) {
            cost_ns += sort.step(&times);
        }
        assert!(cost_ns <= (runs * 10 * (MERGE_NS + 1)) as u64, "{cost_ns} ns for {runs} runs");
        check(&times);
    }
}
