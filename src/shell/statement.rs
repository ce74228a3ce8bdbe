//! Client-side analysis of InfluxQL: detects incomplete statements, splits scripts, adds the session's
//! database and retention policy to `FROM` clauses, and locates errors.

use tidemark_client::internal::syntax_error_position;
use tidemark_influxql::spans::{SpanKind, spans};
use tidemark_influxql::{Parameters, SelectStatement, Source, Statement, parse_query};
use tidemark_line_protocol::LineEndScanner;

use super::error::{Error, Result};
use super::words;

/// Whether input is ready to be sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Completeness {
    /// Contains only whitespace and comments.
    Empty,
    Complete,
    /// Continues on the next line.
    Unfinished,
    /// Has a syntax error that more input cannot fix.
    Invalid,
}

pub(crate) fn completeness(text: &str) -> Completeness {
    let is_significant = |kind| !matches!(kind, SpanKind::Space | SpanKind::Comment);
    let spans = spans(text);
    let Some(last) = spans.iter().rfind(|span| is_significant(span.kind)) else { return Completeness::Empty };
    match parse_query(text, &Parameters::new()) {
        Ok(_) => Completeness::Complete,
        Err(_) if last.kind == SpanKind::Semicolon => Completeness::Invalid,
        Err(error) if error.is_unexpected_end() => Completeness::Unfinished,
        // A continuous query reports its missing interval before the end of the input.
        Err(_) if parse_query(&format!("{text}\nGROUP BY time(1ns) END"), &Parameters::new()).is_ok() => {
            Completeness::Unfinished
        }
        // An unterminated block comment.
        Err(_) if spans.last().is_some_and(|span| text[span.range.clone()].starts_with("/*")) => {
            Completeness::Unfinished
        }
        Err(_) => Completeness::Invalid,
    }
}

/// Adds the session's database and retention policy to every `SELECT` source that omits them, as `influx`
/// does when a retention policy is selected. Other statements are left as typed, because formatting them
/// would redact passwords. Fails with the parse error if the text is invalid.
pub(crate) fn qualify_sources(text: &str, database: &str, retention_policy: &str) -> Result<String> {
    parse_query(text, &Parameters::new()).map_err(Error::other)?;
    let mut parts = Vec::new();
    for part in split(text) {
        match parse_query(part, &Parameters::new()).map(|query| query.statements) {
            Ok(mut statements) => match statements.as_mut_slice() {
                [] => {}
                [Statement::Select(select)] => {
                    qualify(select, database, retention_policy);
                    parts.push(select.to_string());
                }
                _ => parts.push(part.trim().to_owned()),
            },
            Err(_) => parts.push(part.trim().to_owned()),
        }
    }
    Ok(parts.join(";\n"))
}

/// Splits a query into statements at its semicolons.
pub(crate) fn split(text: &str) -> impl Iterator<Item = &str> {
    let mut start = 0;
    let semicolons = spans(text).into_iter().filter(|span| span.kind == SpanKind::Semicolon);
    let ends = semicolons.map(|span| (span.range.start, span.range.end)).chain([(text.len(), text.len())]);
    ends.map(move |(end, next)| &text[std::mem::replace(&mut start, next)..end])
}

fn qualify(select: &mut SelectStatement, database: &str, retention_policy: &str) {
    for source in &mut select.sources {
        match source {
            Source::Measurement(measurement) => {
                if measurement.database.is_none() && !database.is_empty() {
                    measurement.database = Some(database.to_owned());
                }
                if measurement.retention_policy.is_none() {
                    measurement.retention_policy = Some(retention_policy.to_owned());
                }
            }
            Source::Subquery(inner) => qualify(inner, database, retention_policy),
        }
    }
}

/// Returns the offending line with a caret under the error, if the message ends with a position such as `at
/// line 1, char 8`.
pub(crate) fn caret(text: &str, error: &str) -> Option<String> {
    let (line, char) = syntax_error_position(error)?;
    let line = text.lines().nth(line.checked_sub(1)?)?;
    let at = char.saturating_sub(1).min(line.chars().count());
    // Preserve tabs, so that the caret lines up with the character.
    let indent: String = line.chars().take(at).map(|char| if char == '\t' { '\t' } else { ' ' }).collect();
    Some(format!("{line}\n{indent}^"))
}

/// Splits a script into shell commands and the runs of statements between them. A command is recognized only
/// where a statement could begin.
pub(crate) fn script_parts(text: &str, is_command: impl Fn(&str) -> bool) -> Vec<String> {
    let mut parts = Vec::new();
    let mut pending = String::new();
    let mut rest = text;
    while !rest.is_empty() {
        let at_statement_start =
            matches!(completeness(&pending), Completeness::Empty | Completeness::Complete)
                || pending.trim_end().ends_with(';');
        let (line, remainder) = rest.split_at(end_of_line(rest));
        if at_statement_start && is_command(line) {
            if completeness(&pending) != Completeness::Empty {
                parts.push(std::mem::take(&mut pending));
            }
            pending.clear();
            parts.push(line.trim_end_matches(['\r', '\n']).to_owned());
            rest = remainder;
        } else {
            let newline = rest.find('\n').map_or(rest.len(), |newline| newline + 1);
            pending.push_str(&rest[..newline]);
            rest = &rest[newline..];
        }
    }
    if parts.is_empty() || completeness(&pending) != Completeness::Empty {
        parts.push(pending);
    }
    parts
}

/// Returns the length of the first line, including its newline. An `insert` can span several lines if it
/// contains a properly terminated multiline string.
pub(crate) fn end_of_line(text: &str) -> usize {
    let first = text.find('\n').map_or(text.len(), |newline| newline + 1);
    if !words::is_insert(&text[..first]) {
        return first;
    }
    let mut scanner = LineEndScanner::default();
    let end = scanner.find(text.as_bytes(), 0);
    if scanner.is_quoted() { first } else { (end + 1).min(text.len()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statement_is_complete_when_it_parses() {
        for (text, expected) in [
            ("", Completeness::Empty),
            ("  -- nothing", Completeness::Empty),
            ("SHOW DATABASES", Completeness::Complete),
            ("SELECT v FROM m;", Completeness::Complete),
            ("SELECT v", Completeness::Unfinished),
            ("SELECT v\nFROM m WHERE", Completeness::Unfinished),
            ("SELECT v FROM m /* and", Completeness::Unfinished),
            ("CREATE CONTINUOUS QUERY q ON d BEGIN SELECT min(*) INTO n FROM /.*/", Completeness::Unfinished),
            ("CREATE CONTINUOUS QUERY q ON d BEGIN SELECT min(*) INTO n FROM m END", Completeness::Invalid),
            ("SELECT v;", Completeness::Invalid),
            ("SELEC v FROM m", Completeness::Invalid),
        ] {
            assert_eq!(completeness(text), expected, "{text:?}");
        }
    }

    #[test]
    fn sources_get_the_selected_retention_policy() {
        assert_eq!(
            qualify_sources(
                "select v from m, (select x from y) ; create user u with password 'p';",
                "d",
                "rp"
            )
            .unwrap(),
            "SELECT v FROM d.rp.m, (SELECT x FROM d.rp.y);\ncreate user u with password 'p'"
        );
        assert_eq!(qualify_sources("select v from other..m", "d", "rp").unwrap(), "SELECT v FROM other.rp.m");
        assert!(qualify_sources("select", "d", "rp").is_err());
    }

    #[test]
    fn caret_points_at_the_error_position() {
        let text = "SELECT v\nFORM m";
        let error = "error parsing query: found FORM, expected FROM at line 2, char 1";
        assert_eq!(caret(text, error).unwrap(), "FORM m\n^");
        assert_eq!(caret("SELECT 'a", "found a at line 1, char 8").unwrap(), "SELECT 'a\n       ^");
        assert_eq!(caret(text, "database not found: x"), None);
        assert_eq!(caret(text, "x at line 9, char 1"), None);
    }

    #[test]
    fn shell_commands_split_a_script() {
        let is_command = |line: &str| line.starts_with("use ");
        assert_eq!(script_parts("SHOW DATABASES\n", is_command), ["SHOW DATABASES\n"]);
        assert_eq!(
            script_parts("use d\nSELECT a,\n  b\nFROM m;\nSHOW USERS\nuse e\nSHOW SERIES", is_command),
            ["use d", "SELECT a,\n  b\nFROM m;\nSHOW USERS\n", "use e", "SHOW SERIES"]
        );
        assert_eq!(
            script_parts("insert log s=\"a\n\nuse b\" 1\nuse d\n", |line| is_command(line)
                || words::is_insert(line)),
            ["insert log s=\"a\n\nuse b\" 1", "use d"]
        );
        // A command name inside a statement is not a command.
        assert_eq!(script_parts("SELECT a,\nuse \nFROM m", is_command), ["SELECT a,\nuse \nFROM m"]);
    }
}
