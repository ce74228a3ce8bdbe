//! RPC client: sends requests to another node over one connection.

use std::collections::{BTreeMap, VecDeque};
use std::future::{Future, poll_fn};
use std::rc::Rc;
use std::task::{Poll, Waker};

use super::Clock;
use super::driver::{ConnectionSide, Shared, drive_connection};
use crate::error::Result;
use crate::mux::client::{ClientEvent, ClientState, OutgoingRequest};
use crate::mux::connection::FramedConnection;
use crate::mux::handshake::HandshakeOutcome;
use crate::mux::send_window::{Pacer, SharedWindow};
use crate::mux::{CloseReason, ResetCode};
use crate::socket::BoxStream;

/// Initial response window: the number of bytes buffered for a reader, and the initial credit. It is enough
/// to saturate a fast network for half a millisecond.
pub const RESPONSE_WINDOW_BYTES: u32 = 256 << 10;

/// The largest window that a stream asks for. It fills 1 Gbit/s at a round trip of 100 ms.
const RESPONSE_WINDOW_BYTES_MAX: u32 = 16 << 20;

/// A window limits its stream if the reader takes all of it within this many round trips. Credit is granted
/// by half windows, so a stream that waits only for credit needs up to two.
const LIMITED_ROUND_TRIPS: u64 = 3;

/// Maximum size of a unary response or of one chunk. Real messages are far smaller.
const CHUNK_BYTES_MAX: usize = 256 << 20;

/// The reason that a call failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RequestError {
    /// The request had no effect on the server.
    NotSent(String),
    /// The server's memory pool is full. The request had no effect, and a retry may succeed.
    Busy,
    /// The server may have executed the request.
    Unknown(String),
    /// The server does not know the method. The request had no effect.
    Unsupported,
    /// The request exceeds the server's memory pool. It had no effect, and a retry cannot succeed.
    TooLarge,
}

/// The client end of a connection. After it is dropped, the connection closes once all open calls have ended.
pub struct Client(Rc<Shared<ClientSide>>);

struct ClientSide {
    mux: ClientState,
    responses: BTreeMap<u32, ResponseBuffer>,
    /// The reason that the connection accepts no new calls.
    close_reason: Option<String>,
    /// The round trip of the handshake, or 0 if response windows never grow.
    round_trip_ms: u64,
}

/// The part of a response that has been received but not read.
#[derive(Default)]
struct ResponseBuffer {
    chunks: VecDeque<Vec<u8>>,
    partial_chunk: Vec<u8>,
    /// Whether the caller wants the response as one message. All of it then accumulates in `partial_chunk`.
    is_unary: bool,
    /// `None` until the response has ended or failed.
    outcome: Option<Result<(), RequestError>>,
    reader: Option<Waker>,
    window_bytes: u32,
    /// The bytes that the reader has taken since `taken_since_ms`. Both restart after each whole window.
    taken_bytes: usize,
    taken_since_ms: u64,
    /// How long the reader took for the last whole window of the current size.
    window_ms: Option<u64>,
}

impl ResponseBuffer {
    /// Returns the number of additional bytes that the server may send.
    fn window(&self) -> u32 {
        // A partial chunk counts only if complete chunks are waiting. Otherwise a chunk larger than the
        // window could never finish.
        let buffered: usize = self.chunks.iter().map(Vec::len).sum();
        let buffered = if buffered == 0 { 0 } else { buffered + self.partial_chunk.len() };
        self.window_bytes.saturating_sub(u32::try_from(buffered).unwrap_or(u32::MAX))
    }

    fn record_taken(&mut self, bytes: usize, now_ms: u64) {
        self.taken_bytes += bytes;
        if self.taken_bytes >= self.window_bytes as usize {
            self.window_ms = Some(now_ms.saturating_sub(self.taken_since_ms));
            (self.taken_bytes, self.taken_since_ms) = (0, now_ms);
        }
    }

    fn wake(&mut self) {
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
    }
}

impl ConnectionSide for ClientSide {
    fn framed_connection(&mut self) -> &mut FramedConnection {
        &mut self.mux.wire
    }

    fn is_busy(&self) -> bool {
        self.mux.is_busy()
    }

    fn process_input(&mut self) -> Result<(), CloseReason> {
        while let Some(event) = self.mux.next_event()? {
            match event {
                ClientEvent::Response { stream, ends_chunk, is_last } => {
                    self.on_data(stream, ends_chunk, is_last)
                }
                ClientEvent::Reset { stream, code } => self.end_response(stream, Err(code.into())),
                ClientEvent::GoAway(reason) => {
                    self.close_reason.get_or_insert_with(|| reason.to_string());
                    self.mux.wire.go_away(CloseReason::GoingAway);
                }
            }
        }
        Ok(())
    }

    fn write_frames(&mut self, now_ms: u64) {
        self.mux.write_frames(now_ms);
    }

    fn can_close(&mut self) -> bool {
        self.mux.wire.is_going_away() && !self.mux.is_busy()
    }

    fn on_closed(&mut self, reason: &str) {
        self.close_reason.get_or_insert_with(|| reason.to_owned());
        for (stream, response) in &mut self.responses {
            if response.outcome.is_none() {
                let make_error =
                    if self.mux.is_sent(*stream) { RequestError::Unknown } else { RequestError::NotSent };
                response.outcome = Some(Err(make_error(reason.to_owned())));
                response.wake();
            }
        }
    }
}

impl From<ResetCode> for RequestError {
    fn from(code: ResetCode) -> Self {
        match code {
            ResetCode::Unsupported => Self::Unsupported,
            ResetCode::TooLarge => Self::TooLarge,
            ResetCode::Busy => Self::Busy,
            ResetCode::Canceled => Self::Unknown("the node canceled the request".to_owned()),
            ResetCode::Aborted => {
                Self::Unknown("the node aborted the request before completing the response".to_owned())
            }
        }
    }
}

impl ClientSide {
    fn on_data(&mut self, stream: u32, ends_chunk: bool, is_last: bool) {
        let Some(response) = self.responses.get_mut(&stream) else { return };
        response.partial_chunk.extend_from_slice(self.mux.payload());
        if response.partial_chunk.len() > CHUNK_BYTES_MAX {
            let too_long = format!("response exceeds the limit of {CHUNK_BYTES_MAX} bytes");
            self.mux.cancel(stream);
            return self.end_response(stream, Err(RequestError::Unknown(too_long)));
        }
        if ends_chunk && !response.is_unary && !response.partial_chunk.is_empty() {
            let chunk = std::mem::take(&mut response.partial_chunk);
            response.chunks.push_back(chunk);
            response.wake();
        }
        if is_last {
            self.end_response(stream, Ok(()));
        } else {
            self.mux.grant_credit(stream, response.window());
        }
    }

    fn end_response(&mut self, stream: u32, outcome: Result<(), RequestError>) {
        if let Some(response) = self.responses.get_mut(&stream) {
            response.outcome = Some(outcome);
            response.wake();
        }
    }
}

/// An RPC request. See [`OutgoingRequest`] for the fields.
#[derive(Debug)]
pub struct Request {
    pub method: u16,
    pub is_urgent: bool,
    pub body: Vec<u8>,
    /// How long the caller waits for the response, or `None` if it waits as long as there is progress.
    pub timeout_ms: Option<u64>,
}

impl Client {
    /// Returns the client and the future that drives the connection, which the caller must spawn.
    pub fn new(
        stream: BoxStream,
        negotiated: &HandshakeOutcome,
        clock: Clock,
    ) -> (Self, impl Future<Output = Result<()>> + use<>) {
        let mux = ClientState::new(negotiated.peer.limits, clock());
        let side = ClientSide { mux, responses: BTreeMap::new(), close_reason: None, round_trip_ms: 0 };
        let shared = Shared::new(side, clock);
        (Self(Rc::clone(&shared)), drive_connection(shared, stream, || ()))
    }

    /// Makes requests wait for room in `window`, and lets response windows grow to suit `round_trip_ms`.
    pub fn pace(&self, window: Box<dyn SharedWindow>, round_trip_ms: u64) {
        self.0.with(|side| side.round_trip_ms = round_trip_ms);
        self.0.pace(window);
    }

    /// Returns the reason that the connection accepts no new calls, or `None` if it is open.
    pub fn close_reason(&self) -> Option<String> {
        self.0.with(|side| side.close_reason.clone())
    }

    pub fn is_busy(&self) -> bool {
        self.0.with(|side| side.is_busy())
    }

    /// Runs the keepalive check. Call it about once per second. If `keep_alive` is set, an idle peer is
    /// pinged about every second instead of every minute.
    pub fn tick(&self, keep_alive: bool) {
        self.0.tick(keep_alive);
        self.0.with(|side| side.mux.wire.trim(self.0.now_ms()));
    }

    /// Returns how long the outstanding PING has gone without a reply, or 0 if there is none.
    pub fn unresponsive_ms(&self) -> u64 {
        let now_ms = self.0.now_ms();
        self.0.with(|side| side.mux.wire.unresponsive_ms(now_ms))
    }

    /// Starts a call with a unary response.
    pub fn call(&self, request: Request) -> Result<PendingResponse, RequestError> {
        self.start_call(request, true)
    }

    /// Starts a call with a streaming response. Chunks arrive as fast as the caller reads them.
    pub fn call_streaming(&self, request: Request) -> Result<PendingResponse, RequestError> {
        self.start_call(request, false)
    }

    fn start_call(&self, request: Request, is_unary: bool) -> Result<PendingResponse, RequestError> {
        let now_ms = self.0.now_ms();
        let stream = self.0.update(|side| {
            if let Some(reason) = &side.close_reason {
                return Err(RequestError::NotSent(reason.clone()));
            }
            let Request { method, is_urgent, body, timeout_ms } = request;
            let deadline_ms = timeout_ms.map(|timeout_ms| now_ms + timeout_ms);
            let outgoing =
                OutgoingRequest { method, is_urgent, body, deadline_ms, window: RESPONSE_WINDOW_BYTES };
            if side.mux.must_shed(&outgoing) {
                return Err(RequestError::NotSent("the link to the node is overloaded".to_owned()));
            }
            let Some(stream) = side.mux.start_call(outgoing) else {
                side.close_reason = Some("the connection has run out of stream IDs".to_owned());
                side.mux.wire.go_away(CloseReason::GoingAway);
                return Err(RequestError::NotSent(
                    "the request cannot be sent over this connection".to_owned(),
                ));
            };
            let (window_bytes, taken_since_ms) = (RESPONSE_WINDOW_BYTES, now_ms);
            let response = ResponseBuffer { is_unary, window_bytes, taken_since_ms, ..Default::default() };
            side.responses.insert(stream, response);
            Ok(stream)
        })?;
        Ok(PendingResponse { shared: Rc::clone(&self.0), stream })
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.0.update(|side| {
            side.close_reason.get_or_insert_with(|| "the client closed the connection".to_owned());
            side.mux.wire.go_away(CloseReason::GoingAway);
        });
    }
}

/// A response in flight. Dropping it cancels the call.
pub struct PendingResponse {
    shared: Rc<Shared<ClientSide>>,
    stream: u32,
}

impl PendingResponse {
    /// Returns the next chunk, or `None` at the end of the response. Dropping the future loses nothing.
    pub async fn next(&mut self) -> Result<Option<Vec<u8>>, RequestError> {
        let chunk = poll_fn(|cx| {
            self.shared.with(|side| {
                let Some(response) = side.responses.get_mut(&self.stream) else {
                    return Poll::Ready(Ok(None));
                };
                match (response.chunks.pop_front(), &response.outcome) {
                    (Some(chunk), _) => Poll::Ready(Ok(Some(chunk))),
                    (None, Some(end)) => Poll::Ready(end.clone().map(|()| None)),
                    (None, None) => {
                        response.reader = Some(cx.waker().clone());
                        Poll::Pending
                    }
                }
            })
        });
        let chunk = chunk.await?;
        if let Some(chunk) = &chunk {
            self.update_credit(|response| response.record_taken(chunk.len(), self.shared.now_ms()));
        }
        Ok(chunk)
    }

    /// Applies `change`, and grants the credit that it frees.
    fn update_credit(&self, change: impl FnOnce(&mut ResponseBuffer)) {
        self.shared.update(|side| {
            if let Some(response) = side.responses.get_mut(&self.stream) {
                change(response);
                side.mux.grant_credit(self.stream, response.window());
            }
        });
    }

    /// Returns twice the response window if the round trip limits the stream. That is not so on a fast
    /// network, on a narrow link, or for a slow reader.
    pub fn wanted_window(&self) -> Option<u32> {
        self.shared.with(|side| {
            let response = side.responses.get(&self.stream).filter(|it| it.outcome.is_none())?;
            let window_ms = response.window_ms.filter(|ms| *ms < LIMITED_ROUND_TRIPS * side.round_trip_ms)?;
            // A busy peer may have delayed the handshake.
            let measured_ms = side.mux.wire.pacer.as_ref().and_then(Pacer::round_trip_ms);
            let is_limited = measured_ms.is_none_or(|ms| window_ms < LIMITED_ROUND_TRIPS * ms);
            let wanted = response.window_bytes.saturating_mul(2).min(RESPONSE_WINDOW_BYTES_MAX);
            (is_limited && wanted > response.window_bytes).then_some(wanted)
        })
    }

    /// Grows the response window to `bytes`. It never shrinks, because credit cannot be taken back.
    pub fn set_window(&mut self, bytes: u32) {
        self.update_credit(|response| {
            if bytes > response.window_bytes {
                (response.window_bytes, response.window_ms) = (bytes, None);
            }
        });
    }

    /// Returns when the call last made progress. Other calls' responses and PONGs are not progress,
    /// unless the request is waiting for its turn on the link.
    pub fn progress_ms(&self) -> Option<u64> {
        self.shared.with(|side| side.mux.progress_ms(self.stream))
    }

    /// Waits for a unary response and returns it. Dropping the future loses nothing.
    pub async fn read_all(&mut self) -> Result<Vec<u8>, RequestError> {
        self.next().await?;
        let response = self.shared.with(|side| side.responses.remove(&self.stream));
        Ok(response.map(|response| response.partial_chunk).unwrap_or_default())
    }

    /// Returns whether the server may have received the complete request. An incomplete request has no
    /// effect.
    pub fn is_sent(&self) -> bool {
        self.shared.with(|side| side.mux.is_sent(self.stream))
    }
}

impl Drop for PendingResponse {
    fn drop(&mut self) {
        let has_ended = self.shared.with(|side| {
            side.responses.remove(&self.stream).is_none_or(|response| response.outcome.is_some())
        });
        if !has_ended {
            self.shared.update(|side| side.mux.cancel(self.stream));
        }
    }
}
