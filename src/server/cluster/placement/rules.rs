//! The changes that a shard needs even while rebalancing is paused. Each rule returns the new owners.

use tidemark_engine::data::NodeId;
use tidemark_meta::OwnerState::{Joining, Leaving, Serving};
use tidemark_meta::ShardOwner;

use super::plan::{Plan, Shard, staying, with_leaving};

impl Plan<'_> {
    /// Removes the joining owners that cannot finish or are no longer wanted. Their partial copies are
    /// deleted, so a sound replica must exist.
    pub(super) fn cancel_copies(&mut self, shard: Shard<'_>) -> Option<Vec<ShardOwner>> {
        let before = &shard.info.owners;
        before.iter().find(|owner| owner.state == Joining)?;
        shard.info.serving_replicas().find(|node| self.is_sound(shard, *node))?;
        let complete = before.iter().filter(|it| it.state != Joining && self.may_own_shards(it.node));
        let is_optional = complete.count() >= shard.wanted;
        let is_unwanted = is_optional && self.inputs.meta.topology.is_rebalancing_paused
            || before.iter().filter(|it| it.state == Serving && self.may_own_shards(it.node)).count()
                >= shard.wanted;
        let has_alternative = || is_optional || self.loads.keys().any(|node| self.can_store(shard, *node));
        let is_canceled = |node| {
            is_unwanted
                || !self.may_own_shards(node)
                || self.inputs.failed.contains(&node) && has_alternative()
        };
        let losses = &self.inputs.meta.losses;
        let is_rejoining = |node| losses.of_data_directory(node, shard.info.id).next().is_some();
        let mut owners = before.clone();
        owners.retain(|it| it.state != Joining || !is_canceled(it.node) || is_rejoining(it.node));
        owners.iter_mut().filter(|owner| owner.state == Leaving).for_each(|owner| owner.state = Serving);
        (owners.len() < before.len()).then_some(owners)
    }

    pub(super) fn add_missing_replicas(&mut self, shard: Shard<'_>) -> Option<Vec<ShardOwner>> {
        let is_short = |owners: &[ShardOwner]| staying(owners).count() < shard.wanted;
        let mut owners = is_short(&shard.info.owners).then(|| shard.info.owners.clone())?;
        self.has_more_work = true;
        let can_stay = |owner: &&mut ShardOwner| owner.state == Leaving && self.may_own_shards(owner.node);
        owners.iter_mut().filter(can_stay).for_each(|owner| owner.state = Serving);
        while is_short(&owners)
            && let Some(node) = self.best_target(shard, &owners)
        {
            owners.push(self.new_owner(shard, node));
        }
        (owners != shard.info.owners).then_some(owners)
    }

    /// Gives up one surplus replica, or moves one away from a node that may not own shards.
    pub(super) fn remove_unwanted_replica(&mut self, shard: Shard<'_>) -> Option<Vec<ShardOwner>> {
        let owners = &shard.info.owners;
        let nodes = || owners.iter().map(|owner| owner.node);
        let has_surplus = owners.len() > shard.wanted;
        if shard.info.is_moving() || !has_surplus && nodes().all(|node| self.may_own_shards(node)) {
            return None;
        }
        self.has_more_work = true;
        let worst = nodes().max_by_key(|&node| {
            (!self.may_own_shards(node), self.zone_count(owners, node, node), self.rank(shard, node))
        })?;
        let owners = with_leaving(shard, worst);
        if !has_surplus {
            return Some(self.moved(shard, worst, self.best_target(shard, &owners)?));
        }
        // Without a replacement, the leaving owner stops serving at once.
        let can_take_over = |node| {
            self.is_writable(node)
                && self.is_sound(shard, node)
                && self.inputs.progress.is_verified(node, shard.info)
        };
        nodes().filter(|node| *node != worst).all(can_take_over).then_some(owners)
    }

    /// Returns whether a replica can be copied.
    pub(super) fn is_sound(&self, shard: Shard<'_>, node: NodeId) -> bool {
        self.inputs.usage.contains_key(&node) && !self.inputs.progress.is_corrupt(node, shard.info.id)
    }

    /// Waits for the best node if its queue is full, because a copy to another would have to move again.
    /// Also waits for a source, so that the queues hold only copies that can run.
    fn best_target(&self, shard: Shard<'_>, owners: &[ShardOwner]) -> Option<NodeId> {
        shard.info.serving_replicas().find(|node| self.is_sound(shard, *node))?;
        let is_free =
            |node: &NodeId| self.can_store(shard, *node) && owners.iter().all(|it| it.node != *node);
        let nodes = self.loads.keys().copied().filter(is_free);
        let best = nodes.min_by_key(|&node| (self.zone_count(owners, node, node), self.rank(shard, node)))?;
        self.can_queue(best, shard.is_live).then_some(best)
    }
}
