//! Tests of distributed queries. Every node must return the same results as a single node that has all the
//! data.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use futures_lite::future::{or, yield_now};
use tidemark::cluster::{Answer, Call, CallError, NodeState, Nodes, Pieces};
use tidemark_engine::disk::sim::SimDisk;
use tidemark_engine::model::NodeId;
use tidemark_meta::{Command, Data, PendingDelete};
use tidemark_query::result::{Cell as Shown, Collected};
use tidemark_runtime::sim::Simulation;
use tidemark_runtime::{LocalFuture, Priority, Runtime};

use crate::node::{Around, Node};

/// A fake network that connects the nodes.
struct Network {
    runtime: Runtime,
    nodes: RefCell<BTreeMap<NodeId, Rc<Node>>>,
    down: RefCell<BTreeSet<NodeId>>,
    /// Number of response chunks to deliver before connections break, or `None` for no limit.
    pieces_left: Cell<Option<u64>>,
    /// Blocks the delivery of scan chunks while set.
    is_held: Cell<bool>,
    /// Number of requests currently being served.
    working: Cell<usize>,
    asked: Cell<usize>,
}

/// One node's connection to the fake network.
struct Link {
    network: Rc<Network>,
    this: NodeId,
}

type Sent = Result<Vec<u8>, CallError>;

struct Received {
    pieces: flume::Receiver<Sent>,
    /// Dropping this sender cancels the request on the serving node.
    _end: flume::Sender<()>,
    network: Rc<Network>,
    time: Duration,
    is_scan: bool,
}

struct Sending(flume::Sender<Sent>);

fn broken() -> CallError {
    CallError::Unknown("the connection broke".to_owned())
}

impl Answer for Sending {
    fn send(&mut self, piece: Vec<u8>) -> Pin<Box<dyn Future<Output = Result<(), CallError>> + '_>> {
        Box::pin(async move { self.0.send_async(Ok(piece)).await.map_err(|_| broken()) })
    }

    fn unsupported(&mut self) {
        let _ = self.0.try_send(Err(CallError::Unsupported));
    }
}

impl Pieces for Received {
    fn next(&mut self) -> Pin<Box<dyn Future<Output = Result<Option<Vec<u8>>, CallError>> + '_>> {
        Box::pin(async {
            while self.is_scan && self.network.is_held.get() {
                self.network.runtime.sleep(Duration::from_millis(10)).await;
            }
            let left = &self.network.pieces_left;
            if left.get() == Some(0) {
                return Err(broken());
            }
            left.set(left.get().map(|left| left - 1));
            match self.network.runtime.timeout(self.time, self.pieces.recv_async()).await {
                Some(piece) => piece.ok().transpose(),
                None => Err(CallError::Unknown("response timed out".to_owned())),
            }
        })
    }
}

impl Nodes for Link {
    fn this(&self) -> NodeId {
        self.this
    }

    fn state(&self, node: NodeId) -> NodeState {
        match self.network.down.borrow().contains(&node) {
            true => NodeState::Silent,
            false => NodeState::Up { reply_ns: 200_000 },
        }
    }

    /// Always fails, because all nodes in these tests know each other from the start.
    fn call_at(&self, address: String, _: Call, _: Vec<u8>, _: Duration) -> LocalFuture<Sent> {
        Box::pin(
            async move { Err(CallError::NotSent(format!("joining through {address} is not simulated"))) },
        )
    }

    fn follow(&self, _: NodeId, _: &Data) {}

    fn call(&self, node: NodeId, call: Call, body: Vec<u8>, time: Duration) -> LocalFuture<Sent> {
        let pieces = self.stream(node, call, body, time);
        Box::pin(async move {
            let (mut pieces, mut all) = (pieces.await?, Vec::new());
            while let Some(mut piece) = pieces.next().await? {
                all.append(&mut piece);
            }
            Ok(all)
        })
    }

    fn stream(
        &self,
        node: NodeId,
        call: Call,
        body: Vec<u8>,
        time: Duration,
    ) -> LocalFuture<Result<Box<dyn Pieces>, CallError>> {
        let network = Rc::clone(&self.network);
        Box::pin(async move {
            if network.down.borrow().contains(&node) {
                return Err(CallError::NotSent("connection refused".to_owned()));
            }
            let asked = network.nodes.borrow().get(&node).cloned().expect("a node of the cluster");
            let ((sender, pieces), (end, ended)) = (flume::bounded(1), flume::bounded::<()>(0));
            network.asked.set(network.asked.get() + 1);
            network.working.set(network.working.get() + 1);
            let core = network.asked.get() % asked.count();
            let working = Rc::clone(&network);
            network.runtime.spawn(Priority::Query, async move {
                let ended = async {
                    let _ = ended.recv_async().await;
                };
                or(asked.executor(core).serve(call, body, Box::new(Sending(sender))), ended).await;
                working.working.set(working.working.get() - 1);
            });
            Ok(Box::new(Received { pieces, _end: end, network, time, is_scan: call == Call::Scan })
                as Box<dyn Pieces>)
        })
    }
}

const NODES: u64 = 3;
const HOUR: i64 = 3_600_000_000_000;

/// Returns rows for 12 series that span multiple shard groups. All sums are exact in any order of addition.
fn body() -> String {
    let mut body = String::new();
    for at in 0..600 {
        let (host, time) = (at % 12, at * 500 * HOUR / 600);
        let (value, count) = (f64::from(at as u32 % 97) / 4.0, at % 13);
        body += &format!("m,host=h{host},rack=r{} v={value},n={count}i,s=\"t{at}\" {time}\n", host % 3);
    }
    body + "other,zone=z x=1 7\n"
}

struct Cluster {
    network: Rc<Network>,
    /// A standalone node with all the data, which provides the expected results.
    whole: Rc<Node>,
}

impl Cluster {
    /// Starts nodes that agree on shard ownership, each holding only the rows of its own shards.
    async fn start(simulation: &Simulation, replicas: u32) -> Self {
        let network = Rc::new(Network {
            runtime: simulation.runtime(),
            nodes: RefCell::default(),
            down: RefCell::default(),
            pieces_left: Cell::new(None),
            is_held: Cell::new(false),
            working: Cell::new(0),
            asked: Cell::new(0),
        });
        for this in (1..=NODES).map(NodeId) {
            let link = Rc::new(Link { network: Rc::clone(&network), this });
            let (runtime, disk) = (simulation.runtime(), SimDisk::new(this.0));
            let node = Node::start_among(&runtime, &disk, 2, Around::Linked(this, link)).await;
            let node = node.expect("node starts");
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
                node.cores().propose(command).await.expect("a node");
            }
            fill(&node, replicas).await;
            network.nodes.borrow_mut().insert(this, Rc::new(node));
        }
        let whole = Node::start(simulation, &SimDisk::new(9), 2).await.expect("node starts");
        fill(&whole, 1).await;
        Self { network, whole: Rc::new(whole) }
    }

    async fn ask(&self, node: u64, text: &str) -> Result<Collected, String> {
        let node = Rc::clone(&self.network.nodes.borrow()[&NodeId(node)]);
        node.query(0, text).await
    }

    async fn check(&self, queries: &[&str]) {
        for text in queries {
            let want = shown(&self.whole.query(0, text).await.expect(text));
            assert!(!want.is_empty(), "{text} returned no rows");
            let is_down = |node: &u64| self.network.down.borrow().contains(&NodeId(*node));
            for node in (1..=NODES).filter(|node| !is_down(node)) {
                // The second run uses the caches that the first one filled.
                for _ in 0..2 {
                    let answer = self.ask(node, text).await;
                    assert_eq!(answer.map(|answer| shown(&answer)), Ok(want.clone()), "{text} at {node}");
                }
            }
        }
    }
}

async fn fill(node: &Node, replicas: u32) {
    node.query(0, &format!("CREATE DATABASE db WITH REPLICATION {replicas}")).await.expect("a database");
    write(node, &body()).await;
}

/// Writes the rows that belong to the node's own shards and ignores the error for the rest.
async fn write(node: &Node, body: &str) {
    if let Err(error) = node.write(0, body).await {
        assert!(error.to_string().contains("is on other nodes"), "{error}");
    }
}

pub fn shown(answer: &Collected) -> Vec<String> {
    let mut rows = Vec::new();
    for series in &answer.series {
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
    "SELECT count(v) FROM (SELECT max(v) AS v FROM m WHERE time >= 0 AND time < 480h GROUP BY time(20h), host)",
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

fn with_cluster<F: Future<Output = ()> + 'static>(
    replicas: u32,
    test: impl FnOnce(Rc<Cluster>) -> F + 'static,
) {
    let simulation = Simulation::new(replicas.into());
    let nodes = simulation.clone();
    simulation.block_on(async move { test(Rc::new(Cluster::start(&nodes, replicas).await)).await });
}

#[test]
fn every_node_answers_as_one_that_has_all_data() {
    for replicas in 1..=3 {
        with_cluster(replicas, |cluster| async move { cluster.check(&QUERIES).await });
    }
}

#[test]
fn with_two_copies_one_node_may_be_gone() {
    with_cluster(2, |cluster| async move {
        for node in 1..=NODES {
            cluster.network.down.replace(BTreeSet::from([NodeId(node)]));
            cluster.check(&QUERIES).await;
        }
    });
}

#[test]
fn a_time_that_no_node_answers_for_fails_the_statement_and_is_named() {
    with_cluster(1, |cluster| async move {
        cluster.network.down.replace(BTreeSet::from([NodeId(2)]));
        for text in ["SELECT v FROM m WHERE time < 100h", "SELECT count(v) FROM m", "SHOW SERIES"] {
            let error = cluster.ask(1, text).await.map(|answer| shown(&answer)).unwrap_err();
            assert!(error.starts_with("data from 1969-12-29T00:00:00Z to 1970-01-"), "{error}");
            assert!(error.ends_with("no replica is available (node 2: connection refused)"), "{error}");
        }
    });
}

#[test]
fn an_answer_that_breaks_off_is_no_answer() {
    with_cluster(1, |cluster| async move {
        let want = shown(&cluster.ask(1, "SELECT * FROM m").await.expect("query succeeds"));
        // Break the connection later each time, until the query succeeds.
        for pieces in 0.. {
            cluster.network.pieces_left.set(Some(pieces));
            match cluster.ask(1, "SELECT * FROM m").await {
                Ok(answer) => {
                    assert!(pieces > 0 && shown(&answer) == want);
                    break;
                }
                Err(error) => assert!(error.contains("cannot be read: "), "{error}"),
            }
        }
    });
}

#[test]
fn what_is_new_on_one_node_is_seen_through_every_other_at_once() {
    with_cluster(1, |cluster| async move {
        let mut nodes: Vec<Rc<Node>> = cluster.network.nodes.borrow().values().cloned().collect();
        nodes.push(Rc::clone(&cluster.whole));
        for turn in 0..6 {
            let line = format!("m,host=new{turn},turn=t{turn} f{turn}={turn} {turn}");
            for node in &nodes {
                write(node, &line).await;
            }
            let of_new = format!("SELECT * FROM m WHERE host = 'new{turn}'");
            cluster.check(&[&of_new, "SHOW FIELD KEYS", "SELECT * FROM m LIMIT 9"]).await;
        }
    });
}

#[test]
fn a_query_that_is_dropped_ends_on_every_node() {
    with_cluster(1, |cluster| async move {
        let network = &cluster.network;
        let is_working = async {
            while network.working.get() == 0 {
                yield_now().await;
            }
            true
        };
        let is_done = async { cluster.ask(1, "SELECT * FROM m").await.is_err() };
        assert!(or(is_working, is_done).await, "the query finished before it was dropped");
        network.runtime.sleep(Duration::from_millis(250)).await;
        assert_eq!(network.working.get(), 0);
    });
}

#[test]
fn a_query_is_listed_and_ended_from_every_node() {
    with_cluster(1, |cluster| async move {
        let network = &cluster.network;
        network.is_held.set(true);
        let (done, outcome) = flume::bounded(1);
        let (asking, runtime) = (Rc::clone(&cluster), network.runtime.clone());
        network.runtime.spawn(Priority::Query, async move {
            let answer = asking.ask(2, "SELECT v FROM m").await;
            let _ = done.send((answer.map(|_| ()), runtime.monotonic_ms()));
        });
        network.runtime.sleep(Duration::from_millis(100)).await;
        let listed = cluster.ask(3, "SHOW QUERIES").await.expect("a list").series.remove(0);
        let cells = |row| listed.values.iter().map(|cells| cells.get(row)).collect::<Vec<_>>();
        let rows: Vec<Vec<Shown>> = (0..listed.rows()).map(cells).collect();
        let running = rows.iter().find(|row| row[3] == Shown::text("SELECT v FROM m")).expect("it is listed");
        assert_eq!(running[1..3], [Shown::Integer(2), Shown::text("n2:8088")]);
        let Shown::Integer(id) = running[0] else { panic!("{running:?}") };
        let nobody = cluster.ask(1, &format!("KILL QUERY {id} ON \"n3\"")).await.unwrap_err();
        assert_eq!(nobody, format!("no such query id: {id}"));
        let killed_ms = network.runtime.monotonic_ms();
        cluster.ask(1, &format!("KILL QUERY {id} ON \"n2\"")).await.expect("killed");
        let (answer, ended_ms) = outcome.recv_async().await.expect("query result");
        assert_eq!(answer, Err("query interrupted".to_owned()));
        assert!(ended_ms - killed_ms < 250);
        network.runtime.sleep(Duration::from_millis(250)).await;
        assert_eq!(network.working.get(), 0);
    });
}

#[test]
fn a_delete_is_carried_out_everywhere_whoever_waits_for_it_and_made_up_for_by_who_was_away() {
    with_cluster(2, |cluster| async move {
        let looks = ["SELECT count(v) FROM m", "SELECT count(v) FROM m GROUP BY host", "SHOW SERIES"];
        let delete = |host| format!("DELETE FROM m WHERE host = 'h{host}'");
        cluster.ask(1, &delete(1)).await.expect("deleted");
        cluster.whole.query(0, &delete(1)).await.expect("deleted");
        cluster.check(&looks).await;
        // The client disconnects as soon as the delete has started.
        let (of_two, text) = (Rc::clone(&cluster.network.nodes.borrow()[&NodeId(2)]), delete(2));
        let is_pending = || !of_two.cores().view().current().pending_deletes.is_empty();
        let begun = async {
            // Sleep occasionally, because simulated time does not advance while a task is runnable.
            for turn in 1.. {
                if is_pending() {
                    break;
                }
                match turn % 1_000 {
                    0 => cluster.network.runtime.sleep(Duration::from_micros(1)).await,
                    _ => yield_now().await,
                }
            }
            true
        };
        let is_done = async { of_two.query(0, &text).await.is_err() };
        assert!(or(begun, is_done).await, "the delete finished before the client disconnected");
        cluster.whole.query(0, &text).await.expect("deleted");
        cluster.network.runtime.sleep(Duration::from_secs(1)).await;
        assert!(!is_pending());
        cluster.check(&looks).await;
        cluster.network.down.replace(BTreeSet::from([NodeId(3)]));
        cluster.ask(1, &delete(3)).await.expect("deleted");
        cluster.whole.query(0, &delete(3)).await.expect("deleted");
        cluster.check(&looks).await;
        let (one, three) = {
            let nodes = cluster.network.nodes.borrow();
            (Rc::clone(&nodes[&NodeId(1)]), Rc::clone(&nodes[&NodeId(3)]))
        };
        let missed = one.cores().view().current().pending_deletes[0].clone();
        assert_eq!((&missed.left[..], missed.is_answered), (&[NodeId(3)][..], true));

        // The third node recovers, and its metadata receives the pending delete.
        cluster.network.down.replace(BTreeSet::new());
        let PendingDelete { version, asked, target, .. } = missed;
        let started = three.cores().propose(Command::StartDelete { version, asked, target }).await;
        let (id, done) = (started.expect("started").id, vec![NodeId(1), NodeId(2)]);
        three.cores().propose(Command::NoteDelete { id, done }).await.expect("recorded");
        for gone in [1, 2] {
            cluster.network.down.replace(BTreeSet::from([NodeId(gone)]));
            cluster.check(&looks).await;
        }
        assert!(three.cores().view().current().pending_deletes.is_empty());
    });
}
