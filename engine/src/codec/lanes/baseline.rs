//! [`Lanes`] in an array, for processors other than x86-64. The compiler uses NEON where it helps.

use std::mem::MaybeUninit;

use tidemark_model::cpu::Baseline;

use super::{Lanes, SHIFT_ORDER, Simd, each};

#[derive(Clone, Copy)]
pub(crate) struct Array([i64; 4]);

impl Simd for Baseline {
    type Lanes = Array;

    #[inline(always)]
    fn lanes(self, values: [i64; 4]) -> Array {
        Array(values)
    }
}

impl Lanes for Array {
    #[inline(always)]
    fn write(self, slots: &mut [MaybeUninit<i64>; 4]) {
        *slots = each(|at| MaybeUninit::new(self.0[at]));
    }

    #[inline(always)]
    fn shift_right(self, bits: Self) -> Self {
        Self(each(|at| (self.0[at] as u64 >> bits.0[at]) as i64))
    }

    #[inline(always)]
    fn and(self, other: Self) -> Self {
        Self(each(|at| self.0[at] & other.0[at]))
    }

    #[inline(always)]
    fn add(self, other: Self) -> Self {
        Self(each(|at| self.0[at].wrapping_add(other.0[at])))
    }

    #[inline(always)]
    fn running_sums(self) -> Self {
        let [a, b, c, d] = self.0;
        let second = a.wrapping_add(b);
        let third = second.wrapping_add(c);
        Self([a, second, third, third.wrapping_add(d)])
    }

    #[inline(always)]
    fn last(self) -> Self {
        Self([self.0[3]; 4])
    }

    #[inline(always)]
    fn with_upper([first, second]: [Self; 2], ids: u32, shifts: &[u32; 8], table: &[u32; 8]) -> [Self; 2] {
        // `SHIFT_ORDER` is its own inverse.
        let upper = |at: usize| i64::from(table[(ids >> shifts[SHIFT_ORDER[at]]) as usize % 8]) << 32;
        [Self(each(|at| first.0[at] | upper(at))), Self(each(|at| second.0[at] | upper(4 + at)))]
    }

    #[inline(always)]
    fn subtract_float(self, other: f64) -> Self {
        self.map_floats(|value| value - other)
    }

    #[inline(always)]
    fn divide_by_power(self, power: f64) -> Self {
        self.map_floats(|value| value / power)
    }
}

impl Array {
    #[inline(always)]
    fn map_floats(self, map: impl Fn(f64) -> f64) -> Self {
        Self(each(|at| map(f64::from_bits(self.0[at] as u64)).to_bits() as i64))
    }
}
