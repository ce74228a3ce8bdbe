//! Compiles a pattern with the engine of the `regex` crate, and estimates the memory that this takes.

use regex_automata::meta;
use regex_automata::util::syntax;

use crate::Error;
use crate::limits::{Limits, affordable_bytes};

/// The memory of a small compiled pattern besides its automata, including its search cache.
const BASE_BYTES: usize = 8 << 10;

#[derive(Debug, Clone)]
pub(crate) struct Automaton {
    regex: meta::Regex,
    pub memory_bytes: usize,
}

impl Automaton {
    pub(crate) fn new(pattern: &str, limits: Limits) -> Result<Self, Error> {
        let affordable = affordable_bytes(pattern, limits).ok_or(Error::OutOfMemory)?;
        let cache_bytes = ((128 << 10) + 64 * pattern.len()).min(2 << 20);
        // Matches what `regex::bytes::Regex` does. That type does not report its size.
        let config = meta::Config::new()
            .utf8_empty(false)
            // A full DFA takes far longer to build than it saves over the lazy one.
            .dfa(false)
            .nfa_size_limit(Some(limits.automaton_bytes.min(affordable)))
            .hybrid_cache_capacity(cache_bytes);
        let built =
            meta::Builder::new().configure(config).syntax(syntax::Config::new().utf8(false)).build(pattern);
        let regex = built.map_err(|error| match error.syntax_error() {
            Some(error) => Error::Syntax(Box::new(error.clone())),
            None if error.size_limit().is_some() && affordable < limits.automaton_bytes => Error::OutOfMemory,
            None => Error::TooLarge,
        })?;
        // Only a pattern with many choices has enough states to fill its cache.
        let is_complex = pattern.contains('{') || pattern.matches(['.', '[', '(']).count() > 8;
        let memory_bytes = BASE_BYTES + regex.memory_usage() + usize::from(is_complex) * cache_bytes;
        Ok(Self { regex, memory_bytes })
    }

    #[inline]
    pub(crate) fn is_match(&self, text: &[u8]) -> bool {
        self.regex.is_match(text)
    }
}
