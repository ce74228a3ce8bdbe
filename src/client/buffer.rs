//! A writer's buffer of accepted points, and the background thread that sends them.
//!
//! ```text
//! write ──► queued batches ─────► batch in flight ─────► stored
//!                   ▲                 │     └──────────► failed: error callback, `Failures`
//!                   └── two halves ───┘ too large
//! ```
//!
//! Every accepted point is in exactly one of these states, and points are sent in order. While the buffer is
//! full, writes wait and try again each time a batch completes (is stored or fails).

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::panic::{self, AssertUnwindSafe};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crate::failures::{self, Failures};
use crate::{Client, Error, Point, Unwritten, UnwrittenBatch, WriterOptions};

pub(crate) type ErrorCallback = Box<dyn FnMut(&UnwrittenBatch) + Send>;

/// A batch is full at this size, which is well below the server's default request body limit of 25 MB.
const BATCH_BYTES_MAX: usize = 8 << 20;

#[derive(Debug)]
pub(crate) struct Buffer {
    client: Client,
    options: WriterOptions,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
pub(crate) struct State {
    /// Batches that have not been sent. New points are appended to the last one.
    queue: VecDeque<Batch>,
    /// The total size of the batches that are queued or in flight.
    pending_bytes: usize,
    failures: Failures,
    /// Running totals of points accepted and points completed (stored or failed).
    accepted: u64,
    completed: u64,
    /// Until `completed` reaches this count, batches are sent without waiting for them to fill.
    flush_up_to: u64,
    /// The deadlines of the flushes in progress, by [`Waiter`] ID.
    flush_deadlines: BTreeMap<u64, FlushDeadline>,
    is_closing: bool,
    /// The wakers of async tasks that are waiting for a batch to complete, by [`Waiter`] ID.
    wakers: BTreeMap<u64, Waker>,
    next_waiter_id: u64,
}

#[derive(Debug)]
struct Batch {
    lines: String,
    /// The offset in `lines` at which each point ends. Points cannot be found by searching for newlines,
    /// because string fields may contain newlines.
    point_ends: Vec<usize>,
    created_at: Instant,
}

impl Batch {
    fn points(&self) -> usize {
        self.point_ends.len()
    }

    /// Removes and returns the second half of a batch that has at least two points.
    fn split_off_half(&mut self) -> Self {
        let half = self.points() / 2;
        let offset = self.point_ends[half - 1];
        let ends = self.point_ends.drain(half..).map(|end| end - offset).collect();
        let lines = self.lines.split_off(offset);
        self.lines.shrink_to_fit();
        Self { lines, point_ends: ends, created_at: self.created_at }
    }
}

/// The time limit of a flush. Batches that the flush waits for are not retried after `until`.
#[derive(Debug, Clone, Copy)]
struct FlushDeadline {
    /// The value of `State::accepted` when the flush began.
    points: u64,
    until: Instant,
}

/// Removes a caller's waker and deadline from the state when the call ends or its future is dropped.
struct Waiter<'b> {
    buffer: &'b Buffer,
    id: u64,
}

impl<'b> Waiter<'b> {
    fn new(buffer: &'b Buffer, state: &mut State) -> Self {
        state.next_waiter_id += 1;
        Self { buffer, id: state.next_waiter_id }
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let mut state = self.buffer.state();
        state.flush_deadlines.remove(&self.id);
        let waker = state.wakers.remove(&self.id);
        // Dropping a waker may drop a task, whose futures take the lock.
        drop(state);
        drop(waker);
    }
}

/// A flush in progress, which waits for the points that were accepted before it began.
pub(crate) struct Flush<'b> {
    /// The value of `State::accepted` when the flush began.
    points: u64,
    _waiter: Waiter<'b>,
}

impl Flush<'_> {
    pub fn is_done(&self, state: &State) -> bool {
        state.completed >= self.points
    }

    /// Returns and clears the recorded failures if the flush is done. Returns `None` if some of its points
    /// are still queued or in flight.
    pub fn try_finish(&self, state: &mut State) -> Option<Result<(), Unwritten>> {
        self.is_done(state).then(|| state.failures.take())
    }
}

impl Buffer {
    fn new(client: Client, options: WriterOptions) -> Self {
        Self { client, options, state: Mutex::default(), changed: Condvar::new() }
    }

    /// Creates a buffer and starts the thread that sends its batches.
    pub fn start(
        client: Client,
        options: WriterOptions,
        on_error: Option<ErrorCallback>,
    ) -> (Arc<Self>, JoinHandle<()>) {
        let buffer = Arc::new(Self::new(client, options));
        let sender = Arc::clone(&buffer);
        (buffer, thread::spawn(move || sender.send_batches(on_error)))
    }

    /// Encodes a point as line protocol. A point without a timestamp gets the current time.
    pub fn encode_point(&self, point: &Point) -> Result<String, Error> {
        self.client.encode_points([point])
    }

    /// Calls `poll` after every state change until it returns a value, blocking the thread in between.
    pub fn wait_until<T>(&self, mut poll: impl FnMut(&mut State) -> Option<T>) -> T {
        let mut state = self.state();
        loop {
            match poll(&mut state) {
                Some(value) => return value,
                None => state = self.wait(state),
            }
        }
    }

    /// Like [`wait_until`](Self::wait_until), but suspends the task instead of blocking the thread.
    pub async fn wait_until_async<T>(&self, mut poll: impl FnMut(&mut State) -> Option<T>) -> T {
        let mut waiter = None;
        poll_fn(|cx| {
            let mut state = self.state();
            if let Some(value) = poll(&mut state) {
                return Poll::Ready(value);
            }
            let id = waiter.get_or_insert_with(|| Waiter::new(self, &mut state)).id;
            let replaced = state.wakers.insert(id, cx.waker().clone());
            drop(state);
            drop(replaced);
            Poll::Pending
        })
        .await
    }

    /// Appends a line to the last batch. Returns `None` if the buffer is full and the caller must wait.
    /// Returns [`Error::BufferFull`] if the buffer holds only failed batches, because waiting would not free
    /// any space.
    pub fn try_accept(&self, state: &mut State, line: &str) -> Option<Result<(), Error>> {
        let used_bytes = state.pending_bytes + state.failures.retryable_bytes();
        // An empty buffer accepts any line, even one that exceeds the limit.
        if used_bytes > 0 && used_bytes + line.len() > self.options.buffer_bytes {
            if state.pending_bytes == 0 {
                return Some(Err(Error::BufferFull));
            }
            state.flush_up_to = state.accepted;
            self.changed.notify_all();
            return None;
        }
        if state.queue.back().is_none_or(|batch| self.is_full(batch)) {
            state.queue.push_back(Batch {
                lines: String::new(),
                point_ends: Vec::new(),
                created_at: Instant::now(),
            });
        }
        let batch = state.queue.back_mut().expect("BUG: the queue cannot be empty here");
        batch.lines.push_str(line);
        batch.point_ends.push(batch.lines.len());
        // Wake the sender thread when a new batch is created, so that it starts the flush interval, or when a
        // batch becomes full.
        if batch.points() == 1 || self.is_full(batch) {
            self.changed.notify_all();
        }
        state.pending_bytes += line.len();
        state.accepted += 1;
        Some(Ok(()))
    }

    /// Makes the sender thread send all accepted points now, without waiting for their batches to fill.
    pub fn begin_flush(&self) -> Flush<'_> {
        let mut state = self.state();
        let (points, waiter) = (state.accepted, Waiter::new(self, &mut state));
        if let Some(until) = Instant::now().checked_add(self.client.retry_for) {
            state.flush_deadlines.insert(waiter.id, FlushDeadline { points, until });
        }
        state.flush_up_to = points;
        self.changed.notify_all();
        Flush { points, _waiter: waiter }
    }

    /// Signals the sender thread to send the remaining batches and exit.
    pub fn close(&self) {
        self.state().is_closing = true;
        self.changed.notify_all();
    }

    /// Runs the sender thread's main loop.
    fn send_batches(&self, mut on_error: Option<ErrorCallback>) {
        let mut last_result = Ok(());
        while let Some((batch, retry_for)) = self.next_batch() {
            // If the server is down and a flush's deadline has passed, fail the remaining batches without
            // sending them. Otherwise the flush would wait for one timeout per batch.
            let is_past_deadline = retry_for.is_zero() && !self.client.retry_for.is_zero();
            if !is_past_deadline || !last_result.as_ref().is_err_and(Error::is_retryable) {
                last_result = self.client.try_write_lines(&batch.lines, retry_for).map_err(|it| it.error);
            }
            match &last_result {
                Err(error) if error.is_too_large() && batch.points() > 1 => self.split(batch),
                result => self.complete_batch(batch, result.clone(), on_error.as_mut()),
            }
        }
    }

    /// Waits until a batch is due, and returns it with its retry time limit. Returns `None` once the writer
    /// is closed and the queue is empty.
    fn next_batch(&self) -> Option<(Batch, Duration)> {
        let mut state = self.state();
        loop {
            let Some(batch) = state.queue.front() else {
                if state.is_closing {
                    return None;
                }
                state = self.wait(state);
                continue;
            };
            let age = batch.created_at.elapsed();
            let is_urgent = state.completed < state.flush_up_to || state.is_closing;
            if is_urgent || self.is_full(batch) || age >= self.options.interval {
                break;
            }
            let rest = self.options.interval - age;
            state = self.changed.wait_timeout(state, rest).unwrap_or_else(PoisonError::into_inner).0;
        }
        let flushes = state.flush_deadlines.values().filter(|flush| state.completed < flush.points);
        let time_left = flushes.map(|flush| flush.until.saturating_duration_since(Instant::now()));
        let retry_for = time_left.fold(self.client.retry_for, Duration::min);
        state.queue.pop_front().map(|batch| (batch, retry_for))
    }

    /// Puts a batch that is too large for the server back at the front of the queue, in two halves.
    fn split(&self, mut batch: Batch) {
        let points = batch.points() as u64;
        let second = batch.split_off_half();
        let mut state = self.state();
        // The halves are not full, but must not wait for more points.
        state.flush_up_to = state.flush_up_to.max(state.completed + points);
        state.queue.push_front(second);
        state.queue.push_front(batch);
    }

    /// Records the outcome of a batch. The error callback runs first, so that a flush cannot end before the
    /// callback has returned.
    fn complete_batch(&self, batch: Batch, result: Result<(), Error>, on_error: Option<&mut ErrorCallback>) {
        let (bytes, points) = (batch.lines.len(), batch.points());
        let failed = result.err().map(|error| UnwrittenBatch { lines: batch.lines, points, error });
        // A panic must not end this thread, or every later flush would wait forever.
        let is_reported = (failed.as_ref().zip(on_error)).is_some_and(|(batch, on_error)| {
            panic::catch_unwind(AssertUnwindSafe(|| on_error(batch))).is_ok()
        });

        let mut state = self.state();
        state.pending_bytes -= bytes;
        state.completed += points as u64;
        let mut warning = None;
        match failed {
            Some(batch) if is_reported => state.failures.add_to_summary(batch),
            Some(batch) => warning = state.failures.retain(batch, self.options.buffer_bytes),
            None => {}
        }
        let tasks = std::mem::take(&mut state.wakers);
        drop(state);
        self.changed.notify_all();
        tasks.into_values().for_each(Waker::wake);
        if let Some(warning) = warning {
            failures::warn(&warning);
        }
    }

    fn is_full(&self, batch: &Batch) -> bool {
        batch.points() >= self.options.points || batch.lines.len() >= BATCH_BYTES_MAX
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // Poisoning is harmless because no code that can panic leaves the state partially updated.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn wait<'s>(&self, state: MutexGuard<'s, State>) -> MutexGuard<'s, State> {
        self.changed.wait(state).unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    /// Flushes three batches to a server that is down, and returns the number of connections made.
    fn connections_of_failed_flush() -> usize {
        // This listener queues connections but never responds.
        let unresponsive = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = Client::new(&unresponsive.local_addr().unwrap().to_string());
        let client = client.timeout(Duration::from_millis(100)).retry_for(Duration::from_nanos(1));
        let buffer = Buffer::new(client, WriterOptions { points: 1, ..WriterOptions::default() });
        for _ in 0..3 {
            buffer.wait_until(|state| buffer.try_accept(state, "m v=1\n")).unwrap();
        }
        let flush = buffer.begin_flush();
        buffer.close();
        buffer.send_batches(None);
        assert_eq!(buffer.wait_until(|state| flush.try_finish(state)).unwrap_err().points(), 3);
        unresponsive.set_nonblocking(true).unwrap();
        std::iter::from_fn(|| unresponsive.accept().ok()).count()
    }

    #[test]
    fn flush_times_out_once_when_server_is_down() {
        // On a busy machine, the request can time out before it connects.
        let connections = (0..20).map(|_| connections_of_failed_flush()).find(|&count| count > 0);
        assert_eq!(connections, Some(1));
    }

    #[test]
    fn cancelled_flush_does_not_shorten_retries() {
        let retry_for = Duration::from_secs(60);
        let buffer = Buffer::new(Client::new("127.0.0.1").retry_for(retry_for), WriterOptions::default());
        buffer.wait_until(|state| buffer.try_accept(state, "m v=1\n")).unwrap();
        drop(buffer.begin_flush());
        assert_eq!(buffer.next_batch().unwrap().1, retry_for);
    }
}
