//! The connection driver: a single future that polls both directions of a stream.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use futures_lite::{AsyncRead, AsyncWrite};

use super::Clock;
use crate::error::{Error, Result};
use crate::mux::Reason;
use crate::mux::connection::Wire;
use crate::socket::BoxStream;

/// Number of read and write rounds before the driver yields. At 64 KiB each, they take about 0.25 ms in
/// total.
const ROUNDS: u32 = 8;

/// The client or server side of a connection, including the tasks that wait on it.
pub trait Side {
    fn wire(&mut self) -> &mut Wire;
    /// Returns whether any call is open.
    fn is_busy(&self) -> bool;
    /// Processes the received frames.
    fn hear(&mut self) -> Result<(), Reason>;
    /// Writes pending frames to the output buffer.
    fn fill(&mut self, now_ms: u64);
    /// Returns whether this side may close the connection.
    fn is_over(&mut self) -> bool;
    /// Fails all open calls because the connection has closed.
    fn end(&mut self, why: &str);
}

/// Connection state shared between the driver and the calls.
pub struct Shared<S: Side> {
    side: RefCell<S>,
    clock: Clock,
    mover: RefCell<Option<Waker>>,
    /// A keepalive failure found by `tick`, which the driver reports on its next poll.
    failed: Cell<Option<Reason>>,
    /// Tracked because a TLS stream buffers written data until it is flushed.
    is_flushed: Cell<bool>,
}

impl<S: Side> Shared<S> {
    pub fn new(side: S, clock: Clock) -> Rc<Self> {
        let (mover, failed) = Default::default();
        Rc::new(Self { side: RefCell::new(side), clock, mover, failed, is_flushed: Cell::new(true) })
    }

    pub fn now_ms(&self) -> u64 {
        (self.clock)()
    }

    /// Runs `f` on the side without waking the driver. Use it if there is nothing new to send.
    pub fn with<T>(&self, look: impl FnOnce(&mut S) -> T) -> T {
        look(&mut self.side.borrow_mut())
    }

    /// Runs `f` on the side and wakes the driver to send any new output.
    pub fn change<T>(&self, f: impl FnOnce(&mut S) -> T) -> T {
        let result = self.with(f);
        self.wake();
        result
    }

    fn wake(&self) {
        let mover = self.mover.borrow_mut().take();
        if let Some(mover) = mover {
            mover.wake();
        }
    }

    /// Runs the keepalive check. See [`Wire::tick`].
    pub fn tick(&self, is_awaited: bool) {
        let now_ms = self.now_ms();
        let ticked = self.with(|side| {
            let is_awaited = is_awaited || side.is_busy();
            side.wire().tick(now_ms, is_awaited)
        });
        self.failed.set(ticked.err());
        if ticked != Ok(false) {
            self.wake();
        }
    }

    pub fn poll(&self, stream: &mut BoxStream, cx: &mut Context<'_>) -> Poll<Result<()>> {
        *self.mover.borrow_mut() = Some(cx.waker().clone());
        let mut side = self.side.borrow_mut();
        let moved = match self.failed.get() {
            Some(reason) => Err(reason.into()),
            None => self.move_both_ways(&mut *side, stream, cx),
        };
        match moved {
            Ok(polled) => polled.map(Ok),
            Err(error) => {
                if let Some(reason) = error.reason {
                    // Send the reason to the peer if the socket accepts it without blocking.
                    side.wire().leave(reason);
                    side.wire().put_own();
                    let _ = Pin::new(stream).poll_write(cx, side.wire().unsent());
                }
                Poll::Ready(Err(error.error))
            }
        }
    }

    fn move_both_ways(&self, side: &mut S, stream: &mut BoxStream, cx: &mut Context<'_>) -> Moved {
        let now_ms = self.now_ms();
        // A direction that returned `Pending` has registered the waker and is not polled again.
        let (mut may_read, mut may_write) = (true, true);
        for _ in 0..ROUNDS {
            if may_read {
                match Pin::new(&mut *stream).poll_read(cx, side.wire().space())? {
                    Poll::Ready(0) if side.is_busy() => {
                        return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
                    }
                    Poll::Ready(0) => return Ok(Poll::Ready(())),
                    Poll::Ready(count) => {
                        side.wire().filled(count, now_ms);
                        side.hear()?;
                    }
                    Poll::Pending => may_read = false,
                }
            }
            side.fill(now_ms);
            let has_unsent = !side.wire().unsent().is_empty();
            if may_write && has_unsent {
                match Pin::new(&mut *stream).poll_write(cx, side.wire().unsent())? {
                    Poll::Ready(count) => {
                        side.wire().sent(count);
                        self.is_flushed.set(false);
                    }
                    Poll::Pending => may_write = false,
                }
            }
            // After a successful write, loop again, because there may be space for more frames.
            if !may_read && (!may_write || !has_unsent) {
                if !self.is_flushed.get() {
                    if Pin::new(&mut *stream).poll_flush(cx)?.is_pending() {
                        return Ok(Poll::Pending);
                    }
                    self.is_flushed.set(true);
                }
                return match side.is_over() && side.wire().unsent().is_empty() {
                    true => Ok(Pin::new(&mut *stream).poll_close(cx)?),
                    false => Ok(Poll::Pending),
                };
            }
        }
        cx.waker().wake_by_ref();
        Ok(Poll::Pending)
    }
}

type Moved = Result<Poll<()>, Failure>;

struct Failure {
    error: Error,
    /// The reason to send to the peer in a GOAWAY.
    reason: Option<Reason>,
}

impl From<Reason> for Failure {
    fn from(reason: Reason) -> Self {
        Self { error: Error::Protocol(reason.to_string()), reason: Some(reason) }
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self { error: error.into(), reason: None }
    }
}

/// Drives a connection until it closes, then fails all open calls. Dropping the future also fails them. Calls
/// `after_poll` after each poll.
pub async fn move_bytes<S: Side>(
    shared: Rc<Shared<S>>,
    mut stream: BoxStream,
    mut after: impl FnMut(),
) -> Result<()> {
    struct Ending<S: Side>(Rc<Shared<S>>);
    impl<S: Side> Drop for Ending<S> {
        fn drop(&mut self) {
            self.0.with(|side| side.end("the connection was closed"));
        }
    }
    let ending = Ending(shared);
    let moved = poll_fn(|cx| {
        let polled = ending.0.poll(&mut stream, cx);
        after();
        polled
    });
    let moved = moved.await;
    if let Err(error) = &moved {
        ending.0.with(|side| side.end(&error.to_string()));
    }
    moved
}
