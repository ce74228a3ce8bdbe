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
use crate::mux::CloseReason;
use crate::mux::connection::FramedConnection;
use crate::mux::send_window::{Pacer, SharedWindow};
use crate::socket::BoxStream;

/// Number of read and write rounds before the driver yields. At 64 KiB each, they take about 0.25 ms in
/// total.
const ROUNDS_PER_POLL: u32 = 8;

/// The client or server side of a connection, including the tasks that wait on it.
pub trait ConnectionSide {
    fn framed_connection(&mut self) -> &mut FramedConnection;
    /// Returns whether any call is open.
    fn is_busy(&self) -> bool;
    /// Processes the received frames.
    fn process_input(&mut self) -> Result<(), CloseReason>;
    /// Writes pending frames to the output buffer.
    fn write_frames(&mut self, now_ms: u64);
    /// Returns whether this side may close the connection.
    fn can_close(&mut self) -> bool;
    /// Fails all open calls because the connection has closed.
    fn on_closed(&mut self, reason: &str);
}

/// Connection state shared between the driver and the calls.
pub struct Shared<S: ConnectionSide> {
    side: RefCell<S>,
    clock: Clock,
    driver_waker: RefCell<Option<Waker>>,
    /// A keepalive failure found by `tick`, which the driver reports on its next poll.
    keepalive_error: Cell<Option<CloseReason>>,
    /// Whether all written data has been flushed. A TLS stream buffers it until then.
    is_flushed: Cell<bool>,
}

impl<S: ConnectionSide> Shared<S> {
    pub(crate) fn new(side: S, clock: Clock) -> Rc<Self> {
        let (side, is_flushed) = (RefCell::new(side), Cell::new(true));
        let (driver_waker, keepalive_error) = Default::default();
        Rc::new(Self { side, clock, driver_waker, keepalive_error, is_flushed })
    }

    pub(crate) fn now_ms(&self) -> u64 {
        (self.clock)()
    }

    /// Runs `f` on the client or server state without waking the driver. Use it if `f` produces nothing to
    /// send.
    pub(crate) fn with<T>(&self, f: impl FnOnce(&mut S) -> T) -> T {
        f(&mut self.side.borrow_mut())
    }

    /// Runs `f` on the client or server state and wakes the driver to send any new output.
    pub(crate) fn update<T>(&self, f: impl FnOnce(&mut S) -> T) -> T {
        let result = self.with(f);
        self.wake();
        result
    }

    pub(crate) fn pace(&self, window: Box<dyn SharedWindow>) {
        self.update(|side| side.framed_connection().pacer = Some(Pacer::new(window)));
    }

    pub(crate) fn wake(&self) {
        if let Some(driver) = self.driver_waker.take() {
            driver.wake();
        }
    }

    /// Runs the keepalive check. See [`FramedConnection::tick`].
    pub(crate) fn tick(&self, expects_response: bool) {
        let now_ms = self.now_ms();
        let result = self.with(|side| {
            let expects_response = expects_response || side.is_busy();
            side.framed_connection().tick(now_ms, expects_response)
        });
        self.keepalive_error.set(result.err());
        if result != Ok(false) {
            self.wake();
        }
    }

    pub(crate) fn poll(&self, stream: &mut BoxStream, cx: &mut Context<'_>) -> Poll<Result<()>> {
        *self.driver_waker.borrow_mut() = Some(cx.waker().clone());
        let mut side = self.side.borrow_mut();
        if let Some(pacer) = &mut side.framed_connection().pacer {
            pacer.set_waker(cx.waker());
        }
        let result = match self.keepalive_error.get() {
            Some(reason) => Err(reason.into()),
            None => self.poll_io(&mut *side, stream, cx),
        };
        match result {
            Ok(polled) => polled.map(Ok),
            Err(error) => {
                if let Some(reason) = error.reason {
                    // Send the reason to the peer if the socket accepts it without blocking.
                    side.framed_connection().go_away(reason);
                    side.framed_connection().write_control_frames();
                    let _ = Pin::new(stream).poll_write(cx, side.framed_connection().unsent());
                }
                Poll::Ready(Err(error.error))
            }
        }
    }

    fn poll_io(&self, side: &mut S, stream: &mut BoxStream, cx: &mut Context<'_>) -> IoProgress {
        let now_ms = self.now_ms();
        // A direction that returned `Pending` has registered the waker and is not polled again.
        let (mut may_read, mut may_write) = (true, true);
        for _ in 0..ROUNDS_PER_POLL {
            if may_read {
                match Pin::new(&mut *stream).poll_read(cx, side.framed_connection().read_buffer())? {
                    Poll::Ready(0) if side.is_busy() => {
                        return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
                    }
                    Poll::Ready(0) => return Ok(Poll::Ready(())),
                    Poll::Ready(count) => {
                        side.framed_connection().mark_received(count, now_ms);
                        side.process_input()?;
                    }
                    Poll::Pending => may_read = false,
                }
            }
            side.write_frames(now_ms);
            let has_unsent = !side.framed_connection().unsent().is_empty();
            if may_write && has_unsent {
                match Pin::new(&mut *stream).poll_write(cx, side.framed_connection().unsent())? {
                    Poll::Ready(count) => {
                        side.framed_connection().mark_sent(count);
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
                return match side.can_close() && side.framed_connection().unsent().is_empty() {
                    true => Ok(Pin::new(&mut *stream).poll_close(cx)?),
                    false => Ok(Poll::Pending),
                };
            }
        }
        cx.waker().wake_by_ref();
        Ok(Poll::Pending)
    }
}

type IoProgress = Result<Poll<()>, Failure>;

struct Failure {
    error: Error,
    /// The reason to send to the peer in a GOAWAY.
    reason: Option<CloseReason>,
}

impl From<CloseReason> for Failure {
    fn from(reason: CloseReason) -> Self {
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
pub(crate) async fn drive_connection<S: ConnectionSide>(
    shared: Rc<Shared<S>>,
    mut stream: BoxStream,
    mut after_poll: impl FnMut(),
) -> Result<()> {
    struct CloseGuard<S: ConnectionSide>(Rc<Shared<S>>);
    impl<S: ConnectionSide> Drop for CloseGuard<S> {
        fn drop(&mut self) {
            self.0.with(|side| {
                side.on_closed("the connection was closed");
                // Calls may keep the state alive, but must not keep a share of the send window.
                side.framed_connection().pacer = None;
            });
        }
    }
    let guard = CloseGuard(shared);
    let result = poll_fn(|cx| {
        let polled = guard.0.poll(&mut stream, cx);
        after_poll();
        polled
    });
    let result = result.await;
    if let Err(error) = &result {
        guard.0.with(|side| side.on_closed(&error.to_string()));
    }
    result
}
