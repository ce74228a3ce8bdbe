//! RPC server: serves the requests of another node on one connection.

use std::collections::BTreeMap;
use std::future::{Future, poll_fn};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use tidemark_memory::{Pool, Reservation};

use super::Clock;
use super::driver::{ConnectionSide, Shared, drive_connection};
use crate::error::Result;
use crate::mux::connection::FramedConnection;
use crate::mux::handshake::RequestLimits;
use crate::mux::send_window::SharedWindow;
use crate::mux::server::{ServerEvent, ServerState};
use crate::mux::{CloseReason, ResetCode};
use crate::socket::BoxStream;

/// The server end of a connection.
pub struct Server(Rc<Shared<ServerSide>>);

struct ServerSide {
    mux: ServerState,
    /// Memory pool for the requests on this core.
    pool: Pool,
    /// Requests that are still being received.
    receiving: BTreeMap<u32, IncomingRequest>,
    /// Complete requests, with their stream IDs, that have not been passed to the `serve` callback yet.
    ready: Vec<(u32, IncomingRequest)>,
    /// Calls that are being handled.
    handlers: BTreeMap<u32, HandlerState>,
}

struct IncomingRequest {
    method: u16,
    has_deadline: bool,
    size: usize,
    body: Vec<u8>,
    memory: Reservation,
}

#[derive(Default)]
struct HandlerState {
    is_canceled: bool,
    /// Tasks that are waiting to send a chunk or watching for cancellation.
    wakers: Vec<Waker>,
}

impl HandlerState {
    fn wake(&mut self) {
        self.wakers.drain(..).for_each(Waker::wake);
    }

    fn wait<T>(&mut self, cx: &Context<'_>) -> Poll<T> {
        if !self.wakers.iter().any(|waker| waker.will_wake(cx.waker())) {
            self.wakers.push(cx.waker().clone());
        }
        Poll::Pending
    }

    fn cancel(&mut self) {
        self.is_canceled = true;
        self.wake();
    }
}

impl ConnectionSide for ServerSide {
    fn framed_connection(&mut self) -> &mut FramedConnection {
        &mut self.mux.wire
    }

    fn is_busy(&self) -> bool {
        self.mux.is_busy()
    }

    fn process_input(&mut self) -> Result<(), CloseReason> {
        while let Some(event) = self.mux.next_event()? {
            match event {
                ServerEvent::Call { stream, method, size } => {
                    let size = size as usize;
                    let Ok(memory) = self.pool.try_reserve(size as u64) else {
                        self.mux.end(stream, Some(refusal(&self.pool, size as u64)));
                        continue;
                    };
                    let (body, has_deadline) = (Vec::with_capacity(size), self.mux.has_deadline(stream));
                    self.receive(stream, IncomingRequest { method, has_deadline, size, body, memory });
                }
                ServerEvent::RequestData { stream } => {
                    if let Some(request) = self.receiving.remove(&stream) {
                        self.receive(stream, request);
                    }
                }
                ServerEvent::Canceled { stream } => self.cancel(stream),
                // The client closes the connection once it has all its responses.
                ServerEvent::GoAway(_) => {}
            }
        }
        Ok(())
    }

    fn write_frames(&mut self, now_ms: u64) {
        self.mux.write_frames(now_ms);
        for stream in self.mux.take_drained() {
            if let Some(handler) = self.handlers.get_mut(&stream) {
                handler.wake();
            }
        }
    }

    /// Always returns `false`, because calls may be in flight until the client closes the connection.
    fn can_close(&mut self) -> bool {
        false
    }

    fn on_closed(&mut self, _: &str) {
        self.receiving.clear();
        self.handlers.values_mut().for_each(HandlerState::cancel);
    }
}

impl ServerSide {
    /// Adds the last payload to `request`, and dispatches it if it is complete.
    fn receive(&mut self, stream: u32, mut request: IncomingRequest) {
        request.body.extend_from_slice(self.mux.payload());
        if request.body.len() < request.size {
            self.receiving.insert(stream, request);
        } else {
            self.handlers.insert(stream, HandlerState::default());
            self.ready.push((stream, request));
        }
    }

    fn cancel(&mut self, stream: u32) {
        self.receiving.remove(&stream);
        if let Some(handler) = self.handlers.get_mut(&stream) {
            handler.cancel();
        }
    }
}

/// Returns the code for a request of `bytes` for which `pool` has no room.
fn refusal(pool: &Pool, bytes: u64) -> ResetCode {
    if bytes <= pool.limit() { ResetCode::Busy } else { ResetCode::TooLarge }
}

/// A completely received request.
pub struct Request {
    pub method: u16,
    /// Whether the client stops waiting at a fixed time, even if the call makes progress.
    pub has_deadline: bool,
    pub body: Vec<u8>,
    pub responder: Responder,
    /// Memory reserved for the body. Hold it as long as the body, or data derived from it, is alive.
    pub memory: Reservation,
}

impl Server {
    /// Returns the server and the future that drives the connection, which the caller must spawn. `limits`
    /// must be the limits advertised in the handshake. `serve` is called with each request and must not
    /// block.
    pub fn new(
        stream: BoxStream,
        limits: RequestLimits,
        pool: Pool,
        clock: Clock,
        serve: impl Fn(Request) + 'static,
    ) -> (Self, impl Future<Output = Result<()>>) {
        let side = ServerSide {
            mux: ServerState::new(limits, clock()),
            pool,
            receiving: BTreeMap::new(),
            ready: Vec::new(),
            handlers: BTreeMap::new(),
        };
        let shared = Shared::new(side, clock);
        let driver_shared = Rc::clone(&shared);
        let driver = drive_connection(Rc::clone(&shared), stream, move || {
            for (stream, request) in driver_shared.with(|side| std::mem::take(&mut side.ready)) {
                let IncomingRequest { method, has_deadline, body, memory, .. } = request;
                let sender = ChunkSender { shared: Rc::clone(&driver_shared), stream };
                serve(Request { method, has_deadline, body, responder: Responder { sender }, memory });
            }
        });
        (Self(shared), driver)
    }

    /// Makes responses wait for room in `window`.
    pub fn pace(&self, window: Box<dyn SharedWindow>) {
        self.0.pace(window);
    }

    /// Returns whether a request for `method` that has no deadline has arrived only in part.
    pub fn is_receiving_without_deadline(&self, method: u16) -> bool {
        self.0.with(|side| side.receiving.values().any(|it| it.method == method && !it.has_deadline))
    }

    /// Cancels expired calls and runs the keepalive checks. Call it about once per second.
    pub fn tick(&self) {
        let now_ms = self.0.now_ms();
        let expired = self.0.with(|side| side.mux.cancel_expired(now_ms));
        if !expired.is_empty() {
            self.0.update(|side| expired.into_iter().for_each(|stream| side.cancel(stream)));
        }
        if self.0.with(|side| side.mux.keep_responses_alive(now_ms)) {
            self.0.wake();
        }
        self.0.tick(false);
    }

    /// Frees the buffers if the connection is idle. Returns the size of the buffers that remain.
    pub fn trim(&self) -> usize {
        self.0.with(|side| side.mux.wire.trim(self.0.now_ms()))
    }

    /// Asks the client to start no new calls. The client closes the connection once it has all its responses.
    pub fn begin_shutdown(&self) {
        self.0.update(|side| side.mux.wire.go_away(CloseReason::GoingAway));
    }
}

impl Request {
    /// Charges the request for `bytes` in all. If its pool has no room, refuses it as if it had arrived with
    /// that size, and returns `None`.
    pub fn grow_to(mut self, bytes: u64) -> Option<Self> {
        if self.memory.resize(bytes.max(self.memory.bytes())).is_err() {
            self.responder.sender.end(Some(refusal(self.memory.account(), bytes)));
            return None;
        }
        Some(self)
    }
}

/// The handle for responding to a request. Dropping it before [`end`](Self::end) aborts the call.
pub struct Responder {
    sender: ChunkSender,
}

impl Responder {
    pub fn sender(&self) -> ChunkSender {
        self.sender.clone()
    }

    /// Resolves when the call is canceled.
    pub fn canceled(&self) -> impl Future<Output = ()> + use<> {
        let ChunkSender { shared, stream } = self.sender.clone();
        poll_fn(move |cx| {
            shared.with(|side| match side.handlers.get_mut(&stream) {
                Some(handler) if !handler.is_canceled => handler.wait(cx),
                _ => Poll::Ready(()),
            })
        })
    }

    /// Completes the response.
    pub fn end(self) {
        self.sender.end(None);
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        // This has no effect if the response has already ended.
        self.sender.end(Some(ResetCode::Aborted));
        self.sender.shared.with(|side| side.handlers.remove(&self.sender.stream));
    }
}

/// Sends the chunks of a response.
#[derive(Clone)]
pub struct ChunkSender {
    shared: Rc<Shared<ServerSide>>,
    stream: u32,
}

impl ChunkSender {
    /// Waits until the previous chunk has been written to the connection's output buffer, then queues this
    /// one. Returns `false` if the call was canceled.
    pub async fn send(&self, chunk: Vec<u8>) -> bool {
        let is_ready = poll_fn(|cx| {
            self.shared.with(|side| match side.handlers.get_mut(&self.stream) {
                Some(handler) if !handler.is_canceled => match side.mux.has_queued_chunks(self.stream) {
                    true => handler.wait(cx),
                    false => Poll::Ready(true),
                },
                _ => Poll::Ready(false),
            })
        });
        is_ready.await && self.shared.update(|side| side.mux.send(self.stream, chunk))
    }

    /// Rejects the call because its method is not supported.
    pub fn reject_unsupported(&self) {
        self.end(Some(ResetCode::Unsupported));
    }

    fn end(&self, code: Option<ResetCode>) {
        self.shared.update(|side| side.mux.end(self.stream, code));
    }
}
