//! A compact set of the values that one tag key has on another node.

use std::hash::BuildHasher;

use hashbrown::{DefaultHashBuilder, HashSet};
use tidemark_engine::scan::request::SchemaQueryReply;
use tidemark_engine::task::yield_budget::YieldBudget;

/// The most values that are listed for a node.
pub(super) const VALUES_MAX: usize = 16_384;

/// The approximate cost of adding one value, in nanoseconds.
const ADD_VALUE_NS: u64 = 100;

/// May contain extra values, but never lacks one. The default contains every value.
#[derive(Debug, Default)]
pub(crate) struct TagValueSet {
    hashes: Option<HashSet<u32>>,
    hasher: DefaultHashBuilder,
}

impl TagValueSet {
    /// Collects the replies to a query whose limit was above [`VALUES_MAX`].
    pub(super) async fn from_replies(replies: Vec<SchemaQueryReply>) -> Self {
        let (set, mut hashes, yield_budget) = (Self::default(), HashSet::new(), YieldBudget::new());
        for reply in replies {
            let SchemaQueryReply::TagValues(values) = reply else { return set };
            if values.len() > VALUES_MAX {
                return set;
            }
            for (_, _, value) in values {
                hashes.insert(set.hash(&value));
                yield_budget.consume(ADD_VALUE_NS).await;
            }
        }
        Self { hashes: (hashes.len() <= VALUES_MAX).then_some(hashes), ..set }
    }

    fn hash(&self, value: &[u8]) -> u32 {
        self.hasher.hash_one(value) as u32
    }

    pub(super) fn may_contain(&self, value: &[u8]) -> bool {
        self.hashes.as_ref().is_none_or(|hashes| hashes.contains(&self.hash(value)))
    }

    /// Returns the approximate memory use in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.hashes.as_ref().map_or(0, HashSet::allocation_size)
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::block_on;

    use super::*;

    #[test]
    fn truncated_list_excludes_nothing() {
        for (count, is_truncated) in [(3, false), (VALUES_MAX + 1, true)] {
            let values = (0..count).map(|value| (Vec::new(), Vec::new(), value.to_string().into_bytes()));
            let set =
                block_on(TagValueSet::from_replies(vec![SchemaQueryReply::TagValues(values.collect())]));
            assert_eq!((set.may_contain(b"2"), set.may_contain(b"other")), (true, is_truncated));
        }
    }
}
