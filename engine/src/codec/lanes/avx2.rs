//! [`Lanes`] in one AVX2 register.
//!
//! Invariant: only an [`Avx2`] can create a [`Register`], so either one proves that the processor has AVX2
//! and FMA.

use std::arch::x86_64::*;
use std::mem::MaybeUninit;

use tidemark_model::cpu::Avx2;

use super::{Lanes, Simd, each};

#[derive(Clone, Copy)]
pub(crate) struct Register(__m256i);

/// Wraps intrinsics that operate only on registers and do not access memory.
macro_rules! registers {
    ($expression:expr) => {
        // SAFETY: the processor has AVX2 and FMA, by this module's invariant.
        unsafe { $expression }
    };
}

impl Simd for Avx2 {
    type Lanes = Register;

    #[inline(always)]
    fn lanes(self, [a, b, c, d]: [i64; 4]) -> Register {
        Register(registers!(_mm256_setr_epi64x(a, b, c, d)))
    }

    #[inline(always)]
    fn all(self, value: i64) -> Register {
        Register(registers!(_mm256_set1_epi64x(value)))
    }

    #[inline(always)]
    fn words(self, bytes: &[u8], at: [usize; 4]) -> Register {
        let (low, high) = (&bytes[at[0]..at[0] + 16], &bytes[at[2]..at[2] + 16]);
        // SAFETY: AVX2 is available, both slices are 16 bytes long, and the loads need no alignment.
        let pairs = unsafe {
            _mm256_set_m128i(_mm_loadu_si128(high.as_ptr().cast()), _mm_loadu_si128(low.as_ptr().cast()))
        };
        // Shuffle mask that selects eight consecutive bytes, beginning at `start`.
        let mask = |start: usize| 0x0706_0504_0302_0100 + 0x0101_0101_0101_0101 * start as i64;
        let masks = self.lanes([mask(0), mask(at[1] - at[0]), mask(0), mask(at[3] - at[2])]);
        Register(registers!(_mm256_shuffle_epi8(pairs, masks.0)))
    }

    #[inline(always)]
    fn halves(self, bytes: &[u8; 32], at: [usize; 4]) -> Register {
        // SAFETY: AVX2 is available, `bytes` is 32 bytes long, and the load needs no alignment.
        let halves = unsafe { _mm256_loadu_si256(bytes.as_ptr().cast()) };
        let indices = self.lanes(each(|lane| ((at[lane] + 1) << 32 | at[lane]) as i64));
        Register(registers!(_mm256_permutevar8x32_epi32(halves, indices.0)))
    }
}

impl Lanes for Register {
    #[inline(always)]
    fn write(self, slots: &mut [MaybeUninit<i64>; 4]) {
        // SAFETY: AVX2 is available, `slots` is 32 writable bytes, and the store needs no alignment.
        unsafe { _mm256_storeu_si256(slots.as_mut_ptr().cast(), self.0) }
    }

    #[inline(always)]
    fn shift_right(self, bits: Self) -> Self {
        Self(registers!(_mm256_srlv_epi64(self.0, bits.0)))
    }

    #[inline(always)]
    fn and(self, other: Self) -> Self {
        Self(registers!(_mm256_and_si256(self.0, other.0)))
    }

    #[inline(always)]
    fn add(self, other: Self) -> Self {
        Self(registers!(_mm256_add_epi64(self.0, other.0)))
    }

    #[inline(always)]
    fn running_sums(self) -> Self {
        registers!({
            let pairs = _mm256_add_epi64(self.0, _mm256_slli_si256::<8>(self.0));
            let second = _mm256_permute4x64_epi64::<0x55>(pairs);
            Self(_mm256_add_epi64(pairs, _mm256_blend_epi32::<0xf0>(_mm256_setzero_si256(), second)))
        })
    }

    #[inline(always)]
    fn last(self) -> Self {
        Self(registers!(_mm256_permute4x64_epi64::<0xff>(self.0)))
    }

    #[inline(always)]
    fn with_upper([first, second]: [Self; 2], ids: u32, shifts: &[u32; 8], table: &[u32; 8]) -> [Self; 2] {
        // SAFETY: AVX2 is available, both arrays are 32 bytes long, and the loads need no alignment.
        let (shifts, table) = unsafe {
            (_mm256_loadu_si256(shifts.as_ptr().cast()), _mm256_loadu_si256(table.as_ptr().cast()))
        };
        registers!({
            // The mask tells the compiler that all shifts are below 32. Without it, the compiler emits
            // extra code to handle larger shifts.
            let shifts = _mm256_and_si256(shifts, _mm256_set1_epi32(31));
            let ids = _mm256_srlv_epi32(_mm256_set1_epi32(ids as i32), shifts);
            let entries = _mm256_permutevar8x32_epi32(table, ids);
            let zero = _mm256_setzero_si256();
            [
                Self(_mm256_or_si256(first.0, _mm256_unpacklo_epi32(zero, entries))),
                Self(_mm256_or_si256(second.0, _mm256_unpackhi_epi32(zero, entries))),
            ]
        })
    }

    #[inline(always)]
    fn subtract_float(self, other: f64) -> Self {
        registers!(Self::from_floats(_mm256_sub_pd(self.floats(), _mm256_set1_pd(other))))
    }

    /// Multiplies by the inverse and applies one correction, which takes a third of the time of a division.
    ///
    /// The result equals that of a division:
    /// 1. The first quotient is off by less than 1.5 ULP.
    /// 2. 10^n = 5^n · 2^n, and 5^n has at most 35 bits. The remainder is a multiple of ULP · 2^n and fits in
    ///    a float, so it is exact.
    /// 3. Before rounding, the corrected quotient is therefore within 2^-52 ULP of the true quotient.
    /// 4. The true quotient is never a midpoint between two floats, because a midpoint has 54 significant
    ///    bits and its product with 10^n cannot be an integer below 2^52. It is at least 2^-36 ULP from any
    ///    midpoint, so both round the same way.
    #[inline(always)]
    fn divide_by_power(self, power: f64) -> Self {
        registers!({
            let inverse = _mm256_set1_pd(1.0 / power);
            let quotient = _mm256_mul_pd(self.floats(), inverse);
            let remainder = _mm256_fmadd_pd(quotient, _mm256_set1_pd(-power), self.floats());
            Self::from_floats(_mm256_fmadd_pd(remainder, inverse, quotient))
        })
    }
}

impl Register {
    #[inline(always)]
    fn floats(self) -> __m256d {
        registers!(_mm256_castsi256_pd(self.0))
    }

    #[inline(always)]
    fn from_floats(floats: __m256d) -> Self {
        Self(registers!(_mm256_castpd_si256(floats)))
    }
}
