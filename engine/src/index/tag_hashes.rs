//! Narrows down the active series that can match a tag filter, without parsing their keys.
//!
//! The active index has no postings, because every new series would pay for them. Instead, a query that
//! tests a tag for equality leaves a 16-bit hash of that tag's value for each series that it looks at. Keys
//! never change, so the hashes stay valid. They can collide, so the caller still tests the remaining keys.

use std::cell::RefCell;

use tidemark_model::series_key;
use xxhash_rust::xxh3::xxh3_64;

use super::active::{ActiveIndex, SeriesIndex};
use super::tag_filter::{MEASUREMENT, TagMatcher};
use crate::task::YieldBudget;

/// Maximum number of tags with hashes. The least recently used is replaced.
const TAGS_MAX: usize = 4;
/// The index is always charged for all tags, so that a query does not take memory away from writes.
pub(super) const TAG_HASH_BYTES_PER_SERIES: usize = TAGS_MAX * size_of::<u16>();
/// With at most this many series, the caller tests every key.
const FEW_SERIES: usize = 32;
/// Series per step, and the estimated nanoseconds to find a tag in a key.
const STEP_SERIES: usize = 512;
const PARSE_NS: u64 = 200;
/// Marks a series whose key has not been parsed.
const UNKNOWN: u16 = 0;

/// Tag names, each with its hashes by series position. The most recently used is last.
#[derive(Debug, Default)]
pub(super) struct TagHashes(Vec<(Vec<u8>, Vec<u16>)>);

impl TagHashes {
    /// Removes the entry of a tag, or makes room for a new one. The entry covers `series` series.
    fn take(&mut self, name: &[u8], series: usize) -> (Vec<u8>, Vec<u16>) {
        let Some(at) = self.0.iter().position(|(existing, _)| existing == name) else {
            if self.0.len() == TAGS_MAX {
                self.0.remove(0);
            }
            return (name.to_vec(), vec![UNKNOWN; series]);
        };
        let (name, mut hashes) = self.0.remove(at);
        hashes.reserve_exact(series - hashes.len());
        hashes.resize(series, UNKNOWN);
        (name, hashes)
    }
}

/// Removes most of the series that do not match from `positions`, and keeps the others in order.
pub(crate) async fn retain_candidates(
    index: &RefCell<ActiveIndex>,
    positions: &mut Vec<SeriesIndex>,
    matcher: &TagMatcher,
    yield_budget: &YieldBudget,
) {
    let mut conditions = vec![matcher];
    while let Some(condition) = conditions.pop().filter(|_| positions.len() > FEW_SERIES) {
        if let TagMatcher::And(parts) = condition {
            conditions.extend(parts.iter().rev());
            continue;
        }
        let mut hashes = Vec::new();
        let Some(name) = required_tag(condition, &mut hashes).filter(|name| *name != MEASUREMENT) else {
            continue;
        };
        // A single hash needs no bitmap, which takes longer to clear than a few hundred series take to test.
        let bitmap = (hashes.len() != 1).then(|| hash_bitmap(&hashes));
        let mut retained = Vec::new();
        for step in positions.chunks(STEP_SERIES) {
            let parsed = match &bitmap {
                Some(words) => {
                    let is_wanted = |hash: u16| words[usize::from(hash / 64)] >> (hash % 64) & 1 == 1;
                    filter(&mut index.borrow_mut(), name, is_wanted, step, &mut retained)
                }
                None => {
                    let only = hashes[0];
                    filter(&mut index.borrow_mut(), name, |hash| hash == only, step, &mut retained)
                }
            };
            yield_budget.consume(step.len() as u64 + PARSE_NS * parsed).await;
        }
        *positions = retained;
    }
}

/// The size of a bitmap of all hashes.
const HASH_SET_WORDS: usize = (1 << u16::BITS) / 64;

fn hash_bitmap(hashes: &[u16]) -> Box<[u64; HASH_SET_WORDS]> {
    let mut words = Box::new([0; HASH_SET_WORDS]);
    hashes.iter().for_each(|hash| words[usize::from(hash / 64)] |= 1 << (hash % 64));
    words
}

/// Appends the positions whose hash is wanted to `out`. Returns the number of keys that it parsed.
fn filter(
    index: &mut ActiveIndex,
    name: &[u8],
    is_wanted: impl Fn(u16) -> bool,
    positions: &[SeriesIndex],
    out: &mut Vec<SeriesIndex>,
) -> u64 {
    let (series, mut parsed) = (index.len(), 0);
    let (name, mut hashes) = index.tag_hashes.take(name, series);
    for &position in positions {
        let hash = &mut hashes[position as usize];
        if *hash == UNKNOWN {
            *hash = hash_value(&series_key::tag_value(index.key(position), &name).unwrap_or_default());
            parsed += 1;
        }
        if is_wanted(*hash) {
            out.push(position);
        }
    }
    index.tag_hashes.0.push((name, hashes));
    parsed
}

/// If a condition holds only for certain values of one tag, returns the tag and appends the values' hashes.
fn required_tag<'a>(condition: &'a TagMatcher, hashes: &mut Vec<u16>) -> Option<&'a [u8]> {
    match condition {
        TagMatcher::Equal { name, value, negated: false } => {
            hashes.push(hash_value(value));
            Some(name)
        }
        TagMatcher::OneOf { name, values, negated: false } => {
            hashes.extend(values.iter().map(|value| hash_value(value)));
            Some(name)
        }
        TagMatcher::And(parts) => parts.iter().find_map(|part| required_tag(part, hashes)),
        TagMatcher::Or(parts) => {
            let name = required_tag(parts.first()?, hashes)?;
            parts[1..].iter().all(|part| required_tag(part, hashes) == Some(name)).then_some(name)
        }
        _ => None,
    }
}

fn hash_value(value: &[u8]) -> u16 {
    (xxh3_64(value) as u16).max(UNKNOWN + 1)
}

#[cfg(test)]
mod tests {
    use futures_lite::future::block_on;

    use super::*;
    use crate::data::TagFilter::{self, And, Or};

    #[test]
    fn equality_filters_rule_out_series_while_more_are_added() {
        let equal = |name: &str, value: &str| TagFilter::Equal { name: name.into(), value: value.into() };
        let index = RefCell::new(ActiveIndex::new());
        for count in [100, 600] {
            for n in 0..count {
                let key = format!("m,host=h\\ {n},rack={}{}", n % 2, if n < 3 { "" } else { ",zone=z" });
                index.borrow_mut().find_or_insert(series_key::hash(key.as_bytes()), key.as_bytes());
            }
            let check = |filter: TagFilter, expected: &[SeriesIndex]| {
                let matcher = TagMatcher::new(&filter).expect("invalid filter");
                let mut positions = (0..count).collect();
                block_on(retain_candidates(&index, &mut positions, &matcher, &YieldBudget::new()));
                assert_eq!(positions, expected, "{filter:?}");
            };
            let (host, all) = (|n: u32| equal("host", &format!("h {n}")), Vec::from_iter(0..count));
            (0..=TAGS_MAX).for_each(|n| check(equal(&format!("missing{n}"), "x"), &[]));
            check(host(count - 1), &[count - 1]);
            check(Or(vec![host(9), Or(vec![host(2), host(4)])]), &[2, 4, 9]);
            check(And(vec![host(7), equal("rack", "1")]), &[7]);
            check(equal("zone", ""), &[0, 1, 2]);
            check(Or(vec![host(9), equal("rack", "0")]), &all);
            check(TagFilter::NotEqual { name: "rack".into(), value: "0".into() }, &all);
            check(equal("_name", "m"), &all);
            check(host(1), &[1]);
            let parsed = filter(&mut index.borrow_mut(), b"host", |_| true, &all, &mut Vec::new());
            assert_eq!((parsed, index.borrow().tag_hashes.0.len()), (0, TAGS_MAX));
        }
    }
}
