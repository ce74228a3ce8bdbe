//! The reason that a snapshot or a file cannot be used.

use std::fmt;

#[derive(Debug, Clone, Default)]
pub(crate) struct Problem {
    message: String,
    /// Whether the object is known to be missing or corrupt. Otherwise it could not be read, and may be
    /// intact, so no message may advise removing it.
    pub is_damage: bool,
}

impl Problem {
    pub(super) fn missing(location: &str) -> Self {
        Self { message: format!("{location} is missing"), is_damage: true }
    }

    pub(super) fn corrupt(location: &str, reason: &str) -> Self {
        Self { message: format!("{location} is corrupt: {reason}"), is_damage: true }
    }

    /// Combines the problems of a snapshot's two copies.
    pub(super) fn and(self, other: Self) -> Self {
        Self { message: format!("{self}, and {other}"), is_damage: self.is_damage && other.is_damage }
    }

    /// Returns the prefix of a line that reports the problem.
    pub(crate) fn label(&self) -> &'static str {
        if self.is_damage { "CORRUPT" } else { "MISSING" }
    }

    /// Returns the message, followed by `advice` for a damaged object.
    pub(crate) fn with_advice(&self, advice: &str) -> String {
        format!(
            "{self}; {}",
            if self.is_damage { advice } else { "run the command again when it can be read" }
        )
    }
}

impl From<String> for Problem {
    fn from(message: String) -> Self {
        Self { message, is_damage: false }
    }
}

impl From<Problem> for String {
    fn from(problem: Problem) -> Self {
        problem.message
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}
