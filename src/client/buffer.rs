//! What a writer has accepted, and the thread that sends it. One per writer.
//!
//! ```text
//! write ──► batches that wait ──► the one being sent ──► stored
//!           └────── buffer of limited size ──────┘  └──► unwritten, until `flush` or `close` hands it over
//! ```
//!
//! A point that was accepted is in one of these places. Who brings one while the buffer is full waits for room, as a thread or
//! as a task: both try the same step again whenever a batch is settled.

use std::collections::VecDeque;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant, SystemTime};

use crate::{Batching, Client, Error, Point, Unwritten, UnwrittenBatch, point};

/// Servers take bodies of 25 MB unless told otherwise.
const BATCH_BYTES_MAX: usize = 8 << 20;

#[derive(Debug)]
pub(crate) struct Buffer {
    client: Client,
    batching: Batching,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
pub(crate) struct State {
    /// The last one takes further points.
    waiting: VecDeque<Batch>,
    /// Of batches that wait or are on their way.
    pending_bytes: usize,
    unwritten: Vec<UnwrittenBatch>,
    unwritten_bytes: usize,
    /// Points since the beginning; those that are settled are stored or unwritten.
    accepted: u64,
    settled: u64,
    /// Points up to this one are sent without waiting for more.
    hurried: u64,
    flush: Option<Flush>,
    is_closing: bool,
    /// Tasks that wait until a batch is settled.
    tasks: Vec<Waker>,
}

#[derive(Debug)]
struct Batch {
    lines: String,
    points: usize,
    begun: Instant,
}

/// Somebody waits for all points up to one. The last who asked is in the state.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Flush {
    wanted: u64,
    /// Until then they are tried again; `None` for ever.
    until: Option<Instant>,
}

impl Flush {
    /// `None` while some of the points are not settled.
    pub fn try_end(&self, state: &mut State) -> Option<Result<(), Unwritten>> {
        if state.settled < self.wanted {
            return None;
        }
        if state.flush == Some(*self) {
            state.flush = None;
        }
        state.unwritten_bytes = 0;
        let batches = std::mem::take(&mut state.unwritten);
        Some(if batches.is_empty() { Ok(()) } else { Err(Unwritten { batches }) })
    }
}

impl Buffer {
    pub fn new(client: Client, batching: Batching) -> Self {
        Self { client, batching, state: Mutex::default(), changed: Condvar::new() }
    }

    pub fn line(&self, point: &Point) -> Result<String, Error> {
        let mut line = String::new();
        self.client.put_line(&mut line, point, point::nanoseconds(SystemTime::now()))?;
        Ok(line)
    }

    /// Tries a step until it has a result. The thread waits in between.
    pub fn wait_until<T>(&self, mut step: impl FnMut(&mut State) -> Option<T>) -> T {
        let mut state = self.state();
        loop {
            match step(&mut state) {
                Some(done) => return done,
                None => state = self.wait(state),
            }
        }
    }

    /// Tries a step once. If it has no result, the task is woken to try again.
    pub fn poll<T>(&self, task: &Context<'_>, step: impl FnOnce(&mut State) -> Option<T>) -> Poll<T> {
        let mut state = self.state();
        match step(&mut state) {
            Some(done) => Poll::Ready(done),
            None => {
                state.tasks.push(task.waker().clone());
                Poll::Pending
            }
        }
    }

    /// `None` while there is no room.
    pub fn try_accept(&self, state: &mut State, line: &str) -> Option<Result<(), Error>> {
        let kept = state.pending_bytes + state.unwritten_bytes;
        // A line that is longer than the buffer goes alone.
        if kept > 0 && kept + line.len() > self.batching.buffer_bytes {
            if state.pending_bytes == 0 {
                return Some(Err(Error::BufferFull));
            }
            state.hurried = state.accepted;
            self.changed.notify_all();
            return None;
        }
        if state.waiting.back().is_none_or(|batch| self.is_full(batch)) {
            state.waiting.push_back(Batch { lines: String::new(), points: 0, begun: Instant::now() });
        }
        let batch = state.waiting.back_mut().expect("BUG: a batch was just made");
        batch.lines.push_str(line);
        batch.points += 1;
        // The sender sleeps until the first point's time is over, or a batch is full.
        if batch.points == 1 || self.is_full(batch) {
            self.changed.notify_all();
        }
        state.pending_bytes += line.len();
        state.accepted += 1;
        Some(Ok(()))
    }

    pub fn begin_flush(&self) -> Flush {
        let mut state = self.state();
        let until = Instant::now().checked_add(self.client.retry_time());
        let flush = Flush { wanted: state.accepted, until };
        state.hurried = state.accepted;
        state.flush = Some(flush);
        self.changed.notify_all();
        flush
    }

    /// Sends what waits; the sender's thread ends then.
    pub fn close(&self) {
        self.state().is_closing = true;
        self.changed.notify_all();
    }

    /// The sender's thread.
    pub fn send_batches(&self) {
        let mut last = Ok(());
        while let Some((batch, retry_for)) = self.next_batch() {
            // Who flushes waits once for a server that is away, not once for every batch.
            let is_over = retry_for.is_zero() && !self.client.retry_time().is_zero();
            if !is_over || !last.as_ref().is_err_and(Error::is_temporary) {
                last = self.client.write_lines_for(&batch.lines, retry_for);
            }
            self.settle(batch, last.clone());
        }
    }

    /// Waits for the next batch whose time has come, and how long it may be tried again; `None` when the writer is closed.
    fn next_batch(&self) -> Option<(Batch, Duration)> {
        let mut state = self.state();
        loop {
            let Some(batch) = state.waiting.front() else {
                if state.is_closing {
                    return None;
                }
                state = self.wait(state);
                continue;
            };
            let age = batch.begun.elapsed();
            let is_hurried = state.settled < state.hurried || state.is_closing;
            if is_hurried || self.is_full(batch) || age >= self.batching.interval {
                break;
            }
            let rest = self.batching.interval - age;
            state = self.changed.wait_timeout(state, rest).unwrap_or_else(PoisonError::into_inner).0;
        }
        let mut retry_for = self.client.retry_time();
        if let Some(Flush { wanted, until: Some(until) }) = state.flush
            && state.settled < wanted
        {
            retry_for = retry_for.min(until.saturating_duration_since(Instant::now()));
        }
        state.waiting.pop_front().map(|batch| (batch, retry_for))
    }

    fn settle(&self, batch: Batch, written: Result<(), Error>) {
        let mut state = self.state();
        state.pending_bytes -= batch.lines.len();
        state.settled += batch.points as u64;
        if let Err(error) = written {
            state.unwritten_bytes += batch.lines.len();
            state.unwritten.push(UnwrittenBatch { lines: batch.lines, points: batch.points, error });
        }
        let tasks = std::mem::take(&mut state.tasks);
        drop(state);
        self.changed.notify_all();
        tasks.into_iter().for_each(Waker::wake);
    }

    fn is_full(&self, batch: &Batch) -> bool {
        batch.points >= self.batching.points || batch.lines.len() >= BATCH_BYTES_MAX
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // Nothing that may panic leaves the state half changed.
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

    #[test]
    fn who_flushes_waits_once_for_a_server_that_is_away() {
        // Connections wait here, and nobody answers.
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = Client::new(&silent.local_addr().unwrap().to_string());
        let client = client.timeout(Duration::from_millis(100)).retry_for(Duration::from_nanos(1));
        let buffer = Buffer::new(client, Batching { points: 1, ..Batching::default() });
        for _ in 0..3 {
            buffer.wait_until(|state| buffer.try_accept(state, "m v=1\n")).unwrap();
        }
        let flush = buffer.begin_flush();
        buffer.close();
        buffer.send_batches();
        assert_eq!(buffer.wait_until(|state| flush.try_end(state)).unwrap_err().points(), 3);
        silent.set_nonblocking(true).unwrap();
        assert_eq!(std::iter::from_fn(|| silent.accept().ok()).count(), 1);
    }
}
