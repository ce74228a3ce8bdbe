//! Collects the sizes of the replicas, and the free disk space, from the data nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use tidemark_engine::binary_struct;
use tidemark_engine::data::binary::{decode_exact, decode_prefix, encode};
use tidemark_engine::data::{NodeId, ShardId};
use tidemark_engine::task::join::join_all;
use tidemark_meta::ClusterMeta;

use crate::cluster::health::faults::{self, Fault};
use crate::cluster::{Nodes, RpcMethod};
use crate::cores::{CoreReply, CoreRequest, Cores, FileRequest};

/// A node that makes no progress for this long gets no replicas in this pass.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The response to [`RpcMethod::DiskUsage`].
pub(crate) struct Usage {
    /// The node's metadata index.
    pub index: u64,
    pub is_writable: bool,
    /// The maximum value if it is unknown.
    pub free_bytes: u64,
    pub shard_bytes: Vec<(ShardId, u64)>,
}

binary_struct!(Usage { index, is_writable, free_bytes, shard_bytes });

/// Handles [`RpcMethod::DiskUsage`].
pub(crate) async fn serve(cores: &Cores) -> Option<Vec<u8>> {
    Some(encode(&local_usage(cores).await?))
}

/// Omits the nodes that do not respond.
pub(crate) async fn collect(cores: &Cores, nodes: &dyn Nodes, meta: &ClusterMeta) -> BTreeMap<NodeId, Usage> {
    let fetch = async |node: NodeId| match node == nodes.local_id() {
        true => cores.runtime().timeout(TIMEOUT, local_usage(cores)).await?,
        false => {
            decode_prefix(&nodes.call_bulk(node, RpcMethod::DiskUsage, Vec::new(), TIMEOUT).await.ok()?).ok()
        }
    };
    let progress = cores.cluster_progress();
    let reachable = meta.nodes.iter().filter(|node| progress.is_reachable(node.id));
    let requests = reachable.map(async |it| Some((it.id, fetch(it.id).await?)));
    join_all(requests.collect()).await.into_iter().flatten().collect()
}

async fn local_usage(cores: &Cores) -> Option<Usage> {
    let (index, mut shard_bytes) = (cores.view().current().index, Vec::new());
    for core in 0..cores.count() {
        let Ok(CoreReply::ShardSizes(sizes)) = cores.call(core, CoreRequest::ShardSizes).await else {
            return None;
        };
        shard_bytes.extend(sizes);
    }
    let free_space = cores.run_file_request(0, FileRequest::FreeSpace).await.unwrap_or_default();
    let is_writable = !faults::all(cores).await.iter().any(Fault::prevents_storing);
    Some(Usage { index, is_writable, free_bytes: decode_exact(&free_space).unwrap_or(u64::MAX), shard_bytes })
}
