//! Tests that a request stays within its allowance, and cannot take the memory that other requests need.

use std::io::{Read, Write};
use std::net::TcpStream;

use crate::support::{Client, Node, wait_until};

/// Gives requests an allowance of 16 MiB.
const LOW_MEMORY: &str = "[engine]\ncores = 1\nmemory = \"64m\"\n";

const FORM: (&str, &str) = ("Content-Type", "application/x-www-form-urlencoded");

fn start(configuration: &str) -> (Node, Client) {
    let node = Node::start(&format!("{configuration}{LOW_MEMORY}"));
    let client = node.client();
    client.query("", "CREATE DATABASE db");
    (node, client)
}

fn metric(client: &Client, name: &str) -> usize {
    let metrics = client.request("GET", "/metrics", &[], b"").body;
    let line = metrics.lines().find(|line| line.starts_with(&format!("tidemark_{name}")));
    line.and_then(|line| line.rsplit(' ').next()?.parse().ok()).expect("the metric is missing")
}

/// Sends the first `sent` bytes of a body of `length` bytes.
fn begin_upload(client: &Client, path: &str, length: usize, sent: usize) -> TcpStream {
    let mut stream = TcpStream::connect(&client.address).expect("failed to connect");
    let headers = format!("Host: x\r\nContent-Type: {}\r\nContent-Length: {length}", FORM.1);
    let request = format!("POST {path} HTTP/1.1\r\n{headers}\r\n\r\n{}", "#".repeat(sent));
    stream.write_all(request.as_bytes()).expect("failed to send the request");
    stream
}

#[test]
fn small_requests_do_not_expand_beyond_the_budget() {
    let (node, client) = start("");
    let idle_bytes = node.resident_bytes();
    let check = |path: &str, body: &[u8], status| {
        let reply = client.request("POST", &format!("{path}?db=db"), &[FORM], body);
        assert_eq!(reply.status, status, "{path}: {:.200}", reply.body);
        assert!(node.resident_bytes() < idle_bytes + (80 << 20), "{path}: {}", node.resident_bytes());
    };
    let snappy = |bytes: &[u8]| snap::raw::Encoder::new().compress_vec(bytes).unwrap();
    let repeated =
        format!("q=SELECT {}v FROM m&params={{\"a\":\"{}\"}}", "$a,".repeat(600), "x".repeat(100_000));
    check("/query", repeated.as_bytes(), 413);
    check("/ui/api/parse", repeated.as_bytes(), 413);
    check("/query", format!("q=SHOW USERS&params=[{}1]", "[1],".repeat(100_000)).as_bytes(), 413);
    check("/query", format!("q=SELECT v FROM /{}/", r"\pL".repeat(20_000)).as_bytes(), 413);
    check("/api/v1/prom/write", &snappy(&b"\x0a\0".repeat(2_000_000)), 204);
    check("/api/v1/prom/read", &snappy(&b"\x0a\0".repeat(1_000_000)), 400);
    check("/write", format!("m {}v=1", "a=1,".repeat(100_000)).as_bytes(), 400);
    wait_until("the memory is released", || metric(&client, "body_pool_bytes") == 0);
}

#[test]
fn unfinished_requests_do_not_block_others() {
    let (_node, client) = start("auth-enabled = true\n");
    client.query("", "CREATE USER root WITH PASSWORD 'x' WITH ALL PRIVILEGES");
    assert_eq!(client.request("POST", "/query", &[FORM], b"u=root&p=x&q=CREATE DATABASE db").status, 200);
    let _writes = [(); 2].map(|()| begin_upload(&client, "/write?db=db&u=root&p=x", 8 << 20, 10));
    let _anonymous_forms = [(); 10].map(|()| begin_upload(&client, "/query", 600_000, 60_000));
    assert_eq!(client.write("db=db&u=root&p=x", &"m v=1 1\n".repeat(20_000)).status, 204);
    let reply = client.request("POST", "/query?u=root&p=x", &[FORM], b"db=db&q=SELECT v FROM m");
    assert!(reply.body.contains(",1]]"), "{reply:?}");
}

#[test]
#[ignore = "waits for a sender to fall five seconds behind"]
fn stalled_upload_is_disconnected_when_another_write_waits() {
    let (_node, client) = start("");
    let _stalled = begin_upload(&client, "/write?db=db", 16 << 20, 15 << 20);
    wait_until("the upload is charged", || metric(&client, "body_pool_bytes") >= 15 << 20);
    assert_eq!(client.write("db=db", "m v=1").status, 204);
    assert!(metric(&client, "body_pool_bytes") >= 15 << 20, "a small write waited for the upload");
    let padding = format!("#{}\n", "x".repeat(1_000)).repeat(5_000);
    assert_eq!(client.write("db=db", &format!("{padding}m v=1")).status, 204);
}

#[test]
fn concurrent_writers_wait_for_memory() {
    let (_node, client) = start("");
    let padding = format!("#{}\n", "x".repeat(1_000)).repeat(2_000);
    std::thread::scope(|scope| {
        for writer in 0..24 {
            let (client, padding) = (&client, &padding);
            scope.spawn(move || {
                let (mut body, mut encoding) = (format!("{padding}m v=1 {writer}").into_bytes(), "identity");
                if writer % 2 == 0 {
                    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
                    gzip.write_all(&body).unwrap();
                    (body, encoding) = (gzip.finish().unwrap(), "gzip");
                }
                let reply = client.request("POST", "/write?db=db", &[("Content-Encoding", encoding)], &body);
                assert_eq!(reply.status, 204, "{}", reply.body);
            });
        }
    });
    assert!(client.query("db", "SELECT count(v) FROM m").contains("[0,24]"));
}

#[test]
fn write_that_outgrows_its_buffers_keeps_every_point() {
    let (_node, client) = start("");
    // Each line has its own list of fields.
    let line = |at| format!("m,t={} a{}=1,b{}=1,v={at} {at}\n", at % 7, at / 100, at % 100);
    assert_eq!(client.write("db=db", &(0..10_000).map(line).collect::<String>()).status, 204);
    let sum: u64 = (3..10_000).step_by(7).sum();
    assert!(client.query("db", "SELECT sum(v) FROM m WHERE t = '3'").contains(&format!("[0,{sum}]")));
    assert!(client.query("db", "SELECT count(a99), count(b5) FROM m").contains("[0,100,100]"));
    assert!(metric(&client, "batch_pool_bytes") <= 4 << 20);
}

#[test]
fn limit_on_regexes_does_not_shrink_as_cores_are_added() {
    let node = Node::start("[engine]\ncores = 4\nmemory = \"256m\"\n");
    let client = node.client();
    client.query("", "CREATE DATABASE db");
    assert_eq!(client.write("db=db", "m,h=aa v=7 1").status, 204);
    let query = format!("SELECT v FROM m WHERE {}", ["h =~ /a{2}/"; 14].join(" OR "));
    assert!(client.query("db", &query).contains(",7]]"));
}

#[test]
fn list_of_5000_hosts_is_matched_with_any_anchors() {
    let (_node, client) = start("");
    let host = |at| format!("ip-10-{at}.eu-west-1.compute.internal");
    let names = [host(7), host(8) + ":80", format!("a.{}", host(9)), host(5_000)];
    let line = |(name, value)| format!("m,host={name} s=\"{name}\",v={value} 1\n");
    assert_eq!(
        client.write("db=db", &String::from_iter(names.iter().zip([1, 2, 4, 8]).map(line))).status,
        204
    );
    let all = format!("({})", Vec::from_iter((0..5_000).map(host)).join("|").replace('.', r"\."));
    let check = |statement: &str, expected: &str| {
        let form = format!("q={}", statement.replace("ALL", &all));
        let reply = client.request("POST", "/query?db=db&epoch=s", &[FORM], form.as_bytes());
        assert!(reply.body.contains(expected), "{statement}: {:.200}", reply.body);
    };
    check("SELECT sum(v) FROM m WHERE host =~ /^ALL$/", "[0,1]");
    check("SELECT sum(v) FROM m WHERE host =~ /ALL$/", "[0,5]");
    check("SELECT sum(v) FROM m WHERE host !~ /ALL/", "[0,8]");
    check(r"SELECT sum(v) FROM m WHERE s =~ /^ALL:\d*$/", "[0,2]");
    check("DELETE FROM m WHERE host =~ /^ALL/%3B SELECT sum(v) FROM m", "[0,12]");
}

#[test]
fn largest_request_does_not_shrink_as_cores_are_added() {
    let node = Node::start("[engine]\ncores = 2\nmemory = \"128m\"\n");
    let client = node.client();
    client.query("", "CREATE DATABASE db");
    let gzip = |text: &str| {
        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        gzip.write_all(text.as_bytes()).and_then(|()| gzip.finish()).unwrap()
    };
    let write = |path: &str, encoding: &str, body: &[u8]| {
        let reply = client.request("POST", path, &[("Content-Encoding", encoding)], body);
        assert_eq!(reply.status, 204, "{path}: {}", reply.body);
    };
    let padding = format!("#{}\n", "x".repeat(10_000)).repeat(100);
    write("/write?db=db", "identity", (padding.repeat(20) + "m v=1 1").as_bytes());
    write("/api/v2/write?bucket=db", "gzip", &[gzip(&padding).repeat(20), gzip("m v=2 2")].concat());
    let query = |bytes: usize| {
        let form = format!("q=SELECT sum(v) FROM m&unused={}", "x".repeat(bytes));
        client.request("POST", "/query?db=db&epoch=s", &[FORM], form.as_bytes()).body
    };
    assert!(query(3 << 20).contains("[0,3]"));
    assert!(query(5 << 20).contains("12582912 bytes of memory; split it or raise [engine] memory"));
}

#[test]
fn large_gzip_writes_take_turns() {
    let (_node, client) = start("");
    let text = format!("#{}\n", "x".repeat(10_000)).repeat(1_400) + "m v=1 1";
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    let body = gzip.write_all(text.as_bytes()).and_then(|()| gzip.finish()).unwrap();
    std::thread::scope(|scope| {
        for _ in 0..5 {
            scope.spawn(|| {
                let reply = client.request("POST", "/write?db=db", &[("Content-Encoding", "gzip")], &body);
                assert_eq!(reply.status, 204, "{}", reply.body);
            });
        }
    });
}

#[test]
fn gzip_writes_that_seem_larger_than_they_are_all_succeed() {
    let (_node, client) = start("");
    // The start compresses far better than the rest.
    let mut text = format!("#{}\n", "x".repeat(10_000)).repeat(115);
    text.extend((0..17_000u64).map(|at| format!("#{:x}\n", at.pow(3).wrapping_mul(0x9e37_79b9_7f4a_7c15))));
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::best());
    let body = write!(gzip, "{text}m v=1 1").and_then(|()| gzip.finish()).unwrap();
    let (header, rest) = body.split_at(10);
    let begin = |_| {
        let mut stream = TcpStream::connect(&client.address).unwrap();
        let headers = format!("Content-Encoding: gzip\r\nContent-Length: {}", body.len());
        write!(stream, "POST /write?db=db HTTP/1.0\r\n{headers}\r\n\r\n").unwrap();
        stream.write_all(header).unwrap();
        stream
    };
    let streams: Vec<_> = (0..60).map(begin).collect();
    wait_until("the bodies hold memory", || metric(&client, "body_pool_bytes") > 4 << 20);
    std::thread::scope(|scope| {
        for mut stream in streams {
            scope.spawn(move || {
                let mut response = String::new();
                stream.write_all(rest).and_then(|()| stream.read_to_string(&mut response)).unwrap();
                assert!(response.contains(" 204 "), "{response}");
            });
        }
    });
}

#[test]
fn gzip_write_that_seems_large_passes_a_slow_upload() {
    let (_node, client) = start("");
    let mut slow = begin_upload(&client, "/write?db=db", 4 << 20, 0);
    let lines = "#23456789012345\n".repeat(1 << 17);
    slow.write_all(lines.as_bytes()).unwrap();
    wait_until("the upload is charged", || metric(&client, "body_pool_bytes") >= 2 << 20);
    let mut text = format!("#{}\n", "x".repeat(10_000)).repeat(115);
    text.extend((0..60_000u64).map(|at| format!("#{:x}\n", at.pow(3).wrapping_mul(0x9e37_79b9_7f4a_7c15))));
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    let body = write!(gzip, "{text}m v=1 1").and_then(|()| gzip.finish()).unwrap();
    assert_eq!(client.request("POST", "/write?db=db", &[("Content-Encoding", "gzip")], &body).status, 204);
    // The upload would have been disconnected if the write had waited for it.
    let mut status = [0; 12];
    slow.write_all(lines.as_bytes()).unwrap();
    slow.read_exact(&mut status).unwrap();
    assert_eq!(&status, b"HTTP/1.1 204");
}

#[test]
fn large_chunked_writes_take_turns() {
    let (_node, client) = start("");
    let text = format!("#{}\n", "x".repeat(9_998)).repeat(100);
    let chunk = format!("{:x}\r\n{text}\r\n", text.len());
    let begin = |_| {
        let mut stream = TcpStream::connect(&client.address).unwrap();
        let head = "POST /write?db=db HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n";
        stream.write_all((head.to_owned() + &chunk.repeat(4)).as_bytes()).unwrap();
        stream
    };
    let streams = [0, 1].map(begin);
    wait_until("both bodies hold memory", || metric(&client, "body_pool_bytes") >= 8_000_000);
    let rest = chunk.repeat(10) + "7\r\nm v=1 1\r\n0\r\n\r\n";
    std::thread::scope(|scope| {
        for mut stream in streams {
            let rest = rest.as_bytes();
            scope.spawn(move || {
                let mut status = [0; 12];
                stream.write_all(rest).and_then(|()| stream.read_exact(&mut status)).unwrap();
                assert_eq!(&status, b"HTTP/1.1 204");
            });
        }
    });
}
