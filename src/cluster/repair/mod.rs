//! Transfers shard files between nodes, for rebalancing, anti-entropy and backups.
//!
//! This module must not know about hint queues. It reports missing writes through a
//! [`GapRecorder`](super::replication::gap::GapRecorder).

pub(crate) mod anti_entropy;
mod backoff;
pub(crate) mod backup_source;
mod departure;
pub(crate) mod shard_copy;
