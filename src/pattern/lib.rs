//! Regular expressions with the syntax and the results of `regex::bytes::Regex`, in bounded memory.
//!
//! A dashboard puts all values of a variable into one pattern, such as `(web\.1|web\.2|…):[0-9]+$`. Compiling
//! an automaton takes hundreds of bytes for each byte of that. So a long list stays sorted text, and only
//! what surrounds it is compiled.
//!
//! The parser and the engine both compile with this crate, so a pattern that parses can also run. It must not
//! know InfluxQL's syntax, or what the texts mean.

mod automaton;
mod limits;
mod list;
mod nfa;
mod split;
#[cfg(test)]
mod tests;

use std::fmt;

use automaton::Automaton;
pub use limits::Limits;
use split::Split;

/// A shorter list compiles in about a millisecond, and its automaton matches faster.
const LIST_BYTES_MIN: usize = 1 << 10;

/// Why a pattern does not compile.
#[derive(Debug, Clone)]
pub enum Error {
    Syntax(Box<regex_syntax::Error>),
    /// It exceeds [`Limits::automaton_bytes`].
    TooLarge,
    /// It exceeds [`Limits::memory_bytes`].
    OutOfMemory,
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Syntax(error) => error.fmt(f),
            Self::TooLarge | Self::OutOfMemory => f.write_str("expression too large"),
        }
    }
}

impl std::error::Error for Error {}

/// A compiled regular expression.
#[derive(Debug, Clone)]
pub struct Pattern(Form);

#[derive(Debug, Clone)]
enum Form {
    Automaton(Automaton),
    Split(Box<Split>),
}

impl Pattern {
    pub fn new(pattern: &str, limits: Limits) -> Result<Self, Error> {
        match Split::new(pattern, LIST_BYTES_MIN, limits) {
            Some(split) => Ok(Self(Form::Split(Box::new(split)))),
            None => Self::as_trimmed_automaton(pattern, limits),
        }
    }

    /// Leaves out a `.*` at either end. It cannot change a search's result, but often takes longer to compile
    /// than the rest. If those characters belong to something else, as in `a\.*`, the rest is invalid.
    fn as_trimmed_automaton(pattern: &str, limits: Limits) -> Result<Self, Error> {
        let trimmed = pattern.strip_suffix(".*").unwrap_or(pattern);
        let trimmed = trimmed.strip_prefix(".*").unwrap_or(trimmed);
        match Self::as_automaton(trimmed, limits) {
            Err(Error::Syntax(_)) if trimmed != pattern => Self::as_automaton(pattern, limits),
            result => result,
        }
    }

    /// Compiles the whole pattern, including any list, as release 0.2.0 does.
    pub fn as_automaton(pattern: &str, limits: Limits) -> Result<Self, Error> {
        Automaton::new(pattern, limits).map(|automaton| Self(Form::Automaton(automaton)))
    }

    /// Returns whether the pattern matches anywhere in `text`.
    #[inline]
    pub fn is_match(&self, text: &[u8]) -> bool {
        match &self.0 {
            Form::Automaton(automaton) => automaton.is_match(text),
            Form::Split(split) => split.is_match(text),
        }
    }

    /// Returns the memory that the pattern holds while one thread uses it.
    pub fn memory_bytes(&self) -> usize {
        match &self.0 {
            Form::Automaton(automaton) => automaton.memory_bytes,
            Form::Split(split) => split.memory_bytes(),
        }
    }
}
