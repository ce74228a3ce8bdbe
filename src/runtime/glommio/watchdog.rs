//! A thread that wakes any core whose heartbeat is overdue.
//!
//! A core's own timers cannot bound a missed wakeup after the process or its machine was paused: all the near
//! ones have expired together, so the core would sleep until a far one is due.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Weak};
use std::task::Waker;
use std::time::{Duration, Instant};

/// The interval between checks, normally and while a heartbeat is overdue.
const INTERVAL: Duration = Duration::from_secs(2);
const OVERDUE_INTERVAL: Duration = Duration::from_millis(100);

/// Passes new watches to the thread, which starts on first use.
static WATCHES: LazyLock<flume::Sender<Weak<Watch>>> = LazyLock::new(|| {
    let (sender, receiver) = flume::unbounded();
    let thread = std::thread::Builder::new().name("watchdog".to_owned());
    thread.spawn(move || run(&receiver)).expect("failed to spawn the watchdog thread");
    sender
});

/// One core's registration. It ends when it is dropped.
pub(super) struct Watch {
    waker: Waker,
    started: Instant,
    /// In milliseconds since `started`.
    deadline_ms: AtomicU64,
}

impl Watch {
    pub(super) fn start(waker: Waker) -> Arc<Self> {
        let watch = Arc::new(Self { waker, started: Instant::now(), deadline_ms: AtomicU64::new(u64::MAX) });
        let _ = WATCHES.send(Arc::downgrade(&watch));
        watch
    }

    /// After `time`, the waker is woken repeatedly until the next call.
    pub(super) fn expect_within(&self, time: Duration) {
        self.deadline_ms.store((self.started.elapsed() + time).as_millis() as u64, Ordering::Relaxed);
    }

    fn is_overdue(&self) -> bool {
        self.started.elapsed().as_millis() as u64 >= self.deadline_ms.load(Ordering::Relaxed)
    }
}

fn run(new_watches: &flume::Receiver<Weak<Watch>>) {
    let (mut watches, mut interval) = (Vec::new(), INTERVAL);
    loop {
        watches.extend(new_watches.recv_timeout(interval));
        watches.retain(|watch| watch.strong_count() > 0);
        interval = INTERVAL;
        for watch in watches.iter().filter_map(Weak::upgrade).filter(|watch| watch.is_overdue()) {
            watch.waker.wake_by_ref();
            interval = OVERDUE_INTERVAL;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::Wake;

    use super::*;

    struct Wakeups(flume::Sender<()>);

    impl Wake for Wakeups {
        fn wake(self: Arc<Self>) {
            let _ = self.0.send(());
        }
    }

    #[test]
    fn only_an_overdue_core_is_woken_and_more_than_once() {
        let [(_punctual, spurious), (_overdue, wakeups)] = [3_600, 0].map(|seconds| {
            let (sender, wakeups) = flume::unbounded();
            let watch = Watch::start(Waker::from(Arc::new(Wakeups(sender))));
            watch.expect_within(Duration::from_secs(seconds));
            (watch, wakeups)
        });
        for _ in 0..3 {
            wakeups.recv_timeout(Duration::from_secs(60)).expect("the core was not woken");
        }
        assert!(spurious.is_empty());
    }
}
