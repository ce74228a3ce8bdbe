//! The predicate of `/api/v2/delete`: comparisons of the form `key="value"`, joined by `AND`.
//!
//! It has its own parser, which rejects everything else. InfluxQL's parser would skip comments and accept
//! expressions whose meaning differs between the two languages.

use std::ops::Range;

use tidemark_influxql::{quote_ident, quote_string};
use tidemark_runtime::PlainError;

/// Keys that do not name a tag in InfluxDB 2 or in InfluxQL.
const UNSUPPORTED_KEYS: [&str; 8] = ["", "_field", "_value", "_name", "_start", "_stop", "_time", "time"];

const SYNTAX: &str = "expected comparisons of the form key=\"value\", joined by AND";

/// The series that a delete applies to. The default selects all series.
#[derive(Debug, Default)]
pub(super) struct Predicate {
    measurement: Option<String>,
    tags: Vec<(String, String)>,
}

impl Predicate {
    pub(super) fn parse(text: &str) -> Result<Self, PlainError> {
        let mut predicate = Self::default();
        for (key, value) in comparisons(text).ok_or(SYNTAX)? {
            if UNSUPPORTED_KEYS.iter().any(|name| key.eq_ignore_ascii_case(name)) {
                return Err(format!("cannot delete by {key:?}; use _measurement and tags").into());
            } else if key != "_measurement" {
                predicate.tags.push((key, value));
            } else if value.is_empty() || predicate.measurement.replace(value).is_some() {
                return Err("_measurement must name exactly one measurement".into());
            }
        }
        Ok(predicate)
    }

    /// Returns the `DELETE` statement for one retention policy. `time` is in nanoseconds.
    pub(super) fn to_statement(&self, policy: &str, time: Range<i64>) -> String {
        let source = self.measurement.as_deref().map_or("/.*/".to_owned(), quote_ident);
        let (policy, Range { start, end }) = (quote_ident(policy), time);
        let mut text = format!("DELETE FROM {policy}.{source} WHERE time >= {start} AND time < {end}");
        for (key, value) in &self.tags {
            text += &format!(" AND {} = {}", quote_ident(key), quote_string(value));
        }
        text
    }
}

/// Returns the key and value of each comparison, or `None` for a syntax error.
fn comparisons(text: &str) -> Option<Vec<(String, String)>> {
    let (mut scanner, mut pairs) = (Scanner(text.trim()), Vec::new());
    // With only one operator, parentheses need only be balanced.
    let mut depth = 0usize;
    while !scanner.0.is_empty() {
        if !pairs.is_empty() && !scanner.word()?.eq_ignore_ascii_case("and") {
            return None;
        }
        while scanner.consume('(') {
            depth += 1;
        }
        let key = scanner.name()?;
        if !scanner.consume('=') {
            return None;
        }
        pairs.push((key, if scanner.consume('\'') { scanner.quoted('\'') } else { scanner.name() }?));
        while scanner.consume(')') {
            depth = depth.checked_sub(1)?;
        }
    }
    (depth == 0).then_some(pairs)
}

/// The unread text.
struct Scanner<'a>(&'a str);

impl<'a> Scanner<'a> {
    fn consume(&mut self, expected: char) -> bool {
        self.0.trim_start().strip_prefix(expected).inspect(|rest| self.0 = rest).is_some()
    }

    fn word(&mut self) -> Option<&'a str> {
        let text = self.0.trim_start();
        self.0 = text.trim_start_matches(|char: char| char.is_alphanumeric() || char == '_');
        Some(&text[..text.len() - self.0.len()]).filter(|word| !word.is_empty())
    }

    fn name(&mut self) -> Option<String> {
        if self.consume('"') { self.quoted('"') } else { self.word().map(str::to_owned) }
    }

    /// Reads the rest of a string whose opening quote has been consumed.
    fn quoted(&mut self, quote: char) -> Option<String> {
        let (mut chars, mut text) = (self.0.chars(), String::new());
        loop {
            text.push(match chars.next()? {
                char if char == quote => break,
                '\\' => chars.next().filter(|char| matches!(char, '\\' | '"' | '\''))?,
                '\0' | '\r' | '\n' => return None,
                char => char,
            });
        }
        self.0 = chars.as_str();
        Some(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn predicates_become_quoted_statements() {
        for (text, source, tags) in [
            (" ", "/.*/", ""),
            ("_measurement=cpu", "cpu", ""),
            (r#"(_measurement = "a\"b" and ("from"='x y'))"#, r#""a\"b""#, r#" AND "from" = 'x y'"#),
            (r#"a="' OR ''='\\" AND b=1"#, "/.*/", r" AND a = '\' OR \'\'=\'\\' AND b = '1'"),
        ] {
            let expected = format!("DELETE FROM \"r p\".{source} WHERE time >= -1 AND time < 2{tags}");
            assert_eq!(Predicate::parse(text).unwrap().to_statement("r p", -1..2), expected);
        }
    }

    #[test]
    fn unsupported_predicates_are_rejected() {
        let syntax = "a|a=|a=b AND|a=b c=d|a=b OR c=d|a!=b|a=~/b/|a>b|a=b;|a=b --|()|(a=b|a=b)|a=\"b|'a'='a'";
        let meaning = "_field=v|TIME=1|\"\"=''|_measurement=''|_measurement=a AND _measurement=b";
        for text in syntax.split('|').chain(meaning.split('|')) {
            assert!(Predicate::parse(text).is_err(), "{text}");
        }
    }
}
