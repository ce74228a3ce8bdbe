//! Client state machine of a connection: sends requests and receives responses.
//!
//! Each call uses one stream. A response is a sequence of chunks (application messages), and a chunk may span
//! several frames. The *request window* limits the total size of the requests of all open calls. *Credit* is
//! the number of response bytes that the server may send on a stream.

use std::collections::{BTreeMap, VecDeque};

use super::connection::FramedConnection;
use super::flow::{RequestWindow, ResponseWindow, SendQueue, flow_class};
use super::frame::{CONTINUES, Header, Kind, LAST, PAYLOAD_BYTES_MAX};
use super::handshake::RequestLimits;
use super::send_window::Pacer;
use super::{CloseReason, ResetCode};

/// Size of the prefix of a CALL payload, which holds the request size and the initial response window.
pub(crate) const CALL_HEAD_BYTES: usize = 8;

#[derive(Debug)]
pub struct OutgoingRequest {
    pub method: u16,
    /// Urgent requests are sent first and have their own flow control window.
    pub is_urgent: bool,
    pub body: Vec<u8>,
    /// Time after which the caller stops waiting for the response.
    pub deadline_ms: Option<u64>,
    /// Initial response window: the number of bytes that the server may send before it needs more credit.
    pub window: u32,
}

/// An event received from the server. [`ClientState::payload`] returns its bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientEvent {
    /// Response bytes. `ends_chunk` is set if they complete a chunk, and `is_last` if they complete the
    /// response. The receiver ignores an empty chunk.
    Response { stream: u32, ends_chunk: bool, is_last: bool },
    /// The server reset the stream. No more of the response will arrive.
    Reset { stream: u32, code: ResetCode },
    /// The server accepts no new calls on this connection.
    GoAway(CloseReason),
}

#[derive(Debug)]
struct Call {
    request: OutgoingRequest,
    /// Request size in bytes. It is stored separately because the body is freed once it has been sent.
    size: u32,
    /// Number of request bytes already framed.
    framed_bytes: usize,
    stage: Stage,
    /// The time that was left until the deadline when the call was admitted.
    timeout_ms: Option<u64>,
    /// When a frame of the call was last written or received.
    progress_ms: Option<u64>,
    response_window: ResponseWindow,
    pending_control: Option<ControlFrame>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// Waiting for space in the server's request window.
    Queued,
    /// Counted against the request window and waiting to be sent.
    Admitted,
    /// The CALL frame has been written.
    Started,
    Canceled,
}

/// A control frame waiting to be sent for a call.
#[derive(Debug, Clone, Copy)]
enum ControlFrame {
    Credit(u32),
    Reset,
}

/// The client side of a connection.
#[derive(Debug)]
pub struct ClientState {
    pub wire: FramedConnection,
    calls: BTreeMap<u32, Call>,
    /// The next stream ID. This array, `waiting` and `request_windows` have one entry for urgent calls and
    /// one for normal calls (see [`flow_class`]).
    next_stream: [u32; 2],
    /// Requests that do not fit in the request window yet.
    waiting: [VecDeque<u32>; 2],
    request_windows: [RequestWindow; 2],
    send_queue: SendQueue,
    /// Streams with a pending control frame.
    pending_control: Vec<u32>,
}

impl ClientState {
    pub fn new(limits: RequestLimits, now_ms: u64) -> Self {
        Self {
            wire: FramedConnection::new(now_ms),
            calls: BTreeMap::new(),
            next_stream: [2, 1],
            waiting: Default::default(),
            request_windows: [limits.urgent_bytes, limits.request_bytes].map(RequestWindow::new),
            send_queue: SendQueue::default(),
            pending_control: Vec::new(),
        }
    }

    /// Returns whether `request` must not be started, because it has a deadline and the link is overloaded.
    /// It would probably be canceled half sent, and take the link from requests that can finish.
    pub(crate) fn must_shed(&self, request: &OutgoingRequest) -> bool {
        request.deadline_ms.is_some() && self.wire.pacer.as_ref().is_some_and(Pacer::is_overloaded)
    }

    /// Queues a request and returns its stream ID. Returns `None` if the request is too large or the
    /// connection has run out of stream IDs.
    pub fn start_call(&mut self, request: OutgoingRequest) -> Option<u32> {
        let size = u32::try_from(request.body.len()).ok()?;
        let next = &mut self.next_stream[usize::from(!request.is_urgent)];
        let stream = *next;
        *next = next.checked_add(2)?;
        self.waiting[flow_class(stream)].push_back(stream);
        let response_window = ResponseWindow::new(request.window);
        self.calls.insert(
            stream,
            Call {
                request,
                size,
                framed_bytes: 0,
                stage: Stage::Queued,
                timeout_ms: None,
                progress_ms: None,
                response_window,
                pending_control: None,
            },
        );
        Some(stream)
    }

    /// Returns whether any call is still open, including canceled calls that the server has not ended yet.
    pub(crate) fn is_busy(&self) -> bool {
        !self.calls.is_empty()
    }

    /// Returns whether the server may have received the complete request.
    pub fn is_sent(&self, stream: u32) -> bool {
        self.calls
            .get(&stream)
            .is_none_or(|call| call.stage == Stage::Started && call.framed_bytes == call.size as usize)
    }

    /// Returns when a call last made progress: a frame of its request was written, a frame of its
    /// response arrived, or the link moved while the request was waiting for the send window.
    pub(crate) fn progress_ms(&self, stream: u32) -> Option<u64> {
        let own_ms = self.calls.get(&stream).and_then(|call| call.progress_ms);
        let pacer = self.wire.pacer.as_ref().filter(|_| !self.is_sent(stream));
        own_ms.max(pacer.and_then(Pacer::line_moved_ms))
    }

    /// Cancels a call. A request that has not been sent completely has no effect on the server.
    pub fn cancel(&mut self, stream: u32) {
        let Some(call) = self.calls.get_mut(&stream) else { return };
        if let (Some(pacer), Some(timeout_ms)) = (&self.wire.pacer, call.timeout_ms)
            && call.framed_bytes < call.size as usize
        {
            pacer.record_missed_deadline(timeout_ms);
        }
        match call.stage {
            Stage::Queued => {
                self.calls.remove(&stream);
            }
            Stage::Admitted => self.end(stream),
            Stage::Started => {
                call.stage = Stage::Canceled;
                call.request.body = Vec::new();
                if call.pending_control.replace(ControlFrame::Reset).is_none() {
                    self.pending_control.push(stream);
                }
            }
            Stage::Canceled => {}
        }
    }

    /// Allows the server to send `bytes` bytes of the response beyond those already received.
    pub(crate) fn grant_credit(&mut self, stream: u32, bytes: u32) {
        let Some(call) = self.calls.get_mut(&stream).filter(|call| call.stage == Stage::Started) else {
            return;
        };
        if let Some(total) = call.response_window.grant(bytes)
            && call.pending_control.replace(ControlFrame::Credit(total)).is_none()
        {
            self.pending_control.push(stream);
        }
    }

    /// Returns the next event, or `None` if more input is needed.
    pub fn next_event(&mut self) -> Result<Option<ClientEvent>, CloseReason> {
        while let Some(Header { kind, flags, stream, argument, .. }) = self.wire.next_frame()? {
            if kind == Kind::Goaway {
                return Ok(Some(ClientEvent::GoAway(CloseReason::from_number(argument))));
            }
            let length = self.wire.payload().len();
            let call = self.calls.get_mut(&stream).ok_or(CloseReason::Malformed)?;
            let should_deliver = match call.stage {
                Stage::Started => true,
                Stage::Canceled => false,
                Stage::Queued | Stage::Admitted => return Err(CloseReason::Malformed),
            };
            let event = match kind {
                Kind::Data => {
                    call.response_window.spend(length)?;
                    call.progress_ms = Some(self.wire.last_received_ms());
                    let (ends_chunk, is_last) = (flags & CONTINUES == 0, flags & LAST != 0);
                    if is_last && !ends_chunk {
                        return Err(CloseReason::Malformed);
                    }
                    ClientEvent::Response { stream, ends_chunk, is_last }
                }
                Kind::Reset => ClientEvent::Reset { stream, code: ResetCode::from_number(argument) },
                _ => return Err(CloseReason::Malformed),
            };
            if !matches!(event, ClientEvent::Response { is_last: false, .. }) {
                self.end(stream);
            }
            if should_deliver {
                return Ok(Some(event));
            }
        }
        Ok(None)
    }

    /// Removes an admitted call and releases its share of the request window.
    fn end(&mut self, stream: u32) {
        if let Some(call) = self.calls.remove(&stream) {
            self.request_windows[flow_class(stream)].release(call.size);
        }
    }

    /// Returns the payload of the last event.
    pub fn payload(&self) -> &[u8] {
        self.wire.payload()
    }

    /// Writes pending frames until the output buffer or the send window is full.
    pub fn write_frames(&mut self, now_ms: u64) {
        self.wire.write_control_frames();
        while self.wire.has_capacity()
            && let Some(stream) = self.pending_control.pop()
        {
            match self.calls.get_mut(&stream).and_then(|call| call.pending_control.take()) {
                Some(ControlFrame::Credit(total)) => {
                    self.wire.write_frame(Header::new(Kind::Credit, stream, total), [&[]; 2]);
                }
                Some(ControlFrame::Reset) => {
                    let canceled = ResetCode::Canceled as u32;
                    self.wire.write_frame(Header::new(Kind::Reset, stream, canceled), [&[]; 2]);
                }
                None => {}
            }
        }
        self.admit_queued(now_ms);
        while self.wire.has_capacity()
            && let Some(stream) = self.send_queue.pop()
        {
            if !self.write_request_frame(stream, now_ms) {
                break;
            }
        }
        self.wire.end_burst();
    }

    /// Moves queued requests to the send queue, in order, while they fit in the request window.
    fn admit_queued(&mut self, now_ms: u64) {
        for (waiting, request_window) in self.waiting.iter_mut().zip(&mut self.request_windows) {
            while let Some(stream) = waiting.front() {
                if let Some(call) = self.calls.get_mut(stream) {
                    if !request_window.try_reserve(call.size) {
                        break;
                    }
                    call.stage = Stage::Admitted;
                    call.timeout_ms = call.request.deadline_ms.map(|ms| ms.saturating_sub(now_ms));
                    self.send_queue.push(*stream);
                }
                waiting.pop_front();
            }
        }
    }

    /// Writes the next frame of a request, unless the call has ended in the meantime. Returns `false` if it
    /// must wait for the send window.
    fn write_request_frame(&mut self, stream: u32, now_ms: u64) -> bool {
        let Some(call) = self.calls.get_mut(&stream) else { return true };
        let rest = call.request.body.get(call.framed_bytes..).unwrap_or_default();
        let written = match call.stage {
            Stage::Admitted => {
                let deadline_ms = call.request.deadline_ms;
                let timeout_ms =
                    deadline_ms.map_or(0, |deadline_ms| deadline_ms.saturating_sub(now_ms).max(1));
                let argument = u32::try_from(timeout_ms).unwrap_or_default();
                let header =
                    Header { method: call.request.method, ..Header::new(Kind::Call, stream, argument) };
                let mut head = [0; CALL_HEAD_BYTES];
                head[..4].copy_from_slice(&call.size.to_le_bytes());
                head[4..].copy_from_slice(&call.request.window.to_le_bytes());
                self.wire.write_paced_frame(&head, rest, |_| header)
            }
            Stage::Started => self.wire.write_paced_frame(&[], rest, |_| Header::new(Kind::Data, stream, 0)),
            Stage::Queued | Stage::Canceled => return true,
        };
        let Some(length) = written else {
            self.send_queue.push_front(stream);
            return false;
        };
        (call.stage, call.progress_ms) = (Stage::Started, Some(now_ms));
        call.framed_bytes += length;
        if call.framed_bytes == call.size as usize {
            call.request.body = Vec::new();
        } else if call.request.deadline_ms.is_some() && length + CALL_HEAD_BYTES < PAYLOAD_BYTES_MAX {
            // If requests with deadlines took turns in short frames, all of them would finish late.
            self.send_queue.push_front(stream);
        } else {
            self.send_queue.push(stream);
        }
        true
    }
}
