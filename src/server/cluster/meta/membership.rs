//! Tells a running process that its node was removed, or that another process has taken the node over.
//!
//! Such a process receives no more Raft messages, so it has to ask. Only a committed fact fences it. A peer
//! that is unreachable, has no metadata, or has older metadata has no effect.
//!
//! [`RpcMethod::CheckMembership`]: the request is an [`Announcement`], and the response is a [`Standing`].
//! A flag follows it if the caller was decommissioned.

use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::binary_struct;
use tidemark_engine::data::NodeId;
use tidemark_engine::data::binary::{decode_prefix, encode};
use tidemark_engine::task::join::join_all;
use tidemark_meta::{ClusterMeta, Command, Leader, MetaStore, NodeInfo};
use tidemark_runtime::Priority;

use super::discovery::{self, Claim};
use crate::cluster::{Nodes, RpcMethod};
use crate::cores::Cores;

/// With one housekeeping tick between rounds, every peer is asked at least every two seconds.
const RPC_TIMEOUT: Duration = Duration::from_secs(1);

/// The caller's entry in its own metadata. A peer that has missed the caller's arrival or change of address
/// needs it to respond to Raft messages, without which it could never catch up with this caller as leader.
pub(crate) struct Announcement {
    pub index: u64,
    pub node: NodeInfo,
}

binary_struct!(Announcement { index, node });

impl Announcement {
    /// Decodes a request from the node `from`. Returns `None` unless its metadata is newer than `meta`.
    pub(crate) fn newer_than(meta: &ClusterMeta, from: NodeId, body: &[u8]) -> Option<Self> {
        let announced = decode_prefix::<Option<Self>>(body).ok()??;
        (announced.node.id == from && announced.index > meta.index).then_some(announced)
    }
}

/// What one version of the metadata says about a node.
struct Standing {
    index: u64,
    is_removed: bool,
    /// The registered incarnation, or 0 if there is none.
    incarnation: u64,
}

binary_struct!(Standing { index, is_removed, incarnation });

impl Standing {
    fn of(node: NodeId, meta: &ClusterMeta) -> Self {
        let incarnation = meta.member(node).map_or(0, |info| info.incarnation);
        Self { index: meta.index, is_removed: meta.has_removed(node), incarnation }
    }
}

/// Asks all peers about once a second for this node's standing. On the leader, it also raises the feature
/// level. Runs on core 0 until the node is fenced.
pub(crate) async fn run(cores: Cores, nodes: Rc<dyn Nodes>, meta_store: MetaStore) {
    let (local, incarnation) = (NodeId(cores.node()), meta_store.incarnation());
    // The first index at which this process was seen to be registered.
    let mut registered_at = None;
    while cores.fence_reason().is_none() {
        let meta = cores.view().current();
        if meta.nodes.len() < 2 {
            cores.view().wait_for_index(meta.index + 1).await;
            continue;
        }
        let own = Standing::of(local, &meta);
        registered_at = registered_at.or((own.incarnation == incarnation).then_some(own.index));
        let check = async |standing: Standing, was_decommissioned: bool| {
            if standing.is_removed && standing.index > meta.index {
                cores.fence_as_removed(was_decommissioned);
            } else if standing.incarnation != incarnation
                && registered_at.is_some_and(|at| standing.index > at)
            {
                cores.fence(format!("another process has taken over node {local}; stop this one"));
                // The other process has the same Raft member ID.
                let _ = meta_store.close().await;
            }
        };
        check(own, false).await;
        let peers = meta.nodes.iter().map(|node| node.id).filter(|node| *node != local);
        let request = encode(&meta.node(local).cloned().map(|node| Announcement { index: meta.index, node }));
        let requests = peers.map(async |peer| {
            let response = nodes.call(peer, RpcMethod::CheckMembership, request.clone(), RPC_TIMEOUT).await;
            if let Some((standing, was_decommissioned)) =
                response.ok().and_then(|bytes| decode_response(&bytes))
            {
                check(standing, was_decommissioned).await;
            } else if let Some(info) = meta.node(peer) {
                // The peer may have lost its directories, and must not serve as a cluster of its own.
                let claim = Claim { cluster: meta.cluster_id, node: peer, address: info.tcp_address.clone() };
                cores.runtime().spawn(Priority::Control, discovery::send_claim(&*nodes, claim));
            }
        });
        join_all(requests.collect()).await;
        let level = meta.supported_feature_level();
        if level > meta.feature_level && meta_store.leader() == Leader::Local {
            cores
                .runtime()
                .timeout(RPC_TIMEOUT, meta_store.propose(Command::RaiseFeatureLevel { level }))
                .await;
        }
        cores.runtime().housekeeping_tick().await;
    }
}

/// Waits for the lease of each node that is removed by force, so that later writes need not. The leader then
/// clears the record, which would otherwise make them wait again after every restart. Runs on core 0.
pub(crate) async fn settle_forced_removals(cores: Cores, meta_store: MetaStore) {
    let mut settled = 0;
    while cores.fence_reason().is_none() {
        let (meta, removal) = (cores.view().current(), cores.view().last_forced_removal());
        if removal > settled {
            if cores.wait_for_leases(Vec::new()).await.is_ok() {
                settled = removal;
                continue;
            }
        } else if meta.last_forced_removal == 0 {
            cores.view().wait_for_index(meta.index + 1).await;
            continue;
        } else if meta_store.is_single_node() || meta_store.leader() == Leader::Local {
            meta_store.propose(Command::ForgetForcedRemoval { index: meta.last_forced_removal }).await;
        }
        cores.runtime().housekeeping_tick().await;
    }
}

/// Handles [`RpcMethod::CheckMembership`].
pub(crate) fn serve(meta: &ClusterMeta, from: NodeId) -> Vec<u8> {
    let standing = Standing::of(from, meta);
    if meta.topology.was_decommissioned(from) { encode(&(standing, true)) } else { encode(&standing) }
}

fn decode_response(bytes: &[u8]) -> Option<(Standing, bool)> {
    decode_prefix(bytes).ok().or_else(|| Some((decode_prefix(bytes).ok()?, false)))
}
