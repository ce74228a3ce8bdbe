//! A query stops in any phase and on every core when it is killed, times out or loses its client.

use std::io::Write;
use std::net::TcpStream;
use std::time::Duration;

use crate::support::{Client, Node, encode, wait_until};

/// Time for a query to reach the phase under test.
const PHASE_DELAY: Duration = Duration::from_millis(300);

/// Maximum CPU time that an idle node uses in [`IDLE_WINDOW`].
const IDLE_CPU: Duration = Duration::from_millis(50);
const IDLE_WINDOW: Duration = Duration::from_millis(250);

/// How a query is canceled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CancelMethod {
    Kill,
    Disconnect,
    /// `query-timeout`.
    Timeout,
}

fn lines(count: u64, line: impl Fn(u64) -> String) -> String {
    (0..count).map(line).collect::<Vec<_>>().join("\n")
}

fn node_with_data(configuration: &str) -> Node {
    let node = Node::start(configuration);
    let client = node.client();
    client.query("", "CREATE DATABASE db");
    let second = 1_000_000_000;
    for body in [
        lines(2_000, |at| format!("text,host=h{} s=\"{}\" {}", at % 20, random_string(at), at * second)),
        lines(20_000, |at| format!("m,host=a v={} {}", at % 100, at * second)),
        lines(2_000, |at| format!("kind{at},host=a v=1 1")),
        lines(10_000, |at| format!("tagged,t={} v=1 1", random_string(at))),
    ] {
        assert_eq!(client.write("db=db", &body).status, 204);
    }
    node
}

/// Returns 600 pseudorandom `a` and `b` characters, seeded by `number`.
fn random_string(number: u64) -> String {
    let mut state = number;
    let words = std::iter::repeat_with(|| {
        // The generator SplitMix64.
        state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    });
    let bits = words.flat_map(|word| (0..64).map(move |bit| word >> bit & 1));
    bits.take(600).map(|bit| if bit == 0 { 'a' } else { 'b' }).collect()
}

/// Returns a query that lists all series of `tagged` and spends milliseconds on each.
fn slow_show_series() -> String {
    // No value matches, and there is no required literal that would let the regex fail early.
    let conditions = (500..503).map(|length| format!("t !~ /[ab]*a[ab]{{{length}}}[c-z]/"));
    format!("SHOW SERIES FROM tagged WHERE {}", conditions.collect::<Vec<_>>().join(" AND "))
}

/// Returns (phase, statement) pairs. Each statement spends minutes in the named phase of query execution.
fn statements() -> Vec<(&'static str, String)> {
    let repeat = |source: &str, count: usize| vec![source; count].join(", ");
    // No row matches, and the regex is slow to fail, because it steps through hundreds of states for each
    // byte.
    let pattern = "[ab]*a[ab]{500}[c-z]";
    vec![
        ("listing", slow_show_series()),
        ("planning", format!("SELECT v FROM {}", repeat("/kind/", 50))),
        ("scanning", format!("SELECT count(s) FROM {} WHERE s =~ /{pattern}/", repeat("text", 1_000))),
        (
            "aggregating",
            "SELECT holt_winters_with_fit(mean(v), 10, 500) FROM m WHERE time >= 0s AND time < 20000s \
             GROUP BY time(100ms) FILL(previous)"
                .to_owned(),
        ),
        // The client never reads the response.
        ("encoding", format!("SELECT v FROM {}", repeat("m", 1_000))),
    ]
}

fn running_query_ids(client: &Client) -> Vec<u64> {
    let response = client.query("", "SHOW QUERIES");
    let json: serde_json::Value = serde_json::from_str(&response).expect("response is not JSON");
    let rows = json["results"][0]["series"][0]["values"].as_array().cloned().unwrap_or_default();
    let others = rows.iter().filter(|row| row[1] != "SHOW QUERIES");
    others.filter_map(|row| row[0].as_u64()).collect()
}

fn is_idle(node: &Node) -> bool {
    let before = node.cpu_time();
    std::thread::sleep(IDLE_WINDOW);
    node.cpu_time() - before < IDLE_CPU
}

/// Starts `statement`, cancels it with `method`, and waits until the node stops working on it.
fn check(node: &Node, phase: &str, statement: &str, method: CancelMethod) {
    let client = node.client();
    let timeouts = || node.log().matches("query timed out").count();
    let timeouts_before = timeouts();
    let mut stream = TcpStream::connect(&client.address).expect("failed to connect");
    let body = format!("q={}", encode(statement));
    write!(
        stream,
        "POST /query?db=db HTTP/1.1\r\nHost: x\r\nContent-Type: application/x-www-form-urlencoded\r\n\
         Content-Length: {}\r\n\r\n{body}",
        body.len()
    )
    .expect("failed to write to the socket");
    if method == CancelMethod::Timeout {
        // On a busy machine, the query may time out before SHOW QUERIES lists it.
        wait_until(&format!("{phase}: the query times out"), || timeouts() > timeouts_before);
    } else {
        let mut ids = Vec::new();
        wait_until(&format!("{phase}: the query is listed"), || {
            ids = running_query_ids(&client);
            !ids.is_empty()
        });
        std::thread::sleep(PHASE_DELAY);
        match method {
            CancelMethod::Kill => drop(client.query("", &format!("KILL QUERY {}", ids[0]))),
            _ => drop(stream),
        }
    }
    wait_until(&format!("{phase}, {method:?}: the query is gone"), || running_query_ids(&client).is_empty());
    wait_until(&format!("{phase}, {method:?}: all cores are idle"), || is_idle(node));
}

#[test]
fn kill_stops_a_query_in_every_phase() {
    let node = node_with_data("");
    for (phase, statement) in statements() {
        check(&node, phase, &statement, CancelMethod::Kill);
    }
}

#[test]
fn disconnect_stops_a_query_in_every_phase() {
    let node = node_with_data("");
    for (phase, statement) in statements() {
        check(&node, phase, &statement, CancelMethod::Disconnect);
    }
}

#[test]
fn timeout_stops_a_query_in_every_phase() {
    let node = node_with_data("[coordinator]\nquery-timeout = \"1s\"\nlog-timedout-queries = true\n");
    for (phase, statement) in statements() {
        check(&node, phase, &statement, CancelMethod::Timeout);
    }
}

/// Returns each core's query memory usage.
fn query_bytes(client: &Client) -> Vec<u64> {
    let metrics = client.request("GET", "/metrics", &[], b"").body;
    let lines = metrics.lines().filter_map(|line| line.strip_prefix("tidemark_query_pool_bytes"));
    lines.filter_map(|rest| rest.rsplit(' ').next()?.parse().ok()).collect()
}

#[test]
fn killed_show_series_frees_memory_before_responding() {
    let node = node_with_data("[engine]\ncores = 2\n");
    let client = node.client();
    for _ in 0..3 {
        assert_eq!(query_bytes(&client), [0, 0]);
        let query_client = node.client();
        let query_thread = std::thread::spawn(move || query_client.query("db", &slow_show_series()));
        wait_until("both cores hold series", || query_bytes(&client).iter().all(|bytes| *bytes > 0));
        client.query("", &format!("KILL QUERY {}", running_query_ids(&client)[0]));
        let response = query_thread.join().expect("the request thread panicked");
        assert!(response.contains("query interrupted"), "{response}");
        assert_eq!(query_bytes(&client), [0, 0], "memory is still held");
    }
}
