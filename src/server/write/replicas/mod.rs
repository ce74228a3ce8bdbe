//! Replicates batches to all owners of their shards, and decides when to acknowledge the client.
//!
//! A batch holds the rows of a write that belong to one shard. A shard's owners are the nodes that store it.
//!
//! 1. In a single-node cluster, batches go directly to the local cores.
//! 2. Rows with conflicting field types are dropped ([`field_types`]). One node per shard group, its type
//!    authority, assigns the types of new fields. A client's retry is rejected early while too few owners are
//!    reachable for its consistency level ([`retry_filter`]).
//! 3. The batches get a version and a place in their [`streams`], and are tracked as in flight to each owner
//!    (`cores/in_flight.rs`).
//! 4. Each owner is sent its batches from a separate task, so that a slow owner does not delay the others.
//! 5. The client gets its response when every batch meets the consistency level, or as soon as one cannot.
//!    The tasks keep running, and local queries avoid the owners that lack the write ([`deliveries`]).
//!    If a shard's owners have changed by then, its batch is first sent again, because a new owner lacks it
//!    and a removed one no longer counts. At `all`, every node must also know the shard and its owners.
//! 6. If an owner does not accept a batch, its task stores a hint. Regardless of the client's response,
//!    owners that accepted a batch keep it, and the others receive it later.
//! 7. If the hint cannot be stored or is lost, the owner fetches the batch from the other owners.
//!
//! A request that is too large for an owner is [split](crate::cluster::replication::split). If a single row
//! exceeds the owner's limit, that owner counts as failed at every consistency level, because a hint does not
//! guarantee that the owner will accept the row. A batch that is too large for every owner gets no hints.
//! Each owner keeps the rows that it accepted. See [`oversized`].
//!
//! While a shard moves between nodes, its new (joining) and old (leaving) owners all receive every write, but
//! except at `all`, only those that serve queries count toward the consistency level. A shard's epoch is the
//! metadata index at which its owners last changed. It is sent with each batch, so that an owner can detect
//! stale routing.
//!
//! A batch whose shard was dropped is not acknowledged, because this node's metadata may have been stale and
//! the client may be writing to a recreated database.

mod acks;
mod credits;
mod deliveries;
mod oversized;
mod retry_filter;
mod streams;
mod type_authority;

use std::cell::{OnceCell, RefCell};
use std::convert::Infallible;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tidemark_engine::index::fields::{FieldDefinition, FieldTypes};
use tidemark_engine::model::{NodeId, ShardGroupId, ShardId, Version};
use tidemark_engine::store::{ShardWrite, WriteOutcome};
use tidemark_engine::wal::Entry;
use tidemark_meta::{ClusterMeta, MetaError};
use tidemark_runtime::{Priority, Runtime};

use super::{Backend, Consistency, LocalCores, RoutedBatch, WriteError, WriteRequest, field_types};
use crate::cluster::handoff::{HH_PROCESSOR_STATISTIC, Hints};
use crate::cluster::replication::remote_write::{ReplicaWriteResult, encode_batch, write_results_from_rpc};
use crate::cluster::replication::split::{Part, Response, send_in_parts};
use crate::cluster::{NodeState, Nodes, RpcMethod};
use crate::cores::destination::Destination;
use crate::cores::{Cores, CounterValues, InFlightWrites, LaggingReplicas, Now, TaggedStats};
use acks::AckTracker;
pub(crate) use credits::SendCredits;
pub(crate) use retry_filter::RetryFilter;
pub(crate) use streams::Streams;
use type_authority::AuthorityClient;

/// A node that is unreachable for this long gets no shards in new shard groups. The delay is longer than a
/// typical restart, so that restarts do not affect placement.
const PLACEMENT_DOWNTIME_MAX: Duration = Duration::from_secs(30);

/// How long to wait for the local metadata to catch up with an owner's.
const METADATA_WAIT_MAX: Duration = Duration::from_secs(1);
const METADATA_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// At [`Consistency::Any`], a hint is stored once an owner exceeds both this delay and `HINT_DELAY_FACTOR`
/// times its usual response time.
const HINT_DELAY_MIN: Duration = Duration::from_millis(50);
const HINT_DELAY_FACTOR: u64 = 8;

/// At [`Consistency::Reachable`], the delay before a hint is stored for an owner that is `Up`. Other
/// owners use `HINT_DELAY_MIN`.
const REACHABLE_HINT_DELAY: Duration = Duration::from_millis(500);

/// The services of the local node that a replicated write depends on.
pub trait LocalReplica: Backend + Clone + 'static {
    /// Returns the tracker of writes that are being replicated.
    fn in_flight(&self) -> &InFlightWrites;

    /// Returns the tracker of replicas that lack an acknowledged write.
    fn lagging(&self) -> &LaggingReplicas;

    /// Returns this core's field type cache, or `None` during startup and shutdown.
    fn field_types(&self) -> Option<Rc<RefCell<FieldTypes>>>;

    /// Creates a shard group. It avoids the `unreachable` nodes if enough others are available.
    async fn create_group(
        &self,
        database: &str,
        policy: &str,
        timestamp: i64,
        unreachable: Vec<NodeId>,
    ) -> Result<(), MetaError>;

    /// Waits until every node has applied the metadata at `index`, or has lost its lease. This node must have
    /// applied it.
    async fn wait_until_known(&self, index: u64) -> Result<(), MetaError>;

    /// Catches up with the leader's metadata, unless this node is cut off from it.
    async fn refresh_metadata(&self);

    /// Returns whether a rollback may have brought freed types of `group` back on this node.
    fn has_unconfirmed_types(&self, group: ShardGroupId) -> bool;

    /// Moves a shard group's field type authority to a node that is not in `unreachable`.
    async fn move_type_authority(
        &self,
        group: ShardGroupId,
        unreachable: Vec<NodeId>,
    ) -> Result<(), MetaError>;

    /// Registers fields on this node, as the shard group's type authority. Returns the fields with the types
    /// that they were assigned, which may differ from the requested types.
    async fn register_fields(
        &self,
        nodes: &dyn Nodes,
        group: ShardGroupId,
        requested: Vec<FieldDefinition>,
    ) -> Result<Vec<FieldDefinition>, String>;

    /// Returns the types that this node has journaled or stored for `fields`, or `None` if it lacks any.
    async fn local_types(
        &self,
        group: ShardGroupId,
        fields: &[FieldDefinition],
    ) -> Option<Vec<FieldDefinition>>;
}

/// One core's write coordinator. Cheap to clone. Acts as a single-node cluster until [`join`](Self::join).
#[derive(Clone)]
pub struct WriteCoordinator<L> {
    local: L,
    /// Set by [`join`](Self::join).
    peers: Rc<OnceCell<PeerContext>>,
}

/// The state needed to write to other nodes.
pub(crate) struct PeerContext {
    pub nodes: Rc<dyn Nodes>,
    pub hints: Rc<dyn Hints>,
    pub runtime: Runtime,
    /// How long to wait for owners.
    pub write_timeout: Duration,
    pub send_credits: SendCredits,
    pub retry_filter: RetryFilter,
    pub streams: Streams,
}

impl WriteCoordinator<LocalCores> {
    /// Creates a coordinator that writes only locally until [`join`](Self::join).
    pub fn new(cores: Cores, shards_per_node: u32) -> Self {
        Self::standalone(LocalCores::new(cores, shards_per_node))
    }
}

impl<L: LocalReplica> WriteCoordinator<L> {
    pub(crate) fn standalone(local: L) -> Self {
        Self { local, peers: Rc::default() }
    }

    /// Returns the other nodes, or `None` before [`join`](Self::join).
    pub(crate) fn nodes(&self) -> Option<&dyn Nodes> {
        Some(&*self.peers.get()?.nodes)
    }

    /// Forgets a shard that was deleted from the metadata.
    pub(crate) fn forget_shard(&self, shard: ShardId) {
        if let Some(peers) = self.peers.get() {
            peers.streams.forget(shard);
        }
    }

    /// Enables replication to other nodes. Panics if called twice.
    pub(crate) fn join(&self, peers: PeerContext) {
        assert!(self.peers.set(peers).is_ok(), "BUG: the node joined the cluster twice");
    }

    /// Returns the nodes that have been unreachable long enough to be excluded from new shard groups.
    pub(crate) fn unreachable_nodes(&self) -> Vec<NodeId> {
        let Some(peers) = self.peers.get() else { return Vec::new() };
        self.peers_matching(peers, |node| peers.nodes.unreachable_for(node) >= PLACEMENT_DOWNTIME_MAX)
    }

    fn peers_matching(&self, peers: &PeerContext, predicate: impl Fn(NodeId) -> bool) -> Vec<NodeId> {
        let meta = self.local.metadata();
        let nodes = meta.nodes.iter().map(|node| node.id).filter(|node| *node != peers.nodes.local_id());
        nodes.filter(|node| predicate(*node)).collect()
    }

    /// Returns the write timestamp of the oldest hint for each node. Returns `None` during startup, until the
    /// hint queues have been recovered.
    pub fn oldest_hints(&self) -> Option<Vec<(NodeId, u64)>> {
        self.peers.get()?.hints.oldest()
    }

    /// Returns the hinted handoff statistics.
    pub(crate) fn statistics(&self) -> Vec<TaggedStats> {
        self.peers.get().map_or_else(Vec::new, |peers| peers.hints.statistics())
    }

    /// Adds the hinted handoff statistics to the core's counters.
    pub fn add_hint_counters(&self, counters: &mut CounterValues) {
        for statistic in
            self.statistics().into_iter().filter(|statistic| statistic.name == HH_PROCESSOR_STATISTIC)
        {
            for (name, value) in statistic.values {
                match name {
                    "writeShardReq" => counters.hints_queued += value,
                    "writeNodeReqPoints" => counters.hint_points_sent += value,
                    "writeDropped" => counters.hints_dropped += value,
                    "queueBytes" => counters.hint_bytes_now += value,
                    _ => {}
                }
            }
        }
    }

    /// Runs steps 2 to 5 of the module documentation. Returns one result per batch, in order.
    async fn replicate(
        &self,
        peers: &PeerContext,
        batches: Vec<RoutedBatch>,
        consistency: Consistency,
    ) -> Vec<Result<WriteOutcome, WriteError>> {
        let _request = self.local.in_flight().begin_request();
        let Some(types) = self.local.field_types() else {
            return batches.iter().map(|_| Err(tidemark_engine::Error::Closed.into())).collect();
        };
        let mut results = Vec::with_capacity(batches.len());
        // `result_indexes[i]` is the position in `results` of `to_send[i]`.
        let (mut to_send, mut result_indexes) = (Vec::new(), Vec::new());
        let deadline_ns = peers.runtime.monotonic_ns() + peers.write_timeout.as_nanos() as u64;
        let authority =
            AuthorityClient { coordinator: self, peers, deadline_ns, has_refreshed: false.into() };
        for (index, mut routed) in batches.into_iter().enumerate() {
            let check_result = field_types::remove_conflicting_rows(&mut routed, &types, &authority).await;
            let check_result = check_result.and_then(|outcome| {
                peers.retry_filter.check(&mut routed, consistency, &*peers.nodes).map(|()| outcome)
            });
            if check_result.is_ok() && routed.write.batch.row_count() > 0 {
                to_send.push(routed);
                result_indexes.push(index);
            }
            results.push(check_result);
        }
        // Slow the client down if hints arrive faster than the disk can store them.
        if peers.runtime.timeout(peers.write_timeout, peers.hints.wait_for_capacity()).await.is_none() {
            results.fill(Err(WriteError::Busy("too many hints are waiting for the disk".to_owned())));
            return results;
        }
        let next_version = || self.local.next_write_version();
        let (version, mut meta) = (next_version(), self.local.metadata());
        let mut all_shards_exist = true;
        for routed in &mut to_send {
            // The shards may have changed owners while the request body was arriving.
            all_shards_exist &= routed.refresh_owners(&meta);
            // A second batch for the same shard needs a version of its own.
            let mut versions = std::iter::once(version).chain(std::iter::repeat_with(next_version));
            if let Some(span) =
                versions.find_map(|version| peers.streams.next_span(routed.write.shard, version))
            {
                routed.write.batch.set_span(span);
            }
        }
        let deadline_ns = peers.runtime.monotonic_ns() + peers.write_timeout.as_nanos() as u64;
        let promise = self.local.in_flight().hold_promise(version);
        let mut newest_epoch = 0;
        while !to_send.is_empty() {
            let acks = self.start_deliveries(peers, std::mem::take(&mut to_send), consistency, version);
            let timeout = Duration::from_nanos(deadline_ns.saturating_sub(peers.runtime.monotonic_ns()));
            let _ = peers.runtime.timeout(timeout, acks.changed.until(|| acks.is_decided())).await;
            let sent_at = std::mem::replace(&mut meta, self.local.metadata()).index;
            if !all_shards_exist || meta.index != sent_at {
                acks.fail_dropped_shards(&meta);
            }
            let errors = acks.errors();
            acks.deliveries.acknowledge(&acks.batches, |index| errors[index].is_none(), self.local.lagging());
            // A former owner rejects its batch, which also fails the batches that are still in flight.
            let should_retry = meta.index != sent_at
                && peers.runtime.monotonic_ns() < deadline_ns
                && acks.batches.iter().any(|routed| routed.has_new_owners_in(&meta));
            let outcomes = std::mem::take(&mut result_indexes).into_iter().zip(errors);
            for ((index, error), routed) in outcomes.zip(&acks.batches) {
                let should_resend = match error {
                    Some(_) => should_retry,
                    None => meta.index != sent_at && routed.has_new_owners_in(&meta),
                };
                if should_resend && let Some(rerouted) = routed.for_owners_in(&meta) {
                    to_send.push(rerouted);
                    result_indexes.push(index);
                } else if let Some(error) = error {
                    results[index] = Err(error);
                } else {
                    newest_epoch = newest_epoch.max(routed.shard().epoch);
                }
            }
        }
        drop(promise);
        // A node that does not know a shard or its owners would omit the write from queries, without a
        // warning.
        if consistency == Consistency::All && results.iter().all(Result::is_ok) {
            let timeout = Duration::from_nanos(deadline_ns.saturating_sub(peers.runtime.monotonic_ns()));
            if peers.runtime.timeout(timeout, self.local.wait_until_known(newest_epoch)).await != Some(Ok(()))
            {
                results.fill(Err(WriteError::Timeout));
            }
        }
        results
    }

    /// Spawns a task for each owner of `batches`, none of which has a version below `version`.
    fn start_deliveries(
        &self,
        peers: &PeerContext,
        batches: Vec<RoutedBatch>,
        consistency: Consistency,
        version: Version,
    ) -> Rc<AckTracker> {
        let acks = Rc::new(AckTracker::new(batches, consistency));
        for (node, batches) in acks.batches_by_owner() {
            let (coordinator, acks) = (self.clone(), Rc::clone(&acks));
            let in_flight_guard = self.local.in_flight().begin(node, version);
            peers.runtime.spawn(Priority::Ingest, async move {
                if let Some(peers) = coordinator.peers.get() {
                    coordinator.deliver(peers, &acks, node, batches).await;
                }
                acks.deliveries.finish(node, &acks.batches, coordinator.local.lagging());
                drop(in_flight_guard);
            });
        }
        acks
    }

    /// Delivers batches to one owner, and stores hints for those that it does not accept. Here and in
    /// the functions below, a batch is identified by its index in `acks.batches`.
    async fn deliver(&self, peers: &PeerContext, acks: &AckTracker, node: NodeId, batches: Vec<usize>) {
        let is_local = node == peers.nodes.local_id();
        let rejected = match is_local {
            true => self.write_local(peers, acks, node, &batches).await,
            false => self.write_remote(peers, acks, node, &batches).await,
        };
        let too_large = rejected.iter().filter(|(_, error)| matches!(error, WriteError::TooLarge(_)));
        let too_large: Vec<usize> = too_large.map(|(index, _)| *index).collect();
        acks.oversized.record_finished(&batches, &too_large);
        // A batch that the local node rejected needs no hint if the shard has no other owner. The client gets
        // the error instead.
        let needs_hint = |index: &usize| !is_local || acks.batches[*index].shard().owners.len() > 1;
        let mut to_hint: Vec<usize> = rejected.iter().map(|(index, _)| *index).filter(needs_hint).collect();
        // At levels that count hints, a rejection is final only if the hint cannot be stored.
        let (awaiting_hint, failed): (Vec<_>, Vec<_>) = rejected.into_iter().partition(|(_, error)| {
            acks.consistency.counts_hints() && !matches!(error, WriteError::TooLarge(_))
        });
        failed.into_iter().for_each(|(index, error)| acks.record_rejection(index, node, error));
        for index in too_large {
            if !acks.oversized.may_fit(index).await {
                to_hint.retain(|other| *other != index);
            }
        }
        let hint_result = store_hints(peers, acks, node, &to_hint).await;
        for (index, error) in awaiting_hint {
            match hint_result.is_ok() && to_hint.contains(&index) {
                true => acks.record_ack(index, node),
                false => acks.record_rejection(index, node, error),
            }
        }
        if let Err(error) = hint_result
            && self.local.lagging().record_unhinted(node, self.local.next_write_version().0)
        {
            tracing::warn!(
                node = peers.nodes.name(node),
                %error,
                "failed to store hints; the node will fetch the writes from other replicas"
            );
        }
    }

    /// Sends batches to another node and returns those that it rejected. If the node reports an ownership
    /// change, waits for the newer metadata and retries once.
    async fn write_remote(
        &self,
        peers: &PeerContext,
        acks: &AckTracker,
        node: NodeId,
        batches: &[usize],
    ) -> Vec<(usize, WriteError)> {
        let batch_epochs = batches.iter().map(|index| (*index, acks.batches[*index].shard().epoch)).collect();
        let mut rejected = try_write_remote(peers, acks, node, batch_epochs).await;
        let Some(newest_epoch) = rejected.iter().filter_map(|(_, rejection)| rejection.new_epoch()).max()
        else {
            return rejected.into_iter().map(|(index, rejection)| (index, rejection.into())).collect();
        };
        let runtime = &peers.runtime;
        let deadline_ns = runtime.monotonic_ns() + METADATA_WAIT_MAX.as_nanos() as u64;
        while self.local.metadata().index < newest_epoch && runtime.monotonic_ns() < deadline_ns {
            runtime.sleep(METADATA_POLL_INTERVAL).await;
        }
        let meta = self.local.metadata();
        let current_epoch = |index: usize| {
            let ShardWrite { shard, group, .. } = &acks.batches[index].write;
            let shard = meta.live_group(*group)?.shard(*shard)?;
            shard.has_replica_on(node).then_some(shard.epoch)
        };
        let retries: Vec<(usize, u64)> = rejected
            .extract_if(.., |(index, rejection)| {
                rejection.new_epoch().is_some() && current_epoch(*index).is_some()
            })
            .filter_map(|(index, _)| Some((index, current_epoch(index)?)))
            .collect();
        if !retries.is_empty() {
            rejected.extend(try_write_remote(peers, acks, node, retries).await);
        }
        rejected.into_iter().map(|(index, rejection)| (index, rejection.into())).collect()
    }

    /// Writes batches to the local cores and returns those that were rejected.
    async fn write_local(
        &self,
        peers: &PeerContext,
        acks: &AckTracker,
        node: NodeId,
        batches: &[usize],
    ) -> Vec<(usize, WriteError)> {
        let credit = peers.send_credits.reserve(&peers.runtime, acks, node, batches, peers.write_timeout);
        let Some(_credit) = credit.await else {
            let error = WriteError::Busy("too many writes are in flight on this node".to_owned());
            return batches.iter().map(|index| (*index, error.clone())).collect();
        };
        let write = async |parts: &[Part<'_>]| {
            let local_batches = parts
                .iter()
                .map(|(position, part)| acks.batches[batches[*position]].with_batch(part.as_ref().clone()));
            Ok::<_, Infallible>(self.local.write(local_batches.collect(), Consistency::One).await)
        };
        let Ok(results) =
            send_in_parts(batches.iter().map(|index| &acks.batches[*index].write.batch), write).await;
        let mut rejected = Vec::new();
        for (index, result) in batches.iter().zip(results) {
            match result {
                Ok(outcome) if outcome.is_refused => {
                    acks.record_rejection(*index, node, refusal(peers, node))
                }
                Ok(_) => {
                    acks.deliveries.record_stored(*index, node);
                    acks.record_ack(*index, node);
                }
                Err(error) => rejected.push((*index, error)),
            }
        }
        rejected
    }
}

impl Response for Result<WriteOutcome, WriteError> {
    fn is_stored(&self) -> bool {
        self.as_ref().is_ok_and(|outcome| !outcome.is_refused)
    }

    fn is_too_large(&self) -> bool {
        matches!(self, Err(WriteError::TooLarge(_)))
    }
}

/// Returns the error for a batch that `node` refused. It gets no hint, which would be refused too. A retry
/// has a higher version, because this node's clock follows those of its peers.
fn refusal(peers: &PeerContext, node: NodeId) -> WriteError {
    WriteError::ConsistencyNotMet(format!(
        "this node's clock was behind that of node {}",
        peers.nodes.name(node)
    ))
}

/// The reason that another node rejected a batch.
enum Rejection {
    /// The shard's owners have changed. Holds the shard's new epoch.
    OwnersChanged(u64),
    /// A single row exceeds one of the node's memory pools.
    TooLarge(String),
    Other(String),
}

impl Rejection {
    fn new_epoch(&self) -> Option<u64> {
        match self {
            Self::OwnersChanged(epoch) => Some(*epoch),
            Self::TooLarge(_) | Self::Other(_) => None,
        }
    }
}

impl From<Rejection> for WriteError {
    fn from(rejection: Rejection) -> Self {
        match rejection {
            Rejection::OwnersChanged(_) => {
                Self::ConsistencyNotMet("the shard is moving to another node".to_owned())
            }
            Rejection::TooLarge(reason) => Self::TooLarge(reason),
            Rejection::Other(reason) => Self::ConsistencyNotMet(reason),
        }
    }
}

/// Sends batches to another node, each with its shard's epoch, and returns those that it rejected.
///
/// At the levels that count hints as acknowledgments, the batches are also hinted if the node is slow to
/// respond. None of them is then returned as rejected.
async fn try_write_remote(
    peers: &PeerContext,
    acks: &AckTracker,
    node: NodeId,
    batch_epochs: Vec<(usize, u64)>,
) -> Vec<(usize, Rejection)> {
    let batches: Vec<usize> = batch_epochs.iter().map(|(index, _)| *index).collect();
    let reject_all = |reason: String| -> Vec<(usize, Rejection)> {
        batches.iter().map(|index| (*index, Rejection::Other(reason.clone()))).collect()
    };
    let state = peers.nodes.state(node);
    if state == NodeState::Unreachable {
        return reject_all(format!("node {} is unreachable", peers.nodes.name(node)));
    }
    let timeout = match (acks.consistency, state) {
        (Consistency::Reachable, NodeState::Up { .. }) => REACHABLE_HINT_DELAY,
        (Consistency::Any | Consistency::Reachable, _) => HINT_DELAY_MIN,
        _ => peers.write_timeout,
    };
    let Some(_credit) = peers.send_credits.reserve(&peers.runtime, acks, node, &batches, timeout).await
    else {
        return reject_all(format!("too many writes are in flight to node {}", peers.nodes.name(node)));
    };
    let mut call = pin!(send(peers, acks, node, &batch_epochs));
    let response = match (acks.consistency, state) {
        (Consistency::Any, NodeState::Up { reply_ns }) => {
            let hint_delay = Duration::from_nanos(reply_ns.saturating_mul(HINT_DELAY_FACTOR));
            peers.runtime.timeout(HINT_DELAY_MIN.max(hint_delay), &mut call).await
        }
        (Consistency::Reachable, NodeState::Up { .. }) => {
            peers.runtime.timeout(REACHABLE_HINT_DELAY, &mut call).await
        }
        (Consistency::Any | Consistency::Reachable, _) => {
            peers.runtime.timeout(HINT_DELAY_MIN, &mut call).await
        }
        _ => Some((&mut call).await),
    };
    let response = match response {
        Some(response) => response,
        None => {
            let is_hinted = store_hints(peers, acks, node, &batches).await.is_ok();
            if is_hinted {
                batches.iter().for_each(|index| acks.record_ack(*index, node));
            }
            let late_response = call.await;
            if is_hinted {
                // The hint guarantees delivery, whatever the response was.
                return Vec::new();
            }
            late_response
        }
    };
    let results = match response {
        Ok(results) => results,
        Err(reason) => return reject_all(reason),
    };
    let mut rejected = Vec::new();
    for (index, result) in batches.iter().copied().zip(results) {
        match result {
            ReplicaWriteResult::Stored => acks.record_ack(index, node),
            ReplicaWriteResult::Refused => acks.record_rejection(index, node, refusal(peers, node)),
            ReplicaWriteResult::ShardDropped => acks.mark_dropped(index),
            ReplicaWriteResult::OwnersChanged(epoch) => {
                rejected.push((index, Rejection::OwnersChanged(epoch)))
            }
            ReplicaWriteResult::Rejected(reason) => rejected.push((index, Rejection::Other(reason))),
            ReplicaWriteResult::TooLarge(reason) => {
                let reason = format!("a point is too large for node {}: {reason}", peers.nodes.name(node));
                rejected.push((index, Rejection::TooLarge(reason)));
            }
        }
    }
    rejected
}

/// Sends batches and their shard epochs to another node, split into several requests if necessary. No request
/// is sent after the write timeout.
async fn send(
    peers: &PeerContext,
    acks: &AckTracker,
    node: NodeId,
    batch_epochs: &[(usize, u64)],
) -> Result<Vec<ReplicaWriteResult>, String> {
    let deadline_ns = peers.runtime.monotonic_ns() + peers.write_timeout.as_nanos() as u64;
    let call = async |parts: &[Part<'_>]| {
        if peers.runtime.monotonic_ns() > deadline_ns {
            let node = peers.nodes.name(node);
            return Err(format!("node {node} did not store all parts of a large write in time"));
        }
        let mut body = Vec::with_capacity(parts.iter().map(|(_, part)| part.as_bytes().len() + 32).sum());
        for (position, part) in parts {
            let (index, epoch) = batch_epochs[*position];
            let ShardWrite { shard, group, .. } = &acks.batches[index].write;
            encode_batch(&mut body, *shard, *group, epoch, part.as_bytes());
        }
        let response = peers.nodes.call(node, RpcMethod::Write, body, peers.write_timeout).await;
        write_results_from_rpc(response, parts.len())
    };
    let results =
        send_in_parts(batch_epochs.iter().map(|(index, _)| &acks.batches[*index].write.batch), call).await?;
    for ((index, _), _) in batch_epochs.iter().zip(&results).filter(|(_, result)| result.is_stored()) {
        acks.deliveries.record_stored(*index, node);
    }
    Ok(results)
}

/// Stores batches as hints for a node. They are durable on success.
async fn store_hints(
    peers: &PeerContext,
    acks: &AckTracker,
    node: NodeId,
    batches: &[usize],
) -> Result<(), tidemark_engine::Error> {
    if batches.is_empty() {
        return Ok(());
    }
    let entry = |index: &usize| {
        let ShardWrite { shard, group, batch } = &acks.batches[*index].write;
        Entry::Write { shard: *shard, group: *group, batch: batch.as_bytes() }
    };
    let entries: Vec<_> = batches.iter().map(entry).collect();
    peers.hints.enqueue(node, &entries).await
}

impl<L: LocalReplica> Backend for WriteCoordinator<L> {
    fn metadata(&self) -> Arc<ClusterMeta> {
        self.local.metadata()
    }

    fn now_at(&self, wall_ns: i64) -> Now {
        self.local.now_at(wall_ns)
    }

    async fn admit(&self, consistency: Consistency) -> Result<(), WriteError> {
        self.local.admit(consistency).await
    }

    fn may_be_misdirected(&self, request: &WriteRequest<'_>) -> bool {
        self.local.may_be_misdirected(request)
    }

    async fn record_unconfirmed(&self, destinations: Vec<Destination>) -> Result<(), WriteError> {
        self.local.record_unconfirmed(destinations).await
    }

    async fn create_shard_group(
        &self,
        database: &str,
        policy: &str,
        timestamp: i64,
    ) -> Result<(), MetaError> {
        self.local.create_group(database, policy, timestamp, self.unreachable_nodes()).await
    }

    fn next_write_version(&self) -> Version {
        self.local.next_write_version()
    }

    async fn write(
        &self,
        batches: Vec<RoutedBatch>,
        consistency: Consistency,
    ) -> Vec<Result<WriteOutcome, WriteError>> {
        match self.peers.get() {
            // Use this path even for shards that only this node owns. Other nodes may write to them too, so
            // field types must go through the type authority.
            Some(peers) if self.local.metadata().nodes.len() > 1 => {
                self.replicate(peers, batches, consistency).await
            }
            _ => {
                let mut results = self.local.write(batches, consistency).await;
                // This happens only to a write that was waiting while the node gained its first peer.
                for result in results
                    .iter_mut()
                    .filter(|result| result.as_ref().is_ok_and(|outcome| outcome.is_refused))
                {
                    *result = Err(WriteError::Timeout);
                }
                results
            }
        }
    }

    async fn yield_now(&self) {
        self.local.yield_now().await;
    }
}

#[cfg(all(test, feature = "sim"))]
mod tests;
