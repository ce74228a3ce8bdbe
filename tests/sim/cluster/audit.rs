//! Tracks the newest metadata and what each disk holds, and decides which writes a fault has destroyed.
//!
//! The disks are read every 2 s, and before and after every fault that changes one. So a write is excused
//! only if that fault took its last copy, and any other loss is the server's.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tidemark::write::Consistency;
use tidemark_engine::data::{NodeId, ShardId, ShardRef};
use tidemark_engine::disk::sim::SimDisk;
use tidemark_meta::{ClusterMeta, ShardInfo};

use super::checks::{g1, g2, g6};
use super::disks::{self, Contents};
use super::history::{Action, Cause, History, Key, OperationId, Written};
use super::names::policy;
use super::run::Run;
use super::world::address;

/// How often a node polls the status of its peers.
const POLL_INTERVAL_NS: u64 = 1_000_000_000;

/// How long a node keeps resending a proposal.
const PROPOSAL_TIMEOUT_NS: u64 = 10_000_000_000;

/// What is known about one node's disk.
#[derive(Default)]
pub struct DiskRecord {
    pub contents: Contents,
    /// When each current value was first seen.
    held_since_ns: BTreeMap<(Key, OperationId), u64>,
    /// The disk's count of changes when `contents` was read. `None` forces another read.
    read_at_change: Option<u64>,
    /// The shards that the node served at the previous audit.
    pub served: BTreeSet<ShardId>,
    /// When a fault last changed the node's data or WAL.
    pub damaged_ns: Option<u64>,
}

#[derive(Default)]
pub struct Audit {
    /// The newest metadata that any node has had.
    pub meta: Arc<ClusterMeta>,
    /// The node index of every node ID that has existed.
    pub indexes: BTreeMap<NodeId, usize>,
    /// When the owners of each shard last changed.
    pub owners_changed_ns: BTreeMap<ShardId, u64>,
    last_removal_ns: Option<u64>,
    /// When a decommission last left fewer than three data nodes, and so possibly one voter.
    pub shrunk_ns: Option<u64>,
    /// When each node last stopped draining.
    undrained_ns: BTreeMap<NodeId, u64>,
    /// When the wanted number of replicas last rose, and its value before that.
    raised: Option<(u64, usize)>,
    pub disks: Vec<DiskRecord>,
    /// When any disk last had a corrupt block. `None` if no block was ever corrupted.
    pub corrupt_ns: Option<u64>,
}

impl Audit {
    pub fn was_draining_since(&self, node: usize, since_ns: u64) -> bool {
        self.id_of(node).is_some_and(|id| {
            self.meta.topology.drain_index(id).is_some() || self.undrained_ns.get(&id) >= Some(&since_ns)
        })
    }

    pub fn new(nodes: usize) -> Self {
        Self { disks: (0..nodes).map(|_| DiskRecord::default()).collect(), ..Self::default() }
    }

    pub fn shards(&self) -> Vec<ShardRef> {
        self.meta.live_shards().map(|(group, shard)| ShardRef { shard: shard.id, group: group.id }).collect()
    }

    /// Returns the ID of the member at a node index.
    pub fn id_of(&self, node: usize) -> Option<NodeId> {
        self.meta.nodes.iter().map(|info| info.id).find(|id| self.indexes.get(id) == Some(&node))
    }

    /// Returns whether the last member at a node index has left through a decommission.
    pub fn was_decommissioned(&self, node: usize) -> bool {
        let last = self.indexes.iter().rfind(|(_, index)| **index == node);
        last.is_some_and(|(id, _)| self.meta.topology.was_decommissioned(*id))
    }

    /// Returns the node indexes of the owners that serve a shard.
    pub fn serving(&self, shard: &ShardInfo) -> impl Iterator<Item = usize> {
        shard.serving_replicas().filter_map(|id| self.indexes.get(&id).copied())
    }

    /// Returns the time since which a node has certainly held exactly this point.
    pub fn held_since_ns(&self, node: usize, written: Written<'_>) -> Option<u64> {
        self.disks[node].held_since_ns.get(&(written.point.key, written.id)).copied()
    }

    /// Returns whether a fault has changed the data or WAL of a node at or after `time_ns`.
    pub fn was_damaged_since(&self, node: usize, time_ns: u64) -> bool {
        self.disks[node].damaged_ns.is_some_and(|damaged_ns| damaged_ns >= time_ns)
    }

    /// Returns whether a shard's only replica is corrupt, so that only a backup can repair it.
    pub fn is_beyond_repair(&self, shard: &ShardInfo) -> bool {
        shard.owners.len() == 1
            && self.serving(shard).any(|node| self.disks[node].contents.unreadable.contains(&shard.id))
    }

    /// Notes the deletes that no serving owner of a shard has kept since.
    fn mark_undone_deletes(&self, history: &mut History) {
        for operation in &mut history.operations {
            if let Action::Delete { undone, .. } = &mut operation.action {
                let is_forgotten = |shard: &&ShardInfo| {
                    self.serving(shard).all(|owner| self.was_damaged_since(owner, operation.start_ns))
                };
                let shards = self.meta.live_shards().map(|(_, shard)| shard);
                undone.extend(shards.filter(is_forgotten).map(|shard| shard.id));
            }
        }
    }

    /// Returns whether a copy exists that G1 protects: on a serving owner, or in an undelivered hint.
    fn has_protected_copy(&self, history: &History, written: Written<'_>, shard: &ShardInfo) -> bool {
        let is_corrupt = |node: usize| self.disks[node].contents.unreadable.contains(&shard.id);
        // A replica that has not kept its disk may be rebuilt from what is left of a corrupt one.
        let may_be_replaced = |node: usize| {
            self.was_damaged_since(node, written.write.start_ns) && self.serving(shard).any(is_corrupt)
        };
        let is_stored = self.serving(shard).any(|node| {
            !is_corrupt(node)
                && !may_be_replaced(node)
                && history.contains(&self.disks[node].contents.values, written)
        });
        let is_pending =
            |target: NodeId| shard.has_replica_on(target) && !written.point.stored_on.contains(&target);
        let mut members = self.disks.iter().enumerate().filter(|(node, _)| self.id_of(*node).is_some());
        is_stored
            || written.write.has_level(Consistency::Any)
                && members.any(|(_, disk)| disk.contents.hint_targets(written).any(is_pending))
    }

    /// Reads a node's disk again, and returns its previous contents.
    fn reread(&mut self, node: usize, disk: &SimDisk, history: &mut History, now_ns: u64) -> Contents {
        let (contents, id) = (Contents::read(disk, &self.shards()), self.id_of(node));
        let record = &mut self.disks[node];
        let since = |value| (value, record.held_since_ns.get(&value).copied().unwrap_or(now_ns));
        record.held_since_ns = contents.values.iter().map(|(key, write)| since((*key, *write))).collect();
        record.read_at_change = Some(disk.changes());
        let is_stored = |written: &Written<'_>| history.may_contain(&contents.values, *written);
        let stored: Vec<_> =
            history.points().filter(is_stored).map(|written| (written.id, written.point.key)).collect();
        for (write, key) in stored {
            let points = history.operations[write].points_mut().iter_mut();
            points.filter(|point| point.key == key).for_each(|point| point.stored_on.extend(id));
        }
        std::mem::replace(&mut record.contents, contents)
    }

    /// Notes that the disk of `node` is now another object, whose count of changes starts again.
    pub fn forget_changes(&mut self, node: usize) {
        self.disks[node].read_at_change = None;
    }
}

impl Run {
    /// Adopts the newest metadata of the running nodes.
    pub fn observe_metadata(&self) {
        let views =
            self.nodes().filter_map(|node| Some(self.world.running(node)?.node.cores().view().current()));
        let audit = &mut *self.audit.borrow_mut();
        let Some(meta) = views.max_by_key(|meta| meta.index).filter(|meta| meta.index > audit.meta.index)
        else {
            return;
        };
        let (previous, now_ns) = (std::mem::replace(&mut audit.meta, Arc::clone(&meta)), self.now_ns());
        for info in &meta.nodes {
            if let Some(node) = self.nodes().find(|node| address(*node).to_string() == info.tcp_address) {
                audit.indexes.entry(info.id).or_insert(node);
            }
        }
        let is_shrinking =
            |it: &ClusterMeta| !it.topology.decommissioning.is_empty() && it.placement_nodes().len() < 3;
        if is_shrinking(&previous) || is_shrinking(&meta) {
            audit.shrunk_ns = Some(now_ns);
        }
        let ended = previous.nodes.iter().map(|info| info.id).filter(|id| {
            previous.topology.drain_index(*id).is_some() && meta.topology.drain_index(*id).is_none()
        });
        audit.undrained_ns.extend(ended.map(|id| (id, now_ns)));
        // A decommission excuses nothing.
        let is_removed = |id| meta.node(id).is_none() && !meta.topology.was_decommissioned(id);
        for removed in previous.nodes.iter().filter(|info| is_removed(info.id)) {
            // Its disk no longer counts, even if it keeps running.
            if let Some(node) = audit.indexes.get(&removed.id) {
                audit.disks[*node].damaged_ns = Some(now_ns);
            }
            audit.last_removal_ns = Some(now_ns);
            audit.mark_undone_deletes(&mut self.history.borrow_mut());
        }
        if (1..wanted_replicas(&meta)).contains(&wanted_replicas(&previous)) {
            audit.raised = Some((now_ns, wanted_replicas(&previous)));
        }
        for (group, shard) in meta.live_shards() {
            let before = previous.live_group(group.id).and_then(|group| group.shard(shard.id));
            if before.is_none_or(|before| before.owners != shard.owners) {
                let owners: Vec<_> = shard.owners.iter().map(|owner| (owner.node.0, owner.state)).collect();
                self.trace(|| format!("shard {} has the owners (by ID) {owners:?}", shard.id.0));
                audit.owners_changed_ns.insert(shard.id, now_ns);
                self.nodes().for_each(|node| audit.forget_changes(node));
            }
            if let Some(before) = before {
                let replicas = wanted_replicas(&previous).min(wanted_replicas(&meta));
                // A plan from before the rise can commit after it, with the same result as just before it.
                let raised = audit.raised.filter(|(ns, _)| now_ns < ns + PROPOSAL_TIMEOUT_NS);
                let replicas = raised.map_or(replicas, |(_, earlier)| earlier.min(replicas));
                self.check("G6", g6::check_owners(&meta, before, shard, replicas));
            }
        }
    }

    /// Reads the disks that have changed, and checks that they have lost nothing.
    pub fn audit_disks(&self) {
        self.observe_metadata();
        let (audit, history) = (&mut *self.audit.borrow_mut(), &mut *self.history.borrow_mut());
        let mut changed = Vec::new();
        for node in self.data_nodes() {
            let disk = self.world.disk(node);
            if audit.disks[node].read_at_change != Some(disk.changes()) {
                changed.push((node, audit.reread(node, &disk, history, self.now_ns())));
            }
        }
        if audit.corrupt_ns.is_some() && audit.disks.iter().any(|disk| !disk.contents.unreadable.is_empty()) {
            audit.corrupt_ns = Some(self.now_ns());
        }
        // A hint is given up with its target, which may have been removed before any replica had the write.
        let removed_hints = |written: Written<'_>, shard: &ShardInfo| {
            written.write.has_level(Consistency::Any)
                && written.point.stored_on.is_empty()
                && audit.last_removal_ns.is_some_and(|removal_ns| removal_ns >= written.write.start_ns)
                && !audit.has_protected_copy(history, written, shard)
        };
        let destroyed = select_points(audit, history, removed_hints);
        self.mark_destroyed(history, destroyed, Cause::Removal);
        let mut durable = history.durable(&audit.meta);
        if let Some(newer) = self.unseen_drop(audit, history) {
            durable.retain(|(_, shard)| newer.live_shards().any(|(_, live)| live.id == shard.id));
        }
        for (node, previous) in &changed {
            self.check("G2", g2::check_disk(audit, history, &durable, *node, previous));
            self.check("G6", g6::check_disk(audit, history, &durable, *node, previous));
        }
        self.check("G1", g1::check_any_copy(audit, history, &durable));
        for node in self.data_nodes() {
            let served =
                audit.meta.live_shards().filter(|(_, shard)| audit.serving(shard).any(|n| n == node));
            audit.disks[node].served = served.map(|(_, shard)| shard.id).collect();
        }
    }

    /// Once a client has dropped the database, returns any metadata that is newer than the audit's. A node
    /// can commit and apply the drop during its startup, before any running node knows of it.
    fn unseen_drop(&self, audit: &Audit, history: &History) -> Option<Arc<ClusterMeta>> {
        history.removals().find(|(_, removal)| matches!(removal.action, Action::DropDatabase))?;
        let unseen = self.nodes().filter(|node| self.world.running(*node).is_none());
        let stored = unseen.map(|node| disks::read_metadata(&self.world.disk(node)));
        stored.max_by_key(|meta| meta.index).filter(|meta| meta.index > audit.meta.index)
    }

    /// Gives a stopped node a damaged disk, and excuses the writes and deletes that this destroys.
    pub fn damage_disk(&self, node: usize, cause: Cause, damaged: SimDisk) {
        self.audit_disks();
        self.world.set_disk(node, damaged.clone());
        let (audit, history) = (&mut *self.audit.borrow_mut(), &mut *self.history.borrow_mut());
        let previous = audit.reread(node, &damaged, history, self.now_ns());
        if cause != Cause::DeletedHints {
            audit.disks[node].damaged_ns = Some(self.now_ns());
        }
        let is_destroyed = |written: Written<'_>, shard: &ShardInfo| {
            let contents = &audit.disks[node].contents;
            let had_copy = history.may_contain(&previous.values, written)
                || previous.unreadable.contains(&shard.id)
                || written.write.has_level(Consistency::Any)
                    && previous.hint_targets(written).count() > contents.hint_targets(written).count();
            had_copy && !audit.has_protected_copy(history, written, shard)
        };
        let destroyed = select_points(audit, history, is_destroyed);
        let remaining = &audit.disks[node].contents.values;
        let mut removed =
            previous.values.iter().filter(|(key, id)| remaining.get(key) != Some(id)).peekable();
        let is_unpolled = cause == Cause::Rollback
            && removed.peek().is_some()
            && removed.all(|(_, id)| self.now_ns() < history.operations[*id].start_ns + POLL_INTERVAL_NS);
        self.mark_destroyed(history, destroyed, if is_unpolled { Cause::UnpolledRollback } else { cause });
        if cause == Cause::CorruptBlock {
            audit.corrupt_ns = Some(self.now_ns());
        }
        audit.mark_undone_deletes(history);
    }

    fn mark_destroyed(&self, history: &mut History, points: Vec<(OperationId, Key)>, cause: Cause) {
        for (write, key) in points {
            self.trace(|| format!("{cause:?} destroyed the last copy of {key} (write #{write})"));
            self.count("destroyed points", 1);
            let points = history.operations[write].points_mut().iter_mut();
            points.filter(|point| point.key == key).for_each(|point| point.destroyed_by = Some(cause));
        }
    }
}

/// Returns the number of replicas that each shard should have, or 0 if the database does not exist.
pub fn wanted_replicas(meta: &ClusterMeta) -> usize {
    let factor = policy(meta).map_or(0, |policy| policy.replica_n);
    meta.placement_nodes().len().min(factor as usize)
}

/// Returns the points that match `filter` and are not destroyed yet, including those of unfinished writes.
fn select_points(
    audit: &Audit,
    history: &History,
    filter: impl Fn(Written<'_>, &ShardInfo) -> bool,
) -> Vec<(OperationId, Key)> {
    let may_be_acknowledged =
        |written: &Written<'_>| written.write.is_acknowledged || written.write.end_ns.is_none();
    let points = history.points().filter(may_be_acknowledged).filter(|written| {
        written.point.destroyed_by.is_none()
            && written.point.key.shard(&audit.meta).is_some_and(|shard| filter(*written, shard))
    });
    points.map(|written| (written.id, written.point.key)).collect()
}
