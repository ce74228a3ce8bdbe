//! The mock cluster: a coordinator's dependencies, and the conditions that its nodes can be in.

use std::collections::BTreeMap;

use tidemark_engine::Error;
use tidemark_engine::data::Batch;
use tidemark_engine::data::binary::{self, BinaryCodec};
use tidemark_engine::wal::Entry;
use tidemark_runtime::LocalFuture;

use super::*;
use crate::cluster::replication::remote_write::{ReplicaWriteResult, decode_batches};
use crate::cluster::{NodeState, ResponseStream, RpcError, RpcMethod};

pub(super) const SLOW_REPLY_MS: u64 = 200;

/// The simulated condition of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Condition {
    Up,
    /// Unreachable for a long time.
    Unreachable,
    /// Unreachable for one second.
    BrieflyUnreachable,
    /// The process has exited.
    Stopped,
    /// Accepts RPCs but never responds.
    Hung,
    /// Rejects every write because its memory pool for writes is full.
    Full,
    /// Rejects every write as too large.
    RejectsAsTooLarge,
    /// Rejects a write as too large if it has a row with one of these timestamps.
    RejectsRows(&'static [i64]),
    /// Cannot commit a command, and loses its lease five seconds after it has tried. Only for node 1.
    WithoutMajority,
    /// Stores a write, but is meanwhile replaced as its shard's only owner by this node.
    ReplacedBy(u64),
    /// Responds after `SLOW_REPLY_MS`.
    Slow,
    /// Rejects all batches of a request that has a row with this timestamp.
    FailsOnRow(i64),
    /// Refuses only the batch that has a row with this timestamp.
    RefusesRow(i64),
    /// The coordinator never finishes storing a hint.
    HintsHang,
}

impl Condition {
    fn is_too_large(self, batch: &Batch) -> bool {
        match self {
            Self::RejectsRows(timestamps) => batch.rows().any(|row| timestamps.contains(&row.timestamp)),
            _ => self == Self::RejectsAsTooLarge,
        }
    }
}

/// A cluster of nodes 1 to 3. Node 1 is the coordinator.
pub(super) struct Cluster {
    pub runtime: Runtime,
    pub conditions: RefCell<BTreeMap<u64, Condition>>,
    /// The node and the rows' field types of each stored batch.
    pub stored: RefCell<Vec<(u64, Vec<FieldType>)>>,
    /// The node and the number of batches of each write request.
    pub requests: RefCell<Vec<(u64, usize)>>,
    pub last_version: Cell<u64>,
    /// The destination node of each hint.
    pub hinted: RefCell<Vec<u64>>,
    pub registered_types: RefCell<FieldTypes>,
    /// The number of `RegisterFields` requests.
    pub type_requests: Cell<usize>,
    pub has_lease: Cell<bool>,
    pub meta: RefCell<Arc<ClusterMeta>>,
    pub in_flight: InFlightWrites,
    pub lagging: LaggingReplicas,
    pub outboxes: Outboxes,
}

/// The coordinator's mock dependencies: the shared cluster, and its own field type cache.
#[derive(Clone)]
pub(super) struct Node(pub Rc<Cluster>, pub Rc<RefCell<FieldTypes>>);

impl Cluster {
    fn condition(&self, node: u64) -> Condition {
        self.conditions.borrow().get(&node).copied().unwrap_or(Condition::Up)
    }

    fn store(&self, node: u64, batch: &Batch) {
        assert!(batch.are_types_checked(), "batches must be type-checked before they are sent");
        let rows = batch
            .rows()
            .flat_map(|row| batch.layout(row.layout).fields().map(|(kind, _)| kind).collect::<Vec<_>>());
        self.stored.borrow_mut().push((node, rows.collect()));
    }

    fn register(&self, group: ShardGroupId, request: &[FieldDefinition]) -> Vec<FieldDefinition> {
        let resolved = self.registered_types.borrow().resolve(group, request);
        self.registered_types.borrow_mut().insert(group, &resolved);
        resolved
    }

    pub(super) fn nodes_with_data(&self) -> Vec<u64> {
        let mut nodes: Vec<u64> = self.stored.borrow().iter().map(|(node, _)| *node).collect();
        nodes.sort_unstable();
        nodes
    }
}

impl Nodes for Node {
    fn local_id(&self) -> NodeId {
        NodeId(1)
    }

    fn unreachable_for(&self, node: NodeId) -> Duration {
        match self.0.condition(node.0) {
            Condition::Unreachable => Duration::MAX,
            Condition::BrieflyUnreachable => Duration::from_secs(1),
            _ => Duration::ZERO,
        }
    }

    fn has_stopped(&self, node: NodeId) -> bool {
        self.0.condition(node.0) == Condition::Stopped
    }

    fn state(&self, node: NodeId) -> NodeState {
        match self.0.condition(node.0) {
            Condition::Unreachable | Condition::BrieflyUnreachable | Condition::Stopped => {
                NodeState::Unreachable
            }
            _ => NodeState::Up { reply_ns: 100_000 },
        }
    }

    fn call(
        &self,
        node: NodeId,
        method: RpcMethod,
        body: Vec<u8>,
        timeout: Duration,
    ) -> LocalFuture<Result<Vec<u8>, RpcError>> {
        let cluster = Rc::clone(&self.0);
        Box::pin(async move {
            let condition = cluster.condition(node.0);
            let reply_ms = if condition == Condition::Slow { SLOW_REPLY_MS } else { 1 };
            cluster.runtime.sleep(Duration::from_millis(reply_ms)).await;
            if condition == Condition::Hung {
                cluster.runtime.sleep(timeout).await;
                return Err(RpcError::Unknown(format!("node {node} did not respond in time")));
            }
            let mut response = Vec::new();
            if method == RpcMethod::RegisterFields {
                let (group, request): (ShardGroupId, Vec<FieldDefinition>) =
                    binary::decode_exact(&body).expect("failed to decode the request");
                cluster.type_requests.update(|count| count + 1);
                response.push(0);
                cluster.register(group, &request).put(&mut response);
                return Ok(response);
            }
            let requests = decode_batches(&body).expect("failed to decode the batches");
            cluster.requests.borrow_mut().push((node.0, requests.len()));
            if requests.iter().any(|request| condition.is_too_large(&request.write.batch)) {
                return Err(RpcError::TooLarge);
            }
            if let Condition::ReplacedBy(successor) = condition {
                let mut meta = (*metadata_with(&[(successor, OwnerState::Serving)], 1)).clone();
                let policy = Arc::make_mut(&mut Arc::make_mut(&mut meta.databases[0]).retention_policies[0]);
                let group = policy.shard_groups.get_mut(ShardGroupId(1)).expect("no shard group");
                (group.shards[0].epoch, meta.index) = (2, 2);
                cluster.meta.replace(Arc::new(meta));
            }
            let has_row = |batch: &Batch, time| batch.rows().any(|row| row.timestamp == time);
            for request in &requests {
                match condition {
                    Condition::FailsOnRow(time)
                        if requests.iter().any(|it| has_row(&it.write.batch, time)) =>
                    {
                        ReplicaWriteResult::Rejected("the shard is closed".to_owned()).put(&mut response)
                    }
                    Condition::RefusesRow(time) if has_row(&request.write.batch, time) => {
                        ReplicaWriteResult::Refused.put(&mut response)
                    }
                    Condition::Full => {
                        ReplicaWriteResult::Rejected("write pool is full".to_owned()).put(&mut response)
                    }
                    _ => {
                        cluster.store(node.0, &request.write.batch);
                        ReplicaWriteResult::Stored.put(&mut response);
                    }
                }
            }
            Ok(response)
        })
    }

    fn call_at(
        &self,
        _: String,
        _: RpcMethod,
        _: Vec<u8>,
        _: Duration,
    ) -> LocalFuture<Result<Vec<u8>, RpcError>> {
        Box::pin(async { Err(RpcError::Unsupported) })
    }

    fn update_membership(&self, _: NodeId, _: &ClusterMeta) {}

    fn stream(
        &self,
        _: NodeId,
        _: RpcMethod,
        _: Vec<u8>,
        _: Duration,
    ) -> LocalFuture<Result<Box<dyn ResponseStream>, RpcError>> {
        Box::pin(async { Err(RpcError::Unsupported) })
    }
}

impl Hints for Node {
    fn enqueue(&self, node: NodeId, entries: &[Entry<'_>]) -> LocalFuture<Result<(), Error>> {
        let (cluster, count) = (Rc::clone(&self.0), entries.len());
        Box::pin(async move {
            if cluster.condition(1) == Condition::HintsHang {
                std::future::pending::<()>().await;
            }
            cluster.hinted.borrow_mut().extend(std::iter::repeat_n(node.0, count));
            Ok(())
        })
    }

    fn wait_for_capacity(&self) -> LocalFuture<()> {
        Box::pin(async {})
    }

    fn oldest(&self) -> Option<Vec<(NodeId, u64)>> {
        Some(Vec::new())
    }

    fn statistics(&self) -> Vec<TaggedStats> {
        Vec::new()
    }
}

impl Backend for Node {
    fn metadata(&self) -> Arc<ClusterMeta> {
        self.0.meta.borrow().clone()
    }

    async fn create_shard_group(&self, _: NewGroup<'_>) -> Result<(), MetaError> {
        Err(MetaError::NodeNotFound)
    }

    fn next_write_version(&self) -> Version {
        self.0.last_version.set(self.0.last_version.get() + 1);
        Version::new(self.0.last_version.get(), 1)
    }

    async fn write(
        &self,
        batches: Vec<RoutedBatch>,
        _: Consistency,
    ) -> Vec<Result<WriteOutcome, WriteError>> {
        if self.0.condition(1) == Condition::Full {
            return batches.iter().map(|_| Err(Error::Full { what: "write pool".into() }.into())).collect();
        }
        if batches.iter().any(|routed| self.0.condition(1).is_too_large(&routed.write.batch)) {
            return batches.iter().map(|_| Err(WriteError::TooLarge("write pool".into()))).collect();
        }
        batches.iter().for_each(|routed| self.0.store(1, &routed.write.batch));
        batches.iter().map(|_| Ok(WriteOutcome::default())).collect()
    }

    fn outboxes(&self) -> Option<&Outboxes> {
        Some(&self.0.outboxes)
    }

    async fn yield_now(&self) {}
}

impl LocalReplica for Node {
    fn in_flight(&self) -> &InFlightWrites {
        &self.0.in_flight
    }

    fn lagging(&self) -> &LaggingReplicas {
        &self.0.lagging
    }

    fn field_types(&self) -> Option<Rc<RefCell<FieldTypes>>> {
        Some(Rc::clone(&self.1))
    }

    async fn create_group(&self, _: NewGroup<'_>, _: Option<&dyn Nodes>) -> Result<(), MetaError> {
        Err(MetaError::NodeNotFound)
    }

    async fn wait_until_known(&self, _: u64) -> Result<(), MetaError> {
        Ok(())
    }

    async fn move_type_authority(
        &self,
        group: ShardGroupId,
        unreachable: Vec<NodeId>,
    ) -> Result<(), MetaError> {
        if self.0.condition(1) == Condition::WithoutMajority {
            self.0.runtime.sleep(Duration::from_secs(5)).await;
            self.0.has_lease.set(false);
            return std::future::pending().await;
        }
        let mut meta = ClusterMeta::clone(&self.0.meta.borrow());
        tidemark_meta::apply::apply(&mut meta, &Command::MoveTypeAuthority { group, unreachable })?;
        *self.0.meta.borrow_mut() = Arc::new(meta);
        Ok(())
    }

    async fn register_fields(
        &self,
        _: &dyn Nodes,
        group: ShardGroupId,
        request: Vec<FieldDefinition>,
    ) -> Result<Vec<FieldDefinition>, PlainError> {
        Ok(self.0.register(group, &request))
    }

    async fn assign_locally(
        &self,
        _: &dyn Nodes,
        _: ShardGroupId,
        request: Vec<FieldDefinition>,
    ) -> Result<Vec<FieldDefinition>, PlainError> {
        Ok(request)
    }

    async fn replace_types(&self, _: ShardGroupId, _: Vec<FieldDefinition>) -> Result<(), PlainError> {
        Err("the cached types came from the authority".into())
    }

    async fn confirm_lease(&self) -> bool {
        self.0.has_lease.get()
    }

    async fn refresh_metadata(&self) {}

    fn has_unconfirmed_types(&self, _: ShardGroupId) -> bool {
        false
    }

    async fn local_types(&self, _: ShardGroupId, _: &[FieldDefinition]) -> Option<Vec<FieldDefinition>> {
        None
    }
}
