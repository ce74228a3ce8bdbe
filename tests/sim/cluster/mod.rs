//! Seeded, single-threaded simulation of a cluster. Clients write and delete through random nodes while
//! [`faults`] are injected. Concurrent queries must return everything acknowledged more than a few seconds
//! earlier, or carry a warning. After each fault ends, every node must soon return all data.

mod faults;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_lite::future::or;
use tidemark::write::Consistency;
use tidemark_engine::disk::sim::SimDisk;
use tidemark_meta::apply::owners::needs_owners;
use tidemark_meta::{Command, NodeInfo, ShardMove};
use tidemark_net::socket::sim::{Faults, Network};
use tidemark_runtime::Priority;
use tidemark_runtime::sim::{SimMachine, Simulation};

use crate::node::{MemberConfig, Node, Topology, digest};
use crate::oracle::random::env_number;
use crate::oracle::{BatchState, Oracle, Random, StoredPoints, Workload};
use crate::peers::format_rows;
use faults::Fault;

pub const NODES: usize = 3;
const CLIENTS: u64 = 3;
/// Maximum number of writes and deletes per client in one workload run.
const OPERATIONS_MAX: u64 = 12;
/// Maximum number of rounds per seed. Each round injects one fault and then waits for recovery.
const ROUNDS_MAX: u64 = 4;
/// Maximum pause between workload runs while a fault is active.
const PAUSE_MAX_MS: u64 = 20_000;

const STACK_BYTES: usize = 64 << 20;

/// A measurement whose fields are created concurrently during the run.
const NEW_FIELDS_MEASUREMENT: &str = "new";

/// Writes to the same point through different nodes are ordered correctly if they are at least this far
/// apart.
const WRITE_SPACING: Duration = Duration::from_millis(10);
/// A client abandons a request after this long.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(15);
/// A write acknowledged this long ago must appear in every result that has no warning.
const VISIBLE_AFTER: Duration = Duration::from_secs(5);
/// Time allowed for all shards to become fully replicated. It is long because shard copies to new owners
/// start only after writes stop, and run one at a time.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(600);
/// Every node must return all data within this time after a fault ends.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);

const WORKLOAD: Workload = Workload {
    series: 6,
    lines: 12,
    line_interval_ns: 3_600_000_000_000,
    start_ns: 1_704_067_200_000_000_000,
};

/// Maximum age of a hint. It is shorter than many simulated outages, so that hints expire.
const HINT_MAX_AGE: Duration = Duration::from_secs(2);

const CONSISTENCY_LEVELS: [Consistency; 4] =
    [Consistency::Any, Consistency::One, Consistency::Quorum, Consistency::All];

const NODE_KILLED: &str = "the node was killed";

/// Event counts of one run.
#[derive(Debug, Default)]
struct RunStats {
    acknowledged: u64,
    failed: u64,
    queries: u64,
    queries_with_warnings: u64,
    new_field_writes: u64,
    type_conflicts: u64,
    /// Requests that failed because their coordinator was killed.
    interrupted: u64,
    nodes_replaced: u64,
    shards_moved: u64,
    /// The number of cores that had gaps (writes whose hints were dropped) after a fault, summed over all
    /// faults.
    gaps: u64,
    kills: u64,
    faults: Vec<Fault>,
    recovery_ms_max: u64,
}

/// The state of a node that persists across restarts.
struct NodeSlot {
    address: SocketAddr,
    disk: SimDisk,
    clock_ahead_ns: i64,
    /// The running node and a sender that is dropped when the node is killed.
    running: Option<(RunningNode, flume::Sender<()>)>,
}

#[derive(Clone)]
pub struct RunningNode {
    pub node: Rc<Node>,
    machine: SimMachine,
    /// Closed when the node is killed.
    alive: flume::Receiver<()>,
}

/// The simulated cluster: its nodes, its network, and the record of what clients have written.
pub struct World {
    pub simulation: Simulation,
    network: Network,
    slots: RefCell<Vec<NodeSlot>>,
    oracle: RefCell<Oracle>,
    /// The operations on each batch, in order, keyed by writer and batch number.
    history: RefCell<BTreeMap<(u64, u64), Vec<Operation>>>,
    /// The index of a node that is about to be killed, and a sender. The next client that sends this node a
    /// request drops the sender, which triggers the kill.
    kill_trigger: RefCell<Option<(usize, flume::Sender<()>)>>,
    stats: RefCell<RunStats>,
    /// The node targeted by the current fault.
    faulty_node: Cell<usize>,
    /// Whether the first node has been started. It creates the cluster, and all later nodes join.
    is_bootstrapped: Cell<bool>,
    /// Set in some runs, so that hints expire during outages.
    hint_max_age: Option<Duration>,
    is_verbose: bool,
}

/// A write or delete of one batch.
#[derive(Clone, Copy)]
struct Operation {
    /// The state of the batch after the operation.
    state: BatchState,
    /// The simulated time of the acknowledgment. `None` if queries are not required to see the operation.
    acknowledged_ns: Option<u64>,
}

fn host(node_index: usize) -> IpAddr {
    IpAddr::from([10, 0, 0, node_index as u8 + 1])
}

impl World {
    pub fn new(seed: u64) -> Rc<Self> {
        let slot = |node_index| NodeSlot {
            address: SocketAddr::new(host(node_index), 8088),
            disk: SimDisk::new(seed * 10 + node_index as u64),
            clock_ahead_ns: 0,
            running: None,
        };
        let faults = Faults { delay_percent: 5, chunk_bytes_max: 64 << 10, cut_after_bytes: None };
        Rc::new(Self {
            simulation: Simulation::new(seed),
            network: Network::new(seed, faults),
            slots: RefCell::new((0..NODES).map(slot).collect()),
            oracle: RefCell::new(Oracle::new(WORKLOAD)),
            history: RefCell::default(),
            kill_trigger: RefCell::default(),
            stats: RefCell::default(),
            faulty_node: Cell::default(),
            is_bootstrapped: Cell::default(),
            hint_max_age: seed.is_multiple_of(2).then_some(HINT_MAX_AGE),
            is_verbose: is_single_seed(),
        })
    }

    fn trace(&self, message: impl FnOnce() -> String) {
        if self.is_verbose {
            println!("{:>8} ms  {}", self.simulation.now_ns() / 1_000_000, message());
        }
    }

    pub async fn start(&self, node_index: usize, cores: usize) -> Result<(), String> {
        self.trace(|| format!("node {} starts with {cores} cores", node_index + 1));
        let (address, disk) = {
            let slot = &self.slots.borrow()[node_index];
            (slot.address, slot.disk.clone())
        };
        let is_first = !self.is_bootstrapped.replace(true);
        let others = (0..NODES).filter(|other| *other != node_index && !is_first);
        let join: Vec<String> = others.map(|other| SocketAddr::new(host(other), 8088).to_string()).collect();
        let machine = self.simulation.add_machine();
        machine.set_clock_ahead(self.slots.borrow()[node_index].clock_ahead_ns);
        let config = MemberConfig {
            network: self.network.clone(),
            address,
            join: join.join(","),
            hint_max_age: self.hint_max_age,
        };
        let node =
            Node::start_with_topology(&machine.runtime(), &disk, cores, Topology::Cluster(config)).await;
        let node =
            Rc::new(node.map_err(|error| format!("node {} failed to start: {error}", node_index + 1))?);
        let (alive_sender, alive) = flume::bounded(0);
        self.slots.borrow_mut()[node_index].running =
            Some((RunningNode { node, machine, alive }, alive_sender));
        Ok(())
    }

    /// Kills a node. A power loss also discards its unsynced data.
    pub fn kill(&self, node_index: usize, is_power_loss: bool) {
        let Some((running, _alive_sender)) = self.slots.borrow_mut()[node_index].running.take() else {
            return;
        };
        self.trace(|| {
            format!(
                "node {} is killed{}",
                node_index + 1,
                if is_power_loss { " by a power loss" } else { "" }
            )
        });
        self.network.stop_listening(SocketAddr::new(host(node_index), 8088));
        running.machine.kill();
        let slot = &mut self.slots.borrow_mut()[node_index];
        slot.disk = if is_power_loss { slot.disk.crash() } else { slot.disk.kill() };
        self.stats.borrow_mut().kills += 1;
    }

    /// Replaces a node with a new one that has an empty disk.
    async fn replace(&self, node_index: usize, cores: usize) -> Result<(), String> {
        let runtime = self.simulation.runtime();
        // Wait for replication, because data that only this node has would be lost.
        self.wait_for_replication().await?;
        // Right after startup the first node is the only voter, so losing its disk would lose the cluster.
        runtime.sleep(Duration::from_secs(5)).await;
        let old_id = self.running(node_index).ok_or("node is not running")?.node.cores().node();
        self.kill(node_index, true);
        self.slots.borrow_mut()[node_index].disk = SimDisk::new(self.simulation.now_ns());
        self.start(node_index, cores).await?;
        self.stats.borrow_mut().nodes_replaced += 1;
        let peer = self.running((node_index + 1) % NODES).ok_or("node is not running")?;
        let text = format!("DROP SERVER {old_id}");
        for _ in 0..40 {
            let dropped = self.send_request(&peer, async { peer.node.query(0, &text).await }).await;
            self.trace(|| format!("{text}: {:?}", dropped.as_ref().map(|_| ())));
            if dropped.is_ok() {
                return Ok(());
            }
            runtime.sleep(Duration::from_millis(500)).await;
        }
        Err(format!("{text} failed after all retries"))
    }

    /// Waits until every shard is fully replicated and no node is lagging.
    pub async fn wait_for_replication(&self) -> Result<(), String> {
        let is_under_replicated = || {
            let meta = self.running(0).expect("node is not running").node.cores().view().current();
            meta.live_shards().any(|(_, shard)| shard.is_moving()) || needs_owners(&meta, &[])
        };
        for _ in 0..REPLICATION_TIMEOUT.as_secs() {
            let is_behind = |node_index| {
                !self
                    .running(node_index)
                    .expect("node is not running")
                    .node
                    .cores()
                    .cluster_progress()
                    .behind
                    .is_empty()
            };
            if !is_under_replicated() && self.cores_with_gaps().await == 0 && !(0..NODES).any(is_behind) {
                return Ok(());
            }
            self.simulation.runtime().sleep(Duration::from_secs(1)).await;
        }
        Err("some shards are still under-replicated".to_owned())
    }

    /// Proposes moving a random shard to another node.
    async fn move_shard(&self, random: &mut Random) {
        let Some(running) = self.running(0) else { return };
        let cores = running.node.cores();
        let meta = cores.view().current();
        let shards: Vec<_> = meta.live_shards().collect();
        let Some((group, shard)) = shards.get(random.below(shards.len().max(1) as u64) as usize) else {
            return;
        };
        let has_replica = |node: &&NodeInfo| shard.has_replica_on(node.id);
        let (from, to) =
            (meta.nodes.iter().find(has_replica), meta.nodes.iter().find(|node| !has_replica(node)));
        let Some((from, to)) = from.zip(to) else { return };
        let moves = vec![ShardMove { group: group.id, shard: shard.id, from: from.id, to: to.id }];
        let moved = cores.propose(Command::MoveShards { moves: moves.clone() }).await;
        self.trace(|| format!("{moves:?}: {moved:?}"));
        self.stats.borrow_mut().shards_moved += u64::from(moved.is_ok());
    }

    /// Returns the number of cores that have gaps (dropped hints that still need repair) or that fail to
    /// report their status.
    async fn cores_with_gaps(&self) -> u64 {
        let mut count = 0;
        for node_index in 0..NODES {
            let Some(running) = self.running(node_index) else { continue };
            for core in 0..running.node.core_count() {
                let pending = running.node.cores().pending_replication(core).await.ok().flatten();
                count +=
                    u64::from(pending.is_none_or(|pending| pending.gaps.retain_versions_since.is_some()));
            }
        }
        count
    }

    pub fn disk(&self, node_index: usize) -> SimDisk {
        self.slots.borrow()[node_index].disk.clone()
    }

    pub fn running(&self, node_index: usize) -> Option<RunningNode> {
        self.slots.borrow()[node_index].running.as_ref().map(|(running, _)| running.clone())
    }

    /// Runs a client request on a node. Fails if the node is killed or the request times out.
    async fn send_request<T>(
        &self,
        running: &RunningNode,
        request: impl Future<Output = Result<T, String>>,
    ) -> Result<T, String> {
        let killed = async {
            let _ = running.alive.recv_async().await;
            Err(NODE_KILLED.to_owned())
        };
        let request = pin!(request);
        let request = running.machine.freezable(request);
        let response = self.simulation.runtime().timeout(CLIENT_TIMEOUT, or(killed, request)).await;
        response.unwrap_or_else(|| Err("request timed out".to_owned()))
    }

    /// Runs one client's writes and deletes, each through a random running node.
    async fn run_writer(self: Rc<Self>, writer: u64, mut random: Random) {
        let runtime = self.simulation.runtime();
        for _ in 0..random.below(OPERATIONS_MAX) {
            let change = self.oracle.borrow_mut().begin(writer, true, &mut random);
            let key = (writer, change.batch_number);
            let operation = Operation { state: change.state, acknowledged_ns: None };
            self.history.borrow_mut().entry(key).or_default().push(operation);
            let up: Vec<_> =
                (0..NODES).filter_map(|node_index| Some((node_index, self.running(node_index)?))).collect();
            if up.is_empty() {
                runtime.sleep(Duration::from_millis(200)).await;
                continue;
            }
            let (node_index, running) = &up[random.below(up.len() as u64) as usize];
            if self.kill_trigger.borrow().as_ref().is_some_and(|(target, _)| target == node_index) {
                // Dropping the sender wakes the task that kills this node.
                self.kill_trigger.take();
            }
            let core = random.below(running.node.core_count() as u64) as usize;
            // If the faulty node coordinates a write that needs only one acknowledgment, the write and its
            // hints may exist only on that node. Queries on other nodes then need not return it yet.
            let mut must_be_visible = true;
            let result = match change.state {
                BatchState::Version(version) => {
                    // Skip level `any` if hints expire, because a write stored only as a hint would be lost.
                    let levels = &CONSISTENCY_LEVELS[usize::from(self.hint_max_age.is_some())..];
                    let level = levels[random.below(levels.len() as u64) as usize];
                    must_be_visible = level.required_acks(NODES) > 1 || *node_index != self.faulty_node.get();
                    let lines = WORKLOAD.lines(writer, change.batch_number, version);
                    let written = async {
                        running
                            .node
                            .write_with_consistency(level, core, &lines)
                            .await
                            .map_err(|error| error.to_string())
                    };
                    self.send_request(running, written).await
                }
                BatchState::Absent => {
                    let text = WORKLOAD.delete_statement(writer, change.batch_number);
                    self.send_request(running, async { running.node.query(core, &text).await.map(|_| ()) })
                        .await
                }
            };
            self.trace(|| format!("{change:?} through node {}: {result:?}", node_index + 1));
            if random.below(4) == 0 {
                self.write_new_field(running, core, &mut random).await;
            }
            match result {
                Ok(()) => {
                    self.oracle.borrow_mut().acknowledge(change);
                    if let Some(last) =
                        self.history.borrow_mut().get_mut(&key).and_then(|operations| operations.last_mut())
                    {
                        last.acknowledged_ns = must_be_visible.then(|| self.simulation.now_ns());
                    }
                    self.stats.borrow_mut().acknowledged += 1;
                }
                Err(error) => {
                    let mut stats = self.stats.borrow_mut();
                    stats.failed += 1;
                    stats.interrupted += u64::from(error == NODE_KILLED);
                }
            }
            runtime.sleep(WRITE_SPACING + Duration::from_millis(random.below(300))).await;
        }
    }

    /// Writes a new field with a random type. Clients may pick the same name concurrently, and the first
    /// write must determine the type on all nodes.
    async fn write_new_field(&self, running: &RunningNode, core: usize, random: &mut Random) {
        let name = self.simulation.now_ns() / 400_000_000;
        let value = ["1i", "1.5", "true", "\"text\""][random.below(4) as usize];
        let line = format!(
            "{NEW_FIELDS_MEASUREMENT},host=h{} f{name}={value} {}",
            random.below(5),
            WORKLOAD.start_ns
        );
        let written = async {
            running
                .node
                .write_with_consistency(Consistency::Quorum, core, &line)
                .await
                .map_err(|error| error.to_string())
        };
        let written = self.send_request(running, written).await;
        self.trace(|| format!("{line}: {written:?}"));
        let mut stats = self.stats.borrow_mut();
        stats.new_field_writes += u64::from(written.is_ok());
        stats.type_conflicts +=
            u64::from(written.is_err_and(|error| error.contains("already exists as type")));
    }

    /// Returns the states of a batch that a query started at `start_ns` may observe.
    fn allowed_states(&self, writer: u64, batch_number: u64, start_ns: u64) -> Vec<BatchState> {
        let history = self.history.borrow();
        let operations = history.get(&(writer, batch_number)).map_or(&[][..], |operations| operations);
        let is_visible = |operation: &Operation| {
            operation.acknowledged_ns.is_some_and(|ns| ns + VISIBLE_AFTER.as_nanos() as u64 <= start_ns)
        };
        let last = operations.iter().rposition(is_visible);
        let mut allowed: Vec<BatchState> =
            operations[last.unwrap_or(0)..].iter().map(|operation| operation.state).collect();
        if last.is_none() {
            allowed.push(BatchState::Absent);
        }
        allowed
    }

    /// Runs queries and checks their results until all writers have finished.
    async fn run_reader(
        self: Rc<Self>,
        active_writers: Rc<Cell<u64>>,
        mut random: Random,
    ) -> Result<(), String> {
        let runtime = self.simulation.runtime();
        while active_writers.get() > 0 {
            runtime.sleep(Duration::from_millis(random.below(400))).await;
            let up: Vec<_> =
                (0..NODES).filter_map(|node_index| Some((node_index, self.running(node_index)?))).collect();
            let Some((node_index, running)) = up.get(random.below(NODES as u64) as usize) else { continue };
            let start_ns = self.simulation.now_ns();
            let core = random.below(running.node.core_count() as u64) as usize;
            let response = self.send_request(running, running.node.read_all_and_warnings(core)).await;
            let Ok((stored, warnings)) = response else { continue };
            self.stats.borrow_mut().queries += 1;
            if warnings > 0 {
                self.stats.borrow_mut().queries_with_warnings += 1;
                continue;
            }
            let verification = self
                .oracle
                .borrow()
                .verify_with(stored, |writer, number, _| self.allowed_states(writer, number, start_ns));
            verification.map_err(|violation| {
                format!("query on node {} at {} ms: {violation}", node_index + 1, start_ns / 1_000_000)
            })?;
        }
        Ok(())
    }

    async fn run_workload(self: &Rc<Self>, random: &mut Random) -> Result<(), String> {
        let active_writers = Rc::new(Cell::new(CLIENTS));
        for writer in 0..CLIENTS {
            let (world, active_writers, random) =
                (Rc::clone(self), Rc::clone(&active_writers), Random::new(random.next()));
            self.simulation.runtime().spawn(Priority::Ingest, async move {
                world.run_writer(writer, random).await;
                active_writers.set(active_writers.get() - 1);
            });
        }
        Rc::clone(self).run_reader(active_writers, Random::new(random.next())).await
    }

    /// Checks that all nodes return the same data and that it matches the oracle.
    async fn check_all_nodes(&self) -> Result<(), String> {
        let (mut first, mut first_fields): (Option<StoredPoints>, _) = (None, None);
        for node_index in 0..NODES {
            let running = self.running(node_index).ok_or("a node is not running")?;
            let stored = self.send_request(&running, running.node.read_all(0)).await;
            let stored = stored.map_err(|error| format!("node {}: {error}", node_index + 1))?;
            self.oracle
                .borrow()
                .verify(stored.clone())
                .map_err(|violation| format!("node {}: {violation}", node_index + 1))?;
            if let Some(first) = &first
                && *first != stored
            {
                let difference = first
                    .iter()
                    .find(|(key, row)| stored.get(*key) != Some(*row))
                    .or_else(|| stored.iter().find(|(key, _)| !first.contains_key(*key)));
                let difference = difference.map(|(key, _)| (key, first.get(key), stored.get(key)));
                return Err(format!("nodes 1 and {} differ: {difference:?}", node_index + 1));
            }
            first.get_or_insert(stored);
            let mut fields = Vec::new();
            for text in [
                format!("SHOW FIELD KEYS FROM {NEW_FIELDS_MEASUREMENT}"),
                format!("SELECT * FROM {NEW_FIELDS_MEASUREMENT} GROUP BY host"),
            ] {
                let response = self.send_request(&running, running.node.query(0, &text)).await;
                fields.push(format_rows(
                    &response.map_err(|error| format!("node {}: {text}: {error}", node_index + 1))?,
                ));
            }
            if *first_fields.get_or_insert_with(|| fields.clone()) != fields {
                return Err(format!(
                    "new fields differ on node {}: got {fields:?}, expected {first_fields:?}",
                    node_index + 1
                ));
            }
        }
        Ok(())
    }

    async fn wait_for_recovery(&self) -> Result<(), String> {
        let (runtime, start_ns) = (self.simulation.runtime(), self.simulation.now_ns());
        loop {
            let verification = self.check_all_nodes().await;
            let elapsed_ns = self.simulation.now_ns() - start_ns;
            match verification {
                Ok(()) => {
                    let mut stats = self.stats.borrow_mut();
                    stats.recovery_ms_max = stats.recovery_ms_max.max(elapsed_ns / 1_000_000);
                    return Ok(());
                }
                Err(violation) if elapsed_ns > RECOVERY_TIMEOUT.as_nanos() as u64 => return Err(violation),
                Err(violation) => self.trace(|| format!("not recovered yet: {violation}")),
            }
            runtime.sleep(Duration::from_millis(500)).await;
        }
    }
}

async fn run(world: Rc<World>, seed: u64) -> Result<(), String> {
    let mut random = Random::new(seed);
    for node_index in 0..NODES {
        world.start(node_index, 1 + random.below(2) as usize).await?;
    }
    let replicas = [1, 2, 2, 3, 3, 3][random.below(6) as usize];
    let first = world.running(0).ok_or("node is not running")?;
    first.node.query(0, &format!("CREATE DATABASE db WITH REPLICATION {replicas}")).await?;
    world.trace(|| format!("replication factor {replicas}"));
    for _ in 0..1 + random.below(ROUNDS_MAX) {
        if replicas > 1 && random.below(6) == 0 {
            world.replace(random.below(NODES as u64) as usize, 1 + random.below(2) as usize).await?;
        }
        if random.below(3) == 0 {
            world.move_shard(&mut random).await;
        }
        let (fault_sender, fault_result) = flume::bounded(1);
        let (fault_world, fault_random) = (Rc::clone(&world), Random::new(random.next()));
        world.simulation.runtime().spawn(Priority::Ingest, async move {
            let _ = fault_sender.send(fault_world.inject_fault(fault_random).await);
        });
        loop {
            world.run_workload(&mut random).await?;
            let pause = Duration::from_millis(random.below(PAUSE_MAX_MS));
            if let Some(result) = world.simulation.runtime().timeout(pause, fault_result.recv_async()).await {
                break result.map_err(|_| "the fault task panicked")??;
            }
        }
        // Sometimes send requests before the node has finished recovering.
        if random.below(3) == 0 {
            world.run_workload(&mut random).await?;
        }
        let gaps = world.cores_with_gaps().await;
        world.stats.borrow_mut().gaps += gaps;
        world.wait_for_recovery().await?;
    }
    world.wait_for_replication().await?;
    world.wait_for_recovery().await?;
    let metas: Vec<_> = (0..NODES)
        .filter_map(|node_index| Some(world.running(node_index)?.node.cores().view().current()))
        .collect();
    match metas.iter().find(|meta| meta.index == metas[0].index && **meta != metas[0]) {
        Some(other) => Err(format!("cluster metadata differs: {other:?} and {:?}", metas[0])),
        None => Ok(()),
    }
}

#[test]
fn cluster_survives_random_faults() {
    with_large_stack(run_seeds);
}

#[test]
fn cluster_simulation_is_deterministic() {
    with_large_stack(|| {
        for seed in 1..=env_number("TIDEMARK_CLUSTER_SEEDS", 12) {
            let [first, second] = [(); 2].map(|()| {
                let world = World::new(seed);
                let result = world.simulation.clone().block_on(run(Rc::clone(&world), seed));
                let disks: Vec<_> = (0..NODES).map(|node_index| digest(&world.disk(node_index))).collect();
                (result, world.simulation.now_ns(), disks)
            });
            assert_eq!(first, second, "seed {seed}");
        }
    });
}

/// Runs a test on a thread with a large stack, which the deeply nested futures of a cluster need.
pub fn with_large_stack(test: impl FnOnce() + Send + 'static) {
    let thread = std::thread::Builder::new().stack_size(STACK_BYTES).spawn(test);
    if let Err(failure) = thread.expect("failed to spawn the test thread").join() {
        std::panic::resume_unwind(failure);
    }
}

/// Returns whether a single seed is being replayed, which enables tracing.
fn is_single_seed() -> bool {
    let is_set = |name| std::env::var_os(name).is_some();
    is_set("TIDEMARK_CLUSTER_SEED") && !is_set("TIDEMARK_CLUSTER_SEEDS")
}

fn run_seeds() {
    let first_seed = env_number("TIDEMARK_CLUSTER_SEED", 1);
    let count = env_number("TIDEMARK_CLUSTER_SEEDS", if is_single_seed() { 1 } else { 300 });
    if is_single_seed() {
        tracing_subscriber::fmt().without_time().with_test_writer().init();
    }
    let (mut totals, mut failed_seeds) = (BTreeMap::<&str, u64>::new(), Vec::new());
    let mut faults = BTreeMap::from(Fault::ALL.map(|fault| (fault, 0)));
    for seed in first_seed..first_seed + count {
        let world = World::new(seed);
        let world_handle = Rc::clone(&world);
        let result = catch_unwind(AssertUnwindSafe(|| {
            world_handle.simulation.clone().block_on(run(Rc::clone(&world_handle), seed))
        }));
        let failure = match result {
            Ok(Ok(())) => None,
            Ok(Err(violation)) => Some(violation),
            Err(_) => Some("panicked (see the output above)".to_owned()),
        };
        if let Some(failure) = failure {
            println!("seed {seed}, after {:?}: {failure}", world.stats.borrow().faults);
            failed_seeds.push(seed);
        }
        let stats = world.stats.borrow();
        for (name, count) in [
            ("acknowledged", stats.acknowledged),
            ("failed", stats.failed),
            ("fields", stats.new_field_writes),
            ("conflicts", stats.type_conflicts),
            ("queries", stats.queries),
            ("warnings", stats.queries_with_warnings),
            ("interrupted", stats.interrupted),
            ("kills", stats.kills),
            ("replaced", stats.nodes_replaced),
            ("moved", stats.shards_moved),
            ("gaps", stats.gaps),
        ] {
            *totals.entry(name).or_default() += count;
        }
        stats.faults.iter().for_each(|fault| *faults.entry(*fault).or_default() += 1);
        let slowest = totals.entry("slowest recovery, ms").or_default();
        *slowest = (*slowest).max(stats.recovery_ms_max);
    }
    println!("{count} seeds from {first_seed}: {totals:?}, {faults:?}");
    assert!(
        failed_seeds.is_empty(),
        "failed seeds: {failed_seeds:?}\nreplay: TIDEMARK_CLUSTER_SEED={} \
         cargo test --features sim --test sim \
         cluster_survives_random_faults -- --nocapture",
        failed_seeds[0]
    );
    assert!(
        count < 100 || totals.values().chain(faults.values()).all(|count| *count > 0),
        "some faults or events never occurred: {totals:?}, {faults:?}"
    );
}
