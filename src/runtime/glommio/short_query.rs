//! Gives a query longer time slices than competing work until it has run long enough to count as a long
//! query.
//!
//! Each query holds a [`TickerGuard`]. While the query runs, the guard keeps a periodic timer going that
//! recovers from wakeups that glommio misses.

use std::cell::Cell;
use std::future::{Future, poll_fn};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

use glommio::TaskQueueHandle;

use super::spawn::spawn_into;
use super::ticker::{Ticker, TickerGuard, with_ticker};
use crate::LocalFuture;

/// A query that has run for this long on a core moves to the queue for long queries, where it runs seven
/// times slower under ingest load. A query must therefore finish within this time to feel interactive, and
/// the value leaves room for slow machines.
pub(crate) const SHORT_QUERY_MAX: Duration = Duration::from_millis(8);

/// Time slice of a short query. After a yield, the query is polled again until the slice is used up.
const SHORT_QUERY_SLICE: Duration = Duration::from_micros(750);

/// A query in the interactive queue. It moves to the queue for long queries once it has run for
/// [`SHORT_QUERY_MAX`] or marks itself as long.
pub(crate) struct ShortQuery {
    task: Option<LocalFuture<()>>,
    run_time: Duration,
    wake_tracker: Option<(Arc<WakeTracker>, Waker)>,
    ticker: TickerGuard,
    long_queue: TaskQueueHandle,
    /// Set by the query to request its own demotion.
    is_marked_long: Rc<Cell<bool>>,
}

impl ShortQuery {
    pub(crate) fn new(
        task: LocalFuture<()>,
        ticker: Rc<Ticker>,
        long_queue: TaskQueueHandle,
        is_marked_long: Rc<Cell<bool>>,
    ) -> Self {
        let ticker = TickerGuard::new(ticker);
        Self {
            task: Some(task),
            run_time: Duration::ZERO,
            wake_tracker: None,
            ticker,
            long_queue,
            is_marked_long,
        }
    }

    /// Polls the query. Returns `Ready` when it has finished or moved to the queue for long queries.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let (tracker, waker) = self.wake_tracker.get_or_insert_with(|| WakeTracker::wrap(cx.waker()));
        let mut start = Instant::now();
        self.ticker.before_poll();
        let deadline = start + SHORT_QUERY_SLICE;
        loop {
            let Some(running) = &mut self.task else { return Poll::Ready(()) };
            tracker.is_woken.store(false, Ordering::Relaxed);
            self.is_marked_long.set(false);
            let polled = running.as_mut().poll(&mut Context::from_waker(waker));
            let now = Instant::now();
            self.run_time += now - start;
            start = now;
            if polled.is_pending() && (self.run_time > SHORT_QUERY_MAX || self.is_marked_long.get()) {
                if let Some(task) = self.task.take() {
                    spawn_into(self.long_queue, with_ticker(task, Rc::clone(&self.ticker)));
                }
                return Poll::Ready(());
            }
            // If the query only yielded and has time left in its slice, poll it again.
            if polled.is_ready() || now > deadline || !tracker.is_woken.load(Ordering::Relaxed) {
                return polled;
            }
        }
    }

    /// Converts the query into a standalone task. Discards the cached waker, which belongs to the task that
    /// polled the query until now.
    pub(crate) fn into_task(mut self, ticker: Rc<Ticker>) -> impl Future<Output = ()> {
        self.wake_tracker = None;
        poll_fn(move |cx| {
            let polled = self.poll(cx);
            ticker.after_poll();
            polled
        })
    }
}

/// A waker that records each wakeup and forwards it to the task.
struct WakeTracker {
    task: Waker,
    is_woken: AtomicBool,
}

impl WakeTracker {
    fn wrap(task: &Waker) -> (Arc<Self>, Waker) {
        let tracker = Arc::new(Self { task: task.clone(), is_woken: AtomicBool::new(false) });
        (Arc::clone(&tracker), tracker.into())
    }
}

impl Wake for WakeTracker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.is_woken.store(true, Ordering::Relaxed);
        self.task.wake_by_ref();
    }
}
