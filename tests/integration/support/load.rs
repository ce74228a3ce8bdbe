//! An HTTP workload of writes, overwrites, deletes and queries, verified against the oracle (a model of
//! the data that the server may hold).

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use super::{Client, wait_until};
use crate::oracle::{BatchState, Change, Oracle, Random, StoredPoints, Workload};

const WRITERS: u64 = 3;

/// A hundred batches span a few weeks, and therefore several shard groups.
const WORKLOAD: Workload =
    Workload { series: 40, lines: 200, line_interval_ns: 120_000_000_000, start_ns: 0 };

/// A workload and its record of expected data. Valid until the database `db` is dropped.
pub struct Load {
    seed: u64,
    /// How many times the workload has been started. It is mixed into the seed, so that each run differs.
    rounds: u64,
    oracle: Mutex<Oracle>,
    acknowledgments: AtomicU64,
    /// Extra URL parameters for writes.
    parameters: &'static str,
    with_deletes: bool,
}

impl Load {
    pub fn new(seed: u64) -> Self {
        let oracle = Mutex::new(Oracle::new(WORKLOAD));
        Self {
            seed,
            rounds: 0,
            oracle,
            acknowledgments: AtomicU64::new(0),
            parameters: "",
            with_deletes: true,
        }
    }

    /// Writes at quorum and disables deletes, which are rejected while a node is unreachable.
    pub fn for_cluster(self) -> Self {
        Self { parameters: "&consistency=quorum", with_deletes: false, ..self }
    }

    /// Runs the workload in the background while calling `action`, and stops when it returns. `action` may
    /// kill the server.
    pub fn run(&mut self, client: &Client, action: impl FnOnce()) {
        self.run_on(std::slice::from_ref(client), |_| action());
    }

    /// Like [`run`](Self::run), but sends each change to a random node.
    pub fn run_on(&mut self, nodes: &[Client], action: impl FnOnce(&Self)) {
        self.rounds += 1;
        let stop = AtomicBool::new(false);
        std::thread::scope(|scope| {
            for writer in 0..WRITERS {
                let random = Random::new(self.seed ^ self.rounds << 8 ^ writer);
                let (load, stop) = (&*self, &stop);
                scope.spawn(move || load.write_until(nodes, writer, random, stop));
            }
            let stopped = &stop;
            scope.spawn(move || query_until_stopped(nodes, stopped));
            // Stops the threads even if `action` panics, because the scope waits for them.
            let _stop_guard = StopOnDrop(&stop);
            action(self);
        });
    }

    /// Waits until `count` more writes or deletes have been acknowledged.
    pub fn wait_for_acknowledgments(&self, count: u64) {
        let target = self.acknowledgments.load(Ordering::Relaxed) + count;
        wait_until("more changes are acknowledged", || {
            self.acknowledgments.load(Ordering::Relaxed) >= target
        });
    }

    fn write_until(&self, nodes: &[Client], writer: u64, mut random: Random, stop: &AtomicBool) {
        while !stop.load(Ordering::Relaxed) {
            let with_deletes = self.with_deletes;
            let change = self.oracle.lock().expect("lock poisoned").begin(writer, with_deletes, &mut random);
            match self.send(&nodes[random.below(nodes.len() as u64) as usize], change) {
                Some(true) => {
                    self.oracle.lock().expect("lock poisoned").acknowledge(change);
                    self.acknowledgments.fetch_add(1, Ordering::Relaxed);
                }
                Some(false) => {}
                // Another node may still be up.
                None if nodes.len() > 1 => std::thread::sleep(Duration::from_millis(10)),
                None => return,
            }
        }
    }

    /// Sends one change and returns whether it was acknowledged, or `None` if the server is unreachable.
    fn send(&self, client: &Client, change: Change) -> Option<bool> {
        let Change { writer, batch_number: number, state: content } = change;
        let reply = match content {
            BatchState::Version(version) => {
                let lines = WORKLOAD.lines(writer, number, version);
                client.try_request(
                    "POST",
                    &format!("/write?db=db{}", self.parameters),
                    &[],
                    lines.as_bytes(),
                )?
            }
            BatchState::Absent => client.try_query("db", &WORKLOAD.delete_statement(writer, number))?,
        };
        match (reply.status, reply.body.contains("\"error\"")) {
            (204, _) | (200, false) => Some(true),
            // A failing disk causes errors, which count as unacknowledged regardless of the message.
            (500.., _) | (200, true) => Some(false),
            (status, _) => panic!("{status}: {}", reply.body),
        }
    }

    /// Reads all points and verifies them against the oracle. `context` prefixes the failure message.
    pub fn check(&self, client: &Client, context: &str) {
        let result = self.oracle.lock().expect("lock poisoned").verify(read_all(client));
        result.unwrap_or_else(|error| panic!("{context}: {error}"));
    }

    /// Records that a backup of the server is starting.
    pub fn begin_backup(&self) {
        self.oracle.lock().expect("lock poisoned").begin_backup();
    }

    /// Like [`check`](Self::check), but verifies a server restored from the most recent backup.
    pub fn check_backup(&self, client: &Client, context: &str) {
        let backup_oracle = self.oracle.lock().expect("lock poisoned").for_backup();
        backup_oracle.verify(read_all(client)).unwrap_or_else(|error| panic!("{context}: {error}"));
    }

    /// Returns the number of batches whose latest write or delete was acknowledged.
    pub fn acknowledged(&self) -> usize {
        self.oracle.lock().expect("lock poisoned").acknowledged_batches()
    }
}

/// Sets the stop flag when dropped.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn query_until_stopped(nodes: &[Client], stop: &AtomicBool) {
    let statements =
        ["SELECT mean(v), count(s) FROM m GROUP BY sid", "SHOW SERIES LIMIT 10", "SELECT last(f) FROM m"];
    for (statement, client) in statements.iter().cycle().zip(nodes.iter().cycle()) {
        let is_unreachable = client.try_query("db", statement).is_none() && nodes.len() == 1;
        if stop.load(Ordering::Relaxed) || is_unreachable {
            return;
        }
    }
}

/// Returns all points of the workload.
pub fn read_all(client: &Client) -> StoredPoints {
    let text = client.query("db", "SELECT v, f, s FROM m GROUP BY sid");
    let json: serde_json::Value = serde_json::from_str(&text).expect("response is not JSON");
    assert!(json["results"][0]["error"].is_null(), "{text}");
    let mut stored = StoredPoints::new();
    for entry in json["results"][0]["series"].as_array().unwrap_or(&Vec::new()) {
        let series: u64 =
            entry["tags"]["sid"].as_str().expect("missing sid tag").parse().expect("invalid number");
        for row in entry["values"].as_array().expect("expected a JSON array") {
            let fields = (row[1].as_i64(), row[2].as_f64(), row[3].as_str());
            let (Some(v), Some(f), Some(s)) = fields else { panic!("a row without a field: {row}") };
            stored.insert((series, row[0].as_u64().expect("invalid timestamp")), (v, f, s.to_owned()));
        }
    }
    stored
}
