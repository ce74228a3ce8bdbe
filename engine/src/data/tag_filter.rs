//! Conditions that select series by their tags.

use super::SharedPattern;

/// A condition on tags only. A missing tag is treated as the empty string.
#[derive(Debug, Clone, PartialEq)]
pub enum TagFilter {
    Equal {
        name: Vec<u8>,
        value: Vec<u8>,
    },
    NotEqual {
        name: Vec<u8>,
        value: Vec<u8>,
    },
    /// An unanchored regular expression search. The coordinator has already validated the pattern.
    Matches {
        name: Vec<u8>,
        pattern: SharedPattern,
    },
    NotMatches {
        name: Vec<u8>,
        pattern: SharedPattern,
    },
    And(Vec<TagFilter>),
    Or(Vec<TagFilter>),
    /// Matches all series or none.
    Constant(bool),
}

impl TagFilter {
    /// The pseudo-tag that holds the measurement name.
    pub const MEASUREMENT: &[u8] = b"_name";
}
