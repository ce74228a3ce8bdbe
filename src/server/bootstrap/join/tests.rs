//! Tests of bootstrapping, joining and rejoining over a simulated network.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;

use tidemark_engine::disk::sim::SimDisk;
use tidemark_runtime::LocalFuture;
use tidemark_runtime::sim::Simulation;

use super::*;
use crate::cluster::{Answer, CallError, NodeState, Pieces};

type Calls = Rc<OnceCell<Rc<CatalogueCalls>>>;

/// The RPC handler at each address.
type Hosts = Rc<RefCell<BTreeMap<String, Calls>>>;

/// One node's view of the simulated network.
struct Network {
    runtime: Runtime,
    hosts: Hosts,
    this: Cell<NodeId>,
    addresses: RefCell<BTreeMap<NodeId, String>>,
}

#[derive(Default)]
struct Collected(Vec<u8>);

impl Answer for Collected {
    fn send(
        &mut self,
        piece: Vec<u8>,
    ) -> Pin<Box<dyn Future<Output = std::result::Result<(), CallError>> + '_>> {
        self.0.extend(piece);
        Box::pin(std::future::ready(Ok(())))
    }

    fn unsupported(&mut self) {}
}

impl Nodes for Network {
    fn this(&self) -> NodeId {
        self.this.get()
    }

    fn state(&self, _: NodeId) -> NodeState {
        NodeState::Up { reply_ns: 0 }
    }

    fn call(
        &self,
        node: NodeId,
        call: Call,
        body: Vec<u8>,
        time: Duration,
    ) -> LocalFuture<std::result::Result<Vec<u8>, CallError>> {
        let address = self.addresses.borrow().get(&node).cloned().unwrap_or_default();
        self.call_at(address, call, body, time)
    }

    fn call_at(
        &self,
        address: String,
        call: Call,
        body: Vec<u8>,
        time: Duration,
    ) -> LocalFuture<std::result::Result<Vec<u8>, CallError>> {
        let calls = self.hosts.borrow().get(&address).and_then(|calls| calls.get().cloned());
        let (from, runtime) = (self.this(), self.runtime.clone());
        Box::pin(async move {
            runtime.sleep(Duration::from_millis(1)).await;
            let calls = calls.ok_or_else(|| CallError::NotSent("connection refused".to_owned()))?;
            let mut answer = Collected::default();
            let answered = runtime.timeout(time, calls.serve(from, call, body, &mut answer)).await;
            answered.map(|()| answer.0).ok_or_else(|| CallError::Unknown("timed out".to_owned()))
        })
    }

    fn follow(&self, this: NodeId, catalogue: &Data) {
        self.this.set(this);
        let nodes = catalogue.nodes.iter().map(|node| (node.id, node.tcp_address.clone()));
        *self.addresses.borrow_mut() = nodes.collect();
    }

    fn stream(
        &self,
        _: NodeId,
        _: Call,
        _: Vec<u8>,
        _: Duration,
    ) -> LocalFuture<std::result::Result<Box<dyn Pieces>, CallError>> {
        Box::pin(std::future::ready(Err(CallError::Unsupported)))
    }
}

/// A node's directories.
#[derive(Clone)]
struct Folders {
    meta: SimDisk,
    data: SimDisk,
}

impl Folders {
    fn new(seed: u64) -> Self {
        Self { meta: SimDisk::new(seed), data: SimDisk::new(seed + 1) }
    }

    fn after_power_cut(&self) -> Self {
        Self { meta: self.meta.crash(), data: self.data.crash() }
    }
}

struct Town {
    runtime: Runtime,
    hosts: Hosts,
}

impl Town {
    async fn start(
        &self,
        address: &str,
        join: &[&str],
        folders: &Folders,
    ) -> Result<(MetaStore, start::Beginning)> {
        let calls = Calls::default();
        self.hosts.borrow_mut().insert(address.to_owned(), Rc::clone(&calls));
        let nodes = Rc::new(Network {
            runtime: self.runtime.clone(),
            hosts: Rc::clone(&self.hosts),
            this: Cell::new(NodeId(0)),
            addresses: RefCell::default(),
        });
        let about = About {
            http_address: address.to_owned(),
            tcp_address: address.to_owned(),
            is_meta: true,
            is_data: true,
            cores: 1,
        };
        let join = join.iter().map(|address| (*address).to_owned()).collect();
        let (follows, known) = (Rc::clone(&nodes), Rc::clone(&calls));
        let neighbours = Neighbours { nodes, join, calls, dropped: Rc::new(|why| panic!("{why}")) };
        let begun =
            begin(&self.runtime, folders.meta.clone(), &folders.data, &about, Some(neighbours)).await?;
        // Propagate metadata changes, as the core services do in production.
        let (applied, this) = (begun.0.applied(), begun.1.node);
        self.runtime.spawn(Priority::Control, async move {
            while applied.recv_async().await.is_ok() {
                follows.follow(this, &known.get().expect("the meta store is open").present());
            }
        });
        Ok(begun)
    }

    /// Makes every address unreachable.
    fn all_gone(&self) {
        self.hosts.borrow_mut().clear();
    }
}

fn in_town<F: Future<Output = ()> + 'static>(seed: u64, visit: impl FnOnce(Town) -> F) {
    let simulation = Simulation::new(seed);
    let town = Town { runtime: simulation.runtime(), hosts: Hosts::default() };
    simulation.block_on(visit(town));
}

fn create(name: &str) -> Command {
    Command::CreateDatabase { name: name.to_owned(), spec: None, autocreate: true }
}

#[test]
fn a_node_that_joins_has_the_catalogue_and_an_id_it_keeps() {
    in_town(1, |town| async move {
        let (first, _) = town.start("a", &[], &Folders::new(1)).await.unwrap();
        first.propose(create("db")).await.outcome.unwrap();
        let folders = Folders::new(10);
        let (second, beginning) = town.start("b", &["nowhere", "a"], &folders).await.unwrap();
        let id = beginning.node;
        assert!(id != NodeId(1) && beginning.is_current);
        assert!(beginning.data.database("db").is_some());
        second.propose(create("through b")).await.outcome.unwrap();
        assert!(first.current().database("through b").is_some());
        drop(second);

        // The node keeps its ID after losing its meta directory.
        let folders = Folders { meta: SimDisk::new(20), data: folders.data.crash() };
        let (_, beginning) = town.start("b", &["a"], &folders).await.unwrap();
        assert_eq!(beginning.node, id);
        let members = first.current().members.iter().map(|info| info.node).collect::<Vec<_>>();
        assert_eq!(members, [NodeId(1), id]);
    });
}

#[test]
fn folders_of_another_cluster_do_not_join() {
    in_town(2, |town| async move {
        let (_first, _) = town.start("a", &[], &Folders::new(1)).await.unwrap();
        let folders = Folders::new(10);
        let (other, _) = town.start("b", &[], &folders).await.unwrap();
        let empty = folders.after_power_cut();
        drop(other);
        let (other, joined) = town.start("b", &["a"], &empty).await.expect("an empty node can join");
        assert_eq!(joined.node, NodeId(2));
        drop(other);

        let folders = Folders::new(20);
        let (other, _) = town.start("c", &[], &folders).await.unwrap();
        other.propose(create("db")).await.outcome.unwrap();
        drop(other);
        let refused = town.start("c", &["a"], &folders.after_power_cut()).await.err();
        assert_eq!(refused.as_deref(), Some(FOREIGN_DATA));
    });
}

#[test]
fn nodes_that_all_moved_find_each_other_again_by_any_of_them() {
    in_town(3, |town| async move {
        let folders: Vec<Folders> = (1..4).map(|seed| Folders::new(10 * seed)).collect();
        let mut nodes = Vec::new();
        for (at, (address, folders)) in ["a", "b", "c"].into_iter().zip(&folders).enumerate() {
            let join: &[&str] = if at == 0 { &[] } else { &["a"] };
            nodes.push(town.start(address, join, folders).await.unwrap());
        }
        nodes[2].0.propose(create("db")).await.outcome.unwrap();
        town.runtime.sleep(Duration::from_secs(5)).await;
        town.all_gone();
        drop(nodes);

        // Restart two of the three nodes at new addresses.
        let again: Vec<Folders> = folders.iter().map(Folders::after_power_cut).collect();
        let (second, beginning) = town.start("y", &["z"], &again[1]).await.unwrap();
        assert_eq!((beginning.node, beginning.is_current), (NodeId(2), false), "no quorum yet");
        assert!(beginning.data.database("db").is_some(), "local metadata is served");
        let (third, _) = town.start("z", &["y"], &again[2]).await.unwrap();
        third.propose(create("new")).await.outcome.unwrap();
        town.runtime.sleep(Duration::from_secs(1)).await;
        let address = second.current().node(NodeId(3)).map(|node| node.tcp_address.clone());
        assert_eq!((second.current().database("new").is_some(), address.as_deref()), (true, Some("z")));
    });
}
