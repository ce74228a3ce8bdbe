//! An open-addressing hash table from a series key's hash to the series' position (its index in the active
//! index's entry list). Uses linear probing and eight bytes per slot.
//!
//! The table supports prefetching. A caller can prefetch the slots for a group of lookups before reading any
//! of them, so that their cache misses overlap.

use crate::prefetch::prefetch;

/// Minimum number of slots.
const SLOTS_MIN: usize = 16;
/// The table grows when its load factor would exceed this fraction, given as (numerator, denominator).
const LOAD_FACTOR_MAX: (usize, usize) = (4, 5);
/// Once the table holds `1 / EXPECTED_DIVISOR` of the expected entries, it grows straight to the expected
/// size.
const EXPECTED_DIVISOR: usize = 16;

/// Marks a free slot. Zero is avoided because zeroed memory is initially backed by the kernel's shared zero
/// page, so each page would fault twice: on the first read and again on the first write.
const FREE: u64 = u64::MAX;

/// Returns the 32 bits of a hash that a slot stores. They determine where probing starts in a table of any
/// size, so the table can grow without the full hashes. The lowest bits of the hash are skipped because they
/// select the shard and are therefore similar for all entries.
#[inline]
fn fingerprint(hash: u64) -> u32 {
    (hash >> 20) as u32
}

/// Maps hashes to positions. The caller must compare keys, because two series can have the same hash.
#[derive(Debug, Default)]
pub(crate) struct Slots {
    /// Each slot is [`FREE`], or holds a [`fingerprint`] in its low half and a position in its high half. The
    /// length is a power of two.
    slots: Vec<u64>,
    /// Number of occupied slots.
    used: usize,
    /// The caller's estimate of the final number of entries, or 0 if unknown.
    expected_len: usize,
}

impl Slots {
    /// Creates an empty table that is expected to grow to `expected_len` entries.
    pub(crate) fn with_expected_len(expected_len: usize) -> Self {
        Self { expected_len, ..Self::default() }
    }

    /// Returns the memory usage in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        (self.slots.capacity() * size_of::<u64>()) as u64
    }

    /// Returns how many more entries are expected, or 0 until enough have arrived to make the estimate
    /// credible.
    pub(crate) fn expected_remaining(&self) -> usize {
        if self.used < self.expected_len / EXPECTED_DIVISOR {
            0
        } else {
            self.expected_len.saturating_sub(self.used)
        }
    }

    /// Returns the slot at which a probe starts.
    #[inline]
    fn probe_start(&self, fingerprint: u32) -> usize {
        fingerprint as usize & self.slots.len().wrapping_sub(1)
    }

    #[inline]
    pub(crate) fn prefetch(&self, hash: u64) {
        prefetch(&self.slots, self.probe_start(fingerprint(hash)));
    }

    /// Returns the first position with this hash's fingerprint that `is_match` accepts.
    #[inline]
    pub(crate) fn find(&self, hash: u64, mut is_match: impl FnMut(u32) -> bool) -> Option<u32> {
        if self.slots.is_empty() {
            return None;
        }
        let target_fingerprint = fingerprint(hash);
        let mut at = self.probe_start(target_fingerprint);
        loop {
            let slot = self.slots[at];
            if slot == FREE {
                return None;
            }
            if slot as u32 == target_fingerprint {
                let position = (slot >> 32) as u32;
                if is_match(position) {
                    return Some(position);
                }
            }
            at = (at + 1) & (self.slots.len() - 1);
        }
    }

    /// Inserts a position, which must be less than `u32::MAX` and not already in the table.
    pub(crate) fn insert(&mut self, hash: u64, position: u32) {
        if !has_capacity(self.slots.len(), self.used + 1) {
            let mut count = (2 * self.slots.len()).max(SLOTS_MIN);
            while !has_capacity(count, self.used + self.expected_remaining()) {
                count *= 2;
            }
            let old_slots = std::mem::replace(&mut self.slots, vec![FREE; count]);
            old_slots.into_iter().filter(|slot| *slot != FREE).for_each(|slot| self.put(slot));
        }
        self.put(u64::from(position) << 32 | u64::from(fingerprint(hash)));
        self.used += 1;
    }

    fn put(&mut self, slot: u64) {
        let mut at = self.probe_start(slot as u32);
        while self.slots[at] != FREE {
            at = (at + 1) & (self.slots.len() - 1);
        }
        self.slots[at] = slot;
    }
}

/// Returns whether `positions` entries fit in `slots` slots within the maximum load factor.
fn has_capacity(slots: usize, positions: usize) -> bool {
    positions * LOAD_FACTOR_MAX.1 <= slots * LOAD_FACTOR_MAX.0
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn table_grows_to_expected_size_after_a_fraction_arrives() {
        let (mut slots, mut table_sizes) = (Slots::with_expected_len(1_000), Vec::new());
        for position in 0..1_000 {
            slots.insert(u64::from(position) << 20, position);
            table_sizes.push(slots.slots.len());
        }
        table_sizes.dedup();
        assert_eq!(table_sizes, [16, 32, 64, 128, 2048]);
    }

    proptest! {
        /// Covers hashes that collide partly or completely.
        #[test]
        fn inserted_positions_are_found(hashes in prop::collection::vec(
            prop_oneof![any::<u64>(), (0u64..4).prop_map(|n| n << 60), (0u64..4).prop_map(|n| 7 | n << 20)],
            0..300,
        ), expected in 0usize..1_000) {
            let mut slots = Slots::with_expected_len(expected);
            for (position, &hash) in hashes.iter().enumerate() {
                slots.insert(hash, position as u32);
            }
            for (position, &hash) in hashes.iter().enumerate() {
                prop_assert_eq!(slots.find(hash, |at| at == position as u32), Some(position as u32));
            }
            prop_assert_eq!(slots.find(0x1234_5678_9abc, |at| hashes[at as usize] == 0x1234_5678_9abc), None);
        }
    }
}
