//! HTTP/1.1 connections over any stream.
//!
//! hyper keeps the protocol (heads, chunked bodies, `Expect: 100-continue`, pipelining, limits of heads); this module
//! keeps what a server on one core needs around it:
//!
//! 1. [`Connections`]: the open connections of a core, whose silence the caller looks at now and then, so that no connection
//!    costs a timer; and their orderly end.
//! 2. [`RequestBody`]: a body collected once into one buffer whose bytes are reserved before they are read.
//! 3. [`Answer`]: nothing, a whole body, or chunks made while they are sent; gzip on top.
//! 4. [`Cancellation`]: a request outlives its client, unless the handler allows otherwise.
//!
//! A request may be refused before its body was read. A short rest is read and dropped, so that the next request is met; else
//! the answer says that the connection closes, and the connection stays until the peer can have read it.

mod address;
mod answer;
mod body;
pub mod client;
mod hangup;
mod io;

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

pub use address::query;
pub use answer::{Answer, ChunkSender, answer_length};
pub use body::{Body, Encoding, Pieces, RequestBody, content_length, lacks_length};
pub use hangup::Cancellation;

use crate::error::{Error, Result};
use crate::limits;
use crate::pool::Pool;
use crate::socket::{Peer, Stream};
use crate::stats::Stats;

/// The open connections of one core; cheap to clone.
#[derive(Clone)]
pub struct Connections(Rc<Table>);

struct Table {
    /// Tells the time in milliseconds.
    clock: Box<dyn Fn() -> u64>,
    /// Accounts for the memory of long URLs.
    pool: Pool,
    next: Cell<u64>,
    open: RefCell<HashMap<u64, Rc<Connection>>>,
    stats: Cell<Stats>,
    is_stopping: Cell<bool>,
}

/// What is known of one connection between two ticks.
struct Connection {
    table: Rc<Table>,
    /// Requests whose answer has not been handed over whole.
    requests_active: Cell<u32>,
    /// Bytes of a head have come, but not all of it; since when.
    head_since_ms: Cell<Option<u64>>,
    /// A body is being waited for.
    is_reading_body: Cell<bool>,
    /// What the handler of the last request left of its body.
    unread: Cell<Option<body::Rest>>,
    /// The last request's body was asked for: a peer that waits for that sends it.
    has_asked_for_body: Cell<bool>,
    /// Since when the rest of a refused body is waited for; `None` ends that.
    skipping_since_ms: Cell<Option<u64>>,
    /// Since when, after the answer, only what is left of a refused body is taken.
    lingering_since_ms: Cell<Option<u64>>,
    /// The peer takes no more bytes for now.
    is_write_blocked: Cell<bool>,
    last_read_ms: Cell<u64>,
    last_write_ms: Cell<u64>,
    hangup: hangup::Hangup,
    verdict: Cell<Verdict>,
    waker: RefCell<Option<Waker>>,
}

/// Bytes taken at once of what is dropped.
const LINGER_READ_BYTES: usize = 16 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Serve,
    /// Answer what has begun, then close.
    Finish,
    Expired(&'static str),
}

impl Connections {
    /// None yet; `clock` tells the time in milliseconds. Long URLs are reserved from `pool`.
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

    /// Ends the connections that were silent for too long. Call about once a second. How many of the open connections ask
    /// nothing at the moment.
    pub fn tick(&self) -> usize {
        let now_ms = (self.0.clock)();
        let mut quiet = 0;
        for connection in self.0.open.borrow().values() {
            if let Some(phase) = connection.expired(now_ms) {
                self.0.count(|stats| stats.connections_timed_out += 1);
                connection.judge(Verdict::Expired(phase));
            }
            connection.stop_skipping(now_ms);
            if connection.hangup.tick() {
                connection.wake();
            }
            quiet += usize::from(connection.is_quiet(now_ms));
        }
        quiet
    }

    /// Lets every connection finish what it has begun and close. New ones close after their first answer.
    pub fn finish(&self) {
        self.0.is_stopping.set(true);
        for connection in self.0.open.borrow().values() {
            connection.judge(Verdict::Finish);
        }
    }

    /// Serves one connection until it ends. The handler gets each request with its body unread. A write
    /// error ends the connection, so pass a [`Draining`](crate::socket::draining::Draining) stream to serve
    /// all requests of a client that does not wait for responses.
    pub async fn serve<S, H, F>(&self, stream: S, handler: H) -> Result<()>
    where
        S: Stream,
        H: Fn(Peer, Request<RequestBody>) -> F,
        F: Future<Output = Response<Answer>>,
    {
        let entry = Entry::new(&self.0);
        let connection = &entry.connection;
        let peer = stream.peer();
        let io = RefCell::new(io::HyperIo::new(stream, Rc::clone(connection)));
        let service = service_fn(|request: Request<Incoming>| {
            let active = Active::new(connection);
            let version = request.version();
            let waits = request.headers().contains_key(EXPECT);
            let mut request = request.map(|incoming| RequestBody::new(incoming, Rc::clone(connection)));
            let overflow = io.borrow_mut().take_overflow().transpose();
            let handling = overflow.map(|overflow| {
                let reservation = overflow.map(|overflow| overflow.attach(&mut request));
                // It has kilobytes, and hyper moves what it is given several times.
                (Box::pin(handler(peer, request)), reservation)
            });
            async move {
                // Nobody receives the response to a cancelled request. It only lets hyper go on to the next
                // one.
                let cancelled = poll_fn(|_| match active.is_cancelled() {
                    true => Poll::Ready(Response::new(Answer::empty())),
                    false => Poll::Pending,
                });
                let mut answer = match handling {
                    Ok((answer, _reservation)) => futures_lite::future::or(answer, cancelled).await,
                    Err(error) => reject_url(&error),
                };
                if !connection.skip_rest(waits).await {
                    answer.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
                }
                Ok::<_, Infallible>(answer.map(|answer| answer.start(active, version)))
            }
        });
        let mut served = Builder::new()
            .max_buf_size(limits::READ_BUFFER_BYTES_MAX)
            .max_headers(limits::HEADERS_MAX)
            .header_read_timeout(None)
            .half_close(true)
            .title_case_headers(true)
            // Not `pipeline_flush`: while unread bytes are left it holds answers back, also the last one, which tells what
            // was wrong with them.
            .serve_connection(io::Shared(&io), service);
        let mut is_told = false;
        let ended = poll_fn(|cx| {
            connection.remember(cx.waker());
            match connection.verdict.get() {
                Verdict::Expired(phase) => return Poll::Ready(Err(Error::Timeout(phase))),
                Verdict::Finish if !is_told => {
                    is_told = true;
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
        // What is no HTTP was refused as well.
        if connection.lingering_since_ms.get().is_some() || matches!(ended, Err(Error::Protocol(_))) {
            connection.linger(io.into_inner().into_stream()).await;
        }
        ended
    }
}

/// Returns the response to a URL that is too long, or that finds the pool full.
fn reject_url(error: &Error) -> Response<Answer> {
    let (status, text) = match error {
        Error::PoolFull { .. } => (StatusCode::SERVICE_UNAVAILABLE, "no memory for a long URL now\n"),
        _ => (StatusCode::URI_TOO_LONG, "the URL is too long: send the parameters in the body of a POST\n"),
    };
    let mut response = Response::new(Answer::whole(text));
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

/// A connection's place in the table; dropped, the place is free.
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
            has_asked_for_body: Cell::new(false),
            skipping_since_ms: Cell::new(None),
            lingering_since_ms: Cell::new(None),
            is_write_blocked: Cell::new(false),
            last_read_ms: Cell::new(now_ms),
            last_write_ms: Cell::new(now_ms),
            hangup: hangup::Hangup::default(),
            verdict: Cell::new(if table.is_stopping.get() { Verdict::Finish } else { Verdict::Serve }),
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

/// A request from its head to the last byte of its answer.
struct Active(Rc<Connection>);

impl Active {
    fn new(connection: &Rc<Connection>) -> Self {
        connection.requests_active.set(connection.requests_active.get() + 1);
        connection.head_since_ms.set(None);
        connection.has_asked_for_body.set(false);
        Self(Rc::clone(connection))
    }

    fn is_cancelled(&self) -> bool {
        self.0.hangup.cancels()
    }
}

impl Drop for Active {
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

    fn remember(&self, waker: &Waker) {
        let mut slot = self.waker.borrow_mut();
        if !slot.as_ref().is_some_and(|old| old.will_wake(waker)) {
            *slot = Some(waker.clone());
        }
    }

    fn judge(&self, verdict: Verdict) {
        self.verdict.set(verdict);
        self.wake();
    }

    /// Gives up waiting for the rest of a refused body that does not come.
    fn stop_skipping(&self, now_ms: u64) {
        let Some(since_ms) = self.skipping_since_ms.get() else { return };
        let silent_ms = now_ms.saturating_sub(since_ms.max(self.last_read_ms.get()));
        if silent_ms > limits::BODY_REST_SILENCE_MAX.as_millis() as u64 {
            self.skipping_since_ms.set(None);
            self.wake();
        }
    }

    fn wake(&self) {
        let waker = self.waker.borrow_mut().take();
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// What comes next is the beginning of a request.
    fn awaits_request(&self) -> bool {
        self.requests_active.get() == 0 && self.head_since_ms.get().is_none()
    }

    /// Has what the handler left of the body out of the way; whether the connection can go on. `waits`: the peer sends the body
    /// once it is asked for.
    async fn skip_rest(&self, waits: bool) -> bool {
        let Some(rest) = self.unread.take() else { return true };
        let will_come = !waits || self.has_asked_for_body.get();
        if will_come && rest.skip(self).await {
            return true;
        }
        self.lingering_since_ms.set(Some(self.now_ms()));
        false
    }

    /// Takes what still comes, until the peer closes or [`limits::LINGER_MAX`] is over.
    async fn linger(&self, mut stream: impl AsyncRead + Unpin) {
        self.lingering_since_ms.set(Some(self.now_ms()));
        let mut dropped = vec![0; LINGER_READ_BYTES];
        let mut reading = pin!(async {
            while stream.read(&mut dropped).await.is_ok_and(|count| count > 0) {
                futures_lite::future::yield_now().await;
            }
        });
        poll_fn(|cx| {
            self.remember(cx.waker());
            match self.verdict.get() {
                Verdict::Expired(_) => Poll::Ready(()),
                _ => reading.as_mut().poll(cx),
            }
        })
        .await;
    }

    /// The phase in which the peer was silent for too long.
    fn expired(&self, now_ms: u64) -> Option<&'static str> {
        let silent = |since_ms: u64, most: std::time::Duration| {
            now_ms.saturating_sub(since_ms) > most.as_millis() as u64
        };
        if self.requests_active.get() == 0
            && let Some(since_ms) = self.lingering_since_ms.get()
        {
            return silent(since_ms, limits::LINGER_MAX).then_some("the rest of a refused body does not end");
        }
        if self.is_write_blocked.get() && silent(self.last_write_ms.get(), limits::WRITE_SILENCE_TIMEOUT) {
            return Some("the peer does not take the answer");
        }
        if self.requests_active.get() > 0 {
            let is_late =
                self.is_reading_body.get() && silent(self.last_read_ms.get(), limits::BODY_SILENCE_TIMEOUT);
            return is_late.then_some("the body does not come");
        }
        if let Some(since_ms) = self.head_since_ms.get() {
            return silent(since_ms, limits::HEAD_TIMEOUT).then_some("the head does not come");
        }
        silent(self.last_read_ms.get(), limits::IDLE_TIMEOUT).then_some("idle")
    }

    fn is_quiet(&self, now_ms: u64) -> bool {
        let silent_ms = now_ms.saturating_sub(self.last_read_ms.get());
        self.requests_active.get() == 0 && silent_ms >= limits::QUIET_AFTER.as_millis() as u64
    }

    fn note_read(&self, count: usize) {
        let now_ms = self.now_ms();
        self.last_read_ms.set(now_ms);
        if self.requests_active.get() == 0 && count > 0 && self.head_since_ms.get().is_none() {
            self.head_since_ms.set(Some(now_ms));
        }
        self.table.count(|stats| stats.bytes_read += count as u64);
    }

    fn note_written(&self, count: usize) {
        self.is_write_blocked.set(false);
        self.hangup.output_written();
        self.last_write_ms.set(self.now_ms());
        self.table.count(|stats| stats.bytes_written += count as u64);
    }

    fn note_write_blocked(&self) {
        if !self.is_write_blocked.replace(true) {
            self.last_write_ms.set(self.now_ms());
        }
    }
}

#[cfg(all(test, feature = "sim"))]
#[allow(clippy::unwrap_used, reason = "a test may panic")]
mod tests;
