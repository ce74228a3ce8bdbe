//! Writes that were given up as hints, until their node has them from the other owners of their shards.
//!
//! 1. Before hints go it is noted which node lacks what: a shard, and between which clocks the writes were made.
//! 2. The node is told as soon as it is there ([`Call::Gaps`]). It notes that itself.
//! 3. It asks every other owner of the shard for all that was written between these clocks ([`fetch_newer`]). The greater versions win, so
//!    nothing newer is replaced, and it does no harm to fetch too much, or twice. Meanwhile everybody keeps versions from there on.
//! 4. Hints may be under way to the other owner, too. Then it is asked once more, when it says that it has them.
//!
//! Where this node's disk takes neither hint nor note, another node notes it.
//!
//! One journal per core, of one record, in `hints/gaps/<number>/`; after a start with fewer cores another core takes it over. A few dozen
//! bytes a shard and node, however much was given up.
//!
//! [`fetch_newer`]: crate::cluster::shard_copy::fetch_newer

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use tidemark_engine::disk::Disk;
use tidemark_engine::journal::{Journal, JournalOptions, remove_journal};
use tidemark_engine::model::coded::{self, Coded, Malformed};
use tidemark_engine::model::{NodeId, ShardGroupId, ShardId};
use tidemark_engine::scan::request::ShardRef;
use tidemark_engine::wait::{Gate, Signal};
use tidemark_engine::{Error, Result, coded_struct};

use super::super::{Call, NodeState};
use super::HintQueues;
use super::queue::FOLDER;
use crate::cores::GapClocks;
use crate::meta::{Data, ShardInfo};

/// Between two looks while anything is noted.
const LOOKS: Duration = Duration::from_millis(250);

/// What a node was told goes on being said of it for so long: others may have heard it last before it knew.
const TOLD_NS: u64 = 2_500_000_000;

/// After an attempt that broke off.
const AGAIN_NS: u64 = 1_000_000_000;

/// A gap that is still growing reaches so far ahead, ns: one note does for all writes that follow meanwhile.
const AHEAD_NS: u64 = 1_000_000_000;

/// Of a source that has nothing more to give.
const ALL: u64 = u64::MAX;

/// The end of a new owner's gap while some node has not heard of it, and may go on writing without it.
pub const OPEN: u64 = u64::MAX;

/// Writes of a shard that a node lacks and nobody keeps for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Gap {
    pub shard: ShardId,
    pub group: ShardGroupId,
    /// The least clock of their versions, and the greatest, or [`OPEN`].
    pub since: u64,
    pub until: u64,
}

coded_struct!(Gap { shard, group, since, until });

impl Gap {
    /// Both together, and what lies between.
    pub fn and(self, other: Self) -> Self {
        Self { since: self.since.min(other.since), until: self.until.max(other.until), ..self }
    }
}

/// A gap of this node.
#[derive(Debug, Clone, PartialEq)]
struct Own {
    gap: Gap,
    /// Owners that have given what they had, and from which clock on they may have got more since; [`ALL`]: nothing more.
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
    /// Of other nodes, which do not know it yet.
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

/// What one core has noted.
pub struct Gaps<D: Disk> {
    disk: D,
    folder: String,
    /// Made when there is something to note: who has no other nodes has no such folder.
    journal: OnceCell<Journal<D>>,
    saving: Gate,
    noted: RefCell<Noted>,
    /// What nodes were told a moment ago, and until when it counts, ns.
    told: RefCell<Vec<(NodeId, u64, u64)>>,
    /// When owners are asked again that did not answer, ns.
    again: RefCell<BTreeMap<(ShardId, NodeId), u64>>,
    /// The last durable gaps of writes that could not be kept.
    unkept: RefCell<BTreeMap<(NodeId, ShardId), Gap>>,
    noting_unkept: Gate,
    changed: Signal,
    is_closed: Cell<bool>,
}

impl<D: Disk> Gaps<D> {
    /// Reads what was noted under a core's number, and takes over what stands under those of cores that are no more.
    pub async fn open(disk: &D, number: u64, is_own: impl Fn(u64) -> bool) -> Result<Self> {
        let all = format!("{FOLDER}/gaps");
        let entries = disk.list(&all).await?.into_iter().filter(|entry| entry.is_dir);
        let mut numbers: Vec<u64> = entries.filter_map(|entry| entry.name.parse().ok()).collect();
        numbers.retain(|number| is_own(*number));
        // The core's own first.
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
                tracing::warn!(%error, "failed to remove the gaps of a former core; the next startup tries again");
            }
        }
        Ok(gaps)
    }

    /// Makes durable what is noted now.
    async fn save(&self) -> Result<()> {
        // It is seen to also if the disk takes nothing.
        self.changed.raise();
        let _inside = self.saving.enter().await;
        let journal = match self.journal.get() {
            Some(journal) => journal,
            None => {
                let (journal, _) = read(&self.disk, &self.folder).await?;
                self.journal.get_or_init(|| journal)
            }
        };
        let bytes = coded::bytes_of(&*self.noted.borrow());
        journal.rewrite(&[&bytes]).await
    }

    /// A node lacks these writes, from now on for nobody to send. Durable when it answers.
    pub async fn note(&self, node: NodeId, gaps: &[Gap]) -> Result<()> {
        gaps.iter().for_each(|gap| self.noted.borrow_mut().add(node, *gap));
        self.save().await
    }

    /// This node lacks them, as another one has noted.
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
        noted = coded::whole(body).map_err(malformed)?;
        Ok(())
    };
    let (journal, _) = Journal::open(disk.clone(), folder, JournalOptions::growing(), take).await?;
    Ok((journal, noted))
}

fn find(data: &Data, gap: Gap) -> Option<&ShardInfo> {
    data.live_group(gap.group)?.shard(gap.shard)
}

impl<D: Disk> HintQueues<D> {
    /// See [`super::Hints::gaps`].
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

    /// Notes what a node lacks on this disk, or else on that of any other node.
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
        tracing::warn!(%node, is_durable, "writes are not kept for a node: it gets them from other owners");
        let mut unkept = inner.gaps.unkept.borrow_mut();
        unkept.retain(|_, gap| gap.until >= clock);
        if is_durable {
            unkept.extend(gaps.into_iter().map(|gap| ((node, gap.shard), gap)));
        }
    }

    /// Nobody knows what stood in damaged hints: their node asks for all that it may lack.
    pub(super) async fn note_damaged(&self, node: NodeId) {
        let (data, until) = (self.0.around.view.current(), (self.0.around.clock)());
        let oldest = self.0.queues.borrow().values().filter_map(|queue| queue.oldest()).fold(until, u64::min);
        let since = oldest.saturating_sub(self.0.limits.age_max.as_nanos() as u64);
        let shared = data.shards_of(node).filter(|(_, shard, _)| shard.owners.len() > 1);
        let gaps = shared.map(|(group, shard, _)| Gap { shard: shard.id, group: group.id, since, until });
        self.note_anywhere(node, gaps.collect()).await;
    }

    /// Whether another node has noted what `lacking` lacks.
    async fn tell(&self, node: NodeId, lacking: NodeId, gaps: &[Gap]) -> bool {
        if self.is_away(node) {
            return false;
        }
        let body = coded::bytes_of(&(lacking, gaps.to_vec()));
        let call = self.0.around.nodes.call(node, Call::Gaps, body, self.0.limits.write_timeout);
        call.await.is_ok_and(|answer| answer == [0])
    }

    /// Sees to it that nodes get what they lack, as long as the core runs.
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
                tracing::warn!(%error, "what nodes lack cannot be noted");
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
            // What the catalogue does not know yet waits for it.
            let known = gaps.into_iter().filter(|gap| gap.shard.0 <= data.last_shard_id);
            let is_its = |gap: &Gap| find(&data, *gap).is_some_and(|shard| shard.is_on(node));
            let (its, others): (Vec<Gap>, Vec<Gap>) = known.partition(is_its);
            if !others.is_empty() {
                // It has no part in them any more. The owners there are may have got them from it alone.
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

    /// Unless there is more by now.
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
                    tracing::error!(%shard, "writes that were given up are lost: no other node has the shard");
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

    /// Asks another owner for what this node lacks, if it may have any that it did not give yet.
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
                    // There may be more by now.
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
                    tracing::warn!(%shard, %node, reason, "what this node lacks is not here yet; it is asked for again");
                }
                Ok(())
            }
        }
    }
}
