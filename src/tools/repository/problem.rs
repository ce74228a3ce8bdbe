//! The reason that a snapshot or a file cannot be used.

use std::fmt;

use crate::{Error, ErrorKind};

#[derive(Debug, Clone, Default)]
pub(crate) struct Problem {
    message: String,
    kind: Kind,
}

/// Of the problems of two copies, the greater kind describes both.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Missing,
    Corrupt,
    /// The object may be intact, so no message may advise removing it.
    #[default]
    Unreadable,
}

impl Problem {
    pub(crate) fn may_be_intact(&self) -> bool {
        self.kind == Kind::Unreadable
    }

    pub(super) fn missing(location: &str) -> Self {
        Self { message: format!("{location} is missing"), kind: Kind::Missing }
    }

    pub(super) fn corrupt(location: &str, reason: &str) -> Self {
        Self { message: format!("{location} is corrupt: {reason}"), kind: Kind::Corrupt }
    }

    /// Combines the problems of a snapshot's two copies.
    pub(super) fn and(self, other: Self) -> Self {
        Self { message: format!("{self}, and {other}"), kind: self.kind.max(other.kind) }
    }

    /// Returns the prefix of a line that reports the problem.
    pub(crate) fn label(&self) -> &'static str {
        match self.kind {
            Kind::Missing => "MISSING",
            Kind::Corrupt => "CORRUPT",
            Kind::Unreadable => "UNREADABLE",
        }
    }

    /// Returns the message, followed by `advice` for a damaged object.
    pub(crate) fn with_advice(&self, advice: &str) -> String {
        let advice = if self.may_be_intact() { "run the command again when it can be read" } else { advice };
        format!("{self}; {advice}")
    }
}

impl From<String> for Problem {
    fn from(message: String) -> Self {
        Self { message, kind: Kind::Unreadable }
    }
}

impl From<Error> for Problem {
    fn from(error: Error) -> Self {
        error.to_string().into()
    }
}

impl From<Problem> for Error {
    fn from(problem: Problem) -> Self {
        Self::new(if problem.kind == Kind::Corrupt { ErrorKind::Corrupt } else { ErrorKind::Other }, problem)
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}
