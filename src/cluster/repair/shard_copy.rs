//! Copies shards to new owners after a node is added or removed, or the replication factor is raised.
//!
//! 1. The leader assigns new owners to under-replicated shards. A joining owner receives all writes but
//!    serves no queries. When no shard is under-replicated, the leader rebalances shards ([`rebalance`]).
//! 2. The new owner waits until all nodes know about it and all earlier writes have finished.
//! 3. It makes another owner flush the shard to files, and fetches them in chunks.
//! 4. It atomically installs the files as older than its own data for the shard ([`Store::take_copy`]).
//! 5. Writes that the source may have been missing are recorded as a gap and fetched from all owners
//!    ([`gaps`](crate::cluster::handoff::gaps)).
//! 6. The metadata marks the new owner as serving. An owner that it replaces deletes its replica once no
//!    writes or queries can reach it.
//!
//! After a network failure, a copy either resumes ([`fetch_chunk`]) or restarts. Gap repair uses the same
//! mechanism to fetch a file with all writes in a timestamp range ([`fetch_newer`]).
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
//! ```
//!
//! [`Store::take_copy`]: tidemark_engine::store::Store::take_copy

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::compact::manifest::Manifest;
use tidemark_engine::disk::BLOCK_BYTES;
use tidemark_engine::model::binary::{Coded, Malformed, bytes_of, take_byte, whole};
use tidemark_engine::model::{NodeId, ShardGroupId, ShardId, ShardRef};
use tidemark_meta::apply::owners::wants_owners;
use tidemark_meta::apply::rebalance;
use tidemark_meta::{Command, Data, Leader, MetaStore, OwnerState};
use tidemark_runtime::{Priority, Runtime};

use crate::cluster::handoff::gaps::{Gap, OPEN};
use crate::cluster::replication::remote_write::Lack;
use crate::cluster::{Call, CallError, NodeState, Nodes};
use crate::cores::{CoreRequest, Cores, FileRequest};

/// The size of a chunk, and the pause after each one, which leaves capacity for client traffic.
const PIECE_BYTES: u64 = 1 << 20;
const PAUSE: Duration = Duration::from_millis(5);

/// Delay before a failed chunk request is retried.
const PIECE_AGAIN: Duration = Duration::from_millis(500);

/// Bounds on how long a chunk is retried. The minimum applies only while the source is reachable. The maximum
/// must not exceed the time for which the source retains the files.
const PATIENCE_MIN_NS: u64 = 10_000_000_000;
const PATIENCE_MAX_NS: u64 = 240_000_000_000;

/// Long, because the source may have to flush a large cache first.
const ANSWER_MAX: Duration = Duration::from_secs(60);

/// After this time, writes that began before all nodes knew about a new owner have finished.
const WRITES_END: Duration = Duration::from_secs(10);

/// After this time, queries that began before all nodes knew that an owner is leaving have finished or can
/// fail over to another replica.
const QUESTIONS_END: Duration = Duration::from_secs(60);

/// Backoff after a failed copy. It doubles with each failure.
const AGAIN: Duration = Duration::from_secs(2);
const AGAIN_MAX: Duration = Duration::from_secs(60);

/// Interval between the leader's placement checks. One check handles many shards.
const LOOKS: Duration = Duration::from_secs(5);

/// The request of [`RpcMethod::ShardFiles`].
type Asked = (ShardId, ShardGroupId, Wanted);

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Wanted {
    All,
    /// Reads a chunk, given the file ID, offset and length.
    Piece(u64, u64, u64),
    /// Exports the writes in an inclusive range of HLC timestamps. The second value is unique per request.
    Newer((u64, u64), u64),
    Content,
}

impl Coded for Wanted {
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Self::All => out.push(0),
            Self::Piece(file, offset, length) => {
                out.push(1);
                (*file, *offset, *length).put(out);
            }
            Self::Newer(span, token) => {
                out.push(2);
                (*span, *token).put(out);
            }
            Self::Content => out.push(3),
        }
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        Ok(match take_byte(bytes)? {
            0 => Self::All,
            1 => Self::Piece(Coded::take(bytes)?, Coded::take(bytes)?, Coded::take(bytes)?),
            2 => Self::Newer(Coded::take(bytes)?, Coded::take(bytes)?),
            3 => Self::Content,
            _ => return Err(Malformed("unknown shard file operation")),
        })
    }
}
pub(crate) type Answered = Result<Vec<u8>, tidemark_engine::Error>;

/// An error from a file operation on a replica.
#[derive(Debug, Clone, PartialEq)]
pub enum Failure {
    /// The replica was unavailable. The caller may retry or use another replica.
    Away(String),
    Refused(NodeId, tidemark_engine::Error),
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Away(why) => f.write_str(why),
            Self::Refused(node, error) => write!(f, "node {node}: {error}"),
        }
    }
}

/// Sends a [`RpcMethod::ShardFiles`] request to `owner`.
pub(crate) async fn ask(
    nodes: &dyn Nodes,
    owner: NodeId,
    shard: ShardRef,
    wanted: Wanted,
) -> Result<Vec<u8>, Failure> {
    let asked: Asked = (shard.shard, shard.group, wanted);
    let answer = nodes.call(owner, Call::Files, bytes_of(&asked), ANSWER_MAX).await;
    outcome(owner, answer)
}

/// Decodes a response produced by [`encode_response`].
pub(crate) fn outcome(node: NodeId, answer: Result<Vec<u8>, CallError>) -> Result<Vec<u8>, Failure> {
    let away = |why: String| Failure::Away(format!("node {node}: {why}"));
    let answer = answer.map_err(|error| away(error.to_string()))?;
    match answer.split_first() {
        Some((0, bytes)) => Ok(bytes.to_vec()),
        Some((_, error)) => Err(whole(error)
            .map_or_else(|malformed| away(malformed.0.to_owned()), |error| Failure::Refused(node, error))),
        None => Err(away("empty response".to_owned())),
    }
}

/// Encodes a result as a tag byte followed by the payload or the error.
pub(crate) fn answered(answer: Answered) -> Vec<u8> {
    match answer {
        Ok(bytes) => [&[0], &bytes[..]].concat(),
        Err(error) => [&[1], &bytes_of(&error)[..]].concat(),
    }
}

/// Handles [`RpcMethod::ShardFiles`]. Returns `None` if the request cannot be decoded.
pub async fn serve(cores: &Cores, body: &[u8]) -> Option<Vec<u8>> {
    let (shard, group, wanted): Asked = whole(body).ok()?;
    let answer: Answered = match place(cores, shard, group) {
        None => Err(tidemark_engine::Error::Closed),
        Some(core) => {
            let shard = ShardRef { shard, group };
            match wanted {
                Wanted::All => cores.file(core, FileRequest::List { shard }).await,
                Wanted::Content => cores.file(core, FileRequest::Content { shard }).await,
                Wanted::Piece(file, offset, length) => {
                    cores.file(core, FileRequest::Read { shard, file, offset, length }).await
                }
                Wanted::Newer((since, until), token) => {
                    // Read this before the export, because writes that arrive later may not be in the file.
                    let arrived = bytes_of(&cores.lag().arrived);
                    let span = (since, 0)..(until.saturating_add(1), 0);
                    let request = FileRequest::ListNewer { shard, span, token };
                    cores.file(core, request).await.map(|manifest| [arrived, manifest].concat())
                }
            }
        }
    };
    Some(answered(answer))
}

/// Returns the local core that holds a shard, if any.
pub(crate) fn place(cores: &Cores, shard: ShardId, group: ShardGroupId) -> Option<usize> {
    cores.core_of(cores.view().current().live_group(group)?.shard(shard)?)
}

/// Copies shards to this node and, on the leader, changes shard placement. Runs on core 0 until shutdown.
///
/// `unreachable` returns the nodes that must not get new shards. `record_gaps` records writes that this node
/// is missing.
pub async fn run(
    cores: Cores,
    nodes: Rc<dyn Nodes>,
    meta: MetaStore,
    silent: impl Fn() -> Vec<NodeId>,
    lack: Lack,
) {
    let runtime = cores.runtime().clone();
    let (mut looked_ns, mut wait_ns, mut again) = (0, 0, AGAIN);
    let (mut no_writes, mut no_questions) = (AllKnow::for_long(WRITES_END), AllKnow::for_long(QUESTIONS_END));
    let mut has_more = false;
    loop {
        if !has_more {
            runtime.beat().await;
        }
        has_more = false;
        let (data, now_ns) = (cores.view().current(), runtime.monotonic_ns());
        if data.nodes.len() < 2 {
            continue;
        }
        let known_index = cores.lag().known_index;
        let unasked_index = no_questions.long_since(known_index, now_ns);
        if meta.leader() == Leader::This && now_ns >= looked_ns + LOOKS.as_nanos() as u64 {
            looked_ns = now_ns;
            // Do not remove owners while any node lags, because it may need to fetch writes from them.
            let unasked_index = if cores.lag().behind.is_empty() { unasked_index } else { 0 };
            if let Some(command) = next_change(&data, silent(), unasked_index, runtime.wall_ns()) {
                // If there is no quorum, the next check retries.
                let _ = cores.propose(command).await;
            }
        }
        let index = no_writes.long_since(known_index, now_ns);
        let Some(shard) = joining(&data, NodeId(cores.node()), index).filter(|_| now_ns >= wait_ns) else {
            continue;
        };
        let fetching = {
            let (cores, nodes, lack) = (cores.clone(), Rc::clone(&nodes), Rc::clone(&lack));
            async move { fetch(&cores, &*nodes, shard, &lack).await }
        };
        // Only the copy runs as background work, so that polling does not keep the core from idling.
        let Some(fetched) = runtime.run(Priority::Background, fetching).await else { return };
        match fetched {
            Ok(bytes) => {
                tracing::info!(shard = shard.shard.0, bytes, "copied a shard from another replica");
                let ShardRef { shard, group } = shard;
                let noted =
                    cores.propose(Command::NoteCopied { group, shard, node: NodeId(cores.node()) }).await;
                has_more = noted.is_ok();
                again = AGAIN;
            }
            Err(reason) => {
                tracing::warn!(shard = shard.shard.0, reason, "failed to copy a shard; will retry");
                wait_ns = runtime.monotonic_ns() + again.as_nanos() as u64;
                again = AGAIN_MAX.min(2 * again);
            }
        }
    }
}

/// Returns the leader's next change to shard ownership, if any. No running query uses metadata older than
/// `drained_index`.
fn next_change(data: &Data, silent: Vec<NodeId>, unasked: u64, now: i64) -> Option<Command> {
    let left = rebalance::leaving(data, unasked);
    if !left.is_empty() {
        return Some(Command::NoteLeft { left });
    }
    if wants_owners(data, &silent) {
        return Some(Command::AddOwners { silent });
    }
    let moves = rebalance::wanted(data, &silent, now);
    (!moves.is_empty()).then_some(Command::MoveShards { moves })
}

/// Returns the newest shard that `node` has yet to copy, among those whose owners last changed at or before
/// metadata index `index`.
fn joining(data: &Data, node: NodeId, index: u64) -> Option<ShardRef> {
    let joining = data.shards_of(node).filter(|(.., owner)| owner.state == OwnerState::Joining);
    let newest = joining.filter(|(_, shard, _)| shard.epoch <= index);
    let newest = newest.max_by_key(|(group, shard, _)| (group.start, shard.id));
    newest.map(|(group, shard, _)| ShardRef { shard: shard.id, group: group.id })
}

/// Tracks how long all nodes have known each metadata index, to determine when operations that used older
/// metadata have finished.
struct AllKnow {
    /// The maximum duration of an operation.
    long_ns: u64,
    /// Each index with the time at which all nodes knew it, ascending. Only the newest drained one is
    /// retained.
    indices: VecDeque<(u64, u64)>,
}

impl AllKnow {
    fn for_long(long: Duration) -> Self {
        Self { long_ns: long.as_nanos() as u64, indices: VecDeque::new() }
    }

    /// Records that all nodes know `index`, and returns the highest index known for the full drain time,
    /// or 0.
    fn long_since(&mut self, index: u64, now_ns: u64) -> u64 {
        if self.indices.back().is_none_or(|(known, _)| *known < index) {
            self.indices.push_back((index, now_ns));
        }
        let is_long = |since: &(u64, u64)| since.1 + self.long_ns <= now_ns;
        while self.indices.get(1).is_some_and(is_long) {
            self.indices.pop_front();
        }
        self.indices.front().filter(|since| is_long(since)).map_or(0, |(index, _)| *index)
    }
}

/// Copies a shard from another owner and returns the number of bytes fetched.
async fn fetch(cores: &Cores, nodes: &dyn Nodes, shard: ShardRef, lack: &Lack) -> Result<u64, String> {
    let gone = || "the shard no longer exists on this node".to_owned();
    let core = place(cores, shard.shard, shard.group).ok_or_else(gone)?;
    let data = cores.view().current();
    let info = data.live_group(shard.group).and_then(|group| group.shard(shard.shard)).ok_or_else(gone)?;
    let lag = cores.lag();
    let source = info.serving().filter(|node| nodes.state(*node) != NodeState::Silent);
    // A delete that predates this node's ownership arrives only through the copy, so the source must have
    // applied it.
    let open = || data.pending_deletes.iter().filter(|delete| !delete.left.contains(&nodes.this()));
    let source = source.filter(|node| !open().any(|delete| delete.left.contains(node)));
    let source =
        source.min_by_key(|node| lag.is_behind(*node)).ok_or("no up-to-date replica is reachable")?;
    let from = OtherOwner { cores, nodes, node: source, shard, core };
    let manifest = from.ask(Wanted::All).await?;
    let fetched = from.fetch_files(&manifest).await?;
    let told = |error: tidemark_engine::Error| error.to_string();
    let settled = Manifest::from_bytes(&manifest).map_or((0, 0), |manifest| manifest.settled);
    cores.file(core, FileRequest::TakeCopy { shard, manifest }).await.map_err(told)?;
    let ShardRef { shard, group } = shard;
    let until = if lag.common_index < info.epoch { OPEN } else { cores.version().0 };
    let gap = Gap { shard, group, since: settled.0, until };
    lack(nodes.this(), vec![gap]).await.map_err(told)?;
    Ok(fetched)
}

/// Fetches the writes in an inclusive range of HLC timestamps from `node`. Returns the timestamp below which
/// that node had received all writes pushed to it.
pub async fn fetch_newer(
    cores: &Cores,
    nodes: &dyn Nodes,
    shard: ShardRef,
    node: NodeId,
    span: (u64, u64),
) -> Result<u64, String> {
    let core = place(cores, shard.shard, shard.group).ok_or("the shard no longer exists on this node")?;
    let from = OtherOwner { cores, nodes, node, shard, core };
    // Check first, so that the source does not export a file that this node cannot store.
    cores.ask(core, CoreRequest::CheckWritable).await.map_err(|error| error.to_string())?;
    // Skip writes below the local watermark. They were already applied, and rows that overwrote them may no
    // longer have versions.
    let settled =
        cores.file(core, FileRequest::Settled { shard }).await.map_err(|error| error.to_string())?;
    let settled = whole::<u64>(&settled).map_err(|malformed| malformed.0.to_owned())?;
    let span = (span.0.max(settled), span.1);
    if span.0 > span.1 {
        return Ok(u64::MAX);
    }
    let answer = from.ask(Wanted::Newer(span, cores.runtime().random())).await?;
    let mut manifest = answer.as_slice();
    let arrived = u64::take(&mut manifest).map_err(|malformed| malformed.0.to_owned())?;
    let bytes = from.fetch_files(manifest).await?;
    if bytes > 0 {
        let manifest = manifest.to_vec();
        let taken = cores.file(core, FileRequest::TakeNewer { shard, manifest }).await;
        taken.map_err(|error| error.to_string())?;
    }
    tracing::info!(shard = shard.shard.0, %node, bytes, "fetched missing writes from another replica");
    Ok(arrived)
}

/// A remote replica to fetch from, and the local core that stores the files.
pub(crate) struct OtherOwner<'a> {
    pub cores: &'a Cores,
    pub nodes: &'a dyn Nodes,
    pub node: NodeId,
    pub shard: ShardRef,
    pub core: usize,
}

impl OtherOwner<'_> {
    pub async fn ask(&self, wanted: Wanted) -> Result<Vec<u8>, String> {
        let answer = ask(self.nodes, self.node, self.shard, wanted).await;
        answer.map_err(|failure| failure.to_string())
    }

    /// Fetches all files in a manifest and returns their total size in bytes.
    pub async fn fetch_files(&self, manifest: &[u8]) -> Result<u64, String> {
        let (shard, mut fetched) = (self.shard, 0);
        let listed =
            Manifest::from_bytes(manifest).map_err(|(_, what)| format!("malformed manifest: {what}"))?;
        let told = |error: tidemark_engine::Error| error.to_string();
        let room = self.cores.file(self.core, FileRequest::Room).await.map_err(told)?;
        // Use at most half of the free space, to leave the rest for client writes.
        if whole::<u64>(&room).is_ok_and(|free| free / 2 < listed.files.iter().map(|file| file.bytes).sum()) {
            return Err("not enough disk space: the copy needs more than half of the free space".to_owned());
        }
        let runtime = self.cores.runtime();
        let (begun_ns, is_heard) =
            (runtime.monotonic_ns(), || self.nodes.state(self.node) != NodeState::Silent);
        for file in &listed.files {
            let mut offset = 0;
            while offset < file.bytes {
                let length = PIECE_BYTES.min(file.bytes - offset);
                let piece =
                    async || ask(self.nodes, self.node, shard, Wanted::Piece(file.id, offset, length)).await;
                let mut bytes = next_piece(runtime, begun_ns, is_heard, piece)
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
                self.cores.file(self.core, request).await.map_err(told)?;
                offset += length;
                runtime.sleep(PAUSE).await;
            }
            fetched += file.bytes;
        }
        Ok(fetched)
    }
}

/// Fetches a chunk, retrying while the source is unavailable. Retries last about as long as the copy has
/// taken so far, because that is the cost of restarting it.
async fn next_piece(
    runtime: &Runtime,
    begun_ns: u64,
    is_heard: impl Fn() -> bool,
    ask: impl AsyncFn() -> Result<Vec<u8>, Failure>,
) -> Result<Vec<u8>, Failure> {
    let asked_ns = runtime.monotonic_ns();
    let is_patient = || {
        let least_ns = if is_heard() { PATIENCE_MIN_NS } else { 0 };
        runtime.monotonic_ns() - asked_ns < (asked_ns - begun_ns).clamp(least_ns, PATIENCE_MAX_NS)
    };
    loop {
        match ask().await {
            Err(Failure::Away(_)) if is_patient() => runtime.sleep(PIECE_AGAIN).await,
            answer => return answer,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(feature = "sim")]
    #[test]
    fn a_long_copy_waits_through_a_cut_and_a_short_one_is_begun_anew() {
        let goes_on = |copied_s, cut_s: u64, is_heard| {
            let simulation = tidemark_runtime::sim::Simulation::new(1);
            let runtime = simulation.runtime();
            simulation.block_on(async move {
                let begun_ns = runtime.monotonic_ns();
                runtime.sleep(Duration::from_secs(copied_s)).await;
                let healed_ms = runtime.monotonic_ms() + cut_s * 1_000;
                let piece = async || {
                    (runtime.monotonic_ms() >= healed_ms)
                        .then(Vec::new)
                        .ok_or(Failure::Away("cut".to_owned()))
                };
                next_piece(&runtime, begun_ns, || is_heard, piece).await.is_ok()
            })
        };
        assert!(goes_on(600, 120, false));
        assert!(!goes_on(600, 300, false), "the source does not retain the files that long");
        assert!(!goes_on(1, 5, false), "another replica may be reachable");
        assert!(goes_on(1, 5, true));
    }

    #[test]
    fn shards_that_get_owners_together_are_waited_for_once() {
        const SECOND: u64 = 1_000_000_000;
        let mut all_know = AllKnow::for_long(WRITES_END);
        let mut at = |second: u64, index| all_know.long_since(index, second * SECOND);
        assert_eq!(at(1, 5), 0);
        assert_eq!(at(5, 7), 0);
        assert_eq!(at(11, 7), 5);
        assert_eq!(at(12, 9), 5);
        assert_eq!(at(15, 9), 7);
        assert_eq!(at(100, 9), 9);
    }
}
