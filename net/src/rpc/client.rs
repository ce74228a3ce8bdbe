//! Asks another node.

use std::collections::{BTreeMap, VecDeque};
use std::future::{Future, poll_fn};
use std::rc::Rc;
use std::task::{Poll, Waker};

use super::Clock;
use super::moving::{Shared, Side, move_bytes};
use crate::error::Result;
use crate::mux::asking::{Asking, Heard, Question};
use crate::mux::connection::Wire;
use crate::mux::handshake::Agreed;
use crate::mux::{Reason, Refusal};
use crate::socket::BoxStream;

/// Bytes of an answer that wait until its reader takes them; also what comes before anybody has looked. Enough to fill a fast
/// network for half a millisecond.
const ANSWER_BYTES: u32 = 256 << 10;

/// A whole answer, or one piece of it. Nothing that nodes say to each other is near that.
const PIECE_BYTES_MAX: usize = 256 << 20;

/// Why there is no answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NoAnswer {
    /// Nothing has happened on the other side.
    NotSent(String),
    /// It may have been done.
    Unknown(String),
    Unsupported,
    /// The request exceeds the other side's pool. Nothing has happened there, and a retry cannot succeed.
    TooLarge,
}

/// A connection that can be asked. Dropped, it ends when all answers have.
pub struct Client(Rc<Shared<Callers>>);

struct Callers {
    asking: Asking,
    answers: BTreeMap<u32, Answer>,
    /// Why nothing more is asked here.
    closed: Option<String>,
}

/// What came of an answer and was not taken.
#[derive(Default)]
struct Answer {
    pieces: VecDeque<Vec<u8>>,
    piece: Vec<u8>,
    is_whole: bool,
    end: Option<Result<(), NoAnswer>>,
    reader: Option<Waker>,
}

impl Answer {
    /// How much more may come.
    fn room(&self) -> u32 {
        // One that is still without an end must get on; those that are whole wait for the reader.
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
            Refusal::Busy => Self::NotSent("the node has no room for it now".to_owned()),
            Refusal::GivenUp => Self::Unknown("the node has given it up".to_owned()),
            Refusal::Broken => Self::Unknown("the node began it and ended it early".to_owned()),
        }
    }
}

impl Callers {
    fn take(&mut self, stream: u32, is_piece: bool, is_last: bool) {
        let Some(answer) = self.answers.get_mut(&stream) else { return };
        answer.piece.extend_from_slice(self.asking.payload());
        if answer.piece.len() > PIECE_BYTES_MAX {
            let too_long = format!("an answer of more than {PIECE_BYTES_MAX} bytes");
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

/// What is asked; see [`Question`].
#[derive(Debug)]
pub struct Request {
    pub call: u16,
    pub is_urgent: bool,
    pub body: Vec<u8>,
    /// How long the answer is of use, in ms.
    pub time_ms: Option<u64>,
}

impl Client {
    /// The connection, and what moves its bytes until it ends: to be spawned.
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

    /// Why nothing can be asked here any more.
    pub fn closed(&self) -> Option<String> {
        self.0.with(|callers| callers.closed.clone())
    }

    pub fn is_busy(&self) -> bool {
        self.0.with(|callers| callers.is_busy())
    }

    /// Call about once a second. `is_kept`: the other side's life matters also while nothing is asked.
    pub fn tick(&self, is_kept: bool) {
        self.0.tick(is_kept);
    }

    /// For how long the other side has been asked for a sign of life in vain.
    pub fn silent_ms(&self) -> u64 {
        let now_ms = self.0.now_ms();
        self.0.with(|callers| callers.asking.wire.silent_ms(now_ms))
    }

    /// Asks for an answer that comes as one.
    pub fn ask(&self, request: Request) -> Result<Answered, NoAnswer> {
        self.begin(request, true)
    }

    /// Asks for an answer that comes in pieces, as fast as they are taken.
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
                callers.closed = Some("the connection has no more numbers".to_owned());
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
            callers.closed.get_or_insert_with(|| "the connection was given up".to_owned());
            callers.asking.wire.leave(Reason::Leaving);
        });
    }
}

/// An answer on its way. Dropping it gives it up.
pub struct Answered {
    shared: Rc<Shared<Callers>>,
    stream: u32,
}

impl Answered {
    /// The next piece; `None`: that was all.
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

    /// The whole of an answer that comes as one.
    pub async fn whole(&mut self) -> Result<Vec<u8>, NoAnswer> {
        self.next().await?;
        let answer = self.shared.with(|callers| callers.answers.remove(&self.stream));
        Ok(answer.map(|answer| answer.piece).unwrap_or_default())
    }

    /// Whether the other side may have the whole request. What it has not has no effect there.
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
