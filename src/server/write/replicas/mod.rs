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
//! 4. Each owner is sent its batches from a separate task, so that a slow owner does not delay the others
//!    ([`send`]). Small deliveries that wait for the same owner share a request ([`combiner`]).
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
mod combiner;
mod credits;
mod deliveries;
mod delivery;
mod oversized;
mod retry_filter;
mod send;
mod streams;
mod type_authority;

use std::cell::{OnceCell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tidemark_engine::data::{DatabaseId, NodeId, ShardGroupId, ShardId, Version};
use tidemark_engine::index::fields::{FieldDefinition, FieldTypes};
use tidemark_engine::store::WriteOutcome;
use tidemark_meta::{ClusterMeta, MetaError};
use tidemark_runtime::{PlainError, Runtime};

use super::backend::OnOrdered;
use super::{Backend, Consistency, LocalCores, NewGroup, RoutedBatch, WriteError, WriteRequest, field_types};
use crate::cluster::Nodes;
use crate::cluster::handoff::{HH_PROCESSOR_STATISTIC, Hints};
use crate::cores::destination::Destination;
use crate::cores::outbox::Outboxes;
use crate::cores::series_watch::SeriesWatch;
use crate::cores::{Cores, CounterValues, InFlightWrites, LaggingReplicas, Now, TaggedStats};
pub(crate) use combiner::Combiner;
pub(crate) use credits::SendCredits;
pub(crate) use retry_filter::RetryFilter;
pub(crate) use streams::Streams;
use type_authority::AuthorityClient;

/// The services of the local node that a replicated write depends on.
pub trait LocalReplica: Backend + Clone + 'static {
    /// Returns the tracker of writes that are being replicated.
    fn in_flight(&self) -> &InFlightWrites;

    /// Returns the tracker of replicas that lack an acknowledged write.
    fn lagging(&self) -> &LaggingReplicas;

    /// Returns this core's field type cache, or `None` during startup and shutdown.
    fn field_types(&self) -> Option<Rc<RefCell<FieldTypes>>>;

    /// Creates a shard group. It avoids unreachable nodes if enough others are available.
    async fn create_group(&self, group: NewGroup<'_>, nodes: Option<&dyn Nodes>) -> Result<(), MetaError>;

    /// Waits until every node has applied the metadata at `index`, or has lost its lease. That includes the
    /// nodes that were removed by force. This node must have applied it.
    async fn wait_until_known(&self, index: u64) -> Result<(), MetaError>;

    /// Returns whether this node holds the metadata lease. Waits briefly if a renewal is expected.
    async fn confirm_lease(&self) -> bool;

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
    ) -> Result<Vec<FieldDefinition>, PlainError>;

    /// Like [`register_fields`](Self::register_fields), while no node can act as the authority.
    async fn assign_locally(
        &self,
        nodes: &dyn Nodes,
        group: ShardGroupId,
        requested: Vec<FieldDefinition>,
    ) -> Result<Vec<FieldDefinition>, PlainError>;

    /// Gives fields other types on all cores of this node.
    async fn replace_types(&self, group: ShardGroupId, types: Vec<FieldDefinition>)
    -> Result<(), PlainError>;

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
    pub combiner: Combiner,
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
        mut batches: Vec<RoutedBatch>,
        consistency: Consistency,
        on_ordered: OnOrdered<'_>,
    ) -> Vec<Result<WriteOutcome, WriteError>> {
        let _request = self.local.in_flight().begin_request();
        let Some(types) = self.local.field_types() else {
            return batches.iter().map(|_| Err(tidemark_engine::Error::Closed.into())).collect();
        };
        // `result_indexes[i]` is the position in `results` of `to_send[i]`.
        let (mut to_send, mut result_indexes) = (Vec::new(), Vec::new());
        let deadline_ns = peers.runtime.monotonic_ns() + peers.write_timeout.as_nanos() as u64;
        let authority =
            AuthorityClient { coordinator: self, peers, deadline_ns, has_refreshed: false.into() };
        let mut results = field_types::remove_conflicting_rows(&mut batches, &types, &authority).await;
        for (index, mut routed) in batches.into_iter().enumerate() {
            if results[index].is_err() {
                continue;
            }
            if let Err(error) = peers.retry_filter.check(&mut routed, consistency, &*peers.nodes) {
                results[index] = Err(error);
            } else if routed.write.batch.row_count() > 0 {
                to_send.push(routed);
                result_indexes.push(index);
            }
        }
        // Slow the client down if hints arrive faster than the disk can store them.
        if peers.runtime.timeout(peers.write_timeout, peers.hints.wait_for_capacity()).await.is_none() {
            results.fill(Err(WriteError::Busy("too many hints are waiting for the disk".to_owned())));
            return results;
        }
        let next_version = || self.local.next_write_version();
        let (version, mut meta) = (next_version(), self.local.metadata());
        on_ordered(Some(&results));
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
            let sent = Vec::from_iter(to_send.drain(..).map(Rc::new));
            let acks = self.start_deliveries(peers, &meta, &sent, consistency, version);
            let timeout = Duration::from_nanos(deadline_ns.saturating_sub(peers.runtime.monotonic_ns()));
            let _ = peers.runtime.timeout(timeout, acks.changed.until(|| acks.is_decided())).await;
            let sent_at = std::mem::replace(&mut meta, self.local.metadata()).index;
            if !all_shards_exist || meta.index != sent_at {
                acks.fail_dropped_shards(&sent, &meta);
            }
            let errors = acks.errors(&*peers.nodes);
            acks.deliveries.acknowledge(&sent, |index| errors[index].is_none(), self.local.lagging());
            // A former owner rejects its batch, which also fails the batches that are still in flight.
            let should_retry = meta.index != sent_at
                && peers.runtime.monotonic_ns() < deadline_ns
                && sent.iter().any(|routed| routed.has_new_owners_in(&meta));
            let outcomes = std::mem::take(&mut result_indexes).into_iter().zip(errors);
            for ((index, error), routed) in outcomes.zip(&sent) {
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

    fn series_watch(&self, database: DatabaseId) -> Option<Arc<SeriesWatch>> {
        self.local.series_watch(database)
    }

    async fn wait_for_known_series(&self, database: DatabaseId) {
        self.local.wait_for_known_series(database).await;
    }

    async fn create_shard_group(&self, group: NewGroup<'_>) -> Result<(), MetaError> {
        self.local.create_group(group, self.nodes()).await
    }

    fn next_write_version(&self) -> Version {
        self.local.next_write_version()
    }

    async fn write(
        &self,
        batches: Vec<RoutedBatch>,
        consistency: Consistency,
    ) -> Vec<Result<WriteOutcome, WriteError>> {
        self.write_in_order(batches, consistency, &|_| {}).await
    }

    async fn write_in_order(
        &self,
        batches: Vec<RoutedBatch>,
        consistency: Consistency,
        on_ordered: OnOrdered<'_>,
    ) -> Vec<Result<WriteOutcome, WriteError>> {
        match self.peers.get() {
            // Use this path even for shards that only this node owns. Other nodes may write to them too, so
            // field types must go through the type authority.
            Some(peers) if self.local.metadata().nodes.len() > 1 => {
                self.replicate(peers, batches, consistency, on_ordered).await
            }
            _ => {
                on_ordered(None);
                let mut results = self.local.write(batches, consistency).await;
                // This happens only to a write that was waiting while the node gained its first peer.
                for result in results
                    .iter_mut()
                    .filter(|result| result.as_ref().is_ok_and(|outcome| outcome.is_refused))
                {
                    *result = Err(WriteError::Timeout);
                }
                // The last peer may have been removed while it was only cut off.
                if consistency == Consistency::All && Box::pin(self.local.wait_until_known(0)).await.is_err()
                {
                    results.fill(Err(WriteError::Timeout));
                }
                results
            }
        }
    }

    fn outboxes(&self) -> Option<&Outboxes> {
        self.local.outboxes()
    }

    async fn sleep_for_write_timeout(&self) {
        self.local.sleep_for_write_timeout().await;
    }

    async fn yield_now(&self) {
        self.local.yield_now().await;
    }
}

#[cfg(all(test, feature = "sim"))]
mod tests;
