//! Syntax highlighting for the line editor.

use nu_ansi_term::{Color, Style};
use reedline::{Highlighter, StyledText};
use tidemark_influxql::spans::{SpanKind, spans};

use super::words;

/// Keywords that the scanner reports as names, because they are not reserved.
const UNRESERVED: [&str; 9] = ["CASE", "WHEN", "THEN", "ELSE", "HAVING", "SORDER", "IS", "NOT", "NULL"];

pub(crate) struct SyntaxHighlighter;

impl Highlighter for SyntaxHighlighter {
    fn highlight(&self, line: &str, _: usize) -> StyledText {
        let mut text = StyledText::new();
        let end = command_end(line);
        if end > 0 {
            text.push((Style::new().fg(Color::Purple).bold(), line[..end].to_owned()));
        }
        // Most command arguments are not InfluxQL, but highlighting them as InfluxQL is harmless.
        for span in spans(&line[end..]) {
            let token = &line[end..][span.range.clone()];
            let is_call = span.kind == SpanKind::Name && line[end + span.range.end..].starts_with('(');
            let is_keyword = UNRESERVED.iter().any(|word| token.eq_ignore_ascii_case(word));
            let kind = if is_keyword { SpanKind::Keyword } else { span.kind };
            text.push((style(kind, is_call), token.to_owned()));
        }
        text
    }
}

/// Returns the end offset of the leading shell command, or 0 if there is none.
fn command_end(line: &str) -> usize {
    if !words::is_command(line) {
        return 0;
    }
    let start = line.len() - line.trim_start().len();
    line[start..].find(char::is_whitespace).map_or(line.len(), |at| start + at)
}

fn style(kind: SpanKind, is_call: bool) -> Style {
    match kind {
        SpanKind::Keyword => Style::new().fg(Color::Blue).bold(),
        SpanKind::Name if is_call => Style::new().fg(Color::Cyan),
        SpanKind::Name
        | SpanKind::QuotedName
        | SpanKind::Operator
        | SpanKind::Semicolon
        | SpanKind::Space => Style::new(),
        SpanKind::String => Style::new().fg(Color::Green),
        SpanKind::Number | SpanKind::Duration => Style::new().fg(Color::Yellow),
        SpanKind::Regex => Style::new().fg(Color::Purple),
        SpanKind::Comment => Style::new().fg(Color::DarkGray),
        SpanKind::Bad => Style::new().fg(Color::Red),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreserved_keywords_are_highlighted() {
        let tokens = SyntaxHighlighter.highlight("\"is\" is not null SORDER BY total(v)", 0).buffer;
        let keywords = tokens.iter().filter(|(it, _)| *it == style(SpanKind::Keyword, false));
        assert_eq!(Vec::from_iter(keywords.map(|(_, word)| word)), ["is", "not", "null", "SORDER", "BY"]);
    }

    #[test]
    fn highlighting_preserves_the_text() {
        for line in ["SELECT mean(v) FROM \"a\" WHERE t = 'x", "use d", "  \\d cpu", "é;", ""] {
            let text: String =
                SyntaxHighlighter.highlight(line, 0).buffer.into_iter().map(|(_, token)| token).collect();
            assert_eq!(text, line);
        }
    }
}
