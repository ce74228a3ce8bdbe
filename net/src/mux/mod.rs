//! Multiplexes calls over one connection between two nodes. The protocol is a state machine that takes bytes
//! and time as input and produces bytes and events. It uses no sockets, clocks or tasks.
//!
//! ```text
//! client                                           server
//!   hello ───────────────────────────────────────►
//!            ◄──────────────────────────────────── hello, proof
//!   proof ───────────────────────────────────────►
//!   CALL, DATA ... (request) ────────────────────►
//!            ◄──────────────────────────────────── DATA ... LAST (response, in chunks)
//! ```
//!
//! Suggested reading order: [`handshake`] (identity and authentication), [`frame`] (wire format), [`flow`]
//! (flow control), [`connection`] (state shared by both sides), then the client and server state machines.
//! Bulk connections are also paced by a [`send_window`].
//!
//! - Only the node that opened a connection sends requests on it. A stream carries one call. It starts with
//!   the request and ends with the last frame of the response, even if the client has canceled it. Until
//!   then, both sides count the request against the connection's limit on in-flight request bytes, so their
//!   accounting always agrees.
//! - Invalid input closes the connection with a [`CloseReason`] and has no other effect.
//! - At most two frames of input are buffered. The consumer of the events owns the received data of each
//!   call.

pub mod client;
pub mod connection;
pub(crate) mod flow;
pub mod frame;
pub mod handshake;
#[cfg(test)]
mod overload_tests;
pub mod send_window;
pub mod server;
#[cfg(test)]
mod tests;

use std::fmt;

/// The reason that a connection is closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CloseReason {
    /// The peer is shutting down or no longer needs the connection.
    GoingAway,
    /// A checksum did not match.
    Corrupt,
    /// A frame was invalid or unexpected.
    Malformed,
    /// The sender exceeded its flow control window.
    WindowExceeded,
    /// The peer did not reply to a PING in time.
    TimedOut,
    /// A code from a later protocol version.
    Other(u32),
}

impl CloseReason {
    pub(crate) fn number(self) -> u32 {
        match self {
            Self::GoingAway => 1,
            Self::Corrupt => 2,
            Self::Malformed => 3,
            Self::WindowExceeded => 4,
            Self::TimedOut => 5,
            Self::Other(number) => number,
        }
    }

    pub(crate) fn from_number(number: u32) -> Self {
        let reasons = [Self::GoingAway, Self::Corrupt, Self::Malformed, Self::WindowExceeded, Self::TimedOut];
        reasons.into_iter().find(|reason| reason.number() == number).unwrap_or(Self::Other(number))
    }
}

impl fmt::Display for CloseReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::GoingAway => f.write_str("the peer is not accepting new calls"),
            Self::Corrupt => f.write_str("frame checksum mismatch"),
            Self::Malformed => f.write_str("invalid or unexpected frame"),
            Self::WindowExceeded => f.write_str("flow control window exceeded"),
            Self::TimedOut => f.write_str("the peer did not respond for ten seconds"),
            Self::Other(number) => write!(f, "connection closed with unknown code {number}"),
        }
    }
}

impl std::error::Error for CloseReason {}

/// The reason that a call ended without a complete response, with its number on the wire.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResetCode {
    /// The client canceled the call, or its deadline passed.
    Canceled = 1,
    /// The server has no memory for the request right now. The call was not started.
    Busy = 2,
    /// The server does not know the method. The call was not started.
    Unsupported = 3,
    /// The server started the call but did not complete the response.
    Aborted = 4,
    /// The request is larger than the server's entire memory pool, so a retry cannot succeed. The call was
    /// not started.
    TooLarge = 5,
}

impl ResetCode {
    /// Decodes a reset code. Unknown codes from later protocol versions map to `Aborted`.
    pub(crate) fn from_number(number: u32) -> Self {
        let codes = [Self::Canceled, Self::Busy, Self::Unsupported, Self::TooLarge];
        codes.into_iter().find(|code| *code as u32 == number).unwrap_or(Self::Aborted)
    }
}
