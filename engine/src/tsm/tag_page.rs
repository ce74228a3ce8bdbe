//! Reads a tag page, either sequentially or by key lookup through restart points. See `tags.rs` for the
//! format.

use std::cell::OnceCell;
use std::cmp::Ordering;

use super::index::take_key;
use crate::codec::DecodeError;
use crate::codec::varint::{take_bytes, take_count, take_length};
use crate::model::batch::shared_prefix;

/// Keys per restart point. A lookup scans half this many on average, at about 3 ns each.
const KEYS_A_MARK: usize = 32;

/// Restart points may use at most 1/N of the page's size. The limit is needed because they store full keys,
/// which can be much longer than the prefix-compressed keys in the page.
const MARKS_PART: usize = 4;

/// A verified tag page.
#[derive(Debug, Default)]
pub struct TagPage {
    pub bytes: Box<[u8]>,
    /// Built by the first lookup, because sequential reads do not need them.
    marks: OnceCell<Marks>,
}

/// A sorted sample of a page's keys, stored in full, each with the offset of the entry that follows it.
#[derive(Debug, Default)]
struct Marks {
    keys: Vec<u8>,
    marks: Vec<Mark>,
}

#[derive(Debug, Clone, Copy)]
struct Mark {
    /// End offset of the key in `RestartPoints::keys`. It starts where the previous key ends.
    key_end: u32,
    behind: u32,
}

impl TagPage {
    pub fn new(bytes: Vec<u8>) -> Self {
        Self { bytes: bytes.into(), marks: OnceCell::new() }
    }

    /// Returns an upper bound on memory usage, including the restart points.
    pub fn memory_bytes(&self) -> usize {
        self.bytes.len() + self.bytes.len() / MARKS_PART
    }

    /// Returns the encoded posting list for a key, or `None` if the page does not contain the key.
    pub fn find(&self, wanted: &[u8]) -> Result<Option<&[u8]>, DecodeError> {
        let marks = match self.marks.get() {
            Some(marks) => marks,
            None => {
                let marks = Marks::of(&self.bytes)?;
                self.marks.get_or_init(|| marks)
            }
        };
        let (before, behind) = marks.last_before(wanted);
        find_behind(before, &self.bytes[behind..], wanted)
    }
}

impl Marks {
    fn of(page: &[u8]) -> Result<Self, DecodeError> {
        let (mut marks, mut key, mut rest, mut count) = (Self::default(), Vec::new(), page, 0);
        while !rest.is_empty() {
            take_entry(&mut rest, &mut key)?;
            count += 1;
            let bytes = marks.keys.len() + key.len() + (marks.marks.len() + 1) * size_of::<Mark>();
            if count % KEYS_A_MARK == 0 && bytes <= page.len() / MARKS_PART {
                marks.keys.extend_from_slice(&key);
                let behind = (page.len() - rest.len()) as u32;
                marks.marks.push(Mark { key_end: marks.keys.len() as u32, behind });
            }
        }
        marks.keys.shrink_to_fit();
        marks.marks.shrink_to_fit();
        Ok(marks)
    }

    fn key(&self, at: usize) -> &[u8] {
        let start = at.checked_sub(1).map_or(0, |before| self.marks[before].key_end);
        &self.keys[start as usize..self.marks[at].key_end as usize]
    }

    /// Returns the last restart key that is less than `target`, and the offset of the entry after it.
    fn last_before(&self, wanted: &[u8]) -> (&[u8], usize) {
        let (mut low, mut high) = (0, self.marks.len());
        while low < high {
            let middle = low.midpoint(high);
            match self.key(middle) < wanted {
                true => low = middle + 1,
                false => high = middle,
            }
        }
        low.checked_sub(1).map_or((b"", 0), |at| (self.key(at), self.marks[at].behind as usize))
    }
}

/// Searches the entries that follow the key `previous`, which must be less than `target`. Returns the encoded
/// posting list of `target`.
///
/// Keys are never reconstructed. If a key shares a longer prefix with its predecessor than the predecessor
/// does with `target`, then it is also less than `target` and can be skipped.
fn find_behind<'a>(
    before: &[u8],
    mut bytes: &'a [u8],
    wanted: &[u8],
) -> Result<Option<&'a [u8]>, DecodeError> {
    // The length of the previous key, and the length of its common prefix with the target.
    let (mut length, mut matched) = (before.len(), shared_prefix(before, wanted));
    while !bytes.is_empty() {
        let shared = take_count(&mut bytes, length)?;
        let suffix_length = take_length(&mut bytes)?;
        let suffix = take_bytes(&mut bytes, suffix_length)?;
        let positions_length = take_length(&mut bytes)?;
        let positions = take_bytes(&mut bytes, positions_length)?;
        length = shared + suffix.len();
        if shared > matched {
            continue;
        }
        let rest = &wanted[shared..];
        let common = shared_prefix(suffix, rest);
        match suffix[common..].first().cmp(&rest[common..].first()) {
            Ordering::Less => matched = shared + common,
            Ordering::Equal => return Ok(Some(positions)),
            Ordering::Greater => break,
        }
    }
    Ok(None)
}

/// Calls `visit` with each key and encoded posting list in a page, until it returns false.
pub fn visit_page(
    mut bytes: &[u8],
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<bool, DecodeError>,
) -> Result<(), DecodeError> {
    let mut key = Vec::new();
    while !bytes.is_empty() {
        let positions = take_entry(&mut bytes, &mut key)?;
        if !visit(&key, positions)? {
            break;
        }
    }
    Ok(())
}

/// Decodes the entry at the front of `bytes`, replacing the previous key in `key`. Returns the encoded
/// posting list.
pub fn take_entry<'a>(bytes: &mut &'a [u8], key: &mut Vec<u8>) -> Result<&'a [u8], DecodeError> {
    take_key(bytes, key)?;
    let length = take_length(bytes)?;
    take_bytes(bytes, length)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::tsm::tags::{TagBuilder, key_prefix};

    proptest! {
        /// Covers keys before, at and after restart points, and absent keys that are a prefix or an extension
        /// of a stored key.
        #[test]
        fn a_key_is_found_by_itself_as_among_all(keys in prop::collection::btree_set("[a-c]{0,12}", 1..300)) {
            let mut builder = TagBuilder::default();
            for (position, value) in keys.iter().enumerate() {
                builder.add(0, Some(0), value.as_bytes(), position as u32);
            }
            let others = keys.iter().flat_map(|key| [format!("{key}b"), key[..key.len() / 2].to_owned()]);
            let wanted: Vec<String> = keys.iter().cloned().chain(others).collect();
            for (bytes, _) in builder.into_pages() {
                let page = TagPage::new(bytes);
                for value in &wanted {
                    let key = [&key_prefix(0, Some(0))[..], value.as_bytes()].concat();
                    let mut among_all = None;
                    let visited = visit_page(&page.bytes, |found, positions| {
                        if found == key {
                            among_all = Some(positions.to_vec());
                        }
                        Ok(true)
                    });
                    prop_assert!(visited.is_ok());
                    let found = page.find(&key).expect("valid page");
                    prop_assert_eq!(found.map(<[u8]>::to_vec), among_all, "{}", value);
                }
            }
        }
    }

    #[test]
    fn marks_of_long_keys_that_are_small_in_their_page_stay_small() {
        let mut builder = TagBuilder::default();
        let values: Vec<String> =
            (0..1_000).map(|number| format!("{}{number:04}", "x".repeat(10_000))).collect();
        for (position, value) in values.iter().enumerate() {
            builder.add(0, Some(0), value.as_bytes(), position as u32);
        }
        for (bytes, _) in builder.into_pages() {
            let page = TagPage::new(bytes);
            let found = values.iter().filter(|value| {
                let key = [&key_prefix(0, Some(0))[..], value.as_bytes()].concat();
                page.find(&key).expect("valid page").is_some()
            });
            assert!(found.count() > 0);
            let marks = page.marks.get().expect("built by the first lookup");
            let held = marks.keys.capacity() + marks.marks.capacity() * size_of::<Mark>();
            assert!(page.bytes.len() + held <= page.memory_bytes(), "{held} bytes of restart points");
        }
    }
}
