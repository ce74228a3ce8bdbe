//! Encodes strings of 16 bytes as two big-endian integers each. Row versions are such strings: a timestamp
//! that rises, and one of a few issuers.
//!
//! ```text
//! varint length · integer column of the first halves · integer column of the second halves
//! ```

use tidemark_model::varint::put_prefixed;

use super::varint::{take_bytes, take_length};
use super::{DecodeError, Format, integer};
use crate::data::StringColumn;

const STRING_BYTES: usize = 16;

pub(super) fn applies_to(values: &StringColumn) -> bool {
    (0..values.len()).all(|at| values.get(at).len() == STRING_BYTES)
}

pub(super) fn encode(values: &StringColumn, out: &mut Vec<u8>) {
    let halves = values.bytes[..STRING_BYTES * values.len()].as_chunks::<8>().0;
    let column = |nth| Vec::from_iter(halves.iter().skip(nth).step_by(2).map(|it| i64::from_be_bytes(*it)));
    let mut first = Vec::new();
    integer::encode(&column(0), Format::Extended, &mut first);
    put_prefixed(out, &first);
    integer::encode(&column(1), Format::Extended, out);
}

pub(super) fn decode(mut bytes: &[u8], count: usize, out: &mut StringColumn) -> Result<(), DecodeError> {
    let (length, mut halves) = (take_length(&mut bytes)?, Vec::with_capacity(2 * count));
    integer::decode(take_bytes(&mut bytes, length)?, count, &mut halves)?;
    integer::decode(bytes, count, &mut halves)?;
    let (firsts, seconds) = halves.split_at(count);
    for (first, second) in firsts.iter().zip(seconds) {
        out.push([first.to_be_bytes(), second.to_be_bytes()].as_flattened());
    }
    Ok(())
}
