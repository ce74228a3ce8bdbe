//! One loop per CPU, and the handle by which the rest of the server asks any core.
//!
//! A core owns its shards, its WAL, its connections. Whoever wants something of it sends a [`CoreRequest`] and awaits the
//! [`CoreReply`]; the own core is called directly. Between two cores:
//!
//! * Bytes are taken from the pair's credits before a request is sent, and given back with the reply, whose room they
//!   include: a mailbox is bounded and a reply never waits. What is small and rare takes none and never waits for data.
//! * Whoever drains a mailbox starts a task per request and never waits for another core itself.
//! * A scan is a stream of its own; dropping it ends the work on the other core at its next step. So does dropping a
//!   question; what changes anything runs to its end.

mod asking;
mod calls;
mod cancelled;
mod clock;
pub mod counters;
mod mesh;
pub mod placement;
pub mod request;
mod scans;
pub mod serve;
pub mod start;
pub mod under_way;

use std::cell::{Cell, OnceCell, RefCell};
use std::future::Future;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::time::Duration;

use futures_lite::future::poll_once;
use tidemark_engine::index::fields::FieldTypes;
use tidemark_engine::model::{NodeId, ShardId, Version};
use tidemark_engine::scan::request::{ScanChunk, ScanRequest};
use tidemark_engine::{Error, Result};
use tidemark_net::pool::{Pool, Reservation};
use tidemark_net::socket::uring::Accepted;

use calls::{Answered, ToItsEnd};
use cancelled::Cancelled;
use clock::Clock;
pub use counters::{CoreStats, CounterValues, Counters};
pub use mesh::MeshEnd;
use mesh::SharedGauges;
pub use request::{
    CoreReply, CoreRequest, KillOutcome, LateMark, LateWatch, QueryInfo, Reject, Remembered, SenderCount,
    StatementExample, StatementStats, TaggedStats, Warning,
};
pub use scans::ScanStream;
pub use serve::contents::ContentNow;
pub use serve::files::FileRequest;
pub use under_way::{Debts, GapClocks, Lag, UnderWay};

use crate::meta::{Data, ShardInfo, View};
use crate::runtime::{Gauges, LocalFuture, Runtime};

/// Bytes one core may have in flight to another: a few of the largest usual batches. More only moves the queue.
const PAIR_BYTES_MAX: u64 = 32 << 20;

/// Of questions about the types of fields. A write asks them while it holds bytes of its own kind: with one credit for both,
/// two cores that are full of each other's writes would wait for each other.
const PAIR_FIELDS_BYTES_MAX: u64 = 4 << 20;

/// Bytes of chunks that travel together: waking another core costs as much as copying this.
const SCAN_PIECE_BYTES: u64 = 64 << 10;

/// What travels between cores.
enum Message {
    Call {
        request: CoreRequest,
        reply: flume::Sender<CoreReply>,
        /// Of a question; as a scan's.
        cancel: Option<flume::Receiver<()>>,
    },
    Scan {
        request: ScanRequest,
        /// Whether the query has worked for long already.
        is_long: bool,
        pieces: flume::Sender<Result<ScanPiece>>,
        /// A word, or its end: the answer is wanted no more.
        cancel: flume::Receiver<()>,
    },
    /// A scan is likely to follow: see [`Cores::tell_of_scan`].
    ScanComes,
    /// A connection this core is to serve.
    Connection(Accepted),
}

/// Chunks of a scan that travel together.
pub struct ScanPiece {
    pub chunks: Vec<ScanChunk>,
    pub is_last: bool,
    /// The most memory the scan held so far.
    pub peak_bytes: u64,
}

/// What a core does with what it is asked; implemented by [`serve::Server`].
trait Local {
    fn field_types(&self) -> Rc<RefCell<FieldTypes>>;
    fn serve(&self, request: CoreRequest) -> LocalFuture<CoreReply>;
    fn scan(&self, request: ScanRequest) -> LocalFuture<Result<Box<dyn PulledScan>>>;
    /// A scan that sends its pieces until it ends or `cancel` says so, or closes.
    fn send_scan(
        &self,
        request: ScanRequest,
        pieces: flume::Sender<Result<ScanPiece>>,
        cancel: flume::Receiver<()>,
    ) -> LocalFuture<()>;
}

/// A scan whose chunks are made, or fetched, when they are asked for.
pub trait PulledScan {
    fn peak_bytes(&self) -> u64;
    fn next(&mut self) -> Pin<Box<dyn Future<Output = Result<Option<ScanChunk>>> + '_>>;
}

/// One core's way to all cores; cheap to clone, never leaves its core. Beside it stands what was given up by all who share it.
#[derive(Clone)]
pub struct Cores(Rc<Inner>, Cancelled);

struct Inner {
    this: usize,
    mailboxes: Vec<flume::Sender<Message>>,
    /// Per core, what may still be sent to it.
    credits: Vec<Pool>,
    field_credits: Vec<Pool>,
    local: OnceCell<Rc<dyn Local>>,
    runtime: Runtime,
    view: View,
    counters: Counters,
    gauges: SharedGauges,
    /// What this core counts its changes of the schema from.
    first_change: u64,
    clock: Clock,
    /// The greatest one in the WALs of this core's former run.
    replayed_clock: Cell<u64>,
    under_way: UnderWay,
    lag: RefCell<Rc<Lag>>,
    /// The other cores that had a part in the last scan, if this core had one, too.
    scanned_with: RefCell<Vec<usize>>,
    write_timeout: Duration,
    node: u64,
}

impl Cores {
    fn new(end: &MeshEnd, runtime: Runtime, view: View, node: u64, write_timeout: Duration) -> Self {
        // The sum over all cores stays far from the end of the numbers.
        let first_change = runtime.random() >> 16;
        end.gauges.schema_changes.set(end.core, first_change);
        let (wall_ns, monotonic_ns) = (runtime.wall_ns(), runtime.monotonic_ns());
        let inner = Inner {
            this: end.core,
            mailboxes: end.senders.clone(),
            credits: end.senders.iter().map(|_| Pool::new(PAIR_BYTES_MAX)).collect(),
            field_credits: end.senders.iter().map(|_| Pool::new(PAIR_FIELDS_BYTES_MAX)).collect(),
            local: OnceCell::new(),
            runtime,
            view,
            counters: Counters::default(),
            gauges: end.gauges.clone(),
            first_change,
            clock: Clock::new(end.gauges.clock.clone(), end.core, node, wall_ns, monotonic_ns),
            replayed_clock: Cell::default(),
            under_way: UnderWay::default(),
            lag: RefCell::default(),
            scanned_with: RefCell::default(),
            write_timeout,
            node,
        };
        Self(Rc::new(inner), Cancelled::default())
    }

    pub fn count(&self) -> usize {
        self.0.mailboxes.len()
    }

    /// The number of this core.
    pub fn this(&self) -> usize {
        self.0.this
    }

    pub fn runtime(&self) -> &Runtime {
        &self.0.runtime
    }

    pub fn counters(&self) -> &Counters {
        &self.0.counters
    }

    pub fn connections(&self) -> &Gauges {
        &self.0.gauges.connections
    }

    /// Those of them that ask nothing at the moment, as each core last saw.
    pub fn quiet_connections(&self) -> &Gauges {
        &self.0.gauges.quiet_connections
    }

    /// A number that grows with every change of series, fields or tag keys on any core that was acknowledged. Other nodes know it
    /// too, so that no two runs count from the same one.
    pub fn schema_changes(&self) -> u64 {
        self.0.gauges.schema_changes.sum()
    }

    fn note_schema_changes(&self, changes: u64) {
        self.0.gauges.schema_changes.set(self.0.this, self.0.first_change + changes);
    }

    /// Queries running on each core.
    pub fn query_counts(&self) -> &Gauges {
        &self.0.gauges.queries
    }

    /// This core's copy of the catalogue.
    pub fn view(&self) -> &View {
        &self.0.view
    }

    /// This node's id.
    pub fn node(&self) -> u64 {
        self.0.node
    }

    /// The version of a batch or a delete made now: see clock.rs.
    pub fn version(&self) -> Version {
        self.0.clock.next(self.0.runtime.monotonic_ns())
    }

    /// Something is here that has this clock in its version: what follows gets a greater one.
    pub fn see_clock(&self, clock: u64) {
        self.0.clock.see(clock, self.0.runtime.monotonic_ns());
    }

    /// All that is given a version from now on belongs to this run. Said by one core for all.
    pub fn note_start(&self) {
        self.0.gauges.started.set(0, self.version().0);
    }

    /// When the former run last wrote anything on this core.
    pub fn replayed_clock(&self) -> u64 {
        self.0.replayed_clock.get()
    }

    /// What has a greater clock was not before this start.
    pub fn started(&self) -> u64 {
        self.0.gauges.started.max()
    }

    /// The clock that this node has on disk, ahead of the present one: see `cluster/clock.rs`.
    pub fn ceiling(&self) -> u64 {
        self.0.gauges.ceiling.max()
    }

    pub fn set_ceiling(&self, clock: u64) {
        self.0.gauges.ceiling.set(0, clock);
    }

    /// Where is noted what gets a version here and goes to other nodes, too.
    pub fn under_way(&self) -> &UnderWay {
        &self.0.under_way
    }

    /// How far the nodes are.
    pub fn lag(&self) -> Rc<Lag> {
        Rc::clone(&self.0.lag.borrow())
    }

    fn set_lag(&self, lag: Lag) {
        *self.0.lag.borrow_mut() = Rc::new(lag);
    }

    /// The core of this node that has a shard; `None`: it is on other nodes alone.
    pub fn core_of(&self, shard: &ShardInfo) -> Option<usize> {
        let owner = shard.owner(NodeId(self.node()))?;
        Some(placement::core_of(owner.slot, self.count()))
    }

    /// Asks a core. `Error::Full`: its mailbox had no room for as long as a write may take. What changes anything runs to its
    /// end, whether this is waited for or not.
    pub async fn call(&self, core: usize, request: CoreRequest) -> Result<CoreReply> {
        let inner = &*self.0;
        if core == inner.this {
            let local = inner.local.get().ok_or(Error::Closed)?;
            let (is_question, priority) = (request.is_question(), request.priority());
            let served = local.serve(request);
            return Ok(match is_question {
                true => served.await,
                false => ToItsEnd::new(served, priority, &inner.runtime).await,
            });
        }
        counters::add(&inner.counters.mailbox_requests, 1);
        let credit = self.credit(core, &request).await?;
        let (message, answered) = Answered::to(request, credit, &self.1, &inner.runtime);
        inner.mailboxes[core].send(message).map_err(|_| Error::Closed)?;
        answered.wait().await
    }

    /// Room in a core's mailbox, in the order of asking.
    async fn credit(&self, core: usize, request: &CoreRequest) -> Result<Reservation> {
        let inner = &*self.0;
        let pool = match request {
            CoreRequest::RegisterFields { .. } => &inner.field_credits[core],
            _ => &inner.credits[core],
        };
        let Some(bytes) = request.bytes() else { return Ok(pool.empty()) };
        let mut reserving = pin!(pool.reserve(bytes.min(pool.limit())));
        let reserved = match poll_once(&mut reserving).await {
            Some(reserved) => Some(reserved),
            None => inner.runtime.timeout(inner.write_timeout, reserving).await,
        };
        reserved.and_then(|reserved| reserved.ok()).ok_or_else(|| {
            counters::add(&inner.counters.mailbox_full, 1);
            Error::Full { what: "mailbox of a core".into() }
        })
    }

    /// This core's copy of field types, to check batches by that leave the node. `None` while it starts.
    pub fn field_types(&self) -> Option<Rc<RefCell<FieldTypes>>> {
        Some(self.0.local.get()?.field_types())
    }

    /// Wakes the cores that the last scan asked beside this one: a question has come whose text is still to be read, and who
    /// asks one after another mostly asks alike.
    pub fn tell_of_scan(&self) {
        if self.0.runtime.is_calm() {
            for core in self.0.scanned_with.borrow().iter() {
                // A core that is gone is told of by the scan.
                let _ = self.0.mailboxes[*core].send(Message::ScanComes);
            }
        }
    }

    /// Starts scans of several cores' shards, which then run side by side. One of this core is pulled if `is_all` there is:
    /// beside scans of other nodes it runs ahead.
    pub async fn scan(&self, requests: Vec<(usize, ScanRequest)>, is_all: bool) -> Result<Vec<ScanStream>> {
        let inner = &*self.0;
        let local = inner.local.get().ok_or(Error::Closed)?;
        let is_alone = is_all && requests.len() == 1;
        let is_long = inner.runtime.is_long_query();
        let others = requests.iter().map(|(core, _)| *core).filter(|core| *core != inner.this);
        *inner.scanned_with.borrow_mut() = if is_alone { Vec::new() } else { others.collect() };
        let (mut streams, mut own) = (Vec::with_capacity(requests.len()), None);
        for (core, request) in requests {
            if core == inner.this && is_alone {
                return Ok(vec![ScanStream::pulled(local.scan(request).await?)]);
            }
            let (stream, pieces, cancel) = ScanStream::sent(&self.1, &inner.runtime);
            if core == inner.this {
                own = Some(local.send_scan(request, pieces, cancel));
            } else {
                counters::add(&inner.counters.scans_elsewhere, 1);
                let message = Message::Scan { request, is_long, pieces, cancel };
                inner.mailboxes[core].send(message).map_err(|_| Error::Closed)?;
            }
            streams.push(stream);
        }
        // While the others wake up. What is left of it is a task that a core which looks for their answers would hold up.
        if let Some(mut own) = own
            && (!inner.runtime.is_calm() || poll_once(&mut own).await.is_none())
        {
            inner.runtime.spawn_query(is_long, own);
        } else {
            streams.iter_mut().for_each(ScanStream::expect_soon);
        }
        Ok(streams)
    }

    /// A way to the same cores for one statement, which then waits for nothing that others gave up.
    pub fn for_statement(&self) -> Self {
        Self(Rc::clone(&self.0), Cancelled::default())
    }

    /// Waits until the scans and questions that were given up here have given their memory back.
    pub async fn cancelled_are_over(&self) {
        self.1.are_over().await;
    }

    /// Hands a connection over. The counts of both cores are the caller's task.
    pub fn hand_over(&self, core: usize, connection: Accepted) {
        // A core whose mailbox is gone is stopping, and so are we: the connection closes.
        let _ = self.0.mailboxes[core].send(Message::Connection(connection));
    }

    /// The core of each live shard that this node has.
    pub fn placements(&self, data: &Data) -> hashbrown::HashMap<ShardId, usize> {
        let held = data.shards_of(NodeId(self.node()));
        held.map(|(_, shard, owner)| (shard.id, placement::core_of(owner.slot, self.count()))).collect()
    }
}

#[cfg(test)]
mod tests;
