//! A core's heartbeat and housekeeping tick. Periodic tasks share the same ticks, so that they wake the core
//! together. Ticks are less frequent while the core is idle.

use std::cell::{Cell, RefCell};
use std::future::{Future, poll_fn};
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use super::alarm::Alarm;
use crate::BEAT;

/// Heartbeat interval right after work, which bounds the delay from a missed wakeup. It applies for
/// `FAST_BEATS` heartbeats, and the interval then grows. Each wakeup costs an idle core 100 to 250 µs, or up
/// to 3 ms if a hypervisor evicts the guest's pages within seconds.
pub const AFTER_WORK: Duration = Duration::from_millis(100);
const AFTER_WORK_MAX: u32 = 10;
/// After this many heartbeats without work, the interval grows from [`HOUSEKEEPING_INTERVAL`] to
/// `IDLE_INTERVAL`.
const AWAKE_MAX: u32 = 20;
const ASLEEP: Duration = Duration::from_secs(2);

/// The heartbeat state of one core.
pub struct Beats {
    started: Instant,
    /// Heartbeats since the last work.
    idle: Cell<u32>,
    /// Tasks waiting for a tick. They are woken early when an idle core gets work.
    waiting: RefCell<Vec<Waker>>,
    wakes: Cell<u64>,
}

impl Beats {
    pub fn new() -> Rc<Self> {
        let (idle, waiting, wakes) = Default::default();
        Rc::new(Self { started: Instant::now(), idle, waiting, wakes })
    }

    /// Records that the core has work again after a pause.
    pub fn work(&self) {
        self.set_idle(0);
    }

    /// Records traffic with other nodes, which expect a message every [`HOUSEKEEPING_INTERVAL`].
    pub fn talk(&self) {
        self.set_idle(self.idle.get().min(AFTER_WORK_MAX));
    }

    fn set_idle(&self, beats: u32) {
        if self.idle.replace(beats) < AWAKE_MAX {
            return;
        }
        self.wakes.set(self.wakes.get() + 1);
        for waker in self.waiting.take() {
            waker.wake();
        }
    }

    /// Runs the heartbeat for the lifetime of the core. `alarm` fires if a heartbeat is missed.
    pub async fn beat(self: Rc<Self>, alarm: Alarm, is_working: impl Fn() -> bool) {
        loop {
            let every = if self.idle.get() < AFTER_WORK_MAX { AFTER_WORK } else { self.every() };
            alarm.set(every * 2);
            self.moment(every).await;
            self.idle.set(if is_working() { 0 } else { self.idle.get().saturating_add(1) });
        }
    }

    /// Waits for the next housekeeping tick.
    pub async fn next(self: Rc<Self>) {
        self.moment(self.every()).await;
    }

    fn every(&self) -> Duration {
        if self.idle.get() < AWAKE_MAX { BEAT } else { ASLEEP }
    }

    /// Waits until the core's uptime is a multiple of `interval`, or until an idle core gets work.
    async fn moment(&self, every: Duration) {
        let pause = until_multiple(self.started.elapsed(), every);
        futures_lite::future::or(self.first_work(), glommio::timer::sleep(pause)).await;
    }

    fn first_work(&self) -> impl Future<Output = ()> {
        let wakes = self.wakes.get();
        poll_fn(move |cx| {
            if self.wakes.get() != wakes {
                return Poll::Ready(());
            }
            let mut waiting = self.waiting.borrow_mut();
            if !waiting.iter().any(|waker| waker.will_wake(cx.waker())) {
                waiting.push(cx.waker().clone());
            }
            Poll::Pending
        })
    }
}

fn until_multiple(lived: Duration, every: Duration) -> Duration {
    every - Duration::from_nanos((lived.as_nanos() % every.as_nanos()) as u64)
}

#[cfg(test)]
mod tests {
    use glommio::LocalExecutor;

    use super::*;

    #[test]
    fn who_waits_for_a_beat_waits_for_the_same_moment_however_late_it_began() {
        for lived in [0, 1, 499_999_999, 999_999_999].map(Duration::from_nanos) {
            assert_eq!(until_multiple(lived, BEAT), BEAT - lived);
        }
        assert_eq!(until_multiple(ASLEEP * 7 + BEAT, ASLEEP), ASLEEP - BEAT);
    }

    #[test]
    fn a_core_without_work_beats_ever_less_often_and_its_first_work_wakes_who_waits() {
        LocalExecutor::default().run(async {
            let beats = Beats::new();
            assert_eq!(beats.every(), BEAT);
            beats.idle.set(AWAKE_MAX);
            assert_eq!(beats.every(), ASLEEP);
            let begun = Instant::now();
            let waits = [(); 3].map(|()| glommio::spawn_local(Rc::clone(&beats).next()).detach());
            futures_lite::future::yield_now().await;
            beats.work();
            for wait in waits {
                wait.await;
            }
            // Without the wakeup, they would wait for almost the whole interval.
            assert!(begun.elapsed() < ASLEEP * 3 / 4, "the waiters were not woken");
            assert!(beats.waiting.borrow().is_empty());
            assert_eq!((beats.every(), beats.idle.get()), (BEAT, 0));
        });
    }

    #[test]
    fn talk_between_nodes_keeps_the_beat_and_does_not_quicken_the_heart() {
        let beats = Beats::new();
        for (before, after) in [(AWAKE_MAX, AFTER_WORK_MAX), (1, 1)] {
            beats.idle.set(before);
            beats.talk();
            assert_eq!((beats.every(), beats.idle.get()), (BEAT, after));
        }
    }

    #[test]
    fn whoever_waits_again_and_again_is_kept_once() {
        LocalExecutor::default().run(async {
            let beats = Beats::new();
            for _ in 0..3 {
                beats.moment(Duration::from_millis(2)).await;
            }
            assert_eq!(beats.waiting.borrow().len(), 1);
        });
    }
}
