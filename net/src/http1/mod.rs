//! HTTP/1.1 connections over any stream.
//!
//! hyper implements the protocol: heads and their limits, chunked bodies, `Expect: 100-continue` and
//! pipelining. This module adds the rest of a per-core server:
//!
//! 1. [`Connections`] tracks a core's open connections and shuts them down gracefully. A periodic tick checks
//!    timeouts, so connections need no timers.
//! 2. [`RequestBody`] reads a body into memory that is reserved in advance.
//! 3. [`ResponseBody`] is empty, buffered or streamed, optionally with gzip.
//! 4. [`Cancellation`] lets a handler opt in to being dropped when its client disconnects.
//!
//! A request may be rejected before its body is read. A short remainder is discarded so that the connection
//! can be reused. Otherwise the response carries `Connection: close`, and the socket lingers so that the peer
//! can read it.

mod body;
pub mod client;
mod hangup;
mod io;
mod request_target;
mod response;

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::convert::Infallible;
use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Poll, Waker};

use futures_lite::{AsyncRead, AsyncReadExt};
use http::header::{CONNECTION, EXPECT, RETRY_AFTER};
use http::{HeaderValue, Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;

use crate::error::{Error, Result};
use crate::limits;
use crate::pool::Pool;
use crate::socket::{Peer, Stream};
use crate::stats::Stats;

pub use body::{Body, BodyChunks, Encoding, RequestBody, content_length, is_length_missing};
pub use hangup::Cancellation;
pub use request_target::query;
pub use response::{ChunkSender, ResponseBody, response_length};

/// The open connections of one core; cheap to clone.
#[derive(Clone)]
pub struct Connections(Rc<Table>);

struct Table {
    /// Returns the time in milliseconds.
    clock: Box<dyn Fn() -> u64>,
    /// Accounts for the memory of long URLs.
    pool: Pool,
    next: Cell<u64>,
    open: RefCell<HashMap<u64, Rc<Connection>>>,
    stats: Cell<Stats>,
    is_stopping: Cell<bool>,
}

/// The state of one connection.
struct Connection {
    table: Rc<Table>,
    /// Requests whose response has not been fully passed to hyper.
    requests_active: Cell<u32>,
    /// When the first bytes of a still incomplete request head arrived.
    head_since_ms: Cell<Option<u64>>,
    /// A handler is waiting for body bytes.
    is_reading_body: Cell<bool>,
    /// The part of the last request's body that its handler did not read.
    unread: Cell<Option<body::UnreadBody>>,
    /// The handler polled the body, so a client that expects `100 Continue` will send it.
    was_body_polled: Cell<bool>,
    /// When draining of a rejected body began. Setting this to `None` stops the draining.
    draining_since_ms: Cell<Option<u64>>,
    /// When the connection began to linger, discarding input after its last response.
    lingering_since_ms: Cell<Option<u64>>,
    /// The socket's send buffer is full.
    is_write_blocked: Cell<bool>,
    last_read_ms: Cell<u64>,
    last_write_ms: Cell<u64>,
    hangup: hangup::Hangup,
    state: Cell<ConnectionState>,
    waker: RefCell<Option<Waker>>,
}

/// Buffer size for discarding input while lingering.
const LINGER_READ_BYTES: usize = 16 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ConnectionState {
    Serve,
    /// Finish the current request, then close.
    Finish,
    Expired(&'static str),
}

impl Connections {
    /// Creates an empty set. `clock` returns the time in milliseconds. Long URLs are reserved from `pool`.
    pub fn new(pool: Pool, clock: impl Fn() -> u64 + 'static) -> Self {
        let (next, open, stats, is_stopping) = Default::default();
        Self(Rc::new(Table { clock: Box::new(clock), pool, next, open, stats, is_stopping }))
    }

    pub fn open_count(&self) -> usize {
        self.0.open.borrow().len()
    }

    pub fn stats(&self) -> Stats {
        Stats { connections_open: self.open_count() as u64, ..self.0.stats.get() }
    }

    /// Closes connections that have timed out, and returns the number of idle ones. Call about once per
    /// second.
    pub fn tick(&self) -> usize {
        let now_ms = (self.0.clock)();
        let mut idle = 0;
        for connection in self.0.open.borrow().values() {
            if let Some(phase) = connection.expired(now_ms) {
                self.0.count(|stats| stats.connections_timed_out += 1);
                connection.set_state(ConnectionState::Expired(phase));
            }
            connection.stop_stalled_drain(now_ms);
            if connection.hangup.tick() {
                connection.wake();
            }
            idle += usize::from(connection.is_idle(now_ms));
        }
        idle
    }

    /// Starts a graceful shutdown: each connection closes after its current request, and new ones after their
    /// first.
    pub fn finish(&self) {
        self.0.is_stopping.set(true);
        for connection in self.0.open.borrow().values() {
            connection.set_state(ConnectionState::Finish);
        }
    }

    /// Serves one connection until it ends. The handler gets each request with its body unread. A write
    /// error ends the connection, so pass a [`Draining`](crate::socket::draining::Draining) stream to serve
    /// all requests of a client that does not wait for responses.
    pub async fn serve<S, H, F>(&self, stream: S, handler: H) -> Result<()>
    where
        S: Stream,
        H: Fn(Peer, Request<RequestBody>) -> F,
        F: Future<Output = Response<ResponseBody>>,
    {
        let entry = Entry::new(&self.0);
        let connection = &entry.connection;
        let peer = stream.peer();
        let io = RefCell::new(io::HyperIo::new(stream, Rc::clone(connection)));
        let service = service_fn(|request: Request<Incoming>| {
            let active = ActiveRequest::new(connection);
            let version = request.version();
            let expects_continue = request.headers().contains_key(EXPECT);
            let mut request = request.map(|incoming| RequestBody::new(incoming, Rc::clone(connection)));
            let overflow = io.borrow_mut().take_overflow().transpose();
            let handling = overflow.map(|overflow| {
                let reservation = overflow.map(|overflow| overflow.attach(&mut request));
                // Box the future, because it is kilobytes in size and hyper moves it several times.
                (Box::pin(handler(peer, request)), reservation)
            });
            async move {
                // Nobody receives the response to a cancelled request. It only lets hyper go on to the next
                // one.
                let cancelled = poll_fn(|_| match active.is_cancelled() {
                    true => Poll::Ready(Response::new(ResponseBody::empty())),
                    false => Poll::Pending,
                });
                let mut response = match handling {
                    Ok((response, _reservation)) => futures_lite::future::or(response, cancelled).await,
                    Err(error) => reject_url(&error),
                };
                if !connection.drain_unread_body(expects_continue).await {
                    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
                }
                Ok::<_, Infallible>(response.map(|response| response.start(active, version)))
            }
        });
        let mut served = Builder::new()
            .max_buf_size(limits::READ_BUFFER_BYTES_MAX)
            .max_headers(limits::HEADERS_MAX)
            .header_read_timeout(None)
            .half_close(true)
            .title_case_headers(true)
            // `pipeline_flush` stays off because it delays responses while input is unread, including the
            // error response about that input.
            .serve_connection(io::Shared(&io), service);
        let mut is_shutting_down = false;
        let result = poll_fn(|cx| {
            connection.register_waker(cx.waker());
            match connection.state.get() {
                ConnectionState::Expired(phase) => return Poll::Ready(Err(Error::Timeout(phase))),
                ConnectionState::Finish if !is_shutting_down => {
                    is_shutting_down = true;
                    Pin::new(&mut served).graceful_shutdown();
                }
                _ => {}
            }
            let polled = Pin::new(&mut served).poll(cx).map_err(Error::from);
            if polled.is_pending() {
                io.borrow_mut().watch(connection, cx);
            }
            polled
        })
        .await;
        drop(served);
        // Malformed HTTP also gets an error response, which the peer must be able to read.
        if connection.lingering_since_ms.get().is_some() || matches!(result, Err(Error::Protocol(_))) {
            connection.linger(io.into_inner().into_stream()).await;
        }
        result
    }
}

/// Returns the response to a URL that is too long, or that finds the pool full.
fn reject_url(error: &Error) -> Response<ResponseBody> {
    let (status, text) = match error {
        Error::PoolFull { .. } => {
            (StatusCode::SERVICE_UNAVAILABLE, "not enough memory for a long URL; retry later\n")
        }
        _ => (StatusCode::URI_TOO_LONG, "the URL is too long: send the parameters in the body of a POST\n"),
    };
    let mut response = Response::new(ResponseBody::full(text));
    *response.status_mut() = status;
    if status.is_server_error() {
        response.headers_mut().insert(RETRY_AFTER, HeaderValue::from(1));
    }
    response
}

impl Table {
    fn count(&self, change: impl FnOnce(&mut Stats)) {
        let mut stats = self.stats.get();
        change(&mut stats);
        self.stats.set(stats);
    }
}

/// A connection's entry in the table, removed on drop.
struct Entry {
    number: u64,
    connection: Rc<Connection>,
}

impl Entry {
    fn new(table: &Rc<Table>) -> Self {
        let now_ms = (table.clock)();
        let connection = Rc::new(Connection {
            table: Rc::clone(table),
            requests_active: Cell::new(0),
            head_since_ms: Cell::new(None),
            is_reading_body: Cell::new(false),
            unread: Cell::default(),
            was_body_polled: Cell::new(false),
            draining_since_ms: Cell::new(None),
            lingering_since_ms: Cell::new(None),
            is_write_blocked: Cell::new(false),
            last_read_ms: Cell::new(now_ms),
            last_write_ms: Cell::new(now_ms),
            hangup: hangup::Hangup::default(),
            state: Cell::new(if table.is_stopping.get() {
                ConnectionState::Finish
            } else {
                ConnectionState::Serve
            }),
            waker: RefCell::default(),
        });
        let number = table.next.replace(table.next.get() + 1);
        table.open.borrow_mut().insert(number, Rc::clone(&connection));
        table.count(|stats| stats.connections_accepted += 1);
        Self { number, connection }
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.connection.table.open.borrow_mut().remove(&self.number);
    }
}

/// Guard that lives from a request's head to the last byte of its response.
struct ActiveRequest(Rc<Connection>);

impl ActiveRequest {
    fn new(connection: &Rc<Connection>) -> Self {
        connection.requests_active.set(connection.requests_active.get() + 1);
        connection.head_since_ms.set(None);
        connection.was_body_polled.set(false);
        Self(Rc::clone(connection))
    }

    fn is_cancelled(&self) -> bool {
        self.0.hangup.should_cancel()
    }
}

impl Drop for ActiveRequest {
    fn drop(&mut self) {
        self.0.requests_active.set(self.0.requests_active.get() - 1);
        self.0.last_read_ms.set(self.0.now_ms());
        self.0.hangup.request_ended();
    }
}

impl Connection {
    fn now_ms(&self) -> u64 {
        (self.table.clock)()
    }

    fn register_waker(&self, waker: &Waker) {
        let mut slot = self.waker.borrow_mut();
        if !slot.as_ref().is_some_and(|old| old.will_wake(waker)) {
            *slot = Some(waker.clone());
        }
    }

    fn set_state(&self, state: ConnectionState) {
        self.state.set(state);
        self.wake();
    }

    /// Stops draining a rejected body if the client has stalled.
    fn stop_stalled_drain(&self, now_ms: u64) {
        let Some(since_ms) = self.draining_since_ms.get() else { return };
        let silent_ms = now_ms.saturating_sub(since_ms.max(self.last_read_ms.get()));
        if silent_ms > limits::BODY_DRAIN_TIMEOUT.as_millis() as u64 {
            self.draining_since_ms.set(None);
            self.wake();
        }
    }

    fn wake(&self) {
        let waker = self.waker.borrow_mut().take();
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Returns whether the next byte starts a request.
    fn awaits_request(&self) -> bool {
        self.requests_active.get() == 0 && self.head_since_ms.get().is_none()
    }

    /// Discards the unread part of the body, and returns whether the connection can be reused. If
    /// `expects_continue` is set, the peer sends the body only after `100 Continue`.
    async fn drain_unread_body(&self, expects_continue: bool) -> bool {
        let Some(rest) = self.unread.take() else { return true };
        let is_body_expected = !expects_continue || self.was_body_polled.get();
        if is_body_expected && rest.drain(self).await {
            return true;
        }
        self.lingering_since_ms.set(Some(self.now_ms()));
        false
    }

    /// Discards input until the peer closes or [`limits::LINGER_MAX`] has passed.
    async fn linger(&self, mut stream: impl AsyncRead + Unpin) {
        self.lingering_since_ms.set(Some(self.now_ms()));
        let mut scratch = vec![0; LINGER_READ_BYTES];
        let mut reading = pin!(async {
            while stream.read(&mut scratch).await.is_ok_and(|count| count > 0) {
                futures_lite::future::yield_now().await;
            }
        });
        poll_fn(|cx| {
            self.register_waker(cx.waker());
            match self.state.get() {
                ConnectionState::Expired(_) => Poll::Ready(()),
                _ => reading.as_mut().poll(cx),
            }
        })
        .await;
    }

    /// Returns the phase that has timed out, if any.
    fn expired(&self, now_ms: u64) -> Option<&'static str> {
        let has_elapsed = |since_ms: u64, timeout: std::time::Duration| {
            now_ms.saturating_sub(since_ms) > timeout.as_millis() as u64
        };
        if self.requests_active.get() == 0
            && let Some(since_ms) = self.lingering_since_ms.get()
        {
            return has_elapsed(since_ms, limits::LINGER_MAX).then_some("discarding a rejected request body");
        }
        if self.is_write_blocked.get() && has_elapsed(self.last_write_ms.get(), limits::WRITE_STALL_TIMEOUT) {
            return Some("writing the response");
        }
        if self.requests_active.get() > 0 {
            let is_timed_out =
                self.is_reading_body.get() && has_elapsed(self.last_read_ms.get(), limits::BODY_READ_TIMEOUT);
            return is_timed_out.then_some("reading the request body");
        }
        if let Some(since_ms) = self.head_since_ms.get() {
            return has_elapsed(since_ms, limits::HEAD_TIMEOUT).then_some("reading the request headers");
        }
        has_elapsed(self.last_read_ms.get(), limits::IDLE_TIMEOUT).then_some("idle")
    }

    fn is_idle(&self, now_ms: u64) -> bool {
        let silent_ms = now_ms.saturating_sub(self.last_read_ms.get());
        self.requests_active.get() == 0 && silent_ms >= limits::IDLE_AFTER.as_millis() as u64
    }

    fn record_read(&self, count: usize) {
        let now_ms = self.now_ms();
        self.last_read_ms.set(now_ms);
        if self.requests_active.get() == 0 && count > 0 && self.head_since_ms.get().is_none() {
            self.head_since_ms.set(Some(now_ms));
        }
        self.table.count(|stats| stats.bytes_read += count as u64);
    }

    fn record_write(&self, count: usize) {
        self.is_write_blocked.set(false);
        self.hangup.output_written();
        self.last_write_ms.set(self.now_ms());
        self.table.count(|stats| stats.bytes_written += count as u64);
    }

    fn record_write_blocked(&self) {
        if !self.is_write_blocked.replace(true) {
            self.last_write_ms.set(self.now_ms());
        }
    }
}

#[cfg(all(test, feature = "sim"))]
#[allow(clippy::unwrap_used, reason = "a test may panic")]
mod tests;
