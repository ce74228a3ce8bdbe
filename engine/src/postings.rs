//! Postings lists, with set operations and an encoding. A list holds sorted *positions*, which are the
//! ordinal numbers of series in a TSM file or in the in-memory index.
//!
//! ```text
//! varint count · u8 format
//! format 0, runs:    varint run count · per run: varint gap · varint (length - 1)
//! format 1, packed:  per group of up to 128 gaps: u8 width · packed gaps
//! ```
//! A gap is the number of positions skipped since the previous one, or since 0 for the first. Runs suit
//! measurements, whose series are mostly consecutive. Packed gaps suit tag values, whose series are spread
//! out.

use crate::codec::DecodeError;
use crate::codec::bitpack::{pack, packed_len, unpack};
use crate::codec::varint::{put_varint, take_byte, take_bytes, take_count, take_varint};

const RUNS: u8 = 0;
const PACKED: u8 = 1;
const GROUP_LEN: usize = 128;

/// Strictly ascending series positions within one file or the active index.
pub type Positions = Vec<u32>;

/// Appends a list with a single position, in the same format as [`encode`].
pub(crate) fn encode_one(position: u32, out: &mut Vec<u8>) {
    out.extend_from_slice(&[1, RUNS, 1]);
    put_varint(out, u64::from(position));
    out.push(0);
}

/// Appends strictly ascending positions.
pub(crate) fn encode(positions: &[u32], out: &mut Vec<u8>) {
    debug_assert!(positions.is_sorted_by(|a, b| a < b), "BUG: positions out of order");
    put_varint(out, positions.len() as u64);
    let start = out.len();
    out.push(RUNS);
    let runs = || positions.chunk_by(|a, b| a + 1 == *b);
    put_varint(out, runs().count() as u64);
    let mut next = 0;
    for run in runs() {
        put_varint(out, u64::from(run[0] - next));
        put_varint(out, run.len() as u64 - 1);
        next = run[run.len() - 1].wrapping_add(1);
    }
    if positions.len() < 3 {
        return;
    }
    let mut packed = vec![PACKED];
    let mut next = 0;
    for group in positions.chunks(GROUP_LEN) {
        let mut gaps = [0u64; GROUP_LEN];
        let mut combined_bits = 0;
        for (gap, &position) in gaps.iter_mut().zip(group) {
            *gap = u64::from(position - next);
            combined_bits |= *gap;
            next = position.wrapping_add(1);
        }
        let width = combined_bits.bit_width();
        packed.push(width as u8);
        pack(&gaps[..group.len()], width, &mut packed);
    }
    if packed.len() < out.len() - start {
        out.truncate(start);
        out.extend_from_slice(&packed);
    }
}

/// Returns the length of an encoded list whose positions are below `end`.
pub(crate) fn count(mut bytes: &[u8], end: u32) -> Result<usize, DecodeError> {
    take_count(&mut bytes, end as usize)
}

/// Decodes a list, appends it to `out` and advances `bytes`. Fails if a position is not below `end`.
pub(crate) fn decode(bytes: &mut &[u8], end: u32, out: &mut Positions) -> Result<(), DecodeError> {
    const INVALID_POSITIONS: DecodeError = DecodeError("invalid posting list");
    let count = take_count(bytes, end as usize)?;
    let mut next = 0u64;
    match take_byte(bytes)? {
        RUNS => {
            let start = out.len();
            for _ in 0..take_count(bytes, count)? {
                let first = next + take_varint(bytes)?.min(u64::from(end));
                let length = take_varint(bytes)?.min(u64::from(end)) + 1;
                next = first + length;
                if next > u64::from(end) || out.len() - start + length as usize > count {
                    return Err(INVALID_POSITIONS);
                }
                out.extend(first as u32..next as u32);
            }
            if out.len() - start != count { Err(INVALID_POSITIONS) } else { Ok(()) }
        }
        PACKED => {
            let mut gaps = Vec::with_capacity(GROUP_LEN);
            let mut remaining = count;
            while remaining > 0 {
                let group = remaining.min(GROUP_LEN);
                let width = u32::from(take_byte(bytes)?);
                if width > 32 {
                    return Err(INVALID_POSITIONS);
                }
                gaps.clear();
                unpack(take_bytes(bytes, packed_len(group, width))?, width, group, &mut gaps)?;
                for &gap in &gaps {
                    let position = next + gap as u64;
                    if position >= u64::from(end) {
                        return Err(INVALID_POSITIONS);
                    }
                    out.push(position as u32);
                    next = position + 1;
                }
                remaining -= group;
            }
            Ok(())
        }
        _ => Err(INVALID_POSITIONS),
    }
}

/// Returns the positions that are in both lists.
pub(crate) fn intersect(a: &[u32], b: &[u32]) -> Positions {
    let (small, large) = if a.len() <= b.len() { (a, b) } else { (b, a) };
    let mut out = Vec::with_capacity(small.len());
    let mut rest = large;
    for &position in small {
        rest = &rest[gallop(rest, position)..];
        if rest.first() == Some(&position) {
            out.push(position);
        }
    }
    out
}

/// Returns the positions that are in `a` but not in `b`.
pub(crate) fn subtract(a: &[u32], b: &[u32]) -> Positions {
    let mut rest = b;
    a.iter()
        .copied()
        .filter(|&position| {
            rest = &rest[gallop(rest, position)..];
            rest.first() != Some(&position)
        })
        .collect()
}

/// Returns the positions that are in either list.
pub(crate) fn union(a: &[u32], b: &[u32]) -> Positions {
    let mut out = Vec::with_capacity(a.len() + b.len());
    let (mut a, mut b) = (a, b);
    while let (Some(&left), Some(&right)) = (a.first(), b.first()) {
        out.push(left.min(right));
        a = &a[usize::from(left <= right)..];
        b = &b[usize::from(right <= left)..];
    }
    out.extend_from_slice(a);
    out.extend_from_slice(b);
    out
}

/// Returns the index of the first element that is at least `position`, using an exponential search.
fn gallop(sorted: &[u32], position: u32) -> usize {
    let mut step = 1;
    while step < sorted.len() && sorted[step - 1] < position {
        step *= 2;
    }
    let from = step / 2;
    let to = step.min(sorted.len());
    from + sorted[from..to].partition_point(|&other| other < position)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn set() -> impl Strategy<Value = BTreeSet<u32>> {
        proptest::collection::btree_set(0u32..2000, 0..400)
    }

    proptest! {
        #[test]
        fn operations_agree_with_plain_sets(a in set(), b in set()) {
            let (left, right): (Vec<u32>, Vec<u32>) =
                (a.iter().copied().collect(), b.iter().copied().collect());
            prop_assert_eq!(intersect(&left, &right), a.intersection(&b).copied().collect::<Vec<_>>());
            prop_assert_eq!(union(&left, &right), a.union(&b).copied().collect::<Vec<_>>());
            prop_assert_eq!(subtract(&left, &right), a.difference(&b).copied().collect::<Vec<_>>());
        }

        #[test]
        fn positions_round_trip(
            mut set in proptest::collection::btree_set(any::<u32>(), 0..400),
            run in 0u32..1000,
        ) {
            set.extend(5000..5000 + run);
            set.remove(&u32::MAX);
            let positions: Vec<u32> = set.into_iter().collect();
            let mut out = Vec::new();
            encode(&positions, &mut out);
            if let [one] = positions[..] {
                let mut single = Vec::new();
                encode_one(one, &mut single);
                prop_assert_eq!(&single, &out);
            }
            let (mut rest, mut read) = (out.as_slice(), Vec::new());
            decode(&mut rest, u32::MAX, &mut read).expect("decode failed");
            prop_assert_eq!(read, positions);
            prop_assert!(rest.is_empty());
        }

        #[test]
        fn any_bytes_never_panic(bytes: Vec<u8>, end in 0u32..5000) {
            let mut out = Vec::new();
            if decode(&mut bytes.as_slice(), end, &mut out).is_ok() {
                prop_assert!(out.is_sorted_by(|a, b| a < b));
            }
            prop_assert!(out.len() <= end as usize);
        }
    }
}
