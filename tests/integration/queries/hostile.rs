//! Pathological queries are rejected or stopped within their limits while writes continue. `tidemark-bench
//! hostile` measures their effect on write latency.

#[path = "../../../bench/src/hostile/statements.rs"]
mod statements;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::support::{Client, Node, wait_until};
use statements::{ENDLESS, data, hostile};

/// The node's memory limit and query timeout.
const LIMITS: &str = "[engine]\ncores = 2\nmemory = \"512m\"\n[coordinator]\nquery-timeout = \"3s\"\n";

/// Twice the memory limit, to allow for code, stacks and send buffers.
const RESIDENT_BYTES_MAX: u64 = 1 << 30;

/// Far above `query-timeout`, because other tests may load the machine.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

fn node_with_data(limits: &str) -> Node {
    let node = Node::start(limits);
    let client = node.client();
    client.query("", "CREATE DATABASE db");
    for body in data() {
        assert_eq!(client.write("db=db", &body).status, 204);
    }
    node
}

const BATCH_LINES: u64 = 1_000;

/// Writes batches until `stop` is set, and returns their number.
fn ingest(client: &Client, stop: &AtomicBool) -> u64 {
    let mut batches = 0;
    while !stop.load(Ordering::Relaxed) {
        let line =
            |index: u64| format!("flow,host=h{} v={batches} {}", index % 100, batches * 1_000_000 + index);
        let body = (0..BATCH_LINES).map(line).collect::<Vec<_>>().join("\n");
        let reply = client.write("db=db", &body);
        assert_eq!(reply.status, 204, "{}", reply.body);
        batches += 1;
        std::thread::sleep(Duration::from_millis(20));
    }
    batches
}

struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn hostile_queries_stay_within_limits_during_ingest() {
    let node = node_with_data(LIMITS);
    let client = node.client();
    let is_stopped = AtomicBool::new(false);
    let batches = std::thread::scope(|scope| {
        let writer = scope.spawn(|| ingest(&client, &is_stopped));
        // Stops the writer even if an assertion fails.
        let stop = StopOnDrop(&is_stopped);
        for (statement, expected_messages) in hostile() {
            let statement_start: String = statement.chars().take(100).collect();
            let started = Instant::now();
            let response = client.request(
                "POST",
                "/query?db=db",
                &[("Content-Type", "application/x-www-form-urlencoded")],
                format!("q={}", crate::support::client::encode(&statement)).as_bytes(),
            );
            let excerpt: String = response.body.chars().take(300).chain(" … ".chars()).collect::<String>()
                + &response.body[response.body.len().saturating_sub(300)..];
            assert!(
                expected_messages.iter().any(|text| response.body.contains(text)),
                "{statement_start}: {} {excerpt}",
                response.status
            );
            assert!(started.elapsed() < RESPONSE_TIMEOUT, "{statement_start} took {:?}", started.elapsed());
            assert!(
                node.resident_bytes() < RESIDENT_BYTES_MAX,
                "{statement_start}: {}",
                node.resident_bytes()
            );
        }
        drop(stop);
        writer.join().expect("the writer thread panicked")
    });
    let count = client.query("db", "SELECT count(v) FROM flow");
    assert!(count.contains(&format!("[0,{}]", batches * BATCH_LINES)), "{count}, {batches} batches");
}

fn find_query_id(client: &Client, text: &str) -> Option<u64> {
    let response = client.query("db", "SHOW QUERIES");
    let json: serde_json::Value = serde_json::from_str(&response).expect("response is not JSON");
    let rows = json["results"][0]["series"][0]["values"].as_array()?.clone();
    rows.iter().find(|row| row[1].as_str().is_some_and(|query| query.contains(text)))?[0].as_u64()
}

#[test]
fn kill_query_interrupts_a_running_query() {
    let node = node_with_data("");
    let client = node.client();
    std::thread::scope(|scope| {
        let query_thread = scope.spawn(|| node.client().query("db", ENDLESS));
        let mut id = None;
        wait_until("the query is listed", || {
            id = find_query_id(&client, "holt_winters");
            id.is_some()
        });
        let id = id.expect("the query is not listed");
        assert_eq!(client.query("db", &format!("KILL QUERY {id}")), r#"{"results":[{"statement_id":0}]}"#);
        let response = query_thread.join().expect("the query thread panicked");
        assert_eq!(response, r#"{"results":[{"statement_id":0,"error":"query interrupted"}]}"#);
    });
    assert_eq!(find_query_id(&client, "holt_winters"), None);
}

#[test]
fn client_disconnect_cancels_its_query() {
    use std::io::Write;
    let node = node_with_data("");
    let client = node.client();
    let mut stream = std::net::TcpStream::connect(&client.address).expect("failed to connect");
    let path = format!("/query?db=db&q={}", crate::support::client::encode(ENDLESS));
    write!(stream, "POST {path} HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\n\r\n")
        .expect("failed to write to the socket");
    wait_until("the query is listed", || find_query_id(&client, "holt_winters").is_some());
    drop(stream);
    wait_until("the query is gone", || find_query_id(&client, "holt_winters").is_none());
}
