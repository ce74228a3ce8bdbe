//! Hinted handoff tests with a simulated disk and mock peers.

use std::collections::BTreeMap;
use std::sync::Arc;

use tidemark_engine::disk::sim::SimDisk;
use tidemark_engine::model::binary::{Coded, whole};
use tidemark_engine::model::{Batch, BatchBuilder, FieldType, SeriesKey, ShardGroupId, ShardId};
use tidemark_meta::apply::apply;
use tidemark_meta::{Command, Data};
use tidemark_runtime::sim::Simulation;

use super::super::replication::remote_write::{Asked, Taken, batches_of};
use super::super::{Call, CallError, NodeState, Pieces};
use super::*;

/// Mock peers of node 1. They accept writes while they are up.
#[derive(Default)]
struct Cluster {
    up: RefCell<Vec<u64>>,
    /// A shard whose writes every node rejects.
    poisoned: Cell<u64>,
    /// Every call with a write of this shard exceeds the request pool.
    oversized: Cell<u64>,
    /// The numbers of the accepted writes, per node, in arrival order.
    taken: RefCell<BTreeMap<u64, Vec<u64>>>,
    /// The gaps reported to peers, with the affected node.
    told: RefCell<Vec<(u64, Gap)>>,
    /// This node's fetches: the source node and the timestamp range.
    fetched: RefCell<Vec<(u64, u64, u64)>>,
    /// The timestamp below which the peers have received all writes.
    arrived: Cell<u64>,
}

impl Cluster {
    fn take(&self, node: u64, body: &[u8]) -> Vec<u8> {
        let mut answer = Vec::new();
        for asked in batches_of(body).expect("batches") {
            if asked.write.shard.0 == self.poisoned.get() {
                Taken::Refused("no".to_owned()).put(&mut answer);
                continue;
            }
            self.taken.borrow_mut().entry(node).or_default().push(asked.write.batch.version().0 - BEGIN);
            Taken::Stored.put(&mut answer);
        }
        answer
    }

    fn of(&self, node: u64) -> Vec<u64> {
        self.taken.borrow().get(&node).cloned().unwrap_or_default()
    }
}

struct Others(Rc<Cluster>);

impl Nodes for Others {
    fn this(&self) -> NodeId {
        NodeId(1)
    }

    fn state(&self, node: NodeId) -> NodeState {
        match self.0.up.borrow().contains(&node.0) {
            true => NodeState::Up { reply_ns: 1 },
            false => NodeState::Silent,
        }
    }

    fn call(
        &self,
        node: NodeId,
        call: Call,
        body: Vec<u8>,
        _: Duration,
    ) -> LocalFuture<Result<Vec<u8>, CallError>> {
        let is_oversized = |asked: &Asked| asked.write.shard.0 == self.0.oversized.get();
        if call == Call::Write && batches_of(&body).expect("batches").iter().any(is_oversized) {
            return Box::pin(async { Err(CallError::TooLarge) });
        }
        let answer = self.0.up.borrow().contains(&node.0).then(|| match call {
            Call::Write => self.0.take(node.0, &body),
            Call::Gaps => {
                let (node, gaps): (NodeId, Vec<Gap>) = whole(&body).expect("gaps");
                self.0.told.borrow_mut().extend(gaps.into_iter().map(|gap| (node.0, gap)));
                vec![0]
            }
            call => panic!("{call:?}"),
        });
        Box::pin(async move { answer.ok_or_else(|| CallError::NotSent("gone".to_owned())) })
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

/// Returns metadata with nodes 1 to `nodes` and a group of two shards that all of them own.
fn catalogue(nodes: u64) -> Data {
    let mut data = Data::default();
    let node = |id| Command::SetNode {
        id: NodeId(id),
        http_address: String::new(),
        tcp_address: String::new(),
        is_meta: true,
        is_data: true,
        cores: 1,
    };
    let mut commands: Vec<_> = (1..=nodes).map(node).collect();
    commands.push(Command::CreateDatabase { name: "db".to_owned(), spec: None, autocreate: true });
    commands.push(Command::CreateShardGroup {
        database: "db".to_owned(),
        retention_policy: String::new(),
        timestamp: 0,
        slices: 2,
        silent: Vec::new(),
    });
    commands.iter().for_each(|command| drop(apply(&mut data, command).expect("applies")));
    data
}

/// The timestamp of write 0. It is realistic because hints expire by their version.
const BEGIN: u64 = 1_704_067_200_000_000_000;

fn batch(number: u64, bytes: usize) -> Batch {
    let mut builder = BatchBuilder::new();
    let key = SeriesKey::build(b"m", &[]);
    let series = builder.add_series(key.hash(), &key.0);
    let shape = builder.add_shape(b"m", [(FieldType::Boolean, &b"v"[..])].into_iter());
    (0..1 + bytes / 6).for_each(|row| builder.add_row(series, shape, row as i64, &[1]));
    builder.finish(BEGIN + number, 1)
}

const LIMITS: HintLimits = HintLimits {
    bytes_max: 64 << 20,
    age_max: Duration::from_secs(7 * 86_400),
    rate_bytes: 0,
    retry: Duration::from_secs(1),
    retry_max: Duration::from_secs(10),
    sending_max: 20,
    call_bytes: 500_000,
    pending_max: 1_024,
    purge: Duration::from_secs(60),
    write_timeout: Duration::from_secs(10),
};

struct World {
    runtime: Runtime,
    cluster: Rc<Cluster>,
    view: View,
    disk: SimDisk,
}

impl World {
    async fn queues(&self, core: (usize, usize), limits: HintLimits) -> HintQueues<SimDisk> {
        let (own, others, heard) =
            (Rc::clone(&self.cluster), Rc::clone(&self.cluster), Rc::clone(&self.cluster));
        let runtime = self.runtime.clone();
        let around = Surroundings {
            common_index: Rc::new(|| u64::MAX),
            clock: Rc::new(move || runtime.wall_ns() as u64),
            runtime: self.runtime.clone(),
            view: self.view.clone(),
            nodes: Rc::new(Others(Rc::clone(&self.cluster))),
            core,
            own: Rc::new(move |body| {
                let answer = own.take(1, &body);
                Box::pin(async move { Some(answer) })
            }),
            fetch: Rc::new(move |_, node, (since, until)| {
                others.fetched.borrow_mut().push((node.0, since - BEGIN, until - BEGIN));
                let arrived = others.arrived.get();
                Box::pin(async move { Ok(arrived) })
            }),
            arrived: Rc::new(move |_| heard.arrived.get()),
        };
        HintQueues::open(self.disk.clone(), around, limits).await.expect("opens")
    }

    async fn folders(&self) -> Vec<(NodeId, u64)> {
        queue::found(&self.disk).await.expect("lists")
    }
}

/// Queues one write for `node`.
async fn keep(queues: &HintQueues<SimDisk>, node: u64, shard: u64, version: u64, bytes: usize) {
    let batch = batch(version, bytes);
    let entry = Entry::Write { shard: ShardId(shard), group: ShardGroupId(1), batch: batch.as_bytes() };
    queues.keep(NodeId(node), &[entry]).await.expect("hint is queued");
}

fn run<F: Future<Output = ()> + 'static>(nodes: u64, test: impl FnOnce(World) -> F) {
    let simulation = Simulation::new(11);
    let view = View::new(Arc::new(catalogue(nodes)));
    let world = World { runtime: simulation.runtime(), cluster: Rc::default(), view, disk: SimDisk::new(3) };
    simulation.block_on(test(world));
}

fn sum(queues: &HintQueues<SimDisk>, name: &str) -> u64 {
    let stats = queues.statistics();
    let values = stats.iter().filter(|stats| stats.name == PROCESSOR).flat_map(|stats| &stats.values);
    values.filter(|(known, _)| *known == name).map(|(_, value)| value).sum()
}

#[test]
fn hints_outlive_a_power_cut_and_arrive_at_the_first_sign_of_life() {
    run(2, |mut world| async move {
        let queues = world.queues((0, 1), LIMITS).await;
        for version in 1..=5 {
            keep(&queues, 2, 1, version, 10).await;
        }
        world.runtime.sleep(Duration::from_secs(60)).await;
        assert!(world.cluster.of(2).is_empty());
        assert_eq!((sum(&queues, "queueDepth"), sum(&queues, "writeShardReqPoints")), (5, 10));

        world.disk = world.disk.crash();
        let queues = world.queues((0, 1), LIMITS).await;
        world.runtime.sleep(Duration::from_secs(1)).await;
        keep(&queues, 2, 1, 6, 10).await;
        world.cluster.up.borrow_mut().push(2);
        world.runtime.sleep(Duration::from_secs(1)).await;
        assert_eq!(world.cluster.of(2), [1, 2, 3, 4, 5, 6]);
        assert_eq!((sum(&queues, "queueDepth"), sum(&queues, "queueBytes")), (0, 0));
        keep(&queues, 2, 1, 7, 10).await;
        world.runtime.sleep(Duration::from_secs(1)).await;
        assert_eq!(world.cluster.of(2).last(), Some(&7));
    });
}

#[test]
fn writes_that_come_together_are_one_record_and_what_cannot_be_written_yet_is_waited_for() {
    run(2, |world| async move {
        let queues = world.queues((0, 1), HintLimits { pending_max: 50, ..LIMITS }).await;
        keep(&queues, 2, 1, 0, 10).await;
        let writes_before = world.disk.writes();
        let (done, ends) = flume::unbounded();
        world.disk.pause();
        for version in 1..=100 {
            let (queues, done) = (queues.clone(), done.clone());
            world.runtime.spawn(Priority::Ingest, async move {
                keep(&queues, 2, 1, version, 10).await;
                let _ = done.send(());
            });
        }
        world.runtime.sleep(Duration::from_millis(1)).await;
        world.disk.resume();
        for _ in 1..=100 {
            ends.recv_async().await.expect("hint is queued");
        }
        assert!(world.disk.writes() - writes_before < 10, "appends were not grouped");
        world.cluster.up.borrow_mut().push(2);
        world.runtime.sleep(Duration::from_secs(1)).await;
        assert_eq!(world.cluster.of(2).len(), 101);

        let pending: Vec<_> = (0..50).map(|_| Pending::new(&queues.0, 1)).collect();
        assert!(futures_lite::future::poll_once(queues.room()).await.is_none());
        drop(pending);
        queues.room().await;
    });
}

#[test]
fn a_write_that_is_always_refused_holds_up_nobody() {
    run(2, |world| async move {
        world.cluster.poisoned.set(1);
        world.cluster.up.borrow_mut().push(2);
        let queues = world.queues((0, 1), HintLimits { call_bytes: 1, ..LIMITS }).await;
        for version in 1..=9 {
            keep(&queues, 2, 1 + version % 2, version, 10).await;
        }
        world.runtime.sleep(Duration::from_secs(1)).await;
        let taken = |world: &World| {
            let mut taken = world.cluster.of(2);
            taken.sort_unstable();
            taken
        };
        assert_eq!(taken(&world), [1, 3, 5, 7, 9]);
        world.cluster.poisoned.set(0);
        world.runtime.sleep(Duration::from_secs(20)).await;
        assert_eq!(taken(&world), [1, 2, 3, 4, 5, 6, 7, 8, 9]);
    });
}

#[test]
fn a_hint_that_can_never_fit_becomes_a_gap_and_blocks_no_others() {
    run(2, |world| async move {
        world.cluster.oversized.set(1);
        let queues = world.queues((0, 1), LIMITS).await;
        for (shard, version) in [(2, 1), (1, 2), (2, 3)] {
            keep(&queues, 2, shard, version, 10).await;
        }
        world.cluster.up.borrow_mut().push(2);
        world.runtime.sleep(Duration::from_secs(1)).await;
        assert_eq!(world.cluster.of(2), [1, 3]);
        assert_eq!((sum(&queues, "writeDropped"), sum(&queues, "queueDepth")), (1, 0));
        let gap = Gap { shard: ShardId(1), group: ShardGroupId(1), since: BEGIN + 2, until: BEGIN + 2 };
        assert_eq!(*world.cluster.told.borrow(), [(2, gap)]);
        assert_eq!(Hints::gaps(&queues).since, [(NodeId(2), BEGIN + 2)]);
    });
}

#[test]
fn a_removed_nodes_hints_go_to_the_owners_there_are_and_leave_no_folder() {
    run(3, |world| async move {
        let queues = world.queues((0, 1), LIMITS).await;
        keep(&queues, 9, 1, 1, 10).await;
        assert_eq!(world.folders().await, [(NodeId(9), 0)]);
        world.cluster.up.borrow_mut().extend([2, 3]);
        world.runtime.sleep(Duration::from_secs(60)).await;
        let data = world.view.current();
        let (_, shard) = data.live_shards().next().expect("a shard");
        for owner in &shard.owners {
            assert_eq!(world.cluster.of(owner.node.0), [1], "node {}", owner.node);
        }
        assert!(world.folders().await.iter().all(|(node, _)| *node != NodeId(9)));
        assert!(world.disk.list("hints/9").await.expect("lists").is_empty());
    });
}

#[test]
fn what_is_too_much_or_too_old_goes_and_its_node_is_told_what_it_lacks() {
    run(2, |world| async move {
        let age_max = Duration::from_secs(600);
        let queues = world.queues((0, 1), HintLimits { bytes_max: 12 << 20, age_max, ..LIMITS }).await;
        for version in 1..=20 {
            keep(&queues, 2, 1, version, 1 << 20).await;
        }
        let (dropped, waiting) = (sum(&queues, "writeDropped"), sum(&queues, "queueDepth"));
        assert!(dropped > 0 && dropped + waiting == 20, "{dropped} dropped, {waiting} queued");
        assert!(sum(&queues, "queueBytes") <= 12 << 20);
        world.runtime.sleep(2 * age_max).await;
        assert_eq!((sum(&queues, "writeDropped"), sum(&queues, "queueDepth")), (20, 0));
        queues.close().await.expect("closes");

        let queues = world.queues((0, 1), LIMITS).await;
        let first = BEGIN + 1;
        let lacked = GapClocks { since: vec![(NodeId(2), first)], versions_from: Some(first) };
        assert_eq!(Hints::gaps(&queues), lacked);
        world.cluster.up.borrow_mut().push(2);
        world.runtime.sleep(Duration::from_secs(1)).await;
        let gap = Gap { shard: ShardId(1), group: ShardGroupId(1), since: first, until: BEGIN + 20 };
        assert_eq!(*world.cluster.told.borrow(), [(2, gap)]);
        assert_eq!(Hints::gaps(&queues), lacked, "peers may have polled the node before it knew of the gap");
        world.runtime.sleep(Duration::from_secs(3)).await;
        assert_eq!(Hints::gaps(&queues), GapClocks::default());
    });
}

#[test]
fn a_node_fetches_what_it_lacks_from_every_other_owner_when_that_has_all_itself() {
    run(3, |mut world| async move {
        let queues = world.queues((1, 2), LIMITS).await;
        let gap = Gap { shard: ShardId(1), group: ShardGroupId(1), since: BEGIN + 5, until: BEGIN + 9 };
        queues.noting()(NodeId(1), vec![gap]).await.expect("gap is recorded");
        world.cluster.arrived.set(BEGIN + 7);
        world.cluster.up.borrow_mut().push(2);
        world.runtime.sleep(Duration::from_secs(1)).await;
        assert_eq!(*world.cluster.fetched.borrow(), [(2, 5, 9)]);
        assert_eq!(
            Hints::gaps(&queues).since,
            [(NodeId(1), BEGIN + 5)],
            "the source has not caught up either"
        );
        world.cluster.arrived.set(BEGIN + 10);
        world.runtime.sleep(Duration::from_secs(1)).await;
        assert_eq!(world.cluster.fetched.take(), [(2, 5, 9), (2, 7, 9)]);
        let clocks = Hints::gaps(&queues);
        assert_eq!(
            (clocks.since, clocks.versions_from),
            (vec![], Some(BEGIN + 5)),
            "the node is as current as all reachable replicas"
        );

        // After a restart with fewer cores, another core takes over the gap.
        queues.close().await.expect("closes");
        world.disk = world.disk.crash();
        let queues = world.queues((0, 1), LIMITS).await;
        assert_eq!(Hints::gaps(&queues).since, [(NodeId(1), BEGIN + 5)]);
        world.cluster.up.borrow_mut().push(3);
        world.runtime.sleep(Duration::from_secs(1)).await;
        assert_eq!(world.cluster.fetched.take(), [(2, 5, 9), (3, 5, 9)]);
        assert_eq!(Hints::gaps(&queues), GapClocks::default());
    });
}
