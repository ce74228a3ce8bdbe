//! One thread's epoll instance, which wakes the tasks that wait for sockets.
//!
//! Every descriptor is registered once and is edge-triggered, so a wait is a single system call. The eventfd
//! and the timerfd are never read, because each write or expiry is a new edge.
//!
//! Invariant: a socket is marked as not ready only after a system call has shown that it is not. The kernel
//! then reports the next change.

use std::cell::{Cell, OnceCell, RefCell};
use std::future::poll_fn;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use rustix::buffer::spare_capacity;
use rustix::event::epoll::{self, Event, EventData, EventFlags};
use rustix::event::{EventfdFlags, eventfd};
use rustix::io::Errno;
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
};
use socket2::Socket;

/// The most events that one wait returns. The kernel keeps the rest for the next one.
const EVENTS_MAX: usize = 256;

const ZERO: Timespec = Timespec { tv_sec: 0, tv_nsec: 0 };

thread_local! {
    static CURRENT: OnceCell<Rc<Reactor>> = const { OnceCell::new() };
}

/// Waits for sockets, a deadline or a [`Notifier`]. An event's key is its descriptor.
pub struct Reactor {
    epoll: OwnedFd,
    notifier: Notifier,
    /// Used instead of epoll's own timeout, which has a resolution of a millisecond before Linux 5.11.
    timer: OwnedFd,
    /// Set from when the timer is armed until its event is received.
    timer_deadline: Cell<Option<Instant>>,
    /// Indexed by descriptor.
    sockets: RefCell<Vec<Option<Rc<Readiness>>>>,
    events: RefCell<Vec<Event>>,
}

/// Ends a reactor's current or next wait, from any thread.
#[derive(Clone)]
pub struct Notifier(Arc<OwnedFd>);

impl Notifier {
    pub fn notify(&self) {
        // The write fails only if the 64-bit counter overflows.
        let _ = rustix::io::write(&self.0, &1u64.to_ne_bytes());
    }
}

impl Reactor {
    /// Creates this thread's reactor, which all sockets of the thread then use.
    pub fn install() -> io::Result<Rc<Self>> {
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        let notifier = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        let timer = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC)?;
        for source in [&notifier, &timer] {
            let key = EventData::new_u64(source.as_raw_fd() as u64);
            epoll::add(&epoll, source, key, EventFlags::IN | EventFlags::ET)?;
        }
        let reactor = Rc::new(Self {
            epoll,
            notifier: Notifier(Arc::new(notifier)),
            timer,
            timer_deadline: Cell::new(None),
            sockets: RefCell::default(),
            events: RefCell::new(Vec::with_capacity(EVENTS_MAX)),
        });
        let is_first = CURRENT.with(|current| current.set(Rc::clone(&reactor)).is_ok());
        assert!(is_first, "BUG: the thread already has a reactor");
        Ok(reactor)
    }

    pub(super) fn is_installed() -> bool {
        CURRENT.with(|current| current.get().is_some())
    }

    pub fn notifier(&self) -> Notifier {
        self.notifier.clone()
    }

    /// Wakes the tasks whose sockets are ready, without waiting.
    pub fn poll(&self) {
        self.dispatch(Some(&ZERO));
    }

    /// Like [`Self::poll`], but first waits for an event or for `deadline`. May return early.
    pub fn wait(&self, deadline: Option<Instant>) {
        // A timer that expires too early stays armed. Otherwise, every request's timeout would cost a call.
        if let Some(deadline) = deadline
            && self.timer_deadline.get().is_none_or(|armed| deadline < armed)
        {
            // A delay of zero would disarm the timer.
            let delay = deadline.saturating_duration_since(Instant::now()).max(Duration::from_nanos(1));
            let it_value = Timespec { tv_sec: delay.as_secs() as i64, tv_nsec: delay.subsec_nanos().into() };
            let setting = Itimerspec { it_interval: ZERO, it_value };
            timerfd_settime(&self.timer, TimerfdTimerFlags::empty(), &setting).expect("BUG: invalid timer");
            self.timer_deadline.set(Some(deadline));
        }
        self.dispatch(None);
    }

    fn dispatch(&self, timeout: Option<&Timespec>) {
        let mut events = self.events.borrow_mut();
        let waited = epoll::wait(&self.epoll, spare_capacity(&mut events), timeout);
        assert!(matches!(waited, Ok(_) | Err(Errno::INTR)), "BUG: epoll_wait failed: {waited:?}");
        for Event { flags, data, .. } in events.drain(..) {
            if data.u64() == self.timer.as_raw_fd() as u64 {
                self.timer_deadline.set(None);
            } else if let Some(Some(readiness)) = self.sockets.borrow().get(data.u64() as usize) {
                readiness.record_event(flags);
            }
        }
    }
}

#[derive(Clone, Copy)]
pub(super) enum Direction {
    Read,
    Write,
}

/// The known state of one socket. The arrays are indexed by [`Direction`].
#[derive(Default)]
struct Readiness {
    would_block: [Cell<bool>; 2],
    wakers: [Cell<Option<Waker>>; 2],
    /// Set once the end of the stream, an error or urgent data was reported. A read stops short of each of
    /// them, and no further event follows.
    has_boundary: Cell<bool>,
}

impl Readiness {
    fn record_event(&self, flags: EventFlags) {
        let failed = EventFlags::HUP | EventFlags::ERR;
        let boundary = failed | EventFlags::RDHUP | EventFlags::PRI;
        if flags.intersects(boundary) {
            self.has_boundary.set(true);
        }
        if flags.intersects(EventFlags::IN | boundary) {
            self.wake(Direction::Read);
        }
        if flags.intersects(EventFlags::OUT | failed) {
            self.wake(Direction::Write);
        }
    }

    fn wake(&self, direction: Direction) {
        self.would_block[direction as usize].set(false);
        if let Some(waker) = self.wakers[direction as usize].take() {
            waker.wake();
        }
    }
}

/// A nonblocking socket that is registered with this thread's reactor. One task may wait in each direction.
pub(super) struct Registered {
    socket: Socket,
    readiness: Rc<Readiness>,
    reactor: Rc<Reactor>,
}

impl Registered {
    pub(super) fn new(socket: Socket) -> io::Result<Self> {
        let reactor = CURRENT.with(|current| current.get().cloned()).expect("BUG: the thread has no reactor");
        rustix::io::ioctl_fionbio(&socket, true)?;
        let key = socket.as_raw_fd() as usize;
        let flags = EventFlags::IN | EventFlags::OUT | EventFlags::RDHUP | EventFlags::PRI | EventFlags::ET;
        epoll::add(&reactor.epoll, &socket, EventData::new_u64(key as u64), flags)?;
        let readiness = Rc::<Readiness>::default();
        let mut sockets = reactor.sockets.borrow_mut();
        if sockets.len() <= key {
            sockets.resize(key + 1, None);
        }
        sockets[key] = Some(Rc::clone(&readiness));
        drop(sockets);
        Ok(Self { socket, readiness, reactor })
    }

    pub(super) fn socket(&self) -> &Socket {
        &self.socket
    }

    /// Returns the result of `call`, or `None` if the socket is not ready.
    pub(super) fn attempt<T>(
        &self,
        direction: Direction,
        mut call: impl FnMut(&Socket) -> io::Result<T>,
    ) -> Option<io::Result<T>> {
        let would_block = &self.readiness.would_block[direction as usize];
        while !would_block.get() {
            match call(&self.socket) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => would_block.set(true),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                result => return Some(result),
            }
        }
        None
    }

    /// Like [`Self::attempt`], but wakes the task once the socket is ready.
    pub(super) fn poll<T>(
        &self,
        direction: Direction,
        cx: &Context<'_>,
        call: impl FnMut(&Socket) -> io::Result<T>,
    ) -> Poll<io::Result<T>> {
        if let Some(result) = self.attempt(direction, call) {
            return Poll::Ready(result);
        }
        let slot = &self.readiness.wakers[direction as usize];
        let unchanged = slot.take().filter(|waker| waker.will_wake(cx.waker()));
        slot.set(unchanged.or_else(|| Some(cx.waker().clone())));
        Poll::Pending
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
        if (1..capacity).contains(&count) && !self.readiness.has_boundary.get() {
            self.readiness.would_block[Direction::Read as usize].set(true);
        }
    }
}

impl Drop for Registered {
    fn drop(&mut self) {
        // Closing the socket removes it from the epoll instance.
        self.reactor.sockets.borrow_mut()[self.socket.as_raw_fd() as usize] = None;
    }
}
