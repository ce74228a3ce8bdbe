//! Timers that run while a core has work, to recover from missed wakeups. Also yields the CPU to other
//! threads.

use std::cell::Cell;
use std::future::{Future, poll_fn};
use std::ops::Deref;
use std::rc::Rc;
use std::time::{Duration, Instant};

use glommio::TaskQueueHandle;
use tidemark_engine::disk::uring::is_writing;

use super::alarm::Alarm;
use super::heartbeat::Beats;
use super::spawn_into;
use crate::LocalFuture;

/// The timer interval while queries run, and how long the timer continues afterward, because queries may be
/// waiting for other cores. The interval stays constant while there is other work, and grows otherwise.
const QUERY_TICK: Duration = Duration::from_micros(250);
const QUERY_TICK_IDLE_MAX: Duration = Duration::from_millis(10);

/// Delay of the one-shot timer that follows a fully used time slice.
const GUARD: Duration = Duration::from_micros(200);

/// After yielding the CPU, a core does not yield again for this multiple of the time that the yield took.
/// This limits the cost to about a quarter of the time for queries and a tenth for other work.
const QUERY_OFFER_PAUSE: u32 = 3;
const OFFER_PAUSE: u32 = 10;

/// The timer interval for non-query work. Every sleep forces a memory barrier on all cores, so an interval of
/// 1 ms slowed small writes by 8%.
const TICK: Duration = Duration::from_millis(10);
const TICK_IDLE_MAX: Duration = Duration::from_millis(20);

/// A periodic timer that stops after some time without work.
pub struct Ticker {
    queue: TaskQueueHandle,
    every: Duration,
    /// How long the timer keeps running without work.
    idle_max: Duration,
    idle: Cell<Duration>,
    /// Number of tasks that use this ticker.
    tasks: Cell<usize>,
    /// True while the timer runs at its base interval.
    pub is_quick: Cell<bool>,
    /// Another ticker. While it is active, this one does not slow down.
    beside: Option<Rc<Self>>,
    /// Number of times that the timer task was started. A task exits once a newer one has started.
    starts: Cell<u64>,
    beats: Rc<Beats>,
    /// True while the one-shot timer that follows a fully used time slice is pending.
    is_guarded: Cell<bool>,
    courtesy: Courtesy,
    /// Whether to yield the CPU even if this core has no disk write in flight.
    always_offers: bool,
}

/// Yields this core's CPU to other threads, at a limited rate.
///
/// A kernel thread has little to do and returns the CPU quickly. A CPU-bound process would keep it for a
/// whole OS time slice each time, so each yield is followed by a pause of `backoff` times its duration.
struct Courtesy {
    pause: u32,
    next: Cell<Option<Instant>>,
}

impl Courtesy {
    fn offer(&self) {
        let begun = Instant::now();
        if self.next.get().is_none_or(|next| next <= begun) {
            std::thread::yield_now();
            let ended = Instant::now();
            self.next.set(Some(ended + (ended - begun) * self.pause));
        }
    }
}

impl Ticker {
    /// Creates the ticker for queries, linked to the ticker for other work.
    pub fn of_queries(queue: TaskQueueHandle, others: &Rc<Self>) -> Rc<Self> {
        let beside = Some(Rc::clone(others));
        let ticker = Self::new(queue, &others.beats, QUERY_TICK, QUERY_TICK_IDLE_MAX, QUERY_OFFER_PAUSE);
        Rc::new(Self { beside, always_offers: true, ..ticker })
    }

    /// Creates the ticker for non-query work.
    pub fn of_others(queue: TaskQueueHandle, beats: &Rc<Beats>) -> Rc<Self> {
        Rc::new(Self::new(queue, beats, TICK, TICK_IDLE_MAX, OFFER_PAUSE))
    }

    fn new(
        queue: TaskQueueHandle,
        beats: &Rc<Beats>,
        every: Duration,
        idle_max: Duration,
        pause: u32,
    ) -> Self {
        let (idle, tasks, is_quick, starts, is_guarded, next) = Default::default();
        let courtesy = Courtesy { pause, next };
        let (beside, beats, always_offers) = (None, Rc::clone(beats), false);
        Self {
            queue,
            every,
            idle_max,
            idle,
            tasks,
            is_quick,
            beside,
            starts,
            beats,
            is_guarded,
            courtesy,
            always_offers,
        }
    }

    /// Records activity and starts the timer if needed. This runs before every poll, so it avoids reading the
    /// clock.
    pub fn note(self: &Rc<Self>) {
        self.idle.set(Duration::ZERO);
        if self.is_quick.replace(true) {
            return;
        }
        self.beats.work();
        let start = self.starts.get() + 1;
        self.starts.set(start);
        let ticker = Rc::clone(self);
        spawn_into(self.queue, async move {
            let alarm = Alarm::new(1);
            while ticker.starts.get() == start
                && let Some(pause) = ticker.pause()
            {
                alarm.set(pause * 2);
                glommio::timer::sleep(pause).await;
            }
        });
    }

    /// Stops the timer early if the running task, which has no more work, is the only one that uses this
    /// ticker.
    pub fn rest(&self) {
        if self.tasks.get() <= 1 {
            self.idle.set(self.idle_max);
        }
    }

    /// Advances the idle time and returns the delay until the next tick, or `None` if the timer should stop.
    fn pause(&self) -> Option<Duration> {
        let idle = self.idle.get();
        let keeps_pace = self.beside.as_ref().is_some_and(|beside| beside.is_quick.get());
        let pause = if keeps_pace { self.every } else { self.every.max(idle / 2) };
        self.is_quick.set(idle < self.idle_max && pause == self.every);
        self.idle.set(idle + pause);
        (idle < self.idle_max).then_some(pause)
    }

    /// If the time slice has expired, yields the CPU when needed and arms a one-shot timer. Call this after
    /// every poll.
    pub fn guard(self: &Rc<Self>) {
        if !glommio::executor().need_preempt() {
            return;
        }
        // Without a yield, the kernel thread that makes a write durable can wait up to 4 ms for this CPU.
        // During a long query, so can a local client that has a batch to send.
        if self.always_offers || is_writing() {
            self.courtesy.offer();
        }
        if self.is_guarded.replace(true) {
            return;
        }
        let ticker = Rc::clone(self);
        // Use the current queue, because activating another queue now would lengthen this one's next slice.
        spawn_into(glommio::executor().current_task_queue(), async move {
            glommio::timer::sleep(GUARD).await;
            ticker.is_guarded.set(false);
        });
    }
}

/// Registers a task with a ticker until dropped.
pub struct Ticked(Rc<Ticker>);

impl Ticked {
    pub fn new(ticker: Rc<Ticker>) -> Self {
        ticker.tasks.set(ticker.tasks.get() + 1);
        Self(ticker)
    }
}

impl Drop for Ticked {
    fn drop(&mut self) {
        self.0.tasks.set(self.0.tasks.get() - 1);
    }
}

impl Deref for Ticked {
    type Target = Rc<Ticker>;

    fn deref(&self) -> &Rc<Ticker> {
        &self.0
    }
}

/// Wraps `task` so that `ticker` runs while the task is active.
pub fn ticked(mut task: LocalFuture<()>, ticker: Rc<Ticker>) -> impl Future<Output = ()> {
    let ticker = Ticked::new(ticker);
    poll_fn(move |cx| {
        ticker.note();
        let polled = task.as_mut().poll(cx);
        ticker.guard();
        polled
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_timer_ends_when_the_last_task_has_nothing_more_to_do() {
        let ticker = Ticker::of_others(TaskQueueHandle::default(), &Beats::new());
        let tasks = [(); 2].map(|()| Ticked::new(Rc::clone(&ticker)));
        let [first, _second] = tasks;
        ticker.rest();
        assert_eq!(ticker.pause(), Some(TICK));
        drop(first);
        ticker.rest();
        assert_eq!(ticker.pause(), None);
    }

    #[test]
    fn without_work_a_timer_rings_ever_less_often_unless_other_work_goes_on_beside() {
        let others = Ticker::of_others(TaskQueueHandle::default(), &Beats::new());
        let queries = Ticker::of_queries(TaskQueueHandle::default(), &others);
        let pauses = || {
            queries.idle.set(Duration::ZERO);
            std::iter::from_fn(|| queries.pause()).collect::<Vec<_>>()
        };
        let alone = pauses();
        assert!(alone.is_sorted() && alone.starts_with(&[QUERY_TICK; 3]), "{alone:?}");
        assert!(alone.len() < 12 && alone.iter().sum::<Duration>() >= QUERY_TICK_IDLE_MAX, "{alone:?}");
        others.is_quick.set(true);
        assert_eq!(pauses(), vec![QUERY_TICK; 40]);
        assert_eq!(std::iter::from_fn(|| others.pause()).collect::<Vec<_>>(), [TICK; 2]);
        assert!(!others.is_quick.get() && !queries.is_quick.get());
    }
}
