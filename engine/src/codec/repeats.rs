//! Dictionary encoding for wide integers that repeat, such as the bits of a percentage that was computed from
//! a few small counts. The entries are sorted, so that similar ones have small deltas.
//!
//! ```text
//! varint entries · varint length · integer column of the entries · integer column of each value's index
//! ```

use tidemark_model::varint::put_prefixed;

use super::varint::{put_varint, take_bytes, take_count, take_length};
use super::{DecodeError, Prefix, integer};

/// The number of leading values that are searched for repeats.
const SAMPLE_VALUES: usize = 256;
/// A series that only rests at its limits returns to fewer values than this, and gains nothing.
const RECURRING_MIN: usize = 6;

/// Returns whether values return after others have come between them. Deltas already encode plain runs well.
pub(super) fn are_likely(values: &[i64]) -> bool {
    const SLOT_BITS: u32 = (2 * SAMPLE_VALUES).ilog2();
    let sample = &values[..values.len().min(SAMPLE_VALUES)];
    // Each slot has the last value with its hash, and how often that has come.
    let mut slots = [(0i64, 0u32); 1 << SLOT_BITS];
    let (mut recurring, mut returns) = (0, 0);
    for run in sample.chunk_by(|a, b| a == b) {
        let hash = (run[0] as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (64 - SLOT_BITS);
        let slot = &mut slots[hash as usize];
        *slot = (run[0], if slot.0 == run[0] { slot.1 + 1 } else { 1 });
        recurring += usize::from(slot.1 == 2);
        returns += usize::from(slot.1 >= 2);
    }
    recurring >= RECURRING_MIN || returns * 4 >= sample.len()
}

pub(super) fn encode(values: &[i64], out: &mut Vec<u8>) {
    let mut entries = values.to_vec();
    entries.sort_unstable();
    entries.dedup();
    put_varint(out, entries.len() as u64);
    let mut encoded = Vec::new();
    integer::encode_factored(&entries, &mut encoded);
    put_prefixed(out, &encoded);
    let index_of = |value: &i64| entries.partition_point(|entry| entry < value) as i64;
    integer::encode_packed(&values.iter().map(index_of).collect::<Vec<_>>(), out);
}

pub(super) fn decode(mut bytes: &[u8], prefix: Prefix, out: &mut Vec<i64>) -> Result<(), DecodeError> {
    let (count, length) = (take_count(&mut bytes, prefix.count)?, take_length(&mut bytes)?);
    let (mut entries, start) = (Vec::with_capacity(count), out.len());
    let encoded = take_bytes(&mut bytes, length)?;
    integer::decode_nested(encoded, integer::DICTIONARY, Prefix::all(count), &mut entries)?;
    integer::decode_nested(bytes, integer::FACTOR, prefix, out)?;
    for slot in &mut out[start..] {
        *slot = *entries.get(*slot as usize).ok_or(DecodeError("dictionary id is out of range"))?;
    }
    Ok(())
}
