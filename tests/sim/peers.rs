//! Tests of distributed queries. Every node must return the same results as a single node that has all the
//! data.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use futures_lite::future::{or, yield_now};
use tidemark::cluster::{NodeState, Nodes, Responder, ResponseStream, RpcError, RpcMethod};
use tidemark_engine::data::NodeId;
use tidemark_engine::disk::sim::SimDisk;
use tidemark_meta::{ClusterMeta, Command, PendingDelete};
use tidemark_query::result::{Cell as ResultCell, CollectingSink};
use tidemark_runtime::sim::Simulation;
use tidemark_runtime::{LocalFuture, Priority, Runtime};

use crate::node::{Node, Topology};
use crate::stale_reads::warnings;

/// A fake network that connects the nodes.
pub struct Network {
    pub runtime: Runtime,
    pub nodes: RefCell<BTreeMap<NodeId, Rc<Node>>>,
    down: RefCell<BTreeSet<NodeId>>,
    /// Number of response chunks to deliver before connections break, or `None` for no limit.
    pub chunks_left: Cell<Option<u64>>,
    /// Whether only one connection breaks when `chunks_left` is reached.
    pub breaks_once: Cell<bool>,
    /// Blocks the delivery of scan chunks while set.
    pub scans_blocked: Cell<bool>,
    /// Number of requests currently being served.
    pub in_flight: Cell<usize>,
    request_count: Cell<usize>,
    /// The target and method of each request.
    pub requests: RefCell<Vec<(NodeId, RpcMethod)>>,
}

/// One node's connection to the fake network.
struct Link {
    network: Rc<Network>,
    local_id: NodeId,
}

type RpcResult = Result<Vec<u8>, RpcError>;

/// The client side of a response stream.
struct ReceivedChunks {
    chunks: flume::Receiver<RpcResult>,
    /// Dropping this sender cancels the request on the serving node.
    _cancel: flume::Sender<()>,
    network: Rc<Network>,
    timeout: Duration,
    is_scan: bool,
}

struct ResponseSender(flume::Sender<RpcResult>);

fn connection_broken() -> RpcError {
    RpcError::Unknown("the connection broke".to_owned())
}

impl Responder for ResponseSender {
    fn send(&mut self, chunk: Vec<u8>) -> Pin<Box<dyn Future<Output = Result<(), RpcError>> + '_>> {
        Box::pin(async move { self.0.send_async(Ok(chunk)).await.map_err(|_| connection_broken()) })
    }

    fn unsupported(&mut self) {
        let _ = self.0.try_send(Err(RpcError::Unsupported));
    }
}

impl ResponseStream for ReceivedChunks {
    fn next(&mut self) -> Pin<Box<dyn Future<Output = Result<Option<Vec<u8>>, RpcError>> + '_>> {
        Box::pin(async {
            while self.is_scan && self.network.scans_blocked.get() {
                self.network.runtime.sleep(Duration::from_millis(10)).await;
            }
            let left = &self.network.chunks_left;
            if left.get() == Some(0) {
                left.set(left.get().filter(|_| !self.network.breaks_once.get()));
                return Err(connection_broken());
            }
            left.set(left.get().map(|left| left - 1));
            match self.network.runtime.timeout(self.timeout, self.chunks.recv_async()).await {
                Some(chunk) => chunk.ok().transpose(),
                None => Err(RpcError::Unknown("response timed out".to_owned())),
            }
        })
    }
}

impl Nodes for Link {
    fn local_id(&self) -> NodeId {
        self.local_id
    }

    fn state(&self, node: NodeId) -> NodeState {
        match self.network.down.borrow().contains(&node) {
            true => NodeState::Unreachable,
            false => NodeState::Up { reply_ns: 200_000 },
        }
    }

    /// Always fails, because all nodes in these tests know each other from the start.
    fn call_at(&self, address: String, _: RpcMethod, _: Vec<u8>, _: Duration) -> LocalFuture<RpcResult> {
        Box::pin(async move { Err(RpcError::NotSent(format!("joining through {address} is not simulated"))) })
    }

    fn update_membership(&self, _: NodeId, _: &ClusterMeta) {}

    fn call(
        &self,
        node: NodeId,
        method: RpcMethod,
        body: Vec<u8>,
        timeout: Duration,
    ) -> LocalFuture<RpcResult> {
        let chunks = self.stream(node, method, body, timeout);
        Box::pin(async move {
            let (mut chunks, mut response) = (chunks.await?, Vec::new());
            while let Some(mut chunk) = chunks.next().await? {
                response.append(&mut chunk);
            }
            Ok(response)
        })
    }

    fn stream(
        &self,
        node: NodeId,
        method: RpcMethod,
        body: Vec<u8>,
        timeout: Duration,
    ) -> LocalFuture<Result<Box<dyn ResponseStream>, RpcError>> {
        let (network, from) = (Rc::clone(&self.network), self.local_id);
        Box::pin(async move {
            if network.down.borrow().contains(&node) {
                return Err(RpcError::NotSent("connection refused".to_owned()));
            }
            let target =
                network.nodes.borrow().get(&node).cloned().expect("the target node is not in the cluster");
            let ((sender, chunks), (cancel, canceled)) = (flume::bounded(1), flume::bounded::<()>(0));
            network.request_count.set(network.request_count.get() + 1);
            network.requests.borrow_mut().push((node, method));
            network.in_flight.set(network.in_flight.get() + 1);
            let core = network.request_count.get() % target.core_count();
            let shared = Rc::clone(&network);
            network.runtime.spawn(Priority::Query, async move {
                let canceled = async {
                    let _ = canceled.recv_async().await;
                };
                or(
                    target.dispatcher(core).dispatch(from, method, body, &mut ResponseSender(sender)),
                    canceled,
                )
                .await;
                shared.in_flight.set(shared.in_flight.get() - 1);
            });
            Ok(Box::new(ReceivedChunks {
                chunks,
                _cancel: cancel,
                network,
                timeout,
                is_scan: matches!(method, RpcMethod::Scan | RpcMethod::ReadBatch),
            }) as Box<dyn ResponseStream>)
        })
    }
}

const NODES: u64 = 3;
const HOUR: i64 = 3_600_000_000_000;

/// Returns rows for 12 series that span multiple shard groups. All sums are exact in any order of addition.
fn sample_lines() -> String {
    let mut body = String::new();
    for row in 0..600 {
        let (host, time) = (row % 12, row * 500 * HOUR / 600);
        let (value, count) = (f64::from(row as u32 % 97) / 4.0, row % 13);
        body += &format!("m,host=h{host},rack=r{} v={value},n={count}i,s=\"t{row}\" {time}\n", host % 3);
    }
    body + "other,zone=z x=1 7\n"
}

pub struct Cluster {
    pub network: Rc<Network>,
    /// A standalone node with all the data, which provides the expected results.
    pub reference: Rc<Node>,
}

impl Cluster {
    /// Starts nodes that agree on shard ownership, each holding only the rows of its own shards.
    async fn start(simulation: &Simulation, replicas: u32) -> Self {
        let network = Rc::new(Network {
            runtime: simulation.runtime(),
            nodes: RefCell::default(),
            down: RefCell::default(),
            chunks_left: Cell::new(None),
            breaks_once: Cell::new(false),
            scans_blocked: Cell::new(false),
            in_flight: Cell::new(0),
            request_count: Cell::new(0),
            requests: RefCell::default(),
        });
        for local_id in (1..=NODES).map(NodeId) {
            let link = Rc::new(Link { network: Rc::clone(&network), local_id });
            let (runtime, disk) = (simulation.runtime(), SimDisk::new(local_id.0));
            let node = Node::start_with_topology(&runtime, &disk, 2, Topology::Linked(local_id, link)).await;
            let node = node.expect("failed to start the node");
            for id in (1..=NODES).map(NodeId) {
                let (http_address, tcp_address) = (format!("n{id}:8086"), format!("n{id}:8088"));
                let command = Command::SetNode {
                    id,
                    http_address,
                    tcp_address,
                    is_meta: true,
                    is_data: true,
                    cores: 2,
                };
                node.cores().propose(command).await.expect("failed to register a node");
            }
            create_and_load_database(&node, replicas).await;
            network.nodes.borrow_mut().insert(local_id, Rc::new(node));
        }
        let reference = Node::start(simulation, &SimDisk::new(9), 2).await.expect("failed to start the node");
        create_and_load_database(&reference, 1).await;
        Self { network, reference: Rc::new(reference) }
    }

    pub async fn query(&self, node: u64, text: &str) -> Result<CollectingSink, String> {
        let node = Rc::clone(&self.network.nodes.borrow()[&NodeId(node)]);
        node.query(0, text).await
    }

    /// Asserts that every live node returns the same rows as the reference node for each query.
    async fn check(&self, queries: &[&str]) {
        for text in queries {
            let expected = format_rows(&self.reference.query(0, text).await.expect(text));
            assert!(!expected.is_empty(), "{text} returned no rows");
            let is_down = |node: &u64| self.network.down.borrow().contains(&NodeId(*node));
            for node in (1..=NODES).filter(|node| !is_down(node)) {
                // The second run uses the caches that the first one filled.
                for _ in 0..2 {
                    let result = self.query(node, text).await;
                    assert_eq!(
                        result.map(|result| format_rows(&result)),
                        Ok(expected.clone()),
                        "{text} on node {node}"
                    );
                }
            }
        }
    }
}

async fn create_and_load_database(node: &Node, replicas: u32) {
    node.query(0, &format!("CREATE DATABASE db WITH REPLICATION {replicas}"))
        .await
        .expect("failed to create the database");
    write(node, &sample_lines()).await;
}

/// Writes the rows that belong to the node's own shards and ignores the error for the rest.
pub async fn write(node: &Node, body: &str) {
    if let Err(error) = node.write(0, body).await {
        assert!(error.to_string().contains("is on other nodes"), "{error}");
    }
}

pub fn format_rows(result: &CollectingSink) -> Vec<String> {
    let mut rows = Vec::new();
    for series in &result.series {
        let head = format!("{:?} {:?}", series.name, series.tags);
        let row = |row| {
            format!("{head} {:?}", series.values.iter().map(|cells| cells.get(row)).collect::<Vec<_>>())
        };
        rows.extend((0..series.rows()).map(row));
    }
    rows
}

const QUERIES: [&str; 24] = [
    "SELECT * FROM m",
    "SELECT v FROM m ORDER BY time DESC LIMIT 7",
    "SELECT v, host FROM m WHERE rack = 'r1' AND v > 3 LIMIT 20 OFFSET 5",
    "SELECT s FROM m WHERE host = 'h5'",
    "SELECT n FROM m GROUP BY host LIMIT 2",
    "SELECT n FROM m GROUP BY rack, host ORDER BY time DESC SLIMIT 4",
    "SELECT mean(v), count(n), max(v), min(n), sum(n), first(s), last(s) FROM m",
    "SELECT mean(v), spread(n) FROM m WHERE time >= 0 AND time < 480h GROUP BY time(60h), rack",
    "SELECT percentile(v, 90), median(n), mode(n) FROM m",
    "SELECT distinct(n) FROM m",
    "SELECT top(v, 5) FROM m",
    "SELECT derivative(mean(v), 1h) FROM m WHERE time >= 0 AND time < 480h GROUP BY time(30h)",
    "SELECT count(v) FROM (SELECT max(v) AS v FROM m WHERE time >= 0 AND time < 480h \
     GROUP BY time(20h), host)",
    "SELECT last(v) FROM m WHERE host = 'h7'",
    "SHOW MEASUREMENTS",
    "SHOW SERIES",
    "SHOW SERIES FROM m WHERE rack = 'r2' LIMIT 3",
    "SHOW TAG KEYS",
    "SHOW FIELD KEYS",
    "SHOW TAG VALUES WITH KEY IN (host, zone)",
    "SHOW SERIES EXACT CARDINALITY",
    "SHOW SERIES CARDINALITY",
    "SHOW TAG VALUES EXACT CARDINALITY WITH KEY = host",
    "SHOW FIELD KEY EXACT CARDINALITY",
];

pub fn with_cluster<F: Future<Output = ()> + 'static>(
    replicas: u32,
    test: impl FnOnce(Rc<Cluster>) -> F + 'static,
) {
    let simulation = Simulation::new(replicas.into());
    let sim = simulation.clone();
    simulation.block_on(async move { test(Rc::new(Cluster::start(&sim, replicas).await)).await });
}

#[test]
fn every_node_matches_a_single_node_with_all_data() {
    for replicas in 1..=3 {
        with_cluster(replicas, |cluster| async move { cluster.check(&QUERIES).await });
    }
}

#[test]
fn queries_tolerate_one_node_down_with_two_replicas() {
    with_cluster(2, |cluster| async move {
        for node in 1..=NODES {
            cluster.network.down.replace(BTreeSet::from([NodeId(node)]));
            cluster.check(&QUERIES).await;
        }
    });
}

#[test]
fn unavailable_time_range_is_named_in_the_error() {
    with_cluster(1, |cluster| async move {
        cluster.network.down.replace(BTreeSet::from([NodeId(2)]));
        for text in ["SELECT v FROM m WHERE time < 100h", "SELECT count(v) FROM m", "SHOW SERIES"] {
            let error = cluster.query(1, text).await.map(|result| format_rows(&result)).unwrap_err();
            assert!(error.starts_with("data from 1969-12-29T00:00:00Z to 1970-01-"), "{error}");
            assert!(error.ends_with("no replica is available (node 2: connection refused)"), "{error}");
        }
    });
}

/// Writes to a new shard group, of which node 2 does not learn.
pub async fn write_new_group_without_node_2(cluster: &Cluster) {
    let lines: String = (0..24).map(|host| format!("m,host=h{host} v=1 {}\n", 1_000 * HOUR)).collect();
    let nodes = [1, 3].map(|id| Rc::clone(&cluster.network.nodes.borrow()[&NodeId(id)]));
    for node in nodes.iter().chain([&cluster.reference]) {
        write(node, &lines).await;
    }
}

#[test]
fn shard_that_is_stale_on_its_node_is_read_from_another_replica() {
    with_cluster(2, |cluster| async move {
        write_new_group_without_node_2(&cluster).await;
        for text in ["SELECT count(v) FROM m", "SHOW SERIES"] {
            let expected = format_rows(&cluster.reference.query(0, text).await.expect(text));
            for node in [1, 3, 1, 3] {
                let result = cluster.query(node, text).await.expect(text);
                assert_eq!((format_rows(&result), result.messages.len()), (expected.clone(), 0), "{text}");
            }
        }
    });
}

#[test]
fn warning_names_the_shard_groups_that_a_remote_node_reports_as_stale() {
    with_cluster(1, |cluster| async move {
        write_new_group_without_node_2(&cluster).await;
        let warning = "recently written rows may be missing: no replica has caught up yet (from \
                       1970-02-09T00:00:00Z to 1970-02-16T00:00:00Z)";
        // The second run of each query uses the cached schema.
        for (text, expected) in [
            ("SELECT count(v) FROM m", &[warning][..]),
            ("SHOW SERIES", &[warning]),
            ("SELECT count(v) FROM m WHERE time < 500h", &[]),
        ] {
            for _ in 0..2 {
                assert_eq!(warnings(&cluster.query(1, text).await.expect(text)), expected, "{text}");
            }
        }
    });
}

#[test]
fn truncated_response_fails_the_query() {
    with_cluster(1, |cluster| async move {
        let expected = format_rows(&cluster.query(1, "SELECT * FROM m").await.expect("query failed"));
        // Break the connection later each time, until the query succeeds.
        for chunks in 0.. {
            cluster.network.chunks_left.set(Some(chunks));
            match cluster.query(1, "SELECT * FROM m").await {
                Ok(result) => {
                    assert!(chunks > 0 && format_rows(&result) == expected);
                    break;
                }
                Err(error) => assert!(error.contains("cannot be read: "), "{error}"),
            }
        }
    });
}

#[test]
fn statement_that_has_sent_no_row_survives_a_broken_scan() {
    with_cluster(2, |cluster| async move {
        let text = "x".repeat(10_000);
        let lines: String =
            (0..100).map(|row| format!("long,h=h{} s=\"{text}\" {row}\n", row % 10)).collect();
        let nodes: Vec<Rc<Node>> = cluster.network.nodes.borrow().values().cloned().collect();
        for node in &nodes {
            write(node, &lines).await;
        }
        cluster.network.breaks_once.set(true);
        // The coordinator applies the offset, so it receives many messages before its only row.
        for chunks in 0.. {
            cluster.network.chunks_left.set(Some(chunks));
            let result =
                cluster.query(1, "SELECT s FROM long LIMIT 1 OFFSET 99").await.expect("query failed");
            assert_eq!((result.series.len(), result.messages.len()), (1, 0));
            if cluster.network.chunks_left.get().is_some() {
                assert!(chunks > 4, "the scan was too short to break");
                break;
            }
        }
    });
}

#[test]
fn new_series_and_fields_are_visible_on_all_nodes() {
    with_cluster(1, |cluster| async move {
        let mut nodes: Vec<Rc<Node>> = cluster.network.nodes.borrow().values().cloned().collect();
        nodes.push(Rc::clone(&cluster.reference));
        for round in 0..6 {
            let line = format!("m,host=new{round},turn=t{round} f{round}={round} {round}");
            for node in &nodes {
                write(node, &line).await;
            }
            let select_new = format!("SELECT * FROM m WHERE host = 'new{round}'");
            cluster.check(&[&select_new, "SHOW FIELD KEYS", "SELECT * FROM m LIMIT 9"]).await;
        }
    });
}

#[test]
fn dropped_query_is_canceled_on_every_node() {
    with_cluster(1, |cluster| async move {
        let network = &cluster.network;
        let is_working = async {
            while network.in_flight.get() == 0 {
                yield_now().await;
            }
            true
        };
        let is_done = async { cluster.query(1, "SELECT * FROM m").await.is_err() };
        assert!(or(is_working, is_done).await, "the query finished before it was dropped");
        network.runtime.sleep(Duration::from_millis(250)).await;
        assert_eq!(network.in_flight.get(), 0);
    });
}

#[test]
fn query_can_be_listed_and_killed_from_any_node() {
    with_cluster(1, |cluster| async move {
        let network = &cluster.network;
        network.scans_blocked.set(true);
        let (outcome_sender, outcome) = flume::bounded(1);
        let (client, runtime) = (Rc::clone(&cluster), network.runtime.clone());
        network.runtime.spawn(Priority::Query, async move {
            let result = client.query(2, "SELECT v FROM m").await;
            let _ = outcome_sender.send((result.map(|_| ()), runtime.monotonic_ms()));
        });
        network.runtime.sleep(Duration::from_millis(100)).await;
        let listed = cluster.query(3, "SHOW QUERIES").await.expect("SHOW QUERIES failed").series.remove(0);
        let cells = |row| listed.values.iter().map(|cells| cells.get(row)).collect::<Vec<_>>();
        let rows: Vec<Vec<ResultCell>> = (0..listed.rows()).map(cells).collect();
        let running = rows
            .iter()
            .find(|row| row[3] == ResultCell::text("SELECT v FROM m"))
            .expect("the running query is not listed");
        assert_eq!(running[1..3], [ResultCell::Integer(2), ResultCell::text("n2:8088")]);
        let ResultCell::Integer(id) = running[0] else { panic!("{running:?}") };
        let error = cluster.query(1, &format!("KILL QUERY {id} ON \"n3\"")).await.unwrap_err();
        assert_eq!(error, format!("no such query id: {id}"));
        let killed_ms = network.runtime.monotonic_ms();
        cluster.query(1, &format!("KILL QUERY {id} ON \"n2\"")).await.expect("KILL QUERY failed");
        let (result, ended_ms) = outcome.recv_async().await.expect("the query task ended without a result");
        assert_eq!(result, Err("query interrupted".to_owned()));
        assert!(ended_ms - killed_ms < 250);
        network.runtime.sleep(Duration::from_millis(250)).await;
        assert_eq!(network.in_flight.get(), 0);
    });
}

#[test]
fn delete_survives_client_disconnect_and_node_outage() {
    with_cluster(2, |cluster| async move {
        let queries = ["SELECT count(v) FROM m", "SELECT count(v) FROM m GROUP BY host", "SHOW SERIES"];
        let delete = |host| format!("DELETE FROM m WHERE host = 'h{host}'");
        cluster.query(1, &delete(1)).await.expect("delete failed");
        cluster.reference.query(0, &delete(1)).await.expect("delete failed");
        cluster.check(&queries).await;
        // The client disconnects as soon as the delete has started.
        let (second_node, text) = (Rc::clone(&cluster.network.nodes.borrow()[&NodeId(2)]), delete(2));
        let is_pending = || !second_node.cores().view().current().pending_deletes.is_empty();
        let delete_started = async {
            // Sleep occasionally, because simulated time does not advance while a task is runnable.
            for round in 1.. {
                if is_pending() {
                    break;
                }
                match round % 1_000 {
                    0 => cluster.network.runtime.sleep(Duration::from_micros(1)).await,
                    _ => yield_now().await,
                }
            }
            true
        };
        let is_done = async { second_node.query(0, &text).await.is_err() };
        assert!(or(delete_started, is_done).await, "the delete finished before the client disconnected");
        cluster.reference.query(0, &text).await.expect("delete failed");
        cluster.network.runtime.sleep(Duration::from_secs(1)).await;
        assert!(!is_pending());
        cluster.check(&queries).await;
        cluster.network.down.replace(BTreeSet::from([NodeId(3)]));
        cluster.query(1, &delete(3)).await.expect("delete failed");
        cluster.reference.query(0, &delete(3)).await.expect("delete failed");
        cluster.check(&queries).await;
        let (first_node, third_node) = {
            let nodes = cluster.network.nodes.borrow();
            (Rc::clone(&nodes[&NodeId(1)]), Rc::clone(&nodes[&NodeId(3)]))
        };
        let missed = first_node.cores().view().current().pending_deletes[0].clone();
        assert_eq!((&missed.remaining[..], missed.is_acknowledged), (&[NodeId(3)][..], true));

        // The third node recovers, and its metadata receives the pending delete.
        cluster.network.down.replace(BTreeSet::new());
        let PendingDelete { version, coordinator, target, .. } = missed;
        let started = third_node.cores().propose(Command::StartDelete { version, coordinator, target }).await;
        let (id, done) = (started.expect("failed to start the delete").id, vec![NodeId(1), NodeId(2)]);
        third_node
            .cores()
            .propose(Command::AcknowledgeDelete { id, applied_by: done })
            .await
            .expect("failed to acknowledge the delete");
        // These nodes share no Raft log, so the coordinator needs its own acknowledgment of the delete.
        cluster.network.runtime.sleep(Duration::from_secs(1)).await;
        let applied = Command::AcknowledgeDelete { id: missed.id, applied_by: vec![NodeId(3)] };
        first_node.cores().propose(applied).await.expect("failed to acknowledge the delete");
        for down_node in [1, 2] {
            cluster.network.down.replace(BTreeSet::from([NodeId(down_node)]));
            cluster.check(&queries).await;
        }
        assert!(third_node.cores().view().current().pending_deletes.is_empty());
    });
}
