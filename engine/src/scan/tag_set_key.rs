//! The `GROUP BY` tag values of a tag set as one byte string that sorts like the list of values.
//!
//! Each value ends with the byte 0. Within a value, 0 is written as `1 1`, and 1 as `1 2`. The keys of a scan
//! all have the same number of values, so padding them with zeros does not change their order.

const END: u8 = 0;
const ESCAPE: u8 = 1;
const HEAD_BYTES: usize = 16;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TagSetKey {
    /// The first bytes, in big-endian order. Most comparisons need nothing else.
    head: (u64, u64),
    tail: Option<Box<[u8]>>,
}

impl TagSetKey {
    /// Encodes `values`. `buffer` is scratch space.
    pub(crate) fn new(values: &[Vec<u8>], buffer: &mut Vec<u8>) -> Self {
        buffer.clear();
        for value in values {
            let mut rest = value.as_slice();
            while let Some(at) = rest.iter().position(|byte| *byte <= ESCAPE) {
                buffer.extend_from_slice(&rest[..at]);
                buffer.extend_from_slice(&[ESCAPE, rest[at] + 1]);
                rest = &rest[at + 1..];
            }
            buffer.extend_from_slice(rest);
            buffer.push(END);
        }
        buffer.resize(buffer.len().max(HEAD_BYTES), END);
        let (words, tail) = (buffer.as_chunks().0, &buffer[HEAD_BYTES..]);
        let head = (u64::from_be_bytes(words[0]), u64::from_be_bytes(words[1]));
        Self { head, tail: (!tail.is_empty()).then(|| tail.into()) }
    }

    /// Returns the `count` values that the key was built from.
    pub(crate) fn values(&self, count: usize) -> Vec<Vec<u8>> {
        let head = [self.head.0.to_be_bytes(), self.head.1.to_be_bytes()];
        let joined = self.tail.as_ref().map(|tail| [head.as_flattened(), tail].concat());
        let mut values = joined.as_deref().unwrap_or(head.as_flattened()).split(|byte| *byte == END);
        (0..count).map(|_| unescape(values.next().unwrap_or_default())).collect()
    }
}

fn unescape(mut bytes: &[u8]) -> Vec<u8> {
    let mut value = Vec::with_capacity(bytes.len());
    while let Some(at) = bytes.iter().position(|byte| *byte == ESCAPE) {
        value.extend_from_slice(&bytes[..at]);
        value.push(bytes[at + 1] - 1);
        bytes = &bytes[at + 2..];
    }
    value.extend_from_slice(bytes);
    value
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn keys_keep_the_order_and_the_values(
            shared in vec(0u8..4, 0..16),
            mut lists in vec(vec(vec(0u8..4, 0..3), 2), 8),
        ) {
            lists.iter_mut().for_each(|values| values.insert(0, shared.clone()));
            let key = |values: &[Vec<u8>]| TagSetKey::new(values, &mut Vec::new());
            for values in &lists {
                prop_assert_eq!(&key(values).values(3), values);
                for others in &lists {
                    prop_assert_eq!(key(values).cmp(&key(others)), values.cmp(others));
                }
            }
        }
    }
}
