//! Hinted handoff: writes that an owner did not take, kept until it does.
//!
//! One queue per core and node, a journal of WAL entries in `hints/<node>/<number>/`. The number is the core's that began it;
//! after a start with fewer cores another core sends it and removes it.
//!
//! 1. [`Hints::keep`] appends: durable when it answers.
//! 2. A task per queue waits until the node gives a sign of life, then sends from the oldest record on, in calls of
//!    `batch-size`. New writes go to the node directly meanwhile: versions decide, not the order.
//! 3. What the node refuses goes to the end of the queue, so that one shard's trouble holds nobody else's writes up. Only
//!    where all is refused does the queue wait, longer each time.
//! 4. Entries of shards that the node has no part in any more go to the present owners; those of shards that are gone go.
//! 5. Beyond `max-size` and `max-age` the oldest segment goes and is counted. What its node lacks then is noted, and it gets that from
//!    the other owners ([`gaps`]). So it is with what the disk does not take, and with queues that are damaged.
//! 6. A call that is too large for the node is [split](super::split). A row that can never fit is
//!    dropped as in 5.

pub mod gaps;
mod queue;
mod sending;
#[cfg(all(test, feature = "sim"))]
mod tests;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::Result;
use tidemark_engine::disk::Disk;
use tidemark_engine::journal::Record;
use tidemark_engine::model::{Batch, NodeId};
use tidemark_engine::scan::request::ShardRef;
use tidemark_engine::wait::{Gate, Signal};
use tidemark_engine::wal::{Entry, entries_of, record_of};

use super::Nodes;
use super::shard_copy::fetch_newer;
use super::writes::{Lack, Writes};
use crate::config::HintedHandoff;
use crate::cores::{Cores, GapClocks, TaggedStats};
use crate::meta::View;
use crate::runtime::{LocalFuture, Priority, Runtime};
use gaps::{Gap, Gaps};
use queue::Queue;

/// Bytes on their way into queues, after which writers wait.
const PENDING_BYTES_MAX: u64 = 32 << 20;

/// Keeps writes for owners that could not take them.
pub trait Hints {
    /// Durable when it answers.
    fn keep(&self, node: NodeId, entries: &[Entry<'_>]) -> LocalFuture<Result<()>>;

    /// A node lacks these writes, and they could not be kept: it gets them from the other owners.
    fn note_unkept(&self, node: NodeId, gaps: Vec<Gap>) -> LocalFuture<()>;

    /// Answers when what is on its way into the queues is little enough for more. Whoever writes waits for it first: a disk
    /// that is slower than the clients must slow them down, not lose what others lack.
    fn room(&self) -> LocalFuture<()>;

    /// By node, the least clock of the writes that are kept for it. `None`: those of a former start are still being read.
    fn oldest(&self) -> Option<Vec<(NodeId, u64)>>;

    /// What nodes lack, as far as it is known here and not kept for them.
    fn gaps(&self) -> GapClocks;

    /// Under the names of the clustered ancestors.
    fn statistics(&self) -> Vec<TaggedStats>;
}

/// `[hinted-handoff]` of the configuration, one core's part of it.
#[derive(Debug, Clone, Copy)]
pub struct HintLimits {
    /// Of all queues of the core.
    pub bytes_max: u64,
    pub age_max: Duration,
    /// Bytes sent in a second; 0: as fast as they are taken.
    pub rate_bytes: u64,
    pub retry: Duration,
    pub retry_max: Duration,
    /// Nodes that are sent to at a time.
    pub sending_max: usize,
    /// Bytes sent in one call, unless one entry is larger.
    pub call_bytes: u64,
    /// Writes that may be on their way into queues.
    pub pending_max: usize,
    /// Between two looks for what is too old.
    pub purge: Duration,
    /// How long a node may take to answer.
    pub write_timeout: Duration,
}

impl HintLimits {
    /// The part of one core of `cores`.
    pub fn of(config: &HintedHandoff, write_timeout: Duration, cores: usize) -> Self {
        let part = |whole: u64| whole.div_ceil(cores as u64);
        Self {
            bytes_max: part(config.max_size.0),
            age_max: config.max_age.std(),
            rate_bytes: part(config.retry_rate_limit.0),
            retry: config.retry_interval.std(),
            retry_max: config.retry_max_interval.std(),
            sending_max: part(config.retry_concurrency).max(1) as usize,
            call_bytes: config.batch_size.0,
            pending_max: part(config.max_writes_pending).max(1) as usize,
            purge: config.purge_interval.std(),
            write_timeout,
        }
    }
}

/// What the queues of a core need around them.
pub struct Surroundings {
    pub runtime: Runtime,
    pub view: View,
    pub nodes: Rc<dyn Nodes>,
    /// The number of this core, and how many there are.
    pub core: (usize, usize),
    /// Answers [`Call::Write`](super::Call::Write) on this node: its own cores may refuse a write, too.
    pub own: Own,
    /// See [`fetch_newer`].
    pub fetch: Fetch,
    /// Up to which clock a node has all that comes to it by itself, as it was last heard.
    pub arrived: Rc<dyn Fn(NodeId) -> u64>,
    /// That of versions, now.
    pub clock: Rc<dyn Fn() -> u64>,
    /// The index of the catalogue that every node knows, also those that are away.
    pub common_index: Rc<dyn Fn() -> u64>,
}

/// See [`Surroundings::fetch`].
pub type Fetch = Rc<dyn Fn(ShardRef, NodeId, (u64, u64)) -> LocalFuture<std::result::Result<u64, String>>>;

/// See [`Surroundings::own`].
pub type Own = Rc<dyn Fn(Vec<u8>) -> LocalFuture<Option<Vec<u8>>>>;

impl Surroundings {
    pub fn of(cores: &Cores, nodes: Rc<dyn Nodes>) -> Self {
        let writes = Rc::new(Writes::new(cores.clone(), Rc::clone(&nodes)));
        let (fetching, asked, heard) = (cores.clone(), Rc::clone(&nodes), cores.clone());
        let (counting, watching) = (cores.clone(), cores.clone());
        Self {
            common_index: Rc::new(move || watching.lag().common_index),
            clock: Rc::new(move || counting.version().0),
            runtime: cores.runtime().clone(),
            view: cores.view().clone(),
            nodes,
            core: (cores.this(), cores.count()),
            own: Rc::new(move |body| {
                let writes = Rc::clone(&writes);
                Box::pin(async move { writes.write(&body).await })
            }),
            fetch: Rc::new(move |shard, node, span| {
                let (cores, nodes) = (fetching.clone(), Rc::clone(&asked));
                Box::pin(async move { fetch_newer(&cores, &*nodes, shard, node, span).await })
            }),
            arrived: Rc::new(move |node| {
                let lag = heard.lag();
                let heard = lag.arrived_at.iter().find(|(known, _)| *known == node);
                heard.map_or(0, |(_, clock)| *clock)
            }),
        }
    }
}

/// The queues of one core. Cheap to clone.
pub struct HintQueues<D: Disk>(Rc<Inner<D>>);

struct Inner<D: Disk> {
    disk: D,
    around: Surroundings,
    limits: HintLimits,
    queues: RefCell<BTreeMap<(NodeId, u64), Rc<Queue<D>>>>,
    opening: Gate,
    /// Queues of former starts that are not read yet.
    unread: Cell<usize>,
    /// Raised when all are.
    read: Signal,
    /// On their way into queues: how many writes, and their bytes.
    pending: Cell<(usize, u64)>,
    /// Raised when one of them has come to its end.
    written: Signal,
    sending: Cell<usize>,
    gaps: Gaps<D>,
    giving_up: Gate,
}

impl<D: Disk> Clone for HintQueues<D> {
    fn clone(&self) -> Self {
        Self(Rc::clone(&self.0))
    }
}

impl<D: Disk> HintQueues<D> {
    /// Begins to read and send what a former life of this core left, and of cores that are no more. Nobody waits for it:
    /// there may be much.
    pub async fn open(disk: D, around: Surroundings, limits: HintLimits) -> Result<Self> {
        let (core, cores) = around.core;
        let gaps = Gaps::open(&disk, core as u64, |number| number % cores as u64 == core as u64).await?;
        let queues = Self(Rc::new(Inner {
            disk,
            around,
            limits,
            queues: RefCell::default(),
            opening: Gate::new(),
            unread: Cell::default(),
            read: Signal::new(),
            pending: Cell::default(),
            written: Signal::new(),
            sending: Cell::default(),
            gaps,
            giving_up: Gate::new(),
        }));
        queues.0.around.runtime.spawn(Priority::Background, queues.clone().fill_gaps());
        let mut left = queue::found(&queues.0.disk).await?;
        left.retain(|(_, number)| queues.is_own(*number));
        queues.0.unread.set(left.len());
        let reading = queues.clone();
        queues.0.around.runtime.spawn(Priority::Background, async move {
            for (node, number) in left {
                let was_whole = reading.take_over(node, number).await.unwrap_or_else(|error| {
                    tracing::error!(%node, number, %error, "hints of a former start cannot be read");
                    false
                });
                if !was_whole {
                    reading.note_damaged(node).await;
                }
                reading.0.unread.set(reading.0.unread.get() - 1);
            }
            reading.0.read.raise();
        });
        Ok(queues)
    }

    /// Opens a queue of a former run; whether it is whole. That run may have ended when a write was nowhere but here: so the last
    /// ones are kept for all other owners, too.
    async fn take_over(&self, node: NodeId, number: u64) -> Result<bool> {
        let queue = self.queue(node, number).await?;
        let Some(((first, last), since)) = queue.last_moments else { return Ok(queue.was_whole) };
        let mut records = queue.read((first, last)).await?;
        while let Some(record) = records.next().await?.filter(|record| record.sequence <= last) {
            let (data, mut by_owner) = (self.0.around.view.current(), BTreeMap::<_, Vec<_>>::new());
            for entry in entries_of(record.body).unwrap_or_default() {
                let Entry::Write { shard, group, batch } = entry else { continue };
                let is_late = Batch::version_of(batch).is_some_and(|(clock, _)| clock >= since);
                let info = data.live_group(group).and_then(|group| group.shard(shard)).filter(|_| is_late);
                for owner in info.into_iter().flat_map(|info| &info.owners).filter(|owner| owner.node != node)
                {
                    by_owner.entry(owner.node).or_default().push(Entry::Write { shard, group, batch });
                }
            }
            for (owner, entries) in by_owner {
                if self.keep(owner, &entries).await.is_err() {
                    self.note_anywhere(owner, queue::gaps_of(&entries)).await;
                }
            }
        }
        Ok(queue.was_whole)
    }

    /// Whether this core looks after the queues of a number.
    fn is_own(&self, number: u64) -> bool {
        number % self.0.around.core.1 as u64 == self.0.around.core.0 as u64
    }

    /// The queue, opened or made.
    async fn queue(&self, node: NodeId, number: u64) -> Result<Rc<Queue<D>>> {
        let inner = &*self.0;
        let _inside = inner.opening.enter().await;
        if let Some(queue) = inner.queues.borrow().get(&(node, number)) {
            return Ok(Rc::clone(queue));
        }
        let queue = Rc::new(Queue::open(inner.disk.clone(), node, number).await?);
        inner.queues.borrow_mut().insert((node, number), Rc::clone(&queue));
        let sending = sending::run(self.clone(), Rc::clone(&queue));
        inner.around.runtime.spawn(Priority::Background, sending);
        Ok(queue)
    }

    async fn append(&self, node: NodeId, record: Record) -> Result<()> {
        let inner = &*self.0;
        let number = inner.around.core.0 as u64;
        let queue = self.queue(node, number).await?;
        queue.append(record).await?;
        self.drop_what_is_too_much().await
    }

    /// Gives up the oldest segments of the largest queue until all of them fit.
    async fn drop_what_is_too_much(&self) -> Result<()> {
        loop {
            let queues: Vec<_> = self.0.queues.borrow().values().cloned().collect();
            if queues.iter().map(|queue| queue.bytes()).sum::<u64>() <= self.0.limits.bytes_max {
                return Ok(());
            }
            let Some(largest) = queues.iter().max_by_key(|queue| queue.bytes()) else { return Ok(()) };
            self.give_up(largest, "there are too many").await?;
        }
    }

    /// Gives up the oldest segment of a queue, when it is durable what its node lacks then.
    async fn give_up(&self, queue: &Queue<D>, why: &str) -> Result<()> {
        let _inside = self.0.giving_up.enter().await;
        let Some((first, gaps)) = queue.oldest_segment().await? else { return Ok(()) };
        self.0.gaps.note(queue.node, &gaps).await?;
        queue.drop_oldest(first, why).await
    }

    /// Makes durable what a node lacks, and sees to it that it comes.
    pub fn noting(&self) -> Lack {
        let queues = self.clone();
        Rc::new(move |node, gaps| {
            let queues = queues.clone();
            Box::pin(async move {
                match node == queues.0.around.nodes.this() {
                    true => queues.0.gaps.note_own(&gaps).await,
                    false => queues.0.gaps.note(node, &gaps).await,
                }
            })
        })
    }

    pub async fn close(&self) -> Result<()> {
        let queues: Vec<_> = self.0.queues.borrow().values().cloned().collect();
        for queue in queues {
            queue.close().await?;
        }
        self.0.gaps.close().await
    }
}

/// A write on its way into a queue.
struct Pending<'a, D: Disk> {
    of: &'a Inner<D>,
    bytes: u64,
}

impl<'a, D: Disk> Pending<'a, D> {
    fn new(of: &'a Inner<D>, bytes: u64) -> Self {
        let (count, sum) = of.pending.get();
        of.pending.set((count + 1, sum + bytes));
        Self { of, bytes }
    }
}

impl<D: Disk> Drop for Pending<'_, D> {
    fn drop(&mut self) {
        let (count, sum) = self.of.pending.get();
        self.of.pending.set((count - 1, sum - self.bytes));
        self.of.written.raise();
    }
}

impl<D: Disk> Hints for HintQueues<D> {
    fn keep(&self, node: NodeId, entries: &[Entry<'_>]) -> LocalFuture<Result<()>> {
        let (record, queues) = (record_of(entries), self.clone());
        Box::pin(async move {
            let _pending = Pending::new(&queues.0, record.body_len() as u64);
            queues.append(node, record).await
        })
    }

    fn note_unkept(&self, node: NodeId, gaps: Vec<Gap>) -> LocalFuture<()> {
        let queues = self.clone();
        Box::pin(async move { queues.note_anywhere(node, gaps).await })
    }

    fn room(&self) -> LocalFuture<()> {
        let queues = self.clone();
        Box::pin(async move {
            let inner = &*queues.0;
            let has_room = || {
                let (count, bytes) = inner.pending.get();
                count < inner.limits.pending_max && bytes < PENDING_BYTES_MAX
            };
            inner.written.until(has_room).await;
        })
    }

    fn oldest(&self) -> Option<Vec<(NodeId, u64)>> {
        let queues = self.0.queues.borrow();
        let oldest = queues.values().filter_map(|queue| Some((queue.node, queue.oldest()?)));
        (self.0.unread.get() == 0).then(|| oldest.collect())
    }

    fn gaps(&self) -> GapClocks {
        self.gap_clocks()
    }

    fn statistics(&self) -> Vec<TaggedStats> {
        let queues = self.0.queues.borrow();
        let of_queue = |queue: &Rc<Queue<D>>| TaggedStats {
            name: PROCESSOR,
            tags: vec![
                ("node", queue.node.to_string()),
                ("path", format!("{}/{}", queue::FOLDER, queue.node)),
            ],
            values: queue.values(),
        };
        let mut stats: Vec<_> = queues.values().map(of_queue).collect();
        if !queues.is_empty() || self.0.gaps.count() > 0 {
            let sum = |at: fn(&Queue<D>) -> u64| queues.values().map(|queue| at(queue)).sum();
            stats.push(TaggedStats {
                name: "hh",
                tags: vec![("path", queue::FOLDER.to_owned())],
                values: vec![
                    ("gaps", self.0.gaps.count()),
                    ("writeShardReq", sum(|queue| queue.counts.kept.get())),
                    ("writeShardReqPoints", sum(|queue| queue.counts.kept_points.get())),
                ],
            });
        }
        stats
    }
}

/// The statistic of one node's queues.
pub const PROCESSOR: &str = "hh_processor";
