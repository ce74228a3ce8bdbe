//! The keys of the tag index. See `tags.rs` for the format.

use crate::codec::DecodeError;

/// Length of the key prefix that precedes the tag value.
pub(crate) const KEY_PREFIX_BYTES: usize = 6;

/// Returns the prefix of the index keys for one tag key. `measurement` and `tag_key` are indexes into the
/// file's schema. If `tag_key` is `None`, returns the index key that lists all series of the measurement.
pub(crate) fn key_prefix(measurement: u32, tag_key: Option<u16>) -> [u8; KEY_PREFIX_BYTES] {
    let mut key = [0; KEY_PREFIX_BYTES];
    key[..4].copy_from_slice(&measurement.to_be_bytes());
    key[4..].copy_from_slice(&tag_key.map_or(0, |tag_key| tag_key + 1).to_be_bytes());
    key
}

/// A parsed key of the tag index. `tag_key` is the tag key's index in the schema, or `None` for the entry
/// that lists all series of the measurement.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TagIndexKey<'a> {
    pub measurement: u32,
    pub tag_key: Option<u16>,
    pub value: &'a [u8],
}

impl<'a> TagIndexKey<'a> {
    pub(crate) fn parse(key: &'a [u8]) -> Result<Self, DecodeError> {
        let (prefix, value) =
            key.split_first_chunk::<KEY_PREFIX_BYTES>().ok_or(DecodeError("tag page: key is too short"))?;
        let [a, b, c, d, tag_key @ ..] = *prefix;
        let tag_key = u16::from_be_bytes(tag_key).checked_sub(1);
        Ok(Self { measurement: u32::from_be_bytes([a, b, c, d]), tag_key, value })
    }
}
