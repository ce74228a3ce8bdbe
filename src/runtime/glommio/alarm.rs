//! Timers that wake no task. They end a sleep the executor should not have begun, also when the task that would have
//! ended it is among those the executor left undone.

use std::cell::RefCell;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Waker};
use std::time::Duration;

use glommio::timer::Timer;

/// How much later each timer rings than the one before: a pause of the whole machine may use up several at once.
const NEXT: u32 = 10;

/// Timers that stay set until they are set again.
pub struct Alarm(RefCell<Vec<Timer>>);

impl Alarm {
    /// None of its timers is set yet.
    pub fn new(timers: usize) -> Self {
        Self(RefCell::new((0..timers).map(|_| Timer::new(Duration::ZERO)).collect()))
    }

    /// The first timer rings in so long, the others ever later.
    pub fn set(&self, first: Duration) {
        let mut after = first;
        for timer in self.0.borrow_mut().iter_mut() {
            timer.reset(after);
            // Ready only when the time is over already; then the executor does not sleep either.
            let _ = Pin::new(timer).poll(&mut Context::from_waker(Waker::noop()));
            after = after.saturating_mul(NEXT);
        }
    }
}

#[cfg(test)]
mod tests {
    use glommio::LocalExecutor;

    use super::*;

    /// How often the executor looked for tasks to run while its only one slept.
    async fn looks_while_asleep() -> u64 {
        let looks = || glommio::executor().executor_stats().scheduler_runs();
        let before = looks();
        glommio::timer::sleep(Duration::from_millis(300)).await;
        looks() - before
    }

    #[test]
    fn an_executor_looks_for_tasks_when_an_alarm_rings_though_it_wakes_none() {
        LocalExecutor::default().run(async {
            // Whatever else wakes the thread now and then is counted, too: the least says most.
            let (mut woken, mut undisturbed) = (u64::MAX, u64::MAX);
            for _ in 0..3 {
                undisturbed = undisturbed.min(looks_while_asleep().await);
                let alarm = Alarm::new(3);
                alarm.set(Duration::from_millis(2));
                woken = woken.min(looks_while_asleep().await);
            }
            assert!(woken > undisturbed, "{woken} looks, and {undisturbed} without an alarm");
        });
    }
}
