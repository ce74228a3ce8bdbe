//! What scheduled checks and `cluster repair` both do with the replicas of a shard, and
//! [`RpcMethod::CheckReplica`].
//!
//! A request is the shard ID, the shard group ID and a [`ReplicaCheck`]. The response is `u8` 0 and a result,
//! or `u8` 1 and an error.

use std::time::Duration;

use tidemark_engine::Error;
use tidemark_engine::data::binary::{BinaryCodec, decode_prefix, encode};
use tidemark_engine::data::{NodeId, ShardRef};
use tidemark_engine::store::VerifyCursor;
use tidemark_meta::ShardInfo;

use super::compare::{Digests, History, Outcome};
use crate::cluster::health::names::node_name;
use crate::cluster::repair::shard_files::{
    FileResult, ReplicaError, ShardFilesOp, call_replica, decode_response, encode_response, local_core,
};
use crate::cluster::{NodeState, Nodes, RpcMethod};
use crate::cores::{Cores, FileRequest, RepairRequest, ReplicaCheck};

/// Covers the wait for the replica's core, and one part of the work.
const CHECK_TIMEOUT: Duration = Duration::from_secs(40);

/// The replicas of one shard.
#[derive(Clone, Copy)]
pub(crate) struct Replicas<'a> {
    pub cores: &'a Cores,
    /// `None` on a server without an RPC port.
    pub nodes: Option<&'a dyn Nodes>,
    pub shard: ShardRef,
}

impl Replicas<'_> {
    /// Returns `None` if the shard was dropped.
    pub(super) fn info(&self) -> Option<ShardInfo> {
        self.cores.view().current().live_group(self.shard.group)?.shard(self.shard.shard).cloned()
    }

    pub(super) fn name(&self, node: NodeId) -> String {
        node_name(&self.cores.view().current(), node)
    }

    /// Returns why unequal digests would not prove a difference now.
    pub(super) fn obstacle(&self, info: &ShardInfo) -> Option<String> {
        if info.is_moving() {
            return Some("the shard is changing owners".to_owned());
        }
        let (meta, progress) = (self.cores.view().current(), self.cores.cluster_progress());
        info.owners.iter().map(|owner| owner.node).find_map(|node| {
            let peers = self.nodes.filter(|nodes| node != nodes.local_id());
            if peers.is_some_and(|nodes| nodes.state(node) == NodeState::Unreachable) {
                Some(format!("node {} is unreachable", self.name(node)))
            } else if progress.replica_staleness(node, info) > 0 {
                Some(format!("node {} has not caught up", self.name(node)))
            } else {
                let is_pending = meta.pending_deletes.iter().any(|delete| delete.remaining.contains(&node));
                is_pending.then(|| format!("node {} has yet to apply a delete", self.name(node)))
            }
        })
    }

    /// Compares the digests of all owners, and requests the repairs that follow.
    pub(super) async fn compare(
        &self,
        info: &ShardInfo,
        history: &mut History,
        digests: Digests,
    ) -> Result<Outcome, ReplicaError> {
        let Some((checker, nodes)) = info.checker().zip(self.nodes) else { return Ok(Outcome::Postponed) };
        let was_merging = self.call(checker, ReplicaCheck::Merging(None)).await?;
        history.is_merging = was_merging;
        let outcome = history.compare(digests);
        if history.is_merging != was_merging {
            self.call::<bool>(checker, ReplicaCheck::Merging(Some(history.is_merging))).await?;
        }
        if let Outcome::Different(repairs) = &outcome {
            for (node, request) in repairs {
                self.request_repair(nodes, *node, *request).await;
            }
        }
        Ok(outcome)
    }

    async fn request_repair(&self, nodes: &dyn Nodes, node: NodeId, request: RepairRequest) {
        let (id, RepairRequest { source, ranges, is_outvoted }) = (self.shard.shard.0, request);
        match is_outvoted {
            true => tracing::warn!(
                shard = id,
                node = self.name(node),
                source = self.name(source),
                ranges,
                "a replica differs from the majority; rebuilding it"
            ),
            false => tracing::error!(
                shard = id,
                node = self.name(node),
                source = self.name(source),
                ranges,
                "replicas differ and none is known to be right; keeping the points of all, so check the \
                 shard for old values and deleted points"
            ),
        }
        // If the request is lost, the next checks find the difference again.
        let op = ShardFilesOp::RequestRepair(request);
        let _ = call_replica(self.cores, nodes, node, self.shard, op).await;
    }

    /// Verifies the checksums of all files on `owner`, which starts a repair if one is corrupt.
    pub(crate) async fn verify_files(self, owner: NodeId) -> Result<(), ReplicaError> {
        let mut cursor: Option<VerifyCursor> = None;
        loop {
            cursor = self.call(owner, ReplicaCheck::Verify(cursor)).await?;
            if cursor.is_none() {
                return Ok(());
            }
        }
    }

    /// Runs a check on `owner`. Any other owner than this node needs feature level 2.
    pub(super) async fn call<T: BinaryCodec>(
        &self,
        owner: NodeId,
        check: ReplicaCheck,
    ) -> Result<T, ReplicaError> {
        let unavailable =
            |reason: &str| ReplicaError::Unavailable(format!("node {}: {reason}", self.name(owner)));
        let response = if owner.0 == self.cores.node() {
            let result =
                self.cores.runtime().timeout(CHECK_TIMEOUT, run(self.cores, self.shard, check)).await;
            result
                .ok_or_else(|| unavailable("timeout"))?
                .map_err(|error| ReplicaError::Rejected(owner, error))?
        } else {
            let nodes = self.nodes.ok_or_else(|| unavailable("not connected"))?;
            let request = encode(&(self.shard.shard, self.shard.group, check));
            decode_response(
                nodes,
                owner,
                nodes.call(owner, RpcMethod::CheckReplica, request, CHECK_TIMEOUT).await,
            )?
        };
        decode_prefix(&response).map_err(|malformed| unavailable(malformed.0))
    }
}

/// Handles [`RpcMethod::CheckReplica`]. Returns `None` if the request cannot be decoded.
pub(crate) async fn serve(cores: &Cores, body: &[u8]) -> Option<Vec<u8>> {
    let (shard, group, check) = decode_prefix(body).ok()?;
    Some(encode_response(run(cores, ShardRef { shard, group }, check).await))
}

async fn run(cores: &Cores, shard: ShardRef, check: ReplicaCheck) -> FileResult {
    if let Some(reason) = cores.fence_reason() {
        return Err(Error::Invalid(reason.to_owned()));
    }
    let core = local_core(cores, shard.shard, shard.group).ok_or(Error::Closed)?;
    let core = if matches!(check, ReplicaCheck::Merging(_)) { 0 } else { core };
    let result = cores.run_file_request(core, FileRequest::Check { shard, check }).await;
    // The files of a shard that was dropped or has moved meanwhile are rightly missing.
    result.map_err(|error| local_core(cores, shard.shard, shard.group).map_or(Error::Closed, |_| error))
}
