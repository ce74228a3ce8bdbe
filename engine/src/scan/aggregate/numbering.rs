//! Numbers tag sets in the order in which their first series appear.

use std::hash::BuildHasher;

use hashbrown::{DefaultHashBuilder, HashTable};

use crate::data::StringColumn;
use crate::scan::budget::Budget;
use crate::scan::tag_set_key::{KeyEncoder, KeyRef};

/// Growing a map beyond this many tag sets would stall the core.
const TAG_SETS_MAX: usize = 200_000;
/// The memory of a tag set besides its key and its windows.
const TAG_SET_BYTES: usize = 128;
/// The table may take this much, and for each series about twice what listing the series would take.
const BASE_BYTES: u64 = 1 << 20;
const BYTES_PER_SERIES: u64 = 1 << 10;

pub(super) struct TagSetNumbers {
    encoder: KeyEncoder,
    /// By number.
    pub keys: StringColumn,
    pub refs: Vec<KeyRef<u32>>,
    /// The hash and the number of each key.
    numbers: HashTable<(u64, u32)>,
    hasher: DefaultHashBuilder,
    series_count: u64,
    bytes_max: u64,
}

impl TagSetNumbers {
    pub(super) fn new(dimensions: &[Vec<u8>], budget: &Budget) -> Self {
        let (keys, refs, numbers, hasher) = Default::default();
        Self {
            encoder: KeyEncoder::new(dimensions),
            keys,
            refs,
            numbers,
            hasher,
            series_count: 0,
            bytes_max: budget.free() / 2,
        }
    }

    pub(super) fn number_of(&mut self, series_key: &[u8]) -> usize {
        self.series_count += 1;
        let key = self.encoder.encode(series_key);
        let (hash, new) = (self.hasher.hash_one(key), self.keys.len() as u32);
        let entry = self.numbers.entry(hash, |(_, at)| self.keys.get(*at as usize) == key, |(hash, _)| *hash);
        let number = entry.or_insert((hash, new)).get().1;
        if number == new {
            self.keys.push(key);
            self.refs.push(KeyRef::new(key, new));
        }
        number as usize
    }

    /// Reserves memory for the tag sets and their table. Returns false if they have become too large.
    #[inline]
    pub(super) fn reserve(&self, budget: &Budget, reserved: &mut u64, table_bytes: usize) -> bool {
        let bytes = (table_bytes + self.keys.bytes.len() + TAG_SET_BYTES * self.keys.len()) as u64;
        bytes == *reserved
            || (self.keys.len() <= TAG_SETS_MAX
                && bytes <= self.bytes_max.min(BASE_BYTES + BYTES_PER_SERIES * self.series_count)
                && budget.resize(reserved, bytes).is_ok())
    }
}
