//! Delta encoding with wrapping arithmetic, which is exact for all `i64` values and for `u64` cast to `i64`.

use tidemark_model::dispatch;

use super::SmallBuf;
use super::lanes::{Lanes, Simd, Transform, each};

/// Replaces `out` with the `values.len() - 1` deltas and returns their minimum and maximum.
pub(crate) fn differences(values: &[i64], out: &mut SmallBuf<i64>) -> (i64, i64) {
    out.clear();
    dispatch!(|| out.extend(values.windows(2).map(|pair| pair[1].wrapping_sub(pair[0]))));
    min_max(out)
}

/// Returns the minimum and maximum, or `(0, 0)` for an empty slice.
pub(crate) fn min_max(values: &[i64]) -> (i64, i64) {
    let Some(&first) = values.first() else { return (0, 0) };
    dispatch!(|| values.iter().fold((first, first), |(min, max), &value| (min.min(value), max.max(value))))
}

/// Decodes deltas with a prefix sum. Each delta is stored as a residual, `delta - base`, so a value is the
/// previous value plus `base` plus the residual.
///
/// A scalar loop would make every addition depend on the previous one. Here the sums within a group of four
/// are independent of earlier groups, and only one addition per group is on the critical path.
pub(crate) struct PrefixSum<L> {
    /// `base` times 1, 2, 3 and 4: its contribution to each value of a group.
    bases: L,
    /// The last value of the previous group, in every lane.
    carry: L,
}

impl<L> PrefixSum<L> {
    #[inline(always)]
    pub(crate) fn new(cpu: impl Simd<Lanes = L>, first: i64, base: i64) -> Self {
        Self { bases: cpu.lanes(each(|at| base.wrapping_mul(at as i64 + 1))), carry: cpu.all(first) }
    }
}

impl<L: Lanes> Transform<L> for PrefixSum<L> {
    /// Returns the values for the next four residuals.
    #[inline(always)]
    fn apply(&mut self, residuals: L) -> L {
        let sums = residuals.running_sums().add(self.bases);
        let values = sums.add(self.carry);
        self.carry = self.carry.add(sums.last());
        values
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::codec::lanes::map_in_place;

    proptest! {
        #[test]
        fn prefix_sum_matches_scalar_loop(
            residuals in prop::collection::vec(any::<i64>(), 0..40),
            first: i64,
            base: i64,
        ) {
            let mut sum = first;
            let expected: Vec<i64> = residuals
                .iter()
                .map(|residual| {
                    sum = sum.wrapping_add(*residual).wrapping_add(base);
                    sum
                })
                .collect();
            let mut values = residuals;
            dispatch!(|cpu| map_in_place(cpu, &mut values, PrefixSum::new(cpu, first, base)));
            prop_assert_eq!(values, expected);
        }
    }
}
