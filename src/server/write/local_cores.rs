//! The write backend for this node's own cores.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tidemark_engine::data::{DatabaseId, NodeId, ShardGroupId, Version};
use tidemark_engine::index::fields::{FieldDefinition, FieldTypes};
use tidemark_engine::store::{ShardWrite, WriteOutcome};
use tidemark_engine::task::join::join_all;
use tidemark_influxql::display::rfc3339;
use tidemark_meta::{ClusterMeta, Command, MetaError, PROPOSAL_TIMEOUT};
use tidemark_runtime::PlainError;

use super::replicas::LocalReplica;
use super::series_gate::SeriesGate;
use super::{Backend, Consistency, NewGroup, RoutedBatch, WriteError, WriteRequest};
use crate::cluster::Nodes;
use crate::cluster::health::majority::unless_voter_is_lost;
use crate::cluster::placement::width;
use crate::cluster::replication::field_types;
use crate::cores::destination::Destination;
use crate::cores::outbox::Outboxes;
use crate::cores::series_watch::SeriesWatch;
use crate::cores::{Cores, InFlightWrites, LaggingReplicas, Now, unconfirmed_writes};

/// A node that is unreachable for this long gets no shards in new shard groups. The delay is longer than a
/// typical restart, so that restarts do not affect placement.
const PLACEMENT_DOWNTIME_MAX_NS: u64 = 30_000_000_000;

/// A write waits for up to a second for the known series of a stop. That is enough to list a few hundred
/// thousand, and the write holds memory that other databases need.
const KNOWN_SERIES_POLLS: u32 = 50;
const KNOWN_SERIES_POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone)]
pub struct LocalCores {
    cores: Cores,
    /// Shards per node in a new shard group. If 0, the number follows the load.
    shards_per_node: u32,
    /// The highest index for which [`wait_until_known`](LocalReplica::wait_until_known) has waited.
    known_index: Rc<Cell<u64>>,
}

impl LocalCores {
    pub(crate) fn new(cores: Cores, shards_per_node: u32) -> Self {
        Self { cores, shards_per_node, known_index: Rc::default() }
    }
}

impl LocalReplica for LocalCores {
    fn in_flight(&self) -> &InFlightWrites {
        self.cores.in_flight()
    }

    fn lagging(&self) -> &LaggingReplicas {
        self.cores.lagging()
    }

    fn field_types(&self) -> Option<Rc<RefCell<FieldTypes>>> {
        self.cores.field_types()
    }

    async fn create_group(&self, group: NewGroup<'_>, nodes: Option<&dyn Nodes>) -> Result<(), MetaError> {
        let unavailable = |reason: &str| {
            let time = rfc3339(group.timestamp);
            MetaError::Unavailable(format!("failed to create the shard group for {time}: {reason}"))
        };
        let no_majority = || unavailable("this node cannot reach a majority of the voters");
        // The other points of the write wait for this, and clients give up before a proposal times out.
        if self.cores.renewals_failing_for() > PROPOSAL_TIMEOUT {
            return Err(no_majority());
        }
        let shards_per_node = match self.shards_per_node {
            0 => Box::pin(width::choose(&self.cores, nodes, &group)).await,
            configured => configured,
        };
        // Only core 0 watches every peer. This core may never have called the one that is down.
        let (progress, now_ns) = (self.cores.cluster_progress(), self.cores.runtime().monotonic_ns());
        let down = progress.unreachable.iter().filter(|(_, ns)| now_ns >= ns + PLACEMENT_DOWNTIME_MAX_NS);
        let unreachable = down.map(|(node, _)| *node).collect();
        let command = Command::CreateShardGroup {
            database: group.database.to_owned(),
            retention_policy: group.policy.to_owned(),
            timestamp: group.timestamp,
            shards_per_node,
            unreachable,
        };
        let proposal = Box::pin(unless_voter_is_lost(&self.cores, self.cores.propose(command)));
        match proposal.await.ok_or_else(no_majority)? {
            Err(MetaError::Unavailable(reason)) => Err(unavailable(&reason)),
            outcome => outcome.map(drop),
        }
    }

    async fn wait_until_known(&self, index: u64) -> Result<(), MetaError> {
        let (known, removal) = (self.known_index.get(), self.cores.view().last_forced_removal());
        if removal > known || index > known.max(self.cores.cluster_progress().applied_index) {
            let current = self.cores.view().current().index;
            self.cores.wait_for_leases(Vec::new()).await?;
            self.known_index.set(self.known_index.get().max(current));
        }
        Ok(())
    }

    async fn confirm_lease(&self) -> bool {
        self.cores.confirm_lease().await
    }

    async fn refresh_metadata(&self) {
        if self.cores.confirm_lease().await {
            self.cores.catch_up().await;
        }
    }

    fn has_unconfirmed_types(&self, group: ShardGroupId) -> bool {
        self.cores.has_unconfirmed_types(group)
    }

    async fn move_type_authority(
        &self,
        group: ShardGroupId,
        unreachable: Vec<NodeId>,
    ) -> Result<(), MetaError> {
        self.cores.propose(Command::MoveTypeAuthority { group, unreachable }).await.map(|_| ())
    }

    async fn register_fields(
        &self,
        nodes: &dyn Nodes,
        group: ShardGroupId,
        requested: Vec<FieldDefinition>,
    ) -> Result<Vec<FieldDefinition>, PlainError> {
        field_types::assign_types(&self.cores, nodes, group, requested).await
    }

    async fn assign_locally(
        &self,
        nodes: &dyn Nodes,
        group: ShardGroupId,
        requested: Vec<FieldDefinition>,
    ) -> Result<Vec<FieldDefinition>, PlainError> {
        field_types::assign_locally(&self.cores, nodes, group, requested).await
    }

    async fn replace_types(
        &self,
        group: ShardGroupId,
        types: Vec<FieldDefinition>,
    ) -> Result<(), PlainError> {
        self.cores.replace_types(group, types).await.map_err(PlainError::new)
    }

    async fn local_types(
        &self,
        group: ShardGroupId,
        fields: &[FieldDefinition],
    ) -> Option<Vec<FieldDefinition>> {
        field_types::local_types(&self.cores, group, fields).await
    }
}

impl Backend for LocalCores {
    fn metadata(&self) -> Arc<ClusterMeta> {
        self.cores.view().current()
    }

    fn now_at(&self, wall_ns: i64) -> Now {
        self.cores.now_at(wall_ns)
    }

    async fn admit(&self, consistency: Consistency) -> Result<(), WriteError> {
        if let Some(reason) = self.cores.fence_reason() {
            return Err(WriteError::Unavailable(reason.to_owned()));
        }
        if matches!(consistency, Consistency::Quorum | Consistency::All) && !self.cores.confirm_lease().await
        {
            let reason = "write failed: this node cannot confirm that its cluster metadata is current";
            return Err(WriteError::Busy(reason.to_owned()));
        }
        self.cores.refuse_if_draining().map_err(|reason| WriteError::Unavailable(reason.to_owned()))
    }

    fn may_be_misdirected(&self, request: &WriteRequest<'_>) -> bool {
        !self.cores.has_lease()
            || self.cores.has_regained_lease_since(request.now)
                && self.metadata().container_id(request.database, request.retention_policy)
                    != request.destination_id
    }

    async fn record_unconfirmed(&self, destinations: Vec<Destination>) -> Result<(), WriteError> {
        unconfirmed_writes::record(&self.cores, destinations).await.ok_or(WriteError::Timeout)
    }

    fn series_watch(&self, database: DatabaseId) -> Option<Arc<SeriesWatch>> {
        self.cores.series_watches().get(self.cores.this(), database)
    }

    async fn wait_for_known_series(&self, database: DatabaseId) {
        for _ in 0..KNOWN_SERIES_POLLS {
            if !SeriesGate::current(&self.cores, database).is_some_and(|gate| gate.may_defer()) {
                return;
            }
            self.cores.runtime().sleep(KNOWN_SERIES_POLL_INTERVAL).await;
        }
    }

    async fn create_shard_group(&self, group: NewGroup<'_>) -> Result<(), MetaError> {
        self.create_group(group, None).await
    }

    fn next_write_version(&self) -> Version {
        self.cores.next_version()
    }

    /// Sends one request to each core that owns any of the shards.
    async fn write(
        &self,
        batches: Vec<RoutedBatch>,
        _: Consistency,
    ) -> Vec<Result<WriteOutcome, WriteError>> {
        // A small write usually has one batch, and then needs none of the bookkeeping below.
        if let [routed] = &batches[..]
            && let Some(core) = self.cores.core_of(routed.shard())
        {
            let writes = batches.into_iter().map(|routed| routed.write).collect();
            return match self.cores.write(core, writes).await {
                Ok(outcomes) => outcomes.into_iter().map(Ok).collect(),
                Err(error) => vec![Err(error.into())],
            };
        }
        let mut results: Vec<_> = batches.iter().map(|_| Err(WriteError::Timeout)).collect();
        let mut by_core: Vec<(usize, Vec<usize>, Vec<ShardWrite>)> = Vec::new();
        for (at, routed) in batches.into_iter().enumerate() {
            let Some(core) = self.cores.core_of(routed.shard()) else {
                let shard = routed.write.shard;
                results[at] = Err(WriteError::Unavailable(format!("shard {shard} is on other nodes")));
                continue;
            };
            match by_core.iter_mut().find(|(existing_core, ..)| *existing_core == core) {
                Some((_, positions, writes)) => {
                    positions.push(at);
                    writes.push(routed.write);
                }
                None => by_core.push((core, vec![at], vec![routed.write])),
            }
        }
        let calls = by_core.into_iter().map(|(core, positions, writes)| async move {
            (positions, self.cores.write(core, writes).await)
        });
        for (positions, result) in join_all(calls.collect()).await {
            match result {
                Ok(outcomes) => {
                    positions.into_iter().zip(outcomes).for_each(|(at, outcome)| results[at] = Ok(outcome));
                }
                Err(error) => positions.into_iter().for_each(|at| results[at] = Err(error.clone().into())),
            }
        }
        results
    }

    fn outboxes(&self) -> Option<&Outboxes> {
        Some(self.cores.outboxes())
    }

    async fn sleep_for_write_timeout(&self) {
        self.cores.runtime().sleep(self.cores.write_timeout()).await;
    }

    async fn yield_now(&self) {
        futures_lite::future::yield_now().await;
    }
}
