//! A core's executor, which runs queues of tasks in time slices and sleeps in its reactor.
//!
//! Both backends use it. They differ in the reactor. [`glommio`] chooses the next queue wherever it can
//! start, and [`shares`] elsewhere.
//!
//! Invariant: waking a task or dropping a waker only queues the task. It never runs or drops it, so events
//! can be collected in the middle of another task.

mod glommio;
mod inbox;
mod queues;
mod shares;
mod spin;
#[cfg(test)]
pub(crate) mod tests;
mod timers;

use std::cell::{Cell, RefCell};
use std::io;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_task::Runnable;
use tidemark_engine::disk::io_threads::IoThreads;
use tidemark_net::socket::reactor::Reactor;
use tidemark_ring::{Features, Ring};

use self::inbox::Inbox;
use self::queues::RunQueues;
use self::spin::SpinBackoff;
use self::timers::Timers;
use crate::cpu_yielder::{CpuYielder, QUERY_YIELD_BACKOFF, YIELD_BACKOFF};
use crate::policy::{QUERY_SLICE, SPIN_BEFORE_PARK, SPIN_TIME};
use crate::{LocalFuture, Priority};

/// How often a busy core checks for events: once in the shortest time slice. A check is at most one
/// system call, which on io_uring also submits the new operations.
const EVENT_INTERVAL: Duration = QUERY_SLICE;

thread_local! {
    static CURRENT: RefCell<Weak<Executor>> = const { RefCell::new(Weak::new()) };
}

/// How a core does its I/O.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Io {
    /// On io_uring, with as many of these features as the kernel has.
    Ring(Features),
    /// The same, for a process whose limits leave no room for glommio's unused rings.
    RingWithoutGlommio(Features),
    Epoll,
}

pub(crate) struct Executor {
    pub timers: Timers,
    queues: RefCell<RunQueues>,
    inbox: Arc<Inbox>,
    reactor: Rc<Reactor>,
    /// Set on io_uring.
    ring: Option<Rc<Ring>>,
    glommio: Option<glommio::Scheduler>,
    io_threads: Rc<IoThreads>,
    has_stopped: Cell<bool>,
    running_queue: Cell<Priority>,
    /// The latest reading of the clock.
    now: Cell<Instant>,
    slice_end: Cell<Instant>,
    next_event_check: Cell<Instant>,
    /// False if the core is not pinned. It may then share a CPU with other cores, which spinning would delay.
    pub may_spin: bool,
    /// Until this time, work is known to be on its way.
    spin_end: Cell<Instant>,
    /// The spins that wait for any work, and for a client's next query.
    spins: [SpinBackoff; 2],
    expects_query: Cell<bool>,
    query_yielder: CpuYielder,
    io_yielder: CpuYielder,
}

impl Executor {
    /// Creates the calling thread's executor, with its reactor and file I/O threads.
    pub(crate) fn install(io: Io, may_spin: bool) -> io::Result<Rc<Self>> {
        // First, because glommio panics if its probe of the kernel finds no locked memory.
        let glommio = matches!(io, Io::Ring(_)).then(glommio::Scheduler::new).transpose()?;
        let ring = match io {
            Io::Ring(features) | Io::RingWithoutGlommio(features) => Some(Ring::install(features)?),
            Io::Epoll => None,
        };
        let (reactor, now) = (Reactor::install()?, Instant::now());
        let executor = Rc::new(Self {
            timers: Timers::default(),
            queues: RefCell::default(),
            inbox: Arc::new(Inbox::new(reactor.notifier())),
            reactor,
            ring,
            glommio,
            io_threads: IoThreads::install()?,
            has_stopped: Cell::new(false),
            running_queue: Cell::new(Priority::Control),
            now: Cell::new(now),
            slice_end: Cell::new(now),
            next_event_check: Cell::new(now),
            may_spin,
            spin_end: Cell::new(now),
            spins: [SPIN_BEFORE_PARK, SPIN_TIME].map(SpinBackoff::new),
            expects_query: Cell::new(false),
            query_yielder: CpuYielder::new(QUERY_YIELD_BACKOFF),
            io_yielder: CpuYielder::new(YIELD_BACKOFF),
        });
        CURRENT.set(Rc::downgrade(&executor));
        Ok(executor)
    }

    /// Returns the calling thread's executor, unless it has stopped.
    pub(crate) fn current() -> Option<Rc<Self>> {
        CURRENT.try_with(|current| current.borrow().upgrade()).ok()?
    }

    pub(crate) fn spawn(&self, priority: Priority, task: impl Future<Output = ()> + 'static) {
        let inbox = Arc::clone(&self.inbox);
        let schedule = move |task| match Self::current() {
            Some(executor) if Arc::ptr_eq(&executor.inbox, &inbox) => executor.enqueue(priority, task),
            _ => inbox.push(priority, task),
        };
        let (runnable, handle) = async_task::spawn_local(task, schedule);
        handle.detach();
        runnable.schedule();
    }

    fn enqueue(&self, priority: Priority, task: Runnable) {
        self.queues.borrow_mut().push(priority, task);
    }

    fn runnable_tasks(&self) -> usize {
        self.queues.borrow().len()
    }

    fn has_tasks(&self, priority: Priority) -> bool {
        self.queues.borrow().has_tasks(priority)
    }

    fn has_stopped(&self) -> bool {
        self.has_stopped.get()
    }

    /// Returns whether another thread, of this process or the kernel, needs this CPU to finish file I/O.
    fn is_disk_busy(&self) -> bool {
        self.ring.as_ref().is_some_and(|ring| ring.is_writing()) || self.io_threads.is_busy()
    }

    pub(crate) fn running_queue(&self) -> Priority {
        self.running_queue.get()
    }

    /// Returns a time no earlier than the start of the running task's poll, without reading the clock.
    pub(crate) fn recent_time(&self) -> Instant {
        self.now.get()
    }

    fn read_clock(&self) -> Instant {
        self.now.set(Instant::now());
        self.now.get()
    }

    /// Keeps the core from sleeping for the next `time`.
    pub(crate) fn spin_for(&self, time: Duration) {
        self.spin_end.set(self.spin_end.get().max(self.read_clock() + time));
    }

    /// Notes that a client may soon send its next query, so that the core spins for longer before it sleeps.
    pub(crate) fn expect_query(&self) {
        self.expects_query.set(true);
    }

    /// Runs tasks until `main` completes. Then drops the runnable tasks, leaks those that are waiting, and
    /// waits for the file I/O in flight.
    pub(crate) fn run<T: 'static>(self: &Rc<Self>, main: LocalFuture<T>) -> T {
        let output = Rc::new(Cell::new(None));
        let (main_output, executor) = (Rc::clone(&output), Rc::clone(self));
        self.spawn(Priority::Control, async move {
            main_output.set(Some(main.await));
            executor.has_stopped.set(true);
        });
        match &self.glommio {
            Some(scheduler) => scheduler.run(self),
            None => shares::run(self),
        }
        CURRENT.take();
        drop(self.queues.take());
        self.ring.iter().for_each(|ring| ring.finish());
        self.io_threads.finish_calls();
        output.take().expect("BUG: the executor stopped before its main task")
    }

    /// Runs the tasks of one queue for at most one time slice, and returns the time that they took.
    fn run_slice(&self, priority: Priority) -> Duration {
        let start = self.read_clock();
        self.running_queue.set(priority);
        self.slice_end.set(start + self.queues.borrow().slice());
        let is_preempted = loop {
            let Some(task) = self.queues.borrow_mut().pop(priority) else { break false };
            task.run();
            if self.should_preempt() {
                break true;
            }
        };
        if self.runnable_tasks() > 0 {
            // File I/O shares this CPU. So may a local client, which a long query must not delay.
            if is_preempted && matches!(priority, Priority::Interactive | Priority::Query) {
                self.query_yielder.maybe_yield();
            } else if self.is_disk_busy() {
                self.io_yielder.maybe_yield();
            }
        }
        self.drain_inbox();
        self.now.get() - start
    }

    /// Returns whether the time slice has ended. An event that wakes a task ends it early.
    pub(crate) fn should_preempt(&self) -> bool {
        let (now, tasks_before) = (self.read_clock(), self.runnable_tasks());
        if now >= self.next_event_check.get() {
            self.reactor.poll();
            self.finish_event_check();
        } else {
            self.drain_inbox();
        }
        if self.runnable_tasks() > tasks_before {
            self.slice_end.set(now);
        }
        now >= self.slice_end.get()
    }

    /// Collects the events that the reactor does not deliver. Timers come last, so that after a pause, a
    /// response that has arrived wins against its timeout.
    fn finish_event_check(&self) {
        let now = self.read_clock();
        self.drain_inbox();
        self.timers.wake_expired(now);
        self.next_event_check.set(now + EVENT_INTERVAL);
    }

    fn drain_inbox(&self) {
        self.inbox.drain(|priority, task| self.enqueue(priority, task));
    }

    /// Returns once a task is runnable.
    fn wait_for_tasks(&self) {
        // Spinning would keep the CPU from file I/O.
        if self.may_spin && self.runnable_tasks() == 0 && !self.is_disk_busy() {
            self.spin();
        }
        while self.runnable_tasks() == 0 {
            if self.inbox.sleep_if_empty(|| self.reactor.wait(self.timers.next_deadline())) {
                self.finish_event_check();
            } else {
                // The sockets were not checked, so their next check must not be postponed.
                self.drain_inbox();
            }
        }
    }

    fn spin(&self) {
        let backoff = &self.spins[usize::from(self.expects_query.take())];
        let time = backoff.next_spin();
        let end = self.spin_end.get().max(self.now.get() + time.unwrap_or_default());
        while self.runnable_tasks() == 0 && self.now.get() < end {
            self.reactor.poll();
            self.finish_event_check();
            std::hint::spin_loop();
        }
        if time.is_some() {
            backoff.record(self.runnable_tasks() > 0);
        }
    }
}
