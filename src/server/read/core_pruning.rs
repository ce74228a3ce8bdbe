//! Maps tag values to the cores that have them, so that a query on few series contacts only those cores.
//!
//! Contacting a core that has no matching series costs two wakeups, which take as long as a short query
//! itself. The index may return extra cores but never omits one that has a match.

use std::hash::BuildHasher;

use hashbrown::{DefaultHashBuilder, HashMap};
use tidemark_engine::data::TagFilter;
use tidemark_engine::task::yield_budget::YieldBudget;
use tidemark_model::series_key;

/// The maximum number of series indexed per core.
pub(crate) const SERIES_MAX: usize = 4096;

/// The maximum number of tag values indexed across all cores.
const TAGS_MAX: usize = 40_000;

/// The maximum number of filter terms evaluated. Further terms are assumed to match all cores.
const TERMS_MAX: u32 = 1_000;

/// The approximate cost of indexing one tag, in nanoseconds.
const INDEX_TAG_NS: u64 = 100;

/// Returns whether `name = value` matches only series whose keys have that tag. An empty value matches the
/// series without the tag, and `_name` stands for the measurement.
pub(super) fn requires_stored_tag(name: &[u8], value: &[u8]) -> bool {
    !value.is_empty() && name != b"_name"
}

/// A bit set of cores. Cores that are equal modulo 64 share a bit.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CoreSet(u64);

impl CoreSet {
    pub(crate) const NONE: Self = Self(0);
    pub(crate) const ALL: Self = Self(u64::MAX);

    fn add(&mut self, core: usize) {
        self.0 |= 1 << (core % 64);
    }

    /// Returns whether the set may contain `core`.
    pub(crate) fn may_contain(self, core: usize) -> bool {
        self.0 & (1 << (core % 64)) != 0
    }
}

/// The tag-to-core index for one measurement in a set of shards.
#[derive(Debug, Default)]
pub(crate) struct TagCoreIndex {
    /// Keyed by the hash of a tag key and value. Colliding tags share an entry.
    cores: HashMap<u64, CoreSet>,
    hasher: DefaultHashBuilder,
    /// The cores with too many series or tags to index.
    unindexed: CoreSet,
    /// The monotonic time at which it was built.
    pub built_ns: u64,
}

impl TagCoreIndex {
    /// Indexes the series of a core. `keys` must hold all of its series keys, unless there are more than
    /// `SERIES_MAX`. In that case the core is not indexed and is never pruned.
    pub(crate) async fn add_core(&mut self, core: usize, keys: &[Vec<u8>], yield_budget: &YieldBudget) {
        for key in keys {
            if keys.len() > SERIES_MAX || self.cores.len() > TAGS_MAX {
                self.unindexed.add(core);
                return;
            }
            let mut tags = 0;
            for (name, value) in series_key::tags(key) {
                let hash = self.hash(&name, &value);
                self.cores.entry(hash).or_default().add(core);
                tags += 1;
            }
            yield_budget.consume(INDEX_TAG_NS * tags).await;
        }
    }

    fn hash(&self, name: &[u8], value: &[u8]) -> u64 {
        self.hasher.hash_one((name, value))
    }

    /// Returns the approximate memory use in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.cores.capacity() * 2 * size_of::<u64>()
    }

    /// Returns the cores that may have series matching `filter`.
    pub(crate) fn cores_for(&self, filter: &TagFilter) -> CoreSet {
        let matching = self.find(filter, &mut TERMS_MAX.clone());
        CoreSet(matching.0 | self.unindexed.0)
    }

    /// Returns whether every core with series had too many to index. New series do not change that.
    pub(crate) fn is_overflowing(&self) -> bool {
        self.cores.is_empty() && self.unindexed != CoreSet::NONE
    }

    /// Returns whether the index could exclude any core for `filter`.
    pub(crate) fn can_prune(filter: &TagFilter) -> bool {
        Self::default().cores_for(filter) != CoreSet::ALL
    }

    fn find(&self, filter: &TagFilter, terms_left: &mut u32) -> CoreSet {
        let Some(left) = terms_left.checked_sub(1) else { return CoreSet::ALL };
        *terms_left = left;
        match filter {
            TagFilter::Equal { name, value } if requires_stored_tag(name, value) => {
                self.cores.get(&self.hash(name, value)).copied().unwrap_or(CoreSet::NONE)
            }
            TagFilter::And(parts) => {
                let part_cores = parts.iter().map(|part| self.find(part, terms_left).0);
                CoreSet(part_cores.fold(CoreSet::ALL.0, |matching, part| matching & part))
            }
            TagFilter::Or(parts) => {
                let mut matching = CoreSet::NONE;
                for part in parts {
                    matching.0 |= self.find(part, terms_left).0;
                    if matching == CoreSet::ALL {
                        break;
                    }
                }
                matching
            }
            TagFilter::Constant(false) => CoreSet::NONE,
            _ => CoreSet::ALL,
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::block_on;

    use super::*;

    fn build_index(cores: &[&[&str]]) -> TagCoreIndex {
        let mut index = TagCoreIndex::default();
        for (core, keys) in cores.iter().enumerate() {
            let keys: Vec<Vec<u8>> = keys.iter().map(|key| key.as_bytes().to_vec()).collect();
            block_on(index.add_core(core, &keys, &YieldBudget::new()));
        }
        index
    }

    fn tag_equals(name: &str, value: &str) -> TagFilter {
        TagFilter::Equal { name: name.into(), value: value.into() }
    }

    fn cores(index: &TagCoreIndex, filter: &TagFilter) -> Vec<usize> {
        let matching = index.cores_for(filter);
        (0..3).filter(|core| matching.may_contain(*core)).collect()
    }

    #[test]
    fn equality_filters_select_matching_cores() {
        let index = build_index(&[&["m,h=a,r=x", r"m,h=b\ c"], &["m,h=d,r=x"], &["m"]]);
        assert_eq!(cores(&index, &tag_equals("h", "a")), [0]);
        assert_eq!(cores(&index, &tag_equals("h", "b c")), [0]);
        assert!(cores(&index, &tag_equals("h", "e")).is_empty());
        assert_eq!(cores(&index, &tag_equals("r", "x")), [0, 1]);
        assert_eq!(cores(&index, &TagFilter::And(vec![tag_equals("r", "x"), tag_equals("h", "d")])), [1]);
        assert_eq!(cores(&index, &TagFilter::Or(vec![tag_equals("h", "a"), tag_equals("h", "d")])), [0, 1]);
        assert!(cores(&index, &TagFilter::Or(Vec::new())).is_empty());
        assert_eq!(cores(&index, &TagFilter::And(Vec::new())), [0, 1, 2]);
    }

    #[test]
    fn unprunable_filters_select_all_cores() {
        let index = build_index(&[&["m,h=a"], &["m,h=b"], &["m"]]);
        let not_equal = TagFilter::NotEqual { name: b"h".to_vec(), value: b"a".to_vec() };
        let regex = TagFilter::Matches { name: b"h".to_vec(), pattern: "a".into() };
        for filter in [
            tag_equals("h", ""),
            tag_equals("_name", "m"),
            not_equal,
            regex.clone(),
            TagFilter::Constant(true),
        ] {
            assert_eq!(cores(&index, &filter), [0, 1, 2]);
            assert!(!TagCoreIndex::can_prune(&filter));
        }
        assert_eq!(cores(&index, &TagFilter::Or(vec![tag_equals("h", "a"), regex.clone()])), [0, 1, 2]);
        let both = TagFilter::And(vec![tag_equals("h", "a"), regex]);
        assert!(cores(&index, &both) == [0] && TagCoreIndex::can_prune(&both));
        let oversized_filter = TagFilter::Or(vec![tag_equals("h", "a"); TERMS_MAX as usize]);
        assert_eq!(cores(&index, &oversized_filter), [0, 1, 2]);
    }

    #[test]
    fn core_with_too_many_series_is_always_selected() {
        let mut index = build_index(&[&["m,h=a"]]);
        let keys: Vec<Vec<u8>> = (0..=SERIES_MAX).map(|host| format!("m,h={host}").into_bytes()).collect();
        block_on(index.add_core(2, &keys, &YieldBudget::new()));
        assert_eq!(cores(&index, &tag_equals("h", "a")), [0, 2]);
        assert_eq!(cores(&index, &tag_equals("h", "none")), [2]);
    }
}
