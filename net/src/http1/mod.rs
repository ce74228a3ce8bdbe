//! HTTP/1.1 connections over any stream.
//!
//! hyper implements the protocol: heads and their limits, chunked bodies, `Expect: 100-continue` and
//! pipelining. This module adds the rest of a per-core server:
//!
//! 1. [`Connections`] tracks a core's open connections and shuts them down gracefully. A periodic tick checks
//!    timeouts, so connections need no timers.
//! 2. [`RequestBody`] reads a body and charges it to a memory pool as it arrives.
//! 3. [`ResponseBody`] is empty, buffered or streamed, optionally with gzip.
//! 4. [`Cancellation`] lets a handler opt in to being dropped when its client disconnects.
//!
//! hyper's buffers never shrink, so an idle connection is *parked*: its instance of hyper is dropped, and a
//! new one starts when the next request arrives and the [`Budget`] has room.
//!
//! A request may be rejected before its body is read. If little of the body remains, it is discarded so that
//! the connection can be reused. Otherwise the response carries `Connection: close`, and the server discards
//! input for a while before closing, so that the peer can read the response.

mod admission;
mod body;
pub mod client;
mod connection;
mod download;
mod hangup;
mod io;
mod last_wakeup;
mod memory;
mod request_target;
mod response;
mod upload;

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::future::{Future, poll_fn};
use std::ops::ControlFlow;
use std::pin::Pin;
use std::rc::Rc;
use std::task::Poll;

use http::header::{CONNECTION, CONTENT_ENCODING, EXPECT, RETRY_AFTER};
use http::{HeaderValue, Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;

use crate::budget::{Budget, Usage};
use crate::error::{Error, Result};
use crate::limits;
use crate::socket::{Peer, Stream};
use crate::stats::Stats;
use connection::{ActiveRequest, Connection, ConnectionState, ConnectionTable, Parking, TableEntry};
use last_wakeup::HyperWaker;

pub use body::{Body, BodyChunks, Encoding, RequestBody, content_length, is_length_missing};
pub use hangup::Cancellation;
pub use request_target::{ESCAPED_IN_PARAMETERS, query};
pub use response::{ResponseBody, response_length};

/// The response to a long request head that there is no memory for.
const HEAD_REFUSAL: &[u8] =
    b"HTTP/1.1 503 Service Unavailable\r\nRetry-After: 1\r\nConnection: close\r\n\r\n\
    not enough memory for a long URL or long headers; retry later\n";

/// One in this many parked connections is shed at a time, so that the table is not searched for each.
const SHED_DIVISOR: usize = 16;

/// The open connections of one core; cheap to clone.
#[derive(Clone)]
pub struct Connections(Rc<ConnectionTable>);

impl Connections {
    /// Creates an empty set. `clock` returns the time in milliseconds.
    pub fn new(budget: Budget, clock: impl Fn() -> u64 + 'static) -> Self {
        let (next_id, open_connections, stats, is_stopping, is_keep_alive_disabled) = Default::default();
        let clock = Box::new(clock);
        Self(Rc::new(ConnectionTable {
            clock,
            budget,
            next_id,
            open_connections,
            stats,
            is_stopping,
            is_keep_alive_disabled,
        }))
    }

    pub fn budget(&self) -> &Budget {
        &self.0.budget
    }

    pub fn open_count(&self) -> usize {
        self.0.open_connections.borrow().len()
    }

    pub fn stats(&self) -> Stats {
        Stats {
            connections_open: self.open_count() as u64,
            memory_used: self.0.budget.used(),
            memory_limit: self.0.budget.limit(),
            ..self.0.stats.get()
        }
    }

    /// Closes connections that have timed out, parks the idle ones and returns their number. Call about once
    /// per second.
    pub fn tick(&self) -> usize {
        let now_ms = (self.0.clock)();
        let mut idle = 0;
        for connection in self.0.open_connections.borrow().values() {
            if let Some(state) = connection.check_limits(now_ms) {
                self.0.update_stats(|stats| stats.connections_timed_out += 1);
                connection.set_state(state);
            }
            connection.stop_stalled_drain(now_ms);
            if connection.disconnect_detector.tick() || connection.download.needs_sample(|| now_ms) {
                connection.wake();
            }
            if connection.is_idle(now_ms) {
                idle += 1;
                if connection.parking.get() == Parking::Unparked {
                    connection.parking.set(Parking::Due);
                    connection.wake();
                }
            }
        }
        if self.0.budget.is_crowded() {
            self.shed();
        }
        idle
    }

    /// Returns whether a response that [holds memory](Cancellation::mark_holding_memory) is not being read.
    pub fn has_paused_reader(&self) -> bool {
        let open = self.0.open_connections.borrow();
        open.values().any(|it| it.holds_memory.get() && !it.download.paused().is_zero())
    }

    /// Closes the connections whose response [holds memory](Cancellation::mark_holding_memory) and whose
    /// client has stopped reading. Call it with each tick while other requests starve for that memory.
    pub fn close_stalled(&self) {
        for connection in self.0.open_connections.borrow().values() {
            let download = &connection.download;
            let is_stalled = download.paused() > download.extend(limits::CONTENDED_WRITE_STALL_TIMEOUT);
            if is_stalled && connection.holds_memory.take() {
                self.0.update_stats(|stats| stats.connections_timed_out += 1);
                connection.set_state(ConnectionState::Stalled("other queries need its memory"));
            }
        }
    }

    /// Closes some of the connections that have been idle longest, but none on which a request has arrived.
    pub fn shed(&self) {
        let (open, now_ms) = (self.0.open_connections.borrow(), (self.0.clock)());
        let parked = open.values().filter(|connection| connection.parking.get() == Parking::Parked);
        let mut idle: Vec<_> = parked.filter(|connection| connection.is_idle(now_ms)).collect();
        let Some(last) = idle.len().div_ceil(SHED_DIVISOR).checked_sub(1) else { return };
        idle.select_nth_unstable_by_key(last, |connection| connection.last_read_ms.get());
        for connection in &idle[..=last] {
            connection.parking.set(Parking::Shed);
            connection.wake();
        }
    }

    /// Adds `Connection: close` to all further responses, so that clients move to another server. Unlike
    /// closing an idle connection, this cannot cross a request that the client has just sent.
    pub fn disable_keep_alive(&self) {
        self.0.is_keep_alive_disabled.set(true);
    }

    /// Starts a graceful shutdown. Each connection, even one accepted later, answers the request that it has
    /// begun or can read now, and then closes.
    pub fn begin_shutdown(&self) {
        self.disable_keep_alive();
        self.0.is_stopping.set(true);
        for connection in self.0.open_connections.borrow().values() {
            connection.set_state(ConnectionState::ShuttingDown);
        }
    }

    /// Serves one connection until it ends. The handler gets each request with its body unread. A write
    /// error ends the connection, so pass a [`DrainingStream`](crate::socket::draining::DrainingStream)
    /// stream to serve all requests of a client that does not wait for responses.
    pub async fn serve<S, H, F>(&self, stream: S, handler: H) -> Result<()>
    where
        S: Stream,
        H: Fn(Peer, Request<RequestBody>) -> F,
        F: Future<Output = Response<ResponseBody>>,
    {
        let entry = TableEntry::new(&self.0);
        let connection = &entry.connection;
        let (peer, buffer_bytes) = (stream.peer(), stream.buffer_bytes());
        let io = RefCell::new(io::HyperIo::new(stream, Rc::clone(connection)));
        let mut should_park = !self.0.budget.is_ample();
        let mut usage = Usage::Request;
        let result = loop {
            if should_park {
                if !park(connection, &io).await? {
                    self.0.update_stats(|stats| stats.connections_shed += 1);
                    return Ok(());
                }
                connection.parking.set(Parking::Queued);
                usage = admission::admit(&self.0.budget, &io, buffer_bytes).await;
            }
            connection.parking.set(Parking::Unparked);
            connection.memory.allocate(usage, buffer_bytes + size_of::<F>());
            // Boxed, so that a parked connection does not hold hyper's state.
            match Box::pin(serve_requests(connection, &io, peer, &handler)).await {
                ControlFlow::Break(result) => break result,
                ControlFlow::Continue(()) => should_park = connection.awaits_request(),
            }
        };
        let refusal = io.borrow().owes_refusal().then_some(HEAD_REFUSAL);
        // Malformed HTTP also gets an error response, which the peer must be able to read.
        let is_rejected = refusal.is_some() || matches!(result, Err(Error::Protocol(_)));
        if is_rejected || connection.lingering_since_ms.get().is_some() {
            connection.memory.release();
            let stream = io.into_inner().into_stream();
            connection.linger(stream, refusal).await;
        }
        result
    }
}

/// Frees the connection's buffers, and waits for input or shutdown. Returns false if the connection was shed.
async fn park<S: Stream>(connection: &Connection, io: &RefCell<io::HyperIo<S>>) -> Result<bool> {
    connection.memory.release();
    connection.parking.set(Parking::Parked);
    poll_fn(|cx| {
        connection.register_waker(cx.waker());
        match connection.state.get() {
            ConnectionState::TimedOut(phase) => Poll::Ready(Err(Error::Timeout(phase))),
            ConnectionState::ShuttingDown => Poll::Ready(Ok(true)),
            _ if io.borrow_mut().poll_readable(cx).is_ready() => Poll::Ready(Ok(true)),
            _ if connection.parking.get() == Parking::Shed => Poll::Ready(Ok(false)),
            _ => Poll::Pending,
        }
    })
    .await
}

/// Runs one instance of hyper until the connection ends (`Break`) or should free its buffers (`Continue`).
async fn serve_requests<S, H, F>(
    connection: &Rc<Connection>,
    io: &RefCell<io::HyperIo<S>>,
    peer: Peer,
    handler: &H,
) -> ControlFlow<Result<()>>
where
    S: Stream,
    H: Fn(Peer, Request<RequestBody>) -> F,
    F: Future<Output = Response<ResponseBody>>,
{
    let (budget, has_served) = (&connection.table.budget, Cell::new(false));
    let service = service_fn(|request: Request<Incoming>| {
        let active = ActiveRequest::new(connection);
        has_served.set(true);
        let version = request.version();
        let expects_continue = request.headers().contains_key(EXPECT);
        let mut request = request.map(|incoming| RequestBody::new(incoming, Rc::clone(connection)));
        let query_tail = io.borrow_mut().take_query_tail().transpose();
        let response_future = query_tail.map(|query_tail| {
            let charge = query_tail.map(|query_tail| query_tail.attach(&mut request));
            // Box the future, because it is kilobytes in size and hyper moves it several times.
            (Box::pin(handler(peer, request)), charge)
        });
        async move {
            // The client of a cancelled request has disconnected. This empty response only lets hyper
            // continue with the next request.
            let cancelled = poll_fn(|_| match active.is_cancelled() {
                true => Poll::Ready(Response::new(ResponseBody::empty())),
                false => Poll::Pending,
            });
            let mut response = match response_future {
                Ok((response, _charge)) => futures_lite::future::or(response, cancelled).await,
                Err(error) => reject_url(&error),
            };
            if response_length(response.body()).is_none() && response.headers().contains_key(CONTENT_ENCODING)
            {
                connection.memory.begin_compressing();
            }
            // If no connection is idle long enough to be shed, the busy ones have to make room.
            if !connection.drain_unread_body(expects_continue).await
                || !budget.has_room(Usage::HttpSocket)
                || connection.table.is_keep_alive_disabled.get()
            {
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
            Ok::<_, Infallible>(response.map(|response| response.start(active, version)))
        }
    });
    let mut serving = Builder::new()
        .max_buf_size(limits::READ_BUFFER_BYTES_MAX)
        .max_headers(limits::HEADERS_MAX)
        .header_read_timeout(None)
        .half_close(true)
        .title_case_headers(true)
        // `pipeline_flush` stays off because it delays responses while input is unread, including the
        // error response about that input.
        .serve_connection(io::SharedIo(io, connection), service);
    let (mut is_shutting_down, mut hyper_waker) = (false, HyperWaker::default());
    poll_fn(|cx| {
        connection.register_waker(cx.waker());
        let fail = |error| Poll::Ready(ControlFlow::Break(Err(error)));
        match connection.state.get() {
            ConnectionState::TimedOut(phase) => return fail(Error::Timeout(phase)),
            ConnectionState::Stalled(cause) => return fail(Error::StalledReader(cause)),
            ConnectionState::Serving | ConnectionState::ShuttingDown => {}
        }
        connection.sample_download(io.borrow().stream());
        if let Poll::Ready(result) = Pin::new(&mut serving).poll(&mut hyper_waker.context(cx.waker())) {
            return Poll::Ready(ControlFlow::Break(result.map_err(Error::from)));
        }
        if connection.state.get() == ConnectionState::ShuttingDown
            && connection.awaits_request()
            && io.borrow().stream().has_partial_input()
        {
            connection.partial_since_ms.update(|since_ms| since_ms.or(Some(connection.now_ms())));
        }
        // Between requests, hyper would close without reading. So it must first have looked for input.
        if connection.state.get() == ConnectionState::ShuttingDown
            && !is_shutting_down
            && (connection.requests_active.get() > 0
                || (!connection.has_head_text.get() && io.borrow().is_silent()))
        {
            if connection.requests_active.get() == 0 && connection.head_since_ms.take().is_some() {
                // hyper would wait for the request after these blank lines, so start a new instance.
                return Poll::Ready(ControlFlow::Continue(()));
            }
            is_shutting_down = true;
            Pin::new(&mut serving).graceful_shutdown();
            cx.waker().wake_by_ref();
        }
        let is_due = connection.parking.replace(Parking::Unparked) == Parking::Due;
        if (is_due || (has_served.get() && !connection.memory.may_keep_buffers()))
            && connection.can_park()
            && io.borrow().is_between_requests()
        {
            return Poll::Ready(ControlFlow::Continue(()));
        }
        io.borrow_mut().poll_disconnect(connection, cx);
        Poll::Pending
    })
    .await?;
    // The start of a pipelined request may have arrived with the previous one.
    let unparsed = serving.into_parts().read_buf;
    let unparsed = unparsed.trim_ascii_start();
    io.borrow_mut().unread(unparsed);
    if !unparsed.is_empty() {
        connection.head_since_ms.set(Some(connection.now_ms()));
        connection.has_head_text.set(true);
    }
    ControlFlow::Continue(())
}

/// Returns the error response for a URL that is too long or does not fit in the memory pool.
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

#[cfg(all(test, feature = "sim"))]
#[allow(clippy::unwrap_used, reason = "a test may panic")]
mod tests;
