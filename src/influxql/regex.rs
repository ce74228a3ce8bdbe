//! Compiles InfluxDB's regular expressions (Go's RE2 syntax) with the `regex` crate.
//!
//! Both engines run in linear time and accept nearly the same syntax. [`translate`] handles the differences:
//!
//! - Inside `[…]`, the crate supports nested classes and the operators `&&`, `--` and `~~`. Go treats them as
//!   literals.
//! - In Go, a `{` that does not start a repetition is a literal.
//! - In Go, `\d \w \s \b` are ASCII-only.
//! - In Go, `\<` and `\>` are literals, and `\Q…\E` quotes text.
//!
//! Common syntax errors are reported with Go's messages.

use regex_syntax::ast::ErrorKind;
pub use tidemark_pattern::Pattern;
use tidemark_pattern::{Error, Limits};

use super::ParseError;
use super::ast::Regex;
use super::budget::MemoryBudget;

/// Compiled size limit for a short pattern. Go's repetition limit keeps realistic patterns far below it.
const REGEX_BYTES_MAX: usize = 1 << 20;
/// A long pattern's compiled size limit is this many bytes per byte of pattern text, up to
/// [`Limits::MAX`].
const COMPILED_BYTES_PER_PATTERN_BYTE: usize = 250;

/// The memory of one alternative in a list of literals, besides its text.
const LITERAL_BYTES: usize = 96;

impl Regex {
    /// Returns the pattern in the `regex` crate's syntax. This form is compiled and sent in scan requests.
    pub fn translated(&self) -> String {
        translate(&self.pattern)
    }

    pub fn compile(&self) -> Result<Pattern, ParseError> {
        compile(&self.pattern)
    }

    /// Like [`compile`](Self::compile), but stays within `budget` and charges it for the result.
    pub fn compile_within(&self, budget: &mut MemoryBudget) -> Result<Pattern, ParseError> {
        compile_within(&self.pattern, budget)
    }

    /// Returns the alternatives if the pattern is an anchored list of literals, such as `^(a|b\.c)$`.
    /// Dashboards send the selected values of a variable in this form, sometimes thousands of them.
    pub fn literals(&self) -> Option<Vec<String>> {
        parse_literals(&self.pattern)
    }
}

/// Compiles an InfluxQL pattern. Error messages match Go's.
pub(crate) fn compile(pattern: &str) -> Result<Pattern, ParseError> {
    compile_within(pattern, &mut { MemoryBudget::UNLIMITED })
}

pub(crate) fn compile_within(pattern: &str, budget: &mut MemoryBudget) -> Result<Pattern, ParseError> {
    let alternatives = 1 + pattern.bytes().filter(|byte| *byte == b'|').count();
    let literal_bytes = LITERAL_BYTES * alternatives + pattern.len();
    if 2 * literal_bytes + 16 * pattern.len() > budget.free() {
        return Err(budget.exceed());
    }
    let automaton_bytes =
        (COMPILED_BYTES_PER_PATTERN_BYTE * pattern.len()).clamp(REGEX_BYTES_MAX, Limits::MAX.automaton_bytes);
    let limits = Limits { automaton_bytes, memory_bytes: budget.free_for_compiler() };
    // A scan gets these literals as one comparison each.
    let is_expanded = parse_literals(pattern).is_some();
    let compile = if budget.needs_automata && !is_expanded { Pattern::as_automaton } else { Pattern::new };
    let message = match compile(&translate(pattern), limits) {
        Ok(compiled) => {
            budget.charge_regex(compiled.memory_bytes().max(if is_expanded { literal_bytes } else { 0 }));
            return Ok(compiled);
        }
        Err(Error::OutOfMemory) => return Err(budget.exceed_in_compiler()),
        Err(Error::TooLarge) => format!("expression too large: `{pattern}`"),
        Err(Error::Syntax(error)) => error_message(pattern, &error),
    };
    Err(ParseError::untruncated(format!("error parsing regexp: {message}")))
}

fn parse_literals(pattern: &str) -> Option<Vec<String>> {
    let inner = pattern.strip_prefix('^')?.strip_suffix('$')?;
    let group =
        inner.strip_prefix("(?:").or_else(|| inner.strip_prefix('(')).map(|group| group.strip_suffix(')'));
    let (list, is_group) = match group {
        None => (inner, false),
        Some(group) => (group?, true),
    };
    let (mut literals, mut text) = (Vec::new(), String::new());
    let mut chars = list.chars();
    while let Some(char) = chars.next() {
        match char {
            '|' if is_group => literals.push(std::mem::take(&mut text)),
            '\\' => text.push(chars.next().filter(char::is_ascii_punctuation)?),
            '.' | '+' | '*' | '?' | '(' | ')' | '[' | ']' | '{' | '}' | '^' | '$' | '|' => return None,
            char => text.push(char),
        }
    }
    literals.push(text);
    Some(literals)
}

/// Rewrites a pattern from Go's syntax to the `regex` crate's. The module comment lists the differences.
fn translate(pattern: &str) -> String {
    let mut out = String::with_capacity(pattern.len() + 8);
    let mut rest = pattern;
    let mut in_class = false;
    // A `]` directly after `[` or `[^` is a literal.
    let mut class_is_empty = false;
    while let Some(char) = rest.chars().next() {
        let tail = &rest[char.len_utf8()..];
        let mut consumed = char.len_utf8();
        let mut first_in_class = false;
        match char {
            '\\' => {
                let Some(next) = tail.chars().next() else {
                    out.push('\\');
                    break;
                };
                consumed += next.len_utf8();
                match (next, in_class) {
                    ('Q', false) => {
                        let quoted = &tail[1..];
                        let end = quoted.find("\\E").unwrap_or(quoted.len());
                        out.push_str(&regex_syntax::escape(&quoted[..end]));
                        consumed += end + if end < quoted.len() { 2 } else { 0 };
                    }
                    ('d', _) => out.push_str("[0-9]"),
                    ('D', _) => out.push_str("[^0-9]"),
                    ('w', _) => out.push_str("[0-9A-Za-z_]"),
                    ('W', _) => out.push_str("[^0-9A-Za-z_]"),
                    ('s', _) => out.push_str(r"[\t\n\f\r ]"),
                    ('S', _) => out.push_str(r"[^\t\n\f\r ]"),
                    ('b', false) => out.push_str(r"(?-u:\b)"),
                    ('B', false) => out.push_str(r"(?-u:\B)"),
                    ('<' | '>', _) => out.push(next),
                    ('p' | 'P' | 'x', _) if tail[1..].starts_with('{') => {
                        let end = tail.find('}').map_or(tail.len(), |end| end + 1);
                        out.push('\\');
                        out.push_str(&tail[..end]);
                        consumed += end - 1;
                    }
                    _ => {
                        out.push('\\');
                        out.push(next);
                    }
                }
            }
            '[' if !in_class => {
                in_class = true;
                first_in_class = true;
                out.push('[');
                if tail.starts_with('^') {
                    out.push('^');
                    consumed += 1;
                }
            }
            '[' if tail.starts_with(':') && tail[1..].contains(":]") => {
                let end = tail.find(":]").map_or(tail.len(), |end| end + 2);
                out.push('[');
                out.push_str(&tail[..end]);
                consumed += end;
            }
            '[' => out.push_str(r"\["),
            ']' if in_class && class_is_empty => out.push_str(r"\]"),
            ']' if in_class => {
                in_class = false;
                out.push(']');
            }
            '&' | '~' if in_class && tail.starts_with(char) => {
                out.push('\\');
                out.push(char);
            }
            '-' if in_class && tail.starts_with('-') => out.push_str(r"\-"),
            '{' if !in_class && !is_repetition(rest) => out.push_str(r"\{"),
            _ => out.push(char),
        }
        class_is_empty = first_in_class;
        rest = &rest[consumed.min(rest.len())..];
    }
    out
}

/// Returns whether `text` starts with `{n}`, `{n,}` or `{n,m}`.
fn is_repetition(text: &str) -> bool {
    let Some(end) = text.find('}') else { return false };
    let inside = &text[1..end];
    let (low, high) = inside.split_once(',').unwrap_or((inside, ""));
    !low.is_empty() && low.bytes().chain(high.bytes()).all(|byte| byte.is_ascii_digit())
}

/// Returns Go's message for common syntax errors, and the `regex` crate's message otherwise.
fn error_message(pattern: &str, error: &regex_syntax::Error) -> String {
    let kind = match error {
        regex_syntax::Error::Parse(error) => error.kind(),
        regex_syntax::Error::Translate(error) => return format!("{}: `{pattern}`", error.kind()),
        _ => return error.to_string(),
    };
    let go_message = match kind {
        ErrorKind::ClassUnclosed => {
            let start = pattern.rfind('[').unwrap_or(0);
            return format!("missing closing ]: `{}`", &pattern[start..]);
        }
        ErrorKind::GroupUnclosed => "missing closing )",
        ErrorKind::GroupUnopened => "unexpected )",
        ErrorKind::RepetitionMissing => "missing argument to repetition operator",
        ErrorKind::EscapeUnrecognized | ErrorKind::UnsupportedBackreference => "invalid escape sequence",
        ErrorKind::EscapeUnexpectedEof => "trailing backslash at end of expression",
        ErrorKind::ClassRangeInvalid => "invalid character class range",
        ErrorKind::UnsupportedLookAround => "invalid or unsupported Perl syntax",
        other => return format!("{other}: `{pattern}`"),
    };
    format!("{go_message}: `{pattern}`")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_as_in_go() {
        let cases = [
            (r"^server.*", "server01", true),
            (r"[[]", "[", true),
            (r"[a[b]", "[", true),
            (r"[]a]", "]", true),
            (r"[^]a]", "]", false),
            (r"[[:alpha:]]", "x", true),
            (r"[a&&b]", "&", true),
            (r"a{", "a{", true),
            (r"a{,2}", "a{,2}", true),
            (r"^a{2}$", "aa", true),
            (r"a{b}", "a{b}", true),
            (r"\d", "٣", false),
            (r"^\w+$", "é", false),
            (r"[\d.]+", "1.5", true),
            (r"\<b\>", "<b>", true),
            (r"\Qa.b\E$", "a.b", true),
            (r"\Qa.b\E$", "axb", false),
            (r"http\:\/\/", "http://", true),
            (r"(?i)ABC", "abc", true),
            (r"\bfoo\b", "a foo b", true),
            (r"^\x{41}\p{Greek}\pL$", "Aαb", true),
        ];
        for (pattern, text, expected) in cases {
            let regex = compile(pattern).unwrap_or_else(|error| panic!("{pattern}: {error}"));
            assert_eq!(regex.is_match(text.as_bytes()), expected, "{pattern} on {text}");
        }
    }

    #[test]
    fn only_anchored_literal_lists_are_detected() {
        let cases: [(&str, Option<&[&str]>); 14] = [
            ("^(a|b\\.c|d\\/e)$", Some(&["a", "b.c", "d/e"])),
            ("^(?:a|)$", Some(&["a", ""])),
            ("^a b$", Some(&["a b"])),
            ("^$", Some(&[""])),
            ("^a|b$", None),
            ("^(a|b)", None),
            ("(a|b)$", None),
            ("^(a|b)(c|d)$", None),
            ("^(a|b)|(c|d)$", None),
            ("^(?i)(a|b)$", None),
            ("^(a|b.)$", None),
            ("^a\\d$", None),
            ("^(a|b\\$)$", Some(&["a", "b$"])),
            ("^a\\$", None),
        ];
        for (pattern, expected) in cases {
            let expected = expected.map(|texts| texts.iter().map(|text| text.to_string()).collect());
            assert_eq!(parse_literals(pattern), expected, "{pattern}");
        }
    }

    #[test]
    fn pattern_with_a_thousand_alternatives_compiles() {
        let names: Vec<String> = (0..1_000).map(|at| format!("server-{at}.example.org")).collect();
        for pattern in [format!("^({})$", names.join("|").replace('.', "\\.")), names.join("|")] {
            let regex = compile(&pattern).unwrap_or_else(|error| panic!("{error}"));
            assert!(regex.is_match(b"server-999.example.org") && !regex.is_match(b"server-1000"));
        }
    }

    #[test]
    fn long_list_fits_unless_a_node_needs_its_automaton() {
        let list = Vec::from_iter((0..2_000).map(|at| format!("server-{at}"))).join("|");
        let fits = |pattern: String, needs_automata| {
            compile_within(&pattern, &mut MemoryBudget::new(1 << 20, 0).with_automata(needs_automata)).is_ok()
        };
        assert!(fits(format!("({list})$"), false));
        assert!(!fits(format!("({list})$"), true));
        assert!(fits(format!("^({list})$"), true));
    }

    #[test]
    fn syntax_errors_match_go() {
        let cases = [
            ("[", "missing closing ]: `[`"),
            ("a(b", "missing closing ): `a(b`"),
            ("a)b", "unexpected ): `a)b`"),
        ];
        for (pattern, expected) in cases {
            let error = compile(pattern).expect_err(pattern);
            assert_eq!(error.message(), format!("error parsing regexp: {expected}"));
        }
    }

    #[test]
    fn oversized_pattern_is_rejected() {
        let error = compile("((a{1000}){1000}){1000}").expect_err("an oversized pattern compiled");
        assert!(error.message().contains("too large"), "{error}");
    }
}
