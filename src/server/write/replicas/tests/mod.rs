//! Tests of replication to healthy, unreachable, hung and full owners in a mock cluster.

mod field_types;
mod levels;
mod mock;
mod oversized;
mod sharing;

use std::cell::Cell;

use tidemark_line_protocol::Precision;
use tidemark_meta::{
    Command, DatabaseInfo, NodeInfo, OwnerState, RetentionPolicyInfo, ShardGroupInfo, ShardInfo, ShardOwner,
};
use tidemark_model::FieldType;
use tidemark_runtime::sim::Simulation;

use super::*;
use crate::write::{WriteRequest, WriteSummary, Writer};
use mock::{Cluster, Condition, Node, SLOW_REPLY_MS};

const TIMEOUT: Duration = Duration::from_secs(10);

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
        fingerprint: 0,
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
        bucket: Default::default(),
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
