//! Events from an epoll instance.
//!
//! Every descriptor is registered once and is edge-triggered, so a wait is a single system call. The eventfd
//! and the timerfd are never read, because each write or expiry is a new edge.

use std::cell::{Cell, RefCell};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use rustix::buffer::spare_capacity;
use rustix::event::epoll::{self, Event, EventData, EventFlags};
use rustix::io::Errno;
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
};
use socket2::Socket;

use super::Direction;

/// The most events that one wait returns. The kernel keeps the rest for the next one.
const EVENTS_MAX: usize = 256;

const ZERO: Timespec = Timespec { tv_sec: 0, tv_nsec: 0 };

/// An event's key is its descriptor.
pub(super) struct Events {
    epoll: OwnedFd,
    /// Used instead of epoll's own timeout, which has a resolution of a millisecond before Linux 5.11.
    timer: OwnedFd,
    /// Set from when the timer is armed until its event is received.
    timer_deadline: Cell<Option<Instant>>,
    /// Indexed by descriptor.
    sockets: RefCell<Vec<Option<Rc<Readiness>>>>,
    events: RefCell<Vec<Event>>,
}

impl Events {
    pub(super) fn new(eventfd: &OwnedFd) -> io::Result<Self> {
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        let timer = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC)?;
        for source in [eventfd, &timer] {
            let key = EventData::new_u64(source.as_raw_fd() as u64);
            epoll::add(&epoll, source, key, EventFlags::IN | EventFlags::ET)?;
        }
        let events = RefCell::new(Vec::with_capacity(EVENTS_MAX));
        Ok(Self { epoll, timer, timer_deadline: Cell::new(None), sockets: RefCell::default(), events })
    }

    pub(super) fn poll(&self) {
        self.dispatch(Some(&ZERO));
    }

    pub(super) fn wait(&self, deadline: Option<Instant>) {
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

/// A socket that is registered with the epoll instance.
pub(super) struct Watched {
    pub socket: Socket,
    readiness: Rc<Readiness>,
    events: Rc<Events>,
}

impl Watched {
    pub(super) fn new(events: &Rc<Events>, socket: Socket) -> io::Result<Self> {
        let key = socket.as_raw_fd() as usize;
        let flags = EventFlags::IN | EventFlags::OUT | EventFlags::RDHUP | EventFlags::PRI | EventFlags::ET;
        epoll::add(&events.epoll, &socket, EventData::new_u64(key as u64), flags)?;
        let readiness = Rc::<Readiness>::default();
        let mut sockets = events.sockets.borrow_mut();
        if sockets.len() <= key {
            sockets.resize(key + 1, None);
        }
        sockets[key] = Some(Rc::clone(&readiness));
        Ok(Self { socket, readiness, events: Rc::clone(events) })
    }

    pub(super) fn mark_blocked(&self, direction: Direction) {
        self.readiness.would_block[direction as usize].set(true);
    }

    /// Records a short read of a stream.
    pub(super) fn mark_emptied(&self) {
        if !self.readiness.has_boundary.get() {
            self.mark_blocked(Direction::Read);
        }
    }

    pub(super) fn poll_unblocked(&self, direction: Direction, cx: &Context<'_>) -> Poll<()> {
        if !self.readiness.would_block[direction as usize].get() {
            return Poll::Ready(());
        }
        let slot = &self.readiness.wakers[direction as usize];
        let unchanged = slot.take().filter(|waker| waker.will_wake(cx.waker()));
        slot.set(unchanged.or_else(|| Some(cx.waker().clone())));
        Poll::Pending
    }
}

impl Drop for Watched {
    fn drop(&mut self) {
        // Closing the socket removes it from the epoll instance.
        self.events.sockets.borrow_mut()[self.socket.as_raw_fd() as usize] = None;
    }
}
