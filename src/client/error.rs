//! The error type, and the classification of errors as retryable or permanent.

use std::fmt;
use std::io;
use std::time::Duration;

use crate::error_kind::{ErrorKind, dropped_points};

/// An error from a write or a query.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub enum Error {
    /// The request was not sent, for example because a point cannot be encoded, the URL is invalid, or the
    /// server's certificate is not trusted.
    Invalid(String),
    /// The server rejected the request, and a retry will not help. `message` is the server's error message.
    Refused { status: u16, message: String },
    /// The server stored some points and permanently rejected the others. `message` is the server's error
    /// message, and `dropped` is the number of rejected points, if known.
    Partial { message: String, dropped: Option<usize> },
    /// The server is unreachable or overloaded. A retry may succeed.
    Unavailable { message: String, status: Option<u16>, retry_after: Option<Duration> },
    /// The response was truncated or malformed, or a row does not match the requested type.
    Answer(String),
    /// The buffer of a [`Writer`](crate::Writer) is full of batches whose retries ran out while the server
    /// was unavailable. Its `flush` returns them and frees the buffer.
    BufferFull,
    /// Summarizes failed batches whose lines a [`Writer`](crate::Writer) no longer holds. `last` is the error
    /// of the most recent one.
    Summary { batches: usize, last: Box<Error> },
}

impl Error {
    /// Deprecated alias of [`is_retryable`](Self::is_retryable).
    #[deprecated(note = "renamed to `is_retryable`")]
    pub fn is_temporary(&self) -> bool {
        self.is_retryable()
    }

    /// Returns whether the same request may succeed if it is retried.
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Unavailable { .. })
    }

    /// Returns whether the server rejected the request for its size, so that smaller requests may succeed.
    pub(crate) fn is_too_large(&self) -> bool {
        // The fields of `Refused` are public API, so it cannot store the kind.
        let Self::Refused { status, message } = self else { return false };
        *status == 413 || ErrorKind::of_message(message) == ErrorKind::TooLarge
    }

    /// Returns a retryable error that did not come from a response.
    pub(crate) fn unavailable(message: impl Into<String>) -> Self {
        Self::Unavailable { message: message.into(), status: None, retry_after: None }
    }

    /// Classifies an error response. `text` is the server's error message.
    pub(crate) fn from_response(
        status: u16,
        retry_after: Option<Duration>,
        kind: ErrorKind,
        text: String,
    ) -> Self {
        let is_permanent = matches!(
            kind,
            ErrorKind::DatabaseNotFound | ErrorKind::RetentionPolicyNotFound | ErrorKind::TooLarge
        );
        let message = match text.is_empty() {
            true => format!("the server responded with status {status}"),
            false => text,
        };
        match status {
            501 | 505 => Self::Refused { status, message },
            500.. if is_permanent => Self::Refused { status, message },
            // This includes a 5xx "partial write", which means that too few replicas acknowledged the write.
            408 | 429 | 500.. => Self::Unavailable { message, status: Some(status), retry_after },
            400 if kind == ErrorKind::PartialWrite => {
                let dropped = dropped_points(&message);
                // Servers do not count lines that they cannot parse, so zero means that the number is
                // unknown.
                Self::Partial { message, dropped: dropped.filter(|count| *count > 0) }
            }
            _ => Self::Refused { status, message },
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Invalid(message)
            | Self::Refused { message, .. }
            | Self::Partial { message, .. }
            | Self::Unavailable { message, .. }
            | Self::Answer(message) => f.write_str(message),
            Self::BufferFull => f.write_str("the buffer is full of points that could not be written"),
            Self::Summary { batches: 1, last } => last.fmt(f),
            Self::Summary { batches, last } => write!(f, "{batches} batches failed, the last with: {last}"),
        }
    }
}

impl std::error::Error for Error {}

impl From<ureq::Error> for Error {
    fn from(error: ureq::Error) -> Self {
        use ureq::Error as E;
        match error {
            // The server does not support TLS, or its certificate is not trusted.
            E::Io(error) if error.kind() == io::ErrorKind::InvalidData => Self::Invalid(error.to_string()),
            E::Io(_) | E::Timeout(_) | E::HostNotFound | E::ConnectionFailed | E::Protocol(_) => {
                Self::unavailable(error.to_string())
            }
            other => Self::Invalid(other.to_string()),
        }
    }
}
