//! Tests of bootstrapping, joining and rejoining over a simulated network.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;

use futures_lite::future::zip;
use tidemark_engine::disk::sim::SimDisk;
use tidemark_runtime::sim::Simulation;
use tidemark_runtime::{LocalFuture, Priority};

use super::*;
use crate::cluster::{NodeState, Responder, ResponseStream, RpcError, RpcMethod};
use crate::node::rpc_dispatch::RpcDispatcher;

type MetaServiceSlot = Rc<RefCell<Option<Rc<MetaService>>>>;

/// The RPC handler at each address.
pub(super) type Hosts = Rc<RefCell<BTreeMap<String, MetaServiceSlot>>>;

/// One node's view of the simulated network.
struct Network {
    runtime: Runtime,
    hosts: Hosts,
    local_node: Cell<NodeId>,
    addresses: RefCell<BTreeMap<NodeId, String>>,
}

#[derive(Default)]
struct CollectingResponder(Vec<u8>);

impl Responder for CollectingResponder {
    fn send(
        &mut self,
        chunk: Vec<u8>,
    ) -> Pin<Box<dyn Future<Output = std::result::Result<(), RpcError>> + '_>> {
        self.0.extend(chunk);
        Box::pin(std::future::ready(Ok(())))
    }

    fn unsupported(&mut self) {}
}

impl Nodes for Network {
    fn local_id(&self) -> NodeId {
        self.local_node.get()
    }

    fn state(&self, _: NodeId) -> NodeState {
        NodeState::Up { reply_ns: 0 }
    }

    fn call(
        &self,
        node: NodeId,
        method: RpcMethod,
        body: Vec<u8>,
        timeout: Duration,
    ) -> LocalFuture<std::result::Result<Vec<u8>, RpcError>> {
        let address = self.addresses.borrow().get(&node).cloned().unwrap_or_default();
        self.call_at(address, method, body, timeout)
    }

    fn call_at(
        &self,
        address: String,
        method: RpcMethod,
        body: Vec<u8>,
        timeout: Duration,
    ) -> LocalFuture<std::result::Result<Vec<u8>, RpcError>> {
        let meta_service =
            self.hosts.borrow().get(&address).and_then(|meta_service| meta_service.borrow().clone());
        let (from, runtime) = (self.local_id(), self.runtime.clone());
        Box::pin(async move {
            runtime.sleep(Duration::from_millis(1)).await;
            let meta_service =
                meta_service.ok_or_else(|| RpcError::NotSent("connection refused".to_owned()))?;
            let (mut response, channel) = (CollectingResponder::default(), flume::unbounded());
            let dispatcher = RpcDispatcher::new(&channel);
            let meta_core = async { channel.1.recv_async().await.unwrap().run(meta_service).await };
            let served = zip(dispatcher.dispatch(from, method, body, &mut response), meta_core);
            let served = runtime.timeout(timeout, served).await;
            served.map(|_| response.0).ok_or_else(|| RpcError::Unknown("timed out".to_owned()))
        })
    }

    fn update_membership(&self, local_node: NodeId, metadata: &ClusterMeta) {
        self.local_node.set(local_node);
        let nodes = metadata.nodes.iter().map(|node| (node.id, node.tcp_address.clone()));
        *self.addresses.borrow_mut() = nodes.collect();
    }

    fn stream(
        &self,
        _: NodeId,
        _: RpcMethod,
        _: Vec<u8>,
        _: Duration,
    ) -> LocalFuture<std::result::Result<Box<dyn ResponseStream>, RpcError>> {
        Box::pin(std::future::ready(Err(RpcError::Unsupported)))
    }
}

/// A node's directories.
#[derive(Clone)]
pub(super) struct Dirs {
    pub meta: SimDisk,
    pub data: SimDisk,
}

impl Dirs {
    pub(super) fn new(seed: u64) -> Self {
        Self { meta: SimDisk::new(seed), data: SimDisk::new(seed + 1) }
    }

    pub(super) fn after_power_cut(&self) -> Self {
        Self { meta: self.meta.crash(), data: self.data.crash() }
    }
}

pub(super) struct TestCluster {
    pub runtime: Runtime,
    pub hosts: Hosts,
}

impl TestCluster {
    pub(super) async fn start(
        &self,
        address: &str,
        join: &[&str],
        dirs: &Dirs,
    ) -> Result<(MetaStore, start::InitialState)> {
        let meta_service = MetaServiceSlot::default();
        self.hosts.borrow_mut().insert(address.to_owned(), Rc::clone(&meta_service));
        let nodes = Rc::new(Network {
            runtime: self.runtime.clone(),
            hosts: Rc::clone(&self.hosts),
            local_node: Cell::new(NodeId(0)),
            addresses: RefCell::default(),
        });
        let descriptor = NodeDescriptor {
            http_address: address.to_owned(),
            tcp_address: address.to_owned(),
            is_meta: true,
            is_data: true,
            cores: 1,
        };
        let join = join.iter().map(|address| (*address).to_owned()).collect();
        let (network, service_slot) = (Rc::clone(&nodes), Rc::clone(&meta_service));
        let on_removed = Rc::new(|reason: String| panic!("{reason}"));
        let peers = BootstrapPeers { nodes, join, meta_service, on_removed, waiting_for: Rc::default() };
        let started =
            open_meta(&self.runtime, dirs.meta.clone(), &dirs.data, &descriptor, Some(peers), 16 << 20)
                .await?;
        // Propagate metadata changes, as the core services do in production.
        let (updates, local_node) = (started.0.updates(), started.1.node);
        self.runtime.spawn(Priority::Control, async move {
            let update = || {
                let service = service_slot.borrow().clone().expect("the meta store is not open");
                network.update_membership(local_node, &service.meta_with_current_addresses());
            };
            update();
            while updates.recv_async().await.is_ok() {
                update();
            }
        });
        Ok(started)
    }

    /// Makes every address unreachable.
    fn disconnect_all(&self) {
        self.hosts.borrow_mut().clear();
    }
}

fn with_cluster<F: Future<Output = ()> + 'static>(seed: u64, test: impl FnOnce(TestCluster) -> F) {
    let simulation = Simulation::new(seed);
    let cluster = TestCluster { runtime: simulation.runtime(), hosts: Hosts::default() };
    simulation.block_on(test(cluster));
}

pub(super) fn create(name: &str) -> Command {
    Command::CreateDatabase { name: name.to_owned(), spec: None, autocreate: true }
}

#[test]
fn joined_node_gets_metadata_and_a_stable_id() {
    with_cluster(1, |cluster| async move {
        let (first, _) = cluster.start("a", &[], &Dirs::new(1)).await.unwrap();
        first.propose(create("db")).await.outcome.unwrap();
        let dirs = Dirs::new(10);
        let (second, initial_state) = cluster.start("b", &["nowhere", "a"], &dirs).await.unwrap();
        let id = initial_state.node;
        assert!(id != NodeId(1) && initial_state.is_current);
        assert!(initial_state.cluster_meta.database("db").is_some());
        second.propose(create("through b")).await.outcome.unwrap();
        assert!(first.current().database("through b").is_some());
        drop(second);

        // The node keeps its ID after losing its meta directory.
        let dirs = Dirs { meta: SimDisk::new(20), data: dirs.data.crash() };
        let (_, initial_state) = cluster.start("b", &["a"], &dirs).await.unwrap();
        assert_eq!(initial_state.node, id);
        let members = first.current().members.iter().map(|info| info.node).collect::<Vec<_>>();
        assert_eq!(members, [NodeId(1), id]);
    });
}

#[test]
fn node_with_foreign_data_cannot_join() {
    with_cluster(2, |cluster| async move {
        let (_first, _) = cluster.start("a", &[], &Dirs::new(1)).await.unwrap();
        let dirs = Dirs::new(10);
        let (other, _) = cluster.start("b", &[], &dirs).await.unwrap();
        let empty = dirs.after_power_cut();
        drop(other);
        let (other, joined) = cluster.start("b", &["a"], &empty).await.expect("an empty node failed to join");
        assert_eq!(joined.node, NodeId(2));
        drop(other);

        let dirs = Dirs::new(20);
        let (other, _) = cluster.start("c", &[], &dirs).await.unwrap();
        other.propose(create("db")).await.outcome.unwrap();
        drop(other);
        let error = cluster.start("c", &["a"], &dirs.after_power_cut()).await.err();
        assert_eq!(error, Some(Refusal::StandaloneWithJoin.message(NodeId(1)).into()));
    });
}

#[test]
fn cluster_recovers_after_all_addresses_change() {
    with_cluster(3, |cluster| async move {
        let dirs: Vec<Dirs> = (1..4).map(|seed| Dirs::new(10 * seed)).collect();
        let mut nodes = Vec::new();
        for (at, (address, dirs)) in ["a", "b", "c"].into_iter().zip(&dirs).enumerate() {
            let join: &[&str] = if at == 0 { &[] } else { &["a"] };
            nodes.push(cluster.start(address, join, dirs).await.unwrap());
        }
        nodes[2].0.propose(create("db")).await.outcome.unwrap();
        cluster.runtime.sleep(Duration::from_secs(5)).await;
        cluster.disconnect_all();
        drop(nodes);

        // Restart two of the three nodes at new addresses.
        let restarted_dirs: Vec<Dirs> = dirs.iter().map(Dirs::after_power_cut).collect();
        let (second, initial_state) = cluster.start("y", &["z"], &restarted_dirs[1]).await.unwrap();
        assert_eq!((initial_state.node, initial_state.is_current), (NodeId(2), false), "no quorum yet");
        assert!(initial_state.cluster_meta.database("db").is_some(), "local metadata is served");
        let (third, _) = cluster.start("z", &["y"], &restarted_dirs[2]).await.unwrap();
        third.propose(create("new")).await.outcome.unwrap();
        cluster.runtime.sleep(Duration::from_secs(1)).await;
        let address = second.current().node(NodeId(3)).map(|node| node.tcp_address.clone());
        assert_eq!((second.current().database("new").is_some(), address.as_deref()), (true, Some("z")));
    });
}

#[test]
fn members_ignore_peers_without_their_metadata() {
    with_cluster(4, |cluster| async move {
        let dirs = [Dirs::new(10), Dirs::new(20)];
        drop(cluster.start("a", &[], &dirs[0]).await.unwrap());
        let (before_growth, current) = (dirs[0].after_power_cut(), dirs[0].after_power_cut());
        let first = cluster.start("a", &[], &current).await.unwrap();
        let second = cluster.start("b", &["a"], &dirs[1]).await.unwrap();
        cluster.disconnect_all();
        drop((first, second));

        // One peer is from another cluster, one was rolled back, and one has no metadata. `start` panics if
        // the member stops.
        let _foreign = cluster.start("x", &[], &Dirs::new(30)).await.unwrap();
        let _older = cluster.start("y", &[], &before_growth).await.unwrap();
        let (empty, member) = (Dirs::new(40), dirs[1].after_power_cut());
        let (empty, member) =
            zip(cluster.start("z", &["nowhere"], &empty), cluster.start("b", &["x", "y", "z"], &member))
                .await;
        assert!(empty.is_err());
        assert_eq!(member.unwrap().1.node, NodeId(2));
    });
}

#[test]
fn removed_node_without_metadata_cannot_rejoin() {
    with_cluster(5, |cluster| async move {
        let (first, _) = cluster.start("a", &[], &Dirs::new(1)).await.unwrap();
        let dirs = Dirs::new(10);
        drop(cluster.start("b", &["a"], &dirs).await.unwrap());
        first.propose(Command::RemoveNode { id: NodeId(2) }).await.outcome.unwrap();
        let dirs = Dirs { meta: SimDisk::new(20), data: dirs.data.crash() };
        assert_eq!(
            cluster.start("b", &["a"], &dirs).await.err(),
            Some(Refusal::Removed.message(NodeId(2)).into())
        );
    });
}

/// Starts the nodes a, b and c, and waits until all of them vote.
async fn three_voters(cluster: &TestCluster, dirs: &[Dirs]) -> Vec<MetaStore> {
    let mut nodes = Vec::new();
    for (address, dirs) in ["a", "b", "c"].into_iter().zip(dirs) {
        let join: &[&str] = if address == "a" { &[] } else { &["a"] };
        nodes.push(cluster.start(address, join, dirs).await.unwrap().0);
    }
    while nodes.iter().any(|node| node.voters() < 3) {
        cluster.runtime.sleep(Duration::from_millis(100)).await;
    }
    nodes
}

#[test]
fn clone_is_refused_while_the_original_responds() {
    with_cluster(6, |cluster| async move {
        let dirs = [10, 20, 30].map(Dirs::new);
        let nodes = three_voters(&cluster, &dirs).await;
        let error = cluster.start("d", &["a"], &dirs[2].after_power_cut()).await.err().unwrap();
        assert!(error.to_string().starts_with("another process is running as node 3 at c"), "{error}");
        assert_eq!(nodes[0].current().member(NodeId(3)).unwrap().incarnation, nodes[2].incarnation());
    });
}

#[test]
fn rolled_back_voter_does_not_help_to_forget_a_committed_command() {
    with_cluster(7, |cluster| async move {
        let dirs = [10, 20, 30].map(Dirs::new);
        let nodes = three_voters(&cluster, &dirs).await;
        nodes[2].close().await.unwrap();
        let (snapshot, current) = (dirs[2].after_power_cut(), dirs[2].after_power_cut());
        let (third, _) = cluster.start("c", &[], &current).await.unwrap();
        cluster.runtime.sleep(Duration::from_secs(3)).await;
        assert_eq!(nodes[0].current().member(NodeId(3)).unwrap().superseded, [nodes[2].incarnation()]);
        // Only a and c store this command, and then c is rolled back while a is down.
        nodes[1].close().await.unwrap();
        nodes[0].propose(create("db")).await.outcome.unwrap();
        third.close().await.unwrap();
        nodes[0].close().await.unwrap();
        cluster.disconnect_all();
        let (second, _) = cluster.start("b", &[], &dirs[1].after_power_cut()).await.unwrap();
        let first_returns = async {
            assert!(second.propose(create("without a")).await.outcome.is_err());
            cluster.start("a", &[], &dirs[0].after_power_cut()).await.unwrap()
        };
        let (restored, _first) = zip(cluster.start("c", &[], &snapshot), first_returns).await;
        let (restored, initial_state) = restored.unwrap();
        assert!(initial_state.cluster_meta.database("db").is_some() && restored.member() != third.member());
    });
}

impl TestCluster {
    /// Stops the nodes without letting them tell each other.
    async fn stop_all(&self, nodes: &[MetaStore]) {
        self.disconnect_all();
        for node in nodes {
            node.close().await.unwrap();
        }
    }

    /// Stops, copies and restarts each node in turn. Then starts all nodes from the copies.
    async fn restore_rolling_copies(&self, mut nodes: Vec<MetaStore>, dirs: &[Dirs]) -> Vec<MetaStore> {
        let (addresses, mut copies) = (["a", "b", "c"], Vec::new());
        for (at, dirs) in dirs.iter().enumerate() {
            nodes[at].propose(create(addresses[at])).await.outcome.unwrap();
            nodes[at].close().await.unwrap();
            copies.push(dirs.after_power_cut());
            nodes[at] = self.start(addresses[at], &[], &dirs.after_power_cut()).await.unwrap().0;
            self.runtime.sleep(Duration::from_secs(5)).await;
        }
        self.stop_all(&nodes).await;
        let starts = addresses.iter().zip(&copies).map(|(address, dirs)| self.start(address, &[], dirs));
        let started = tidemark_engine::task::join::join_all(starts.collect()).await;
        started.into_iter().map(|started| started.unwrap().0).collect()
    }

    /// Checks that a new command reaches all nodes, and that they have these databases.
    async fn assert_recovers(&self, nodes: &[MetaStore], databases: &[&str]) {
        self.runtime.sleep(Duration::from_secs(15)).await;
        nodes[0].propose(create("new")).await.outcome.unwrap();
        self.runtime.sleep(Duration::from_secs(1)).await;
        for node in nodes {
            let meta = node.current();
            assert!(databases.iter().chain(&["new"]).all(|name| meta.database(name).is_some()));
            assert!(meta.members.iter().any(|info| info.member == node.member()));
        }
    }
}

#[test]
fn cluster_recovers_from_copies_that_were_taken_in_turn() {
    for seed in 0..20 {
        with_cluster(seed, |cluster| async move {
            let dirs = [10, 20, 30].map(Dirs::new);
            let nodes = cluster.restore_rolling_copies(three_voters(&cluster, &dirs).await, &dirs).await;
            cluster.assert_recovers(&nodes, &["a", "b", "c"]).await;
        });
    }
}

#[test]
fn rolled_back_only_voter_catches_up_from_its_learner() {
    for seed in 0..20 {
        with_cluster(seed, |cluster| async move {
            let dirs = [10, 20].map(Dirs::new);
            let (first, _) = cluster.start("a", &[], &dirs[0]).await.unwrap();
            let (second, _) = cluster.start("b", &["a"], &dirs[1]).await.unwrap();
            cluster.runtime.sleep(Duration::from_secs(5)).await;
            let nodes = cluster.restore_rolling_copies(vec![first, second], &dirs).await;
            cluster.assert_recovers(&nodes, &["a", "b"]).await;
        });
    }
}

#[test]
fn copy_of_an_only_voter_that_was_about_to_promote_its_peers_waits_for_them() {
    with_cluster(8, |cluster| async move {
        let dirs = [10, 20, 30].map(Dirs::new);
        let mut nodes = vec![cluster.start("a", &[], &dirs[0]).await.unwrap().0];
        for (address, dirs) in ["b", "c"].into_iter().zip(&dirs[1..]) {
            nodes.push(cluster.start(address, &["a"], dirs).await.unwrap().0);
        }
        let copy = Dirs { meta: dirs[0].meta.durable_copy(), data: dirs[0].data.durable_copy() };
        cluster.runtime.sleep(Duration::from_secs(5)).await;
        nodes[0].propose(create("db")).await.outcome.unwrap();
        cluster.runtime.sleep(Duration::from_secs(1)).await;
        cluster.stop_all(&nodes).await;
        nodes[0] = cluster.start("a", &[], &copy).await.unwrap().0;
        assert!(nodes[0].propose(create("fork")).await.outcome.is_err());
        for (at, address) in [(1, "b"), (2, "c")] {
            nodes[at] = cluster.start(address, &[], &dirs[at].after_power_cut()).await.unwrap().0;
        }
        cluster.assert_recovers(&nodes, &["db"]).await;
        assert_eq!(nodes[0].rollbacks(), 1);
    });
}

#[test]
fn rolled_back_node_does_not_serve_after_an_interrupted_recovery() {
    for interrupted_after in (200..2_000).step_by(100).map(Duration::from_millis) {
        with_cluster(9, |cluster| async move {
            let dirs = [10, 20, 30].map(Dirs::new);
            let mut nodes = three_voters(&cluster, &dirs).await;
            nodes[2].close().await.unwrap();
            let copy = dirs[2].after_power_cut();
            nodes[2] = cluster.start("c", &[], &dirs[2].after_power_cut()).await.unwrap().0;
            cluster.runtime.sleep(Duration::from_secs(3)).await;
            nodes[2].close().await.unwrap();
            nodes[0].propose(create("db")).await.outcome.unwrap();
            cluster.runtime.timeout(interrupted_after, cluster.start("c", &[], &copy)).await;
            let copy = copy.after_power_cut();
            cluster.disconnect_all();
            if let Ok((_, state)) = cluster.start("c", &[], &copy).await {
                assert!(state.cluster_meta.database("db").is_some(), "{interrupted_after:?}");
            }
        });
    }
}

#[test]
fn node_stops_if_the_leader_lacks_its_committed_commands() {
    for seed in 0..10 {
        with_cluster(seed, move |cluster| async move {
            let dirs = [10, 20, 30].map(Dirs::new);
            let mut nodes = three_voters(&cluster, &dirs).await;
            cluster.runtime.sleep(Duration::from_secs(3)).await;
            // Only a learns of the next run of b, so c cannot recognize the copy.
            nodes[2].close().await.unwrap();
            nodes[1].close().await.unwrap();
            let copy = dirs[1].after_power_cut();
            nodes[1] = cluster.start("b", &[], &dirs[1].after_power_cut()).await.unwrap().0;
            nodes[0].propose(create("forgotten")).await.outcome.unwrap();
            cluster.stop_all(&nodes).await;
            let third = dirs[2].after_power_cut();
            let (second, third) = zip(cluster.start("b", &[], &copy), cluster.start("c", &[], &third)).await;
            let others = [second.unwrap().0, third.unwrap().0];
            for number in 0..seed % 5 {
                others[0].propose(create(&number.to_string())).await.outcome.unwrap();
            }
            cluster.runtime.sleep(Duration::from_secs(5)).await;
            let (first, _) = cluster.start("a", &[], &dirs[0].after_power_cut()).await.unwrap();
            cluster.assert_recovers(&others, &[]).await;
            assert!(first.fatal_error().is_some_and(|error| error.to_string().contains("cluster remove")));
            assert!(first.current().database("forgotten").is_some());
        });
    }
}
