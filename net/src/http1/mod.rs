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
//! A request may be rejected before its body is read. If little of the body remains, it is discarded so that
//! the connection can be reused. Otherwise the response carries `Connection: close`, and the server discards
//! input for a while before closing, so that the peer can read the response.

mod body;
pub mod client;
mod connection;
mod hangup;
mod io;
mod request_target;
mod response;
mod upload;

use std::cell::RefCell;
use std::convert::Infallible;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::rc::Rc;
use std::task::Poll;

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
use connection::{ActiveRequest, ConnectionState, ConnectionTable, TableEntry};

pub use body::{Body, BodyChunks, Encoding, RequestBody, content_length, is_length_missing};
pub use hangup::Cancellation;
pub use request_target::query;
pub use response::{ResponseBody, response_length};

/// The open connections of one core; cheap to clone.
#[derive(Clone)]
pub struct Connections(Rc<ConnectionTable>);

impl Connections {
    /// Creates an empty set. `clock` returns the time in milliseconds. Memory for long URLs is reserved from
    /// `pool`.
    pub fn new(pool: Pool, clock: impl Fn() -> u64 + 'static) -> Self {
        let (next_id, open_connections, stats, is_stopping) = Default::default();
        let clock = Box::new(clock);
        Self(Rc::new(ConnectionTable { clock, pool, next_id, open_connections, stats, is_stopping }))
    }

    pub fn open_count(&self) -> usize {
        self.0.open_connections.borrow().len()
    }

    pub fn stats(&self) -> Stats {
        Stats { connections_open: self.open_count() as u64, ..self.0.stats.get() }
    }

    /// Closes connections that have timed out, and returns the number of idle ones. Call about once per
    /// second.
    pub fn tick(&self) -> usize {
        let now_ms = (self.0.clock)();
        let mut idle = 0;
        for connection in self.0.open_connections.borrow().values() {
            if let Some(phase) = connection.timed_out_phase(now_ms) {
                self.0.update_stats(|stats| stats.connections_timed_out += 1);
                connection.set_state(ConnectionState::TimedOut(phase));
            }
            connection.stop_stalled_drain(now_ms);
            if connection.disconnect_detector.tick() {
                connection.wake();
            }
            idle += usize::from(connection.is_idle(now_ms));
        }
        idle
    }

    /// Closes the connections whose response [holds memory](Cancellation::mark_holding_memory) and has made
    /// no progress for a few seconds. Call it with each tick while that memory is short.
    pub fn close_stalled(&self) {
        let cutoff_ms =
            (self.0.clock)().saturating_sub(limits::CONTENDED_WRITE_STALL_TIMEOUT.as_millis() as u64);
        for connection in self.0.open_connections.borrow().values() {
            let is_stalled = connection.is_write_blocked.get() && connection.last_write_ms.get() < cutoff_ms;
            if is_stalled && connection.holds_memory.take() {
                self.0.update_stats(|stats| stats.connections_timed_out += 1);
                connection.set_state(ConnectionState::TimedOut("writing the response"));
            }
        }
    }

    /// Starts a graceful shutdown. Each open connection closes after its current request, and a connection
    /// accepted later closes after its first request.
    pub fn begin_shutdown(&self) {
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
        let peer = stream.peer();
        let io = RefCell::new(io::HyperIo::new(stream, Rc::clone(connection)));
        let service = service_fn(|request: Request<Incoming>| {
            let active = ActiveRequest::new(connection);
            let version = request.version();
            let expects_continue = request.headers().contains_key(EXPECT);
            let mut request = request.map(|incoming| RequestBody::new(incoming, Rc::clone(connection)));
            let query_tail = io.borrow_mut().take_query_tail().transpose();
            let response_future = query_tail.map(|query_tail| {
                let reservation = query_tail.map(|query_tail| query_tail.attach(&mut request));
                // Box the future, because it is kilobytes in size and hyper moves it several times.
                (Box::pin(handler(peer, request)), reservation)
            });
            async move {
                // The client of a cancelled request has disconnected. This empty response only lets hyper
                // continue with the next request.
                let cancelled = poll_fn(|_| match active.is_cancelled() {
                    true => Poll::Ready(Response::new(ResponseBody::empty())),
                    false => Poll::Pending,
                });
                let mut response = match response_future {
                    Ok((response, _reservation)) => futures_lite::future::or(response, cancelled).await,
                    Err(error) => reject_url(&error),
                };
                if !connection.drain_unread_body(expects_continue).await {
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
            .serve_connection(io::SharedIo(&io), service);
        let mut is_shutting_down = false;
        let result = poll_fn(|cx| {
            connection.register_waker(cx.waker());
            match connection.state.get() {
                ConnectionState::TimedOut(phase) => return Poll::Ready(Err(Error::Timeout(phase))),
                ConnectionState::ShuttingDown if !is_shutting_down => {
                    is_shutting_down = true;
                    Pin::new(&mut serving).graceful_shutdown();
                }
                _ => {}
            }
            let polled = Pin::new(&mut serving).poll(cx).map_err(Error::from);
            if polled.is_pending() {
                io.borrow_mut().poll_disconnect(connection, cx);
            }
            polled
        })
        .await;
        drop(serving);
        // Malformed HTTP also gets an error response, which the peer must be able to read.
        if connection.lingering_since_ms.get().is_some() || matches!(result, Err(Error::Protocol(_))) {
            connection.linger(io.into_inner().into_stream()).await;
        }
        result
    }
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
