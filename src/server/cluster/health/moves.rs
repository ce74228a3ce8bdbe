//! Finds the shards that moved to or from a node between two versions of the metadata.

use tidemark_engine::data::NodeId;
use tidemark_meta::{ClusterMeta, OwnerState, ShardInfo};

/// A change in a node's ownership of a shard.
pub(super) struct Move<'a> {
    pub database: &'a str,
    pub shard: &'a ShardInfo,
    /// The node's new state, or `None` if it no longer owns the shard.
    pub state: Option<OwnerState>,
}

/// Returns the changes in `node`'s ownership of the shards that are live in both versions.
pub(super) fn between<'a>(old: &'a ClusterMeta, new: &'a ClusterMeta, node: NodeId) -> Vec<Move<'a>> {
    let state = |shard: &ShardInfo| shard.owner(node).map(|owner| owner.state);
    let moves = new.shards_changed_since(old).into_iter().filter_map(|change| {
        let (database, before, shard) = (change.database, change.old?, change.new?);
        (state(before) != state(shard)).then(|| Move { database, shard, state: state(shard) })
    });
    moves.collect()
}
