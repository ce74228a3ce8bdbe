//! Tracks the GROUP BY tags that a subquery inherits from its outer queries.

use hashbrown::HashSet;

use crate::compile::CompiledSelect;

/// The tags that a query and its outer queries group by name. Each level refers to the one outside it,
/// because a copy for every subquery would take quadratic time.
#[derive(Default)]
pub(crate) struct GroupedTags<'a> {
    own: HashSet<&'a str>,
    outer: Option<&'a GroupedTags<'a>>,
}

impl<'a> GroupedTags<'a> {
    pub(super) fn new(select: &'a CompiledSelect, outer: &'a Self) -> Self {
        Self { own: select.named_tags().collect(), outer: Some(outer) }
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        std::iter::successors(Some(self), |level| level.outer).any(|level| level.own.contains(name))
    }
}
