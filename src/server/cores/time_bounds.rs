//! The current time as an interval, because any one clock may be wrong.
//!
//! Whatever deletes or refuses data for its age must use `Cores::now` instead of the system clock.
//! A node's own bounds span its system clock and its [steady clock](tidemark_runtime::steady_clock). In a
//! cluster, the bounds of a majority replace the steady clock, so that a minority cannot expire data, no
//! matter for how long its clocks are wrong.

use tidemark_meta::RetentionPolicyInfo;

/// Exceeds the delay with which the clocks of other nodes are read.
const ERROR_MAX_NS: u64 = 10_000_000_000;

/// Inclusive bounds in nanoseconds. Data is too old only if it is so at `earliest`, and too new only if it is
/// so at `latest`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TimeBounds {
    pub earliest: i64,
    pub latest: i64,
}

impl TimeBounds {
    pub fn exactly(time: i64) -> Self {
        Self { earliest: time, latest: time }
    }

    pub(crate) fn including(self, time: i64) -> Self {
        Self { earliest: self.earliest.min(time), latest: self.latest.max(time) }
    }

    /// Returns the nearest time within the bounds, unless `time` is only slightly outside them.
    pub(super) fn correct(self, time: i64) -> i64 {
        let nearest = time.max(self.earliest).min(self.latest);
        if nearest.abs_diff(time) > ERROR_MAX_NS { nearest } else { time }
    }

    pub(crate) fn width_ns(self) -> u64 {
        self.latest.abs_diff(self.earliest)
    }

    /// Returns whether the clocks agree.
    pub(crate) fn is_certain(self) -> bool {
        self.width_ns() <= ERROR_MAX_NS
    }

    pub(crate) fn after(self, elapsed_ns: u64) -> Self {
        let [earliest, latest] =
            [self.earliest, self.latest].map(|time| time.saturating_add_unsigned(elapsed_ns));
        Self { earliest, latest }
    }
}

/// What a node knows about the current time.
#[derive(Debug, Clone, Copy)]
pub struct Now {
    /// Allows for a step of the clock while the node was down. Retention needs that.
    pub possible: TimeBounds,
    /// Allows only for a step that downtime does not explain, or for the distance to a majority's time. This
    /// is for limits that must stay exact after ordinary downtime.
    pub observed: TimeBounds,
}

impl Now {
    pub fn exactly(time: i64) -> Self {
        Self { possible: TimeBounds::exactly(time), observed: TimeBounds::exactly(time) }
    }

    /// Returns the oldest timestamp that a policy accepts.
    pub(crate) fn write_cutoff(self, policy: &RetentionPolicyInfo) -> i64 {
        policy
            .retention_cutoff(self.possible.earliest)
            .max(policy.write_limits.earliest(self.observed.earliest))
    }
}
