//! Gap repair: a node whose hints were dropped fetches the missing writes from the shard's other replicas.
//!
//! 1. Before hints are dropped, a gap is recorded: the node, the shard, and the range of HLC timestamps.
//! 2. The gap is reported to that node as soon as it is reachable ([`RpcMethod::ReportGaps`]), and the node
//!    persists it.
//! 3. The node fetches all writes in that range from every other owner ([`fetch_newer`]). Higher versions
//!    win, so fetching too much or twice is harmless. Meanwhile, all nodes retain row versions from the start
//!    of the gap.
//! 4. The source may itself still be waiting for hints. In that case the node fetches again once the source
//!    reports that it has received them.
//!
//! If the local disk accepts neither the hint nor the gap, another node records the gap.
//!
//! Each core has a single-record journal in `hints/gaps/<number>/`. After a restart with fewer cores, another
//! core takes it over. A gap costs a few dozen bytes per shard and node, however many hints were dropped.
//!
//! [`fetch_newer`]: crate::cluster::shard_copy::fetch_newer

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use tidemark_engine::disk::Disk;
use tidemark_engine::journal::{Journal, JournalOptions, remove_journal};
use tidemark_engine::model::binary::{self, Coded, Malformed};
use tidemark_engine::model::{NodeId, ShardGroupId, ShardId, ShardRef};
use tidemark_engine::task::notify::{Gate, Signal};
use tidemark_engine::{Error, Result, coded_struct};
use tidemark_meta::{Data, ShardInfo};

use super::super::{Call, NodeState};
use super::HintQueues;
use super::queue::FOLDER;
use crate::cores::GapClocks;

/// Interval between repair rounds while any gap exists.
const LOOKS: Duration = Duration::from_millis(250);

/// How long this node's status still includes a gap after the affected node has acknowledged it. Peers may
/// have last polled that node before it knew about the gap.
const TOLD_NS: u64 = 2_500_000_000;

/// Delay before a failed fetch is retried.
const AGAIN_NS: u64 = 1_000_000_000;

/// A growing gap extends this far into the future, so that one record covers all writes in that period.
const AHEAD_NS: u64 = 1_000_000_000;

/// The progress value of a source from which everything has been fetched.
const ALL: u64 = u64::MAX;

/// The end of a new owner's gap while some node does not know about that owner and may still omit it from
/// writes.
pub const OPEN: u64 = u64::MAX;

/// A range of writes to a shard that a node is missing and for which no hints exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Gap {
    pub shard: ShardId,
    pub group: ShardGroupId,
    /// The inclusive range of HLC timestamps. `until` may be [`OPEN_ENDED`].
    pub since: u64,
    pub until: u64,
}

coded_struct!(Gap { shard, group, since, until });

impl Gap {
    /// Returns the smallest gap that covers both.
    pub fn and(self, other: Self) -> Self {
        Self { since: self.since.min(other.since), until: self.until.max(other.until), ..self }
    }
}

/// A gap in one of this node's replicas, with its repair progress.
#[derive(Debug, Clone, PartialEq)]
struct Own {
    gap: Gap,
    /// The owners fetched from so far, each with the timestamp at which the next fetch starts, or
    /// [`EXHAUSTED`].
    given: Vec<(NodeId, u64)>,
}

coded_struct!(Own { gap, given });

impl Own {
    fn given_by(&self, node: NodeId) -> Option<u64> {
        self.given.iter().find(|(known, _)| *known == node).map(|(_, clock)| *clock)
    }

    fn versions_from(&self) -> u64 {
        self.given.iter().map(|(_, clock)| *clock).filter(|clock| *clock < ALL).fold(self.gap.since, u64::min)
    }
}

#[derive(Debug, Default)]
struct Noted {
    /// Gaps that have not been reported to the affected node yet.
    others: BTreeMap<(NodeId, ShardId), Gap>,
    own: BTreeMap<ShardId, Own>,
}

impl Noted {
    fn add(&mut self, node: NodeId, gap: Gap) {
        let known = self.others.entry((node, gap.shard)).or_insert(gap);
        *known = known.and(gap);
    }

    fn add_own(&mut self, gap: Gap) {
        let known = self.own.entry(gap.shard).or_insert(Own { gap, given: Vec::new() });
        *known = Own { gap: known.gap.and(gap), given: Vec::new() };
    }
}

impl Coded for Noted {
    fn put(&self, out: &mut Vec<u8>) {
        self.others.iter().map(|((node, _), gap)| (*node, *gap)).collect::<Vec<_>>().put(out);
        self.own.values().cloned().collect::<Vec<_>>().put(out);
    }

    fn take(bytes: &mut &[u8]) -> std::result::Result<Self, Malformed> {
        let (others, own): (Vec<(NodeId, Gap)>, Vec<Own>) = Coded::take(bytes)?;
        Ok(Self {
            others: others.into_iter().map(|(node, gap)| ((node, gap.shard), gap)).collect(),
            own: own.into_iter().map(|own| (own.gap.shard, own)).collect(),
        })
    }
}

/// The gaps that one core has recorded.
pub struct Gaps<D: Disk> {
    disk: D,
    folder: String,
    /// Created with the first gap, so that a standalone node has no such directory.
    journal: OnceCell<Journal<D>>,
    saving: Gate,
    noted: RefCell<Noted>,
    /// Gaps that were just reported: the node, the start of the gap, and the monotonic expiry time in ns.
    told: RefCell<Vec<(NodeId, u64, u64)>>,
    /// The monotonic time, in ns, at which to retry each source whose fetch failed.
    again: RefCell<BTreeMap<(ShardId, NodeId), u64>>,
    /// The latest durable gaps for writes that could not be stored as hints.
    unkept: RefCell<BTreeMap<(NodeId, ShardId), Gap>>,
    noting_unkept: Gate,
    changed: Signal,
    is_closed: Cell<bool>,
}

impl<D: Disk> Gaps<D> {
    /// Loads the gaps of core `number`, and takes over those of former cores for which `is_assigned` is true.
    pub async fn open(disk: &D, number: u64, is_own: impl Fn(u64) -> bool) -> Result<Self> {
        let all = format!("{FOLDER}/gaps");
        let entries = disk.list(&all).await?.into_iter().filter(|entry| entry.is_dir);
        let mut numbers: Vec<u64> = entries.filter_map(|entry| entry.name.parse().ok()).collect();
        numbers.retain(|number| is_own(*number));
        // Load this core's journal first, because the others are merged into it.
        numbers.sort_by_key(|other| *other != number);
        let (mut noted, own_journal, mut former) = (Noted::default(), OnceCell::new(), Vec::new());
        for other in numbers {
            let path = format!("{all}/{other}");
            let (journal, of_other) = read(disk, &path).await?;
            if other == number {
                noted = of_other;
                let _ = own_journal.set(journal);
                continue;
            }
            journal.close().await?;
            of_other.others.into_iter().for_each(|((node, _), gap)| noted.add(node, gap));
            of_other.own.into_values().for_each(|own| noted.add_own(own.gap));
            former.push(path);
        }
        let gaps = Self {
            disk: disk.clone(),
            folder: format!("{all}/{number}"),
            journal: own_journal,
            saving: Gate::new(),
            noted: RefCell::new(noted),
            told: RefCell::default(),
            again: RefCell::default(),
            unkept: RefCell::default(),
            noting_unkept: Gate::new(),
            changed: Signal::new(),
            is_closed: Cell::default(),
        };
        if !former.is_empty() {
            gaps.save().await?;
        }
        for path in former {
            if let Err(error) = remove_journal(disk, &path).await {
                tracing::warn!(
                    %error,
                    "failed to remove the gaps of a former core; the next startup tries again"
                );
            }
        }
        Ok(gaps)
    }

    /// Persists the current set of gaps.
    async fn save(&self) -> Result<()> {
        // Wake the repair task first, so that it runs even if the write fails.
        self.changed.raise();
        let _inside = self.saving.enter().await;
        let journal = match self.journal.get() {
            Some(journal) => journal,
            None => {
                let (journal, _) = read(&self.disk, &self.folder).await?;
                self.journal.get_or_init(|| journal)
            }
        };
        let bytes = binary::bytes_of(&*self.noted.borrow());
        journal.rewrite(&[&bytes]).await
    }

    /// Records that `node` is missing writes for which no hints exist. They are durable when this returns.
    pub async fn note(&self, node: NodeId, gaps: &[Gap]) -> Result<()> {
        gaps.iter().for_each(|gap| self.noted.borrow_mut().add(node, *gap));
        self.save().await
    }

    /// Durably records gaps in this node's own replicas.
    pub async fn note_own(&self, gaps: &[Gap]) -> Result<()> {
        gaps.iter().for_each(|gap| self.noted.borrow_mut().add_own(*gap));
        self.save().await
    }

    fn is_empty(&self) -> bool {
        let noted = self.noted.borrow();
        noted.others.is_empty() && noted.own.is_empty()
    }

    pub fn count(&self) -> u64 {
        let noted = self.noted.borrow();
        (noted.others.len() + noted.own.len()) as u64
    }

    pub async fn close(&self) -> Result<()> {
        self.is_closed.set(true);
        self.changed.raise();
        match self.journal.get() {
            Some(journal) => journal.close().await,
            None => Ok(()),
        }
    }
}

async fn read<D: Disk>(disk: &D, folder: &str) -> Result<(Journal<D>, Noted)> {
    let mut noted = Noted::default();
    let take = |offset, body: &[u8]| {
        let malformed =
            |Malformed(what)| Error::Corrupted { file: folder.to_owned(), offset, what: what.into() };
        noted = binary::whole(body).map_err(malformed)?;
        Ok(())
    };
    let (journal, _) = Journal::open(disk.clone(), folder, JournalOptions::growing(), take).await?;
    Ok((journal, noted))
}

fn find(data: &Data, gap: Gap) -> Option<&ShardInfo> {
    data.live_group(gap.group)?.shard(gap.shard)
}

impl<D: Disk> HintQueues<D> {
    /// Summarizes this core's gaps for the replication status. See [`super::Hints::gaps`].
    pub(super) fn gap_clocks(&self) -> GapClocks {
        let (inner, mut clocks) = (&*self.0, GapClocks::default());
        let (noted, now_ns) = (inner.gaps.noted.borrow(), inner.around.runtime.monotonic_ns());
        inner.gaps.told.borrow_mut().retain(|(.., until_ns)| *until_ns > now_ns);
        let others = noted.others.iter().map(|((node, _), gap)| (*node, gap.since));
        for (node, since) in others.chain(inner.gaps.told.borrow().iter().map(|told| (told.0, told.1))) {
            clocks.lacks(node, since);
            clocks.need_versions_from(since);
        }
        let (data, this) = (inner.around.view.current(), inner.around.nodes.this());
        for own in noted.own.values() {
            clocks.need_versions_from(own.versions_from());
            let others = find(&data, own.gap).into_iter().flat_map(|shard| &shard.owners);
            let mut others = others.map(|owner| owner.node).filter(|node| *node != this);
            let lacks = |node| own.given_by(node) != Some(ALL) && !self.is_away(node);
            if own.given.is_empty() || others.any(lacks) {
                clocks.lacks(this, own.gap.since);
            }
        }
        clocks
    }

    fn is_away(&self, node: NodeId) -> bool {
        self.0.around.nodes.state(node) == NodeState::Silent
    }

    /// Records gaps for `node` on the local disk or, if that fails, on any other node.
    pub(super) async fn note_anywhere(&self, node: NodeId, mut gaps: Vec<Gap>) {
        let inner = &*self.0;
        let _inside = inner.gaps.noting_unkept.enter().await;
        gaps.retain(|gap| {
            inner.gaps.unkept.borrow().get(&(node, gap.shard)).is_none_or(|known| known.and(*gap) != *known)
        });
        if gaps.is_empty() {
            return;
        }
        let clock = (inner.around.clock)();
        gaps.iter_mut().for_each(|gap| gap.until = clock.saturating_add(AHEAD_NS));
        let mut is_durable = inner.gaps.note(node, &gaps).await.is_ok();
        for other in inner.around.view.current().nodes.iter().map(|other| other.id) {
            is_durable =
                is_durable || other != inner.around.nodes.this() && self.tell(other, node, &gaps).await;
        }
        tracing::warn!(
            %node,
            is_durable,
            "failed to store hints for a node; it will fetch the writes from other replicas"
        );
        let mut unkept = inner.gaps.unkept.borrow_mut();
        unkept.retain(|_, gap| gap.until >= clock);
        if is_durable {
            unkept.extend(gaps.into_iter().map(|gap| ((node, gap.shard), gap)));
        }
    }

    /// Records a gap over everything that `node` may be missing, because the contents of corrupt hints are
    /// unknown.
    pub(super) async fn note_damaged(&self, node: NodeId) {
        let (data, until) = (self.0.around.view.current(), (self.0.around.clock)());
        let oldest = self.0.queues.borrow().values().filter_map(|queue| queue.oldest()).fold(until, u64::min);
        let since = oldest.saturating_sub(self.0.limits.age_max.as_nanos() as u64);
        let shared = data.shards_of(node).filter(|(_, shard, _)| shard.owners.len() > 1);
        let gaps = shared.map(|(group, shard, _)| Gap { shard: shard.id, group: group.id, since, until });
        self.note_anywhere(node, gaps.collect()).await;
    }

    /// Reports the gaps of `lagging` to `node`. Returns true if `node` has persisted them.
    async fn tell(&self, node: NodeId, lacking: NodeId, gaps: &[Gap]) -> bool {
        if self.is_away(node) {
            return false;
        }
        let body = binary::bytes_of(&(lacking, gaps.to_vec()));
        let call = self.0.around.nodes.call(node, Call::Gaps, body, self.0.limits.write_timeout);
        call.await.is_ok_and(|answer| answer == [0])
    }

    /// Reports and repairs gaps until the core shuts down.
    pub(super) async fn fill_gaps(self) {
        let gaps = &self.0.gaps;
        loop {
            gaps.changed.until(|| !gaps.is_empty() || gaps.is_closed.get()).await;
            if gaps.is_closed.get() {
                return;
            }
            let seen = self.tell_others().await.and(self.fill_own().await);
            if let Err(error) = seen
                && !gaps.is_closed.get()
            {
                tracing::warn!(%error, "failed to persist replication gaps; will retry");
            }
            self.0.around.runtime.sleep(LOOKS).await;
        }
    }

    async fn tell_others(&self) -> Result<()> {
        let (inner, mut by_node) = (&*self.0, BTreeMap::<NodeId, Vec<Gap>>::new());
        for ((node, _), gap) in &inner.gaps.noted.borrow().others {
            by_node.entry(*node).or_default().push(*gap);
        }
        for (node, gaps) in by_node {
            let (data, this) = (inner.around.view.current(), inner.around.nodes.this());
            // Defer gaps of shards that the local metadata does not include yet.
            let known = gaps.into_iter().filter(|gap| gap.shard.0 <= data.last_shard_id);
            let is_its = |gap: &Gap| find(&data, *gap).is_some_and(|shard| shard.is_on(node));
            let (its, others): (Vec<Gap>, Vec<Gap>) = known.partition(is_its);
            if !others.is_empty() {
                // The node no longer owns these shards. The current owners may have copied them from that
                // node alone, so they inherit its gaps.
                for gap in &others {
                    let owners = find(&data, *gap).into_iter().flat_map(|shard| &shard.owners);
                    owners.for_each(|owner| inner.gaps.noted.borrow_mut().add(owner.node, *gap));
                }
                self.forget(node, &others).await?;
            }
            let knows = match node == this {
                _ if its.is_empty() => false,
                true => inner.gaps.note_own(&its).await.is_ok(),
                false => self.tell(node, node, &its).await,
            };
            if !knows {
                continue;
            }
            let until_ns = inner.around.runtime.monotonic_ns() + TOLD_NS;
            inner.gaps.told.borrow_mut().extend(its.iter().map(|gap| (node, gap.since, until_ns)));
            self.forget(node, &its).await?;
        }
        Ok(())
    }

    /// Removes reported gaps, except those that have grown since.
    async fn forget(&self, node: NodeId, told: &[Gap]) -> Result<()> {
        let gaps = &self.0.gaps;
        gaps.noted.borrow_mut().others.retain(|(known, _), gap| *known != node || !told.contains(gap));
        gaps.save().await
    }

    async fn fill_own(&self) -> Result<()> {
        let (inner, gaps) = (&*self.0, &self.0.gaps);
        let all: Vec<Own> = gaps.noted.borrow().own.values().cloned().collect();
        for own in all {
            let (data, this) = (inner.around.view.current(), inner.around.nodes.this());
            if own.gap.shard.0 > data.last_shard_id {
                continue;
            }
            let shard = find(&data, own.gap).filter(|shard| shard.is_on(this));
            let owners = shard.into_iter().flat_map(|shard| &shard.owners).map(|owner| owner.node);
            let others: Vec<NodeId> = owners.filter(|node| *node != this).collect();
            if others.iter().all(|node| own.given_by(*node) == Some(ALL)) {
                if shard.is_some() && others.is_empty() {
                    let shard = own.gap.shard;
                    tracing::error!(
                        %shard,
                        "data loss: hints for this shard were dropped and it has no other replica"
                    );
                }
                gaps.noted.borrow_mut().own.retain(|_, known| *known != own);
                gaps.again.borrow_mut().retain(|(shard, _), _| *shard != own.gap.shard);
                gaps.save().await?;
                continue;
            }
            if own.gap.until == OPEN
                && shard.is_some_and(|shard| shard.epoch <= (inner.around.common_index)())
            {
                let until = (inner.around.clock)().saturating_add(AHEAD_NS);
                gaps.noted.borrow_mut().own.entry(own.gap.shard).and_modify(|known| known.gap.until = until);
                continue;
            }
            for node in others {
                self.fill_from(node, &own).await?;
            }
        }
        Ok(())
    }

    /// Fetches a gap's writes from `node`, if it may have any that were not fetched yet.
    async fn fill_from(&self, node: NodeId, asked: &Own) -> Result<()> {
        let (inner, gaps) = (&*self.0, &self.0.gaps);
        let (gap, given) = (asked.gap, asked.given_by(node));
        let shard = ShardRef { shard: gap.shard, group: gap.group };
        let has_more = match given {
            None => true,
            Some(ALL) => false,
            Some(_) => (inner.around.arrived)(node) > gap.until,
        };
        let (asking, runtime) = ((gap.shard, node), &inner.around.runtime);
        let is_due = gaps.again.borrow().get(&asking).is_none_or(|again| runtime.monotonic_ns() >= *again);
        if !has_more || self.is_away(node) || !is_due {
            return Ok(());
        }
        let since = given.unwrap_or(gap.since);
        match (inner.around.fetch)(shard, node, (since, gap.until)).await {
            Ok(arrived) => {
                let next = if arrived > gap.until { ALL } else { arrived.max(since) };
                {
                    let mut noted = gaps.noted.borrow_mut();
                    // Discard this progress if the gap changed during the fetch.
                    let own = noted.own.get_mut(&gap.shard).filter(|own| own.gap == gap);
                    let Some(own) = own.filter(|own| own.given_by(node) == given) else { return Ok(()) };
                    own.given.retain(|(known, _)| *known != node);
                    own.given.push((node, next));
                }
                gaps.save().await
            }
            Err(reason) => {
                if gaps.again.borrow_mut().insert(asking, runtime.monotonic_ns() + AGAIN_NS).is_none() {
                    let shard = gap.shard;
                    tracing::warn!(
                        %shard,
                        %node,
                        reason,
                        "failed to fetch missing writes from another replica; will retry"
                    );
                }
                Ok(())
            }
        }
    }
}
