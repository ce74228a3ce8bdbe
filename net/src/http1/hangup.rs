//! What happens to a request when its client hangs up.
//!
//! A complete request runs to its end, whatever becomes of the connection, unless its handler opts in through
//! [`Cancellation::allow`]. Only that request is then cancelled: requests pipelined behind it still run.
//!
//! The end of the input does not prove that the client has left, because `nc -N` and `socat` half-close the
//! socket and wait for the response. Only output tells the two apart: a closed socket answers it with a
//! reset. Every response starts with the same byte, so that byte is sent early as a probe and left out of the
//! response later.
//!
//! ```text
//! input ends before the response starts ── PROBE_AFTER ── probe ─┬─ reset: the client is gone
//!                                                                └─ nothing: it waits for the response
//! input ends while the response is streaming ────────────────────── the client is gone
//! ```

use std::cell::Cell;
use std::rc::Rc;

use super::Connection;
use crate::limits::PROBE_AFTER;

/// The first byte of every status line.
pub(super) const PROBE: &[u8] = b"H";

/// Lets a handler declare that the rest of its request only reads.
#[derive(Clone)]
pub struct Cancellation {
    connection: Rc<Connection>,
    request: u64,
}

impl Cancellation {
    /// Returns the handle for the connection's current request.
    pub(super) fn new(connection: &Rc<Connection>) -> Self {
        Self { connection: Rc::clone(connection), request: connection.hangup.request.get() }
    }

    /// From now on the handler's future and its response are dropped if the client is gone. Has no effect
    /// once the request has ended.
    pub fn allow(&self) {
        let hangup = &self.connection.hangup;
        if hangup.request.get() == self.request && hangup.watch.get().is_none() {
            hangup.watch.set(Some(Watch { since_ms: self.connection.now_ms(), input: Input::Unknown }));
            self.connection.wake();
        }
    }
}

/// What one connection knows about its client's presence.
#[derive(Default)]
pub(super) struct Hangup {
    /// The number of the current request, or of the next one.
    request: Cell<u64>,
    /// Set while the current request may be cancelled.
    watch: Cell<Option<Watch>>,
    has_responded: Cell<bool>,
    /// All further output is discarded, so that a cancelled response cannot look complete.
    is_gone: Cell<bool>,
}

#[derive(Clone, Copy)]
struct Watch {
    since_ms: u64,
    input: Input,
}

/// What reading has revealed since the request became cancellable.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Input {
    Unknown,
    /// A read is pending, and wakes the connection when the input ends.
    Open,
    /// The input has ended or continues with the next request, so reading reveals nothing more. The socket is
    /// checked once per tick instead.
    Exhausted {
        is_check_due: bool,
    },
}

/// What the connection does next to find out whether its client is gone.
pub(super) enum Step {
    Wait,
    Read,
    /// Checks whether the socket was reset, after sending the probe if `may_probe`.
    Check {
        may_probe: bool,
    },
}

impl Hangup {
    pub fn is_gone(&self) -> bool {
        self.is_gone.get()
    }

    pub fn set_gone(&self) {
        self.is_gone.set(true);
    }

    /// Returns whether the current request should be dropped now.
    pub fn cancels(&self) -> bool {
        self.is_gone() && self.watch.get().is_some()
    }

    pub fn response_started(&self) {
        self.has_responded.set(true);
    }

    pub fn request_ended(&self) {
        self.request.set(self.request.get() + 1);
        self.watch.set(None);
        self.has_responded.set(false);
    }

    /// Returns whether the connection must be woken to check its socket.
    pub fn tick(&self) -> bool {
        let is_due = matches!(self.input(), Some(Input::Exhausted { .. }));
        if is_due {
            self.set_input(Input::Exhausted { is_check_due: true });
        }
        is_due
    }

    pub fn next_step(&self, now_ms: impl FnOnce() -> u64) -> Step {
        let Some(watch) = self.watch.get().filter(|_| !self.is_gone()) else { return Step::Wait };
        match watch.input {
            Input::Unknown | Input::Open => Step::Read,
            Input::Exhausted { is_check_due: false } => Step::Wait,
            Input::Exhausted { is_check_due: true } => {
                self.set_input(Input::Exhausted { is_check_due: false });
                let is_slow = now_ms().saturating_sub(watch.since_ms) >= PROBE_AFTER.as_millis() as u64;
                Step::Check { may_probe: is_slow && !self.has_responded.get() }
            }
        }
    }

    pub fn input_is_open(&self) {
        self.set_input(Input::Open);
    }

    pub fn input_continues(&self) {
        self.set_input(Input::Exhausted { is_check_due: true });
    }

    pub fn input_ended(&self) {
        // No probe fits into a response that has started, and its next chunk may be minutes away.
        if self.has_responded.get() && self.input() == Some(Input::Open) {
            self.set_gone();
        }
        self.set_input(Input::Exhausted { is_check_due: true });
    }

    fn input(&self) -> Option<Input> {
        self.watch.get().map(|watch| watch.input)
    }

    fn set_input(&self, input: Input) {
        self.watch.set(self.watch.get().map(|watch| Watch { input, ..watch }));
    }
}
