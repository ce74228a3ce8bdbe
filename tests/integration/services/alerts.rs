//! Failures must raise a counter that the packaged alert rules watch.

use std::io::Write;
use std::net::{TcpStream, UdpSocket};
use std::os::unix::fs::FileExt;

use crate::support::repository::find_files;
use crate::support::{Node, free_port, wait_until};

const RULES: &str = include_str!("../../../scripts/packaging/monitoring/alerts.yml");
const ADMIN: &str = "u=admin&p=secret";

/// Returns the sum of the counters whose increase fires `alert`.
pub(super) fn watched(node: &Node, alert: &str) -> u64 {
    let rule = RULES.split("- alert: Tidemark").find(|rule| rule.starts_with(alert)).expect("no such alert");
    let metrics = node.client().request("GET", &format!("/metrics?{ADMIN}"), &[], b"").body;
    let samples = metrics.lines().filter_map(|line| line.split_once('{'));
    let watched = samples.filter(|(name, _)| rule.contains(&format!("increase({name}[")));
    watched.filter_map(|(_, rest)| rest.rsplit(' ').next()?.parse::<u64>().ok()).sum()
}

fn node_with_auth(sections: &str) -> Node {
    let node = Node::start(&format!("auth-enabled = true\n[engine]\ncores = 1\n{sections}"));
    node.client().query("", "CREATE USER admin WITH PASSWORD 'secret' WITH ALL PRIVILEGES");
    node.client().request("POST", &format!("/query?{ADMIN}&q=CREATE+DATABASE+d"), &[], b"");
    node
}

#[test]
fn rejected_http_writes_are_watched() {
    let node = node_with_auth("");
    let check = |path: &str, login: &str, body: &str, expected: (u16, u64)| {
        let before = watched(&node, "WritesRejected");
        let reply = node.client().request("POST", &format!("{path}&{login}"), &[], body.as_bytes());
        assert_eq!((reply.status, watched(&node, "WritesRejected") - before), expected, "{path} {body}");
    };
    check("/write?db=d", ADMIN, "m v=1", (204, 0));
    check("/query?q=nonsense", ADMIN, "", (400, 0));
    check("/write?db=d", ADMIN, "m v=", (400, 1));
    check("/write?db=gone", ADMIN, "m v=1", (404, 1));
    check("/write?db=d", "u=admin&p=wrong", "m v=1", (401, 1));
    check("/api/v2/write?bucket=d", ADMIN, "m v=", (400, 1));
    check("/api/v3/write_lp?db=d", ADMIN, "m v=", (400, 1));
    check("/api/v1/prom/write?db=d", ADMIN, "nonsense", (400, 1));
}

#[test]
fn input_that_listeners_drop_is_watched() {
    let check = |kind: &str, keys: &str, input: &str| {
        let address = format!("127.0.0.1:{}", free_port());
        let common = "enabled = true\ndatabase = \"d\"\nbatch-timeout = \"20ms\"";
        let node = node_with_auth(&format!("[[{kind}]]\n{common}\nbind-address = {address:?}\n{keys}"));
        assert_eq!(watched(&node, "ListenerFailing"), 0);
        let sent = match kind {
            "udp" | "collectd" => {
                UdpSocket::bind("127.0.0.1:0").and_then(|it| it.send_to(input.as_bytes(), &address))
            }
            _ => TcpStream::connect(&address).and_then(|mut it| it.write(input.as_bytes())),
        };
        sent.expect("failed to write to the socket");
        wait_until(&format!("{kind} counts {input:?}"), || watched(&node, "ListenerFailing") == 1);
    };
    check("udp", "", "m v=\n");
    check("udp", "retention-policy = \"gone\"", "m v=1\n");
    check("tcp", "", "# auth admin:wrong\n");
    check("tcp", "", "# auth admin:secret\nm v=\n");
    check("graphite", "", "m x\n");
    check("graphite", "retention-policy = \"gone\"", "m 1\n");
    check("opentsdb", "", "put m x 1 a=b\n");
    check("collectd", "typesdb = \"/dev/null\"", "nonsense");
}

#[test]
fn only_lost_input_alerts_at_once() {
    let check = |kind: &str, keys: &str, input: &str, losses: u64| {
        let address = format!("127.0.0.1:{}", free_port());
        let common = "enabled = true\ndatabase = \"d\"\nbatch-timeout = \"20ms\"";
        let node = node_with_auth(&format!("[[{kind}]]\n{common}\nbind-address = {address:?}\n{keys}"));
        // The server may close the connection before it has read everything.
        let _ = match kind {
            "udp" => {
                UdpSocket::bind("127.0.0.1:0").and_then(|it| it.send_to(input.as_bytes(), &address)).map(drop)
            }
            _ => TcpStream::connect(&address).and_then(|mut it| it.write_all(input.as_bytes())),
        };
        wait_until(&format!("{kind} counts the input"), || watched(&node, "ListenerFailing") == 1);
        assert_eq!(watched(&node, "ListenerLostInput"), losses, "{kind} {keys}");
    };
    check("udp", "", "m v=\n", 0);
    check("udp", "retention-policy = \"gone\"", "m v=1\n", 1);
    check("graphite", "retention-policy = \"gone\"", "m 1\n", 1);
    check("graphite", "", &"m".repeat(2 << 20), 1);
    check("opentsdb", "", &format!("put {}", "m".repeat(2 << 20)), 1);
}

#[test]
fn datagrams_that_the_kernel_drops_are_watched() {
    for (kind, keys, line) in [("udp", "", "m v=1\n"), ("graphite", "protocol = \"udp\"\nudp-", "m 1\n")] {
        let address = format!("127.0.0.1:{}", free_port());
        let section =
            format!("[[{kind}]]\nenabled = true\nbind-address = {address:?}\n{keys}read-buffer = 4096");
        let (node, socket) =
            (node_with_auth(&section), UdpSocket::bind("127.0.0.1:0").expect("failed to bind"));
        let send = || socket.send_to(line.as_bytes(), &address).expect("failed to send a datagram");
        node.signal(libc::SIGSTOP);
        (0..1000).for_each(|_| _ = send());
        node.signal(libc::SIGCONT);
        // The kernel reports the drops with the next datagram.
        wait_until(&format!("{kind} counts the drops"), || {
            send() > 0 && watched(&node, "ListenerLostInput") > 0
        });
    }
}

#[test]
fn corruption_that_a_query_finds_is_watched() {
    let mut node = Node::start("[engine]\ncores = 1");
    node.client().query("", "CREATE DATABASE d");
    let lines: String = (0..100).map(|at| format!("m v={} {at}\n", at * at)).collect();
    assert_eq!(node.client().write("db=d", &lines).status, 204);
    node.stop();
    for path in find_files(node.data_root(), "tsm") {
        let file = std::fs::File::options().write(true).open(path).expect("failed to open a file");
        file.write_all_at(b"garbage", 16).expect("failed to overwrite a block");
    }
    node.restart();
    let before = watched(&node, "DataFileCorrupt");
    let response = node.client().query("d", "SELECT v FROM m");
    assert!(response.contains("error"), "{response}");
    wait_until("the corruption is counted", || watched(&node, "DataFileCorrupt") > before);
}
