//! Runs an NFA from any number of start positions in one pass over a text. A search from each position would
//! take quadratic time.

use regex_automata::nfa::thompson::{Compiler, Config, NFA, State, WhichCaptures};
use regex_automata::util::primitives::StateID;
use regex_automata::util::syntax;

use crate::limits::{Limits, affordable_bytes};

/// Returns `None` if the pattern is invalid or exceeds a limit.
pub(crate) fn compile(pattern: &str, limits: Limits) -> Option<NFA> {
    let bytes_max = limits.automaton_bytes.min(affordable_bytes(pattern, limits)?);
    let config =
        Config::new().utf8(false).which_captures(WhichCaptures::None).nfa_size_limit(Some(bytes_max));
    Compiler::new().configure(config).syntax(syntax::Config::new().utf8(false)).build(pattern).ok()
}

/// The states of an NFA at a position, which only moves forward. Assertions such as `\b` see the whole text.
pub(crate) struct Run<'a> {
    nfa: &'a NFA,
    text: &'a [u8],
    at: usize,
    /// The current states that consume a byte.
    active: Vec<StateID>,
    /// The states that have yet to be entered at `at`.
    pending: Vec<StateID>,
    /// The last position at which each state was entered.
    entered_at: Vec<usize>,
    /// The end of the latest match.
    match_end: Option<usize>,
}

impl<'a> Run<'a> {
    /// Creates a run whose matches begin only where [`start_at`](Self::start_at) allows.
    pub(crate) fn anchored(nfa: &'a NFA, text: &'a [u8]) -> Self {
        let entered_at = vec![usize::MAX; nfa.states().len()];
        Self { nfa, text, at: 0, active: Vec::new(), pending: Vec::new(), entered_at, match_end: None }
    }

    /// Creates a run whose matches begin anywhere.
    pub(crate) fn unanchored(nfa: &'a NFA, text: &'a [u8]) -> Self {
        let mut run = Self::anchored(nfa, text);
        run.pending.push(nfa.start_unanchored());
        run.enter_pending();
        run
    }

    /// Advances to `start`, and lets a match begin there.
    pub(crate) fn start_at(&mut self, start: usize) {
        self.advance_to(start);
        self.pending.push(self.nfa.start_anchored());
        self.enter_pending();
    }

    /// Consumes the text up to `end`, and returns the end of the latest match.
    pub(crate) fn advance_to(&mut self, end: usize) -> Option<usize> {
        debug_assert!(self.at <= end);
        while self.at < end && !self.active.is_empty() {
            let byte = self.text[self.at];
            self.pending.extend(self.active.drain(..).filter_map(|id| match self.nfa.state(id) {
                State::ByteRange { trans } => trans.matches_byte(byte).then_some(trans.next),
                State::Sparse(transitions) => transitions.matches_byte(byte),
                State::Dense(transitions) => transitions.matches_byte(byte),
                _ => None,
            }));
            self.at += 1;
            self.enter_pending();
        }
        self.at = end;
        self.match_end
    }

    /// Computes the epsilon closure of the pending states.
    fn enter_pending(&mut self) {
        while let Some(id) = self.pending.pop() {
            if std::mem::replace(&mut self.entered_at[id.as_usize()], self.at) == self.at {
                continue;
            }
            match self.nfa.state(id) {
                State::ByteRange { .. } | State::Sparse(_) | State::Dense(_) => self.active.push(id),
                State::Look { look, next } => {
                    let holds = self.nfa.look_matcher().matches(*look, self.text, self.at);
                    self.pending.extend(holds.then_some(*next));
                }
                State::Union { alternates } => self.pending.extend_from_slice(alternates),
                State::BinaryUnion { alt1, alt2 } => self.pending.extend([*alt1, *alt2]),
                State::Capture { next, .. } => self.pending.push(*next),
                State::Match { .. } => self.match_end = Some(self.at),
                State::Fail => {}
            }
        }
    }
}
