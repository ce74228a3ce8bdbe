//! Decides when a node counts a database again. Steady traffic adds no series, and costs almost no listing.

use tidemark_meta::SeriesLimit;

use super::census::material_growth;

const SECOND_NS: u64 = 1_000_000_000;

/// The pause after a census, which leaves most of the promised 30 seconds to the next one.
const PAUSE_MIN_NS: u64 = 5 * SECOND_NS;
/// The pause if this node has seen no new series. Only other nodes and restores can have added any.
const IDLE_PAUSE_MIN_NS: u64 = 60 * SECOND_NS;

/// The pauses as multiples of a census's duration, which keeps their cost to 1% and 0.1% of a core.
const PAUSE_FACTOR: u64 = 100;
const IDLE_PAUSE_FACTOR: u64 = 1_000;

/// A node's last census. `total` is `None` if it failed.
#[derive(Clone, Copy)]
pub(super) struct LastCensus {
    pub ended_ns: u64,
    pub duration_ns: u64,
    pub total: Option<u64>,
    /// Set if its proposal failed, or if it was the first with these stops. The second shows what is growing,
    /// and finds the series that other nodes accepted before they learned of a stop.
    pub needs_repeat: bool,
}

/// What has happened since the last census.
pub(super) struct Changes {
    /// An estimate of the new series on all nodes, which errs on the high side.
    pub new_series: u64,
    pub may_have_lost_series: bool,
}

impl LastCensus {
    pub(super) fn next_due_ns(&self, limit: &SeriesLimit, changes: &Changes) -> u64 {
        let Some(total) = self.total else { return self.ended_ns + SECOND_NS + self.duration_ns };
        let is_tripped = total > limit.max || !limit.stops.is_empty();
        let headroom = match is_tripped {
            false => limit.max - total,
            true if limit.stops.is_empty() => material_growth(limit.max),
            true => limit.max / 10,
        };
        let is_urgent = self.needs_repeat
            || changes.new_series > headroom
            || (is_tripped && changes.may_have_lost_series);
        let pause_ns = if is_urgent {
            PAUSE_MIN_NS
        } else if is_tripped || changes.new_series > 0 {
            PAUSE_MIN_NS.max(PAUSE_FACTOR * self.duration_ns)
        } else {
            IDLE_PAUSE_MIN_NS.max(IDLE_PAUSE_FACTOR * self.duration_ns)
        };
        self.ended_ns + pause_ns
    }
}

#[cfg(test)]
mod tests {
    use super::super::census::tests::limit;
    use super::*;

    #[test]
    fn census_is_soon_only_if_it_may_change_the_stops() {
        let check = |total, stops: &[&str], new_series, may_have_lost_series, seconds: u64| {
            let last = LastCensus { ended_ns: 0, duration_ns: 2 * SECOND_NS, total, needs_repeat: false };
            let due_ns = last.next_due_ns(&limit(stops), &Changes { new_series, may_have_lost_series });
            assert_eq!(due_ns / SECOND_NS, seconds, "{total:?} {stops:?} {new_series}");
        };
        check(Some(900), &[], 0, true, 2_000);
        check(Some(900), &[], 100, false, 200);
        check(Some(900), &[], 101, false, 5);
        check(Some(1_001), &[], 11, false, 5);
        check(Some(5_000), &["m"], 11, false, 200);
        check(Some(5_000), &["m"], 101, false, 5);
        check(Some(5_000), &["m"], 0, true, 5);
        check(None, &[], 0, false, 3);
    }
}
