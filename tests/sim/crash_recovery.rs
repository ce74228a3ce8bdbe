//! Crash and restart simulation of a single node. Each incarnation (one process lifetime) starts from the
//! disk that the previous one left, runs a workload, and ends with a random shutdown or fault.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use futures_lite::future::or;
use tidemark_engine::disk::sim::{SimDisk, SimOptions, StopMode};
use tidemark_runtime::Priority;
use tidemark_runtime::sim::Simulation;

use crate::node::Node;
use crate::oracle::{BatchState, Oracle, Random, Workload};

const INCARNATIONS_MAX: u64 = 5;
const CLIENTS: u64 = 3;
/// Maximum number of writes and deletes per client in one workload run.
const OPERATIONS_MAX: u64 = 30;
/// Maximum number of mutating disk operations before a power loss. A complete
/// incarnation makes about this many.
const DISK_OPERATIONS_MAX: u64 = 400;
/// Free space given to a full disk to let it recover.
const FREED_BYTES: u64 = 256 << 20;
/// Time allowed for the node to detect that its disk is full, or that it has space again.
const DISK_DETECTION_DELAY: Duration = Duration::from_secs(30);

/// Maximum number of times that a request is polled before its client disconnects.
const POLLS_MAX: u64 = 40;
/// An abandoned request takes effect within this time or not at all.
const ABANDONED_REQUEST_TIMEOUT: Duration = Duration::from_secs(12);
/// Number of distinct field names in the rows from `sparse_rows`. The oracle does not check these rows.
const SPARSE_FIELDS: u64 = 600;

const WORKLOAD: Workload = Workload {
    series: 6,
    lines: 24,
    // Each batch covers a day, so ten batches span several shard groups.
    line_interval_ns: 3_600_000_000_000,
    start_ns: 1_704_067_200_000_000_000,
};

/// How an incarnation ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StopKind {
    /// SIGTERM.
    Clean,
    /// The process is killed. Its unsynced writes survive in the page cache.
    Kill,
    /// Power is lost at the nth operation that modifies the disk.
    PowerLoss(u64),
    /// The nth write fails.
    WriteFails(u64),
    /// The nth sync fails.
    SyncFails(u64),
    /// The disk is temporarily full.
    DiskFull,
}

/// Event counts across all runs.
#[derive(Debug, Default)]
pub struct RunStats {
    incarnations: u64,
    acknowledged: u64,
    power_losses: u64,
    kills: u64,
    /// Incarnations in which a disk error made the node read-only.
    read_only: u64,
    full_disks: u64,
}

impl RunStats {
    pub fn covers_all_faults(&self) -> bool {
        let counts =
            [self.acknowledged / 100, self.power_losses, self.kills, self.read_only, self.full_disks];
        counts.iter().all(|count| *count > 0)
    }
}

/// Runs all incarnations for one seed and returns the final disk.
pub fn run(seed: u64, stats: &mut RunStats) -> Result<SimDisk, String> {
    let mut random = Random::new(seed);
    let delay_polls_max = if random.below(3) == 0 { 6 } else { 0 };
    let mut disk = SimDisk::with_options(SimOptions { seed, delay_polls_max, capacity_bytes: None });
    let oracle = Rc::new(RefCell::new(Oracle::new(WORKLOAD)));
    for index in 0..2 + random.below(INCARNATIONS_MAX - 1) {
        let end = match random.below(8) {
            0 => StopKind::Clean,
            1 => StopKind::Kill,
            2..=4 => StopKind::PowerLoss(random.below(DISK_OPERATIONS_MAX)),
            5 => StopKind::WriteFails(random.below(DISK_OPERATIONS_MAX / 4)),
            6 => StopKind::SyncFails(random.below(DISK_OPERATIONS_MAX / 8)),
            _ => StopKind::DiskFull,
        };
        let cores = 1 + random.below(3) as usize;
        let simulation = Simulation::new(random.next());
        if std::env::var_os("TIDEMARK_SIM_SEED").is_some() {
            println!("seed {seed}, incarnation {index}: {cores} cores, {end:?}");
        }
        let incarnation = Incarnation {
            simulation: simulation.clone(),
            disk: disk.clone(),
            cores,
            end,
            oracle: Rc::clone(&oracle),
        };
        let result = simulation.block_on(incarnation.run(random.next()));
        let outcome = result
            .map_err(|violation| format!("incarnation {index}, {cores} cores, {end:?}: {violation}"))?;
        stats.incarnations += 1;
        stats.read_only += u64::from(outcome == Outcome::ReadOnly);
        stats.full_disks += u64::from(outcome == Outcome::RecoveredFromFullDisk);
        disk = match end {
            StopKind::Clean => disk,
            StopKind::Kill => {
                stats.kills += 1;
                disk.kill()
            }
            // A fault may be followed by either a kill or a power loss.
            _ if random.below(4) == 0 => disk.kill(),
            _ => {
                stats.power_losses += 1;
                disk.crash()
            }
        };
    }
    // A final, fault-free incarnation checks that all data survived.
    let simulation = Simulation::new(random.next());
    let (cores, end) = (2, StopKind::Clean);
    let incarnation = Incarnation {
        simulation: simulation.clone(),
        disk: disk.clone(),
        cores,
        end,
        oracle: Rc::clone(&oracle),
    };
    simulation
        .block_on(incarnation.run(random.next()))
        .map_err(|violation| format!("final incarnation: {violation}"))?;
    stats.acknowledged += oracle.borrow().acknowledged_batches() as u64;
    Ok(disk)
}

/// The outcome of an incarnation.
#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    Normal,
    /// A disk fault made the node reject writes.
    ReadOnly,
    /// The disk filled up, and writes resumed after space was freed.
    RecoveredFromFullDisk,
}

/// Polls a request at most `polls_max` times. If it has not finished by then, drops it, as a disconnecting
/// client would, and returns `None`.
async fn poll_at_most<T>(request: impl Future<Output = T>, polls_max: u64) -> Option<T> {
    let (mut request, mut polls_left) = (pin!(request), polls_max);
    poll_fn(|context| {
        if polls_left == 0 {
            return Poll::Ready(None);
        }
        polls_left -= 1;
        request.as_mut().poll(context).map(Some)
    })
    .await
}

/// Returns rows of one series with a very wide schema: either many rows with few fields or one row with many.
fn sparse_rows(writer: u64, batch_number: u64, random: &mut Random) -> String {
    let (rows, fields_per_row) = [(0, 1), (60, 1), (6, 10), (1, 200)][random.below(4) as usize];
    let mut text = String::new();
    for row in 0..rows {
        let first = random.below(SPARSE_FIELDS);
        let fields: Vec<String> =
            (first..first + fields_per_row).map(|field| format!("f{field}={row}i")).collect();
        let time = WORKLOAD.start_ns + batch_number * 1_000 + row % (1 + random.below(rows));
        text.push_str(&format!("sparse,writer={writer} {} {time}\n", fields.join(",")));
    }
    text
}

struct Incarnation {
    simulation: Simulation,
    disk: SimDisk,
    cores: usize,
    end: StopKind,
    oracle: Rc<RefCell<Oracle>>,
}

impl Incarnation {
    async fn run(self, seed: u64) -> Result<Outcome, String> {
        match self.end {
            StopKind::PowerLoss(operations) => {
                self.disk.stop_at_change(self.disk.changes() + operations, StopMode::Hangs);
                let disk = self.disk.clone();
                let power_loss = async move {
                    disk.stopped().await;
                    Ok(Outcome::Normal)
                };
                or(power_loss, self.serve(seed)).await
            }
            _ => self.serve(seed).await,
        }
    }

    async fn serve(&self, seed: u64) -> Result<Outcome, String> {
        let mut random = Random::new(seed);
        let node = Rc::new(Node::start(&self.simulation, &self.disk, self.cores).await?);
        self.check_data(&node, "after startup").await?;
        // The database may be missing if its creation was never acknowledged.
        node.query(0, "CREATE DATABASE db").await?;
        match self.end {
            StopKind::WriteFails(after) => self.disk.fail_write(after),
            StopKind::SyncFails(after) => self.disk.fail_sync(after),
            _ => {}
        }
        let expects_disk_error = matches!(self.end, StopKind::WriteFails(_) | StopKind::SyncFails(_));
        let failures = self.run_workload(&node, &mut random).await;
        if !expects_disk_error && let Some(failure) = failures.first() {
            return Err(format!("request failed on a healthy disk: {failure}"));
        }
        self.simulation.runtime().sleep(Duration::from_millis(random.below(5000))).await;
        self.check_data(&node, "after the workload").await?;
        node.check_memory_pool_peaks().await?;
        let outcome = match self.end {
            StopKind::DiskFull => self.check_full_disk_recovery(&node, &mut random).await?,
            _ if expects_disk_error && self.disk.has_failed() => self.check_read_only(&node).await?,
            _ => Outcome::Normal,
        };
        if self.end == StopKind::Kill {
            return Ok(outcome);
        }
        let node = Rc::try_unwrap(node).map_err(|_| "a client still holds the node".to_owned())?;
        match node.close().await {
            // The disk may first fail during shutdown. That error is expected and loses no acknowledged data.
            Err(error) if outcome == Outcome::Normal && !self.disk.has_failed() => {
                Err(format!("shutdown failed: {error}"))
            }
            _ => Ok(outcome),
        }
    }

    /// Runs concurrent writers and a reader, and returns the writers' errors.
    async fn run_workload(&self, node: &Rc<Node>, random: &mut Random) -> Vec<String> {
        let (result_sender, results) = flume::unbounded();
        let keep_querying = Rc::new(Cell::new(true));
        for writer in 0..CLIENTS {
            let (node, oracle, result_sender) =
                (Rc::clone(node), Rc::clone(&self.oracle), result_sender.clone());
            let (runtime, mut random) = (self.simulation.runtime(), Random::new(random.next()));
            self.simulation.runtime().spawn(Priority::Ingest, async move {
                for _ in 0..random.below(OPERATIONS_MAX) {
                    let change = oracle.borrow_mut().begin(writer, true, &mut random);
                    let core = random.below(node.core_count() as u64) as usize;
                    let workload = oracle.borrow().workload;
                    // Occasionally the client disconnects before it gets a response.
                    let polls_max = if random.below(6) == 0 { random.below(POLLS_MAX) } else { u64::MAX };
                    let sparse = sparse_rows(writer, change.batch_number, &mut random);
                    let request = async {
                        match change.state {
                            BatchState::Version(version) => {
                                let lines = workload.lines(writer, change.batch_number, version) + &sparse;
                                node.write(core, &lines).await.map_err(|error| error.to_string())
                            }
                            BatchState::Absent => node
                                .query(core, &workload.delete_statement(writer, change.batch_number))
                                .await
                                .map(|_| ()),
                        }
                    };
                    match poll_at_most(request, polls_max).await {
                        Some(Ok(())) => oracle.borrow_mut().acknowledge(change),
                        Some(Err(error)) => {
                            let _ = result_sender.send(Some(error));
                        }
                        // The abandoned request may still take effect, so wait to keep later changes ordered
                        // after it.
                        None => runtime.sleep(ABANDONED_REQUEST_TIMEOUT).await,
                    }
                    if random.below(4) == 0 {
                        runtime.sleep(Duration::from_millis(random.below(800))).await;
                    }
                }
                let _ = result_sender.send(None);
            });
        }
        let (node, should_query, runtime) =
            (Rc::clone(node), Rc::clone(&keep_querying), self.simulation.runtime());
        let mut random = Random::new(random.next());
        self.simulation.runtime().spawn(Priority::Query, async move {
            while should_query.get() {
                let query = node.query(0, "SELECT mean(v), count(s) FROM m GROUP BY sid");
                let _ = poll_at_most(query, random.below(10 * POLLS_MAX)).await;
                // Run this rarely, because the wide schema produces many cells.
                if random.below(40) == 0 {
                    let _ = node.query(0, "SELECT * FROM sparse").await;
                }
                runtime.sleep(Duration::from_millis(70)).await;
            }
        });
        let (mut failures, mut active_writers) = (Vec::new(), CLIENTS);
        while active_writers > 0 {
            match results.recv_async().await {
                Ok(None) | Err(_) => active_writers -= 1,
                Ok(Some(error)) => failures.push(error),
            }
        }
        keep_querying.set(false);
        // Give the reader time to see the flag and exit.
        self.simulation.runtime().sleep(Duration::from_secs(1)).await;
        failures
    }

    async fn check_data(&self, node: &Node, when: &str) -> Result<(), String> {
        let stored = match node.read_all(node.core_count() - 1).await {
            Err(error) if error.contains("database not found") => Default::default(),
            stored => stored.map_err(|error| format!("{when}: {error}"))?,
        };
        self.oracle.borrow().verify(stored).map_err(|violation| format!("{when}: {violation}"))
    }

    /// Checks that after a failed write or sync every core is read-only, rejects writes and still serves all
    /// data.
    async fn check_read_only(&self, node: &Node) -> Result<Outcome, String> {
        let errors = node.write_errors().await;
        if errors.len() != node.core_count() || !errors.iter().all(|error| error.starts_with("read-only: ")) {
            return Err(format!("expected all cores to be read-only after a disk error, got {errors:?}"));
        }
        for core in 0..node.core_count() {
            let error = match node.write(core, "other v=1 1").await {
                Ok(()) => return Err("a write was acknowledged after a disk error".to_owned()),
                Err(error) => error,
            };
            if error.status() != 503 || error.retry_after().is_none() {
                return Err(format!(
                    "unexpected response from a read-only node, status {}: {error}",
                    error.status()
                ));
            }
        }
        self.check_data(node, "read-only").await?;
        Ok(Outcome::ReadOnly)
    }

    /// Fills the disk during a workload, then frees space and checks that the node recovers without a
    /// restart.
    async fn check_full_disk_recovery(
        &self,
        node: &Rc<Node>,
        random: &mut Random,
    ) -> Result<Outcome, String> {
        let runtime = self.simulation.runtime();
        self.disk.set_capacity(Some(self.disk.used_bytes() + (random.below(4) << 17)));
        for _ in 0..3 {
            for failure in self.run_workload(node, random).await {
                if !failure.contains("disk full: ") || !failure.contains(" bytes free") {
                    return Err(format!("unexpected error on a full disk: {failure}"));
                }
            }
            runtime.sleep(DISK_DETECTION_DELAY).await;
        }
        self.check_data(node, "on a full disk").await?;
        self.disk.set_capacity(Some(self.disk.used_bytes() + FREED_BYTES));
        runtime.sleep(DISK_DETECTION_DELAY).await;
        if let Some(failure) = self.run_workload(node, random).await.first() {
            return Err(format!("request failed after space was freed: {failure}"));
        }
        let errors = node.write_errors().await;
        if !errors.is_empty() {
            return Err(format!("cores are not writable after space was freed: {errors:?}"));
        }
        self.check_data(node, "after space was freed").await?;
        self.disk.set_capacity(None);
        Ok(Outcome::RecoveredFromFullDisk)
    }
}
