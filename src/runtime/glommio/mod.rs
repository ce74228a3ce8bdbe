//! The io_uring backend: one glommio executor per core.
//!
//! This module works around the following defects in glommio:
//!
//! * **Missed wakeups.** If a time slice expires before it starts, because the OS ran another process in the
//!   meantime, the executor can sleep although a task is runnable. Timers bound such sleeps. The [`ticker`]
//!   timers run while the core has work and after a fully used time slice, and the [`Heartbeat`] always runs.
//!   The tasks that these timers wake can be missed too, so a [`TimerSet`] and the [`watchdog`] back them up.
//!   The time slice that first sets the timers is effectively unlimited; see [`FIRST_SLICE`].
//! * **Unfair scheduling.** A queue that becomes active gets the lowest virtual time, and every socket event
//!   ends the current time slice. Writes that arrive in small chunks therefore leave queries less than their
//!   share. To compensate, a [`ShortQuery`] gets longer time slices.
//! * **Panics.** A panic in a task would leave the core partly working, so panics abort the process instead.
//! * **Shutdown.** Unfinished tasks are dropped after the executor has stopped, and spawning panics at that
//!   point; see [`spawn_into`]. The blocking thread panics if a call outlives the executor; see
//!   [`finish_blocking_calls`].
//! * **Waker overflow.** A task's waker can have only 32,767 clones, so every task is [`relayed`].
//! * **Idle time counts as iowait.** See [`system_calls`].
//! * **CPU topology.** Pinning a thread panics on some layouts of `/sys`; see [`has_topology`].

mod alarm;
mod query;
mod spawn;
mod spin;
mod system_calls;
mod ticker;
mod watchdog;

use std::cell::Cell;
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use glommio::{CpuSet, Latency, LocalExecutorBuilder, Placement, Shares, TaskQueueHandle};
use tidemark_engine::disk::uring::finish_blocking_calls;
use tidemark_engine::task::relayed;
use tidemark_engine::task::yield_budget::set_preemption_check;

use self::alarm::TimerSet;
use self::query::QueryQueues;
use self::spawn::{HAS_ENDED, spawn_into};
use self::spin::Spinner;
use self::ticker::{Ticker, TickerGuard, with_ticker};
use self::watchdog::Watch;
use crate::core_thread::{CoreThread, thread_builder};
use crate::heartbeat::{FAST_INTERVAL, Heartbeat};
use crate::host::pin_thread;
use crate::locked_memory::{io_memory_bytes, page_bytes};
use crate::policy::{SPIN_BEFORE_PARK, queue_settings};
use crate::short_query::ShortQuery;
use crate::{LocalFuture, Priority, Runtime, RuntimeBackend, clock, helper};

/// Number of backup timers for the heartbeat. They also cover the time before the [`watchdog`] knows the
/// core.
const HEARTBEAT_BACKUP_TIMERS: usize = 3;

/// Length of a core's first time slice, which only sets the timers and then ends.
///
/// With 500 µs on a busy machine, the slice expired before it started in one of a thousand startups. The core
/// then slept forever, because no timer was set yet.
const FIRST_SLICE: Duration = Duration::from_secs(3600);

/// The production [`RuntimeBackend`] of one core.
struct Core {
    queues: [TaskQueueHandle; 5],
    rng_state: Cell<u64>,
    /// The ticker for queries, followed by the ticker for other work.
    tickers: [Rc<Ticker>; 2],
    /// `None` unless glommio has pinned the core, because it does not spin otherwise.
    spinner: Option<Rc<Spinner>>,
    heartbeat: Rc<Heartbeat>,
    /// Set when the running query marks itself as long.
    is_marked_long: Rc<Cell<bool>>,
}

impl Core {
    fn new(seed: u64, may_spin: bool) -> Self {
        let executor = glommio::executor();
        let queues = Priority::ALL.map(|priority| {
            let (shares, slice) = queue_settings(priority);
            executor.create_task_queue(Shares::Static(shares), Latency::Matters(slice), priority.name())
        });
        let queue = queues[Priority::Control as usize];
        let heartbeat = Heartbeat::new(sleep);
        let other_work_ticker = Ticker::for_other_work(queue, &heartbeat);
        let spinner = may_spin
            .then(|| Spinner::new(queues[Priority::Interactive as usize], Rc::clone(&other_work_ticker)));
        let tickers = [Ticker::for_queries(queue, &other_work_ticker), other_work_ticker];
        let (random, is_marked_long) = (Cell::new(seed), Rc::default());
        Self { spinner, heartbeat, queues, rng_state: random, tickers, is_marked_long }
    }

    fn short_query(&self, task: LocalFuture<()>) -> ShortQuery<QueryQueues> {
        let ticker = TickerGuard::new(self.ticker(Priority::Query));
        let (short, long) = (self.queue(Priority::Interactive), self.queue(Priority::Query));
        ShortQuery::new(task, QueryQueues { ticker, short, long }, Rc::clone(&self.is_marked_long))
    }

    fn queue(&self, priority: Priority) -> TaskQueueHandle {
        self.queues[priority as usize]
    }

    fn ticker(&self, priority: Priority) -> Rc<Ticker> {
        let is_query = matches!(priority, Priority::Query | Priority::Interactive);
        Rc::clone(&self.tickers[usize::from(!is_query)])
    }

    /// Returns whether the core has run any work recently.
    fn is_working(&self) -> bool {
        self.tickers.iter().any(|ticker| ticker.is_active.get())
    }
}

impl RuntimeBackend for Core {
    fn spawn(&self, priority: Priority, task: LocalFuture<()>) {
        if priority == Priority::Control {
            return spawn_into(self.queue(priority), task);
        }
        if priority == Priority::Query {
            return self.short_query(task).detach();
        }
        let mut task = with_ticker(task, self.ticker(priority));
        let (Priority::Interactive, Some(spinner)) = (priority, &self.spinner) else {
            return spawn_into(self.queue(priority), task);
        };
        let spinner = Rc::clone(spinner);
        let interactive = poll_fn(move |cx| {
            let polled = pin!(&mut task).poll(cx);
            spinner.keep_awake();
            polled
        });
        spawn_into(self.queue(priority), interactive);
    }

    fn spawn_transport(&self, priority: Priority, mut task: LocalFuture<()>) {
        let (ticker, heartbeat) = (self.ticker(priority), Rc::clone(&self.heartbeat));
        let transport = poll_fn(move |cx| {
            heartbeat.record_peer_traffic();
            let polled = task.as_mut().poll(cx);
            ticker.after_poll();
            polled
        });
        spawn_into(self.queue(priority), transport);
    }

    fn mark_idle(&self) {
        self.tickers[0].mark_idle();
    }

    fn is_long_query(&self) -> bool {
        glommio::executor().current_task_queue() == self.queue(Priority::Query)
    }

    fn mark_long_query(&self) {
        self.is_marked_long.set(true);
    }

    fn spawn_long_query(&self, task: LocalFuture<()>) {
        spawn_into(self.queue(Priority::Query), with_ticker(task, Rc::clone(&self.tickers[0])));
    }

    fn begin_query(&self, task: LocalFuture<()>, should_detach: Box<dyn Fn() -> bool>) -> LocalFuture<()> {
        let (interactive, query) = (self.queue(Priority::Interactive), self.short_query(task));
        if !self.is_lightly_loaded() || glommio::executor().current_task_queue() != interactive {
            // The core is busy, or the connection has not moved to the interactive queue yet.
            query.detach();
            return Box::pin(std::future::ready(()));
        }
        query.run_inline(should_detach)
    }

    fn is_lightly_loaded(&self) -> bool {
        !self.tickers[1].is_active.get() && !self.is_long_query()
    }

    fn may_spin(&self) -> bool {
        self.spinner.is_some()
    }

    fn spin_briefly(&self) {
        if let Some(spinner) = &self.spinner {
            spinner.keep_awake();
        }
    }

    fn sleep(&self, time: Duration) -> LocalFuture<()> {
        sleep(time)
    }

    fn housekeeping_tick(&self) -> LocalFuture<()> {
        Box::pin(Rc::clone(&self.heartbeat).next_tick())
    }

    fn wall_ns(&self) -> i64 {
        clock::wall_ns()
    }

    fn monotonic_ns(&self) -> u64 {
        clock::monotonic_ns()
    }

    fn uptime(&self) -> Option<clock::Uptime> {
        clock::uptime()
    }

    fn random(&self) -> u64 {
        crate::next_random(&self.rng_state)
    }

    fn offload(&self, work: Box<dyn FnOnce() + Send>) {
        helper::offload(work);
    }
}

pub(crate) fn sleep(time: Duration) -> LocalFuture<()> {
    Box::pin(glommio::timer::sleep(time))
}

/// Returns whether glommio can pin a thread to `cpu`. It panics unless `/sys` has that CPU's topology.
fn has_topology(cpu: usize) -> bool {
    CpuSet::online().is_ok_and(|online| online.iter().any(|location| location.cpu == cpu))
}

/// Spawns a thread that runs the future returned by `main` to completion. The thread is pinned to `cpu`, if
/// set. `memlock_bytes` is this core's share of the locked memory limit.
pub fn start_core<F, T>(
    core: usize,
    cpu: Option<usize>,
    memlock_bytes: usize,
    seed: u64,
    main: impl FnOnce(Runtime) -> F + Send + 'static,
) -> std::io::Result<CoreThread<T>>
where
    F: Future<Output = T> + 'static,
    T: Send + 'static,
{
    let known_cpu = cpu.filter(|&cpu| has_topology(cpu));
    let placement = known_cpu.map_or(Placement::Unbound, Placement::Fixed);
    let io_memory = io_memory_bytes(memlock_bytes, page_bytes());
    let (started_sender, started) = flume::bounded(1);
    let builder = LocalExecutorBuilder::new(placement)
        .spin_before_park(SPIN_BEFORE_PARK)
        .io_memory(io_memory)
        // Applies to the default queue, in which the core starts.
        .preempt_timer(FIRST_SLICE);
    let handle = thread_builder(core).spawn(move || {
        let executor = builder.make().map_err(|error| std::io::Error::other(error.to_string()))?;
        Ok(executor.run(async move {
            if let (Some(cpu), None) = (cpu, known_cpu) {
                pin_thread(cpu);
            }
            let _ = started_sender.send(());
            set_preemption_check(|| glommio::executor().need_preempt());
            let core = Rc::new(Core::new(seed, known_cpu.is_some()));
            let heartbeat_core = Rc::clone(&core);
            let alarm = TimerSet::new(HEARTBEAT_BACKUP_TIMERS);
            // Set the alarm before anything waits, because the heartbeat task itself may miss its first
            // wakeup.
            alarm.set(FAST_INTERVAL);
            let heartbeat_task = async move {
                let watch = poll_fn(|cx| Poll::Ready(Watch::start(cx.waker().clone()))).await;
                let expect_within = |time| {
                    alarm.set(time);
                    watch.expect_within(time);
                };
                Rc::clone(&heartbeat_core.heartbeat).run(expect_within, || heartbeat_core.is_working()).await;
            };
            let control = core.queue(Priority::Control);
            spawn_into(control, heartbeat_task);
            let main_task = async move {
                // Wait for a no-op on the blocking thread, which ends the long first time slice. The next
                // slice has the control queue's normal length.
                glommio::executor().spawn_blocking(|| ()).await;
                let outcome = main(Runtime::new(core)).await;
                finish_blocking_calls().await;
                outcome
            };
            let main_task = glommio::spawn_local_into(relayed(main_task), control);
            let outcome = main_task.expect("a core's queues live as long as the core").await;
            HAS_ENDED.set(true);
            outcome
        }))
    })?;
    Ok(CoreThread { handle, started })
}

#[cfg(test)]
pub(crate) mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::time::Instant;

    use super::*;
    use crate::SPIN_WAIT_MAX;
    use crate::locked_memory::{IO_MEMORY_BYTES, IO_MEMORY_BYTES_MIN};
    use crate::policy::DEFAULT_SLICE;
    use crate::short_query::SHORT_QUERY_MAX;

    /// Runs `test` on a core. Unlike a bare executor, a core recovers from missed wakeups.
    pub(crate) fn on_core<F: Future<Output = ()> + 'static>(test: fn(Runtime) -> F) {
        let core = start_core(0, None, IO_MEMORY_BYTES, 1, test);
        core.expect("failed to start the core").join().expect("the core panicked");
    }

    /// Spins for `time`, yielding every 100 µs. As in [`ShortQuery`], the time between polls does not count.
    async fn work(mut time: Duration) {
        while !time.is_zero() {
            let step_start = Instant::now();
            while step_start.elapsed() < Duration::from_micros(100) {
                std::hint::spin_loop();
            }
            time = time.saturating_sub(step_start.elapsed());
            futures_lite::future::yield_now().await;
        }
    }

    /// Spins for less than the long query threshold, and returns whether the running query is still short.
    ///
    /// Returns `None` if the query was demoted and the threshold has passed since `created_at`. The thread
    /// may then have been descheduled during a poll, which counts as run time, so the caller must try again.
    async fn stays_short(core: &Runtime, created_at: Instant) -> Option<bool> {
        work(SHORT_QUERY_MAX / 4).await;
        let is_short = !core.is_long_query();
        (is_short || created_at.elapsed() <= SHORT_QUERY_MAX).then_some(is_short)
    }

    /// Returns whether a new query that does little work stays short.
    async fn new_query_stays_short(runtime: &Runtime) -> bool {
        loop {
            let (core, created_at) = (runtime.clone(), Instant::now());
            let query = async move { stays_short(&core, created_at).await };
            if let Some(is_short) = runtime.run(Priority::Query, query).await.unwrap() {
                return is_short;
            }
        }
    }

    fn thread_cpu_time() -> Duration {
        let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
        // SAFETY: `time` is valid for writes during the call.
        assert_eq!(unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &mut time) }, 0);
        Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
    }

    #[test]
    #[ignore = "starves concurrent tests of CPU time"]
    fn core_starts_on_a_cpu_that_is_busy_with_other_threads() {
        let should_stop = AtomicBool::new(false);
        std::thread::scope(|scope| {
            for _ in 0..16 {
                scope.spawn(|| {
                    while !should_stop.load(Ordering::Relaxed) {
                        std::hint::spin_loop();
                    }
                });
            }
            let (started, all_started) = flume::unbounded();
            let failed = (0..500).find(|_| {
                for core in 0..20 {
                    let started = started.clone();
                    let main = move |_| async move { started.send(core) };
                    start_core(core, Some(0), IO_MEMORY_BYTES_MIN, 1, main)
                        .expect("failed to start the core");
                }
                (0..20).any(|_| all_started.recv_timeout(Duration::from_secs(20)).is_err())
            });
            should_stop.store(true, Ordering::Relaxed);
            assert_eq!(failed, None, "a core failed to start");
        });
    }

    #[test]
    fn waker_can_be_cloned_and_woken_any_number_of_times() {
        async fn check() {
            let wakers = poll_fn(|cx| Poll::Ready(vec![cx.waker().clone(); 1 << 16])).await;
            std::thread::spawn(|| wakers.into_iter().for_each(std::task::Waker::wake)).join().unwrap();
        }
        on_core(|runtime| async move {
            check().await;
            for priority in Priority::ALL {
                assert_eq!(runtime.run(priority, check()).await, Some(()));
            }
        });
    }

    #[test]
    fn brief_query_is_not_demoted() {
        on_core(|runtime| async move { assert!(new_query_stays_short(&runtime).await) });
    }

    #[test]
    fn demoted_long_query_still_receives_messages() {
        on_core(|runtime| async move {
            let (request_sender, requests) = flume::bounded::<u32>(1);
            let (response_sender, responses) = flume::bounded::<u32>(1);
            std::thread::spawn(move || response_sender.send(requests.recv().unwrap() + 1));
            let core = runtime.clone();
            let query = async move {
                let was_long = core.is_long_query();
                work(SHORT_QUERY_MAX * 2).await;
                request_sender.send_async(20).await.expect("the responder thread has exited");
                let response = responses.recv_async().await.ok();
                (was_long, core.is_long_query(), response)
            };
            assert_eq!(runtime.run(Priority::Query, query).await, Some((false, true, Some(21))));
        });
    }

    #[test]
    fn a_task_dropped_with_its_core_may_spawn_another() {
        struct SpawnsOnDrop(Runtime, flume::Sender<()>);
        impl Drop for SpawnsOnDrop {
            fn drop(&mut self) {
                Priority::ALL.into_iter().for_each(|priority| self.0.spawn(priority, async {}));
                let _ = self.1.send(());
            }
        }
        let (dropped, was_dropped) = flume::bounded(1);
        let core = start_core(0, None, IO_MEMORY_BYTES, 1, move |runtime| async move {
            let guard = SpawnsOnDrop(runtime.clone(), dropped);
            runtime.spawn(Priority::Background, async move {
                let _guard = guard;
                loop {
                    futures_lite::future::yield_now().await;
                }
            });
        });
        core.expect("failed to start the core").join().expect("the core panicked");
        assert_eq!(was_dropped.try_recv(), Ok(()));
    }

    #[test]
    fn core_waits_for_its_blocking_calls_before_exiting() {
        let (done, is_done) = flume::bounded(1);
        let core = start_core(0, None, IO_MEMORY_BYTES, 1, move |_| async move {
            let slow_call = glommio::executor().spawn_blocking(move || {
                std::thread::sleep(Duration::from_millis(300));
                done.send(())
            });
            futures_lite::future::poll_once(slow_call).await;
        });
        core.expect("failed to start the core").join().expect("the core panicked");
        assert_eq!(is_done.try_recv(), Ok(()), "the blocking thread panics if its executor is gone");
    }

    #[test]
    fn query_marked_as_long_is_demoted_immediately() {
        let core = start_core(0, None, IO_MEMORY_BYTES, 1, move |runtime| async move {
            let core = runtime.clone();
            let result = runtime.run(Priority::Query, async move {
                let before = core.is_long_query();
                core.mark_long_query().await;
                let after = core.is_long_query();
                // One query marking itself as long must not affect the next query.
                (before, after, new_query_stays_short(&core).await)
            });
            result.await
        });
        let result = core.expect("failed to start the core").join().expect("the core panicked");
        assert_eq!(result, Some((false, true, true)));
    }

    #[test]
    fn query_starts_inline_and_detaches_on_request() {
        let core = start_core(0, None, IO_MEMORY_BYTES, 1, move |runtime| async move {
            let core = runtime.clone();
            let (result_sender, result) = flume::unbounded();
            let connection = Rc::new(Cell::new(Priority::Interactive));
            runtime.spawn_with_dynamic_priority(connection, async move {
                let done = Rc::new(Cell::new(false));
                let is_done = Rc::clone(&done);
                core.begin_query(async move { is_done.set(true) }, || false).await;
                assert!(done.get(), "a short query must complete inline");
                // A query that only waits is not demoted, so it leaves this task by detaching.
                let (resume, resumed) = flume::bounded::<()>(1);
                let waiting = async move { resumed.recv_async().await.unwrap() };
                let detached = futures_lite::future::poll_once(core.begin_query(waiting, || true)).await;
                assert!(detached.is_some(), "the query did not detach");
                resume.send_async(()).await.expect("the detached query was dropped");
                loop {
                    let (chunks, received) = flume::unbounded();
                    let first = received.clone();
                    let (query_core, created_at) = (core.clone(), Instant::now());
                    let query = async move {
                        let _ = chunks.send(stays_short(&query_core, created_at).await);
                        work(SHORT_QUERY_MAX * 2).await;
                        let _ = chunks.send(Some(!query_core.is_long_query()));
                    };
                    core.begin_query(query, move || !first.is_empty()).await;
                    let inline_chunks = received.len();
                    let is_short_at_first = received.recv_async().await.unwrap();
                    let is_short_at_end = received.recv_async().await.unwrap();
                    if is_short_at_first.is_some() {
                        let _ = result_sender.send((inline_chunks, is_short_at_first, is_short_at_end));
                        return;
                    }
                }
            });
            result.recv_async().await.ok()
        });
        let result = core.expect("failed to start the core").join().expect("the core panicked");
        assert_eq!(result, Some((1, Some(true), Some(false))));
    }

    #[test]
    fn spinning_receive_also_gets_slow_responses() {
        let (request_sender, requests) = flume::bounded(1);
        let (response_sender, responses) = flume::bounded(1);
        let cpu = crate::host::detect().cpus.first().copied();
        let core = start_core(0, cpu, IO_MEMORY_BYTES, 1, move |runtime| async move {
            let mut received = Vec::new();
            for wait in [Duration::ZERO, SPIN_WAIT_MAX / 2, SPIN_WAIT_MAX * 20] {
                let _ = request_sender.send(wait);
                received.push(runtime.recv_spinning(&responses).await);
            }
            drop(request_sender);
            received.push(runtime.recv_spinning(&responses).await);
            received
        });
        let responder = std::thread::spawn(move || {
            for wait in requests {
                std::thread::sleep(wait);
                let _ = response_sender.send(wait);
            }
        });
        let result = core.expect("failed to start the core").join().expect("the core panicked");
        assert_eq!(result, [Some(Duration::ZERO), Some(SPIN_WAIT_MAX / 2), Some(SPIN_WAIT_MAX * 20), None]);
        responder.join().expect("the responder thread panicked");
    }

    #[test]
    fn long_query_keeps_short_slices_after_using_them_up() {
        let core = start_core(0, None, IO_MEMORY_BYTES, 1, move |runtime| async move {
            let result = runtime.run(Priority::Query, async move {
                work(SHORT_QUERY_MAX * 2).await;
                let mut slices = Vec::new();
                while slices.len() < 200 {
                    let start = thread_cpu_time();
                    while !glommio::executor().need_preempt() {
                        std::hint::spin_loop();
                    }
                    slices.push(thread_cpu_time() - start);
                    futures_lite::future::yield_now().await;
                }
                slices.sort_unstable();
                // Check the 75th percentile, which catches every second slice being too long.
                slices[slices.len() * 3 / 4]
            });
            result.await
        });
        let slice = core
            .expect("failed to start the core")
            .join()
            .expect("the core panicked")
            .expect("the query task was dropped");
        assert!(slice < DEFAULT_SLICE * 2, "a quarter of the time slices are longer than {slice:?}");
    }
}
