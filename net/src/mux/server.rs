//! Server state machine of a connection: receives requests and sends responses.

use std::collections::{BTreeMap, VecDeque};

use super::client::CALL_HEAD_BYTES;
use super::connection::FramedConnection;
use super::flow::{RequestWindow, ResponseWindow, SendQueue, flow_class};
use super::frame::{CONTINUES, Header, Kind, LAST};
use super::handshake::RequestLimits;
use super::{CloseReason, ResetCode};

/// The end of a response bypasses the send window if it is no longer than this, so that acknowledgments do
/// not wait behind transfers in the same direction.
const UNPACED_BYTES_MAX: usize = 256;

/// A response that has waited this long for the send window gets an empty frame. At one tick per second, that
/// happens every two seconds.
const KEEP_ALIVE_AFTER_MS: u64 = 1_500;

/// An event received from the client. [`ServerState::payload`] returns its bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServerEvent {
    /// Starts a request of `size` bytes. The payload holds its first bytes.
    Call { stream: u32, method: u16, size: u32 },
    /// Carries more bytes of a request.
    RequestData { stream: u32 },
    /// The client canceled the call. If the request was incomplete, the stream has already been ended.
    Canceled { stream: u32 },
    /// The client will start no new calls on this connection.
    GoAway(CloseReason),
}

#[derive(Debug, Default)]
struct Call {
    size: u32,
    /// Number of request bytes not yet received.
    remaining: u32,
    deadline_ms: Option<u64>,
    /// Response chunks (application messages) that have not been completely written as frames.
    chunks: VecDeque<Vec<u8>>,
    /// Number of bytes of the first chunk already framed.
    framed_bytes: usize,
    /// When the call started, or a frame of its response was last written.
    framed_ms: u64,
    response_window: ResponseWindow,
    /// How the response ends, or `None` if it has not been ended yet.
    completion: Option<Completion>,
    /// Whether the stream is in `ServerState::send_queue`.
    is_scheduled: bool,
    is_canceled: bool,
}

#[derive(Debug, Clone, Copy)]
enum Completion {
    /// The response ends after its queued chunks.
    Success,
    Reset(ResetCode),
}

/// The server side of a connection.
#[derive(Debug)]
pub struct ServerState {
    pub wire: FramedConnection,
    calls: BTreeMap<u32, Call>,
    /// The most recent stream ID of each class (urgent, normal).
    last_stream: [u32; 2],
    request_windows: [RequestWindow; 2],
    send_queue: SendQueue,
    /// Streams whose queued chunks have all been framed.
    drained: Vec<u32>,
    /// The time last passed to `write_frames` or `cancel_expired`. Deadlines of new calls start from it.
    now_ms: u64,
    /// Offset of the request bytes in the last payload. It skips the prefix of a CALL frame.
    payload_offset: usize,
}

impl ServerState {
    /// Creates the state. `limits` must be the limits that this side advertised in the handshake.
    pub fn new(limits: RequestLimits, now_ms: u64) -> Self {
        Self {
            wire: FramedConnection::new(now_ms),
            calls: BTreeMap::new(),
            last_stream: [0; 2],
            request_windows: [limits.urgent_bytes, limits.request_bytes].map(RequestWindow::new),
            send_queue: SendQueue::default(),
            drained: Vec::new(),
            now_ms,
            payload_offset: 0,
        }
    }

    pub(crate) fn is_busy(&self) -> bool {
        !self.calls.is_empty()
    }

    /// Returns the next event, or `None` if more input is needed.
    pub fn next_event(&mut self) -> Result<Option<ServerEvent>, CloseReason> {
        while let Some(header) = self.wire.next_frame()? {
            self.payload_offset = 0;
            let Header { kind, stream, argument, .. } = header;
            match kind {
                Kind::Goaway => return Ok(Some(ServerEvent::GoAway(CloseReason::from_number(argument)))),
                Kind::Call => return self.open_stream(header).map(Some),
                _ => {}
            }
            let Some(call) = self.calls.get_mut(&stream) else {
                // Ignore frames that were in flight when their stream ended.
                if stream == 0 || stream > self.last_stream[flow_class(stream)] {
                    return Err(CloseReason::Malformed);
                }
                continue;
            };
            match kind {
                Kind::Data => {
                    let length = self.wire.payload().len() as u32;
                    call.remaining = call.remaining.checked_sub(length).ok_or(CloseReason::Malformed)?;
                    if call.completion.is_none() {
                        return Ok(Some(ServerEvent::RequestData { stream }));
                    }
                }
                Kind::Credit => {
                    call.response_window.apply_grant(argument);
                    self.schedule(stream);
                }
                Kind::Reset => {
                    self.cancel(stream);
                    return Ok(Some(ServerEvent::Canceled { stream }));
                }
                _ => return Err(CloseReason::Malformed),
            }
        }
        Ok(None)
    }

    fn open_stream(&mut self, header: Header) -> Result<ServerEvent, CloseReason> {
        let Header { stream, method, argument, .. } = header;
        let payload = self.wire.payload();
        let Some((head, first)) = payload.split_first_chunk::<CALL_HEAD_BYTES>() else {
            return Err(CloseReason::Malformed);
        };
        let [size, window] = [&head[..4], &head[4..]]
            .map(|bytes| bytes.iter().rev().fold(0, |number, byte| number << 8 | u32::from(*byte)));
        let last = &mut self.last_stream[flow_class(stream)];
        let remaining =
            size.checked_sub(first.len() as u32).filter(|_| stream > *last).ok_or(CloseReason::Malformed)?;
        *last = stream;
        if !self.request_windows[flow_class(stream)].try_reserve(size) {
            return Err(CloseReason::WindowExceeded);
        }
        let deadline_ms = (argument > 0).then(|| self.now_ms + u64::from(argument));
        let response_window = ResponseWindow::new(window);
        let call =
            Call { size, remaining, deadline_ms, response_window, framed_ms: self.now_ms, ..Call::default() };
        self.calls.insert(stream, call);
        self.payload_offset = CALL_HEAD_BYTES;
        Ok(ServerEvent::Call { stream, method, size })
    }

    /// Returns whether the client stops waiting for a call at a fixed time, even if it makes progress.
    pub(crate) fn has_deadline(&self, stream: u32) -> bool {
        self.calls.get(&stream).is_some_and(|call| call.deadline_ms.is_some())
    }

    /// Returns the payload of the last event.
    pub fn payload(&self) -> &[u8] {
        &self.wire.payload()[self.payload_offset..]
    }

    fn cancel(&mut self, stream: u32) {
        let Some(call) = self.calls.get_mut(&stream) else { return };
        call.is_canceled = true;
        call.chunks.clear();
        call.framed_bytes = 0;
        if call.remaining > 0 {
            self.end(stream, Some(ResetCode::Canceled));
        }
    }

    /// Returns whether the stream has response chunks waiting to be sent. The handler must then wait before
    /// it queues another.
    pub(crate) fn has_queued_chunks(&self, stream: u32) -> bool {
        self.calls.get(&stream).is_some_and(|call| !call.chunks.is_empty())
    }

    /// Queues a response chunk. Returns `false` if the call has been canceled or has ended.
    pub fn send(&mut self, stream: u32, chunk: Vec<u8>) -> bool {
        let Some(call) =
            self.calls.get_mut(&stream).filter(|call| !call.is_canceled && call.completion.is_none())
        else {
            return false;
        };
        if !chunk.is_empty() {
            call.chunks.push_back(chunk);
            self.schedule(stream);
        }
        true
    }

    /// Ends a response after its queued chunks. If `code` is set, discards the chunks and resets the stream.
    pub fn end(&mut self, stream: u32, code: Option<ResetCode>) {
        let Some(call) = self.calls.get_mut(&stream).filter(|call| call.completion.is_none()) else { return };
        call.completion = Some(code.map_or(Completion::Success, Completion::Reset));
        if code.is_some() {
            call.chunks.clear();
            call.framed_bytes = 0;
        }
        self.schedule(stream);
    }

    fn schedule(&mut self, stream: u32) {
        if let Some(call) = self.calls.get_mut(&stream)
            && !call.is_scheduled
        {
            call.is_scheduled = true;
            self.send_queue.push(stream);
        }
    }

    /// Cancels the calls whose deadline has passed and returns their stream IDs. Call it about once per
    /// second.
    pub fn cancel_expired(&mut self, now_ms: u64) -> Vec<u32> {
        self.now_ms = now_ms;
        let is_expired = |call: &Call| {
            !call.is_canceled && call.deadline_ms.is_some_and(|deadline_ms| deadline_ms < now_ms)
        };
        let expired = self.calls.iter().filter(|(_, call)| is_expired(call)).map(|(stream, _)| *stream);
        let expired: Vec<u32> = expired.collect();
        expired.iter().for_each(|stream| self.cancel(*stream));
        expired
    }

    /// Writes an empty frame for each response that waits only for the send window, so that its client does
    /// not time out. Returns whether there was any. Call it about once per second.
    pub(crate) fn keep_responses_alive(&mut self, now_ms: u64) -> bool {
        let unsent = self.wire.unsent().len();
        for (stream, call) in &mut self.calls {
            let is_ready = !call.chunks.is_empty() && call.response_window.available() > 0;
            if is_ready && now_ms >= call.framed_ms + KEEP_ALIVE_AFTER_MS && self.wire.has_capacity() {
                call.framed_ms = now_ms;
                let header = Header { flags: CONTINUES, ..Header::new(Kind::Data, *stream, 0) };
                self.wire.write_frame(header, [&[]; 2]);
            }
        }
        self.wire.unsent().len() > unsent
    }

    /// Writes pending frames until the output buffer is full, or all of them wait for the send window.
    pub fn write_frames(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
        self.wire.write_control_frames();
        let mut waiting = Vec::new();
        while self.wire.has_capacity()
            && let Some(stream) = self.send_queue.pop()
        {
            if !self.write_response_frame(stream) {
                waiting.push(stream);
            }
        }
        waiting.into_iter().rev().for_each(|stream| self.send_queue.push_front(stream));
        self.wire.end_burst();
    }

    /// Takes the streams whose queued chunks have all been framed, so that their handlers can queue more.
    pub(crate) fn take_drained(&mut self) -> Vec<u32> {
        std::mem::take(&mut self.drained)
    }

    /// Writes the next frame of a response, if there is one. Returns `false` if it must wait for the send
    /// window. The stream then still counts as scheduled.
    fn write_response_frame(&mut self, stream: u32) -> bool {
        let Some(call) = self.calls.get_mut(&stream) else { return true };
        call.is_scheduled = false;
        let is_ended = match (call.chunks.front(), call.completion) {
            (_, Some(Completion::Reset(code))) => {
                self.wire.write_frame(Header::new(Kind::Reset, stream, code as u32), [&[]; 2]);
                true
            }
            (Some(chunk), end) => {
                let rest = &chunk[call.framed_bytes..];
                let allowed = &rest[..rest.len().min(call.response_window.available() as usize)];
                if allowed.is_empty() {
                    // Wait for the client to grant more credit.
                    return true;
                }
                let is_last_chunk = call.chunks.len() == 1 && matches!(end, Some(Completion::Success));
                let Some(length) = write_data(&mut self.wire, stream, allowed, rest.len(), is_last_chunk)
                else {
                    call.is_scheduled = true;
                    return false;
                };
                let spent = call.response_window.spend(length);
                assert!(spent.is_ok(), "BUG: sent more response bytes than the client granted");
                let ends_chunk = length == rest.len();
                call.framed_ms = self.now_ms;
                call.framed_bytes += length;
                if ends_chunk {
                    call.chunks.pop_front();
                    call.framed_bytes = 0;
                }
                ends_chunk && is_last_chunk
            }
            (None, Some(Completion::Success)) => {
                self.wire.write_frame(Header { flags: LAST, ..Header::new(Kind::Data, stream, 0) }, [&[]; 2]);
                true
            }
            (None, None) => return true,
        };
        let has_more = !call.chunks.is_empty() || (call.completion.is_some() && !is_ended);
        if call.chunks.is_empty() {
            self.drained.push(stream);
        }
        if is_ended {
            let size = call.size;
            self.calls.remove(&stream);
            self.request_windows[flow_class(stream)].release(size);
        } else if has_more {
            self.schedule(stream);
        }
        true
    }
}

/// Writes a DATA frame with a prefix of `bytes`, which start the last `remaining` bytes of a chunk. Returns
/// its length, or `None` if it must wait for the send window.
fn write_data(
    wire: &mut FramedConnection,
    stream: u32,
    bytes: &[u8],
    remaining: usize,
    is_last_chunk: bool,
) -> Option<usize> {
    let header = |length| {
        let end_flags = if is_last_chunk { LAST } else { 0 };
        let flags = if length < remaining { CONTINUES } else { end_flags };
        Header { flags, ..Header::new(Kind::Data, stream, 0) }
    };
    if is_last_chunk && remaining <= UNPACED_BYTES_MAX {
        wire.write_frame(header(bytes.len()), [bytes, &[]]);
        return Some(bytes.len());
    }
    wire.write_paced_frame(&[], bytes, header)
}
