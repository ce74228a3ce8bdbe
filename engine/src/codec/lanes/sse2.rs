//! [`Lanes`] in two SSE2 registers. Given an array instead, the compiler emits mostly scalar code.

use std::arch::x86_64::*;
use std::mem::MaybeUninit;

use tidemark_model::cpu::Baseline;

use super::{Lanes, SHIFT_ORDER, Simd, each};

#[derive(Clone, Copy)]
pub(crate) struct RegisterPair(__m128i, __m128i);

/// Wraps intrinsics that operate only on registers and do not access memory.
macro_rules! registers {
    ($expression:expr) => {
        // SAFETY: every x86-64 processor has SSE2.
        unsafe { $expression }
    };
}

impl Simd for Baseline {
    type Lanes = RegisterPair;

    const BROADCASTS_FROM_MEMORY: bool = false;

    #[inline(always)]
    fn lanes(self, [a, b, c, d]: [i64; 4]) -> RegisterPair {
        registers!(RegisterPair(_mm_set_epi64x(b, a), _mm_set_epi64x(d, c)))
    }
}

impl Lanes for RegisterPair {
    #[inline(always)]
    fn write(self, slots: &mut [MaybeUninit<i64>; 4]) {
        // SAFETY: each half of `slots` is 16 writable bytes, and the stores need no alignment.
        unsafe {
            _mm_storeu_si128(slots[..2].as_mut_ptr().cast(), self.0);
            _mm_storeu_si128(slots[2..].as_mut_ptr().cast(), self.1);
        }
    }

    #[inline(always)]
    fn shift_right(self, bits: Self) -> Self {
        let ([a, b, c, d], bits) = (self.to_array(), bits.to_array());
        Self(shift_pair([a, b], [bits[0], bits[1]]), shift_pair([c, d], [bits[2], bits[3]]))
    }

    #[inline(always)]
    fn and(self, other: Self) -> Self {
        registers!(Self(_mm_and_si128(self.0, other.0), _mm_and_si128(self.1, other.1)))
    }

    #[inline(always)]
    fn add(self, other: Self) -> Self {
        registers!(Self(_mm_add_epi64(self.0, other.0), _mm_add_epi64(self.1, other.1)))
    }

    #[inline(always)]
    fn running_sums(self) -> Self {
        registers!({
            let Self(low, high) = self.add(Self(_mm_slli_si128::<8>(self.0), _mm_slli_si128::<8>(self.1)));
            Self(low, _mm_add_epi64(high, _mm_unpackhi_epi64(low, low)))
        })
    }

    #[inline(always)]
    fn last(self) -> Self {
        let last = registers!(_mm_unpackhi_epi64(self.1, self.1));
        Self(last, last)
    }

    #[inline(always)]
    fn with_upper([first, second]: [Self; 2], ids: u32, shifts: &[u32; 8], table: &[u32; 8]) -> [Self; 2] {
        // `SHIFT_ORDER` is its own inverse.
        let upper = |at: usize| i64::from(table[(ids >> shifts[SHIFT_ORDER[at]]) as usize % 8]) << 32;
        [first.or(Baseline.lanes(each(upper))), second.or(Baseline.lanes(each(|at| upper(4 + at))))]
    }

    #[inline(always)]
    fn subtract_float(self, other: f64) -> Self {
        self.map_floats(|values| registers!(_mm_sub_pd(values, _mm_set1_pd(other))))
    }

    #[inline(always)]
    fn divide_by_power(self, power: f64) -> Self {
        self.map_floats(|values| registers!(_mm_div_pd(values, _mm_set1_pd(power))))
    }
}

impl RegisterPair {
    #[inline(always)]
    fn or(self, other: Self) -> Self {
        registers!(Self(_mm_or_si128(self.0, other.0), _mm_or_si128(self.1, other.1)))
    }

    #[inline(always)]
    fn map_floats(self, map: impl Fn(__m128d) -> __m128d) -> Self {
        let map = |values| registers!(_mm_castpd_si128(map(_mm_castsi128_pd(values))));
        Self(map(self.0), map(self.1))
    }
}

/// Shifts two values right. SSE2 shifts both lanes by the same amount, so the difference is applied first.
/// That step is the same for all pairs that are unpacked from one word, and the compiler emits it only once.
#[inline(always)]
fn shift_pair(values: [i64; 2], bits: [i64; 2]) -> __m128i {
    let common = bits[0].min(bits[1]);
    let lane = |at: usize| (values[at] as u64 >> (bits[at] - common)) as i64;
    registers!(_mm_srl_epi64(_mm_set_epi64x(lane(1), lane(0)), _mm_cvtsi64_si128(common)))
}
