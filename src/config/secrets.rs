//! Keeps secrets out of the printed configuration and out of error messages.

/// Printed in place of a secret. It is too short to be accepted as one.
pub(crate) const REDACTED: &str = "[REDACTED]";

/// Parts of the names of current and legacy keys whose values are secret.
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

fn end_of_secret_word(text: &str) -> Option<usize> {
    let text = text.to_ascii_lowercase();
    SECRET_WORDS.iter().filter_map(|word| Some(text.find(word)? + word.len())).min()
}
