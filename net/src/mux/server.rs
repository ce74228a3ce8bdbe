//! Server state machine of a connection: receives requests and sends responses.

use std::collections::{BTreeMap, VecDeque};

use super::client::CALL_HEAD_BYTES;
use super::connection::Wire;
use super::flow::{Allowance, Requests, Turns, is_urgent};
use super::frame::{GOES_ON, Header, Kind, LAST, PAYLOAD_BYTES_MAX};
use super::handshake::Room;
use super::{Reason, Refusal};

/// An event received from the client. [`ServerState::payload`] returns its bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Asked {
    /// Starts a request of `size` bytes. The payload holds its first bytes.
    Call { stream: u32, call: u16, size: u32 },
    /// Carries more bytes of a request.
    Request { stream: u32 },
    /// The client canceled the call. If the request was incomplete, the stream has already been ended.
    GivenUp { stream: u32 },
    /// The client will start no new calls on this connection.
    Leaving(Reason),
}

#[derive(Debug)]
struct Call {
    size: u32,
    /// Number of request bytes not yet received.
    left: u32,
    ends_ms: Option<u64>,
    /// Response chunks that have not been completely framed.
    pieces: VecDeque<Vec<u8>>,
    /// Number of bytes of the first chunk already framed.
    sent: usize,
    answer: Allowance,
    end: Option<End>,
    has_turn: bool,
    is_given_up: bool,
}

#[derive(Debug, Clone, Copy)]
enum End {
    /// The response ends after its queued chunks.
    Whole,
    Refused(Refusal),
}

/// The server side of a connection.
#[derive(Debug)]
pub struct Serving {
    pub wire: Wire,
    calls: BTreeMap<u32, Call>,
    /// The most recent stream ID of each class (urgent, normal).
    last: [u32; 2],
    requests: [Requests; 2],
    turns: Turns,
    /// Streams whose queued chunks have all been framed.
    drained: Vec<u32>,
    now_ms: u64,
    /// Offset of the request bytes in the last payload. It skips the prefix of a CALL frame.
    payload_at: usize,
}

fn class(stream: u32) -> usize {
    usize::from(!is_urgent(stream))
}

impl Serving {
    /// Creates the state. `limits` must be the limits that this side advertised in the handshake.
    pub fn new(room: Room, now_ms: u64) -> Self {
        Self {
            wire: Wire::new(now_ms),
            calls: BTreeMap::new(),
            last: [0; 2],
            requests: [room.urgent_bytes, room.request_bytes].map(Requests::new),
            turns: Turns::default(),
            drained: Vec::new(),
            now_ms,
            payload_at: 0,
        }
    }

    pub fn is_busy(&self) -> bool {
        !self.calls.is_empty()
    }

    /// Returns the next event, or `None` if more input is needed.
    pub fn hear(&mut self) -> Result<Option<Asked>, Reason> {
        while let Some(header) = self.wire.frame()? {
            self.payload_at = 0;
            let Header { kind, stream, argument, .. } = header;
            match kind {
                Kind::Goaway => return Ok(Some(Asked::Leaving(Reason::from_number(argument)))),
                Kind::Call => return self.begin(header).map(Some),
                _ => {}
            }
            let Some(call) = self.calls.get_mut(&stream) else {
                // Ignore frames that were in flight when their stream ended.
                if stream == 0 || stream > self.last[class(stream)] {
                    return Err(Reason::Malformed);
                }
                continue;
            };
            match kind {
                Kind::Data => {
                    let length = self.wire.payload().len() as u32;
                    call.left = call.left.checked_sub(length).ok_or(Reason::Malformed)?;
                    if call.end.is_none() {
                        return Ok(Some(Asked::Request { stream }));
                    }
                }
                Kind::Credit => {
                    call.answer.raise(argument);
                    self.give_turn(stream);
                }
                Kind::Reset => {
                    self.give_up(stream);
                    return Ok(Some(Asked::GivenUp { stream }));
                }
                _ => return Err(Reason::Malformed),
            }
        }
        Ok(None)
    }

    fn begin(&mut self, header: Header) -> Result<Asked, Reason> {
        let Header { stream, call, argument, .. } = header;
        let payload = self.wire.payload();
        let Some((head, first)) = payload.split_first_chunk::<CALL_HEAD_BYTES>() else {
            return Err(Reason::Malformed);
        };
        let [size, room] = [&head[..4], &head[4..]]
            .map(|bytes| bytes.iter().rev().fold(0, |number, byte| number << 8 | u32::from(*byte)));
        let last = &mut self.last[class(stream)];
        let left =
            size.checked_sub(first.len() as u32).filter(|_| stream > *last).ok_or(Reason::Malformed)?;
        *last = stream;
        if !self.requests[class(stream)].begin(size) {
            return Err(Reason::Overdrawn);
        }
        let ends_ms = (argument > 0).then(|| self.now_ms + u64::from(argument));
        let answer = Allowance::new(room);
        let (pieces, sent, end, has_turn, is_given_up) = Default::default();
        let begun = Call { size, left, ends_ms, pieces, sent, answer, end, has_turn, is_given_up };
        self.calls.insert(stream, begun);
        self.payload_at = CALL_HEAD_BYTES;
        Ok(Asked::Call { stream, call, size })
    }

    /// Returns the payload of the last event.
    pub fn payload(&self) -> &[u8] {
        &self.wire.payload()[self.payload_at..]
    }

    fn give_up(&mut self, stream: u32) {
        let Some(call) = self.calls.get_mut(&stream) else { return };
        call.is_given_up = true;
        call.pieces.clear();
        call.sent = 0;
        if call.left > 0 {
            self.end(stream, Some(Refusal::GivenUp));
        }
    }

    /// Returns whether the stream has response chunks waiting to be sent.
    pub fn is_full(&self, stream: u32) -> bool {
        self.calls.get(&stream).is_some_and(|call| !call.pieces.is_empty())
    }

    /// Queues a response chunk. Returns `false` if the call has been canceled or has ended.
    pub fn send(&mut self, stream: u32, piece: Vec<u8>) -> bool {
        let Some(call) = self.calls.get_mut(&stream).filter(|call| !call.is_given_up && call.end.is_none())
        else {
            return false;
        };
        if !piece.is_empty() {
            call.pieces.push_back(piece);
            self.give_turn(stream);
        }
        true
    }

    /// Ends a response after its queued chunks. If `code` is set, discards the chunks and resets the stream.
    pub fn end(&mut self, stream: u32, refusal: Option<Refusal>) {
        let Some(call) = self.calls.get_mut(&stream).filter(|call| call.end.is_none()) else { return };
        call.end = Some(refusal.map_or(End::Whole, End::Refused));
        if refusal.is_some() {
            call.pieces.clear();
            call.sent = 0;
        }
        self.give_turn(stream);
    }

    fn give_turn(&mut self, stream: u32) {
        if let Some(call) = self.calls.get_mut(&stream)
            && !call.has_turn
        {
            call.has_turn = true;
            self.turns.push(stream);
        }
    }

    /// Cancels the calls whose deadline has passed and returns their stream IDs. Call it about once per
    /// second.
    pub fn overdue(&mut self, now_ms: u64) -> Vec<u32> {
        self.now_ms = now_ms;
        let is_over = |call: &Call| !call.is_given_up && call.ends_ms.is_some_and(|ends_ms| ends_ms < now_ms);
        let over = self.calls.iter().filter(|(_, call)| is_over(call)).map(|(stream, _)| *stream);
        let over: Vec<u32> = over.collect();
        over.iter().for_each(|stream| self.give_up(*stream));
        over
    }

    /// Writes pending frames until the output buffer is full.
    pub fn fill(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
        self.wire.put_own();
        while self.wire.has_room()
            && let Some(stream) = self.turns.next()
        {
            self.put_answer(stream);
        }
    }

    /// Returns the streams that have become ready for another chunk since the last call.
    pub fn take_drained(&mut self) -> Vec<u32> {
        std::mem::take(&mut self.drained)
    }

    /// Writes the next frame of a response, if there is one.
    fn put_answer(&mut self, stream: u32) {
        let Some(call) = self.calls.get_mut(&stream) else { return };
        call.has_turn = false;
        let is_ended = match (call.pieces.front(), call.end) {
            (_, Some(End::Refused(refusal))) => {
                self.wire.put(Header::new(Kind::Reset, stream, refusal.number()), [&[]; 2]);
                true
            }
            (Some(piece), end) => {
                let most = PAYLOAD_BYTES_MAX.min(call.answer.room() as usize);
                let rest = &piece[call.sent..];
                let next = &rest[..rest.len().min(most)];
                if next.is_empty() {
                    // Wait for the client to grant more credit.
                    return;
                }
                let is_piece = next.len() == rest.len();
                let is_last = is_piece && call.pieces.len() == 1 && matches!(end, Some(End::Whole));
                let flags = if is_piece { 0 } else { GOES_ON } | if is_last { LAST } else { 0 };
                self.wire.put(Header { flags, ..Header::new(Kind::Data, stream, 0) }, [next, &[]]);
                let spent = call.answer.spend(next.len());
                assert!(spent.is_ok(), "BUG: sent more response bytes than the client granted");
                call.sent += next.len();
                if is_piece {
                    call.pieces.pop_front();
                    call.sent = 0;
                }
                is_last
            }
            (None, Some(End::Whole)) => {
                self.wire.put(Header { flags: LAST, ..Header::new(Kind::Data, stream, 0) }, [&[]; 2]);
                true
            }
            (None, None) => return,
        };
        let has_more = !call.pieces.is_empty() || (call.end.is_some() && !is_ended);
        if call.pieces.is_empty() {
            self.drained.push(stream);
        }
        if is_ended {
            let size = call.size;
            self.calls.remove(&stream);
            self.requests[class(stream)].end(size);
        } else if has_more {
            self.give_turn(stream);
        }
    }
}
