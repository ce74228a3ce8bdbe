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

use tidemark_engine::disk::sim::{SimDisk, Stopped};
use tidemark_engine::model::{DatabaseId, TimeRange};
use tidemark_runtime::sim::Simulation;

use super::*;
use crate::{DeleteTarget, NodeInfo};

/// How long the sender of a lost message waits.
const LOST: Duration = Duration::from_millis(800);

/// Time allowed for recovery after all faults have ended.
const RECOVERED_MAX: Duration = Duration::from_secs(10);

const FAULTS: u64 = 14;

/// The simulated network.
struct Net {
    runtime: Runtime,
    /// The incarnation and store of each running node.
    nodes: RefCell<BTreeMap<NodeId, (u64, MetaStore)>>,
    /// Blocked links, as (sender, receiver).
    cuts: RefCell<Vec<(NodeId, NodeId)>>,
    /// Percentage of messages that are lost, and of messages that are duplicated.
    lost: Cell<u64>,
    lives: Cell<u64>,
}

impl Net {
    fn below(&self, end: u64) -> u64 {
        self.runtime.random() % end
    }

    fn loses(&self, from: NodeId, to: NodeId) -> bool {
        self.cuts.borrow().contains(&(from, to)) || self.below(100) < self.lost.get()
    }
}

struct Wire {
    net: Rc<Net>,
    from: NodeId,
    life: u64,
}

impl Link for Wire {
    fn ask(&self, node: NodeId, asked: Asked, body: Vec<u8>) -> LocalFuture<Option<Vec<u8>>> {
        let (net, from, life) = (Rc::clone(&self.net), self.from, self.life);
        Box::pin(async move {
            let is_alive = net.nodes.borrow().get(&from).is_some_and(|(now, _)| *now == life);
            if !is_alive || net.loses(from, node) {
                net.runtime.sleep(LOST).await;
                return None;
            }
            net.runtime.sleep(Duration::from_micros(net.below(20_000))).await;
            let asked_node = net.nodes.borrow().get(&node).map(|(_, store)| store.clone())?;
            let answer = asked_node.answer(from, asked, body.clone());
            if net.below(100) < net.lost.get() {
                net.runtime.sleep(Duration::from_micros(net.below(200_000))).await;
                asked_node.answer(from, asked, body);
            }
            if net.loses(node, from) {
                net.runtime.sleep(LOST).await;
                return None;
            }
            Some(answer)
        })
    }
}

/// Observations from all nodes.
#[derive(Default)]
struct Book {
    /// The state at each index.
    history: BTreeMap<u64, Arc<Data>>,
    acknowledged: Vec<String>,
    wrong: Option<String>,
}

struct World {
    net: Rc<Net>,
    disks: RefCell<BTreeMap<NodeId, SimDisk>>,
    book: Rc<RefCell<Book>>,
}

/// Returns a delete command that is identified by `marker`.
fn marked(marker: &str) -> Command {
    let target = DeleteTarget {
        database: DatabaseId(1),
        retention_policy: None,
        measurements: Some(vec![marker.as_bytes().to_vec()]),
        series: None,
        time: TimeRange::ALL,
        whole_measurements: false,
    };
    Command::StartDelete { version: (1, 1), asked: NodeId(1), target }
}

impl World {
    fn new(simulation: &Simulation) -> Rc<Self> {
        let net = Net {
            runtime: simulation.runtime(),
            nodes: RefCell::default(),
            cuts: RefCell::default(),
            lost: Cell::new(0),
            lives: Cell::new(0),
        };
        Rc::new(Self { net: Rc::new(net), disks: RefCell::default(), book: Rc::default() })
    }

    fn runtime(&self) -> &Runtime {
        &self.net.runtime
    }

    fn node(&self, node: NodeId) -> Option<MetaStore> {
        self.net.nodes.borrow().get(&node).map(|(_, store)| store.clone())
    }

    /// Starts a node on its disk and records every state that it applies.
    async fn start(&self, node: NodeId) {
        let life = self.net.lives.replace(self.net.lives.get() + 1);
        let seed = self.net.runtime.random();
        let disk = self.disks.borrow_mut().entry(node).or_insert_with(|| SimDisk::new(seed)).clone();
        let link = Rc::new(Wire { net: Rc::clone(&self.net), from: node, life });
        let beginning = if node == NodeId(1) { Beginning::Alone } else { Beginning::Joining };
        let opened = MetaStore::open(disk, "meta", beginning, link, self.runtime()).await;
        let (store, _) = opened.expect("the journal opens after a fault");
        let applied = store.applied();
        note(&self.book, node, store.current());
        self.net.nodes.borrow_mut().insert(node, (life, store));
        let book = Rc::clone(&self.book);
        self.runtime().spawn(Priority::Control, async move {
            while let Ok(applied) = applied.recv_async().await {
                note(&book, node, applied.data);
            }
        });
    }

    fn stop(&self, node: NodeId, is_power: bool) {
        self.net.nodes.borrow_mut().remove(&node);
        let mut disks = self.disks.borrow_mut();
        let disk = disks.get_mut(&node).expect("the node has a disk");
        *disk = if is_power { disk.crash() } else { disk.kill() };
    }

    /// Proposes `Join` for `node` through a random node, as a real startup does.
    async fn join(&self, node: NodeId) {
        let Some(member) = self.node(node).map(|store| store.member()) else { return };
        loop {
            let count = self.disks.borrow().len() as u64;
            let (asked, is_same) =
                (NodeId(1 + self.net.below(count)), |store: &MetaStore| store.member() == member);
            if !self.node(node).as_ref().is_some_and(is_same) {
                return;
            }
            let info = NodeInfo {
                id: NodeId(0),
                http_address: String::new(),
                tcp_address: String::new(),
                is_meta: true,
                is_data: true,
                cores: 1,
            };
            let join = Command::Join { node: info, token: node.0, member, version: String::new() };
            match self.node(asked) {
                Some(store) if asked != node || node == NodeId(1) => {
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
    async fn client(self: Rc<Self>, name: u64, is_over: Rc<Cell<bool>>) {
        let nodes = self.disks.borrow().len() as u64;
        for at in 0.. {
            if is_over.get() {
                return;
            }
            let (node, marker) = (NodeId(1 + self.net.below(nodes)), format!("{name}.{at}"));
            match self.node(node) {
                None => self.runtime().sleep(Duration::from_millis(20)).await,
                Some(store) => {
                    let decision = store.propose(marked(&marker)).await;
                    if decision.outcome.is_ok() {
                        self.book.borrow_mut().acknowledged.push(marker);
                    }
                    self.runtime().sleep(Duration::from_millis(self.net.below(300))).await;
                }
            }
        }
    }

    async fn start_again(self: &Rc<Self>, node: NodeId) {
        self.start(node).await;
        let world = Rc::clone(self);
        self.runtime().spawn(Priority::Control, async move { world.join(node).await });
    }

    async fn fault(self: &Rc<Self>, nodes: u64) {
        let node = NodeId(1 + self.net.below(nodes));
        let other = NodeId(1 + self.net.below(nodes));
        match self.net.below(8) {
            0..=2 if self.node(node).is_some() => self.stop(node, self.net.below(2) == 0),
            3 => self.net.cuts.borrow_mut().push((node, other)),
            4 => {
                let all = (1..=nodes).map(NodeId);
                self.net.cuts.borrow_mut().extend(all.flat_map(|peer| [(node, peer), (peer, node)]));
            }
            5 => self.net.cuts.borrow_mut().clear(),
            6 => {
                let disks = self.disks.borrow();
                let disk = &disks[&node];
                disk.set_capacity(Some(disk.used_bytes()));
            }
            _ => {
                for (_, disk) in self.disks.borrow().iter() {
                    disk.set_capacity(None);
                }
            }
        }
        for node in (1..=nodes).map(NodeId) {
            if self.node(node).is_none() && self.net.below(3) == 0 {
                self.start_again(node).await;
            }
        }
        self.runtime().sleep(Duration::from_millis(self.net.below(1_500))).await;
    }

    /// Ends all faults, then waits until every node can commit a command and all have the same state.
    async fn recover(self: &Rc<Self>, nodes: u64) -> Result<(), String> {
        self.net.cuts.borrow_mut().clear();
        self.net.lost.set(0);
        for (_, disk) in self.disks.borrow().iter() {
            disk.set_capacity(None);
        }
        for node in (1..=nodes).map(NodeId) {
            if self.node(node).is_none() {
                self.start_again(node).await;
            }
        }
        let deciding = async {
            for node in (1..=nodes).map(NodeId) {
                let store = self.node(node).expect("node is up");
                while store.propose(marked("last")).await.outcome.is_err() {}
            }
            loop {
                let stores: Vec<_> = (1..=nodes).filter_map(|node| self.node(NodeId(node))).collect();
                if stores.iter().all(|store| store.current() == stores[0].current()) {
                    return;
                }
                self.runtime().sleep(Duration::from_millis(50)).await;
            }
        };
        let told = || {
            let states = self.net.nodes.borrow();
            let states = states.iter().map(|(node, (_, store))| {
                format!(
                    "{}: {:?} at {}, {:?}",
                    node.0,
                    store.leader(),
                    store.current().index,
                    store.refusal()
                )
            });
            states.collect::<Vec<_>>().join("; ")
        };
        self.runtime()
            .timeout(RECOVERED_MAX, deciding)
            .await
            .ok_or_else(|| format!("the cluster did not recover: {}", told()))
    }

    fn check(&self) -> Result<u64, String> {
        let book = self.book.borrow();
        if let Some(wrong) = &book.wrong {
            return Err(wrong.clone());
        }
        let data = self.node(NodeId(1)).expect("node is up").current();
        let mut counts: BTreeMap<String, u64> = BTreeMap::new();
        for delete in &data.pending_deletes {
            let names = delete.target.measurements.as_ref();
            let marker = names.map(|names| String::from_utf8_lossy(&names[0]).into_owned());
            *counts.entry(marker.unwrap_or_default()).or_default() += 1;
        }
        for marker in &book.acknowledged {
            if !counts.contains_key(marker) {
                return Err(format!("{marker} was acknowledged but lost"));
            }
        }
        match counts.iter().find(|(marker, count)| **count > 1 && *marker != "last") {
            Some((marker, count)) => Err(format!("{marker} was applied {count} times")),
            None => Ok(book.acknowledged.len() as u64),
        }
    }
}

fn note(book: &RefCell<Book>, node: NodeId, data: Arc<Data>) {
    let mut book = book.borrow_mut();
    let index = data.index;
    let known = book.history.entry(index).or_insert_with(|| Arc::clone(&data));
    if **known != *data {
        let wrong = format!("node {} diverged at index {index}", node.0);
        book.wrong.get_or_insert(wrong);
    }
}

/// Simulates one seed and returns the number of acknowledged commands.
fn run(seed: u64) -> Result<u64, String> {
    let simulation = Simulation::new(seed);
    let world = World::new(&simulation);
    simulation.block_on(async move {
        let nodes = 3 + 2 * world.net.below(2);
        for node in (1..=nodes).map(NodeId) {
            world.start(node).await;
            world.join(node).await;
        }
        world.net.lost.set(world.net.below(6));
        let is_over = Rc::new(Cell::new(false));
        for name in 0..3 {
            world.runtime().spawn(Priority::Ingest, Rc::clone(&world).client(name, Rc::clone(&is_over)));
        }
        for _ in 0..FAULTS {
            world.fault(nodes).await;
        }
        is_over.set(true);
        world.recover(nodes).await?;
        let acknowledged = world.check();
        world.net.nodes.borrow_mut().clear();
        acknowledged
    })
}

#[test]
fn catalogues_agree_and_lose_nothing_through_any_fault() {
    let number = |name: &str| std::env::var(name).ok().and_then(|text| text.parse().ok());
    let first = number("TIDEMARK_RAFT_SEED").unwrap_or(1);
    let count = number("TIDEMARK_RAFT_SEEDS").unwrap_or(50);
    let mut acknowledged = 0;
    for seed in first..first + count {
        let replay = format!("replay: TIDEMARK_RAFT_SEED={seed} TIDEMARK_RAFT_SEEDS=1");
        match std::panic::catch_unwind(|| run(seed)) {
            Ok(Ok(count)) => acknowledged += count,
            Ok(Err(wrong)) => panic!("seed {seed}: {wrong}\n{replay}"),
            Err(_) => panic!("seed {seed}: panicked, see above\n{replay}"),
        }
    }
    assert!(acknowledged >= 20 * count, "too few commands were acknowledged: {acknowledged}");
}

/// Starts `nodes` nodes and waits for the set of voters to stabilize.
async fn settled(simulation: &Simulation, nodes: u64) -> Rc<World> {
    let world = World::new(simulation);
    for node in (1..=nodes).map(NodeId) {
        world.start(node).await;
        world.join(node).await;
    }
    world.runtime().sleep(Duration::from_secs(5)).await;
    world
}

#[test]
fn a_voter_that_is_gone_for_good_gives_its_vote_to_another_node() {
    let simulation = Simulation::new(7);
    let doors = simulation.clone();
    simulation.block_on(async move {
        let world = settled(&doors, 4).await;
        world.stop(NodeId(2), true);
        world.runtime().sleep(Duration::from_secs(40)).await;
        // This leaves only one of the three original voters.
        world.stop(NodeId(3), true);
        let first = world.node(NodeId(1)).expect("node is up");
        assert!(first.propose(marked("decided")).await.outcome.is_ok());
        world.net.nodes.borrow_mut().clear();
    });
}

#[test]
fn a_leader_that_stops_has_another_lead_at_once() {
    let simulation = Simulation::new(8);
    let doors = simulation.clone();
    simulation.block_on(async move {
        let world = settled(&doors, 3).await;
        let leader = world.node(NodeId(1)).expect("node is up");
        assert_eq!(leader.leader(), Leader::This);
        leader.close().await.expect("closed");
        world.net.nodes.borrow_mut().remove(&NodeId(1));
        let since_ms = world.runtime().monotonic_ms();
        let second = world.node(NodeId(2)).expect("node is up");
        assert!(second.propose(marked("decided")).await.outcome.is_ok());
        let took_ms = world.runtime().monotonic_ms() - since_ms;
        assert!(took_ms < 300, "the leadership transfer took {took_ms} ms");
        world.net.nodes.borrow_mut().clear();
    });
}

#[test]
fn a_leader_with_a_slow_disk_does_not_deny_what_others_were_told() {
    let simulation = Simulation::new(9);
    let doors = simulation.clone();
    simulation.block_on(async move {
        let world = settled(&doors, 3).await;
        let (leader, second) =
            (world.node(NodeId(1)).expect("node is up"), world.node(NodeId(2)).expect("node is up"));
        let disk = world.disks.borrow()[&NodeId(1)].clone();
        let before = disk.changes();
        assert!(second.propose(marked("one")).await.outcome.is_ok());
        world.runtime().sleep(Duration::from_secs(1)).await;
        // The second half of the leader's writes persists the commit index, which followers already know by
        // then.
        let changes = disk.changes() - before;
        disk.stop_at_change(disk.changes() + changes / 2, Stopped::Hangs);
        let decision = second.propose(marked("two")).await;
        assert!(decision.outcome.is_ok() && leader.current().index < decision.index);
        let told = leader.present_index(Duration::from_millis(100)).await;
        assert!(told.is_none_or(|index| index >= decision.index), "{told:?}");
        world.net.nodes.borrow_mut().clear();
    });
}

#[test]
fn the_only_voter_tells_nobody_of_a_term_that_is_not_on_its_disk() {
    let simulation = Simulation::new(10);
    let doors = simulation.clone();
    simulation.block_on(async move {
        let world = settled(&doors, 2).await;
        world.stop(NodeId(1), true);
        world.start(NodeId(1)).await;
        let [own, learners] = [1, 2].map(|node| world.disks.borrow()[&NodeId(node)].clone());
        own.pause();
        let before = learners.changes();
        let voter = world.node(NodeId(1)).expect("node is up");
        let mut decided = std::pin::pin!(voter.propose(marked("decided")));
        assert!(world.runtime().timeout(Duration::from_secs(1), &mut decided).await.is_none());
        assert_eq!(learners.changes(), before);
        own.resume();
        assert!(decided.await.outcome.is_ok());
        world.runtime().sleep(Duration::from_secs(1)).await;
        assert!(learners.changes() > before);
        world.net.nodes.borrow_mut().clear();
    });
}
