//! The replication protocol of one node, as a state machine without I/O. docs/internals/replication.md
//! explains it.
//!
//! The caller polls every node for its status, including its own, and then runs a step:
//! [`begin_step`](Tracker::begin_step), [`evaluate`](Tracker::evaluate) until it returns false, and
//! [`finish_step`](Tracker::finish_step). The resulting [`Plan`] says which replicas are current, which
//! watermarks to raise and which repairs to start. Only *active* replicas are evaluated: those that have
//! changed on some owner or are waiting for something. Idle shards cost nothing.
//!
//! Timestamps are those of the hybrid logical clock (HLC). Names that end in `_ns` are local monotonic times.

mod corruption;
mod deletes;
mod limits;
mod member;
mod metadata;
mod owners;
mod replica;
mod round;
mod unshared;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use tidemark_engine::data::replica_state::{ReplicaState, WatermarkAdvance};
use tidemark_engine::data::{NodeId, ShardId, ShardRef};
use tidemark_meta::{ClusterMeta, OwnerState, ShardOwner};

use super::clocks::MemberClocks;
use super::status::{ReplicationStatus, StatusRequest, Trailing};
use crate::cores::{Availability, ClusterProgress, RepairRequest, ReplicaHealth};
use limits::RepairLimits;
use member::{Contact, Member};
use owners::Owner;
use replica::{LAG_MAX_NS, Step, TrackedReplica, Verdict};
pub(crate) use replica::{RebuildCause, Repair};

/// A response without a warning contains the writes that a reachable owner had this long before.
pub(crate) const VISIBLE_AFTER_NS: u64 = 5_000_000_000;

/// A node's replicas are not current while another node has had a write queued for it for this long. At
/// consistency level `any`, no replica may have that write.
const PENDING_AGE_MAX_NS: u64 = 1_000_000_000;

/// Only a node that has reported this recently is expected to deliver its queued writes.
const DELIVERY_TTL_NS: u64 = 1_500_000_000;

/// Hints count as arriving for this long after the last sign of them. The first requests of eight cores take
/// 16 seconds at 256 kbit/s.
const HINT_GAP_MAX_NS: u64 = 30_000_000_000;

/// What the caller does after a step.
#[derive(Default)]
pub(crate) struct Plan {
    /// The progress to publish. `unreachable` and the last contacts are left to the caller.
    pub progress: ClusterProgress,
    /// New bounds for local replicas, each with its owner entry.
    pub advances: Vec<(ShardRef, ShardOwner, WatermarkAdvance)>,
    /// The repairs to start. Each must be followed by a call to [`Tracker::finish_repair`].
    pub repairs: Vec<(ShardRef, Repair)>,
    /// The replicas that anti-entropy checks from this node, and that may have changed.
    pub activity: Vec<ReplicaActivity>,
    /// The nodes that have restarted with less data than they had, and that must be reported as a loss.
    pub rolled_back: Vec<NodeId>,
    /// Whether the next step should follow sooner than usual.
    pub is_urgent: bool,
}

/// A summary of a local replica that changes when its content or its owners do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReplicaActivity {
    pub shard: ShardRef,
    pub epoch: u64,
    /// All of its writes and deletes have a lower timestamp.
    pub newest: u64,
    pub imports: usize,
    /// When an owner was last seen to start, possibly with other files than it had before.
    pub started_ns: u64,
}

pub(crate) struct Tracker {
    local_node: NodeId,
    /// Every node in the metadata, including this one.
    members: BTreeMap<NodeId, Member>,
    clocks: MemberClocks,
    replicas: BTreeMap<ShardId, TrackedReplica>,
    active: BTreeSet<ShardId>,
    running: BTreeMap<ShardId, Repair>,
    limits: RepairLimits,
    /// The metadata that `members` and `replicas` reflect.
    meta: ClusterMeta,
    /// No member will send a batch below this timestamp.
    fence: u64,
    promise_wanted: u64,
    complete_until: u64,
    has_had_lease: bool,
    hints_arrived_ns: Option<u64>,
    empty: Rc<ReplicaState>,
}

/// A step in progress.
pub(crate) struct Evaluation {
    step: Step,
    members: Vec<NodeId>,
    /// The active replicas that are still to be evaluated, last first.
    remaining: Vec<ShardId>,
    plan: Plan,
    stale_shards: Vec<(ShardId, u64)>,
    corrupt_shards: Vec<ShardId>,
    promise_wanted: u64,
    complete_until: u64,
    /// The time of the oldest peer state that a current replica relies on.
    verified_ns: u64,
    /// See [`Verdict::uncompared`].
    uncompared: BTreeSet<NodeId>,
    /// See [`ClusterProgress::shared_ns`].
    shared_ns: Option<u64>,
}

impl Tracker {
    pub(crate) fn new(local_node: NodeId) -> Self {
        let (members, replicas, active, running, empty) = Default::default();
        let (fence, promise_wanted, complete_until) = (0, 0, 0);
        Self {
            local_node,
            members,
            replicas,
            active,
            running,
            clocks: MemberClocks::default(),
            limits: RepairLimits::default(),
            meta: ClusterMeta::default(),
            fence,
            promise_wanted,
            complete_until,
            has_had_lease: false,
            hints_arrived_ns: None,
            empty,
        }
    }

    /// Returns the next request for `node`, which may have only one outstanding.
    pub(crate) fn request_for(&self, node: NodeId) -> StatusRequest {
        let cursor = Some(self.members.get(&node).map(Member::cursor).unwrap_or_default());
        let spans_max = Trailing(self.members.get(&node).and_then(|member| member.spans_max));
        StatusRequest { fence: self.fence, promise_wanted: self.promise_wanted, cursor, spans_max }
    }

    /// Records the response to a request, or its failure.
    pub(crate) fn record(
        &mut self,
        node: NodeId,
        status: Option<ReplicationStatus>,
        requested_ns: u64,
        received_ns: u64,
    ) {
        let member = self.members.entry(node).or_default();
        match status {
            Some(status) => {
                self.clocks.record(node, status.time_of_day, requested_ns, received_ns);
                self.active.extend(member.record_status(status, requested_ns, received_ns));
            }
            None => member.record_failure(requested_ns, received_ns),
        }
    }

    /// Records that this node holds the metadata lease. Later steps must use metadata from after this call.
    pub(crate) fn record_lease(&mut self) {
        self.has_had_lease = true;
    }

    /// Records when hints last arrived on this node.
    pub(crate) fn record_hints(&mut self, arrived_ns: Option<u64>) {
        self.hints_arrived_ns = arrived_ns;
    }

    /// Records the end of a repair. The local status must be requested again before the next step.
    pub(crate) fn finish_repair(&mut self, shard: ShardId, has_succeeded: bool, now_ns: u64) {
        let Some(repair) = self.running.remove(&shard) else { return };
        self.limits.finish(repair);
        if let Some(replica) = self.replicas.get_mut(&shard) {
            replica.finish_repair(repair, has_succeeded, now_ns);
            self.active.insert(shard);
        }
    }

    /// Runs a repair that anti-entropy has asked for, unless another repair of the replica comes first.
    pub(crate) fn request_repair(&mut self, shard: ShardId, request: RepairRequest) {
        if let Some(replica) = self.replicas.get_mut(&shard) {
            replica.requested = Some(request);
            self.active.insert(shard);
        }
    }

    /// Records that a merge has found `source` unable to supply the rows that are unreadable here.
    pub(crate) fn exhaust_source(&mut self, shard: ShardId, source: NodeId) {
        if let Some(corruption) =
            self.replicas.get_mut(&shard).and_then(|replica| replica.corruption.as_mut())
        {
            corruption.exhausted_sources.insert(source);
        }
    }

    /// Begins a step. Until it is finished, no other input may be recorded.
    pub(crate) fn begin_step(&mut self, meta: &ClusterMeta, now_ns: u64) -> Evaluation {
        let members: Vec<NodeId> = meta.nodes.iter().map(|node| node.id).collect();
        self.members.retain(|node, _| members.contains(node));
        members.iter().for_each(|node| _ = self.members.entry(*node).or_default());
        if self.meta.index != meta.index {
            self.update_replicas(meta);
        }
        self.update_contacts(now_ns);
        self.clocks.prune(&members, now_ns);
        let rolled_back = self.take_rolled_back(meta);
        self.fence = self.fence.max(self.lowest_promise(meta, &members).unwrap_or(0));
        let are_hints_arriving = self.hints_arrived_ns.is_some_and(|ns| now_ns < ns + HINT_GAP_MAX_NS);
        // The hints themselves may delay a status.
        let is_recent = |requested_ns| are_hints_arriving || now_ns < requested_ns + DELIVERY_TTL_NS;
        let delivering = self.members.values().filter(|member| {
            member.failed_ns.is_none() && member.snapshot.is_some_and(|it| is_recent(it.requested_ns))
        });
        let pending =
            delivering.filter_map(|member| member.status.as_ref()?.oldest_pending_for(self.local_node));
        let own_deletes =
            meta.pending_deletes.iter().filter(|delete| delete.remaining.contains(&self.local_node));
        let pending = pending.chain(own_deletes.map(|delete| delete.version.timestamp));
        // Reads avoid a replica on which an acknowledged delete is pending, and need no other delete.
        let excused = meta.pending_deletes.iter();
        let excused =
            excused.filter(|delete| !delete.is_acknowledged || delete.remaining.contains(&self.local_node));
        let step = Step {
            now_ns,
            oldest_pending: pending.min().unwrap_or(u64::MAX),
            are_hints_arriving,
            excused_deletes: excused.map(|delete| delete.version).collect(),
            pending_deletes: meta.pending_deletes.iter().map(|delete| delete.version).collect(),
            has_had_lease: self.has_had_lease,
        };
        let snapshots = || self.members.values().map(Member::fresh_snapshot);
        Evaluation {
            step,
            members,
            remaining: self.active.iter().rev().copied().collect(),
            plan: Plan { rolled_back, ..Plan::default() },
            stale_shards: Vec::new(),
            corrupt_shards: Vec::new(),
            promise_wanted: 0,
            complete_until: snapshots().map(|at| at.map_or(0, |at| at.fenced_until)).min().unwrap_or(0),
            verified_ns: snapshots().flatten().map(|snapshot| snapshot.requested_ns).fold(now_ns, u64::min),
            uncompared: BTreeSet::new(),
            shared_ns: snapshots().map(|at| Some(at?.requested_ns)).min().flatten(),
        }
    }

    /// Evaluates up to `count` replicas. Returns whether more remain.
    pub(crate) fn evaluate(&mut self, evaluation: &mut Evaluation, count: usize) -> bool {
        for _ in 0..count {
            let Some(shard) = evaluation.remaining.pop() else { return false };
            match self.evaluate_replica(shard, evaluation) {
                Some(verdict) => self.apply_verdict(shard, verdict, evaluation),
                None => _ = self.active.remove(&shard),
            }
        }
        true
    }

    pub(crate) fn finish_step(&mut self, evaluation: Evaluation) -> Plan {
        let Evaluation {
            step,
            mut plan,
            stale_shards,
            corrupt_shards,
            promise_wanted,
            complete_until,
            verified_ns,
            uncompared,
            shared_ns,
            ..
        } = evaluation;
        self.promise_wanted = promise_wanted;
        self.complete_until = self.complete_until.max(complete_until);
        let with_contact = |contact| {
            self.members
                .iter()
                .filter(|(node, member)| {
                    contact == if uncompared.contains(node) { Contact::Absent } else { member.contact }
                })
                .map(|(node, _)| *node)
                .collect()
        };
        let (absent, awaited) = (with_contact(Contact::Absent), with_contact(Contact::Awaited));
        plan.progress =
            self.progress(ReplicaHealth { staleness: 0, stale_shards, corrupt_shards, absent, awaited });
        plan.progress.shared_ns = shared_ns;
        plan.progress.valid_until_ns = Some(verified_ns + VISIBLE_AFTER_NS);
        plan.progress.unconfirmed_index = (!step.has_had_lease).then_some(self.meta.index);
        self.list_reachable(&mut plan.progress, step.now_ns);
        let is_waiting = |health: &ReplicaHealth| health.staleness > 0 || !health.awaited.is_empty();
        plan.is_urgent |= plan.progress.health.get(&self.local_node).is_some_and(is_waiting);
        // A node that is about to flush its cache needs a recent watermark, to write few row versions. Its
        // own polls raise that, so its peers need not hurry.
        let local = self.members.get(&self.local_node).and_then(Member::fresh_status);
        plan.is_urgent |= local.is_some_and(|status| status.is_busy);
        plan.is_urgent |= self.fresh_statuses().any(|status| !status.is_complete);
        plan.is_urgent |=
            self.members.values().any(|it| it.snapshot.is_none() && it.is_returning(step.now_ns));
        self.members.values_mut().for_each(|member| member.finish_step(self.meta.index));
        self.allow_for_unknown_shards(&mut plan.progress, step.now_ns);
        plan
    }

    /// A replica counts as current unless the progress lists it, which it cannot for a shard that only a peer
    /// knows yet. If such a shard may be old, the progress therefore expires when newer metadata arrives.
    fn allow_for_unknown_shards(&self, progress: &mut ClusterProgress, now_ns: u64) {
        for member in self.members.values().filter(|it| it.previous.is_some() && it.index() > self.meta.index)
        {
            match member.understood.map(|it| it.requested_ns).filter(|ns| now_ns <= ns + LAG_MAX_NS) {
                Some(ns) => {
                    progress.valid_until_ns = progress.valid_until_ns.min(Some(ns + VISIBLE_AFTER_NS))
                }
                None => progress.unconfirmed_index = Some(self.meta.index),
            }
        }
    }

    /// Lists the nodes whose writes a query must return, and those that have just restarted.
    fn list_reachable(&self, progress: &mut ClusterProgress, now_ns: u64) {
        for (node, member) in &self.members {
            let is_missed = || progress.health.values().any(|health| health.absent.contains(node));
            if *node == self.local_node {
                // Even right after a start, local replicas may hold writes that queries must return.
                progress.steady.push(*node);
            } else if member.is_steady(now_ns) {
                match member.shared_ns(now_ns).filter(|_| is_missed()) {
                    Some(ns) => {
                        progress.valid_until_ns = progress.valid_until_ns.min(Some(ns + VISIBLE_AFTER_NS))
                    }
                    None => progress.steady.push(*node),
                }
            } else if member.is_returning(now_ns) {
                progress.returning.push(*node);
            }
        }
    }

    /// Updates each member's contact, and activates the replicas that can be compared with it again.
    fn update_contacts(&mut self, now_ns: u64) {
        for (node, member) in &mut self.members {
            member.update_contact(now_ns);
            if member.contact == Contact::Fresh && member.previous.is_none() {
                for replica in self.replicas.values_mut().filter(|replica| replica.info.has_replica_on(*node))
                {
                    replica.retry_now();
                    self.active.insert(replica.shard.shard);
                }
            }
        }
    }

    /// Returns the nodes that have lost data in a restart, unless its shard was dropped or has moved.
    fn take_rolled_back(&mut self, meta: &ClusterMeta) -> Vec<NodeId> {
        let known = self.members.iter_mut().filter(|(_, member)| member.index() <= meta.index);
        let lost = known.filter_map(|(node, member)| Some((*node, member.lost_in_restart.take()?)));
        let still_owns = |(node, lost): &(NodeId, ShardId)| {
            meta.shards_on(*node)
                .any(|(_, shard, owner)| shard.id == *lost && owner.state != OwnerState::Joining)
        };
        lost.filter(still_owns).map(|(node, _)| node).collect()
    }

    /// Returns the lowest timestamp that any member may still send. Returns `None` if a member has not
    /// reported, or knows of members or deletes that this node does not.
    fn lowest_promise(&self, meta: &ClusterMeta, members: &[NodeId]) -> Option<u64> {
        let mut lowest =
            meta.pending_deletes.iter().map(|delete| delete.version.timestamp).min().unwrap_or(u64::MAX);
        for member in self.members.values() {
            let status = member.status.as_ref()?;
            lowest = lowest
                .min((status.index <= meta.index && status.members == members).then_some(status.promise)?);
        }
        Some(lowest)
    }

    /// Returns `None` if this node does not own the shard.
    fn evaluate_replica(&mut self, shard: ShardId, evaluation: &Evaluation) -> Option<Verdict> {
        let replica = self.replicas.get_mut(&shard)?;
        let owners = replica.info.owners.iter().filter_map(|owner| {
            let member = self.members.get(&owner.node)?;
            let knows_owners = |status: &ReplicationStatus| {
                status.is_complete
                    && status.index >= replica.info.epoch
                    && status.members == evaluation.members
            };
            Some(Owner {
                node: owner.node,
                member,
                state: member.replicas.get(&shard).unwrap_or(&self.empty),
                is_joining: owner.state == OwnerState::Joining,
                is_in_step: member.fresh_status().is_some_and(knows_owners),
            })
        });
        let owners: Vec<Owner<'_>> = owners.collect();
        let local = owners.iter().find(|owner| owner.node == self.local_node)?;
        Some(replica.evaluate(local, &owners, &evaluation.step))
    }

    fn apply_verdict(&mut self, shard: ShardId, verdict: Verdict, evaluation: &mut Evaluation) {
        let Some(replica) = self.replicas.get_mut(&shard) else { return };
        let Some(&owner) = replica.info.owner(self.local_node) else { return };
        if !verdict.is_active {
            self.active.remove(&shard);
        }
        if replica.info.checker() == Some(self.local_node) {
            let state = self.members.get(&self.local_node).and_then(|member| member.replicas.get(&shard));
            let (state, shard, epoch) = (state.unwrap_or(&self.empty), replica.shard, replica.info.epoch);
            let (newest, imports) = (state.coverage.end().max(state.watermark), state.imports.len());
            let owners = replica.info.owners.iter().filter_map(|owner| self.members.get(&owner.node));
            let started_ns = owners.map(|member| member.incarnation_ns).max().unwrap_or(0);
            evaluation.plan.activity.push(ReplicaActivity { shard, epoch, newest, imports, started_ns });
        }
        evaluation.promise_wanted = evaluation.promise_wanted.max(verdict.promise_wanted);
        evaluation.plan.is_urgent |= verdict.is_catching_up;
        evaluation.plan.advances.extend(verdict.advance.map(|advance| (replica.shard, owner, advance)));
        let has_room = |repair: &Repair| self.limits.try_start(*repair, evaluation.step.now_ns);
        if let Some(repair) = verdict.repair.filter(has_room) {
            replica.is_repair_running = true;
            self.running.insert(shard, repair);
            evaluation.plan.repairs.push((replica.shard, repair));
        }
        if owner.state == OwnerState::Joining {
            return;
        }
        if replica.corruption.is_some() && replica.info.owners.len() > 1 {
            evaluation.corrupt_shards.push(shard);
        }
        if verdict.staleness > 0 {
            evaluation.stale_shards.push((shard, verdict.staleness));
        }
        if verdict.staleness == ClusterProgress::MAX_STALENESS || !verdict.uncompared.is_empty() {
            evaluation.complete_until = 0;
        }
        evaluation.uncompared.extend(verdict.uncompared);
        if let Some(unshared) = &replica.unshared {
            evaluation.shared_ns = evaluation.shared_ns.min(unshared.shared_ns);
        }
        for snapshot in verdict.caught_up_with.into_iter().flatten() {
            evaluation.complete_until = evaluation.complete_until.min(snapshot.fenced_until);
            if verdict.staleness == 0 {
                evaluation.verified_ns = evaluation.verified_ns.min(snapshot.requested_ns);
            }
        }
    }

    fn progress(&self, local_health: ReplicaHealth) -> ClusterProgress {
        let reported = self.members.iter().filter_map(|(node, member)| Some((*node, member.fresh_status()?)));
        let mut health = BTreeMap::<NodeId, ReplicaHealth>::new();
        let availability = reported.clone().map(|(node, status)| (node, status.availability));
        health.extend(reported.map(|(node, status)| (node, status.health.clone())));
        health.insert(self.local_node, local_health);
        let mut oldest_missing = Vec::new();
        for (node, member) in &self.members {
            let overdue = self.fresh_statuses().filter_map(|status| {
                status
                    .oldest_pending_for(*node)
                    .filter(|since| since.saturating_add(PENDING_AGE_MAX_NS) < status.clock)
            });
            let overdue = overdue.min();
            let health = health.entry(*node).or_default();
            health.staleness = health.staleness.max(u64::from(overdue.is_some()));
            let complete_until = member.status.as_ref().map_or(0, |status| status.complete_until);
            let stale_since = (!health.stale_shards.is_empty()).then_some(complete_until);
            oldest_missing.extend(overdue.or(stale_since).map(|since| (*node, since)));
        }
        let is_behind = |health: &ReplicaHealth| health.staleness > 0 || !health.stale_shards.is_empty();
        let statuses = || self.members.values().map(|member| member.status.as_ref());
        let reachable = self.members.values().filter(|member| member.contact != Contact::Absent);
        ClusterProgress {
            watermark: statuses()
                .map(|status| status.map_or(0, |status| status.complete_until))
                .min()
                .unwrap_or(0),
            complete_until: self.complete_until,
            behind: health.iter().filter(|(_, health)| is_behind(health)).map(|(node, _)| *node).collect(),
            health,
            availability: availability.filter(|(_, it)| *it != Availability::Normal).collect(),
            reachable_applied_index: reachable.map(Member::index).min().unwrap_or(0),
            applied_index: self.members.values().map(Member::index).min().unwrap_or(0),
            newest_index: self.members.values().map(Member::index).max().unwrap_or(0),
            oldest_missing,
            time_origin: self.clocks.origin(),
            median_time_origin: self.clocks.median_origin(self.members.len()),
            skewed_clocks: self.clocks.skewed(),
            ..ClusterProgress::default()
        }
    }

    fn fresh_statuses(&self) -> impl Iterator<Item = &ReplicationStatus> {
        self.members.values().filter_map(Member::fresh_status)
    }
}

#[cfg(test)]
mod tests;
