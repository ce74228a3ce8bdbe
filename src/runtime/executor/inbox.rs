//! Delivers the tasks that other threads wake. A wakeup costs a system call only if the core is asleep.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use async_task::Runnable;
use tidemark_net::socket::reactor::Notifier;

use crate::Priority;

/// A task is in the inbox at most once, so the number of tasks bounds its length.
///
/// Every task holds a reference to the inbox. A task that is woken after its core has stopped is therefore
/// leaked, instead of being dropped on the wrong thread.
pub(super) struct Inbox {
    state: Mutex<State>,
    /// Lets a running core skip the lock. It is only a hint: the decision to sleep is made under the lock, so
    /// no wakeup depends on memory ordering.
    has_tasks: AtomicBool,
    notifier: Notifier,
}

#[derive(Default)]
struct State {
    tasks: Vec<(Priority, Runnable)>,
    is_asleep: bool,
}

impl Inbox {
    pub(super) fn new(notifier: Notifier) -> Self {
        Self { state: Mutex::default(), has_tasks: AtomicBool::new(false), notifier }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn push(&self, priority: Priority, task: Runnable) {
        let mut state = self.lock();
        state.tasks.push((priority, task));
        self.has_tasks.store(true, Ordering::Relaxed);
        let was_asleep = std::mem::take(&mut state.is_asleep);
        drop(state);
        if was_asleep {
            self.notifier.notify();
        }
    }

    /// Passes all tasks to `receive`, which must not wake any task.
    pub(super) fn drain(&self, mut receive: impl FnMut(Priority, Runnable)) {
        if self.has_tasks.load(Ordering::Relaxed) {
            let mut state = self.lock();
            self.has_tasks.store(false, Ordering::Relaxed);
            state.tasks.drain(..).for_each(|(priority, task)| receive(priority, task));
        }
    }

    /// Calls `sleep` if the inbox is empty, and returns whether it did. A task that arrives in the meantime
    /// triggers the notifier.
    pub(super) fn sleep_if_empty(&self, sleep: impl FnOnce()) -> bool {
        let mut state = self.lock();
        if !state.tasks.is_empty() {
            return false;
        }
        state.is_asleep = true;
        drop(state);
        sleep();
        self.lock().is_asleep = false;
        true
    }
}
