//! Gives a query longer time slices than competing work until it has run long enough to count as a long
//! query.

use std::cell::Cell;
use std::future::{Future, poll_fn};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

use glommio::TaskQueueHandle;

use super::spawn_into;
use super::ticker::{Ticked, Ticker, ticked};
use crate::LocalFuture;

/// A query that has run for this long on a core is demoted behind shorter ones. Under ingest load the rest of
/// it then takes seven times as long, so interactive queries must finish within this time even on a slow
/// machine.
pub const SHORT_QUERY: Duration = Duration::from_millis(8);

/// A short query that yields while still runnable is polled again until it has run for this long in a row.
const ANSWER_TURN: Duration = Duration::from_micros(750);

/// A query in the interactive queue. It moves to the queue for long queries once it has run for
/// [`SHORT_QUERY_MAX`] or marks itself as long.
pub struct ShortQuery {
    task: Option<LocalFuture<()>>,
    worked: Duration,
    watch: Option<(Arc<WakeWatch>, Waker)>,
    ticker: Ticked,
    long: TaskQueueHandle,
    /// Set by the query to request its own demotion.
    is_long_said: Rc<Cell<bool>>,
}

impl ShortQuery {
    pub fn new(
        task: LocalFuture<()>,
        ticker: Rc<Ticker>,
        long: TaskQueueHandle,
        is_long_said: Rc<Cell<bool>>,
    ) -> Self {
        let ticker = Ticked::new(ticker);
        Self { task: Some(task), worked: Duration::ZERO, watch: None, ticker, long, is_long_said }
    }

    /// Polls the query. Returns `Ready` when it has finished or moved to the queue for long queries.
    pub fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let (woken, waker) = self.watch.get_or_insert_with(|| WakeWatch::over(cx.waker()));
        let mut begun = Instant::now();
        self.ticker.note();
        let ends = begun + ANSWER_TURN;
        loop {
            let Some(running) = &mut self.task else { return Poll::Ready(()) };
            woken.is_woken.store(false, Ordering::Relaxed);
            self.is_long_said.set(false);
            let polled = running.as_mut().poll(&mut Context::from_waker(waker));
            let now = Instant::now();
            self.worked += now - begun;
            begun = now;
            if polled.is_pending() && (self.worked > SHORT_QUERY || self.is_long_said.get()) {
                if let Some(task) = self.task.take() {
                    spawn_into(self.long, ticked(task, Rc::clone(&self.ticker)));
                }
                return Poll::Ready(());
            }
            // If the query only yielded and has time left in its slice, poll it again.
            if polled.is_ready() || now > ends || !woken.is_woken.load(Ordering::Relaxed) {
                return polled;
            }
        }
    }

    /// Converts the query into a standalone task. Discards the cached waker, which belongs to the task that
    /// polled the query until now.
    pub fn guarded(mut self, ticker: Rc<Ticker>) -> impl Future<Output = ()> {
        self.watch = None;
        poll_fn(move |cx| {
            let polled = self.poll(cx);
            ticker.guard();
            polled
        })
    }
}

/// A waker that records each wakeup and forwards it to the task.
struct WakeWatch {
    task: Waker,
    is_woken: AtomicBool,
}

impl WakeWatch {
    fn over(task: &Waker) -> (Arc<Self>, Waker) {
        let watch = Arc::new(Self { task: task.clone(), is_woken: AtomicBool::new(false) });
        (Arc::clone(&watch), watch.into())
    }
}

impl Wake for WakeWatch {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.is_woken.store(true, Ordering::Relaxed);
        self.task.wake_by_ref();
    }
}
