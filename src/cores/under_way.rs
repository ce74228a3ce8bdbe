//! What was given a version and is not yet where it belongs. From it follows what may still come to a node.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use tidemark_engine::coded_struct;
use tidemark_engine::model::{NodeId, Version};

/// One core's writes and deletes that are on their way; cheap to clone.
#[derive(Clone, Default)]
pub struct UnderWay(Rc<Inner>);

#[derive(Default)]
struct Inner {
    /// By node, the clocks of their versions, each with a number of its own.
    clocks: RefCell<BTreeMap<NodeId, BTreeSet<(u64, u64)>>>,
    next: Cell<u64>,
}

impl UnderWay {
    /// Something with this version is on its way to a node until the answer is dropped. Said in the moment in which the
    /// version is given, or it could be overlooked.
    pub fn begin(&self, node: NodeId, (clock, _): Version) -> OnItsWay {
        let entry = (clock, self.0.next.replace(self.0.next.get() + 1));
        self.0.clocks.borrow_mut().entry(node).or_default().insert(entry);
        OnItsWay { of: self.clone(), node, entry }
    }

    /// By node, the least clock of all that is on its way there.
    pub fn oldest(&self) -> BTreeMap<NodeId, u64> {
        let clocks = self.0.clocks.borrow();
        clocks.iter().filter_map(|(node, clocks)| Some((*node, clocks.first()?.0))).collect()
    }
}

/// See [`UnderWay::begin`].
pub struct OnItsWay {
    of: UnderWay,
    node: NodeId,
    entry: (u64, u64),
}

impl Drop for OnItsWay {
    fn drop(&mut self) {
        if let Some(clocks) = self.of.0.clocks.borrow_mut().get_mut(&self.node) {
            clocks.remove(&self.entry);
        }
    }
}

/// What a core owes the nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Debts {
    /// Whatever it gives a version from now on has a greater clock.
    pub clock: u64,
    /// All of lesser clocks that it was giving to others is with them, or kept for them.
    pub settled: u64,
    /// By node, the least clock of what is to come to it from here.
    pub owed: BTreeMap<NodeId, u64>,
    /// By node, the greatest clock of what came here from it.
    pub taken: BTreeMap<NodeId, u64>,
    pub gaps: GapClocks,
    /// It takes so much that the next file is near: a mark that comes soon saves that its versions.
    pub is_busy: bool,
}

/// What nodes lack that is not kept for them any more: they fetch it from other owners.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GapClocks {
    /// By node, the least clock of it.
    pub since: Vec<(NodeId, u64)>,
    /// Versions are needed from this clock on, to tell what is newer.
    pub versions_from: Option<u64>,
}

coded_struct!(GapClocks { since, versions_from });

impl GapClocks {
    pub fn lacks(&mut self, node: NodeId, clock: u64) {
        match self.since.iter_mut().find(|(known, _)| *known == node) {
            Some((_, since)) => *since = clock.min(*since),
            None => self.since.push((node, clock)),
        }
    }

    pub fn need_versions_from(&mut self, clock: u64) {
        self.versions_from = Some(self.versions_from.map_or(clock, |known| known.min(clock)));
    }

    fn and(mut self, other: Self) -> Self {
        other.since.into_iter().for_each(|(node, clock)| self.lacks(node, clock));
        other.versions_from.into_iter().for_each(|clock| self.need_versions_from(clock));
        self
    }
}

impl Debts {
    /// Those of several cores together.
    pub fn and(mut self, other: Self) -> Self {
        self.clock = self.clock.min(other.clock);
        self.settled = self.settled.min(other.settled);
        for (node, clock) in other.owed {
            self.owe(node, clock);
        }
        for (node, clock) in other.taken {
            let taken = self.taken.entry(node).or_default();
            *taken = clock.max(*taken);
        }
        self.gaps = self.gaps.and(other.gaps);
        self.is_busy |= other.is_busy;
        self
    }

    pub fn owe(&mut self, node: NodeId, clock: u64) {
        let owed = self.owed.entry(node).or_insert(clock);
        *owed = clock.min(*owed);
    }
}

/// How far nodes are, as this one last heard.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Lag {
    /// All that has a lesser clock and belongs here is here.
    pub mark: u64,
    /// Somebody leads, as far as this node can tell: it is not cut off from most others.
    pub has_leader: bool,
    /// Nodes that lack something for longer than a moment.
    pub behind: Vec<NodeId>,
    /// Those that were away and may lack all that came since; others may lack what another node was giving when it ended.
    pub returning: Vec<NodeId>,
    /// The index of the catalogue that all know who are there.
    pub known_index: u64,
    /// The one that all know, also those that are away.
    pub common_index: u64,
    /// The newest that anybody knows.
    pub newest_index: u64,
    /// Most others may go on without this node hearing of it.
    pub is_cut_off: bool,
    /// Until when all this may be believed, by this machine's clock. `None`: there is nobody to hear of.
    pub valid_until_ns: Option<u64>,
    /// Nodes that are behind, as this one was told by who owes it to them, each with the clock of the oldest thing it lacks.
    pub lacking: Vec<(NodeId, u64)>,
    /// Nodes that are not heard, and since when by this machine's clock, ns.
    pub silent: Vec<(NodeId, u64)>,
    /// What others gave lesser clocks than this is with all its owners, as far as it came here.
    pub settled: u64,
    /// Silent nodes that `settled` leaves out, as long as nothing comes of them that has this clock or a greater one.
    pub dormant: Vec<(NodeId, u64)>,
    /// All of lesser clocks is here that others send by themselves; what they gave up is not.
    pub arrived: u64,
    /// The same of every node, as it was last heard.
    pub arrived_at: Vec<(NodeId, u64)>,
}

impl Lag {
    /// The most that [`lack_of`](Self::lack_of) says.
    pub const RETURNING: u64 = 2;

    pub fn is_behind(&self, node: NodeId) -> bool {
        self.behind.contains(&node)
    }

    /// How much a node may lack, in order: nothing, a few last writes, all that came while it was away.
    pub fn lack_of(&self, node: NodeId) -> u64 {
        u64::from(self.is_behind(node)) * (1 + u64::from(self.returning.contains(&node)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_core_owes_each_node_the_oldest_of_what_is_on_its_way_there() {
        let under_way = UnderWay::default();
        let [one, two] = [1, 2].map(NodeId);
        let first = under_way.begin(one, (5, 1));
        let second = under_way.begin(one, (5, 1));
        let _other = under_way.begin(two, (7, 1));
        let later = under_way.begin(one, (9, 1));
        assert_eq!(under_way.oldest(), BTreeMap::from([(one, 5), (two, 7)]));
        drop(first);
        assert_eq!(under_way.oldest()[&one], 5);
        drop(second);
        assert_eq!(under_way.oldest()[&one], 9);
        drop(later);
        let gaps =
            |since: &[(NodeId, u64)], versions_from| GapClocks { since: since.to_vec(), versions_from };
        let (few, more) = (gaps(&[(one, 6)], Some(4)), gaps(&[(two, 9), (one, 5)], Some(5)));
        let debts = Debts {
            clock: 10,
            settled: 7,
            owed: under_way.oldest(),
            taken: [(one, 4)].into(),
            gaps: few,
            is_busy: false,
        };
        assert_eq!(debts.owed, BTreeMap::from([(two, 7)]));
        let both = debts.and(Debts {
            clock: 11,
            settled: 8,
            owed: BTreeMap::from([(one, 3), (two, 8)]),
            taken: [(one, 2)].into(),
            gaps: more,
            is_busy: true,
        });
        let owed = BTreeMap::from([(one, 3), (two, 7)]);
        let gaps = gaps(&[(one, 5), (two, 9)], Some(4));
        assert_eq!(
            both,
            Debts { clock: 10, settled: 7, owed, taken: [(one, 4)].into(), gaps, is_busy: true }
        );
    }
}
