//! Chooses the core that owns each shard, and the core that decides each shard group's field types (its type
//! authority core).
//!
//! The assignment is never persisted, so a restart with a different number of cores just redistributes the
//! shards.

use tidemark_engine::data::ShardGroupId;

/// Returns the core that stores a shard replica. `slot` is the placement index that the metadata assigns to
/// that replica on its node. See `meta::shard_group::assign_slots`.
pub(crate) fn core_of(slot: u64, cores: usize) -> usize {
    (slot % cores as u64) as usize
}

/// Returns the core that decides a shard group's field types. If another node decides them, this core stores
/// the types that the other node assigned.
pub(crate) fn type_authority_core(group: ShardGroupId, cores: usize) -> usize {
    (group.0 % cores as u64) as usize
}
