//! Dictionary encoding for string columns with few distinct values.
//!
//! ```text
//! varint string count · list of strings (see string.rs) · u8 id width · packed ids
//! ```

use hashbrown::HashMap;

use super::bitpack::{pack, unpack};
use super::string::{put_list, take_list};
use super::varint::{put_varint, take_byte, take_count};
use super::{DecodeError, Format};
use crate::data::StringColumn;

/// Returns the distinct strings in order of first appearance and the id of each value. Returns `None` if more
/// than half of the values are distinct.
pub(crate) fn build(values: &StringColumn) -> Option<(Vec<&[u8]>, Vec<u64>)> {
    let strings_max = values.len() / 2;
    let mut id_by_string: HashMap<&[u8], u64> = HashMap::new();
    let mut strings = Vec::new();
    let mut ids = Vec::with_capacity(values.len());
    for at in 0..values.len() {
        let value = values.get(at);
        let next = strings.len() as u64;
        let id = *id_by_string.entry(value).or_insert(next);
        if id == next {
            if strings.len() >= strings_max {
                return None;
            }
            strings.push(value);
        }
        ids.push(id);
    }
    Some((strings, ids))
}

pub(crate) fn encode(strings: &[&[u8]], ids: &[u64], format: Format, out: &mut Vec<u8>) {
    put_varint(out, strings.len() as u64);
    put_list(strings.iter().copied(), format, out);
    let width = (strings.len() as u64 - 1).bit_width();
    out.push(width as u8);
    pack(ids, width, out);
}

pub(crate) fn decode(
    mut bytes: &[u8],
    count: usize,
    bytes_max: usize,
    out: &mut StringColumn,
) -> Result<(), DecodeError> {
    let bytes = &mut bytes;
    let strings = take_count(bytes, count)?;
    let list = take_list(bytes, strings, bytes_max)?;
    let width = u32::from(take_byte(bytes)?);
    let mut ids = Vec::with_capacity(count);
    unpack(bytes, width, count, &mut ids)?;
    // Check the total length first, so that corrupt input cannot grow the column past its limit.
    let mut total = out.bytes.len();
    for &id in &ids {
        if id as u64 >= strings as u64 {
            return Err(DecodeError("dictionary id is out of range"));
        }
        total += list.get(id as usize).len();
        if total > bytes_max {
            return Err(DecodeError("dictionary strings exceed the size limit"));
        }
    }
    out.bytes.reserve(total - out.bytes.len());
    for &id in &ids {
        out.push(list.get(id as usize));
    }
    Ok(())
}
