//! Removes passwords and tokens from query text and URLs before they reach a log, an error or a history file.
//!
//! The text may be malformed, and a typo next to a password must not reveal it. If the end of a secret is
//! uncertain, the text after it is redacted too. Parsed statements need only [`redact_tokens`], because
//! their `Display` output contains no passwords.

use std::borrow::Cow;
use std::ops::Range;

use super::scanner::{Scanner, is_name_char};
use super::spans::{Span, SpanKind, spans};
use super::token::Token;

/// The placeholder for a secret.
pub const REDACTED: &str = "[REDACTED]";

/// The longest text that is tokenized to locate secrets; this much takes about a millisecond. In longer text,
/// everything after the first `PASSWORD`, `DESTINATIONS`, `SET` or `CREATE USER` is redacted, and so is
/// everything from the first quote after an unrecognized statement.
const SCANNED_BYTES_MAX: usize = 32 << 10;

/// The start of every secret that `CREATE TOKEN` returns.
pub const TOKEN_PREFIX: &str = "tmk_";
/// The number of hexadecimal digits after [`TOKEN_PREFIX`]: 192 bits, in one block of SHA-256.
pub const TOKEN_DIGITS: usize = 48;
/// A truncated secret is redacted too, if it has this many digits.
const REDACTED_TOKEN_DIGITS_MIN: usize = 16;

/// Returns whether the text has exactly the form of a secret that `CREATE TOKEN` returns.
pub fn is_token_secret(text: &str) -> bool {
    let digits = text.strip_prefix(TOKEN_PREFIX).unwrap_or_default();
    digits.len() == TOKEN_DIGITS && digits.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Returns the parts of the text that have the form of a secret, even inside a longer word.
pub fn find_token_secrets(text: &str) -> impl Iterator<Item = &str> {
    let length = TOKEN_PREFIX.len() + TOKEN_DIGITS;
    token_secrets(text).filter_map(move |range| text[range].get(..length))
}

/// Returns the text with [`REDACTED`] in place of anything that looks like the secret of a token.
pub fn redact_tokens(text: &str) -> Cow<'_, str> {
    if contains_token(text) { redact_ranges(text, token_secrets(text).collect()).into() } else { text.into() }
}

pub(crate) fn contains_token(text: &str) -> bool {
    token_secrets(text).next().is_some()
}

fn token_secrets(text: &str) -> impl Iterator<Item = Range<usize>> {
    text.match_indices(TOKEN_PREFIX).filter_map(|(start, _)| {
        let digits_start = start + TOKEN_PREFIX.len();
        let digits = text[digits_start..].bytes().take_while(u8::is_ascii_hexdigit).count();
        (digits >= REDACTED_TOKEN_DIGITS_MIN).then_some(start..digits_start + digits)
    })
}

/// Returns the text with [`REDACTED`] in place of tokens, and of the passwords of users and URLs.
pub fn redact_passwords(text: &str) -> String {
    redact_ranges(text, find_secrets(text))
}

/// Like [`redact_passwords`], for a query of which only the first `valid_bytes` parse. The rest has no known
/// meaning, so any of it could be a password. It is redacted from the start of the word that has the error.
pub fn redact_query(text: &str, valid_bytes: usize) -> String {
    let mut secrets = find_secrets(text);
    if valid_bytes < text.len() {
        let valid = text.get(..valid_bytes).unwrap_or_default();
        secrets.push(valid.trim_end_matches(|char: char| !char.is_whitespace()).len()..text.len());
    }
    redact_ranges(text, secrets)
}

fn find_secrets(text: &str) -> Vec<Range<usize>> {
    let mut secrets = all_url_secrets(text);
    secrets.extend(token_secrets(text));
    let lower = text.to_ascii_lowercase();
    let clause = first_secret_clause(&lower);
    let quote = first_unrecognized_statement(&lower).and_then(|at| Some(at + text[at..].find(QUOTES)?));
    if text.len() > SCANNED_BYTES_MAX {
        secrets.extend(clause.into_iter().chain(quote).map(|start| start..text.len()));
    } else if clause.is_some() || quote.is_some() {
        let spans = spans(text);
        secrets.extend(unrecognized_statement_secrets(&lower, &spans));
        secrets.extend(user_passwords(text, &lower, &spans));
        secrets.extend(user_statement_secrets(&lower, &spans));
        secrets.extend(destination_secrets(&lower, &spans));
    }
    secrets
}

/// Returns the URL with [`REDACTED`] in place of its password and of its secret parameters. The URL may be
/// invalid.
pub fn redact_url(url: &str) -> String {
    redact_ranges(url, url_secrets(url, 0..url.len()).into_iter().chain(token_secrets(url)).collect())
}

/// Like [`redact_url`], for a subscription's destination. A proxy may take a secret in the path or in any
/// parameter, and the port is optional, so everything that is not known to be harmless is redacted.
pub fn redact_destination(url: &str) -> String {
    redact_ranges(
        url,
        destination_url_secrets(url, 0..url.len()).into_iter().chain(token_secrets(url)).collect(),
    )
}

/// Returns whether a parameter of a subscription's destination is known to hold no secret.
pub fn is_public_destination_parameter(name: &str) -> bool {
    matches!(name, "db" | "rp" | "bucket" | "org" | "u" | "consistency")
}

/// Returns the part of a destination's path before InfluxDB's write endpoint. It may hold a secret.
pub fn destination_path_prefix(path: &str) -> &str {
    let path = path.trim_end_matches('/');
    let endpoints = ["/api/v3/write_lp", "/api/v2/write", "/write"];
    endpoints.into_iter().find_map(|endpoint| path.strip_suffix(endpoint)).unwrap_or(path)
}

/// Returns whether a URL parameter holds a secret. The server reads only `p`, but clients guess other names.
pub fn is_secret_parameter(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    matches!(name.as_str(), "p" | "pw" | "pwd" | "pass")
        || ["passw", "pasw", "secret", "token"].iter().any(|part| name.contains(part))
}

/// Returns whether the text may have a clause that takes a secret, as a literal or as a bound parameter.
pub fn has_secret_clause(text: &str) -> bool {
    let lower = text.to_ascii_lowercase();
    first_secret_clause(&lower).is_some()
        || first_unrecognized_statement(&lower).is_some_and(|at| lower[at..].contains('$'))
}

/// Returns the offset after the first word that may introduce a secret.
fn first_secret_clause(lower: &str) -> Option<usize> {
    let clauses = ["password", "destinations"].map(|word| Some(lower.find(word)? + word.len()));
    let misspelled = password_words(lower).find(|word| follows_with_or_set(lower, word.start));
    let create_user = word_end(lower, "create").and_then(|end| Some(end + word_end(&lower[end..], "user")?));
    clauses
        .into_iter()
        .chain([misspelled.map(|word| word.end), create_user, word_end(lower, "set")])
        .flatten()
        .min()
}

/// Finds the word `password` and its likely misspellings: short words that start with `pas` and end with `d`.
fn password_words(lower: &str) -> impl Iterator<Item = Range<usize>> {
    const LENGTH_MAX: usize = 10;
    lower.match_indices("pas").filter_map(|(start, _)| {
        let letters = lower[start..].chars().take(LENGTH_MAX + 1).take_while(|char| is_name_char(*char));
        let word = start..start + letters.map(char::len_utf8).sum::<usize>();
        (word.len() <= LENGTH_MAX && lower[word.clone()].ends_with('d')).then_some(word)
    })
}

/// Returns whether the word before offset `at` is `with` or `set`.
fn follows_with_or_set(lower: &str, at: usize) -> bool {
    let before = lower[..at].trim_end();
    let before_keyword = before.strip_suffix("with").or_else(|| before.strip_suffix("set"));
    before_keyword.is_some_and(|text| !text.ends_with(is_name_char))
}

/// Returns the offset after the first occurrence of `word` that is not part of a longer name.
fn word_end(text: &str, word: &str) -> Option<usize> {
    text.match_indices(word).find_map(|(start, _)| {
        let end = start + word.len();
        (!text[..start].ends_with(is_name_char) && !text[end..].starts_with(is_name_char)).then_some(end)
    })
}

/// Replaces the byte ranges in `secrets`, which may overlap, with [`REDACTED`].
fn redact_ranges(text: &str, mut secrets: Vec<Range<usize>>) -> String {
    secrets.sort_unstable_by_key(|secret| secret.start);
    let mut out = String::with_capacity(text.len());
    let mut copied_end = 0;
    for secret in secrets.into_iter().filter(|secret| !secret.is_empty()) {
        if secret.start >= copied_end {
            out.push_str(&text[copied_end..secret.start]);
            out.push_str(REDACTED);
        }
        copied_end = copied_end.max(secret.end);
    }
    out + &text[copied_end..]
}

/// Returns the offset after the scheme of the URL at `text[url]`, if it has one.
fn authority_start(text: &str, url: &Range<usize>) -> usize {
    let scheme = text[url.clone()].split_once("://").filter(|(scheme, _)| !scheme.contains([':', '@']));
    url.start + scheme.map_or(0, |(scheme, _)| scheme.len() + "://".len())
}

/// Finds the secrets of the destination at `text[url]`.
fn destination_url_secrets(text: &str, url: Range<usize>) -> Vec<Range<usize>> {
    let start = authority_start(text, &url);
    let rest = &text[start..url.end];
    let mut secrets = Vec::new();
    if let Some(end) = rest.rfind('@') {
        let user = rest[..end].split_once(':').filter(|(user, _)| !user.contains(['/', '?', '#']));
        secrets.push(start + user.map_or(0, |(user, _)| user.len() + 1)..start + end);
    }
    let host_start = rest.rfind('@').map_or(0, |at| at + 1);
    let address = rest[host_start..].split('?').next().unwrap_or_default();
    if let Some(slash) = address.find('/') {
        let path_start = start + host_start + slash;
        secrets.push(path_start + 1..path_start + destination_path_prefix(&address[slash..]).len());
    }
    if let Some((before, query)) = rest.split_once('?') {
        let mut at = start + before.len() + 1;
        for parameter in query.split('&') {
            match parameter.split_once('=') {
                Some((name, _)) if is_public_destination_parameter(name) => {}
                Some((name, _)) => secrets.push(at + name.len() + 1..at + parameter.len()),
                None => secrets.push(at..at + parameter.len()),
            }
            at += parameter.len() + 1;
        }
    }
    secrets
}

/// Finds the secrets of the URL at `text[url]`.
fn url_secrets(text: &str, url: Range<usize>) -> Vec<Range<usize>> {
    let start = authority_start(text, &url);
    let rest = &text[start..url.end];
    let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
    let has_port = authority.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    // If the authority is not clearly complete, an unescaped `/`, `?` or `#` in the password may have ended
    // it early. For example, `me:12` in `me:12/x@host` looks like a host and port.
    let is_complete = !authority.contains([':', '@']) || (has_port && authority.contains(['@', '[']));
    let mut secrets = Vec::new();
    if let Some(end) = if is_complete { authority.rfind('@') } else { rest.rfind('@') } {
        // A username without a password is often an API token, so redact it.
        secrets.push(start + rest[..end].find(':').map_or(0, |colon| colon + 1)..start + end);
    }
    if let Some((before, query)) = rest.split_once('?') {
        let mut at = start + before.len() + 1;
        for parameter in query.split('&') {
            if let Some((name, _)) = parameter.split_once('=').filter(|(name, _)| is_secret_parameter(name)) {
                secrets.push(at + name.len() + 1..at + parameter.len());
            }
            at += parameter.len() + 1;
        }
    }
    secrets
}

/// Finds the secrets of all URLs with a scheme. A quoted URL ends at its closing quote, any other at white
/// space.
fn all_url_secrets(text: &str) -> Vec<Range<usize>> {
    let (mut secrets, mut at) = (Vec::new(), 0);
    while let Some(separator_at) = text[at..].find("://").map(|separator_at| at + separator_at) {
        let before = text[at..separator_at].trim_end_matches(|char: char| char.is_ascii_alphanumeric());
        let quote = before.chars().next_back().filter(|char| matches!(char, '\'' | '"'));
        let mut is_escaped = false;
        let length = text[separator_at..].find(|char: char| {
            let is_end = !is_escaped && quote.map_or(char.is_whitespace(), |quote| char == quote);
            is_escaped = !is_escaped && char == '\\';
            is_end
        });
        at = length.map_or(text.len(), |length| separator_at + length);
        secrets.extend(url_secrets(text, separator_at..at));
    }
    secrets
}

/// Finds the secrets in subscription destinations, whose URLs may have no scheme.
fn destination_secrets(lower: &str, spans: &[Span]) -> Vec<Range<usize>> {
    let (mut secrets, mut in_destinations, mut is_malformed) = (Vec::new(), false, false);
    for Span { range, kind } in spans {
        match kind {
            SpanKind::Keyword => in_destinations |= &lower[range.clone()] == "destinations",
            SpanKind::Semicolon => in_destinations = false,
            SpanKind::String | SpanKind::QuotedName if in_destinations => {
                secrets.extend(destination_url_secrets(lower, range.start + 1..range.end - 1));
            }
            // The end of a URL that lacks a quote is unknown.
            SpanKind::Bad | SpanKind::Operator
                if in_destinations && !is_malformed && &lower[range.clone()] != "," =>
            {
                is_malformed = true;
                secrets.extend(destination_url_secrets(lower, range.start..lower.len()));
            }
            _ => {}
        }
    }
    secrets
}

/// Words that are not redacted in CREATE USER and SET PASSWORD: their keywords, and common mistakes for those
/// keywords.
const USER_STATEMENT_WORDS: [&str; 10] =
    ["with", "password", "for", "=", "all", "privileges", "identified", "by", "passwd", "pasword"];

/// The keywords that begin a statement.
const STATEMENT_KEYWORDS: [&str; 11] =
    ["select", "delete", "show", "create", "drop", "explain", "grant", "revoke", "alter", "set", "kill"];

/// Finds the values after `CREATE USER name` and after `SET`, except the name in `SET PASSWORD FOR name`.
/// They are treated as passwords even if the keyword `PASSWORD` is misspelled or missing. An unquoted value
/// extends to the end of the text. A semicolon may be part of a badly quoted password, so it ends the
/// statement only if another statement follows.
fn user_statement_secrets(lower: &str, spans: &[Span]) -> Vec<Range<usize>> {
    let mut secrets = Vec::new();
    let (mut sets_password, mut has_user_name) = (false, false);
    // The last two words, newest last.
    let mut previous = ["", ""];
    for Span { range, kind } in spans.iter().filter(|span| span.kind != SpanKind::Space) {
        let word = &lower[range.clone()];
        if *kind == SpanKind::Comment {
            // An unquoted password may begin with `--`.
            secrets.extend(has_user_name.then(|| range.clone()));
            continue;
        }
        if previous[1] == ";" && STATEMENT_KEYWORDS.contains(&word) {
            (sets_password, has_user_name) = (false, false);
        }
        if !sets_password {
            has_user_name = previous == ["create", "user"];
            sets_password = has_user_name || word == "set";
        } else if !has_user_name && previous[1] == "for" && *kind != SpanKind::String {
            has_user_name = true;
        } else if matches!(kind, SpanKind::String | SpanKind::QuotedName) || word.starts_with('$') {
            secrets.push(range.clone());
        } else if *kind != SpanKind::Semicolon && !USER_STATEMENT_WORDS.contains(&word) {
            secrets.push(range.start..lower.len());
            break;
        }
        previous = [previous[1], word];
    }
    secrets
}

/// The characters that open a string, including the typographic quotes of pasted text.
const QUOTES: [char; 4] = ['\'', '"', '‘', '“'];

/// Returns whether a statement or a shell command may begin with these two words. `GRANT` does not count,
/// because it takes no strings, and MySQL's `GRANT` takes a password.
fn is_recognized(first: &str, second: &str) -> bool {
    match first {
        "create" => {
            ["continuous", "database", "retention", "subscription", "token", "user"].contains(&second)
        }
        "alter" => ["retention", "subscription"].contains(&second),
        "grant" => false,
        _ => STATEMENT_KEYWORDS.contains(&first) || first == "insert" || first.starts_with('\\'),
    }
}

/// Returns the offset of the first statement that may be unrecognized. This is a cheap test that spares most
/// queries from being tokenized; it treats a semicolon inside a string as a separator.
fn first_unrecognized_statement(lower: &str) -> Option<usize> {
    let mut at = 0;
    for statement in lower.split(';') {
        let mut words = statement.split_whitespace();
        if words.next().is_some_and(|first| !is_recognized(first, words.next().unwrap_or_default())) {
            return Some(at);
        }
        at += statement.len() + 1;
    }
    None
}

/// Finds everything from the first string of an unrecognized statement, such as `ALTER USER a IDENTIFIED BY
/// 'x'`, up to the next recognized statement. A statement with `FROM` or `WHERE` before its first string is a
/// mistyped query, and stays readable.
fn unrecognized_statement_secrets(lower: &str, spans: &[Span]) -> Vec<Range<usize>> {
    let is_token = |span: &&Span| !matches!(span.kind, SpanKind::Space | SpanKind::Comment);
    let tokens: Vec<&Span> = spans.iter().filter(is_token).collect();
    let (mut secrets, mut secret) = (Vec::new(), None::<Range<usize>>);
    for statement in tokens.split(|span| span.kind == SpanKind::Semicolon) {
        let words: Vec<&str> = statement.iter().map(|span| &lower[span.range.clone()]).collect();
        let Some(last) = statement.last() else { continue };
        if is_recognized(words[0], words.get(1).unwrap_or(&"")) {
            secrets.extend(secret.take());
        } else if let Some(secret) = &mut secret {
            secret.end = last.range.end;
        } else {
            let mut unquoted = words.iter().take_while(|word| !word.starts_with('\''));
            let is_query = unquoted.any(|word| ["from", "where"].contains(word));
            // Double quotes enclose a name in the first three words, and anywhere in a `GRANT`.
            let is_name = |at: usize| words[at].starts_with('"') && (at < 3 || words[0] == "grant");
            let first = (0..words.len()).find(|&at| words[at].starts_with(QUOTES) && !is_name(at));
            secret = first.filter(|_| !is_query).map(|at| statement[at].range.start..last.range.end);
        }
    }
    secrets.extend(secret);
    secrets
}

/// Finds the values after the keyword `PASSWORD`. After `WITH` or `SET`, the word also counts if it is
/// misspelled, or inside a comment or a string, because a stray quote may have opened that string.
fn user_passwords(text: &str, lower: &str, spans: &[Span]) -> Vec<Range<usize>> {
    let mut secrets: Vec<Range<usize>> = Vec::new();
    for Range { start, end } in password_words(lower) {
        if secrets.last().is_some_and(|last| start < last.end) {
            continue;
        }
        let is_keyword = spans
            .binary_search_by_key(&start, |span| span.range.start)
            .is_ok_and(|at| spans[at].kind == SpanKind::Keyword);
        if is_keyword || follows_with_or_set(lower, start) {
            let secret = password_range(&text[end..]);
            secrets.push(end + secret.start..end + secret.end);
        }
    }
    secrets
}

/// Returns the range of the password in text that starts with `[FOR name] [=] 'password'`. If the password is
/// not a well-formed string at the end of its clause, the range extends to the end of the text.
fn password_range(text: &str) -> Range<usize> {
    let mut scanner = Scanner::new(text);
    let mut next = || loop {
        let start = scanner.offset();
        let token = scanner.scan().token;
        if !matches!(token, Token::Space | Token::Comment) {
            return (token, start..scanner.offset());
        }
    };
    let (mut token, mut range) = next();
    if token == Token::For {
        (token, range) = next();
        if matches!(token, Token::Ident | Token::BoundParameter) {
            (token, range) = next();
        }
    }
    if token == Token::Equal {
        (token, range) = next();
    }
    let rest = text[range.end..].trim_start();
    let ends_clause = rest.is_empty()
        || rest.starts_with(';')
        || rest.get(..4).is_some_and(|word| word.eq_ignore_ascii_case("with"));
    match token {
        Token::Semicolon => range.start..range.start,
        Token::String | Token::BoundParameter if ends_clause => range,
        _ => range.start..text.len(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_are_redacted() {
        let cases = [
            ("CREATE USER a WITH PASSWORD 'x y'", "CREATE USER a WITH PASSWORD [REDACTED]"),
            (
                "create user \"a\" with password 'x' with all privileges; SHOW USERS",
                "create user \"a\" with password [REDACTED] with all privileges; SHOW USERS",
            ),
            ("SET PASSWORD FOR \"a\" = 'it\\'s'", "SET PASSWORD FOR \"a\" = [REDACTED]"),
            ("set password /* = */ for a='x'; SELECT 1", "set password /* = */ for a=[REDACTED]; SELECT 1"),
            ("CREATE USER a WITH PASSWORD 'open SELECT", "CREATE USER a WITH PASSWORD [REDACTED]"),
            ("CREATE USER a WITH PASSWORD \"x\"", "CREATE USER a WITH PASSWORD [REDACTED]"),
            ("SELECT a FROM b WHERE c = 'password'", "SELECT a FROM b WHERE c = 'password'"),
        ];
        for (text, expected) in cases {
            assert_eq!(redact_passwords(text), expected);
        }
    }

    #[test]
    fn urls_and_malformed_statements_are_redacted() {
        let create = "CREATE SUBSCRIPTION s ON d.r DESTINATIONS ALL";
        // Each case is the prefix, the secret and the suffix.
        for (before, secret, after) in [
            (&*format!("{create} 'udp://h:1', 'http://me:"), "a b\\'c", "@h:2'; SHOW USERS"),
            (&format!("{create} 'me:"), "x", "@h:2'"),
            (&format!("{create} \"http://me:"), "x", "@h:2\""),
            (&format!("{create} 'http://h:2?u=me&p="), "x", "'"),
            (&format!("{create} 'http://me:"), "12/x", "@h'"),
            (&format!("{create} 'https://"), "ab/cd==", "@h' DURABLE"),
            (&format!("{create} 'https://"), "ab/cd==", "@h"),
            (&format!("{create} https://"), "ab/cd==", "@h"),
            ("ALTER SUBSCRIPTION s ON d.r DESTINATIONS ALL 'http://h?db=d&sig=", "x", "'"),
            (&format!("{create} 'http://h/"), "x", "/write' DURABLE"),
            ("CREATE USER a WITH ", "\"x\"", ""),
            ("SET PASSWD FOR \"a\" = ", "\"x\"", ""),
            ("connect https://me:", "x", "@h:8086 now"),
            ("CREATE USER a WITH PASSWORD = ", "'x'", ""),
            ("CREATE USER a WITH PASSWORD ", "'it's; x'", ""),
            ("CREATE USER a WITH PASSWORD ", "x-y z", ""),
            ("CREATE USER a PASSWORD ", "'x'", ""),
            ("CREATE USER 'a WITH PASSWORD ", "'x'", ""),
            ("SET PASSWORD FOR a ", "'x'", ""),
            ("SET PASSWORD FOR \"a;b\" = ", "'x'", "; SHOW USERS"),
            ("SET PASSWORD = ", "'x'", ""),
            ("create user a with pasword ", "x;y z", ""),
            ("create user a with ", "pssword x", ""),
            ("create user a ", "x", ""),
            ("creat user a with pasword ", "x", ""),
            ("create usr a with passwrod ", "'x'", ""),
            ("set passwd for a = ", "x", ""),
            ("alter user a identified by ", "'x'", "; SELECT v FROM m WHERE a = 'b'"),
            ("SHOW USERS; creat user \"a\" identified by ", "\"x\"", ";"),
            ("create usr a with pwd ", "'from where'", ""),
            ("create usr a with pwd ", "'it's;x'", ""),
            ("create usr a with pwd ", "‘x’", ""),
            ("grant all on \"d\" to \"a\" identified by ", "'x'", ""),
            ("CREATE USER a WITH PASWORD ", "'x'", " WITH ALL PRIVILEGES"),
            ("create user \"a\" identified by ", "'x'", "; SELECT v FROM m WHERE a = 'b'"),
            ("SHOW USERS; SET PASSWD FOR a = ", "'x'", ""),
            ("SET", &format!(" PASSWORD FOR a = 'x'{}", "; SHOW USERS".repeat(SCANNED_BYTES_MAX)), ""),
            ("-- SET PASSWORD FOR a = ", "'x'", ""),
            ("SELECT v FROM /'/; SET PASSWORD FOR a = ", "'x'", ""),
        ] {
            let text = format!("{before}{secret}{after}");
            assert_eq!(redact_passwords(&text), format!("{before}[REDACTED]{after}"), "{text}");
        }
        for text in [
            "SELECT \"password\", password_age FROM m WHERE a = 'bad password given' AND b = 'é'",
            "selct mean(\"v\") FROM \"m\" WHERE a = 'b'",
            "SELECT v FORM m WERE a = 'b;c'",
            "create databse \"d\"",
            "ALTER RETENTION POLICY \"p\" ON \"d\" DEFAULT",
            "insert m,t=it's v=\"x\"",
            "SELECT v FROM m WHERE url = 'http://h/a@b' AND mail = 'a@b'",
        ] {
            assert_eq!(redact_passwords(text), text);
        }
    }

    #[test]
    fn redact_url_removes_only_secrets() {
        for (url, expected) in [
            ("http://me:x@h:1/a@b", "http://me:[REDACTED]@h:1/a@b"),
            ("http://me:12/x@h", "http://me:[REDACTED]@h"),
            ("http://me:12?x@h:1/a", "http://me:[REDACTED]@h:1/a"),
            ("http://[::1]:1/a@b", "http://[::1]:1/a@b"),
            ("http://me:x@y/z#@h:1", "http://me:[REDACTED]@h:1"),
            ("me:x://y@h:1", "me:[REDACTED]@h:1"),
            ("https://token@h", "https://[REDACTED]@h"),
            ("http://h:1/?p=x&rp=y", "http://h:1/?p=[REDACTED]&rp=y"),
            ("http://h:1/?Password=x", "http://h:1/?Password=[REDACTED]"),
            ("udp://[::1]:1", "udp://[::1]:1"),
            ("my host", "my host"),
        ] {
            assert_eq!(redact_url(url), expected);
        }
    }

    #[test]
    fn destination_shows_only_what_is_known_to_be_harmless() {
        for (url, expected) in [
            ("https://h/api/v2/write?org=o&bucket=b", "https://h/api/v2/write?org=o&bucket=b"),
            ("https://me:x@h?db=d&rp=r", "https://me:*@h?db=d&rp=r"),
            ("https://ab/cd==@h:1", "https://*@h:1"),
            ("https://ab/c:d@h", "https://*@h"),
            ("https://h?api_key=x&db=d&auth=y=&z", "https://h?api_key=*&db=d&auth=*&*"),
            ("https://h?key=x@y", "https://*"),
            ("https://h:1/in/x?db=a/b", "https://h:1/*?db=a/b"),
            ("https://t@h/x/api/v3/write_lp", "https://*@h/*/api/v3/write_lp"),
            ("https://h/x/write/", "https://h/*/write/"),
            ("https://h/", "https://h/"),
        ] {
            assert_eq!(redact_destination(url), expected.replace('*', REDACTED));
        }
    }

    #[test]
    fn tokens_are_redacted_anywhere() {
        let secret = format!("{TOKEN_PREFIX}{}", "0a".repeat(TOKEN_DIGITS / 2));
        assert!(is_token_secret(&secret) && !is_token_secret(&secret[..30]) && !is_token_secret(""));
        for text in ["SHOW TOKENS FOR #", "SELECT v FROM m WHERE a = 'é#,#'", "http://h/#/x"] {
            for secret in [&secret[..], &secret[..20]] {
                let (text, expected) = (text.replace('#', secret), text.replace('#', REDACTED));
                assert_eq!(redact_tokens(&text), expected);
                assert_eq!(redact_passwords(&text), expected);
                assert_eq!(redact_url(&text), expected);
            }
        }
        for text in ["SELECT tmk_0a FROM tmk_", "CREATE TOKEN \"a b\" FOR \"user\" WITH DURATION 1d"] {
            assert_eq!(redact_passwords(text), text);
        }
    }

    proptest::proptest! {
        #[test]
        fn no_text_causes_a_panic(
            text in "(with password|set password for|destinations|://|p=|[ 'é‘\"@:/?&;=$a\\\\]){0,14}"
        ) {
            redact_passwords(&text);
            redact_url(&text);
            redact_destination(&text);
            if let Err(error) = crate::parse_statement(&text) {
                redact_query(&text, error.valid_bytes());
            }
        }
    }
}
