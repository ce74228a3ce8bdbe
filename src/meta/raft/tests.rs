//! Deterministic simulation of Raft groups of three to five nodes. The network drops, duplicates, delays and
//! partitions messages, and nodes suffer kills, power failures and full disks. `TIDEMARK_RAFT_SEEDS` sets the
//! number of seeds and `TIDEMARK_RAFT_SEED` the first one.
//!
//! The tests check that all nodes have the same state at each index, that no acknowledged command is lost or
//! applied twice, and that all nodes commit and converge within seconds after the faults end.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::data::{DatabaseId, Version};
use tidemark_engine::disk::sim::{SimDisk, StopMode};
use tidemark_model::TimeRange;
use tidemark_runtime::LocalFuture;
use tidemark_runtime::sim::Simulation;

use super::*;
use crate::{DataDirectory, DeleteTarget, FEATURE_LEVEL, NodeInfo, Registration};

#[path = "slow_disk_tests.rs"]
mod slow_disks;
#[path = "snapshot_tests.rs"]
mod snapshots;

/// How long the sender of a lost message waits.
const RPC_TIMEOUT: Duration = Duration::from_millis(800);

/// Time allowed for recovery after all faults have ended.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);

/// The server's delays before it asks a peer again: after a failure, and after the peer has proposed.
const REGISTRATION_RETRY: Duration = Duration::from_millis(500);
const REGISTRATION_REPEAT: Duration = Duration::from_secs(2);

const REQUEST_BYTES_MAX: usize = 1 << 20;
const SNAPSHOT_BYTES_MAX: usize = 3 << 20;

/// Number of faults injected per seed.
const FAULTS: u64 = 14;

/// The simulated network.
struct Net {
    runtime: Runtime,
    /// The store of each running node, with its incarnation: a number that is unique to each start.
    nodes: RefCell<BTreeMap<NodeId, (u64, MetaStore)>>,
    /// Blocked links, as (sender, receiver).
    blocked_links: RefCell<Vec<(NodeId, NodeId)>>,
    /// Percentage of messages that are lost, and of messages that are duplicated.
    loss_percent: Cell<u64>,
    next_incarnation: Cell<u64>,
    /// The number of RPCs to each node.
    calls: RefCell<BTreeMap<NodeId, u64>>,
}

impl Net {
    fn random_below(&self, end: u64) -> u64 {
        self.runtime.random() % end
    }

    fn should_drop(&self, from: NodeId, to: NodeId) -> bool {
        self.blocked_links.borrow().contains(&(from, to)) || self.random_below(100) < self.loss_percent.get()
    }
}

struct SimTransport {
    net: Rc<Net>,
    from: NodeId,
    incarnation: u64,
}

impl RaftTransport for SimTransport {
    fn call(&self, node: NodeId, rpc: RaftRpc, body: Vec<u8>) -> LocalFuture<Option<Vec<u8>>> {
        let (net, from, incarnation) = (Rc::clone(&self.net), self.from, self.incarnation);
        *net.calls.borrow_mut().entry(node).or_default() += 1;
        Box::pin(async move {
            let is_alive = net.nodes.borrow().get(&from).is_some_and(|(current, _)| *current == incarnation);
            if !is_alive || body.len() > REQUEST_BYTES_MAX || net.should_drop(from, node) {
                net.runtime.sleep(RPC_TIMEOUT).await;
                return None;
            }
            net.runtime.sleep(Duration::from_micros(net.random_below(20_000))).await;
            let target = net.nodes.borrow().get(&node).map(|(_, store)| store.clone())?;
            let response = target.handle_rpc(from, rpc, body.clone()).await;
            if net.random_below(100) < net.loss_percent.get() {
                net.runtime.sleep(Duration::from_micros(net.random_below(200_000))).await;
                target.handle_rpc(from, rpc, body).await;
            }
            if net.should_drop(node, from) {
                net.runtime.sleep(RPC_TIMEOUT).await;
                return None;
            }
            Some(response)
        })
    }

    fn snapshot_bytes_max(&self) -> u64 {
        SNAPSHOT_BYTES_MAX as u64
    }
}

/// Observations from all nodes.
#[derive(Default)]
struct History {
    /// The state at each index.
    states: BTreeMap<u64, Arc<ClusterMeta>>,
    acknowledged: Vec<String>,
    violation: Option<String>,
}

struct World {
    net: Rc<Net>,
    disks: RefCell<BTreeMap<NodeId, SimDisk>>,
    history: Rc<RefCell<History>>,
}

/// Returns a delete command that is identified by `marker`.
fn marked_command(marker: &str) -> Command {
    let target = DeleteTarget {
        database: DatabaseId(1),
        retention_policy: None,
        measurements: Some(vec![marker.as_bytes().to_vec()]),
        series: None,
        time: TimeRange::ALL,
        drops_measurements: false,
        pattern: None,
        fields: None,
    };
    Command::StartDelete { version: Version::new(1, 1), coordinator: NodeId(1), target }
}

impl World {
    fn new(simulation: &Simulation) -> Rc<Self> {
        let net = Net {
            runtime: simulation.runtime(),
            nodes: RefCell::default(),
            blocked_links: RefCell::default(),
            loss_percent: Cell::new(0),
            next_incarnation: Cell::new(0),
            calls: RefCell::default(),
        };
        Rc::new(Self { net: Rc::new(net), disks: RefCell::default(), history: Rc::default() })
    }

    fn runtime(&self) -> &Runtime {
        &self.net.runtime
    }

    fn node(&self, node: NodeId) -> Option<MetaStore> {
        self.net.nodes.borrow().get(&node).map(|(_, store)| store.clone())
    }

    /// Starts a node on its disk and records every state that it applies.
    async fn start(&self, node: NodeId) {
        let incarnation = self.net.next_incarnation.replace(self.net.next_incarnation.get() + 1);
        let seed = self.net.runtime.random();
        let disk = self.disks.borrow_mut().entry(node).or_insert_with(|| SimDisk::new(seed)).clone();
        let transport = Rc::new(SimTransport { net: Rc::clone(&self.net), from: node, incarnation });
        let mode = if node == NodeId(1) { StartMode::Bootstrap } else { StartMode::Join };
        let opened = MetaStore::open(disk, "meta", mode, transport, self.runtime()).await;
        let (store, _) = opened.expect("failed to open the journal after a fault");
        let updates = store.updates();
        record_state(&self.history, node, store.current());
        self.net.nodes.borrow_mut().insert(node, (incarnation, store));
        let history = Rc::clone(&self.history);
        self.runtime().spawn(Priority::Control, async move {
            while let Ok(update) = updates.recv_async().await {
                record_state(&history, node, update.meta);
            }
        });
    }

    fn stop(&self, node: NodeId, is_power_failure: bool) {
        self.net.nodes.borrow_mut().remove(&node);
        let mut disks = self.disks.borrow_mut();
        let disk = disks.get_mut(&node).expect("the node has no disk");
        *disk = if is_power_failure { disk.crash() } else { disk.kill() };
    }

    /// Adds `node` to the cluster through a random node, before any faults.
    async fn join(&self, node: NodeId) {
        let Some(member) = self.node(node).map(|store| store.member()) else { return };
        loop {
            let count = self.disks.borrow().len() as u64;
            let contact = NodeId(1 + self.net.random_below(count));
            let info = NodeInfo {
                id: NodeId(0),
                http_address: String::new(),
                tcp_address: String::new(),
                is_meta: true,
                is_data: true,
                cores: 1,
            };
            let join = Command::Join { node: info, token: node.0, member, version: String::new() };
            match self.node(contact) {
                Some(store) if contact != node || node == NodeId(1) => {
                    if let Ok(outcome) = store.propose(join).await.outcome {
                        assert_eq!(outcome.id, node.0);
                        return;
                    }
                }
                _ => self.runtime().sleep(Duration::from_millis(50)).await,
            }
        }
    }

    /// Proposes commands through random nodes until the faults end.
    async fn client(self: Rc<Self>, name: u64, is_done: Rc<Cell<bool>>) {
        let nodes = self.disks.borrow().len() as u64;
        for at in 0.. {
            if is_done.get() {
                return;
            }
            let (node, marker) = (NodeId(1 + self.net.random_below(nodes)), format!("{name}.{at}"));
            match self.node(node) {
                None => self.runtime().sleep(Duration::from_millis(20)).await,
                Some(store) => {
                    let result = store.propose(marked_command(&marker)).await;
                    if result.outcome.is_ok() {
                        self.history.borrow_mut().acknowledged.push(marker);
                    }
                    self.runtime().sleep(Duration::from_millis(self.net.random_below(300))).await;
                }
            }
        }
    }

    async fn restart(self: &Rc<Self>, node: NodeId) {
        self.start(node).await;
        let incarnation = self.node(node).expect("the node is down").incarnation();
        for &peer in self.disks.borrow().keys().filter(|peer| **peer != node) {
            self.runtime().spawn(Priority::Control, Rc::clone(self).register(node, incarnation, peer));
        }
    }

    /// Asks `peer` to register a restarted process until its own metadata lists it, as the server does.
    ///
    /// A node that stopped with an empty journal has a new member id. `Join` cannot register that, because a
    /// delayed `Join` of the previous process would displace it.
    async fn register(self: Rc<Self>, node: NodeId, incarnation: u64, peer: NodeId) {
        let is_unlisted = |store: &MetaStore| {
            store.incarnation() == incarnation
                && store.current().member(node).is_none_or(|info| info.incarnation != incarnation)
        };
        while let Some(member) = self.node(node).filter(is_unlisted).map(|store| store.member()) {
            let mut delay = REGISTRATION_RETRY;
            if let Some((meta, store)) = self.node(peer).map(|store| (store.current(), store))
                && let Some((info, previous)) = meta.node(node).zip(meta.member(node))
            {
                let registration = Registration {
                    node: info.clone(),
                    token: node.0,
                    member,
                    version: String::new(),
                    incarnation,
                    feature_level: FEATURE_LEVEL,
                    data: DataDirectory::Present,
                    predecessors: vec![previous.incarnation],
                };
                let replaces = (previous.incarnation, previous.member);
                self.runtime().spawn(Priority::Control, async move {
                    store.propose(Command::Register { registration, replaces, now: 0 }).await;
                });
                delay = REGISTRATION_REPEAT;
            }
            self.runtime().sleep(delay).await;
        }
    }

    async fn inject_fault(self: &Rc<Self>, nodes: u64) {
        let node = NodeId(1 + self.net.random_below(nodes));
        let other = NodeId(1 + self.net.random_below(nodes));
        match self.net.random_below(8) {
            0..=2 if self.node(node).is_some() => self.stop(node, self.net.random_below(2) == 0),
            3 => self.net.blocked_links.borrow_mut().push((node, other)),
            4 => {
                let peers = (1..=nodes).map(NodeId);
                self.net
                    .blocked_links
                    .borrow_mut()
                    .extend(peers.flat_map(|peer| [(node, peer), (peer, node)]));
            }
            5 => self.net.blocked_links.borrow_mut().clear(),
            6 => {
                let disks = self.disks.borrow();
                let disk = &disks[&node];
                disk.set_capacity(Some(disk.used_bytes()));
            }
            _ => {
                for disk in self.disks.borrow().values() {
                    disk.set_capacity(None);
                }
            }
        }
        for node in (1..=nodes).map(NodeId) {
            if self.node(node).is_none() && self.net.random_below(3) == 0 {
                self.restart(node).await;
            }
        }
        self.runtime().sleep(Duration::from_millis(self.net.random_below(1_500))).await;
    }

    /// Ends all faults, then waits until every node can commit a command and all have the same state.
    async fn recover(self: &Rc<Self>, nodes: u64) -> Result<(), String> {
        self.net.blocked_links.borrow_mut().clear();
        self.net.loss_percent.set(0);
        for disk in self.disks.borrow().values() {
            disk.set_capacity(None);
        }
        for node in (1..=nodes).map(NodeId) {
            if self.node(node).is_none() {
                self.restart(node).await;
            }
        }
        let converge = async {
            for node in (1..=nodes).map(NodeId) {
                let store = self.node(node).expect("the node is down");
                while store.propose(marked_command("last")).await.outcome.is_err() {}
            }
            loop {
                let stores: Vec<_> = (1..=nodes).filter_map(|node| self.node(NodeId(node))).collect();
                if stores.iter().all(|store| store.current() == stores[0].current()) {
                    return;
                }
                self.runtime().sleep(Duration::from_millis(50)).await;
            }
        };
        let describe_nodes = || {
            let states = self.net.nodes.borrow();
            let states = states.iter().map(|(node, (_, store))| {
                format!(
                    "{}: {:?} at {}, {:?}",
                    node.0,
                    store.leader(),
                    store.current().index,
                    store.fatal_error()
                )
            });
            states.collect::<Vec<_>>().join("; ")
        };
        self.runtime()
            .timeout(RECOVERY_TIMEOUT, converge)
            .await
            .ok_or_else(|| format!("the cluster did not recover: {}", describe_nodes()))
    }

    fn check(&self) -> Result<u64, String> {
        let history = self.history.borrow();
        if let Some(violation) = &history.violation {
            return Err(violation.clone());
        }
        let meta = self.node(NodeId(1)).expect("the node is down").current();
        let mut counts: BTreeMap<String, u64> = BTreeMap::new();
        for delete in &meta.pending_deletes {
            let names = delete.target.measurements.as_ref();
            let marker = names.map(|names| String::from_utf8_lossy(&names[0]).into_owned());
            *counts.entry(marker.unwrap_or_default()).or_default() += 1;
        }
        for marker in &history.acknowledged {
            if !counts.contains_key(marker) {
                return Err(format!("{marker} was acknowledged but lost"));
            }
        }
        match counts.iter().find(|(marker, count)| **count > 1 && *marker != "last") {
            Some((marker, count)) => Err(format!("{marker} was applied {count} times")),
            None => Ok(history.acknowledged.len() as u64),
        }
    }
}

fn record_state(history: &RefCell<History>, node: NodeId, meta: Arc<ClusterMeta>) {
    let mut history = history.borrow_mut();
    let index = meta.index;
    let expected = history.states.entry(index).or_insert_with(|| Arc::clone(&meta));
    if **expected != *meta {
        let violation = format!("node {} diverged at index {index}", node.0);
        history.violation.get_or_insert(violation);
    }
}

/// Simulates one seed and returns the number of acknowledged commands.
fn run(seed: u64) -> Result<u64, String> {
    let simulation = Simulation::new(seed);
    let world = World::new(&simulation);
    simulation.block_on(async move {
        let nodes = 3 + 2 * world.net.random_below(2);
        for node in (1..=nodes).map(NodeId) {
            world.start(node).await;
            world.join(node).await;
        }
        world.net.loss_percent.set(world.net.random_below(6));
        let is_done = Rc::new(Cell::new(false));
        for name in 0..3 {
            world.runtime().spawn(Priority::Ingest, Rc::clone(&world).client(name, Rc::clone(&is_done)));
        }
        for _ in 0..FAULTS {
            world.inject_fault(nodes).await;
        }
        is_done.set(true);
        world.recover(nodes).await?;
        let acknowledged = world.check();
        world.net.nodes.borrow_mut().clear();
        acknowledged
    })
}

#[test]
fn acknowledged_commands_survive_random_faults() {
    let number = |name: &str| std::env::var(name).ok().and_then(|text| text.parse().ok());
    let first = number("TIDEMARK_RAFT_SEED").unwrap_or(1);
    let count = number("TIDEMARK_RAFT_SEEDS").unwrap_or(50);
    let mut acknowledged = 0;
    for seed in first..first + count {
        let replay = format!("replay: TIDEMARK_RAFT_SEED={seed} TIDEMARK_RAFT_SEEDS=1");
        match std::panic::catch_unwind(|| run(seed)) {
            Ok(Ok(count)) => acknowledged += count,
            Ok(Err(violation)) => panic!("seed {seed}: {violation}\n{replay}"),
            Err(_) => panic!("seed {seed}: panicked, see above\n{replay}"),
        }
    }
    assert!(acknowledged >= 20 * count, "too few commands were acknowledged: {acknowledged}");
}

/// Starts `nodes` nodes and waits for the set of voters to stabilize.
async fn stable_cluster(simulation: &Simulation, nodes: u64) -> Rc<World> {
    let world = World::new(simulation);
    for node in (1..=nodes).map(NodeId) {
        world.start(node).await;
        world.join(node).await;
    }
    world.runtime().sleep(Duration::from_secs(5)).await;
    world
}

#[test]
fn permanently_failed_voter_is_replaced() {
    let simulation = Simulation::new(7);
    let handle = simulation.clone();
    simulation.block_on(async move {
        let world = stable_cluster(&handle, 4).await;
        world.stop(NodeId(2), true);
        world.runtime().sleep(Duration::from_secs(40)).await;
        // This leaves only one of the three original voters.
        world.stop(NodeId(3), true);
        let first = world.node(NodeId(1)).expect("the node is down");
        assert!(first.propose(marked_command("decided")).await.outcome.is_ok());
        world.net.nodes.borrow_mut().clear();
    });
}

#[test]
fn stopping_leader_transfers_leadership_immediately() {
    let simulation = Simulation::new(8);
    let handle = simulation.clone();
    simulation.block_on(async move {
        let world = stable_cluster(&handle, 3).await;
        let leader = world.node(NodeId(1)).expect("the node is down");
        assert_eq!(leader.leader(), Leader::Local);
        leader.close().await.expect("failed to close the meta store");
        world.net.nodes.borrow_mut().remove(&NodeId(1));
        let since_ms = world.runtime().monotonic_ms();
        let second = world.node(NodeId(2)).expect("the node is down");
        assert!(second.propose(marked_command("decided")).await.outcome.is_ok());
        let elapsed_ms = world.runtime().monotonic_ms() - since_ms;
        assert!(elapsed_ms < 300, "the leadership transfer took {elapsed_ms} ms");
        world.net.nodes.borrow_mut().clear();
    });
}

#[test]
fn leader_resigns_to_a_running_voter_before_it_stops_accepting_messages() {
    // 0 stops no node. The log is idle, so a stopped voter is as up to date as any.
    for (nodes, stopped) in [(3, 0), (5, 2), (5, 3), (5, 4), (5, 5)] {
        let simulation = Simulation::new(8);
        let handle = simulation.clone();
        simulation.block_on(async move {
            let world = stable_cluster(&handle, nodes).await;
            if stopped != 0 {
                world.stop(NodeId(stopped), false);
            }
            world.runtime().sleep(Duration::from_secs(2)).await;
            let leader = world.node(NodeId(1)).expect("the node is down");
            assert_eq!(leader.leader(), Leader::Local);
            let since_ms = world.runtime().monotonic_ms();
            leader.resign().await;
            world.net.blocked_links.borrow_mut().extend((2..=nodes).map(|peer| (NodeId(peer), NodeId(1))));
            let peer = world.node(NodeId(if stopped == 2 { 3 } else { 2 })).expect("the node is down");
            assert!(peer.propose(marked_command("decided")).await.outcome.is_ok());
            let elapsed_ms = world.runtime().monotonic_ms() - since_ms;
            assert!(elapsed_ms < 450, "without node {stopped} of {nodes}, it took {elapsed_ms} ms");
            world.net.nodes.borrow_mut().clear();
        });
    }
}

#[test]
fn leader_with_a_slow_disk_returns_no_stale_read_index() {
    let simulation = Simulation::new(9);
    let handle = simulation.clone();
    simulation.block_on(async move {
        let world = stable_cluster(&handle, 3).await;
        let (leader, second) = (
            world.node(NodeId(1)).expect("the node is down"),
            world.node(NodeId(2)).expect("the node is down"),
        );
        let disk = world.disks.borrow()[&NodeId(1)].clone();
        let before = disk.changes();
        assert!(second.propose(marked_command("one")).await.outcome.is_ok());
        world.runtime().sleep(Duration::from_secs(1)).await;
        // The second half of the leader's disk writes persists the commit index. The followers have already
        // received that index by then.
        let changes = disk.changes() - before;
        disk.stop_at_change(disk.changes() + changes / 2, StopMode::Hangs);
        let result = second.propose(marked_command("two")).await;
        assert!(result.outcome.is_ok() && leader.current().index < result.index);
        let read_index = leader.read_index(Duration::from_millis(100)).await;
        assert!(read_index.is_none_or(|index| index >= result.index), "stale read index: {read_index:?}");
        world.net.nodes.borrow_mut().clear();
    });
}

#[test]
fn only_voter_persists_its_term_before_sending_messages() {
    let simulation = Simulation::new(10);
    let handle = simulation.clone();
    simulation.block_on(async move {
        let world = stable_cluster(&handle, 2).await;
        world.stop(NodeId(1), true);
        world.start(NodeId(1)).await;
        let [voter_disk, learner_disk] = [1, 2].map(|node| world.disks.borrow()[&NodeId(node)].clone());
        voter_disk.pause();
        let before = learner_disk.changes();
        let voter = world.node(NodeId(1)).expect("the node is down");
        let mut proposal = std::pin::pin!(voter.propose(marked_command("decided")));
        assert!(world.runtime().timeout(Duration::from_secs(1), &mut proposal).await.is_none());
        assert_eq!(learner_disk.changes(), before);
        voter_disk.resume();
        assert!(proposal.await.outcome.is_ok());
        world.runtime().sleep(Duration::from_secs(1)).await;
        assert!(learner_disk.changes() > before);
        world.net.nodes.borrow_mut().clear();
    });
}

#[test]
fn read_index_asks_no_learner() {
    let simulation = Simulation::new(12);
    let handle = simulation.clone();
    simulation.block_on(async move {
        let world = stable_cluster(&handle, 4).await;
        let leader = world.node(NodeId(1)).expect("the node is down");
        world.net.calls.take();
        for _ in 0..100 {
            assert!(leader.read_index(Duration::from_secs(1)).await.is_some());
        }
        let mut calls = [2, 3, 4].map(|node| world.net.calls.borrow()[&NodeId(node)]);
        calls.sort_unstable();
        // The learner gets only the periodic heartbeats.
        assert!(calls[0] < 25 && calls[1] >= 100, "{calls:?}");
        world.net.nodes.borrow_mut().clear();
    });
}

#[test]
fn partitioned_leader_returns_no_read_index() {
    let simulation = Simulation::new(11);
    let handle = simulation.clone();
    simulation.block_on(async move {
        let world = stable_cluster(&handle, 3).await;
        let leader = world.node(NodeId(1)).expect("the node is down");
        let timeout = Duration::from_secs(3);
        assert_eq!(leader.read_index(timeout).await, Some(leader.current().index));
        let links = [2, 3].into_iter().flat_map(|peer| [(1, peer), (peer, 1)]);
        world.net.blocked_links.borrow_mut().extend(links.map(|(from, to)| (NodeId(from), NodeId(to))));
        assert_eq!(leader.leader(), Leader::Local);
        assert_eq!(leader.read_index(timeout).await, None);
        world.net.nodes.borrow_mut().clear();
    });
}

#[test]
fn leader_that_commits_its_own_demotion_steps_down() {
    for seed in 0..8 {
        let simulation = Simulation::new(seed);
        let handle = simulation.clone();
        simulation.block_on(async move {
            let world = stable_cluster(&handle, 4).await;
            let [first, second] = [1, 2].map(|node| world.node(NodeId(node)).expect("the node is down"));
            let node = NodeInfo { is_meta: false, ..first.current().nodes[1].clone() };
            let join = Command::Join { node, token: 2, member: second.member(), version: String::new() };
            assert!(first.propose(join).await.outcome.is_ok());
            // Only node 2 receives the entry that demotes it, so it wins the next election.
            let links = [(2, 1), (1, 3), (1, 4)].map(|(from, to)| (NodeId(from), NodeId(to)));
            world.net.blocked_links.borrow_mut().extend(links);
            world.runtime().sleep(Duration::from_secs(1)).await;
            world.stop(NodeId(1), true);
            world.runtime().sleep(RECOVERY_TIMEOUT).await;
            assert!(matches!(second.leader(), Leader::Remote(_)), "seed {seed}: {:?}", second.leader());
            world.net.nodes.borrow_mut().clear();
        });
    }
}

#[test]
fn handover_of_the_only_vote_survives_a_crash() {
    for seed in 0..40 {
        let simulation = Simulation::new(seed);
        let handle = simulation.clone();
        simulation.block_on(async move {
            let world = stable_cluster(&handle, 2).await;
            let store = |node| world.node(NodeId(node)).expect("the node is down");
            let node = NodeInfo { is_meta: false, ..store(1).current().nodes[0].clone() };
            let join = Command::Join { node, token: 1, member: store(1).member(), version: String::new() };
            assert!(store(1).propose(join).await.outcome.is_ok());
            world.net.loss_percent.set(10);
            world.runtime().sleep(Duration::from_millis(seed * 50)).await;
            world.stop(NodeId(1 + seed % 2), true);
            world.start(NodeId(1 + seed % 2)).await;
            world.net.loss_percent.set(0);
            world.runtime().sleep(RECOVERY_TIMEOUT).await;
            world.stop(NodeId(1), true);
            assert!(store(2).propose(marked_command("alone")).await.outcome.is_ok(), "seed {seed}");
            assert_eq!(world.history.borrow().violation, None);
            world.net.nodes.borrow_mut().clear();
        });
    }
}

#[test]
fn cluster_shrunk_to_one_node_keeps_its_last_command() {
    let simulation = Simulation::new(11);
    let handle = simulation.clone();
    simulation.block_on(async move {
        let world = stable_cluster(&handle, 3).await;
        let first = world.node(NodeId(1)).expect("the node is down");
        for id in [NodeId(3), NodeId(2)] {
            world.stop(id, true);
            assert!(first.propose(Command::RemoveNode { id }).await.outcome.is_ok());
            world.runtime().sleep(Duration::from_secs(5)).await;
        }
        assert!(first.is_single_node());
        assert!(first.propose(marked_command("last")).await.outcome.is_ok());
        world.stop(NodeId(1), true);
        let disk = world.disks.borrow()[&NodeId(1)].clone();
        assert_eq!(crate::store::offline::read(disk, "meta").await.meta.index, first.current().index);
        world.start(NodeId(1)).await;
        assert_eq!(world.node(NodeId(1)).expect("the node is down").current().index, first.current().index);
        world.net.nodes.borrow_mut().clear();
    });
}

#[test]
fn offline_read_skips_uncommitted_entries_of_the_first_node() {
    let simulation = Simulation::new(12);
    let handle = simulation.clone();
    simulation.block_on(async move {
        let world = stable_cluster(&handle, 3).await;
        let first = world.node(NodeId(1)).expect("the node is down");
        world.stop(NodeId(2), true);
        world.stop(NodeId(3), true);
        assert!(first.propose(marked_command("no quorum")).await.outcome.is_err());
        world.stop(NodeId(1), true);
        let disk = world.disks.borrow()[&NodeId(1)].clone();
        assert_eq!(crate::store::offline::read(disk, "meta").await.meta.index, first.current().index);
    });
}
