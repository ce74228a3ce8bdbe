//! RPC server: serves the requests of another node on one connection.

use std::collections::BTreeMap;
use std::future::{Future, poll_fn};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use super::Clock;
use super::driver::{Shared, Side, move_bytes};
use crate::error::Result;
use crate::mux::connection::Wire;
use crate::mux::handshake::Room;
use crate::mux::server::{Asked, Serving};
use crate::mux::{Reason, Refusal};
use crate::pool::{Pool, Reservation};
use crate::socket::BoxStream;

/// The server end of a connection.
pub struct Server(Rc<Shared<Answers>>);

struct Answers {
    serving: Serving,
    /// Memory pool for the requests on this core.
    pool: Pool,
    /// Requests that are still being received.
    halves: BTreeMap<u32, Half>,
    ready: Vec<(u32, Half)>,
    /// Calls that are being handled.
    answers: BTreeMap<u32, Waiting>,
}

struct Half {
    call: u16,
    size: usize,
    body: Vec<u8>,
    memory: Reservation,
}

#[derive(Default)]
struct Waiting {
    is_given_up: bool,
    /// Tasks that are waiting to send a chunk or watching for cancellation.
    wakers: Vec<Waker>,
}

impl Waiting {
    fn wake(&mut self) {
        self.wakers.drain(..).for_each(Waker::wake);
    }

    fn wait<T>(&mut self, cx: &Context<'_>) -> Poll<T> {
        if !self.wakers.iter().any(|waker| waker.will_wake(cx.waker())) {
            self.wakers.push(cx.waker().clone());
        }
        Poll::Pending
    }

    fn give_up(&mut self) {
        self.is_given_up = true;
        self.wake();
    }
}

impl Side for Answers {
    fn wire(&mut self) -> &mut Wire {
        &mut self.serving.wire
    }

    fn is_busy(&self) -> bool {
        self.serving.is_busy()
    }

    fn hear(&mut self) -> Result<(), Reason> {
        while let Some(asked) = self.serving.hear()? {
            match asked {
                Asked::Call { stream, call, size } => {
                    let size = size as usize;
                    let Ok(memory) = self.pool.try_reserve(size as u64) else {
                        let can_fit = size as u64 <= self.pool.limit();
                        self.serving
                            .end(stream, Some(if can_fit { Refusal::Busy } else { Refusal::TooLarge }));
                        continue;
                    };
                    let mut body = Vec::with_capacity(size);
                    body.extend_from_slice(self.serving.payload());
                    self.halves.insert(stream, Half { call, size, body, memory });
                    self.check_whole(stream);
                }
                Asked::Request { stream } => {
                    if let Some(half) = self.halves.get_mut(&stream) {
                        half.body.extend_from_slice(self.serving.payload());
                        self.check_whole(stream);
                    }
                }
                Asked::GivenUp { stream } => self.give_up(stream),
                // The client closes the connection once it has all its responses.
                Asked::Leaving(_) => {}
            }
        }
        Ok(())
    }

    fn fill(&mut self, now_ms: u64) {
        self.serving.fill(now_ms);
        for stream in self.serving.take_drained() {
            if let Some(waiting) = self.answers.get_mut(&stream) {
                waiting.wake();
            }
        }
    }

    /// Always returns `false`, because calls may be in flight until the client closes the connection.
    fn is_over(&mut self) -> bool {
        false
    }

    fn end(&mut self, _: &str) {
        self.halves.clear();
        self.answers.values_mut().for_each(Waiting::give_up);
    }
}

impl Answers {
    fn check_whole(&mut self, stream: u32) {
        if let Some(half) = self.halves.remove(&stream) {
            if half.body.len() < half.size {
                self.halves.insert(stream, half);
            } else {
                self.answers.insert(stream, Waiting::default());
                self.ready.push((stream, half));
            }
        }
    }

    fn give_up(&mut self, stream: u32) {
        self.halves.remove(&stream);
        if let Some(waiting) = self.answers.get_mut(&stream) {
            waiting.give_up();
        }
    }
}

/// A completely received request.
pub struct Request {
    pub call: u16,
    pub body: Vec<u8>,
    pub answer: Answer,
    /// Memory reserved for the body. Hold it as long as the body, or data derived from it, is alive.
    pub memory: Reservation,
}

impl Server {
    /// Returns the server and the future that drives the connection, which the caller must spawn. `limits`
    /// must be the limits advertised in the handshake. `serve` is called with each request and must not
    /// block.
    pub fn new(
        stream: BoxStream,
        room: Room,
        pool: Pool,
        clock: Clock,
        serve: impl Fn(Request) + 'static,
    ) -> (Self, impl Future<Output = Result<()>>) {
        let answers = Answers {
            serving: Serving::new(room, clock()),
            pool,
            halves: BTreeMap::new(),
            ready: Vec::new(),
            answers: BTreeMap::new(),
        };
        let shared = Shared::new(answers, clock);
        let asked = Rc::clone(&shared);
        let moving = move_bytes(Rc::clone(&shared), stream, move || {
            for (stream, half) in asked.with(|answers| std::mem::take(&mut answers.ready)) {
                let answer = Answer { pieces: Pieces { shared: Rc::clone(&asked), stream } };
                serve(Request { call: half.call, body: half.body, answer, memory: half.memory });
            }
        });
        (Self(shared), moving)
    }

    /// Cancels expired calls and runs the keepalive check. Call it about once per second.
    pub fn tick(&self) {
        let now_ms = self.0.now_ms();
        let overdue = self.0.with(|answers| answers.serving.overdue(now_ms));
        if !overdue.is_empty() {
            self.0.change(|answers| overdue.into_iter().for_each(|stream| answers.give_up(stream)));
        }
        self.0.tick(false);
    }

    /// Asks the client to start no new calls. The client closes the connection once it has all its responses.
    pub fn finish(&self) {
        self.0.change(|answers| answers.serving.wire.leave(Reason::Leaving));
    }
}

/// The handle for responding to a request. Dropping it before [`end`](Self::end) aborts the call.
pub struct Answer {
    pieces: Pieces,
}

impl Answer {
    pub fn pieces(&self) -> Pieces {
        self.pieces.clone()
    }

    /// Resolves when the call is canceled.
    pub fn given_up(&self) -> impl Future<Output = ()> + use<> {
        let Pieces { shared, stream } = self.pieces.clone();
        poll_fn(move |cx| {
            shared.with(|answers| match answers.answers.get_mut(&stream) {
                Some(waiting) if !waiting.is_given_up => waiting.wait(cx),
                _ => Poll::Ready(()),
            })
        })
    }

    /// Completes the response.
    pub fn end(self) {
        self.pieces.end(None);
    }
}

impl Drop for Answer {
    fn drop(&mut self) {
        // This has no effect if the response has already ended.
        self.pieces.end(Some(Refusal::Broken));
        self.pieces.shared.with(|answers| answers.answers.remove(&self.pieces.stream));
    }
}

/// Sends the chunks of a response.
#[derive(Clone)]
pub struct Pieces {
    shared: Rc<Shared<Answers>>,
    stream: u32,
}

impl Pieces {
    /// Waits until the previous chunk has been framed, then queues this one. Returns `false` if the call was
    /// canceled.
    pub async fn send(&self, piece: Vec<u8>) -> bool {
        let has_room = poll_fn(|cx| {
            self.shared.with(|answers| match answers.answers.get_mut(&self.stream) {
                Some(waiting) if !waiting.is_given_up => match answers.serving.is_full(self.stream) {
                    true => waiting.wait(cx),
                    false => Poll::Ready(true),
                },
                _ => Poll::Ready(false),
            })
        });
        has_room.await && self.shared.change(|answers| answers.serving.send(self.stream, piece))
    }

    /// Rejects the call because its method is not supported.
    pub fn refuse(&self) {
        self.end(Some(Refusal::Unsupported));
    }

    fn end(&self, refusal: Option<Refusal>) {
        self.shared.change(|answers| answers.serving.end(self.stream, refusal));
    }
}
