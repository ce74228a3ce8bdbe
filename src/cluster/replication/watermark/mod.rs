//! Tracks replication progress across the cluster.
//!
//! Each node reports a [`ReplicationStatus`] that lists, for every peer, the oldest write or delete that is
//! still in flight or queued as a hint. Core 0 polls all nodes, including its own, about once a second, and
//! more often under heavy ingest. From the responses it derives:
//! - This node's watermark. All older writes are on all their replicas, so files need no row versions below
//!   it.
//! - The nodes that are behind. Queries use other replicas of their shards where possible.
//! - The nodes that have stopped, possibly while replicating a write. Each replica that received such a write
//!   re-replicates it by queuing hints for the other owners.
//!
//! A starting node is behind until all reachable peers report that it is missing nothing. A node in a
//! minority partition is also behind.
//!
//! An unreachable node holds back all watermarks until it recovers or is removed, because it may have hints
//! or writes that no other node has. A gap also holds them back, because its repair needs row versions to
//! resolve conflicts.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::model::NodeId;
use tidemark_engine::model::binary::whole;
use tidemark_engine::task::join::together;
use tidemark_engine::{Result, coded_struct};
use tidemark_meta::{Data, Leader, MetaStore};

use super::remote_write::Lack;
use crate::cluster::handoff::gaps::Gap;
use crate::cluster::{Call, NodeState, Nodes};
use crate::cores::{CoreRequest, Cores, Debts, GapClocks, Lag};

/// A status that takes longer than this is too stale to be useful.
const ANSWER_MAX: Duration = Duration::from_secs(1);

/// Polling interval while this node is behind. It is short because other nodes wait for this one.
const AGAIN: Duration = Duration::from_millis(100);

/// Polling interval while any node is under heavy ingest.
const BUSY_AGAIN: Duration = Duration::from_millis(200);

/// A node is behind if a write to it has been pending for longer than this.
const MOMENT_NS: u64 = 1_000_000_000;

/// A node counts as absent if its last status is older than this.
const ABSENT_NS: u64 = 3_000_000_000;

/// The computed progress expires this long after polling began, because this process may have been paused.
const VALID_NS: u64 = 4_000_000_000;

/// A write of this age has been replicated to, or hinted for, every owner. Longer than the write timeout.
pub(crate) const SETTLED_NS: u64 = 15_000_000_000;

/// A node's replication progress, returned by the status RPC. All timestamps are HLC timestamps.
#[derive(Debug, Clone, PartialEq)]
pub struct Word {
    /// The timestamp at which the node started. It changes with every restart.
    pub run: u64,
    /// The node's metadata index. An unfinished delete that is no longer in `pending` is recorded in the
    /// metadata at this index.
    pub index: u64,
    pub clock: u64,
    /// The persisted HLC upper bound. No watermark may pass it, because the node may assign versions from
    /// here after a restart.
    pub ceiling: u64,
    /// All writes below this timestamp that the node coordinated are replicated or hinted.
    pub settled: u64,
    /// All writes below this timestamp that the node received from other coordinators are replicated or
    /// hinted.
    pub others_settled: u64,
    /// For each peer, the timestamp of the oldest write or delete that this node has yet to deliver to it.
    pub owed: Vec<(NodeId, u64)>,
    /// Nodes that this node knows to be lagging. Relayed because a lagging node may be unable to reach the
    /// peer that holds its hints.
    pub lacking: Vec<NodeId>,
    /// Missing writes that nodes must fetch from other replicas.
    pub gaps: GapClocks,
    /// The node has received every write below this timestamp that peers push to it, directly or as hints.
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
    /// Returns the timestamp of the oldest write or delete that the reporting node has yet to deliver to
    /// `node`.
    fn owes(&self, node: NodeId) -> Option<u64> {
        clock_of(&self.owed, node)
    }

    /// Returns the oldest timestamp that `node` is known to be missing, whether pending or in a gap.
    fn lacked_by(&self, node: NodeId) -> Option<u64> {
        self.owes(node).into_iter().chain(clock_of(&self.gaps.since, node)).min()
    }
}

fn clock_of(clocks: &[(NodeId, u64)], node: NodeId) -> Option<u64> {
    clocks.iter().find(|(known, _)| *known == node).map(|(_, clock)| *clock)
}

/// Returns this node's response to [`RpcMethod::ReplicationStatus`], or `None` if it is not available yet.
pub async fn word(cores: &Cores) -> Option<Word> {
    word_and_woken(cores).await.map(|(word, _)| word)
}

/// Returns this node's status and the dormant nodes from which new writes have arrived. Such a node may have
/// restarted and stopped again between two polls.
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

/// Polls all nodes and publishes the progress to every core. Runs on core 0 until shutdown. `record_gaps`
/// records writes that a node is missing.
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
                    tracing::error!(
                        %node,
                        %error,
                        "failed to recover the pending writes of a removed node; some replicas may be \
                         missing them"
                    );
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
                            tracing::info!(
                                %node,
                                count,
                                "queued hints to re-replicate writes that were in flight when the node \
                                 stopped"
                            );
                        }
                        watch.handed_on(node, count, clock, runtime.monotonic_ns(), is_there);
                    }
                    Err(_) if asked_ns < warn_again_ns => {}
                    Err(error) => {
                        warn_again_ns = asked_ns + SETTLED_NS;
                        tracing::warn!(
                            %node,
                            %error,
                            "failed to re-replicate writes that were in flight when the node stopped; will \
                             retry"
                        );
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
            // A node that is about to snapshot its cache needs an up-to-date watermark.
            false if watch.somebody_is_busy(runtime.monotonic_ns()) => runtime.sleep(BUSY_AGAIN).await,
            false => runtime.beat().await,
        }
    }
}

/// Queues the writes that `node` coordinated from timestamp `since` as hints for their other owners. Returns
/// the number of batches.
async fn hand_on(cores: &Cores, node: NodeId, since: u64) -> Result<u64> {
    together((0..cores.count()).map(|core| cores.hand_on(core, node, since)).collect())
        .await
        .into_iter()
        .sum()
}

/// Handles the removal of a node, whose hints are lost. Re-replicates its last writes and records a gap for
/// each node that it still had writes for.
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
    // Errors can be ignored, because the process exits if a core stops.
    let _ = together(told.collect()).await;
}

fn silent(data: &Data, this: NodeId, nodes: &dyn Nodes, now_ns: u64) -> Vec<(NodeId, u64)> {
    let others = data.nodes.iter().map(|node| node.id).filter(|node| *node != this);
    let silences = others.map(|node| (node, nodes.silence(node))).filter(|(_, silence)| !silence.is_zero());
    silences.map(|(node, silence)| (node, now_ns.saturating_sub(silence.as_nanos() as u64))).collect()
}

/// Derives the watermark and the lagging nodes from status reports. Performs no I/O.
struct Watch {
    this: NodeId,
    begun: Begun,
    members: BTreeMap<NodeId, Member>,
    mark: u64,
    /// True if this node has received the hints queued for it before startup. It may still be missing the
    /// last writes of a coordinator that stopped.
    has_its_hints: bool,
    /// True once this node has fully caught up after startup.
    has_caught_up: bool,
    is_cut_off: bool,
    is_behind: bool,
}

/// When this node started.
struct Begun {
    /// The HLC timestamp at startup.
    clock: u64,
    /// The HLC timestamp of the previous incarnation's last write, or 0 if there is none.
    former: u64,
    /// The monotonic time at startup.
    ns: u64,
}

/// The tracker's state for one node.
#[derive(Clone)]
struct Member {
    /// The latest status and the monotonic time of its arrival.
    word: Option<(Word, u64)>,
    /// The HLC timestamp of the first status received.
    first: u64,
    /// The node's writes below this timestamp that reached this node are replicated or hinted. Re-replication
    /// starts here.
    settled: u64,
    /// True if the node is unreachable and the last re-replication found no new writes from it.
    is_dormant: bool,
    /// True if the node has restarted since it reported `replicated_until`.
    has_ended: bool,
    /// When to re-replicate the node's writes next, if it is unreachable.
    again_ns: u64,
    /// When the node recovered. Cleared once it has caught up.
    returned_ns: Option<u64>,
}

impl Member {
    /// Returns the node's last reported metadata index, or 0.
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
            // The node may have restarted while this node was down.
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

    /// Returns the nodes whose last writes must be re-replicated, each with the timestamp to start from. For
    /// this node, these are the writes of its previous incarnation.
    fn ended(&self, now_ns: u64, is_there: impl Fn(NodeId) -> bool) -> Vec<(NodeId, u64)> {
        let ended = self.members.iter().filter(|(node, member)| {
            let is_long_silent = !member.is_dormant && now_ns >= member.again_ns;
            member.has_ended || is_long_silent && **node != self.this && !is_there(**node)
        });
        ended.map(|(node, member)| (*node, member.settled)).collect()
    }

    /// Records that `count` batches from `node` were re-replicated. `clock` must have been read before the
    /// search for those batches began.
    fn handed_on(&mut self, node: NodeId, count: u64, clock: u64, now_ns: u64, is_there: bool) {
        let Some(member) = self.members.get_mut(&node) else { return };
        member.has_ended = false;
        member.again_ns = now_ns + SETTLED_NS;
        member.settled = match &member.word {
            Some((word, _)) if is_there => word.settled,
            // An unreachable node may still be sending writes, so later ones must be checked again.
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
        // A lagging node may have to fetch its missing writes from this node, with their versions.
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
            // A node that has just recovered may appear up to date only because its backlog was not reported
            // yet.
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

    /// Returns the statuses that were received within `ABSENT_NS`.
    fn fresh_words(&self, now_ns: u64) -> impl Iterator<Item = &Word> {
        self.members.values().filter_map(move |member| member.fresh_word(now_ns))
    }

    fn somebody_is_busy(&self, now_ns: u64) -> bool {
        self.fresh_words(now_ns).any(|word| word.is_busy)
    }

    /// Returns true if at least half of all nodes may be running but have sent no recent status.
    fn misses_most(&self, data: &Data, now_ns: u64, has_ended: impl Fn(NodeId) -> bool) -> bool {
        let is_heard = |node| self.members.get(&node).and_then(|member| member.fresh_word(now_ns)).is_some();
        let is_missed = |node: &NodeId| !is_heard(*node) && !has_ended(*node);
        let others = data.nodes.iter().map(|node| node.id).filter(|node| *node != self.this);
        2 * others.filter(is_missed).count() >= data.nodes.len()
    }

    /// Returns true if the local metadata is at least as new as that of every node that has reported.
    fn knows_catalogue(&self, data: &Data) -> bool {
        self.words().all(|word| word.index <= data.index)
    }

    /// Returns true if any status shows `node` missing a write older than `LAG_THRESHOLD_NS`.
    fn lacks(&self, node: NodeId) -> bool {
        let is_long = |word: &Word| word.lacked_by(node).is_some_and(|since| since + MOMENT_NS < word.clock);
        self.words().any(is_long)
    }

    /// Returns each peer's latest status, with the HLC timestamp of its first one.
    fn words_of_others(&self) -> impl Iterator<Item = (u64, &Word)> {
        let others = self.members.iter().filter(|(node, _)| **node != self.this);
        others.filter_map(|(_, member)| Some((member.first, &member.word.as_ref()?.0)))
    }

    /// Returns true if this node has received everything that was pending for it when each peer first
    /// reported.
    fn has_what_was_owed(&self) -> bool {
        self.words_of_others()
            .all(|(first, word)| word.lacked_by(self.this).is_none_or(|since| since >= first))
    }

    /// Returns true if all peers have re-replicated the writes of coordinators that stopped before this node
    /// started.
    fn all_have_handed_on(&self) -> bool {
        self.words_of_others().all(|(_, word)| word.others_settled >= self.begun.clock)
    }

    /// Returns the timestamp below which this node has received every write and delete that is pushed to it.
    /// Returns `None` if a node has not reported yet or the local metadata is stale.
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
