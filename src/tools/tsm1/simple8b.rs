//! Simple8b integer packing. The top four bits of each 64-bit word select the number and width of its values.
//! The first value is in the lowest bits, and words are always full.

use tidemark_engine::data::binary::Malformed;

use super::Result;

/// Value count and bit width for each selector. Width 0 encodes a run of ones.
const PACKINGS: [(usize, u32); 16] = [
    (240, 0),
    (120, 0),
    (60, 1),
    (30, 2),
    (20, 3),
    (15, 4),
    (12, 5),
    (10, 6),
    (8, 7),
    (7, 8),
    (6, 10),
    (5, 12),
    (4, 15),
    (3, 20),
    (2, 30),
    (1, 60),
];

/// Calls `on_value` with every decoded number.
#[inline]
pub(crate) fn decode(bytes: &[u8], mut on_value: impl FnMut(u64)) -> Result<()> {
    let (words, rest) = bytes.as_chunks::<8>();
    if !rest.is_empty() {
        return Err(Malformed("simple8b data length is not a multiple of 8"));
    }
    for word in words {
        let word = u64::from_be_bytes(*word);
        match word >> 60 {
            0 => (0..240).for_each(|_| on_value(1)),
            1 => (0..120).for_each(|_| on_value(1)),
            2 => unpack::<60, 1>(word, &mut on_value),
            3 => unpack::<30, 2>(word, &mut on_value),
            4 => unpack::<20, 3>(word, &mut on_value),
            5 => unpack::<15, 4>(word, &mut on_value),
            6 => unpack::<12, 5>(word, &mut on_value),
            7 => unpack::<10, 6>(word, &mut on_value),
            8 => unpack::<8, 7>(word, &mut on_value),
            9 => unpack::<7, 8>(word, &mut on_value),
            10 => unpack::<6, 10>(word, &mut on_value),
            11 => unpack::<5, 12>(word, &mut on_value),
            12 => unpack::<4, 15>(word, &mut on_value),
            13 => unpack::<3, 20>(word, &mut on_value),
            14 => unpack::<2, 30>(word, &mut on_value),
            _ => on_value(word & ((1 << 60) - 1)),
        }
    }
    Ok(())
}

#[inline(always)]
fn unpack<const COUNT: u32, const BITS: u32>(word: u64, on_value: &mut impl FnMut(u64)) {
    for at in 0..COUNT {
        on_value(word >> (at * BITS) & ((1 << BITS) - 1));
    }
}

/// Packs the numbers and appends them to `out`. Returns false and appends nothing if any number exceeds 60
/// bits.
pub(crate) fn encode(mut numbers: &[u64], out: &mut Vec<u8>) -> bool {
    if numbers.iter().any(|&number| number >= 1 << 60) {
        return false;
    }
    while !numbers.is_empty() {
        let fits = |&(count, bits): &(usize, u32)| {
            numbers.get(..count).is_some_and(|head| match bits {
                0 => head.iter().all(|&number| number == 1),
                bits => head.iter().all(|&number| number < 1 << bits),
            })
        };
        // The last packing fits any single number.
        let selector = PACKINGS.iter().position(fits).unwrap_or(PACKINGS.len() - 1);
        let (count, bits) = PACKINGS[selector];
        let (head, rest) = numbers.split_at(count);
        let mut word = (selector as u64) << 60;
        if bits > 0 {
            head.iter().zip(0..).for_each(|(&number, at)| word |= number << (at * bits));
        }
        out.extend_from_slice(&word.to_be_bytes());
        numbers = rest;
    }
    true
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn packed_numbers_round_trip(numbers in prop::collection::vec(
            prop_oneof![3 => Just(1), 1 => 0..4u64, 1 => 0..1u64 << 20, 1 => 0..1u64 << 60], 0..700,
        )) {
            let (mut bytes, mut decoded) = (Vec::new(), Vec::new());
            prop_assert!(encode(&numbers, &mut bytes));
            decode(&bytes, |number| decoded.push(number)).expect("failed to decode the packed numbers");
            prop_assert_eq!(decoded, numbers);
        }
    }

    #[test]
    fn numbers_over_60_bits_are_rejected() {
        let mut bytes = Vec::new();
        assert!(!encode(&[1, 1 << 60], &mut bytes) && bytes.is_empty());
    }
}
