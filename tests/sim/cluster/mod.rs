//! Seeded, single-threaded simulation of a cluster. Clients write and delete through random nodes while
//! [`faults`] are injected. Concurrent queries must return everything acknowledged more than a few seconds
//! earlier, or carry a warning. After each fault ends, every node must soon return all data.

mod faults;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_lite::future::or;
use tidemark::write::Consistency;
use tidemark_engine::disk::sim::SimDisk;
use tidemark_meta::apply::owners::wants_owners;
use tidemark_meta::{Command, NodeInfo, ShardMove};
use tidemark_net::socket::sim::{Faults, Network};
use tidemark_runtime::Priority;
use tidemark_runtime::sim::{Machine, Simulation};

use crate::node::{Around, Node, Place, digest};
use crate::oracle::random::number;
use crate::oracle::{Book, Content, Random, Shape, Stored};
use crate::peers::shown;
use faults::Fault;

pub const NODES: usize = 3;
const CLIENTS: u64 = 3;
/// Maximum number of writes and deletes per client in one workload run.
const CHANGES_MAX: u64 = 12;
const ROUNDS_MAX: u64 = 4;
/// Maximum pause between workload runs while a fault is active.
const PAUSE_MAX_MS: u64 = 20_000;

const STACK_BYTES: usize = 64 << 20;

/// A measurement whose fields are created concurrently during the run.
const NEW_FIELDS: &str = "new";

/// Writes to the same point through different nodes are ordered correctly if they are at least this far
/// apart.
const APART: Duration = Duration::from_millis(10);
/// A client abandons a request after this long.
const PATIENCE: Duration = Duration::from_secs(15);
/// A write acknowledged this long ago must appear in every result that has no warning.
const SEEN_AFTER: Duration = Duration::from_secs(5);
/// Generous because shard copies to new owners start only after writes stop, and run one at a time.
const COPIED_MAX: Duration = Duration::from_secs(600);
/// Every node must return all data within this time after a fault ends.
const RECOVERED_MAX: Duration = Duration::from_secs(10);

const SHAPE: Shape =
    Shape { series: 6, lines: 12, line_ns: 3_600_000_000_000, start_ns: 1_704_067_200_000_000_000 };

/// Shorter than many outages, so that hints expire.
const HINTS_AGE: Duration = Duration::from_secs(2);

const LEVELS: [Consistency; 4] = [Consistency::Any, Consistency::One, Consistency::Quorum, Consistency::All];

const GONE: &str = "the node was killed";

/// Event counts of one run.
#[derive(Debug, Default)]
struct Tally {
    acknowledged: u64,
    refused: u64,
    answers: u64,
    warnings: u64,
    fields: u64,
    conflicts: u64,
    /// Requests that failed because their coordinator was killed.
    cut_short: u64,
    replaced: u64,
    moved: u64,
    /// Number of cores that recorded gaps (writes whose hints were dropped).
    gaps: u64,
    kills: u64,
    faults: Vec<Fault>,
    recovery_ms_max: u64,
}

/// The state of a node that persists across restarts.
struct Seat {
    address: SocketAddr,
    disk: SimDisk,
    clock_ahead_ns: i64,
    /// The running node and a sender that is dropped when the node is killed.
    running: Option<(Running, flume::Sender<()>)>,
}

#[derive(Clone)]
pub struct Running {
    pub node: Rc<Node>,
    machine: Machine,
    /// Closed when the node is killed.
    alive: flume::Receiver<()>,
}

pub struct World {
    pub simulation: Simulation,
    network: Network,
    seats: RefCell<Vec<Seat>>,
    book: RefCell<Book>,
    /// The operations on each batch, in order, keyed by writer and batch number.
    history: RefCell<BTreeMap<(u64, u64), Vec<Done>>>,
    /// A node that is about to be killed. The sender is dropped when a client next sends it a request.
    awaited: RefCell<Option<(usize, flume::Sender<()>)>>,
    tally: RefCell<Tally>,
    /// The node targeted by the current fault.
    troubled: Cell<usize>,
    is_founded: Cell<bool>,
    /// Set in some runs, so that outages outlast the hints.
    hints_age: Option<Duration>,
    is_told: bool,
}

#[derive(Clone, Copy)]
struct Done {
    content: Content,
    acknowledged_ns: Option<u64>,
}

fn host(at: usize) -> IpAddr {
    IpAddr::from([10, 0, 0, at as u8 + 1])
}

impl World {
    pub fn new(seed: u64) -> Rc<Self> {
        let seat = |at| Seat {
            address: SocketAddr::new(host(at), 8088),
            disk: SimDisk::new(seed * 10 + at as u64),
            clock_ahead_ns: 0,
            running: None,
        };
        let faults = Faults { delay_percent: 5, piece_bytes_max: 64 << 10, cut_after_bytes: None };
        Rc::new(Self {
            simulation: Simulation::new(seed),
            network: Network::new(seed, faults),
            seats: RefCell::new((0..NODES).map(seat).collect()),
            book: RefCell::new(Book::new(SHAPE)),
            history: RefCell::default(),
            awaited: RefCell::default(),
            tally: RefCell::default(),
            troubled: Cell::default(),
            is_founded: Cell::default(),
            hints_age: seed.is_multiple_of(2).then_some(HINTS_AGE),
            is_told: is_one(),
        })
    }

    fn tell(&self, what: impl FnOnce() -> String) {
        if self.is_told {
            println!("{:>8} ms  {}", self.simulation.now_ns() / 1_000_000, what());
        }
    }

    pub async fn start(&self, at: usize, cores: usize) -> Result<(), String> {
        self.tell(|| format!("node {} starts with {cores} cores", at + 1));
        let (address, disk) = {
            let seat = &self.seats.borrow()[at];
            (seat.address, seat.disk.clone())
        };
        let is_first = !self.is_founded.replace(true);
        let others = (0..NODES).filter(|other| *other != at && !is_first);
        let join: Vec<String> = others.map(|other| SocketAddr::new(host(other), 8088).to_string()).collect();
        let machine = self.simulation.machine();
        machine.set_clock_ahead(self.seats.borrow()[at].clock_ahead_ns);
        let place =
            Place { network: self.network.clone(), address, join: join.join(","), hints_age: self.hints_age };
        let node = Node::start_among(&machine.runtime(), &disk, cores, Around::Cluster(place)).await;
        let node = Rc::new(node.map_err(|error| format!("node {} failed to start: {error}", at + 1))?);
        let (life, alive) = flume::bounded(0);
        self.seats.borrow_mut()[at].running = Some((Running { node, machine, alive }, life));
        Ok(())
    }

    /// Kills a node. A power loss also discards its unsynced data.
    pub fn kill(&self, at: usize, is_power: bool) {
        let Some((running, _life)) = self.seats.borrow_mut()[at].running.take() else { return };
        self.tell(|| format!("node {} is killed{}", at + 1, if is_power { " by a power cut" } else { "" }));
        self.network.end_listening(SocketAddr::new(host(at), 8088));
        running.machine.kill();
        let seat = &mut self.seats.borrow_mut()[at];
        seat.disk = if is_power { seat.disk.crash() } else { seat.disk.kill() };
        self.tally.borrow_mut().kills += 1;
    }

    /// Replaces a node with a new one that has an empty disk.
    async fn replace(&self, at: usize, cores: usize) -> Result<(), String> {
        let runtime = self.simulation.runtime();
        // Wait for replication, because data that only this node has would be lost.
        self.copied().await?;
        // Right after startup the first node is the only voter, so losing its disk would lose the cluster.
        runtime.sleep(Duration::from_secs(5)).await;
        let old = self.running(at).ok_or("node is not running")?.node.cores().node();
        self.kill(at, true);
        self.seats.borrow_mut()[at].disk = SimDisk::new(self.simulation.now_ns());
        self.start(at, cores).await?;
        self.tally.borrow_mut().replaced += 1;
        let helper = self.running((at + 1) % NODES).ok_or("node is not running")?;
        let text = format!("DROP SERVER {old}");
        for _ in 0..40 {
            let dropped = self.ask(&helper, async { helper.node.query(0, &text).await }).await;
            self.tell(|| format!("{text}: {:?}", dropped.as_ref().map(|_| ())));
            if dropped.is_ok() {
                return Ok(());
            }
            runtime.sleep(Duration::from_millis(500)).await;
        }
        Err(format!("{text} failed after all retries"))
    }

    /// Waits until every shard is fully replicated and no node is lagging.
    pub async fn copied(&self) -> Result<(), String> {
        let lacking = || {
            let data = self.running(0).expect("node is running").node.cores().view().current();
            data.live_shards().any(|(_, shard)| shard.moves()) || wants_owners(&data, &[])
        };
        for _ in 0..COPIED_MAX.as_secs() {
            let is_behind =
                |at| !self.running(at).expect("node is running").node.cores().lag().behind.is_empty();
            if !lacking() && self.gaps().await == 0 && !(0..NODES).any(is_behind) {
                return Ok(());
            }
            self.simulation.runtime().sleep(Duration::from_secs(1)).await;
        }
        Err("some shards are still under-replicated".to_owned())
    }

    /// Proposes moving a random shard to another node.
    async fn move_shard(&self, random: &mut Random) {
        let Some(running) = self.running(0) else { return };
        let cores = running.node.cores();
        let data = cores.view().current();
        let shards: Vec<_> = data.live_shards().collect();
        let Some((group, shard)) = shards.get(random.below(shards.len().max(1) as u64) as usize) else {
            return;
        };
        let is_on = |node: &&NodeInfo| shard.is_on(node.id);
        let (from, to) = (data.nodes.iter().find(is_on), data.nodes.iter().find(|node| !is_on(node)));
        let Some((from, to)) = from.zip(to) else { return };
        let moves = vec![ShardMove { group: group.id, shard: shard.id, from: from.id, to: to.id }];
        let moved = cores.propose(Command::MoveShards { moves: moves.clone() }).await;
        self.tell(|| format!("{moves:?}: {moved:?}"));
        self.tally.borrow_mut().moved += u64::from(moved.is_ok());
    }

    /// Returns the number of cores that have recorded gaps or fail to report their status.
    async fn gaps(&self) -> u64 {
        let mut count = 0;
        for at in 0..NODES {
            let Some(running) = self.running(at) else { continue };
            for core in 0..running.node.count() {
                let debts = running.node.cores().debts(core).await.ok().flatten();
                count += u64::from(debts.is_none_or(|debts| debts.gaps.versions_from.is_some()));
            }
        }
        count
    }

    pub fn disk(&self, at: usize) -> SimDisk {
        self.seats.borrow()[at].disk.clone()
    }

    pub fn running(&self, at: usize) -> Option<Running> {
        self.seats.borrow()[at].running.as_ref().map(|(running, _)| running.clone())
    }

    /// Runs a client request on a node. Fails if the node is killed or the request times out.
    async fn ask<T>(
        &self,
        running: &Running,
        asked: impl Future<Output = Result<T, String>>,
    ) -> Result<T, String> {
        let gone = async {
            let _ = running.alive.recv_async().await;
            Err(GONE.to_owned())
        };
        let asked = pin!(asked);
        let asked = running.machine.hosting(asked);
        let answer = self.simulation.runtime().timeout(PATIENCE, or(gone, asked)).await;
        answer.unwrap_or_else(|| Err("request timed out".to_owned()))
    }

    /// Runs one client's writes and deletes, each through a random running node.
    async fn change(self: Rc<Self>, writer: u64, mut random: Random) {
        let runtime = self.simulation.runtime();
        for _ in 0..random.below(CHANGES_MAX) {
            let change = self.book.borrow_mut().begin(writer, true, &mut random);
            let key = (writer, change.number);
            let done = Done { content: change.content, acknowledged_ns: None };
            self.history.borrow_mut().entry(key).or_default().push(done);
            let up: Vec<_> = (0..NODES).filter_map(|at| Some((at, self.running(at)?))).collect();
            if up.is_empty() {
                runtime.sleep(Duration::from_millis(200)).await;
                continue;
            }
            let (at, running) = &up[random.below(up.len() as u64) as usize];
            if self.awaited.borrow().as_ref().is_some_and(|(awaited, _)| awaited == at) {
                // Dropping the sender wakes the task that kills this node.
                self.awaited.take();
            }
            let core = random.below(running.node.count() as u64) as usize;
            // Below quorum, a partitioned node may be the only one that has or knows of the write.
            let mut is_known = true;
            let result = match change.content {
                Content::Version(version) => {
                    // Skip level `any` if hints expire, because a write stored only as a hint would be lost.
                    let levels = &LEVELS[usize::from(self.hints_age.is_some())..];
                    let level = levels[random.below(levels.len() as u64) as usize];
                    is_known = level.required(NODES) > 1 || *at != self.troubled.get();
                    let lines = SHAPE.lines(writer, change.number, version);
                    let written = async {
                        running.node.write_at(level, core, &lines).await.map_err(|error| error.to_string())
                    };
                    self.ask(running, written).await
                }
                Content::Absent => {
                    let text = SHAPE.delete(writer, change.number);
                    self.ask(running, async { running.node.query(core, &text).await.map(|_| ()) }).await
                }
            };
            self.tell(|| format!("{change:?} through node {}: {result:?}", at + 1));
            if random.below(4) == 0 {
                self.write_new_field(running, core, &mut random).await;
            }
            match result {
                Ok(()) => {
                    self.book.borrow_mut().acknowledge(change);
                    if let Some(last) =
                        self.history.borrow_mut().get_mut(&key).and_then(|done| done.last_mut())
                    {
                        last.acknowledged_ns = is_known.then(|| self.simulation.now_ns());
                    }
                    self.tally.borrow_mut().acknowledged += 1;
                }
                Err(error) => {
                    let mut tally = self.tally.borrow_mut();
                    tally.refused += 1;
                    tally.cut_short += u64::from(error == GONE);
                }
            }
            runtime.sleep(APART + Duration::from_millis(random.below(300))).await;
        }
    }

    /// Writes a new field with a random type. Clients may pick the same name concurrently, and the first
    /// write must determine the type on all nodes.
    async fn write_new_field(&self, running: &Running, core: usize, random: &mut Random) {
        let name = self.simulation.now_ns() / 400_000_000;
        let value = ["1i", "1.5", "true", "\"text\""][random.below(4) as usize];
        let line = format!("{NEW_FIELDS},host=h{} f{name}={value} {}", random.below(5), SHAPE.start_ns);
        let written = async {
            running.node.write_at(Consistency::Quorum, core, &line).await.map_err(|error| error.to_string())
        };
        let written = self.ask(running, written).await;
        self.tell(|| format!("{line}: {written:?}"));
        let mut tally = self.tally.borrow_mut();
        tally.fields += u64::from(written.is_ok());
        tally.conflicts += u64::from(written.is_err_and(|error| error.contains("already exists as type")));
    }

    /// Returns the contents of a batch that a query started at `start_ns` may observe.
    fn may_be_seen(&self, writer: u64, number: u64, begun_ns: u64) -> Vec<Content> {
        let history = self.history.borrow();
        let done = history.get(&(writer, number)).map_or(&[][..], |done| done);
        let is_old = |done: &Done| {
            done.acknowledged_ns.is_some_and(|then| then + SEEN_AFTER.as_nanos() as u64 <= begun_ns)
        };
        let last = done.iter().rposition(is_old);
        let mut seen: Vec<Content> = done[last.unwrap_or(0)..].iter().map(|done| done.content).collect();
        if last.is_none() {
            seen.push(Content::Absent);
        }
        seen
    }

    /// Runs queries and checks their results until all writers have finished.
    async fn read(self: Rc<Self>, until: Rc<Cell<u64>>, mut random: Random) -> Result<(), String> {
        let runtime = self.simulation.runtime();
        while until.get() > 0 {
            runtime.sleep(Duration::from_millis(random.below(400))).await;
            let up: Vec<_> = (0..NODES).filter_map(|at| Some((at, self.running(at)?))).collect();
            let Some((at, running)) = up.get(random.below(NODES as u64) as usize) else { continue };
            let begun_ns = self.simulation.now_ns();
            let core = random.below(running.node.count() as u64) as usize;
            let answer = self.ask(running, running.node.read_all_and_warnings(core)).await;
            let Ok((stored, warnings)) = answer else { continue };
            self.tally.borrow_mut().answers += 1;
            if warnings > 0 {
                self.tally.borrow_mut().warnings += 1;
                continue;
            }
            let judged = self
                .book
                .borrow()
                .judge_by(stored, |writer, number, _| self.may_be_seen(writer, number, begun_ns));
            judged.map_err(|wrong| {
                format!("query on node {} at {} ms: {wrong}", at + 1, begun_ns / 1_000_000)
            })?;
        }
        Ok(())
    }

    async fn load(self: &Rc<Self>, random: &mut Random) -> Result<(), String> {
        let left = Rc::new(Cell::new(CLIENTS));
        for writer in 0..CLIENTS {
            let (world, left, random) = (Rc::clone(self), Rc::clone(&left), Random::new(random.next()));
            self.simulation.runtime().spawn(Priority::Ingest, async move {
                world.change(writer, random).await;
                left.set(left.get() - 1);
            });
        }
        Rc::clone(self).read(left, Random::new(random.next())).await
    }

    /// Checks that all nodes return the same data and that it matches the oracle.
    async fn look(&self) -> Result<(), String> {
        let (mut first, mut first_fields): (Option<Stored>, _) = (None, None);
        for at in 0..NODES {
            let running = self.running(at).ok_or("a node is not running")?;
            let stored = self.ask(&running, running.node.read_all(0)).await;
            let stored = stored.map_err(|error| format!("node {}: {error}", at + 1))?;
            self.book.borrow().judge(stored.clone()).map_err(|wrong| format!("node {}: {wrong}", at + 1))?;
            if let Some(first) = &first
                && *first != stored
            {
                let differs = first
                    .iter()
                    .find(|(key, row)| stored.get(*key) != Some(*row))
                    .or_else(|| stored.iter().find(|(key, _)| !first.contains_key(*key)));
                let differs = differs.map(|(key, _)| (key, first.get(key), stored.get(key)));
                return Err(format!("nodes 1 and {} differ: {differs:?}", at + 1));
            }
            first.get_or_insert(stored);
            let mut fields = Vec::new();
            for text in [
                format!("SHOW FIELD KEYS FROM {NEW_FIELDS}"),
                format!("SELECT * FROM {NEW_FIELDS} GROUP BY host"),
            ] {
                let answer = self.ask(&running, running.node.query(0, &text)).await;
                fields.push(shown(&answer.map_err(|error| format!("node {}: {text}: {error}", at + 1))?));
            }
            if *first_fields.get_or_insert_with(|| fields.clone()) != fields {
                return Err(format!(
                    "new fields differ on node {}: got {fields:?}, expected {first_fields:?}",
                    at + 1
                ));
            }
        }
        Ok(())
    }

    async fn recover(&self) -> Result<(), String> {
        let (runtime, begun_ns) = (self.simulation.runtime(), self.simulation.now_ns());
        loop {
            let looked = self.look().await;
            let took_ns = self.simulation.now_ns() - begun_ns;
            match looked {
                Ok(()) => {
                    let mut tally = self.tally.borrow_mut();
                    tally.recovery_ms_max = tally.recovery_ms_max.max(took_ns / 1_000_000);
                    return Ok(());
                }
                Err(wrong) if took_ns > RECOVERED_MAX.as_nanos() as u64 => return Err(wrong),
                Err(wrong) => self.tell(|| format!("not recovered yet: {wrong}")),
            }
            runtime.sleep(Duration::from_millis(500)).await;
        }
    }
}

async fn run(world: Rc<World>, seed: u64) -> Result<(), String> {
    let mut random = Random::new(seed);
    for at in 0..NODES {
        world.start(at, 1 + random.below(2) as usize).await?;
    }
    let copies = [1, 2, 2, 3, 3, 3][random.below(6) as usize];
    let first = world.running(0).ok_or("node is not running")?;
    first.node.query(0, &format!("CREATE DATABASE db WITH REPLICATION {copies}")).await?;
    world.tell(|| format!("replication factor {copies}"));
    for _ in 0..1 + random.below(ROUNDS_MAX) {
        if copies > 1 && random.below(6) == 0 {
            world.replace(random.below(NODES as u64) as usize, 1 + random.below(2) as usize).await?;
        }
        if random.below(3) == 0 {
            world.move_shard(&mut random).await;
        }
        let (done, trouble) = flume::bounded(1);
        let (troubled, random_trouble) = (Rc::clone(&world), Random::new(random.next()));
        world.simulation.runtime().spawn(Priority::Ingest, async move {
            let _ = done.send(troubled.trouble(random_trouble).await);
        });
        loop {
            world.load(&mut random).await?;
            let pause = Duration::from_millis(random.below(PAUSE_MAX_MS));
            if let Some(mended) = world.simulation.runtime().timeout(pause, trouble.recv_async()).await {
                break mended.map_err(|_| "the fault task panicked")??;
            }
        }
        // Sometimes send requests before the node has finished recovering.
        if random.below(3) == 0 {
            world.load(&mut random).await?;
        }
        let gaps = world.gaps().await;
        world.tally.borrow_mut().gaps += gaps;
        world.recover().await?;
    }
    world.copied().await?;
    world.recover().await?;
    let catalogues: Vec<_> =
        (0..NODES).filter_map(|at| Some(world.running(at)?.node.cores().view().current())).collect();
    match catalogues.iter().find(|data| data.index == catalogues[0].index && **data != catalogues[0]) {
        Some(other) => Err(format!("cluster metadata differs: {other:?} and {:?}", catalogues[0])),
        None => Ok(()),
    }
}

#[test]
fn a_cluster_keeps_its_word_through_any_fault() {
    with_a_deep_stack(try_seeds);
}

#[test]
fn three_nodes_run_the_same_way_every_time_from_one_seed() {
    with_a_deep_stack(|| {
        for seed in 1..=number("TIDEMARK_CLUSTER_SEEDS", 12) {
            let [first, second] = [(); 2].map(|()| {
                let world = World::new(seed);
                let ran = world.simulation.clone().block_on(run(Rc::clone(&world), seed));
                let disks: Vec<_> = (0..NODES).map(|at| digest(&world.disk(at))).collect();
                (ran, world.simulation.now_ns(), disks)
            });
            assert_eq!(first, second, "seed {seed}");
        }
    });
}

/// Runs a test on a thread with a large stack, which the deeply nested futures of a cluster need.
pub fn with_a_deep_stack(test: impl FnOnce() + Send + 'static) {
    let tested = std::thread::Builder::new().stack_size(STACK_BYTES).spawn(test);
    if let Err(failure) = tested.expect("a thread").join() {
        std::panic::resume_unwind(failure);
    }
}

/// Returns whether a single seed is being replayed, which enables tracing.
fn is_one() -> bool {
    let is_set = |name| std::env::var_os(name).is_some();
    is_set("TIDEMARK_CLUSTER_SEED") && !is_set("TIDEMARK_CLUSTER_SEEDS")
}

fn try_seeds() {
    let first = number("TIDEMARK_CLUSTER_SEED", 1);
    let count = number("TIDEMARK_CLUSTER_SEEDS", if is_one() { 1 } else { 300 });
    if is_one() {
        tracing_subscriber::fmt().without_time().with_test_writer().init();
    }
    let (mut sum, mut failed) = (BTreeMap::<&str, u64>::new(), Vec::new());
    let mut faults = BTreeMap::from(Fault::ALL.map(|fault| (fault, 0)));
    for seed in first..first + count {
        let world = World::new(seed);
        let running = Rc::clone(&world);
        let ran = catch_unwind(AssertUnwindSafe(|| {
            running.simulation.clone().block_on(run(Rc::clone(&running), seed))
        }));
        let failure = match ran {
            Ok(Ok(())) => None,
            Ok(Err(wrong)) => Some(wrong),
            Err(_) => Some("panicked (see the output above)".to_owned()),
        };
        if let Some(failure) = failure {
            println!("seed {seed}, after {:?}: {failure}", world.tally.borrow().faults);
            failed.push(seed);
        }
        let tally = world.tally.borrow();
        for (name, count) in [
            ("acknowledged", tally.acknowledged),
            ("failed", tally.refused),
            ("fields", tally.fields),
            ("conflicts", tally.conflicts),
            ("queries", tally.answers),
            ("warnings", tally.warnings),
            ("interrupted", tally.cut_short),
            ("kills", tally.kills),
            ("replaced", tally.replaced),
            ("moved", tally.moved),
            ("gaps", tally.gaps),
        ] {
            *sum.entry(name).or_default() += count;
        }
        tally.faults.iter().for_each(|fault| *faults.entry(*fault).or_default() += 1);
        let slowest = sum.entry("slowest recovery, ms").or_default();
        *slowest = (*slowest).max(tally.recovery_ms_max);
    }
    println!("{count} seeds from {first}: {sum:?}, {faults:?}");
    assert!(
        failed.is_empty(),
        "seeds {failed:?}\nreplay: TIDEMARK_CLUSTER_SEED={} cargo test --features sim --test sim \
         cluster_survives_random_faults -- --nocapture",
        failed[0]
    );
    assert!(
        count < 100 || sum.values().chain(faults.values()).all(|count| *count > 0),
        "{sum:?}, {faults:?}"
    );
}
