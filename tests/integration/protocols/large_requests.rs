//! Tests that a large request is served if it fits in memory, and gets a non-retryable error if it never can.

use std::io::{Read, Write};
use std::net::TcpStream;

use crate::support::{Client, Node, free_port, wait_until};

/// A configuration whose memory limit leaves 16 MiB for request bodies.
const LOW_MEMORY: &str = "[engine]\ncores = 1\nmemory = \"64m\"\n";

#[test]
fn body_larger_than_the_request_pool_gets_413() {
    let port = free_port();
    let node = Node::start(&format!(
        "{LOW_MEMORY}[[opentsdb]]\nenabled = true\nbind-address = \"127.0.0.1:{port}\""
    ));
    let client = node.client();
    client.query("", "CREATE DATABASE db");
    let body = vec![b'#'; 20 << 20];
    let reply = client.request("POST", "/write?db=db", &[], &body);
    assert_eq!(reply.status, 413);
    assert!(reply.body.contains("16777216 bytes of memory; split it or raise [engine] memory"), "{reply:?}");
    let opentsdb = Client { address: format!("127.0.0.1:{port}") };
    assert_eq!(opentsdb.request("POST", "/api/put", &[], &body).status, 413);

    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    gzip.write_all(&body).unwrap();
    let headers = [("Content-Encoding", "gzip")];
    assert_eq!(
        client.request("POST", "/api/v2/write?bucket=db", &headers, &gzip.finish().unwrap()).status,
        413
    );

    // Decoding needs twice the decoded size, which does not fit together with the compressed body.
    let snappy = snap::raw::Encoder::new().compress_vec(&body[..8 << 20]).unwrap();
    assert_eq!(client.request("POST", "/api/v1/prom/write?db=db", &[], &snappy).status, 413);

    let mut stream = TcpStream::connect(&client.address).unwrap();
    let head = "POST /write?db=db HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n";
    write!(stream, "{head}{:x}\r\n", body.len()).unwrap();
    // The server may stop reading before the end.
    let _ = stream.write_all(&body);
    let mut status = [0; 12];
    stream.read_exact(&mut status).unwrap();
    assert_eq!(&status, b"HTTP/1.1 413");
}

#[test]
fn batch_larger_than_the_write_pool_gets_413() {
    let node = Node::start("[engine]\ncores = 1\n[data]\ncache-max-memory-size = \"1m\"\n");
    let client = node.client();
    client.query("", "CREATE DATABASE db");
    let line = |time| format!("m s=\"{}\" {time}\n", "x".repeat(10_000));
    let reply = client.write("db=db", &(0..200).map(line).collect::<String>());
    assert_eq!(reply.status, 413, "{}", reply.body);
    assert!(reply.body.contains("cache-max-memory-size"), "{}", reply.body);
    assert_eq!(client.write("db=db", &(0..50).map(line).collect::<String>()).status, 204);
}

#[test]
fn one_mebibyte_url_is_accepted() {
    let node = Node::start(LOW_MEMORY);
    let client = node.client();
    client.query("", "CREATE DATABASE db");
    client.write("db=db", "m,host=last v=7 1");
    let get = |padding: String| {
        client.request("GET", &format!("/query?q=SELECT+v+FROM+m{padding}WHERE+host='last'&db=db"), &[], b"")
    };
    for bytes in [70_000, 1 << 20] {
        let reply = get("+".repeat(bytes));
        assert!(reply.status == 200 && reply.body.contains(",7]]"), "{bytes}: {reply:?}");
    }
    assert_eq!(get("+".repeat(2 << 20)).status, 414);
    assert_eq!(get("&a".repeat(100_000)).body.trim_end(), r#"{"error":"more than 10000 parameters"}"#);
}

/// Writes `body(0)` through the first of two low-memory nodes and `body(1)` through the second, and checks
/// that both replicas store each body.
fn check_replicated(body: impl Fn(usize) -> String) {
    let start = |join_address: &str| {
        Node::start_member_at("127.0.0.1", free_port(), join_address, LOW_MEMORY, |_| {})
    };
    let first = start("");
    let second = start(&first.bind_address);
    first.client().query("", "CREATE DATABASE db WITH REPLICATION 2");
    for (at, node) in [&first, &second].into_iter().enumerate() {
        let body = body(at);
        wait_until("the body is stored", || {
            node.client().write("db=db&consistency=all", &body).status == 204
        });
    }
}

#[test]
fn many_new_fields_of_a_long_measurement_are_replicated() {
    let fields: Vec<_> = (0..200).map(|field| format!("f{field}=1")).collect();
    check_replicated(|at| format!("{}{at} {} 1", "m".repeat(60_000), fields.join(",")));
}

#[test]
fn a_body_of_mostly_field_names_is_replicated() {
    // Each line has a different pair of fields, so that the batch cannot share field names between lines.
    let name = "f".repeat(10_000);
    let line = |at: usize| format!("m a{}{name}=1,b{}{name}=1 {at}\n", at / 25, at % 25);
    check_replicated(|_| (0..500).map(line).collect());
}

/// A configuration that limits the write pool (a core's memory for cached and pending writes) to 1 MiB.
const SMALL_WRITE_POOL: &str = "[engine]\ncores = 1\n[data]\ncache-max-memory-size = \"1m\"\n";

/// Starts one node with large memory pools and one with `configuration`, and returns them in that order. Both
/// store every shard of `db`.
fn start_large_and_small_nodes(configuration: &str) -> (Node, Node) {
    let start = |join_address: &str, configuration| {
        Node::start_member_at("127.0.0.1", free_port(), join_address, configuration, |_| {})
    };
    let large = start("", "[engine]\ncores = 1\nmemory = \"1g\"\n");
    let small = start(&large.bind_address, configuration);
    large.client().query("", "CREATE DATABASE db WITH REPLICATION 2");
    wait_until("both nodes accept writes", || {
        large.client().write("db=db&consistency=all", "m s=\"\" 0").status == 204
    });
    (large, small)
}

/// Returns a line with `fields` string fields of 50 kB each.
fn wide_line(fields: usize, time: usize) -> String {
    let more: String = (1..fields).map(|field| format!(",s{field}=\"{}\"", "x".repeat(50_000))).collect();
    format!("m s=\"{}\"{more} {time}\n", "x".repeat(50_000))
}

/// Returns a hinted handoff statistic for the node's only peer.
fn hint_statistic(node: &Node, name: &str) -> Option<u64> {
    let response = node.client().query("", "SHOW STATS FOR 'hh_processor'");
    let json: serde_json::Value = serde_json::from_str(&response).expect("response is not JSON");
    let series = &json["results"][0]["series"][0];
    series["values"][0][series["columns"].as_array()?.iter().position(|column| column == name)?].as_u64()
}

#[test]
fn batch_larger_than_a_replica_write_pool_is_split() {
    let (large, small) = start_large_and_small_nodes(SMALL_WRITE_POOL);
    for (node, times) in [(&large, 1..31), (&small, 31..61)] {
        let body: String = times.map(|time| wide_line(1, time)).collect();
        let reply = node.client().write("db=db&consistency=all", &body);
        assert_eq!(reply.status, 204, "{}", reply.body);
    }
    small.client().query_until("db", "SELECT count(s) FROM m", "[0,61]");
}

#[test]
fn oversized_line_gets_413_unless_consistency_is_met() {
    for (configuration, fields) in [(SMALL_WRITE_POOL, 30), (LOW_MEMORY, 180)] {
        let (large, small) = start_large_and_small_nodes(configuration);
        let reply = large.client().write("db=db&consistency=all", &wide_line(fields, 1));
        assert_eq!(reply.status, 413, "{}", reply.body);
        assert_eq!(large.client().write("db=db&consistency=one", &wide_line(fields, 2)).status, 204);
        wait_until("the hints are dropped", || hint_statistic(&large, "writeDropped") == Some(2));
        wait_until("the replica has fetched the lines", || small.log().contains("fetched missing writes"));
        small.client().query_until("db", "SELECT count(s) FROM m", "[0,3]");
    }
}

#[test]
fn oversized_hint_does_not_block_later_hints() {
    let (large, mut small) = start_large_and_small_nodes(LOW_MEMORY);
    small.stop();
    for line in [wide_line(180, 1), wide_line(1, 2)] {
        wait_until("the line is stored", || large.client().write("db=db", &line).status == 204);
    }
    small.restart();
    wait_until("the queue is empty", || hint_statistic(&large, "queueBytes") == Some(0));
    assert_eq!(hint_statistic(&large, "writeDropped"), Some(1));
    small.client().query_until("db", "SELECT count(s) FROM m", "[0,3]");
}

#[test]
fn oversized_hint_is_kept_until_its_only_replica_has_more_memory() {
    let (large, mut small) = start_large_and_small_nodes(SMALL_WRITE_POOL);
    let client = large.client();
    client.query("", "CREATE DATABASE single WITH REPLICATION 1");
    // Each node owns some of these series.
    let line = |host, time| wide_line(30, time).replacen("m ", &format!("m,host={host} "), 1);
    for host in 0..6 {
        let reply = client.write("db=single&consistency=all", &line(host, 0).replace("xx", ""));
        assert_eq!(reply.status, 204, "{}", reply.body);
    }
    small.stop();
    for host in 0..6 {
        wait_until("the line is accepted", || {
            client.write("db=single&consistency=any", &line(host, 1)).status == 204
        });
    }
    small.restart();
    wait_until("the error is logged", || large.log().contains("raise [engine] memory"));
    assert_eq!(hint_statistic(&large, "writeDropped"), Some(0));
    small.stop();
    small.configuration = "[engine]\ncores = 1\n".to_owned();
    small.restart();
    client.query_until("single", "SELECT count(s) FROM m", "[0,12]");
    wait_until("the queues are empty", || hint_statistic(&large, "queueBytes") == Some(0));
}

#[test]
fn replicas_agree_on_a_point_with_a_small_and_an_oversized_line() {
    let (mut large, small) = start_large_and_small_nodes(SMALL_WRITE_POOL);
    let wide = |time| wide_line(30, time).replacen("m ", "m v=2,", 1);
    let overwritten: String =
        (0..30).map(|v| wide_line(1, 3).replacen("m ", &format!("m v={v},"), 1)).collect();
    let body = format!("m v=1,w=1 1\n{}{}m v=3,w=3 2\nm w=4 3\n{overwritten}", wide(1), wide(2));
    assert_eq!(large.client().write("db=db&consistency=one", &body).status, 204);
    wait_until("the replica has fetched the lines", || small.log().contains("fetched missing writes"));
    large.stop();
    small.client().query_until("db", "SELECT v, w FROM m", "[[1,2,1],[2,3,3],[3,29,4]]");
    small.client().query_until("db", "SELECT count(s29) FROM m", "[0,2]");
}

#[test]
fn replicas_converge_after_a_batch_that_is_too_large_for_both() {
    let start = |join_address: &str, write_pool: &str| {
        let configuration = SMALL_WRITE_POOL.replace("1m", write_pool);
        Node::start_member_at("127.0.0.1", free_port(), join_address, &configuration, |_| {})
    };
    let mut larger = start("", "4m");
    let smaller = start(&larger.bind_address, "1m");
    let client = larger.client();
    client.query("", "CREATE DATABASE db WITH REPLICATION 2");
    // Anti-entropy skips the current shard group, so it cannot hide a missing repair.
    let now = std::time::UNIX_EPOCH.elapsed().expect("the clock is before 1970").as_nanos() as usize;
    wait_until("both nodes accept writes", || {
        client.write("db=db&consistency=all", &wide_line(1, now)).status == 204
    });
    // The first line fits both nodes, the second only the larger one, and the third neither.
    let body = [wide_line(1, now + 1), wide_line(30, now + 2), wide_line(100, now + 3)].concat();
    let reply = client.write("db=db", &body);
    assert_eq!(reply.status, 413, "{}", reply.body);
    wait_until("the replica has fetched the line", || smaller.log().contains("fetched missing writes"));
    assert_eq!(hint_statistic(&larger, "writeShardReq").unwrap_or(0), 0);
    client.query_until("db", "SELECT count(s) FROM m", ",3]]");
    larger.stop();
    smaller.client().query_until("db", "SELECT count(s) FROM m", ",3]]");
}
