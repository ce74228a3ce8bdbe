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

use super::steps::{PASS_NS, STEP_ROWS, find, in_steps};
use crate::context::QueryContext;
use crate::error::Result;

/// Maximum length for insertion sort.
const INSERTION_MAX: usize = 12;
/// Minimum range length for choosing the pivot as a median of medians, and for shifting rows in a partial
/// insertion sort.
const LONG_RANGE_MIN: usize = 50;
/// The number of swaps during pivot selection if every comparison is out of order.
const SWAPS_MAX: usize = 12;
/// Maximum number of adjacent out-of-order pairs that a partial insertion sort fixes.
const PARTIAL_INSERTION_STEPS_MAX: usize = 5;
/// A partition compares this many rows at once, and keeps the outcomes in the bits of a word.
const BLOCK_ROWS: usize = u32::BITS as usize;
/// Estimated cost of one row in a complete sort, in nanoseconds.
const SORT_NS: u64 = 50;

/// Sorts pairs of value and row by value, but only as far as needed to put the right pairs at `positions`,
/// with no greater value before them. For one position, that takes linear time.
pub(crate) async fn sort_range<T: PartialOrd + Copy, R>(
    rows: &mut [(T, R)],
    positions: Range<usize>,
    context: &QueryContext,
) -> Result<()> {
    let mut next = Some(Part::new(0..rows.len(), rows.len().bit_width()));
    let (mut sorter, mut postponed) = (Sorter { rows, context }, Vec::new());
    let is_needed = |part: &Part| part.rows.start < positions.end && positions.start < part.rows.end;
    while let Some(part) = next.take().filter(is_needed).or_else(|| postponed.pop()) {
        if part.rows.len() <= INSERTION_MAX {
            sorter.insertion_sort(part.rows.start, part.rows.end);
        } else if let Some((first, second)) = sorter.split(part).await? {
            next = Some(first);
            postponed.extend(second.filter(is_needed));
        }
    }
    Ok(())
}

/// Sorts pairs whose values all differ, so that the algorithm does not affect the result.
pub(crate) async fn sort_unique<T: Ord + Copy, R>(rows: &mut [(T, R)], context: &QueryContext) -> Result<()> {
    if rows.len() > STEP_ROWS {
        return Box::pin(sort_range(rows, 0..usize::MAX, context)).await;
    }
    rows.sort_unstable_by_key(|row| row.0);
    context.consume_cpu_budget(SORT_NS * rows.len() as u64).await
}

/// An unsorted range, with the local variables of Go's recursive function.
struct Part {
    rows: Range<usize>,
    /// The number of unbalanced partitions after which heapsort takes over.
    bad_pivots_left: u32,
    was_balanced: bool,
    was_partitioned: bool,
}

impl Part {
    fn new(rows: Range<usize>, bad_pivots_left: u32) -> Self {
        Self { rows, bad_pivots_left, was_balanced: true, was_partitioned: true }
    }
}

struct Sorter<'a, T, R> {
    rows: &'a mut [(T, R)],
    context: &'a QueryContext,
}

#[derive(PartialEq)]
enum SortedHint {
    Unknown,
    Increasing,
    Decreasing,
}

impl<T: PartialOrd + Copy, R> Sorter<'_, T, R> {
    fn less(&self, a: usize, b: usize) -> bool {
        self.rows[a].0 < self.rows[b].0
    }

    fn swap(&mut self, a: usize, b: usize) {
        self.rows.swap(a, b);
    }

    /// Runs one iteration of Go's loop. Returns the parts that remain, in the order in which Go sorts them.
    async fn split(&mut self, mut part: Part) -> Result<Option<(Part, Option<Part>)>> {
        let Range { start, end } = part.rows;
        if part.bad_pivots_left == 0 {
            return self.heap_sort(start, end).await.map(|()| None);
        }
        if !part.was_balanced {
            self.break_patterns(start, end);
            part.bad_pivots_left -= 1;
        }
        let (mut pivot, hint) = self.choose_pivot(start, end);
        if hint == SortedHint::Decreasing {
            in_steps((end - start) / 2, PASS_NS, self.context, |rows| {
                rows.for_each(|at| self.swap(start + at, end - 1 - at));
            })
            .await?;
            pivot = (end - 1) - (pivot - start);
        }
        let may_be_sorted = part.was_balanced && part.was_partitioned && hint != SortedHint::Unknown;
        if may_be_sorted && self.partial_insertion_sort(start, end).await? {
            return Ok(None);
        }
        self.swap(start, pivot);
        let pivot = self.rows[start].0;
        // No row in the range is less than the preceding row. If the pivot equals that row, the rows equal to
        // the pivot need no further sorting.
        if start > 0 && !self.less(start - 1, start) {
            let is_greater = |value| pivot < value;
            (part.rows.start, _) = self.partition(start + 1..end, |value| !is_greater(value)).await?;
            return Ok(Some((part, None)));
        }
        let (boundary, was_partitioned) = self.partition(start + 1..end, |value| value < pivot).await?;
        self.swap(start, boundary - 1);
        let (left, right) = (start..boundary - 1, boundary..end);
        // Go counts the pivot as part of the right side.
        let was_balanced = left.len().min(right.len() + 1) >= (end - start) / 8;
        let (shorter, longer) = if left.len() <= right.len() { (left, right) } else { (right, left) };
        let longer = Part { rows: longer, was_balanced, was_partitioned, ..part };
        Ok(Some((Part::new(shorter, part.bad_pivots_left), Some(longer))))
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

    async fn heap_sort(&mut self, start: usize, end: usize) -> Result<()> {
        let length = end - start;
        for root in (0..=(length - 1) / 2).rev() {
            self.sift_down(root, length, start);
            self.context.consume_cpu_budget(SORT_NS).await?;
        }
        for last in (0..length).rev() {
            self.swap(start, start + last);
            self.sift_down(0, last, start);
            self.context.consume_cpu_budget(SORT_NS).await?;
        }
        Ok(())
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

    /// Moves the rows that satisfy `is_left` before the others. Returns the index of the first other row, and
    /// whether the range was already partitioned.
    async fn partition(
        &mut self,
        mut rows: Range<usize>,
        is_left: impl Fn(T) -> bool,
    ) -> Result<(usize, bool)> {
        let mut has_swapped = false;
        while let length @ 1.. = rows.len() {
            has_swapped |= match length < 2 * BLOCK_ROWS {
                true => self.partition_rest(&mut rows, &is_left),
                false => self.partition_blocks(&mut rows, &is_left),
            };
            self.context.consume_cpu_budget(PASS_NS * (length - rows.len()) as u64).await?;
        }
        Ok((rows.start, !has_swapped))
    }

    /// Swaps the nth misplaced row from the left with the nth from the right, and shrinks `rows` until it is
    /// empty. Returns whether it swapped any.
    fn partition_rest(&mut self, rows: &mut Range<usize>, is_left: &impl Fn(T) -> bool) -> bool {
        let mut has_swapped = false;
        while let Some(low) = rows.find(|row| !is_left(self.rows[*row].0)) {
            let Some(high) = rows.rfind(|row| is_left(self.rows[*row].0)) else {
                *rows = low..low;
                break;
            };
            self.swap(low, high);
            has_swapped = true;
        }
        has_swapped
    }

    /// Makes the first swaps of [`Self::partition_rest`], without an unpredictable branch for each row.
    fn partition_blocks(&mut self, rows: &mut Range<usize>, is_left: &impl Fn(T) -> bool) -> bool {
        let length_min = rows.len().saturating_sub(STEP_ROWS).max(2 * BLOCK_ROWS);
        let add_bit = |bits: u32, row: &(T, R)| bits << 1 | u32::from(is_left(row.0));
        // Bit n is set if the nth row from that end is misplaced.
        let (mut left, mut right, mut has_swapped) = (0, 0, false);
        while rows.len() >= length_min {
            if left == 0 {
                left = !self.rows[rows.start..][..BLOCK_ROWS].iter().rfold(0, add_bit);
            }
            if right == 0 {
                right = self.rows[rows.end - BLOCK_ROWS..][..BLOCK_ROWS].iter().fold(0, add_bit);
            }
            while left != 0 && right != 0 {
                let (low, high) = (u32::trailing_zeros(left), u32::trailing_zeros(right));
                self.swap(rows.start + low as usize, rows.end - 1 - high as usize);
                (left, right, has_swapped) = (left & (left - 1), right & (right - 1), true);
            }
            rows.start += if left == 0 { BLOCK_ROWS } else { 0 };
            rows.end -= if right == 0 { BLOCK_ROWS } else { 0 };
        }
        has_swapped
    }

    /// Fixes a few adjacent out-of-order pairs, and returns whether the range is then sorted.
    async fn partial_insertion_sort(&mut self, start: usize, end: usize) -> Result<bool> {
        let (mut at, context) = (start + 1, self.context);
        for _ in 0..PARTIAL_INSERTION_STEPS_MAX {
            match find(at..end, context, |at| self.less(at, at - 1)).await? {
                None => return Ok(true),
                Some(_) if end - start < LONG_RANGE_MIN => return Ok(false),
                Some(unordered) => at = unordered,
            }
            self.swap(at, at - 1);
            // Shift the smaller row to the left, and the greater one to the right.
            if at - start >= 2 {
                find(1..at, context, |distance| !self.order_pair(at - distance)).await?;
            }
            find(at + 1..end, context, |to| !self.order_pair(to)).await?;
        }
        Ok(false)
    }

    /// Swaps a row with the preceding one if it is less, and returns whether it did.
    fn order_pair(&mut self, at: usize) -> bool {
        let is_less = self.less(at, at - 1);
        if is_less {
            self.swap(at, at - 1);
        }
        is_less
    }

    /// Swaps a few rows to break up patterns that cause unbalanced partitions.
    fn break_patterns(&mut self, start: usize, end: usize) {
        let length = end - start;
        let mask = (1u64 << length.bit_width()) - 1;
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
    use futures_lite::future::block_on;

    use super::*;
    use crate::Limits;

    fn sorted_indexes(values: &[i64], positions: Range<usize>) -> Vec<usize> {
        let mut rows: Vec<(i64, usize)> = values.iter().copied().zip(0..).collect();
        let context = QueryContext::new(Limits::default());
        block_on(sort_range(&mut rows, positions.clone(), &context)).expect("sort failed");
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

    #[test]
    fn partition_in_blocks_makes_the_same_swaps() {
        let context = &QueryContext::new(Limits::default());
        for (length, pivot) in
            (60..200).chain([5_000]).flat_map(|length| [0, 3, 50, 101].map(|at| (length, at)))
        {
            let mut expected: Vec<_> = (0..length).map(|at| (at * at % 101, at)).collect();
            let (mut actual, mut rest, is_left) = (expected.clone(), 0..length, |value| value < pivot);
            let has_swapped = Sorter { rows: &mut expected, context }.partition_rest(&mut rest, &is_left);
            let result = block_on(Sorter { rows: &mut actual, context }.partition(0..length, is_left));
            assert_eq!((result, actual), (Ok((rest.start, !has_swapped)), expected));
        }
    }

    /// The checksum comes from a direct translation of Go's recursive function.
    #[test]
    fn order_of_equal_values_does_not_change() {
        let rows = (13..300).flat_map(|length| {
            let values: Vec<i64> = (0..length).map(|at| at * at % length / 3).collect();
            sorted_indexes(&values, 0..values.len())
        });
        let checksum = rows.fold(0u64, |sum, row| sum.wrapping_mul(31).wrapping_add(row as u64));
        assert_eq!(checksum, 12_906_899_601_187_894_556);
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
