//! The orders of listings, and how to find a range of either in an index that is sorted by bytes.
//!
//! The two orders agree about two series keys unless they first differ at a separator or an escape:
//!
//! ```text
//! by bytes   m,h=a!     m,h=a,r=1   m,h=a1   m,h=a\ b
//! by tags    m,h=a,r=1  m,h=a\ b    m,h=a!   m,h=a1
//! ```

use std::borrow::Cow;
use std::cmp::Ordering;

use tidemark_model::series_key;

use crate::data::batch::shared_prefix;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ItemOrder {
    Bytes,
    /// Series keys by their unescaped measurement, tag keys and tag values.
    Tags,
}

impl ItemOrder {
    pub fn compare(self, a: &[u8], b: &[u8]) -> Ordering {
        if self == Self::Bytes {
            return a.cmp(b);
        }
        let at = shared_prefix(a, b);
        let (left, right) = (a.get(at), b.get(at));
        let is_plain = |byte: Option<&u8>| byte.is_none_or(|&byte| lowest_rank(byte) == byte);
        match is_plain(left) && is_plain(right) && !follows_backslash(a, at) {
            true => left.cmp(&right),
            false => names(a).cmp(names(b)).then(left.cmp(&right)),
        }
    }

    /// Returns where to continue in an index after a `key` that is less than `start`. The keys in between are
    /// also less. `None` means that all remaining keys are.
    pub(crate) fn skip_to_start(self, key: &[u8], start: &[u8]) -> Option<Vec<u8>> {
        match self {
            Self::Bytes => Some(start.to_vec()),
            Self::Tags => {
                skip(key, start, |byte, bound| bound.is_none_or(|bound| byte >= lowest_rank(bound)))
            }
        }
    }

    /// Works like [`skip_to_start`](Self::skip_to_start), for a `key` that is at least `end`.
    pub(crate) fn skip_past_end(self, key: &[u8], end: &[u8]) -> Option<Vec<u8>> {
        match self {
            Self::Bytes => None,
            Self::Tags => skip(key, end, |byte, bound| bound.is_some_and(|bound| lowest_rank(byte) <= bound)),
        }
    }
}

fn names(key: &[u8]) -> impl Iterator<Item = Cow<'_, [u8]>> {
    let tags = series_key::tags(key).flat_map(|(tag, value)| [tag, value]);
    std::iter::once(series_key::measurement(key)).chain(tags)
}

/// Returns the lowest byte that `byte` can sort as. None sorts higher than itself.
fn lowest_rank(byte: u8) -> u8 {
    match byte {
        b',' | b'=' => 0,
        b'\\' => b' ',
        _ => byte,
    }
}

fn follows_backslash(key: &[u8], at: usize) -> bool {
    key[..at].last() == Some(&b'\\')
}

/// Returns the first prefix after `key`, by bytes, of keys that may be on the other side of `bound`.
/// `may_cross` tells that from a byte of such a key and the byte of `bound`, if all earlier bytes are equal.
fn skip(key: &[u8], bound: &[u8], may_cross: impl Fn(u8, Option<u8>) -> bool) -> Option<Vec<u8>> {
    // All keys that equal `key` up to and including this byte are on its side.
    let shared = shared_prefix(key, bound);
    let deciding = shared + usize::from(key.get(shared) == Some(&b'\\'));
    if deciding >= key.len() {
        return Some([key, &[0]].concat());
    }
    (0..=deciding).rev().find_map(|at| {
        let is_candidate = |byte: &u8| follows_backslash(key, at) || may_cross(*byte, bound.get(at).copied());
        let byte = (key[at].checked_add(1)?..=u8::MAX).find(is_candidate)?;
        Some([&key[..at], &[byte]].concat())
    })
}

/// An item that sorts in the order of its listing.
#[derive(Debug, PartialEq, Eq)]
pub struct Item {
    pub bytes: Vec<u8>,
    pub order: ItemOrder,
}

impl Ord for Item {
    fn cmp(&self, other: &Self) -> Ordering {
        self.order.compare(&self.bytes, &other.bytes)
    }
}

impl PartialOrd for Item {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use tidemark_model::series_key::SeriesKey;

    use super::*;

    /// Returns keys with every kind of byte in each of their parts, sorted by bytes.
    fn awkward_keys() -> Vec<Vec<u8>> {
        let mut keys = BTreeSet::new();
        for text in ["", "\0", " ", "!", ",", "1", "=", "A", "\\\x01", "\\ ", "\\,", "\\a", "\\\\a", "z"] {
            for name in ["", " ", "z"].map(|end| format!("a{text}{end}")) {
                let (name, a): (_, &[u8]) = (name.as_bytes(), b"a");
                keys.insert(SeriesKey::build(name, &[]).0);
                keys.insert(SeriesKey::build(name, &[(a, a)]).0);
                keys.insert(SeriesKey::build(a, &[(name, a)]).0);
                keys.insert(SeriesKey::build(a, &[(a, name)]).0);
                keys.insert(SeriesKey::build(a, &[(a, name), (b"b", a)]).0);
            }
        }
        Vec::from_iter(keys)
    }

    #[test]
    fn skipping_passes_no_key_on_the_other_side_of_the_bound() {
        let (keys, order) = (awkward_keys(), ItemOrder::Tags);
        for bound in &keys {
            let sides = Vec::from_iter(keys.iter().map(|key| names(key).cmp(names(bound))));
            for (at, key) in keys.iter().enumerate() {
                assert_eq!(order.compare(key, bound), sides[at]);
                let is_less = sides[at].is_lt();
                let next =
                    if is_less { order.skip_to_start(key, bound) } else { order.skip_past_end(key, bound) };
                let end = next.map_or(keys.len(), |next| keys.partition_point(|key| *key < next));
                let is_safe = end > at && sides[at..end].iter().all(|side| side.is_lt() == is_less);
                assert!(is_safe, "key {}, bound {}", key.escape_ascii(), bound.escape_ascii());
            }
        }
    }
}
