//! Names nodes in messages the way an operator names them in commands.

use tidemark_engine::data::NodeId;
use tidemark_meta::ClusterMeta;
pub(crate) use tidemark_meta::admin::node_name;

pub(crate) fn node_names(meta: &ClusterMeta, nodes: impl IntoIterator<Item = NodeId>) -> Vec<String> {
    nodes.into_iter().map(|node| node_name(meta, node)).collect()
}
