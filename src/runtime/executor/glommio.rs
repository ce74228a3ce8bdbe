//! Lets glommio choose which queue runs next, on io_uring.
//!
//! Each of the executor's queues is a task queue of glommio with the same shares. Its only task, the
//! *driver*, runs one time slice whenever glommio selects it. One more driver sleeps in the core's ring when
//! no task is runnable.
//!
//! glommio has rings of its own, which cost dozens of system calls per request and can miss a wakeup. It
//! enters them only when it has nothing to run, or when one of them has a completion. Two invariants prevent
//! both:
//! 1. Until the executor stops, a driver parks only while another is runnable.
//! 2. Nothing uses glommio's I/O, timers or blocking thread, and its wakers never leave this module.

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Duration;

use glommio::{Latency, LocalExecutor, LocalExecutorBuilder, Placement, Shares};

use super::Executor;
use crate::Priority;
use crate::policy::queue_settings;

/// glommio's own time slice must never end, because that is a completion.
const NEVER: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// Enough for the operations that glommio submits when it starts.
const RING_DEPTH: usize = 8;

/// The index of the driver that sleeps.
const IDLE: usize = Priority::ALL.len();

/// A time slice longer than this means that the thread was descheduled, for which its queue should not have
/// to wait.
const PAUSE_MIN: Duration = Duration::from_millis(20);

pub(super) struct Scheduler(LocalExecutor);

impl Scheduler {
    pub(super) fn new() -> io::Result<Self> {
        // glommio would panic on some layouts of `/sys` if it pinned the thread. It raises `io_memory` to its
        // minimum.
        let builder = LocalExecutorBuilder::new(Placement::Unbound).io_memory(0).ring_depth(RING_DEPTH);
        builder.preempt_timer(NEVER).make().map(Self).map_err(|error| io::Error::other(error.to_string()))
    }

    /// Runs `executor` until it stops.
    pub(super) fn run(&self, executor: &Rc<Executor>) {
        let drivers = Rc::new(Drivers { executor: Rc::clone(executor), parked: Default::default() });
        self.0.run(async {
            for priority in Priority::ALL {
                let drivers = Rc::clone(&drivers);
                let driver = async move { drivers.drive(priority).await };
                spawn(priority.name(), queue_settings(priority).0, driver).detach();
            }
            // The other drivers have been woken when this one ends, and end too before `run` returns.
            spawn("idle", queue_settings(Priority::Control).0, async move { drivers.drive_idle().await })
                .await;
        });
    }
}

fn spawn(name: &str, shares: usize, driver: impl Future<Output = ()> + 'static) -> glommio::Task<()> {
    let queue = glommio::executor().create_task_queue(Shares::Static(shares), Latency::NotImportant, name);
    glommio::spawn_local_into(driver, queue).expect("BUG: the task queue is gone")
}

struct Drivers {
    executor: Rc<Executor>,
    /// The wakers of the parked drivers, indexed by [`Priority`] or [`IDLE`].
    parked: [Cell<Option<Waker>>; IDLE + 1],
}

impl Drivers {
    async fn drive(&self, priority: Priority) {
        while !self.executor.has_stopped() {
            // glommio forgets how much time a queue has used when its driver parks. So after a time slice,
            // the driver waits for its next turn even if it has no tasks left.
            if self.executor.has_tasks(priority) && self.executor.run_slice(priority) < PAUSE_MIN {
                self.wake_needed();
                glommio::executor().yield_task_queue_now().await;
            } else {
                // Only another driver can wake this one.
                if self.executor.has_tasks(priority) {
                    self.wake(IDLE);
                }
                self.park(priority as usize).await;
            }
        }
    }

    async fn drive_idle(&self) {
        while !self.executor.has_stopped() {
            self.executor.wait_for_tasks();
            self.park(IDLE).await;
        }
        debug_assert!(
            glommio::executor().executor_stats().total_runtime().is_zero(),
            "glommio polled its rings"
        );
        self.wake_needed();
    }

    /// Wakes the drivers that have tasks, or the idle one if there are none. Wakes all once the executor has
    /// stopped.
    fn wake_needed(&self) {
        let has_stopped = self.executor.has_stopped();
        for priority in Priority::ALL {
            if has_stopped || self.executor.has_tasks(priority) {
                self.wake(priority as usize);
            }
        }
        if has_stopped || self.executor.runnable_tasks() == 0 {
            self.wake(IDLE);
        }
    }

    fn wake(&self, driver: usize) {
        if let Some(waker) = self.parked[driver].take() {
            waker.wake();
        }
    }

    /// Hands over to the other drivers, and waits until one wakes `driver`.
    async fn park(&self, driver: usize) {
        self.wake_needed();
        let mut should_wait = !self.executor.has_stopped();
        poll_fn(|cx| match std::mem::take(&mut should_wait) {
            true => {
                self.parked[driver].set(Some(cx.waker().clone()));
                Poll::Pending
            }
            false => Poll::Ready(()),
        })
        .await;
    }
}
