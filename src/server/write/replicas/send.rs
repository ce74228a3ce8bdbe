//! Sends a write's batches to each of their owners, and stores hints for those that an owner does not accept.
//! These are steps 4 and 6 of [a replicated write](super).

use std::convert::Infallible;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::data::{NodeId, Version};
use tidemark_engine::store::{ShardWrite, WriteOutcome};
use tidemark_engine::wal::Entry;
use tidemark_meta::ClusterMeta;
use tidemark_runtime::{PlainError, Priority};

use super::acks::AckTracker;
use super::combiner::Request;
use super::delivery::Delivery;
use super::{LocalReplica, PeerContext, WriteCoordinator};
use crate::cluster::NodeState;
use crate::cluster::replication::remote_write::{ReplicaWriteResult, encode_batch};
use crate::cluster::replication::split::{Part, Response, send_in_parts};
use crate::write::{Consistency, RoutedBatch, WriteError};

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

impl<L: LocalReplica> WriteCoordinator<L> {
    /// Spawns a task for each owner of `batches`, none of which has a version below `version`.
    pub(super) fn start_deliveries(
        &self,
        peers: &PeerContext,
        meta: &ClusterMeta,
        batches: &[Rc<RoutedBatch>],
        consistency: Consistency,
        version: Version,
    ) -> Rc<AckTracker> {
        peers.send_credits.forget_removed_nodes(meta);
        peers.combiner.forget_removed_nodes(meta);
        let acks = Rc::new(AckTracker::new(batches, consistency));
        for delivery in Delivery::to_each_owner(batches, &acks, peers.nodes.local_id()) {
            let (coordinator, node) = (self.clone(), delivery.node);
            let in_flight_guard = self.local.in_flight().begin(node, version);
            peers.runtime.spawn(Priority::Ingest, async move {
                if let Some(peers) = coordinator.peers.get() {
                    coordinator.deliver(peers, &delivery).await;
                }
                let lagging = coordinator.local.lagging();
                delivery.acks.deliveries.finish(node, |index| delivery.batch(index), lagging);
                drop(in_flight_guard);
            });
        }
        acks
    }

    /// Delivers batches to one owner, and stores hints for those that it does not accept. Here and in
    /// the functions below, a batch is identified by its index in the write.
    async fn deliver(&self, peers: &PeerContext, delivery: &Delivery) {
        let (acks, node, batches) = (&delivery.acks, delivery.node, delivery.indexes());
        let is_local = node == peers.nodes.local_id();
        let rejected = match is_local {
            true => self.write_local(peers, delivery, &batches).await,
            false => self.write_remote(peers, delivery, &batches).await,
        };
        let too_large = rejected.iter().filter(|(_, error)| matches!(error, WriteError::TooLarge(_)));
        let too_large: Vec<usize> = too_large.map(|(index, _)| *index).collect();
        acks.oversized.record_finished(&batches, &too_large);
        // A batch that the local node rejected needs no hint if the shard has no other owner. The client gets
        // the error instead.
        let needs_hint = |index: &usize| !is_local || delivery.batch(*index).shard().owners.len() > 1;
        let mut to_hint: Vec<usize> = rejected.iter().map(|(index, _)| *index).filter(needs_hint).collect();
        // At levels that count hints, a rejection is final only if the hint cannot be stored.
        let (awaiting_hint, failed): (Vec<_>, Vec<_>) = rejected.into_iter().partition(|(_, error)| {
            acks.consistency.counts_hints() && !matches!(error, WriteError::TooLarge(_))
        });
        failed.into_iter().for_each(|(index, error)| delivery.record_rejection(index, error));
        for index in too_large {
            if !acks.oversized.may_fit(index).await {
                to_hint.retain(|other| *other != index);
            }
        }
        let hint_result = store_hints(peers, delivery, &to_hint).await;
        for (index, error) in awaiting_hint {
            match hint_result.is_ok() && to_hint.contains(&index) {
                true => delivery.record_ack(index),
                false => delivery.record_rejection(index, error),
            }
        }
        if let Err(error) = hint_result
            && self.local.lagging().record_unhinted(node, self.local.next_write_version().timestamp)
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
        delivery: &Delivery,
        batches: &[usize],
    ) -> Vec<(usize, WriteError)> {
        let batch_epochs =
            batches.iter().map(|index| (*index, delivery.batch(*index).shard().epoch)).collect();
        let mut rejected = try_write_remote(peers, delivery, batch_epochs).await;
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
            let ShardWrite { shard, group, .. } = &delivery.batch(index).write;
            let shard = meta.live_group(*group)?.shard(*shard)?;
            shard.has_replica_on(delivery.node).then_some(shard.epoch)
        };
        let retries: Vec<(usize, u64)> = rejected
            .extract_if(.., |(index, rejection)| {
                rejection.new_epoch().is_some() && current_epoch(*index).is_some()
            })
            .filter_map(|(index, _)| Some((index, current_epoch(index)?)))
            .collect();
        if !retries.is_empty() {
            rejected.extend(try_write_remote(peers, delivery, retries).await);
        }
        rejected.into_iter().map(|(index, rejection)| (index, rejection.into())).collect()
    }

    /// Writes batches to the local cores and returns those that were rejected.
    async fn write_local(
        &self,
        peers: &PeerContext,
        delivery: &Delivery,
        batches: &[usize],
    ) -> Vec<(usize, WriteError)> {
        let (acks, node) = (&delivery.acks, delivery.node);
        let credit = peers.send_credits.reserve(&peers.runtime, delivery, peers.write_timeout);
        let Some(_credit) = credit.await else {
            let error = WriteError::Busy("too many writes are in flight on this node".to_owned());
            return batches.iter().map(|index| (*index, error.clone())).collect();
        };
        let write = async |parts: &[Part<'_>]| {
            let local_batches = parts
                .iter()
                .map(|(position, part)| delivery.batch(batches[*position]).with_batch(part.as_ref().clone()));
            Ok::<_, Infallible>(self.local.write(local_batches.collect(), Consistency::One).await)
        };
        let Ok(results) =
            send_in_parts(batches.iter().map(|index| &delivery.batch(*index).write.batch), write).await;
        let mut rejected = Vec::new();
        for (index, result) in batches.iter().zip(results) {
            match result {
                Ok(outcome) if outcome.is_refused => delivery.record_rejection(*index, refusal(peers, node)),
                Ok(_) => {
                    acks.deliveries.record_stored(*index, node);
                    delivery.record_ack(*index);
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
    delivery: &Delivery,
    batch_epochs: Vec<(usize, u64)>,
) -> Vec<(usize, Rejection)> {
    let (acks, node) = (&delivery.acks, delivery.node);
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
    let Some(_credit) = peers.send_credits.reserve(&peers.runtime, delivery, timeout).await else {
        return reject_all(format!("too many writes are in flight to node {}", peers.nodes.name(node)));
    };
    let mut call = pin!(send(peers, delivery, &batch_epochs));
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
            let is_hinted = store_hints(peers, delivery, &batches).await.is_ok();
            if is_hinted {
                batches.iter().for_each(|index| delivery.record_ack(*index));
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
        Err(error) => return reject_all(error.into()),
    };
    let mut rejected = Vec::new();
    for (index, result) in batches.iter().copied().zip(results) {
        match result {
            ReplicaWriteResult::Stored => delivery.record_ack(index),
            ReplicaWriteResult::Refused => delivery.record_rejection(index, refusal(peers, node)),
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
    delivery: &Delivery,
    batch_epochs: &[(usize, u64)],
) -> Result<Vec<ReplicaWriteResult>, PlainError> {
    let (acks, node) = (&delivery.acks, delivery.node);
    let deadline_ns = peers.runtime.monotonic_ns() + peers.write_timeout.as_nanos() as u64;
    let is_late = || peers.runtime.monotonic_ns() > deadline_ns;
    let call = async |parts: &[Part<'_>]| {
        let encode = |body: &mut Vec<u8>| {
            body.reserve(parts.iter().map(|(_, part)| part.as_bytes().len() + 32).sum());
            for (position, part) in parts {
                let (index, epoch) = batch_epochs[*position];
                let ShardWrite { shard, group, .. } = &delivery.batch(index).write;
                encode_batch(body, *shard, *group, epoch, part.as_bytes());
            }
        };
        let plain_bytes = parts.iter().map(|(_, part)| part.plain_len()).sum();
        let request =
            Request { node, peer_count: delivery.peer_count, batch_count: parts.len(), plain_bytes, encode };
        if !is_late()
            && let Some(results) = request.try_share(peers).await
        {
            return results;
        }
        if is_late() {
            let node = peers.nodes.name(node);
            return Err(format!("node {node} did not store all parts of a write in time").into());
        }
        request.send_alone(peers).await
    };
    let results =
        send_in_parts(batch_epochs.iter().map(|(index, _)| &delivery.batch(*index).write.batch), call)
            .await?;
    for ((index, _), _) in batch_epochs.iter().zip(&results).filter(|(_, result)| result.is_stored()) {
        acks.deliveries.record_stored(*index, node);
    }
    Ok(results)
}

/// Stores batches as hints for a node. They are durable on success.
async fn store_hints(
    peers: &PeerContext,
    delivery: &Delivery,
    batches: &[usize],
) -> Result<(), tidemark_engine::Error> {
    if batches.is_empty() {
        return Ok(());
    }
    let entry = |index: &usize| {
        let ShardWrite { shard, group, batch } = &delivery.batch(*index).write;
        Entry::Write { shard: *shard, group: *group, batch: batch.as_bytes() }
    };
    let entries: Vec<_> = batches.iter().map(entry).collect();
    peers.hints.enqueue(delivery.node, &entries).await
}
