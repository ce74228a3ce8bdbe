//! What a replica holds, in the form that owners compare. See docs/internals/replication.md.

use super::coverage::{Coverage, Span};
use super::{Imports, Version};
use crate::binary_struct;

/// A replica's coverage and the bounds that go with it. Bounds are hybrid logical clock (HLC) timestamps.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ReplicaState {
    pub coverage: Coverage,
    pub imports: Imports,
    /// Every owner has had all batches below it, and this replica accepts no others. It may drop the versions
    /// of those rows.
    pub watermark: u64,
    /// The watermark that the replica would have after a crash.
    pub saved_watermark: u64,
    /// Every owner has saved a watermark at least this high, so spans below it are dropped from `coverage`.
    pub base: u64,
    /// Whether the replica is fetching from another one, and may gain batches below its node's fence.
    pub is_repairing: bool,
    /// Whether one of its files is corrupt.
    pub is_corrupt: bool,
}

binary_struct!(ReplicaState {
    coverage,
    imports,
    watermark,
    saved_watermark,
    base,
    is_repairing,
    is_corrupt
});

impl ReplicaState {
    /// Returns the coverage and bounds in another replica's manifest, without its imports.
    pub(crate) fn from_saved(watermark: u64, saved: &SavedCoverage) -> Self {
        Self { coverage: saved.coverage.clone(), watermark, base: saved.base, ..Self::default() }
    }

    /// Returns a timestamp above all writes and deletes of this replica. A crash does not lower it.
    pub(crate) fn stored_until(&self) -> u64 {
        self.coverage.end().max(self.saved_watermark)
    }

    /// Returns the parts of `coverage` that this replica lacks and can still fetch.
    pub fn missing(&self, coverage: &Coverage) -> Coverage {
        let mut missing = coverage.without(&self.coverage);
        missing.remove_below(self.watermark);
        missing
    }

    /// Returns whether `coverage` has a batch that this replica lacks although its watermark has passed it.
    /// The two cannot be merged, because the versions that would order them may be gone.
    pub fn conflicts_with(&self, coverage: &Coverage) -> bool {
        coverage.without(&self.coverage).spans().iter().any(|span| self.is_conflict(span))
    }

    /// Returns whether this replica has everything in `coverage`.
    pub fn contains(&self, coverage: &Coverage) -> bool {
        let lacked = coverage.without(&self.coverage);
        !lacked.spans().iter().any(|span| span.end > self.watermark || self.is_conflict(span))
    }

    /// Untracked rows below the watermark are no conflict, because earlier releases kept the watermark too.
    fn is_conflict(&self, lacked: &Span) -> bool {
        self.base < lacked.end && lacked.end <= self.watermark && !lacked.is_untracked()
    }

    /// Returns whether this replica has not applied the delete with this version, and still can.
    pub fn lacks_delete(&self, delete: Version) -> bool {
        delete > Version::default()
            && delete.timestamp >= self.watermark
            && !self.coverage.contains_delete(delete)
    }

    /// Returns whether this replica lacks a batch of `coverage` that another owner's `watermark` has passed.
    pub fn lacks_batch_below(&self, watermark: u64, coverage: &Coverage) -> bool {
        self.missing(coverage).spans().iter().any(|span| span.end <= watermark && !span.is_untracked())
    }

    /// Returns whether this replica lacks something whose versions another owner may have dropped. It has
    /// then lost data, and can only be rebuilt. `watermark` and `saved` are from the other's manifest.
    pub(crate) fn is_stale(&self, watermark: u64, saved: &SavedCoverage) -> bool {
        self.watermark < saved.base
            || !self.missing(&saved.required).is_empty()
            || self.lacks_batch_below(watermark, &saved.coverage)
    }
}

/// The part of a replica's state that its manifest stores. It describes only what the shard's files hold.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SavedCoverage {
    pub coverage: Coverage,
    /// The batches that every owner had when the watermark was raised.
    pub required: Coverage,
    pub imports: Imports,
    /// See [`ReplicaState::base`].
    pub base: u64,
}

binary_struct!(SavedCoverage { coverage, required, imports, base });

/// New bounds for a replica, which its node has derived from the states of all owners.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct WatermarkAdvance {
    pub watermark: u64,
    /// See [`SavedCoverage::required`].
    pub required: Coverage,
    pub base: u64,
}
