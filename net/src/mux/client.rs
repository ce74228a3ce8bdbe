//! Client state machine of a connection: sends requests and receives responses.

use std::collections::{BTreeMap, VecDeque};

use super::connection::Wire;
use super::flow::{Allowance, Requests, Turns, is_urgent};
use super::frame::{GOES_ON, Header, Kind, LAST, PAYLOAD_BYTES_MAX};
use super::handshake::Room;
use super::{Reason, Refusal};

/// Size of the prefix of a CALL payload, which holds the request size and the initial response window.
pub const CALL_HEAD_BYTES: usize = 8;

#[derive(Debug)]
pub struct Question {
    pub call: u16,
    /// Urgent requests are sent first and have their own flow control window.
    pub is_urgent: bool,
    pub body: Vec<u8>,
    /// Time after which the caller stops waiting for the response.
    pub ends_ms: Option<u64>,
    /// Initial response window: the number of bytes that the server may send before it needs more credit.
    pub room: u32,
}

/// An event received from the server. [`ClientState::payload`] returns its bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Heard {
    /// Response bytes. `ends_chunk` is set if they complete a chunk (unless it is empty), and `is_last` if
    /// they complete the response.
    Answer { stream: u32, is_piece: bool, is_last: bool },
    /// The server reset the stream. No more of the response will arrive.
    Refused { stream: u32, refusal: Refusal },
    /// The server accepts no new calls on this connection.
    Leaving(Reason),
}

#[derive(Debug)]
struct Call {
    question: Question,
    size: u32,
    /// Number of request bytes already framed.
    sent: usize,
    stage: Stage,
    answer: Allowance,
    note: Option<Note>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// Waiting for space in the server's request window.
    Waits,
    /// Counted against the request window and waiting to be sent.
    Fits,
    /// The CALL frame has been written.
    Called,
    GivenUp,
}

/// A control frame waiting to be sent for a call.
#[derive(Debug, Clone, Copy)]
enum Note {
    Credit(u32),
    Reset,
}

/// The client side of a connection.
#[derive(Debug)]
pub struct Asking {
    pub wire: Wire,
    calls: BTreeMap<u32, Call>,
    /// The next stream ID. This array and the two below are indexed by [`class`].
    next: [u32; 2],
    /// Requests that do not fit in the request window yet.
    waiting: [VecDeque<u32>; 2],
    requests: [Requests; 2],
    turns: Turns,
    /// Streams with a pending control frame.
    notes: Vec<u32>,
}

/// Returns the flow control class of a stream: 0 if it is urgent, 1 otherwise.
fn class(stream: u32) -> usize {
    usize::from(!is_urgent(stream))
}

impl Asking {
    pub fn new(room: Room, now_ms: u64) -> Self {
        Self {
            wire: Wire::new(now_ms),
            calls: BTreeMap::new(),
            next: [2, 1],
            waiting: Default::default(),
            requests: [room.urgent_bytes, room.request_bytes].map(Requests::new),
            turns: Turns::default(),
            notes: Vec::new(),
        }
    }

    /// Queues a request and returns its stream ID. Returns `None` if the request is too large or the
    /// connection has run out of stream IDs.
    pub fn ask(&mut self, question: Question) -> Option<u32> {
        let size = u32::try_from(question.body.len()).ok()?;
        let next = &mut self.next[usize::from(!question.is_urgent)];
        let stream = *next;
        *next = next.checked_add(2)?;
        self.waiting[class(stream)].push_back(stream);
        let answer = Allowance::new(question.room);
        self.calls.insert(stream, Call { question, size, sent: 0, stage: Stage::Waits, answer, note: None });
        Some(stream)
    }

    /// Returns whether any call is still open, including canceled calls that the server has not ended yet.
    pub fn is_busy(&self) -> bool {
        !self.calls.is_empty()
    }

    /// Returns whether the server may have received the complete request.
    pub fn is_sent(&self, stream: u32) -> bool {
        self.calls
            .get(&stream)
            .is_none_or(|call| call.stage == Stage::Called && call.sent == call.size as usize)
    }

    /// Cancels a call. A request that has not been sent completely has no effect on the server.
    pub fn give_up(&mut self, stream: u32) {
        let Some(call) = self.calls.get_mut(&stream) else { return };
        match call.stage {
            Stage::Waits => {
                self.calls.remove(&stream);
            }
            Stage::Fits => self.end(stream),
            Stage::Called => {
                call.stage = Stage::GivenUp;
                call.question.body = Vec::new();
                if call.note.replace(Note::Reset).is_none() {
                    self.notes.push(stream);
                }
            }
            Stage::GivenUp => {}
        }
    }

    /// Allows the server to send `bytes` bytes of the response beyond those already received.
    pub fn allow(&mut self, stream: u32, bytes: u32) {
        let Some(call) = self.calls.get_mut(&stream).filter(|call| call.stage == Stage::Called) else {
            return;
        };
        if let Some(total) = call.answer.allow(bytes)
            && call.note.replace(Note::Credit(total)).is_none()
        {
            self.notes.push(stream);
        }
    }

    /// Returns the next event, or `None` if more input is needed.
    pub fn hear(&mut self) -> Result<Option<Heard>, Reason> {
        while let Some(Header { kind, flags, stream, argument, .. }) = self.wire.frame()? {
            if kind == Kind::Goaway {
                return Ok(Some(Heard::Leaving(Reason::from_number(argument))));
            }
            let length = self.wire.payload().len();
            let call = self.calls.get_mut(&stream).ok_or(Reason::Malformed)?;
            let is_wanted = match call.stage {
                Stage::Called => true,
                Stage::GivenUp => false,
                Stage::Waits | Stage::Fits => return Err(Reason::Malformed),
            };
            let heard = match kind {
                Kind::Data => {
                    call.answer.spend(length)?;
                    let (is_piece, is_last) = (flags & GOES_ON == 0, flags & LAST != 0);
                    if is_last && !is_piece {
                        return Err(Reason::Malformed);
                    }
                    Heard::Answer { stream, is_piece, is_last }
                }
                Kind::Reset => Heard::Refused { stream, refusal: Refusal::from_number(argument) },
                _ => return Err(Reason::Malformed),
            };
            if !matches!(heard, Heard::Answer { is_last: false, .. }) {
                self.end(stream);
            }
            if is_wanted {
                return Ok(Some(heard));
            }
        }
        Ok(None)
    }

    /// Removes an admitted call and releases its share of the request window.
    fn end(&mut self, stream: u32) {
        if let Some(call) = self.calls.remove(&stream) {
            self.requests[class(stream)].end(call.size);
        }
    }

    /// Returns the payload of the last event.
    pub fn payload(&self) -> &[u8] {
        self.wire.payload()
    }

    /// Writes pending frames until the output buffer is full.
    pub fn fill(&mut self, now_ms: u64) {
        self.wire.put_own();
        while self.wire.has_room()
            && let Some(stream) = self.notes.pop()
        {
            match self.calls.get_mut(&stream).and_then(|call| call.note.take()) {
                Some(Note::Credit(total)) => {
                    self.wire.put(Header::new(Kind::Credit, stream, total), [&[]; 2]);
                }
                Some(Note::Reset) => {
                    let given_up = Refusal::GivenUp.number();
                    self.wire.put(Header::new(Kind::Reset, stream, given_up), [&[]; 2]);
                }
                None => {}
            }
        }
        self.begin();
        while self.wire.has_room()
            && let Some(stream) = self.turns.next()
        {
            self.put_request(stream, now_ms);
        }
    }

    /// Moves queued requests to the send queue, in order, while they fit in the request window.
    fn begin(&mut self) {
        for (waiting, requests) in self.waiting.iter_mut().zip(&mut self.requests) {
            while let Some(stream) = waiting.front() {
                if let Some(call) = self.calls.get_mut(stream) {
                    if !requests.begin(call.size) {
                        break;
                    }
                    call.stage = Stage::Fits;
                    self.turns.push(*stream);
                }
                waiting.pop_front();
            }
        }
    }

    /// Writes the next frame of a request. Does nothing if the call has ended in the meantime.
    fn put_request(&mut self, stream: u32, now_ms: u64) {
        let Some(call) = self.calls.get_mut(&stream) else { return };
        let rest = call.question.body.get(call.sent..).unwrap_or_default();
        match call.stage {
            Stage::Fits => {
                let ends_ms = call.question.ends_ms;
                let left_ms = ends_ms.map_or(0, |ends_ms| ends_ms.saturating_sub(now_ms).max(1));
                let argument = u32::try_from(left_ms).unwrap_or_default();
                let header = Header { call: call.question.call, ..Header::new(Kind::Call, stream, argument) };
                let mut head = [0; CALL_HEAD_BYTES];
                head[..4].copy_from_slice(&call.size.to_le_bytes());
                head[4..].copy_from_slice(&call.question.room.to_le_bytes());
                let first = &rest[..rest.len().min(PAYLOAD_BYTES_MAX - CALL_HEAD_BYTES)];
                self.wire.put(header, [&head, first]);
                call.stage = Stage::Called;
                call.sent = first.len();
            }
            Stage::Called => {
                let next = &rest[..rest.len().min(PAYLOAD_BYTES_MAX)];
                self.wire.put(Header::new(Kind::Data, stream, 0), [next, &[]]);
                call.sent += next.len();
            }
            Stage::Waits | Stage::GivenUp => return,
        }
        if call.sent < call.size as usize {
            self.turns.push(stream);
        } else {
            call.question.body = Vec::new();
        }
    }
}
