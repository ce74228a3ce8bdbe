//! Many calls over one connection between two nodes, as a state machine: bytes and time in, bytes and events out. No socket,
//! no clock, no task.
//!
//! ```text
//! dialler                                          acceptor
//!   greeting ────────────────────────────────────►
//!            ◄──────────────────────────────────── greeting, proof
//!   proof ───────────────────────────────────────►
//!   CALL, DATA ... (a request) ──────────────────►
//!            ◄────────────────────── DATA ... LAST (its answer, in pieces)
//! ```
//!
//! In reading order: [`handshake`] (who is there, and may it be), [`frame`] (24 bytes and a payload), [`flow`] (who may send
//! how much), [`connection`] (what both sides have in common), [`asking`] (the dialler's side), [`serving`] (the acceptor's).
//!
//! * Whoever dials asks, whoever accepts answers; a node that wants to ask dials by itself. A stream is one call: it begins
//!   with its request and ends with the last frame of its answer, also when the asker has given it up. Until then both sides
//!   count its request, so that their books are always the same.
//! * Whatever is wrong with what came ends the connection with a [`Reason`], and nothing else.
//! * Memory: what comes is held until it is read, a frame or two; what a call holds is with whoever reads the events.

pub mod asking;
pub mod connection;
pub mod flow;
pub mod frame;
pub mod handshake;
pub mod serving;
#[cfg(test)]
mod tests;

use std::fmt;

/// Why a connection ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    /// The other side stops, or has no more use for it.
    Leaving,
    /// A checksum is wrong.
    Damaged,
    /// A frame that may not be, or not there.
    Malformed,
    /// More was sent than was allowed.
    Overdrawn,
    /// Nothing was heard for too long.
    Silent,
    /// Of a later version.
    Other(u32),
}

impl Reason {
    pub fn number(self) -> u32 {
        match self {
            Self::Leaving => 1,
            Self::Damaged => 2,
            Self::Malformed => 3,
            Self::Overdrawn => 4,
            Self::Silent => 5,
            Self::Other(number) => number,
        }
    }

    pub fn from_number(number: u32) -> Self {
        let known = [Self::Leaving, Self::Damaged, Self::Malformed, Self::Overdrawn, Self::Silent];
        known.into_iter().find(|reason| reason.number() == number).unwrap_or(Self::Other(number))
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Leaving => f.write_str("the other side takes no more calls"),
            Self::Damaged => f.write_str("bytes were changed on their way"),
            Self::Malformed => f.write_str("a frame that may not be"),
            Self::Overdrawn => f.write_str("more was sent than was allowed"),
            Self::Silent => f.write_str("nothing was heard for ten seconds"),
            Self::Other(number) => write!(f, "for reason {number} of a later version"),
        }
    }
}

impl std::error::Error for Reason {}

/// Why a call has no answer, or no whole one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refusal {
    /// Nobody waits for it any more.
    GivenUp,
    /// There is no room for the request; it was not begun.
    Busy,
    /// The call is not known there; it was not begun.
    Unsupported,
    /// It was begun, and ended before its answer did.
    Broken,
    /// The request is larger than the whole pool, so a retry cannot succeed; it was not begun.
    TooLarge,
}

impl Refusal {
    pub fn number(self) -> u32 {
        match self {
            Self::GivenUp => 1,
            Self::Busy => 2,
            Self::Unsupported => 3,
            Self::Broken => 4,
            Self::TooLarge => 5,
        }
    }

    /// One of a later version has ended the call, whatever it means.
    pub fn from_number(number: u32) -> Self {
        let known = [Self::GivenUp, Self::Busy, Self::Unsupported, Self::TooLarge];
        known.into_iter().find(|refusal| refusal.number() == number).unwrap_or(Self::Broken)
    }
}
