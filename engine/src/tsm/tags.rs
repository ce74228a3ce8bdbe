//! A file's inverted index, which maps each tag value to the series that have it. It is stored in sorted
//! pages that are located through the schema. A series is identified by its *position*, its index in the file
//! in key order. Measurements and tag keys are identified by their indexes in the schema.
//!
//! ```text
//! key:   u32 measurement, big endian · u16 tag key + 1, big endian · unescaped value
//!        (tag key 0 with an empty value lists all series of the measurement)
//! page:  per key: varint shared prefix length · varint suffix length · suffix · varint length
//!                 · positions (see postings.rs)
//! ```
//! Pages may be compressed on disk (see `page_compression.rs`).

use std::hash::BuildHasher;

use hashbrown::HashTable;
use tidemark_model::varint::put_prefixed;

use super::index::PAGE_BYTES;
use super::key_compression::put_key;
use super::posting_list::PostingList;
use super::schema::TagPageEntry;
use super::tag_key::{KEY_PREFIX_BYTES, key_prefix};
use super::tag_page::{take_entry, visit_page};
use crate::postings;

/// Builds a file's posting lists as its series are written in key order.
///
/// Because series are sorted, so are the values of a measurement's first tag, which often has the highest
/// cardinality. While a tag key's values ascend, they are encoded immediately, at about ten bytes each. After
/// the first out-of-order value, that tag key switches to a hash table.
#[derive(Default)]
pub(crate) struct TagBuilder {
    /// The postings of each tag key, indexed by measurement and then by tag key plus 1. Index 0 lists all
    /// series of the measurement.
    postings_by_tag_key: Vec<Vec<ValuePostings>>,
    hasher: hashbrown::DefaultHashBuilder,
    /// Total memory usage of `postings_by_tag_key`.
    bytes: usize,
}

/// The values of one tag key and their posting lists.
enum ValuePostings {
    Ascending(SortedPostings),
    Hashed(HashedPostings),
}

impl ValuePostings {
    #[inline]
    fn memory_bytes(&self) -> usize {
        match self {
            Self::Ascending(ascending) => ascending.entries.capacity() + ascending.previous_value.capacity(),
            Self::Hashed(hashed) => {
                hashed.postings.capacity() * size_of::<(ValueSpan, PostingList)>()
                    + hashed.table.capacity() * 5
                    + hashed.values.capacity()
                    + hashed.delta_bytes
            }
        }
    }
}

#[derive(Default)]
struct SortedPostings {
    /// All values except the current one, each encoded as prefix-compressed key · varint length · positions.
    entries: Vec<u8>,
    /// The last value in `entries`.
    previous_value: Vec<u8>,
    current_value: Vec<u8>,
    /// The series that have `current_value`.
    posting: Option<PostingList>,
    /// Scratch buffers for encoding a posting list.
    positions: Vec<u32>,
    encoded: Vec<u8>,
}

#[derive(Default)]
struct HashedPostings {
    /// Holds indexes into `postings`.
    table: HashTable<u32>,
    postings: Vec<(ValueSpan, PostingList)>,
    /// All distinct tag values, concatenated. Each `ValueSpan` points into this buffer.
    values: Vec<u8>,
    /// Total capacity of the posting lists' buffers.
    delta_bytes: usize,
    /// Index of the most recently used posting list. Adjacent series often share a value.
    last: u32,
}

#[derive(Clone, Copy)]
struct ValueSpan {
    at: usize,
    length: u32,
}

impl SortedPostings {
    /// Adds a series. Returns false, without adding it, if its value is less than the previous one.
    #[inline]
    fn add(&mut self, value: &[u8], position: u32) -> bool {
        match &mut self.posting {
            Some(posting) if self.current_value == value => _ = posting.add(position),
            Some(_) if self.current_value.as_slice() > value => return false,
            _ => {
                self.end_value();
                self.current_value.clear();
                self.current_value.extend_from_slice(value);
                self.posting = Some(PostingList::new(position));
            }
        }
        true
    }

    fn end_value(&mut self) {
        let Some(posting) = self.posting.take() else { return };
        put_key(&mut self.entries, &self.previous_value, &self.current_value);
        std::mem::swap(&mut self.previous_value, &mut self.current_value);
        self.encoded.clear();
        posting.encode(&mut self.positions, &mut self.encoded);
        put_prefixed(&mut self.entries, &self.encoded);
    }

    fn into_hashed(mut self, hasher: &hashbrown::DefaultHashBuilder) -> HashedPostings {
        self.end_value();
        let mut hashed = HashedPostings::default();
        let mut positions = Vec::new();
        visit_page(&self.entries, |value, mut encoded| {
            positions.clear();
            postings::decode(&mut encoded, u32::MAX, &mut positions)?;
            for &position in &positions {
                hashed.add(value, position, hasher);
            }
            Ok(true)
        })
        .expect("BUG: tag builder cannot decode its own entries");
        hashed
    }
}

impl HashedPostings {
    fn value(&self, span: ValueSpan) -> &[u8] {
        &self.values[span.at..span.at + span.length as usize]
    }

    #[inline]
    fn add(&mut self, value: &[u8], position: u32, hasher: &hashbrown::DefaultHashBuilder) {
        if let Some((span, _)) = self.postings.get(self.last as usize)
            && self.value(*span) == value
        {
            self.delta_bytes += self.postings[self.last as usize].1.add(position);
            return;
        }
        let hash = hasher.hash_one(value);
        if let Some(&at) = self.table.find(hash, |&at| self.value(self.postings[at as usize].0) == value) {
            self.delta_bytes += self.postings[at as usize].1.add(position);
            self.last = at;
            return;
        }
        self.last = self.postings.len() as u32;
        let span = ValueSpan { at: self.values.len(), length: value.len() as u32 };
        self.values.extend_from_slice(value);
        self.postings.push((span, PostingList::new(position)));
        let (postings, values) = (&self.postings, &self.values);
        self.table.insert_unique(hash, self.last, |&at| {
            let span = postings[at as usize].0;
            hasher.hash_one(&values[span.at..span.at + span.length as usize])
        });
    }
}

impl TagBuilder {
    /// Records that the series at `position` has this tag value. Positions must not decrease.
    #[inline]
    pub(crate) fn add(&mut self, measurement: u32, tag_key: Option<u16>, value: &[u8], position: u32) {
        let column = tag_key.map_or(0, |tag_key| usize::from(tag_key) + 1);
        if self.postings_by_tag_key.len() <= measurement as usize {
            self.postings_by_tag_key.resize_with(measurement as usize + 1, Vec::new);
        }
        let columns = &mut self.postings_by_tag_key[measurement as usize];
        if columns.len() <= column {
            let capacity = columns.capacity();
            columns.resize_with(column + 1, || ValuePostings::Ascending(SortedPostings::default()));
            self.bytes += (columns.capacity() - capacity) * size_of::<ValuePostings>();
        }
        let values = &mut columns[column];
        self.bytes -= values.memory_bytes();
        match values {
            ValuePostings::Hashed(hashed) => hashed.add(value, position, &self.hasher),
            ValuePostings::Ascending(ascending) => {
                if !ascending.add(value, position) {
                    let mut hashed = std::mem::take(ascending).into_hashed(&self.hasher);
                    hashed.add(value, position, &self.hasher);
                    *values = ValuePostings::Hashed(hashed);
                }
            }
        }
        self.bytes += values.memory_bytes();
    }

    /// Returns the approximate memory usage in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the pages in key order, each with its directory entry. The caller fills in the offset, the
    /// stored length and the checksum.
    pub(crate) fn into_pages(self) -> impl Iterator<Item = (Vec<u8>, TagPageEntry)> {
        let mut tag_keys = Vec::new();
        for (measurement, columns) in (0..).zip(self.postings_by_tag_key) {
            for (column, values) in columns.into_iter().enumerate() {
                tag_keys.push((key_prefix(measurement, column.checked_sub(1).map(|at| at as u16)), values));
            }
        }
        let mut entries = Entries { tag_keys: tag_keys.into_iter(), ..Entries::default() };
        let mut has_entry = entries.next();
        std::iter::from_fn(move || {
            if !has_entry {
                return None;
            }
            let (mut page, mut previous) = (Vec::new(), Vec::new());
            let first_key = entries.key.clone();
            while has_entry && page.len() < PAGE_BYTES {
                put_key(&mut page, &previous, &entries.key);
                put_prefixed(&mut page, &entries.encoded);
                std::mem::swap(&mut previous, &mut entries.key);
                has_entry = entries.next();
            }
            Some((page, TagPageEntry { first_key, offset: 0, length: 0, crc: 0 }))
        })
    }
}

/// A cursor over all keys and posting lists of a builder, in key order.
#[derive(Default)]
struct Entries {
    /// The key prefix and the postings of the builder's remaining tag keys, in order.
    tag_keys: std::vec::IntoIter<([u8; KEY_PREFIX_BYTES], ValuePostings)>,
    current: Option<ValueCursor>,
    prefix: [u8; KEY_PREFIX_BYTES],
    /// The current key and its encoded posting list.
    key: Vec<u8>,
    encoded: Vec<u8>,
    positions: Vec<u32>,
}

/// A cursor over the remaining values of one tag key.
enum ValueCursor {
    Ascending {
        entries: Vec<u8>,
        at: usize,
        value: Vec<u8>,
    },
    /// The indexes are sorted by descending value, so that `pop` returns the next one.
    Hashed(HashedPostings, Vec<u32>),
}

impl ValueCursor {
    fn new(values: ValuePostings) -> Self {
        match values {
            ValuePostings::Ascending(mut ascending) => {
                ascending.end_value();
                Self::Ascending { entries: ascending.entries, at: 0, value: Vec::new() }
            }
            ValuePostings::Hashed(hashed) => {
                let mut order: Vec<u32> = (0..hashed.postings.len() as u32).collect();
                let value = |at: &u32| hashed.value(hashed.postings[*at as usize].0);
                // The stable sort is faster here, because it exploits the sorted runs that ordered series
                // keys produce.
                order.sort_by(|a, b| value(a).cmp(value(b)));
                order.reverse();
                Self::Hashed(hashed, order)
            }
        }
    }
}

impl Entries {
    /// Advances to the next key. Returns false at the end.
    fn next(&mut self) -> bool {
        loop {
            let Some(current) = &mut self.current else {
                let Some((prefix, values)) = self.tag_keys.next() else { return false };
                self.prefix = prefix;
                self.current = Some(ValueCursor::new(values));
                continue;
            };
            self.key.clear();
            self.key.extend_from_slice(&self.prefix);
            self.encoded.clear();
            match current {
                ValueCursor::Ascending { entries, at, value } if *at < entries.len() => {
                    let mut rest = &entries[*at..];
                    let encoded =
                        take_entry(&mut rest, value).expect("BUG: tag builder cannot decode its own entries");
                    self.key.extend_from_slice(value);
                    self.encoded.extend_from_slice(encoded);
                    *at = entries.len() - rest.len();
                    return true;
                }
                ValueCursor::Hashed(hashed, order) if !order.is_empty() => {
                    if let Some(at) = order.pop() {
                        let (span, posting) = &hashed.postings[at as usize];
                        self.key.extend_from_slice(hashed.value(*span));
                        posting.encode(&mut self.positions, &mut self.encoded);
                    }
                    return true;
                }
                _ => self.current = None,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    type PostingMap = BTreeMap<Vec<u8>, Vec<u32>>;

    fn read_postings(builder: TagBuilder) -> PostingMap {
        let mut posting_map = PostingMap::new();
        let mut last = Vec::new();
        for (page, entry) in builder.into_pages() {
            let mut is_first = true;
            visit_page(&page, |key, mut encoded| {
                assert!(!is_first || key == entry.first_key);
                assert!(last.as_slice() < key, "keys out of order");
                last = key.to_vec();
                is_first = false;
                let mut positions = Vec::new();
                postings::decode(&mut encoded, u32::MAX, &mut positions)?;
                posting_map.insert(key.to_vec(), positions);
                Ok(true)
            })
            .expect("failed to decode the tag page");
        }
        posting_map
    }

    proptest! {
        /// The posting lists must be correct for any order of tag values.
        #[test]
        fn postings_are_correct_for_any_value_order(
            series in prop::collection::vec(
                (0u32..2, prop::collection::vec(0u16..30, 1..4), any::<bool>()),
                1..200,
            ),
        ) {
            let mut builder = TagBuilder::default();
            let mut expected = PostingMap::new();
            for (position, (measurement, values, is_ascending)) in series.iter().enumerate() {
                let position = position as u32;
                builder.add(*measurement, None, b"", position);
                expected.entry(key_prefix(*measurement, None).to_vec()).or_default().push(position);
                for (tag_key, value) in values.iter().enumerate() {
                    let value = match *is_ascending && tag_key == 0 {
                        true => format!("{position:05}"),
                        false => format!("v{value}"),
                    };
                    builder.add(*measurement, Some(tag_key as u16), value.as_bytes(), position);
                    let mut key = key_prefix(*measurement, Some(tag_key as u16)).to_vec();
                    key.extend_from_slice(value.as_bytes());
                    expected.entry(key).or_default().push(position);
                }
            }
            prop_assert_eq!(read_postings(builder), expected);
        }
    }

    #[test]
    fn ascending_unique_values_use_little_memory() {
        let mut builder = TagBuilder::default();
        for position in 0..100_000u32 {
            builder.add(0, Some(0), format!("host_{position:07}").as_bytes(), position);
        }
        assert!(builder.memory_bytes() < 4_000_000, "{} bytes", builder.memory_bytes());
        assert_eq!(read_postings(builder).len(), 100_000);
    }
}
