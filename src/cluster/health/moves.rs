//! Finds the shards that moved to or from a node between two versions of the metadata.

use std::sync::Arc;

use hashbrown::HashMap;
use tidemark_engine::model::NodeId;
use tidemark_meta::{ClusterMeta, OwnerState, RetentionPolicyInfo, ShardInfo};

/// A change in a node's ownership of a shard.
pub(super) struct Move<'a> {
    pub database: &'a str,
    pub shard: &'a ShardInfo,
    /// The node's new state, or `None` if it no longer owns the shard.
    pub state: Option<OwnerState>,
}

/// Returns the changes in `node`'s ownership of the shards that are live in both versions.
pub(super) fn between<'a>(old: &ClusterMeta, new: &'a ClusterMeta, node: NodeId) -> Vec<Move<'a>> {
    let old_policies = old.databases.iter().flat_map(|database| &database.retention_policies);
    let old_policies: HashMap<_, _> = old_policies.map(|policy| (policy.id, policy)).collect();
    let state = |shard: &ShardInfo| shard.owner(node).map(|owner| owner.state);
    let mut moves = Vec::new();
    for database in &new.databases {
        for policy in &database.retention_policies {
            let Some(old_policy) = old_policies.get(&policy.id).filter(|old| !Arc::ptr_eq(old, policy))
            else {
                continue;
            };
            for (before, shard) in shards_of_changed_groups(old_policy, policy) {
                if state(before) != state(shard) {
                    moves.push(Move { database: &database.name, shard, state: state(shard) });
                }
            }
        }
    }
    moves
}

/// Returns both versions of each shard in the groups that have changed.
fn shards_of_changed_groups<'old, 'new>(
    old: &'old RetentionPolicyInfo,
    new: &'new RetentionPolicyInfo,
) -> impl Iterator<Item = (&'old ShardInfo, &'new ShardInfo)> {
    // Both lists are sorted by start time, and live groups do not overlap.
    let mut old_groups = old.live_groups().peekable();
    let changed = new.live_groups().filter_map(move |group| {
        while old_groups.next_if(|old| old.start < group.start).is_some() {}
        let before = old_groups.next_if(|old| old.id == group.id)?;
        (!Arc::ptr_eq(before, group)).then_some((before, group))
    });
    changed.flat_map(|(before, group)| {
        before.shards.iter().zip(&group.shards).filter(|(old, new)| old.id == new.id)
    })
}
