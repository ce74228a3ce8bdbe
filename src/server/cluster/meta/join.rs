//! The messages of [`RpcMethod::Join`](crate::cluster::RpcMethod::Join), and the checks that need no I/O.
//!
//! Every process of a cluster sends a [`JoinRequest`] to its peers until it is registered. The response is
//! the peer's node ID and a [`JoinResponse`].

use tidemark_engine::data::NodeId;
use tidemark_engine::{binary_enum, binary_struct};
use tidemark_meta::apply::apply;
use tidemark_meta::{ClusterMeta, Command, MemberInfo, MetaError, NodeInfo, Registration};

/// A node ID and an incarnation.
pub(crate) type Process = (NodeId, u64);

/// Sent by a node that wants to join, or by a member that has restarted.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct JoinRequest {
    /// The ID of the cluster that the node's data belongs to, or 0 if none.
    pub cluster: u64,
    pub registration: Registration,
    /// The index of the node's metadata, and the node's incarnation in it. `None` if that metadata does not
    /// list the node's Raft member ID, which has then never voted, or if the node knows of its rollback.
    pub local_meta: Option<(u64, u64)>,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum JoinResponse {
    /// A new node has been added. For a member, the peer has proposed the registration.
    Joined(JoinResult),
    /// The node's own cluster committed the request and does not know the node.
    Removed,
    /// The peer cannot decide: it has no leader, no metadata, or the metadata of another cluster.
    RetryLater(String),
    /// The process must not serve, for this reason.
    Refused(String),
    /// The node's directories predate its last run. It must ask again with a new Raft member ID.
    RolledBack,
    /// The node has no data directory, but owns the only replica of a shard.
    OnlyReplica,
}

/// The result of a successful join.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct JoinResult {
    pub cluster: u64,
    pub node: NodeId,
    /// All members, with their current addresses.
    pub nodes: Vec<NodeInfo>,
}

binary_struct!(JoinRequest { cluster, registration, local_meta });
binary_struct!(JoinResult { cluster, node, nodes });

binary_enum!(JoinResponse, "unknown join response", {
    0 => Joined(joined),
    1 => Removed,
    2 => RetryLater(reason),
    3 => Refused(reason),
    4 => RolledBack,
    5 => OnlyReplica,
});

/// Returns why a node with this metadata cannot answer for the cluster of the requesting node, if it cannot.
pub(super) fn reason_to_defer(meta: &ClusterMeta, request: &JoinRequest) -> Option<&'static str> {
    if meta.cluster_id == 0 || meta.members.is_empty() {
        Some("the peer has no cluster metadata yet")
    } else if request.cluster != 0 && request.cluster != meta.cluster_id {
        Some("this node's data belongs to another cluster than the peer's")
    } else if request.registration.node.id.0 > meta.last_id {
        Some("the peer's metadata is older than this node")
    } else {
        None
    }
}

/// Returns what `meta` has against the request of the member `registered`, which `command` would register.
pub(super) fn objection(
    meta: &ClusterMeta,
    registered: &MemberInfo,
    request: &JoinRequest,
    command: &Command,
) -> Option<JoinResponse> {
    let (index, incarnation) = request.local_meta.unwrap_or((0, registered.incarnation));
    let knows_last_run = incarnation == registered.incarnation
        || request.registration.predecessors.contains(&registered.incarnation);
    // The last run may have registered a new member ID and stopped before it could adopt it.
    let is_replaced = request.local_meta.is_some() && request.registration.member != registered.member;
    if meta.index > index && (!knows_last_run || is_replaced) {
        return Some(JoinResponse::RolledBack);
    }
    match apply(&mut meta.clone(), command) {
        Err(error @ MetaError::FeatureLevel { .. }) => Some(JoinResponse::Refused(error.to_string())),
        Err(MetaError::OnlyReplica { .. }) if meta.index >= index => Some(JoinResponse::OnlyReplica),
        _ => None,
    }
}

/// Returns why a new node may not advertise its address, at which `responder` runs, if it may not.
pub(super) fn address_objection(
    meta: &ClusterMeta,
    registration: &Registration,
    responder: Option<Process>,
) -> Option<JoinResponse> {
    let address = &registration.node.tcp_address;
    match responder {
        Some((_, incarnation)) if incarnation == registration.incarnation => None,
        Some((node, _)) if meta.node(node).is_some_and(|node| node.tcp_address == *address) => {
            Some(JoinResponse::Refused(format!(
                "this node advertises {address}, but node {node} is running there. Set hostname to this \
                 machine's own name, and start it again"
            )))
        }
        // The name may not resolve to the new node yet.
        _ => Some(JoinResponse::RetryLater(format!(
            "the peer cannot reach this node at {address}; check its hostname and bind-address"
        ))),
    }
}

pub(super) fn duplicate_message(node: NodeId, address: &str) -> String {
    format!(
        "another process is running as node {node} at {address}, so these directories are a copy. To move \
         the node, stop that process first. To add a node, move the contents of meta.dir, data.dir and \
         data.wal-dir aside, and start with -join"
    )
}
