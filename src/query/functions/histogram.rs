//! The number of times that each value occurs in a window, which answers `count` by a computed tag without
//! reading rows. Like a [segment](super::counter), it travels between plans as a string.

use std::collections::BTreeMap;
use std::ops::Range;

use tidemark_engine::data::Column;
use tidemark_engine::scan::order_key;
use tidemark_model::Value;

/// Far more than an entry takes, but less than the series that it becomes. This keeps the string short.
const ENTRY_BYTES: u64 = 1_024;

/// The counts by [`order_key`].
#[derive(Debug, Clone, Default)]
pub(crate) struct Histogram(BTreeMap<u64, u64>);

impl Histogram {
    pub(crate) fn add(&mut self, key: u64, count: u64) {
        let total = self.0.entry(key).or_default();
        *total = total.saturating_add(count);
    }

    pub(crate) fn add_rows(&mut self, values: &Column, rows: Range<usize>) {
        let mut keys = Vec::new();
        order_key::extend(&mut keys, values, rows);
        keys.into_iter().for_each(|key| self.add(key, 1));
    }

    pub(crate) fn bytes(&self) -> u64 {
        ENTRY_BYTES * self.0.len() as u64
    }

    pub(crate) fn encode(self) -> Value {
        Value::String(self.0.into_iter().flat_map(<[u64; 2]>::from).flat_map(u64::to_ne_bytes).collect())
    }

    /// Returns each key with its count.
    pub(crate) fn decode(bytes: &[u8]) -> impl Iterator<Item = [u64; 2]> {
        bytes.as_chunks().0.as_chunks().0.iter().map(|pair: &[[u8; 8]; 2]| pair.map(u64::from_ne_bytes))
    }
}
