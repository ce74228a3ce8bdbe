//! The clock that gives batches and deletes their versions: of two writes of a point the greater one wins on every node.
//!
//! All cores of a node have one: the monotonic time, which is the same for them, plus an offset. It begins with the wall clock's
//! time, and grows when something is seen that is ahead: in the node's WALs at a start, later from other nodes. So what follows
//! something gets the greater version, also after a restart, and whatever the wall clock does. Two cores that give
//! versions at once may give the same clock; the number of the core in the upper bits of the node word tells them apart.

use tidemark_engine::model::{NodeId, Version};

use crate::runtime::Gauges;

/// Bits of the node word below the number of the core: nodes are numbered from 1 on.
const NODE_BITS: u32 = 48;

/// Who gave a version.
pub fn node_of((_, node): Version) -> NodeId {
    NodeId(node & ((1 << NODE_BITS) - 1))
}

/// What all cores of a node share of its clock.
#[derive(Clone)]
pub(super) struct SharedClock {
    /// What each core found to be the least; the greatest holds for all.
    offsets: Gauges,
    /// The last clock that each core gave. The time alone is no order: it stands still between its ticks, milliseconds on some machines.
    given: Gauges,
}

impl SharedClock {
    pub fn new(cores: usize) -> Self {
        Self { offsets: Gauges::new(cores), given: Gauges::new(cores) }
    }
}

/// One core's hand on the node's clock.
pub(super) struct Clock {
    shared: SharedClock,
    core: usize,
    node: u64,
}

impl Clock {
    pub fn new(shared: SharedClock, core: usize, node: u64, wall_ns: i64, monotonic_ns: u64) -> Self {
        let clock = Self { shared, core, node };
        clock.see(wall_ns.max(0) as u64, monotonic_ns);
        clock
    }

    /// What is given from now on is greater than this.
    pub fn see(&self, clock: u64, monotonic_ns: u64) {
        if clock >= self.now(monotonic_ns) {
            self.shared.offsets.set(self.core, clock.saturating_add(1).saturating_sub(monotonic_ns));
        }
    }

    /// The version of a batch made now, greater than any this node gave before.
    pub fn next(&self, monotonic_ns: u64) -> Version {
        let clock = self.now(monotonic_ns).max(self.shared.given.max().saturating_add(1));
        self.shared.given.set(self.core, clock);
        (clock, (self.core as u64) << NODE_BITS | self.node)
    }

    fn now(&self, monotonic_ns: u64) -> u64 {
        monotonic_ns.saturating_add(self.shared.offsets.max())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_follows_something_has_the_greater_version_on_every_core_and_after_a_step_back() {
        let shared = SharedClock::new(2);
        let [one, other] = [0, 1].map(|core| Clock::new(shared.clone(), core, 7, 1_000, 10));
        let first = one.next(20);
        assert!(first.0 > 1_000);
        assert!(other.next(21) > first && one.next(21) > first);
        // Another node is ahead: all cores go on from there.
        other.see(5_000, 30);
        let later = one.next(31);
        assert!(later.0 > 5_000 && one.next(31) > later && other.next(32) > later);
        // One that is behind changes nothing.
        one.see(2_000, 40);
        assert_eq!(one.next(40).0, 5_001 + 10);
        // The next life begins with an older wall clock, and finds the versions of this one in its WALs.
        let [one, other] = [0, 1].map(|core| Clock::new(SharedClock::new(2), core, 7, 300, 0));
        one.see(later.0, 5);
        assert!(one.next(5) > later);
        assert!(other.next(5) < later, "another node's clock is its own");
    }

    #[test]
    fn versions_grow_from_core_to_core_while_the_time_stands_still() {
        let shared = SharedClock::new(3);
        let clocks = [0, 1, 2].map(|core| Clock::new(shared.clone(), core, 1, 1_000, 0));
        let given: Vec<Version> = (0..30).map(|at| clocks[2 - at % 3].next(5 + at as u64 / 10)).collect();
        assert!(given.is_sorted_by(|earlier, later| earlier.0 < later.0), "{given:?}");
        assert!(given.into_iter().all(|version| node_of(version) == NodeId(1)));
    }
}
