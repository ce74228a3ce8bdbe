//! Cooperative yielding for long-running work.
//!
//! The engine does not depend on a particular executor. Long operations count their work in a [`YieldBudget`]
//! and yield by returning `Pending` once, after which the executor decides which task runs next. Work
//! estimates can be off by a large factor, so an executor that tracks time slices should also call
//! [`set_preemption_check`].

use std::cell::Cell;

use crate::limits::{YIELD_BUDGET_UNITS, YIELD_CHECK_UNITS};

thread_local! {
    static SHOULD_YIELD: Cell<fn() -> bool> = const { Cell::new(|| false) };
}

/// Installs a callback for this thread that is called every [`YIELD_CHECK_UNITS`]. The current task yields if
/// it returns true.
pub fn set_preemption_check(should_yield: fn() -> bool) {
    SHOULD_YIELD.set(should_yield);
}

/// Counts work and yields after every [`YIELD_BUDGET_UNITS`], or earlier if the time slice has ended.
///
/// A unit is roughly one byte processed or one nanosecond of CPU time, whichever is easier to estimate. The
/// time between yields is well under a millisecond.
#[derive(Debug, Default)]
pub struct YieldBudget {
    /// Units consumed since the last preemption check.
    units_since_check: Cell<u64>,
    /// Units consumed between the last yield and the last preemption check.
    units_before_check: Cell<u64>,
}

impl YieldBudget {
    pub fn new() -> Self {
        Self::default()
    }

    /// Records `units` of work and yields if the budget or the time slice is used up.
    #[inline]
    pub async fn consume(&self, units: u64) {
        let unchecked = self.units_since_check.get() + units;
        if unchecked < YIELD_CHECK_UNITS {
            self.units_since_check.set(unchecked);
            return;
        }
        self.yield_if_due(unchecked).await;
    }

    /// Records work that could not yield. The next [`consume`](Self::consume) takes it into account.
    #[inline]
    pub(crate) fn record(&self, units: u64) {
        self.units_since_check.update(|unchecked| unchecked + units);
    }

    /// Returns whether enough work has been recorded for [`consume`](Self::consume) to consider a yield.
    #[inline]
    pub(crate) fn is_check_due(&self) -> bool {
        self.units_since_check.get() >= YIELD_CHECK_UNITS
    }

    /// Like [`consume`](Self::consume), but always runs the preemption check. Use it when the work may have
    /// taken much longer than `units`.
    #[inline]
    pub async fn consume_at_least(&self, units: u64) {
        self.yield_if_due(self.units_since_check.get() + units).await;
    }

    async fn yield_if_due(&self, unchecked: u64) {
        self.units_since_check.set(0);
        let total = self.units_before_check.get() + unchecked;
        if total < YIELD_BUDGET_UNITS && !SHOULD_YIELD.get()() {
            self.units_before_check.set(total);
        } else {
            self.units_before_check.set(0);
            futures_lite::future::yield_now().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::{block_on, poll_once};

    use super::*;

    /// Returns the number of units consumed, in steps of 100, before the first yield.
    fn units_until_yield() -> u64 {
        let budget = YieldBudget::new();
        let calls = (1..).find(|_| block_on(poll_once(budget.consume(100))).is_none());
        calls.expect("the task never yielded") * 100
    }

    #[test]
    fn yields_when_budget_or_time_slice_is_used_up() {
        assert_eq!(units_until_yield(), YIELD_BUDGET_UNITS.next_multiple_of(100));
        set_preemption_check(|| true);
        assert_eq!(units_until_yield(), YIELD_CHECK_UNITS.next_multiple_of(100));
        assert!(
            block_on(poll_once(YieldBudget::new().consume_at_least(1))).is_none(),
            "should check for preemption immediately"
        );
        set_preemption_check(|| false);
        assert_eq!(units_until_yield(), YIELD_BUDGET_UNITS.next_multiple_of(100));
        assert!(block_on(poll_once(YieldBudget::new().consume_at_least(1))).is_some());
    }
}
