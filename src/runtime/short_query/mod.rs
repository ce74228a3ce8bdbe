//! Gives a query longer time slices than competing work until it has run long enough to count as a long
//! query.

#[cfg(test)]
mod tests;

use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

use crate::backend::Core;
use crate::{LocalFuture, Priority};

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
    core: Rc<Core>,
}

impl ShortQuery {
    pub(crate) fn new(task: LocalFuture<()>, core: Rc<Core>) -> Self {
        Self { task: Some(task), run_time: Duration::ZERO, wake_tracker: None, core }
    }

    /// Polls the query. Returns `Ready` when it has finished or moved to the queue for long queries.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let (tracker, waker) = self.wake_tracker.get_or_insert_with(|| WakeTracker::wrap(cx.waker()));
        let mut start = Instant::now();
        self.core.heartbeat.record_work();
        let deadline = start + SHORT_QUERY_SLICE;
        loop {
            let Some(running) = &mut self.task else { return Poll::Ready(()) };
            tracker.is_woken.store(false, Ordering::Relaxed);
            self.core.is_marked_long.set(false);
            let polled = running.as_mut().poll(&mut Context::from_waker(waker));
            let now = Instant::now();
            self.run_time += now - start;
            start = now;
            if polled.is_pending() && (self.run_time > SHORT_QUERY_MAX || self.core.is_marked_long.get()) {
                if let Some(task) = self.task.take() {
                    self.core.spawn_work(Priority::Query, task);
                }
                return Poll::Ready(());
            }
            // If the query only yielded and has time left in its slice, poll it again.
            if polled.is_ready() || now > deadline || !tracker.is_woken.load(Ordering::Relaxed) {
                return polled;
            }
        }
    }

    /// Continues the query as its own task in the interactive queue.
    pub(crate) fn detach(mut self) {
        // The cached waker belongs to the task that polled the query until now.
        self.wake_tracker = None;
        let executor = Rc::clone(&self.core.executor);
        executor.spawn(Priority::Interactive, poll_fn(move |cx| self.poll(cx)));
    }

    /// Runs the query in the calling task until it ends, is demoted, or `should_detach` returns true.
    pub(crate) fn run_inline(self, should_detach: Box<dyn Fn() -> bool>) -> LocalFuture<()> {
        let mut query = Some(self);
        Box::pin(poll_fn(move |cx| {
            let Some(running) = &mut query else { return Poll::Ready(()) };
            if running.poll(cx).is_ready() {
                return Poll::Ready(());
            }
            if !should_detach() {
                return Poll::Pending;
            }
            if let Some(query) = query.take() {
                query.detach();
            }
            Poll::Ready(())
        }))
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
