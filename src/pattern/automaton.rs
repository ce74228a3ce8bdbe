//! Compiles a pattern with the engine of the `regex` crate, and estimates the memory that this takes.

use regex_automata::util::syntax;
use regex_automata::{Anchored, Input, meta};

use crate::{Error, Limits};

/// The compiler's peak memory, as a multiple of the compiled size limit.
const COMPILER_OVERHEAD: usize = 6;
/// The memory of a small compiled pattern besides its automata, including its search cache.
const BASE_BYTES: usize = 8 << 10;

#[derive(Debug, Clone)]
pub(crate) struct Automaton {
    regex: meta::Regex,
    pub memory_bytes: usize,
}

impl Automaton {
    pub(crate) fn new(pattern: &str, limits: Limits) -> Result<Self, Error> {
        let free = limits.memory_bytes.checked_sub(syntax_bytes(pattern)).ok_or(Error::OutOfMemory)?;
        let affordable = free / COMPILER_OVERHEAD;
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

    /// Returns whether a match begins at `start`. Assertions such as `\b` see the whole text.
    pub(crate) fn is_match_at(&self, text: &[u8], start: usize) -> bool {
        self.regex.is_match(Input::new(text).range(start..).anchored(Anchored::Yes))
    }
}

/// Returns an upper bound on the memory of a pattern's syntax trees, which no size limit covers.
pub(crate) fn syntax_bytes(pattern: &str) -> usize {
    /// A Unicode class, or a class after case folding, can have thousands of ranges.
    const CLASS_BYTES: usize = 48 << 10;
    let may_fold_case = pattern.split("(?").skip(1).any(|flags| !flags.starts_with([':', '-']));
    let has_classes = pattern.contains('[');
    let mut previous = 0;
    let bytes = pattern.bytes().map(|byte| match (std::mem::replace(&mut previous, byte), byte) {
        (b'\\', b'p' | b'P') => CLASS_BYTES,
        (b'-', b'\\' | 0x80..) | (b'[' | b':', b'^') if may_fold_case => CLASS_BYTES,
        _ if has_classes || may_fold_case || byte.is_ascii_punctuation() => 512,
        _ => 128,
    });
    bytes.sum()
}
