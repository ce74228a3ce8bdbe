//! The error that all decoders return.

use std::fmt;

/// Describes what is wrong with encoded data. The caller adds the file and offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DecodeError(pub &'static str);

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "malformed data: {}", self.0)
    }
}

impl std::error::Error for DecodeError {}
