//! The server's side of `tidemarkd cluster`. Each command collects a [`report`] from every node, and decides
//! from that [`overview`]. A replica or a vote counts only if its own node has just confirmed it.

pub(crate) mod can_stop;
pub(crate) mod decommission;
pub(crate) mod overview;
pub(crate) mod remove;
pub(crate) mod report;
pub(crate) mod single_replica;
pub(crate) mod status;

#[cfg(test)]
pub(crate) mod tests;

/// The server's own statistics. They have one replica by default, which must not block every command.
pub(crate) const STATISTICS_DATABASE: &str = "_internal";

/// The number of shards to examine without yielding.
const SHARDS_PER_YIELD: usize = 1_024;

/// Nodes poll each other once a second, and wait up to 1.5 seconds for a response.
const POLL_DELAY_MAX_NS: u64 = 3_000_000_000;
