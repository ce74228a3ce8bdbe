//! The health of the cluster as this node sees it, for health checks, metrics and the log.
//!
//! Everything here is derived from the metadata and the published replication progress. It sends no RPCs, so
//! it also works while other nodes are down.

pub(crate) mod event_log;
pub(crate) mod majority;
mod moves;
pub(crate) mod shards;
#[cfg(test)]
mod tests;
