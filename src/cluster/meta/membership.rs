//! Tells a node that keeps running after `DROP SERVER` that it was removed.
//!
//! Such a node receives no more Raft messages, so it has to ask. Only a committed removal fences it. A peer
//! that is unreachable, has no metadata, or has not applied the node's join has no effect.
//!
//! [`RpcMethod::CheckMembership`]: the request is empty. The response is the peer's metadata index if that
//! metadata proves that the caller was removed, and otherwise `None`.

use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::model::NodeId;
use tidemark_engine::model::binary::{decode_exact, encode};
use tidemark_engine::task::join::join_all;
use tidemark_meta::ClusterMeta;

use crate::cluster::{Nodes, RpcMethod};
use crate::cores::Cores;

/// With one housekeeping tick between rounds, every peer is asked at least every two seconds.
const RPC_TIMEOUT: Duration = Duration::from_secs(1);

/// Asks all peers about once a second whether this node was removed. Runs on core 0 until the node is fenced.
pub(crate) async fn run(cores: Cores, nodes: Rc<dyn Nodes>) {
    while cores.fence_reason().is_none() {
        let meta = cores.view().current();
        if meta.nodes.len() < 2 {
            cores.view().wait_for_index(meta.index + 1).await;
            continue;
        }
        let peers = meta.nodes.iter().map(|node| node.id).filter(|node| node.0 != cores.node());
        let requests = peers.map(async |peer| {
            let response = nodes.call(peer, RpcMethod::CheckMembership, Vec::new(), RPC_TIMEOUT).await;
            let removed_as_of = response.ok().and_then(|bytes| decode_exact::<Option<u64>>(&bytes).ok()?);
            if removed_as_of.is_some_and(|index| index > meta.index) {
                cores.fence_as_removed();
            }
        });
        join_all(requests.collect()).await;
        cores.runtime().housekeeping_tick().await;
    }
}

/// Handles [`RpcMethod::CheckMembership`].
pub(crate) fn serve(meta: &ClusterMeta, from: NodeId) -> Vec<u8> {
    encode(&meta.has_removed(from).then_some(meta.index))
}
