//! Splits a possibly incomplete statement into tokens.

use std::ops::Range;

use tidemark_influxql::spans::{SpanKind, spans};

/// A token other than whitespace or a comment.
pub(super) struct Token {
    pub text: String,
    pub kind: SpanKind,
    pub range: Range<usize>,
}

impl Token {
    pub(super) fn is(&self, word: &str) -> bool {
        self.text.eq_ignore_ascii_case(word)
    }

    /// Returns the identifier without quotes and escapes.
    pub(super) fn name(&self) -> String {
        match self.kind {
            SpanKind::QuotedName => {
                let inner = self.text.trim_matches('"');
                inner.replace("\\\"", "\"").replace("\\\\", "\\")
            }
            _ => self.text.clone(),
        }
    }

    pub(super) fn is_name(&self) -> bool {
        matches!(self.kind, SpanKind::Name | SpanKind::QuotedName)
    }
}

/// Returns whether typing more characters could extend the token.
pub(super) fn is_unfinished(token: &Token) -> bool {
    match token.kind {
        SpanKind::Name | SpanKind::Keyword => true,
        // An unterminated quote.
        SpanKind::Bad => token.text.starts_with(['\'', '"']),
        _ => false,
    }
}

/// Returns the offset after the last semicolon in `before`, the text that precedes the cursor.
pub(super) fn statement_start(before: &str) -> usize {
    spans(before).iter().rfind(|span| span.kind == SpanKind::Semicolon).map_or(0, |span| span.range.end)
}

pub(super) fn tokenize(text: &str, offset: usize) -> Vec<Token> {
    spans(text)
        .into_iter()
        .filter(|span| !matches!(span.kind, SpanKind::Space | SpanKind::Comment))
        .map(|span| Token {
            text: text[span.range.clone()].to_owned(),
            kind: span.kind,
            range: span.range.start + offset..span.range.end + offset,
        })
        .collect()
}
