//! Transfers shard files between nodes, for rebalancing, anti-entropy and backups.

pub mod anti_entropy;
pub mod backup_source;
pub mod shard_copy;
