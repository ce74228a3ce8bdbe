//! Compares a replica with the deletes that the metadata lists. This shows a rollback even if no other owner
//! is reachable.

use tidemark_engine::data::Version;
use tidemark_engine::data::replica_state::ReplicaState;

use super::replica::Step;

/// The deletes that one replica must have.
#[derive(Default)]
pub(super) struct ExpectedDeletes {
    /// The version of the newest delete in the shard's group.
    pub last: Version,
    /// The shard's recent deletes. A replica that was rolled back may apply the last one as
    /// soon as its node starts, so that one alone proves little.
    pub recent: Vec<Version>,
    /// Whether the replica has caught up with another serving replica since its node started.
    is_compared: bool,
    /// The last delete, if the replica should have had it in the previous step but did not.
    missed: Option<Version>,
    /// Whether the replica has missed the last delete, and not caught up with another since. It may have
    /// missed earlier ones, so applying a later delete does not make it current.
    is_suspect: bool,
}

/// What is known about the other serving replicas in one step.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Peers {
    None,
    NotCaughtUp,
    CaughtUp,
}

impl ExpectedDeletes {
    /// Returns the newest delete that the replica has not applied.
    pub(super) fn newest_lacked(&self, state: &ReplicaState) -> Option<Version> {
        self.recent.iter().copied().chain([self.last]).filter(|delete| state.lacks_delete(*delete)).max()
    }

    /// Returns whether the replica lacks a delete that the other owners may have yet to apply.
    pub(super) fn lacks_pending(&self, state: &ReplicaState, step: &Step) -> bool {
        let mut deletes = self.recent.iter().chain([&self.last]);
        deletes.any(|delete| step.pending_deletes.contains(delete) && state.lacks_delete(*delete))
    }

    /// Returns whether the replica may hold rows that an acknowledged delete has removed.
    pub(super) fn may_have_missed(&mut self, state: &ReplicaState, peers: Peers, step: &Step) -> bool {
        let misses =
            |version: &Version| state.lacks_delete(*version) && !step.excused_deletes.contains(version);
        // The local state may be a moment older than the metadata, so once is not enough for a suspicion.
        let missed = Some(self.last).filter(misses);
        let missed_before = std::mem::replace(&mut self.missed, missed);
        self.is_suspect = match missed {
            Some(_) => self.is_suspect || missed == missed_before,
            None => self.is_suspect && peers == Peers::NotCaughtUp,
        };
        self.is_compared |= peers != Peers::NotCaughtUp;
        missed.is_some()
            || self.is_suspect
            || self.recent.iter().any(misses)
            || !self.is_compared && !step.has_had_lease
    }
}
