//! SIMD operations on four 64-bit values.
//!
//! Decoders pass values from one step to the next in registers, because an extra pass over memory, even in
//! the L1 cache, costs as much as the arithmetic.

#[cfg(target_arch = "x86_64")]
mod avx2;
#[cfg(not(target_arch = "x86_64"))]
mod baseline;
#[cfg(target_arch = "x86_64")]
mod sse2;

use std::mem::MaybeUninit;

use tidemark_model::cpu::InstructionSet;

/// The order of the `shifts` argument of [`Lanes::with_upper`]: `shifts[i]` applies to value
/// `SHIFT_ORDER[i]`. It matches the order of the AVX2 unpack instructions.
pub(crate) const SHIFT_ORDER: [usize; 8] = [0, 1, 4, 5, 2, 3, 6, 7];

/// Creates the [`Lanes`] of an instruction set.
pub(crate) trait Simd: InstructionSet {
    type Lanes: Lanes;

    /// Whether loading a word into all lanes is as cheap as a plain load.
    const BROADCASTS_FROM_MEMORY: bool = true;

    fn lanes(self, values: [i64; 4]) -> Self::Lanes;

    #[inline(always)]
    fn all(self, value: i64) -> Self::Lanes {
        self.lanes([value; 4])
    }

    /// Loads eight bytes from each offset in `at`.
    ///
    /// `at[1] - at[0]` and `at[3] - at[2]` must be at most 8, and 16 bytes must be readable at `at[0]`
    /// and at `at[2]`.
    #[inline(always)]
    fn words(self, bytes: &[u8], at: [usize; 4]) -> Self::Lanes {
        self.lanes(each(|lane| {
            let word = bytes[at[lane]..at[lane] + 8].try_into();
            i64::from_le_bytes(word.expect("BUG: slice is not 8 bytes long"))
        }))
    }

    /// Loads eight bytes from each offset in `at`. Offsets are in units of four bytes and must be at
    /// most 6.
    #[inline(always)]
    fn halves(self, bytes: &[u8; 32], at: [usize; 4]) -> Self::Lanes {
        self.words(bytes, each(|lane| at[lane] * 4))
    }
}

/// Four 64-bit values. Code that uses them must be inlined into [`InstructionSet::run`], or every operation
/// becomes a function call.
pub(crate) trait Lanes: Copy {
    fn write(self, slots: &mut [MaybeUninit<i64>; 4]);

    fn shift_right(self, bits: Self) -> Self;

    fn and(self, other: Self) -> Self;

    /// Adds lane by lane, wrapping on overflow.
    fn add(self, other: Self) -> Self;

    /// Returns the prefix sums `[a, a + b, a + b + c, a + b + c + d]`.
    fn running_sums(self) -> Self;

    /// Broadcasts the last lane to all lanes.
    fn last(self) -> Self;

    /// ORs a `table` entry into the upper 32 bits of each of eight values. The entry for value
    /// `SHIFT_ORDER[i]` is `table[(ids >> shifts[i]) & 7]`.
    fn with_upper(values: [Self; 2], ids: u32, shifts: &[u32; 8], table: &[u32; 8]) -> [Self; 2];

    /// Subtracts `other` from each lane, interpreted as an `f64`.
    fn subtract_float(self, other: f64) -> Self;

    /// Divides lanes that hold integers below 2^52, as `f64`, by a power of ten. Rounds correctly.
    fn divide_by_power(self, power: f64) -> Self;

    #[inline(always)]
    fn to_array(self) -> [i64; 4] {
        let mut slots = [MaybeUninit::new(0); 4];
        self.write(&mut slots);
        // SAFETY: all four slots are initialized.
        each(|at| unsafe { slots[at].assume_init() })
    }
}

/// Like [`std::array::from_fn`], but always inlined and unrolled.
#[inline(always)]
pub(crate) fn each<T>(value: impl Fn(usize) -> T) -> [T; 4] {
    [value(0), value(1), value(2), value(3)]
}

/// A step of a decoder, applied to consecutive groups of four values. A pair applies two steps in order.
pub(crate) trait Transform<L> {
    fn apply(&mut self, values: L) -> L;
}

/// Leaves the values unchanged.
pub(crate) struct Identity;

impl<L> Transform<L> for Identity {
    #[inline(always)]
    fn apply(&mut self, values: L) -> L {
        values
    }
}

impl<L, A: Transform<L>, B: Transform<L>> Transform<L> for (A, B) {
    #[inline(always)]
    fn apply(&mut self, values: L) -> L {
        self.1.apply(self.0.apply(values))
    }
}

/// Applies `map` to `values` in place. The last group is padded with zeros.
#[inline(always)]
pub(crate) fn map_in_place<S: Simd>(cpu: S, values: &mut [i64], mut map: impl Transform<S::Lanes>) {
    let (groups, rest) = values.as_chunks_mut::<4>();
    for group in groups {
        *group = map.apply(cpu.lanes(*group)).to_array();
    }
    if !rest.is_empty() {
        let mut group = [0; 4];
        group[..rest.len()].copy_from_slice(rest);
        rest.copy_from_slice(&map.apply(cpu.lanes(group)).to_array()[..rest.len()]);
    }
}

/// Applies `map` to a single value.
#[inline(always)]
pub(crate) fn map_one<S: Simd>(cpu: S, value: i64, map: &mut impl Transform<S::Lanes>) -> i64 {
    map.apply(cpu.all(value)).to_array()[0]
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tidemark_model::cpu::Baseline;
    use tidemark_model::dispatch;

    use super::*;

    /// Asserts that an expression gives the same result with the best and the baseline instruction set.
    macro_rules! same {
        (|$cpu:ident| $steps:expr) => {{
            let baseline = dispatch!(Baseline, |$cpu| $steps.to_array());
            prop_assert_eq!(dispatch!(|$cpu| $steps.to_array()), baseline, "{}", stringify!($steps));
        }};
    }

    proptest! {
        #[test]
        fn instruction_sets_agree(
            a: [i64; 4], b: [i64; 4], bits: [u8; 4], table: [u32; 8], bytes: [u8; 48], ids: u32,
            first in 0usize..17, step in 0usize..9, third in 0usize..33, last in 0usize..9,
            floats: [i32; 4], factor: i32,
        ) {
            let shifts = bits.map(|bits| i64::from(bits % 64));
            let id_shifts = std::array::from_fn(|at| bytes[at] as u32 % 32);
            let halves = std::array::from_fn(|at| bytes[at]);
            let floats = floats.map(|value| f64::from(value).to_bits() as i64);
            let factor = f64::from(factor) / 7.0;
            same!(|cpu| cpu.lanes(a).add(cpu.all(b[0])));
            same!(|cpu| cpu.lanes(a).and(cpu.lanes(b)));
            same!(|cpu| cpu.lanes(a).shift_right(cpu.lanes(shifts)));
            same!(|cpu| cpu.lanes(a).running_sums());
            same!(|cpu| cpu.lanes(a).last());
            same!(|cpu| cpu.halves(&halves, [first % 7, step % 7, third % 7, last % 7]));
            for at in 0..2 {
                same!(|cpu| Lanes::with_upper([cpu.lanes(a), cpu.lanes(b)], ids, &id_shifts, &table)[at]);
            }
            same!(|cpu| cpu.words(&bytes, [first, first + step, third, third + last]));
            same!(|cpu| cpu.lanes(floats).subtract_float(factor));
            same!(|cpu| cpu.lanes(floats).divide_by_power(1e3));
        }
    }
}
