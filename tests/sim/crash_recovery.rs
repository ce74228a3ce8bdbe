//! Crash and restart simulation of a single node. Each incarnation starts from the disk that the previous one
//! left, runs a workload, and ends with a random shutdown or fault.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use futures_lite::future::or;
use tidemark_engine::disk::sim::{SimDisk, SimOptions, Stopped};
use tidemark_runtime::Priority;
use tidemark_runtime::sim::Simulation;

use crate::node::Node;
use crate::oracle::{Book, Content, Random, Shape};

const LIVES_MAX: u64 = 5;
const CLIENTS: u64 = 3;
/// Maximum number of writes and deletes per client in one workload run.
const CHANGES_MAX: u64 = 30;
/// Maximum number of disk changes before a power loss. A complete incarnation makes about this many.
const DISK_CHANGES_MAX: u64 = 400;
/// Free space given to a full disk to let it recover.
const ROOM_BYTES: u64 = 256 << 20;
/// Time allowed for the node to detect that its disk is full, or that it has space again.
const NOTICED: Duration = Duration::from_secs(30);

/// Maximum number of polls before a disconnecting client drops its request.
const POLLS_MAX: u64 = 40;
/// An abandoned request takes effect within this time or not at all.
const UNANSWERED_MAX: Duration = Duration::from_secs(12);
/// Range of field numbers in the sparse rows, which the oracle does not check.
const ODD_FIELDS: u64 = 600;

const SHAPE: Shape = Shape {
    series: 6,
    lines: 24,
    // Each batch covers a day, so ten batches span several shard groups.
    line_ns: 3_600_000_000_000,
    start_ns: 1_704_067_200_000_000_000,
};

/// How an incarnation ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    /// SIGTERM.
    Clean,
    /// The process is killed. Its unsynced writes survive in the page cache.
    Kill,
    /// Power is lost at the nth disk change.
    Power(u64),
    /// The nth write fails.
    WriteFails(u64),
    /// The nth sync fails.
    SyncFails(u64),
    /// The disk is temporarily full.
    Full,
}

/// Event counts across all runs.
#[derive(Debug, Default)]
pub struct Tally {
    lives: u64,
    acknowledged: u64,
    powers: u64,
    kills: u64,
    refusals: u64,
    fulls: u64,
}

impl Tally {
    pub fn is_rich(&self) -> bool {
        let each = [self.acknowledged / 100, self.powers, self.kills, self.refusals, self.fulls];
        each.iter().all(|count| *count > 0)
    }
}

/// Runs all incarnations for one seed and returns the final disk.
pub fn run(seed: u64, tally: &mut Tally) -> Result<SimDisk, String> {
    let mut random = Random::new(seed);
    let polls_max = if random.below(3) == 0 { 6 } else { 0 };
    let mut disk = SimDisk::with_options(SimOptions { seed, polls_max, capacity_bytes: None });
    let book = Rc::new(RefCell::new(Book::new(SHAPE)));
    for life in 0..2 + random.below(LIVES_MAX - 1) {
        let end = match random.below(8) {
            0 => End::Clean,
            1 => End::Kill,
            2..=4 => End::Power(random.below(DISK_CHANGES_MAX)),
            5 => End::WriteFails(random.below(DISK_CHANGES_MAX / 4)),
            6 => End::SyncFails(random.below(DISK_CHANGES_MAX / 8)),
            _ => End::Full,
        };
        let cores = 1 + random.below(3) as usize;
        let simulation = Simulation::new(random.next());
        if std::env::var_os("TIDEMARK_SIM_SEED").is_some() {
            println!("seed {seed}, incarnation {life}: {cores} cores, {end:?}");
        }
        let one =
            Life { simulation: simulation.clone(), disk: disk.clone(), cores, end, book: Rc::clone(&book) };
        let result = simulation.block_on(one.live(random.next()));
        let told = result.map_err(|wrong| format!("incarnation {life}, {cores} cores, {end:?}: {wrong}"))?;
        tally.lives += 1;
        tally.refusals += u64::from(told == Told::Refused);
        tally.fulls += u64::from(told == Told::WasFull);
        disk = match end {
            End::Clean => disk,
            End::Kill => {
                tally.kills += 1;
                disk.kill()
            }
            // A fault may be followed by either a kill or a power loss.
            _ if random.below(4) == 0 => disk.kill(),
            _ => {
                tally.powers += 1;
                disk.crash()
            }
        };
    }
    // A final, fault-free incarnation checks that all data survived.
    let simulation = Simulation::new(random.next());
    let (cores, end) = (2, End::Clean);
    let one = Life { simulation: simulation.clone(), disk: disk.clone(), cores, end, book: Rc::clone(&book) };
    simulation.block_on(one.live(random.next())).map_err(|wrong| format!("final incarnation: {wrong}"))?;
    tally.acknowledged += book.borrow().certain() as u64;
    Ok(disk)
}

/// The outcome of an incarnation.
#[derive(Debug, PartialEq, Eq)]
enum Told {
    Nothing,
    /// A disk fault made the node reject writes.
    Refused,
    /// The disk filled up, and writes resumed after space was freed.
    WasFull,
}

/// Polls a request at most `polls_max` times. If it has not finished by then, drops it, as a disconnecting
/// client would, and returns `None`.
async fn polled<T>(request: impl Future<Output = T>, polls_max: u64) -> Option<T> {
    let (mut request, mut left) = (pin!(request), polls_max);
    poll_fn(|context| {
        if left == 0 {
            return Poll::Ready(None);
        }
        left -= 1;
        request.as_mut().poll(context).map(Some)
    })
    .await
}

/// Returns rows of one series with a very wide schema: either many rows with few fields or one row with many.
fn odd_rows(writer: u64, number: u64, random: &mut Random) -> String {
    let (rows, width) = [(0, 1), (60, 1), (6, 10), (1, 200)][random.below(4) as usize];
    let mut text = String::new();
    for row in 0..rows {
        let first = random.below(ODD_FIELDS);
        let fields: Vec<String> = (first..first + width).map(|field| format!("f{field}={row}i")).collect();
        let time = SHAPE.start_ns + number * 1_000 + row % (1 + random.below(rows));
        text.push_str(&format!("odd,writer={writer} {} {time}\n", fields.join(",")));
    }
    text
}

struct Life {
    simulation: Simulation,
    disk: SimDisk,
    cores: usize,
    end: End,
    book: Rc<RefCell<Book>>,
}

impl Life {
    async fn live(self, seed: u64) -> Result<Told, String> {
        match self.end {
            End::Power(change) => {
                self.disk.stop_at_change(self.disk.changes() + change, Stopped::Hangs);
                let stopped = self.disk.clone();
                let gone = async move {
                    stopped.stopped().await;
                    Ok(Told::Nothing)
                };
                or(gone, self.serve(seed)).await
            }
            _ => self.serve(seed).await,
        }
    }

    async fn serve(&self, seed: u64) -> Result<Told, String> {
        let mut random = Random::new(seed);
        let node = Rc::new(Node::start(&self.simulation, &self.disk, self.cores).await?);
        self.judge(&node, "after startup").await?;
        // The database may be missing if its creation was never acknowledged.
        node.query(0, "CREATE DATABASE db").await?;
        match self.end {
            End::WriteFails(after) => self.disk.fail_write(after),
            End::SyncFails(after) => self.disk.fail_sync(after),
            _ => {}
        }
        let failing = matches!(self.end, End::WriteFails(_) | End::SyncFails(_));
        let failures = self.load(&node, &mut random).await;
        if !failing && let Some(failure) = failures.first() {
            return Err(format!("request failed on a healthy disk: {failure}"));
        }
        self.simulation.runtime().sleep(Duration::from_millis(random.below(5000))).await;
        self.judge(&node, "after the load").await?;
        node.check_pools().await?;
        let told = match self.end {
            End::Full => self.fill_up(&node, &mut random).await?,
            _ if failing && self.disk.has_failed() => self.check_refusal(&node).await?,
            _ => Told::Nothing,
        };
        if self.end == End::Kill {
            return Ok(told);
        }
        let node = Rc::try_unwrap(node).map_err(|_| "a client still holds the node".to_owned())?;
        match node.close().await {
            // The disk may first fail during shutdown. That error is expected and loses no acknowledged data.
            Err(error) if told == Told::Nothing && !self.disk.has_failed() => {
                Err(format!("shutdown failed: {error}"))
            }
            _ => Ok(told),
        }
    }

    /// Runs concurrent writers and a reader, and returns the writers' errors.
    async fn load(&self, node: &Rc<Node>, random: &mut Random) -> Vec<String> {
        let (done, ended) = flume::unbounded();
        let asking = Rc::new(Cell::new(true));
        for writer in 0..CLIENTS {
            let (node, book, done) = (Rc::clone(node), Rc::clone(&self.book), done.clone());
            let (runtime, mut random) = (self.simulation.runtime(), Random::new(random.next()));
            self.simulation.runtime().spawn(Priority::Ingest, async move {
                for _ in 0..random.below(CHANGES_MAX) {
                    let change = book.borrow_mut().begin(writer, true, &mut random);
                    let core = random.below(node.count() as u64) as usize;
                    let shape = book.borrow().shape;
                    // Occasionally the client disconnects before it gets a response.
                    let polls_max = if random.below(6) == 0 { random.below(POLLS_MAX) } else { u64::MAX };
                    let odd = odd_rows(writer, change.number, &mut random);
                    let request = async {
                        match change.content {
                            Content::Version(version) => {
                                let lines = shape.lines(writer, change.number, version) + &odd;
                                node.write(core, &lines).await.map_err(|error| error.to_string())
                            }
                            Content::Absent => {
                                node.query(core, &shape.delete(writer, change.number)).await.map(|_| ())
                            }
                        }
                    };
                    match polled(request, polls_max).await {
                        Some(Ok(())) => book.borrow_mut().acknowledge(change),
                        Some(Err(error)) => {
                            let _ = done.send(Some(error));
                        }
                        // The abandoned request may still take effect, so wait to keep later changes ordered
                        // after it.
                        None => runtime.sleep(UNANSWERED_MAX).await,
                    }
                    if random.below(4) == 0 {
                        runtime.sleep(Duration::from_millis(random.below(800))).await;
                    }
                }
                let _ = done.send(None);
            });
        }
        let (node, still, runtime) = (Rc::clone(node), Rc::clone(&asking), self.simulation.runtime());
        let mut random = Random::new(random.next());
        self.simulation.runtime().spawn(Priority::Query, async move {
            while still.get() {
                let asked = node.query(0, "SELECT mean(v), count(s) FROM m GROUP BY sid");
                let _ = polled(asked, random.below(10 * POLLS_MAX)).await;
                // Run this rarely, because the wide schema produces many cells.
                if random.below(40) == 0 {
                    let _ = node.query(0, "SELECT * FROM odd").await;
                }
                runtime.sleep(Duration::from_millis(70)).await;
            }
        });
        let (mut failures, mut left) = (Vec::new(), CLIENTS);
        while left > 0 {
            match ended.recv_async().await {
                Ok(None) | Err(_) => left -= 1,
                Ok(Some(error)) => failures.push(error),
            }
        }
        asking.set(false);
        // Give the reader time to see the flag and exit.
        self.simulation.runtime().sleep(Duration::from_secs(1)).await;
        failures
    }

    async fn judge(&self, node: &Node, when: &str) -> Result<(), String> {
        let stored = match node.read_all(node.count() - 1).await {
            Err(error) if error.contains("database not found") => Default::default(),
            stored => stored.map_err(|error| format!("{when}: {error}"))?,
        };
        self.book.borrow().judge(stored).map_err(|wrong| format!("{when}: {wrong}"))
    }

    /// Checks that after a failed write or sync every core is read-only, rejects writes and still serves all
    /// data.
    async fn check_refusal(&self, node: &Node) -> Result<Told, String> {
        let troubles = node.troubles().await;
        if troubles.len() != node.count()
            || !troubles.iter().all(|trouble| trouble.starts_with("read-only: "))
        {
            return Err(format!("expected all cores to be read-only after a disk error, got {troubles:?}"));
        }
        for core in 0..node.count() {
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
        self.judge(node, "read-only").await?;
        Ok(Told::Refused)
    }

    /// Fills the disk during a workload, then frees space and checks that the node recovers without a
    /// restart.
    async fn fill_up(&self, node: &Rc<Node>, random: &mut Random) -> Result<Told, String> {
        let runtime = self.simulation.runtime();
        self.disk.set_capacity(Some(self.disk.used_bytes() + (random.below(4) << 17)));
        for _ in 0..3 {
            for failure in self.load(node, random).await {
                if !failure.contains("disk full: ") || !failure.contains(" bytes free") {
                    return Err(format!("unexpected error on a full disk: {failure}"));
                }
            }
            runtime.sleep(NOTICED).await;
        }
        self.judge(node, "on a full disk").await?;
        self.disk.set_capacity(Some(self.disk.used_bytes() + ROOM_BYTES));
        runtime.sleep(NOTICED).await;
        if let Some(failure) = self.load(node, random).await.first() {
            return Err(format!("request failed after space was freed: {failure}"));
        }
        let troubles = node.troubles().await;
        if !troubles.is_empty() {
            return Err(format!("cores are not writable after space was freed: {troubles:?}"));
        }
        self.judge(node, "after space was freed").await?;
        self.disk.set_capacity(None);
        Ok(Told::WasFull)
    }
}
