//! Delays the response to a metadata command until the other nodes have applied it, because a load balancer
//! may send the client's next request to any of them.
//!
//! Unreachable nodes are skipped. A slow node delays one command and is then skipped until it catches up.
//!
//! [`RpcMethod::WaitApplied`]: the request is a metadata index as a varint. The response is a `u8` that says
//! whether all cores of the node have applied it.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use tidemark_engine::model::NodeId;
use tidemark_engine::model::binary::{bytes_of, whole};
use tidemark_engine::task::join::together;

use crate::cluster::{Call, NodeState, Nodes};
use crate::cores::Cores;

/// A healthy node needs only two disk writes to apply a command.
const WAIT_MAX: Duration = Duration::from_millis(500);

/// Waits for peers to apply metadata commands.
#[derive(Default)]
pub struct Spread {
    /// The last index that each slow node failed to apply in time.
    missed: RefCell<BTreeMap<NodeId, u64>>,
}

impl Spread {
    /// Waits until `members` have applied `index`, or until the timeout. All reachable nodes are known to
    /// have applied `applied_index`.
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

/// Handles [`RpcMethod::WaitApplied`] on core 0. `cores` is `None` during startup. Returns `None` if the
/// request cannot be decoded.
pub async fn serve(cores: Option<&Cores>, body: &[u8]) -> Option<Vec<u8>> {
    let index = whole(body).ok()?;
    let Some(cores) = cores else { return Some(bytes_of(&false)) };
    Some(bytes_of(&cores.runtime().timeout(WAIT_MAX, cores.view().reached(index)).await.is_some()))
}
