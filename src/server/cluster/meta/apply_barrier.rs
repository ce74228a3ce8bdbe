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

use tidemark_engine::data::NodeId;
use tidemark_engine::data::binary::{decode_prefix, encode};
use tidemark_engine::task::join::join_all;

use crate::cluster::{NodeState, Nodes, RpcMethod};
use crate::cores::Cores;

/// Short, because a healthy node needs only two disk writes to apply a command.
const APPLY_TIMEOUT: Duration = Duration::from_millis(500);

/// Waits for peers to apply metadata commands.
#[derive(Default)]
pub(crate) struct ApplyBarrier {
    /// The last index that each slow node failed to apply in time.
    missed_indexes: RefCell<BTreeMap<NodeId, u64>>,
}

impl ApplyBarrier {
    /// Waits until `members` have applied `index`, or until the timeout. `applied_index` is an earlier index
    /// that all reachable nodes have applied. A slow node is waited for again once `applied_index` reaches
    /// the index that it missed.
    pub(crate) async fn wait(
        &self,
        nodes: &dyn Nodes,
        mut members: Vec<NodeId>,
        index: u64,
        applied_index: u64,
    ) {
        self.missed_indexes.borrow_mut().retain(|_, missed| *missed > applied_index);
        members.retain(|node| {
            *node != nodes.local_id()
                && nodes.state(*node) != NodeState::Unreachable
                && !self.missed_indexes.borrow().contains_key(node)
        });
        let requests = members.into_iter().map(async |node| {
            if nodes.call(node, RpcMethod::WaitApplied, encode(&index), APPLY_TIMEOUT).await
                != Ok(encode(&true))
            {
                self.missed_indexes.borrow_mut().insert(node, index);
            }
        });
        join_all(requests.collect()).await;
    }
}

/// Handles [`RpcMethod::WaitApplied`] on core 0. `cores` is `None` during startup. Returns `None` if the
/// request cannot be decoded.
pub(crate) async fn serve(cores: Option<&Cores>, body: &[u8]) -> Option<Vec<u8>> {
    let index = decode_prefix(body).ok()?;
    let Some(cores) = cores else { return Some(encode(&false)) };
    Some(encode(&cores.runtime().timeout(APPLY_TIMEOUT, cores.view().wait_for_index(index)).await.is_some()))
}
