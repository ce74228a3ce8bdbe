//! The columns a SELECT reads.

use std::rc::Rc;

use hashbrown::HashMap;

use crate::bind::tree::InputColumn;

pub(crate) type Input = Rc<InputColumn>;

/// The distinct columns that the plan reads. `positions` maps each to its index in `list`, because a wildcard
/// can add thousands and a linear search would be slow.
#[derive(Default)]
pub(crate) struct Inputs {
    pub list: Vec<Input>,
    positions: HashMap<Input, usize>,
}

impl Inputs {
    /// Returns the index of an input, adding the input if it is new.
    pub(crate) fn position(&mut self, input: &Input) -> usize {
        *self.positions.entry(input.clone()).or_insert_with(|| {
            self.list.push(input.clone());
            self.list.len() - 1
        })
    }
}
