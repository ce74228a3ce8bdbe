//! The columns a SELECT reads.

use hashbrown::HashMap;

use super::types::Type;

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Input {
    pub name: String,
    pub kind: Type,
}

/// The distinct columns that the plan reads. `positions` maps each to its index in `list`, because a wildcard
/// can add thousands and a linear search would be slow.
#[derive(Default)]
pub(crate) struct Inputs {
    pub list: Vec<Input>,
    positions: HashMap<Input, usize>,
}

impl Inputs {
    pub(crate) fn get(&self, name: &str, kind: Type) -> Option<usize> {
        self.positions.get(&Input { name: name.to_string(), kind }).copied()
    }

    /// Returns the index of an input, adding the input if it is new.
    pub(crate) fn get_or_insert(&mut self, name: &str, kind: Type) -> usize {
        let input = Input { name: name.to_string(), kind };
        let next = self.list.len();
        let at = *self.positions.entry_ref(&input).or_insert(next);
        if at == next {
            self.list.push(input);
        }
        at
    }
}
