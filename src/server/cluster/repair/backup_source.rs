//! Gives backup, restore and migration tools access to all shards of the cluster through a single node, which
//! forwards requests for remote shards.
//!
//! A backup contains every write that was acknowledged before it began:
//! 1. [`backup_point`] takes the highest hybrid logical clock (HLC) timestamp of all nodes and waits until
//!    all older writes are replicated.
//! 2. [`flush_and_list_files`] makes an up-to-date replica flush the shard to files. One that cannot write
//!    lists its cached rows as files that it keeps in memory.
//! 3. [`read`] fetches those files from that replica.
//!
//! [`RpcMethod::ImportFiles`]: the request is the shard ID, the shard group ID and an [`ImportRequest`],
//! tagged with a `u8` (0 `Fields`, 1 `Chunk`, 2 `Finish`, 3 `Restore`, 4 `Complete`). The response is encoded
//! like that of [`RpcMethod::ShardFiles`].

use std::time::Duration;

use tidemark_engine::codec::Format;
use tidemark_engine::data::binary::{decode_prefix, encode};
use tidemark_engine::data::{NodeId, ShardGroupId, ShardId, ShardRef};
use tidemark_engine::index::fields::FieldDefinition;
use tidemark_engine::store::{ImportPosition, RestoreRequest};
use tidemark_engine::task::join::join_all;
use tidemark_engine::{Error, binary_enum};
use tidemark_meta::BackupPoint;

use super::shard_files::{self, FileResult, ShardFilesOp, decode_response, encode_response, local_core};
use crate::cluster::health::names::node_name;
use crate::cluster::replication::status::{StatusRequest, local_status, peer_status};
use crate::cluster::{NodeState, Nodes, RpcMethod};
use crate::cores::{Cores, FileRequest};

pub(crate) use super::shard_files::ReplicaError;

/// Maximum wait for replication to reach the backup point. Nodes exchange their status every second.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(30);

/// Interval between checks of the replication progress.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Long, because the owner verifies the entire file before it imports it.
const IMPORT_TIMEOUT: Duration = Duration::from_secs(120);

/// Longer, because the owner also verifies the whole shard, and may rewrite it.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(1_800);

/// One request of an import into a replica: the field types, a chunk of a file, or the end of a file, which
/// installs it. `name` is the ID that the sender assigned to the file.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum ImportRequest {
    Fields(Vec<FieldDefinition>),
    Chunk {
        name: u64,
        offset: u64,
        bytes: Vec<u8>,
    },
    Finish {
        name: u64,
        import_id: Option<u64>,
        position: Option<ImportPosition>,
    },
    /// Installs several files at once, in place of a `Finish` for each.
    Restore(RestoreRequest),
    /// Records that every owner has installed the import with this ID.
    Complete(u64),
}

binary_enum!(ImportRequest, "unknown import request", {
    0 => Fields(fields),
    1 => Chunk { name, offset, bytes },
    2 => Finish { name, import_id, position },
    3 => Restore(request),
    4 => Complete(import_id),
});

/// Waits until all writes acknowledged before this call are on all their reachable replicas, and returns the
/// point in time that the backup covers. Its timestamp is 0 if a node is unreachable, the wait timed out, or
/// there is only one node.
pub(crate) async fn backup_point(cores: &Cores, nodes: Option<&dyn Nodes>) -> BackupPoint {
    let meta = cores.view().current();
    let Some(nodes) = nodes.filter(|_| meta.nodes.len() > 1) else { return BackupPoint::default() };
    let others = || meta.nodes.iter().map(|node| node.id).filter(|node| *node != nodes.local_id());
    // Returns the nodes that do not respond. This node's clock passes the clocks of the others.
    let poll = async |promise_wanted| {
        let request = StatusRequest { promise_wanted, ..StatusRequest::default() };
        let statuses =
            join_all(others().map(|node| peer_status(cores, nodes, node, &request)).collect()).await;
        others()
            .zip(statuses)
            .filter(|(_, status)| status.is_none())
            .map(|(node, _)| node)
            .collect::<Vec<_>>()
    };
    let unreachable = poll(0).await;
    let (timestamp, runtime) = (cores.next_version().timestamp, cores.runtime());
    if unreachable.is_empty() {
        // The promises of an idle cluster stand still unless they are asked for.
        let _ = local_status(
            cores,
            nodes.local_id(),
            &StatusRequest { promise_wanted: timestamp, ..Default::default() },
        )
        .await;
        poll(timestamp).await;
    }
    let deadline_ns = runtime.monotonic_ns() + REPLICATION_TIMEOUT.as_nanos() as u64;
    while runtime.monotonic_ns() < deadline_ns {
        let progress = cores.cluster_progress();
        if progress.watermark > timestamp {
            return BackupPoint { timestamp, unreachable };
        }
        // The watermark cannot advance while a node is down. In that case it is enough that no other node
        // lags.
        if !unreachable.is_empty() && progress.behind.iter().all(|node| unreachable.contains(node)) {
            break;
        }
        runtime.sleep(POLL_INTERVAL).await;
    }
    BackupPoint { timestamp: 0, unreachable }
}

/// Makes a replica that has all writes below `backup_timestamp` flush the shard to files. If the timestamp is
/// 0, any replica qualifies. Returns that replica's node and the encoded manifest, which lists the files.
///
/// `suspect` is a node that has sent the caller a corrupt file. It verifies its replica, and is tried last.
/// `format` is the newest that the caller reads.
pub(crate) async fn flush_and_list_files(
    cores: &Cores,
    nodes: Option<&dyn Nodes>,
    shard: ShardRef,
    backup_timestamp: u64,
    suspect: Option<NodeId>,
    format: Format,
) -> Result<(NodeId, Vec<u8>), ReplicaError> {
    let (runtime, local_node) = (cores.runtime(), NodeId(cores.node()));
    let deadline_ns = runtime.monotonic_ns() + REPLICATION_TIMEOUT.as_nanos() as u64;
    let mut last_error = ReplicaError::Unavailable(String::new());
    if let Some((nodes, suspect)) = nodes.zip(suspect) {
        let _ = shard_files::call_replica(cores, nodes, suspect, shard, ShardFilesOp::Verify).await;
    }
    loop {
        let meta = cores.view().current();
        let info = meta.live_group(shard.group).and_then(|group| group.shard(shard.shard));
        let info = info.ok_or(ReplicaError::Rejected(local_node, Error::Closed))?;
        let (progress, is_expired) = (cores.cluster_progress(), cores.is_progress_expired());
        let is_reachable = |node: &NodeId| {
            *node == local_node || nodes.is_some_and(|nodes| nodes.state(*node) != NodeState::Unreachable)
        };
        let mut owners: Vec<NodeId> = info.serving_replicas().filter(is_reachable).collect();
        if owners.is_empty() {
            return Err(ReplicaError::Unavailable(format!("no owner of shard {} is reachable", shard.shard)));
        }
        // Always prefer the same owner for a given shard, so that the next backup can be incremental.
        // Continue after a suspect, so that a caller who names one after the other reaches every owner.
        let after_suspect = owners.iter().position(|node| Some(*node) == suspect).map(|at| at + 1);
        let first = after_suspect.unwrap_or(shard.shard.0 as usize) % owners.len();
        owners.rotate_left(first);
        owners.sort_by_key(|node| (Some(*node) == suspect, progress.replica_staleness(*node, info)));
        let mut may_recover = false;
        for owner in owners {
            if backup_timestamp > 0 && (is_expired || progress.replica_staleness(owner, info) > 0) {
                let owner = node_name(&cores.view().current(), owner);
                last_error = ReplicaError::Unavailable(format!(
                    "cannot back up the shard from node {owner}: its replica has not caught up yet"
                ));
                may_recover = true;
                continue;
            }
            let result =
                match (local_core(cores, shard.shard, shard.group).filter(|_| owner == local_node), nodes) {
                    (Some(core), _) => {
                        let result = cores.run_file_request(core, FileRequest::List { shard, format }).await;
                        result.map_err(|error| ReplicaError::Rejected(local_node, error))
                    }
                    (None, Some(nodes)) => {
                        let converts = format < meta.file_format();
                        let op =
                            if converts { ShardFilesOp::ListBasicFiles } else { ShardFilesOp::ListFiles };
                        shard_files::call_owner(nodes, owner, shard, op).await
                    }
                    (None, None) => Err(ReplicaError::Rejected(local_node, Error::Closed)),
                };
            match result {
                Ok(manifest) => return Ok((owner, manifest)),
                Err(error) => last_error = error,
            }
            may_recover |= !matches!(
                last_error,
                ReplicaError::Rejected(
                    _,
                    Error::DiskFull { .. } | Error::ReadOnly { .. } | Error::Corrupted { .. }
                )
            );
        }
        if !may_recover || runtime.monotonic_ns() >= deadline_ns {
            return Err(last_error);
        }
        runtime.sleep(POLL_INTERVAL).await;
    }
}

/// Reads a byte range of a file that `owner` returned from [`flush_and_list_files`].
pub(crate) async fn read(
    cores: &Cores,
    nodes: Option<&dyn Nodes>,
    owner: NodeId,
    shard: ShardRef,
    (file, offset, length): (u64, u64, u64),
) -> Result<Vec<u8>, ReplicaError> {
    // The tool would keep retrying a node that is reported as unreachable.
    if cores.view().current().has_removed(owner) {
        return Err(ReplicaError::Rejected(owner, Error::Closed));
    }
    if let Some(nodes) = nodes.filter(|nodes| owner != nodes.local_id()) {
        return shard_files::call_owner(nodes, owner, shard, ShardFilesOp::ReadChunk(file, offset, length))
            .await;
    }
    let read = match local_core(cores, shard.shard, shard.group) {
        Some(core) => cores.run_file_request(core, FileRequest::Read { shard, file, offset, length }).await,
        None => Err(Error::Closed),
    };
    read.map_err(|error| ReplicaError::Rejected(owner, error))
}

/// Sends an import request to `owner`. For `Fields`, returns the field types that are in effect.
pub(crate) async fn import(
    cores: &Cores,
    nodes: Option<&dyn Nodes>,
    owner: NodeId,
    shard: ShardRef,
    import_request: ImportRequest,
) -> Result<Vec<u8>, ReplicaError> {
    match nodes.filter(|nodes| owner != nodes.local_id()) {
        None => import_locally(cores, shard, import_request)
            .await
            .map_err(|error| ReplicaError::Rejected(owner, error)),
        Some(nodes) => {
            let is_restore = matches!(import_request, ImportRequest::Restore(_));
            let timeout = if is_restore { RESTORE_TIMEOUT } else { IMPORT_TIMEOUT };
            let body = encode(&(shard.shard, shard.group, import_request));
            decode_response(nodes, owner, nodes.call(owner, RpcMethod::ImportFiles, body, timeout).await)
        }
    }
}

/// Handles [`RpcMethod::ImportFiles`]. Returns `None` if the request cannot be decoded.
pub(crate) async fn serve(cores: &Cores, body: &[u8]) -> Option<Vec<u8>> {
    let (shard, group, import_request): (ShardId, ShardGroupId, ImportRequest) = decode_prefix(body).ok()?;
    Some(encode_response(import_locally(cores, ShardRef { shard, group }, import_request).await))
}

async fn import_locally(cores: &Cores, shard: ShardRef, import_request: ImportRequest) -> FileResult {
    let request = match import_request {
        ImportRequest::Fields(fields) => {
            return Ok(encode(&cores.register_fields(shard.group, fields).await?));
        }
        ImportRequest::Chunk { name, offset, bytes } => FileRequest::Put { shard, name, offset, bytes },
        ImportRequest::Finish { name, import_id, position } => {
            FileRequest::Install { shard, name, import_id, position: position.map(Box::new) }
        }
        ImportRequest::Restore(request) => FileRequest::Restore { shard, request: Box::new(request) },
        ImportRequest::Complete(import_id) => FileRequest::CompleteImport { shard, import_id },
    };
    let core = local_core(cores, shard.shard, shard.group).ok_or(Error::Closed)?;
    cores.run_file_request(core, request).await
}
