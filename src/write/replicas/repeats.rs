//! A client that hears 503 sends the same again and again. While owners are away that its level needs, each repeat would be stored
//! and hinted once more, and the way back grow longer. So a batch that was refused for that goes nowhere while it would be again.

use std::cell::RefCell;
use std::collections::HashSet;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::cluster::{NodeState, Nodes};
use crate::write::{Consistency, Routed, WriteError};

/// Batches that a core remembers; then it begins anew.
const KNOWN_MAX: usize = 1 << 16;

/// The hashes of batches whose level could not be met when they came.
#[derive(Default)]
pub struct Repeats(RefCell<HashSet<u64>>);

impl Repeats {
    /// Refuses a batch that has come before and cannot succeed now either. The batch has no version afterwards.
    pub fn check(
        &self,
        routed: &mut Routed,
        level: Consistency,
        nodes: &dyn Nodes,
    ) -> Result<(), WriteError> {
        let shard = routed.shard();
        let away = || {
            shard.serving().filter(|node| *node != nodes.this() && nodes.state(*node) == NodeState::Silent)
        };
        let Some(first) = away().next() else { return Ok(()) };
        let owners = shard.serving().count();
        let there = owners.saturating_sub(away().count());
        if level.counts_hints() || there >= level.required(owners) {
            return Ok(());
        }
        routed.write.batch.set_version((0, 0));
        let hash = xxh3_64_with_seed(routed.write.batch.as_bytes(), routed.write.shard.0);
        let mut known = self.0.borrow_mut();
        if known.len() == KNOWN_MAX {
            known.clear();
        }
        if known.insert(hash) {
            return Ok(());
        }
        Err(match there {
            0 => WriteError::Unreached(format!("write failed: node {first} does not answer")),
            _ => WriteError::too_few_replicas(),
        })
    }
}
