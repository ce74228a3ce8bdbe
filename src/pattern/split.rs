//! A pattern of the form `before(list)after`. It matches where an item of the list does, if `before` ends
//! and `after` begins next to that item.

use std::collections::BTreeSet;

use regex_syntax::ast::Ast;
use regex_syntax::ast::parse::Parser;

use crate::Limits;
use crate::automaton::{Automaton, syntax_bytes};
use crate::list::{Case, List, first_char, list_length};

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
    Automaton(Automaton),
}

impl Split {
    /// Returns `None` if the pattern is invalid or has another form, or if its list is shorter than
    /// `list_bytes_min`. A list of whole texts may have any length.
    pub(crate) fn new(pattern: &str, list_bytes_min: usize, mut limits: Limits) -> Option<Self> {
        let (flags, case) =
            if pattern.starts_with("(?i)") { ("(?i)", Case::Ignored) } else { ("", Case::Sensitive) };
        let (before, list, after) = around_longest_list(&pattern[flags.len()..])?;
        if (before, after) != ("^", "$")
            && (list.len() < list_bytes_min || !is_sequence(before, after, limits))
        {
            return None;
        }
        let list = List::new(list, case)?;
        let before = match before {
            "" if list.is_anchored() => Side::Edge,
            "" | ".*" => Side::Anything,
            "^" => Side::Edge,
            _ if list.may_match_empty() => return None,
            // The item's first character is included, so that an assertion such as `\b` can see it.
            _ => Side::Automaton(Automaton::new(&format!(r"{flags}{before}(?s:.)\z"), limits).ok()?),
        };
        limits.memory_bytes = limits.memory_bytes.saturating_sub(before.memory_bytes());
        let after = match after {
            "" | ".*" => Side::Anything,
            "$" => Side::Edge,
            _ => Side::Automaton(Automaton::new(&format!("{flags}{after}"), limits).ok()?),
        };
        Some(Self { before, list, after })
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.before.memory_bytes() + self.list.memory_bytes() + self.after.memory_bytes()
    }

    pub(crate) fn is_match(&self, text: &[u8]) -> bool {
        let last_start = if matches!(self.before, Side::Edge) { 0 } else { text.len() };
        // Each automaton runs at most once per position, however many items begin or end there.
        let mut tried_ends = BTreeSet::new();
        (0..=last_start).any(|start| {
            let mut is_preceded = None;
            while tried_ends.first().is_some_and(|end| *end < start) {
                tried_ends.pop_first();
            }
            self.list.is_match_at(text, start, |end| {
                if let Side::Automaton(before) = &self.before
                    && !*is_preceded.get_or_insert_with(|| before.is_match(through_char(text, start)))
                {
                    return false;
                }
                match &self.after {
                    Side::Anything => true,
                    Side::Edge => end == text.len(),
                    Side::Automaton(after) => tried_ends.insert(end) && after.is_match_at(text, end),
                }
            })
        })
    }
}

impl Side {
    fn memory_bytes(&self) -> usize {
        match self {
            Self::Anything | Self::Edge => 0,
            Self::Automaton(automaton) => automaton.memory_bytes,
        }
    }
}

/// Returns `text` up to the end of the character at `at`.
fn through_char(text: &[u8], at: usize) -> &[u8] {
    &text[..at + first_char(&text[at..]).map_or(0, char::len_utf8)]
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
