//! A command is answered when the other nodes have its effect, too: behind a load balancer the next request goes to any of them.
//!
//! One that is silent is not waited for. One that takes too long delays a single command, and no other until it has caught up.
//!
//! [`Call::Reached`]: asked varint an index of the catalogue, answered u8 whether all cores of the node have it.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use tidemark_engine::model::NodeId;
use tidemark_engine::model::coded::{bytes_of, whole};
use tidemark_engine::together::together;

use super::{Call, NodeState, Nodes};
use crate::cores::Cores;

/// A node that is well needs two writes to its disk.
const WAIT_MAX: Duration = Duration::from_millis(500);

/// The side that waits.
#[derive(Default)]
pub struct Spread {
    /// By node, the last index that it did not have in time.
    missed: RefCell<BTreeMap<NodeId, u64>>,
}

impl Spread {
    /// Until `members` have the catalogue up to `index`. All that are there are known to have it up to `known`.
    pub async fn wait(&self, nodes: &dyn Nodes, mut members: Vec<NodeId>, index: u64, known: u64) {
        self.missed.borrow_mut().retain(|_, missed| *missed > known);
        members.retain(|node| {
            *node != nodes.this()
                && nodes.state(*node) != NodeState::Silent
                && !self.missed.borrow().contains_key(node)
        });
        let asked = members.into_iter().map(async |node| {
            if nodes.call(node, Call::Reached, bytes_of(&index), WAIT_MAX).await != Ok(bytes_of(&true)) {
                self.missed.borrow_mut().insert(node, index);
            }
        });
        together(asked.collect()).await;
    }
}

/// Answers [`Call::Reached`] on core 0, without `cores` while they start. `None`: the body is of another release.
pub async fn serve(cores: Option<&Cores>, body: &[u8]) -> Option<Vec<u8>> {
    let index = whole(body).ok()?;
    let Some(cores) = cores else { return Some(bytes_of(&false)) };
    Some(bytes_of(&cores.runtime().timeout(WAIT_MAX, cores.view().reached(index)).await.is_some()))
}
