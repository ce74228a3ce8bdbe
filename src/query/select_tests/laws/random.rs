//! The source of all choices in a case.

use std::cell::Cell;

/// SplitMix64, whose sequences for consecutive seeds are unrelated. The methods take `&self`, so calls nest.
pub(super) struct Random(Cell<u64>);

impl Random {
    pub(super) fn new(seed: u64) -> Self {
        Self(Cell::new(seed))
    }

    pub(super) fn below(&self, bound: i64) -> i64 {
        let mut bits = self.0.get().wrapping_add(0x9e37_79b9_7f4a_7c15);
        self.0.set(bits);
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((bits ^ (bits >> 31)) % bound as u64) as i64
    }

    pub(super) fn percent(&self, percent: i64) -> bool {
        self.below(100) < percent
    }

    pub(super) fn choose<'a, T>(&self, choices: &'a [T]) -> &'a T {
        &choices[self.below(choices.len() as i64) as usize]
    }

    /// Returns one of the choices that `|` separates.
    pub(super) fn pick<'a>(&self, choices: &'a str) -> &'a str {
        self.choose(&Vec::from_iter(choices.split('|'))).trim()
    }
}
