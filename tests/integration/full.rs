//! On a full file system, writes fail with 503 and report the free bytes, while reads keep working. Writes
//! resume without a restart once space is freed.
//!
//! Needs root to mount a file system. Run it with `scripts/test-long full`.

use std::time::{Duration, Instant};

use crate::support::volume::Loss;
use crate::support::{Client, Node, Reply, Volume};

/// Maximum time for a node to notice that space was freed.
const SEEN_MAX: Duration = Duration::from_secs(30);

fn batch(number: u64) -> String {
    (0..5_000u64)
        .map(|line| {
            let noise = (number * 5_000 + line).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            format!(
                "m,sid={} v={},w={}i {}\n",
                line % 50,
                noise as f64 / 3.0,
                noise >> 1,
                number * 5_000 + line
            )
        })
        .collect()
}

fn write(client: &Client, number: u64) -> Reply {
    client.write("db=db&precision=s", &batch(number))
}

#[test]
#[ignore = "needs root: scripts/test-long full"]
fn a_full_disk_is_told_reads_go_on_and_writes_resume_by_themselves() {
    let volume = Volume::with_bytes(Loss::Shutdown, 160 << 20);
    let node = Node::start_in(&volume.path(), "[engine]\ncores = 2\nmemory = \"300m\"\n");
    let client = node.client();
    client.query("", "CREATE DATABASE db");
    let ballast = volume.path().join("ballast");
    std::fs::write(&ballast, vec![1; 40 << 20]).expect("the ballast file fits");

    let mut taken = 0;
    let refused = loop {
        let reply = write(&client, taken);
        match reply.status {
            204 => taken += 1,
            _ => break reply,
        }
        assert!(taken < 2_000, "the disk never filled up");
    };
    assert_eq!(refused.status, 503, "{}", refused.body);
    assert!(refused.body.contains("disk full: ") && refused.body.contains(" bytes free"), "{}", refused.body);
    assert!(refused.header("retry-after").is_some());
    assert!(taken > 0);
    let health = client.request("GET", "/health", &[], b"");
    assert_eq!(health.status, 503, "{}", health.body);
    // The rejected write may be partially stored, so the exact count is unknown.
    let count = |client: &Client| client.query("db", "SELECT count(v) FROM m");
    assert!(count(&client).contains("[[0,"), "{}", count(&client));

    std::fs::remove_file(&ballast).expect("the ballast can be removed");
    let waiting = Instant::now();
    while write(&client, taken).status != 204 {
        assert!(
            waiting.elapsed() < SEEN_MAX,
            "writes are still rejected after space was freed:\n{}",
            node.log()
        );
        std::thread::sleep(Duration::from_millis(100));
    }
    taken += 1;
    assert!(count(&client).contains(&format!("[0,{}]", taken * 5_000)), "{}", count(&client));
}
