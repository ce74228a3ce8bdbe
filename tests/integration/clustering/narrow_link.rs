//! Two nodes with a narrow link between them.

use std::time::Duration;

use crate::oracle::Random;
use crate::support::link::{Link, Side};
use crate::support::{Node, wait_until};

/// The hints need several times the `write-timeout`.
const CONFIGURATION: &str = "[engine]\ncores = 2\n[coordinator]\nwrite-timeout = \"2s\"\n\
                             [monitor]\nstore-enabled = false";
const HINT_BYTES: u64 = 300_000;
const ROWS_PER_WRITE: u64 = 1_000;

fn hint_bytes(node: &Node) -> u64 {
    let metrics = node.client().request("GET", "/metrics", &[], b"").body;
    let lines = metrics.lines().filter(|line| line.starts_with("tidemark_hint_bytes{"));
    lines.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum()
}

#[test]
fn hints_cross_a_narrow_link_once() {
    let link = Link::default();
    let near = Node::start_behind(&link, Side::Near, "", CONFIGURATION);
    let mut far = Node::start_behind(&link, Side::Far, &near.bind_address, CONFIGURATION);
    near.client().query("", "CREATE DATABASE db WITH REPLICATION 2");
    wait_until("both nodes accept a write", || {
        near.client().write("db=db&consistency=all", "m v=0i 0").status == 204
    });
    far.stop();
    let (mut random, mut rows) = (Random::new(1), 1);
    while hint_bytes(&near) < HINT_BYTES {
        let line = |row| format!("m,h=h{} v={}i {row}\n", row % 20, random.next() >> 1);
        let lines: String = (rows..rows + ROWS_PER_WRITE).map(line).collect();
        assert_eq!(near.client().write("db=db", &lines).status, 204);
        rows += ROWS_PER_WRITE;
    }
    link.shape(256_000, Duration::from_millis(100));
    let sent_before = link.bytes_sent_to(Side::Far);
    far.restart();
    let queued = hint_bytes(&near).max(HINT_BYTES);
    wait_until("the hints are gone", || hint_bytes(&near) == 0);
    let sent = link.bytes_sent_to(Side::Far) - sent_before;
    assert!(sent < queued * 3 / 2, "{sent} bytes were sent for {queued} bytes of hints");
    drop(near);
    far.client().query_until("db", "SELECT count(v) FROM m", &format!(",{rows}]"));
}
