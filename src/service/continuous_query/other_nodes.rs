//! Collects the late points that other nodes received.
//!
//! A late point is a point written to a window that a continuous query has already computed. A watch tells a
//! node in which source and time range to track late points for one query.
//!
//! The node that receives a write records the time ranges of its late points. In every round, before it runs
//! any query, the leader sends the new watches to each other node and collects the recorded ranges. A node
//! that misses rounds keeps recording, and returns its ranges when it is reachable again.
//!
//! A node on an older release rejects this request. Its late points are not recomputed.

use std::collections::BTreeMap;
use std::time::Duration;

use tidemark_engine::model::NodeId;
use tidemark_engine::model::binary::{decode_exact, encode};
use tidemark_engine::task::join::join_all;
use tidemark_runtime::{Priority, Runtime};

use crate::cluster::{NodeState, Nodes, RpcMethod};
use crate::cores::{LateRanges, LateWatch};
use crate::statement::cluster_queries::NodeRequest;

/// How long a round waits for a node. A later response is used by a later round.
const ROUND_WAIT_MAX: Duration = Duration::from_secs(1);

/// The RPC timeout. It is long because a node clears its recorded ranges when it responds, so a response that
/// times out loses them.
const RPC_TIMEOUT: Duration = Duration::from_secs(60);

/// The leader's state for every other node.
#[derive(Default)]
pub(crate) struct OtherNodes {
    by_node: BTreeMap<NodeId, NodeExchange>,
}

#[derive(Default)]
struct NodeExchange {
    /// The request in flight. It disconnects if the request fails.
    response: Option<flume::Receiver<Vec<LateRanges>>>,
}

impl OtherNodes {
    /// Sends `watches` to `members`, and returns the time ranges that received late points.
    pub(crate) async fn exchange(
        &mut self,
        nodes: &dyn Nodes,
        runtime: &Runtime,
        members: &[NodeId],
        watches: &[LateWatch],
    ) -> Vec<LateRanges> {
        self.by_node.retain(|node, _| members.contains(node));
        for node in members.iter().filter(|node| **node != nodes.local_id()) {
            self.by_node.entry(*node).or_default();
        }
        let exchanges = self.by_node.iter_mut().map(|(node, exchange)| async move {
            let mut late_ranges = exchange.take_delayed_response();
            late_ranges.extend(exchange.call(nodes, runtime, *node, watches).await.unwrap_or_default());
            late_ranges
        });
        join_all(exchanges.collect()).await.into_iter().flatten().collect()
    }
}

impl NodeExchange {
    /// Returns the response to an earlier round's request, if it has arrived since.
    fn take_delayed_response(&mut self) -> Vec<LateRanges> {
        let completed = self.response.take_if(|response| !response.is_empty() || response.is_disconnected());
        completed.and_then(|response| response.try_recv().ok()).unwrap_or_default()
    }

    /// Sends `watches` to the node and returns its recorded ranges. Returns `None` if the node is
    /// unreachable, an earlier request is still in flight, or no response arrives in time.
    async fn call(
        &mut self,
        nodes: &dyn Nodes,
        runtime: &Runtime,
        node: NodeId,
        watches: &[LateWatch],
    ) -> Option<Vec<LateRanges>> {
        if self.response.is_some() || nodes.state(node) == NodeState::Unreachable {
            return None;
        }
        let call = nodes.call(
            node,
            RpcMethod::Core,
            encode(&NodeRequest::ExchangeLate(watches.to_vec())),
            RPC_TIMEOUT,
        );
        let (sender, response) = flume::bounded(1);
        runtime.spawn(Priority::Control, async move {
            if let Some(late_ranges) = call.await.ok().and_then(|bytes| decode_exact(&bytes).ok()) {
                let _ = sender.try_send(late_ranges);
            }
        });
        let response = self.response.insert(response);
        let received = runtime.timeout(ROUND_WAIT_MAX, response.recv_async()).await?;
        self.response = None;
        received.ok()
    }
}
