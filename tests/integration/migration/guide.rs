//! Migrates a real InfluxDB as `docs/migration.md` describes. `scripts/test-long migration` runs these tests.

use std::collections::BTreeMap;
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use serde_json::Value;

use super::verify::{AWKWARD, AWKWARD_VALUES, verify, write_bytes};
use crate::oracle::Random;
use crate::oracle::random::env_number;
use crate::support::influxdb::InfluxDb;
use crate::support::points::{QUIET, execute};
use crate::support::repository::{Run, path_str};
use crate::support::{Client, Node, manual_page, wait_until};

const SECOND: i64 = 1_000_000_000;

/// A client that writes and overwrites, and repeats each write until it is acknowledged.
struct Writer {
    server: Mutex<Client>,
    /// The acknowledged values, by host and time.
    model: Mutex<BTreeMap<(u64, i64), u64>>,
    writes: AtomicU64,
    overwrites: AtomicBool,
    is_stopped: AtomicBool,
}

impl Writer {
    fn run(&self, random: &mut Random) {
        while !self.is_stopped.load(Ordering::Relaxed) {
            let mut keys = vec![(random.below(5), now())];
            if self.overwrites.load(Ordering::Relaxed) {
                keys.push((random.below(5), random.below(20) as i64 * 86_400 * SECOND));
            }
            let value = self.writes.load(Ordering::Relaxed);
            let lines = String::from_iter(
                keys.iter().map(|(host, time)| format!("m,host={host} v={value}i {time}\n")),
            );
            wait_until("a write is acknowledged", || {
                let server = self.server.lock().expect("poisoned").clone();
                server
                    .try_request("POST", "/write?db=telegraf", &[], lines.as_bytes())
                    .is_some_and(|it| it.status == 204)
            });
            self.model.lock().expect("poisoned").extend(keys.into_iter().map(|key| (key, value)));
            self.writes.fetch_add(1, Ordering::Relaxed);
            thread::sleep(Duration::from_millis(20));
        }
    }

    fn wait_for_writes(&self, count: u64) {
        let goal = self.writes.load(Ordering::Relaxed) + count;
        wait_until("more writes are acknowledged", || self.writes.load(Ordering::Relaxed) >= goal);
    }
}

/// Stops the writer even if the test fails.
struct StopOnDrop<'a>(&'a Writer);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.is_stopped.store(true, Ordering::Relaxed);
    }
}

fn now() -> i64 {
    chrono::Utc::now().timestamp_nanos_opt().expect("invalid time")
}

/// Returns the commands of the guide, with the addresses and paths of the test.
fn guide_commands(old: &InfluxDb, new: &Node) -> [Command; 5] {
    let page = manual_page("migration.md");
    let section = page.split("\n## ").find(|it| it.starts_with("Without downtime")).expect("no such section");
    let blocks = section.split("```sh").skip(1).filter_map(|it| it.split("```").next());
    let (root, port) = (path_str(old.dir.path()), old.client.address.replace("127.0.0.1:", ""));
    let commands =
        blocks.flat_map(str::lines).map(str::trim).filter(|it| !it.is_empty() && !it.starts_with('#'));
    let commands = commands.map(|line| {
        let line = line
            .replace("sudo ", "")
            .replace("/tmp/", "./")
            .replace("/var/lib/influxdb", root)
            .replace("new:8086", &new.client().address)
            .replace("old:8086", &old.client.address)
            .replace("influxd backup", &format!("influxd backup -host {}", old.backup_address))
            .replace("influx -", &format!("influx -host 127.0.0.1 -port {port} -"))
            .replace("tidemarkd ", concat!(env!("CARGO_BIN_EXE_tidemarkd"), " "));
        assert!(
            line.contains("127.0.0.1:") || line.contains(&port),
            "this command has no test address: {line}"
        );
        let mut command = Command::new("sh");
        command.args(["-c", &line]).current_dir(root);
        command
    });
    Vec::from_iter(commands).try_into().expect("the guide must have five commands")
}

/// Returns the integers in the field `v` of a measurement, by host and time.
fn read(node: &Node, measurement: &str) -> BTreeMap<(u64, i64), u64> {
    let response = node.client().query("telegraf", &format!("SELECT host, v FROM {measurement}"));
    let response: Value = serde_json::from_str(&response).expect("invalid JSON");
    let rows = response["results"][0]["series"][0]["values"].as_array().into_iter().flatten();
    let point = |row: &Value| Some(((row[1].as_str()?.parse().ok()?, row[0].as_i64()?), row[2].as_u64()?));
    rows.map(|row| point(row).expect("invalid row")).collect()
}

#[test]
#[ignore = "needs influxd"]
fn guide_loses_no_write_despite_overwrites_and_restarts() {
    for seed in 0..env_number("TIDEMARK_MIGRATIONS", 4) {
        println!("seed {seed}");
        follow_guide(seed);
    }
}

fn follow_guide(seed: u64) {
    let (mut old, mut new) = (InfluxDb::start(""), Node::start(QUIET));
    let [mut backup, mut import, mut subscribe, mut replace, mut finish] = guide_commands(&old, &new);
    old.client.query("", "CREATE DATABASE telegraf");
    let query = "SELECT sum(v) AS v INTO sums FROM m GROUP BY time(1s), host";
    old.client
        .query("", &format!("CREATE CONTINUOUS QUERY q ON telegraf RESAMPLE FOR 30s BEGIN {query} END"));
    let writer = Writer {
        server: Mutex::new(old.client.clone()),
        model: Mutex::default(),
        writes: 0.into(),
        overwrites: true.into(),
        is_stopped: false.into(),
    };
    let started = now();
    // InfluxDB drops what it cannot forward.
    let restart = |old: &mut InfluxDb, new: &mut Node, step: u64| {
        if step == seed % 4 || step == 3 {
            new.kill();
            writer.wait_for_writes(20);
            new.restart();
        }
        if step == (seed + 1) % 4 {
            old.restart();
        }
        writer.wait_for_writes(20);
    };
    thread::scope(|scope| {
        let _stop = StopOnDrop(&writer);
        scope.spawn(|| writer.run(&mut Random::new(seed)));
        writer.wait_for_writes(100);
        for (step, command) in (0..).zip([&mut backup, &mut import, &mut subscribe]) {
            Run::of(command).succeeds();
            restart(&mut old, &mut new, step);
        }
        // The comparison is still waiting for its differences to persist when the servers restart.
        let running = scope.spawn(move || Run::of(&mut replace));
        writer.wait_for_writes(30);
        restart(&mut old, &mut new, 3);
        println!("{}", running.join().expect("the command panicked").succeeds().prints("copied").text);
        writer.wait_for_writes(50);

        // An overwrite of one of InfluxDB's values would now count as a difference.
        writer.overwrites.store(false, Ordering::Relaxed);
        *writer.server.lock().expect("poisoned") = new.client();
        writer.wait_for_writes(100);
        old.stop();
        new.kill();
        new.restart();
        println!("{}", Run::of(&mut finish).succeeds().prints("verified").text);
        writer.wait_for_writes(20);
    });
    let model = writer.model.into_inner().expect("poisoned");
    assert_eq!(read(&new, "m"), model);
    let mut sums = BTreeMap::new();
    for ((host, time), value) in model.into_iter().filter(|((_, time), _)| *time >= started) {
        *sums.entry((host, time - time % SECOND)).or_default() += value;
    }
    wait_until("the continuous query has the result of every window", || read(&new, "sums") == sums);
    assert!(!execute(&new, "SHOW SUBSCRIPTIONS").contains("telegraf"));
}

#[test]
#[ignore = "needs influxd"]
fn awkward_values_are_copied_from_an_influxdb_with_limits_and_a_login() {
    let (old, new) = (
        InfluxDb::start("auth-enabled = true\nmax-row-limit = 2\n[coordinator]\nmax-select-series = 5"),
        Node::start(QUIET),
    );
    execute(&new, "CREATE DATABASE d");
    old.client.query("", "CREATE USER admin WITH PASSWORD 'p@ss %' WITH ALL PRIVILEGES");
    let send = |path: &str, body: &[u8]| {
        let reply = old.client.request("POST", &format!("/{path}&u=admin&p=p%40ss%20%25"), &[], body);
        assert!(reply.status < 300, "{}", reply.body);
    };
    send("query?q=CREATE+DATABASE+d", b"");
    send("write?db=d", AWKWARD);
    send("write?db=d", String::from_iter((0..30).map(|at| format!("many,host=h{at} v=1 1\n"))).as_bytes());
    write_bytes(&new.client(), b"many,host=h7 v=2 1");
    let url = format!("http://admin:p%40ss%20%25@{}", old.client.address);
    verify(&url.replace("p%40", ""), &new, "").fails_with("authorization failed");
    verify(&url, &new, "-replace").succeeds().prints(&format!("copied {} values", AWKWARD_VALUES + 30));
    send("write?db=d", b"system _name=1 1");
    verify(&url, &new, "-replace").fails_with("cannot read the field _name");
}
