//! Timers that wake the executor without waking a task. glommio can sleep although a task is runnable (a
//! missed wakeup). A periodic timer task normally ends such a sleep, but its own wakeup can be missed too.
//! These timers cover that case.

use std::cell::RefCell;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Waker};
use std::time::Duration;

use glommio::timer::Timer;

/// Ratio between the delays of consecutive timers. The delays are spread out because several timers can
/// expire during one pause of the machine.
const BACKOFF_FACTOR: u32 = 10;

/// A set of timers that stay armed until they fire or are reset.
pub(crate) struct TimerSet(RefCell<Vec<Timer>>);

impl TimerSet {
    /// Creates an alarm with `timers` unarmed timers.
    pub(crate) fn new(timers: usize) -> Self {
        Self(RefCell::new((0..timers).map(|_| Timer::new(Duration::ZERO)).collect()))
    }

    /// Arms the first timer to fire after `first`, and the others at exponentially longer delays.
    pub(crate) fn set(&self, first: Duration) {
        let mut after = first;
        for timer in self.0.borrow_mut().iter_mut() {
            timer.reset(after);
            // Polling registers the timer. If it has already expired, the executor does not sleep anyway.
            let _ = Pin::new(timer).poll(&mut Context::from_waker(Waker::noop()));
            after = after.saturating_mul(BACKOFF_FACTOR);
        }
    }
}

#[cfg(test)]
mod tests {
    use glommio::LocalExecutor;

    use super::*;

    /// Returns the number of scheduler runs while the executor's only task sleeps.
    async fn scheduler_runs_while_asleep() -> u64 {
        let runs = || glommio::executor().executor_stats().scheduler_runs();
        let before = runs();
        glommio::timer::sleep(Duration::from_millis(300)).await;
        runs() - before
    }

    #[test]
    fn alarm_wakes_the_executor_without_waking_a_task() {
        LocalExecutor::default().run(async {
            // Take the minimum of several runs, because unrelated wakeups are counted too.
            let (mut with_alarm, mut without_alarm) = (u64::MAX, u64::MAX);
            for _ in 0..3 {
                without_alarm = without_alarm.min(scheduler_runs_while_asleep().await);
                let alarm = TimerSet::new(3);
                alarm.set(Duration::from_millis(2));
                with_alarm = with_alarm.min(scheduler_runs_while_asleep().await);
            }
            assert!(
                with_alarm > without_alarm,
                "{with_alarm} scheduler runs with an alarm, {without_alarm} without"
            );
        });
    }
}
