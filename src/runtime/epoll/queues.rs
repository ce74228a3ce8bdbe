//! The queues of runnable tasks, which divide a core's time in proportion to their shares.
//!
//! A queue's virtual time is its run time divided by its shares. The queue with the lowest one runs next.

use std::collections::VecDeque;
use std::time::Duration;

use crate::Priority;
use crate::policy::queue_settings;

/// The most that one time slice is charged. A longer one means that the thread was descheduled, for which
/// the queue should not have to wait.
const CHARGE_MAX: Duration = Duration::from_millis(4);

/// The arrays are indexed by [`Priority`].
pub(super) struct RunQueues<T> {
    tasks: [VecDeque<T>; 5],
    virtual_times: [u64; 5],
    /// The virtual time at which the latest slice started. An idle queue resumes no earlier, so that it
    /// cannot save up time.
    virtual_now: u64,
    len: usize,
}

impl<T> RunQueues<T> {
    pub(super) fn new() -> Self {
        Self { tasks: Default::default(), virtual_times: [0; 5], virtual_now: 0, len: 0 }
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn push(&mut self, priority: Priority, task: T) {
        let time = &mut self.virtual_times[priority as usize];
        *time = self.virtual_now.max(*time);
        self.tasks[priority as usize].push_back(task);
        self.len += 1;
    }

    pub(super) fn pop(&mut self, priority: Priority) -> Option<T> {
        self.tasks[priority as usize].pop_front().inspect(|_| self.len -= 1)
    }

    /// Returns the queue to run and its time slice, which is the shortest among the queues that have tasks.
    pub(super) fn start_slice(&mut self) -> Option<(Priority, Duration)> {
        let active = Priority::ALL.into_iter().filter(|&priority| !self.tasks[priority as usize].is_empty());
        let next = active.clone().min_by_key(|&priority| self.virtual_times[priority as usize])?;
        let slice = active.map(|priority| queue_settings(priority).1).min()?;
        self.virtual_now = self.virtual_times[next as usize];
        Some((next, slice))
    }

    pub(super) fn charge(&mut self, priority: Priority, time: Duration) {
        let (shares, _) = queue_settings(priority);
        self.virtual_times[priority as usize] +=
            (time.min(CHARGE_MAX).as_nanos() as u64).div_ceil(shares as u64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_queues_get_their_shares_regardless_of_earlier_idle_time() {
        let mut queues = RunQueues::new();
        let mut add_and_run = |added| {
            queues.push(added, ());
            let mut slices = [0u32; 5];
            for _ in 0..700 {
                let (priority, slice) = queues.start_slice().unwrap();
                queues.charge(priority, slice);
                slices[priority as usize] += 1;
            }
            slices[added as usize]
        };
        assert_eq!(add_and_run(Priority::Ingest), 700);
        assert!(add_and_run(Priority::Background).abs_diff(100) <= 1);
    }
}
