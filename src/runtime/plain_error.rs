//! The error type of failures that are only shown to a person.

use std::fmt::{self, Display};

/// An error without a kind, such as a failed startup. If a caller must act on the cause, use an enum instead.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlainError(String);

impl PlainError {
    pub fn new(error: impl Display) -> Self {
        Self(error.to_string())
    }
}

impl Display for PlainError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for PlainError {}

impl From<String> for PlainError {
    fn from(message: String) -> Self {
        Self(message)
    }
}

impl From<&str> for PlainError {
    fn from(message: &str) -> Self {
        Self(message.to_owned())
    }
}

impl From<PlainError> for String {
    fn from(error: PlainError) -> Self {
        error.0
    }
}

pub trait ErrorContext<T> {
    /// Converts the error to `context: error`.
    fn context(self, context: impl Display) -> Result<T, PlainError>;
}

impl<T, E: Display> ErrorContext<T> for Result<T, E> {
    fn context(self, context: impl Display) -> Result<T, PlainError> {
        self.map_err(|error| PlainError(format!("{context}: {error}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_has_every_context() {
        let error = Err::<(), _>("denied").context("cannot open a").context("core 1").unwrap_err();
        assert_eq!(error.to_string(), "core 1: cannot open a: denied");
    }
}
