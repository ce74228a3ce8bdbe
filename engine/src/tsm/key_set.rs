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
const CACHED_FINGERPRINTS_MAX: usize = 16;

/// A fingerprint of one measurement's series, which are contiguous in the file.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SeriesFingerprint {
    digest: [u64; 2],
    /// Index of the first series in the file, in key order.
    pub first_position: u32,
    count: u32,
}

impl SeriesFingerprint {
    /// Returns whether both fingerprints describe the same series in the same order.
    pub(crate) fn equals(&self, other: &Self) -> bool {
        self.count == other.count && self.digest == other.digest
    }
}

/// Builds a [`SeriesFingerprint`] from all series of a measurement, in order.
pub(crate) struct FingerprintBuilder {
    hashers: [DefaultHasher; 2],
    first: u32,
    count: u32,
    has_gap: bool,
}

impl Default for FingerprintBuilder {
    fn default() -> Self {
        Self { hashers: SEEDS.each_ref().map(BuildHasher::build_hasher), first: 0, count: 0, has_gap: false }
    }
}

impl FingerprintBuilder {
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
    pub(crate) fn finish(self) -> Option<SeriesFingerprint> {
        let Self { hashers, first, count, has_gap } = self;
        (count > 0 && !has_gap).then(|| SeriesFingerprint {
            digest: hashers.map(|hasher| hasher.finish()),
            first_position: first,
            count,
        })
    }
}

/// The cached fingerprints of a file, by measurement.
#[derive(Default)]
pub(super) struct FingerprintCache(RefCell<Vec<(Vec<u8>, SeriesFingerprint)>>);

impl FingerprintCache {
    pub(crate) fn get(&self, measurement: &[u8]) -> Option<SeriesFingerprint> {
        self.0.borrow().iter().find(|(name, _)| name == measurement).map(|(_, fingerprint)| *fingerprint)
    }

    pub(crate) fn has_room(&self) -> bool {
        self.0.borrow().len() < CACHED_FINGERPRINTS_MAX
    }

    /// Returns the bytes that this allocated.
    pub(crate) fn insert(&self, measurement: &[u8], fingerprint: SeriesFingerprint) -> usize {
        let mut fingerprints = self.0.borrow_mut();
        if fingerprints.len() < CACHED_FINGERPRINTS_MAX
            && !fingerprints.iter().any(|(name, _)| name == measurement)
        {
            fingerprints.reserve_exact(1);
            fingerprints.push((measurement.to_vec(), fingerprint));
            return size_of::<(Vec<u8>, SeriesFingerprint)>() + measurement.len();
        }
        0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fingerprint(first: u32, keys: &[&str]) -> SeriesFingerprint {
        let mut builder = FingerprintBuilder::default();
        (first..).zip(keys).for_each(|(position, key)| builder.add(position, key.as_bytes()));
        builder.finish().expect("series positions are not contiguous")
    }

    #[test]
    fn equality_depends_on_keys_not_positions() {
        assert!(fingerprint(0, &["m,a=1", "m,a=2"]).equals(&fingerprint(7, &["m,a=1", "m,a=2"])));
        assert!(!fingerprint(0, &["m,a=1", "m,a=2"]).equals(&fingerprint(0, &["m,a=1", "m,a=3"])));
        assert!(!fingerprint(0, &["m,a=1", "m,a=2"]).equals(&fingerprint(0, &["m,a=1"])));
        assert!(
            !fingerprint(0, &["m,a=12", "m,a=3"]).equals(&fingerprint(0, &["m,a=1", "2m,a=3"])),
            "key boundaries must affect the fingerprint"
        );
    }

    #[test]
    fn non_contiguous_series_have_no_fingerprint() {
        let mut builder = FingerprintBuilder::default();
        builder.add(0, b"m");
        builder.add(2, b"m,a=1");
        assert!(builder.finish().is_none());
        assert!(FingerprintBuilder::default().finish().is_none());
    }
}
