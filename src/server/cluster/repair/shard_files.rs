//! [`RpcMethod::ShardFiles`], through which one node reads the files of a replica on another.
//!
//! A request is the shard ID, the shard group ID, a `u8` tag and its arguments. The response is `u8` 0 and a
//! result, or `u8` 1 and an error. All other integers are varints.
//!
//! ```text
//! tag  operation            arguments                   result
//! 0    flush to files                                   manifest
//! 1    read a chunk         file, offset, length        bytes
//! 2    export a transfer    optional replica state,     optional first timestamp, manifest
//!                           unique request token
//! 3    get part of a digest first series key            optional digest (absent if the core is busy)
//! 4    confirm health                                   empty
//! 5    request a repair     source node, range count,   empty
//!                           u8 whether to rebuild
//! 6    verify the files                                 empty
//! 7    list files in TSM 2                              manifest
//! ```

use std::time::Duration;

use tidemark_engine::binary_enum;
use tidemark_engine::codec::Format;
use tidemark_engine::data::binary::{decode_exact, decode_prefix, encode};
use tidemark_engine::data::replica_state::ReplicaState;
use tidemark_engine::data::{NodeId, ShardGroupId, ShardId, ShardRef};
use tidemark_meta::admin::node_name;

use super::confirmation;
use crate::cluster::error_text::without_name;
use crate::cluster::{Nodes, RpcError, RpcMethod};
use crate::cores::{Cores, FileRequest, RepairRequest};

/// Long, because the source may have to flush a large cache first.
const RPC_TIMEOUT: Duration = Duration::from_secs(60);
/// As long as the tool waits for a list of files.
const CONVERSION_TIMEOUT: Duration = Duration::from_secs(300);

/// The request of [`RpcMethod::ShardFiles`].
type ShardFilesRequest = (ShardId, ShardGroupId, ShardFilesOp);

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum ShardFilesOp {
    /// Flushes the shard to files and returns the manifest that lists them.
    ListFiles,
    /// The same, with copies of the files that a tool before feature level 6 cannot read.
    ListBasicFiles,
    /// Reads a chunk, given the file ID, offset and length.
    ReadChunk(u64, u64, u64),
    /// Exports what a replica in this state lacks, or everything. The second value is unique per request.
    Export(Option<ReplicaState>, u64),
    /// Returns the part of the replica's digest that starts at this series key.
    Digest(Vec<u8>),
    RequestRepair(RepairRequest),
    /// Starts verifying the replica's files, because the caller has received a corrupt one.
    Verify,
    /// Succeeds if the replica is healthy enough for a leaving owner to delete its own. For level 0.
    ConfirmHealthy,
}

binary_enum!(ShardFilesOp, "unknown shard file operation", {
    0 => ListFiles,
    1 => ReadChunk(file, offset, length),
    2 => Export(receiver, token),
    3 => Digest(first_key),
    4 => ConfirmHealthy,
    5 => RequestRepair(request),
    6 => Verify,
    7 => ListBasicFiles,
});

pub(crate) type FileResult = Result<Vec<u8>, tidemark_engine::Error>;

/// An error from a file operation on a replica.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum ReplicaError {
    /// The replica was unavailable. The caller may retry or use another replica.
    Unavailable(String),
    Rejected(NodeId, tidemark_engine::Error),
}

impl ReplicaError {
    /// Returns the message, which names the node.
    pub(crate) fn message(&self, cores: &Cores) -> String {
        match self {
            Self::Unavailable(reason) => reason.clone(),
            Self::Rejected(node, error) => {
                format!("node {}: {error}", node_name(&cores.view().current(), *node))
            }
        }
    }
}

/// Sends a [`RpcMethod::ShardFiles`] request to `owner`.
pub(crate) async fn call_owner(
    nodes: &dyn Nodes,
    owner: NodeId,
    shard: ShardRef,
    op: ShardFilesOp,
) -> Result<Vec<u8>, ReplicaError> {
    let timeout = if op == ShardFilesOp::ListBasicFiles { CONVERSION_TIMEOUT } else { RPC_TIMEOUT };
    let request: ShardFilesRequest = (shard.shard, shard.group, op);
    let response = nodes.call(owner, RpcMethod::ShardFiles, encode(&request), timeout).await;
    decode_response(nodes, owner, response)
}

/// Like [`call_owner`], but `owner` may be this node.
pub(super) async fn call_replica(
    cores: &Cores,
    nodes: &dyn Nodes,
    owner: NodeId,
    shard: ShardRef,
    op: ShardFilesOp,
) -> Result<Vec<u8>, ReplicaError> {
    match owner == nodes.local_id() {
        true => run(cores, shard, op).await.map_err(|error| ReplicaError::Rejected(owner, error)),
        false => call_owner(nodes, owner, shard, op).await,
    }
}

/// Decodes a response produced by [`encode_response`].
pub(crate) fn decode_response(
    nodes: &dyn Nodes,
    node: NodeId,
    response: Result<Vec<u8>, RpcError>,
) -> Result<Vec<u8>, ReplicaError> {
    let unavailable = |reason: String| {
        let name = nodes.name(node);
        ReplicaError::Unavailable(format!("node {name}: {}", without_name(&name, &reason)))
    };
    let response = response.map_err(|error| unavailable(error.to_string()))?;
    match response.split_first() {
        Some((0, bytes)) => Ok(bytes.to_vec()),
        Some((_, error)) => Err(decode_exact(error).map_or_else(
            |malformed| unavailable(malformed.0.to_owned()),
            |error| ReplicaError::Rejected(node, error),
        )),
        None => Err(unavailable("empty response".to_owned())),
    }
}

/// Encodes a result as a tag byte followed by the payload or the error.
pub(crate) fn encode_response(response: FileResult) -> Vec<u8> {
    match response {
        Ok(bytes) => [&[0], &bytes[..]].concat(),
        Err(error) => [&[1], &encode(&error)[..]].concat(),
    }
}

/// Handles [`RpcMethod::ShardFiles`]. Returns `None` if the request cannot be decoded.
pub(crate) async fn serve(cores: &Cores, body: &[u8]) -> Option<Vec<u8>> {
    let (shard, group, op): ShardFilesRequest = decode_prefix(body).ok()?;
    Some(encode_response(run(cores, ShardRef { shard, group }, op).await))
}

async fn run(cores: &Cores, shard: ShardRef, op: ShardFilesOp) -> FileResult {
    let core = local_core(cores, shard.shard, shard.group).ok_or(tidemark_engine::Error::Closed)?;
    let request = match op {
        ShardFilesOp::ListFiles => FileRequest::List { shard, format: Format::Extended },
        ShardFilesOp::ListBasicFiles => FileRequest::List { shard, format: Format::Basic },
        ShardFilesOp::ReadChunk(file, offset, length) => FileRequest::Read { shard, file, offset, length },
        ShardFilesOp::Export(receiver, token) => {
            FileRequest::Export { shard, receiver: receiver.map(Box::new), token }
        }
        ShardFilesOp::Digest(first_key) => FileRequest::Digest { shard, first_key },
        ShardFilesOp::Verify => FileRequest::Verify { shard },
        ShardFilesOp::ConfirmHealthy => return confirmation::confirm_healthy(cores, shard).await,
        ShardFilesOp::RequestRepair(request) => {
            return cores.run_file_request(0, FileRequest::RequestRepair { shard, request }).await;
        }
    };
    cores.run_file_request(core, request).await
}

/// Returns the local core that holds a shard, if any.
pub(crate) fn local_core(cores: &Cores, shard: ShardId, group: ShardGroupId) -> Option<usize> {
    cores.core_of(cores.view().current().live_group(group)?.shard(shard)?)
}
