//! The state of an accepted connection, its timeouts, and the core's table of open connections.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Poll, Waker};

use futures_lite::AsyncWriteExt;
use hyper::body::{Body as _, Incoming};

use super::download::Download;
use super::hangup::DisconnectDetector;
use super::memory::ConnectionMemory;
use super::upload::Upload;
use crate::budget::Budget;
use crate::limits::{self, BODY_DRAIN_BYTES_MAX};
use crate::socket::Stream;
use crate::stats::Stats;

pub(super) struct ConnectionTable {
    /// Returns the time in milliseconds.
    pub clock: Box<dyn Fn() -> u64>,
    pub budget: Budget,
    pub next_id: Cell<u64>,
    pub open_connections: RefCell<HashMap<u64, Rc<Connection>>>,
    pub stats: Cell<Stats>,
    pub is_stopping: Cell<bool>,
    pub is_keep_alive_disabled: Cell<bool>,
}

impl ConnectionTable {
    pub(crate) fn update_stats(&self, change: impl FnOnce(&mut Stats)) {
        let mut stats = self.stats.get();
        change(&mut stats);
        self.stats.set(stats);
    }
}

/// The state of one connection.
pub(super) struct Connection {
    pub table: Rc<ConnectionTable>,
    /// Requests whose response has not been fully passed to hyper.
    pub requests_active: Cell<u32>,
    /// When the first bytes of an incomplete request head (request line and headers) arrived.
    pub head_since_ms: Cell<Option<u64>>,
    /// Those bytes are more than the blank lines that some clients send after a body.
    pub has_head_text: Cell<bool>,
    /// When shutdown began to wait for the rest of input that cannot be decoded yet, such as a TLS record.
    pub partial_since_ms: Cell<Option<u64>>,
    /// A handler is waiting for body bytes.
    pub is_reading_body: Cell<bool>,
    pub upload: Upload,
    /// The part of the last request's body that its handler did not read. It precedes the next request.
    pub unread_body: Cell<Option<Incoming>>,
    /// The handler polled the body, so a client that expects `100 Continue` will send it.
    pub was_body_polled: Cell<bool>,
    /// When the server began to drain (read and discard) a body that the handler did not read. Setting this
    /// to `None` stops the draining.
    pub draining_since_ms: Cell<Option<u64>>,
    /// When the connection began to linger: to discard input after its last response, so that closing does
    /// not reset the connection before the peer has read the response.
    pub lingering_since_ms: Cell<Option<u64>>,
    pub download: Download,
    /// An unsent response holds memory that other requests may wait for.
    pub holds_memory: Cell<bool>,
    /// Time of the last read, or of the end of the last request if that is later.
    pub last_read_ms: Cell<u64>,
    last_write_ms: Cell<u64>,
    pub disconnect_detector: DisconnectDetector,
    pub memory: ConnectionMemory,
    pub parking: Cell<Parking>,
    /// The last read found no input.
    pub is_read_blocked: Cell<bool>,
    /// When the client last kept up, and the bytes read and written since then.
    progress_ms: Cell<u64>,
    progress_bytes: Cell<u64>,
    pub state: Cell<ConnectionState>,
    pub waker: RefCell<Option<Waker>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ConnectionState {
    Serving,
    /// Answer the request that has arrived, if any, then close.
    ShuttingDown,
    /// Timed out in the named phase, such as "reading the request body".
    TimedOut(&'static str),
    /// The client stopped reading its response, and reached the named limit.
    Stalled(&'static str),
}

/// A *parked* connection waits for its next request without hyper and its buffers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Parking {
    Unparked,
    /// Idle, and asked to park.
    Due,
    Parked,
    /// Parked, and asked to close unless input has arrived.
    Shed,
    /// Has input, and waits for memory.
    Queued,
}

impl Connection {
    pub(crate) fn now_ms(&self) -> u64 {
        (self.table.clock)()
    }

    pub(crate) fn register_waker(&self, waker: &Waker) {
        let mut slot = self.waker.borrow_mut();
        if !slot.as_ref().is_some_and(|old| old.will_wake(waker)) {
            *slot = Some(waker.clone());
        }
    }

    pub(crate) fn set_state(&self, state: ConnectionState) {
        self.state.set(state);
        self.wake();
    }

    /// Stops draining a rejected body if the client has stalled.
    pub(crate) fn stop_stalled_drain(&self, now_ms: u64) {
        let Some(since_ms) = self.draining_since_ms.get() else { return };
        let inactive_ms = now_ms.saturating_sub(since_ms.max(self.last_read_ms.get()));
        if inactive_ms > limits::BODY_DRAIN_TIMEOUT.as_millis() as u64 {
            self.draining_since_ms.set(None);
            self.wake();
        }
    }

    pub(crate) fn wake(&self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    /// Returns whether the next byte starts a request.
    pub(crate) fn awaits_request(&self) -> bool {
        self.requests_active.get() == 0 && self.head_since_ms.get().is_none()
    }

    pub(crate) fn can_park(&self) -> bool {
        self.awaits_request()
            && self.lingering_since_ms.get().is_none()
            && self.state.get() == ConnectionState::Serving
    }

    /// Discards the unread part of the body, and returns whether the connection can be reused. If
    /// `expects_continue` is set, the peer sends the body only after `100 Continue`.
    pub(crate) async fn drain_unread_body(&self, expects_continue: bool) -> bool {
        let Some(rest) = self.unread_body.take() else { return true };
        let is_body_expected = !expects_continue || self.was_body_polled.get();
        if is_body_expected && self.drain(rest).await {
            return true;
        }
        self.lingering_since_ms.set(Some(self.now_ms()));
        false
    }

    /// Discards the body and returns whether its end was reached. Stops if more than [`BODY_DRAIN_BYTES_MAX`]
    /// remain, or if the client stalls, possibly to wait for the response.
    async fn drain(&self, mut body: Incoming) -> bool {
        if body.size_hint().lower() > BODY_DRAIN_BYTES_MAX {
            return false;
        }
        self.draining_since_ms.set(Some(self.now_ms()));
        let mut bytes = 0;
        let reached_end = loop {
            let next = poll_fn(|cx| match self.draining_since_ms.get() {
                None => Poll::Ready(Err(())),
                Some(_) => Pin::new(&mut body).poll_frame(cx).map(Ok),
            });
            match next.await {
                Ok(None) => break true,
                Ok(Some(Ok(frame))) => bytes += frame.data_ref().map_or(0, |data| data.len() as u64),
                Ok(Some(Err(_))) | Err(()) => break false,
            }
            if bytes > BODY_DRAIN_BYTES_MAX {
                break false;
            }
        };
        self.draining_since_ms.set(None);
        reached_end
    }

    /// Sends any `response`, then discards input until the peer closes or [`limits::LINGER_MAX`] has passed.
    pub(crate) async fn linger(&self, mut stream: impl Stream, response: Option<&[u8]>) {
        self.lingering_since_ms.set(Some(self.now_ms()));
        let mut reading = pin!(async {
            if let Some(response) = response {
                let _ = stream.write_all(response).await;
                let _ = stream.close().await;
            }
            self.table.budget.discard_input(&mut stream).await;
        });
        poll_fn(|cx| {
            self.register_waker(cx.waker());
            match self.state.get() {
                ConnectionState::TimedOut(_) | ConnectionState::Stalled(_) => Poll::Ready(()),
                _ => reading.as_mut().poll(cx),
            }
        })
        .await;
    }

    /// Returns the state in which the connection must end, if it has reached a limit. Call it every tick.
    pub(crate) fn check_limits(&self, now_ms: u64) -> Option<ConnectionState> {
        let is_too_slow = self.is_too_slow(now_ms);
        if self.download.paused() > limits::WRITE_STALL_TIMEOUT {
            return Some(ConnectionState::Stalled("the pause reached the time limit"));
        }
        if is_too_slow && self.download.is_blocked() {
            return Some(ConnectionState::Stalled("other connections need its memory"));
        }
        let too_slow = is_too_slow.then_some("waiting for a slow client");
        self.timed_out_phase(now_ms).or(too_slow).map(ConnectionState::TimedOut)
    }

    /// Returns whether the client is too slow to keep memory that other connections lack.
    fn is_too_slow(&self, now_ms: u64) -> bool {
        let expects_input = self.head_since_ms.get().is_some()
            || self.draining_since_ms.get().is_some()
            || self.is_reading_body.get();
        let awaits_client = self.download.is_blocked() || (expects_input && self.is_read_blocked.get());
        if !awaits_client || self.progress_bytes.get() >= limits::PROGRESS_BYTES_MIN {
            self.progress_ms.set(now_ms);
            self.progress_bytes.set(0);
        }
        // A reader's progress shows only when its window reopens, which takes longer than a sender may pause.
        let timeout = self.download.extend(match self.download.is_blocked() {
            true => limits::CONTENDED_WRITE_STALL_TIMEOUT,
            false => limits::PROGRESS_TIMEOUT,
        });
        now_ms.saturating_sub(self.progress_ms.get()) > timeout.as_millis() as u64
            && self.memory.is_contended()
    }

    /// Returns the phase that has timed out, if any.
    fn timed_out_phase(&self, now_ms: u64) -> Option<&'static str> {
        let has_elapsed = |since_ms: u64, timeout: std::time::Duration| {
            now_ms.saturating_sub(since_ms) > timeout.as_millis() as u64
        };
        if self.requests_active.get() == 0
            && let Some(since_ms) = self.lingering_since_ms.get()
        {
            return has_elapsed(since_ms, limits::LINGER_MAX).then_some("discarding a rejected request body");
        }
        if self.upload.tick(now_ms, self.is_reading_body.get()) {
            return Some("reading a slow request body while other requests wait for memory");
        }
        if self.requests_active.get() > 0 {
            let is_timed_out =
                self.is_reading_body.get() && has_elapsed(self.last_read_ms.get(), limits::BODY_READ_TIMEOUT);
            return is_timed_out.then_some("reading the request body");
        }
        // A request ends once hyper has its response, which the client may take much longer to read.
        if self.download.is_blocked() {
            return None;
        }
        let written_ms = self.last_write_ms.get();
        if let Some(since_ms) = self.head_since_ms.get().or(self.partial_since_ms.get()) {
            return has_elapsed(since_ms.max(written_ms), limits::HEAD_TIMEOUT)
                .then_some("reading the request headers");
        }
        has_elapsed(self.last_read_ms.get().max(written_ms), limits::IDLE_TIMEOUT).then_some("idle")
    }

    pub(crate) fn is_idle(&self, now_ms: u64) -> bool {
        let inactive_ms = now_ms.saturating_sub(self.last_read_ms.get());
        self.requests_active.get() == 0
            && self.parking.get() != Parking::Queued
            && inactive_ms >= limits::IDLE_AFTER.as_millis() as u64
    }

    pub(crate) fn record_read(&self, bytes: &[u8]) {
        let (now_ms, count) = (self.now_ms(), bytes.len());
        if self.requests_active.get() == 0 && !bytes.trim_ascii_start().is_empty() {
            self.has_head_text.set(true);
        }
        self.last_read_ms.set(now_ms);
        if count > 0 && self.awaits_request() {
            self.head_since_ms.set(Some(now_ms));
        }
        self.progress_bytes.update(|bytes| bytes + count as u64);
        self.table.update_stats(|stats| stats.bytes_read += count as u64);
    }

    pub(crate) fn record_write(&self, count: usize) {
        self.download.end_pause();
        self.disconnect_detector.output_written();
        self.last_write_ms.set(self.now_ms());
        self.progress_bytes.update(|bytes| bytes + count as u64);
        self.table.update_stats(|stats| stats.bytes_written += count as u64);
    }

    pub(crate) fn record_write_blocked(&self) {
        self.download.record_blocked(self.now_ms());
    }

    /// Checks from time to time whether the client is reading a blocked response.
    pub(crate) fn sample_download(&self, stream: &impl Stream) {
        if self.download.needs_sample(|| self.now_ms()) {
            let taken = self.download.record_sample(self.now_ms(), stream.queued_bytes());
            self.progress_bytes.update(|bytes| bytes + taken as u64);
        }
    }
}

/// A connection's entry in the table, removed on drop.
pub(super) struct TableEntry {
    id: u64,
    pub connection: Rc<Connection>,
}

impl TableEntry {
    pub(crate) fn new(table: &Rc<ConnectionTable>) -> Self {
        let now_ms = (table.clock)();
        let connection = Rc::new(Connection {
            table: Rc::clone(table),
            requests_active: Cell::new(0),
            head_since_ms: Cell::new(None),
            has_head_text: Cell::new(false),
            partial_since_ms: Cell::new(None),
            is_reading_body: Cell::new(false),
            upload: Upload::default(),
            unread_body: Cell::default(),
            was_body_polled: Cell::new(false),
            draining_since_ms: Cell::new(None),
            lingering_since_ms: Cell::new(None),
            holds_memory: Cell::new(false),
            download: Download::default(),
            last_read_ms: Cell::new(now_ms),
            last_write_ms: Cell::new(now_ms),
            disconnect_detector: DisconnectDetector::default(),
            memory: ConnectionMemory::new(&table.budget),
            parking: Cell::new(Parking::Unparked),
            is_read_blocked: Cell::new(false),
            progress_ms: Cell::new(now_ms),
            progress_bytes: Cell::new(0),
            state: Cell::new(if table.is_stopping.get() {
                ConnectionState::ShuttingDown
            } else {
                ConnectionState::Serving
            }),
            waker: RefCell::default(),
        });
        let id = table.next_id.replace(table.next_id.get() + 1);
        table.open_connections.borrow_mut().insert(id, Rc::clone(&connection));
        table.update_stats(|stats| stats.connections_accepted += 1);
        Self { id, connection }
    }
}

impl Drop for TableEntry {
    fn drop(&mut self) {
        self.connection.table.open_connections.borrow_mut().remove(&self.id);
    }
}

/// Guard that lives from a request's head to the last byte of its response.
pub(super) struct ActiveRequest(pub Rc<Connection>);

impl ActiveRequest {
    pub(crate) fn new(connection: &Rc<Connection>) -> Self {
        connection.requests_active.set(connection.requests_active.get() + 1);
        connection.head_since_ms.set(None);
        connection.has_head_text.set(false);
        connection.was_body_polled.set(false);
        connection.holds_memory.update(|holds| holds && connection.download.is_blocked());
        connection.download.begin_response();
        connection.memory.begin_request();
        Self(Rc::clone(connection))
    }

    pub(crate) fn is_cancelled(&self) -> bool {
        self.0.disconnect_detector.should_cancel()
    }
}

impl Drop for ActiveRequest {
    fn drop(&mut self) {
        self.0.requests_active.set(self.0.requests_active.get() - 1);
        self.0.last_read_ms.set(self.0.now_ms());
        self.0.disconnect_detector.request_ended();
    }
}
