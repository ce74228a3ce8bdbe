//! Watches how far nodes are: what may still come to each of them, and who lacks something.
//!
//! Every node can say what it owes the others ([`Word`]): writes and deletes that are on their way, and those it keeps for later.
//! Core 0 asks all of them about once a second, and itself; more often while one of them is busy. From the answers follow
//! - this node's mark: everything older is with all whom it belongs to, so that its files need no versions below it;
//! - who is behind: others are asked for its shards meanwhile, if there are any;
//! - who has ended, perhaps in the midst of giving a write to its owners: whoever took it keeps it for the others.
//!
//! A node that starts is behind until all that are there have said that it lacks nothing, and so is one that is cut off
//! from most others. One that is silent holds the marks
//! back until it is there again, or removed: it may keep writes for others, and know some that nobody else has. So does what a node
//! lacks that nobody keeps for it any more: by the versions it is told what is newer.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::model::NodeId;
use tidemark_engine::model::coded::whole;
use tidemark_engine::together::together;
use tidemark_engine::{Result, coded_struct};

use super::hints::gaps::Gap;
use super::writes::Lack;
use super::{Call, NodeState, Nodes};
use crate::cores::{CoreRequest, Cores, Debts, GapClocks, Lag};
use crate::meta::{Data, Leader, MetaStore};

/// An answer that takes longer comes too late to be of use.
const ANSWER_MAX: Duration = Duration::from_secs(1);

/// While this node is behind it asks more often: others wait for it.
const AGAIN: Duration = Duration::from_millis(100);

/// While somebody takes much.
const BUSY_AGAIN: Duration = Duration::from_millis(200);

/// What is on its way for so long is missing there, ns.
const MOMENT_NS: u64 = 1_000_000_000;

/// A node that was not heard for so long is not there.
const ABSENT_NS: u64 = 3_000_000_000;

/// What was heard says nothing any more so long after it was asked for: this node may have stood still since.
const VALID_NS: u64 = 4_000_000_000;

/// A write is with all owners, or kept for them, so long after it was made: longer than a write may take.
pub(super) const SETTLED_NS: u64 = 15_000_000_000;

/// What a node says when it is asked.
#[derive(Debug, Clone, PartialEq)]
pub struct Word {
    /// Another number with each start.
    pub run: u64,
    /// Of its catalogue: a delete that it does not owe any more stands there, if it is not done.
    pub index: u64,
    pub clock: u64,
    /// After a restart it may give versions from here on: no mark passes it.
    pub ceiling: u64,
    /// What it was giving to others at lesser clocks is with them, or kept for them.
    pub settled: u64,
    /// The same of what it took from others.
    pub others_settled: u64,
    /// By node, the clock of the oldest thing that is to come to it from here.
    pub owed: Vec<(NodeId, u64)>,
    /// Nodes of which others said to this one that they owe them something for longer than a moment: who is cut off from those does not hear it.
    pub lacking: Vec<NodeId>,
    /// What nodes get from other owners.
    pub gaps: GapClocks,
    /// All of lesser clocks that comes to it by itself is there.
    pub arrived: u64,
    pub is_busy: bool,
}

coded_struct!(Word {
    run,
    index,
    clock,
    ceiling,
    settled,
    others_settled,
    owed,
    lacking,
    gaps,
    arrived,
    is_busy
});

impl Word {
    /// Since when something is to come to a node from here.
    fn owes(&self, node: NodeId) -> Option<u64> {
        clock_of(&self.owed, node)
    }

    /// Since when a node lacks something that this one knows of.
    fn lacked_by(&self, node: NodeId) -> Option<u64> {
        self.owes(node).into_iter().chain(clock_of(&self.gaps.since, node)).min()
    }
}

fn clock_of(clocks: &[(NodeId, u64)], node: NodeId) -> Option<u64> {
    clocks.iter().find(|(known, _)| *known == node).map(|(_, clock)| *clock)
}

/// This node's answer to [`Call::Debts`]; `None`: it cannot say yet.
pub async fn word(cores: &Cores) -> Option<Word> {
    word_and_woken(cores).await.map(|(word, _)| word)
}

/// With the dormant nodes of which writes have come: they may have been back, and ended again, before they were heard.
async fn word_and_woken(cores: &Cores) -> Option<(Word, Vec<NodeId>)> {
    let mut all: Option<Debts> = None;
    for debts in together((0..cores.count()).map(|core| cores.debts(core)).collect()).await {
        let debts = debts.ok()??;
        all = Some(match all {
            Some(known) => known.and(debts),
            None => debts,
        });
    }
    let Debts { clock, settled, owed, taken, gaps, is_busy } = all?;
    let lag = cores.lag();
    let woken = || lag.dormant.iter().filter(|(node, since)| taken.get(node) >= Some(since));
    let word = Word {
        run: cores.started(),
        index: cores.view().current().index,
        clock,
        ceiling: cores.ceiling(),
        settled,
        others_settled: woken().map(|(_, since)| *since).fold(lag.settled, u64::min),
        owed: owed.into_iter().collect(),
        lacking: lag.lacking.iter().map(|(node, _)| *node).collect(),
        gaps,
        arrived: lag.arrived,
        is_busy,
    };
    Some((word, woken().map(|(node, _)| *node).collect()))
}

/// On core 0, as long as the node runs. `lack` notes what a node lacks.
pub async fn run(cores: Cores, nodes: Rc<dyn Nodes>, meta: MetaStore, lack: Lack) {
    let (runtime, this) = (cores.runtime().clone(), NodeId(cores.node()));
    let mut watch = Watch {
        this,
        begun: Begun { clock: cores.started(), former: cores.replayed_clock(), ns: runtime.monotonic_ns() },
        members: BTreeMap::new(),
        mark: 0,
        has_its_hints: false,
        has_caught_up: false,
        is_cut_off: false,
        is_behind: false,
    };
    let is_there = |node| nodes.state(node) != NodeState::Silent;
    let mut warn_again_ns = 0;
    loop {
        let (data, asked_ns) = (cores.view().current(), runtime.monotonic_ns());
        if data.nodes.len() > 1 {
            let others = data.nodes.iter().map(|node| node.id).filter(|node| *node != this);
            let asked = others.map(|node| {
                let answer = nodes.call(node, Call::Debts, Vec::new(), ANSWER_MAX);
                async move { (node, answer.await) }
            });
            for (node, answer) in together(asked.collect()).await {
                if let Some(Some(word)) = answer.ok().and_then(|bytes| whole::<Option<Word>>(&bytes).ok()) {
                    cores.see_clock(word.clock);
                    watch.heard(node, word, runtime.monotonic_ns());
                }
            }
            let data = cores.view().current();
            for (node, member) in watch.members.iter().filter(|(node, _)| data.node(**node).is_none()) {
                if let Err(error) = inherit(&cores, &data, *node, member, &lack).await {
                    tracing::error!(%node, %error, "what a removed node owed others may not reach them");
                }
            }
            if let Some((word, woken)) = word_and_woken(&cores).await {
                woken.into_iter().for_each(|node| watch.wake(node, runtime.monotonic_ns()));
                watch.heard(this, word, runtime.monotonic_ns());
            }
            watch.is_cut_off = watch.misses_most(&data, runtime.monotonic_ns(), |node| nodes.has_ended(node));
            let lag = watch.lag(&data, runtime.monotonic_ns(), is_there);
            let silent = silent(&data, this, &*nodes, runtime.monotonic_ns());
            let (has_leader, valid_until_ns) = (meta.leader() != Leader::Unknown, Some(asked_ns + VALID_NS));
            tell_cores(&cores, Lag { has_leader, silent, valid_until_ns, ..lag }).await;
            for (node, since) in watch.ended(runtime.monotonic_ns(), is_there) {
                let clock = cores.version().0;
                let is_there = node == this || is_there(node);
                match hand_on(&cores, node, since).await {
                    Ok(count) => {
                        if count > 0 {
                            tracing::info!(%node, count, "writes that it was giving when it ended are kept for their other owners");
                        }
                        watch.handed_on(node, count, clock, runtime.monotonic_ns(), is_there);
                    }
                    Err(_) if asked_ns < warn_again_ns => {}
                    Err(error) => {
                        warn_again_ns = asked_ns + SETTLED_NS;
                        tracing::warn!(%node, %error, "what it was giving to others when it ended is not with them yet");
                    }
                }
            }
        } else if !watch.members.is_empty() {
            // The last other node was removed.
            (watch.members, watch.is_behind) = Default::default();
            tell_cores(&cores, Lag { mark: watch.mark, settled: u64::MAX, ..Lag::default() }).await;
        }
        match watch.is_behind {
            true => runtime.sleep(AGAIN).await,
            // Whoever makes a file soon needs the marks of all.
            false if watch.somebody_is_busy(runtime.monotonic_ns()) => runtime.sleep(BUSY_AGAIN).await,
            false => runtime.beat().await,
        }
    }
}

/// Keeps what came from a node since a clock for its other owners; how many batches.
async fn hand_on(cores: &Cores, node: NodeId, since: u64) -> Result<u64> {
    together((0..cores.count()).map(|core| cores.hand_on(core, node, since)).collect())
        .await
        .into_iter()
        .sum()
}

/// A node was removed, and its hints with it: whom it owed something gets that from the other owners.
async fn inherit(cores: &Cores, data: &Data, removed: NodeId, member: &Member, lack: &Lack) -> Result<()> {
    hand_on(cores, removed, member.settled).await?;
    let Some((word, _)) = &member.word else { return Ok(()) };
    for node in data.nodes.iter().map(|node| node.id) {
        let Some(since) = word.lacked_by(node).filter(|since| *since < word.settled) else { continue };
        let shared = data.shards_of(node).filter(|(_, shard, _)| shard.owners.len() > 1);
        let gaps = shared.map(|(group, shard, _)| Gap {
            shard: shard.id,
            group: group.id,
            since,
            until: word.clock,
        });
        lack(node, gaps.collect()).await?;
    }
    Ok(())
}

async fn tell_cores(cores: &Cores, lag: Lag) {
    let told = (0..cores.count()).map(|core| cores.ask(core, CoreRequest::Follow(lag.clone())));
    // A core that is gone ends the process.
    let _ = together(told.collect()).await;
}

fn silent(data: &Data, this: NodeId, nodes: &dyn Nodes, now_ns: u64) -> Vec<(NodeId, u64)> {
    let others = data.nodes.iter().map(|node| node.id).filter(|node| *node != this);
    let silences = others.map(|node| (node, nodes.silence(node))).filter(|(_, silence)| !silence.is_zero());
    silences.map(|(node, silence)| (node, now_ns.saturating_sub(silence.as_nanos() as u64))).collect()
}

/// What was heard, and what follows from it.
struct Watch {
    this: NodeId,
    begun: Begun,
    members: BTreeMap<NodeId, Member>,
    mark: u64,
    /// Whether this node has what was kept for it before its start: it may still lack the last writes of one that ended.
    has_its_hints: bool,
    /// Whether this node has had everything since its start.
    has_caught_up: bool,
    is_cut_off: bool,
    is_behind: bool,
}

/// The start of this node.
struct Begun {
    /// By versions.
    clock: u64,
    /// When its former run last wrote anything; 0: there was none.
    former: u64,
    /// By the machine's clock.
    ns: u64,
}

/// What is known of a node.
#[derive(Clone)]
struct Member {
    /// The last word, and when it came.
    word: Option<(Word, u64)>,
    /// The clock of the first one.
    first: u64,
    /// What it gave lesser clocks is with all owners, as far as it came here.
    settled: u64,
    /// It is silent, and nothing has come of it since.
    is_dormant: bool,
    /// It has ended since it said so.
    has_ended: bool,
    /// When it is looked at again, while it is silent.
    again_ns: u64,
    /// When it came back, until it has what it missed.
    returned_ns: Option<u64>,
}

impl Member {
    /// Of its catalogue, as far as it has said.
    fn index(&self) -> u64 {
        self.word.as_ref().map_or(0, |(word, _)| word.index)
    }

    fn fresh_word(&self, now_ns: u64) -> Option<&Word> {
        self.word.as_ref().filter(|(_, heard_ns)| now_ns < heard_ns + ABSENT_NS).map(|(word, _)| word)
    }
}

impl Watch {
    fn unheard(&self) -> Member {
        let before = self.begun.former.saturating_sub(SETTLED_NS);
        let settled = if self.begun.former > 0 { before } else { self.begun.clock };
        Member {
            word: None,
            first: 0,
            settled,
            is_dormant: false,
            has_ended: false,
            again_ns: self.begun.ns + ABSENT_NS,
            returned_ns: None,
        }
    }

    fn heard(&mut self, from: NodeId, word: Word, now_ns: u64) {
        let mut member = self.members.get(&from).cloned().unwrap_or_else(|| self.unheard());
        member.has_ended |= match &member.word {
            Some((former, _)) => former.run != word.run,
            // It may have ended while this node was away.
            None => word.run > member.settled,
        };
        let was_away =
            |(former, heard_ns): &(Word, u64)| former.run != word.run || now_ns > heard_ns + ABSENT_NS;
        if member.word.as_ref().is_some_and(was_away) {
            member.returned_ns = Some(now_ns);
        }
        if member.word.is_none() {
            member.first = word.clock;
        }
        if !member.has_ended {
            member.settled = word.settled;
        }
        member.again_ns = now_ns + ABSENT_NS;
        member.is_dormant = false;
        member.word = Some((word, now_ns));
        self.members.insert(from, member);
    }

    /// Whose last writes are to be kept for their other owners, and from which clock on; this node's are those of its former run.
    fn ended(&self, now_ns: u64, is_there: impl Fn(NodeId) -> bool) -> Vec<(NodeId, u64)> {
        let ended = self.members.iter().filter(|(node, member)| {
            let is_long_silent = !member.is_dormant && now_ns >= member.again_ns;
            member.has_ended || is_long_silent && **node != self.this && !is_there(**node)
        });
        ended.map(|(node, member)| (*node, member.settled)).collect()
    }

    /// `clock`: before it was looked for what came.
    fn handed_on(&mut self, node: NodeId, count: u64, clock: u64, now_ns: u64, is_there: bool) {
        let Some(member) = self.members.get_mut(&node) else { return };
        member.has_ended = false;
        member.again_ns = now_ns + SETTLED_NS;
        member.settled = match &member.word {
            Some((word, _)) if is_there => word.settled,
            // Not heard does not mean that it sends nothing.
            _ => clock,
        };
        member.is_dormant = !is_there && count == 0;
    }

    fn wake(&mut self, node: NodeId, now_ns: u64) {
        if let Some(member) = self.members.get_mut(&node) {
            (member.is_dormant, member.again_ns) = (false, now_ns + ABSENT_NS);
        }
    }

    fn lag(&mut self, data: &Data, now_ns: u64, is_there: impl Fn(NodeId) -> bool) -> Lag {
        self.members.retain(|node, _| data.node(*node).is_some());
        for node in &data.nodes {
            if !self.members.contains_key(&node.id) {
                let unheard = self.unheard();
                self.members.insert(node.id, unheard);
            }
        }
        let arrived = self.arrived(data).unwrap_or(0);
        // Whoever lacks something may have to get it from this node, with its versions.
        let lacked = self
            .words()
            .flat_map(|word| word.owed.iter().map(|(_, clock)| *clock).chain(word.gaps.versions_from));
        let ceilings = self.words().map(|word| word.ceiling);
        self.mark = self.mark.max(lacked.chain(ceilings).fold(arrived, u64::min));
        if !self.has_caught_up {
            let is_absent = |node| !is_there(node) && now_ns >= self.begun.ns + ABSENT_NS;
            let mut others = self.members.iter().filter(|(node, _)| **node != self.this);
            let all_have_spoken = others.all(|(node, member)| member.word.is_some() || is_absent(*node));
            self.has_its_hints = all_have_spoken && self.knows_catalogue(data) && self.has_what_was_owed();
            self.has_caught_up = self.has_its_hints && self.all_have_handed_on();
        }
        let lacking: Vec<NodeId> = self.members.keys().copied().filter(|node| self.lacks(*node)).collect();
        let is_lacking = |node: &NodeId| {
            lacking.contains(node)
                || data.missed_delete(*node).is_some()
                || self.fresh_words(now_ns).any(|word| word.lacking.contains(node))
        };
        let mut behind: Vec<NodeId> = self.members.keys().copied().filter(is_lacking).collect();
        self.is_behind = !self.has_caught_up || self.is_cut_off || behind.contains(&self.this);
        behind.retain(|node| *node != self.this);
        if self.is_behind {
            behind.push(self.this);
        }
        for (node, member) in &mut self.members {
            // Its first moments say nothing: what it missed may have come just before.
            let is_new = member.returned_ns.is_some_and(|since| now_ns < since + ABSENT_NS);
            if !is_new && !behind.contains(node) {
                member.returned_ns = None;
            }
        }
        let returned = self.members.iter().filter(|(_, member)| member.returned_ns.is_some());
        let mut returning: Vec<NodeId> = returned.map(|(node, _)| *node).collect();
        if !self.has_its_hints {
            returning.push(self.this);
        }
        let open = self.members.iter().filter(|(node, member)| **node != self.this || member.has_ended);
        let (dormant, open): (Vec<_>, Vec<_>) = open.partition(|(_, member)| member.is_dormant);
        let settled = open.iter().map(|(_, member)| member.settled).min().unwrap_or(u64::MAX);
        let there = self.members.iter().filter(|(node, _)| **node == self.this || is_there(**node));
        let known_index = there.map(|(_, member)| member.index()).min().unwrap_or(0);
        let words = self.members.iter().filter_map(|(node, member)| Some((*node, &member.word.as_ref()?.0)));
        let lacked =
            |node: &NodeId| Some((*node, self.words().filter_map(|word| word.lacked_by(*node)).min()?));
        let lacking = lacking.iter().filter_map(lacked).collect();
        Lag {
            mark: self.mark,
            behind,
            returning,
            lacking,
            settled,
            dormant: dormant.iter().map(|(node, member)| (**node, member.settled)).collect(),
            known_index,
            common_index: self.members.values().map(Member::index).min().unwrap_or(0),
            newest_index: self.words().map(|word| word.index).max().unwrap_or(0),
            is_cut_off: self.is_cut_off,
            arrived,
            arrived_at: words.map(|(node, word)| (node, word.arrived)).collect(),
            ..Lag::default()
        }
    }

    fn words(&self) -> impl Iterator<Item = &Word> {
        self.members.values().filter_map(|member| member.word.as_ref().map(|(word, _)| word))
    }

    /// Of those that are there.
    fn fresh_words(&self, now_ns: u64) -> impl Iterator<Item = &Word> {
        self.members.values().filter_map(move |member| member.fresh_word(now_ns))
    }

    fn somebody_is_busy(&self, now_ns: u64) -> bool {
        self.fresh_words(now_ns).any(|word| word.is_busy)
    }

    /// Whether half of all nodes may go on without this one hearing of it.
    fn misses_most(&self, data: &Data, now_ns: u64, has_ended: impl Fn(NodeId) -> bool) -> bool {
        let is_heard = |node| self.members.get(&node).and_then(|member| member.fresh_word(now_ns)).is_some();
        let is_missed = |node: &NodeId| !is_heard(*node) && !has_ended(*node);
        let others = data.nodes.iter().map(|node| node.id).filter(|node| *node != self.this);
        2 * others.filter(is_missed).count() >= data.nodes.len()
    }

    /// Whether the catalogue is at least that of all who have spoken.
    fn knows_catalogue(&self, data: &Data) -> bool {
        self.words().all(|word| word.index <= data.index)
    }

    /// Whether somebody has owed a node something for longer than a moment.
    fn lacks(&self, node: NodeId) -> bool {
        let is_long = |word: &Word| word.lacked_by(node).is_some_and(|since| since + MOMENT_NS < word.clock);
        self.words().any(is_long)
    }

    /// The last words of the others, each with the clock of its first.
    fn words_of_others(&self) -> impl Iterator<Item = (u64, &Word)> {
        let others = self.members.iter().filter(|(node, _)| **node != self.this);
        others.filter_map(|(_, member)| Some((member.first, &member.word.as_ref()?.0)))
    }

    /// Whether this node has what others owed it when they first spoke.
    fn has_what_was_owed(&self) -> bool {
        self.words_of_others()
            .all(|(first, word)| word.lacked_by(self.this).is_none_or(|since| since >= first))
    }

    /// Whether all have seen to what those left that ended before this node started.
    fn all_have_handed_on(&self) -> bool {
        self.words_of_others().all(|(_, word)| word.others_settled >= self.begun.clock)
    }

    /// All of lesser clocks is here that comes by itself. `None`: somebody may still send anything.
    fn arrived(&self, data: &Data) -> Option<u64> {
        if !self.knows_catalogue(data) {
            return None;
        }
        let deletes = data.pending_deletes.iter().filter(|delete| delete.left.contains(&self.this));
        let mut arrived = deletes.map(|delete| delete.version.0).min().unwrap_or(u64::MAX);
        for (node, member) in &self.members {
            let (word, _) = member.word.as_ref()?;
            let others_settled = if *node == self.this { u64::MAX } else { word.others_settled };
            let owed = word.owes(self.this).unwrap_or(u64::MAX);
            arrived = arrived.min(word.clock).min(others_settled).min(owed);
        }
        Some(arrived)
    }
}

#[cfg(test)]
mod tests;
