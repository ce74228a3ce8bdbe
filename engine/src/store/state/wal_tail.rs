//! Locates recent writes by HLC timestamp, so that they can be replicated again.
//!
//! HLC stands for hybrid logical clock.

use std::collections::{BTreeMap, VecDeque};

use crate::model::{Batch, ShardRef};

/// The last writes of an orphaned WAL (one whose core no longer exists) are retained in memory, because that
/// WAL is emptied at startup. Writes more than this much older than its newest write are discarded.
const ORPHAN_TAIL_NS: u64 = 15_000_000_000;

/// A shard and an encoded batch.
pub(in crate::store) type Write = (ShardRef, Vec<u8>);

/// Pairs of an HLC timestamp and the WAL's next sequence number at that time. Holds about one pair per
/// second, oldest first.
#[derive(Debug, Default)]
pub(in crate::store) struct HlcIndex(VecDeque<(u64, u64)>);

/// The last writes from the WALs of cores that no longer exist, keyed by HLC timestamp.
#[derive(Debug, Default)]
pub(in crate::store) struct OrphanWalWrites(pub BTreeMap<u64, Vec<Write>>);

impl OrphanWalWrites {
    pub(crate) fn insert(&mut self, shard: ShardRef, batch: &[u8]) {
        let Some((hlc, _)) = Batch::peek_version(batch) else { return };
        self.0.entry(hlc).or_default().push((shard, batch.to_vec()));
        let last = self.0.last_key_value().map_or(0, |(hlc, _)| *hlc);
        self.remove_before(last.saturating_sub(ORPHAN_TAIL_NS));
    }

    pub(crate) fn remove_before(&mut self, before: u64) {
        self.0 = self.0.split_off(&before);
    }
}

impl HlcIndex {
    /// Records that `next_sequence` is the next sequence number at time `hlc`. All writes older than
    /// `replicated_before` are fully replicated, so the pairs that locate only such writes are dropped.
    ///
    /// Returns the first sequence number that the WAL must retain, which is 0 until `replicated_before`
    /// reaches the first recorded timestamp.
    pub(crate) fn record(&mut self, hlc: u64, next_sequence: u64, replicated_before: u64) -> u64 {
        if self.0.is_empty() {
            self.0.push_back((0, 0));
        }
        match self.0.back_mut() {
            Some((last, sequence)) if *sequence == next_sequence => *last = hlc,
            _ => self.0.push_back((hlc, next_sequence)),
        }
        while self.0.get(1).is_some_and(|(hlc, _)| *hlc <= replicated_before) {
            self.0.pop_front();
        }
        self.first_after(replicated_before)
    }

    /// Returns a sequence number such that all earlier records were written before `hlc`.
    pub(crate) fn first_after(&self, hlc: u64) -> u64 {
        let recorded = self.0.iter().rev().find(|(recorded, _)| *recorded <= hlc);
        recorded.map_or(0, |(_, sequence)| *sequence)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{BatchBuilder, ShardGroupId, ShardId};

    #[test]
    fn records_are_retained_until_replicated() {
        let mut index = HlcIndex::default();
        assert_eq!(index.record(100, 5, 0), 0, "no write is known to be replicated yet");
        assert_eq!(index.record(200, 9, 90), 0);
        assert_eq!(index.record(300, 9, 150), 5, "records written between 100 and 200 may be needed");
        assert_eq!(index.record(400, 12, 299), 5, "a record's timestamp may precede its arrival");
        assert_eq!(index.record(500, 12, 300), 9);
        assert_eq!((index.first_after(300), index.first_after(600)), (9, 12));
        assert_eq!(index.record(600, 12, 600), 12, "an idle core retains nothing");
    }

    #[test]
    fn only_the_tail_of_an_orphaned_wal_is_retained() {
        let (mut orphan_writes, shard) =
            (OrphanWalWrites::default(), ShardRef { shard: ShardId(1), group: ShardGroupId(1) });
        for second in [3, 1, 20, 18, 30] {
            orphan_writes.insert(shard, BatchBuilder::new().finish(second * 1_000_000_000, 1).as_bytes());
        }
        let seconds = |orphan_writes: &OrphanWalWrites| {
            orphan_writes.0.keys().map(|hlc| hlc / 1_000_000_000).collect::<Vec<_>>()
        };
        assert_eq!(seconds(&orphan_writes), [18, 20, 30]);
        orphan_writes.remove_before(19_000_000_000);
        assert_eq!(seconds(&orphan_writes), [20, 30]);
    }
}
