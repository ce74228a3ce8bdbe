//! A node that shuts down finishes its work, and sends its clients elsewhere.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;

use crate::support::{Node, encode, wait_until};

/// Sends a request on a connection that stays open, and reads the head of the response.
fn get(node: &Node, path: &str) -> (String, BufReader<TcpStream>) {
    let mut stream = TcpStream::connect(node.client().address).expect("failed to connect");
    write!(stream, "GET {path} HTTP/1.1\r\nHost: test\r\n\r\n").expect("failed to send the request");
    let (mut head, mut response) = (String::new(), BufReader::new(stream));
    while !head.ends_with("\r\n\r\n") {
        assert_ne!(response.read_line(&mut head).expect("failed to read the response"), 0, "{head}");
    }
    (head, response)
}

#[test]
fn running_query_finishes_while_its_coordinator_and_its_replica_stop() {
    // More than the buffers between the nodes and the client hold.
    const ROWS: usize = 6_000;
    let first = Node::start_member("");
    let second = Node::start_member(&first.bind_address);
    second.client().query("", "CREATE DATABASE d WITH REPLICATION 1");
    let text = "x".repeat(4_000);
    for rows in Vec::from_iter(0..ROWS).chunks(1_000) {
        let lines: String =
            rows.iter().map(|row| format!("m,h=h{} v=\"row{text}\" {row}\n", row % 20)).collect();
        assert_eq!(first.client().write("db=d&consistency=all", &lines).status, 204);
    }
    let path = format!("/query?db=d&chunked=true&chunk_size=10&q={}", encode("SELECT v FROM m"));
    let (_, mut response) = get(&first, &path);

    let mut nodes = [first, second];
    for node in &nodes {
        node.signal(libc::SIGTERM);
        wait_until("the listener is closed", || TcpStream::connect(node.client().address).is_err());
    }
    let mut body = String::new();
    response.read_to_string(&mut body).expect("failed to read the response");
    assert_eq!(body.matches("\"row").count(), ROWS, "{}", &body[body.len().saturating_sub(300)..]);
    nodes.iter_mut().for_each(Node::wait);
}

#[test]
fn responses_close_their_connections_during_the_drain_period() {
    let node = Node::start("shutdown-drain-period = \"2m\"");
    let closes = || get(&node, "/ping").0.contains("Connection: close");
    assert!(!closes());
    node.signal(libc::SIGTERM);
    wait_until("a response closes its connection", closes);
}
