//! The hybrid logical clock (HLC) that versions batches and deletes. Of two writes to a point, the greater
//! version wins on every node.
//!
//! All cores of a node share one clock: monotonic time plus an offset. A single node starts it at wall-clock
//! time. It advances whenever the node observes a later timestamp, in its WALs or from other nodes. A
//! causally later operation therefore gets a greater version, even across restarts and wall-clock changes.
//! Two cores may issue the same timestamp concurrently; the core index in the upper bits of the version's
//! node field breaks the tie.

use tidemark_engine::data::Version;
use tidemark_runtime::SharedAtomics;

use super::clock_history::{ClockHistory, Generation};

/// Bits of a version's node field that hold the node id, which starts at 1. The core index is stored above
/// them.
const NODE_BITS: u32 = 48;

/// Writes that are closer than this have no guaranteed order, so clocks may differ by as much.
pub(crate) const CLOCK_ERROR_MAX_NS: u64 = 10_000_000;

/// The clock state that all cores of a node share.
#[derive(Clone)]
pub(super) struct SharedClock {
    /// Per core, the offset in nanoseconds from monotonic time that puts the clock past every timestamp that
    /// the core has observed. All cores use the greatest offset.
    offsets: SharedAtomics,
    /// The last timestamp that each core issued. Monotonic time alone cannot order versions, because its
    /// resolution is milliseconds on some machines.
    last_issued: SharedAtomics,
    /// Per core, the fields of the [`ClockHistory`].
    generations: SharedAtomics,
    starts: SharedAtomics,
    mismatches: SharedAtomics,
    /// Per core: see [`Clock::superseded_at`].
    superseded: SharedAtomics,
    /// One value: see [`Clock::tolerance_ns`].
    tolerance_ns: SharedAtomics,
}

impl SharedClock {
    pub(crate) fn new(cores: usize) -> Self {
        let [offsets, last_issued, generations, starts, mismatches, superseded] =
            std::array::from_fn(|_| SharedAtomics::new(cores));
        let tolerance_ns = SharedAtomics::new(1);
        tolerance_ns.set(0, u64::MAX);
        Self { offsets, last_issued, generations, starts, mismatches, superseded, tolerance_ns }
    }
}

/// One core's handle to the node's clock.
pub(crate) struct Clock {
    shared: SharedClock,
    core: usize,
    node: u64,
    /// The wall clock minus monotonic time when this handle was created.
    wall_origin_ns: i64,
}

impl Clock {
    pub(super) fn new(shared: SharedClock, core: usize, node: u64, wall_ns: i64, monotonic_ns: u64) -> Self {
        Self { shared, core, node, wall_origin_ns: wall_ns.saturating_sub_unsigned(monotonic_ns) }
    }

    /// Advances the clock so that all later timestamps are greater than `timestamp`.
    pub(crate) fn observe(&self, timestamp: u64, monotonic_ns: u64) {
        if timestamp >= self.now(monotonic_ns) {
            self.shared.offsets.set(self.core, timestamp.saturating_add(1).saturating_sub(monotonic_ns));
        }
    }

    /// Issues a version greater than any that this node issued before.
    pub(crate) fn next(&self, monotonic_ns: u64) -> Version {
        let timestamp = self.now(monotonic_ns).max(self.shared.last_issued.max().saturating_add(1));
        self.shared.last_issued.set(self.core, timestamp);
        Version::new(timestamp, (self.core as u64) << NODE_BITS | self.node)
    }

    /// Returns whether `timestamp` is further ahead than a right clock could be.
    pub(crate) fn is_far_behind(&self, timestamp: u64, monotonic_ns: u64) -> bool {
        timestamp.saturating_sub(self.now(monotonic_ns)) > self.tolerance_ns()
    }

    /// Returns how far this clock may be behind another without a mismatch. It is unlimited until it is set.
    pub(crate) fn tolerance_ns(&self) -> u64 {
        self.shared.tolerance_ns.get(0)
    }

    /// Records that the clock has been set from a reading that was at most `age_ns` old.
    pub(crate) fn record_accuracy(&self, age_ns: u64) {
        self.shared.tolerance_ns.set(0, self.tolerance_ns().min(CLOCK_ERROR_MAX_NS + age_ns));
    }

    pub(crate) fn wall_set_back_ns(&self, wall_ns: i64, monotonic_ns: u64) -> u64 {
        self.wall_origin_ns.saturating_add_unsigned(monotonic_ns).saturating_sub(wall_ns).max(0) as u64
    }

    pub(crate) fn history(&self) -> ClockHistory {
        let of_core = |core| ClockHistory {
            generation: Generation { id: self.shared.generations.get(core) },
            started_at: self.shared.starts.get(core),
            last_mismatch: self.shared.mismatches.get(core),
        };
        (0..self.shared.starts.len()).map(of_core).fold(ClockHistory::default(), ClockHistory::merge)
    }

    /// Returns when this process last found its clock [superseded](super::clock_history), or 0.
    pub(crate) fn superseded_at(&self) -> u64 {
        self.shared.superseded.max()
    }

    pub(crate) fn record_superseded(&self, monotonic_ns: u64) {
        self.shared.superseded.set(self.core, self.now(monotonic_ns));
    }

    /// Like [`Self::merge_history`], for a node that has been down or cut off since the generation `last`.
    pub(crate) fn rejoin(&self, last: Generation, other: ClockHistory, monotonic_ns: u64) {
        let own = self.history();
        let has_mismatch = own.last_mismatch.max(other.last_mismatch) > other.started_at
            || own.generation.skips_to(other.generation);
        if has_mismatch && other.generation.follows(own.generation.max(last)) {
            self.record_superseded(monotonic_ns);
        }
        self.merge_history(other, monotonic_ns);
    }

    /// Adds the history of a clock that this one has just observed.
    pub(crate) fn merge_history(&self, other: ClockHistory, monotonic_ns: u64) {
        let own = self.history().generation;
        if own.skips_to(other.generation) {
            self.record_mismatch(self.now(monotonic_ns));
        }
        self.record_mismatch(other.last_mismatch);
        let merged = self.history().merge(other);
        self.shared.starts.set(self.core, merged.started_at);
        self.shared.generations.set(self.core, merged.generation.id);
    }

    pub(crate) fn record_mismatch(&self, timestamp: u64) {
        self.shared.mismatches.set(self.core, timestamp.max(self.shared.mismatches.max()));
    }

    fn now(&self, monotonic_ns: u64) -> u64 {
        monotonic_ns.saturating_add(self.shared.offsets.max())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_increase_across_cores_and_clock_regressions() {
        let shared = SharedClock::new(2);
        let [core_0, core_1] = [0, 1].map(|core| Clock::new(shared.clone(), core, 7, 1_000, 10));
        core_0.observe(1_000, 10);
        let first = core_0.next(20);
        assert!(first.timestamp > 1_000);
        assert!(core_1.next(21) > first && core_0.next(21) > first);
        // A timestamp from a node that is ahead advances all cores.
        core_1.observe(5_000, 30);
        let later = core_0.next(31);
        assert!(later.timestamp > 5_000 && core_0.next(31) > later && core_1.next(32) > later);
        // An older timestamp has no effect.
        core_0.observe(2_000, 40);
        assert_eq!(core_0.next(40).timestamp, 5_001 + 10);
        // After a restart with an earlier wall clock, the node catches up by observing the versions in its
        // WALs.
        let [core_0, core_1] = [0, 1].map(|core| Clock::new(SharedClock::new(2), core, 7, 300, 0));
        core_0.observe(later.timestamp, 5);
        assert!(core_0.next(5) > later);
        assert!(core_1.next(5) < later, "separate nodes do not share a clock");
    }

    #[test]
    fn versions_increase_across_cores_within_one_tick() {
        let shared = SharedClock::new(3);
        let clocks = [0, 1, 2].map(|core| Clock::new(shared.clone(), core, 1, 1_000, 0));
        let issued: Vec<Version> = (0..30).map(|at| clocks[2 - at % 3].next(5 + at as u64 / 10)).collect();
        assert!(issued.is_sorted_by(|earlier, later| earlier.timestamp < later.timestamp), "{issued:?}");
        assert!(issued.into_iter().all(|Version { issuer, .. }| issuer & ((1 << NODE_BITS) - 1) == 1));
    }

    fn history(number: u64, started_at: u64, last_mismatch: u64) -> ClockHistory {
        ClockHistory { generation: Generation { id: number << 32 }, started_at, last_mismatch }
    }

    fn two_cores() -> [Clock; 2] {
        let shared = SharedClock::new(2);
        [0, 1].map(|core| Clock::new(shared.clone(), core, 1, 0, 0))
    }

    #[test]
    fn clock_is_superseded_once_by_a_later_generation_with_a_mismatch() {
        let check = |own: ClockHistory, last: u64, other: ClockHistory, is_superseded: bool| {
            let ([core_0, core_1], last) = (two_cores(), Generation { id: last << 32 });
            core_0.merge_history(own, 900);
            core_1.rejoin(last, other, 1_000);
            core_0.rejoin(last, other, 2_000);
            let expected = if is_superseded { 1_000 } else { 0 };
            assert_eq!(core_0.superseded_at(), expected, "{own:?}, {last:?}, {other:?}");
        };
        check(history(2, 100, 0), 2, history(3, 500, 0), false);
        // Either side may have found the mismatch, but it must follow the generation's start.
        check(history(2, 100, 501), 2, history(3, 500, 0), true);
        check(history(2, 100, 0), 2, history(3, 500, 501), true);
        check(history(2, 100, 400), 2, history(3, 500, 500), false);
        // A skipped generation can no longer be compared.
        check(history(2, 100, 0), 2, history(4, 500, 0), true);
        check(history(4, 500, 0), 4, history(2, 100, 0), false);
        check(history(3, 500, 0), 3, history(3, 500, 600), false);
        // After a reboot, only the saved generation is known.
        check(history(0, 0, 0), 2, history(3, 500, 600), true);
        check(history(0, 0, 0), 3, history(3, 500, 600), false);
        check(history(0, 0, 0), 2, history(4, 500, 0), false);
        // A new node has no generation, nor has release 0.1.2.
        check(history(0, 0, 0), 0, history(3, 500, 600), false);
        check(history(2, 100, 600), 2, history(0, 0, 0), false);
    }

    #[test]
    fn history_keeps_the_earliest_start_of_the_latest_generation() {
        let [core_0, core_1] = two_cores();
        core_0.merge_history(history(3, 700, 0), 1_000);
        core_1.merge_history(history(3, 500, 0), 1_000);
        core_0.merge_history(history(2, 100, 600), 1_000);
        assert_eq!(core_0.history(), history(3, 500, 600));
    }
}
