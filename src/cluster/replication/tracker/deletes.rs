//! Compares a replica with the deletes that the metadata lists. This shows a rollback even if no other owner
//! is reachable.

use std::collections::BTreeMap;

use tidemark_engine::model::replica_state::ReplicaState;
use tidemark_engine::model::{ShardGroupId, Version};
use tidemark_meta::{ClusterMeta, Removal};

use super::replica::Step;

/// The deletes that one replica must have.
#[derive(Default)]
pub(super) struct ExpectedDeletes {
    /// The version of the newest delete in the shard's group.
    pub last: Version,
    /// See [`earlier_deletes`]. They matter only until the replica has been compared with another one,
    /// because a replica that was rolled back may apply newer deletes as soon as its node starts.
    pub earlier: Vec<Version>,
    /// Whether the replica has caught up with another serving replica since its node started, or is newer
    /// than that start.
    pub is_verified: bool,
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
    pub(super) fn lacks_last(&self, state: &ReplicaState) -> bool {
        lacks(state, self.last)
    }

    /// Returns whether the replica may hold rows that an acknowledged delete has removed.
    pub(super) fn may_have_missed(&mut self, state: &ReplicaState, peers: Peers, step: &Step) -> bool {
        let misses = |version: &Version| lacks(state, *version) && !step.excused_deletes.contains(version);
        // The local state may be a moment older than the metadata, so once is not enough for a suspicion.
        let missed = Some(self.last).filter(misses);
        let missed_before = std::mem::replace(&mut self.missed, missed);
        self.is_suspect = match missed {
            Some(_) => self.is_suspect || missed == missed_before,
            None => self.is_suspect && peers == Peers::NotCaughtUp,
        };
        self.is_verified |= peers != Peers::NotCaughtUp;
        let is_unproven = !self.is_verified && (!step.has_had_lease || self.earlier.iter().any(misses));
        missed.is_some() || self.is_suspect || is_unproven
    }
}

fn lacks(state: &ReplicaState, delete: Version) -> bool {
    delete > (0, 0) && delete.0 >= state.watermark && !state.coverage.contains_delete(delete)
}

/// Returns the recent deletes of each shard group before its last one. The result can also list a drop, or a
/// delete from before the group was created. That causes a warning until another owner is reachable.
pub(super) fn earlier_deletes(meta: &ClusterMeta) -> BTreeMap<ShardGroupId, Vec<Version>> {
    let mut deletes = BTreeMap::new();
    for database in &meta.databases {
        for policy in &database.retention_policies {
            let applies = |removal: &&Removal| {
                removal.database == database.name
                    && removal.retention_policy.as_ref().is_none_or(|name| *name == policy.name)
            };
            let removals: Vec<&Removal> = meta.removals.iter().filter(applies).collect();
            for group in policy.live_groups().filter(|group| group.last_delete > (0, 0)) {
                let earlier = removals.iter().filter(|removal| {
                    removal.version < group.last_delete && removal.time.overlaps(&group.range())
                });
                deletes.insert(group.id, earlier.map(|removal| removal.version).collect());
            }
        }
    }
    deletes
}
