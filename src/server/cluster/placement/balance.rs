//! The optional moves: they spread replicas over zones, then live writes over nodes, and then bytes. None
//! undoes the work of an earlier kind, so they come to an end.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use tidemark_engine::data::NodeId;
use tidemark_meta::ShardOwner;

use super::plan::{Plan, Shard};

/// Two nodes are in balance if their bytes differ by at most this much of the mean.
const TOLERANCE_PERCENT: u64 = 5;

/// Rebalancing leaves this much of a node's space free, so that it cannot fill a small disk.
const RESERVE_PERCENT: u64 = 20;

/// The search for a shard to move first looks in groups of which the source has this many more shards than
/// the target. That also spreads the queries for any one time range.
const GROUP_GAPS: [isize; 3] = [2, 1, isize::MIN];

impl Plan<'_> {
    pub(super) async fn balance(&mut self) {
        self.has_more_work |= self.loads.keys().any(|node| self.is_writable(*node) && !self.is_ready(*node));
        self.apply(Self::spread_over_zones).await;
        self.apply(|plan, shard| plan.spread_writes(shard, 2)).await;
        self.apply(|plan, shard| plan.spread_writes(shard, 1)).await;
        self.balance_bytes().await;
    }

    fn spread_over_zones(&mut self, shard: Shard<'_>) -> Option<Vec<ShardOwner>> {
        let owners = &shard.info.owners;
        owners.iter().find(|owner| self.zone_count(owners, owner.node, owner.node) > 0)?;
        self.best_move(shard, |from, to| {
            self.zone_count(owners, to, from) < self.zone_count(owners, from, from)
        })
    }

    /// A group that cannot be divided evenly leaves its extra shards to the nodes with the fewest live ones.
    fn spread_writes(&mut self, shard: Shard<'_>, group_gap_min: isize) -> Option<Vec<ShardOwner>> {
        let is_better = |from, to| {
            let gap = self.group_gap(shard, from, to);
            gap >= group_gap_min && (gap > 1 || self.load(from).live_shards > self.load(to).live_shards + 1)
        };
        if shard.is_live { self.best_move(shard, is_better) } else { None }
    }

    fn best_move(
        &self,
        shard: Shard<'_>,
        is_better: impl Fn(NodeId, NodeId) -> bool,
    ) -> Option<Vec<ShardOwner>> {
        let owners = &shard.info.owners;
        let pairs = owners.iter().flat_map(|from| self.loads.keys().map(|to| (from.node, *to)));
        let possible = pairs.filter(|&(from, to)| is_better(from, to) && self.can_move(shard, from, to));
        let (from, to) = possible.min_by_key(|&(from, to)| {
            (self.zone_count(owners, to, from), self.rank(shard, to), Reverse(self.rank(shard, from)))
        })?;
        self.can_queue(to, shard.is_live).then(|| self.moved(shard, from, to))
    }

    /// Repeatedly moves a shard between the two nodes that differ most.
    async fn balance_bytes(&mut self) {
        let ready = self.loads.keys().filter(|node| self.is_ready(**node));
        let mut shards_by_node = BTreeMap::from_iter(ready.map(|node| (*node, Vec::new())));
        // In reverse, so that historical shards move first.
        for shard in self.shards.iter().rev() {
            for owner in &shard.info.owners {
                shards_by_node.entry(owner.node).and_modify(|shards| shards.push(*shard));
            }
            self.pace().await;
        }
        let nodes = || shards_by_node.keys().copied();
        let mean: u64 = nodes().map(|node| self.load(node).bytes / nodes().len() as u64).sum();
        // Each pair resumes its search where it stopped, so a pass takes time linear in the shards.
        let mut searches = BTreeMap::new();
        for (from, shards) in &shards_by_node {
            let candidates = GROUP_GAPS.into_iter().flat_map(|gap| shards.iter().map(move |it| (gap, *it)));
            searches.extend(nodes().map(|to| ((*from, to), candidates.clone())));
        }
        while !self.is_full() {
            let pairs = searches.iter_mut().filter(|((_, to), _)| self.can_queue(*to, false));
            let widest = pairs.max_by_key(|((from, to), _)| self.byte_gap(*from, *to));
            let Some((&(from, to), candidates)) = widest else { return };
            if self.byte_gap(from, to) <= mean / 100 * TOLERANCE_PERCENT {
                return;
            }
            match self.find_shard(candidates, from, to).await {
                Some(shard) => self.change(shard, self.moved(shard, from, to)),
                None => drop(searches.remove(&(from, to))),
            }
            futures_lite::future::yield_now().await;
        }
    }

    async fn find_shard<'s>(
        &self,
        candidates: impl Iterator<Item = (isize, Shard<'s>)>,
        from: NodeId,
        to: NodeId,
    ) -> Option<Shard<'s>> {
        // A move must narrow the gap by enough that a small change in size cannot reverse it.
        let bytes_max = self.byte_gap(from, to) / 4 * 3;
        let can_take_writes = self.load(from).live_shards > self.load(to).live_shards;
        for (group_gap_min, shard) in candidates {
            self.pace().await;
            if shard.bytes <= bytes_max
                && self.group_gap(shard, from, to) >= group_gap_min
                && (!shard.is_live || can_take_writes && group_gap_min > 0)
                && self.can_change(shard)
                && self.can_move(shard, from, to)
            {
                return Some(shard);
            }
        }
        None
    }

    fn byte_gap(&self, from: NodeId, to: NodeId) -> u64 {
        self.load(from).bytes.saturating_sub(self.load(to).bytes)
    }

    fn group_gap(&self, shard: Shard<'_>, from: NodeId, to: NodeId) -> isize {
        self.group_count(shard, from) as isize - self.group_count(shard, to) as isize
    }

    /// A node that has just started may not have reported its zone or all of its sizes.
    fn is_ready(&self, node: NodeId) -> bool {
        self.is_writable(node) && self.inputs.progress.steady.contains(&node)
    }

    fn can_move(&self, shard: Shard<'_>, from: NodeId, to: NodeId) -> bool {
        let (owners, load) = (&shard.info.owners, self.load(to));
        let free_bytes = self.inputs.usage.get(&to).map_or(0, |usage| usage.free_bytes);
        let free_bytes = free_bytes.saturating_sub(load.queued_bytes);
        let reserve = free_bytes.saturating_add(load.bytes) / 100 * RESERVE_PERCENT;
        let is_settled = |it: &ShardOwner| {
            self.may_own_shards(it.node) && self.is_ready(it.node) && self.is_sound(shard, it.node)
        };
        !shard.info.is_moving()
            && owners.len() == shard.wanted
            && self.is_ready(to)
            && self.can_store(shard, to)
            && free_bytes >= reserve + shard.bytes
            && owners.iter().all(is_settled)
            && self.zone_count(owners, to, from) <= self.zone_count(owners, from, from)
    }
}
