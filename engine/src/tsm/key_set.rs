//! Fingerprints the series of a measurement in a file. The files of a shard usually have the same series, and
//! among files with equal fingerprints only one has to be scanned.
//!
//! Keys are hashed with two random per-process seeds, so a client cannot craft colliding series.

use std::cell::RefCell;
use std::collections::hash_map::{DefaultHasher, RandomState};
use std::hash::{BuildHasher, Hash, Hasher};
use std::sync::LazyLock;

static SEEDS: LazyLock<[RandomState; 2]> = LazyLock::new(Default::default);

/// Maximum number of fingerprints cached per file.
const CACHED_SETS_MAX: usize = 16;

/// A fingerprint of one measurement's series, which are contiguous in the file.
#[derive(Debug, Clone, Copy)]
pub(crate) struct KeySet {
    digest: [u64; 2],
    /// Position of the first series.
    pub first: u32,
    count: u32,
}

impl KeySet {
    /// Returns whether both fingerprints describe the same series in the same order.
    pub(crate) fn equals(&self, other: &Self) -> bool {
        self.count == other.count && self.digest == other.digest
    }
}

/// Builds a [`SeriesFingerprint`] from all series of a measurement, in order.
pub(crate) struct KeySetBuilder {
    hashers: [DefaultHasher; 2],
    first: u32,
    count: u32,
    has_gap: bool,
}

impl Default for KeySetBuilder {
    fn default() -> Self {
        Self { hashers: SEEDS.each_ref().map(BuildHasher::build_hasher), first: 0, count: 0, has_gap: false }
    }
}

impl KeySetBuilder {
    pub(crate) fn add(&mut self, position: u32, key: &[u8]) {
        if self.count == 0 {
            self.first = position;
        }
        self.has_gap |= position != self.first + self.count;
        self.count += 1;
        self.hashers.iter_mut().for_each(|hasher| key.hash(hasher));
    }

    /// Returns `None` if there are no series or they are not contiguous. For example, the key of measurement
    /// `m!` sorts between the keys `m` and `m,a=1`.
    pub(crate) fn finish(self) -> Option<KeySet> {
        let Self { hashers, first, count, has_gap } = self;
        (count > 0 && !has_gap).then(|| KeySet {
            digest: hashers.map(|hasher| hasher.finish()),
            first,
            count,
        })
    }
}

/// The cached fingerprints of a file, by measurement.
#[derive(Default)]
pub(super) struct KeySets(RefCell<Vec<(Vec<u8>, KeySet)>>);

impl KeySets {
    pub(crate) fn get(&self, measurement: &[u8]) -> Option<KeySet> {
        self.0.borrow().iter().find(|(name, _)| name == measurement).map(|(_, set)| *set)
    }

    pub(crate) fn insert(&self, measurement: &[u8], set: KeySet) {
        let mut sets = self.0.borrow_mut();
        if sets.len() < CACHED_SETS_MAX && !sets.iter().any(|(name, _)| name == measurement) {
            sets.push((measurement.to_vec(), set));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(first: u32, keys: &[&str]) -> KeySet {
        let mut builder = KeySetBuilder::default();
        (first..).zip(keys).for_each(|(position, key)| builder.add(position, key.as_bytes()));
        builder.finish().expect("series positions are not contiguous")
    }

    #[test]
    fn equality_depends_on_keys_not_positions() {
        assert!(set(0, &["m,a=1", "m,a=2"]).equals(&set(7, &["m,a=1", "m,a=2"])));
        assert!(!set(0, &["m,a=1", "m,a=2"]).equals(&set(0, &["m,a=1", "m,a=3"])));
        assert!(!set(0, &["m,a=1", "m,a=2"]).equals(&set(0, &["m,a=1"])));
        assert!(
            !set(0, &["m,a=12", "m,a=3"]).equals(&set(0, &["m,a=1", "2m,a=3"])),
            "key boundaries must affect the fingerprint"
        );
    }

    #[test]
    fn non_contiguous_series_have_no_key_set() {
        let mut builder = KeySetBuilder::default();
        builder.add(0, b"m");
        builder.add(2, b"m,a=1");
        assert!(builder.finish().is_none());
        assert!(KeySetBuilder::default().finish().is_none());
    }
}
