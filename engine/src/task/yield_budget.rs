//! Cooperative yielding for long-running work.
//!
//! The engine does not depend on a particular executor. Long operations count their work in a [`YieldBudget`]
//! and yield by returning `Pending` once, after which the executor decides which task runs next. Work
//! estimates can be off by a large factor, so an executor that tracks time slices should also call
//! [`set_preemption_check`].

use std::cell::Cell;

use crate::limits::{PACE_ASKED_UNITS, PACE_UNITS};

thread_local! {
    static IS_TURN_OVER: Cell<fn() -> bool> = const { Cell::new(|| false) };
}

/// Installs a callback for this thread that is called every [`PACE_ASKED_UNITS`]. The current task yields if
/// it returns true.
pub fn ask_whether_a_turn_is_over(is_over: fn() -> bool) {
    IS_TURN_OVER.set(is_over);
}

/// Counts work and yields after every [`PACE_UNITS`], or earlier if the time slice has ended.
///
/// A unit is roughly one byte processed or one nanosecond of CPU time, whichever is easier to estimate. The
/// time between yields is well under a millisecond.
#[derive(Debug, Default)]
pub struct Pace {
    /// Units consumed since the last preemption check.
    unasked: Cell<u64>,
    /// Units consumed between the last yield and the last preemption check.
    asked: Cell<u64>,
}

impl Pace {
    pub fn new() -> Self {
        Self::default()
    }

    /// Records `units` of work and yields if the budget or the time slice is used up.
    #[inline]
    pub async fn spent(&self, units: u64) {
        let unasked = self.unasked.get() + units;
        if unasked < PACE_ASKED_UNITS {
            self.unasked.set(unasked);
            return;
        }
        self.ask(unasked).await;
    }

    /// Like [`consume`](Self::consume), but always runs the preemption check. Use it when the work may have
    /// taken much longer than `units`.
    #[inline]
    pub async fn spent_at_least(&self, units: u64) {
        self.ask(self.unasked.get() + units).await;
    }

    async fn ask(&self, unasked: u64) {
        self.unasked.set(0);
        let all = self.asked.get() + unasked;
        if all < PACE_UNITS && !IS_TURN_OVER.get()() {
            self.asked.set(all);
        } else {
            self.asked.set(0);
            futures_lite::future::yield_now().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::{block_on, poll_once};

    use super::*;

    /// Returns the number of units consumed, in steps of 100, before the first yield.
    fn units_until_it_gives_way() -> u64 {
        let pace = Pace::new();
        let turns = (1..).find(|_| block_on(poll_once(pace.spent(100))).is_none());
        turns.expect("the task eventually yields") * 100
    }

    #[test]
    fn work_gives_way_after_its_units_or_when_the_turn_is_over() {
        assert_eq!(units_until_it_gives_way(), PACE_UNITS.next_multiple_of(100));
        ask_whether_a_turn_is_over(|| true);
        assert_eq!(units_until_it_gives_way(), PACE_ASKED_UNITS.next_multiple_of(100));
        assert!(
            block_on(poll_once(Pace::new().spent_at_least(1))).is_none(),
            "should check for preemption immediately"
        );
        ask_whether_a_turn_is_over(|| false);
        assert_eq!(units_until_it_gives_way(), PACE_UNITS.next_multiple_of(100));
        assert!(block_on(poll_once(Pace::new().spent_at_least(1))).is_some());
    }
}
