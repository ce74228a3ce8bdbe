//! Clusters: replication, membership and their commands.

pub mod cluster;
pub mod cluster_commands;
mod cluster_recover;
mod decommission;
mod health;
mod narrow_link;
mod nodes;
mod partitions;
mod rebalancing;
mod shutdown;
mod stalled_peer;
mod two_nodes;
