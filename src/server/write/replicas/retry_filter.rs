//! Rejects a client's retry early while too few owners are reachable for its consistency level.
//!
//! A client that gets a 503 resends the same batch. While too many owners are down for its consistency level,
//! every retry would be stored and hinted again, which would prolong recovery. A repeated batch is therefore
//! rejected without being written until the level can be met.

use std::cell::RefCell;
use std::collections::HashSet;
use tidemark_engine::data::Version;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::acks::too_few_replicas;
use crate::cluster::{NodeState, Nodes};
use crate::write::{Consistency, RoutedBatch, WriteError};

/// The hashes of batches that arrived while too few owners were reachable for their consistency level.
pub(crate) struct RetryFilter {
    hashes: RefCell<HashSet<u64>>,
    /// The set is cleared when it is full.
    hashes_max: usize,
}

impl RetryFilter {
    pub(crate) fn new(hashes_max: usize) -> Self {
        Self { hashes: RefCell::default(), hashes_max }
    }

    /// Rejects a batch that was seen before and still cannot meet `consistency`. May reset the batch's
    /// version to zero, so that retries of it have the same hash.
    pub(crate) fn check(
        &self,
        routed: &mut RoutedBatch,
        consistency: Consistency,
        nodes: &dyn Nodes,
    ) -> Result<(), WriteError> {
        let shard = routed.shard();
        let unreachable = || {
            consistency
                .counted_owners(shard)
                .filter(|node| *node != nodes.local_id() && nodes.state(*node) == NodeState::Unreachable)
        };
        let Some(first_unreachable) = unreachable().next() else { return Ok(()) };
        let owners = consistency.counted_owners(shard).count();
        let reachable = owners.saturating_sub(unreachable().count());
        if consistency.counts_hints() || reachable >= consistency.required_acks(owners) {
            return Ok(());
        }
        routed.write.batch.set_version(Version::default());
        let hash = xxh3_64_with_seed(routed.write.batch.as_bytes(), routed.write.shard.0);
        let mut seen_hashes = self.hashes.borrow_mut();
        if seen_hashes.len() == self.hashes_max {
            seen_hashes.clear();
        }
        if seen_hashes.insert(hash) {
            return Ok(());
        }
        Err(match reachable {
            0 => WriteError::ConsistencyNotMet(format!(
                "write failed: node {} is unreachable",
                nodes.name(first_unreachable)
            )),
            _ => too_few_replicas(consistency.required_acks(owners), first_unreachable, nodes),
        })
    }
}
