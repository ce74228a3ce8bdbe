//! RPC tests with two nodes on a simulated network with seeded delays.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod narrow_links;
mod sockets;

use std::cell::{Cell, RefCell};
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::data::NodeId;
use tidemark_meta::{ClusterMeta, MemberInfo, NodeInfo};
use tidemark_net::mux::handshake::Secret;
use tidemark_net::socket::sim::{Faults, Network};
use tidemark_runtime::sim::Simulation;
use tidemark_runtime::{LocalFuture, Priority, Runtime};

use crate::cluster::{
    Handshaker, NodeState, Nodes, Peers, Responder, RpcAuth, RpcError, RpcMethod, Server, Service,
};

const TIMEOUT: Duration = Duration::from_secs(10);

/// Responds to a scan with 100 chunks, and echoes other requests. Writes take one second, and schema queries
/// are unsupported.
struct Echo {
    runtime: Runtime,
    /// The number of scan chunks sent. `bytes_written` is the total size of the completed write requests.
    chunks_sent: Cell<usize>,
    bytes_written: Cell<usize>,
    callers: RefCell<Vec<NodeId>>,
}

impl Service for Rc<Echo> {
    fn serve(
        &self,
        from: NodeId,
        method: RpcMethod,
        body: Vec<u8>,
        mut responder: Box<dyn Responder>,
    ) -> LocalFuture<()> {
        let echo = Rc::clone(self);
        echo.callers.borrow_mut().push(from);
        Box::pin(async move {
            match method {
                RpcMethod::Schema => responder.unsupported(),
                RpcMethod::Scan => {
                    while echo.chunks_sent.get() < 100 && responder.send(vec![1; 20_000]).await.is_ok() {
                        echo.chunks_sent.set(echo.chunks_sent.get() + 1);
                    }
                }
                RpcMethod::Write => {
                    echo.runtime.sleep(Duration::from_secs(1)).await;
                    echo.bytes_written.set(echo.bytes_written.get() + body.len());
                    let _ = responder.send(body).await;
                }
                _ => {
                    let _ = responder.send(body).await;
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
    let auth = RpcAuth { secret: Some(Secret::new(secret.as_bytes())), ..RpcAuth::default() };
    let handshaker = Handshaker::new(runtime.clone(), Rc::new(network.connector(host(node))), auth);
    let (chunks, written, callers) = Default::default();
    let echo =
        Rc::new(Echo { runtime: runtime.clone(), chunks_sent: chunks, bytes_written: written, callers });
    let server = Server::start(handshaker.clone(), 1 << 20, Rc::new(Rc::clone(&echo)));
    let listener = network.listen(SocketAddr::new(host(node), 8088));
    runtime.spawn(Priority::Control, Rc::clone(&server).accept(listener));
    let peers = Peers::start(handshaker, node == 1);
    peers.set_incarnation(10 * node);
    peers.update_membership(NodeId(node), &ClusterMeta { cluster_id: 1, nodes, ..ClusterMeta::default() });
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
        let [node_1, node_2] =
            [1, 2].map(|node| start(&simulation, &network, node, secrets[node as usize - 1]));
        simulation.block_on(test(simulation.runtime(), network, node_1, node_2));
    }
}

const SECRET: [&str; 2] = ["the same"; 2];

#[test]
fn unary_and_streaming_rpcs_return_full_responses() {
    simulate(10, SECRET, |_, _, node_1, node_2| async move {
        assert_eq!(node_1.peers.state(NodeId(2)), NodeState::Up { reply_ns: 0 }, "no RPC has been sent yet");
        for bytes in [0, 10, 300_000] {
            let response = node_1.peers.call(NodeId(2), RpcMethod::Propose, vec![5; bytes], TIMEOUT).await;
            assert_eq!(response, Ok(vec![5; bytes]));
        }
        assert!(node_2.echo.callers.borrow().iter().all(|from| *from == NodeId(1)));
        let unsupported = node_1.peers.call(NodeId(2), RpcMethod::Schema, vec![], TIMEOUT).await;
        assert_eq!(unsupported, Err(RpcError::Unsupported));
        let mut chunks = node_2.peers.stream(NodeId(1), RpcMethod::Scan, vec![], TIMEOUT).await.unwrap();
        let mut count = 0;
        while let Some(chunk) = chunks.next().await.unwrap() {
            assert_eq!(chunk, vec![1; 20_000]);
            count += 1;
        }
        assert_eq!(count, 100);
        let unknown_node = node_1.peers.call(NodeId(3), RpcMethod::Raft, vec![], TIMEOUT).await;
        assert!(matches!(unknown_node, Err(RpcError::NotSent(_))), "{unknown_node:?}");
    });
}

#[test]
fn cancellation_stops_reads_but_not_writes() {
    simulate(10, SECRET, |runtime, _, node_1, node_2| async move {
        let mut chunks = node_1.peers.stream(NodeId(2), RpcMethod::Scan, vec![], TIMEOUT).await.unwrap();
        assert!(chunks.next().await.unwrap().is_some());
        runtime.sleep(Duration::from_secs(5)).await;
        assert!(node_2.echo.chunks_sent.get() < 100, "backpressure must pause the scan");
        drop(chunks);
        let short_timeout = Duration::from_millis(100);
        let timed_out = node_1.peers.call(NodeId(2), RpcMethod::Write, vec![1; 70_000], short_timeout).await;
        assert!(matches!(timed_out, Err(RpcError::Unknown(_))), "{timed_out:?}");
        runtime.sleep(Duration::from_secs(2)).await;
        assert_eq!(node_2.echo.bytes_written.get(), 70_000);
        assert!(node_2.echo.chunks_sent.get() < 100);
    });
}

#[test]
fn partitioned_peer_turns_slow_then_unreachable_then_recovers() {
    simulate(10, SECRET, |runtime, network, node_1, _node_2| async move {
        assert!(node_1.peers.call(NodeId(2), RpcMethod::Raft, vec![1], TIMEOUT).await.is_ok());
        network.set_link_open(host(2), host(1), false);
        let lost = node_1.peers.call(NodeId(2), RpcMethod::Raft, vec![1], TIMEOUT);
        let check_states = async {
            runtime.sleep(Duration::from_millis(200)).await;
            assert_eq!(node_1.peers.state(NodeId(2)), NodeState::Slow);
            runtime.sleep(Duration::from_secs(5)).await;
            assert_eq!(node_1.peers.state(NodeId(2)), NodeState::Unreachable);
        };
        let (lost, ()) = futures_lite::future::zip(lost, check_states).await;
        assert!(matches!(lost, Err(RpcError::Unknown(_))), "{lost:?}");
        runtime.sleep(Duration::from_secs(30)).await;
        assert_eq!(node_1.peers.state(NodeId(2)), NodeState::Unreachable);
        let started_ms = runtime.monotonic_ms();
        let response = node_1.peers.call(NodeId(2), RpcMethod::Raft, vec![1], TIMEOUT).await;
        assert!(matches!(response, Err(RpcError::NotSent(_))), "{response:?}");
        assert_eq!(runtime.monotonic_ms(), started_ms, "RPCs to an unreachable node must fail immediately");
        network.set_link_open(host(2), host(1), true);
        runtime.sleep(Duration::from_secs(8)).await;
        assert!(matches!(node_1.peers.state(NodeId(2)), NodeState::Up { .. }));
        assert!(node_1.peers.call(NodeId(2), RpcMethod::Raft, vec![1], TIMEOUT).await.is_ok());
    });
}

#[test]
fn read_reaches_a_peer_as_soon_as_it_is_back() {
    simulate(5, SECRET, |runtime, network, node_1, node_2| async move {
        let address = SocketAddr::new(host(2), 8088);
        let scan = async || node_1.peers.stream(NodeId(2), RpcMethod::Scan, vec![], TIMEOUT).await.map(drop);
        network.stop_listening(address);
        assert!(matches!(scan().await, Err(RpcError::NotSent(_))));
        runtime.spawn(Priority::Control, Rc::clone(&node_2.server).accept(network.listen(address)));
        assert_eq!(scan().await, Ok(()));
    });
}

#[test]
fn peer_with_wrong_secret_is_rejected() {
    simulate(3, ["the same", "another"], |runtime, _, node_1, node_2| async move {
        let response = node_1.peers.call(NodeId(2), RpcMethod::Raft, vec![1], TIMEOUT).await;
        let Err(RpcError::NotSent(reason)) = response else { panic!("{response:?}") };
        assert!(reason.contains("different secrets"), "{reason}");
        assert!(node_2.peers.call(NodeId(1), RpcMethod::Raft, vec![1], TIMEOUT).await.is_err());
        runtime.sleep(Duration::from_secs(5)).await;
        assert_eq!(node_1.peers.state(NodeId(2)), NodeState::Unreachable);
        assert!(node_1.echo.callers.borrow().is_empty() && node_2.echo.callers.borrow().is_empty());
    });
}

#[test]
fn shutdown_completes_in_flight_rpcs() {
    simulate(5, SECRET, |runtime, network, node_1, node_2| async move {
        let writing = node_1.peers.call(NodeId(2), RpcMethod::Write, vec![1; 10], TIMEOUT);
        let stopping = async {
            runtime.sleep(Duration::from_millis(500)).await;
            network.stop_listening(SocketAddr::new(host(2), 8088));
            node_2.server.begin_shutdown();
            runtime.sleep(Duration::from_millis(100)).await;
            let later = node_1.peers.call(NodeId(2), RpcMethod::Write, vec![1; 10], TIMEOUT).await;
            assert!(matches!(later, Err(RpcError::NotSent(_))), "{later:?}");
        };
        let (written, ()) = futures_lite::future::zip(writing, stopping).await;
        assert_eq!(written, Ok(vec![1; 10]));
    });
}

#[test]
fn rpc_by_address_needs_no_node_id() {
    simulate(3, SECRET, |_, _, node_1, _| async move {
        let address = SocketAddr::new(host(2), 8088).to_string();
        let response = node_1.peers.call_at(address, RpcMethod::Join, vec![1], TIMEOUT).await;
        assert_eq!(response, Ok(vec![1]));
        let unreachable =
            node_1.peers.call_at("10.0.0.9:1".to_owned(), RpcMethod::Join, vec![1], TIMEOUT).await;
        assert!(matches!(unreachable, Err(RpcError::NotSent(_))), "{unreachable:?}");
    });
}

#[test]
fn superseded_process_can_only_ask_for_its_standing() {
    simulate(5, SECRET, |_, _, node_1, node_2| async move {
        let call = async |method| node_1.peers.call(NodeId(2), method, vec![5], TIMEOUT).await;
        assert_eq!(call(RpcMethod::Raft).await, Ok(vec![5]));
        let nodes = [1, 2].map(|node| member(node, SocketAddr::new(host(node), 8088))).to_vec();
        let members = vec![MemberInfo {
            node: NodeId(1),
            token: 1,
            member: 1,
            version: String::new(),
            incarnation: 11,
            superseded: vec![10],
            feature_level: 0,
        }];
        let meta = ClusterMeta { cluster_id: 1, nodes, members, ..ClusterMeta::default() };
        node_2.peers.update_membership(NodeId(2), &meta);
        for method in [RpcMethod::Raft, RpcMethod::Write] {
            assert_eq!(call(method).await, Ok(Vec::new()));
        }
        assert_eq!(node_2.echo.callers.borrow().len(), 1);
        assert_eq!(call(RpcMethod::CheckMembership).await, Ok(vec![5]));
        let write = node_2.peers.call(NodeId(1), RpcMethod::Write, vec![5], TIMEOUT).await;
        assert!(matches!(write, Err(RpcError::NotSent(_))), "{write:?}");
    });
}
