//! RPC tests with two nodes on a simulated network with seeded delays.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod sockets;

use std::cell::{Cell, RefCell};
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::model::NodeId;
use tidemark_meta::{Data, NodeInfo};
use tidemark_net::mux::handshake::Secret;
use tidemark_net::socket::sim::{Faults, Network};
use tidemark_runtime::sim::Simulation;
use tidemark_runtime::{LocalFuture, Priority, Runtime};

use crate::cluster::{Access, Answer, Call, CallError, Greeter, NodeState, Nodes, Peers, Server, Service};

const TIME: Duration = Duration::from_secs(10);

/// Responds to a scan with 100 chunks, and echoes other requests. Writes take one second, and schema queries
/// are unsupported.
struct Echo {
    runtime: Runtime,
    /// The number of chunks sent and of bytes written.
    pieces: Cell<usize>,
    written: Cell<usize>,
    asked_by: RefCell<Vec<NodeId>>,
}

impl Service for Rc<Echo> {
    fn serve(&self, from: NodeId, call: Call, body: Vec<u8>, mut answer: Box<dyn Answer>) -> LocalFuture<()> {
        let echo = Rc::clone(self);
        echo.asked_by.borrow_mut().push(from);
        Box::pin(async move {
            match call {
                Call::Catalog => answer.unsupported(),
                Call::Scan => {
                    while echo.pieces.get() < 100 && answer.send(vec![1; 20_000]).await.is_ok() {
                        echo.pieces.set(echo.pieces.get() + 1);
                    }
                }
                Call::Write => {
                    echo.runtime.sleep(Duration::from_secs(1)).await;
                    echo.written.set(echo.written.get() + body.len());
                    let _ = answer.send(body).await;
                }
                _ => {
                    let _ = answer.send(body).await;
                }
            }
        })
    }
}

fn host(node: u64) -> IpAddr {
    IpAddr::from([10, 0, 0, node as u8])
}

struct Node {
    peers: Peers,
    echo: Rc<Echo>,
    server: Rc<Server>,
}

fn member(node: u64, address: SocketAddr) -> NodeInfo {
    NodeInfo {
        id: NodeId(node),
        http_address: String::new(),
        tcp_address: address.to_string(),
        is_meta: true,
        is_data: true,
        cores: 1,
    }
}

/// Starts a node of cluster 1, whose members are nodes 1 and 2.
fn start(simulation: &Simulation, network: &Network, node: u64, secret: &str) -> Node {
    let runtime = simulation.runtime();
    let nodes = [1, 2].map(|node| member(node, SocketAddr::new(host(node), 8088))).to_vec();
    let access = Access { secret: Some(Secret::new(secret.as_bytes())), ..Access::default() };
    let greeter = Greeter::new(runtime.clone(), Rc::new(network.connector(host(node))), access);
    let (pieces, written, asked_by) = Default::default();
    let echo = Rc::new(Echo { runtime: runtime.clone(), pieces, written, asked_by });
    let server = Server::start(greeter.clone(), 1 << 20, Rc::new(Rc::clone(&echo)));
    let listener = network.listen(SocketAddr::new(host(node), 8088));
    runtime.spawn(Priority::Control, Rc::clone(&server).accept(listener));
    let peers = Peers::start(greeter, node == 1);
    peers.follow(NodeId(node), &Data { cluster_id: 1, nodes, ..Data::default() });
    Node { peers, echo, server }
}

fn simulate<F: Future<Output = ()> + 'static>(
    seeds: u64,
    secrets: [&str; 2],
    test: impl Fn(Runtime, Network, Node, Node) -> F,
) {
    for seed in 0..seeds {
        let simulation = Simulation::new(seed);
        let network = Network::new(seed, Faults { delay_percent: 5, ..Faults::default() });
        let [one, two] = [1, 2].map(|node| start(&simulation, &network, node, secrets[node as usize - 1]));
        simulation.block_on(test(simulation.runtime(), network, one, two));
    }
}

const SECRET: [&str; 2] = ["the same"; 2];

#[test]
fn a_node_asks_another_and_hears_all_of_the_answer() {
    simulate(10, SECRET, |_, _, one, two| async move {
        assert_eq!(one.peers.state(NodeId(2)), NodeState::Up { reply_ns: 0 }, "no RPC has been sent yet");
        for bytes in [0, 10, 300_000] {
            let answer = one.peers.call(NodeId(2), Call::Propose, vec![5; bytes], TIME).await;
            assert_eq!(answer, Ok(vec![5; bytes]));
        }
        assert!(two.echo.asked_by.borrow().iter().all(|from| *from == NodeId(1)));
        let unknown = one.peers.call(NodeId(2), Call::Catalog, vec![], TIME).await;
        assert_eq!(unknown, Err(CallError::Unsupported));
        let mut pieces = two.peers.stream(NodeId(1), Call::Scan, vec![], TIME).await.unwrap();
        let mut count = 0;
        while let Some(piece) = pieces.next().await.unwrap() {
            assert_eq!(piece, vec![1; 20_000]);
            count += 1;
        }
        assert_eq!(count, 100);
        let nobody = one.peers.call(NodeId(3), Call::Raft, vec![], TIME).await;
        assert!(matches!(nobody, Err(CallError::NotSent(_))), "{nobody:?}");
    });
}

#[test]
fn a_question_ends_with_its_asker_and_a_change_does_not() {
    simulate(10, SECRET, |runtime, _, one, two| async move {
        let mut pieces = one.peers.stream(NodeId(2), Call::Scan, vec![], TIME).await.unwrap();
        assert!(pieces.next().await.unwrap().is_some());
        runtime.sleep(Duration::from_secs(5)).await;
        assert!(two.echo.pieces.get() < 100, "backpressure must pause the scan");
        drop(pieces);
        let short = Duration::from_millis(100);
        let late = one.peers.call(NodeId(2), Call::Write, vec![1; 70_000], short).await;
        assert!(matches!(late, Err(CallError::Unknown(_))), "{late:?}");
        runtime.sleep(Duration::from_secs(2)).await;
        assert_eq!(two.echo.written.get(), 70_000);
        assert!(two.echo.pieces.get() < 100);
    });
}

#[test]
fn a_node_that_cannot_be_reached_is_late_then_silent_and_up_again_when_it_can() {
    simulate(10, SECRET, |runtime, network, one, _two| async move {
        assert!(one.peers.call(NodeId(2), Call::Raft, vec![1], TIME).await.is_ok());
        network.open_road(host(2), host(1), false);
        let lost = one.peers.call(NodeId(2), Call::Raft, vec![1], TIME);
        let watched = async {
            runtime.sleep(Duration::from_millis(200)).await;
            assert_eq!(one.peers.state(NodeId(2)), NodeState::Late);
            runtime.sleep(Duration::from_secs(5)).await;
            assert_eq!(one.peers.state(NodeId(2)), NodeState::Silent);
        };
        let (lost, ()) = futures_lite::future::zip(lost, watched).await;
        assert!(matches!(lost, Err(CallError::Unknown(_))), "{lost:?}");
        runtime.sleep(Duration::from_secs(30)).await;
        assert_eq!(one.peers.state(NodeId(2)), NodeState::Silent);
        let begun_ms = runtime.monotonic_ms();
        let refused = one.peers.call(NodeId(2), Call::Raft, vec![1], TIME).await;
        assert!(matches!(refused, Err(CallError::NotSent(_))), "{refused:?}");
        assert_eq!(runtime.monotonic_ms(), begun_ms, "RPCs to an unreachable node must fail immediately");
        network.open_road(host(2), host(1), true);
        runtime.sleep(Duration::from_secs(8)).await;
        assert!(matches!(one.peers.state(NodeId(2)), NodeState::Up { .. }));
        assert!(one.peers.call(NodeId(2), Call::Raft, vec![1], TIME).await.is_ok());
    });
}

#[test]
fn who_does_not_know_the_secret_is_not_heard() {
    simulate(3, ["the same", "another"], |runtime, _, one, two| async move {
        let refused = one.peers.call(NodeId(2), Call::Raft, vec![1], TIME).await;
        let Err(CallError::NotSent(why)) = refused else { panic!("{refused:?}") };
        assert!(why.contains("different secrets"), "{why}");
        assert!(two.peers.call(NodeId(1), Call::Raft, vec![1], TIME).await.is_err());
        runtime.sleep(Duration::from_secs(5)).await;
        assert_eq!(one.peers.state(NodeId(2)), NodeState::Silent);
        assert!(one.echo.asked_by.borrow().is_empty() && two.echo.asked_by.borrow().is_empty());
    });
}

#[test]
fn a_node_that_stops_finishes_what_it_has_begun() {
    simulate(5, SECRET, |runtime, network, one, two| async move {
        let writing = one.peers.call(NodeId(2), Call::Write, vec![1; 10], TIME);
        let stopping = async {
            runtime.sleep(Duration::from_millis(500)).await;
            network.end_listening(SocketAddr::new(host(2), 8088));
            two.server.finish();
            runtime.sleep(Duration::from_millis(100)).await;
            let later = one.peers.call(NodeId(2), Call::Write, vec![1; 10], TIME).await;
            assert!(matches!(later, Err(CallError::NotSent(_))), "{later:?}");
        };
        let (written, ()) = futures_lite::future::zip(writing, stopping).await;
        assert_eq!(written, Ok(vec![1; 10]));
    });
}

#[test]
fn a_node_is_asked_by_its_address_before_anybody_knows_its_number() {
    simulate(3, SECRET, |_, _, one, _| async move {
        let address = SocketAddr::new(host(2), 8088).to_string();
        let answer = one.peers.call_at(address, Call::Join, vec![1], TIME).await;
        assert_eq!(answer, Ok(vec![1]));
        let nobody = one.peers.call_at("10.0.0.9:1".to_owned(), Call::Join, vec![1], TIME).await;
        assert!(matches!(nobody, Err(CallError::NotSent(_))), "{nobody:?}");
    });
}
