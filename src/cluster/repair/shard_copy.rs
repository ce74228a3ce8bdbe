//! Copies shards to new owners after a node is added or removed, or the replication factor is raised.
//!
//! 1. The leader assigns new owners to under-replicated shards. A joining owner receives all writes but
//!    serves no queries. When no shard is under-replicated, the leader rebalances shards ([`rebalance`]).
//! 2. The new owner waits until all nodes know about it and all earlier writes have finished.
//! 3. It makes another owner flush the shard to files, and fetches them in chunks.
//! 4. It atomically installs the files ([`Store::import_replica`]). They rank as older than the writes that
//!    it has already received for the shard.
//! 5. Writes that the source may have been missing are recorded as a gap and fetched from all owners
//!    ([`gaps`](crate::cluster::handoff::gaps)).
//! 6. The metadata marks the new owner as serving. An owner that it replaces deletes its replica once no
//!    writes or queries can reach it, and the remaining replicas are healthy ([`departure`]).
//!
//! After a network failure, a copy either resumes ([`fetch_chunk`]) or restarts. Gap repair uses the same
//! mechanism to fetch a file with all writes in a timestamp range ([`fetch_missing_writes`]).
//!
//! A [`RpcMethod::ShardFiles`] request is the shard ID, the shard group ID, a `u8` tag and its arguments.
//! The response is `u8` 0 and a result, or `u8` 1 and an error. All other integers are varints.
//!
//! ```text
//! tag  operation            arguments                   result
//! 0    flush to files                                   manifest
//! 1    read a chunk         file, offset, length        bytes
//! 2    export a range       first and last timestamp,   timestamp below which the source has received
//!                           unique request token        all pushed writes; manifest
//! 3    get the digest                                   u8 0 (being computed), 1 (not fully compacted),
//!                                                       or 2 with the value count and the checksum
//! 4    confirm health                                   empty
//! ```
//!
//! A gap is a range of writes that a replica is missing and must fetch from other replicas, because no hints
//! exist for it. "Pushed" writes are those that peers send to a node, directly or as hints. Timestamps are
//! those of the hybrid logical clock (HLC), not point times. A replica's watermark is the timestamp below
//! which it has all writes.
//!
//! [`Store::import_replica`]: tidemark_engine::store::Store::import_replica

use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::compact::manifest::Manifest;
use tidemark_engine::disk::BLOCK_BYTES;
use tidemark_engine::model::binary::{BinaryCodec, Malformed, decode_exact, encode, take_byte};
use tidemark_engine::model::{NodeId, ShardGroupId, ShardId, ShardRef};
use tidemark_meta::apply::owners::needs_owners;
use tidemark_meta::apply::rebalance;
use tidemark_meta::{ClusterMeta, Command, Leader, MetaStore, OwnerState};
use tidemark_runtime::{Priority, Runtime};

use super::backoff::ShardBackoff;
use super::departure;
use crate::cluster::replication::gap::{Gap, GapRecorder, OPEN_ENDED};
use crate::cluster::{NodeState, Nodes, RpcError, RpcMethod};
use crate::cores::{ClusterProgress, CoreRequest, Cores, FileRequest};

/// The size of a chunk, and the pause after each one, which leaves capacity for client traffic.
const CHUNK_BYTES: u64 = 1 << 20;
const CHUNK_PAUSE: Duration = Duration::from_millis(5);

/// Delay before a failed chunk request is retried.
const CHUNK_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Bounds on how long a chunk is retried. The minimum applies only while the source is reachable. The maximum
/// must not exceed the time for which the source retains the files.
const RETRY_WINDOW_MIN_NS: u64 = 10_000_000_000;
const RETRY_WINDOW_MAX_NS: u64 = 240_000_000_000;

/// Long, because the source may have to flush a large cache first.
const RPC_TIMEOUT: Duration = Duration::from_secs(60);

/// After this time, writes that began before all nodes knew about a new owner have finished.
const WRITE_DRAIN_TIME: Duration = Duration::from_secs(10);

/// After this time, queries that began before all nodes knew that an owner is leaving have finished or can
/// fail over to another replica.
const QUERY_DRAIN_TIME: Duration = Duration::from_secs(60);

/// A move that has not finished after this time no longer delays other moves.
const MOVE_STALL_TIME: Duration = Duration::from_secs(300);

/// The longest delay before the copy of a shard is retried.
const BACKOFF_MAX: Duration = Duration::from_secs(60);

/// Interval between the leader's placement checks. One check handles many shards.
const PLACEMENT_INTERVAL: Duration = Duration::from_secs(5);

/// The request of [`RpcMethod::ShardFiles`].
type ShardFilesRequest = (ShardId, ShardGroupId, ShardFilesOp);

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum ShardFilesOp {
    /// Flushes the shard to files and returns the manifest that lists them.
    ListFiles,
    /// Reads a chunk, given the file ID, offset and length.
    ReadChunk(u64, u64, u64),
    /// Exports the writes in an inclusive range of HLC timestamps. The second value is unique per request.
    ExportRange((u64, u64), u64),
    /// Returns the replica's value count and checksum, for comparison with other replicas.
    Digest,
    /// Succeeds if the replica is healthy enough for a leaving owner to delete its own.
    ConfirmHealthy,
}

impl BinaryCodec for ShardFilesOp {
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Self::ListFiles => out.push(0),
            Self::ReadChunk(file, offset, length) => {
                out.push(1);
                (*file, *offset, *length).put(out);
            }
            Self::ExportRange(timestamp_range, token) => {
                out.push(2);
                (*timestamp_range, *token).put(out);
            }
            Self::Digest => out.push(3),
            Self::ConfirmHealthy => out.push(4),
        }
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        Ok(match take_byte(bytes)? {
            0 => Self::ListFiles,
            1 => Self::ReadChunk(
                BinaryCodec::take(bytes)?,
                BinaryCodec::take(bytes)?,
                BinaryCodec::take(bytes)?,
            ),
            2 => Self::ExportRange(BinaryCodec::take(bytes)?, BinaryCodec::take(bytes)?),
            3 => Self::Digest,
            4 => Self::ConfirmHealthy,
            _ => return Err(Malformed("unknown shard file operation")),
        })
    }
}
pub(crate) type FileResult = Result<Vec<u8>, tidemark_engine::Error>;

/// An error from a file operation on a replica.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum ReplicaError {
    /// The replica was unavailable. The caller may retry or use another replica.
    Unavailable(String),
    Rejected(NodeId, tidemark_engine::Error),
}

impl std::fmt::Display for ReplicaError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Unavailable(reason) => f.write_str(reason),
            Self::Rejected(node, error) => write!(f, "node {node}: {error}"),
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
    let request: ShardFilesRequest = (shard.shard, shard.group, op);
    let response = nodes.call(owner, RpcMethod::ShardFiles, encode(&request), RPC_TIMEOUT).await;
    decode_response(owner, response)
}

/// Decodes a response produced by [`encode_response`].
pub(crate) fn decode_response(
    node: NodeId,
    response: Result<Vec<u8>, RpcError>,
) -> Result<Vec<u8>, ReplicaError> {
    let unavailable = |reason: String| ReplicaError::Unavailable(format!("node {node}: {reason}"));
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
    let (shard, group, op): ShardFilesRequest = decode_exact(body).ok()?;
    let response: FileResult = match local_core(cores, shard, group) {
        None => Err(tidemark_engine::Error::Closed),
        Some(core) => {
            let shard = ShardRef { shard, group };
            match op {
                ShardFilesOp::ListFiles => cores.run_file_request(core, FileRequest::List { shard }).await,
                ShardFilesOp::Digest => cores.run_file_request(core, FileRequest::Digest { shard }).await,
                ShardFilesOp::ConfirmHealthy => departure::confirm_healthy(cores, shard).await,
                ShardFilesOp::ReadChunk(file, offset, length) => {
                    cores.run_file_request(core, FileRequest::Read { shard, file, offset, length }).await
                }
                ShardFilesOp::ExportRange((since, until), token) => {
                    // Read this before the export, because writes that arrive later may not be in the file.
                    let received_until = encode(&cores.cluster_progress().arrived_until);
                    let version_range = (since, 0)..(until.saturating_add(1), 0);
                    let request = FileRequest::ListNewer { shard, span: version_range, token };
                    cores
                        .run_file_request(core, request)
                        .await
                        .map(|manifest| [received_until, manifest].concat())
                }
            }
        }
    };
    Some(encode_response(response))
}

/// Returns the local core that holds a shard, if any.
pub(crate) fn local_core(cores: &Cores, shard: ShardId, group: ShardGroupId) -> Option<usize> {
    cores.core_of(cores.view().current().live_group(group)?.shard(shard)?)
}

/// Copies shards to this node and, on the leader, changes shard placement. Runs on core 0 until shutdown.
///
/// `unreachable` returns the nodes that must not get new shards. `record_gaps` records writes that this node
/// is missing.
pub(crate) async fn run(
    cores: Cores,
    nodes: Rc<dyn Nodes>,
    meta_store: MetaStore,
    unreachable: impl Fn() -> Vec<NodeId>,
    record_gaps: GapRecorder,
) {
    let runtime = cores.runtime().clone();
    let (mut last_check_ns, mut backoff) = (0, ShardBackoff::new(BACKOFF_MAX));
    let (mut write_drain, mut query_drain) =
        (DrainTracker::new(WRITE_DRAIN_TIME), DrainTracker::new(QUERY_DRAIN_TIME));
    let mut move_stall = DrainTracker::new(MOVE_STALL_TIME);
    let mut has_just_copied = false;
    loop {
        if !has_just_copied {
            runtime.housekeeping_tick().await;
        }
        has_just_copied = false;
        let (cluster_meta, now_ns) = (cores.view().current(), runtime.monotonic_ns());
        if cluster_meta.nodes.len() < 2 {
            continue;
        }
        let applied_index = cores.cluster_progress().reachable_applied_index;
        let drained_index = query_drain.advance(applied_index, now_ns);
        let stalled_index = move_stall.advance(applied_index, now_ns);
        if meta_store.leader() == Leader::Local
            && now_ns >= last_check_ns + PLACEMENT_INTERVAL.as_nanos() as u64
        {
            last_check_ns = now_ns;
            // Do not remove owners while any node lags, because it may need to fetch writes from them.
            let drained_index = if cores.cluster_progress().behind.is_empty() { drained_index } else { 0 };
            let removable = departure::removable_owners(&cores, &*nodes, &cluster_meta, drained_index).await;
            if let Some(command) =
                next_change(&cluster_meta, unreachable(), removable, stalled_index, runtime.wall_ns())
            {
                // If there is no quorum, the next check retries.
                let _ = cores.propose(command).await;
            }
        }
        let write_drained_index = write_drain.advance(applied_index, now_ns);
        let pending = shards_to_copy(&cluster_meta, NodeId(cores.node()), write_drained_index);
        let pending_ids: BTreeSet<ShardId> = pending.iter().map(|shard| shard.shard).collect();
        backoff.retain(|shard| pending_ids.contains(&shard));
        // Shards that have failed go last, because a failing copy can take longer than its backoff.
        let due = pending.into_iter().filter(|shard| backoff.is_due(shard.shard, now_ns));
        let Some(shard) = due.min_by_key(|shard| backoff.failure_count(shard.shard)) else { continue };
        let attempt = backoff.failure_count(shard.shard);
        let fetching = {
            let (cores, nodes, record_gaps) = (cores.clone(), Rc::clone(&nodes), Rc::clone(&record_gaps));
            async move { copy_shard(&cores, &*nodes, shard, attempt, &record_gaps).await }
        };
        // Only the copy runs as background work, so that polling does not keep the core from idling.
        let Some(fetched) = runtime.run(Priority::Background, fetching).await else { return };
        match fetched {
            Ok(bytes) => {
                tracing::info!(shard = shard.shard.0, bytes, "copied a shard from another replica");
                let ShardRef { shard, group } = shard;
                let committed =
                    cores.propose(Command::FinishCopy { group, shard, node: NodeId(cores.node()) }).await;
                has_just_copied = committed.is_ok();
            }
            Err(reason) => {
                tracing::warn!(shard = shard.shard.0, reason, "failed to copy a shard; will retry");
                backoff.record_failure(shard.shard, runtime.monotonic_ns());
            }
        }
    }
}

/// Returns the leader's next change to shard ownership, if any.
fn next_change(
    meta: &ClusterMeta,
    unreachable: Vec<NodeId>,
    removable_owners: Vec<(ShardGroupId, ShardId, NodeId)>,
    stalled_index: u64,
    now: i64,
) -> Option<Command> {
    if !removable_owners.is_empty() {
        return Some(Command::FinishMoves { owners: removable_owners });
    }
    if needs_owners(meta, &unreachable) {
        return Some(Command::AddOwners { unreachable });
    }
    let moves = rebalance::plan_moves(meta, &unreachable, stalled_index, now);
    (!moves.is_empty()).then_some(Command::MoveShards { moves })
}

/// Returns the shards that `node` has yet to copy, newest first, among those whose owners last changed at or
/// before metadata index `index`.
fn shards_to_copy(meta: &ClusterMeta, node: NodeId, index: u64) -> Vec<ShardRef> {
    let joining = meta.shards_on(node).filter(|(.., owner)| owner.state == OwnerState::Joining);
    let mut ready: Vec<_> = joining.filter(|(_, shard, _)| shard.epoch <= index).collect();
    ready.sort_by_key(|(group, shard, _)| std::cmp::Reverse((group.start, shard.id)));
    ready.into_iter().map(|(group, shard, _)| ShardRef { shard: shard.id, group: group.id }).collect()
}

/// Tracks how long all nodes have known each metadata index, to determine when operations that used older
/// metadata have finished.
struct DrainTracker {
    /// The maximum duration of an operation.
    drain_ns: u64,
    /// Each metadata index with the monotonic time, in nanoseconds, at which all nodes knew it, in ascending
    /// order. Of the indexes known for longer than `drain_ns`, only the newest is retained.
    indices: VecDeque<(u64, u64)>,
}

impl DrainTracker {
    fn new(drain_time: Duration) -> Self {
        Self { drain_ns: drain_time.as_nanos() as u64, indices: VecDeque::new() }
    }

    /// Records that all nodes know `index`, and returns the highest index known for the full drain time,
    /// or 0.
    fn advance(&mut self, index: u64, now_ns: u64) -> u64 {
        if self.indices.back().is_none_or(|(newest_index, _)| *newest_index < index) {
            self.indices.push_back((index, now_ns));
        }
        let is_drained = |entry: &(u64, u64)| entry.1 + self.drain_ns <= now_ns;
        while self.indices.get(1).is_some_and(is_drained) {
            self.indices.pop_front();
        }
        self.indices.front().filter(|entry| is_drained(entry)).map_or(0, |(index, _)| *index)
    }
}

/// Copies a shard from another owner and returns the number of bytes fetched. `attempt` counts the earlier
/// failures.
async fn copy_shard(
    cores: &Cores,
    nodes: &dyn Nodes,
    shard: ShardRef,
    attempt: u32,
    record_gaps: &GapRecorder,
) -> Result<u64, String> {
    let shard_not_found = || "the shard no longer exists on this node".to_owned();
    let core = local_core(cores, shard.shard, shard.group).ok_or_else(shard_not_found)?;
    let meta = cores.view().current();
    let info = meta
        .live_group(shard.group)
        .and_then(|group| group.shard(shard.shard))
        .ok_or_else(shard_not_found)?;
    let progress = cores.cluster_progress();
    let source = info.serving_replicas().filter(|node| nodes.state(*node) != NodeState::Unreachable);
    // A delete that started before this node became an owner is not sent to it. Its effect arrives only
    // through the copied files, so the source must have applied it.
    let earlier_deletes =
        || meta.pending_deletes.iter().filter(|delete| !delete.remaining.contains(&nodes.local_id()));
    let source = source.filter(|node| !earlier_deletes().any(|delete| delete.remaining.contains(node)));
    let source = choose_source(source.collect(), &progress, attempt)?;
    let replica = SourceReplica { cores, nodes, node: source, shard, core };
    let manifest = replica.call(ShardFilesOp::ListFiles).await?;
    let fetched_bytes = replica.fetch_files(&manifest).await?;
    let to_message = |error: tidemark_engine::Error| error.to_string();
    // The import is not atomic, so it must not run on a replica that serves. That is the case if an earlier
    // copy's `FinishCopy` timed out but was committed later.
    if !shards_to_copy(&cores.view().current(), nodes.local_id(), u64::MAX).contains(&shard) {
        return Err("this node no longer needs a copy of the shard".to_owned());
    }
    let watermark = Manifest::from_bytes(&manifest).map_or((0, 0), |manifest| manifest.watermark);
    cores
        .run_file_request(core, FileRequest::InstallReplica { shard, manifest })
        .await
        .map_err(to_message)?;
    let ShardRef { shard, group } = shard;
    let until = if progress.min_applied_index < info.epoch { OPEN_ENDED } else { cores.next_version().0 };
    let gap = Gap { shard, group, since: watermark.0, until };
    record_gaps(nodes.local_id(), vec![gap]).await.map_err(to_message)?;
    Ok(fetched_bytes)
}

/// Returns the replica to fetch from, preferring those that are not behind. Successive attempts use different
/// replicas, because one of them may be corrupt.
pub(super) fn choose_source(
    mut candidates: Vec<NodeId>,
    progress: &ClusterProgress,
    attempt: u32,
) -> Result<NodeId, String> {
    if candidates.iter().any(|node| !progress.is_behind(*node)) {
        candidates.retain(|node| !progress.is_behind(*node));
    }
    let at = (attempt as usize).checked_rem(candidates.len()).ok_or("no up-to-date replica is reachable")?;
    Ok(candidates[at])
}

/// Fetches the writes in an inclusive range of HLC timestamps from `node`. Returns the timestamp below which
/// that node had received all writes pushed to it, or `u64::MAX` if the local replica already has the whole
/// range.
pub(crate) async fn fetch_missing_writes(
    cores: &Cores,
    nodes: &dyn Nodes,
    shard: ShardRef,
    node: NodeId,
    timestamp_range: (u64, u64),
) -> Result<u64, String> {
    let core = local_core(cores, shard.shard, shard.group)
        .ok_or("failed to fetch missing writes: the shard no longer exists on this node")?;
    let replica = SourceReplica { cores, nodes, node, shard, core };
    // Check first, so that the source does not export a file that this node cannot store.
    cores.execute(core, CoreRequest::CheckWritable).await.map_err(|error| error.to_string())?;
    // Skip writes below the local watermark. They were already applied, and applying them again could undo
    // later overwrites, whose row versions may have been discarded.
    let watermark = cores
        .run_file_request(core, FileRequest::Watermark { shard })
        .await
        .map_err(|error| error.to_string())?;
    let watermark = decode_exact::<u64>(&watermark).map_err(|malformed| malformed.0.to_owned())?;
    let timestamp_range = (timestamp_range.0.max(watermark), timestamp_range.1);
    if timestamp_range.0 > timestamp_range.1 {
        return Ok(u64::MAX);
    }
    let response = replica.call(ShardFilesOp::ExportRange(timestamp_range, cores.runtime().random())).await?;
    let mut manifest = response.as_slice();
    let received_until = u64::take(&mut manifest).map_err(|malformed| malformed.0.to_owned())?;
    let bytes = replica.fetch_files(manifest).await?;
    if bytes > 0 {
        let manifest = manifest.to_vec();
        let installed = cores.run_file_request(core, FileRequest::InstallNewer { shard, manifest }).await;
        installed.map_err(|error| error.to_string())?;
    }
    tracing::info!(shard = shard.shard.0, %node, bytes, "fetched missing writes from another replica");
    Ok(received_until)
}

/// A remote replica to fetch from, and the local core that stores the files.
pub(crate) struct SourceReplica<'a> {
    pub cores: &'a Cores,
    pub nodes: &'a dyn Nodes,
    pub node: NodeId,
    pub shard: ShardRef,
    pub core: usize,
}

impl SourceReplica<'_> {
    pub(crate) async fn call(&self, op: ShardFilesOp) -> Result<Vec<u8>, String> {
        let response = call_owner(self.nodes, self.node, self.shard, op).await;
        response.map_err(|failure| failure.to_string())
    }

    /// Fetches all files in a manifest and returns their total size in bytes.
    pub(crate) async fn fetch_files(&self, manifest: &[u8]) -> Result<u64, String> {
        let (shard, mut fetched_bytes) = (self.shard, 0);
        let decoded =
            Manifest::from_bytes(manifest).map_err(|(_, reason)| format!("malformed manifest: {reason}"))?;
        let to_message = |error: tidemark_engine::Error| error.to_string();
        let free_space =
            self.cores.run_file_request(self.core, FileRequest::FreeSpace).await.map_err(to_message)?;
        // Use at most half of the free space, to leave the rest for client writes.
        let needed: u64 = decoded.files.iter().map(|file| file.bytes).sum();
        if let Ok(free) = decode_exact::<u64>(&free_space)
            && free / 2 < needed
        {
            return Err(format!(
                "not enough disk space to copy shard {}: it needs {needed} bytes, more than half of the \
                 {free} bytes free",
                shard.shard
            ));
        }
        let runtime = self.cores.runtime();
        let (started_ns, is_reachable) =
            (runtime.monotonic_ns(), || self.nodes.state(self.node) != NodeState::Unreachable);
        for file in &decoded.files {
            let mut offset = 0;
            while offset < file.bytes {
                let length = CHUNK_BYTES.min(file.bytes - offset);
                let read_chunk = async || {
                    call_owner(self.nodes, self.node, shard, ShardFilesOp::ReadChunk(file.id, offset, length))
                        .await
                };
                let mut bytes = fetch_chunk(runtime, started_ns, is_reachable, read_chunk)
                    .await
                    .map_err(|failure| failure.to_string())?;
                if bytes.len() as u64 != length {
                    return Err(format!(
                        "node {} returned {} bytes instead of {length}",
                        self.node,
                        bytes.len()
                    ));
                }
                bytes.resize(bytes.len().next_multiple_of(BLOCK_BYTES), 0);
                let request = FileRequest::Put { shard, name: file.id, offset, bytes };
                self.cores.run_file_request(self.core, request).await.map_err(to_message)?;
                offset += length;
                runtime.sleep(CHUNK_PAUSE).await;
            }
            fetched_bytes += file.bytes;
        }
        Ok(fetched_bytes)
    }
}

/// Fetches a chunk, retrying while the source is unavailable. Retries last about as long as the copy has
/// taken since `started_ns`, because that is the cost of restarting the copy.
async fn fetch_chunk(
    runtime: &Runtime,
    started_ns: u64,
    is_reachable: impl Fn() -> bool,
    read_chunk: impl AsyncFn() -> Result<Vec<u8>, ReplicaError>,
) -> Result<Vec<u8>, ReplicaError> {
    let requested_ns = runtime.monotonic_ns();
    let should_retry = || {
        let min_ns = if is_reachable() { RETRY_WINDOW_MIN_NS } else { 0 };
        runtime.monotonic_ns() - requested_ns < (requested_ns - started_ns).clamp(min_ns, RETRY_WINDOW_MAX_NS)
    };
    loop {
        match read_chunk().await {
            Err(ReplicaError::Unavailable(_)) if should_retry() => runtime.sleep(CHUNK_RETRY_DELAY).await,
            response => return response,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(feature = "sim")]
    #[test]
    fn long_copy_survives_partition_and_short_copy_restarts() {
        let resumes = |copied_s, partition_s: u64, is_reachable| {
            let simulation = tidemark_runtime::sim::Simulation::new(1);
            let runtime = simulation.runtime();
            simulation.block_on(async move {
                let started_ns = runtime.monotonic_ns();
                runtime.sleep(Duration::from_secs(copied_s)).await;
                let healed_ms = runtime.monotonic_ms() + partition_s * 1_000;
                let read_chunk = async || {
                    (runtime.monotonic_ms() >= healed_ms)
                        .then(Vec::new)
                        .ok_or(ReplicaError::Unavailable("cut".to_owned()))
                };
                fetch_chunk(&runtime, started_ns, || is_reachable, read_chunk).await.is_ok()
            })
        };
        assert!(resumes(600, 120, false));
        assert!(!resumes(600, 300, false), "the source does not retain the files that long");
        assert!(!resumes(1, 5, false), "another replica may be reachable");
        assert!(resumes(1, 5, true));
    }

    #[test]
    fn drain_periods_of_successive_indexes_overlap() {
        const SECOND: u64 = 1_000_000_000;
        let mut tracker = DrainTracker::new(WRITE_DRAIN_TIME);
        let mut drained_at = |second: u64, index| tracker.advance(index, second * SECOND);
        assert_eq!(drained_at(1, 5), 0);
        assert_eq!(drained_at(5, 7), 0);
        assert_eq!(drained_at(11, 7), 5);
        assert_eq!(drained_at(12, 9), 5);
        assert_eq!(drained_at(15, 9), 7);
        assert_eq!(drained_at(100, 9), 9);
    }
}
