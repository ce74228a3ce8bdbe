//! Events from the thread's io_uring.
//!
//! A blocked socket waits in a one-shot poll, which the core submits in the call in which it sleeps. The
//! kernel checks the socket when it receives the poll, so no event can be missed.

use std::cell::{Cell, RefCell};
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use socket2::Socket;
use tidemark_ring::{Descriptor, Direction, Operation, Ring};

/// The kernel ends every poll at once if the peer has shut down its sending side. A blocked write to such a
/// peer is therefore retried on a timer, whose delay doubles within these limits until the peer reads.
const RETRY_DELAY_MIN: Duration = Duration::from_micros(100);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(250);

pub(super) struct Events {
    pub ring: Rc<Ring>,
    eventfd: Descriptor,
    notified: RefCell<Option<Operation>>,
    /// The kernel's timers, latest deadline first.
    timers: RefCell<Vec<(Instant, Operation)>>,
}

impl Events {
    pub(super) fn new(ring: Rc<Ring>, eventfd: Arc<OwnedFd>) -> Self {
        Self { ring, eventfd: Rc::new(eventfd), notified: RefCell::default(), timers: RefCell::default() }
    }

    pub(super) fn wait(&self, deadline: Option<Instant>) {
        let (mut notified, mut timers) = (self.notified.borrow_mut(), self.timers.borrow_mut());
        if notified.as_ref().is_none_or(Operation::is_complete) {
            *notified = Some(self.ring.notified(Rc::clone(&self.eventfd)));
        }
        // A timer is never canceled, and an earlier one will do. Otherwise, every sleep would set one.
        timers.retain(|(_, timer)| !timer.is_complete());
        if let Some(deadline) = deadline
            && timers.last().is_none_or(|(armed, _)| deadline < *armed)
        {
            timers.push((deadline, self.ring.timeout(deadline.saturating_duration_since(Instant::now()))));
        }
        self.ring.wait();
    }
}

#[derive(Default)]
enum State {
    #[default]
    Unblocked,
    Blocked,
    Waiting(Operation),
}

/// A socket and its waits. A wait that is in flight delays the closing until the core's next submission.
pub(super) struct Watched {
    pub socket: Rc<Socket>,
    ring: Rc<Ring>,
    /// Indexed by [`Direction`].
    states: [RefCell<State>; 2],
    retry_delay: Cell<Duration>,
}

impl Watched {
    pub(super) fn new(ring: &Rc<Ring>, socket: Socket) -> Self {
        let (states, retry_delay) = (Default::default(), Cell::new(RETRY_DELAY_MIN));
        Self { socket: Rc::new(socket), ring: Rc::clone(ring), states, retry_delay }
    }

    pub(super) fn mark_blocked(&self, direction: Direction) {
        self.states[direction as usize].replace(State::Blocked);
    }

    pub(super) fn record_write(&self) {
        self.retry_delay.set(RETRY_DELAY_MIN);
    }

    pub(super) fn poll_unblocked(&self, direction: Direction, cx: &mut Context<'_>) -> Poll<()> {
        let mut state = self.states[direction as usize].borrow_mut();
        loop {
            *state = match &mut *state {
                State::Unblocked => return Poll::Ready(()),
                State::Blocked => State::Waiting(self.ring.ready(self.socket.clone(), direction)),
                State::Waiting(operation) => match ready!(Pin::new(operation).poll(cx)).0 {
                    Ok(events) if direction == Direction::Write && events == libc::POLLRDHUP as usize => {
                        let delay = self.retry_delay.replace(RETRY_DELAY_MAX.min(self.retry_delay.get() * 2));
                        State::Waiting(self.ring.timeout(delay))
                    }
                    // If the wait has failed, the next call on the socket shows its state.
                    _ => State::Unblocked,
                },
            };
        }
    }
}
