//! The queues of runnable tasks.

use std::collections::VecDeque;
use std::time::Duration;

use async_task::Runnable;

use crate::Priority;
use crate::policy::queue_settings;

#[derive(Default)]
pub(super) struct RunQueues {
    /// Indexed by [`Priority`].
    tasks: [VecDeque<Runnable>; Priority::ALL.len()],
    len: usize,
}

impl RunQueues {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn has_tasks(&self, priority: Priority) -> bool {
        !self.tasks[priority as usize].is_empty()
    }

    pub(super) fn push(&mut self, priority: Priority, task: Runnable) {
        self.tasks[priority as usize].push_back(task);
        self.len += 1;
    }

    pub(super) fn pop(&mut self, priority: Priority) -> Option<Runnable> {
        self.tasks[priority as usize].pop_front().inspect(|_| self.len -= 1)
    }

    /// Returns the length of the next time slice, which is the shortest among the queues that have tasks.
    pub(super) fn slice(&self) -> Duration {
        let active = Priority::ALL.into_iter().filter(|&priority| self.has_tasks(priority));
        active.map(|priority| queue_settings(priority).1).min().unwrap_or_default()
    }
}
