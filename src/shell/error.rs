//! The error type of the shell and the tools.
//!
//! Code that handles a failure looks at its kind, never at its message. Formatting an error into a new
//! message loses the kind, so use [`Error::context`] and [`Error::advice`] to pass one on.

use std::fmt::{self, Display};

pub use tidemark_client::internal::ErrorKind;

pub type Result<T = (), E = Error> = std::result::Result<T, E>;

/// A message for the user, and the kind of the failure that it describes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Error {
    kind: ErrorKind,
    message: String,
}

impl Error {
    pub fn new(kind: ErrorKind, message: impl Display) -> Self {
        Self { kind, message: message.to_string() }
    }

    /// Returns an error that no caller needs to tell from others.
    pub fn other(message: impl Display) -> Self {
        Self::new(ErrorKind::Other, message)
    }

    /// Returns an error from within a query result, for which servers send only text.
    pub fn from_query_result(message: &str) -> Self {
        Self::new(ErrorKind::of_message(message), message)
    }

    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    pub fn message(&self) -> &str {
        &self.message
    }

    /// Returns an error of the same kind with the message `{context}: {message}`.
    pub fn context(self, context: impl Display) -> Self {
        self.reword(|message| format!("{context}: {message}"))
    }

    /// Returns an error of the same kind with the message `{message}; {advice}`.
    pub fn advice(self, advice: impl Display) -> Self {
        self.reword(|message| format!("{message}; {advice}"))
    }

    /// Returns an error of the same kind with the message that `reword` makes of this one's.
    pub fn reword(self, reword: impl FnOnce(&str) -> String) -> Self {
        Self { kind: self.kind, message: reword(&self.message) }
    }
}

impl From<String> for Error {
    fn from(message: String) -> Self {
        Self { kind: ErrorKind::Other, message }
    }
}

impl From<&str> for Error {
    fn from(message: &str) -> Self {
        Self::other(message)
    }
}

impl Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.message.fmt(f)
    }
}

impl std::error::Error for Error {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn added_text_keeps_the_kind_and_the_whole_message() {
        let error = Error::new(ErrorKind::Corrupt, "bad").context("shard 1").advice("restore it");
        let error = error.reword(|message| format!("({message})"));
        assert_eq!(error.kind(), ErrorKind::Corrupt);
        assert_eq!(error.to_string(), "(shard 1: bad; restore it)");
    }
}
