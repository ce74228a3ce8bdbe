//! One thread's source of events: an io_uring ring or an epoll instance. It wakes the tasks that wait for
//! sockets, and it is where the thread sleeps.
//!
//! Sockets are read and written with nonblocking calls on both backends. Input therefore stays in the kernel
//! until its connection has memory for it, and a waiting connection holds no buffer.

mod epoll;
mod ring;

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use rustix::event::{EventfdFlags, eventfd};
use socket2::Socket;
use tidemark_ring::Ring;

pub(super) use tidemark_ring::Direction;

thread_local! {
    static CURRENT: RefCell<Option<Rc<Reactor>>> = const { RefCell::new(None) };
}

/// Waits for sockets, a deadline or a [`Notifier`].
pub struct Reactor {
    backend: Backend<ring::Events, Rc<epoll::Events>>,
    notifier: Notifier,
}

enum Backend<R, E> {
    Ring(R),
    Epoll(E),
}

/// Ends a reactor's current or next wait, from any thread.
#[derive(Clone)]
pub struct Notifier(Arc<OwnedFd>);

impl Notifier {
    pub fn notify(&self) {
        // The write fails or blocks only if the 64-bit counter overflows.
        let _ = rustix::io::write(&self.0, &1u64.to_ne_bytes());
    }
}

impl Reactor {
    /// Creates this thread's reactor, which all sockets of the thread then use. It uses the thread's [`Ring`]
    /// if there is one, and epoll otherwise.
    pub fn install() -> io::Result<Rc<Self>> {
        // Blocking, because older kernels do not let a ring wait for a nonblocking file.
        let eventfd = Arc::new(eventfd(0, EventfdFlags::CLOEXEC)?);
        let backend = match Ring::current() {
            Some(ring) => Backend::Ring(ring::Events::new(ring, Arc::clone(&eventfd))),
            None => Backend::Epoll(Rc::new(epoll::Events::new(&eventfd)?)),
        };
        let reactor = Rc::new(Self { backend, notifier: Notifier(eventfd) });
        let previous = CURRENT.replace(Some(Rc::clone(&reactor)));
        assert!(previous.is_none(), "BUG: the thread already has a reactor");
        Ok(reactor)
    }

    pub fn notifier(&self) -> Notifier {
        self.notifier.clone()
    }

    /// Wakes the tasks whose events have occurred, without waiting.
    pub fn poll(&self) {
        match &self.backend {
            Backend::Ring(events) => events.ring.poll(),
            Backend::Epoll(events) => events.poll(),
        }
    }

    /// Like [`Self::poll`], but first waits for an event or for `deadline`. May return early.
    pub fn wait(&self, deadline: Option<Instant>) {
        match &self.backend {
            Backend::Ring(events) => events.wait(deadline),
            Backend::Epoll(events) => events.wait(deadline),
        }
    }
}

/// A nonblocking socket that waits in this thread's reactor. One task may wait in each direction.
///
/// Invariant: a direction is marked as blocked only after a system call has shown that it is.
pub(super) struct Registered(Backend<ring::Watched, epoll::Watched>);

impl Registered {
    /// `socket` must be nonblocking.
    pub(super) fn new(socket: Socket) -> io::Result<Self> {
        let reactor = CURRENT.with_borrow(Option::clone).expect("BUG: the thread has no reactor");
        Ok(Self(match &reactor.backend {
            Backend::Ring(events) => Backend::Ring(ring::Watched::new(&events.ring, socket)),
            Backend::Epoll(events) => Backend::Epoll(epoll::Watched::new(events, socket)?),
        }))
    }

    pub(super) fn socket(&self) -> &Socket {
        match &self.0 {
            Backend::Ring(watched) => &watched.socket,
            Backend::Epoll(watched) => &watched.socket,
        }
    }

    /// Returns the result of `call`, or wakes the task once the socket is ready.
    pub(super) fn poll<T>(
        &self,
        direction: Direction,
        cx: &mut Context<'_>,
        mut call: impl FnMut(&Socket) -> io::Result<T>,
    ) -> Poll<io::Result<T>> {
        loop {
            ready!(match &self.0 {
                Backend::Ring(watched) => watched.poll_unblocked(direction, cx),
                Backend::Epoll(watched) => watched.poll_unblocked(direction, cx),
            });
            match call(self.socket()) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => match &self.0 {
                    Backend::Ring(watched) => watched.mark_blocked(direction),
                    Backend::Epoll(watched) => watched.mark_blocked(direction),
                },
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                result => {
                    if let (Backend::Ring(watched), Direction::Write) = (&self.0, direction) {
                        watched.record_write();
                    }
                    return Poll::Ready(result);
                }
            }
        }
    }

    /// Waits until the socket is ready, and returns the result of `call`.
    pub(super) async fn run<T>(
        &self,
        direction: Direction,
        mut call: impl FnMut(&Socket) -> io::Result<T>,
    ) -> io::Result<T> {
        poll_fn(|cx| self.poll(direction, cx, &mut call)).await
    }

    /// Records that a read returned `count` bytes. A short read has emptied a stream socket, which saves the
    /// call that would fail with `EAGAIN`.
    pub(super) fn record_stream_read(&self, count: usize, capacity: usize) {
        if (1..capacity).contains(&count) {
            match &self.0 {
                Backend::Ring(watched) => watched.mark_blocked(Direction::Read),
                Backend::Epoll(watched) => watched.mark_emptied(),
            }
        }
    }
}
