//! One seed of the simulation: forms a cluster, injects rounds of faults under load, and checks the result.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::disk::sim::SimDisk;
use tidemark_engine::task::join::join_all;
use tidemark_runtime::Priority;
use tracing::Level;

use super::audit::Audit;
use super::checks::{Verdict, g1, g4, g5, g8};
use super::faults::Fault;
use super::history::History;
use super::timeline::Timeline;
use super::world::{Shape, World};
use crate::oracle::Random;

/// Cluster sizes, repeated by weight. Large clusters are rare because they are slow to simulate.
const CLUSTER_SIZES: [usize; 24] = [1, 2, 2, 3, 3, 3, 3, 3, 3, 3, 3, 3, 3, 3, 3, 4, 4, 4, 4, 5, 5, 5, 6, 7];
const REPLICATION_FACTORS: [usize; 7] = [1, 2, 2, 2, 3, 3, 3];
const WRITERS: usize = 3;
const READERS: usize = 2;

/// Maximum age of a hint in some seeds. It is shorter than many outages, so that hints expire.
const HINT_MAX_AGE: Duration = Duration::from_secs(2);
/// Time for a new cluster to choose its voters.
const WARM_UP_MS: u64 = 4_000;
/// Time without faults after each round. It includes some seconds in which queries must not warn.
const CALM_MS: u64 = 7_000;
/// The metadata is observed at every tick, and the disks at every tenth.
const TICK_MS: u64 = 200;

/// Debugging settings.
#[derive(Default)]
pub struct Options {
    /// The faults to choose from, or `None` for all.
    pub faults: Option<Vec<Fault>>,
    pub prints_timeline: bool,
    pub log_level: Option<Level>,
}

/// The state that the tasks of one seed share.
pub struct Run {
    pub seed: u64,
    pub world: World,
    pub replicas: usize,
    /// The faults that this seed may inject.
    pub faults: Vec<Fault>,
    pub history: RefCell<History>,
    pub timeline: RefCell<Timeline>,
    pub audit: RefCell<Audit>,
    /// Earlier states of each node's disk, to roll back to.
    pub snapshots: RefCell<BTreeMap<usize, Vec<SimDisk>>>,
    /// The nodes whose process or disk a fault is using.
    pub busy_nodes: RefCell<BTreeSet<usize>>,
    /// The nodes of which one may lose its metadata in this round without endangering the Raft log.
    pub expendable_nodes: RefCell<BTreeSet<usize>>,
    /// For each node that is about to be killed, a sender that the next writer to use the node drops.
    pub kill_triggers: RefCell<BTreeMap<usize, flume::Sender<()>>>,
    pub has_workload: Cell<bool>,
    pub measurement_drops: Cell<u64>,
    /// The first violation of each guarantee.
    pub violations: RefCell<BTreeMap<&'static str, String>>,
    pub events: RefCell<BTreeMap<&'static str, u64>>,
    prints_timeline: bool,
}

impl Run {
    pub fn new(seed: u64, options: &Options) -> Rc<Self> {
        let mut random = Random::new(!seed);
        let nodes = CLUSTER_SIZES[random.below(CLUSTER_SIZES.len() as u64) as usize];
        let meta_nodes = match (nodes, random.below(3)) {
            (4, 0) => 1,
            (5.., 0) => 3,
            _ => 0,
        };
        let replicas = REPLICATION_FACTORS[random.below(REPLICATION_FACTORS.len() as u64) as usize];
        let shape = Shape { nodes, meta_nodes, hint_max_age: (seed % 4 == 2).then_some(HINT_MAX_AGE) };
        let all_faults = || {
            let faults = Fault::ALL.into_iter().map(|(fault, _, _)| fault);
            faults.filter(|fault| *fault != Fault::DeleteHints || seed.is_multiple_of(4)).collect()
        };
        Rc::new(Self {
            seed,
            world: World::with_shape(seed, shape),
            replicas: replicas.min(nodes - meta_nodes),
            faults: options.faults.clone().unwrap_or_else(all_faults),
            history: RefCell::default(),
            timeline: RefCell::default(),
            audit: RefCell::new(Audit::new(nodes)),
            snapshots: RefCell::default(),
            busy_nodes: RefCell::default(),
            expendable_nodes: RefCell::default(),
            kill_triggers: RefCell::default(),
            has_workload: Cell::new(true),
            measurement_drops: Cell::default(),
            violations: RefCell::default(),
            events: RefCell::default(),
            prints_timeline: options.prints_timeline,
        })
    }

    pub async fn execute(self: Rc<Self>) {
        let mut random = Random::new(self.seed);
        self.trace(|| format!("{:?} with {} replicas", self.world.shape, self.replicas));
        let result = self.run_phases(&mut random).await;
        self.check("G5", result);
        self.count("simulated seconds", self.now_ns() / 1_000_000_000);
        self.nodes().for_each(|node| self.world.kill(node, false));
    }

    /// Fails if the cluster does not become operational again.
    async fn run_phases(self: &Rc<Self>, random: &mut Random) -> Verdict {
        for node in self.nodes() {
            self.world.start(node, 1 + random.below(2) as usize).await?;
        }
        self.create_database(random).await;
        self.timeline.borrow_mut().formed_ns = self.now_ns();
        let runtime = self.world.simulation.runtime();
        let mut fork = || Random::new(random.next());
        let mut clients = Vec::new();
        (0..WRITERS).for_each(|_| clients.push(self.spawn(Rc::clone(self).run_writer(fork()))));
        (0..READERS).for_each(|_| clients.push(self.spawn(Rc::clone(self).run_reader(fork()))));
        if fork().below(6) == 0 {
            clients.push(self.spawn(Rc::clone(self).run_database_recreation(fork())));
        }
        runtime.spawn(Priority::Control, Rc::clone(self).monitor(fork()));
        self.sleep_ms(WARM_UP_MS).await;
        for _ in 0..1 + random.below(2) {
            self.inject_round(random).await?;
            self.sleep_ms(CALM_MS).await;
        }
        self.has_workload.set(false);
        join_all(clients.iter().map(flume::Receiver::recv_async).collect()).await;
        self.create_database(random).await;
        let converged = g5::wait_for_convergence(self, random).await;
        self.check("G8", g8::wait_for_reports(self).await);
        let (audit, history) = (self.audit.borrow(), self.history.borrow());
        self.check("G1", g1::check_owners(&audit, &history));
        self.check("G4", g4::check_owners(&audit, &history, self.now_ns()));
        converged.and_then(|()| g5::check_anti_entropy(self))
    }

    /// Observes the metadata and the disks, and takes snapshots of the disks, until the workload ends.
    async fn monitor(self: Rc<Self>, mut random: Random) {
        for tick in (0..).take_while(|_| self.has_workload.get()) {
            self.observe_metadata();
            if tick % 10 == 0 {
                self.audit_disks();
                for node in self.nodes().filter(|node| self.world.running(*node).is_some()) {
                    let mut snapshots = self.snapshots.borrow_mut();
                    let snapshots = snapshots.entry(node).or_default();
                    if snapshots.is_empty() || random.below(2) == 0 {
                        snapshots.push(self.world.disk(node).durable_copy());
                    }
                }
            }
            self.sleep_ms(TICK_MS).await;
        }
    }

    /// Starts a task, and returns a channel that receives its result.
    pub fn spawn<T: 'static>(&self, task: impl Future<Output = T> + 'static) -> flume::Receiver<T> {
        let (sender, result) = flume::bounded(1);
        self.world.simulation.runtime().spawn(Priority::Ingest, async move { _ = sender.send(task.await) });
        result
    }

    pub fn nodes(&self) -> Range<usize> {
        0..self.world.shape.nodes
    }

    pub fn data_nodes(&self) -> Range<usize> {
        self.world.shape.meta_nodes..self.world.shape.nodes
    }

    pub fn now_ns(&self) -> u64 {
        self.world.simulation.now_ns()
    }

    pub async fn sleep_ms(&self, ms: u64) {
        self.world.simulation.runtime().sleep(Duration::from_millis(ms)).await;
    }

    pub fn trace(&self, message: impl FnOnce() -> String) {
        if self.prints_timeline {
            println!("{:>8} ms  {}", self.now_ns() / 1_000_000, message());
        }
    }

    pub fn count(&self, event: &'static str, count: u64) {
        *self.events.borrow_mut().entry(event).or_default() += count;
    }

    /// Records a checker's verdict. The run continues, so that one violation does not hide the others.
    pub fn check(&self, guarantee: &'static str, verdict: Verdict) {
        verdict.unwrap_or_else(|violation| self.report(guarantee, violation));
    }

    pub fn report(&self, guarantee: &'static str, violation: String) {
        self.violations.borrow_mut().entry(guarantee).or_insert_with(|| {
            self.trace(|| format!("VIOLATION of {guarantee}: {violation}"));
            format!("{guarantee}: at {} ms, {violation}", self.now_ns() / 1_000_000)
        });
    }

    /// Describes the cluster and the injected faults in one line.
    pub fn summary(&self) -> String {
        let Shape { nodes, meta_nodes, .. } = self.world.shape;
        let faults: Vec<_> =
            self.timeline.borrow().episodes.iter().map(|episode| episode.fault.name()).collect();
        let (replicas, seconds) = (self.replicas, self.now_ns() / 1_000_000_000);
        format!(
            "{nodes} nodes, {meta_nodes} meta-only, {replicas} replicas, {seconds} s, {}",
            faults.join(",")
        )
    }
}
