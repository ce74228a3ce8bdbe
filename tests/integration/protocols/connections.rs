//! Connections stay within their memory, and a shortage of it loses no points.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::time::Duration;

use crate::support::{Client, Node, free_port, wait_until};

/// Starts a node that has 8 MiB for connections.
fn small_node(listeners: &str) -> (Node, Client) {
    let node = Node::start(&format!("[engine]\ncores = 1\nmemory = \"64m\"\n{listeners}"));
    let client = node.client();
    client.query("", "CREATE DATABASE db");
    (node, client)
}

/// Returns the configuration of a listener, and its address.
fn listener(section: &str) -> (String, String) {
    let address = format!("127.0.0.1:{}", free_port());
    let keys = "enabled = true\ndatabase = \"db\"\nbatch-timeout = \"50ms\"";
    (format!("[[{section}]]\n{keys}\nbind-address = {address:?}\n"), address)
}

fn connect(address: &str, text: &str) -> TcpStream {
    let stream = TcpStream::connect(address).expect("failed to connect");
    stream.set_read_timeout(Some(Duration::from_secs(30))).expect("failed to set a timeout");
    send(&stream, text);
    stream
}

fn send(mut stream: &TcpStream, text: &str) {
    stream.write_all(text.as_bytes()).expect("failed to send");
}

/// Reads a response that has no body.
fn check_no_content(stream: &TcpStream) {
    let lines = BufReader::new(stream).lines().map(|line| line.expect("failed to read"));
    let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
    assert_eq!(head.first().map(String::as_str), Some("HTTP/1.1 204 No Content"));
}

/// Returns the value of a metric, or `u64::MAX` if it is unavailable.
fn metric(client: &Client, name: &str) -> u64 {
    let text = client.request("GET", "/metrics", &[], b"").body;
    let line = text.lines().find(|line| line.starts_with(name));
    line.and_then(|line| line.rsplit(' ').next()?.parse().ok()).unwrap_or(u64::MAX)
}

#[test]
fn idle_connections_hold_little_and_stay_usable() {
    let (_node, client) = small_node("");
    let before = metric(&client, "tidemark_heap_bytes");
    let request = format!("GET /ping HTTP/1.1\r\nHost: x\r\nContent-Length: 60000\r\n\r\n{:60000}", "");
    let pipelining = connect(&client.address, "GET /ping HTTP/1.1\r\nHost: x\r\n\r\nGET /pi");
    check_no_content(&pipelining);
    let streams: Vec<_> = (0..200).map(|_| connect(&client.address, &request)).collect();
    streams.iter().for_each(check_no_content);
    wait_until("the buffers are freed", || metric(&client, "tidemark_connection_pool_bytes") < 700_000);
    let held = metric(&client, "tidemark_heap_bytes").saturating_sub(before);
    assert!(held < 1 << 20, "idle connections hold {held} bytes");
    send(&pipelining, "ng HTTP/1.1\r\nHost: x\r\n\r\n");
    check_no_content(&pipelining);
    streams.iter().for_each(|stream| send(stream, &request));
    streams.iter().for_each(check_no_content);
}

#[test]
fn unfinished_long_heads_do_not_block_writes() {
    let (_node, client) = small_node("");
    let head = format!("GET /ping HTTP/1.1\r\nCookie: {}", "x".repeat(200_000));
    let _stalled: Vec<_> = (0..60).map(|_| connect(&client.address, &head)).collect();
    assert_eq!(client.write("db=db", "m v=1").status, 204);
    wait_until("the heads are bounded", || metric(&client, "tidemark_connection_pool_bytes") < 10 << 20);
}

#[test]
fn partial_lines_beyond_the_budget_are_all_stored() {
    let listeners = ["tcp", "graphite", "opentsdb"].map(listener);
    let (_node, client) =
        small_node(&listeners.iter().map(|(config, _)| config.as_str()).collect::<String>());
    let starts = ["m value=1", "m 1", "put m"].map(|start| format!("{start:60000}"));
    let streams: Vec<_> = (0..180).map(|at| connect(&listeners[at % 3].1, &starts[at % 3])).collect();
    let is_short = || (6 << 20..12 << 20).contains(&metric(&client, "tidemark_connection_pool_bytes"));
    wait_until("memory is short", is_short);
    for (at, stream) in streams.iter().enumerate() {
        send(stream, &format!("{}{}\n", 1_500_000_000 + at, ["000000000", "", " 1"][at % 3]));
    }
    client.query_until("db", "SELECT sum(value) FROM m", "[[0,180]]");
    wait_until("the buffers are freed", || metric(&client, "tidemark_connection_pool_bytes") < 700_000);
}

#[test]
fn accepted_connections_have_a_keepalive_timer() {
    let (config, address) = listener("graphite");
    let (_node, _) = small_node(&config);
    let stream = connect(&address, "");
    let [server, client] = [stream.peer_addr(), stream.local_addr()].map(|it| it.expect("no address").port());
    let ports = format!(":{server:04X} 0100007F:{client:04X} ");
    wait_until("the timer runs", || {
        let sockets = std::fs::read_to_string("/proc/net/tcp").expect("failed to list the sockets");
        sockets.lines().any(|line| line.contains(&ports) && line.contains(" 02:"))
    });
}

#[test]
fn large_opentsdb_body_is_stored_whole_or_not_at_all() {
    let (config, address) = listener("opentsdb");
    let (_node, client) = small_node(&config);
    let input = Client { address };
    let put = |body: String| input.request("POST", "/api/put?details", &[], body.as_bytes());
    let point = |time| format!(r#"{{"metric":"m","timestamp":{time},"value":1{:6000}}},"#, "");
    let points: String = (0..100).map(point).collect();
    assert_eq!(put(format!("[{points}")).status, 400);
    assert_eq!(put(format!("[{points}[{}0]]", "[0],".repeat(5_000))).status, 413);
    assert!(!client.query("db", "SELECT value FROM m").contains("values"));
    let expected = r#"{"success":100,"failed":1,"errors":[{"datapoint":7,"error":"missing timestamp"}]}"#;
    assert_eq!(put(format!("[{points}7]")).body, expected);
    assert!(client.query("db", "SELECT sum(value) FROM m").contains("[[0,100]]"));
}
