//! Parse errors, worded as in InfluxDB. Clients see them prefixed with `error parsing query: `.

use super::redact::{REDACTED, redact_tokens, redact_url};
use super::token::{Lexeme, Position, Token};

/// Approximate length limit of an error message. Some errors quote the statement, which can be megabytes
/// long.
const TEXT_BYTES_MAX: usize = 1_000;

const FOUND: &str = "found ";
const EXPECTED: &str = ", expected";

/// Truncates text that is too long for an error message, and appends an ellipsis.
pub fn truncate_for_error(mut text: String) -> String {
    if text.len() > TEXT_BYTES_MAX {
        text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
        text.push('…');
    }
    text
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ParseError {
    message: String,
    /// The position of the token quoted in `found X, expected …`, and the length of `X` in bytes. `None` for
    /// other messages, and if `X` is punctuation or EOF, which cannot reveal a secret.
    quoted_token: Option<(Position, usize)>,
    /// See [`ParseError::is_unexpected_end`].
    is_unexpected_end: bool,
    /// See [`ParseError::valid_bytes`].
    pub(super) valid_bytes: usize,
}

impl ParseError {
    /// `found X, expected A, B at line L, char C`.
    pub(super) fn expected(found: &Lexeme, expected: &[&str]) -> Self {
        let text = found.display_text();
        let text = if text.contains("://") { redact_url(text) } else { redact_tokens(text).into_owned() };
        let text = truncate_for_error(text);
        let message = format!("{FOUND}{text}{EXPECTED} {}", expected.join(", "));
        let is_harmless = found.token == Token::End || !found.token.name().starts_with(char::is_alphabetic);
        let quoted_token = (!is_harmless).then_some((found.position, text.len()));
        Self {
            quoted_token,
            is_unexpected_end: found.token == Token::End,
            ..Self::at(found.position, &message)
        }
    }

    /// Redacts the token that the message quotes if `is_secret` returns true for its position.
    pub(super) fn without_secrets(mut self, is_secret: impl Fn(Position) -> bool) -> Self {
        if let Some((_, length)) = self.quoted_token.take().filter(|(position, _)| is_secret(*position)) {
            // A long message may have been truncated inside the quotation.
            let end = FOUND.len() + length;
            let rest = self.message.get(end..).filter(|_| end + EXPECTED.len() <= TEXT_BYTES_MAX);
            self.message = format!("{FOUND}{REDACTED}{}", rest.unwrap_or_default());
        }
        self
    }

    pub(super) fn at(position: Position, message: &str) -> Self {
        let message = truncate_for_error(message.to_owned());
        Self {
            message: format!("{message} at line {}, char {}", position.line + 1, position.char + 1),
            quoted_token: None,
            is_unexpected_end: false,
            valid_bytes: 0,
        }
    }

    pub(super) fn new(message: impl Into<String>) -> Self {
        Self {
            message: truncate_for_error(message.into()),
            quoted_token: None,
            is_unexpected_end: false,
            valid_bytes: 0,
        }
    }

    /// Like [`new`](Self::new), but keeps all of the message.
    pub(super) fn untruncated(message: String) -> Self {
        Self { message, quoted_token: None, valid_bytes: 0, is_unexpected_end: false }
    }

    /// Returns whether the message quotes the token at `position`.
    pub(super) fn quotes(&self, position: Position) -> bool {
        self.quoted_token.is_some_and(|(quoted, _)| quoted == position)
    }

    /// Returns the length of the prefix of a query that the parser accepted before this error.
    pub fn valid_bytes(&self) -> usize {
        self.valid_bytes
    }

    /// Returns whether the query ended where the parser expected another token.
    pub fn is_unexpected_end(&self) -> bool {
        self.is_unexpected_end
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
