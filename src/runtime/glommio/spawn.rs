//! Spawns tasks in a way that is safe while the core shuts down.

use std::cell::Cell;
use std::future::Future;

use glommio::TaskQueueHandle;
use tidemark_engine::task::relayed;

thread_local! {
    /// Whether the main task of this thread's core has ended.
    pub(super) static HAS_ENDED: Cell<bool> = const { Cell::new(false) };
}

/// Spawns a task, or drops it if the core has stopped. This makes spawning safe in any `Drop` implementation.
pub(super) fn spawn_into(queue: TaskQueueHandle, task: impl Future<Output = ()> + 'static) {
    if !HAS_ENDED.get() {
        glommio::spawn_local_into(relayed(task), queue)
            .expect("a core's queues live as long as the core")
            .detach();
    }
}
