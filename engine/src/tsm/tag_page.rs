//! Reads a tag page (one page of a file's inverted tag index), either sequentially or by key lookup through
//! restart points. See `tags.rs` for the format.

use std::cell::OnceCell;
use std::cmp::Ordering;

use super::key_compression::take_key;
use crate::codec::DecodeError;
use crate::codec::varint::{take_bytes, take_count, take_length};
use crate::data::batch::shared_prefix;

/// Keys per restart point. A lookup scans half this many on average, at about 3 ns each.
const RESTART_INTERVAL: usize = 32;

/// Restart points may use at most the page's size divided by this. The limit is needed because they store
/// full keys, which can be much longer than the prefix-compressed keys in the page.
const RESTARTS_SIZE_DIVISOR: usize = 4;

/// A verified tag page.
#[derive(Debug, Default)]
pub struct TagPage {
    pub bytes: Box<[u8]>,
    /// Built by the first lookup.
    restarts: OnceCell<RestartPoints>,
}

/// A sorted sample of a page's keys, stored in full, each with the offset of the entry that follows it.
#[derive(Debug, Default)]
struct RestartPoints {
    keys: Vec<u8>,
    restarts: Vec<RestartPoint>,
}

#[derive(Debug, Clone, Copy)]
struct RestartPoint {
    /// End offset of the key in `RestartPoints::keys`. It starts where the previous key ends.
    key_end: u32,
    next_offset: u32,
}

impl TagPage {
    pub(crate) fn new(bytes: Vec<u8>) -> Self {
        Self { bytes: bytes.into(), restarts: OnceCell::new() }
    }

    /// Returns an upper bound on memory usage, including the restart points.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.bytes.len() + self.bytes.len() / RESTARTS_SIZE_DIVISOR
    }

    /// Returns the encoded posting list for a key, or `None` if the page does not contain the key.
    pub(crate) fn find(&self, target: &[u8]) -> Result<Option<&[u8]>, DecodeError> {
        let (previous, next_offset) = self.seek(target)?;
        find_after(previous, &self.bytes[next_offset..], target)
    }

    /// Returns a key shortly before `target`, and the offset of the entry after it.
    #[inline]
    pub(crate) fn seek(&self, target: &[u8]) -> Result<(&[u8], usize), DecodeError> {
        let restarts = match self.restarts.get() {
            Some(restarts) => restarts,
            None => {
                let restarts = RestartPoints::build(&self.bytes)?;
                self.restarts.get_or_init(|| restarts)
            }
        };
        Ok(restarts.last_before(target))
    }
}

impl RestartPoints {
    fn build(page: &[u8]) -> Result<Self, DecodeError> {
        let (mut restarts, mut key, mut rest, mut count) = (Self::default(), Vec::new(), page, 0);
        while !rest.is_empty() {
            take_entry(&mut rest, &mut key)?;
            count += 1;
            let bytes =
                restarts.keys.len() + key.len() + (restarts.restarts.len() + 1) * size_of::<RestartPoint>();
            if count % RESTART_INTERVAL == 0 && bytes <= page.len() / RESTARTS_SIZE_DIVISOR {
                restarts.keys.extend_from_slice(&key);
                let next_offset = (page.len() - rest.len()) as u32;
                restarts.restarts.push(RestartPoint { key_end: restarts.keys.len() as u32, next_offset });
            }
        }
        restarts.keys.shrink_to_fit();
        restarts.restarts.shrink_to_fit();
        Ok(restarts)
    }

    fn key(&self, at: usize) -> &[u8] {
        let start = at.checked_sub(1).map_or(0, |previous| self.restarts[previous].key_end);
        &self.keys[start as usize..self.restarts[at].key_end as usize]
    }

    /// Returns the last restart key that is less than `target`, and the offset of the entry after it.
    fn last_before(&self, target: &[u8]) -> (&[u8], usize) {
        let (mut low, mut high) = (0, self.restarts.len());
        while low < high {
            let middle = low.midpoint(high);
            match self.key(middle) < target {
                true => low = middle + 1,
                false => high = middle,
            }
        }
        low.checked_sub(1).map_or((b"", 0), |at| (self.key(at), self.restarts[at].next_offset as usize))
    }
}

/// Searches the entries that follow the key `previous`, which must be less than `target`. Returns the encoded
/// posting list of `target`.
///
/// Keys are never reconstructed. If a key shares a longer prefix with its predecessor than the predecessor
/// does with `target`, then it is also less than `target` and can be skipped.
fn find_after<'a>(
    previous: &[u8],
    mut bytes: &'a [u8],
    target: &[u8],
) -> Result<Option<&'a [u8]>, DecodeError> {
    // The length of the previous key, and the length of its common prefix with the target.
    let (mut length, mut matched) = (previous.len(), shared_prefix(previous, target));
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
        let rest = &target[shared..];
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
pub(crate) fn visit_page(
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
pub(crate) fn take_entry<'a>(bytes: &mut &'a [u8], key: &mut Vec<u8>) -> Result<&'a [u8], DecodeError> {
    take_key(bytes, key)?;
    let length = take_length(bytes)?;
    take_bytes(bytes, length)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::tsm::tag_key::key_prefix;
    use crate::tsm::tags::TagBuilder;

    proptest! {
        /// Covers keys before, at and after restart points, and absent keys that are a prefix or an extension
        /// of a stored key.
        #[test]
        fn lookup_matches_sequential_scan(keys in prop::collection::btree_set("[a-c]{0,12}", 1..300)) {
            let mut builder = TagBuilder::default();
            for (position, value) in keys.iter().enumerate() {
                builder.add(0, Some(0), value.as_bytes(), position as u32);
            }
            let others = keys.iter().flat_map(|key| [format!("{key}b"), key[..key.len() / 2].to_owned()]);
            let lookup_values: Vec<String> = keys.iter().cloned().chain(others).collect();
            for (bytes, _) in builder.into_pages() {
                let page = TagPage::new(bytes);
                for value in &lookup_values {
                    let key = [&key_prefix(0, Some(0))[..], value.as_bytes()].concat();
                    let mut scanned = None;
                    let visited = visit_page(&page.bytes, |found, positions| {
                        if found == key {
                            scanned = Some(positions.to_vec());
                        }
                        Ok(true)
                    });
                    prop_assert!(visited.is_ok());
                    let found = page.find(&key).expect("failed to search the page");
                    prop_assert_eq!(found.map(<[u8]>::to_vec), scanned, "{}", value);
                }
            }
        }
    }

    #[test]
    fn restart_points_for_long_keys_stay_within_limit() {
        let mut builder = TagBuilder::default();
        let values: Vec<String> =
            (0..1_000).map(|number| format!("{}{number:04}", "x".repeat(10_000))).collect();
        for (position, value) in values.iter().enumerate() {
            builder.add(0, Some(0), value.as_bytes(), position as u32);
        }
        for (bytes, _) in builder.into_pages() {
            let page = TagPage::new(bytes);
            let present_values = values.iter().filter(|value| {
                let key = [&key_prefix(0, Some(0))[..], value.as_bytes()].concat();
                page.find(&key).expect("failed to search the page").is_some()
            });
            assert!(present_values.count() > 0);
            let restarts = page.restarts.get().expect("the first lookup did not build restart points");
            let restart_bytes =
                restarts.keys.capacity() + restarts.restarts.capacity() * size_of::<RestartPoint>();
            assert!(
                page.bytes.len() + restart_bytes <= page.memory_bytes(),
                "{restart_bytes} bytes of restart points"
            );
        }
    }
}
