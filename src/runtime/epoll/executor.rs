//! A single-threaded executor that runs queues in time slices and sleeps in epoll.
//!
//! Invariant: waking a task or dropping a waker only queues the task. It never runs or drops it, so events
//! can be collected in the middle of another task.

use std::cell::{Cell, RefCell};
use std::io;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_task::Runnable;
use tidemark_engine::disk::threaded::IoThreads;
use tidemark_net::socket::reactor::Reactor;

use super::inbox::Inbox;
use super::queues::RunQueues;
use super::timers::Timers;
use crate::cpu_yielder::{CpuYielder, QUERY_YIELD_BACKOFF, YIELD_BACKOFF};
use crate::policy::{QUERY_SLICE, SPIN_BEFORE_PARK};
use crate::{LocalFuture, Priority};

/// How often a busy core checks for events: once in the shortest time slice. A check is one system call.
const EVENT_INTERVAL: Duration = QUERY_SLICE;

thread_local! {
    static CURRENT: RefCell<Weak<Executor>> = const { RefCell::new(Weak::new()) };
}

pub(super) struct Executor {
    pub timers: Timers,
    queues: RefCell<RunQueues<Runnable>>,
    inbox: Arc<Inbox>,
    reactor: Rc<Reactor>,
    io_threads: Rc<IoThreads>,
    running_queue: Cell<Priority>,
    /// The latest reading of the clock.
    now: Cell<Instant>,
    slice_end: Cell<Instant>,
    next_event_check: Cell<Instant>,
    /// False if the core is not pinned. It may then share a CPU with other cores, which spinning would delay.
    pub may_spin: bool,
    spin_end: Cell<Instant>,
    query_yielder: CpuYielder,
    io_yielder: CpuYielder,
}

impl Executor {
    /// Creates the calling thread's executor, with its reactor and file I/O threads.
    pub(super) fn install(may_spin: bool) -> io::Result<Rc<Self>> {
        let (reactor, now) = (Reactor::install()?, Instant::now());
        let executor = Rc::new(Self {
            timers: Timers::default(),
            queues: RefCell::new(RunQueues::new()),
            inbox: Arc::new(Inbox::new(reactor.notifier())),
            reactor,
            io_threads: IoThreads::install()?,
            running_queue: Cell::new(Priority::Control),
            now: Cell::new(now),
            slice_end: Cell::new(now),
            next_event_check: Cell::new(now),
            may_spin,
            spin_end: Cell::new(now),
            query_yielder: CpuYielder::new(QUERY_YIELD_BACKOFF),
            io_yielder: CpuYielder::new(YIELD_BACKOFF),
        });
        CURRENT.set(Rc::downgrade(&executor));
        Ok(executor)
    }

    /// Returns the calling thread's executor, unless it has stopped.
    pub(super) fn current() -> Option<Rc<Self>> {
        CURRENT.try_with(|current| current.borrow().upgrade()).ok()?
    }

    pub(super) fn spawn(&self, priority: Priority, task: impl Future<Output = ()> + 'static) {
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

    pub(super) fn running_queue(&self) -> Priority {
        self.running_queue.get()
    }

    /// Returns a time no earlier than the start of the running task's poll, without reading the clock.
    pub(super) fn recent_time(&self) -> Instant {
        self.now.get()
    }

    fn read_clock(&self) -> Instant {
        self.now.set(Instant::now());
        self.now.get()
    }

    /// Keeps the core from sleeping for the next `time`.
    pub(super) fn spin_for(&self, time: Duration) {
        self.spin_end.set(self.spin_end.get().max(self.read_clock() + time));
    }

    /// Runs tasks until `main` completes. Then drops the runnable tasks, and leaks those that are waiting.
    pub(super) fn run<T: 'static>(&self, main: LocalFuture<T>) -> T {
        let output = Rc::new(Cell::new(None));
        let main_output = Rc::clone(&output);
        self.spawn(Priority::Control, async move { main_output.set(Some(main.await)) });
        loop {
            let next = self.queues.borrow_mut().start_slice();
            match next {
                Some((priority, slice)) => self.run_slice(priority, slice),
                None => self.wait_for_tasks(),
            }
            if let Some(output) = output.take() {
                CURRENT.take();
                drop(self.queues.replace(RunQueues::new()));
                self.io_threads.finish_calls();
                return output;
            }
        }
    }

    fn run_slice(&self, priority: Priority, slice: Duration) {
        let start = self.read_clock();
        self.running_queue.set(priority);
        self.slice_end.set(start + slice);
        let is_preempted = loop {
            let Some(task) = self.queues.borrow_mut().pop(priority) else { break false };
            task.run();
            if self.should_preempt() {
                break true;
            }
        };
        self.queues.borrow_mut().charge(priority, self.now.get() - start);
        if self.runnable_tasks() > 0 {
            // The file I/O threads share this CPU. So may a local client, which a long query must not delay.
            if is_preempted && matches!(priority, Priority::Interactive | Priority::Query) {
                self.query_yielder.maybe_yield();
            } else if self.io_threads.is_busy() {
                self.io_yielder.maybe_yield();
            }
        }
        self.drain_inbox();
    }

    /// Returns whether the time slice has ended. An event that wakes a task ends it early.
    pub(super) fn should_preempt(&self) -> bool {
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

    fn wait_for_tasks(&self) {
        self.spin_for(SPIN_BEFORE_PARK);
        while self.runnable_tasks() == 0 {
            // Spinning would keep the CPU from the file I/O threads.
            if self.may_spin && self.now.get() < self.spin_end.get() && !self.io_threads.is_busy() {
                self.reactor.poll();
            } else if !self.inbox.sleep_if_empty(|| self.reactor.wait(self.timers.next_deadline())) {
                // The sockets were not checked, so their next check must not be postponed.
                return self.drain_inbox();
            }
            self.finish_event_check();
        }
    }
}
