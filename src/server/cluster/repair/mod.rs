//! Moves shard data between nodes: to repair replicas, to give shards new owners, and for backups.
//!
//! This module must not know about hint queues.

pub(crate) mod anti_entropy;
pub(crate) mod backup_source;
pub(crate) mod confirmation;
pub(crate) mod departure;
mod joins;
mod move_rate;
pub(crate) mod reconcile;
pub(crate) mod shard_files;
mod transfer;
