//! On a full file system, writes fail with 503 and report the free bytes, while reads keep working. Writes
//! resume without a restart once space is freed.
//!
//! Needs root to mount a file system. Run it with `scripts/test-long full`.

use std::fs::File;
use std::io::Write;
use std::time::{Duration, Instant};

use crate::support::points::node_with;
use crate::support::repository::{Fault, Repository, path_str};
use crate::support::volume::LossMode;
use crate::support::{Client, Node, Reply, Volume, wait_within};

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

/// Takes all free space, including the blocks that the file system keeps for root.
fn fill(volume: &Volume) {
    let file = File::options().create(true).append(true).open(volume.path().join("ballast"));
    let mut file = file.expect("failed to open the ballast file");
    for bytes in [1 << 20, 1 << 10] {
        while file.write_all(&vec![1; bytes]).is_ok() {}
        file.sync_all().expect("failed to sync the ballast file");
    }
}

#[test]
#[ignore = "needs root: scripts/test-long full"]
fn disk_without_a_free_byte_is_emptied_through_the_server() {
    let mut state = 1u64;
    let mut noise = || {
        state = state.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
        char::from(b'#' + (state >> 32) as u8 % 56)
    };
    let mut line =
        |at| format!("m,s={} v=\"{}\" {at}\n", at % 8, String::from_iter((0..50_000).map(|_| noise())));
    let lines: Vec<String> = (0..2000).map(&mut line).collect();
    for (database, statement) in [
        ("db", "DROP MEASUREMENT m"),
        ("large", "DROP DATABASE large"),
        ("large", "ALTER RETENTION POLICY autogen ON large DURATION 7d"),
    ] {
        let mut volume = Volume::with_bytes(LossMode::FilesystemShutdown, 400 << 20);
        let configuration = "[engine]\ncores = 2\nmemory = \"600m\"\n[retention]\ncheck-interval = \"1s\"\n";
        let mut node = Node::start_in(&volume.path(), configuration);
        node.client().query("", "CREATE DATABASE db; CREATE DATABASE large");
        let kept = "kept v=1,w=1 1\nkept v=2 2\nkept,t=a v=3 3";
        for lines in lines.chunks(50) {
            assert_eq!(node.client().write(&format!("db={database}"), &lines.concat()).status, 204);
            assert_eq!(node.client().write("db=db", kept).status, 204);
        }
        node.kill();
        fill(&volume);
        // The node does not become ready while its disk is full.
        node.spawn();
        wait_within(RECOVERY_TIMEOUT, "the node serves queries", || {
            node.client().try_query("", "SHOW DATABASES").is_some_and(|reply| reply.status == 200)
        });
        let deletes =
            ["DELETE FROM kept WHERE time = 2", "DROP SERIES WHERE t = 'a'", "DROP FIELD w FROM kept"];
        for statement in deletes.into_iter().chain([statement]) {
            fill(&volume);
            let reply = node.client().query("db", statement);
            assert!(!reply.contains("error"), "{statement}: {reply}");
        }
        wait_within(RECOVERY_TIMEOUT, "writes resume", || {
            node.client().write("db=db", "new v=1").status == 204
        });
        volume.cut_power();
        node.kill();
        volume.restore_power();
        node.restart();
        let rows = node.client().query("db", "SELECT * FROM kept, m");
        assert!(rows.contains("\"values\":[[1,1]]"), "{statement}: {rows}");
    }
}

#[test]
#[ignore = "needs root: scripts/test-long full"]
fn fill_gaps_needs_work_space_for_about_two_copies_of_the_shard() {
    let (node, repository) = (node_with(&[]), Repository::new());
    let client = node.client();
    client.query("", "CREATE DATABASE db");
    let back_up = |batches: std::ops::Range<u64>| {
        batches.for_each(|number| assert_eq!(write(&client, number).status, 204));
        repository.snapshot(&node, "");
    };
    back_up(0..20);
    back_up(20..40);
    let intact = repository.files("tsm");
    back_up(40..41);
    let lost = repository.files("tsm").into_iter().find(|path| !intact.contains(path));
    Fault::Remove.apply(&lost.expect("no new file"));

    let volume = Volume::with_bytes(LossMode::FilesystemShutdown, 64 << 20);
    let shard_bytes: u64 = intact.iter().map(|path| path.metadata().expect("no file").len()).sum();
    let room = volume.path().join("room");
    std::fs::write(&room, vec![1; shard_bytes as usize * 5 / 2]).expect("failed to write the file");
    fill(&volume);
    std::fs::remove_file(&room).expect("failed to remove the file");
    let flags = format!("-fill-gaps -db db -newdb e -work {}", path_str(&volume.path()));
    repository.restore(&node, &flags).fails_with("fills the gap");
    let count = client.query("e", "SELECT count(v) FROM m");
    assert!(count.contains("[[0,200000]]"), "{count}");
}
