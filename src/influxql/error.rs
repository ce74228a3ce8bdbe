//! Why a text is not InfluxQL, in InfluxDB's wording. Clients see `error parsing query: ` before it.

use super::token::{Lexeme, Position};

/// Bytes of an error text, about. Statements may have megabytes, and some errors repeat what they are about.
const TEXT_BYTES_MAX: usize = 1_000;

/// A text for an error, cut where it would say no more than its beginning does.
pub fn shortened(mut text: String) -> String {
    if text.len() > TEXT_BYTES_MAX {
        text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
        text.push('…');
    }
    text
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ParseError {
    message: String,
}

impl ParseError {
    /// `found X, expected A, B at line L, char C`.
    pub(super) fn expected(found: &Lexeme, expected: &[&str]) -> Self {
        let found_text = shortened(found.found().to_owned());
        let message = format!("found {found_text}, expected {}", expected.join(", "));
        Self::at(found.position, &message)
    }

    pub(super) fn at(position: Position, message: &str) -> Self {
        let message = shortened(message.to_owned());
        Self { message: format!("{message} at line {}, char {}", position.line + 1, position.char + 1) }
    }

    pub(super) fn new(message: impl Into<String>) -> Self {
        Self { message: shortened(message.into()) }
    }

    pub fn message(&self) -> &str {
        &self.message
    }
}

impl std::fmt::Display for ParseError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for ParseError {}
