//! Extracts a fixed set of tags from many series keys, scanning each key only once.

use std::borrow::Cow;

use memchr::memchr;
use tidemark_model::series_key::{escape_tag_into, tags};

const WORD_BYTES: usize = size_of::<u128>();

/// A set of tag names to look up. Each name has an *output position*: the index at which its value is
/// returned.
#[derive(Debug, Clone, Default)]
pub struct TagNames {
    /// Each name and its output position, sorted by name.
    names: Vec<(Vec<u8>, usize)>,
    /// For each name, what precedes its value in a key: `,name=`, and the first word of that.
    prefixes: Vec<(Vec<u8>, u128)>,
}

impl TagNames {
    /// Assigns output positions in iteration order. Names may repeat.
    pub fn new<'a>(names: impl IntoIterator<Item = &'a [u8]>) -> Self {
        Self::with_positions(names.into_iter().enumerate().map(|(at, name)| (name.to_vec(), at)))
    }

    /// Creates the set from names with explicit output positions.
    pub(crate) fn with_positions(names: impl Iterator<Item = (Vec<u8>, usize)>) -> Self {
        let mut names: Vec<(Vec<u8>, usize)> = names.collect();
        names.sort_unstable();
        let prefix = |(name, _): &(Vec<u8>, usize)| {
            let mut prefix = vec![b','];
            escape_tag_into(&mut prefix, name);
            prefix.push(b'=');
            let word = first_word(&prefix);
            (prefix, word)
        };
        Self { prefixes: names.iter().map(prefix).collect(), names }
    }

    /// Calls `visit` with the output position of each tag and the range of its value in `key`. Returns false,
    /// possibly after some calls, unless the key has all of the tags and no escapes.
    #[inline]
    pub(crate) fn locate_all(&self, key: &[u8], mut visit: impl FnMut(usize, (usize, usize))) -> bool {
        let mut at = next_comma(key, 0);
        for ((prefix, word), (_, position)) in self.prefixes.iter().zip(&self.names) {
            let unused_bits = 8 * WORD_BYTES.saturating_sub(prefix.len());
            while (first_word(&key[at..]) ^ word) << unused_bits != 0
                || prefix.len() > WORD_BYTES && !key[at..].starts_with(prefix)
            {
                if at == key.len() {
                    return false;
                }
                at = next_comma(key, at + 1);
            }
            let start = at + prefix.len();
            at = next_comma(key, start);
            visit(*position, (start, at));
        }
        memchr(b'\\', &key[..at]).is_none()
    }

    /// Calls `visit` with the output position and value of each requested tag that the series has.
    pub(crate) fn for_each<'k>(&self, key: &'k [u8], mut visit: impl FnMut(usize, &Cow<'k, [u8]>)) {
        if self.names.is_empty() {
            return;
        }
        // The requested names and the key's tags are in the same order, so the next name is tried first.
        // Names with escapes may sort differently, and are found by binary search.
        let (mut cursor, mut remaining) = (0, self.names.len());
        for (name, value) in tags(key) {
            if self.names.get(cursor).is_none_or(|(requested, _)| *requested != name.as_ref()) {
                cursor = self.names.partition_point(|(requested, _)| requested.as_slice() < name.as_ref());
            }
            while let Some((_, at)) =
                self.names.get(cursor).filter(|(requested, _)| *requested == name.as_ref())
            {
                visit(*at, &value);
                (cursor, remaining) = (cursor + 1, remaining - 1);
            }
            if remaining == 0 {
                return;
            }
        }
    }

    /// Returns the tag values by output position. A missing tag has an empty value.
    pub fn values(&self, key: &[u8]) -> Vec<Vec<u8>> {
        let mut values = Vec::with_capacity(self.names.len());
        self.values_into(key, &mut values);
        values
    }

    /// Like [`values`](Self::values), but reuses the buffers in `values`.
    pub(crate) fn values_into(&self, key: &[u8], values: &mut Vec<Vec<u8>>) {
        values.iter_mut().for_each(Vec::clear);
        values.resize_with(self.names.len(), Vec::new);
        self.for_each(key, |at, value| values[at].extend_from_slice(value));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.names.is_empty()
    }
}

/// Returns the first bytes as a little-endian number, padded with zeros.
#[inline(always)]
fn first_word(bytes: &[u8]) -> u128 {
    match bytes.first_chunk() {
        Some(word) => u128::from_le_bytes(*word),
        None => bytes.iter().rfold(0, |word, byte| word << 8 | u128::from(*byte)),
    }
}

/// Returns the position of the first comma from `at` on, or the length of the key.
#[inline(always)]
fn next_comma(key: &[u8], mut at: usize) -> usize {
    const ONES: u128 = u128::from_le_bytes([1; WORD_BYTES]);
    while at < key.len() {
        let difference = first_word(&key[at..]) ^ (ONES * u128::from(b','));
        // The lowest set bit marks the first zero byte.
        match difference.wrapping_sub(ONES) & !difference & (ONES << 7) {
            0 => at += WORD_BYTES,
            zeros => return at + zeros.trailing_zeros() as usize / 8,
        }
    }
    key.len()
}

#[cfg(test)]
mod tests {
    use tidemark_model::SeriesKey;

    use super::*;

    #[test]
    fn values_follow_the_order_of_the_requested_names() {
        let key = SeriesKey::build(b"m", &[(b"a", b"1"), (b"b=", b"x y"), (b"c", b"3"), (b"d,", b"4")]);
        let values = |names: &[&[u8]]| {
            let values = TagNames::new(names.iter().copied()).values(&key.0);
            values
                .into_iter()
                .map(|value| String::from_utf8(value).expect("tag value is not UTF-8"))
                .collect::<Vec<_>>()
        };
        assert_eq!(values(&[b"c", b"none", b"a"]), ["3", "", "1"]);
        assert_eq!(values(&[b"d,", b"b=", b"a", b"a", b"c"]), ["4", "x y", "1", "1", "3"]);
        assert_eq!(values(&[]), [""; 0]);
    }

    #[test]
    fn values_are_located_only_if_all_are_present_and_unescaped() {
        let check = |key: &str, names: &[&str], expected: Option<&[&str]>| {
            let mut values = vec![""; names.len()];
            let names = TagNames::new(names.iter().map(|name| name.as_bytes()));
            let is_found = names.locate_all(key.as_bytes(), |at, (start, end)| values[at] = &key[start..end]);
            assert_eq!(is_found.then_some(values.as_slice()), expected, "{key}");
        };
        let key = "m,a=1,ab=a-value-of-more-than-one-word,service_environment1=x,service_environment2=y,z=2";
        check(key, &["z", "ab", "a"], Some(&["2", "a-value-of-more-than-one-word", "1"]));
        check(key, &["service_environment2"], Some(&["y"]));
        for names in [&["b"][..], &["a", "a"], &["service_environment"], &["z=2"], &[""], &["z\0"]] {
            check(key, names, None);
        }
        for key in ["m", r"m\,a=1", r"m,a=1\,2", r"m,A\,a=1", r"m,a=1\ 2"] {
            check(key, &["a"], None);
        }
    }
}
