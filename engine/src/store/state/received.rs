//! Remembers which recent writes a replica has stored, so that it can recognize a second delivery.
//!
//! A write's *version* is its hybrid logical clock (HLC) timestamp and its *origin*: the node and core that
//! coordinated it. Every write below the replication watermark has been received, so only newer ones are
//! listed. A write that is missing from the list counts as new.

use std::collections::BTreeMap;

use crate::model::batch::{HEADER_BYTES, peek_header};
use crate::model::{Batch, ShardId, Version, series_key};

/// Limit on the entries per core, which then take about 5 MB. The watermark normally lags by a second or two,
/// but it stops while a node is unreachable.
pub const ENTRIES_MAX: usize = 1 << 16;

/// The rows of one version that reached a shard together.
#[derive(Debug, Clone, Copy)]
pub struct ReceivedRows {
    pub shard: ShardId,
    pub version: Version,
    /// The hash of the batch's contents, or `None` if a repair supplied the rows. A batch that is too large
    /// is sent in parts with the same version, and the hash distinguishes them.
    pub hash: Option<u64>,
    pub rows: u64,
}

impl ReceivedRows {
    /// Describes an encoded batch. Returns `None` if its header is malformed.
    pub fn of_batch(shard: ShardId, batch: &[u8]) -> Option<Self> {
        let (version, (_, rows)) = (Batch::peek_version(batch)?, peek_header(batch)?);
        Some(Self { shard, version, hash: Some(series_key::hash(batch.get(HEADER_BYTES..)?)), rows })
    }
}

/// The HLC timestamp, shard and hash of some [`ReceivedRows`].
type Key = (u64, ShardId, Option<u64>);

#[derive(Default)]
pub struct ReceivedWrites {
    /// The row count of each delivery, grouped by origin.
    by_origin: BTreeMap<u64, BTreeMap<Key, u64>>,
    entries: usize,
}

impl ReceivedWrites {
    /// Records a delivery. If the list is full, the origin with the most entries loses its oldest. This keeps
    /// the last writes of a stopped node, which it sends again when it restarts.
    pub fn insert(&mut self, ReceivedRows { shard, version: (hlc, origin), hash, rows }: ReceivedRows) {
        let recorded = self.by_origin.entry(origin).or_default().entry((hlc, shard, hash));
        let recorded_rows = recorded.or_insert_with(|| {
            self.entries += 1;
            0
        });
        *recorded_rows = rows.max(*recorded_rows);
        if self.entries > ENTRIES_MAX
            && let Some((&origin, largest)) = self.by_origin.iter_mut().max_by_key(|(_, list)| list.len())
        {
            largest.pop_first();
            self.entries -= 1;
            if largest.is_empty() {
                self.by_origin.remove(&origin);
            }
        }
    }

    /// Forgets the writes below `watermark`.
    pub fn remove_before(&mut self, watermark: u64) {
        self.by_origin.retain(|_, list| {
            *list = list.split_off(&(watermark, ShardId(0), None));
            !list.is_empty()
        });
        self.entries = self.by_origin.values().map(BTreeMap::len).sum();
    }

    /// Returns whether the same batch was stored before, or a repair supplied as many rows of its version.
    pub fn contains(&self, batch: ReceivedRows) -> bool {
        self.deliveries(batch.shard, batch.version)
            .any(|(hash, rows)| hash == batch.hash || hash.is_none() && rows >= batch.rows)
    }

    /// Returns the row count of the largest delivery of `version` to `shard`, or 0 if there was none.
    pub fn rows(&self, shard: ShardId, version: Version) -> u64 {
        self.deliveries(shard, version).map(|(_, rows)| rows).max().unwrap_or(0)
    }

    /// Returns the hash and row count of each delivery of a version to `shard`.
    fn deliveries(&self, shard: ShardId, (hlc, origin): Version) -> impl Iterator<Item = (Option<u64>, u64)> {
        let keys = (hlc, shard, None)..=(hlc, shard, Some(u64::MAX));
        let entries = self.by_origin.get(&origin).map(|list| list.range(keys));
        entries.into_iter().flatten().map(|((_, _, hash), rows)| (*hash, *rows))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_list_keeps_the_last_writes_of_a_stopped_node() {
        let delivery = |version| ReceivedRows { shard: ShardId(1), version, hash: Some(7), rows: 1 };
        let mut received = ReceivedWrites::default();
        received.insert(delivery((1, 2)));
        (2..ENTRIES_MAX as u64 + 10).for_each(|hlc| received.insert(delivery((hlc, 1))));
        assert_eq!(received.entries, ENTRIES_MAX);
        assert!(received.contains(delivery((1, 2))) && !received.contains(delivery((2, 1))));
        received.remove_before(u64::MAX);
        assert_eq!((received.entries, received.by_origin.len()), (0, 0));
    }
}
