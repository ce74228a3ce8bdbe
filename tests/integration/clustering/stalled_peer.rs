//! A node stays within its memory budget while a peer does not respond.

use crate::support::{Node, free_port};

const CONFIGURATION: &str = "[engine]\ncores = 2\nmemory = \"128m\"\n[monitor]\nstore-enabled = false";
const WRITERS: usize = 8;

#[test]
#[ignore = "writes 100 MB to three nodes: scripts/test-long overload"]
fn writes_for_a_stalled_peer_stay_within_the_budget() {
    let start = |join: &str| Node::start_member_at("127.0.0.1", free_port(), join, CONFIGURATION, |_| {});
    let first = start("");
    let (_second, third) = (start(&first.bind_address), start(&first.bind_address));
    first.client().query("", "CREATE DATABASE db WITH REPLICATION 3");
    let (idle_bytes, client, text) = (first.resident_bytes(), first.client(), "x".repeat(50_000));
    let write = |consistency: &str, round: usize| {
        std::thread::scope(|scope| {
            for writer in 0..WRITERS {
                let lines: String =
                    (0..20).map(|at| format!("m,w={writer},h={at} v=1,s=\"{text}\" {round}\n")).collect();
                let client = &client;
                scope.spawn(move || {
                    let reply = client.write(&format!("db=db&consistency={consistency}"), &lines);
                    assert_eq!(reply.status, 204, "{}", reply.body);
                });
            }
        });
    };
    // These exceed the credit of each owner, and must wait for it.
    write("all", 0);
    third.signal(libc::SIGSTOP);
    for round in 1..12 {
        write("quorum", round);
        let used_mib = first.resident_bytes().saturating_sub(idle_bytes) >> 20;
        assert!(used_mib <= 160, "{used_mib} MiB in round {round}");
    }
    third.signal(libc::SIGCONT);
    let count = format!(",{}]", 12 * 20 * WRITERS);
    third.client().query_until("db", "SELECT count(v) FROM m", &count);
}
