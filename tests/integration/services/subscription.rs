//! Subscriptions forward writes to their destinations.

use std::io::{BufRead, BufReader};
use std::net::{TcpListener, UdpSocket};
use std::time::Duration;

use crate::support::receiver::SELF_SIGNED_PEM;
use crate::support::{Node, Receiver, free_port, wait_until};

#[test]
fn subscribers_receive_writes_in_nanoseconds() {
    let node = Node::start("");
    let client = node.client();
    client.query("", "CREATE DATABASE db");
    let (first, second) = (Receiver::start(204), Receiver::start(204));
    let create = format!(
        "CREATE SUBSCRIPTION s ON db.autogen DESTINATIONS ALL 'http://me:pass@127.0.0.1:{}', \
         'http://127.0.0.1:{}'",
        first.port, second.port
    );
    assert_eq!(client.query("", &create), r#"{"results":[{"statement_id":0}]}"#);
    assert_eq!(client.write("db=db&precision=s", "cpu,host=a value=1 5\ncpu,host=b value=2 6\n").status, 204);
    // The valid lines of a partial write are forwarded.
    assert_eq!(client.write("db=db&precision=s", "bad\ncpu,host=c value=3 7\n").status, 400);
    for receiver in [&first, &second] {
        let requests = receiver.wait_for_lines(3);
        assert!(
            requests[0].head.starts_with("POST /write?consistency=&db=db&precision=ns&rp=autogen HTTP/1.1")
        );
        let mut lines: Vec<_> = requests.iter().flat_map(|request| request.body.lines()).collect();
        lines.sort_unstable();
        assert_eq!(
            lines,
            [
                "cpu,host=a value=1 5000000000",
                "cpu,host=b value=2 6000000000",
                "cpu,host=c value=3 7000000000"
            ]
        );
    }
    let request_head = first.wait_for_lines(3)[0].head.to_lowercase();
    assert!(request_head.contains("authorization: basic bwu6cgfzcw=="), "{request_head}");

    let stats = client.query("", "SHOW STATS FOR 'subscriber'");
    assert!(stats.contains(&format!(r#""destination":"http://127.0.0.1:{}""#, first.port)), "{stats}");
    client.query("", "DROP SUBSCRIPTION s ON db.autogen");
    client.write("db=db", "cpu value=9 9\n");
    std::thread::sleep(Duration::from_millis(300));
    assert_eq!(first.wait_for_lines(3).iter().map(|request| request.body.lines().count()).sum::<usize>(), 3);
}

#[test]
fn any_subscription_fails_over_and_survives_restart() {
    let mut node = Node::start("");
    let receiver = Receiver::start(204);
    // Nothing listens on the first destination.
    let create = format!(
        "CREATE DATABASE db; CREATE SUBSCRIPTION s ON db.autogen DESTINATIONS ANY 'http://127.0.0.1:{}', \
         'http://127.0.0.1:{}'",
        free_port(),
        receiver.port
    );
    node.client().query("", &create);
    for at in 0..4 {
        assert_eq!(node.client().write("db=db", &format!("m v={at} {at}\n")).status, 204);
    }
    receiver.wait_for_lines(4);
    node.kill();
    node.restart();
    assert_eq!(node.client().write("db=db", "m v=5 5\n").status, 204);
    receiver.wait_for_lines(5);
}

#[test]
fn queued_points_are_sent_with_the_new_name() {
    let node = Node::start("");
    let listener = TcpListener::bind("127.0.0.1:0").expect("failed to bind a socket");
    listener.set_nonblocking(true).expect("failed to configure the socket");
    subscribe(&node, &[listener.local_addr().expect("failed to get the local address").to_string()]);
    let accept = || {
        let mut accepted = None;
        wait_until("the node connects", || {
            accepted = listener.accept().ok();
            accepted.is_some()
        });
        accepted.expect("no connection").0
    };
    assert_eq!(node.client().write("db=db", "m v=1 1\n").status, 204);
    let first_attempt = accept();
    node.client().query("", "ALTER DATABASE db RENAME TO old; CREATE DATABASE db");
    drop(first_attempt);
    let mut line = String::new();
    BufReader::new(accept()).read_line(&mut line).expect("failed to read the request");
    assert!(line.contains("&db=old&"), "{line}");
}

#[test]
fn udp_subscribers_receive_complete_lines() {
    let node = Node::start("");
    let client = node.client();
    let socket = UdpSocket::bind("127.0.0.1:0").expect("failed to bind a socket");
    socket.set_read_timeout(Some(Duration::from_secs(20))).expect("failed to set the timeout");
    let port = socket.local_addr().expect("failed to get the local address").port();
    client.query(
        "",
        &format!(
            "CREATE DATABASE db; \
             CREATE SUBSCRIPTION s ON db.autogen DESTINATIONS ALL 'udp://127.0.0.1:{port}'"
        ),
    );
    client.write("db=db", "m,t=a v=1 1\nm,t=b v=2 2\n");
    let mut buffer = [0; 2048];
    let count = socket.recv(&mut buffer).expect("no datagram received");
    assert_eq!(std::str::from_utf8(&buffer[..count]), Ok("m,t=a v=1 1\nm,t=b v=2 2\n"));
}

#[test]
fn https_subscribers_need_a_trusted_certificate() {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let trusted = dir.path().join("trusted.pem");
    std::fs::write(&trusted, SELF_SIGNED_PEM).expect("failed to write the file");
    let create = |port: u16| {
        format!(
            "CREATE DATABASE db; CREATE SUBSCRIPTION s ON db.autogen DESTINATIONS ALL \
             'https://127.0.0.1:{port}'"
        )
    };
    for trust in [format!("ca-certs = {trusted:?}"), "insecure-skip-verify = true".to_owned()] {
        let node = Node::start(&format!("[subscriber]\n{trust}\n"));
        let receiver = Receiver::start_tls(204);
        node.client().query("", &create(receiver.port));
        assert_eq!(node.client().write("db=db", "m,t=a v=1 1\n").status, 204);
        assert_eq!(receiver.wait_for_lines(1)[0].body, "m,t=a v=1 1\n");
    }
    // By default, the self-signed certificate is not trusted.
    let node = Node::start("");
    let receiver = Receiver::start_tls(204);
    node.client().query("", &create(receiver.port));
    assert_eq!(node.client().write("db=db", "m,t=a v=1 1\n").status, 204);
    let failures = || {
        let response = node.client().query("", "SHOW STATS FOR 'subscriber'");
        let json: serde_json::Value = serde_json::from_str(&response).expect("response is not JSON");
        let series = json["results"][0]["series"].as_array().cloned().unwrap_or_default();
        let last = series.into_iter().rfind(|series| series["tags"]["destination"].is_string());
        last.map_or(0, |series| {
            assert_eq!(series["columns"][2], "writeFailures");
            series["values"][0][2].as_i64().unwrap_or(0)
        })
    };
    wait_until("the failure is counted", || failures() > 0);
    assert!(receiver.requests().is_empty());
}

/// Makes `node` forward the writes of the database `db` to the HTTP addresses in `destinations`.
fn subscribe(node: &Node, destinations: &[String]) {
    let urls: Vec<_> = destinations.iter().map(|address| format!("'http://{address}'")).collect();
    let create = format!(
        "CREATE DATABASE db; CREATE SUBSCRIPTION s ON db.autogen DESTINATIONS ALL {}",
        urls.join(", ")
    );
    assert!(!node.client().query("", &create).contains("error"));
}

fn metric_total(node: &Node, name: &str) -> u64 {
    let metrics = node.client().request("GET", "/metrics", &[], b"").body;
    let values = metrics.lines().filter(|line| line.starts_with(&format!("{name}{{")));
    values.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum()
}

#[test]
fn loops_end_and_chains_keep_working() {
    let [a, b, c] = [(); 3].map(|()| Node::start("[monitor]\nstore-enabled = false\n[engine]\ncores = 1"));
    let (address, receiver) = (|node: &Node| node.client().address, Receiver::start(204));
    subscribe(&a, &[address(&a), address(&b)]);
    subscribe(&b, &[address(&a), address(&c)]);
    subscribe(&c, &[format!("127.0.0.1:{}", receiver.port)]);
    assert_eq!(a.client().write("db=db", "m v=1 1\n").status, 204);

    let head = receiver.wait_for_lines(1)[0].head.to_lowercase();
    let path = head.lines().find_map(|line| line.strip_prefix("x-tidemark-forwarded-by: "));
    assert_eq!(path.map(|path| path.split(',').count()), Some(3), "{head}");
    // The write returns to the first cluster once directly and once through the second.
    wait_until("both copies have returned", || {
        metric_total(&a, "tidemark_write_requests_total") >= 3
            && metric_total(&a, "tidemark_write_requests_active") == 0
    });
    assert_eq!([&a, &b, &c].map(|node| metric_total(node, "tidemark_store_points_total")), [1; 3]);
    let warnings = || a.log().matches("a subscription sent back to this cluster").count();
    wait_until("the loop is logged", || warnings() > 0);
    assert_eq!(warnings(), 1);
}
