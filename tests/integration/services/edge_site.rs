//! An edge server forwards overwrites through kills and outages. `scripts/test-long edge` runs the ignored
//! tests.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use serde_json::Value;

use crate::oracle::Random;
use crate::oracle::random::env_number;
use crate::support::edge::{self, drain};
use crate::support::influxdb::InfluxDb;
use crate::support::link::{Link, Side};
use crate::support::points::{QUIET, execute};
use crate::support::{Client, Node, free_port, wait_until, wait_within};

const WRITERS: u64 = 3;

/// Values by writer and time.
type Points = BTreeMap<(u64, u64), u64>;

/// Clients that repeat each write until it is acknowledged.
#[derive(Default)]
struct Writers {
    writes: AtomicU64,
    is_stopped: AtomicBool,
}

impl Writers {
    /// Each write overwrites some recent points. Older ones keep their values, so no mistake is covered up.
    fn run(&self, client: &Client, writer: u64, seed: u64) -> Points {
        let (mut random, mut points, mut end) = (Random::new(seed + writer), Points::new(), 100);
        while !self.is_stopped.load(Ordering::Relaxed) {
            // Large writes are compressed before they are queued, and small ones when they are sent.
            let count = if random.below(100) == 0 { 2000 } else { 10 };
            let times = (end - random.below(100))..end + count;
            let lines = times.clone().map(|time| format!("m,writer={writer} v={end}i {time}\n"));
            let lines = String::from_iter(lines);
            wait_until("a write is acknowledged", || {
                let reply = client.try_request("POST", "/write?db=d", &[], lines.as_bytes());
                reply.is_some_and(|reply| reply.status == 204)
            });
            points.extend(times.map(|time| ((writer, time), end)));
            end += count;
            self.writes.fetch_add(1, Ordering::Relaxed);
            thread::sleep(Duration::from_millis(20));
        }
        points
    }

    fn wait_for_writes(&self, count: u64) {
        let goal = self.writes.load(Ordering::Relaxed) + count;
        wait_until("more writes are acknowledged", || self.writes.load(Ordering::Relaxed) >= goal);
    }
}

/// Stops the writers even if the test fails.
struct StopOnDrop<'a>(&'a Writers);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.is_stopped.store(true, Ordering::Relaxed);
    }
}

fn stored(client: &Client) -> Points {
    let mut points = Points::new();
    for writer in 0..WRITERS {
        let response = client.query("d", &format!("SELECT v FROM m WHERE writer = '{writer}'"));
        let json: Value = serde_json::from_str(&response).expect("invalid JSON");
        let rows = json["results"][0]["series"][0]["values"].as_array().expect("no rows");
        let number = |value: &Value| value.as_u64().expect("not a number");
        points.extend(rows.iter().map(|row| ((writer, number(&row[0])), number(&row[1]))));
    }
    points
}

/// Kills the edge server and a destination by turns. The link is down during a third of the kills.
fn check_kills(kills: u64, mut influxdb: Option<InfluxDb>) {
    let seed = env_number("TIDEMARK_EDGE_SEED", 1);
    let (mut random, mut center, link) = (Random::new(seed), Node::start(QUIET), Link::default());
    let mut servers = Vec::from_iter(influxdb.iter().map(|server| server.client.clone()));
    servers.push(center.client());
    let urls = Vec::from_iter(servers.iter().map(|server| {
        server.query("", "CREATE DATABASE d");
        format!("http://{}", link.relay("127.0.0.1:0", &server.address, Side::Far))
    }));
    link.shape(2_000_000, Duration::from_millis(100));
    let mut edge = edge::start(2, "", &urls);
    let (client, writers) = (&edge.client(), &Writers::default());
    let expected: Points = thread::scope(|scope| {
        let stop = StopOnDrop(writers);
        let threads =
            Vec::from_iter((0..WRITERS).map(|at| scope.spawn(move || writers.run(client, at, seed))));
        for kill in 0..kills {
            // Most kills should hit senders that have resumed.
            writers.wait_for_writes(50 + random.below(400));
            link.set_down(kill % 3 == 2);
            writers.wait_for_writes(random.below(50));
            match (kill % 4, &mut influxdb) {
                (1, Some(influxdb)) => influxdb.restart(),
                (turn, _) => {
                    let node = if turn % 2 == 0 { &mut edge } else { &mut center };
                    node.kill();
                    node.restart();
                }
            }
            link.set_down(false);
        }
        drop(stop);
        threads.into_iter().flat_map(|thread| thread.join().expect("a writer has panicked")).collect()
    });
    let [sent, dropped, rejected] = drain(&edge);
    println!("seed {seed}: {kills} kills, {} points, {sent} lines sent", expected.len());
    assert_eq!((dropped, rejected), (0, 0));
    for server in servers.iter().chain([client]) {
        let stored = stored(server);
        let wrong = expected.iter().find(|(key, value)| stored.get(key) != Some(value));
        assert_eq!((wrong, stored.len()), (None, expected.len()), "seed {seed}, {}", server.address);
    }
}

#[test]
fn center_matches_the_edge_after_kills_and_outages() {
    check_kills(4, None);
}

#[test]
#[ignore = "needs influxd"]
fn center_and_influxdb_match_the_edge_after_kills_and_outages() {
    check_kills(env_number("TIDEMARK_EDGE_KILLS", 20), Some(InfluxDb::start("")));
}

#[test]
#[ignore = "needs influxd"]
fn lines_that_influxdb_cannot_parse_hold_up_no_others() {
    let influxdb = InfluxDb::start("");
    influxdb.client.query("", "CREATE DATABASE d");
    let edge = edge::start(1, "", &[format!("http://{}", influxdb.client.address)]);
    // InfluxDB 1.x has no unsigned integers. Its response quotes each such line, far beyond what is read.
    let line = |time| format!("m {} {time}\n", if time < 10_000 || time % 2 == 0 { "u=1u" } else { "v=1" });
    let body = String::from_iter((0..30_000).map(line));
    assert_eq!(edge.client().write("db=d&unsigned=true", &body).status, 204);
    let [sent, _, rejected] = drain(&edge);
    assert!(sent + rejected == 30_000 && (1000..=20_000).contains(&rejected), "{sent} {rejected}");
    assert!(influxdb.client.query("d", "SELECT count(v) FROM m").contains(",10000]"));
}

#[test]
#[ignore = "takes over a minute"]
fn stalled_subscription_is_a_problem_until_it_delivers() {
    let edge = edge::start(1, "", &[format!("http://127.0.0.1:{}", free_port())]);
    edge::write(&edge, "m v=1 1");
    let is_stalled = || execute(&edge, "SHOW PROBLEMS").contains("subscription_stalled");
    assert!(wait_within(Duration::from_secs(120), "the problem is listed", is_stalled).as_secs() >= 55);
    let center = Node::start(QUIET);
    execute(&center, "CREATE DATABASE d");
    execute(&edge, &format!("ALTER SUBSCRIPTION up ON d.autogen DESTINATIONS ALL '{}'", edge::url(&center)));
    assert_eq!(drain(&edge), [1, 0, 0]);
    wait_until("the problem has ended", || !is_stalled());
}
