//! [`RpcMethod::ConfirmReplicas`], which returns the evidence that [`departure`](super::departure) needs.
//!
//! The request is a list of shard group ID, shard ID and epoch. The response has an optional state for
//! each, and ends early if it grows too large. A state is present only if all cores of the node knew that
//! epoch before it was read, and the replica is either leaving or healthy.

use std::time::Duration;

use futures_lite::future::yield_now;
use tidemark_engine::Error;
use tidemark_engine::data::binary::{decode_exact, decode_prefix, encode};
use tidemark_engine::data::replica_state::ReplicaState;
use tidemark_engine::data::{NodeId, ShardGroupId, ShardId, ShardRef};
use tidemark_engine::task::join::join_all;
use tidemark_meta::ShardInfo;

use super::shard_files::FileResult;
use crate::cluster::{NodeState, Nodes, RpcMethod};
use crate::cores::{CoreRequest, Cores, FileRequest};

/// Short, because the confirmations must still be true when the leader proposes the removal.
pub(super) const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);

/// A busy node responds with the states that it has read by then.
const READ_NS_MAX: u64 = CONFIRM_TIMEOUT.as_nanos() as u64 / 4;
/// States are requested in pages, each of which occupies a link of 256 kbit/s for a quarter of a second.
const RESPONSE_BYTES_MAX: usize = 8 << 10;
const PAGE_SHARDS_MAX: usize = 128;
const CONCURRENT_READS: usize = 32;

pub(super) type Request = Vec<(ShardGroupId, ShardId, u64)>;

/// Returns the states of as many of the first `shards` as `node`, which may be this node, confirms in time.
/// Must run on core 0.
pub(super) async fn request(
    cores: &Cores,
    nodes: &dyn Nodes,
    node: NodeId,
    shards: &Request,
) -> Vec<Option<ReplicaState>> {
    let request_page = async |shards: &Request| match node == nodes.local_id() {
        true => Some(local_states(cores, shards).await),
        false if nodes.state(node) == NodeState::Unreachable => None,
        false => {
            let response = nodes.call(node, RpcMethod::ConfirmReplicas, encode(shards), CONFIRM_TIMEOUT);
            decode_prefix(&response.await.ok()?).ok()
        }
    };
    let mut states = Vec::new();
    let request_all = async {
        while let Some(page) = shards.get(states.len()..).and_then(|rest| rest.chunks(PAGE_SHARDS_MAX).next())
            && let Some(confirmed) = request_page(&page.to_vec()).await.filter(|it| !it.is_empty())
        {
            states.extend(confirmed.into_iter().take(page.len()));
        }
    };
    cores.runtime().timeout(CONFIRM_TIMEOUT, request_all).await;
    states
}

/// Handles the RPC on core 0, which installs metadata last. Returns `None` if the request cannot be decoded.
pub(crate) async fn serve(cores: &Cores, body: &[u8]) -> Option<Vec<u8>> {
    Some(encode(&local_states(cores, &decode_prefix(body).ok()?).await))
}

async fn local_states(cores: &Cores, shards: &Request) -> Vec<Option<ReplicaState>> {
    let checks = (0..cores.count()).map(|core| cores.execute(core, CoreRequest::CheckWritable));
    let is_writable = join_all(checks.collect()).await.iter().all(Result::is_ok);
    let deadline_ns = cores.runtime().monotonic_ns() + READ_NS_MAX;
    let (meta, mut states, mut bytes) = (cores.view().current(), Vec::new(), 0);
    let read = async |&(group, shard, epoch): &(ShardGroupId, ShardId, u64)| {
        let info = meta.live_group(group)?.shard(shard).filter(|info| info.epoch == epoch)?;
        let request = FileRequest::State { shard: ShardRef { shard, group } };
        let encoded = cores.run_file_request(cores.core_of(info)?, request).await.ok()?;
        let state: ReplicaState = decode_exact(&encoded).ok()?;
        let is_leaving = info.replaced_owners().any(|node| node.0 == cores.node());
        (is_leaving || is_writable && !state.is_corrupt && is_current(cores, info))
            .then_some((state, encoded.len()))
    };
    for shards in shards.chunks(CONCURRENT_READS) {
        for result in join_all(shards.iter().map(&read).collect()).await {
            bytes += result.as_ref().map_or(0, |(_, bytes)| *bytes);
            states.push(result.map(|(state, _)| state));
            if bytes >= RESPONSE_BYTES_MAX {
                return states;
            }
        }
        if cores.runtime().monotonic_ns() >= deadline_ns {
            break;
        }
        yield_now().await;
    }
    states
}

/// Returns whether the local replica has recently caught up with every other owner.
fn is_current(cores: &Cores, info: &ShardInfo) -> bool {
    let progress = cores.cluster_progress();
    progress.valid_until_ns.is_some()
        && !cores.is_progress_expired()
        && progress.is_verified(NodeId(cores.node()), info)
        && cores.fence_reason().is_none()
}

/// Succeeds if the local replica is writable and current. This is the confirmation of feature level 0.
pub(super) async fn confirm_healthy(cores: &Cores, shard: ShardRef) -> FileResult {
    let meta = cores.view().current();
    let info =
        meta.live_group(shard.group).and_then(|group| group.shard(shard.shard)).ok_or(Error::Closed)?;
    if !is_current(cores, info) {
        return Err(Error::Invalid("the replica may be missing writes".to_owned()));
    }
    cores.execute(cores.core_of(info).ok_or(Error::Closed)?, CoreRequest::CheckWritable).await?;
    Ok(Vec::new())
}
