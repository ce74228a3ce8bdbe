//! A core's heartbeat, which measures how long it has been idle, and its housekeeping tick. Periodic tasks
//! share that tick, so that they wake the core together. Ticks are less frequent while the core is idle.

use std::cell::{Cell, RefCell};
use std::future::{Future, poll_fn};
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use crate::{HOUSEKEEPING_INTERVAL, LocalFuture, allocator, recent_blocks};

/// Heartbeat interval right after work, while the allocator's purger watches the heap. It applies for
/// `FAST_BEATS` heartbeats, and the interval then grows. Each wakeup costs an idle core 100 to 250 µs, or up
/// to 3 ms on a VM whose host reclaims idle memory after a few seconds.
pub(crate) const FAST_INTERVAL: Duration = Duration::from_millis(100);
const FAST_BEATS: u32 = 10;
/// After this many heartbeats without work, the interval grows from [`HOUSEKEEPING_INTERVAL`] to
/// `IDLE_INTERVAL`.
const BEATS_UNTIL_IDLE: u32 = 20;
const IDLE_INTERVAL: Duration = Duration::from_secs(2);

/// The heartbeat state of one core.
pub(crate) struct Heartbeat {
    started: Instant,
    /// The core's timer, which tests replace.
    sleep: fn(Duration) -> LocalFuture<()>,
    /// Heartbeats since the last work.
    idle_beats: Cell<u32>,
    /// Tasks waiting for a tick. They are woken early when an idle core gets work.
    waiters: RefCell<Vec<Waker>>,
    /// Number of times that `waiters` were woken early. A waiter detects a wakeup by a change in this count.
    wake_count: Cell<u64>,
}

impl Heartbeat {
    pub(crate) fn new(sleep: fn(Duration) -> LocalFuture<()>) -> Rc<Self> {
        let (idle_beats, waiters, wake_count) = Default::default();
        Rc::new(Self { started: Instant::now(), sleep, idle_beats, waiters, wake_count })
    }

    /// Records that the core has work again after a pause.
    pub(crate) fn record_work(&self) {
        if self.idle_beats.get() > 0 {
            self.set_idle_beats(0);
            allocator::expect_growth();
        }
    }

    /// Records traffic with other nodes, which expect a message every [`HOUSEKEEPING_INTERVAL`].
    pub(crate) fn record_peer_traffic(&self) {
        self.set_idle_beats(self.idle_beats.get().min(FAST_BEATS));
    }

    /// Sets `idle_beats`, and wakes the waiting tasks if the core was idle.
    fn set_idle_beats(&self, beats: u32) {
        if self.idle_beats.replace(beats) < BEATS_UNTIL_IDLE {
            return;
        }
        self.wake_count.set(self.wake_count.get() + 1);
        for waker in self.waiters.take() {
            waker.wake();
        }
    }

    /// Runs the heartbeat for the lifetime of the core.
    pub(crate) async fn run<T>(self: Rc<Self>) -> T {
        loop {
            let interval = if self.idle_beats.get() < FAST_BEATS { FAST_INTERVAL } else { self.interval() };
            self.wait_aligned(interval).await;
            self.idle_beats.update(|beats| beats.saturating_add(1));
            recent_blocks::release();
        }
    }

    /// Waits for the next housekeeping tick.
    pub(crate) async fn next_tick(self: Rc<Self>) {
        self.wait_aligned(self.interval()).await;
    }

    fn interval(&self) -> Duration {
        if self.idle_beats.get() < BEATS_UNTIL_IDLE { HOUSEKEEPING_INTERVAL } else { IDLE_INTERVAL }
    }

    /// Waits until the core's uptime is a multiple of `interval`, or until an idle core gets work.
    async fn wait_aligned(&self, interval: Duration) {
        let delay = time_until_next_multiple(self.started.elapsed(), interval);
        futures_lite::future::or(self.wait_for_work(), (self.sleep)(delay)).await;
    }

    fn wait_for_work(&self) -> impl Future<Output = ()> {
        let wakes = self.wake_count.get();
        poll_fn(move |cx| {
            if self.wake_count.get() != wakes {
                return Poll::Ready(());
            }
            let mut waiting = self.waiters.borrow_mut();
            if !waiting.iter().any(|waker| waker.will_wake(cx.waker())) {
                waiting.push(cx.waker().clone());
            }
            Poll::Pending
        })
    }
}

fn time_until_next_multiple(uptime: Duration, interval: Duration) -> Duration {
    interval - Duration::from_nanos((uptime.as_nanos() % interval.as_nanos()) as u64)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::task::{Context, Wake};

    use super::*;
    use crate::executor::tests::on_cores;

    struct WakeFlag(AtomicBool);

    impl Wake for WakeFlag {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    /// Returns a timer that never expires.
    fn sleep_forever(_: Duration) -> LocalFuture<()> {
        Box::pin(std::future::pending())
    }

    #[test]
    fn ticks_are_aligned_regardless_of_when_the_wait_starts() {
        for uptime in [0, 1, 499_999_999, 999_999_999].map(Duration::from_nanos) {
            assert_eq!(
                time_until_next_multiple(uptime, HOUSEKEEPING_INTERVAL),
                HOUSEKEEPING_INTERVAL - uptime
            );
        }
        assert_eq!(
            time_until_next_multiple(IDLE_INTERVAL * 7 + HOUSEKEEPING_INTERVAL, IDLE_INTERVAL),
            IDLE_INTERVAL - HOUSEKEEPING_INTERVAL
        );
    }

    #[test]
    fn idle_core_ticks_slowly_and_new_work_wakes_waiters() {
        let heartbeat = Heartbeat::new(sleep_forever);
        assert_eq!(heartbeat.interval(), HOUSEKEEPING_INTERVAL);
        heartbeat.idle_beats.set(BEATS_UNTIL_IDLE);
        assert_eq!(heartbeat.interval(), IDLE_INTERVAL);
        let waits = [(); 3].map(|()| {
            let flag = Arc::new(WakeFlag(AtomicBool::new(false)));
            let waker = Waker::from(Arc::clone(&flag));
            let mut tick = Box::pin(Rc::clone(&heartbeat).next_tick());
            assert!(tick.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
            (tick, flag)
        });
        heartbeat.record_work();
        for (mut tick, flag) in waits {
            assert!(flag.0.load(Ordering::Relaxed), "a waiter was not woken");
            assert!(tick.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready());
        }
        assert!(heartbeat.waiters.borrow().is_empty());
        assert_eq!((heartbeat.interval(), heartbeat.idle_beats.get()), (HOUSEKEEPING_INTERVAL, 0));
    }

    #[test]
    fn peer_traffic_keeps_the_normal_tick_interval() {
        let heartbeat = Heartbeat::new(crate::backend::sleep);
        for (before, after) in [(BEATS_UNTIL_IDLE, FAST_BEATS), (1, 1)] {
            heartbeat.idle_beats.set(before);
            heartbeat.record_peer_traffic();
            assert_eq!((heartbeat.interval(), heartbeat.idle_beats.get()), (HOUSEKEEPING_INTERVAL, after));
        }
    }

    #[test]
    fn repeated_waits_register_one_waker() {
        on_cores(|_| async {
            let heartbeat = Heartbeat::new(crate::backend::sleep);
            for _ in 0..3 {
                heartbeat.wait_aligned(Duration::from_millis(2)).await;
            }
            assert_eq!(heartbeat.waiters.borrow().len(), 1);
        });
    }
}
