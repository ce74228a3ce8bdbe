//! Decides whether an idle core spins before it sleeps, in the hope that more work arrives.

use std::cell::Cell;
use std::time::Duration;

/// A core that never finds work by spinning still tries in one of this many idle periods.
const PERIOD_MAX: u32 = 32;

/// One reason to spin. Each spin that finds no work doubles the number of idle periods until the next one, so
/// sparse requests do not pay for it.
pub(super) struct SpinBackoff {
    time: Duration,
    period: Cell<u32>,
    skips_left: Cell<u32>,
}

impl SpinBackoff {
    pub(super) fn new(time: Duration) -> Self {
        Self { time, period: Cell::new(1), skips_left: Cell::new(0) }
    }

    /// Returns how long to spin in this idle period. After a spin, call [`Self::record`].
    pub(super) fn next_spin(&self) -> Option<Duration> {
        let skips = self.skips_left.replace(self.skips_left.get().saturating_sub(1));
        (skips == 0).then_some(self.time)
    }

    pub(super) fn record(&self, has_found_work: bool) {
        self.period.update(|period| if has_found_work { 1 } else { PERIOD_MAX.min(period * 2) });
        self.skips_left.set(self.period.get() - 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn useless_spins_become_rare_and_one_success_restores_them() {
        let backoff = SpinBackoff::new(Duration::from_micros(20));
        let spins = |periods: u32, has_found_work: bool| {
            (0..periods).filter_map(|_| backoff.next_spin()).map(|_| backoff.record(has_found_work)).count()
        };
        assert_eq!(spins(100, true), 100);
        assert_eq!(spins(2 + 4 + 8 + 16, false), 4);
        assert_eq!(spins(10 * PERIOD_MAX, false), 10);
        assert_eq!(spins(100, true), 100);
    }
}
