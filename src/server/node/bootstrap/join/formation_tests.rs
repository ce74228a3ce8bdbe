//! Seeded start orders, crashes, pauses and wipes of nodes that share one `join` list.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::collections::BTreeSet;

use tidemark_engine::disk::sim::StopMode;
use tidemark_runtime::Priority;
use tidemark_runtime::sim::{SimMachine, Simulation};

use super::tests::{Dirs, Hosts, TestCluster, create};
use super::*;

const ADDRESSES: [&str; 3] = ["a", "b", "c"];

/// Order and duplicates do not matter.
const LISTS: [&[&str]; 3] = [&["c", "b", "a"], &["b", "a", "c", "b"], &["a", "b", "c"]];

struct Process {
    machine: SimMachine,
    outcome: Rc<RefCell<Option<Result<MetaStore>>>>,
}

struct World {
    simulation: Simulation,
    runtime: Runtime,
    hosts: Hosts,
    dirs: [Dirs; 3],
    processes: [Option<Process>; 3],
}

impl World {
    fn random(&self, bound: u64) -> u64 {
        self.runtime.random() % bound
    }

    async fn sleep_ms(&self, ms: u64) {
        self.runtime.sleep(Duration::from_millis(ms)).await;
    }

    /// Starts a node unless it is running.
    fn start(&mut self, node: usize) {
        if self.processes[node].is_some() {
            return;
        }
        let process = Process { machine: self.simulation.add_machine(), outcome: Rc::default() };
        let cluster = TestCluster { runtime: process.machine.runtime(), hosts: Rc::clone(&self.hosts) };
        let (dirs, outcome) = (self.dirs[node].clone(), Rc::clone(&process.outcome));
        process.machine.runtime().spawn(Priority::Control, async move {
            let started = cluster.start(ADDRESSES[node], LISTS[node], &dirs).await;
            outcome.replace(Some(started.map(|(meta, _)| meta)));
        });
        self.processes[node] = Some(process);
    }

    fn start_all(&mut self) {
        (0..3).for_each(|node| self.start(node));
    }

    fn crash(&mut self, node: usize) {
        self.hosts.borrow_mut().remove(ADDRESSES[node]);
        if let Some(process) = self.processes[node].take() {
            process.machine.kill();
        }
        self.dirs[node] = self.dirs[node].after_power_cut();
    }

    fn wipe(&mut self, node: usize) {
        self.crash(node);
        self.dirs[node] = Dirs::new(self.random(1 << 32));
    }

    /// Returns the meta stores of the nodes that have started. Panics if one has failed to.
    fn serving(&self) -> Vec<MetaStore> {
        let outcomes = self.processes.iter().flatten().filter_map(|process| process.outcome.borrow().clone());
        outcomes.map(Result::unwrap).collect()
    }

    /// Returns the IDs of the clusters that the data directories belong to.
    async fn clusters(&self) -> BTreeSet<u64> {
        let mut clusters = BTreeSet::new();
        for dirs in &self.dirs {
            let identity = Identity::load(&dirs.data.durable_copy()).await.unwrap();
            clusters.extend(identity.map(|identity| identity.cluster).filter(|cluster| *cluster != 0));
        }
        clusters
    }

    /// Starts all nodes, and checks that they become one working cluster of three.
    async fn assert_forms(&mut self) {
        self.start_all();
        let formed = async {
            while self.serving().iter().filter(|meta| meta.voters() == 3).count() < 3 {
                self.sleep_ms(100).await;
            }
        };
        self.runtime.timeout(2 * JOIN_TIMEOUT, formed).await.expect("the cluster did not form");
        let meta = &self.serving()[0];
        meta.propose(create("db")).await.outcome.unwrap();
        assert_eq!((self.clusters().await.len(), meta.current().nodes.len()), (1, 3));
    }
}

fn for_seeds(seeds: u64, test: impl AsyncFn(&mut World, u64) + Copy + 'static) {
    for seed in 0..seeds {
        println!("seed {seed}");
        let simulation = Simulation::new(seed);
        let (runtime, dirs) = (simulation.runtime(), [0, 2, 4].map(|node| Dirs::new(seed * 6 + node)));
        let (hosts, processes) = Default::default();
        let mut world = World { simulation: simulation.clone(), runtime, hosts, dirs, processes };
        simulation.block_on(async move { test(&mut world, seed).await });
    }
}

#[test]
fn nodes_form_one_cluster_in_any_order_and_at_any_pace() {
    for_seeds(12, async |world, seed| {
        let (first, step) = (seed as usize % 3, 1 + seed as usize % 2);
        for node in [first, (first + step) % 3] {
            world.start(node);
            world.sleep_ms(world.random(if seed < 6 { 500 } else { 90_000 })).await;
        }
        assert!(world.clusters().await.is_empty());
        world.assert_forms().await;
    });
}

#[test]
fn cluster_forms_after_a_crash_at_any_write_of_the_first_node() {
    for_seeds(80, async |world, seed| {
        let Dirs { meta, data } = world.dirs[0].clone();
        let disk = if seed % 2 == 0 { meta } else { data };
        disk.stop_at_change(seed / 2, StopMode::Hangs);
        world.start_all();
        world.runtime.timeout(Duration::from_secs(6), disk.stopped()).await;
        world.crash(0);
        world.assert_forms().await;
    });
}

#[test]
fn cluster_forms_after_random_crashes() {
    for_seeds(60, async |world, _| {
        world.start_all();
        world.sleep_ms(2_500).await;
        for _ in 0..6 {
            world.sleep_ms(world.random(1_200)).await;
            world.start_all();
            world.crash(world.random(3) as usize);
        }
        world.assert_forms().await;
    });
}

#[test]
fn wipes_and_pauses_during_formation_never_leave_two_clusters() {
    for_seeds(60, async |world, _| {
        for _ in 0..6 {
            world.start_all();
            world.sleep_ms(2_400 + world.random(1_500)).await;
            let paused = world.processes[world.random(3) as usize].as_ref().unwrap().machine.clone();
            paused.freeze();
            world.wipe(world.random(3) as usize);
            world.start_all();
            world.sleep_ms(world.random(5_000)).await;
            paused.thaw();
            assert!(world.clusters().await.len() <= 1);
        }
    });
}

#[test]
fn wiped_nodes_wait_for_the_nodes_that_are_down() {
    for_seeds(6, async |world, seed| {
        world.assert_forms().await;
        let original = world.clusters().await;
        let wiped: Vec<usize> = (0..3).filter(|node| (seed + 1) >> node & 1 == 1).collect();
        (0..3).for_each(|node| world.crash(node));
        for node in &wiped {
            world.wipe(*node);
            world.start(*node);
        }
        world.sleep_ms(70_000).await;
        assert!(world.serving().is_empty());
        world.start_all();
        world.sleep_ms(20_000).await;
        // One wiped node joins with a new ID. Two were the majority, so they cannot be admitted.
        assert_eq!(world.serving().len(), if wiped.len() == 1 { 3 } else { 1 });
        assert_eq!(world.clusters().await, original);
    });
}
