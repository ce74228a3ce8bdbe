//! The two kinds of failure: of a file, and of a row.

use std::{fmt, io};

pub(crate) type Result<T = (), E = Error> = std::result::Result<T, E>;

#[derive(Debug)]
pub enum Error {
    /// The file cannot be imported with these flags. Each entry has a cause and its remedy.
    Refused(Vec<String>),
    Io(io::Error),
    /// The existing tags and fields could not be listed.
    Catalog(io::Error),
}

impl Error {
    pub(crate) fn refusal(text: impl Into<String>) -> Self {
        Self::Refused(vec![text.into()])
    }
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

/// Why a row is left out. Displays as `line 7, column "state": "n/a" is not a number`.
#[derive(Debug)]
pub struct BadRow(pub(crate) String);

impl fmt::Display for BadRow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A cell that a message quotes. Displays as `"n/a" in line 7`.
#[derive(Debug, Clone)]
pub(crate) struct Example {
    pub line: u64,
    text: String,
}

impl Example {
    pub(crate) fn new(line: u64, text: &str) -> Self {
        Self { line, text: excerpt(text) }
    }
}

impl fmt::Display for Example {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} in line {}", self.text, self.line)
    }
}

/// Returns the start of `text` in quotes.
pub(crate) fn excerpt(text: &str) -> String {
    /// Enough for a time with nanoseconds and an offset.
    const CHARS_MAX: usize = 60;
    match text.char_indices().nth(CHARS_MAX) {
        Some((end, _)) => format!("{:?}…", &text[..end]),
        None => format!("{text:?}"),
    }
}
