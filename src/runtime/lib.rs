//! The runtime abstraction: tasks, time, randomness and communication between cores.
//!
//! A [`Runtime`] is a cheaply cloneable handle to one core. In production, a core is a thread on io_uring
//! or epoll ([`core_thread`]). `sim` runs all cores on a single thread, with virtual time and a task order
//! determined by a seed.
//!
//! Cores communicate through flume channels, which work on any executor and wake a sleeping core.
//! Cores share mutable state through [`SharedAtomics`] and [`SharedSlots`].
//!
//! [`host`] and [`allocator`] deal with the machine and the process, and [`steady_clock`] provides the
//! time that retention uses.
//!
//! This crate must not know what its tasks do: it has no notion of shards, cluster metadata, statements or
//! network protocols. To the scheduler, a query is only a task with a [`Priority`].

pub mod allocator;
mod backend;
mod clock;
pub mod core_thread;
mod cpu_yielder;
mod executor;
pub mod headroom;
#[cfg(feature = "sim")]
pub mod heap;
mod heartbeat;
mod helper;
pub mod host;
mod locked_memory;
pub mod malloc;
mod plain_error;
mod policy;
mod recent_blocks;
mod shared_slots;
mod short_query;
#[cfg(feature = "sim")]
pub mod sim;
pub mod steady_clock;

use std::cell::Cell;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;

pub use clock::Uptime;
pub use plain_error::{ErrorContext, PlainError};
pub use shared_slots::SharedSlots;

/// How long a query on an otherwise idle core spins while it waits for another core. The other core needs 100
/// to 150 µs to wake up and respond to a short request.
pub(crate) const SPIN_WAIT_MAX: Duration = Duration::from_micros(150);

/// Time between a core's housekeeping ticks.
const HOUSEKEEPING_INTERVAL: Duration = Duration::from_secs(1);

/// Selects one of a core's task queues. Each queue has its own share of the core's time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Priority {
    /// Work that other tasks wait for: cluster metadata, field types, mailboxes and timers.
    Control,
    /// Connections and writes.
    Ingest,
    /// Connections that send queries. Every [`Self::Query`] task also starts here.
    Interactive,
    /// Scans and the processing of their results. A task moves from the interactive queue to this one, which
    /// gets less CPU time, once it has run for several milliseconds. It is then called a *long query*.
    Query,
    /// Snapshots and compaction.
    Background,
}

impl Priority {
    pub(crate) const ALL: [Self; 5] =
        [Self::Control, Self::Ingest, Self::Interactive, Self::Query, Self::Background];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Control => "control",
            Self::Ingest => "ingest",
            Self::Interactive => "interactive",
            Self::Query => "query",
            Self::Background => "background",
        }
    }
}

pub type LocalFuture<T> = Pin<Box<dyn Future<Output = T>>>;

/// The operations behind [`Runtime`], implemented for production and for simulation.
pub trait RuntimeBackend {
    fn spawn(&self, priority: Priority, task: LocalFuture<()>);
    /// See [`Runtime::spawn_transport`].
    fn spawn_transport(&self, priority: Priority, task: LocalFuture<()>) {
        self.spawn(priority, task);
    }
    /// See [`Runtime::is_long_query`].
    fn is_long_query(&self) -> bool {
        false
    }
    /// See [`Runtime::mark_long_query`].
    fn mark_long_query(&self) {}
    /// Spawns a task that is part of a long query.
    fn spawn_long_query(&self, task: LocalFuture<()>) {
        self.spawn(Priority::Query, task);
    }
    /// See [`Runtime::begin_query`].
    fn begin_query(&self, task: LocalFuture<()>, should_detach: Box<dyn Fn() -> bool>) -> LocalFuture<()> {
        let _ = should_detach;
        self.spawn(Priority::Query, task);
        Box::pin(std::future::ready(()))
    }
    /// See [`Runtime::is_lightly_loaded`].
    fn is_lightly_loaded(&self) -> bool {
        false
    }
    /// Returns whether the core has its own CPU. If not, spinning could delay the thread that it waits for.
    fn may_spin(&self) -> bool {
        false
    }
    /// See [`Runtime::spin_briefly`].
    fn spin_briefly(&self) {}
    fn sleep(&self, time: Duration) -> LocalFuture<()>;
    /// See [`Runtime::housekeeping_tick`].
    fn housekeeping_tick(&self) -> LocalFuture<()> {
        self.sleep(HOUSEKEEPING_INTERVAL)
    }
    fn wall_ns(&self) -> i64;
    fn monotonic_ns(&self) -> u64;
    /// See [`Runtime::uptime`].
    fn uptime(&self) -> Option<Uptime> {
        None
    }
    fn random(&self) -> u64;
    /// Runs blocking work outside the cores.
    fn offload(&self, work: Box<dyn FnOnce() + Send>);
}

/// A handle to one core's executor.
#[derive(Clone)]
pub struct Runtime(Rc<dyn RuntimeBackend>);

impl Runtime {
    pub fn new(backend: Rc<dyn RuntimeBackend>) -> Self {
        Self(backend)
    }

    /// Spawns a task on this core. It runs until it completes or the core stops.
    pub fn spawn(&self, priority: Priority, task: impl Future<Output = ()> + 'static) {
        self.0.spawn(priority, Box::pin(task));
    }

    /// Spawns a task that transfers bytes between nodes.
    ///
    /// Such a task does not keep the core awake. The traffic may be only a heartbeat, the next message takes
    /// time to arrive, and another node on the same machine may need the CPU.
    pub fn spawn_transport(&self, priority: Priority, task: impl Future<Output = ()> + 'static) {
        self.0.spawn_transport(priority, Box::pin(task));
    }

    /// Returns whether the running task belongs to a long query. If so, the query's tasks on other cores
    /// should be spawned as long too.
    #[inline]
    pub fn is_long_query(&self) -> bool {
        self.0.is_long_query()
    }

    /// Demotes the running query to a long query. Use this when other tasks have done a lot of work on its
    /// behalf.
    pub async fn mark_long_query(&self) {
        if !self.is_long_query() {
            self.0.mark_long_query();
            futures_lite::future::yield_now().await;
        }
    }

    /// Spawns a task for a query. If `is_long` is true, the task starts with lower priority than short
    /// queries.
    pub fn spawn_query(&self, is_long: bool, task: impl Future<Output = ()> + 'static) {
        match is_long {
            true => self.0.spawn_long_query(Box::pin(task)),
            false => self.spawn(Priority::Query, task),
        }
    }

    /// Runs a query inline in the current task, which is the connection that awaits its result.
    ///
    /// Returns when the query completes, becomes a long query, or `should_detach` returns true. An unfinished
    /// query continues as its own task. If the core has other work, the query is spawned as its own task from
    /// the start.
    pub async fn begin_query(
        &self,
        task: impl Future<Output = ()> + 'static,
        should_detach: impl Fn() -> bool + 'static,
    ) {
        self.0.begin_query(Box::pin(task), Box::new(should_detach)).await;
    }

    /// Returns whether the core is running only short queries. Running queries inline and spinning only help
    /// in that case. With writes or long queries, each task of a query has to wait for a time slice anyway.
    #[inline]
    pub fn is_lightly_loaded(&self) -> bool {
        self.0.is_lightly_loaded()
    }

    /// Keeps this core awake briefly because work is about to arrive.
    pub fn spin_briefly(&self) {
        self.0.spin_briefly();
    }

    /// Receives a message that another core is about to send, or returns `None` if the sender is gone.
    ///
    /// A pinned, lightly loaded core spins for a while first, because sleeping and waking up takes as long as
    /// a short query.
    pub async fn recv_spinning<T>(&self, receiver: &flume::Receiver<T>) -> Option<T> {
        if self.0.may_spin() && self.is_lightly_loaded() {
            let deadline_ns = self.monotonic_ns() + SPIN_WAIT_MAX.as_nanos() as u64;
            while receiver.is_empty() && !receiver.is_disconnected() && self.monotonic_ns() < deadline_ns {
                futures_lite::future::yield_now().await;
            }
        }
        receiver.recv_async().await.ok()
    }

    /// Spawns a task that moves to another queue whenever `priority_cell` changes.
    pub fn spawn_with_dynamic_priority(
        &self,
        priority_cell: Rc<Cell<Priority>>,
        task: impl Future<Output = ()> + 'static,
    ) {
        self.spawn_in_current_priority(priority_cell, Box::pin(task));
    }

    fn spawn_in_current_priority(&self, priority_cell: Rc<Cell<Priority>>, task: LocalFuture<()>) {
        let (runtime, priority) = (self.clone(), priority_cell.get());
        let mut task = Some(task);
        self.0.spawn(
            priority,
            Box::pin(poll_fn(move |cx| {
                let Some(running) = &mut task else { return Poll::Ready(()) };
                if running.as_mut().poll(cx).is_ready() {
                    return Poll::Ready(());
                }
                if priority_cell.get() == priority {
                    return Poll::Pending;
                }
                if let Some(task) = task.take() {
                    runtime.spawn_in_current_priority(priority_cell.clone(), task);
                }
                Poll::Ready(())
            })),
        );
    }

    /// Runs a future in the queue for `priority` and returns its result. Dropping the returned future cancels
    /// the task the next time that it is polled.
    pub fn run<T, F>(&self, priority: Priority, task: F) -> impl Future<Output = Option<T>> + use<T, F>
    where
        T: 'static,
        F: Future<Output = T> + 'static,
    {
        let (sender, receiver) = flume::bounded(1);
        self.spawn(priority, async move {
            let mut task = std::pin::pin!(task);
            // If the caller is gone, cancel the work at its next wakeup.
            let result = poll_fn(|cx| match sender.is_disconnected() {
                true => Poll::Ready(None),
                false => task.as_mut().poll(cx).map(Some),
            });
            if let Some(value) = result.await {
                let _ = sender.try_send(value);
            }
        });
        async move { receiver.into_recv_async().await.ok() }
    }

    pub async fn sleep(&self, time: Duration) {
        self.0.sleep(time).await;
    }

    /// Waits for the core's next housekeeping tick. Ticks occur about once a second. An idle core ticks less
    /// often, and ticks immediately when it gets work.
    ///
    /// Periodic tasks should use this instead of their own timers, because it causes no extra wakeups.
    pub async fn housekeeping_tick(&self) {
        self.0.housekeeping_tick().await;
    }

    /// Returns the future's output, or `None` if `time` elapses first.
    pub async fn timeout<T>(&self, time: Duration, future: impl Future<Output = T>) -> Option<T> {
        futures_lite::future::or(async { Some(future.await) }, async {
            self.sleep(time).await;
            None
        })
        .await
    }

    /// Returns nanoseconds since the Unix epoch. This clock may jump, so it must not expire data.
    #[inline]
    pub fn wall_ns(&self) -> i64 {
        self.0.wall_ns()
    }

    /// Reads the [`steady_clock`]. In a process that has none, such as a simulation, reads the wall clock.
    #[inline]
    pub fn steady_ns(&self) -> i64 {
        steady_clock::now_ns().unwrap_or_else(|| self.wall_ns())
    }

    /// Returns monotonic nanoseconds since an arbitrary origin that all cores share.
    #[inline]
    pub fn monotonic_ns(&self) -> u64 {
        self.0.monotonic_ns()
    }

    /// Returns the time since the machine booted, or `None` if the system does not identify its boots.
    pub fn uptime(&self) -> Option<Uptime> {
        self.0.uptime()
    }

    #[inline]
    pub fn monotonic_ms(&self) -> u64 {
        self.monotonic_ns() / 1_000_000
    }

    /// Runs blocking work, such as password hashing or name resolution, on the process's helper thread.
    /// Returns `None` if that thread is gone or its queue is full.
    pub async fn offload<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let (sender, receiver) = flume::bounded(1);
        self.0.offload(Box::new(move || {
            let _ = sender.send(work());
        }));
        receiver.recv_async().await.ok()
    }

    /// Returns a pseudorandom number. Do not use it for secrets that outlive a request.
    #[inline]
    pub fn random(&self) -> u64 {
        self.0.random()
    }
}

/// Advances a splitmix64 generator and returns its next number.
fn next_random(state: &Cell<u64>) -> u64 {
    state.set(state.get().wrapping_add(0x9e37_79b9_7f4a_7c15));
    let state = state.get();
    let z = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// One value per core, readable by all cores. An update is visible at the latest when the next message from
/// the updating core arrives.
///
/// A core that sees an update also sees the updating core's earlier ones, including those to other instances.
/// The clock, the lease and the node's identity each consist of several values.
#[derive(Clone)]
pub struct SharedAtomics(Arc<[AtomicU64]>);

impl SharedAtomics {
    pub fn new(cores: usize) -> Self {
        Self((0..cores).map(|_| AtomicU64::new(0)).collect())
    }

    /// Returns the number of cores.
    #[inline]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    #[inline]
    pub fn add(&self, core: usize, amount: i64) {
        self.0[core].fetch_add(amount as u64, Ordering::AcqRel);
    }

    #[inline]
    pub fn set(&self, core: usize, value: u64) {
        self.0[core].store(value, Ordering::Release);
    }

    #[inline]
    pub fn get(&self, core: usize) -> u64 {
        self.0[core].load(Ordering::Acquire)
    }

    #[inline]
    pub fn sum(&self) -> u64 {
        self.0.iter().map(|gauge| gauge.load(Ordering::Acquire)).sum()
    }

    #[inline]
    pub fn max(&self) -> u64 {
        self.0.iter().map(|gauge| gauge.load(Ordering::Acquire)).max().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::task::{Context, Waker};

    use super::*;

    /// A backend that records each spawned task with its priority.
    #[derive(Default)]
    struct Queues(RefCell<Vec<(Priority, LocalFuture<()>)>>);

    impl RuntimeBackend for Queues {
        fn spawn(&self, priority: Priority, task: LocalFuture<()>) {
            self.0.borrow_mut().push((priority, task));
        }
        fn sleep(&self, _: Duration) -> LocalFuture<()> {
            Box::pin(std::future::pending())
        }
        fn wall_ns(&self) -> i64 {
            0
        }
        fn monotonic_ns(&self) -> u64 {
            0
        }
        fn random(&self) -> u64 {
            0
        }
        fn offload(&self, _: Box<dyn FnOnce() + Send>) {}
    }

    #[test]
    fn task_moves_to_the_queue_for_its_new_priority() {
        let queues = Rc::new(Queues::default());
        let runtime = Runtime::new(queues.clone());
        let (priority_cell, steps) = (Rc::new(Cell::new(Priority::Ingest)), Rc::new(Cell::new(0)));
        let (task_priority, task_steps) = (priority_cell.clone(), steps.clone());
        runtime.spawn_with_dynamic_priority(priority_cell, async move {
            for next in [Priority::Ingest, Priority::Interactive, Priority::Ingest] {
                task_priority.set(next);
                task_steps.set(task_steps.get() + 1);
                futures_lite::future::yield_now().await;
            }
        });
        let mut priorities = Vec::new();
        let mut context = Context::from_waker(Waker::noop());
        while let Some((priority, mut task)) = { queues.0.borrow_mut().pop() } {
            priorities.push(priority);
            if task.as_mut().poll(&mut context).is_pending() {
                queues.0.borrow_mut().push((priority, task));
            }
        }
        let [ingest, interactive] = [Priority::Ingest, Priority::Interactive];
        assert_eq!(priorities, [ingest, ingest, interactive, ingest]);
        assert_eq!(steps.get(), 3);
    }
}
