//! One seed of the simulation: forms a cluster, runs faults and operations under load, and checks the result.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use futures_lite::FutureExt;
use tidemark_engine::task::join::join_all;
use tidemark_runtime::Priority;
use tracing::Level;

use super::audit::Audit;
use super::checks::{Verdict, g1, g4, g5, g8, health};
use super::damage::Snapshot;
use super::faults::Fault;
use super::history::History;
use super::operations::Operation;
use super::scenario::Scenario;
use super::timeline::Timeline;
use super::world::World;
use crate::oracle::Random;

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
    pub scenario: Scenario,
    /// The nodes that clients and faults use. Spares and former members are not among them.
    pub nodes_in_service: RefCell<BTreeSet<usize>>,
    /// The lowest number of replicas that the scenario or an operation has asked for.
    pub fewest_replicas: Cell<usize>,
    /// Requests to pause rebalancing that got no answer. Each may still take effect, at any time.
    pub unanswered_pauses: Cell<usize>,
    pub history: RefCell<History>,
    pub timeline: RefCell<Timeline>,
    pub audit: RefCell<Audit>,
    /// Earlier states of each node's disk, to roll back to.
    pub snapshots: RefCell<BTreeMap<usize, Vec<Snapshot>>>,
    /// The nodes whose process or disk a fault is using.
    pub busy_nodes: RefCell<BTreeSet<usize>>,
    /// The nodes of which one may lose its metadata in this round without endangering the Raft log.
    pub expendable_nodes: RefCell<BTreeSet<usize>>,
    /// For each node that is about to be killed, a sender that the next writer to use the node drops.
    pub kill_triggers: RefCell<BTreeMap<usize, flume::Sender<()>>>,
    pub has_workload: Cell<bool>,
    /// A write repeats its lines until it has about this many.
    pub rows_per_write: Cell<usize>,
    pub measurement_drops: Cell<u64>,
    /// Set once the database may have been dropped or renamed, so that queries may fail.
    pub may_lack_database: Cell<bool>,
    /// The first violation of each guarantee.
    pub violations: RefCell<BTreeMap<&'static str, String>>,
    pub events: RefCell<BTreeMap<&'static str, u64>>,
    prints_timeline: bool,
}

impl Run {
    pub fn new(seed: u64, mut scenario: Scenario, options: &Options) -> Rc<Self> {
        scenario.faults = options.faults.clone().unwrap_or(scenario.faults);
        let (world, nodes) = (World::with_shape(seed, scenario.shape), scenario.shape.nodes);
        world.has_witness.set(scenario.nodes == 3 && scenario.shape.meta_nodes == 1);
        (0..nodes).for_each(|node| world.set_zone(node, node.checked_rem(scenario.zones)));
        // A group's width then depends on the node that creates it.
        (0..nodes).for_each(|node| world.set_shards_per_node(node, [0, 1, 0, 3][(seed as usize + node) % 4]));
        world.compresses.set(seed % 7 < 2);
        Rc::new(Self {
            seed,
            world,
            nodes_in_service: RefCell::new((0..scenario.nodes).collect()),
            fewest_replicas: Cell::new(scenario.replicas),
            unanswered_pauses: Cell::new(0),
            scenario,
            history: RefCell::default(),
            timeline: RefCell::default(),
            audit: RefCell::new(Audit::new(nodes)),
            snapshots: RefCell::default(),
            busy_nodes: RefCell::default(),
            expendable_nodes: RefCell::default(),
            kill_triggers: RefCell::default(),
            has_workload: Cell::new(true),
            rows_per_write: Cell::default(),
            measurement_drops: Cell::default(),
            may_lack_database: Cell::default(),
            violations: RefCell::default(),
            events: RefCell::default(),
            prints_timeline: options.prints_timeline,
        })
    }

    pub async fn execute(self: Rc<Self>) {
        let mut random = Random::new(self.seed);
        self.trace(|| format!("{:?} with {} replicas", self.world.shape, self.scenario.replicas));
        let result = self.run_phases(&mut random).await;
        self.check("G5", result);
        let widths =
            BTreeSet::from_iter(self.audit.borrow().meta.live_shards().map(|(it, _)| it.shards.len()));
        self.count("mixed widths", u64::from(widths.len() > 1));
        self.count("two nodes", u64::from(self.scenario.nodes == 2));
        self.count("simulated seconds", self.now_ns() / 1_000_000_000);
        self.nodes().for_each(|node| self.world.kill(node, false));
    }

    /// Fails if the cluster does not become operational again.
    async fn run_phases(self: &Rc<Self>, random: &mut Random) -> Verdict {
        let Scenario { intensity, operations, .. } = &self.scenario;
        if operations.first() == Some(&Operation::Form) {
            self.form_cluster(random).await?;
        } else {
            for node in self.nodes() {
                // The load decides a width only if some node has more than two cores.
                let extra = usize::from(self.seed % 5 == node as u64);
                self.world.start(node, 1 + extra + random.below(2) as usize).await?;
            }
        }
        self.restore_database(random).await;
        self.timeline.borrow_mut().formed_ns = self.now_ns();
        let runtime = self.world.simulation.runtime();
        let mut fork = || Random::new(random.next());
        let mut clients = Vec::new();
        (0..intensity.writers).for_each(|_| clients.push(self.spawn(Rc::clone(self).run_writer(fork()))));
        (0..intensity.readers).for_each(|_| clients.push(self.spawn(Rc::clone(self).run_reader(fork()))));
        if fork().below(6) == 0 {
            clients.push(self.spawn(Rc::clone(self).run_database_recreation(fork())));
        } else if operations.is_empty() {
            clients.push(self.spawn(match self.seed % 3 {
                0 => Rc::clone(self).run_policy_renames(fork()).boxed_local(),
                1 => Rc::clone(self).run_database_rename(fork()).boxed_local(),
                _ => Rc::clone(self).run_grants(fork()).boxed_local(),
            }));
        }
        runtime.spawn(Priority::Control, Rc::clone(self).monitor(fork()));
        runtime.spawn(Priority::Control, health::watch(Rc::clone(self), Random::new(self.seed)));
        if let Some(situation) = self.scenario.situation {
            runtime.spawn(Priority::Control, situation.watch(Rc::clone(self)));
        }
        self.sleep_ms(intensity.warm_up_ms).await;
        if operations.is_empty() {
            for _ in 0..1 + random.below(2) {
                self.inject_round(random).await?;
                self.sleep_ms(CALM_MS).await;
            }
        } else if let Err(violation) = Box::pin(self.run_operations(random)).await {
            // The remaining checks need a cluster that is not in the middle of an operation.
            self.report("operation", violation);
            return Ok(());
        }
        self.has_workload.set(false);
        join_all(clients.iter().map(flume::Receiver::recv_async).collect()).await;
        self.restore_database(random).await;
        let converged = g5::wait_for_convergence(self, random).await;
        self.check("G8", g8::wait_for_reports(self).await);
        self.check("G8", g8::check_no_false_reports(self));
        if converged.is_ok() {
            self.check("health", health::wait_for_recovery(self, random).await);
        }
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
                        snapshots.push(self.snapshot(node));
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

    pub fn nodes(&self) -> std::vec::IntoIter<usize> {
        Vec::from_iter(self.nodes_in_service.borrow().iter().copied()).into_iter()
    }

    pub fn data_nodes(&self) -> std::vec::IntoIter<usize> {
        Vec::from_iter(self.nodes().filter(|node| *node >= self.world.shape.meta_nodes)).into_iter()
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

    /// Describes the cluster, the operations and the injected faults in one line.
    pub fn summary(&self) -> String {
        let Scenario { nodes, replicas, operations, .. } = &self.scenario;
        let mut steps = Vec::from_iter(operations.iter().map(|operation| operation.name()));
        steps.extend(self.timeline.borrow().episodes.iter().map(|episode| episode.fault.name()));
        let (meta_nodes, seconds) = (self.world.shape.meta_nodes, self.now_ns() / 1_000_000_000);
        format!(
            "{nodes} nodes, {meta_nodes} meta-only, {replicas} replicas, {seconds} s, {}",
            steps.join(",")
        )
    }
}
