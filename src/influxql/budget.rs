//! Limits and measures the memory of a query's syntax tree and regexes.

use super::ParseError;

/// The memory that a query may use, and an upper bound on what it uses so far.
#[derive(Debug, Clone, Copy)]
pub struct MemoryBudget {
    bytes_max: usize,
    compiler_bytes_max: usize,
    /// The length of the default database and retention policy, which resolving copies into each source.
    pub(crate) name_bytes: usize,
    /// The syntax tree and its resolved copy.
    tree_bytes: usize,
    /// The compiled regexes of the current statement, and of the largest one. Statements run one at a time.
    regex_bytes: usize,
    regex_bytes_peak: usize,
    /// See [`MemoryBudget::with_automata`].
    pub(crate) needs_automata: bool,
}

impl MemoryBudget {
    pub const UNLIMITED: Self = Self::new(usize::MAX, 0);

    pub const fn new(bytes_max: usize, name_bytes: usize) -> Self {
        Self {
            bytes_max,
            compiler_bytes_max: bytes_max,
            name_bytes,
            tree_bytes: 0,
            regex_bytes: 0,
            regex_bytes_peak: 0,
            needs_automata: false,
        }
    }

    /// Sets whether a regex must fit as a whole automaton, because a node of release 0.2.0 may compile it.
    pub const fn with_automata(self, needs_automata: bool) -> Self {
        Self { needs_automata, ..self }
    }

    /// Limits the memory for compiling one regex, which every core may be doing at the same time.
    pub const fn with_compiler_limit(self, compiler_bytes_max: usize) -> Self {
        Self { compiler_bytes_max, ..self }
    }

    /// Returns the limit in bytes, or the compiler's if that was exceeded.
    pub fn limit(&self) -> u64 {
        self.bytes_max as u64
    }

    /// Returns the memory that the query holds on the core that received it.
    pub fn held_bytes(&self) -> usize {
        self.tree_bytes.saturating_add(self.regex_bytes_peak)
    }

    /// Returns the most memory that one statement's regexes take on each core that runs it.
    pub fn regex_bytes(&self) -> u64 {
        self.regex_bytes_peak as u64
    }

    #[inline]
    pub fn is_exceeded(&self) -> bool {
        self.tree_bytes > self.bytes_max
    }

    #[inline]
    pub fn charge(&mut self, bytes: usize) {
        self.tree_bytes = self.tree_bytes.saturating_add(bytes);
    }

    pub(crate) fn free(&self) -> usize {
        self.bytes_max.saturating_sub(self.tree_bytes).saturating_sub(self.regex_bytes)
    }

    pub(crate) fn free_for_compiler(&self) -> usize {
        self.free().min(self.compiler_bytes_max)
    }

    /// Like [`exceed`](Self::exceed), for a regex that needs more than is free for the compiler.
    pub(crate) fn exceed_in_compiler(&mut self) -> ParseError {
        if self.compiler_bytes_max < self.free() {
            self.bytes_max = self.compiler_bytes_max;
        }
        self.exceed()
    }

    pub(crate) fn charge_regex(&mut self, bytes: usize) {
        self.regex_bytes = self.regex_bytes.saturating_add(bytes);
        self.regex_bytes_peak = self.regex_bytes_peak.max(self.regex_bytes);
    }

    pub(crate) fn begin_statement(&mut self) {
        self.regex_bytes = 0;
    }

    /// Marks the budget as exceeded, and returns the error message.
    pub(crate) fn exceed(&mut self) -> ParseError {
        self.tree_bytes = usize::MAX;
        ParseError::new(format!("query is too large: it needs more than {} bytes of memory", self.bytes_max))
    }
}
