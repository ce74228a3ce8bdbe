//! Prefix compression of sorted keys, shared by index pages, tag pages and the schema.
//!
//! ```text
//! varint shared prefix length · varint suffix length · suffix
//! ```

use crate::codec::DecodeError;
use crate::codec::varint::{put_varint, take_bytes, take_count, take_length};
use crate::data::batch::shared_prefix;

/// Decodes the next prefix-compressed key into `key`, which must hold the previous key.
#[inline]
pub(super) fn take_key(bytes: &mut &[u8], key: &mut Vec<u8>) -> Result<(), DecodeError> {
    let shared = take_count(bytes, key.len())?;
    let length = take_length(bytes)?;
    key.truncate(shared);
    key.extend_from_slice(take_bytes(bytes, length)?);
    Ok(())
}

pub(super) fn put_key(out: &mut Vec<u8>, previous: &[u8], key: &[u8]) {
    let shared = shared_prefix(previous, key);
    put_varint(out, shared as u64);
    put_varint(out, (key.len() - shared) as u64);
    out.extend_from_slice(&key[shared..]);
}
