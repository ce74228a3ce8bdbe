//! An unstable sort that reproduces the behavior of `sort.Sort` in Go's standard library.
//!
//! The algorithm is pattern-defeating quicksort (pdqsort, by Orson Peters), which Go has used since version
//! 1.19. This module follows `pdqsort` and its helpers in Go's `sort/zsortinterface.go`, and `xorshift` in
//! `sort/sort.go` (copyright The Go Authors, BSD 3-Clause license).
//!
//! InfluxDB sorts with `sort.Sort`, and `percentile` and `mode` reveal which of several equal values was
//! selected, through its timestamp or auxiliary fields. Changing any threshold, comparison or swap here can
//! therefore change query results.

use std::ops::Range;

/// Maximum length for insertion sort.
const INSERTION_MAX: usize = 12;
/// Minimum range length for choosing the pivot as a median of medians, and for shifting rows in a partial
/// insertion sort.
const LONG_RANGE_MIN: usize = 50;
/// The number of swaps during pivot selection if every comparison is out of order.
const SWAPS_MAX: usize = 12;
/// Maximum number of adjacent out-of-order pairs that a partial insertion sort fixes.
const PARTIAL_INSERTION_STEPS_MAX: usize = 5;

/// Sorts pairs of value and row by value, but only as far as needed to put the right pairs at `positions`.
/// For one position, that takes linear time.
pub(crate) fn sort_range<T: PartialOrd>(rows: &mut [(T, usize)], positions: Range<usize>) {
    let length = rows.len();
    Sorter { rows, positions }.sort(0, length, usize::BITS - length.leading_zeros());
}

struct Sorter<'a, T> {
    rows: &'a mut [(T, usize)],
    positions: Range<usize>,
}

#[derive(PartialEq)]
enum SortedHint {
    Unknown,
    Increasing,
    Decreasing,
}

impl<T: PartialOrd> Sorter<'_, T> {
    fn less(&self, a: usize, b: usize) -> bool {
        self.rows[a].0 < self.rows[b].0
    }

    fn swap(&mut self, a: usize, b: usize) {
        self.rows.swap(a, b);
    }

    /// Sorts `start..end`, falling back to heapsort after `bad_pivots_left` unbalanced partitions.
    fn sort(&mut self, mut start: usize, mut end: usize, mut bad_pivots_left: u32) {
        let mut was_balanced = true;
        let mut was_partitioned = true;
        while start < self.positions.end && self.positions.start < end {
            let length = end - start;
            if length <= INSERTION_MAX {
                return self.insertion_sort(start, end);
            }
            if bad_pivots_left == 0 {
                return self.heap_sort(start, end);
            }
            if !was_balanced {
                self.break_patterns(start, end);
                bad_pivots_left -= 1;
            }
            let (mut pivot, mut hint) = self.choose_pivot(start, end);
            if hint == SortedHint::Decreasing {
                self.rows[start..end].reverse();
                pivot = (end - 1) - (pivot - start);
                hint = SortedHint::Increasing;
            }
            if was_balanced
                && was_partitioned
                && hint == SortedHint::Increasing
                && self.partial_insertion_sort(start, end)
            {
                return;
            }
            // No row in the range is less than the preceding row. If the pivot equals that row, the rows
            // equal to the pivot need no further sorting.
            if start > 0 && !self.less(start - 1, pivot) {
                start = self.partition_equal(start, end, pivot);
                continue;
            }
            let (middle, already_partitioned) = self.partition(start, end, pivot);
            was_partitioned = already_partitioned;
            let (left, right) = (middle - start, end - middle);
            if left < right {
                was_balanced = left >= length / 8;
                self.sort(start, middle, bad_pivots_left);
                start = middle + 1;
            } else {
                was_balanced = right >= length / 8;
                self.sort(middle + 1, end, bad_pivots_left);
                end = middle;
            }
        }
    }

    fn insertion_sort(&mut self, start: usize, end: usize) {
        for at in start + 1..end {
            let mut to = at;
            while to > start && self.less(to, to - 1) {
                self.swap(to, to - 1);
                to -= 1;
            }
        }
    }

    fn heap_sort(&mut self, start: usize, end: usize) {
        let length = end - start;
        for root in (0..=(length - 1) / 2).rev() {
            self.sift_down(root, length, start);
        }
        for last in (0..length).rev() {
            self.swap(start, start + last);
            self.sift_down(0, last, start);
        }
    }

    fn sift_down(&mut self, mut root: usize, length: usize, start: usize) {
        loop {
            let mut child = 2 * root + 1;
            if child >= length {
                return;
            }
            if child + 1 < length && self.less(start + child, start + child + 1) {
                child += 1;
            }
            if !self.less(start + root, start + child) {
                return;
            }
            self.swap(start + root, start + child);
            root = child;
        }
    }

    /// Partitions the range around the pivot. Returns the pivot's new index and whether the range was already
    /// partitioned.
    fn partition(&mut self, start: usize, end: usize, pivot: usize) -> (usize, bool) {
        self.swap(start, pivot);
        let (mut low, mut high) = (start + 1, end - 1);
        let mut already_partitioned = true;
        loop {
            while low <= high && self.less(low, start) {
                low += 1;
            }
            while low <= high && !self.less(high, start) {
                high -= 1;
            }
            if low > high {
                self.swap(high, start);
                return (high, already_partitioned);
            }
            already_partitioned = false;
            self.swap(low, high);
            low += 1;
            high -= 1;
        }
    }

    /// Moves the rows equal to the pivot before the greater rows, and returns the index of the first greater
    /// row. No row may be less than the pivot.
    fn partition_equal(&mut self, start: usize, end: usize, pivot: usize) -> usize {
        self.swap(start, pivot);
        let (mut low, mut high) = (start + 1, end - 1);
        loop {
            while low <= high && !self.less(start, low) {
                low += 1;
            }
            while low <= high && self.less(start, high) {
                high -= 1;
            }
            if low > high {
                return low;
            }
            self.swap(low, high);
            low += 1;
            high -= 1;
        }
    }

    /// Fixes a few adjacent out-of-order pairs, and returns whether the range is then sorted.
    fn partial_insertion_sort(&mut self, start: usize, end: usize) -> bool {
        let mut at = start + 1;
        for _ in 0..PARTIAL_INSERTION_STEPS_MAX {
            while at < end && !self.less(at, at - 1) {
                at += 1;
            }
            if at == end {
                return true;
            }
            if end - start < LONG_RANGE_MIN {
                return false;
            }
            self.swap(at, at - 1);
            if at - start >= 2 {
                let mut to = at - 1;
                while to >= 1 && self.less(to, to - 1) {
                    self.swap(to, to - 1);
                    to -= 1;
                }
            }
            if end - at >= 2 {
                let mut to = at + 1;
                while to < end && self.less(to, to - 1) {
                    self.swap(to, to - 1);
                    to += 1;
                }
            }
        }
        false
    }

    /// Swaps a few rows to break up patterns that cause unbalanced partitions.
    fn break_patterns(&mut self, start: usize, end: usize) {
        let length = end - start;
        let mask = (1u64 << (usize::BITS - length.leading_zeros())) - 1;
        let mut random = length as u64;
        let first = start + length / 4 * 2 - 1;
        for at in first..first + 3 {
            random ^= random << 13;
            random ^= random >> 17;
            random ^= random << 5;
            let mut other = (random & mask) as usize;
            if other >= length {
                other -= length;
            }
            self.swap(at, start + other);
        }
    }

    fn choose_pivot(&self, start: usize, end: usize) -> (usize, SortedHint) {
        let quarter = (end - start) / 4;
        let (mut a, mut b, mut c) = (start + quarter, start + quarter * 2, start + quarter * 3);
        let mut swaps = 0;
        if end - start >= LONG_RANGE_MIN {
            a = self.median(a - 1, a, a + 1, &mut swaps);
            b = self.median(b - 1, b, b + 1, &mut swaps);
            c = self.median(c - 1, c, c + 1, &mut swaps);
        }
        let pivot = self.median(a, b, c, &mut swaps);
        let hint = match swaps {
            0 => SortedHint::Increasing,
            SWAPS_MAX => SortedHint::Decreasing,
            _ => SortedHint::Unknown,
        };
        (pivot, hint)
    }

    fn median(&self, a: usize, b: usize, c: usize, swaps: &mut usize) -> usize {
        let mut in_order = |a: usize, b: usize| {
            if self.less(b, a) {
                *swaps += 1;
                (b, a)
            } else {
                (a, b)
            }
        };
        let (a, b) = in_order(a, b);
        let (b, _) = in_order(b, c);
        let (_, b) = in_order(a, b);
        b
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sorted_indexes(values: &[i64], positions: Range<usize>) -> Vec<usize> {
        let mut rows: Vec<(i64, usize)> = values.iter().copied().zip(0..).collect();
        sort_range(&mut rows, positions.clone());
        rows[positions].iter().map(|(_, row)| *row).collect()
    }

    fn check(values: &[i64]) {
        let order = sorted_indexes(values, 0..values.len());
        for position in (0..values.len()).step_by(7) {
            assert_eq!(sorted_indexes(values, position..position + 1), [order[position]]);
        }
        let mut sorted = values.to_vec();
        sorted.sort_unstable();
        assert_eq!(order.iter().map(|row| values[*row]).collect::<Vec<_>>(), sorted);
        let mut rows = order.clone();
        rows.sort_unstable();
        assert_eq!(rows, (0..values.len()).collect::<Vec<_>>());
    }

    #[test]
    fn every_pattern_is_sorted() {
        for length in [0, 1, 2, 12, 13, 49, 50, 200, 1000] {
            let length = length as i64;
            check(&(0..length).collect::<Vec<_>>());
            check(&(0..length).rev().collect::<Vec<_>>());
            check(&(0..length).map(|at| at * 7919 % 31).collect::<Vec<_>>());
            check(&(0..length).map(|at| (at - length / 2).abs()).collect::<Vec<_>>());
            check(&(0..length).map(|at| at * at % (length + 1)).collect::<Vec<_>>());
            check(&vec![1; length as usize]);
        }
    }

    /// Go's `sort.Sort` has the same property.
    #[test]
    fn sort_is_stable_only_for_short_inputs() {
        let few = [2, 1, 2, 1, 1];
        assert_eq!(sorted_indexes(&few, 0..5), [1, 3, 4, 0, 2]);
        let many: Vec<i64> = (0..20).map(|at| (at * 7 + 3) % 4).collect();
        let stable = {
            let mut rows: Vec<usize> = (0..20).collect();
            rows.sort_by_key(|row| many[*row]);
            rows
        };
        assert_ne!(sorted_indexes(&many, 0..20), stable);
    }
}
