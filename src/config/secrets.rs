//! Keeps secrets out of the printed configuration and out of error messages.

/// Printed in place of a secret. A configuration that uses it as a secret is rejected.
pub(crate) const REDACTED: &str = "[REDACTED]";

/// A key's value is secret if its name contains one of these strings. This also covers ignored InfluxDB keys.
const SECRET_WORDS: [&str; 4] = ["secret", "token", "license-key", "password"];

/// Whether a configuration is printed with its secrets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Secrets {
    Redact,
    Show,
}

/// Returns whether a key's value is secret.
pub(crate) fn is_secret(key: &str) -> bool {
    end_of_secret_word(key).is_some()
}

/// Redacts everything after a secret key's name in a configuration line, which may be malformed.
pub(crate) fn redact_line(line: &str) -> String {
    match end_of_secret_word(line) {
        Some(end) => format!("{} = {REDACTED}", &line[..end]),
        None => line.to_owned(),
    }
}

/// Returns the byte offset just past the first of the `SECRET_WORDS` in `text`, ignoring case.
fn end_of_secret_word(text: &str) -> Option<usize> {
    let text = text.to_ascii_lowercase();
    SECRET_WORDS.iter().filter_map(|word| Some(text.find(word)? + word.len())).min()
}
