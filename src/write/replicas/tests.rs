//! Tests of replication to healthy, unreachable, hung and full owners in a mock cluster.

use std::collections::BTreeMap;

use tidemark_engine::Error;
use tidemark_engine::index::fields::FieldTypes;
use tidemark_engine::model::FieldType;
use tidemark_engine::model::binary::{self, Coded};
use tidemark_engine::wal::Entry;
use tidemark_line_protocol::Precision;
use tidemark_meta::{
    Command, DatabaseInfo, NodeInfo, OwnerState, RetentionPolicyInfo, ShardGroupInfo, ShardInfo, ShardOwner,
};
use tidemark_runtime::LocalFuture;
use tidemark_runtime::sim::Simulation;

use super::*;
use crate::cluster::replication::remote_write::batches_of;
use crate::cluster::{CallError, Pieces};
use crate::write::{WriteRequest, Writer, Written};

const TIMEOUT: Duration = Duration::from_secs(10);

/// The simulated condition of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Is {
    Up,
    /// Unreachable for a long time.
    Silent,
    /// Unreachable for one second.
    Quiet,
    /// The process has exited.
    Ended,
    /// Accepts RPCs but never responds.
    Frozen,
    Full,
    /// Rejects every write as too large.
    Small,
}

/// A cluster of nodes 1 to 3. Node 1 is the coordinator.
struct Cluster {
    runtime: Runtime,
    are: RefCell<BTreeMap<u64, Is>>,
    /// The node and the rows' field types of each stored batch.
    stored: RefCell<Vec<(u64, Vec<FieldType>)>>,
    /// The destination node of each hint.
    hinted: RefCell<Vec<u64>>,
    decided: RefCell<FieldTypes>,
    data: RefCell<Arc<Data>>,
    under_way: UnderWay,
}

#[derive(Clone)]
struct Node(Rc<Cluster>, Rc<RefCell<FieldTypes>>);

impl Cluster {
    fn is(&self, node: u64) -> Is {
        self.are.borrow().get(&node).copied().unwrap_or(Is::Up)
    }

    fn store(&self, node: u64, batch: &tidemark_engine::model::Batch) {
        assert!(batch.is_checked(), "batches must be type-checked before they are sent");
        let rows = batch
            .rows()
            .flat_map(|row| batch.shape(row.shape).fields().map(|(kind, _)| kind).collect::<Vec<_>>());
        self.stored.borrow_mut().push((node, rows.collect()));
    }

    fn holders(&self) -> Vec<u64> {
        let mut nodes: Vec<u64> = self.stored.borrow().iter().map(|(node, _)| *node).collect();
        nodes.sort_unstable();
        nodes
    }
}

impl Nodes for Node {
    fn this(&self) -> NodeId {
        NodeId(1)
    }

    fn silence(&self, node: NodeId) -> Duration {
        match self.0.is(node.0) {
            Is::Silent => Duration::MAX,
            Is::Quiet => Duration::from_secs(1),
            _ => Duration::ZERO,
        }
    }

    fn has_ended(&self, node: NodeId) -> bool {
        self.0.is(node.0) == Is::Ended
    }

    fn state(&self, node: NodeId) -> NodeState {
        match self.0.is(node.0) {
            Is::Silent | Is::Quiet | Is::Ended => NodeState::Silent,
            _ => NodeState::Up { reply_ns: 100_000 },
        }
    }

    fn call(
        &self,
        node: NodeId,
        call: Call,
        body: Vec<u8>,
        time: Duration,
    ) -> LocalFuture<Result<Vec<u8>, CallError>> {
        let cluster = Rc::clone(&self.0);
        Box::pin(async move {
            cluster.runtime.sleep(Duration::from_millis(1)).await;
            let is = cluster.is(node.0);
            if is == Is::Frozen {
                cluster.runtime.sleep(time).await;
                return Err(CallError::Unknown(format!("node {node} did not answer in time")));
            }
            let mut answer = Vec::new();
            if call == Call::RegisterFields {
                let (group, asked): (ShardGroupId, Vec<FieldDefinition>) =
                    binary::whole(&body).expect("a valid request");
                let mut types = cluster.decided.borrow_mut();
                let (decided, new) = types.decide(group, &asked);
                types.learn(group, &new);
                answer.push(0);
                decided.put(&mut answer);
                return Ok(answer);
            }
            if is == Is::Small {
                return Err(CallError::TooLarge);
            }
            for asked in batches_of(&body).expect("batches") {
                match is {
                    Is::Full => Taken::Refused("write pool is full".to_owned()).put(&mut answer),
                    _ => {
                        cluster.store(node.0, &asked.write.batch);
                        Taken::Stored.put(&mut answer);
                    }
                }
            }
            Ok(answer)
        })
    }

    fn call_at(
        &self,
        _: String,
        _: Call,
        _: Vec<u8>,
        _: Duration,
    ) -> LocalFuture<Result<Vec<u8>, CallError>> {
        Box::pin(async { Err(CallError::Unsupported) })
    }

    fn follow(&self, _: NodeId, _: &Data) {}

    fn stream(
        &self,
        _: NodeId,
        _: Call,
        _: Vec<u8>,
        _: Duration,
    ) -> LocalFuture<Result<Box<dyn Pieces>, CallError>> {
        Box::pin(async { Err(CallError::Unsupported) })
    }
}

impl Hints for Node {
    fn keep(&self, node: NodeId, entries: &[Entry<'_>]) -> LocalFuture<Result<(), Error>> {
        let (cluster, count) = (Rc::clone(&self.0), entries.len());
        Box::pin(async move {
            cluster.hinted.borrow_mut().extend(std::iter::repeat_n(node.0, count));
            Ok(())
        })
    }

    fn note_unkept(&self, _: NodeId, _: Vec<Gap>) -> LocalFuture<()> {
        unreachable!("storing a hint never fails in these tests")
    }

    fn room(&self) -> LocalFuture<()> {
        Box::pin(async {})
    }

    fn oldest(&self) -> Option<Vec<(NodeId, u64)>> {
        Some(Vec::new())
    }

    fn gaps(&self) -> GapClocks {
        GapClocks::default()
    }

    fn statistics(&self) -> Vec<TaggedStats> {
        Vec::new()
    }
}

impl Backend for Node {
    fn catalogue(&self) -> Arc<Data> {
        self.0.data.borrow().clone()
    }

    async fn create_shard_group(&self, _: &str, _: &str, _: i64) -> Result<(), MetaError> {
        Err(MetaError::NodeNotFound)
    }

    fn version(&self) -> (u64, u64) {
        (1, 1)
    }

    async fn write(&self, batches: Vec<Routed>, _: Consistency) -> Vec<Result<WriteOutcome, WriteError>> {
        if self.0.is(1) == Is::Full {
            return batches.iter().map(|_| Err(Error::Full { what: "write pool".into() }.into())).collect();
        }
        if self.0.is(1) == Is::Small {
            return batches.iter().map(|_| Err(WriteError::TooLarge("write pool".into()))).collect();
        }
        batches.iter().for_each(|routed| self.0.store(1, &routed.write.batch));
        batches.iter().map(|_| Ok(WriteOutcome::default())).collect()
    }

    async fn give_way(&self) {}
}

impl Local for Node {
    fn under_way(&self) -> &UnderWay {
        &self.0.under_way
    }

    fn field_types(&self) -> Option<Rc<RefCell<FieldTypes>>> {
        Some(Rc::clone(&self.1))
    }

    async fn make_group(&self, _: &str, _: &str, _: i64, _: Vec<NodeId>) -> Result<(), MetaError> {
        Err(MetaError::NodeNotFound)
    }

    async fn move_registrar(&self, group: ShardGroupId, silent: Vec<NodeId>) -> Result<(), MetaError> {
        let mut data = Data::clone(&self.0.data.borrow());
        tidemark_meta::apply::apply(&mut data, &Command::MoveRegistrar { group, silent })?;
        *self.0.data.borrow_mut() = Arc::new(data);
        Ok(())
    }

    async fn register_fields(
        &self,
        _: &dyn Nodes,
        _: ShardGroupId,
        asked: Vec<FieldDefinition>,
    ) -> Result<Vec<FieldDefinition>, String> {
        Ok(asked)
    }
}

/// Returns metadata with one shard that covers all time, with the given owners and type authority.
fn catalogue(owners: &[(u64, OwnerState)], registrar: u64) -> Arc<Data> {
    let owner =
        |(node, state): &(u64, OwnerState)| ShardOwner { node: NodeId(*node), slot: 0, state: *state };
    let group = ShardGroupInfo {
        id: ShardGroupId(1),
        start: i64::MIN,
        end: i64::MAX,
        deleted_at: None,
        registrar: NodeId(registrar),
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
        shard_groups: vec![Arc::new(group)],
        subscriptions: Vec::new(),
    };
    let database = DatabaseInfo {
        id: Default::default(),
        name: "db".to_owned(),
        default_retention_policy: "autogen".to_owned(),
        retention_policies: vec![Arc::new(policy)],
        continuous_queries: Vec::new(),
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
    Arc::new(Data { nodes, databases: vec![Arc::new(database)], ..Data::default() })
}

/// The outcome of a write, after all its background work has finished.
struct Seen {
    cluster: Rc<Cluster>,
    result: Result<Written, String>,
    status: u16,
    took: Duration,
}

fn write_to(data: Arc<Data>, are: &[(u64, Is)], level: Consistency, lines: &'static str) -> Seen {
    let simulation = Simulation::new(7);
    let runtime = simulation.runtime();
    let cluster = Rc::new(Cluster {
        runtime: runtime.clone(),
        are: RefCell::new(are.iter().copied().collect()),
        stored: RefCell::default(),
        hinted: RefCell::default(),
        decided: RefCell::default(),
        data: RefCell::new(data),
        under_way: UnderWay::default(),
    });
    simulation.block_on(async move {
        let node = Node(Rc::clone(&cluster), Rc::default());
        let replicas = Replicas::alone(node.clone());
        replicas.join(Others {
            nodes: Rc::new(node.clone()),
            hints: Rc::new(node),
            runtime: runtime.clone(),
            write_timeout: TIMEOUT,
            waiting: RefCell::default(),
        });
        let writer = Writer::new(replicas);
        let request = WriteRequest {
            database: "db",
            retention_policy: "",
            precision: Precision::Nanosecond,
            consistency: level,
            now: 0,
            unsigned: false,
            validate_keys: false,
        };
        let begun_ns = runtime.monotonic_ns();
        let result = writer.write_lines(&request, lines.as_bytes()).await;
        let took = Duration::from_nanos(runtime.monotonic_ns() - begun_ns);
        runtime.sleep(3 * TIMEOUT).await;
        let status = result.as_ref().map_or_else(WriteError::status, |_| 204);
        Seen { cluster, result: result.map_err(|error| error.to_string()), status, took }
    })
}

fn serving(nodes: &[u64]) -> Arc<Data> {
    let owners: Vec<_> = nodes.iter().map(|node| (*node, OwnerState::Serving)).collect();
    catalogue(&owners, 2)
}

const LEVELS: [Consistency; 4] = [Consistency::Any, Consistency::One, Consistency::Quorum, Consistency::All];

/// Each case lists the owners, the unreachable nodes, and the expected errors at any, one, quorum and all.
#[test]
fn a_level_counts_owners_and_what_they_did_not_take_is_kept_for_them() {
    let failed = "write failed: node 3 is unreachable";
    let few = "write failed: too few replicas responded for the consistency level";
    let check = |owners: &[u64], gone: &[u64], wanted: [&str; 4]| {
        for (level, wanted) in LEVELS.into_iter().zip(wanted) {
            let are: Vec<_> = gone.iter().map(|node| (*node, Is::Silent)).collect();
            let data =
                catalogue(&owners.iter().map(|node| (*node, OwnerState::Serving)).collect::<Vec<_>>(), 1);
            let seen = write_to(data, &are, level, "m v=1 1");
            let told = seen.result.as_ref().map_or_else(String::as_str, |_| "");
            assert_eq!(told, wanted, "{level:?} of {owners:?} without {gone:?}");
            assert_eq!(seen.status, if wanted.is_empty() { 204 } else { 503 });
            assert!(seen.took < Duration::from_millis(10), "{:?}", seen.took);
            let left: Vec<u64> = owners.iter().copied().filter(|node| !gone.contains(node)).collect();
            assert_eq!(
                seen.cluster.holders(),
                left,
                "reachable owners must store the write even if it fails"
            );
            let mut hinted = seen.cluster.hinted.borrow().clone();
            hinted.sort_unstable();
            assert_eq!(hinted, gone);
        }
    };
    check(&[1, 2, 3], &[], ["", "", "", ""]);
    check(&[1, 2, 3], &[3], ["", "", "", few]);
    check(&[1, 2, 3], &[2, 3], ["", "", few, few]);
    check(&[2, 3], &[3], ["", "", few, few]);
    check(&[3], &[3], ["", failed, failed, failed]);
}

#[test]
fn a_frozen_owner_delays_no_level_that_can_do_without_it() {
    for (level, wanted, took_max) in [
        (Consistency::Any, Ok(Written { points: 1 }), 10),
        (Consistency::Quorum, Ok(Written { points: 1 }), 10),
        (Consistency::All, Err("timeout".to_owned()), 10_001),
    ] {
        let seen = write_to(serving(&[1, 2, 3]), &[(3, Is::Frozen)], level, "m v=1 1");
        assert_eq!(seen.result, wanted, "{level:?}");
        assert!(seen.took <= Duration::from_millis(took_max), "{level:?} took {:?}", seen.took);
        assert_eq!(*seen.cluster.hinted.borrow(), [3], "{level:?}");
    }
    // At `any`, a hint is enough even if the only owner is hung.
    let seen =
        write_to(catalogue(&[(3, OwnerState::Serving)], 1), &[(3, Is::Frozen)], Consistency::Any, "m v=1 1");
    assert_eq!(seen.result, Ok(Written { points: 1 }));
    assert!(seen.took <= Duration::from_millis(60), "took {:?}", seen.took);
    assert_eq!(*seen.cluster.hinted.borrow(), [3], "once");
}

#[test]
fn an_owner_without_room_gets_it_later_be_it_this_node() {
    for full in [1, 2] {
        let seen = write_to(serving(&[1, 2, 3]), &[(full, Is::Full)], Consistency::Quorum, "m v=1 1");
        assert_eq!(seen.result, Ok(Written { points: 1 }));
        assert_eq!(*seen.cluster.hinted.borrow(), [full]);
    }
    let alone = catalogue(&[(1, OwnerState::Serving)], 2);
    let seen = write_to(alone, &[(1, Is::Full)], Consistency::One, "m v=1 1");
    assert_eq!((seen.status, seen.result), (503, Err("write pool is full".to_owned())));
    assert!(seen.cluster.hinted.borrow().is_empty(), "a write rejected by its only owner needs no hint");
}

#[test]
fn a_point_gets_413_only_if_its_size_rules_out_the_level() {
    let check = |owners: &[u64], are: &[(u64, Is)], statuses: [u16; 4], hinted: &[u64]| {
        for (level, status) in LEVELS.into_iter().zip(statuses) {
            let seen = write_to(serving(owners), are, level, "m v=1 1");
            assert_eq!(seen.status, status, "{level:?} of {owners:?} with {are:?}");
            seen.cluster.hinted.borrow_mut().sort_unstable();
            assert_eq!(*seen.cluster.hinted.borrow(), hinted);
        }
    };
    check(&[1, 2, 3], &[(3, Is::Small)], [204, 204, 204, 413], &[3]);
    check(&[1, 2, 3], &[(1, Is::Small), (3, Is::Small)], [204, 204, 413, 413], &[1, 3]);
    check(&[1, 2], &[(1, Is::Small), (2, Is::Full)], [204, 503, 413, 413], &[1, 2]);
    check(&[2, 3], &[(2, Is::Small), (3, Is::Small)], [413; 4], &[2, 3]);
    check(&[3], &[(3, Is::Small)], [413; 4], &[]);
}

#[test]
fn owners_that_join_or_leave_get_the_write_and_count_for_no_level() {
    for state in [OwnerState::Joining, OwnerState::Leaving] {
        let owners = catalogue(&[(1, OwnerState::Serving), (2, state)], 1);
        let seen = write_to(owners, &[(2, Is::Silent)], Consistency::All, "m v=1 1");
        assert_eq!(seen.result, Ok(Written { points: 1 }));
        assert_eq!((seen.cluster.holders(), seen.cluster.hinted.borrow().clone()), (vec![1], vec![2]));
    }
    // A leaving owner still counts until its successor has all the data.
    let owners = catalogue(&[(2, OwnerState::Leaving), (3, OwnerState::Joining)], 1);
    assert!(write_to(owners, &[(2, Is::Silent)], Consistency::One, "m v=1 1").result.is_err());
}

#[test]
fn rows_of_another_type_never_leave_the_node_and_are_told_at_every_level() {
    let conflict = "partial write: field type conflict: input field \"v\" on measurement \"m\" is type \
        integer, already exists as type float dropped=1";
    for level in LEVELS {
        let seen = write_to(serving(&[1, 2, 3]), &[], level, "m v=1 1\nm v=2i 2\nm v=3 3");
        assert_eq!((seen.status, seen.result), (400, Err(conflict.to_owned())), "{level:?}");
        let stored = seen.cluster.stored.borrow();
        assert_eq!(stored.len(), 3);
        assert!(stored.iter().all(|(_, types)| *types == [FieldType::Float; 2]), "{stored:?}");
    }
}

#[test]
fn new_fields_wait_for_whoever_decides_their_types_and_then_somebody_else_does() {
    let seen = write_to(serving(&[1, 3]), &[(2, Is::Quiet)], Consistency::One, "m v=1 1");
    assert_eq!(seen.result, Ok(Written { points: 1 }));
    assert_eq!(seen.took.as_secs(), 3, "failover must wait in case the node recovers");

    let seen = write_to(serving(&[2]), &[(2, Is::Quiet)], Consistency::One, "m v=1 1");
    let told = "failed to register new field types on node 2: the node is unreachable";
    assert_eq!(
        (seen.status, seen.result),
        (503, Err(told.to_owned())),
        "no other node owns a shard of the group"
    );
    assert!(seen.cluster.stored.borrow().is_empty() && seen.cluster.hinted.borrow().is_empty());

    for is in [Is::Silent, Is::Ended] {
        let seen = write_to(serving(&[1, 3]), &[(2, is)], Consistency::One, "m v=1 1");
        assert_eq!(seen.result, Ok(Written { points: 1 }));
        assert!(seen.took < Duration::from_millis(10), "{:?}", seen.took);
        let registrar = seen.cluster.data.borrow().live_group(ShardGroupId(1)).map(|group| group.registrar);
        assert_eq!((registrar, seen.cluster.holders()), (Some(NodeId(3)), vec![1, 3]));
    }
}
