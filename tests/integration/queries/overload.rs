//! Queries share one memory pool per node. They wait their turn, and are refused only when the queue is full.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::clustering::cluster::all_nodes_up;
use crate::support::{Client, Node, encode, free_port, wait_until};

/// The pool has 10 MiB, and its queues 128 places.
const SMALLEST: &str = "[engine]\ncores = 1\nmemory = \"64m\"\n";

/// Holds more than half of that pool until it is killed.
const ENDLESS: &str = "SELECT holt_winters_with_fit(mean(v), 10, 500) FROM m \
                       WHERE time >= 0s AND time < 22000s GROUP BY time(100ms) fill(previous)";

/// Returns a statement that counts `windows` filled windows, and needs 16 bytes for each.
fn count_windows(windows: u64, into: &str) -> String {
    format!(
        "SELECT count(c) {into} FROM (SELECT count(v) AS c FROM m WHERE time >= 0s AND time < {windows}s \
         GROUP BY time(1s) fill(1))"
    )
}

fn metric(client: &Client, name: &str) -> u64 {
    let (metrics, prefix) = (client.request("GET", "/metrics", &[], b"").body, format!("tidemark_{name}{{"));
    let lines = metrics.lines().filter(|line| line.starts_with(&prefix));
    lines.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum()
}

fn load(client: &Client, hosts: usize, points: usize) {
    client.query("", "CREATE DATABASE db WITH REPLICATION 1");
    let line = |at: usize| format!("m,host=h{} v={} {}\n", at % hosts, at % 97, at / hosts);
    let lines: String = (0..hosts * points).map(line).collect();
    wait_until("the points are stored", || client.write("db=db&precision=s", &lines).status == 204);
}

fn send(client: &Client, parameters: &str, statement: &str) -> TcpStream {
    let mut stream = TcpStream::connect(&client.address).expect("failed to connect");
    let request = format!(
        "POST /query?db=db&{parameters}&q={} HTTP/1.0\r\nContent-Length: 0\r\n\r\n",
        encode(statement)
    );
    stream.write_all(request.as_bytes()).expect("failed to send");
    stream
}

/// Returns the head and the body of the response.
fn receive(mut stream: TcpStream) -> (String, String) {
    let mut response = String::new();
    stream.read_to_string(&mut response).expect("failed to read");
    let (head, body) = response.split_once("\r\n\r\n").expect("incomplete response");
    (head.to_owned(), body.to_owned())
}

fn kill(client: &Client, text: &str) {
    let listed: Value = serde_json::from_str(&client.query("", "SHOW QUERIES")).expect("invalid JSON");
    let rows = listed["results"][0]["series"][0]["values"].as_array().expect("no queries");
    for row in rows.iter().filter(|row| row[1].to_string().contains(text)) {
        client.query("", &format!("KILL QUERY {}", row[0]));
    }
}

fn check_dashboard(nodes: &[Node], panels: usize, hosts: usize) {
    let clients: Vec<_> = nodes.iter().map(Node::client).collect();
    load(&clients[0], hosts, 360);
    let time = "WHERE time >= 0s AND time < 360s GROUP BY time";
    let panel = format!(
        "SELECT last(v) FROM m WHERE host = 'h0'; \
         SELECT max(m) FROM (SELECT mean(v) AS m FROM m {time}(1s), host) {time}(6s)"
    );
    let formats = ["", "chunked=true"];
    let expected = formats.map(|format| receive(send(&clients[0], format, &panel)).1);
    assert_eq!(expected[0].matches("values").count(), 2, "{}", expected[0]);
    let sent: Vec<_> =
        (0..panels).map(|at| send(&clients[at % nodes.len()], formats[at % 2], &panel)).collect();
    for (at, stream) in sent.into_iter().enumerate() {
        assert_eq!(receive(stream).1, expected[at % 2], "panel {at}");
    }
    for client in &clients {
        wait_until("the pool is empty", || metric(client, "query_pool_bytes") == 0);
    }
}

#[test]
fn dashboard_completes() {
    check_dashboard(&[Node::start(SMALLEST)], 20, 50);
}

#[test]
#[ignore = "takes about ten seconds"]
fn large_dashboard_completes_on_three_nodes() {
    let start = |join: &str| Node::start_member_at("127.0.0.1", free_port(), join, SMALLEST, |_| {});
    let first = start("");
    let nodes = [start(&first.bind_address), start(&first.bind_address), first];
    wait_until("all nodes are up", || all_nodes_up(&nodes));
    check_dashboard(&nodes, 100, 100);
}

#[test]
fn limit_of_a_query_does_not_shrink_with_more_cores() {
    let node = Node::start("[engine]\ncores = 4\nmemory = \"256m\"\n");
    load(&node.client(), 1, 2);
    let response = node.client().query("db", &count_windows(300_000, ""));
    assert!(response.contains(",300000]"), "{response}");
}

#[test]
fn concurrent_schema_statements_do_not_fill_a_mailbox() {
    let mut node = Node::start("[engine]\ncores = 2\nmemory = \"128m\"\n");
    load(&node.client(), 1_000, 1);
    node.stop();
    // This also limits the wait for a mailbox.
    node.configuration.push_str("[coordinator]\nwrite-timeout = \"1ms\"\n");
    node.restart();
    let client = node.client();
    let sent: Vec<_> = (0..50).map(|_| send(&client, "", "SHOW SERIES WHERE host =~ /999/")).collect();
    for (_, body) in sent.into_iter().map(receive) {
        assert!(body.contains("h999"), "{body}");
    }
    assert_eq!(metric(&client, "mailbox_full_total"), 0);
}

#[test]
fn buffered_responses_wait_their_turn() {
    let node = Node::start(SMALLEST);
    let client = node.client();
    load(&client, 100, 1);
    let query = encode("SELECT count(v) FROM m WHERE time >= 0s AND time < 600s GROUP BY time(1s), host");
    let request = format!("GET /query?db=db&q={query} HTTP/1.0\r\nAccept: application/x-msgpack\r\n\r\n");
    let address = &client.address;
    let fetch = || {
        let mut stream = TcpStream::connect(address).expect("failed to connect");
        stream.write_all(request.as_bytes()).expect("failed to send");
        let mut response = Vec::new();
        stream.read_to_end(&mut response).expect("failed to read");
        let head = response.windows(4).position(|bytes| bytes == b"\r\n\r\n").expect("incomplete response");
        response.split_off(head)
    };
    let expected = fetch();
    assert!(expected.len() > 1_000_000);
    std::thread::scope(|scope| {
        for _ in 0..12 {
            scope.spawn(|| assert!(fetch() == expected));
        }
    });
}

#[test]
fn long_rows_are_sent_in_small_chunks() {
    let node = Node::start(SMALLEST);
    let client = node.client();
    load(&client, 1, 1);
    let tag = "t".repeat(3_000);
    let lines: String = (0..800).map(|at| format!("long,t={tag}{} v=1 {at}\n", at % 2)).collect();
    assert_eq!(client.write("db=db&precision=s", &lines).status, 204);
    for statement in ["SELECT * FROM long", "SELECT v, t FROM (SELECT v FROM long GROUP BY t)"] {
        let mut stream = TcpStream::connect(&client.address).expect("failed to connect");
        let query = encode(statement);
        let request = format!("GET /query?db=db&q={query} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).expect("failed to send");
        let body = receive(stream).1;
        assert_eq!(body.matches(&tag).count(), 800, "{statement}");
        assert!(body.lines().all(|chunk| chunk.len() < 1_200_000), "{statement}");
    }
}

#[test]
fn large_queries_wait_and_are_then_refused_while_others_pass() {
    let node = Node::start(SMALLEST);
    let client = node.client();
    load(&client, 1, 2);
    assert_eq!(client.write("db=db", "other v=1 1").status, 204);
    let _endless = send(&client, "", ENDLESS);
    wait_until("the pool is half full", || metric(&client, "query_pool_bytes") > 5 << 20);
    let waiting = send(&client, "", &count_windows(100_000, ""));
    wait_until("the first query waits", || metric(&client, "queries_queued") == 1);
    receive(send(&client, "async=true", &count_windows(100_000, "INTO copy")));
    let large = count_windows(100_000, "").replace("count(c)", "sum(c)");
    // In a burst, some would first wait for a small grant, and a later query could take their place.
    let enqueue = |count| {
        let stream = send(&client, "", &large);
        wait_until("the query waits", || metric(&client, "queries_queued") == count);
        stream
    };
    let _queued: Vec<_> = (3..=128).map(enqueue).collect();
    wait_until("the queue is full", || {
        metric(&client, "queries_queued") == 128 && metric(&client, "queries_active") == 129
    });

    let (head, body) = receive(send(&client, "", &format!("SELECT v FROM m; {large}")));
    assert!(
        head.contains(" 503 ") && head.contains("Retry-After") && !body.contains("values"),
        "{head}{body}"
    );
    // A client would repeat the drop after a 503.
    let (head, body) = receive(send(&client, "", &format!("DROP MEASUREMENT other; {large}")));
    assert!(
        head.contains(" 200 ") && body.contains(r#"0},{"statement_id":1,"error":"other queries"#),
        "{body}"
    );
    assert_eq!(metric(&client, "queries_refused_total"), 2);
    assert!(client.query("db", "SELECT count(v) FROM m").contains(",2]"));

    kill(&client, "sum(c)");
    kill(&client, "holt_winters");
    assert!(receive(waiting).1.contains(",100000]"));
    client.query_until("db", "SELECT * FROM copy", ",100000]");
    wait_until("the pool is empty", || metric(&client, "query_pool_bytes") == 0);
}

#[test]
#[ignore = "waits for a timeout of ten seconds"]
fn stalled_reader_gives_way_to_a_waiting_query() {
    let node = Node::start(SMALLEST);
    let client = node.client();
    load(&client, 20, 2);
    let _stalled = send(
        &client,
        "",
        "SELECT count(v) FROM m WHERE time >= 0s AND time < 250000s GROUP BY time(1s), host",
    );
    wait_until("the reader holds memory", || metric(&client, "query_pool_bytes") > 4 << 20);
    assert!(client.query("db", &count_windows(250_000, "")).contains(",250000]"));
    wait_until("the disconnect is logged", || node.log().contains("other queries need its memory"));
    wait_until("the pool is empty", || metric(&client, "query_pool_bytes") == 0);
}

#[test]
#[ignore = "takes about a minute"]
fn starved_replica_keeps_a_scan_until_its_client_stops_reading() {
    let start = |join: &str| Node::start_member_at("127.0.0.1", free_port(), join, SMALLEST, |_| {});
    let first = start("");
    let nodes = [start(&first.bind_address), first];
    let sees_both = |node: &Node| node.client().query("", "SHOW SERVERS").matches("\"up\"").count() == 4;
    wait_until("both nodes are up", || nodes.iter().all(sees_both));
    let [coordinator, replica] = nodes.each_ref().map(Node::client);
    load(&coordinator, 20, 2);
    for part in 0..40 {
        let line = |at: usize| format!("log,host=h{} text=\"{at:0400}\" {at}\n", at % 10);
        let lines: String = (part * 1_000..(part + 1) * 1_000).map(line).collect();
        wait_until("the points are stored", || coordinator.write("db=db&precision=s", &lines).status == 204);
    }
    let mut export = send(&coordinator, "chunked=true&chunk_size=100", "SELECT * FROM log");
    export.peek(&mut [0]).unwrap();
    let large = count_windows(250_000, "");
    let has_given_way = |node: &Node| node.log().contains("other queries need its memory");

    let (_starved, started) = (send(&replica, "", &large), Instant::now());
    while metric(&replica, "queries_refused_total") == 0 {
        // At 25 kB/s, the coordinator's writes block for most of a minute at a time.
        export.read_exact(&mut [0; 12_500]).unwrap();
        std::thread::sleep(Duration::from_millis(500));
        assert!(!nodes.iter().any(has_given_way), "the export was cut off");
        assert!(started.elapsed() < Duration::from_secs(90), "no query starves");
    }

    assert!(receive(send(&replica, "", &large)).1.contains(",250000]"));
    wait_until("the coordinator logs the disconnect", || has_given_way(&nodes[0]));
    assert!(!has_given_way(&nodes[1]));
}
