//! Sends SIGKILL at random times under load. Every acknowledged write and delete must survive, and no
//! data may appear that was never written.
//!
//! `TIDEMARK_KILL_CYCLES` sets the number of kills (default 20). `TIDEMARK_KILL_SEED` reproduces a run's load
//! and kill times, as far as scheduling allows. `TIDEMARK_KILL_DELAY_MS` delays each kill, for slow machines.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use crate::oracle::Random;
use crate::oracle::random::env_number;
use crate::support::{Load, Node, wait_until};

/// Returns a configuration with a small cache and short cold durations, so that kills interrupt snapshots and
/// compactions. Callers vary `cores` so that recovery finds WALs of cores that no longer exist.
pub fn config_with_cores(cores: u64) -> String {
    format!(
        "[engine]\ncores = {cores}\n[data]\ncache-snapshot-memory-size = \"256k\"\n\
         cache-snapshot-write-cold-duration = \"100ms\"\ncompact-full-write-cold-duration = \"200ms\"\n"
    )
}

/// Returns the seed in the environment variable `name`, or a new one based on the current time.
pub fn seed(name: &str) -> u64 {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    env_number(name, since.map_or(1, |since| since.as_nanos() as u64 % 1_000_000_007))
}

/// The database is recreated after this many kills, because verification slows down as it grows.
const CYCLES_PER_DATABASE: u64 = 10;

#[test]
fn acknowledged_writes_survive_sigkill() {
    let cycles = env_number("TIDEMARK_KILL_CYCLES", 20);
    let seed = seed("TIDEMARK_KILL_SEED");
    let mut random = Random::new(seed);
    let mut node = Node::start(&config_with_cores(2));
    let mut load = Load::new(seed);
    let mut acknowledged = 0;
    for cycle in 0..cycles {
        if cycle % CYCLES_PER_DATABASE == 0 {
            acknowledged += load.acknowledged();
            assert!(!node.client().query("", "DROP DATABASE db").contains("error"));
            assert!(!node.client().query("", "CREATE DATABASE db").contains("error"));
            load = Load::new(random.next());
        }
        let client = node.client();
        let delay = Duration::from_millis(env_number("TIDEMARK_KILL_DELAY_MS", 0) + random.below(500));
        load.run(&client, || {
            std::thread::sleep(delay);
            node.kill();
        });
        node.configuration = config_with_cores(1 + random.below(2));
        node.restart();
        load.check(&node.client(), &format!("kill {cycle} of the run with seed {seed}"));
    }
    acknowledged += load.acknowledged();
    assert!(acknowledged as u64 > cycles, "too little load: {acknowledged} batches in {cycles} cycles");
}

/// Returns a line for each of 200 series with long keys. The request compresses to about 60 KB.
fn scrape(time: u64) -> String {
    let (mut random, path) = (Random::new(time), "/kubepods".repeat(50));
    let mut text = || String::from_iter((0..16).map(|_| format!("{:016x}", random.next())));
    (0..200).map(|id| format!("m,id={id},path={path} v={time}i,s=\"{}\" {time}\n", text())).collect()
}

#[test]
fn compressed_batches_in_recycled_wal_segments_survive_sigkill() {
    let mut random = Random::new(seed("TIDEMARK_KILL_SEED"));
    let mut node = Node::start("[engine]\ncores = 1\n[data]\ncache-snapshot-memory-size = \"2m\"");
    node.client().query("", "CREATE DATABASE db");
    let time = AtomicU64::new(0);
    for _ in 0..env_number("TIDEMARK_KILL_CYCLES", 20).div_ceil(10).min(8) {
        let client = node.client();
        let send = || client.try_request("POST", "/write?db=db", &[], scrape(time.load(Relaxed)).as_bytes());
        let count_spares = || {
            let metrics = client.request("GET", "/metrics", &[], b"").body;
            let line = metrics.lines().find(|line| line.starts_with("tidemark_wal_spares"));
            line.and_then(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).expect("no count of spares")
        };
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while let Some(reply) = send() {
                    time.fetch_add(u64::from(reply.status == 204), Relaxed);
                }
            });
            let killed = KillOnDrop(&mut node);
            let mut previous = 0;
            wait_until("a spare segment is reused", || {
                let spares = count_spares();
                spares < std::mem::replace(&mut previous, spares)
            });
            std::thread::sleep(Duration::from_millis(random.below(100)));
            drop(killed);
        });
        node.restart();
        let time = time.load(Relaxed);
        let expected = format!(",{},{}]", 200 * time, 100 * time * (time - 1));
        let result =
            node.client().query("db", &format!("SELECT count(s), sum(v) FROM m WHERE time < {time}"));
        assert!(result.contains(&expected), "{result} lacks {expected}");
    }
}

/// Ends the load even if the test fails.
struct KillOnDrop<'a>(&'a mut Node);

impl Drop for KillOnDrop<'_> {
    fn drop(&mut self) {
        self.0.kill();
    }
}
