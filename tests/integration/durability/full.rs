//! On a full file system, writes fail with 503 and report the free bytes, while reads keep working. Writes
//! resume without a restart once space is freed.
//!
//! Needs root to mount a file system. Run it with `scripts/test-long full`.

use std::time::{Duration, Instant};

use crate::support::volume::LossMode;
use crate::support::{Client, Node, Reply, Volume};

/// Maximum time for a node to notice that space was freed.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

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
fn full_disk_rejects_writes_until_space_is_freed() {
    let volume = Volume::with_bytes(LossMode::FilesystemShutdown, 160 << 20);
    let node = Node::start_in(&volume.path(), "[engine]\ncores = 2\nmemory = \"300m\"\n");
    let client = node.client();
    client.query("", "CREATE DATABASE db");
    let ballast = volume.path().join("ballast");
    std::fs::write(&ballast, vec![1; 40 << 20]).expect("failed to write the ballast file");

    let mut accepted_batches = 0;
    let rejected = loop {
        let reply = write(&client, accepted_batches);
        match reply.status {
            204 => accepted_batches += 1,
            _ => break reply,
        }
        assert!(accepted_batches < 2_000, "the disk never filled up");
    };
    assert_eq!(rejected.status, 503, "{}", rejected.body);
    assert!(
        rejected.body.contains("disk full: ") && rejected.body.contains(" bytes free"),
        "{}",
        rejected.body
    );
    assert!(rejected.header("retry-after").is_some());
    assert!(accepted_batches > 0);
    let health = client.request("GET", "/health", &[], b"");
    assert_eq!(health.status, 503, "{}", health.body);
    // The rejected write may be partially stored, so the exact count is unknown.
    let count = |client: &Client| client.query("db", "SELECT count(v) FROM m");
    assert!(count(&client).contains("[[0,"), "{}", count(&client));

    std::fs::remove_file(&ballast).expect("failed to remove the file");
    let freed_at = Instant::now();
    while write(&client, accepted_batches).status != 204 {
        assert!(
            freed_at.elapsed() < RECOVERY_TIMEOUT,
            "writes are still rejected after space was freed:\n{}",
            node.log()
        );
        std::thread::sleep(Duration::from_millis(100));
    }
    accepted_batches += 1;
    assert!(count(&client).contains(&format!("[0,{}]", accepted_batches * 5_000)), "{}", count(&client));
}
