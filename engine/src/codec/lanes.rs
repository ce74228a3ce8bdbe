//! SIMD operations on four 64-bit values.
//!
//! Decoders pass values from one step to the next in registers, because an extra pass over memory, even in
//! the L1 cache, costs as much as the arithmetic.
//!
//! [`Lanes`] is a SIMD register if the build enables AVX2 and FMA, and an array otherwise.

use std::mem::MaybeUninit;

#[cfg(all(target_arch = "x86_64", target_feature = "avx2", target_feature = "fma"))]
pub(crate) use avx2::Lanes;
#[cfg(not(all(target_arch = "x86_64", target_feature = "avx2", target_feature = "fma")))]
pub(crate) use plain::Lanes;

/// The order of the `shifts` argument of [`Lanes::with_upper`]: `shifts[i]` applies to value
/// `SHIFT_ORDER[i]`. It matches the order of the AVX2 unpack instructions.
pub(crate) const SHIFT_ORDER: [usize; 8] = [0, 1, 4, 5, 2, 3, 6, 7];

/// Applies `map` to `values` in place, four at a time. The last group is padded with zeros.
#[inline]
pub(crate) fn map_in_place(values: &mut [i64], mut map: impl FnMut(Lanes) -> Lanes) {
    let (groups, rest) = values.as_chunks_mut::<4>();
    for group in groups {
        *group = map(Lanes::new(*group)).to_array();
    }
    if !rest.is_empty() {
        let mut group = [0; 4];
        group[..rest.len()].copy_from_slice(rest);
        rest.copy_from_slice(&map(Lanes::new(group)).to_array()[..rest.len()]);
    }
}

/// Applies `map` to a single value.
#[inline]
pub(crate) fn map_one(value: i64, map: impl FnOnce(Lanes) -> Lanes) -> i64 {
    map(Lanes::all(value)).to_array()[0]
}

impl Lanes {
    #[inline(always)]
    pub(crate) fn to_array(self) -> [i64; 4] {
        let mut slots = [MaybeUninit::new(0); 4];
        self.write(&mut slots);
        // SAFETY: all four slots are initialized.
        slots.map(|slot| unsafe { slot.assume_init() })
    }
}

#[cfg(all(target_arch = "x86_64", target_feature = "avx2", target_feature = "fma"))]
mod avx2 {
    use std::arch::x86_64::*;
    use std::mem::MaybeUninit;

    #[derive(Clone, Copy)]
    pub(crate) struct Lanes(__m256i);

    /// Wraps intrinsics that operate only on registers and do not access memory.
    macro_rules! registers {
        ($expression:expr) => {
            // SAFETY: AVX2 and FMA are enabled for the whole build, which this module's cfg checks.
            unsafe { $expression }
        };
    }

    impl Lanes {
        #[inline(always)]
        pub(crate) fn new([a, b, c, d]: [i64; 4]) -> Self {
            Self(registers!(_mm256_setr_epi64x(a, b, c, d)))
        }

        #[inline(always)]
        pub(crate) fn all(value: i64) -> Self {
            Self(registers!(_mm256_set1_epi64x(value)))
        }

        #[inline(always)]
        pub(crate) fn write(self, slots: &mut [MaybeUninit<i64>; 4]) {
            // SAFETY: AVX2 is enabled, `slots` is 32 writable bytes, and the store needs no alignment.
            unsafe { _mm256_storeu_si256(slots.as_mut_ptr().cast(), self.0) }
        }

        /// Loads eight bytes from each offset in `at`.
        ///
        /// `at[1] - at[0]` and `at[3] - at[2]` must be at most 8, and 16 bytes must be readable at `at[0]`
        /// and at `at[2]`.
        #[inline(always)]
        pub(crate) fn words(bytes: &[u8], at: [usize; 4]) -> Self {
            let (low, high) = (&bytes[at[0]..at[0] + 16], &bytes[at[2]..at[2] + 16]);
            // SAFETY: AVX2 is enabled, both slices are 16 bytes long, and the loads need no alignment.
            let pairs = unsafe {
                _mm256_set_m128i(_mm_loadu_si128(high.as_ptr().cast()), _mm_loadu_si128(low.as_ptr().cast()))
            };
            // Shuffle mask that selects eight consecutive bytes, beginning at `start`.
            let mask = |start: usize| 0x0706_0504_0302_0100 + 0x0101_0101_0101_0101 * start as i64;
            let masks = Self::new([mask(0), mask(at[1] - at[0]), mask(0), mask(at[3] - at[2])]);
            Self(registers!(_mm256_shuffle_epi8(pairs, masks.0)))
        }

        /// Loads eight bytes from each offset in `at`. Offsets are in units of four bytes and must be at
        /// most 6.
        #[inline(always)]
        pub(crate) fn from_halves(bytes: &[u8; 32], at: [usize; 4]) -> Self {
            // SAFETY: AVX2 is enabled, `bytes` is 32 bytes long, and the load needs no alignment.
            let halves = unsafe { _mm256_loadu_si256(bytes.as_ptr().cast()) };
            let indices = Self::new(at.map(|at| ((at + 1) << 32 | at) as i64));
            Self(registers!(_mm256_permutevar8x32_epi32(halves, indices.0)))
        }

        #[inline(always)]
        pub(crate) fn shift_right(self, bits: Self) -> Self {
            Self(registers!(_mm256_srlv_epi64(self.0, bits.0)))
        }

        #[inline(always)]
        pub(crate) fn and(self, other: Self) -> Self {
            Self(registers!(_mm256_and_si256(self.0, other.0)))
        }

        /// Adds lane by lane, wrapping on overflow.
        #[inline(always)]
        pub(crate) fn add(self, other: Self) -> Self {
            Self(registers!(_mm256_add_epi64(self.0, other.0)))
        }

        /// Returns the prefix sums `[a, a + b, a + b + c, a + b + c + d]`.
        #[inline(always)]
        pub(crate) fn running_sums(self) -> Self {
            registers!({
                let pairs = _mm256_add_epi64(self.0, _mm256_slli_si256::<8>(self.0));
                let second = _mm256_permute4x64_epi64::<0x55>(pairs);
                Self(_mm256_add_epi64(pairs, _mm256_blend_epi32::<0xf0>(_mm256_setzero_si256(), second)))
            })
        }

        /// Broadcasts the last lane to all lanes.
        #[inline(always)]
        pub(crate) fn last(self) -> Self {
            Self(registers!(_mm256_permute4x64_epi64::<0xff>(self.0)))
        }

        /// ORs a `table` entry into the upper 32 bits of each of eight values. The entry for value
        /// `SHIFT_ORDER[i]` is `table[(ids >> shifts[i]) & 7]`.
        #[inline(always)]
        pub(crate) fn with_upper(
            [first, second]: [Self; 2],
            ids: u32,
            shifts: &[u32; 8],
            table: &[u32; 8],
        ) -> [Self; 2] {
            // SAFETY: AVX2 is enabled, both arrays are 32 bytes long, and the loads need no alignment.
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

        /// Subtracts `other` from each lane, interpreted as an `f64`.
        #[inline(always)]
        pub(crate) fn subtract_float(self, other: f64) -> Self {
            registers!(Self::from_floats(_mm256_sub_pd(self.floats(), _mm256_set1_pd(other))))
        }

        #[inline(always)]
        pub(crate) fn multiply_float(self, other: f64) -> Self {
            registers!(Self::from_floats(_mm256_mul_pd(self.floats(), _mm256_set1_pd(other))))
        }

        /// Computes the fused multiply-add `self * factor + sum` on lanes interpreted as `f64`.
        #[inline(always)]
        pub(crate) fn multiply_add_float(self, factor: f64, sum: Self) -> Self {
            registers!(Self::from_floats(_mm256_fmadd_pd(
                self.floats(),
                _mm256_set1_pd(factor),
                sum.floats()
            )))
        }

        #[inline(always)]
        fn floats(self) -> __m256d {
            registers!(_mm256_castsi256_pd(self.0))
        }

        #[inline(always)]
        fn from_floats(floats: __m256d) -> Self {
            Self(registers!(_mm256_castpd_si256(floats)))
        }
    }
}

/// Portable scalar implementation.
#[cfg(any(test, not(all(target_arch = "x86_64", target_feature = "avx2", target_feature = "fma"))))]
mod plain {
    use std::array::from_fn;
    use std::mem::MaybeUninit;

    use super::SHIFT_ORDER;

    #[derive(Clone, Copy)]
    pub(crate) struct Lanes([i64; 4]);

    impl Lanes {
        pub(crate) fn new(values: [i64; 4]) -> Self {
            Self(values)
        }

        pub(crate) fn all(value: i64) -> Self {
            Self([value; 4])
        }

        pub(crate) fn write(self, slots: &mut [MaybeUninit<i64>; 4]) {
            *slots = self.0.map(MaybeUninit::new);
        }

        pub(crate) fn words(bytes: &[u8], at: [usize; 4]) -> Self {
            Self(at.map(|at| i64::from_le_bytes(from_fn(|byte| bytes[at + byte]))))
        }

        pub(crate) fn from_halves(bytes: &[u8; 32], at: [usize; 4]) -> Self {
            Self::words(bytes, at.map(|at| at * 4))
        }

        pub(crate) fn shift_right(self, bits: Self) -> Self {
            Self(from_fn(|at| (self.0[at] as u64 >> bits.0[at]) as i64))
        }

        pub(crate) fn and(self, other: Self) -> Self {
            Self(from_fn(|at| self.0[at] & other.0[at]))
        }

        pub(crate) fn add(self, other: Self) -> Self {
            Self(from_fn(|at| self.0[at].wrapping_add(other.0[at])))
        }

        pub(crate) fn running_sums(self) -> Self {
            Self(from_fn(|at| self.0[..=at].iter().fold(0i64, |sum, value| sum.wrapping_add(*value))))
        }

        pub(crate) fn last(self) -> Self {
            Self([self.0[3]; 4])
        }

        pub(crate) fn with_upper(
            numbers: [Self; 2],
            ids: u32,
            shifts: &[u32; 8],
            table: &[u32; 8],
        ) -> [Self; 2] {
            let mut numbers = numbers.map(|lanes| lanes.0);
            for (at, shift) in SHIFT_ORDER.iter().zip(shifts) {
                numbers[at / 4][at % 4] |= i64::from(table[(ids >> shift) as usize % 8]) << 32;
            }
            numbers.map(Self)
        }

        pub(crate) fn subtract_float(self, other: f64) -> Self {
            self.map_floats(|value| value - other)
        }

        pub(crate) fn multiply_float(self, other: f64) -> Self {
            self.map_floats(|value| value * other)
        }

        pub(crate) fn multiply_add_float(self, factor: f64, sum: Self) -> Self {
            let float = |lanes: Self, at: usize| f64::from_bits(lanes.0[at] as u64);
            Self(from_fn(|at| float(self, at).mul_add(factor, float(sum, at)).to_bits() as i64))
        }

        fn map_floats(self, map: impl Fn(f64) -> f64) -> Self {
            Self(self.0.map(|bits| map(f64::from_bits(bits as u64)).to_bits() as i64))
        }
    }
}

#[cfg(all(test, target_arch = "x86_64", target_feature = "avx2", target_feature = "fma"))]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn to_array(lanes: plain::Lanes) -> [i64; 4] {
        let mut slots = [MaybeUninit::new(0); 4];
        lanes.write(&mut slots);
        // SAFETY: all four slots are initialized.
        slots.map(|slot| unsafe { slot.assume_init() })
    }

    /// Asserts that an expression gives the same result with the SIMD and scalar implementations.
    macro_rules! same {
        ($lanes:ident => $steps:expr) => {{
            let register = {
                use super::Lanes as $lanes;
                $steps.to_array()
            };
            let words = {
                use super::plain::Lanes as $lanes;
                to_array($steps)
            };
            prop_assert_eq!(register, words, "{}", stringify!($steps));
        }};
    }

    proptest! {
        #[test]
        fn simd_matches_scalar_implementation(
            a: [i64; 4], b: [i64; 4], bits: [u8; 4], table: [u32; 8], bytes: [u8; 48], ids: u32,
            first in 0usize..17, step in 0usize..9, third in 0usize..33, last in 0usize..9,
            floats: [i32; 4], factor: i32,
        ) {
            let shifts = bits.map(|bits| i64::from(bits % 64));
            let id_shifts = std::array::from_fn(|at| bytes[at] as u32 % 32);
            let halves = std::array::from_fn(|at| bytes[at]);
            let floats = floats.map(|value| f64::from(value).to_bits() as i64);
            let factor = f64::from(factor) / 7.0;
            same!(L => L::new(a).add(L::all(b[0])));
            same!(L => L::new(a).and(L::new(b)));
            same!(L => L::new(a).shift_right(L::new(shifts)));
            same!(L => L::new(a).running_sums());
            same!(L => L::new(a).last());
            same!(L => L::from_halves(&halves, [first % 7, step % 7, third % 7, last % 7]));
            for at in 0..2 {
                same!(L => L::with_upper([L::new(a), L::new(b)], ids, &id_shifts, &table)[at]);
            }
            same!(L => L::words(&bytes, [first, first + step, third, third + last]));
            same!(L => L::new(floats).subtract_float(factor).multiply_float(factor));
            same!(L => L::new(floats).multiply_add_float(factor, L::new(floats)));
        }

        #[test]
        fn map_in_place_maps_each_value_once(
            mut values in prop::collection::vec(any::<i64>(), 0..20),
        ) {
            let expected: Vec<i64> = values.iter().map(|value| value.wrapping_add(3)).collect();
            map_in_place(&mut values, |lanes| lanes.add(Lanes::all(3)));
            prop_assert_eq!(values, expected);
        }
    }
}
