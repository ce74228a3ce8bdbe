//! The state of one planning pass: the changes so far, and the load that each node will have after them.

use std::collections::BTreeMap;

use hashbrown::HashMap;
use tidemark_engine::data::{NodeId, ShardGroupId, ShardId};
use tidemark_engine::task::YieldBudget;
use tidemark_meta::{ClusterMeta, OwnerChange, OwnerState, ShardGroupInfo, ShardInfo, ShardOwner};

use super::usage::Usage;
use crate::cores::ClusterProgress;

/// Keeps a log entry near 64 KiB.
const CHANGES_MAX: usize = 1_024;

/// The copies that may be queued on one node. They last it until the next pass.
pub(super) const QUEUED_COPIES_MAX: usize = 512;

/// Large shards have a shorter queue, because the watermark of a queued shard stands still.
const QUEUED_BYTES_MAX: u64 = 4 << 30;
const QUEUED_LARGE_COPIES_MAX: usize = 8;

/// What a replica weighs besides its rows, so that small shards are balanced by their number.
const REPLICA_OVERHEAD_BYTES: u64 = 64 << 10;

/// No shard is this large. The limit keeps the sums of reported sizes from overflowing.
const SHARD_BYTES_MAX: u64 = 1 << 42;

/// Approximate cost of examining one shard.
const SHARD_COST_NS: u64 = 300;

pub(super) struct Inputs<'a> {
    pub meta: &'a ClusterMeta,
    pub progress: &'a ClusterProgress,
    pub usage: BTreeMap<NodeId, Usage>,
    /// The nodes that have been unable to store replicas for a while.
    pub failed: Vec<NodeId>,
    /// In nanoseconds since the Unix epoch.
    pub now: i64,
}

#[derive(Clone, Copy)]
pub(super) struct Shard<'a> {
    pub group: &'a ShardGroupInfo,
    pub info: &'a ShardInfo,
    /// The number of replicas that it should have.
    pub wanted: usize,
    pub bytes: u64,
    /// Whether its time range has yet to end, so that it gets the live writes.
    pub is_live: bool,
}

/// The replicas of a node that are not leaving.
#[derive(Clone, Copy, Default)]
pub(super) struct Load {
    pub bytes: u64,
    pub live_shards: usize,
    pub queued_copies: usize,
    pub queued_bytes: u64,
}

pub(super) struct Plan<'a> {
    pub inputs: &'a Inputs<'a>,
    /// The live shards come first.
    pub shards: Vec<Shard<'a>>,
    /// The nodes that may own shards.
    pub loads: BTreeMap<NodeId, Load>,
    pub changes: Vec<OwnerChange>,
    /// Whether the next pass should follow soon.
    pub has_more_work: bool,
    /// The position of each shard in `changes`.
    positions: HashMap<ShardId, usize>,
    group_counts: HashMap<(ShardGroupId, NodeId), usize>,
    yield_budget: YieldBudget,
}

impl<'a> Plan<'a> {
    pub(super) async fn make(inputs: &'a Inputs<'a>) -> Self {
        let mut plan = Self {
            inputs,
            shards: Vec::new(),
            loads: inputs.meta.placement_nodes().into_iter().map(|node| (node, Load::default())).collect(),
            changes: Vec::new(),
            has_more_work: false,
            positions: HashMap::new(),
            group_counts: HashMap::new(),
            yield_budget: YieldBudget::new(),
        };
        plan.add_shards().await;
        plan.apply(Self::cancel_copies).await;
        plan.apply(Self::add_missing_replicas).await;
        plan.apply(Self::remove_unwanted_replica).await;
        if !inputs.meta.topology.is_rebalancing_paused {
            plan.balance().await;
        }
        plan
    }

    async fn add_shards(&mut self) {
        let (Inputs { meta, usage, now, .. }, mut sizes) = (self.inputs, HashMap::<ShardId, u64>::new());
        for &(shard, bytes) in usage.values().flat_map(|usage| &usage.shard_bytes) {
            let size = sizes.entry(shard).or_default();
            *size = bytes.clamp(*size, SHARD_BYTES_MAX);
            self.pace().await;
        }
        let mut historical = Vec::new();
        for policy in meta.databases.iter().flat_map(|database| &database.retention_policies) {
            let wanted = self.loads.len().min(policy.replica_n as usize).max(1);
            for (group, info) in
                policy.live_groups().flat_map(|it| it.shards.iter().map(move |info| (it, info)))
            {
                let bytes = REPLICA_OVERHEAD_BYTES + sizes.get(&info.id).unwrap_or(&0);
                let shard = Shard { group, info, wanted, bytes, is_live: group.end > *now };
                self.account(shard, &info.owners, 1);
                self.has_more_work |= info.is_moving();
                if shard.is_live { &mut self.shards } else { &mut historical }.push(shard);
                self.pace().await;
            }
        }
        self.shards.append(&mut historical);
    }

    /// Gives each shard that is still unchanged the owners that `rule` returns.
    pub(super) async fn apply(&mut self, rule: impl Fn(&mut Self, Shard<'a>) -> Option<Vec<ShardOwner>>) {
        for at in 0..self.shards.len() {
            let shard = self.shards[at];
            if self.can_change(shard)
                && let Some(owners) = rule(self, shard)
            {
                self.change(shard, owners);
            }
            self.pace().await;
        }
    }

    /// Accounts for examining a shard, and yields now and then.
    pub(super) async fn pace(&self) {
        self.yield_budget.consume(SHARD_COST_NS).await;
    }

    pub(super) fn is_full(&self) -> bool {
        self.changes.len() >= CHANGES_MAX
    }

    pub(super) fn can_change(&self, shard: Shard<'_>) -> bool {
        !self.is_full() && !self.positions.contains_key(&shard.info.id)
    }

    pub(super) fn change(&mut self, shard: Shard<'_>, owners: Vec<ShardOwner>) {
        self.account(shard, &shard.info.owners, -1);
        self.account(shard, &owners, 1);
        self.positions.insert(shard.info.id, self.changes.len());
        self.changes.push(OwnerChange { group: shard.group.id, before: shard.info.clone(), owners });
        self.has_more_work = true;
    }

    /// Adds the replicas to the loads if `sign` is 1, and subtracts them if it is -1.
    fn account(&mut self, shard: Shard<'_>, owners: &[ShardOwner], sign: isize) {
        let count = |count: &mut usize| *count = count.saturating_add_signed(sign);
        let weigh = |bytes: &mut u64| *bytes = bytes.saturating_add_signed(shard.bytes as i64 * sign as i64);
        for owner in staying(owners) {
            let Some(load) = self.loads.get_mut(&owner.node) else { continue };
            count(self.group_counts.entry((shard.group.id, owner.node)).or_default());
            weigh(&mut load.bytes);
            if shard.is_live {
                count(&mut load.live_shards);
            }
            if owner.state == OwnerState::Joining {
                count(&mut load.queued_copies);
                weigh(&mut load.queued_bytes);
            }
        }
    }

    pub(super) fn may_own_shards(&self, node: NodeId) -> bool {
        self.loads.contains_key(&node)
    }

    pub(super) fn load(&self, node: NodeId) -> Load {
        self.loads.get(&node).copied().unwrap_or_default()
    }

    /// Counts the replicas that `node` has in the shard's group.
    pub(super) fn group_count(&self, shard: Shard<'_>, node: NodeId) -> usize {
        self.group_counts.get(&(shard.group.id, node)).copied().unwrap_or(0)
    }

    /// Counts the owners that stay in the zone of `node`, other than `except`.
    pub(super) fn zone_count(&self, owners: &[ShardOwner], node: NodeId, except: NodeId) -> usize {
        let topology = &self.inputs.meta.topology;
        staying(owners).filter(|owner| owner.node != except && topology.share_zone(node, owner.node)).count()
    }

    /// Orders the nodes for a replica of `shard`, from the best to the worst.
    pub(super) fn rank(&self, shard: Shard<'_>, node: NodeId) -> (usize, usize, u64) {
        let load = self.load(node);
        match shard.is_live {
            true => (self.group_count(shard, node), load.live_shards, load.bytes),
            false => (0, 0, load.bytes),
        }
    }

    pub(super) fn is_writable(&self, node: NodeId) -> bool {
        self.inputs.usage.get(&node).is_some_and(|usage| usage.is_writable)
    }

    /// A node that has yet to learn that it lost the shard would keep its old replica. A copy needs twice
    /// its size.
    pub(super) fn can_store(&self, shard: Shard<'_>, node: NodeId) -> bool {
        let Some(usage) = self.inputs.usage.get(&node) else { return false };
        usage.is_writable
            && usage.index >= shard.info.epoch
            && !shard.info.has_replica_on(node)
            && usage.free_bytes.saturating_sub(self.load(node).queued_bytes) / 2 >= shard.bytes
    }

    /// Live shards are not held back by their size, because a joining owner takes their writes at once.
    pub(super) fn can_queue(&self, node: NodeId, is_live: bool) -> bool {
        let Load { queued_copies, queued_bytes, .. } = self.load(node);
        queued_copies < QUEUED_COPIES_MAX
            && (is_live || queued_copies < QUEUED_LARGE_COPIES_MAX || queued_bytes < QUEUED_BYTES_MAX)
    }

    /// Returns a joining owner on the core of `node` that has the fewest shards of the group.
    pub(super) fn new_owner(&self, shard: Shard<'_>, node: NodeId) -> ShardOwner {
        let planned = shard.group.shards.iter().flat_map(|info| match self.positions.get(&info.id) {
            Some(at) => &self.changes[*at].owners,
            None => &info.owners,
        });
        let slots = Vec::from_iter(planned.filter(|owner| owner.node == node).map(|owner| owner.slot));
        let cores = self.inputs.meta.node(node).map_or(1, |info| u64::from(info.cores.max(1)));
        let first = slots.iter().map(|slot| slot.wrapping_add(1)).fold(shard.group.id.0, u64::max);
        let candidates = (0..cores.min(slots.len() as u64 + 1)).map(|step| first.wrapping_add(step));
        let slot =
            candidates.min_by_key(|slot| slots.iter().filter(|it| *it % cores == slot % cores).count());
        ShardOwner { node, slot: slot.unwrap_or(first), state: OwnerState::Joining }
    }

    /// Returns the owners of `shard` during a move.
    pub(super) fn moved(&self, shard: Shard<'_>, from: NodeId, to: NodeId) -> Vec<ShardOwner> {
        [with_leaving(shard, from), vec![self.new_owner(shard, to)]].concat()
    }
}

pub(super) fn staying(owners: &[ShardOwner]) -> impl Iterator<Item = &ShardOwner> {
    owners.iter().filter(|owner| owner.state != OwnerState::Leaving)
}

/// Returns the owners of `shard`, with `node` leaving.
pub(super) fn with_leaving(shard: Shard<'_>, node: NodeId) -> Vec<ShardOwner> {
    let mut owners = shard.info.owners.clone();
    owners.iter_mut().filter(|owner| owner.node == node).for_each(|owner| owner.state = OwnerState::Leaving);
    owners
}
