//! Watches how far nodes are: what may still come to each of them, and who lacks something.
//!
//! Every node can say what it owes the others ([`Word`]): writes and deletes that are on their way, and those it keeps for later.
//! Core 0 asks all of them about once a second, and itself; more often while one of them is busy. From the answers follow
//! - this node's mark: everything older is with all whom it belongs to, so that its files need no versions below it;
//! - who is behind: others are asked for its shards meanwhile, if there are any;
//! - who has ended, perhaps in the midst of giving a write to its owners: whoever took it keeps it for the others.
//!
//! A node that starts is behind until all that are there have said that it lacks nothing. One that is silent holds the marks
//! back until it is there again, or removed: it may keep writes for others, and know some that nobody else has. So does what a node
//! lacks that nobody keeps for it any more: by the versions it is told what is newer.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::coded_struct;
use tidemark_engine::model::NodeId;
use tidemark_engine::model::coded::whole;
use tidemark_engine::together::together;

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

/// A write is with all owners, or kept for them, so long after it was made: longer than a write may take.
const SETTLED_NS: u64 = 15_000_000_000;

/// What a node says when it is asked.
#[derive(Debug, Clone, PartialEq)]
pub struct Word {
    /// Another number with each start.
    pub run: u64,
    /// Of its catalogue: a delete that it does not owe any more stands there, if it is not done.
    pub index: u64,
    pub clock: u64,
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

coded_struct!(Word { run, index, clock, settled, others_settled, owed, lacking, gaps, arrived, is_busy });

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
    let mut all: Option<Debts> = None;
    for debts in together((0..cores.count()).map(|core| cores.debts(core)).collect()).await {
        let debts = debts.ok()??;
        all = Some(match all {
            Some(known) => known.and(debts),
            None => debts,
        });
    }
    let Debts { clock, settled, owed, gaps, is_busy } = all?;
    Some(Word {
        run: cores.started(),
        index: cores.view().current().index,
        clock,
        settled,
        others_settled: cores.lag().settled,
        owed: owed.into_iter().collect(),
        lacking: cores.lag().lacking.clone(),
        gaps,
        arrived: cores.lag().arrived,
        is_busy,
    })
}

/// On core 0, as long as the node runs.
pub async fn run(cores: Cores, nodes: Rc<dyn Nodes>, meta: MetaStore) {
    let (runtime, this) = (cores.runtime().clone(), NodeId(cores.node()));
    let mut watch = Watch {
        this,
        begun: Begun { clock: cores.started(), former: cores.replayed_clock(), ns: runtime.monotonic_ns() },
        members: BTreeMap::new(),
        mark: 0,
        has_caught_up: false,
        is_behind: false,
    };
    let is_there = |node| nodes.state(node) != NodeState::Silent;
    loop {
        let data = cores.view().current();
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
            if let Some(word) = word(&cores).await {
                watch.heard(this, word, runtime.monotonic_ns());
            }
            let lag = watch.lag(&cores.view().current(), runtime.monotonic_ns(), is_there);
            let silent = silent(&data, this, &*nodes, runtime.monotonic_ns());
            let lag = Lag { has_leader: meta.leader() != Leader::Unknown, silent, ..lag };
            let told = (0..cores.count()).map(|core| cores.ask(core, CoreRequest::Follow(lag.clone())));
            // A core that is gone ends the process.
            let _ = together(told.collect()).await;
            for (node, since) in watch.ended(runtime.monotonic_ns(), is_there) {
                let clock = cores.version().0;
                let handed_on = (0..cores.count()).map(|core| cores.hand_on(core, node, since)).collect();
                let is_there = node == this || is_there(node);
                match together(handed_on).await.into_iter().sum::<Result<u64, _>>() {
                    Ok(count) => {
                        if count > 0 {
                            tracing::info!(%node, count, "writes that it was giving when it ended are kept for their other owners");
                        }
                        watch.handed_on(node, count, clock, runtime.monotonic_ns(), is_there);
                    }
                    Err(error) => {
                        tracing::warn!(%node, %error, "what it was giving to others when it ended is not with them yet");
                    }
                }
            }
        }
        match watch.is_behind {
            true => runtime.sleep(AGAIN).await,
            // Whoever makes a file soon needs the marks of all.
            false if watch.somebody_is_busy(runtime.monotonic_ns()) => runtime.sleep(BUSY_AGAIN).await,
            false => runtime.beat().await,
        }
    }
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
    /// Whether this node has had everything since its start.
    has_caught_up: bool,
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
    /// What it gave lesser clocks is with all owners, as far as it came here. The greatest number: so is all.
    settled: u64,
    /// It has ended since it said so.
    has_ended: bool,
    /// When it is looked at again, while it is silent.
    again_ns: u64,
    /// When it came back, until it has what it missed.
    returned_ns: Option<u64>,
}

impl Watch {
    fn unheard(&self) -> Member {
        let before = self.begun.former.saturating_sub(SETTLED_NS);
        let settled = if self.begun.former > 0 { before } else { self.begun.clock };
        Member {
            word: None,
            first: 0,
            settled,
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
        member.word = Some((word, now_ns));
        self.members.insert(from, member);
    }

    /// Whose last writes are to be kept for their other owners, and from which clock on; this node's are those of its former run.
    fn ended(&self, now_ns: u64, is_there: impl Fn(NodeId) -> bool) -> Vec<(NodeId, u64)> {
        let ended = self.members.iter().filter(|(node, member)| {
            let is_long_silent = member.settled < u64::MAX && now_ns >= member.again_ns;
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
            _ if count > 0 => clock,
            _ => u64::MAX,
        };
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
        self.mark = self.mark.max(lacked.fold(arrived, u64::min));
        if !self.has_caught_up {
            let is_absent = |node| !is_there(node) && now_ns >= self.begun.ns + ABSENT_NS;
            let mut others = self.members.iter().filter(|(node, _)| **node != self.this);
            let all_have_spoken = others.all(|(node, member)| member.word.is_some() || is_absent(*node));
            self.has_caught_up = all_have_spoken && self.knows_catalogue(data) && self.has_all_from_before();
        }
        let lacking: Vec<NodeId> = self.members.keys().copied().filter(|node| self.lacks(*node)).collect();
        let is_lacking =
            |node: &NodeId| lacking.contains(node) || self.words().any(|word| word.lacking.contains(node));
        let mut behind: Vec<NodeId> = self.members.keys().copied().filter(is_lacking).collect();
        self.is_behind =
            !self.has_caught_up || behind.contains(&self.this) || data.missed_delete(self.this).is_some();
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
        if !self.has_caught_up {
            returning.push(self.this);
        }
        let open = self.members.iter().filter(|(node, member)| **node != self.this || member.has_ended);
        let settled = open.map(|(_, member)| member.settled).min().unwrap_or(u64::MAX);
        let there = self.members.iter().filter(|(node, _)| **node == self.this || is_there(**node));
        let known = there.map(|(_, member)| member.word.as_ref().map_or(0, |(word, _)| word.index));
        let known_index = known.min().unwrap_or(0);
        let words = self.members.iter().filter_map(|(node, member)| Some((*node, &member.word.as_ref()?.0)));
        Lag {
            mark: self.mark,
            behind,
            returning,
            lacking,
            settled,
            known_index,
            arrived,
            arrived_at: words.map(|(node, word)| (node, word.arrived)).collect(),
            ..Lag::default()
        }
    }

    fn words(&self) -> impl Iterator<Item = &Word> {
        self.members.values().filter_map(|member| member.word.as_ref().map(|(word, _)| word))
    }

    fn somebody_is_busy(&self, now_ns: u64) -> bool {
        let mut words = self.members.values().filter_map(|member| member.word.as_ref());
        words.any(|(word, heard_ns)| word.is_busy && now_ns < heard_ns + ABSENT_NS)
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

    /// Whether this node has what others owed it when they first spoke, and all have seen to what those left that ended before it
    /// started.
    fn has_all_from_before(&self) -> bool {
        let others = self.members.iter().filter(|(node, _)| **node != self.this);
        let mut words = others.filter_map(|(_, member)| Some((member.first, &member.word.as_ref()?.0)));
        words.all(|(first, word)| {
            word.lacked_by(self.this).is_none_or(|since| since >= first)
                && word.others_settled >= self.begun.clock
        })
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
mod tests {
    use super::*;
    use crate::meta::NodeInfo;

    const SECOND: u64 = 1_000_000_000;

    fn data(index: u64) -> Data {
        let node = |id| NodeInfo {
            id: NodeId(id),
            http_address: String::new(),
            tcp_address: String::new(),
            is_meta: true,
            is_data: true,
            cores: 1,
        };
        Data { index, nodes: (1..=3).map(node).collect(), ..Data::default() }
    }

    /// What a node says at a second, and to whom it owes something since when.
    fn word(at: u64, owed: &[(u64, u64)]) -> Word {
        let owed = owed.iter().map(|(node, since)| (NodeId(*node), since * SECOND)).collect();
        let clock = at * SECOND;
        Word {
            run: 50 * SECOND,
            index: 5,
            clock,
            settled: clock,
            others_settled: clock,
            owed,
            lacking: Vec::new(),
            gaps: GapClocks::default(),
            arrived: clock,
            is_busy: false,
        }
    }

    struct Case(Watch);

    impl Case {
        /// Node 1 has started at second 100 of all clocks; its former run ended at second 90.
        fn new() -> Self {
            let begun = Begun { clock: 100 * SECOND, former: 90 * SECOND, ns: 100 * SECOND };
            let (this, members) = (NodeId(1), BTreeMap::new());
            Self(Watch { this, begun, members, mark: 0, has_caught_up: false, is_behind: false })
        }

        fn hear(&mut self, at: u64, words: &[(u64, &[(u64, u64)])]) {
            words.iter().for_each(|(from, owed)| self.0.heard(NodeId(*from), word(at, owed), at * SECOND));
        }

        /// The mark in seconds, and who is behind.
        fn at(&mut self, at: u64, gone: &[u64]) -> (u64, Vec<u64>) {
            let lag = self.0.lag(&data(5), at * SECOND, |node| !gone.contains(&node.0));
            (lag.mark / SECOND, lag.behind.into_iter().map(|node| node.0).collect())
        }

        fn ended(&mut self, at: u64, gone: &[u64]) -> Vec<(u64, u64)> {
            let ended = self.0.ended(at * SECOND, |node| !gone.contains(&node.0));
            ended.into_iter().map(|(node, since)| (node.0, since / SECOND)).collect()
        }
    }

    #[test]
    fn a_node_that_starts_is_behind_until_all_have_said_that_it_lacks_nothing() {
        let mut case = Case::new();
        case.hear(101, &[(1, &[]), (2, &[(1, 99)])]);
        assert_eq!(case.at(101, &[]), (0, vec![1]), "the third has said nothing");
        case.hear(102, &[(1, &[]), (2, &[(1, 99)]), (3, &[])]);
        assert_eq!(case.at(102, &[]), (99, vec![1]), "the second keeps something for it");
        case.hear(103, &[(1, &[]), (2, &[(1, 103)]), (3, &[])]);
        assert_eq!(case.at(103, &[]), (103, vec![]), "what comes now is no delay");
        let mut without_third = Case::new();
        without_third.hear(101, &[(1, &[]), (2, &[])]);
        assert_eq!(without_third.at(101, &[3]).1, [1], "it may answer soon");
        assert_eq!(without_third.at(104, &[3]), (0, vec![]), "it is not there, and may keep something");
    }

    #[test]
    fn whoever_lacks_something_for_longer_than_a_moment_is_behind() {
        let mut case = Case::new();
        case.hear(110, &[(1, &[]), (2, &[(3, 109)]), (3, &[])]);
        assert_eq!(case.at(110, &[]), (109, vec![]), "this node may have to give it");
        case.hear(112, &[(1, &[]), (2, &[(3, 109), (1, 108)]), (3, &[])]);
        assert_eq!(case.at(112, &[]), (109, vec![3, 1]), "a mark never goes back");
        // Who cannot reach the second hears it from the third.
        let mut cut_off = Case::new();
        cut_off.hear(110, &[(1, &[]), (2, &[]), (3, &[])]);
        cut_off.0.heard(NodeId(3), Word { lacking: vec![NodeId(1)], ..word(112, &[]) }, 112 * SECOND);
        assert_eq!(cut_off.at(112, &[2]).1, [1]);
    }

    #[test]
    fn a_node_that_is_silent_holds_the_mark_until_it_is_there_again_or_removed() {
        let mut case = Case::new();
        case.hear(110, &[(1, &[]), (2, &[]), (3, &[])]);
        case.hear(130, &[(1, &[]), (2, &[])]);
        assert_eq!(case.at(130, &[3]), (110, vec![]));
        let mut without_third = data(5);
        without_third.nodes.pop();
        assert_eq!(case.0.lag(&without_third, 130 * SECOND, |_| true).mark, 130 * SECOND);
    }

    #[test]
    fn versions_are_kept_while_a_node_fetches_what_nobody_keeps_for_it_any_more() {
        let mut case = Case::new();
        case.hear(110, &[(1, &[]), (2, &[]), (3, &[])]);
        case.at(110, &[]);
        let (since, versions_from) = (vec![(NodeId(3), 112 * SECOND)], Some(112 * SECOND));
        let gaps = GapClocks { since, versions_from };
        case.hear(120, &[(1, &[]), (3, &[])]);
        case.0.heard(NodeId(2), Word { gaps, ..word(120, &[]) }, 120 * SECOND);
        let lag = case.0.lag(&data(5), 120 * SECOND, |_| true);
        assert_eq!((lag.mark, lag.arrived, lag.behind), (112 * SECOND, 120 * SECOND, vec![NodeId(3)]));
    }

    #[test]
    fn a_catalogue_that_lags_may_lack_a_delete() {
        let mut case = Case::new();
        case.hear(110, &[(1, &[]), (2, &[]), (3, &[])]);
        let lag = case.0.lag(&data(4), 110 * SECOND, |_| true);
        assert_eq!((lag.mark, lag.behind), (0, vec![NodeId(1)]));
        assert_eq!(case.at(110, &[]), (110, vec![]));
    }

    #[test]
    fn what_a_node_was_giving_when_it_ended_is_handed_on_once() {
        let mut case = Case::new();
        case.hear(110, &[(1, &[]), (2, &[]), (3, &[])]);
        case.at(110, &[]);
        assert_eq!(case.ended(112, &[3]), [], "it may be back in a moment");
        assert_eq!(case.ended(113, &[3]), [(3, 110)]);
        case.0.handed_on(NodeId(3), 2, 113 * SECOND, 113 * SECOND, false);
        assert_eq!(case.ended(120, &[3]), []);
        assert_eq!(case.ended(128, &[3]), [(3, 113)], "something came since");
        case.0.handed_on(NodeId(3), 0, 128 * SECOND, 128 * SECOND, false);
        assert_eq!(case.ended(200, &[3]), []);
        // The second comes back as another run before anybody has missed it.
        case.0.heard(NodeId(2), Word { run: 201 * SECOND, ..word(202, &[]) }, 202 * SECOND);
        assert_eq!(case.ended(202, &[3]), [(2, 110)]);
        assert_eq!(
            case.0.lag(&data(5), 202 * SECOND, |_| true).settled,
            110 * SECOND,
            "others must not forget yet"
        );
        case.0.handed_on(NodeId(2), 1, 202 * SECOND, 202 * SECOND, true);
        assert_eq!(case.ended(203, &[3]), []);
        assert_eq!(case.0.lag(&data(5), 203 * SECOND, |_| true).settled, 202 * SECOND);
    }

    #[test]
    fn a_node_that_comes_back_hands_on_what_it_and_others_that_ended_meanwhile_were_giving() {
        let mut case = Case::new();
        case.0.heard(NodeId(1), Word { run: 100 * SECOND, ..word(101, &[]) }, 101 * SECOND);
        case.0.heard(NodeId(2), Word { run: 95 * SECOND, ..word(101, &[]) }, 101 * SECOND);
        case.hear(101, &[(3, &[])]);
        assert_eq!(case.ended(101, &[]), [(1, 75), (2, 75)], "the third was there all the time");
        case.0.handed_on(NodeId(1), 5, 101 * SECOND, 101 * SECOND, true);
        assert_eq!(case.ended(101, &[]), [(2, 75)]);
    }
}
