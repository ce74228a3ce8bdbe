//! A pattern of the form `before(list)after`. It matches where an item of the list does, if `before` ends
//! and `after` begins next to that item.

use std::collections::BTreeSet;

use regex_automata::nfa::thompson::NFA;
use regex_syntax::ast::Ast;
use regex_syntax::ast::parse::Parser;

use crate::limits::{Limits, syntax_bytes};
use crate::list::{Case, Dot, List, list_length};
use crate::nfa::{self, Run};

#[derive(Debug, Clone)]
pub(crate) struct Split {
    before: Side,
    list: List,
    after: Side,
}

/// What must be next to an item.
#[derive(Debug, Clone)]
enum Side {
    Anything,
    /// The start or the end of the text.
    Edge,
    Automaton(NFA),
}

impl Split {
    /// Returns `None` if the pattern is invalid or has another form, or if its list is shorter than
    /// `list_bytes_min`. A list of whole texts may have any length.
    pub(crate) fn new(pattern: &str, list_bytes_min: usize, mut limits: Limits) -> Option<Self> {
        let (rest, dot) = pattern.strip_prefix("(?s)").map_or((pattern, Dot::InLine), |it| (it, Dot::Any));
        let (rest, case) =
            rest.strip_prefix("(?i)").map_or((rest, Case::Sensitive), |it| (it, Case::Ignored));
        let flags = &pattern[..pattern.len() - rest.len()];
        let (before, list, after) = around_longest_list(rest)?;
        if (before, after) != ("^", "$")
            && (list.len() < list_bytes_min || !is_sequence(before, after, limits))
        {
            return None;
        }
        let list = List::new(list, case, dot)?;
        let before = match before {
            "" if list.is_anchored() => Side::Edge,
            "" | ".*" => Side::Anything,
            "^" => Side::Edge,
            _ => Side::Automaton(nfa::compile(&format!("{flags}{before}"), limits)?),
        };
        limits.memory_bytes = limits.memory_bytes.saturating_sub(before.memory_bytes());
        let after = match after {
            "" | ".*" => Side::Anything,
            "$" => Side::Edge,
            _ => Side::Automaton(nfa::compile(&format!("{flags}{after}"), limits)?),
        };
        Some(Self { before, list, after })
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.before.memory_bytes() + self.list.memory_bytes() + self.after.memory_bytes()
    }

    pub(crate) fn is_match(&self, text: &[u8]) -> bool {
        let last_start = if matches!(self.before, Side::Edge) { 0 } else { text.len() };
        // Each side reads the text at most once, and only if an item occurs in it.
        let (mut before, mut after) = (None, None);
        // A later item can end earlier, so an end waits here until the search has reached it.
        let mut ends = BTreeSet::new();
        for start in 0..=last_start {
            let is_complete = self.list.is_match_at(text, start, |end| {
                if let Side::Automaton(nfa) = &self.before
                    && before.get_or_insert_with(|| Run::unanchored(nfa, text)).advance_to(start)
                        != Some(start)
                {
                    return false;
                }
                match &self.after {
                    Side::Anything => true,
                    Side::Edge => end == text.len(),
                    Side::Automaton(nfa) => {
                        after.get_or_insert_with(|| Run::anchored(nfa, text));
                        ends.insert(end);
                        false
                    }
                }
            });
            if is_complete {
                return true;
            }
            if let Some(after) = &mut after
                && ends.remove(&start)
            {
                after.start_at(start);
            }
        }
        after.is_some_and(|mut after| {
            for end in ends {
                after.start_at(end);
            }
            after.advance_to(text.len()).is_some()
        })
    }
}

impl Side {
    fn memory_bytes(&self) -> usize {
        match self {
            Self::Anything | Self::Edge => 0,
            // A run takes less than its NFA.
            Self::Automaton(nfa) => 2 * nfa.memory_usage(),
        }
    }
}

/// Returns the text before the longest list, the list without its parentheses, and the text after it. The
/// list may turn out to be a part of something else, such as a class; see [`is_sequence`].
fn around_longest_list(pattern: &str) -> Option<(&str, &str, &str)> {
    let is_list = |text: &str| list_length(text.as_bytes()) == text.len();
    if is_list(pattern) {
        return Some(match pattern.strip_prefix('^').and_then(|rest| rest.strip_suffix('$')) {
            Some(item) if is_list(item) && !item.contains('|') => ("^", item, "$"),
            _ => ("", pattern, ""),
        });
    }
    let (bytes, mut at, mut longest) = (pattern.as_bytes(), 0, 0..0);
    while at < bytes.len() {
        if bytes[at] != b'(' {
            at += if bytes[at] == b'\\' { 2 } else { 1 };
            continue;
        }
        let start = at + if bytes[at..].starts_with(b"(?:") { 3 } else { 1 };
        at = start + list_length(&bytes[start..]);
        if bytes.get(at) == Some(&b')') && at - start > longest.len() {
            longest = start..at;
        }
    }
    let (mut before, mut after) = (&pattern[..longest.start], &pattern[longest.end..]);
    while let Some(outer) =
        before.strip_suffix("(?:").or(before.strip_suffix('(')).zip(after.strip_prefix(')'))
    {
        (before, after) = outer;
    }
    (!longest.is_empty()).then(|| (before, &pattern[longest], after))
}

/// Returns whether a group between `before` and `after` must match exactly once, with no change of flags.
fn is_sequence(before: &str, after: &str, limits: Limits) -> bool {
    let outline = format!("{before}(){after}");
    if syntax_bytes(&outline) > limits.memory_bytes {
        return false;
    }
    let is_the_group =
        |part: &Ast| matches!(part, Ast::Group(group) if group.span.start.offset == before.len());
    Parser::new().parse(&outline).is_ok_and(|whole| match &whole {
        Ast::Concat(parts) => {
            parts.asts.iter().any(is_the_group)
                && !parts.asts.iter().any(|part| matches!(part, Ast::Flags(_)))
        }
        whole => is_the_group(whole),
    })
}
