//! Canonical series keys and the series hash. Both are part of the storage format.
//!
//! A series key is `escaped(measurement)` followed by `,escaped(key)=escaped(value)` for each tag. This is
//! the line protocol form with the tags sorted bytewise by escaped key. A backslash escapes `,` and space in
//! a measurement, and `,`, `=` and space in tag keys and values. Other backslashes are literal.
//!
//! The hash, XXH3-64 with seed 0 over the canonical key, permanently determines the shard of a series.

use std::borrow::Cow;
use std::fmt;

/// Returns the hash that assigns a series to a shard. It must never change, because existing shards depend on
/// it.
#[inline]
pub fn hash(key: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64(key)
}

/// Returns the measurement part of a canonical key, still escaped.
pub fn measurement_escaped(key: &[u8]) -> &[u8] {
    let end = unescaped_position(key, b',').unwrap_or(key.len());
    &key[..end]
}

/// Returns the unescaped measurement name of a canonical key.
pub fn measurement(key: &[u8]) -> Cow<'_, [u8]> {
    unescape_measurement(measurement_escaped(key))
}

/// Iterates over the unescaped tag names and values of a canonical key, in key order.
pub fn tags(key: &[u8]) -> impl Iterator<Item = (Cow<'_, [u8]>, Cow<'_, [u8]>)> {
    tags_after(key, measurement_escaped(key).len())
}

/// Like [`tags`], for a key whose measurement is known to end at offset `at`.
pub fn tags_after(key: &[u8], at: usize) -> impl Iterator<Item = (Cow<'_, [u8]>, Cow<'_, [u8]>)> {
    let tags = TagsEscaped::new(key, at);
    let has_no_escapes = tags.has_no_escapes;
    let unescaped = move |bytes| if has_no_escapes { Cow::Borrowed(bytes) } else { unescape_tag(bytes) };
    tags.map(move |(name, value)| (unescaped(name), unescaped(value)))
}

/// Returns the unescaped value of a tag, or `None` if the series does not have it.
pub fn tag_value<'a>(key: &'a [u8], name: &[u8]) -> Option<Cow<'a, [u8]>> {
    if memchr::memchr(b'\\', key).is_some() {
        return tags(key).find(|(tag, _)| tag.as_ref() == name).map(|(_, value)| value);
    }
    // Without escapes, every comma begins a tag, and one byte rules out most of them.
    let mut rest = key;
    loop {
        rest = &rest[position_by_words(rest, b',')? + 1..];
        if rest.get(name.len()) == Some(&b'=') && rest.starts_with(name) && !name.contains(&b'=') {
            let value = &rest[name.len() + 1..];
            return Some(Cow::Borrowed(&value[..position_by_words(value, b',').unwrap_or(value.len())]));
        }
    }
}

/// Iterates over the tag names and values of a canonical key without unescaping them.
pub struct TagsEscaped<'a> {
    rest: &'a [u8],
    /// Whether the tags contain no backslash.
    has_no_escapes: bool,
}

impl<'a> TagsEscaped<'a> {
    fn new(key: &'a [u8], measurement_end: usize) -> Self {
        let rest = key.get(measurement_end + 1..).unwrap_or_default();
        Self { rest, has_no_escapes: memchr::memchr(b'\\', rest).is_none() }
    }

    #[inline]
    fn find_separator(&self, bytes: &[u8], byte: u8) -> Option<usize> {
        match self.has_no_escapes {
            true => position_by_words(bytes, byte),
            false => unescaped_position(bytes, byte),
        }
    }
}

impl<'a> Iterator for TagsEscaped<'a> {
    type Item = (&'a [u8], &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        if self.rest.is_empty() {
            return None;
        }
        let end = self.find_separator(self.rest, b',').unwrap_or(self.rest.len());
        let equals = self.find_separator(self.rest, b'=').map_or(end, |equals| equals.min(end));
        let pair = &self.rest[..end];
        self.rest = self.rest.get(end + 1..).unwrap_or_default();
        Some((&pair[..equals], pair.get(equals + 1..).unwrap_or_default()))
    }
}

/// Returns the first position of `byte`, testing eight bytes at a time.
#[inline]
fn position_by_words(bytes: &[u8], byte: u8) -> Option<usize> {
    const ONES: u64 = u64::from_le_bytes([1; 8]);
    let (words, tail) = bytes.as_chunks::<8>();
    for (at, word) in words.iter().enumerate() {
        let difference = u64::from_le_bytes(*word) ^ (ONES * u64::from(byte));
        // The lowest set bit marks the first zero byte.
        let zeros = difference.wrapping_sub(ONES) & !difference & (ONES << 7);
        if zeros != 0 {
            return Some(8 * at + zeros.trailing_zeros() as usize / 8);
        }
    }
    tail.iter().position(|this| *this == byte).map(|at| 8 * words.len() + at)
}

/// Returns the first position of `byte` that is not preceded by a backslash. Names and values are short, so a
/// plain loop is faster than a search that needs setup.
#[inline]
fn unescaped_position(bytes: &[u8], byte: u8) -> Option<usize> {
    let mut previous = 0;
    bytes.iter().position(|&this| {
        let is_found = this == byte && previous != b'\\';
        previous = this;
        is_found
    })
}

fn unescape<'a>(bytes: &'a [u8], special: &[u8]) -> Cow<'a, [u8]> {
    if !bytes.contains(&b'\\') {
        return Cow::Borrowed(bytes);
    }
    let mut out = Vec::with_capacity(bytes.len());
    let mut at = 0;
    while at < bytes.len() {
        if bytes[at] == b'\\' && at + 1 < bytes.len() && special.contains(&bytes[at + 1]) {
            at += 1;
        }
        out.push(bytes[at]);
        at += 1;
    }
    Cow::Owned(out)
}

/// Unescapes a measurement name.
pub fn unescape_measurement(bytes: &[u8]) -> Cow<'_, [u8]> {
    unescape(bytes, b", ")
}

/// Unescapes a tag key, tag value or field key.
pub fn unescape_tag(bytes: &[u8]) -> Cow<'_, [u8]> {
    unescape(bytes, b", =")
}

fn escape_into(out: &mut Vec<u8>, bytes: &[u8], special: &[u8]) {
    for &byte in bytes {
        if special.contains(&byte) {
            out.push(b'\\');
        }
        out.push(byte);
    }
}

/// Appends a measurement's escaped form.
pub fn escape_measurement_into(out: &mut Vec<u8>, name: &[u8]) {
    escape_into(out, name, b", ");
}

/// Returns `name` as it appears in a series key.
pub fn escape_measurement(name: &[u8]) -> Vec<u8> {
    let mut escaped = Vec::new();
    escape_measurement_into(&mut escaped, name);
    escaped
}

/// Appends the escaped form of a tag key, tag value or field key.
pub fn escape_tag_into(out: &mut Vec<u8>, bytes: &[u8]) {
    escape_into(out, bytes, b", =");
}

/// An owned canonical series key.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SeriesKey(pub Vec<u8>);

impl SeriesKey {
    /// Builds a canonical key from unescaped names. Tags with an empty value are omitted, as in the rest of
    /// the system.
    pub fn build(measurement: &[u8], tags: &[(&[u8], &[u8])]) -> Self {
        let mut sorted: Vec<(Vec<u8>, &[u8])> = tags
            .iter()
            .filter(|(_, value)| !value.is_empty())
            .map(|(name, value)| {
                let mut escaped = Vec::new();
                escape_tag_into(&mut escaped, name);
                (escaped, *value)
            })
            .collect();
        sorted.sort();
        let mut bytes = escape_measurement(measurement);
        for (name, value) in sorted {
            bytes.push(b',');
            bytes.extend_from_slice(&name);
            bytes.push(b'=');
            escape_tag_into(&mut bytes, value);
        }
        Self(bytes)
    }

    pub fn hash(&self) -> u64 {
        hash(&self.0)
    }
}

impl fmt::Debug for SeriesKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&String::from_utf8_lossy(&self.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escaped_tags_round_trip() {
        let key = SeriesKey::build(b"c,p u", &[(b"b=", b"x y"), (b"a", b"1"), (b"empty", b"")]);
        assert_eq!(key.0, b"c\\,p\\ u,a=1,b\\==x\\ y");
        assert_eq!(measurement(&key.0).as_ref(), b"c,p u");
        let tags: Vec<_> = tags(&key.0).map(|(k, v)| (k.into_owned(), v.into_owned())).collect();
        assert_eq!(tags, vec![(b"a".to_vec(), b"1".to_vec()), (b"b=".to_vec(), b"x y".to_vec())]);
        assert_eq!(tag_value(&key.0, b"b=").as_deref(), Some(b"x y".as_slice()));
        assert_eq!(tag_value(&key.0, b"c"), None);
    }

    #[test]
    fn tag_is_found_only_by_its_whole_name() {
        let check = |name: &str, expected: Option<&str>| {
            let found = tag_value(b"m=0,a=1,ab=a-long-value,b=2", name.as_bytes());
            assert_eq!(found.as_deref(), expected.map(str::as_bytes), "{name}");
        };
        check("a", Some("1"));
        check("ab", Some("a-long-value"));
        check("b", Some("2"));
        ["", "m", "abc", "a=1,ab", "b=2"].into_iter().for_each(|name| check(name, None));
    }

    /// The hash is part of the storage format, so these values must never change.
    #[test]
    fn hash_values_are_stable() {
        assert_eq!(hash(b""), 0x2d06_8005_38d3_94c2);
        assert_eq!(hash(b"cpu,host=a"), hash(&SeriesKey::build(b"cpu", &[(b"host", b"a")]).0));
    }
}
