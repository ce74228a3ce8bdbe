//! The machines, disks and network of a simulated cluster. Fixed scenarios and random runs share it.
//!
//! Nodes are addressed by index. Messages call the node at index 0 "node 1", whatever its ID is.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_lite::future::or;
use tidemark_engine::disk::sim::SimDisk;
use tidemark_meta::apply::owners::needs_owners;
use tidemark_net::socket::sim::{Faults, Network, Timer, Wire};
use tidemark_runtime::Runtime;
use tidemark_runtime::sim::{SimMachine, Simulation};

use super::{NODES, log};
use crate::node::{MemberConfig, Node, Topology};

/// A client abandons a request after this long.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(15);
/// Longer than a node tries to join a cluster.
const START_TIMEOUT: Duration = Duration::from_secs(90);
/// Time allowed for all shards to become fully replicated.
pub(super) const REPLICATION_TIMEOUT: Duration = Duration::from_secs(600);

pub(super) const TIMED_OUT: &str = "request timed out";

/// The layout and settings of a cluster.
#[derive(Debug, Clone, Copy)]
pub(super) struct Shape {
    pub nodes: usize,
    /// The first this many nodes store only metadata, and the others only data. If 0, all store both.
    pub meta_nodes: usize,
    pub hint_max_age: Option<Duration>,
}

/// The state of a node that persists across restarts.
struct NodeSlot {
    disk: SimDisk,
    /// The index of the node whose roles this one has. It differs from its own only for a clone.
    roles_of: usize,
    zone: Option<usize>,
    shards_per_node: u32,
    has_started: bool,
    power_losses: u64,
    clock_ahead_ns: i64,
    /// The subnet from which the node opens connections: 1 or 2. It listens in subnet 0.
    source_subnet: u8,
    process: Option<Process>,
}

struct Process {
    machine: SimMachine,
    /// Dropped when the process is killed.
    _alive: flume::Sender<()>,
    /// The reason, if the server has exited by itself.
    exit: flume::Receiver<String>,
    /// Set once the startup has completed.
    running: Option<RunningNode>,
}

#[derive(Clone)]
pub struct RunningNode {
    pub node: Rc<Node>,
    pub machine: SimMachine,
    /// Distinguishes this process from all others of the simulation.
    pub(super) process: u64,
    /// Closed when the node is killed.
    alive: flume::Receiver<()>,
}

/// A simulated cluster.
pub struct World {
    pub simulation: Simulation,
    pub(super) shape: Shape,
    network: Network,
    /// One slot per node, and a last one for a clone.
    slots: RefCell<Vec<NodeSlot>>,
    /// The number of faults that block each link.
    blocked_links: RefCell<BTreeMap<(IpAddr, IpAddr), u32>>,
    /// The number of processes started so far.
    starts: Cell<u64>,
    /// If set, the data nodes may vote too, so that a node without data is a witness.
    pub has_witness: Cell<bool>,
    /// If set, every node has the first this many nodes in its join list.
    pub(super) common_join_list: Cell<Option<usize>>,
    /// Whether nodes start with `[nodes] compression`.
    pub(super) compresses: Cell<bool>,
    /// Set once a new node has started while no member was running, so that it had to estimate its clock.
    pub(super) has_joined_without_clock: Cell<bool>,
}

fn host(subnet: u8, node_index: usize) -> IpAddr {
    IpAddr::from([10, 0, subnet, node_index as u8 + 1])
}

/// Returns the pairs of addresses that carry what one node sends to another.
fn hosts_of_link((from, to): (usize, usize)) -> [(IpAddr, IpAddr); 4] {
    [(1, 0), (2, 0), (0, 1), (0, 2)].map(|(a, b)| (host(a, from), host(b, to)))
}

pub(super) fn address(node_index: usize) -> SocketAddr {
    SocketAddr::new(host(0, node_index), 8088)
}

impl World {
    /// Returns a cluster of [`NODES`] nodes, none of which is running yet.
    pub fn new(seed: u64) -> Rc<Self> {
        Rc::new(Self::with_shape(seed, Shape { nodes: NODES, meta_nodes: 0, hint_max_age: None }))
    }

    /// Like [`new`](Self::new), but the first nodes store only metadata, and the others only data.
    pub fn with_meta_nodes(seed: u64, meta_nodes: usize) -> Self {
        Self::with_shape(seed, Shape { meta_nodes, ..Self::new(seed).shape })
    }

    /// Like [`new`](Self::new), but with any number of nodes.
    pub fn with_node_count(seed: u64, nodes: usize) -> Self {
        Self::with_shape(seed, Shape { nodes, ..Self::new(seed).shape })
    }

    pub(super) fn with_shape(seed: u64, shape: Shape) -> Self {
        let slot = |node_index| NodeSlot {
            disk: SimDisk::new(seed * 10 + node_index as u64),
            roles_of: node_index,
            zone: None,
            shards_per_node: 0,
            has_started: false,
            power_losses: 0,
            clock_ahead_ns: 0,
            source_subnet: 1,
            process: None,
        };
        let faults = Faults { delay_percent: 5, chunk_bytes_max: 64 << 10, cut_after_bytes: None };
        Self {
            simulation: Simulation::new(seed),
            shape,
            network: Network::new(seed, faults),
            slots: RefCell::new((0..=shape.nodes).map(slot).collect()),
            blocked_links: RefCell::default(),
            starts: Cell::default(),
            has_witness: Cell::default(),
            common_join_list: Cell::default(),
            compresses: Cell::default(),
            has_joined_without_clock: Cell::default(),
        }
    }

    pub async fn start(&self, node_index: usize, cores: usize) -> Result<(), String> {
        let process = self.starts.replace(self.starts.get() + 1);
        let join = Vec::from_iter(self.join_list(node_index).iter().map(|node| address(*node).to_string()));
        let machine = self.simulation.add_machine();
        let ((alive_sender, alive), (exit_sender, exit)) = (flume::bounded(0), flume::unbounded());
        let exiting = machine.clone();
        let config = {
            let slot = &mut self.slots.borrow_mut()[node_index];
            machine.set_clock_ahead(slot.clock_ahead_ns);
            let (machine, exit) = (machine.clone(), exit.clone());
            slot.process = Some(Process { machine, _alive: alive_sender, exit, running: None });
            MemberConfig {
                hint_max_age: self.shape.hint_max_age,
                zone: slot.zone.map(|zone| zone.to_string()).unwrap_or_default(),
                shards_per_node: slot.shards_per_node,
                compresses: self.compresses.get(),
                source: host(slot.source_subnet, node_index),
                is_meta: self.shape.meta_nodes == 0
                    || self.has_witness.get()
                    || slot.roles_of < self.shape.meta_nodes,
                is_data: slot.roles_of >= self.shape.meta_nodes,
                on_exit: Rc::new(move |reason| {
                    let _ = exit_sender.send(reason);
                    exiting.kill();
                }),
                ..MemberConfig::new(&self.network, address(node_index), join.join(","))
            }
        };
        let runtime = log::labeled_runtime(&machine, node_index, self.power_losses(node_index));
        let disk = self.disk(node_index);
        let exited = async { Err(exit.recv_async().await.unwrap_or_default()) };
        let starting = Box::pin(Node::start_with_topology(&runtime, &disk, cores, Topology::Cluster(config)));
        let started = self.simulation.runtime().timeout(START_TIMEOUT, or(exited, starting)).await;
        let node = started.unwrap_or_else(|| Err("timed out".to_owned())).map_err(|error| {
            self.kill(node_index, false);
            format!("node {} failed to start: {error}", node_index + 1)
        })?;
        let has_started = |index: usize| self.slots.borrow()[index].has_started;
        if !has_started(node_index)
            && (0..self.shape.nodes).any(has_started)
            && (0..self.shape.nodes).all(|index| self.running(index).is_none())
        {
            self.has_joined_without_clock.set(true);
        }
        if let Some(started) = &mut self.slots.borrow_mut()[node_index].process {
            started.running = Some(RunningNode { node: Rc::new(node), machine, process, alive });
        }
        self.slots.borrow_mut()[node_index].has_started = true;
        Ok(())
    }

    /// Without a common list, the first node is a standalone server until another has joined it.
    fn join_list(&self, node_index: usize) -> Vec<usize> {
        if let Some(count) = self.common_join_list.get() {
            return (0..count).map(|offset| (node_index + offset) % count).collect();
        }
        let others = Vec::from_iter((0..self.shape.nodes).filter(|other| *other != node_index));
        if others.iter().any(|other| self.slots.borrow()[*other].has_started) { others } else { Vec::new() }
    }

    /// Sets the zone of a node from its next start on.
    pub(super) fn set_zone(&self, node_index: usize, zone: Option<usize>) {
        self.slots.borrow_mut()[node_index].zone = zone;
    }

    pub(super) fn set_shards_per_node(&self, node_index: usize, count: u32) {
        self.slots.borrow_mut()[node_index].shards_per_node = count;
    }

    pub(super) fn zone(&self, node_index: usize) -> Option<usize> {
        self.slots.borrow()[node_index].zone
    }

    /// Kills a node. A power loss also discards its unsynced data.
    pub fn kill(&self, node_index: usize, is_power_loss: bool) {
        let Some(process) = self.slots.borrow_mut()[node_index].process.take() else { return };
        self.network.stop_listening(address(node_index));
        process.machine.kill();
        let slot = &mut self.slots.borrow_mut()[node_index];
        slot.disk = if is_power_loss { slot.disk.crash() } else { slot.disk.kill() };
        slot.power_losses += u64::from(is_power_loss);
    }

    pub(super) fn power_losses(&self, node_index: usize) -> u64 {
        self.slots.borrow()[node_index].power_losses
    }

    /// Returns a running node for a clean shutdown, after which the caller must [`kill`](Self::kill) it.
    pub fn take_node(&self, node_index: usize) -> Rc<Node> {
        let slot = &mut self.slots.borrow_mut()[node_index];
        slot.process.as_mut().and_then(|process| process.running.take()).expect("node is not running").node
    }

    /// Waits until every shard is fully replicated and no node is lagging.
    pub async fn wait_for_replication(&self) -> Result<(), String> {
        for _ in 0..REPLICATION_TIMEOUT.as_secs() {
            let node = |node_index| self.running(node_index).expect("node is not running").node;
            let meta = node(0).cores().view().current();
            let is_moving = meta.live_shards().any(|(_, shard)| shard.is_moving());
            let is_behind = |node_index| !node(node_index).cores().cluster_progress().behind.is_empty();
            if !is_moving && !needs_owners(&meta, &[]) && !(0..self.shape.nodes).any(is_behind) {
                return Ok(());
            }
            self.simulation.runtime().sleep(Duration::from_secs(1)).await;
        }
        Err("some shards are still under-replicated".to_owned())
    }

    pub fn disk(&self, node_index: usize) -> SimDisk {
        self.slots.borrow()[node_index].disk.clone()
    }

    /// Replaces the disk of a stopped node.
    pub fn set_disk(&self, node_index: usize, disk: SimDisk) {
        self.slots.borrow_mut()[node_index].disk = disk;
    }

    /// Copies a node's disk to a spare machine, and returns that machine's index.
    pub(super) fn clone_node(&self, node_index: usize) -> usize {
        let disk = self.disk(node_index).durable_copy();
        let spare = &mut self.slots.borrow_mut()[self.shape.nodes];
        (spare.disk, spare.roles_of) = (disk, node_index);
        self.shape.nodes
    }

    pub fn running(&self, node_index: usize) -> Option<RunningNode> {
        let slots = self.slots.borrow();
        slots[node_index].process.as_ref().filter(|process| process.exit.is_empty())?.running.clone()
    }

    /// If the node has exited by itself, cleans up after it and returns the reason.
    pub(super) fn reap(&self, node_index: usize) -> Option<String> {
        let exit = {
            let slots = self.slots.borrow();
            let process = slots[node_index].process.as_ref().filter(|process| process.running.is_some())?;
            process.exit.try_recv().ok()?
        };
        self.kill(node_index, false);
        Some(exit)
    }

    /// Runs a client request on a node. Fails if the node is killed or the request times out.
    pub(super) async fn send_request<T>(
        &self,
        running: &RunningNode,
        request: impl Future<Output = Result<T, String>>,
    ) -> Result<T, String> {
        let killed = async {
            let _ = running.alive.recv_async().await;
            Err("the node was killed".to_owned())
        };
        let request = pin!(request);
        let request = running.machine.freezable(request);
        let response = self.simulation.runtime().timeout(CLIENT_TIMEOUT, or(killed, request)).await;
        response.unwrap_or_else(|| Err(TIMED_OUT.to_owned()))
    }

    /// Sets the offset of a node's wall clock from the true time. The offset persists across restarts.
    pub fn set_clock(&self, node_index: usize, ahead_ms: i64) {
        self.slots.borrow_mut()[node_index].clock_ahead_ns = ahead_ms * 1_000_000;
        if let Some(running) = self.running(node_index) {
            running.machine.set_clock_ahead(ahead_ms * 1_000_000);
        }
    }

    /// Partitions a node from all others for `duration`.
    pub async fn isolate(&self, node_index: usize, duration: Duration) {
        self.partition(&self.links_of(node_index), self.simulation.runtime().sleep(duration)).await;
    }

    /// Returns the links from and to a node.
    pub fn links_of(&self, node_index: usize) -> Vec<(usize, usize)> {
        let others = (0..self.shape.nodes).filter(|other| *other != node_index);
        others.flat_map(|other| [(node_index, other), (other, node_index)]).collect()
    }

    /// Blocks the given directed links between nodes while `during` runs.
    pub async fn partition<T>(&self, links: &[(usize, usize)], during: impl Future<Output = T>) -> T {
        self.block(links.iter().copied().flat_map(hosts_of_link).collect(), during).await
    }

    /// Puts a node behind one link to all others. Returns the wires to the node and from it.
    pub fn narrow(&self, node_index: usize, bits_per_second: u64, round_trip: Duration) -> [Wire; 2] {
        let timer = Timer::new(self.simulation.runtime(), Runtime::monotonic_ns, Runtime::sleep);
        let wires = [(); 2].map(|()| Wire::new(timer.clone(), bits_per_second, round_trip / 2));
        self.set_wires(node_index, Some(&wires));
        wires
    }

    /// Undoes [`narrow`](Self::narrow). What is on the wires still takes its time.
    pub(super) fn widen(&self, node_index: usize) {
        self.set_wires(node_index, None);
    }

    fn set_wires(&self, node_index: usize, wires: Option<&[Wire; 2]>) {
        for link in self.links_of(node_index) {
            let wire = wires.map(|wires| &wires[usize::from(link.0 == node_index)]);
            hosts_of_link(link).into_iter().for_each(|(from, to)| self.network.set_wire(from, to, wire));
        }
    }

    /// Keeps the `callers` from connecting to `target` while `during` runs, as outdated DNS records do. The
    /// connections that `target` opens still work.
    pub async fn refuse_calls_to<T>(
        &self,
        target: usize,
        callers: &[usize],
        during: impl Future<Output = T>,
    ) -> T {
        let links =
            callers.iter().flat_map(|from| [1, 2].map(|subnet| (host(subnet, *from), host(0, target))));
        self.block(links.collect(), during).await
    }

    /// Holds back what the current process of `from` sends to `to` while `during` runs. The next process of
    /// `from` is not affected.
    pub(super) async fn delay_packets<T>(
        &self,
        from: usize,
        to: usize,
        during: impl Future<Output = T>,
    ) -> T {
        let subnet = self.slots.borrow()[from].source_subnet;
        self.slots.borrow_mut()[from].source_subnet = 3 - subnet;
        self.block(vec![(host(subnet, from), host(0, to))], during).await
    }

    async fn block<T>(&self, links: Vec<(IpAddr, IpAddr)>, during: impl Future<Output = T>) -> T {
        let add_blockers = |change| {
            for (from, to) in &links {
                let mut blocked = self.blocked_links.borrow_mut();
                let count = blocked.entry((*from, *to)).or_default();
                *count = count.saturating_add_signed(change);
                self.network.set_link_open(*from, *to, *count == 0);
            }
        };
        add_blockers(1);
        let result = during.await;
        add_blockers(-1);
        result
    }
}
