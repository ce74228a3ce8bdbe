//! Keeps values that were computed from immutable files in the block cache.
//!
//! A value is stored under a digest of all its inputs, so it is never invalidated: once an input changes,
//! nothing asks for the value again. It is evicted like a page, or when the file that owns it is dropped.

use std::cell::Cell;
use std::ops::Deref;
use std::rc::Rc;

use xxhash_rust::xxh3::xxh3_128;

use super::block_cache::{BlockCache, CacheEntry};

/// A value is copied without yielding, which takes under a millisecond at this size.
const VALUE_BYTES_MAX: usize = 2 << 20;

/// This many of the largest values fit in the part of the cache that entries may always use.
const VALUES_MIN: usize = 4;

/// A 128-bit hash of a sequence of inputs.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct InputDigest([u8; 16]);

impl InputDigest {
    pub(crate) fn of(input: &[u8]) -> Self {
        Self(xxh3_128(input).to_le_bytes())
    }

    pub(crate) fn followed_by(self, next: Self) -> Self {
        Self::of([self.0, next.0].as_flattened())
    }

    fn cache_key(self) -> u64 {
        u128::from_le_bytes(self.0) as u64
    }
}

/// The bytes of a value. They are stored after its digest.
#[derive(Clone)]
pub(crate) struct DerivedValue(Rc<[u8]>);

impl DerivedValue {
    pub(crate) fn new(digest: InputDigest, mut bytes: Vec<u8>) -> Self {
        bytes.reserve_exact(digest.0.len());
        bytes.splice(..0, digest.0);
        Self(bytes.into())
    }
}

impl Deref for DerivedValue {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        &self.0[size_of::<InputDigest>()..]
    }
}

/// The values that one file owns.
pub(crate) struct DerivedValues {
    cache: Rc<BlockCache>,
    /// The cache file ID, once a value has been stored.
    id: Cell<Option<u64>>,
}

impl DerivedValues {
    pub(crate) fn new(cache: &Rc<BlockCache>) -> Self {
        Self { cache: cache.clone(), id: Cell::new(None) }
    }

    /// Returns the size of the largest value that may be stored.
    pub(crate) fn bytes_max(&self) -> usize {
        VALUE_BYTES_MAX.min(self.cache.entry_bytes_min() / VALUES_MIN)
    }

    pub(crate) fn get(&self, digest: InputDigest) -> Option<DerivedValue> {
        // Probing for an absent value reads nothing from disk, so it must not count as a cache miss.
        let id = self.id.get().filter(|id| self.cache.contains(*id, digest.cache_key()))?;
        match self.cache.get(id, digest.cache_key())? {
            CacheEntry::Bytes(bytes) if bytes.starts_with(&digest.0) => Some(DerivedValue(bytes)),
            _ => None,
        }
    }

    pub(crate) fn put(&self, digest: InputDigest, bytes: Vec<u8>) -> DerivedValue {
        let id = self.id.get().unwrap_or_else(|| self.cache.allocate_file_id());
        self.id.set(Some(id));
        let value = DerivedValue::new(digest, bytes);
        self.cache.put(id, digest.cache_key(), CacheEntry::Bytes(value.0.clone()));
        value
    }
}

impl Drop for DerivedValues {
    fn drop(&mut self) {
        if let Some(id) = self.id.get() {
            self.cache.evict_file(id);
        }
    }
}
