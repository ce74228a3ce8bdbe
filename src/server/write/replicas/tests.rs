//! Tests of replication to healthy, unreachable, hung and full owners in a mock cluster.

use std::cell::Cell;
use std::collections::BTreeMap;

use tidemark_engine::Error;
use tidemark_engine::data::Batch;
use tidemark_engine::data::binary::{self, BinaryCodec};
use tidemark_engine::index::fields::FieldTypes;
use tidemark_engine::wal::Entry;
use tidemark_line_protocol::Precision;
use tidemark_meta::{
    Command, DatabaseInfo, NodeInfo, OwnerState, RetentionPolicyInfo, ShardGroupInfo, ShardInfo, ShardOwner,
};
use tidemark_model::FieldType;
use tidemark_runtime::LocalFuture;
use tidemark_runtime::PlainError;
use tidemark_runtime::sim::Simulation;

use super::*;
use crate::cluster::replication::remote_write::{ReplicaWriteResult, decode_batches};
use crate::cluster::{NodeState, ResponseStream, RpcError, RpcMethod};
use crate::write::durable::tests::{subscribe, text_of, with_queue};
use crate::write::{WriteRequest, WriteSummary, Writer};

#[path = "sharing_tests.rs"]
mod sharing;

const TIMEOUT: Duration = Duration::from_secs(10);
const SLOW_REPLY_MS: u64 = 200;

/// The simulated condition of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Condition {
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
struct Cluster {
    runtime: Runtime,
    conditions: RefCell<BTreeMap<u64, Condition>>,
    /// The node and the rows' field types of each stored batch.
    stored: RefCell<Vec<(u64, Vec<FieldType>)>>,
    /// The node and the number of batches of each write request.
    requests: RefCell<Vec<(u64, usize)>>,
    last_version: Cell<u64>,
    /// The destination node of each hint.
    hinted: RefCell<Vec<u64>>,
    registered_types: RefCell<FieldTypes>,
    /// The number of `RegisterFields` requests.
    type_requests: Cell<usize>,
    has_lease: Cell<bool>,
    meta: RefCell<Arc<ClusterMeta>>,
    in_flight: InFlightWrites,
    lagging: LaggingReplicas,
    outboxes: Outboxes,
}

/// The coordinator's mock dependencies: the shared cluster, and its own field type cache.
#[derive(Clone)]
struct Node(Rc<Cluster>, Rc<RefCell<FieldTypes>>);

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

    fn nodes_with_data(&self) -> Vec<u64> {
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

/// Returns metadata with one shard that covers all time. `authority` is the node that assigns the types of
/// new fields (the type authority).
fn metadata_with(owners: &[(u64, OwnerState)], authority: u64) -> Arc<ClusterMeta> {
    let owner =
        |(node, state): &(u64, OwnerState)| ShardOwner { node: NodeId(*node), slot: 0, state: *state };
    let group = ShardGroupInfo {
        id: ShardGroupId(1),
        start: i64::MIN,
        end: i64::MAX,
        deleted_at: None,
        type_authority: NodeId(authority),
        last_delete: Version::default(),
        shards: vec![ShardInfo {
            id: Default::default(),
            epoch: 1,
            owners: owners.iter().map(owner).collect(),
        }],
    };
    let policy = RetentionPolicyInfo {
        id: Default::default(),
        name: "autogen".to_owned(),
        duration: 0,
        shard_group_duration: i64::MAX,
        replica_n: owners.len() as u32,
        shard_groups: [Arc::new(group)].into_iter().collect(),
        subscriptions: Vec::new(),
        durable_subscriptions: Vec::new(),
        write_limits: Default::default(),
    };
    let database = DatabaseInfo {
        id: Default::default(),
        name: "db".to_owned(),
        default_retention_policy: "autogen".to_owned(),
        retention_policies: vec![Arc::new(policy)],
        continuous_queries: Vec::new(),
        series_limit: Default::default(),
    };
    let node = |id| NodeInfo {
        id: NodeId(id),
        http_address: String::new(),
        tcp_address: String::new(),
        is_meta: true,
        is_data: true,
        cores: 1,
    };
    let nodes = (1..=3).map(node).collect();
    Arc::new(ClusterMeta { nodes, databases: vec![Arc::new(database)], ..ClusterMeta::default() })
}

/// The outcome of a write, after all its background work has finished.
struct WriteReport {
    cluster: Rc<Cluster>,
    result: Result<WriteSummary, String>,
    status: u16,
    elapsed: Duration,
}

/// Runs `test` with the coordinator's writer.
fn simulate<T: 'static>(
    meta: Arc<ClusterMeta>,
    conditions: &[(u64, Condition)],
    test: impl AsyncFnOnce(Rc<Cluster>, Writer<WriteCoordinator<Node>>) -> T + 'static,
) -> T {
    let simulation = Simulation::new(7);
    let runtime = simulation.runtime();
    let cluster = Rc::new(Cluster {
        runtime: runtime.clone(),
        conditions: RefCell::new(conditions.iter().copied().collect()),
        stored: RefCell::default(),
        requests: RefCell::default(),
        last_version: Cell::default(),
        hinted: RefCell::default(),
        registered_types: RefCell::default(),
        type_requests: Cell::default(),
        has_lease: Cell::new(true),
        meta: RefCell::new(meta),
        in_flight: InFlightWrites::default(),
        lagging: LaggingReplicas::new(crate::cores::lagging::SharedLags::new(1), 0),
        outboxes: Outboxes::new(u64::MAX),
    });
    simulation.block_on(async move {
        let node = Node(Rc::clone(&cluster), Rc::default());
        let coordinator = WriteCoordinator::standalone(node.clone());
        coordinator.join(PeerContext {
            nodes: Rc::new(node.clone()),
            hints: Rc::new(node),
            runtime: runtime.clone(),
            streams: Streams::new(1),
            write_timeout: TIMEOUT,
            send_credits: SendCredits::new(192 << 20),
            combiner: Combiner::default(),
            retry_filter: RetryFilter::new(1_000),
        });
        test(cluster, Writer::new(coordinator)).await
    })
}

fn request(level: Consistency) -> WriteRequest<'static> {
    WriteRequest {
        database: "db",
        retention_policy: "",
        destination_id: None,
        precision: Precision::Nanosecond,
        consistency: level,
        now: 0,
        unsigned: false,
        validate_keys: false,
    }
}

fn write_to(
    meta: Arc<ClusterMeta>,
    conditions: &[(u64, Condition)],
    level: Consistency,
    lines: &'static str,
) -> WriteReport {
    simulate(meta, conditions, async move |cluster, writer| {
        let (runtime, request) = (cluster.runtime.clone(), request(level));
        let start_ns = runtime.monotonic_ns();
        let result = writer.write_lines(&request, lines.as_bytes()).await;
        let elapsed = Duration::from_nanos(runtime.monotonic_ns() - start_ns);
        runtime.sleep(3 * TIMEOUT).await;
        let status = result.as_ref().map_or_else(WriteError::status, |_| 204);
        WriteReport { cluster, result: result.map_err(|error| error.to_string()), status, elapsed }
    })
}

fn metadata_with_serving_owners(nodes: &[u64]) -> Arc<ClusterMeta> {
    let owners: Vec<_> = nodes.iter().map(|node| (*node, OwnerState::Serving)).collect();
    metadata_with(&owners, 2)
}

const LEVELS: [Consistency; 4] = [Consistency::Any, Consistency::One, Consistency::Quorum, Consistency::All];

/// Each case lists the owners, the unreachable nodes, and the expected errors at any, one, quorum and all.
#[test]
fn levels_count_acks_and_missed_writes_are_hinted() {
    let unreachable_error = "write failed: node 3 is unreachable";
    let too_few_error = "write failed: too few replicas responded for the consistency level";
    let check = |owners: &[u64], unreachable: &[u64], expected: [&str; 4]| {
        for (level, expected) in LEVELS.into_iter().zip(expected) {
            let conditions: Vec<_> = unreachable.iter().map(|node| (*node, Condition::Unreachable)).collect();
            let meta =
                metadata_with(&owners.iter().map(|node| (*node, OwnerState::Serving)).collect::<Vec<_>>(), 1);
            let report = write_to(meta, &conditions, level, "m v=1 1");
            let message = report.result.as_ref().map_or_else(String::as_str, |_| "");
            assert_eq!(
                message, expected,
                "{level:?} with owners {owners:?} and unreachable nodes {unreachable:?}"
            );
            assert_eq!(report.status, if expected.is_empty() { 204 } else { 503 });
            assert!(report.elapsed < Duration::from_millis(10), "the write took {:?}", report.elapsed);
            let reachable: Vec<u64> =
                owners.iter().copied().filter(|node| !unreachable.contains(node)).collect();
            assert_eq!(
                report.cluster.nodes_with_data(),
                reachable,
                "reachable owners must store the write even if it fails"
            );
            let mut hinted = report.cluster.hinted.borrow().clone();
            hinted.sort_unstable();
            assert_eq!(hinted, unreachable);
        }
    };
    check(&[1, 2, 3], &[], ["", "", "", ""]);
    check(&[1, 2, 3], &[3], ["", "", "", too_few_error]);
    check(&[1, 2, 3], &[2, 3], ["", "", too_few_error, too_few_error]);
    check(&[2, 3], &[3], ["", "", too_few_error, too_few_error]);
    check(&[3], &[3], ["", unreachable_error, unreachable_error, unreachable_error]);
}

#[test]
fn hung_owner_delays_only_levels_that_need_it() {
    for (level, expected, elapsed_ms_max) in [
        (Consistency::Any, Ok(WriteSummary { points: 1 }), 10),
        (Consistency::Quorum, Ok(WriteSummary { points: 1 }), 10),
        (Consistency::All, Err("timeout".to_owned()), 10_001),
    ] {
        let report =
            write_to(metadata_with_serving_owners(&[1, 2, 3]), &[(3, Condition::Hung)], level, "m v=1 1");
        assert_eq!(report.result, expected, "{level:?}");
        assert!(
            report.elapsed <= Duration::from_millis(elapsed_ms_max),
            "{level:?} took {:?}",
            report.elapsed
        );
        assert_eq!(*report.cluster.hinted.borrow(), [3], "{level:?}");
    }
    // At `any`, a hint is enough even if the only owner is hung.
    let report = write_to(
        metadata_with(&[(3, OwnerState::Serving)], 1),
        &[(3, Condition::Hung)],
        Consistency::Any,
        "m v=1 1",
    );
    assert_eq!(report.result, Ok(WriteSummary { points: 1 }));
    assert!(report.elapsed <= Duration::from_millis(60), "took {:?}", report.elapsed);
    assert_eq!(*report.cluster.hinted.borrow(), [3], "the write must be hinted exactly once");
}

#[test]
fn write_is_acknowledged_only_once_the_new_owner_has_it() {
    let meta = || metadata_with(&[(2, OwnerState::Serving)], 1);
    let replaced = (2, Condition::ReplacedBy(3));
    let report = write_to(meta(), &[replaced], Consistency::One, "m v=1 1");
    assert_eq!((report.status, report.cluster.nodes_with_data()), (204, vec![2, 3]));
    let report = write_to(meta(), &[replaced, (3, Condition::Unreachable)], Consistency::One, "m v=1 1");
    assert_eq!((report.status, &report.cluster.hinted.borrow()[..]), (503, &[3][..]));
}

#[test]
fn full_owner_gets_a_hint_even_if_local() {
    for full_node in [1, 2] {
        let report = write_to(
            metadata_with_serving_owners(&[1, 2, 3]),
            &[(full_node, Condition::Full)],
            Consistency::Quorum,
            "m v=1 1",
        );
        assert_eq!(report.result, Ok(WriteSummary { points: 1 }));
        assert_eq!(*report.cluster.hinted.borrow(), [full_node]);
    }
    let single_owner = metadata_with(&[(1, OwnerState::Serving)], 2);
    let report = write_to(single_owner, &[(1, Condition::Full)], Consistency::One, "m v=1 1");
    assert_eq!((report.status, report.result), (503, Err("write pool is full".to_owned())));
    assert!(report.cluster.hinted.borrow().is_empty(), "a write rejected by its only owner needs no hint");
}

#[test]
fn oversized_point_returns_413_only_if_level_cannot_be_met() {
    let check = |owners: &[u64], conditions: &[(u64, Condition)], statuses: [u16; 4], hinted: &[u64]| {
        for (level, status) in LEVELS.into_iter().zip(statuses) {
            let report = write_to(metadata_with_serving_owners(owners), conditions, level, "m v=1 1");
            assert_eq!(report.status, status, "{level:?} of {owners:?} with {conditions:?}");
            report.cluster.hinted.borrow_mut().sort_unstable();
            assert_eq!(*report.cluster.hinted.borrow(), hinted);
        }
    };
    check(&[1, 2, 3], &[(3, Condition::RejectsAsTooLarge)], [204, 204, 204, 413], &[3]);
    check(
        &[1, 2, 3],
        &[(1, Condition::RejectsAsTooLarge), (3, Condition::RejectsAsTooLarge)],
        [204, 204, 413, 413],
        &[1, 3],
    );
    check(&[1, 2], &[(1, Condition::RejectsAsTooLarge), (2, Condition::Full)], [204, 503, 413, 413], &[1, 2]);
    check(&[2, 3], &[(2, Condition::RejectsAsTooLarge), (3, Condition::RejectsAsTooLarge)], [413; 4], &[]);
    check(&[3], &[(3, Condition::RejectsAsTooLarge)], [413; 4], &[]);
}

/// Each case lists the rows that are too large for nodes 1, 2 and 3.
#[test]
fn write_that_waits_for_a_field_type_is_queued_where_it_gets_its_version() {
    let meta = metadata_with_serving_owners(&[1, 3]);
    let text = simulate(meta, &[], async |cluster, writer| {
        let request = request(Consistency::One);
        writer.write_lines(&request, b"m v=1 1").await.expect("write failed");
        let outbox = subscribe(&mut cluster.meta.borrow_mut(), &cluster.outboxes);
        cluster.conditions.borrow_mut().insert(2, Condition::BrieflyUnreachable);
        let waiting = writer.write_lines(&request, b"m v=2 1\nm v=9i 2\nm new=1 1");
        let passing = writer.write_lines(&request, b"m v=3 1");
        text_of(&with_queue(&outbox, futures_lite::future::zip(waiting, passing)).await.1)
    });
    assert_eq!(text, "m v=3 1\nm v=2 1\nm new=1 1\n");
}

#[test]
fn batch_too_large_for_all_owners_gets_no_hints() {
    let check = |rejected: [&'static [i64]; 3]| {
        let conditions: Vec<_> = (1..).zip(rejected.map(Condition::RejectsRows)).collect();
        for level in LEVELS {
            let meta = metadata_with_serving_owners(&[1, 2, 3]);
            let report = write_to(meta, &conditions, level, "m v=1 1\nm v=2 2\nm v=3 3");
            assert_eq!(report.status, 413, "{level:?} with {rejected:?}");
            assert!(report.cluster.hinted.borrow().is_empty(), "such a hint could never be delivered");
        }
    };
    check([&[3], &[3], &[3]]);
    check([&[1, 2, 3], &[2, 3], &[3]]);
    check([&[1], &[2], &[3]]);
}

#[test]
fn joining_and_leaving_owners_get_writes_but_count_only_at_all() {
    for state in [OwnerState::Joining, OwnerState::Leaving] {
        let owners = metadata_with(&[(1, OwnerState::Serving), (2, state)], 1);
        let write = |level| write_to(Arc::clone(&owners), &[(2, Condition::Unreachable)], level, "m v=1 1");
        assert_eq!(write(Consistency::All).status, 503);
        let report = write(Consistency::Quorum);
        assert_eq!(report.result, Ok(WriteSummary { points: 1 }));
        assert_eq!(
            (report.cluster.nodes_with_data(), report.cluster.hinted.borrow().clone()),
            (vec![1], vec![2])
        );
    }
    // A leaving owner still counts until its successor has all the data.
    let owners = metadata_with(&[(2, OwnerState::Leaving), (3, OwnerState::Joining)], 1);
    assert!(write_to(owners, &[(2, Condition::Unreachable)], Consistency::One, "m v=1 1").result.is_err());
}

#[test]
fn type_conflicts_are_dropped_and_reported_at_every_level() {
    let conflict = "partial write: field type conflict: input field \"v\" on measurement \"m\" is type \
        integer, already exists as type float dropped=1";
    for level in LEVELS {
        let report =
            write_to(metadata_with_serving_owners(&[1, 2, 3]), &[], level, "m v=1 1\nm v=2i 2\nm v=3 3");
        assert_eq!((report.status, report.result), (400, Err(conflict.to_owned())), "{level:?}");
        let stored = report.cluster.stored.borrow();
        assert_eq!(stored.len(), 3);
        assert!(stored.iter().all(|(_, types)| *types == [FieldType::Float; 2]), "{stored:?}");
    }
}

#[test]
fn rejected_point_does_not_give_the_authority_its_type() {
    simulate(metadata_with_serving_owners(&[1, 2]), &[], async |cluster, writer| {
        let request = request(Consistency::One);
        cluster.has_lease.set(false);
        writer.write_lines(&request, b"m v=1 1").await.expect("write failed");
        for (has_lease, expected) in [(false, None), (true, Some(FieldType::Float))] {
            cluster.has_lease.set(has_lease);
            let error = writer.write_lines(&request, b"m v=true 2").await.expect_err("it was written");
            let registered = cluster.registered_types.borrow().field_type(ShardGroupId(1), b"m", b"v");
            assert_eq!((error.status(), registered), (400, expected), "{error}");
        }
    });
}

#[test]
fn type_authority_fails_over_after_a_delay() {
    let report = write_to(
        metadata_with_serving_owners(&[1, 3]),
        &[(2, Condition::BrieflyUnreachable)],
        Consistency::One,
        "m v=1 1",
    );
    assert_eq!(report.result, Ok(WriteSummary { points: 1 }));
    assert_eq!(report.elapsed.as_secs(), 3, "failover must wait in case the node recovers");

    let report = write_to(
        metadata_with_serving_owners(&[2]),
        &[(2, Condition::BrieflyUnreachable)],
        Consistency::One,
        "m v=1 1",
    );
    let message = "failed to register new field types on node 2: the node is unreachable";
    assert_eq!(
        (report.status, report.result),
        (503, Err(message.to_owned())),
        "the only holder has not been down for long"
    );
    assert!(report.cluster.stored.borrow().is_empty() && report.cluster.hinted.borrow().is_empty());

    for condition in [Condition::Unreachable, Condition::Stopped] {
        let report =
            write_to(metadata_with_serving_owners(&[1, 3]), &[(2, condition)], Consistency::One, "m v=1 1");
        assert_eq!(report.result, Ok(WriteSummary { points: 1 }));
        assert!(report.elapsed < Duration::from_millis(10), "the write took {:?}", report.elapsed);
        let authority =
            report.cluster.meta.borrow().live_group(ShardGroupId(1)).map(|group| group.type_authority);
        assert_eq!((authority, report.cluster.nodes_with_data()), (Some(NodeId(3)), vec![1, 3]));
    }
}

#[test]
fn types_are_assigned_locally_only_without_a_lease_or_a_holder() {
    let check = |owners: &[u64], conditions: &[(u64, Condition)], level, expected: (u16, u64)| {
        let report = write_to(metadata_with_serving_owners(owners), conditions, level, "m v=1 1");
        assert_eq!((report.status, report.elapsed.as_secs()), expected, "{:?}", report.result);
        assert_eq!(*report.cluster.hinted.borrow(), [2]);
    };
    let stopped = (2, Condition::Stopped);
    check(&[2], &[stopped], Consistency::Any, (204, 0));
    check(&[2], &[stopped], Consistency::One, (503, 0));
    check(&[1, 2], &[stopped, (1, Condition::WithoutMajority)], Consistency::One, (204, 5));
}

/// Returns metadata with two groups of 16 shards, which meet at time 1000. Each has one of `owners` as its
/// only owner and its type authority.
fn metadata_with_wide_groups(owners: [u64; 2]) -> Arc<ClusterMeta> {
    let mut meta = (*metadata_with_serving_owners(&[2])).clone();
    let policy = Arc::make_mut(&mut Arc::make_mut(&mut meta.databases[0]).retention_policies[0]);
    let groups = [(1, i64::MIN, 1_000, owners[0]), (2, 1_000, i64::MAX, owners[1])];
    let groups = groups.map(|(id, start, end, owner)| {
        let owners = vec![ShardOwner { node: NodeId(owner), slot: 0, state: OwnerState::Serving }];
        let shard = |at| ShardInfo { id: ShardId(100 * id + at), epoch: 1, owners: owners.clone() };
        let (shards, type_authority) = ((0..16).map(shard).collect(), NodeId(owner));
        let (id, last_delete) = (ShardGroupId(id), Version::default());
        Arc::new(ShardGroupInfo { id, start, end, deleted_at: None, type_authority, last_delete, shards })
    });
    policy.shard_groups = groups.into_iter().collect();
    Arc::new(meta)
}

fn write_to_wide_groups(conditions: &[(u64, Condition)], line: fn(i64) -> String) -> WriteReport {
    let lines = String::from_iter((0..200).map(line)).leak();
    write_to(metadata_with_wide_groups([2, 3]), conditions, Consistency::One, lines)
}

#[test]
fn types_are_agreed_once_per_write_and_group() {
    let report = write_to_wide_groups(&[], |at| format!("m{at} v=1 {}\n", at % 2 * 1_000));
    assert_eq!((report.status, report.cluster.type_requests.get()), (204, 2));
    assert!(report.cluster.stored.borrow().len() > 20, "the write reached too few shards");

    // One more request confirms the type before it rejects rows.
    let report = write_to_wide_groups(&[], |at| format!("m,h={at} v=1{} 1\n", ["", "i"][at as usize % 2]));
    assert_eq!((report.status, report.cluster.type_requests.get()), (400, 2));
    let types = Vec::from_iter(report.cluster.stored.take().into_iter().flat_map(|(_, types)| types));
    assert_eq!(types, [types[0]; 100]);
}

#[test]
fn unresolved_types_fail_only_their_group() {
    let report = write_to_wide_groups(&[(2, Condition::Hung)], |at| format!("m v=1 {}\n", at * 10));
    assert_eq!((report.status, report.cluster.nodes_with_data()), (503, vec![3]));
}
