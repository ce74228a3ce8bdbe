//! Chooses which queue runs next where glommio cannot start: on epoll, and under very low limits.
//!
//! A queue's virtual time is its run time divided by its shares. The queue with the lowest one runs next.

use std::time::Duration;

use super::Executor;
use crate::Priority;
use crate::policy::queue_settings;

/// The most that one time slice is charged. A longer one means that the thread was descheduled, for which
/// the queue should not have to wait.
const CHARGE_MAX: Duration = Duration::from_millis(4);

/// Runs `executor` until it stops.
pub(super) fn run(executor: &Executor) {
    let mut times = VirtualTimes::default();
    while !executor.has_stopped() {
        match times.choose(|priority| executor.has_tasks(priority)) {
            Some(priority) => times.charge(priority, executor.run_slice(priority)),
            None => executor.wait_for_tasks(),
        }
    }
}

#[derive(Default)]
struct VirtualTimes {
    /// Indexed by [`Priority`].
    queues: [u64; Priority::ALL.len()],
    /// The virtual time at which the latest slice started. An idle queue resumes no earlier, so that it
    /// cannot save up time.
    now: u64,
}

impl VirtualTimes {
    fn choose(&mut self, has_tasks: impl Fn(Priority) -> bool) -> Option<Priority> {
        let time = |priority: Priority| self.queues[priority as usize].max(self.now);
        let next = Priority::ALL.into_iter().filter(|&it| has_tasks(it)).min_by_key(|&it| time(it))?;
        self.now = time(next);
        Some(next)
    }

    fn charge(&mut self, priority: Priority, time: Duration) {
        let (shares, _) = queue_settings(priority);
        self.queues[priority as usize] =
            self.now + (time.min(CHARGE_MAX).as_nanos() as u64).div_ceil(shares as u64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_queues_get_their_shares_regardless_of_earlier_idle_time() {
        let (mut times, mut busy) = (VirtualTimes::default(), Vec::new());
        let mut add_and_run = |added| {
            busy.push(added);
            let mut slices = [0u32; 5];
            for _ in 0..700 {
                let priority = times.choose(|priority| busy.contains(&priority)).unwrap();
                times.charge(priority, queue_settings(priority).1);
                slices[priority as usize] += 1;
            }
            slices[added as usize]
        };
        assert_eq!(add_and_run(Priority::Ingest), 700);
        assert!(add_and_run(Priority::Background).abs_diff(100) <= 1);
    }
}
