//! Names nodes in messages the way an operator names them in commands.

use tidemark_engine::model::NodeId;
use tidemark_meta::ClusterMeta;

/// Returns the first of a node's host name, address and id that matches no other member.
pub(crate) fn node_name(meta: &ClusterMeta, node: NodeId) -> String {
    let Some(info) = meta.node(node) else { return node.to_string() };
    let address = if info.tcp_address.is_empty() { &info.http_address } else { &info.tcp_address };
    let host = address.rsplit_once(':').map_or(address.as_str(), |(host, _)| host);
    let is_unique = |name: &&str| {
        !name.is_empty() && meta.nodes.iter().all(|other| other.id == node || !other.has_address(name))
    };
    [host, address.as_str()].into_iter().find(is_unique).map_or_else(|| node.to_string(), str::to_owned)
}

pub(crate) fn node_names(meta: &ClusterMeta, nodes: impl IntoIterator<Item = NodeId>) -> Vec<String> {
    nodes.into_iter().map(|node| node_name(meta, node)).collect()
}
