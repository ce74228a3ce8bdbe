//! A subscription outlasts failures of its destinations, and accounts for every point that it drops.

use std::collections::BTreeSet;
use std::net::{TcpListener, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use super::alerts::watched;
use crate::support::{Node, Receiver, free_port, wait_until};

/// A destination whose status can be changed. It responds to a write to the measurement `s500` with 500.
struct Destination {
    receiver: Receiver,
    status: Arc<AtomicU16>,
    accepted: Arc<Mutex<Vec<String>>>,
}

impl Destination {
    fn start(status: u16) -> Self {
        let (status, accepted) = (Arc::new(AtomicU16::new(status)), Arc::<Mutex<Vec<String>>>::default());
        let (current, bodies) = (Arc::clone(&status), Arc::clone(&accepted));
        let receiver = Receiver::start_responding(move |body| {
            let named = body.strip_prefix('s').and_then(|rest| rest.get(..3)?.parse().ok());
            let status = named.unwrap_or_else(|| current.load(Ordering::SeqCst));
            if status == 204 {
                bodies.lock().expect("lock poisoned").push(body.to_owned());
            }
            status
        });
        Self { receiver, status, accepted }
    }

    fn url(&self) -> String {
        url(self.receiver.port)
    }

    fn accepted(&self) -> Vec<String> {
        self.accepted.lock().expect("lock poisoned").clone()
    }
}

fn url(port: u16) -> String {
    format!("'http://127.0.0.1:{port}'")
}

fn subscribed_node(settings: &str, destinations: &str) -> Node {
    let node = Node::start(&format!("[engine]\ncores = 1\n[subscriber]\n{settings}"));
    let create =
        format!("CREATE DATABASE db; CREATE SUBSCRIPTION s ON db.autogen DESTINATIONS {destinations}");
    let response = node.client().query("", &create);
    assert!(!response.contains("error"), "{response}");
    node
}

fn write(node: &Node, lines: &str) {
    assert_eq!(node.client().write("db=db", lines).status, 204);
}

/// Overwrites one point `count` times, and returns the bodies.
fn overwrite(node: &Node, count: usize) -> Vec<String> {
    let bodies = Vec::from_iter((0..count).map(|value| format!("m v={value} 1\n")));
    bodies.iter().for_each(|body| write(node, body));
    bodies
}

fn metrics(node: &Node) -> String {
    node.client().request("GET", "/metrics", &[], b"").body
}

fn dropped(node: &Node) -> u64 {
    watched(node, "SubscriptionDroppedPoints")
}

#[test]
fn backlog_of_an_outage_arrives_in_order() {
    let destination = Destination::start(503);
    let node = subscribed_node("", &format!("ALL {}", destination.url()));
    write(&node, "first v=1 1\n");
    wait_until("the queue waits", || metrics(&node).contains(r#"queues_retrying{core="0"} 1"#));
    let bodies = overwrite(&node, 100);
    destination.status.store(204, Ordering::SeqCst);
    wait_until("the backlog has arrived in order", || destination.accepted().ends_with(&bodies));
    assert_eq!(dropped(&node), 0);
    assert!(!node.client().query("", "SHOW PROBLEMS").contains("subscription"));
}

#[test]
fn slow_destination_catches_up_under_load() {
    let is_up = Arc::new(AtomicBool::new(false));
    let accepts = Arc::clone(&is_up);
    let slow = Receiver::start_responding(move |_| {
        std::thread::sleep(Duration::from_millis(200));
        if accepts.load(Ordering::SeqCst) { 204 } else { 503 }
    });
    let node = subscribed_node("write-buffer-size = 100", &format!("ALL {}", url(slow.port)));
    overwrite(&node, 80);
    wait_until("the queue waits", || metrics(&node).contains(r#"queues_retrying{core="0"} 1"#));
    is_up.store(true, Ordering::SeqCst);
    wait_until("the queue moves", || metrics(&node).contains(r#"queues_retrying{core="0"} 0"#));
    // Ten times as many writes as one connection can deliver.
    for _ in 0..150 {
        overwrite(&node, 1);
        std::thread::sleep(Duration::from_millis(20));
    }
    wait_until("the queue is empty", || metrics(&node).contains(r#"subscription_queue_bytes{core="0"} 0"#));
    assert_eq!(dropped(&node), 0);
}

#[test]
fn unsigned_fields_reach_another_server() {
    let central = Node::start("[engine]\ncores = 1");
    central.client().query("", "CREATE DATABASE db");
    let edge = subscribed_node("", &format!("ALL 'http://{}'", central.client().address));
    assert_eq!(edge.client().request("POST", "/api/v2/write?bucket=db", &[], b"m v=7u 1").status, 204);
    central.client().query_until("db", "SELECT v FROM m", ",7]");
}

#[test]
fn full_queue_is_reported_and_spares_other_destinations() {
    let (down, up) = (Destination::start(503), Destination::start(204));
    let settings = "write-buffer-size = 4\nwrite-concurrency = 1";
    let node = subscribed_node(settings, &format!("ALL {}, {}", down.url(), up.url()));
    for count in 1..=20 {
        write(&node, &format!("m v=1 {count}\n"));
        up.receiver.wait_for_lines(count);
    }
    down.status.store(204, Ordering::SeqCst);
    wait_until("the queue is empty", || metrics(&node).contains(r#"subscription_queue_bytes{core="0"} 0"#));
    assert_eq!(BTreeSet::from_iter(down.accepted()).len() as u64 + dropped(&node), 20);
    assert!(dropped(&node) > 0 && node.log().contains("its queue is full"));
    let client = node.client();
    assert!(client.query("", "SHOW PROBLEMS").contains(r#""subscription_dropping","warning""#));
    let gauge = r#"tidemark_problems{kind="subscription_dropping",severity="warning"} 1"#;
    wait_until("the problem is counted", || metrics(&node).contains(gauge));
    assert_eq!(["/ready", "/health"].map(|path| client.request("GET", path, &[], b"").status), [200; 2]);
}

#[test]
fn write_that_is_never_accepted_does_not_block_later_ones() {
    let destination = Destination::start(204);
    let node = subscribed_node("write-concurrency = 1", &format!("ALL {}", destination.url()));
    for lines in ["s400 v=1 1\ns400 v=2 2\n", "s500 v=1 1\n", "s504 v=1 1\n"] {
        write(&node, lines);
    }
    overwrite(&node, 20);
    wait_until("the later writes have arrived", || BTreeSet::from_iter(destination.accepted()).len() == 20);
    assert_eq!(dropped(&node), 2);
    assert_eq!(destination.receiver.requests().iter().filter(|it| it.body.starts_with("s400")).count(), 1);
}

#[test]
fn failing_writes_are_dropped_once_the_queue_overflows() {
    let destination = Destination::start(204);
    let settings = "write-buffer-size = 2\nwrite-concurrency = 1";
    let node = subscribed_node(settings, &format!("ALL {}", destination.url()));
    for _ in 0..3 {
        write(&node, "s503 v=1 1\n");
    }
    wait_until("a later write has arrived", || {
        overwrite(&node, 1);
        !destination.accepted().is_empty()
    });
    assert!(dropped(&node) >= 2);
}

#[test]
fn any_subscription_avoids_a_destination_that_hangs() {
    let (silent, up) = (TcpListener::bind("127.0.0.1:0").expect("failed to bind"), Destination::start(204));
    let port = silent.local_addr().expect("failed to get the local address").port();
    let settings = "http-timeout = \"2s\"\nwrite-concurrency = 1";
    let node = subscribed_node(settings, &format!("ANY {}, {}", url(port), up.url()));
    overwrite(&node, 20);
    up.receiver.wait_for_lines(20);
    silent.set_nonblocking(true).expect("failed to configure the socket");
    assert!(silent.incoming().take_while(Result::is_ok).count() < 5);
}

#[test]
fn line_that_exceeds_a_datagram_is_dropped_alone() {
    let socket = UdpSocket::bind("127.0.0.1:0").expect("failed to bind a socket");
    socket.set_read_timeout(Some(Duration::from_secs(20))).expect("failed to set the timeout");
    let node = subscribed_node("", &format!("ALL 'udp://{}'", socket.local_addr().expect("no address")));
    write(&node, &format!("m a=\"{0}\",b=\"{0}\" 1\nm v=2 2\n", "x".repeat(40_000)));
    let mut buffer = [0; 64];
    let count = socket.recv(&mut buffer).expect("no datagram received");
    assert_eq!(&buffer[..count], b"m v=2 2\n");
    wait_until("the line is counted", || dropped(&node) == 1);
}

#[test]
fn backlog_of_a_dropped_subscription_is_counted() {
    let node = subscribed_node("", &format!("ALL {}", url(free_port())));
    overwrite(&node, 50);
    node.client().query("", "DROP SUBSCRIPTION s ON db.autogen");
    wait_until("the backlog is counted", || dropped(&node) == 50);
}

#[test]
fn shutdown_delivers_what_it_can_and_logs_the_rest() {
    let slow = Receiver::start_responding(|_| {
        std::thread::sleep(Duration::from_millis(200));
        204
    });
    let destinations = format!("ALL {}, {}", url(slow.port), url(free_port()));
    let mut node = subscribed_node("write-concurrency = 1", &destinations);
    overwrite(&node, 10);
    node.stop();
    assert_eq!(slow.requests().len(), 10);
    let log = node.log();
    let lines = Vec::from_iter(log.lines().filter(|line| line.contains("a subscription dropped points")));
    assert!(matches!(lines[..], [line] if line.contains("points=10")), "{log}");
}
