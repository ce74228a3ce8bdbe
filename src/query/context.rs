//! Cancellation, memory limits and point limits for a running query. Each query has one [`QueryContext`],
//! local to its core.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Poll, Waker};

use tidemark_engine::task::yield_budget::YieldBudget;
use tidemark_influxql::truncate_for_error;
use tidemark_memory::{Account, QueryAccount, Reservation};

use super::error::{QueryError, Result};

/// Per-query resource limits. Zero means unlimited.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    pub buckets_max: u64,
    pub series_max: u64,
    pub points_max: u64,
    /// Memory limit per query and node, in bytes.
    pub budget_bytes: u64,
}

/// Memory per `GROUP BY time()` window that `fill()` produces: about 16 bytes for the timestamp, value and
/// null flag, doubled because joining the results of several function calls copies them.
pub(crate) const FILLED_WINDOW_BYTES: u64 = 32;

/// Temporary buffers up to this size are part of the fixed charge for a statement.
const UNCHARGED_BYTES_MAX: u64 = 16 << 10;

impl Limits {
    /// Returns the maximum number of windows that a fill may produce. The memory budget bounds it even if
    /// `max-select-buckets` is unlimited.
    #[inline]
    pub(crate) fn windows_max(&self) -> u64 {
        let by_memory =
            if self.budget_bytes == 0 { u64::MAX } else { self.budget_bytes / FILLED_WINDOW_BYTES };
        if self.buckets_max == 0 { by_memory } else { self.buckets_max.min(by_memory) }
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self { buckets_max: 0, series_max: 0, points_max: 0, budget_bytes: 256 << 20 }
    }
}

/// A handle shared by the stages of a query and any task that may cancel it. Stages check it between chunks.
#[derive(Debug, Clone)]
pub struct QueryContext {
    inner: Rc<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    cancel_reason: Cell<Option<CancelReason>>,
    limits: Limits,
    /// See [`QueryContext::keep_stored_types`].
    keeps_stored_types: Cell<bool>,
    points: Cell<u64>,
    /// The points that INTO has dropped: the first reason, and their number.
    dropped: RefCell<Option<(String, u64)>>,
    used_bytes: Cell<u64>,
    /// Counts `used_bytes` against the account that the query shares with its scans and its response.
    charge: RefCell<Reservation<QueryAccount>>,
    peak_bytes: Cell<u64>,
    /// Peak memory of the query's scans, summed over all cores.
    scans_peak_bytes: Cell<u64>,
    yield_budget: YieldBudget,
    /// Woken on cancellation, so that a task waiting for data stops immediately.
    waker: RefCell<Option<Waker>>,
    /// The number of live [`CleanupGuard`]s.
    active_cleanups: Cell<usize>,
}

/// While alive, marks the query as freeing its resources in small batches, which keeps
/// [`QueryContext::canceled`] pending.
pub(crate) struct CleanupGuard(QueryContext);

impl Drop for CleanupGuard {
    fn drop(&mut self) {
        let count = &self.0.inner.active_cleanups;
        count.set(count.get() - 1);
    }
}

/// Counts the memory of the query's coordinator against its budget.
impl Account for QueryContext {
    type Error = QueryError;

    #[inline]
    fn grow(&self, _: u64, more: u64) -> Result<()> {
        let (inner, max) = (&*self.inner, self.inner.limits.budget_bytes);
        let used = inner.used_bytes.get().saturating_add(more);
        inner.peak_bytes.set(inner.peak_bytes.get().max(used));
        if max > 0 && used > max {
            return Err(QueryError::MemoryLimitExceeded { requested: used, max });
        }
        inner.charge.borrow_mut().cover(used)?;
        inner.used_bytes.set(used);
        Ok(())
    }

    #[inline]
    fn shrink(&self, _: u64, less: u64) {
        // A reservation may outlive `reset_usage`.
        self.inner.used_bytes.update(|used| used.saturating_sub(less));
        let _ = self.inner.charge.borrow_mut().cover(self.inner.used_bytes.get());
    }
}

/// The reason that a query was canceled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CancelReason {
    Killed,
    Timeout,
    /// The client disconnected.
    Aborted,
    Shutdown,
}

impl QueryContext {
    pub fn new(limits: Limits) -> Self {
        Self { inner: Rc::new(Inner { limits, ..Inner::default() }) }
    }

    /// Starts counting points and memory from zero, and charges the memory to the account of `charge`.
    pub fn attach(&self, charge: Reservation<QueryAccount>) {
        self.inner.charge.replace(charge);
        self.reset_usage();
    }

    /// Returns an empty charge to the query's account.
    pub(crate) fn charge(&self) -> Reservation<QueryAccount> {
        self.inner.charge.borrow().sibling()
    }

    /// Returns a context that shares the query's memory, but counts its points separately.
    pub(crate) fn for_lookup(&self) -> Self {
        let lookup = Self::new(self.limits());
        lookup.attach(self.charge());
        lookup
    }

    /// Makes the query's grant large enough for a temporary buffer of `bytes`. Grants do not shrink.
    #[inline]
    pub(crate) fn make_room(&self, bytes: u64) -> Result<()> {
        if bytes > UNCHARGED_BYTES_MAX {
            self.charge().cover(bytes)?;
        }
        Ok(())
    }

    #[inline]
    pub(crate) fn limits(&self) -> Limits {
        self.inner.limits
    }

    /// Makes `::integer` and `::unsigned` read only the values that are stored with that type, and makes a
    /// name without a cast warn if one shard group has several numeric types for it.
    pub fn keep_stored_types(&self) {
        self.inner.keeps_stored_types.set(true);
    }

    pub(crate) fn keeps_stored_types(&self) -> bool {
        self.inner.keeps_stored_types.get()
    }

    /// Cancels the query at its next check. Only the first reason is recorded.
    pub fn cancel(&self, reason: CancelReason) {
        if self.inner.cancel_reason.get().is_none() {
            self.inner.cancel_reason.set(Some(reason));
            let pending_waker = self.inner.waker.take();
            if let Some(waker) = pending_waker {
                waker.wake();
            }
        }
    }

    /// Waits until the query is canceled and returns the corresponding error. Only the task that polled last
    /// is woken.
    ///
    /// Stays pending while a [`CleanupGuard`] is alive. Otherwise a caller that races this future against the
    /// query would drop the query and stall the core by freeing all of its resources at once. The query
    /// itself returns the error after the cleanup.
    pub async fn canceled(&self) -> QueryError {
        poll_fn(|cx| match self.check() {
            Err(error) if self.inner.active_cleanups.get() == 0 => Poll::Ready(error),
            _ => {
                *self.inner.waker.borrow_mut() = Some(cx.waker().clone());
                Poll::Pending
            }
        })
        .await
    }

    /// Marks an incremental cleanup as in progress until the returned guard is dropped.
    pub(crate) fn begin_cleanup(&self) -> CleanupGuard {
        self.inner.active_cleanups.set(self.inner.active_cleanups.get() + 1);
        CleanupGuard(self.clone())
    }

    #[inline]
    pub fn is_canceled(&self) -> bool {
        self.inner.cancel_reason.get().is_some()
    }

    /// Fails if the query was canceled.
    #[inline]
    pub(crate) fn check(&self) -> Result<()> {
        match self.inner.cancel_reason.get() {
            None => Ok(()),
            Some(CancelReason::Killed) => Err(QueryError::Killed),
            Some(CancelReason::Timeout) => Err(QueryError::Timeout),
            Some(CancelReason::Aborted) => Err(QueryError::Aborted),
            Some(CancelReason::Shutdown) => Err(QueryError::Shutdown),
        }
    }

    /// Adds to the number of points read. Fails if the total exceeds the limit.
    #[inline]
    pub(crate) fn count_points(&self, points: u64) -> Result<()> {
        let total = self.inner.points.get() + points;
        self.inner.points.set(total);
        let max = self.inner.limits.points_max;
        if max > 0 && total > max { Err(QueryError::TooManyPoints { requested: total, max }) } else { Ok(()) }
    }

    /// Counts points that INTO cannot write. The statement continues, and reports them at its end.
    pub(crate) fn record_dropped(&self, points: u64, reason: impl FnOnce() -> String) {
        self.inner.dropped.borrow_mut().get_or_insert_with(|| (truncate_for_error(reason()), 0)).1 += points;
    }

    /// Fails if any points were dropped since the last call.
    pub(crate) fn report_dropped(&self) -> Result<()> {
        let dropped = self.inner.dropped.take();
        dropped.map_or(Ok(()), |(reason, dropped)| Err(QueryError::PartialWrite { reason, dropped }))
    }

    /// Fails if the query could not use `bytes` more. Use it for memory that is freed before the next check.
    pub(crate) fn check_memory(&self, bytes: u64) -> Result<()> {
        Reservation::new(self).grow(bytes)
    }

    /// Resets the point and memory counters before the query is retried.
    pub(crate) fn reset_usage(&self) {
        self.inner.points.set(0);
        self.inner.used_bytes.set(0);
        let _ = self.inner.charge.borrow_mut().cover(0);
    }

    pub(crate) fn points(&self) -> u64 {
        self.inner.points.get()
    }

    /// Records a scan's peak memory across all cores. Scans may run concurrently, so their peaks are summed
    /// as an upper bound.
    #[inline]
    pub(crate) fn record_scan_peak(&self, peak_bytes: u64) {
        self.inner.scans_peak_bytes.set(self.inner.scans_peak_bytes.get() + peak_bytes);
    }

    /// Returns the query's peak memory in bytes, including its scans on all cores.
    pub fn peak_bytes(&self) -> u64 {
        self.inner.peak_bytes.get() + self.inner.scans_peak_bytes.get()
    }

    /// Yields if the task's time slice has expired, then checks for cancellation. Call it between operations
    /// whose cost grows with the size of the statement.
    pub(crate) async fn yield_if_due(&self) -> Result<()> {
        self.inner.yield_budget.consume_at_least(0).await;
        self.check()
    }

    /// Records about `nanoseconds` of CPU work and yields to other tasks if the time slice is used up. Fails
    /// if the query was canceled. Every loop over rows must call this.
    pub(crate) async fn consume_cpu_budget(&self, nanoseconds: u64) -> Result<()> {
        self.inner.yield_budget.consume(nanoseconds).await;
        self.check()
    }
}

#[cfg(test)]
mod tests {
    use std::future::Future;
    use std::pin::pin;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::task::{Context, Wake};

    use futures_lite::future::block_on;

    use super::*;

    fn context(points_max: u64, budget_bytes: u64) -> QueryContext {
        QueryContext::new(Limits { points_max, budget_bytes, ..Limits::default() })
    }

    #[test]
    fn first_cancel_reason_determines_the_error() {
        for (reason, error) in [
            (CancelReason::Killed, QueryError::Killed),
            (CancelReason::Timeout, QueryError::Timeout),
            (CancelReason::Aborted, QueryError::Aborted),
            (CancelReason::Shutdown, QueryError::Shutdown),
        ] {
            let context = context(0, 0);
            assert!(context.check().is_ok() && !context.is_canceled());
            context.cancel(reason);
            context.cancel(if reason == CancelReason::Killed {
                CancelReason::Timeout
            } else {
                CancelReason::Killed
            });
            assert!(context.is_canceled());
            assert_eq!(context.check(), Err(error.clone()));
            assert_eq!(block_on(context.consume_cpu_budget(1)), Err(error.clone()));
            assert_eq!(block_on(context.canceled()), error);
        }
    }

    #[test]
    fn cancel_wakes_the_waiting_task() {
        struct WakeFlag(AtomicBool);
        impl Wake for WakeFlag {
            fn wake(self: Arc<Self>) {
                self.0.store(true, Ordering::Relaxed);
            }
        }
        let (context, woken) = (context(0, 0), Arc::new(WakeFlag(AtomicBool::new(false))));
        let waker = Waker::from(woken.clone());
        let mut cx = Context::from_waker(&waker);
        let mut waiting = pin!(context.canceled());
        assert_eq!(waiting.as_mut().poll(&mut cx), Poll::Pending);
        assert!(!woken.0.load(Ordering::Relaxed));
        context.cancel(CancelReason::Killed);
        assert!(woken.0.load(Ordering::Relaxed));
        assert_eq!(waiting.as_mut().poll(&mut cx), Poll::Ready(QueryError::Killed));
    }

    #[test]
    fn canceled_stays_pending_during_cleanup() {
        let mut cx = Context::from_waker(Waker::noop());
        let context = context(0, 0);
        let mut waiting = pin!(context.canceled());
        context.cancel(CancelReason::Timeout);
        let (outer, inner) = (context.begin_cleanup(), context.begin_cleanup());
        assert_eq!(waiting.as_mut().poll(&mut cx), Poll::Pending);
        drop(inner);
        assert_eq!(waiting.as_mut().poll(&mut cx), Poll::Pending);
        drop(outer);
        assert_eq!(waiting.as_mut().poll(&mut cx), Poll::Ready(QueryError::Timeout));
    }

    #[test]
    fn points_and_bytes_are_counted_up_to_their_limits() {
        let bounded = context(10, 100);
        assert_eq!((bounded.count_points(4), bounded.count_points(6)), (Ok(()), Ok(())));
        assert_eq!(bounded.count_points(1), Err(QueryError::TooManyPoints { requested: 11, max: 10 }));
        assert_eq!(bounded.points(), 11);
        let mut memory = Reservation::new(&bounded);
        assert_eq!(memory.grow(100), Ok(()));
        assert_eq!(memory.grow(1), Err(QueryError::MemoryLimitExceeded { requested: 101, max: 100 }));
        assert_eq!((memory.resize(50), bounded.check_memory(50)), (Ok(()), Ok(())));
        bounded.record_scan_peak(7);
        bounded.record_scan_peak(8);
        assert_eq!(bounded.peak_bytes(), 101 + 15, "the query's peak plus the scans' peaks");
        let unbounded = context(0, 0);
        assert_eq!(
            (unbounded.count_points(u64::MAX / 2), unbounded.check_memory(u64::MAX / 2)),
            (Ok(()), Ok(()))
        );
    }
}
