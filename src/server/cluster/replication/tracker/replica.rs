//! Compares one local replica with the other owners, and decides whether it is current and how to repair it.
//!
//! Under continuous writes, two replicas are never equal at any one moment. A replica is therefore *current*
//! if it has caught up with a recent state of every reachable owner, even though they have moved on since.

use std::collections::BTreeMap;
use std::rc::Rc;

use tidemark_engine::data::replica_state::{ReplicaState, WatermarkAdvance};
use tidemark_engine::data::{NodeId, ShardRef, Version};
use tidemark_meta::{OwnerState, ShardInfo};

use super::corruption::Corruption;
use super::deletes::{ExpectedDeletes, Peers};
use super::member::{Contact, Snapshot};
use super::owners::Owner;
use super::round::{self, Round};
use super::unshared::Unshared;
use crate::cores::{ClusterProgress, RepairRequest};

/// A replica is not current unless it has everything that its peers had this long ago. It allows two polls.
pub(super) const LAG_MAX_NS: u64 = 2_500_000_000;

/// How long missing batches may take to arrive before they are fetched: if no node has them queued, and if
/// one does. Hints are cheaper for the source than a flush and an export.
const ARRIVAL_WAIT_NS: u64 = 400_000_000;
const HINT_WAIT_NS: u64 = 10_000_000_000;

/// How long they may take while hints are arriving, so that they do not cross a narrow link twice. It is
/// limited, because the hints for this replica may have been dropped, or be far behind in their queue.
const HINT_WAIT_MAX_NS: u64 = 300_000_000_000;

/// How long a missing import may take to arrive. A restore sends each file to one owner after another.
const IMPORT_WAIT_NS: u64 = 30_000_000_000;

/// The delay after a failed repair, which doubles with each further failure. Queries may warn until the
/// retry, so the maximum is below the default backoff of hints.
const RETRY_DELAY_MIN_NS: u64 = 500_000_000;
const RETRY_DELAY_MAX_NS: u64 = 8_000_000_000;

/// Work on one replica that takes time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Repair {
    /// Fetches the missing rows from this node, or its whole replica if it finds the local one stale.
    CatchUp(NodeId),
    /// Replaces the local replica with the one on this node.
    Rebuild(NodeId, RebuildCause),
    /// Replaces the local replica with its union with the one on this node.
    Merge(NodeId),
    /// Records in the metadata that no owner can supply the rows of a corrupt file.
    ReportLoss,
    /// Replaces the corrupt local replica with the rows that it and the other owners can supply. This
    /// node has the best of them.
    Salvage(NodeId),
    /// Records in the metadata that a joining replica is complete, if the shard still has this epoch.
    FinishJoining(u64),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RebuildCause {
    Joining,
    Corrupt,
    Diverged,
    MissingImport,
    Outvoted,
}

/// What the tracker's step has in common for all replicas.
pub(super) struct Step {
    pub now_ns: u64,
    /// The timestamp of the oldest write that a running node is about to deliver to this one.
    pub oldest_pending: u64,
    pub are_hints_arriving: bool,
    /// The deletes that the metadata says this node need not have applied yet.
    pub excused_deletes: Vec<Version>,
    /// The deletes that some node has yet to apply.
    pub pending_deletes: Vec<Version>,
    /// Whether the metadata is known to have every delete that was acknowledged before this node started.
    pub has_had_lease: bool,
}

/// The result of comparing a replica with the other owners.
#[derive(Default)]
pub(super) struct Verdict {
    /// See [`ClusterProgress::replica_staleness`].
    pub staleness: u64,
    pub repair: Option<Repair>,
    pub advance: Option<WatermarkAdvance>,
    /// The timestamp that the watermark is waiting to reach, or 0.
    pub promise_wanted: u64,
    /// The last states of peers that the replica has caught up with, if it lacks part of their latest ones.
    pub caught_up_with: Vec<Option<Snapshot>>,
    /// The restarted peers that still count as absent, because their newest writes have yet to arrive here.
    pub uncompared: Vec<NodeId>,
    /// Whether the replica is behind and expected to catch up soon.
    pub is_catching_up: bool,
    /// Whether the replica must be evaluated again even if nothing changes.
    pub is_active: bool,
}

/// A peer's state that the local replica has not caught up with.
struct Backlog {
    state: Rc<ReplicaState>,
    snapshot: Snapshot,
    /// The last state that it has caught up with, if any since the peer became reachable.
    caught_up_with: Option<Snapshot>,
}

/// The tracker's state for one local replica.
pub(super) struct TrackedReplica {
    pub shard: ShardRef,
    pub info: ShardInfo,
    pub deletes: ExpectedDeletes,
    pub is_repair_running: bool,
    /// The repair that anti-entropy has asked for.
    pub requested: Option<RepairRequest>,
    /// Set while the replica is corrupt.
    pub corruption: Option<Corruption>,
    pub unshared: Option<Unshared>,
    backlogs: BTreeMap<NodeId, Backlog>,
    /// Whether the replica has been evaluated since its owners last changed.
    is_compared: bool,
    round: Option<Round>,
    failures: u32,
    retry_at_ns: u64,
    /// Whether a rebuild has succeeded since the shard's epoch changed or this node started.
    is_copied: bool,
    /// When a joining replica had its copy and all reachable owners rejected writes that were not sent to it.
    joined_ns: Option<u64>,
}

impl TrackedReplica {
    pub(super) fn new(shard: ShardRef, info: ShardInfo) -> Self {
        Self {
            shard,
            info,
            deletes: ExpectedDeletes::default(),
            is_repair_running: false,
            requested: None,
            corruption: None,
            unshared: None,
            backlogs: BTreeMap::new(),
            is_compared: false,
            round: None,
            failures: 0,
            retry_at_ns: 0,
            is_copied: false,
            joined_ns: None,
        }
    }

    pub(super) fn set_owners(&mut self, info: ShardInfo) {
        self.backlogs.retain(|node, _| info.has_replica_on(*node));
        // The replica may have been removed and added again since the last step.
        self.is_copied &= info.epoch == self.info.epoch;
        self.is_compared = false;
        (self.info, self.round, self.joined_ns, self.retry_at_ns) = (info, None, None, 0);
    }

    /// Makes a failed repair due again, because one of the owners has come back.
    pub(super) fn retry_now(&mut self) {
        self.retry_at_ns = 0;
    }

    pub(super) fn finish_repair(&mut self, repair: Repair, has_succeeded: bool, now_ns: u64) {
        (self.is_repair_running, self.requested) = (false, None);
        if !has_succeeded {
            let delay_ns = RETRY_DELAY_MIN_NS.saturating_mul(2u64.saturating_pow(self.failures));
            (self.failures, self.retry_at_ns) =
                (self.failures + 1, now_ns + delay_ns.min(RETRY_DELAY_MAX_NS));
            return;
        }
        self.failures = 0;
        match (repair, &mut self.corruption) {
            (Repair::Rebuild(..), _) => (self.is_copied, self.corruption) = (true, None),
            (Repair::Salvage(_), _) => self.corruption = None,
            (Repair::FinishJoining(_), _) => self.is_copied = false,
            (Repair::ReportLoss, Some(corruption)) => corruption.is_loss_reported = true,
            _ => {}
        }
        // The source may have lost part of the backlog in the meantime. The rest has arrived, except for
        // imports, which catching up does not fetch.
        if let Repair::CatchUp(source) | Repair::Rebuild(source, _) = repair
            && let Some(backlog) = self.backlogs.get_mut(&source)
        {
            let imports = matches!(repair, Repair::CatchUp(_)).then(|| backlog.state.imports.clone());
            backlog.state =
                Rc::new(ReplicaState { imports: imports.unwrap_or_default(), ..Default::default() });
        }
    }

    /// Evaluates the replica `local`, which is one of `owners`.
    pub(super) fn evaluate(&mut self, local: &Owner<'_>, owners: &[Owner<'_>], step: &Step) -> Verdict {
        let peers = || owners.iter().filter(|owner| owner.node != local.node);
        peers().for_each(|peer| self.update_backlog(local, peer));
        self.is_compared = true;
        if local.is_joining && self.is_repair_running && !self.is_copied {
            // Thousands of copies may be queued. The end of each activates its replica again.
            return Verdict::default();
        }
        self.unshared = Unshared::update(self.unshared.take(), local, owners);
        let known = self.corruption.take();
        self.corruption = local.state.is_corrupt.then(|| known.unwrap_or_else(|| Corruption::new(local)));
        self.requested.take_if(|request| {
            local.is_joining || !peers().any(|peer| peer.node == request.source && peer.is_sound_source())
        });
        let lacked_delete = self.deletes.newest_lacked(local.state);
        let misses_delete =
            self.deletes.may_have_missed(local.state, self.serving_peers(local, owners), step);
        // A joining replica cannot get a delete that no owner has, and the watermark waits for it to finish.
        let is_damaged = misses_delete && !local.is_joining
            || peers().any(|peer| local.was_rolled_back(peer) || local.must_yield_to(peer))
            || local.state.is_corrupt && peers().any(Owner::is_sound_source);
        let uncompared = peers().filter(|peer| self.awaits_first_writes(local, peer, step));
        let uncompared = Vec::from_iter(uncompared.map(|peer| peer.node));
        let lag = |(node, backlog): (&NodeId, &Backlog)| match backlog.caught_up_with {
            Some(snapshot) => u64::from(step.now_ns > snapshot.requested_ns + LAG_MAX_NS),
            None if uncompared.contains(node) => 0,
            None => ClusterProgress::MAX_STALENESS,
        };
        let staleness = match is_damaged {
            true => ClusterProgress::MAX_STALENESS,
            false => self.backlogs.iter().map(lag).max().unwrap_or(0),
        };

        let is_due = !self.is_repair_running && step.now_ns >= self.retry_at_ns;
        let repair = match is_due {
            true if local.is_joining => self.next_step_of_joining(local, owners, is_damaged, step),
            true => self.choose_repair(local, owners, step).or_else(|| self.requested_repair()),
            false => None,
        };

        let is_round_possible = round::is_possible(local, owners);
        let after_delete = lacked_delete.map_or(0, |version| version.timestamp + 1);
        let goal = owners.iter().map(|owner| owner.state.coverage.end()).fold(after_delete, u64::max);
        self.round
            .take_if(|_| !is_round_possible || owners.iter().any(|owner| owner.member.previous.is_none()));
        let advance =
            is_round_possible.then(|| round::advance(&mut self.round, local, owners, goal, step.now_ns));
        let is_unsettled = local.state.watermark < goal;
        let all_are_fresh = owners.iter().all(|owner| owner.member.contact == Contact::Fresh);
        Verdict {
            staleness,
            repair,
            advance: advance.flatten(),
            promise_wanted: if is_unsettled { goal } else { 0 },
            caught_up_with: self.backlogs.values().map(|backlog| backlog.caught_up_with).collect(),
            is_catching_up: self.failures == 0
                && match local.is_joining {
                    true => self.joined_ns.is_some(),
                    false => staleness > 0 && !self.backlogs.is_empty() || !uncompared.is_empty(),
                },
            uncompared,
            is_active: is_damaged
                || lacked_delete.is_some()
                || self.requested.is_some()
                || self.corruption.as_ref().is_some_and(|found| !found.is_loss_reported || owners.len() > 1)
                || local.is_joining
                || !self.backlogs.is_empty()
                || self.unshared.is_some()
                || is_unsettled && all_are_fresh,
        }
    }

    fn update_backlog(&mut self, local: &Owner<'_>, peer: &Owner<'_>) {
        let backlog = self.backlogs.remove(&peer.node).filter(|_| peer.member.previous.is_some());
        let Some(snapshot) = peer.member.fresh_snapshot().filter(|_| !local.has_all_of(peer.state)) else {
            return;
        };
        let latest = |caught_up_with| Backlog { state: Rc::clone(peer.state), snapshot, caught_up_with };
        let backlog = match backlog {
            None if self.is_compared => latest(peer.member.previous),
            None => latest(peer.member.previous.and(peer.member.understood)),
            Some(backlog) if local.has_all_of(&backlog.state) => latest(Some(backlog.snapshot)),
            // The peer has lost an import in a rebuild.
            Some(backlog) if !peer.state.imports.contains_all(&backlog.state.imports) => {
                latest(backlog.caught_up_with)
            }
            Some(backlog) => backlog,
        };
        self.backlogs.insert(peer.node, backlog);
    }

    /// Returns whether `peer` has just restarted, and what the replica lacks of its first state may be in
    /// flight. There is no earlier state to compare with, and this may be the only current replica.
    fn awaits_first_writes(&self, local: &Owner<'_>, peer: &Owner<'_>, step: &Step) -> bool {
        let (Some(backlog), Some(status)) = (self.backlogs.get(&peer.node), &peer.member.status) else {
            return false;
        };
        backlog.caught_up_with.is_none()
            && peer.member.is_returning(step.now_ns)
            && local.state.imports.contains_all(&backlog.state.imports)
            && !local
                .state
                .lacks_batch_below(status.clock.saturating_sub(LAG_MAX_NS), &backlog.state.coverage)
    }

    fn serving_peers(&self, local: &Owner<'_>, owners: &[Owner<'_>]) -> Peers {
        let peers = || owners.iter().filter(|owner| owner.node != local.node && !owner.is_joining);
        let has_caught_up = |peer: &Owner<'_>| {
            peer.member.contact == Contact::Fresh
                && self.backlogs.get(&peer.node).is_none_or(|backlog| backlog.caught_up_with.is_some())
        };
        match peers().next() {
            None => Peers::None,
            Some(_) if peers().any(has_caught_up) => Peers::CaughtUp,
            Some(_) => Peers::NotCaughtUp,
        }
    }

    fn requested_repair(&self) -> Option<Repair> {
        self.requested.map(|request| match request.is_outvoted {
            true => Repair::Rebuild(request.source, RebuildCause::Outvoted),
            false => Repair::Merge(request.source),
        })
    }

    fn choose_repair(&self, local: &Owner<'_>, owners: &[Owner<'_>], step: &Step) -> Option<Repair> {
        let corruption = self.corruption.as_ref();
        if let Some(repair) = corruption.and_then(|corruption| corruption.give_up(local, owners)) {
            return Some(repair);
        }
        let can_replace = |peer: &Owner<'_>| corruption.is_some_and(|found| found.can_rebuild_from(peer));
        let is_merge_due = |peer: &Owner<'_>| {
            corruption.is_some_and(|found| found.should_merge_with(local, peer))
                && !owners.iter().any(can_replace)
        };
        let peers = owners.iter().filter(|owner| owner.node != local.node && owner.is_available());
        let repairs = peers.clone().filter_map(|peer| {
            let backlog = self.backlogs.get(&peer.node);
            let has_waited = |wait_ns| {
                backlog.is_some_and(|backlog| step.now_ns >= backlog.snapshot.requested_ns + wait_ns)
            };
            let missing =
                backlog.map(|backlog| local.state.missing(&backlog.state.coverage)).unwrap_or_default();
            let hint_wait_ns = if step.are_hints_arriving { HINT_WAIT_MAX_NS } else { HINT_WAIT_NS };
            let wait_ns = if step.oldest_pending < missing.end() { hint_wait_ns } else { ARRIVAL_WAIT_NS };
            let is_empty = local.state.coverage.is_empty() && local.state.watermark == 0;
            let rebuild = |cause| peer.is_sound_source().then_some(Repair::Rebuild(peer.node, cause));
            if can_replace(peer) {
                rebuild(RebuildCause::Corrupt)
            } else if local.must_yield_to(peer) && !owners.iter().any(|owner| peer.must_yield_to(owner)) {
                // A source that must itself be rebuilt could make this replica alternate between two.
                rebuild(RebuildCause::Diverged)
            } else if local.was_rolled_back(peer) || !missing.is_empty() && has_waited(wait_ns) {
                Some(Repair::CatchUp(peer.node))
            } else if !local.state.imports.contains_all(&peer.state.imports)
                && !peer.state.is_corrupt
                && (has_waited(IMPORT_WAIT_NS)
                    || local.state.imports.lacks_complete(&peer.state.imports)
                    || is_empty && backlog?.caught_up_with.is_none())
            {
                // A joining peer may lack rows, so it is never the source of a rebuild.
                if peer.state.imports.can_replace(&local.state.imports) && !peer.is_joining {
                    return rebuild(RebuildCause::MissingImport);
                }
                let should_merge = local.can_merge_with(peer)
                    && !local.state.imports.can_replace(&peer.state.imports)
                    && corruption.is_none_or(|found| found.should_merge_with(local, peer));
                should_merge.then_some(Repair::Merge(peer.node))
            } else {
                (!peer.state.is_corrupt && is_merge_due(peer)).then_some(Repair::Merge(peer.node))
            }
        });
        // Any other repair from a corrupt peer may fail until the peer is repaired, which may wait for this
        // replica. So a merge with it always gets its turn.
        let merges = peers.filter(|peer| peer.state.is_corrupt && is_merge_due(peer));
        self.rotate(repairs.chain(merges.map(|peer| Repair::Merge(peer.node))).collect())
    }

    /// A joining replica first gets a copy. It may serve once it also has what the other owners accepted
    /// before they knew about it.
    fn next_step_of_joining(
        &mut self,
        local: &Owner<'_>,
        owners: &[Owner<'_>],
        is_damaged: bool,
        step: &Step,
    ) -> Option<Repair> {
        let others = || owners.iter().filter(|owner| !owner.is_joining);
        if !self.is_copied {
            // Owners that were rolled back cannot replace this replica, nor copy it while it is corrupt.
            if let Some(repair) = self.corruption.as_ref().and_then(|found| found.give_up(local, owners)) {
                return Some(repair);
            }
            let sources = others().filter(|owner| owner.is_sound_source());
            return self
                .rotate(sources.map(|owner| Repair::Rebuild(owner.node, RebuildCause::Joining)).collect());
        }
        let reachable = || others().filter(|owner| owner.member.contact != Contact::Absent);
        // A replica that takes over from another must not miss the writes that only an absent owner has.
        let is_move = self.info.owners.iter().any(|owner| owner.state == OwnerState::Leaving);
        let is_ready = reachable().count() >= if is_move { others().count() } else { 1 }
            && reachable().all(|owner| owner.is_in_step)
            // A delete that began before this replica joined is not sent to it.
            && !self.deletes.lacks_pending(local.state, step);
        self.joined_ns = is_ready.then(|| self.joined_ns.unwrap_or(step.now_ns));
        let has_caught_up = |owner: &Owner<'_>| {
            let backlog = self.backlogs.get(&owner.node);
            let snapshot = backlog.map_or(owner.member.snapshot, |backlog| backlog.caught_up_with);
            snapshot
                .zip(self.joined_ns)
                .is_some_and(|(snapshot, joined_ns)| snapshot.requested_ns >= joined_ns)
        };
        match is_ready && !is_damaged && reachable().all(has_caught_up) {
            true => Some(Repair::FinishJoining(self.info.epoch)),
            false => self.choose_repair(local, owners, step),
        }
    }

    /// Picks another repair after each failure, because a source may be corrupt. Shards start with different
    /// ones, which spreads the load.
    fn rotate(&self, repairs: Vec<Repair>) -> Option<Repair> {
        let position = (self.shard.shard.0 + u64::from(self.failures)).checked_rem(repairs.len() as u64)?;
        Some(repairs[position as usize])
    }
}
