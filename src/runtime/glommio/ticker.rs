//! Tickers: periodic timers that run while a core has work, to recover from wakeups that glommio misses. A
//! ticker also yields the CPU to other threads.

use std::cell::Cell;
use std::future::{Future, poll_fn};
use std::ops::Deref;
use std::rc::Rc;
use std::time::Duration;

use glommio::TaskQueueHandle;
use tidemark_engine::disk::uring::is_writing;

use super::alarm::TimerSet;
use super::spawn::spawn_into;
use crate::LocalFuture;
use crate::cpu_yielder::{CpuYielder, QUERY_YIELD_BACKOFF, YIELD_BACKOFF};
use crate::heartbeat::Heartbeat;

/// The timer interval while queries run, and how long the timer continues after the last poll, because
/// queries may be waiting for other cores. During that time the interval stays constant if the core has
/// non-query work, and grows otherwise.
const QUERY_TICK: Duration = Duration::from_micros(250);
const QUERY_TICK_IDLE_MAX: Duration = Duration::from_millis(10);

/// Delay of the one-shot timer that follows a fully used time slice.
const POST_SLICE_DELAY: Duration = Duration::from_micros(200);

/// The timer interval for non-query work. Every sleep forces a memory barrier on all cores, so an interval of
/// 1 ms slowed small writes by 8%.
const TICK: Duration = Duration::from_millis(10);
const TICK_IDLE_MAX: Duration = Duration::from_millis(20);

/// A periodic timer that stops after some time without work.
pub(crate) struct Ticker {
    queue: TaskQueueHandle,
    interval: Duration,
    /// How long the timer keeps running without work.
    idle_max: Duration,
    /// Time since a task was last polled, computed by adding up the timer's delays.
    idle: Cell<Duration>,
    /// Number of tasks that use this ticker.
    tasks: Cell<usize>,
    /// True while the timer runs at its base interval.
    pub is_active: Cell<bool>,
    /// Set on the query ticker to the ticker for non-query work. While that ticker is active, this one does
    /// not slow down.
    linked: Option<Rc<Self>>,
    /// Number of times that the timer task was started. A task exits once a newer one has started.
    generation: Cell<u64>,
    heartbeat: Rc<Heartbeat>,
    /// True while the one-shot timer that follows a fully used time slice is pending.
    is_post_slice_timer_armed: Cell<bool>,
    yielder: CpuYielder,
}

impl Ticker {
    /// Creates the ticker for queries, linked to the ticker for other work.
    pub(crate) fn for_queries(queue: TaskQueueHandle, other_work_ticker: &Rc<Self>) -> Rc<Self> {
        Self::new(queue, &other_work_ticker.heartbeat, Some(Rc::clone(other_work_ticker)))
    }

    /// Creates the ticker for non-query work.
    pub(crate) fn for_other_work(queue: TaskQueueHandle, heartbeat: &Rc<Heartbeat>) -> Rc<Self> {
        Self::new(queue, heartbeat, None)
    }

    fn new(queue: TaskQueueHandle, heartbeat: &Rc<Heartbeat>, linked: Option<Rc<Self>>) -> Rc<Self> {
        let (interval, idle_max, backoff) = match linked {
            Some(_) => (QUERY_TICK, QUERY_TICK_IDLE_MAX, QUERY_YIELD_BACKOFF),
            None => (TICK, TICK_IDLE_MAX, YIELD_BACKOFF),
        };
        Rc::new(Self {
            queue,
            interval,
            idle_max,
            idle: Cell::default(),
            tasks: Cell::new(0),
            is_active: Cell::new(false),
            linked,
            generation: Cell::new(0),
            heartbeat: Rc::clone(heartbeat),
            is_post_slice_timer_armed: Cell::new(false),
            yielder: CpuYielder::new(backoff),
        })
    }

    /// Records activity and starts the timer if needed. This runs before every poll, so it avoids reading the
    /// clock.
    pub(crate) fn before_poll(self: &Rc<Self>) {
        self.idle.set(Duration::ZERO);
        if self.is_active.replace(true) {
            return;
        }
        self.heartbeat.record_work();
        let generation = self.generation.get() + 1;
        self.generation.set(generation);
        let ticker = Rc::clone(self);
        spawn_into(self.queue, async move {
            let alarm = TimerSet::new(1);
            while ticker.generation.get() == generation
                && let Some(delay) = ticker.advance()
            {
                alarm.set(delay * 2);
                glommio::timer::sleep(delay).await;
            }
        });
    }

    /// Stops the timer early if the running task, which has no more work, is the only one that uses this
    /// ticker.
    pub(crate) fn mark_idle(&self) {
        if self.tasks.get() <= 1 {
            self.idle.set(self.idle_max);
        }
    }

    /// Advances the idle time and returns the delay until the next tick, or `None` if the timer should stop.
    fn advance(&self) -> Option<Duration> {
        let idle = self.idle.get();
        let is_linked_active = self.linked.as_ref().is_some_and(|linked| linked.is_active.get());
        let delay = if is_linked_active { self.interval } else { self.interval.max(idle / 2) };
        self.is_active.set(idle < self.idle_max && delay == self.interval);
        self.idle.set(idle + delay);
        (idle < self.idle_max).then_some(delay)
    }

    /// If the time slice has expired, yields the CPU when needed and arms a one-shot timer. Call this after
    /// every poll.
    pub(crate) fn after_poll(self: &Rc<Self>) {
        if !glommio::executor().need_preempt() {
            return;
        }
        // Without a yield, the kernel thread that makes a write durable can wait up to 4 ms for this CPU.
        // During a long query, a local client with a batch to send can wait just as long.
        let is_for_queries = self.linked.is_some();
        if is_for_queries || is_writing() {
            self.yielder.maybe_yield();
        }
        if self.is_post_slice_timer_armed.replace(true) {
            return;
        }
        let ticker = Rc::clone(self);
        // Use the current queue, because activating another queue now would lengthen this one's next slice.
        spawn_into(glommio::executor().current_task_queue(), async move {
            glommio::timer::sleep(POST_SLICE_DELAY).await;
            ticker.is_post_slice_timer_armed.set(false);
        });
    }
}

/// Registers a task with a ticker until dropped.
pub(crate) struct TickerGuard(Rc<Ticker>);

impl TickerGuard {
    pub(crate) fn new(ticker: Rc<Ticker>) -> Self {
        ticker.tasks.set(ticker.tasks.get() + 1);
        Self(ticker)
    }
}

impl Drop for TickerGuard {
    fn drop(&mut self) {
        self.0.tasks.set(self.0.tasks.get() - 1);
    }
}

impl Deref for TickerGuard {
    type Target = Rc<Ticker>;

    fn deref(&self) -> &Rc<Ticker> {
        &self.0
    }
}

/// Wraps `task` so that `ticker` runs while the task is active.
pub(crate) fn with_ticker(mut task: LocalFuture<()>, ticker: Rc<Ticker>) -> impl Future<Output = ()> {
    let ticker = TickerGuard::new(ticker);
    poll_fn(move |cx| {
        ticker.before_poll();
        let polled = task.as_mut().poll(cx);
        ticker.after_poll();
        polled
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timer_stops_when_the_last_task_is_idle() {
        let ticker =
            Ticker::for_other_work(TaskQueueHandle::default(), &Heartbeat::new(crate::glommio::sleep));
        let tasks = [(); 2].map(|()| TickerGuard::new(Rc::clone(&ticker)));
        let [first, _second] = tasks;
        ticker.mark_idle();
        assert_eq!(ticker.advance(), Some(TICK));
        drop(first);
        ticker.mark_idle();
        assert_eq!(ticker.advance(), None);
    }

    #[test]
    fn idle_timer_slows_down_unless_other_work_is_active() {
        let other_work_ticker =
            Ticker::for_other_work(TaskQueueHandle::default(), &Heartbeat::new(crate::glommio::sleep));
        let queries = Ticker::for_queries(TaskQueueHandle::default(), &other_work_ticker);
        let delays = || {
            queries.idle.set(Duration::ZERO);
            std::iter::from_fn(|| queries.advance()).collect::<Vec<_>>()
        };
        let idle_delays = delays();
        assert!(idle_delays.is_sorted() && idle_delays.starts_with(&[QUERY_TICK; 3]), "{idle_delays:?}");
        assert!(
            idle_delays.len() < 12 && idle_delays.iter().sum::<Duration>() >= QUERY_TICK_IDLE_MAX,
            "{idle_delays:?}"
        );
        other_work_ticker.is_active.set(true);
        assert_eq!(delays(), vec![QUERY_TICK; 40]);
        assert_eq!(std::iter::from_fn(|| other_work_ticker.advance()).collect::<Vec<_>>(), [TICK; 2]);
        assert!(!other_work_ticker.is_active.get() && !queries.is_active.get());
    }
}
