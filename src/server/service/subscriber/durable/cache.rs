//! Consecutive records of a queue in memory. Reading any record from disk loads its whole segment.

use std::collections::VecDeque;

use super::record::QueueRecord;

#[derive(Default)]
pub(super) struct Cache {
    records: VecDeque<QueueRecord>,
    bytes: u64,
}

impl Cache {
    pub(super) fn first(&self) -> Option<&QueueRecord> {
        self.records.front()
    }

    /// Returns whether the record `sequence` may be pushed.
    pub(super) fn is_next(&self, sequence: u64) -> bool {
        self.records.back().is_none_or(|last| last.start.sequence + 1 == sequence)
    }

    pub(super) fn get(&self, sequence: u64) -> Option<&QueueRecord> {
        self.records.get(sequence.checked_sub(self.first()?.start.sequence)? as usize)
    }

    pub(super) fn push(&mut self, record: QueueRecord) {
        debug_assert!(self.is_next(record.start.sequence), "BUG: a gap in a subscription's cache");
        self.bytes += record.memory_bytes();
        self.records.push_back(record);
    }

    /// Removes the records before `sequence`, and then the oldest ones down to `bytes_max`.
    pub(super) fn trim(&mut self, sequence: u64, bytes_max: u64) {
        while let Some(record) =
            self.records.pop_front_if(|first| first.start.sequence < sequence || self.bytes > bytes_max)
        {
            self.bytes -= record.memory_bytes();
        }
    }
}
