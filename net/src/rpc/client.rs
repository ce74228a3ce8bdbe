//! RPC client: sends requests to another node over one connection.

use std::collections::{BTreeMap, VecDeque};
use std::future::{Future, poll_fn};
use std::rc::Rc;
use std::task::{Poll, Waker};

use super::Clock;
use super::driver::{Shared, Side, move_bytes};
use crate::error::Result;
use crate::mux::client::{Asking, Heard, Question};
use crate::mux::connection::Wire;
use crate::mux::handshake::Agreed;
use crate::mux::{Reason, Refusal};
use crate::socket::BoxStream;

/// Response window: the number of bytes buffered for a reader, and the initial credit. It is enough to
/// saturate a fast network for half a millisecond.
const ANSWER_BYTES: u32 = 256 << 10;

/// Maximum size of a unary response or of one chunk. Real messages are far smaller.
const PIECE_BYTES_MAX: usize = 256 << 20;

/// The reason that a call failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NoAnswer {
    /// The request had no effect on the server.
    NotSent(String),
    /// The server may have executed the request.
    Unknown(String),
    Unsupported,
    /// The request exceeds the server's pool. It had no effect, and a retry cannot succeed.
    TooLarge,
}

/// The client end of a connection. After it is dropped, the connection closes once all open calls have ended.
pub struct Client(Rc<Shared<Callers>>);

struct Callers {
    asking: Asking,
    answers: BTreeMap<u32, Answer>,
    /// The reason that the connection accepts no new calls.
    closed: Option<String>,
}

/// The part of a response that has been received but not read.
#[derive(Default)]
struct Answer {
    pieces: VecDeque<Vec<u8>>,
    piece: Vec<u8>,
    is_whole: bool,
    end: Option<Result<(), NoAnswer>>,
    reader: Option<Waker>,
}

impl Answer {
    /// Returns the number of additional bytes that the server may send.
    fn room(&self) -> u32 {
        // A partial chunk counts only if complete chunks are waiting. Otherwise a chunk larger than the
        // window could never finish.
        let held: usize = self.pieces.iter().map(Vec::len).sum();
        let held = if held == 0 { 0 } else { held + self.piece.len() };
        ANSWER_BYTES.saturating_sub(u32::try_from(held).unwrap_or(u32::MAX))
    }

    fn wake(&mut self) {
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
    }
}

impl Side for Callers {
    fn wire(&mut self) -> &mut Wire {
        &mut self.asking.wire
    }

    fn is_busy(&self) -> bool {
        self.asking.is_busy()
    }

    fn hear(&mut self) -> Result<(), Reason> {
        while let Some(heard) = self.asking.hear()? {
            match heard {
                Heard::Answer { stream, is_piece, is_last } => self.take(stream, is_piece, is_last),
                Heard::Refused { stream, refusal } => self.close(stream, Err(refusal.into())),
                Heard::Leaving(reason) => {
                    self.closed.get_or_insert_with(|| reason.to_string());
                    self.asking.wire.leave(Reason::Leaving);
                }
            }
        }
        Ok(())
    }

    fn fill(&mut self, now_ms: u64) {
        self.asking.fill(now_ms);
    }

    fn is_over(&mut self) -> bool {
        self.asking.wire.is_leaving() && !self.asking.is_busy()
    }

    fn end(&mut self, why: &str) {
        self.closed.get_or_insert_with(|| why.to_owned());
        for (stream, answer) in &mut self.answers {
            if answer.end.is_none() {
                let no_answer =
                    if self.asking.is_sent(*stream) { NoAnswer::Unknown } else { NoAnswer::NotSent };
                answer.end = Some(Err(no_answer(why.to_owned())));
                answer.wake();
            }
        }
    }
}

impl From<Refusal> for NoAnswer {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::Unsupported => Self::Unsupported,
            Refusal::TooLarge => Self::TooLarge,
            Refusal::Busy => Self::NotSent("the node has no memory available for the request".to_owned()),
            Refusal::GivenUp => Self::Unknown("the node canceled the request".to_owned()),
            Refusal::Broken => {
                Self::Unknown("the node aborted the request before completing the response".to_owned())
            }
        }
    }
}

impl Callers {
    fn take(&mut self, stream: u32, is_piece: bool, is_last: bool) {
        let Some(answer) = self.answers.get_mut(&stream) else { return };
        answer.piece.extend_from_slice(self.asking.payload());
        if answer.piece.len() > PIECE_BYTES_MAX {
            let too_long = format!("response exceeds the limit of {PIECE_BYTES_MAX} bytes");
            self.asking.give_up(stream);
            return self.close(stream, Err(NoAnswer::Unknown(too_long)));
        }
        if is_piece && !answer.is_whole && !answer.piece.is_empty() {
            let piece = std::mem::take(&mut answer.piece);
            answer.pieces.push_back(piece);
            answer.wake();
        }
        if is_last {
            self.close(stream, Ok(()));
        } else {
            self.asking.allow(stream, answer.room());
        }
    }

    fn close(&mut self, stream: u32, end: Result<(), NoAnswer>) {
        if let Some(answer) = self.answers.get_mut(&stream) {
            answer.end = Some(end);
            answer.wake();
        }
    }
}

/// An RPC request. See [`OutgoingRequest`] for the fields.
#[derive(Debug)]
pub struct Request {
    pub call: u16,
    pub is_urgent: bool,
    pub body: Vec<u8>,
    /// How long the caller waits for the response.
    pub time_ms: Option<u64>,
}

impl Client {
    /// Returns the client and the future that drives the connection, which the caller must spawn.
    pub fn new(
        stream: BoxStream,
        agreed: &Agreed,
        clock: Clock,
    ) -> (Self, impl Future<Output = Result<()>> + use<>) {
        let asking = Asking::new(agreed.peer.room, clock());
        let callers = Callers { asking, answers: BTreeMap::new(), closed: None };
        let shared = Shared::new(callers, clock);
        (Self(Rc::clone(&shared)), move_bytes(shared, stream, || ()))
    }

    /// Returns the reason that the connection accepts no new calls, or `None` if it is open.
    pub fn closed(&self) -> Option<String> {
        self.0.with(|callers| callers.closed.clone())
    }

    pub fn is_busy(&self) -> bool {
        self.0.with(|callers| callers.is_busy())
    }

    /// Runs the keepalive check. Call it about once per second. If `keep_alive` is set, the peer is probed
    /// frequently even while no calls are open.
    pub fn tick(&self, is_kept: bool) {
        self.0.tick(is_kept);
    }

    /// Returns how long the outstanding PING has gone without a reply, or 0 if there is none.
    pub fn silent_ms(&self) -> u64 {
        let now_ms = self.0.now_ms();
        self.0.with(|callers| callers.asking.wire.silent_ms(now_ms))
    }

    /// Starts a call with a unary response.
    pub fn ask(&self, request: Request) -> Result<Answered, NoAnswer> {
        self.begin(request, true)
    }

    /// Starts a call with a streaming response. Chunks arrive as fast as the caller reads them.
    pub fn ask_for_pieces(&self, request: Request) -> Result<Answered, NoAnswer> {
        self.begin(request, false)
    }

    fn begin(&self, request: Request, is_whole: bool) -> Result<Answered, NoAnswer> {
        let now_ms = self.0.now_ms();
        let stream = self.0.change(|callers| {
            if let Some(why) = &callers.closed {
                return Err(NoAnswer::NotSent(why.clone()));
            }
            let Request { call, is_urgent, body, time_ms } = request;
            let ends_ms = time_ms.map(|time_ms| now_ms + time_ms);
            let question = Question { call, is_urgent, body, ends_ms, room: ANSWER_BYTES };
            let Some(stream) = callers.asking.ask(question) else {
                callers.closed = Some("the connection has run out of stream IDs".to_owned());
                callers.asking.wire.leave(Reason::Leaving);
                return Err(NoAnswer::NotSent("the request cannot be sent over this connection".to_owned()));
            };
            callers.answers.insert(stream, Answer { is_whole, ..Answer::default() });
            Ok(stream)
        })?;
        Ok(Answered { shared: Rc::clone(&self.0), stream })
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.0.change(|callers| {
            callers.closed.get_or_insert_with(|| "the client closed the connection".to_owned());
            callers.asking.wire.leave(Reason::Leaving);
        });
    }
}

/// A response in flight. Dropping it cancels the call.
pub struct Answered {
    shared: Rc<Shared<Callers>>,
    stream: u32,
}

impl Answered {
    /// Returns the next chunk, or `None` at the end of the response.
    pub async fn next(&mut self) -> Result<Option<Vec<u8>>, NoAnswer> {
        let piece = poll_fn(|cx| {
            self.shared.with(|callers| {
                let Some(answer) = callers.answers.get_mut(&self.stream) else {
                    return Poll::Ready(Ok(None));
                };
                match (answer.pieces.pop_front(), &answer.end) {
                    (Some(piece), _) => Poll::Ready(Ok(Some(piece))),
                    (None, Some(end)) => Poll::Ready(end.clone().map(|()| None)),
                    (None, None) => {
                        answer.reader = Some(cx.waker().clone());
                        Poll::Pending
                    }
                }
            })
        });
        let piece = piece.await?;
        if piece.is_some() {
            self.shared.change(|callers| {
                if let Some(answer) = callers.answers.get(&self.stream) {
                    callers.asking.allow(self.stream, answer.room());
                }
            });
        }
        Ok(piece)
    }

    /// Waits for a unary response and returns it.
    pub async fn whole(&mut self) -> Result<Vec<u8>, NoAnswer> {
        self.next().await?;
        let answer = self.shared.with(|callers| callers.answers.remove(&self.stream));
        Ok(answer.map(|answer| answer.piece).unwrap_or_default())
    }

    /// Returns whether the server may have received the complete request. An incomplete request has no
    /// effect.
    pub fn is_sent(&self) -> bool {
        self.shared.with(|callers| callers.asking.is_sent(self.stream))
    }
}

impl Drop for Answered {
    fn drop(&mut self) {
        let has_end = self
            .shared
            .with(|callers| callers.answers.remove(&self.stream).is_none_or(|answer| answer.end.is_some()));
        if !has_end {
            self.shared.change(|callers| callers.asking.give_up(self.stream));
        }
    }
}
