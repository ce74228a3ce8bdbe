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
    use glommio::{LocalExecutorBuilder, Placement};

    use super::*;
    use crate::glommio::FIRST_SLICE;

    /// Returns the number of scheduler runs while the executor's only task sleeps under an alarm with
    /// `timers` timers. Takes the minimum of several sleeps, because unrelated wakeups are counted too.
    async fn scheduler_runs_while_asleep(timers: usize) -> u64 {
        // Reading the statistics resets them.
        let take_runs = || glommio::executor().executor_stats().scheduler_runs();
        let mut runs = u64::MAX;
        for _ in 0..3 {
            let alarm = TimerSet::new(timers);
            alarm.set(Duration::from_millis(2));
            take_runs();
            glommio::timer::sleep(Duration::from_millis(300)).await;
            runs = runs.min(take_runs());
        }
        runs
    }

    #[test]
    fn alarm_wakes_the_executor_without_waking_a_task() {
        // A time slice that expires during a pause would cause a missed wakeup.
        let builder = LocalExecutorBuilder::new(Placement::Unbound).preempt_timer(FIRST_SLICE);
        let is_woken = builder.make().unwrap().run(async {
            // All timers expire together during a long pause, which spoils that attempt.
            for _ in 0..10 {
                if scheduler_runs_while_asleep(3).await > scheduler_runs_while_asleep(0).await {
                    return true;
                }
            }
            false
        });
        assert!(is_woken, "the alarm caused no additional scheduler runs");
    }
}
