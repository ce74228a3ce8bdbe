//! The `GROUP BY` tag values of a tag set as one byte string, its *key*, that sorts like the list of values.
//!
//! Each value ends with the byte 0. Within a value, 0 is written as `1 1`, and 1 as `1 2`. The keys of a scan
//! all have the same number of values, so padding them with zeros does not change their order.

use std::cmp::Ordering;

use super::label_set;
use super::request::ScanGroup;
use crate::data::TagNames;
use crate::task::YieldBudget;

const END: u8 = 0;
const ESCAPE: u8 = 1;
const HEAD_BYTES: usize = 16;

/// The number of keys that are sorted or merged without yielding.
const STEP_KEYS: usize = 1024;
/// Approximate cost in nanoseconds of building or sorting a key.
pub(crate) const KEY_NS: u64 = 100;
/// The same for building a label set, which takes all tags of a series.
const LABEL_SET_NS: u64 = 8 * KEY_NS;

/// Finds the tag sets of series.
pub(crate) struct KeyEncoder {
    names: TagNames,
    ranges: Vec<(usize, usize)>,
    values: Vec<Vec<u8>>,
    key: Vec<u8>,
    /// A buffer, if the scan groups by label set.
    label_set: Option<Vec<u8>>,
}

impl KeyEncoder {
    pub(crate) fn new(dimensions: &[Vec<u8>]) -> Self {
        Self {
            names: TagNames::new(dimensions.iter().map(Vec::as_slice)),
            ranges: vec![(0, 0); dimensions.len()],
            values: Vec::new(),
            key: Vec::new(),
            label_set: label_set::is_grouped_by(dimensions).then(Vec::new),
        }
    }

    /// Returns the approximate cost of [`Self::encode`] in nanoseconds.
    pub(crate) fn cost_ns(&self) -> u64 {
        if self.label_set.is_some() { LABEL_SET_NS } else { KEY_NS * self.ranges.len() as u64 }
    }

    /// Returns the key of a series' tag set.
    pub(crate) fn encode(&mut self, series: &[u8]) -> &[u8] {
        self.key.clear();
        if let Some(labels) = &mut self.label_set {
            label_set::encode_key(series, labels);
            put_value(labels, &mut self.key);
        } else if self.names.locate_all(series, |at, range| self.ranges[at] = range) {
            self.ranges.iter().for_each(|(start, end)| put_value(&series[*start..*end], &mut self.key));
        } else {
            self.names.values_into(series, &mut self.values);
            self.values.iter().for_each(|value| put_value(value, &mut self.key));
        }
        &self.key
    }
}

/// Returns the position of the first [`END`] or [`ESCAPE`], testing eight bytes at a time.
#[inline]
fn find_special(bytes: &[u8]) -> Option<usize> {
    const ONES: u64 = u64::from_le_bytes([1; 8]);
    let (words, tail) = bytes.as_chunks::<8>();
    for (at, word) in words.iter().enumerate() {
        let word = u64::from_le_bytes(*word);
        // The lowest set bit marks the first byte that the subtraction makes negative.
        let marks = word.wrapping_sub(ONES * u64::from(ESCAPE + 1)) & !word & (ONES << 7);
        if marks != 0 {
            return Some(8 * at + marks.trailing_zeros() as usize / 8);
        }
    }
    tail.iter().position(|byte| *byte <= ESCAPE).map(|at| 8 * words.len() + at)
}

#[inline]
fn put_value(mut value: &[u8], key: &mut Vec<u8>) {
    while let Some(at) = find_special(value) {
        key.extend_from_slice(&value[..at]);
        key.extend_from_slice(&[ESCAPE, value[at] + 1]);
        value = &value[at + 1..];
    }
    key.extend_from_slice(value);
    key.push(END);
}

/// Replaces the values of `group`, which must have the right number of them, with those of `key`.
pub(crate) fn decode(mut key: &[u8], group: &mut ScanGroup) {
    for value in &mut group.values {
        value.clear();
        while let Some(at) = find_special(key) {
            value.extend_from_slice(&key[..at]);
            if key[at] == END {
                key = &key[at + 1..];
                break;
            }
            value.push(key[at + 1] - 1);
            key = &key[at + 2..];
        }
    }
}

/// Refers to a key that is stored elsewhere.
#[derive(Clone, Copy)]
pub(crate) struct KeyRef<T> {
    /// The first bytes, in big-endian order. Most comparisons need nothing else.
    head: (u64, u64),
    has_tail: bool,
    pub at: T,
}

impl<T: Copy> KeyRef<T> {
    #[inline]
    pub(crate) fn new(key: &[u8], at: T) -> Self {
        let (mut head, length) = ([END; HEAD_BYTES], key.len().min(HEAD_BYTES));
        head[..length].copy_from_slice(&key[..length]);
        let head = u128::from_be_bytes(head);
        Self { head: ((head >> 64) as u64, head as u64), has_tail: length < key.len(), at }
    }

    #[inline]
    pub(crate) fn compare<'a>(&self, other: &Self, key: impl Fn(T) -> &'a [u8]) -> Ordering {
        match self.head.cmp(&other.head) {
            Ordering::Equal if self.has_tail => key(self.at).cmp(key(other.at)),
            order => order,
        }
    }
}

/// Sorts keys in scan order. Equal keys keep their order. Needs a second list of the same size meanwhile.
pub(crate) async fn sort<'a, T: Copy>(
    refs: &mut Vec<KeyRef<T>>,
    key: impl Fn(T) -> &'a [u8],
    descending: bool,
    yield_budget: &YieldBudget,
) {
    let compare =
        |a: &KeyRef<T>, b: &KeyRef<T>| if descending { b.compare(a, &key) } else { a.compare(b, &key) };
    for part in refs.chunks_mut(STEP_KEYS) {
        part.sort_by(compare);
        yield_budget.consume(KEY_NS * part.len() as u64).await;
    }
    let (mut merged, mut width) = (Vec::new(), STEP_KEYS);
    while width < refs.len() {
        merged.clear();
        merged.reserve_exact(refs.len());
        for pair in refs.chunks(2 * width) {
            let (mut left, mut right) = pair.split_at(width.min(pair.len()));
            for _ in pair.chunks(STEP_KEYS) {
                merged.extend((0..STEP_KEYS).map_while(|_| match (left, right) {
                    ([a, ..], [b, ..]) if compare(a, b).is_gt() => right.split_off_first(),
                    _ => left.split_off_first().or_else(|| right.split_off_first()),
                }));
                yield_budget.consume(KEY_NS / 8 * STEP_KEYS as u64).await;
            }
        }
        std::mem::swap(refs, &mut merged);
        width *= 2;
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use tidemark_model::SeriesKey;

    use super::*;

    proptest! {
        #[test]
        fn keys_keep_the_order_and_the_values(
            shared in vec(0u8..4, 0..16),
            mut lists in vec(vec(vec(prop::sample::select(&b"\0\x01\x02\x80\x81\xffa,="[..]), 0..4), 2), 8),
        ) {
            lists.iter_mut().for_each(|values| values.insert(0, shared.clone()));
            let names = [&b"ba"[..], b"a", b"b"];
            let mut encoder = KeyEncoder::new(&names.map(<[u8]>::to_vec));
            let keys = Vec::from_iter(lists.iter().map(|values| {
                let tags = [0, 1, 2].map(|at| (names[at], values[at].as_slice()));
                encoder.encode(&SeriesKey::build(b"m", &tags).0).to_vec()
            }));
            let mut group = ScanGroup { values: vec![Vec::new(); 3] };
            for (a, values) in lists.iter().enumerate() {
                decode(&keys[a], &mut group);
                prop_assert_eq!(&group.values, values);
                for (b, others) in lists.iter().enumerate() {
                    let order = KeyRef::new(&keys[a], a).compare(&KeyRef::new(&keys[b], b), |at| &keys[at]);
                    prop_assert_eq!(order, values.cmp(others));
                }
            }
        }
    }
}
