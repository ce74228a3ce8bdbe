//! Compares the clocks that the members report with every [status](super::status), without I/O.

use std::collections::BTreeMap;

use tidemark_engine::data::NodeId;
use tidemark_engine::data::binary::{BinaryCodec, Malformed};
use tidemark_net::mux::handshake::CLOCK_SKEW_MAX_NS;

use crate::cores::clock_history::ClockHistory;
use crate::cores::{Cores, TimeBounds};

/// A reading that took longer is discarded, because this process may have been paused since.
const ROUND_TRIP_MAX_NS: u64 = 5_000_000_000;

/// A reading outlasts a restart of its node, but a dead node's wrong clock does not delay retention for long.
const READING_TTL_NS: u64 = 600_000_000_000;

/// A node's system clock, its steady clock, and the history and tolerance of its HLC. It ends a message,
/// where nodes below feature level 5 omit it.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub(crate) struct ClockReading(Option<(i64, i64, (ClockHistory, u64))>);

impl ClockReading {
    pub(super) fn now(cores: &Cores) -> Self {
        let hlc = (cores.clock().history(), cores.clock().tolerance_ns());
        Self(Some((cores.runtime().wall_ns(), cores.runtime().steady_ns(), hlc)))
    }

    pub(super) fn hlc(self) -> Option<(ClockHistory, u64)> {
        self.0.map(|(_, _, hlc)| hlc)
    }
}

impl BinaryCodec for ClockReading {
    fn put(&self, out: &mut Vec<u8>) {
        self.0.iter().for_each(|clocks| clocks.put(out));
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        Ok(Self(if bytes.is_empty() { None } else { Some(BinaryCodec::take(bytes)?) }))
    }
}

/// A member's clocks, extrapolated to the origin of local monotonic time.
struct MemberClock {
    wall_ns: i64,
    bounds: TimeBounds,
    /// The clocks may be ahead by up to this much.
    round_trip_ns: u64,
    received_ns: u64,
}

/// The last readings of the members, including this node.
#[derive(Default)]
pub(super) struct MemberClocks(BTreeMap<NodeId, MemberClock>);

impl MemberClocks {
    pub(super) fn record(
        &mut self,
        node: NodeId,
        reading: ClockReading,
        requested_ns: u64,
        received_ns: u64,
    ) {
        if let Some((wall_ns, steady_ns, _)) =
            reading.0.filter(|_| received_ns <= requested_ns + ROUND_TRIP_MAX_NS)
        {
            let [wall_ns, steady_ns] =
                [wall_ns, steady_ns].map(|time| time.saturating_sub_unsigned(received_ns));
            let bounds = TimeBounds::exactly(wall_ns).including(steady_ns);
            let round_trip_ns = received_ns.saturating_sub(requested_ns);
            self.0.insert(node, MemberClock { wall_ns, bounds, round_trip_ns, received_ns });
        }
    }

    /// Forgets old readings, and those of former members.
    pub(super) fn prune(&mut self, members: &[NodeId], now_ns: u64) {
        self.0.retain(|node, clock| members.contains(node) && now_ns < clock.received_ns + READING_TTL_NS);
    }

    /// Returns the narrowest bounds that a majority of the readings confirms each of.
    pub(super) fn origin(&self) -> Option<TimeBounds> {
        let bounds = self.0.values().map(|clock| (clock.bounds.earliest, clock.bounds.latest));
        let (mut earliest, mut latest): (Vec<_>, Vec<_>) = bounds.unzip();
        earliest.sort_unstable();
        earliest.reverse();
        latest.sort_unstable();
        let minority = self.0.len() / 2;
        Some(TimeBounds { earliest: *earliest.get(minority)?, latest: *latest.get(minority)? })
    }

    /// Returns bounds for the median system clock, or the later of two. Needs readings from a majority of the
    /// `members`, so that one node's slow clock never decides.
    pub(super) fn median_origin(&self, members: usize) -> Option<TimeBounds> {
        let median = |time: fn(&MemberClock) -> i64| {
            let mut times = Vec::from_iter(self.0.values().map(time));
            times.sort_unstable();
            times[times.len() / 2]
        };
        (2 * self.0.len() > members).then(|| TimeBounds {
            earliest: median(|clock| clock.wall_ns),
            latest: median(|clock| clock.wall_ns.saturating_add_unsigned(clock.round_trip_ns)),
        })
    }

    /// Returns the nodes whose system clock is not close to those of a majority, each with how many seconds
    /// it is ahead of the nearest clock that it disagrees with.
    pub(super) fn skewed(&self) -> Vec<(NodeId, i64)> {
        let skew = |(node, clock): (&NodeId, &MemberClock)| {
            let differences = self.0.values().map(|other| clock.wall_ns.saturating_sub(other.wall_ns));
            let excessive = differences.filter(|ahead_ns| ahead_ns.unsigned_abs() > CLOCK_SKEW_MAX_NS);
            let ahead_ns = excessive.clone().min_by_key(|ahead_ns| ahead_ns.unsigned_abs())?;
            (2 * excessive.count() >= self.0.len()).then_some((*node, (ahead_ns as f64 / 1e9).round() as i64))
        };
        self.0.iter().filter_map(skew).collect()
    }
}

#[cfg(test)]
mod tests {
    use tidemark_engine::data::binary::{decode_exact, encode};

    use super::*;

    const HOUR: i64 = 3_600_000_000_000;

    /// `hours` are the system and steady clocks of nodes 1, 2 and so on.
    fn clocks(hours: &[(i64, i64)]) -> MemberClocks {
        let mut clocks = MemberClocks::default();
        for (node, (wall, steady)) in (1..).zip(hours) {
            clocks.record(
                NodeId(node),
                ClockReading(Some((wall * HOUR, steady * HOUR, Default::default()))),
                0,
                0,
            );
        }
        clocks
    }

    #[track_caller]
    fn check(hours: &[(i64, i64)], (earliest, latest): (i64, i64), skewed: &[u64]) {
        let clocks = clocks(hours);
        assert_eq!(clocks.origin(), Some(TimeBounds { earliest: earliest * HOUR, latest: latest * HOUR }));
        assert_eq!(Vec::from_iter(clocks.skewed().iter().map(|(node, _)| node.0)), skewed);
    }

    #[test]
    fn majority_bounds_the_time() {
        check(&[(9, 5)], (5, 9), &[]);
        check(&[(9, 9), (5, 5)], (5, 9), &[1, 2]);
        check(&[(9, 9), (5, 5), (5, 5)], (5, 5), &[1]);
        check(&[(5, 5), (1, 1), (5, 5)], (5, 5), &[2]);
        check(&[(5, 1), (5, 5), (5, 5)], (5, 5), &[]);
        check(&[(9, 5), (9, 5), (9, 5)], (5, 9), &[]);
    }

    #[test]
    fn median_needs_a_majority() {
        let check = |hours: &[(i64, i64)], expected: Option<i64>| {
            assert_eq!(clocks(hours).median_origin(3), expected.map(|hour| TimeBounds::exactly(hour * HOUR)));
        };
        check(&[(1, 1)], None);
        check(&[(1, 1), (5, 5)], Some(5));
        check(&[(1, 1), (9, 9), (5, 2)], Some(5));
    }

    #[test]
    fn delayed_old_and_removed_readings_do_not_count() {
        let mut clocks = clocks(&[(5, 5), (9, 9)]);
        clocks.record(NodeId(1), ClockReading(Some(Default::default())), 0, ROUND_TRIP_MAX_NS + 1);
        clocks.prune(&[NodeId(1)], 0);
        assert_eq!(clocks.origin(), Some(TimeBounds::exactly(5 * HOUR)));
        clocks.prune(&[NodeId(1)], READING_TTL_NS);
        assert_eq!(clocks.origin(), None);
    }

    #[test]
    fn reading_is_optional_at_the_end_of_a_message() {
        let reading = ClockReading(Some((1, 2, (ClockHistory::default(), 3))));
        assert_eq!(decode_exact(&encode(&reading)).ok(), Some(reading));
        assert_eq!(decode_exact(&[]).ok(), Some(ClockReading(None)));
    }
}
