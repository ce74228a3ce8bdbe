//! Formats statements for listings and logs.

use std::borrow::Cow;
use std::fmt::{self, Write as _};

use tidemark_influxql::ast::Statement;
use tidemark_influxql::redact_tokens;

/// Maximum length of a statement in query listings and logs.
const DISPLAY_BYTES_MAX: usize = 16 << 10;

/// Most statements of a dashboard are shorter than this.
const TYPICAL_DISPLAY_BYTES: usize = 256;

/// Formats a statement for listings and logs, without secrets and truncated if it is long.
pub(crate) fn display_text(statement: &Statement) -> String {
    let mut text = TruncatingWriter(String::with_capacity(TYPICAL_DISPLAY_BYTES));
    // The writer returns an error to stop formatting at the limit.
    let _ = write!(text, "{statement}");
    match redact_tokens(&text.0) {
        Cow::Borrowed(_) => text.0,
        Cow::Owned(redacted) => redacted,
    }
}

/// Cuts `text` off after `bytes_max`, and then appends an ellipsis.
pub(super) fn truncated(text: &str, bytes_max: usize) -> Cow<'_, str> {
    match text.len() <= bytes_max {
        true => text.into(),
        false => format!("{}…", &text[..text.floor_char_boundary(bytes_max)]).into(),
    }
}

struct TruncatingWriter(String);

impl fmt::Write for TruncatingWriter {
    fn write_str(&mut self, more: &str) -> fmt::Result {
        let remaining = DISPLAY_BYTES_MAX - self.0.len();
        if more.len() <= remaining {
            self.0.push_str(more);
            return Ok(());
        }
        self.0.push_str(&truncated(more, remaining));
        Err(fmt::Error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_statement_is_truncated_for_display() {
        let display = |text: &str| display_text(&tidemark_influxql::parse_statement(text).unwrap());
        assert_eq!(display("select  v from m"), "SELECT v FROM m");
        for name in ["x", "é"] {
            let long = display(&format!("SELECT \"{}\" FROM m", name.repeat(DISPLAY_BYTES_MAX)));
            assert!(long.starts_with("SELECT ") && long.ends_with(&format!("{name}…")), "{name}");
            assert!((DISPLAY_BYTES_MAX - 1..=DISPLAY_BYTES_MAX + 3).contains(&long.len()), "{}", long.len());
        }
    }
}
