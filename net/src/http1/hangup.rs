//! Detects clients that disconnect during a request.
//!
//! The end of the input does not prove a disconnect, because a client may half-close its socket and still
//! read the response. The server therefore sends a *probe*: one byte that is valid at that point of the
//! response. If the client has closed its socket, the probe triggers a TCP reset.

use std::cell::Cell;
use std::rc::Rc;

use super::connection::Connection;
use crate::limits::PROBE_AFTER;

/// The start of every status line.
pub(super) const STATUS_PREFIX: &[u8] = b"HTTP/1.";
/// Maximum number of consecutive probes. A probe is either a byte of [`STATUS_PREFIX`] (7 bytes) or a leading
/// zero of a chunk size. Go's client accepts 16 digits in a chunk size, which leaves room for 8 zeros.
const PROBES_MAX: usize = STATUS_PREFIX.len();
/// Interval between the first two probes. It doubles after each probe, so all probes span about a minute.
const PROBE_INTERVAL_MS: u64 = 1_000;

/// A handle that marks a request as safe to cancel, because its remaining work has no side effects.
#[derive(Clone)]
pub struct Cancellation {
    connection: Rc<Connection>,
    request_number: u64,
}

impl Cancellation {
    /// Returns the handle for the connection's current request.
    pub(super) fn new(connection: &Rc<Connection>) -> Self {
        Self {
            connection: Rc::clone(connection),
            request_number: connection.disconnect_detector.request_number.get(),
        }
    }

    /// Subjects the response to [`Connections::close_stalled`](super::Connections::close_stalled).
    pub fn mark_holding_memory(&self) {
        self.connection.holds_memory.set(true);
    }

    /// Allows the handler's future and its response to be dropped if the client disconnects. Has no effect
    /// once the request has ended.
    pub fn allow(&self) {
        let hangup = &self.connection.disconnect_detector;
        if hangup.request_number.get() == self.request_number && hangup.cancellable.get().is_none() {
            hangup.cancellable.set(Some(CancellableRequest {
                since_ms: self.connection.now_ms(),
                input: InputState::Open,
            }));
            self.connection.wake();
        }
    }
}

/// Per-connection state for detecting a client disconnect.
#[derive(Default)]
pub(super) struct DisconnectDetector {
    /// Sequence number of the current request on this connection, or of the next request if none is active.
    request_number: Cell<u64>,
    /// Set while the current request may be cancelled.
    cancellable: Cell<Option<CancellableRequest>>,
    output: Cell<OutputState>,
    /// The number of probes since the last output, and the earliest time for the next one.
    probes_sent: Cell<usize>,
    probe_due_ms: Cell<u64>,
    /// Whether the client has disconnected. All further output is then discarded, so that a cancelled
    /// response cannot look complete.
    is_disconnected: Cell<bool>,
}

/// Progress of the current response, which determines the kind of probe.
#[derive(Clone, Copy, Default)]
enum OutputState {
    #[default]
    NotStarted,
    /// A chunked response whose head may still be in hyper's buffer.
    ChunkedHead,
    Chunked,
    /// A body without chunk sizes.
    Unchunked,
}

#[derive(Clone, Copy)]
struct CancellableRequest {
    since_ms: u64,
    input: InputState,
}

/// State of the input since the request became cancellable.
#[derive(Clone, Copy, PartialEq, Eq)]
enum InputState {
    /// A pending read wakes the connection when the input ends.
    Open,
    /// The input has ended or the next request has begun, so a read can no longer detect a disconnect. The
    /// socket is instead checked after each call to `DisconnectDetector::tick`, about once per second.
    Exhausted { is_check_due: bool },
}

/// The next step in detecting whether the client has disconnected.
pub(super) enum Step {
    Wait,
    Read,
    /// Checks whether the socket was reset, after sending the probe, if any.
    Check(Option<Probe>),
}

pub(super) enum Probe {
    /// The next byte of [`STATUS_PREFIX`].
    Status,
    /// A leading zero of a chunk size.
    Chunk,
}

impl DisconnectDetector {
    pub(crate) fn is_disconnected(&self) -> bool {
        self.is_disconnected.get()
    }

    pub(crate) fn mark_disconnected(&self) {
        self.is_disconnected.set(true);
    }

    /// Returns whether the current request should be dropped now.
    pub(crate) fn should_cancel(&self) -> bool {
        self.is_disconnected() && self.cancellable.get().is_some()
    }

    pub(crate) fn response_started(&self, is_chunked: bool) {
        self.output.set(if is_chunked { OutputState::ChunkedHead } else { OutputState::Unchunked });
    }

    pub(crate) fn output_written(&self) {
        if let OutputState::ChunkedHead = self.output.get() {
            self.output.set(OutputState::Chunked);
        }
        self.probes_sent.set(0);
        self.probe_due_ms.set(0);
    }

    pub(crate) fn probe_sent(&self, now_ms: u64) {
        let previous_probes = self.probes_sent.replace(self.probes_sent.get() + 1);
        self.probe_due_ms.set(now_ms + (PROBE_INTERVAL_MS << previous_probes));
    }

    pub(crate) fn request_ended(&self) {
        self.request_number.set(self.request_number.get() + 1);
        self.cancellable.set(None);
        self.output.take();
    }

    /// Schedules a socket check if reads can no longer detect a disconnect. Returns whether it did, in which
    /// case the caller must wake the connection.
    pub(crate) fn tick(&self) -> bool {
        let is_due = self.is_input_exhausted();
        if is_due {
            self.set_input(InputState::Exhausted { is_check_due: true });
        }
        is_due
    }

    /// Returns the next action. A scheduled socket check is returned only once.
    pub(crate) fn next_step(&self, now_ms: impl FnOnce() -> u64) -> Step {
        let Some(cancellable) = self.cancellable.get().filter(|_| !self.is_disconnected()) else {
            return Step::Wait;
        };
        match cancellable.input {
            InputState::Open => Step::Read,
            InputState::Exhausted { is_check_due: false } => Step::Wait,
            InputState::Exhausted { is_check_due: true } => {
                self.set_input(InputState::Exhausted { is_check_due: false });
                let now_ms = now_ms();
                let is_probe_delay_over =
                    now_ms.saturating_sub(cancellable.since_ms) >= PROBE_AFTER.as_millis() as u64;
                Step::Check(match self.output.get() {
                    _ if self.probes_sent.get() == PROBES_MAX || now_ms < self.probe_due_ms.get() => None,
                    OutputState::NotStarted if is_probe_delay_over => Some(Probe::Status),
                    OutputState::Chunked => Some(Probe::Chunk),
                    _ => None,
                })
            }
        }
    }

    /// Records that the current request's input has ended, whether or not another request follows.
    pub(crate) fn input_ended(&self) {
        self.set_input(InputState::Exhausted { is_check_due: true });
    }

    pub(crate) fn is_input_exhausted(&self) -> bool {
        self.cancellable.get().is_some_and(|request| matches!(request.input, InputState::Exhausted { .. }))
    }

    fn set_input(&self, input: InputState) {
        self.cancellable
            .set(self.cancellable.get().map(|cancellable| CancellableRequest { input, ..cancellable }));
    }
}
