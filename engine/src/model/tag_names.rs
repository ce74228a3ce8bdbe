//! Extracts a fixed set of tags from many series keys, scanning each key only once.

use std::borrow::Cow;

use super::series_key::tags;

/// A set of tag names to look up. Each name has an *output position*: the index at which its value is
/// returned.
#[derive(Debug, Clone, Default)]
pub struct TagNames {
    /// Each name and its output position, sorted by name.
    names: Vec<(Vec<u8>, usize)>,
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
        Self { names }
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::SeriesKey;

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
}
